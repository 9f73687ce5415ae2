//! Streams of watches, as the APIs use them.

#[cfg(test)]
mod tests;

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
};

use tokio::{
    sync::{
        OwnedSemaphorePermit, Semaphore,
        mpsc::{self, UnboundedReceiver, UnboundedSender},
    },
    task::JoinSet,
};
use tokio_util::sync::CancellationToken;

use super::{
    feed::WatchFeed,
    pump::{Outlet, WatchPump},
};
use crate::{
    error::Rejected,
    machine::View,
    metrics::Metrics,
    node::{
        Handle,
        corruption::CorruptionMark,
        handle::{Phase, not_running},
        read_only::ReplicationWatch,
    },
    storage::Engine,
    transport::Inbox,
    watch::{Hub, Notice, Options, Spec},
};

/// Maximum number of open streams. An idle stream costs little, and an etcd client has a few.
pub const MAX_WATCH_STREAMS: usize = 12_800;

/// Maximum number of requests of all streams that wait for the hub. The hub falls behind only while
/// it handles large batches.
const MAX_REQUESTS: usize = 1024;

/// Open streams of a running node.
#[derive(Debug)]
pub(in crate::node) struct WatchStreams {
    /// Unbounded, because a stream that ends must not wait. Requests to open, close and report are
    /// bounded by the number of streams and their queues, all others by the permits.
    requests: UnboundedSender<Requested>,
    permits: Arc<Semaphore>,
    streams: Arc<AtomicUsize>,
    last_stream: AtomicU64,
    options: Options,
}

/// Request to the hub.
pub(in crate::node) struct Requested {
    pub request: Request,
    /// Held until the hub takes the request.
    _permit: Option<OwnedSemaphorePermit>,
}

/// Kinds of requests from the holder of a stream.
pub(in crate::node) enum Request {
    OpenStream { stream: u64, outlet: Outlet },
    CloseStream(u64),
    Open { stream: u64, watch: i64, spec: Spec },
    Cancel { stream: u64, watch: i64 },
    Progress(u64),
    Taken { stream: u64, notices: usize, bytes: usize },
}

/// Permit for one open stream; released when dropped.
#[derive(Debug)]
pub(in crate::node) struct StreamPermit(Arc<AtomicUsize>);

impl Drop for StreamPermit {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl WatchStreams {
    /// Returns the streams, and the pump that must run to serve them.
    pub fn new<E: Engine>(
        options: Options,
        feed: WatchFeed,
        view: Arc<dyn Fn() -> View<E> + Send + Sync>,
        corruption_mark: CorruptionMark,
        is_outdated: Box<dyn Fn() -> bool + Send + Sync>,
        metrics: Metrics,
        cancel: CancellationToken,
    ) -> (Self, WatchPump<E>) {
        let (requests, receiver) = mpsc::unbounded_channel();
        let permits = Arc::new(Semaphore::new(MAX_REQUESTS));
        let pump = WatchPump {
            // The revisions are unknown until the pump follows the feed.
            hub: Hub::new(options, 0, 0),
            feed,
            requests: receiver,
            permits: Arc::clone(&permits),
            view,
            outlets: Default::default(),
            pages: JoinSet::new(),
            retention: None,
            corruption_mark,
            is_outdated,
            metrics,
            cancel,
        };
        let (streams, last_stream) = Default::default();
        (Self { requests, permits, streams, last_stream, options }, pump)
    }

    /// Opens a stream of watches.
    ///
    /// # Errors
    /// When too many streams are open, or the node is stopping.
    pub fn stream(&self) -> Result<(WatchControl, WatchNotices), Rejected> {
        let place = self.place()?;
        let stream = self.last_stream.fetch_add(1, Ordering::Relaxed) + 1;
        let (sender, notices) = mpsc::unbounded_channel();
        let outlet = Outlet { notices: sender, _place: place };
        let request = Request::OpenStream { stream, outlet };
        if self.requests.send(Requested { request, _permit: None }).is_err() {
            let why = "this node is stopping; ask another";
            return Err(Rejected::NotApplied(why.to_owned()));
        }
        let control = End { stream, requests: self.requests.clone() };
        let end = End { stream, requests: self.requests.clone() };
        let permits = Arc::clone(&self.permits);
        Ok((
            WatchControl { end: Arc::new(control), permits },
            WatchNotices { notices, end, options: self.options, taken: 0, taken_bytes: 0 },
        ))
    }

