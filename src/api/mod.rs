//! Serves all client protocols on the client port: plain HTTP, etcd's gRPC and etcd's JSON gateway.
//!
//! A request takes these steps before its protocol handles it:
//!
//! 1. A plain HTTP request is checked against the rules for web pages, [`Access`].
//! 2. `admission` identifies its sender. Whatever the request takes from then on counts against that
//!    client's share of the `budget`.
//! 3. The [`gate`] gives it a place among the requests in flight.
//!
//! The API knows the node only through its [`Handle`]. It owns no state of its own beyond these
//! limits.

mod admission;
mod audit;
mod auth;
mod budget;
mod classify;
pub mod etcd;
pub mod gate;
mod gateway;
mod http;
mod json;
mod read_ahead;
mod reads;
mod registry;
mod restricted;
mod slow;
mod stamps;
mod turn;

use std::{pin::pin, sync::Arc, time::Duration};

use axum::{
    body::HttpBody as _,
    extract::Request,
    http::{HeaderName, HeaderValue},
    response::{IntoResponse as _, Response},
};
use futures_util::future::{BoxFuture, ready};
use slog::Logger;

use crate::{
    api::{
        admission::{Arrival, Reception, Subject},
        auth::{Credentials, Identities, Requester},
        budget::Budget,
        classify::{Plain, kind_of_call},
        gate::{Gate, Permit},
        http::Passed,
        read_ahead::ReadAhead,
        slow::SlowLog,
    },
    config::Shares,
    metrics::{Metrics, Trace},
    net::listener::{RequestCount, Service},
    node::Handle,
    watch::Options as WatchOptions,
};

pub use crate::api::{auth::Authentication, http::Access, restricted::Restricted};

/// Maximum number of requests in flight. Each costs a task and a buffered head, so this limit keeps
/// a flood of them below about a gigabyte.
pub const MAX_IN_FLIGHT: usize = 16_384;

/// Maximum number of concurrent long-running calls: streams, and waits for a lock or an election.
pub const MAX_LASTING: usize = 32_768;

/// Maximum size of the response to one Range request, in bytes: that of a gRPC message.
pub const MAX_RESPONSE_BYTES: u64 = 2 << 30;

/// Maximum memory for request bodies, in bytes, summed over all requests.
pub const BODY_MEMORY_BYTES: usize = 256 << 20;

/// Idle timeout of a request body: the longest pause between two pieces.
pub const BODY_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Minimum rate of a request body in bytes per second, applied after the idle timeout. It keeps a
/// body that arrives byte by byte from holding its slot forever.
const MIN_BODY_BYTES_PER_SECOND: u64 = 1 << 10;

/// Time for a request of a stranger, in addition to the node's request timeout.
pub const STRANGER_TIMEOUT: Duration = Duration::from_secs(10);

/// Error for a request that has exceeded that time.
const STRANGER_TOO_LONG: &str =
    "a request without a user may last only a few seconds; log in first";

/// Header that tells nginx to pass a stream on without buffering. By default nginx holds back the
/// events of a watch until its buffer is full (`proxy_buffering` in ngx_http_proxy_module).
const ACCEL_BUFFERING: HeaderName = HeaderName::from_static("x-accel-buffering");
const UNBUFFERED: HeaderValue = HeaderValue::from_static("no");

/// Returns the total time allowed for a body when `received` bytes have arrived.
fn body_timeout(idle_timeout: Duration, received: usize) -> Duration {
    let millis = (received as u64).saturating_mul(1000) / MIN_BODY_BYTES_PER_SECOND;
    idle_timeout.saturating_add(Duration::from_millis(millis))
}

