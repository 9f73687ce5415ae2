//! Thread that hashes the state at each mark of the consistency check.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc::{Receiver, Sender, SyncSender, TrySendError, channel, sync_channel},
    },
    time::Instant,
};

use slog::Logger;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::task::{CheckInputs, MAX_WAITING_REPORTS};
use crate::{
    check::Report,
    error::Fatal,
    machine::View,
    metrics::Metrics,
    proto::{LogPosition, Members},
    storage::rocks::RocksEngine,
};

/// Mark that this member has applied, with the members at that position.
#[derive(Debug, Clone)]
pub(in crate::node) struct Marked {
    pub position: LogPosition,
    pub members: Arc<Members>,
}

/// Handles marks on the apply thread.
#[derive(Debug)]
pub(in crate::node) struct Marks {
    hashing: SyncSender<Freeze>,
    applied: watch::Sender<Option<Marked>>,
}

/// Request to hash the state. The apply thread waits until the view is frozen.
struct Freeze {
    view: View<RocksEngine>,
    position: LogPosition,
    /// Dropped once the state at the mark is frozen, which lets the apply thread continue.
    frozen: Sender<()>,
}

impl fmt::Debug for Freeze {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Freeze").field(&self.position).finish()
    }
}

/// Hashes frozen states, one at a time. Another task reports the results.
pub(in crate::node) struct CheckThread {
    marks: Receiver<Freeze>,
    /// Newest hash of this member.
    own: watch::Sender<Option<Report>>,
    /// Whether the thread is hashing.
    busy: Arc<AtomicBool>,
    /// Aborts a hash in progress.
    stop: CancellationToken,
    member: u64,
    metrics: Metrics,
    logger: Logger,
}

/// Reason why there is no hash.
enum Ended {
    Stopping,
    Fatal(Fatal),
}

impl From<Fatal> for Ended {
    fn from(fatal: Fatal) -> Self {
        Self::Fatal(fatal)
    }
}

/// Connected parts of the consistency check.
pub(in crate::node) struct Wiring {
    pub marks: Marks,
    pub thread: CheckThread,
    /// Receives the reports of all members.
    pub reports: mpsc::Sender<Report>,
    pub checking: CheckInputs,
}

impl Wiring {
    pub fn new(member: u64, stop: CancellationToken, metrics: Metrics, logger: Logger) -> Self {
        // Without a buffer, an idle thread takes a mark at once or nobody does. So at most one view
        // is ever kept frozen.
        let (hashing, marks) = sync_channel(0);
        let (applied_sender, applied) = watch::channel(None);
        let (own_sender, own) = watch::channel(None);
        let (reports_sender, reports) = mpsc::channel(MAX_WAITING_REPORTS);
        let busy = Arc::new(AtomicBool::new(false));
        let thread = CheckThread {
            marks,
            own: own_sender,
            busy: Arc::clone(&busy),
            stop,
            member,
            metrics,
            logger,
        };
        let marks = Marks { hashing, applied: applied_sender };
        let checking = CheckInputs { applied, own, reports, busy };
        Self { marks, thread, reports: reports_sender, checking }
    }
}

impl Marks {
    /// Handles a mark once its batch is applied. Returns when the state is frozen, or will not be
    /// hashed.
    pub fn reached(&self, marked: Marked, view: View<RocksEngine>, logger: &Logger) {
        let index = marked.position.index;
        let (frozen, is_frozen) = channel();
        match self.hashing.try_send(Freeze { view, position: marked.position, frozen }) {
            // Nothing is ever sent; this returns when the other end is dropped.
            Ok(()) => drop(is_frozen.recv()),
            Err(TrySendError::Full(_)) => slog::info!(
                logger,
                "the state at index {index} is not hashed: the previous hash is still being \
                 computed"
            ),
            // The thread has failed, and the node is stopping because of that.
            Err(TrySendError::Disconnected(_)) => {}
        }
        self.applied.send_replace(Some(marked));
    }
}

impl CheckThread {
    /// Hashes states until the apply thread is gone.
    pub fn run(self) -> Result<(), Fatal> {
        while let Ok(freeze) = self.marks.recv() {
            self.busy.store(true, Ordering::Release);
            let hashed = self.hash(freeze);
            self.busy.store(false, Ordering::Release);
            match hashed {
                Ok(report) => drop(self.own.send_replace(Some(report))),
                Err(Ended::Stopping) => return Ok(()),
                Err(Ended::Fatal(fatal)) => return Err(fatal),
            }
        }
        Ok(())
    }

    fn hash(&self, freeze: Freeze) -> Result<Report, Ended> {
        let Freeze { view, position, frozen } = freeze;
        let begun = Instant::now();
        let go_on = || match self.stop.is_cancelled() {
            true => Err(Ended::Stopping),
            false => Ok(()),
        };
        let hashed = view.hash_as_of(|| drop(frozen), &go_on)?;
        if hashed.position != position {
            return Err(Ended::Fatal(Fatal::new(
                format!(
                    "the state should be hashed at {position:?}, but was hashed at {:?}",
                    hashed.position
                ),
                "this is a defect, please report it; start the node again",
            )));
        }
        let took = begun.elapsed();
        self.metrics.state_hash_seconds.set(took.as_secs_f64());
        slog::debug!(self.logger, "hashed the state in {took:?}"; "hash" => %hashed);
        Ok(Report { member: self.member, position, hash: hashed.hash })
    }
}