    fn place(&self) -> Result<StreamPermit, Rejected> {
        let one_more = |open: usize| (open < MAX_WATCH_STREAMS).then_some(open + 1);
        match self.streams.try_update(Ordering::Relaxed, Ordering::Relaxed, one_more) {
            Ok(_) => Ok(StreamPermit(Arc::clone(&self.streams))),
            Err(open) => Err(Rejected::Overloaded(format!(
                "{open} watch streams are open on this node, which is the maximum; close some, or \
                 use another member"
            ))),
        }
    }
}

/// One half of a stream. Dropping either half ends the stream.
struct End {
    stream: u64,
    requests: UnboundedSender<Requested>,
}

impl End {
    fn send(&self, request: Request, permit: Option<OwnedSemaphorePermit>) {
        // If the pump is gone, the node is stopping and all streams have ended.
        let _stopping = self.requests.send(Requested { request, _permit: permit });
    }
}

impl fmt::Debug for End {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("End").field(&self.stream).finish()
    }
}

impl Drop for End {
    fn drop(&mut self) {
        self.send(Request::CloseStream(self.stream), None);
    }
}

/// Opens and closes the watches of one stream. Cheap to clone.
#[derive(Debug, Clone)]
pub struct WatchControl {
    end: Arc<End>,
    permits: Arc<Semaphore>,
}

/// Notices of a stream of watches, in order.
#[derive(Debug)]
pub struct WatchNotices {
    notices: UnboundedReceiver<(Notice, usize)>,
    end: End,
    options: Options,
    /// Number of notices taken since the last report to the hub.
    taken: usize,
    taken_bytes: usize,
}

/// Fails if writes go on elsewhere, so that a watch here would stay silent for ever. The history of a
/// member in doubt may also be one that nobody else has.
pub(in crate::node) fn check_current(
    replication: &ReplicationWatch,
    inbox: &Inbox,
) -> Result<(), Rejected> {
    replication.check_current()?;
    inbox.suspension().map_or(Ok(()), |doubt| Err(Rejected::NotApplied(doubt)))
}

impl Handle {
    /// Opens a stream for any number of watches. It ends when either half is dropped.
    ///
    /// # Errors
    /// When this node does not belong to a cluster yet, must not serve, or has
    /// too many streams open.
    pub fn watch(&self) -> Result<(WatchControl, WatchNotices), Rejected> {
        self.check_watchable()?;
        match &*self.shared.phase.borrow() {
            Phase::Running(running) => running.watching.stream(),
            phase => Err(not_running(phase)),
        }
    }

    /// Checks that this member has data whose changes are worth watching.
    ///
    /// # Errors
    /// When it must not serve, is in doubt, is a standby without a copy, or a standby has taken over
    /// from it.
    pub fn check_watchable(&self) -> Result<(), Rejected> {
        self.check_sound()?;
        let Ok(running) = self.joined() else { return Ok(()) };
        self.check_copied(&running)?;
        check_current(&running.replication, &running.inbox)
    }
}

impl WatchControl {
    /// Opens a watch with the given id. It must be at least 0 and not in use by an open watch of
    /// this stream. The answer is [`Notice::Created`] or [`Notice::Refused`].
    pub async fn open(&self, watch: i64, spec: Spec) {
        self.ask(Request::Open { stream: self.end.stream, watch, spec }).await;
    }

    /// Closes a watch. The answer is [`Notice::Cancelled`], unless the watch has already ended.
    pub async fn cancel(&self, watch: i64) {
        self.ask(Request::Cancel { stream: self.end.stream, watch }).await;
    }

    /// Requests a [`Notice::Progress`] for watch -1. It arrives once every watch of the stream is
    /// up to date. One notice answers all requests made before it.
    pub async fn request_progress(&self) {
        self.ask(Request::Progress(self.end.stream)).await;
    }

    async fn ask(&self, request: Request) {
        // Closed when the node is stopping and all streams have ended.
        if let Ok(permit) = Arc::clone(&self.permits).acquire_owned().await {
            self.end.send(request, Some(permit));
        }
    }
}

impl WatchNotices {
    /// Returns the next notice. Returns `None` when the node stops or must not serve any more, or
    /// when the hub ended the stream because its holder sent many requests and took no notices.
    /// Cancel safe: no notice is lost when the call is dropped.
    pub async fn next(&mut self) -> Option<Notice> {
        let (notice, bytes) = self.notices.recv().await?;
        self.taken += 1;
        self.taken_bytes += bytes;
        let is_due = self.taken >= self.options.report_notices()
            || self.taken_bytes >= self.options.report_bytes();
        if is_due {
            let (notices, bytes) = (self.taken, self.taken_bytes);
            (self.taken, self.taken_bytes) = (0, 0);
            self.end.send(Request::Taken { stream: self.end.stream, notices, bytes }, None);
        }
        Some(notice)
    }
}
