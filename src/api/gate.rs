//! Admission control: every request passes the gate, whatever its protocol.
//!
//! The gate limits the number of requests in flight and records their latency. It treats every
//! client as anonymous; TLS identities and role checks would belong here.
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
    time::Instant,
};

use axum::{
    body::{Body, HttpBody as _},
    extract::Request,
    http::header::CONTENT_LENGTH,
    response::{IntoResponse, Response},
};
use futures_util::future::BoxFuture;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{
    Limits, Routed,
    classify::{Kind, Plain},
    etcd, gateway,
    http::Refusal,
    read_ahead::ReadAhead,
    turn::TURN,
};
use crate::{
    metrics::Metrics,
    net::listener::{Held, RequestCount},
};

/// Slots beyond the limit that are reserved for operators and probes, so that they still get in
/// when clients have filled the rest.
const OPERATOR_PLACES: usize = 256;

/// Number of requests in flight per connection that are answered without queueing.
const SHARE: usize = 16;

/// Number of queued requests, beyond the shares of their connections, that are processed at once.
/// It is high enough to fill every batch of the log.
const TURNS: usize = 2_048;

/// Admission control for requests. Clones share their state.
#[derive(Debug, Clone)]
pub(super) struct Gate {
    max_in_flight: usize,
    max_lasting: usize,
    in_flight: Arc<AtomicUsize>,
    /// Number of requests beyond the shares of their connections, whether they are queued,
    /// processed or being sent their response.
    crowd: Arc<AtomicUsize>,
    lasting: Arc<AtomicUsize>,
    turns: Arc<Semaphore>,
    read_ahead: ReadAhead,
    metrics: Metrics,
}

impl Gate {
    /// Returns a gate that buffers the bodies of queued requests with `read_ahead`.
    pub(super) fn new(limits: &Limits, read_ahead: ReadAhead, metrics: Metrics) -> Self {
        Self {
            max_in_flight: limits.max_in_flight,
            max_lasting: limits.max_lasting,
            in_flight: Arc::default(),
            crowd: Arc::default(),
            lasting: Arc::default(),
            turns: Arc::new(Semaphore::new(TURNS)),
            read_ahead,
            metrics,
        }
    }

    /// Takes a slot for a request. Returns `None` when all are taken.
    fn enter(&self, kind: Kind, own: &RequestCount) -> Option<Permit> {
        let own = (kind == Kind::Ordinary).then(|| Arc::clone(&own.0));
        let share = own.as_ref().map_or(0, |own| own.fetch_add(1, Ordering::Relaxed));
        let waits = share >= SHARE;
        let (taken, limit) = match kind {
            Kind::Ordinary if waits => (&self.crowd, self.max_in_flight),
            Kind::Ordinary => (&self.in_flight, self.max_in_flight),
            Kind::Operator => (&self.in_flight, self.max_in_flight + OPERATOR_PLACES),
            Kind::Lasting { .. } => (&self.lasting, self.max_lasting),
        };
        let may_rest = kind == Kind::Lasting { tells: true };
        let metrics = self.metrics.clone();
        let place = Permit { taken: Arc::clone(taken), own, waits, may_rest, metrics };
        self.metrics.http_requests_in_flight.inc();
        (taken.fetch_add(1, Ordering::Relaxed) < limit).then_some(place)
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
        let place = self.enter(kind, own);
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
        let place = self.enter(plain.kind, own);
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
            Err(_) if plain.is_for_gateway => (gateway::overloaded(), "none"),
            Err(refusal) => (refusal.into_response(), "none"),
        };
        let (status, elapsed) = (response.status().as_u16(), started.elapsed());
        self.metrics.observe_http(plain.method, route, status, elapsed);
        (if plain.is_head { without_body(response) } else { response }, place)
    }
}

/// Slot of a request. Dropping it frees the slot, also when the client has disconnected.
pub struct Permit {
    taken: Arc<AtomicUsize>,
    /// Number of requests in flight on the same connection.
    own: Option<Arc<AtomicUsize>>,
    /// Whether the request is beyond its connection's share.
    waits: bool,
    may_rest: bool,
    metrics: Metrics,
}

