//! Apply thread: the only writer of the state database.
//!
//! It applies committed entries in batches, answers the requests that wait for them, and passes the
//! changes on to leases, watches and the replica. While idle, it relocates large values that a
//! compaction would otherwise keep on disk.

use std::{
    sync::{
        Arc,
        mpsc::{Receiver, RecvTimeoutError},
    },
    time::{Duration, Instant},
};

use parking_lot::{Mutex, RwLock};
use raft::eraftpb::Entry;
use tokio::sync::watch;

use super::{
    Parts,
    applied::Applied,
    check::thread::{Marked, Marks},
    data_dir::MadeSnapshot,
    handle::Databases,
    lease::feed::LeaseFeed,
    read_only::Publisher,
    snapshot_thread::Made,
    tokens::drop_replayed_grants,
    users::warn_of_malformed_permissions,
    waiters::Waiters,
    watch::feed::WatchFeed,
};
use crate::{
    error::Fatal,
    machine::{AppliedBatch, Changes, StateMachine},
    proto::{Alarms, LogPosition, Outcome},
    raftlog::{self, Space},
    replica::{Answer, Event, Restored},
    storage::rocks::RocksEngine,
    transport::{Directory, Inbox},
};

/// Bytes of applied entries after which the thread reads the durable index again. This happens
/// several times in the life of a write buffer of the log, so that the log can leave out entries
/// that are no longer needed.
const LOOK_AFTER_BYTES: usize = 4 << 20;

/// Bytes of records that are [relocated](StateMachine::relocate) in one step while there is nothing to
/// apply, and the pause before each step. Together a rate limit of 50 MiB a second, which leaves
/// disk bandwidth to others.
const RELOCATED_AT_ONCE: usize = 256 << 10;
const RELOCATION_PAUSE: Duration = Duration::from_millis(5);

/// Number of segments that are [counted](StateMachine::count_segments) in one step while there is
/// nothing to apply. A write that arrives meanwhile waits for them, a few milliseconds.
const SEGMENTS_AT_ONCE: u64 = 8;

/// Time from which on applying a batch counts as slow, as in etcd.
const SLOW_APPLY: Duration = Duration::from_millis(100);

/// Tasks for the apply thread, carried out in order.
#[derive(Debug)]
pub(super) enum ApplyTask {
    Apply(Vec<Entry>),
    TakeSnapshot(Made),
    DropSnapshot,
    /// Passes sizes on to the replica, in order with the snapshots.
    Report(Space),
    Restore(LogPosition),
}

/// Newest snapshot that can be sent to other members. A lock because the apply thread replaces it
/// and the raft task sends it.
pub(super) type Newest = Arc<Mutex<Offer>>;

/// The newest snapshot. A transfer under way keeps the snapshot that it sends.
#[derive(Debug, Default)]
pub(super) struct Offer {
    /// Index of the snapshot, or of a state that was installed from another member since.
    pub index: u64,
    pub snapshot: Option<Arc<MadeSnapshot>>,
}

impl Offer {
    /// Replaces an older snapshot. Ignores a snapshot of a state that was itself replaced since.
    fn renew(&mut self, index: u64, snapshot: MadeSnapshot) {
        if index > self.index || (index == self.index && self.snapshot.is_none()) {
            *self = Self { index, snapshot: Some(Arc::new(snapshot)) };
        }
    }
}

pub(super) struct ApplyThread {
    pub machine: StateMachine<RocksEngine>,
    pub parts: Arc<Parts>,
    pub tasks: Receiver<ApplyTask>,
    pub inbox: Inbox,
    pub directory: Directory,
    pub databases: Arc<RwLock<Databases>>,
    /// Applied index, and the requests that wait for it.
    pub applied: Arc<Applied>,
    /// End of the log when this member started.
    pub last_at_start: LogPosition,
    pub waiters: Waiters,
    pub newest: Newest,
    pub leases: LeaseFeed,
    pub watch_feed: WatchFeed,
    pub alarms: watch::Sender<Arc<Alarms>>,
    pub replication: Publisher,
    /// Whether all compacted data can be deleted from the disk.
    pub relocated: watch::Sender<bool>,
    pub marks: Marks,
}

impl ApplyThread {
    /// Applies entries until the raft task and the snapshot thread are gone. Then flushes
    /// everything, so that the next start has nothing to replay.
    pub fn run(mut self) -> Result<(), Fatal> {
        self.parts.metrics.keys.advance(self.machine.revision(), 0, 0);
        let mut unseen = 0;
        while let Some(mut task) = self.next_task()? {
            loop {
                let mut next = None;
                match task {
                    ApplyTask::Apply(mut entries) => {
                        next = self.gather(&mut entries);
                        self.apply(&entries)?;
                        self.look_back(&entries, &mut unseen)?;
                        self.machine.relocate_for_written()?;
                    }
                    ApplyTask::TakeSnapshot(made) => self.take_snapshot(made),
                    ApplyTask::DropSnapshot => self.drop_snapshot(),
                    ApplyTask::Report(space) => self.inbox.internal(Event::Measured(space)),
                    ApplyTask::Restore(position) => self.restore(position)?,
                }
                let Some(following) = next else { break };
                task = following;
            }
        }
        self.machine.flush()
    }

