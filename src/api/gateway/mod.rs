//! etcd's JSON gateway: serves the gRPC methods as `POST /v3/…`.
//!
//! A request is converted to its gRPC call, which is then handled like every other call, and the
//! response is converted back. A watch is also available over a WebSocket. A path below `/v3/` that
//! names no method is an ordinary key for all HTTP methods except POST.

mod call;
mod deadline;
mod failure;
mod json_line;
mod large_json;
mod messages;
mod objects;
mod routes;
mod shared_lines;
mod websocket;

use std::time::Duration;

use axum::{
    body::Body,
    extract::Request,
    http::{HeaderValue, Method as HttpMethod, header::CONTENT_TYPE},
    response::Response,
};

pub(super) use super::gateway::routes::Route;
use tonic::Status;

use self::{deadline::Deadline, shared_lines::SharedLines};
use super::{
    ACCEL_BUFFERING, Limits, Routed, UNBUFFERED, admission::Subject, auth::Credentials, etcd,
    http::BodyReader,
};
use crate::net::identity::TlsIdentity;

/// Maximum overhead of a request around its keys and values, in bytes.
const OVERHEAD_BYTES: u64 = 512 << 10;

/// Route that takes a password and returns a token.
const LOGIN: &str = "/v3/auth/authenticate";

/// Error for a client whose certificate names a user, worded as in etcd.
const NAME_IGNORED: &str = "CommonName of client sending a request against gateway will be ignored \
                            and not used as expected";

/// Returns whether a request is for the gateway.
pub(super) fn is_for(request: &Request) -> bool {
    let is_below = routes::below(request.uri().path()).is_some();
    is_below && (request.method() == HttpMethod::POST || Route::of(request).is_some())
}

/// Returns the credentials of a request for the gateway, and what its answer is about. As in etcd,
/// only tokens identify users here.
pub(super) fn credentials(request: &Request) -> (Credentials, Subject) {
    let Some(route) = Route::of(request) else { return (Credentials::None, Subject::Member) };
    let headers = request.headers();
    let in_headers = || {
        let names = ["grpc-metadata-token", "authorization", "grpc-metadata-authorization"];
        names.into_iter().find_map(|name| headers.get(name)).map(Credentials::of_token)
    };
    let in_protocol = websocket::token(headers).map(|token| Credentials::Token(token.to_owned()));
    let credentials = in_protocol.or_else(in_headers).unwrap_or(Credentials::None);
    (credentials, etcd::Method::at(route.method).subject())
}

/// Answers gateway requests. Clones share their state.
#[derive(Debug, Clone)]
pub(super) struct Gateway {
    calls: etcd::Calls,
    bodies: BodyReader,
    lines: SharedLines,
    /// Maximum size of a body, in bytes.
    max_body_bytes: u64,
    /// Timeout for the first JSON object of a stream.
    body_idle_timeout: Duration,
}

impl Gateway {
    pub(super) fn new(calls: etcd::Calls, limits: &Limits) -> Self {
        // Base64 takes four bytes for three.
        let encoded = limits.max_request_bytes.saturating_mul(4).div_ceil(3);
        Self {
            calls,
            bodies: BodyReader::new(limits.body_idle_timeout),
            lines: SharedLines::default(),
            max_body_bytes: encoded.saturating_add(OVERHEAD_BYTES),
            body_idle_timeout: limits.body_idle_timeout,
        }
    }

    /// Answers one request.
    pub(super) async fn answer(self, request: Request) -> Routed {
        match Route::of(&request) {
            // Unlike in etcd, a login goes through: it relies on no identity, and a browser cannot
            // leave its certificate out.
            Some(route) if self.ignores_identity(&request) && route.path != LOGIN => {
                (failure::whole(&Status::invalid_argument(NAME_IGNORED)), route.path)
            }
            Some(route) if request.method() == HttpMethod::POST => (
                self.call(route, request).await.unwrap_or_else(|it| failure::whole(&it)),
                route.path,
            ),
            Some(route) if route.is_conversation() && websocket::is_asked_for(&request) => {
                (websocket::accept(self, route, request), route.path)
            }
            Some(route) => (failure::method_not_allowed(), route.path),
            None => (failure::not_found(), "none"),
        }
    }
}

impl Gateway {
    /// Makes a call, within the time that its client allows.
    async fn call(self, route: &'static Route, mut request: Request) -> Result<Response, Status> {
        let deadline = Deadline::of(request.headers())?;
        // Streams last beyond the head of their response.
        request.extensions_mut().insert(deadline);
        deadline.limit((route.call)(self, route, request)).await
    }

    /// Returns whether a client expects to be identified by its certificate. As in etcd, only tokens
    /// identify users here.
    fn ignores_identity(&self, request: &Request) -> bool {
        let identity = request.extensions().get::<TlsIdentity>();
        let name = identity.and_then(|identity| identity.common_name.as_deref());
        name.is_some_and(|name| !name.is_empty()) && self.calls.is_auth_enabled()
    }
}

/// Returns the response to a request that has failed with this error.
pub(super) fn failed(status: &Status) -> Response {
    failure::whole(status)
}

/// Returns a streaming response, which proxies must not buffer.
fn stream_of(body: Body) -> Response {
    let mut response = json(body);
    response.headers_mut().insert(ACCEL_BUFFERING, UNBUFFERED);
    response
}

/// Returns a response with the content type of JSON.
fn json(body: Body) -> Response {
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}
