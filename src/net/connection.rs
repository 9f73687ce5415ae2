//! State of one connection: its requests in progress, and the parts of their answers that the
//! client has not received yet.
//!
//! A client that receives an answer too slowly loses it: over HTTP/2 only that request is aborted,
//! over HTTP/1 the whole connection.

use std::{
    any::Any,
    collections::BTreeSet,
    mem,
    pin::Pin,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use axum::{
    Router,
    body::{Body, HttpBody},
    extract::Request,
    http::Version,
    response::Response,
};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use hyper::body::{Frame, Incoming, SizeHint};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, Semaphore, oneshot},
    time::{self, Instant},
};
use tokio_util::sync::CancellationToken;
use tonic::codegen::Service as _;

use super::{
    body_guard::GuardedChunk,
    drain_body::with_leftover,
    head_timeout::HeadProgress,
    identity::{Origin, TlsIdentity},
    requests::Arrivals,
    slots::Slot,
    stream_resets::StrangerResets,
    upgrade::{Successor, Takeover},
};

/// Minimum rate in bytes per second at which a client must receive an answer, after the time in
/// which it may receive nothing.
const MIN_BYTES_PER_SECOND: u64 = 16 << 10;

/// Maximum size of one piece of an answer in bytes. Each piece has its own deadline, so a client
/// that receives nothing of a large answer is detected as early as for a small one.
const PIECE_BYTES: usize = 1 << 20;

/// Size in bytes from which on a piece delays the end of an HTTP/2 answer until the client has
/// received the piece. At its end, HTTP/2 forgets a request, which could then no longer be aborted
/// alone. Clients usually have room for smaller pieces, and waiting for those would cost an
/// additional write.
pub(crate) const AWAITED_BYTES: usize = 32 << 10;

/// Service that answers requests. Clones must be equivalent.
pub trait Service: Clone + Send + Sync + 'static {
    /// Value that is kept until an answer has been sent.
    type Held: Held;

    /// Answers one request of the connection that has this tally.
    fn answer(
        &self,
        request: Request,
        tally: &RequestCount,
    ) -> impl Future<Output = (Response, Self::Held)> + Send;

    /// Returns what the greeting of a new HTTP/2 connection, its first SETTINGS frame, has to wait for.
    /// A request ends the wait.
    fn greeting_delay(&self) -> Option<BoxFuture<'static, ()>> {
        None
    }
}

/// Extension of a response that closes its connection after the requests in progress.
#[derive(Debug, Clone, Copy)]
pub struct GoAway;

/// Resources that an answer occupies while it is being sent.
pub trait Held: Send + Sync + 'static {
    /// Returns whether the client may leave the answer unread for any time. This is for answers
    /// that occupy little then, and continue with new data.
    fn may_rest(&self) -> bool;

    /// Returns the time at which the answer is aborted, whether or not the client reads it.
    fn deadline(&self) -> Option<Instant> {
        None
    }
}

impl Held for () {
    fn may_rest(&self) -> bool {
        false
    }
}

impl Service for Router {
    type Held = ();

    async fn answer(&self, request: Request, tally: &RequestCount) -> (Response, ()) {
        // A router serves the peer port, which has no users: its handshake has admitted the client.
        tally.mark_identified();
        // A `Router` is always ready.
        let Ok(response) = self.clone().call(request).await;
        (response, ())
    }
}

/// Counts of one connection, which the service keeps.
#[derive(Debug, Default)]
pub struct RequestCount {
    /// Number of requests in flight that count towards the connection's share.
    pub in_flight: Arc<AtomicUsize>,
    /// Number of requests that do not protect the connection from making room for another.
    expendable: Arc<AtomicUsize>,
    /// Whether a request has come from a client that the service knows.
    is_identified: AtomicBool,
    // A lock because the socket and the service share this. Both run in the connection's task.
    stranger_resets: Mutex<StrangerResets>,
    state: OnceLock<Box<dyn Any + Send + Sync>>,
}

