//! Thread that hashes the state at each mark of the consistency check.

use std::{
    cell::Cell,
    fmt,
    sync::{
        Arc,
        mpsc::{Receiver, Sender, SyncSender, TrySendError, channel, sync_channel},
    },
    thread,
    time::{Duration, Instant},
};

use slog::Logger;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::{
    pace::{Pace, TURN},
    task::{CheckInputs, MAX_WAITING_REPORTS},
};
use crate::{
    check::Report,
    error::Fatal,
    machine::View,
    metrics::Metrics,
    proto::{LogPosition, Members},
    storage::rocks::{RocksEngine, bulk_read},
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

/// Returns the bytes by which the data can grow before the disk or the quota is full.
pub(in crate::node) type Room = Box<dyn Fn() -> u64 + Send>;

/// Activity of the thread.
#[derive(Debug, Clone, Copy)]
pub(in crate::node) enum Hashing {
    Busy,
    /// The last hash took this long.
    Idle(Duration),
}

/// Hashes frozen states, one at a time. Another task reports the results.
pub(in crate::node) struct CheckThread {
    marks: Receiver<Freeze>,
    /// Newest hash of this member.
    own: watch::Sender<Option<Report>>,
    activity: watch::Sender<Hashing>,
    room: Room,
    /// Aborts a hash in progress.
    stop: CancellationToken,
    member: u64,
    metrics: Metrics,
    logger: Logger,
}

/// Reason why there is no hash.
enum Ended {
    Stopping,
    OutOfRoom,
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
    pub fn new(
        member: u64,
        room: Room,
        stop: CancellationToken,
        metrics: Metrics,
        logger: Logger,
    ) -> Self {
        // Without a buffer, an idle thread takes a mark at once or nobody does. So at most one view
        // is ever kept frozen.
        let (hashing, marks) = sync_channel(0);
        let (applied_sender, applied) = watch::channel(None);
        let (own_sender, own) = watch::channel(None);
        let (reports_sender, reports) = mpsc::channel(MAX_WAITING_REPORTS);
        let activity = watch::Sender::new(Hashing::Idle(Duration::ZERO));
        let checking = CheckInputs { applied, own, reports, hashing: activity.subscribe() };
        let thread =
            CheckThread { marks, own: own_sender, activity, room, stop, member, metrics, logger };
        let marks = Marks { hashing, applied: applied_sender };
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
            let begun = Instant::now();
            self.activity.send_replace(Hashing::Busy);
            let hashed = self.hash(freeze);
            self.activity.send_replace(Hashing::Idle(begun.elapsed()));
            match hashed {
                Ok(report) => drop(self.own.send_replace(Some(report))),
                Err(Ended::Stopping) => return Ok(()),
                Err(Ended::OutOfRoom) => slog::warn!(
                    self.logger,
                    "stopped hashing the state for the consistency check, because that keeps old \
                     data on the disk and space is getting short; provide more disk space or quota"
                ),
                Err(Ended::Fatal(fatal)) => return Err(fatal),
            }
        }
        Ok(())
    }

    /// Sleeps, unless the node stops.
    fn rest(&self, pause: Duration) -> Result<(), Ended> {
        let end = Instant::now() + pause;
        while !self.stop.is_cancelled() {
            let left = end.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Ok(());
            }
            thread::sleep(left.min(TURN));
        }
        Err(Ended::Stopping)
    }

    fn hash(&self, freeze: Freeze) -> Result<Report, Ended> {
        let Freeze { view, position, frozen } = freeze;
        let begun = Instant::now();
        let pace = Pace { room_at_start: (self.room)() };
        let turn_begun = Cell::new(begun);
        let go_on = || {
            let turn = turn_begun.get().elapsed();
            if turn >= TURN {
                let pause = pace.pause(turn, begun.elapsed(), (self.room)(), rand::random());
                self.rest(pause.ok_or(Ended::OutOfRoom)?)?;
                turn_begun.set(Instant::now());
            }
            Ok::<_, Ended>(())
        };
        let hashed = bulk_read(|| view.hash_as_of(|| drop(frozen), &go_on))?;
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
