//! The standby's own cluster, for the tasks of its leader.

use std::{cell::RefCell, path::PathBuf, sync::Arc, time::Duration};

use slog::{info, warn};
use tokio::time::{Instant, sleep, timeout};

use super::Thread;
use crate::{
    error::Rejected,
    machine::View,
    node::forwarding::RETRY_PAUSE,
    proto::{
        Command, Refused, Replicate, Replication, command::Op, outcome::Result as Is,
        replicate::Change,
    },
    replica::{Answer, Event},
    standby::{Cluster, Worked},
    storage::rocks::{RocksEngine, bulk_read},
};

/// Maximum time for a command. The installation of a copy takes minutes, and a leader without a
/// quorum ends its tasks much sooner.
const COMMAND_TIMEOUT: Duration = Duration::from_hours(24);

/// Time for which a warning is not repeated.
const WARNING_INTERVAL: Duration = Duration::from_secs(600);

/// The cluster in one term in which this member leads.
pub(super) struct OwnCluster<'a> {
    thread: &'a Thread,
    term: u64,
    elected_at: Instant,
    /// Recent warnings, each with its time.
    warnings: RefCell<Vec<(String, Instant)>>,
}

impl<'a> OwnCluster<'a> {
    pub fn new(thread: &'a Thread, term: u64) -> Self {
        Self { thread, term, elected_at: Instant::now(), warnings: RefCell::default() }
    }

    /// Proposes a command on this member, never on another one: it is valid only in this term.
    async fn submit(&self, source_id: u64, change: &Change) -> Answer {
        let op =
            Op::Replicate(Replicate { term: self.term, source_id, change: Some(change.clone()) });
        let event = |id| Event::Propose(Command { id: Some(id), op: Some(op), caller: None });
        let running = &self.thread.running;
        running.waiters.ask(&running.inbox, Instant::now() + COMMAND_TIMEOUT, event).await
    }

    /// Logs a command that operators want to know of.
    fn log(&self, change: &Change) {
        let logger = &self.thread.logger;
        match change {
            Change::Follow(_) => {
                let state = self.replication();
                let reason = state.read_only_reason().unwrap_or_default();
                info!(logger, "the cluster is read-only: {reason}");
            }
            Change::Install(install) if install.after == 1 || install.compacted != 0 => {
                info!(logger, "copied the source up to revision {}", install.revision);
            }
            Change::Comparison(it) if it.is_equal => {
                info!(logger, "the keys equal the source's at revision {}", it.revision);
            }
            Change::Comparison(it) => {
                warn!(logger, "the keys differ from the source's at revision {}", it.revision);
            }
            Change::Advance(advance) => {
                let step = advance.promotion.clone().unwrap_or_default().step().name();
                info!(logger, "promotion"; "step" => step, "reason" => &advance.reason);
            }
            _ => {}
        }
    }
}

impl Cluster for OwnCluster<'_> {
    type Engine = RocksEngine;

    fn id(&self) -> u64 {
        self.thread.running.identity.cluster_id
    }

    fn client_urls(&self) -> String {
        let members = self.thread.handle.members();
        let urls = members.members.iter().map(|member| member.client_url.as_str());
        urls.filter(|url| !url.is_empty()).collect::<Vec<_>>().join(",")
    }

    fn replication(&self) -> Arc<Replication> {
        self.thread.running.replication.get().record
    }

    fn view(&self) -> View<RocksEngine> {
        self.thread.running.view.read().view.clone()
    }

    fn scratch_dir(&self) -> PathBuf {
        self.thread.handle.scratch_dir().to_owned()
    }

    async fn confirm(&self) -> Worked<()> {
        Ok(self.thread.handle.catch_up().await.map_err(|rejected| rejected.to_string())?)
    }

    async fn propose(&self, source_id: u64, change: Change) -> Worked<()> {
        let outcome = loop {
            match self.submit(source_id, &change).await {
                Answer::Outcome(outcome) => break outcome,
                // An error would begin a copy anew, only because the disk is busy with it.
                Answer::Rejected(Rejected::Overloaded(_)) => sleep(RETRY_PAUSE).await,
                Answer::Rejected(rejected) => return Err(rejected.to_string().into()),
                _ => return Err("the leader has changed".into()),
            }
        };
        match outcome.result {
            Some(Is::Done(_)) => {
                self.log(&change);
                Ok(())
            }
            Some(Is::Conflict(why)) => Err(why.into()),
            Some(Is::Refused(why)) if why == i32::from(Refused::NoSpace) => {
                Err("the standby is full; raise its quota, then disarm the NOSPACE alarm".into())
            }
            other => Err(format!("the standby has refused a command: {other:?}").into()),
        }
    }

    async fn wait(&self, time: Duration, condition: impl Fn(&Replication, u64) -> bool) -> bool {
        let replication = &self.thread.running.replication;
        timeout(time, replication.until(|now| condition(&now.record, now.revision))).await.is_ok()
    }

    fn elapsed(&self) -> Duration {
        self.elected_at.elapsed()
    }

    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Worked<T> + Send + 'static,
    ) -> Worked<T> {
        let done = tokio::task::spawn_blocking(|| bulk_read(work)).await;
        done.unwrap_or_else(|cause| Err(format!("a task of the standby has ended: {cause}").into()))
    }

    fn warn(&self, text: &str) {
        let mut warnings = self.warnings.borrow_mut();
        warnings.retain(|(_, at)| at.elapsed() < WARNING_INTERVAL);
        if warnings.iter().all(|(known, _)| known != text) {
            warn!(self.thread.logger, "{text}");
            warnings.push((text.to_owned(), Instant::now()));
        }
    }
}
