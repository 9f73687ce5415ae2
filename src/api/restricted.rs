//! Applies the rules of etcd's command line for clients before a request reaches the API.

use std::{
    io::{self, Write as _},
    sync::Arc,
    time::Instant,
};

use axum::{
    extract::Request,
    http::{StatusCode, Version, header::HOST, uri::Authority},
    response::{IntoResponse as _, Response},
};
use futures_util::future::BoxFuture;
use slog::{Logger, warn};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::{
    api::{
        Api,
        etcd::{Duration, Method},
        gate::Permit,
        gateway,
    },
    config::{ClientRules, Purpose},
    net::{
        identity::{Origin, TlsIdentity},
        listener::{Held, RequestCount, Service},
        throttle::Burst,
    },
};

/// Headers that may contain credentials.
const SECRET_HEADERS: [&str; 4] = ["authorization", "proxy-authorization", "cookie", "token"];

/// API under [`ClientRules`]. Clones share their state.
#[derive(Clone)]
pub struct Restricted(Arc<Restrictions>);

struct Restrictions {
    api: Api,
    purpose: Purpose,
    rules: ClientRules,
    /// Slots of the JSON gateway. In etcd it is one gRPC connection, with that limit on streams.
    gateway_streams: Option<Arc<Semaphore>>,
    warnings: Burst,
    logger: Logger,
}

impl Restricted {
    /// Returns the API for listeners with this purpose.
    pub fn new(api: Api, purpose: Purpose, rules: ClientRules, logger: Logger) -> Self {
        let slots = |most: u32| Semaphore::new(Semaphore::MAX_PERMITS.min(most as usize));
        let gateway_streams = rules.max_streams.map(slots).map(Arc::new);
        let warnings = Burst::default();
        Self(Arc::new(Restrictions { api, purpose, rules, gateway_streams, warnings, logger }))
    }
}

impl Restrictions {
    /// Returns the refusal of a request that this listener does not serve.
    fn refusal(&self, request: &Request, is_call: bool) -> Option<(StatusCode, &'static str)> {
        if is_call {
            let why = "this listener serves only HTTP; gRPC is at --listen-client-urls\n";
            return (self.purpose == Purpose::Http).then_some((StatusCode::NOT_FOUND, why));
        }
        if self.purpose == Purpose::Grpc {
            let why = "this listener serves only gRPC; HTTP is at --listen-client-http-urls\n";
            return Some((StatusCode::UNSUPPORTED_MEDIA_TYPE, why));
        }
        if !self.allows_host(request) {
            let why = "the Host header is not in --host-whitelist; use a listed name, or https\n";
            return Some((StatusCode::MISDIRECTED_REQUEST, why));
        }
        let is_hidden = self.rules.hides_gateway && gateway::is_for(request);
        is_hidden.then_some((StatusCode::NOT_FOUND, "404 page not found\n"))
    }

    fn allows_host(&self, request: &Request) -> bool {
        let Some(hosts) = &self.rules.hosts else { return true };
        let authority = match request.headers().get(HOST) {
            Some(host) => Authority::try_from(host.as_bytes()).ok(),
            None => request.uri().authority().cloned(),
        };
        let host = authority.as_ref().map_or("", |it| it.host().trim_matches(['[', ']']));
        // With TLS, the certificate protects against DNS rebinding.
        request.extensions().get::<TlsIdentity>().is_some()
            || hosts.iter().any(|listed| listed.eq_ignore_ascii_case(host))
    }

    /// Warns of a slow call, with etcd's message and fields.
    fn report(&self, call: Method, origin: Option<Origin>, started: Instant) {
        let spent = started.elapsed();
        if self.rules.slow_call.is_some_and(|limit| spent > limit) && self.warnings.pass() {
            let remote = origin.map(|Origin(address)| address.to_string()).unwrap_or_default();
            warn!(self.logger, "request stats";
                "time spent" => ?spent, "remote" => remote, "response type" => call.path);
        }
    }
}

impl Held for (Option<Permit>, Option<OwnedSemaphorePermit>) {
    fn may_rest(&self) -> bool {
        self.0.may_rest()
    }

    fn deadline(&self) -> Option<tokio::time::Instant> {
        self.0.deadline()
    }
}

impl Service for Restricted {
    type Held = (Option<Permit>, Option<OwnedSemaphorePermit>);

    fn greeting_delay(&self) -> Option<BoxFuture<'static, ()>> {
        self.0.api.greeting_delay()
    }

    async fn answer(&self, request: Request, tally: &RequestCount) -> (Response, Self::Held) {
        let Self(this) = self;
        if this.rules.prints_headers && request.version() == Version::HTTP_2 {
            print_headers(&request);
        }
        let call = Method::of(&request);
        if let Some(refusal) = this.refusal(&request, call.is_some()) {
            return (refusal.into_response(), (None, None));
        }
        let streams = this.gateway_streams.as_ref().filter(|_| gateway::is_for(&request));
        let stream = match streams {
            // The semaphore is never closed.
            Some(streams) => Arc::clone(streams).acquire_owned().await.ok(),
            None => None,
        };
        let (origin, started) = (request.extensions().get::<Origin>().copied(), Instant::now());
        let (response, permit) = this.api.answer(request, tally).await;
        if let Some(call) = call.filter(|call| matches!(call.duration, Duration::Brief)) {
            this.report(call, origin, started);
        }
        (response, (permit, stream))
    }
}

/// Prints the headers of a request as Go does with `GODEBUG=http2debug=2`, without credentials.
fn print_headers(request: &Request) {
    let uri = request.uri();
    let pseudo = [
        (":method", request.method().as_str()),
        (":scheme", uri.scheme_str().unwrap_or_default()),
        (":path", uri.path()),
        (":authority", uri.authority().map_or("", Authority::as_str)),
    ];
    let others = request.headers().iter().map(|(name, value)| {
        let is_secret = SECRET_HEADERS.iter().any(|secret| name.as_str().ends_with(secret));
        (name.as_str(), value.to_str().ok().filter(|_| !is_secret).unwrap_or("(hidden)"))
    });
    for (name, value) in pseudo.into_iter().chain(others) {
        let line = format!("http2: decoded hpack field header field {name:?} = {value:?}\n");
        let _unheard = io::stderr().write_all(line.as_bytes());
    }
}
