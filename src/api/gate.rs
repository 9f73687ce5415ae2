//! Admission control: every request passes the gate, whatever its protocol.
//!
//! The gate limits the number of requests in flight and records their latency. It ends the requests
//! of strangers at their deadline.
//!
//! Clients send bursts, because one connection carries all requests of a process. Each connection
//! has a small share of requests that are answered at once. Requests beyond that share are not
//! refused: they wait in one queue with the excess of the other connections. A client that sends
//! one request at a time therefore never waits behind a burst.

use std::{
    cell::Cell,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use axum::{
    body::{Body, HttpBody as _},
    extract::Request,
    http::header::CONTENT_LENGTH,
    response::{IntoResponse, Response},
};
use futures_util::future::BoxFuture;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Instant, timeout_at},
};
use tonic::Status;

use super::{
    Routed, STRANGER_TOO_LONG,
    admission::Admission,
    budget::{Reservation, Resource},
    classify::{Kind, Plain},
    etcd, gateway,
    http::Refusal,
    read_ahead::ReadAhead,
    turn::TURN,
};
use crate::{
    metrics::Metrics,
    net::{
        listener::{Expendable, Held, RequestCount},
        upgrade::Takeover,
    },
};

/// Number of requests in flight per connection that are answered without queueing.
const SHARE: usize = 16;

/// Number of queued requests, beyond the shares of their connections, that are processed at once.
/// It is high enough to fill every batch of the log.
const TURNS: usize = 2_048;

/// Bytes of a request's target and headers that its slot covers. Only the rest counts as memory, so
/// that usual requests touch no further counter.
const SMALL_HEAD_BYTES: usize = 4 << 10;

/// Time after its deadline in which a stranger can still receive the reason for the end.
const LAST_WORDS: Duration = Duration::from_secs(2);

/// Admission control for requests. Clones share their state.
#[derive(Debug, Clone)]
pub(super) struct Gate {
    turns: Arc<Semaphore>,
    read_ahead: ReadAhead,
    metrics: Metrics,
}

impl Gate {
    /// Returns a gate that buffers the bodies of queued requests with `read_ahead`.
    pub(super) fn new(read_ahead: ReadAhead, metrics: Metrics) -> Self {
        Self { turns: Arc::new(Semaphore::new(TURNS)), read_ahead, metrics }
    }

    /// Waits for the permit that a request beyond its connection's share needs. The permit is
    /// released once the response exists, so a client that does not read its responses blocks
    /// nobody.
    async fn turn(
        &self,
        place: &Permit,
        request: &mut Request,
    ) -> Result<Option<OwnedSemaphorePermit>, Refusal> {
        if !place.waits {
            return Ok(None);
        }
        let turns = Arc::clone(&self.turns);
        // A request whose body is still to come takes no permit yet: the client decides how long
        // that takes.
        if request.body().is_end_stream()
            && let Ok(turn) = Arc::clone(&turns).try_acquire_owned()
        {
            return Ok(Some(turn));
        }
        // Boxed, so that requests that need not wait do not carry the size of this future.
        Box::pin(async move {
            self.read_ahead.read(request).await?;
            // The semaphore is never closed.
            Ok(turns.acquire_owned().await.ok())
        })
        .await
    }

    /// Answers a gRPC call when it is admitted, or refuses it when no slot is free. Returns the
    /// response, and the slot that the call holds until the response is sent.
    pub(super) async fn pass_call<'a>(
        &self,
        path: &'static str,
        kind: Kind,
        own: &RequestCount,
        mut request: Request,
        answer: impl FnOnce(Request) -> BoxFuture<'a, Response>,
    ) -> (Response, Option<Permit>) {
        let started = Instant::now();
        let admission = Admission::of(request.extensions());
        let deadline = admission.deadline;
        let place = Permit::take(kind, admission, own, &self.metrics);
        let answer = |request| {
            let late = || etcd::refusal(Status::deadline_exceeded(STRANGER_TOO_LONG));
            within(deadline, answer(request), late)
        };
        let turn = match &place {
            Some(place) => self.turn(place, &mut request).await.ok(),
            None => None,
        };
        let response = match turn {
            Some(None) => answer(request).await,
            Some(turn) => TURN.scope(Cell::new(turn), answer(request)).await,
            None => {
                self.metrics.calls.refused(path, started.elapsed());
                etcd::overloaded()
            }
        };
        let code = etcd::code_label(response.headers());
        self.metrics.observe_grpc(path, code, started.elapsed());
        (response, place)
    }

    /// Answers a plain (non-gRPC) request as [`Gate::pass_call`] answers a call.
    pub(super) async fn pass_plain<'a>(
        &self,
        plain: Plain,
        own: &RequestCount,
        mut request: Request,
        answer: impl FnOnce(Request) -> BoxFuture<'a, Routed>,
    ) -> (Response, Option<Permit>) {
        let started = Instant::now();
        let admission = Admission::of(request.extensions());
        let deadline = admission.deadline;
        let place = Permit::take(plain.kind, admission, own, &self.metrics);
        let late = move || match plain.is_for_gateway {
            true => (gateway::failed(&Status::deadline_exceeded(STRANGER_TOO_LONG)), "none"),
            false => (Refusal::unauthenticated(STRANGER_TOO_LONG).into_response(), "none"),
        };
        let answer = |request| within(deadline, answer(request), late);
        let turn = match &place {
            Some(place) => self.turn(place, &mut request).await,
            None => {
                let why = "too many requests are in flight; retry in a moment";
                Err(Refusal::overloaded(why))
            }
        };
        let (response, route) = match turn {
            Ok(None) => answer(request).await,
            Ok(turn) => TURN.scope(Cell::new(turn), answer(request)).await,
            Err(_) if plain.is_for_gateway => {
                (gateway::failed(&etcd::status::Error::TooManyRequests.into()), "none")
            }
            Err(refusal) => (refusal.into_response(), "none"),
        };
        if let Some(deadline) = deadline
            && let Some(websocket) = response.extensions().get::<Takeover>()
        {
            websocket.end_at(deadline);
        }
        self.metrics.observe_http(
            plain.method,
            route,
            response.status().as_u16(),
            started.elapsed(),
        );
        (if plain.is_head { without_body(response) } else { response }, place)
    }
}