    /// Returns the next task, or `None` if there will be none. Relocates, converts or counts records
    /// while it waits.
    fn next_task(&mut self) -> Result<Option<ApplyTask>, Fatal> {
        loop {
            let is_relocated = self.report_relocation();
            if is_relocated && !self.machine.is_converting() && !self.machine.is_counting() {
                return Ok(self.tasks.recv().ok());
            }
            match self.tasks.recv_timeout(RELOCATION_PAUSE) {
                Ok(task) => return Ok(Some(task)),
                Err(RecvTimeoutError::Disconnected) => return Ok(None),
                Err(RecvTimeoutError::Timeout) => {
                    self.machine.count_segments(SEGMENTS_AT_ONCE)?;
                    if !self.machine.relocate(RELOCATED_AT_ONCE)? {
                        self.machine.convert(RELOCATED_AT_ONCE)?;
                    }
                }
            }
        }
    }

    /// Returns whether all records are relocated, and publishes it to the watchers of `relocated`.
    fn report_relocation(&self) -> bool {
        let is_relocated = self.machine.is_relocated();
        self.relocated
            .send_if_modified(|known| std::mem::replace(known, is_relocated) != is_relocated);
        is_relocated
    }

    /// Reports the durable index to the replica once enough was applied since the last report.
    fn look_back(&self, applied: &[Entry], unseen: &mut usize) -> Result<(), Fatal> {
        *unseen += applied.iter().map(|entry| entry.data.len()).sum::<usize>();
        if *unseen >= LOOK_AFTER_BYTES {
            *unseen = 0;
            self.inbox.internal(Event::Durable(self.machine.durable_index()?));
        }
        Ok(())
    }

    /// Adds the entries that are already queued, so that they share a batch with the first. Returns
    /// the task that ended the run of entries, if any.
    fn gather(&self, entries: &mut Vec<Entry>) -> Option<ApplyTask> {
        /// Maximum number of entries in one batch, so that answers do not wait too long.
        const MAX_ENTRIES: usize = 1024;
        while entries.len() < MAX_ENTRIES {
            match self.tasks.try_recv() {
                Ok(ApplyTask::Apply(more)) => entries.extend(more),
                Ok(other) => return Some(other),
                Err(_) => return None,
            }
        }
        None
    }

    fn apply(&mut self, mut entries: &[Entry]) -> Result<(), Fatal> {
        while !entries.is_empty() {
            let applied = self.apply_batch(entries)?;
            entries = entries.get(applied..).unwrap_or_default();
        }
        Ok(())
    }

    /// Applies at least one of the entries. Returns how many it applied.
    fn apply_batch(&mut self, entries: &[Entry]) -> Result<usize, Fatal> {
        let begun = Instant::now();
        let former_auth_revision = self.machine.view().auth().stamp();
        let apply = || self.machine.apply_for(self.watch_feed.wants_previous(), entries);
        let mut batch = self.parts.metrics.activity.applying.time(apply)?;
        let applied = batch.entries.len().max(1);
        self.measure(&batch.changes, begun.elapsed());
        if let Some(members) = &batch.members {
            self.directory.set(Arc::clone(members));
        }
        if let Some(alarms) = &batch.alarms {
            self.alarms.send_replace(Arc::clone(alarms));
        }
        // Before any answer that follows from the batch.
        let auth_revision = self.machine.view().auth().stamp();
        drop_replayed_grants(&mut batch.tokens, entries, self.last_at_start);
        self.parts.tokens.apply(std::mem::take(&mut batch.tokens), auth_revision);
        if auth_revision != former_auth_revision || batch.members.is_some() {
            self.parts.handle.publish_users(&self.machine);
        }
        self.replication.publish(&self.machine);
        self.report_relocation();
        self.leases.applied(batch.position.index, &batch.changes.leases);
        // Before anyone learns that the batch is applied.
        let revisions = std::mem::take(&mut batch.changes.revisions);
        let changes = Changes { revisions, leases: Vec::new(), ..batch.changes };
        let news = self.watch_feed.applied(changes);
        let mark = batch.mark;
        self.applied.raise(batch.position.index);
        self.answer(&mut batch);
        drop(news);
        self.inbox.internal(Event::Applied(batch));
        if let Some(position) = mark {
            let marked = Marked { position, members: self.machine.members() };
            self.marks.reached(marked, self.machine.view(), &self.parts.logger);
        }
        Ok(applied)
    }