impl Held for Option<Permit> {
    fn may_rest(&self) -> bool {
        self.as_ref().is_some_and(|place| place.may_rest)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.taken.fetch_sub(1, Ordering::Relaxed);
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
mod tests {
    use tokio::task::yield_now;

    use super::*;
    use crate::api::http::BodyReader;

    const LASTING: Kind = Kind::Lasting { tells: true };

    fn gate(max_in_flight: usize, max_lasting: usize) -> Gate {
        let limits = Limits { max_in_flight, max_lasting, ..Limits::new(1) };
        let bodies = BodyReader::new(limits.body_memory_bytes, limits.body_idle_timeout);
        Gate::new(&limits, ReadAhead::new(bodies, &limits), Metrics::new())
    }

    #[test]
    fn request_slots_are_bounded_and_released() {
        let gate = gate(2, 1);
        let metrics = gate.metrics.clone();
        let first = gate.enter(Kind::Ordinary, &RequestCount::default());
        let second = gate.enter(Kind::Ordinary, &RequestCount::default());
        assert!(first.is_some() && second.is_some());
        assert!(gate.enter(Kind::Ordinary, &RequestCount::default()).is_none());
        assert!(
            gate.enter(Kind::Operator, &RequestCount::default()).is_some(),
            "operators have places of their own"
        );
        assert_eq!(metrics.http_requests_in_flight.get(), 2);
        drop(first);
        assert!(gate.enter(Kind::Ordinary, &RequestCount::default()).is_some());
        drop(second);
        assert_eq!(metrics.http_requests_in_flight.get(), 0);
    }

    #[test]
    fn operator_requests_are_bounded_too() {
        let gate = gate(0, 0);
        let places: Vec<_> = (0..OPERATOR_PLACES)
            .map(|_| gate.enter(Kind::Operator, &RequestCount::default()))
            .collect();
        assert!(places.iter().all(Option::is_some));
        assert!(gate.enter(Kind::Operator, &RequestCount::default()).is_none());
    }

    #[test]
    fn long_lived_streams_leave_slots_for_ordinary_requests() {
        let gate = gate(1, 1);
        let lasting = gate.enter(LASTING, &RequestCount::default());
        assert!(lasting.is_some() && gate.enter(LASTING, &RequestCount::default()).is_none());
        assert!(gate.enter(Kind::Ordinary, &RequestCount::default()).is_some());
        drop(lasting);
        assert!(gate.enter(LASTING, &RequestCount::default()).is_some());
    }

    /// Sends a request on a connection. Its handler adds a permit to `begun`, then waits for one
    /// from `release`.
    async fn ask(
        gate: Gate,
        own: RequestCount,
        begun: Arc<Semaphore>,
        release: Arc<Semaphore>,
    ) -> u16 {
        let request = Request::get("/key").body(Body::empty()).expect("a request");
        let answer = |_| -> BoxFuture<'_, Routed> {
            begun.add_permits(1);
            Box::pin(async {
                release.acquire().await.expect("it is not closed").forget();
                ("a value".into_response(), "/{key}")
            })
        };
        let (response, _place) = gate.pass_plain(Plain::of(&request), &own, request, answer).await;
        response.status().as_u16()
    }

    #[tokio::test]
    async fn a_burst_on_one_connection_leaves_slots_for_others() {
        const BURST: usize = SHARE + TURNS + 1_000;
        let gate = gate(BURST - SHARE, 1);
        let (begun, release) = (Arc::new(Semaphore::new(0)), Arc::new(Semaphore::new(0)));
        let ask = |own: &RequestCount| {
            tokio::spawn(ask(gate.clone(), own.clone(), Arc::clone(&begun), Arc::clone(&release)))
        };
        let (greedy, modest) = (RequestCount::default(), RequestCount::default());
        let mut burst: Vec<_> = (0..BURST).map(|_| ask(&greedy)).collect();
        let begin = async |count: usize| {
            let all = begun.acquire_many(u32::try_from(count).expect("few")).await;
            all.expect("it is not closed").forget();
        };
        begin(SHARE + TURNS).await;
        while gate.crowd.load(Ordering::Relaxed) < BURST - SHARE {
            yield_now().await;
        }
        assert_eq!(ask(&greedy).await.expect("no panic"), 429, "no more can be held");
        assert_eq!(begun.available_permits(), 0, "the others wait");
        burst.push(ask(&modest));
        begin(1).await;
        release.add_permits(burst.len());
        for answered in burst {
            assert_eq!(answered.await.expect("no panic"), 200);
        }
        begin(BURST - SHARE - TURNS).await;
        assert_eq!(greedy.0.load(Ordering::Relaxed), 0);
        assert_eq!(gate.crowd.load(Ordering::Relaxed), 0);
        assert_eq!(gate.turns.available_permits(), TURNS);
    }

    #[test]
    fn streams_of_new_events_may_be_left_unread() {
        let may_rest = |request: axum::http::request::Builder| {
            let request = request.body(Body::empty()).expect("a request");
            gate(9, 9).enter(Plain::of(&request).kind, &RequestCount::default()).may_rest()
        };
        for path in ["/key?watch", "/a/?prefix&watch&revision=2"] {
            assert!(may_rest(Request::get(path)), "{path}");
        }
        assert!(may_rest(Request::post("/v3/watch")));
        for path in ["/key", "/a/?list", "/-/status"] {
            assert!(!may_rest(Request::get(path)), "{path}");
        }
        assert!(!may_rest(Request::post("/v3/maintenance/snapshot")));
    }

    #[tokio::test]
    async fn head_is_answered_without_a_body_even_if_refused() {
        for max_in_flight in [0, 1] {
            let request = Request::head("/key").body(Body::empty()).expect("a request");
            let answer = |_| -> BoxFuture<'_, Routed> {
                Box::pin(async { ("a value".into_response(), "/{key}") })
            };
            let gate = gate(max_in_flight, 1);
            let (response, _) = gate
                .pass_plain(Plain::of(&request), &RequestCount::default(), request, answer)
                .await;
            assert_eq!(response.status().is_success(), max_in_flight == 1);
            let length = response.headers()[CONTENT_LENGTH].to_str().expect("a number");
            assert!(length.parse::<u64>().expect("a number") >= 7);
            assert_eq!(response.body().size_hint().exact(), Some(0));
        }
    }
}