/// Returns the answer, or that of `late` once the deadline has passed.
fn within<'a, T: 'a>(
    deadline: Option<Instant>,
    answer: BoxFuture<'a, T>,
    late: impl FnOnce() -> T + Send + 'a,
) -> BoxFuture<'a, T> {
    let Some(deadline) = deadline else { return answer };
    Box::pin(async move { timeout_at(deadline, answer).await.unwrap_or_else(|_| late()) })
}

/// Slot of a request. Dropping it frees the slot, also when the client has disconnected.
pub struct Permit {
    _place: Reservation,
    /// Memory of the target and the headers, if they are large.
    _head: Option<Reservation>,
    /// Present for a stranger, whose request must not keep the connections of users out.
    _expendable: Option<Expendable>,
    /// Number of requests in flight on the same connection.
    own: Option<Arc<AtomicUsize>>,
    /// Whether the request is beyond its connection's share.
    waits: bool,
    may_rest: bool,
    /// Time at which a stranger loses an answer that it has not read.
    deadline: Option<Instant>,
    metrics: Metrics,
}

impl Permit {
    /// Takes a slot for a request. Returns `None` when the client has all that it may have.
    pub(super) fn take(
        kind: Kind,
        admission: &Admission,
        connection: &RequestCount,
        metrics: &Metrics,
    ) -> Option<Self> {
        let client = admission.client();
        let large_head = admission.head_bytes.saturating_sub(SMALL_HEAD_BYTES);
        let _head = match large_head {
            0 => None,
            bytes => Some(client.reserve(Resource::HeadBytes, bytes).ok()?),
        };
        // Strangers have too few places to need a queue.
        let has_share = kind == Kind::Ordinary && !client.is_stranger();
        let waits = has_share && connection.in_flight.load(Ordering::Relaxed) >= SHARE;
        let place = match kind {
            Kind::Ordinary if waits => client.reserve(Resource::QueuedRequests, 1),
            Kind::Ordinary => client.reserve(Resource::Requests, 1),
            Kind::Operator => client
                .reserve(Resource::Requests, 1)
                .or_else(|_| client.reserve(Resource::OperatorRequests, 1)),
            Kind::Lasting { .. } => client.reserve(Resource::LastingRequests, 1),
        };
        let _place = place.ok()?;
        let own = has_share.then(|| {
            connection.in_flight.fetch_add(1, Ordering::Relaxed);
            Arc::clone(&connection.in_flight)
        });
        metrics.http_requests_in_flight.inc();
        Some(Self {
            _place,
            _head,
            _expendable: client.is_stranger().then(|| connection.expendable()),
            own,
            waits,
            may_rest: kind == Kind::Lasting { tells: true } && !client.is_stranger(),
            deadline: admission.deadline.map(|deadline| deadline + LAST_WORDS),
            metrics: metrics.clone(),
        })
    }
}

impl Held for Option<Permit> {
    fn may_rest(&self) -> bool {
        self.as_ref().is_some_and(|place| place.may_rest)
    }

    fn deadline(&self) -> Option<Instant> {
        self.as_ref()?.deadline
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if let Some(own) = &self.own {
            own.fetch_sub(1, Ordering::Relaxed);
        }
        self.metrics.http_requests_in_flight.dec();
    }
}

/// Returns the response to a HEAD request: the length of the body in `Content-Length`, without the
/// body.
fn without_body(response: Response) -> Response {
    let (mut head, body) = response.into_parts();
    if let Some(length) = body.size_hint().exact() {
        head.headers.entry(CONTENT_LENGTH).or_insert_with(|| length.into());
    }
    Response::from_parts(head, Body::empty())
}

#[cfg(test)]
mod tests;