impl RequestCount {
    /// Returns further state of the service, which is created at its first use.
    ///
    /// # Panics
    /// When the service asks for two different types.
    pub fn state<T: Default + Send + Sync + 'static>(&self) -> &T {
        let state = self.state.get_or_init(|| Box::<T>::default());
        state.downcast_ref().expect("a service has one type of state")
    }

    /// Records that the connection belongs to a client that the service knows.
    pub fn mark_identified(&self) {
        if !self.is_identified.swap(true, Ordering::Relaxed) {
            *self.stranger_resets.lock() = StrangerResets::default();
        }
    }

    /// Counts a stream that this side has reset. Returns `false` if a stranger has caused too many.
    pub(super) fn add_reset(&self, budget: &Arc<Semaphore>) -> bool {
        self.is_identified.load(Ordering::Relaxed) || self.stranger_resets.lock().add(budget)
    }

    /// Returns the number of expendable requests if no request has identified its client, and else 0.
    pub(crate) fn requests_of_stranger(&self) -> usize {
        match self.is_identified.load(Ordering::Relaxed) {
            true => 0,
            false => self.expendable.load(Ordering::Relaxed),
        }
    }

    /// Lets the connection count as idle in spite of one request, until the result is dropped.
    pub fn expendable(&self) -> Expendable {
        self.expendable.fetch_add(1, Ordering::Relaxed);
        Expendable(Arc::clone(&self.expendable))
    }
}

/// Guard of a request whose connection may be closed to make room for another.
#[derive(Debug)]
pub struct Expendable(Arc<AtomicUsize>);

impl Drop for Expendable {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// State of one connection.
pub(crate) struct Connection {
    slot: Slot,
    tally: RequestCount,
    /// Time in which a client may receive nothing.
    time_limit: Duration,
    /// Cancelled when the connection must end after its requests in progress.
    closing: CancellationToken,
    /// Queue for work in the connection's task.
    arrivals: Arrivals,
    opening: HeadProgress,
    // A lock because all answers share this, though all run in the connection's task. Held for one
    // insertion or removal.
    deliveries: Mutex<Deliveries>,
    /// Tells [`overdue`](Self::overdue) of a deadline that may be earlier than it expects.
    hastened: Notify,
}

/// Deadlines of the pieces of answers that are being sent.
#[derive(Debug, Default)]
struct Deliveries {
    due: BTreeSet<Due>,
    /// Deadlines of aborted requests whose data HTTP/2 has not dropped yet.
    given_up: BTreeSet<Due>,
    next: u64,
}

/// Deadline, a number to distinguish equal deadlines, and the number of the request.
type Due = (Instant, u64, u64);

impl Connection {
    pub(crate) fn new(
        slot: Slot,
        time_limit: Duration,
        closing: CancellationToken,
        arrivals: Arrivals,
    ) -> Arc<Self> {
        let tally = RequestCount { expendable: slot.expendable(), ..RequestCount::default() };
        let opening = HeadProgress::default();
        let deliveries = Mutex::default();
        Arc::new(Self {
            slot,
            tally,
            time_limit,
            closing,
            arrivals,
            opening,
            deliveries,
            hastened: Notify::new(),
        })
    }

    pub(crate) fn closing(&self) -> &CancellationToken {
        &self.closing
    }

    pub(crate) fn arrivals(&self) -> &Arrivals {
        &self.arrivals
    }

    pub(crate) fn tally(&self) -> &RequestCount {
        &self.tally
    }

    pub(crate) fn opening(&self) -> &HeadProgress {
        &self.opening
    }

    /// Returns whether several requests are in progress.
    pub(crate) fn is_shared(&self) -> bool {
        self.slot.requests() > 1
    }

    /// Returns whether no request is in progress.
    pub(crate) fn is_idle(&self) -> bool {
        self.slot.requests() == 0
    }

    /// Returns once another connection needs the slot and no request is in progress.
    pub(crate) async fn pushed_out(&self) {
        self.slot.pushed_out().await;
    }