/// Response, and the route that gave it, as a metrics label. Labels come from a fixed set and never
/// contain a key.
type Routed = (Response, &'static str);

/// Limits of the API.
#[derive(Debug, Clone)]
pub struct Limits {
    /// Maximum size of the body of a write, in bytes, inclusive.
    pub max_request_bytes: u64,
    /// Maximum number of requests in flight.
    pub max_in_flight: usize,
    /// Maximum number of long-running calls, counted apart from `max_in_flight`.
    pub max_lasting: usize,
    /// Maximum size of the response to one Range request, in bytes.
    pub max_response_bytes: u64,
    /// Data size in bytes beyond which this member raises the NOSPACE alarm, reported to clients
    /// that ask for it; 0 = never.
    pub quota_backend_bytes: u64,
    /// Maximum memory for request bodies, in bytes.
    pub body_memory_bytes: usize,
    /// Maximum memory for large responses that are being sent, in bytes.
    pub answer_memory_bytes: usize,
    /// Maximum number of responses that are read and sent as streams at once.
    pub max_streams: usize,
    /// Maximum number of watches.
    pub max_watches: usize,
    /// Maximum bytes of keys in all watches.
    pub watch_key_bytes: usize,
    /// Idle timeout of a request body, and the time during which no minimum rate applies to it.
    pub body_idle_timeout: Duration,
    /// Time for a request of a stranger, in addition to the node's request timeout.
    pub stranger_timeout: Duration,
    /// Maximum number of comparisons in a transaction, and of operations in each branch.
    pub max_txn_ops: usize,
    /// Rules for web pages that use the API.
    pub access: Access,
    /// Keys for tokens, and the state for passwords.
    pub authentication: Authentication,
    /// Whether probes and metrics need a user, because monitoring has its own port.
    pub has_metrics_port: bool,
    /// Whether the member was started as etcd. Its pages then win over keys, and some answers differ.
    pub is_etcd: bool,
    /// Duration beyond which a request is logged; zero = never.
    pub slow_request: Duration,
}

impl Limits {
    /// Returns the limits for these shares of a memory budget, with the given maximum size of a
    /// write's body, in bytes.
    pub fn within(shares: &Shares, max_request_bytes: u64) -> Self {
        Self {
            max_in_flight: shares.requests,
            max_lasting: 2 * shares.requests,
            body_memory_bytes: shares.bodies,
            answer_memory_bytes: shares.answers,
            max_streams: shares.streams,
            max_watches: shares.watches,
            watch_key_bytes: shares.events / 2,
            ..Self::new(max_request_bytes)
        }
    }

    /// Returns the limits of a member with ample memory, with the given maximum size of a write's body, in bytes.
    pub fn new(max_request_bytes: u64) -> Self {
        Self {
            max_request_bytes,
            max_in_flight: MAX_IN_FLIGHT,
            max_lasting: MAX_LASTING,
            max_response_bytes: MAX_RESPONSE_BYTES,
            quota_backend_bytes: 0,
            body_memory_bytes: BODY_MEMORY_BYTES,
            answer_memory_bytes: reads::MAX_ANSWER_BYTES,
            max_streams: reads::MAX_STREAMS,
            max_watches: WatchOptions::default().total_watches,
            watch_key_bytes: WatchOptions::default().total_key_bytes,
            body_idle_timeout: BODY_IDLE_TIMEOUT,
            stranger_timeout: STRANGER_TIMEOUT,
            max_txn_ops: etcd::MAX_TXN_OPS,
            access: Access::default(),
            authentication: Authentication::default(),
            has_metrics_port: false,
            is_etcd: false,
            slow_request: Duration::ZERO,
        }
    }
}

/// Service on the client port. Clones share their state.
#[derive(Clone)]
pub struct Api {
    access: Access,
    gate: Gate,
    protocols: Arc<Protocols>,
}

struct Protocols {
    reception: Reception,
    http: Arc<http::HttpState>,
    etcd: etcd::Calls,
    gateway: gateway::Gateway,
    slow: SlowLog,
}

impl Api {
    /// Returns the API of a node, within these limits.
    pub fn new(handle: Handle, limits: Limits, metrics: Metrics, logger: Logger) -> Self {
        let access = limits.access.clone();
        let slow = SlowLog::new(limits.slow_request, metrics.clone(), logger.clone());
        let budget = Budget::new(&limits);
        let identities = Identities::new(handle.clone(), limits.authentication.clone());
        let stranger_timeout = limits.stranger_timeout + handle.request_timeout();
        // Services act for nobody until a request names its sender.
        let nobody = Requester::new(None, budget.stranger(None, &RequestCount::default()));
        let reception =
            Reception::new(identities.clone(), budget, stranger_timeout, metrics.clone());
        let etcd = etcd::Calls::new(
            identities.clone(),
            nobody,
            limits.clone(),
            metrics.clone(),
            logger.clone(),
        );
        let http =
            http::HttpState::new(identities, &limits, etcd.denials(), metrics.clone(), logger);
        let gate = Gate::new(ReadAhead::new(&limits), metrics);
        let gateway = gateway::Gateway::new(etcd.clone(), &limits);
        let protocols = Arc::new(Protocols { reception, http, etcd, gateway, slow });
        Self { access, gate, protocols }
    }

    /// Returns the same API for a listener with other rules for web pages.
    pub fn with_access(&self, access: Access) -> Self {
        Self { access, ..self.clone() }
    }

    /// Returns the service with probes and metrics only, for a listener with these rules.
    pub fn monitoring(&self, access: Access) -> Monitoring {
        Monitoring(self.with_access(access))
    }
}

/// Service on the port for monitoring: probes and metrics, which need no user. Clones share their
/// state.
#[derive(Clone)]
pub struct Monitoring(Api);

impl Service for Monitoring {
    type Held = Option<Permit>;

    async fn answer(
        &self,
        mut request: Request,
        tally: &RequestCount,
    ) -> (Response, Option<Permit>) {
        let Self(Api { access, gate, protocols }) = self;
        let admission = protocols.reception.stranger(Arrival::of(&request), tally);
        request.extensions_mut().insert(admission);
        let refused = access.check(&request).err();
        let plain = Plain::of(&request);
        let answer = |request| -> BoxFuture<'_, Routed> {
            match refused {
                Some(refusal) => Box::pin(ready((refusal.into_response(), "none"))),
                None => Box::pin(http::monitor(&protocols.http, request)),
            }
        };
        gate.pass_plain(plain, tally, request, answer).await
    }
}

