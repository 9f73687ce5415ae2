//! This member in one term in which it leads, for the tasks of the archive.

use std::{ops::RangeInclusive, time::Duration};

use metastore_client::time;
use raft::eraftpb::Entry;

use super::{Thread, checkpoint::BaseFiles};
use crate::{
    archive::{Leader, Notice},
    check::Hash,
    error::{Fatal, Worked},
    node::forwarding::RETRY_PAUSE,
    proto::{AppliedState, Command, RenewLeases, command::Op},
    raftlog,
    replica::{Answer, Event},
    storage::{Engine as _, rocks::bulk_read},
};

/// Number of attempts to commit a barrier. A busy leader refuses some commands.
const BARRIER_TRIES: usize = 20;

pub(super) struct OwnLeader<'a> {
    pub thread: &'a Thread,
    pub term: u64,
}

impl Leader for OwnLeader<'_> {
    type Checkpoint = BaseFiles;

    fn cluster_id(&self) -> u64 {
        self.thread.running.identity.cluster_id
    }

    fn now_ms(&self) -> u64 {
        time::now_ms()
    }

    async fn sleep(&self, time: Duration) {
        tokio::time::sleep(time).await;
    }

    async fn barrier(&self) -> Worked<u64> {
        let running = &self.thread.running;
        if self.thread.parts.handle.check_copied(running).is_err() {
            return Err("the back-up of a standby begins once its first copy is complete".into());
        }
        let event = |id| {
            // A renewal of no lease: every version applies it, and so does a read-only cluster.
            let op = Some(Op::RenewLeases(RenewLeases::default()));
            Event::Propose(Command { id: Some(id), op, caller: None })
        };
        let mut why = String::new();
        for _ in 0..BARRIER_TRIES {
            let deadline = self.thread.parts.handle.deadline();
            match running.waiters.ask(&running.inbox, deadline, event).await {
                // Terms only rise, so the command was proposed in this one.
                Answer::Outcome(outcome) if running.role.borrow().term == self.term => {
                    return Ok(outcome.index);
                }
                Answer::Rejected(rejected) => why = rejected.to_string(),
                _ => why = "the leader is changing".to_owned(),
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        Err(format!("the cluster commits nothing: {why}").into())
    }

    fn applied(&self) -> Result<AppliedState, Fatal> {
        let view = self.thread.running.view.read().view.clone();
        view.applied_state()
    }

    fn state_bytes(&self) -> u64 {
        self.thread.running.view.read().state.size_bytes()
    }

    /// Raft hands out only entries that are on this member's disk, so the database has the applied ones.
    fn entries(&self, indexes: RangeInclusive<u64>, max_bytes: u64) -> Result<Vec<Entry>, Fatal> {
        // Rows before the first index may linger.
        if *indexes.start() < self.thread.running.status.borrow().first_index {
            return Ok(Vec::new());
        }
        let log = self.thread.running.view.read().raft.clone();
        bulk_read(|| raftlog::stored_entries(&log, *indexes.start()..indexes.end() + 1, max_bytes))
    }

    fn release(&self, index: u64) {
        self.thread.running.inbox.internal(Event::Archived(index));
    }

    fn checked_hash(&self) -> Option<(u64, Hash)> {
        self.thread.checked.borrow().map(|report| (report.position.index, report.hash))
    }

    async fn checkpoint(&self) -> Worked<BaseFiles> {
        let parts = &self.thread.parts;
        let state = self.thread.running.view.read().state.clone();
        BaseFiles::make(state, parts.data_dir.clone(), parts.config.snapshot_send_rate).await
    }

    fn note(&self, notice: Notice) {
        self.thread.running.backup.note(notice, &self.thread.parts.logger);
    }
}