    /// Updates the metrics with an applied batch.
    fn measure(&self, changes: &Changes, took: Duration) {
        let metrics = &self.parts.metrics;
        metrics.apply_seconds.observe(took.as_secs_f64());
        if took > SLOW_APPLY {
            metrics.activity.slow_applies.inc();
        }
        let (mut puts, mut created, mut deleted) = (0, 0, 0_u64);
        for change in changes.revisions.iter().flat_map(|revision| &revision.changes) {
            match &change.record {
                Some(record) => {
                    puts += 1;
                    created += i64::from(record.version == 1);
                }
                None => deleted += 1,
            }
        }
        metrics.activity.puts.inc_by(puts);
        metrics.activity.deletions.inc_by(deleted);
        let seen = changes.revisions.len() as u64;
        metrics.keys.advance(changes.revision, seen, created - deleted.cast_signed());
    }

    /// Answers the requests on this member that wait for the batch. The raft task, which keeps
    /// track of them, would answer one thread switch later. Changes of members or alarms are left
    /// to the replica, which has to take them over first.
    fn answer(&self, batch: &mut AppliedBatch) {
        if batch.members.is_some() || batch.alarms.is_some() {
            return;
        }
        for entry in &mut batch.entries {
            let index = entry.position.index;
            for (id, outcome) in &mut entry.outcomes {
                // Also one that nobody waits for, so that the raft task's inbox holds no values.
                let outcome = Outcome { index, ..std::mem::take(outcome) };
                self.waiters.complete(id, Answer::Outcome(outcome));
            }
        }
    }

    /// Offers a snapshot to other members. By now, everything in it has been reported as applied.
    fn take_snapshot(&self, Made { snapshot, event }: Made) {
        self.newest.lock().renew(event.position.index, snapshot);
        self.inbox.internal(Event::SnapshotMade(event));
    }

    /// Drops the newest snapshot. Its files are deleted once no transfer needs them.
    fn drop_snapshot(&self) {
        self.newest.lock().snapshot = None;
        self.inbox.internal(Event::SnapshotDropped);
    }

    fn restore(&mut self, position: LogPosition) -> Result<(), Fatal> {
        let name = raftlog::state_dir(position.index);
        let engine = self.parts.data_dir.open_received(&name)?;
        let machine = StateMachine::open(engine.clone())?;
        let (members, alarms) = (machine.members(), machine.alarms());
        let own_cluster = self.directory.identity().cluster_id;
        if machine.position() != position || members.cluster_id != own_cluster {
            return Err(Fatal::corrupt(format!(
                "the installed snapshot is of {:?} in cluster {}, not of {position:?} in \
                 cluster {own_cluster}",
                machine.position(),
                members.cluster_id
            )));
        }
        warn_of_malformed_permissions(&machine.auth(), &self.parts.logger);
        // The replaced entries may have deleted users.
        self.parts.tokens.clear();
        {
            let mut databases = self.databases.write();
            // Under the lock, so that nobody finds the new users with the old data or the reverse.
            self.parts.handle.publish_users(&machine);
            databases.state = engine;
            databases.view = machine.view();
        }
        self.parts.metrics.keys.advance(machine.revision(), 0, 0);
        self.leases.restored();
        self.watch_feed.jumped(machine.revision(), machine.view().compacted()?);
        // Requests may still be reading from the old database.
        self.machine.engine().delete_when_closed();
        // Until they end, its write buffers would count against those of the new one.
        self.machine.engine().stop_rewrites();
        self.machine.flush()?;
        self.machine = machine;
        *self.newest.lock() = Offer { index: position.index, snapshot: None };
        self.directory.set(Arc::clone(&members));
        self.alarms.send_replace(Arc::clone(&alarms));
        self.replication.publish(&self.machine);
        slog::info!(self.parts.logger, "installed the snapshot of index {}", position.index);
        self.applied.raise(position.index);
        let protocol = self.machine.protocol();
        self.inbox.internal(Event::Restored(Restored { protocol, position, members, alarms }));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::data_dir::DataDir;

    #[test]
    fn only_snapshots_newer_than_the_installed_state_are_offered() {
        let root = tempfile::tempdir().unwrap();
        let data_dir = DataDir::open(root.path().to_owned()).unwrap();
        let mut offer = Offer::default();
        let mut offered = |index: u64| {
            let snapshot = data_dir.new_snapshot();
            let dir = snapshot.dir.clone();
            offer.renew(index, snapshot);
            offer.snapshot.as_ref().is_some_and(|offered| offered.dir == dir)
        };
        assert!(offered(7));
        assert!(!offered(7), "the first of the same state stays, as it may have been read");
        assert!(offered(9));
        offer.snapshot = None;
        let snapshot = data_dir.new_snapshot();
        offer.renew(9, snapshot);
        assert!(offer.snapshot.is_some(), "the first was deleted to save space");
        let mut offer = Offer { index: 20, snapshot: None };
        offer.renew(12, data_dir.new_snapshot());
        assert!(offer.snapshot.is_none(), "it is of the state that was replaced");
        offer.renew(20, data_dir.new_snapshot());
        assert!(offer.snapshot.is_some(), "nothing was applied since");
    }
}
