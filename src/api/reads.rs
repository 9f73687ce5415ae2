//! Limits on the threads and the memory for large reads and their responses, shared by all
//! protocols.
//!
//! A read that finds no free slot or memory waits, however long: the reads before it end by
//! themselves, or are aborted when their clients stop reading. The [gate](super::gate) limits how
//! many may wait.
//!
//! A client first waits for its own share of a limit, and then for the limit of all. So its waiting
//! reads do not queue in front of those of others. It gets only a part of what its slow reading can
//! hold for long.

use std::{sync::Arc, thread::available_parallelism, time::Duration};

use parking_lot::Mutex;
use slog::{Logger, crit};
use tokio::{
    runtime,
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Instant, sleep_until, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{Limits, turn::give_turn_back};
use crate::{error::Fatal, node::Handle};

/// Minimum number of concurrent range scans. Each keeps a thread busy, and running more scans than
/// there are processors finishes none earlier and delays others. Each may build a response of the
/// maximum size before its memory is counted.
const MIN_SCANS: usize = 4;

/// Maximum number of concurrent single-key reads from disk. Solid-state disks need about this many
/// requests in flight to reach their full speed. Each blocks a thread.
const MAX_DISK_READS: usize = 64;

/// Bytes of the memory for responses that allow one such read. The size of a value is not known
/// before it is read, so its memory is counted only afterwards, and a small budget has fewer reads.
const ANSWER_BYTES_PER_DISK_READ: usize = 768 << 10;

/// Maximum number of concurrent scans of the queues of locks and elections. They have slots of
/// their own, so that large reads do not keep locks from changing hands.
const MAX_LINE_SCANS: usize = 4;

/// Maximum number of responses of any size that are read and sent as streams at once. Each occupies
/// a thread and a snapshot of the store; further ones wait. A small budget allows fewer.
pub(super) const MAX_STREAMS: usize = 256;

/// Maximum number of these streams that read at once. Streams that wait for a slow client do not
/// count.
const MAX_STREAM_READS: usize = 64;

/// Time that a client may take for one piece before its stream lets another one read.
const CLIENT_GRACE: Duration = Duration::from_millis(100);

/// Memory for all large responses that are being sent, in bytes, if the budget is ample.
pub(super) const MAX_ANSWER_BYTES: usize = 1 << 30;

/// Maximum size of the pairs of a response that is built in memory, in bytes, if the budget is
/// ample. A larger one has to be read twice.
const MAX_BUFFERED_BYTES: usize = 32 << 20;

/// Size of a response that each scan should be able to build in memory. A small budget on a large
/// machine therefore has fewer scans than processors.
const MIN_BUFFERED_BYTES: usize = 2 << 20;

/// Maximum size in bytes of a response that is not counted against the memory for responses. The
/// memory for small responses is bounded by the number of requests in flight.
pub(super) const SMALL_ANSWER_BYTES: usize = 64 << 10;

/// Memory for a burst of responses to writes, in KiB. One log entry returns up to 64 MiB at once,
/// however fast the clients read. With this, one client of the smallest budget can take them all.
const BURST_KIB: usize = 50 << 10;

/// Time in which no response got memory, after which those of a burst wait no longer.
const STALL: Duration = Duration::from_secs(1);

/// Limits on the reads of one client, over all protocols.
#[derive(Debug)]
pub(super) struct Reads {
    scans: Limit,
    lines: Limit,
    disk: Limit,
    encodings: Limit,
    streams: Limit,
    stream_reads: Arc<Semaphore>,
    /// Memory for large responses, in KiB.
    answers: Limit,
    /// Memory for responses to writes while they wait for `answers`, in KiB.
    waiting: Limit,
    /// Memory for further ones, which wait only while `answers` changes hands, in KiB.
    burst: Limit,
    /// Time at which a response of any client last got memory.
    last_reserved: Arc<Mutex<Instant>>,
}

/// Limit of all clients, and one client's share of it.
#[derive(Debug)]
struct Limit {
    all: Arc<Semaphore>,
    own: Arc<Semaphore>,
    total: usize,
    share: usize,
}

/// Permits of a [`Limit`].
type Permits = [OwnedSemaphorePermit; 2];

impl Limit {
    fn new(total: usize, share: usize) -> Self {
        let all = Arc::new(Semaphore::new(total));
        Self { all, own: Arc::new(Semaphore::new(share)), total, share }
    }

    fn for_another_client(&self) -> Self {
        let own = Arc::new(Semaphore::new(self.share));
        Self { all: Arc::clone(&self.all), own, ..*self }
    }

    async fn acquire(&self, permits: u32) -> Permits {
        [acquire(&self.own, permits).await, acquire(&self.all, permits).await]
    }

    fn try_acquire(&self, permits: u32) -> Option<Permits> {
        let take = |from: &Arc<Semaphore>| Arc::clone(from).try_acquire_many_owned(permits).ok();
        Some([take(&self.own)?, take(&self.all)?])
    }

    /// Returns the permits of a limit in KiB for `bytes` bytes. More than a client's share takes all
    /// of that.
    fn permits(&self, bytes: usize) -> u32 {
        bytes.div_ceil(1 << 10).min(self.share) as u32
    }
}

/// Permit for a slow read. Dropping it releases the permit.
#[derive(Debug)]
pub(super) struct ReadSlot(#[expect(dead_code, reason = "held for its drop")] Permits);

impl ReadSlot {
    /// Runs a read on a blocking thread. Returns `None` if the runtime stops, because it then drops
    /// the tasks that have not begun.
    ///
    /// The slot is free only once the caller has the result. So a response body must not await
    /// this, because it is polled only while its client reads.
    pub(super) async fn run<T: Send + 'static>(
        self,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let abandoned = CancellationToken::new();
        let _caller = abandoned.clone().drop_guard();
        let reading = tokio::task::spawn_blocking(move || {
            // Skips the read if the caller is gone, because blocking threads may be scarce.
            let result = (!abandoned.is_cancelled()).then(read);
            // The slot goes with the result, not with the request, which the client may abandon.
            // So it also bounds the results that wait for their callers to count their memory.
            (result, self)
        });
        reading.await.ok().and_then(|(result, _slot)| result)
    }
}

/// Stops the node after a failed read of its disk, because it can no longer be trusted.
pub(super) fn stop_node(handle: &Handle, logger: &Logger, fatal: Fatal) {
    crit!(logger, "a read of the state database failed, stopping"; "error" => %fatal);
    handle.fail(fatal);
}

/// Permit to stream a response from a thread of its own. Dropping it releases the permit.
#[derive(Debug)]
pub(super) struct StreamSlot {
    _thread: Permits,
    /// Permit to read, `None` while other streams read instead.
    turn: Option<OwnedSemaphorePermit>,
    turns: Arc<Semaphore>,
}

impl StreamSlot {
    /// Blocks the reading thread until `taken` completes, usually when the client has taken a
    /// piece. If this takes long, other streams read meanwhile.
    pub(super) fn wait<T>(
        &mut self,
        runtime: &runtime::Handle,
        taken: impl Future<Output = T>,
    ) -> T {
        runtime.block_on(async {
            let mut taken = std::pin::pin!(taken);
            if let Ok(done) = timeout(CLIENT_GRACE, taken.as_mut()).await {
                return done;
            }
            self.turn = None;
            let done = taken.await;
            self.turn = Some(acquire(&self.turns, 1).await);
            done
        })
    }
}

/// Reservation of memory for a large response. It is released once the response has been sent.
#[derive(Debug, Clone)]
pub(super) struct AnswerMemory(Arc<Permits>);

/// Thread on which to run a read.
#[derive(Debug)]
pub(super) enum ReadThread {
    /// The thread that answers the request: this is faster than handing the read to another one.
    Here,
    /// A blocking thread, after waiting for a scan slot. Holds the memory already reserved for the
    /// response.
    Aside(Option<AnswerMemory>),
    /// A blocking thread, together with many other reads that wait for the disk.
    OnDisk,
}

/// Error: all memory for responses is reserved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct NoRoom;

impl Reads {
    /// Returns new limits, with the share of a first client.
    pub(super) fn new(limits: &Limits) -> Self {
        let answers_kib = limits.answer_memory_bytes >> 10;
        let affordable_scans = limits.answer_memory_bytes / 2 / MIN_BUFFERED_BYTES;
        let scans = max_scans().min(affordable_scans).max(MIN_SCANS);
        let affordable_disk_reads = limits.answer_memory_bytes / ANSWER_BYTES_PER_DISK_READ;
        let disk_reads = affordable_disk_reads.clamp(MIN_SCANS, MAX_DISK_READS);
        Self {
            scans: Limit::new(scans, scans),
            lines: Limit::new(MAX_LINE_SCANS, MAX_LINE_SCANS),
            disk: Limit::new(disk_reads, disk_reads),
            encodings: Limit::new(scans, scans),
            streams: Limit::new(limits.max_streams, limits.max_streams * 7 / 8),
            stream_reads: Arc::new(Semaphore::new(MAX_STREAM_READS)),
            answers: Limit::new(answers_kib, answers_kib / 8 * 7),
            waiting: Limit::new(answers_kib, answers_kib / 8 * 7),
            burst: Limit::new(BURST_KIB, BURST_KIB / 8 * 7),
            last_reserved: Arc::new(Mutex::new(Instant::now())),
        }
    }

    /// Returns the same limits with a share of their own.
    pub(super) fn for_another_client(&self) -> Self {
        Self {
            scans: self.scans.for_another_client(),
            lines: self.lines.for_another_client(),
            disk: self.disk.for_another_client(),
            encodings: self.encodings.for_another_client(),
            streams: self.streams.for_another_client(),
            stream_reads: Arc::clone(&self.stream_reads),
            answers: self.answers.for_another_client(),
            waiting: self.waiting.for_another_client(),
            burst: self.burst.for_another_client(),
            last_reserved: Arc::clone(&self.last_reserved),
        }
    }

    /// Waits for a slot to read many keys.
    pub(super) async fn scan_slot(&self) -> ReadSlot {
        ReadSlot(self.scans.acquire(1).await)
    }

    /// Waits for a slot, as [`Reads::scan_slot`] does, to find the first waiter in the queue of a
    /// lock or an election.
    pub(super) async fn line_slot(&self) -> ReadSlot {
        ReadSlot(self.lines.acquire(1).await)
    }

    /// Waits for a slot, as [`Reads::scan_slot`] does, to read a single key from disk
    /// ([`ReadThread::OnDisk`]).
    pub(super) async fn disk_slot(&self) -> ReadSlot {
        ReadSlot(self.disk.acquire(1).await)
    }

    /// Waits for a slot to encode a large response as JSON. These slots are separate from those of
    /// scans, because the watchers of one large revision could keep them all for minutes.
    pub(super) async fn encoding_slot(&self) -> ReadSlot {
        ReadSlot(self.encodings.acquire(1).await)
    }

    /// Waits for a slot, as [`Reads::scan_slot`] does, to stream a response as fast as the client
    /// takes it.
    pub(super) async fn stream_slot(&self) -> StreamSlot {
        give_turn_back();
        let _thread = self.streams.acquire(1).await;
        let turn = Some(acquire(&self.stream_reads, 1).await);
        StreamSlot { _thread, turn, turns: Arc::clone(&self.stream_reads) }
    }

    /// Reserves memory for a response of `bytes` bytes. Returns `None` for a small one, which needs
    /// no reservation.
    pub(super) fn memory(&self, bytes: usize) -> Result<Option<AnswerMemory>, NoRoom> {
        if bytes <= SMALL_ANSWER_BYTES {
            return Ok(None);
        }
        let memory = self.answers.try_acquire(self.answers.permits(bytes));
        memory.map(|memory| Some(self.reserved(memory))).ok_or(NoRoom)
    }

    fn reserved(&self, memory: Permits) -> AnswerMemory {
        *self.last_reserved.lock() = Instant::now();
        AnswerMemory(Arc::new(memory))
    }

    /// Waits until no response has got memory for [`STALL`].
    async fn stalled(&self) {
        let due = || *self.last_reserved.lock() + STALL;
        while Instant::now() < due() {
            sleep_until(due()).await;
        }
    }

    /// Reserves memory as [`Reads::memory`] does, but reuses the memory that was reserved before
    /// the read if it suffices. The size of the response may have changed since then.
    pub(super) fn memory_after(
        &self,
        taken: Option<AnswerMemory>,
        bytes: usize,
    ) -> Result<Option<AnswerMemory>, NoRoom> {
        let has_enough =
            |taken: &AnswerMemory| self.answers.permits(bytes) as usize <= taken.0[0].num_permits();
        match taken.filter(has_enough) {
            Some(taken) if bytes > SMALL_ANSWER_BYTES => Ok(Some(taken)),
            _ => self.memory(bytes),
        }
    }

    /// Waits for memory for a response when [`Reads::memory`] found none. The caller must first
    /// drop the data that it has read and read it again afterwards; otherwise the data would stay
    /// in memory while it waits.
    pub(super) async fn memory_later(&self, bytes: usize) -> AnswerMemory {
        if let Ok(Some(memory)) = self.memory(bytes) {
            return memory;
        }
        give_turn_back();
        self.reserved(self.answers.acquire(self.answers.permits(bytes)).await)
    }

    /// Returns where to read the newest value of a key. `stored_bytes` returns the size of the
    /// value. It is called only if the read does not have to wait for the disk, and only while
    /// large responses are being sent. In that state thousands more large values may have been
    /// requested; reading each on an answering thread would keep the thread busy, only to find no
    /// memory in the end. Such reads wait for memory here.
    pub(super) async fn place<E>(
        &self,
        is_on_disk: bool,
        stored_bytes: impl FnOnce() -> Result<usize, E>,
    ) -> Result<ReadThread, E> {
        if is_on_disk {
            return Ok(ReadThread::OnDisk);
        }
        if self.answers.all.available_permits() == self.answers.total {
            return Ok(ReadThread::Here);
        }
        let bytes = stored_bytes()?;
        if bytes <= SMALL_ANSWER_BYTES {
            return Ok(ReadThread::Here);
        }
        Ok(ReadThread::Aside(Some(self.memory_later(bytes).await)))
    }

    /// Reserves memory as [`Reads::memory`] does, for the response to a write. That cannot be dropped
    /// and read again, so it waits in memory: for at most `time_limit`, and only while the waiting
    /// responses are within a limit of their own. Clients that read may exceed that for a burst.
    pub(super) async fn memory_in_time(
        &self,
        bytes: usize,
        time_limit: Duration,
    ) -> Result<Option<AnswerMemory>, NoRoom> {
        if let Ok(memory) = self.memory(bytes) {
            return Ok(memory);
        }
        let waiting = self.waiting.try_acquire(self.waiting.permits(bytes));
        let is_burst = waiting.is_none();
        let _waiting =
            waiting.or_else(|| self.burst.try_acquire(self.burst.permits(bytes))).ok_or(NoRoom)?;
        tokio::select! {
            biased;
            memory = timeout(time_limit, self.memory_later(bytes)) => {
                memory.map(Some).map_err(|_| NoRoom)
            }
            () = self.stalled(), if is_burst => Err(NoRoom),
        }
    }

    /// Returns the maximum size of the pairs of a response that is built in memory, in bytes. Each
    /// scan may build one before its memory is counted.
    pub(super) fn max_buffered_bytes(&self) -> u64 {
        let for_each_scan = (self.answers.total << 10) / 2 / self.scans.total;
        for_each_scan.min(MAX_BUFFERED_BYTES) as u64
    }
}

/// Returns the maximum number of concurrent scans: the number of processors, but at least
/// [`MIN_SCANS`].
fn max_scans() -> usize {
    available_parallelism().map_or(MIN_SCANS, |processors| processors.get().max(MIN_SCANS))
}

async fn acquire(semaphore: &Arc<Semaphore>, permits: u32) -> OwnedSemaphorePermit {
    let acquired = Arc::clone(semaphore).acquire_many_owned(permits).await;
    acquired.expect("the semaphore is never closed")
}

#[cfg(test)]
mod tests;