    /// Returns once the client has received answers too slowly, with the numbers of their requests.
    /// The caller must abort those. The number 0 stands for the whole connection: over HTTP/1, or
    /// when the data of an aborted request is still there after the same time again.
    pub(crate) async fn overdue(&self) -> BTreeSet<u64> {
        loop {
            let now = Instant::now();
            // No later piece can be due before that.
            let mut next = now + self.time_limit;
            {
                let Deliveries { due, given_up, .. } = &mut *self.deliveries.lock();
                let later = due.split_off(&(now, u64::MAX, u64::MAX));
                let late = mem::replace(due, later);
                if !late.is_empty() {
                    let requests = late.iter().map(|(_, _, request)| *request).collect();
                    given_up.extend(late);
                    return requests;
                }
                let last_call = given_up.first().map(|(due, ..)| *due + self.time_limit);
                if last_call.is_some_and(|due| due <= now) {
                    return BTreeSet::from([0]);
                }
                let first = due.first().map(|(due, ..)| *due);
                next = next.min(first.unwrap_or(next)).min(last_call.unwrap_or(next));
            }
            let _is_due = time::timeout_at(next, self.hastened.notified()).await;
        }
    }

    fn deliver(self: &Arc<Self>, bytes: usize, request: u64) -> Delivery {
        let slowest = Duration::from_secs(bytes as u64 / MIN_BYTES_PER_SECOND);
        self.deliver_by(Instant::now() + self.time_limit + slowest, request)
    }

    fn deliver_by(self: &Arc<Self>, deadline: Instant, request: u64) -> Delivery {
        let mut deliveries = self.deliveries.lock();
        let due = (deadline, deliveries.next, request);
        deliveries.next += 1;
        deliveries.due.insert(due);
        Delivery { connection: Arc::clone(self), due }
    }
}

/// Piece of an answer that is being sent. Removes its deadline when dropped.
struct Delivery {
    connection: Arc<Connection>,
    due: Due,
}

impl Drop for Delivery {
    fn drop(&mut self) {
        let mut deliveries = self.connection.deliveries.lock();
        if !deliveries.due.remove(&self.due) {
            deliveries.given_up.remove(&self.due);
        }
    }
}

/// Guard of a request in progress, until its answer has been sent.
pub(crate) struct UnderWay(Arc<Connection>);

impl UnderWay {
    pub(crate) fn begin(connection: &Arc<Connection>) -> Self {
        connection.slot.begin();
        Self(Arc::clone(connection))
    }
}

impl Drop for UnderWay {
    fn drop(&mut self) {
        self.0.slot.end();
    }
}

/// Passes the requests of one connection to the service.
pub(crate) struct Answers<S> {
    connection: Arc<Connection>,
    service: S,
    successor: Successor,
    /// Added to the extensions of every request, as is `identity`.
    origin: Origin,
    /// `None` without TLS.
    identity: Option<TlsIdentity>,
}

impl<S: Service> Answers<S> {
    /// Uses this service. An answer may name a successor of HTTP (a protocol upgrade).
    pub(crate) fn new(
        connection: Arc<Connection>,
        service: S,
        successor: Successor,
        origin: Origin,
        identity: Option<TlsIdentity>,
    ) -> Self {
        Self { connection, service, successor, origin, identity }
    }
}

impl<S: Service> hyper::service::Service<Request<Incoming>> for Answers<S> {
    type Response = Response;
    type Error = std::convert::Infallible;
    type Future = BoxFuture<'static, Result<Response, Self::Error>>;