// No router stands in front of the protocols: its patterns would treat some keys (`//`, braces, a
// lone `*`) specially, and matching them would cost every request time.
impl Service for Api {
    type Held = Option<Permit>;

    fn greeting_delay(&self) -> Option<BoxFuture<'static, ()>> {
        self.protocols.etcd.greeting_delay()
    }

    async fn answer(
        &self,
        mut request: Request,
        tally: &RequestCount,
    ) -> (Response, Option<Permit>) {
        let Self { access, gate, protocols } = self;
        let arrival = Arrival::of(&request);
        // Boxed, so that the large future of one protocol is not moved around with requests to the
        // others.
        if let Some(method) = etcd::Method::of(&request) {
            if let Some(refusal) = protocols.etcd.divert(method, &mut request) {
                return (refusal, None);
            }
            let credentials = if method.takes_password {
                Credentials::of_call_with_password(request.headers(), request.extensions())
            } else {
                Credentials::of_call(request.headers(), request.extensions())
            };
            let admission =
                protocols.reception.admit(credentials, method.subject(), arrival, tally);
            request.extensions_mut().insert(admission.await);
            let answer = |request| -> BoxFuture<'_, Response> {
                Box::pin(protocols.etcd.answer(method, request))
            };
            let kind = kind_of_call(method);
            let answer = pin!(gate.pass_call(method.path, kind, tally, request, answer));
            return protocols.slow.follow(method.path, kind, Trace::new(b"", None), answer).await;
        }
        // Only plain requests are checked: browsers speak HTTP/2, and with it gRPC, only over TLS.
        let (answered, allowed) = match access.check(&request) {
            Ok(Passed::On(allowed)) => (None, allowed),
            Ok(Passed::Preflight(answer)) => (Some(answer), None),
            Err(refusal) => (Some(refusal.into_response()), None),
        };
        let plain = Plain::of(&request);
        let (credentials, subject) = match &answered {
            Some(_) => (Credentials::None, Subject::Member),
            None if plain.is_for_gateway => gateway::credentials(&request),
            None => http::credentials(&protocols.http, &request),
        };
        let admission = protocols.reception.admit(credentials, subject, arrival, tally);
        request.extensions_mut().insert(admission.await);
        let answer = |request| -> BoxFuture<'_, Routed> {
            match answered {
                Some(answer) => Box::pin(ready((answer, "none"))),
                None if plain.is_for_gateway => Box::pin(protocols.gateway.clone().answer(request)),
                None => Box::pin(http::answer(&protocols.http, request)),
            }
        };
        let trace = Trace::new(request.uri().path().as_bytes(), request.body().size_hint().exact());
        let answer = pin!(gate.pass_plain(plain, tally, request, answer));
        let (response, place) =
            protocols.slow.follow(plain.method, plain.kind, trace, answer).await;
        (
            match allowed {
                Some(allowed) => allowed.describe(response),
                None => response,
            },
            place,
        )
    }
}
