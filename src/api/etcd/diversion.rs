//! Sends gRPC clients to other members while this one joins, or catches up after its start.
//!
//! Such a member of etcd serves no connection, so clients leave it out. This one has to answer probes
//! and operators. But calls that waited here for a long copy would time out, and leases expire. So:
//!
//! - A new connection is greeted late, unless a request arrives. Balancers wait for the greeting.
//! - A call of etcd's Go client is refused, and its connection closed. That client repeats the call at
//!   its next endpoint (`client/v3/retry.go`). Other clients may not, so their calls wait.
//!
//! A refusal alone would not do: the Go client logs in before each stream, so with two endpoints in
//! turn every stream would come here.

use std::time;

use axum::{extract::Request, response::Response};
use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::{Duration, Etcd, Method, refusal, watch};
use crate::{
    api::{admission::Subject, auth::Credentials},
    error::Rejected,
    net::listener::GoAway,
    node::Enforcement,
};

/// Metadata key that the Go client adds to each call (`withVersion`).
const GO_CLIENT_METADATA: &str = "client-api-version";

/// Longest delay of a greeting. It outlasts the half second after which the Go client opens its
/// keep-alives again, and stays below the second that Kubernetes gives a gRPC probe.
const GREETING_DELAY: time::Duration = time::Duration::from_millis(750);

/// Pause between two looks at whether a greeting still has to wait.
const GREETING_POLL: time::Duration = time::Duration::from_millis(25);

/// Text after which the Go client repeats even a write (`isSafeRetryMutableRPC`). So it must never
/// answer a write that has reached a service.
const NEVER_SENT: &str = "there is no connection available";

/// Reason why a member that joins refuses a call.
pub(super) const JOINING: &str = "it has not joined its cluster yet";

/// Refusal that makes the Go client turn to its next endpoint.
#[derive(Clone)]
pub(super) struct Diversion {
    status: Status,
    /// Whether the member's own state may do for the call. Only its service can tell.
    pub is_optional: bool,
}

impl Diversion {
    /// Returns the diversion of a call, if this member is not ready and the client repeats the call.
    pub(super) fn of(etcd: &Etcd, method: Method, request: &Request) -> Option<Self> {
        let headers = request.headers();
        let is_unary = method.duration != Duration::Stream;
        let is_repeated =
            (is_unary || method.client_streams) && headers.contains_key(GO_CLIENT_METADATA);
        // No other member can give the status or the health of this one.
        if !is_repeated || (method.for_learners && method.subject() == Subject::Member) {
            return None;
        }
        let why = obstacle(etcd)?;
        // Range and the streams are repeated after any text, so they can name the cause.
        let status = if is_unary && !method.for_learners {
            Status::unavailable(NEVER_SENT)
        } else {
            etcd.not_ready(Rejected::NotApplied(why.to_owned()))
        };
        // A token may be newer than this member's state.
        let would_wait = etcd.handle().enforcement() == Enforcement::Unknown
            || etcd.shared.replay.holds_calls()
            || matches!(Credentials::of_call(headers, request.extensions()), Credentials::Token(_));
        let may_serve = method.for_learners || (why != JOINING && works_while_behind(method));
        Some(Self { status, is_optional: may_serve && !would_wait })
    }

    pub(super) fn into_response(self) -> Response {
        let mut response = refusal(self.status);
        response.extensions_mut().insert(GoAway);
        response
    }
}

/// Returns whether a voter may serve a method from an old state: local reads, keep-alives and its own
/// maintenance. A watch would see nothing.
fn works_while_behind(method: Method) -> bool {
    method.takes_password
        || (method.client_streams && method.path != watch::PATH)
        || method.path.starts_with("/etcdserverpb.Maintenance/")
}

/// Returns what the greeting of a new connection waits for, if anything.
pub(super) fn greeting_delay(etcd: &Etcd) -> Option<BoxFuture<'static, ()>> {
    obstacle(etcd)?;
    let etcd = etcd.clone();
    let end = Instant::now() + GREETING_DELAY;
    Some(Box::pin(async move {
        while Instant::now() < end && obstacle(&etcd).is_some() {
            sleep(GREETING_POLL).await;
        }
    }))
}

/// Returns why this member cannot serve yet, although others probably can.
fn obstacle(etcd: &Etcd) -> Option<&'static str> {
    if etcd.handle().is_joining() {
        return Some(JOINING);
    }
    if etcd.shared.replay.has_ended() {
        return None;
    }
    let leadership = etcd.handle().leadership();
    let is_follower = ![0, leadership.member_id].contains(&leadership.leader_id);
    is_follower.then_some("it is catching up")
}