    fn call(&self, request: Request<Incoming>) -> Self::Future {
        let under_way = UnderWay::begin(&self.connection);
        let is_http2 = request.version() == Version::HTTP_2;
        let number = if is_http2 { self.connection.arrivals.announce() } else { 0 };
        self.connection.opening.complete(is_http2);
        let mut request = with_leftover(request, &self.connection);
        request.extensions_mut().insert(self.origin);
        if let Some(identity) = &self.identity {
            request.extensions_mut().insert(identity.clone());
        }
        let (service, successor) = (self.service.clone(), self.successor.clone());
        Box::pin(async move {
            let tally = &under_way.0.tally;
            let (mut answer, held) = service.answer(request, tally).await;
            if answer.extensions().get::<GoAway>().is_some() {
                under_way.0.closing.cancel();
            }
            if let Some(takeover) = answer.extensions_mut().remove::<Takeover>() {
                successor.set(takeover, (under_way, held));
                return Ok(answer);
            }
            if answer.body().is_end_stream() {
                // Before `held`, which may make the request an expendable one.
                drop(under_way);
                return Ok(answer);
            }
            let whole = held.deadline().map(|deadline| under_way.0.deliver_by(deadline, number));
            if whole.is_some() {
                under_way.0.hastened.notify_one();
            }
            let held = Some(Arc::new((under_way, held, whole)));
            Ok(answer.map(|body| Body::new(Answer::new(body, number, held))))
        })
    }
}

/// Guard of a request, its resources, and the deadline of its whole answer.
type Kept<H> = (UnderWay, H, Option<Delivery>);

/// Body of an answer. The client must receive each piece in time.
struct Answer<H> {
    body: Body,
    /// Number of the request.
    number: u64,
    /// Unsent rest of the last piece.
    rest: Bytes,
    /// Guard and resources, kept until the last piece has been sent.
    held: Option<Arc<Kept<H>>>,
    /// Ready once the last large piece was received.
    taken: Option<oneshot::Receiver<()>>,
    /// End of the answer, from when it is known until it is returned.
    end: Option<Option<Result<Frame<Bytes>, axum::Error>>>,
}

impl<H: Held> Answer<H> {
    fn new(body: Body, number: u64, held: Option<Arc<Kept<H>>>) -> Self {
        Self { body, number, rest: Bytes::new(), held, taken: None, end: None }
    }

    /// Returns the next piece of `data`. The piece keeps the guard and resources until it is sent.
    fn piece(&mut self, mut data: Bytes) -> Bytes {
        let Some(held) = &self.held else { return data };
        let has_deadline = !held.1.may_rest();
        let is_http2 = self.number != 0;
        // h2 refuses 2 GiB at once (`Prioritize::send_data`). Over HTTP/1 each piece is a chunk, and
        // etcd3gw parses each chunk of a watch as a message.
        if (has_deadline || is_http2) && data.len() > PIECE_BYTES {
            self.rest = data.split_off(PIECE_BYTES);
        }
        let UnderWay(connection) = &held.0;
        let delivery = has_deadline.then(|| connection.deliver(data.len(), self.number));
        let is_awaited = is_http2 && has_deadline && data.len() >= AWAITED_BYTES;
        let (gone, taken) = is_awaited.then(oneshot::channel).unzip();
        self.taken = taken.or(self.taken.take());
        Bytes::from_owner(GuardedChunk { data, _held: (delivery, Arc::clone(held), gone) })
    }
}

impl<H: Held> HttpBody for Answer<H> {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        if !self.rest.is_empty() {
            let rest = mem::take(&mut self.rest);
            return Poll::Ready(Some(Ok(Frame::data(self.piece(rest)))));
        }
        if self.end.is_none() {
            match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame)) if frame.is_data() => {
                    return Poll::Ready(Some(Ok(frame.map_data(|data| self.piece(data)))));
                }
                end => self.end = Some(end),
            }
        }
        if let Some(taken) = &mut self.taken {
            // The sender is never used, only dropped with the piece.
            let _gone = ready!(Pin::new(taken).poll(cx));
            self.taken = None;
        }
        self.held = None;
        Poll::Ready(self.end.take().flatten())
    }

    fn is_end_stream(&self) -> bool {
        let is_told = self.taken.is_none() && self.end.is_none();
        self.rest.is_empty() && is_told && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let mut hint = self.body.size_hint();
        let rest = self.rest.len() as u64;
        if let Some(upper) = hint.upper() {
            hint.set_upper(upper + rest);
        }
        hint.set_lower(hint.lower() + rest);
        hint
    }
}
