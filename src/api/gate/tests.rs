//! Tests of the places for requests.

use tokio::task::yield_now;

use super::*;
use crate::api::{Limits, budget::Budget};

const LASTING: Kind = Kind::Lasting { tells: true };

/// Gate, and the budget of its clients.
#[derive(Clone)]
struct Site {
    gate: Gate,
    budget: Budget,
}

impl Site {
    /// Takes a slot for a request on a new connection.
    fn enter(&self, kind: Kind) -> Option<Permit> {
        let admission = Admission::open(&self.budget.client_at(1));
        Permit::take(kind, &admission, &RequestCount::default(), &self.gate.metrics)
    }

    async fn pass(
        &self,
        connection: &RequestCount,
        request: Request,
        answer: impl FnOnce(Request) -> BoxFuture<'static, Routed>,
    ) -> Response {
        let request = Admission::request(&self.budget.client(None, None, connection), request);
        self.gate.pass_plain(Plain::of(&request), connection, request, answer).await.0
    }
}

fn gate(max_in_flight: usize, max_lasting: usize) -> Site {
    let limits = Limits { max_in_flight, max_lasting, ..Limits::new(1) };
    Site { gate: Gate::new(ReadAhead::new(&limits), Metrics::new()), budget: Budget::new(&limits) }
}

#[test]
fn request_slots_are_bounded_and_released() {
    let gate = gate(2, 1);
    let metrics = gate.gate.metrics.clone();
    let first = gate.enter(Kind::Ordinary);
    let second = gate.enter(Kind::Ordinary);
    assert!(first.is_some() && second.is_some());
    assert!(gate.enter(Kind::Ordinary).is_none());
    assert!(gate.enter(Kind::Operator).is_some(), "operators have places of their own");
    assert_eq!(metrics.http_requests_in_flight.get(), 2);
    drop(first);
    assert!(gate.enter(Kind::Ordinary).is_some());
    drop(second);
    assert_eq!(metrics.http_requests_in_flight.get(), 0);
}

#[test]
fn operator_requests_are_bounded_too() {
    let gate = gate(0, 0);
    let places = Vec::from_iter(std::iter::from_fn(|| gate.enter(Kind::Operator)));
    assert_eq!(places.len(), 228, "one address gets eight ninths");
}

#[test]
fn long_lived_streams_leave_slots_for_ordinary_requests() {
    let gate = gate(1, 1);
    let lasting = gate.enter(LASTING);
    assert!(lasting.is_some() && gate.enter(LASTING).is_none());
    assert!(gate.enter(Kind::Ordinary).is_some());
    drop(lasting);
    assert!(gate.enter(LASTING).is_some());
}

/// Sends a request on a connection. Its handler adds a permit to `begun`, then waits for one
/// from `release`.
async fn ask(
    gate: Site,
    own: Arc<RequestCount>,
    begun: Arc<Semaphore>,
    release: Arc<Semaphore>,
) -> u16 {
    let request = Request::get("/key").body(Body::empty()).expect("a request");
    let answer = |_| -> BoxFuture<'static, Routed> {
        begun.add_permits(1);
        Box::pin(async move {
            release.acquire().await.expect("it is not closed").forget();
            ("a value".into_response(), "/{key}")
        })
    };
    gate.pass(&own, request, answer).await.status().as_u16()
}

#[tokio::test]
async fn a_burst_on_one_connection_leaves_slots_for_others() {
    const QUEUED: usize = TURNS + 1_000;
    const BURST: usize = SHARE + QUEUED;
    // One connection gets four fifths of the queue.
    let gate = gate(QUEUED / 4 * 5, 1);
    let begun = Arc::new(Semaphore::new(0));
    let release = Arc::new(Semaphore::new(0));
    let ask = |own: &Arc<RequestCount>| {
        tokio::spawn(ask(gate.clone(), Arc::clone(own), Arc::clone(&begun), Arc::clone(&release)))
    };
    let greedy = Arc::default();
    let modest = Arc::default();
    let mut burst: Vec<_> = (0..BURST).map(|_| ask(&greedy)).collect();
    let begin = async |count: usize| {
        let all = begun.acquire_many(u32::try_from(count).expect("few")).await;
        all.expect("it is not closed").forget();
    };
    begin(SHARE + TURNS).await;
    while greedy.in_flight.load(Ordering::Relaxed) < BURST {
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
    assert_eq!(greedy.in_flight.load(Ordering::Relaxed), 0);
    assert_eq!(gate.gate.turns.available_permits(), TURNS);
}

#[test]
fn streams_of_new_events_may_be_left_unread() {
    let may_rest = |request: axum::http::request::Builder| {
        let request = request.body(Body::empty()).expect("a request");
        gate(9, 9).enter(Plain::of(&request).kind).may_rest()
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
        let answer = |_| -> BoxFuture<'static, Routed> {
            Box::pin(async { ("a value".into_response(), "/{key}") })
        };
        let gate = gate(max_in_flight, 1);
        let response = gate.pass(&RequestCount::default(), request, answer).await;
        assert_eq!(response.status().is_success(), max_in_flight == 1);
        let length = response.headers()[CONTENT_LENGTH].to_str().expect("a number");
        assert!(length.parse::<u64>().expect("a number") >= 7);
        assert_eq!(response.body().size_hint().exact(), Some(0));
    }
}
