//! Sends gRPC clients to other members while this one joins, catches up after its start, or stays up after
//! its removal.
//!
//! Such a member of etcd serves no connection, so clients leave it out. This one has to answer probes
//! and operators. But calls that waited here for a long copy would time out, and leases expire. So:
//!
//! - A new connection is greeted late, unless a request arrives. Balancers wait for the greeting.
//! - A call of etcd's Go client is refused, and its connection closed. That client repeats the call at
//!   its next endpoint (`client/v3/retry.go`).
//! - A call with [`FAILOVER_METADATA`] is refused. Other clients may not repeat theirs, so those wait.
//!
//! A refusal alone would not do for the Go client: it logs in before each stream, so with two endpoints
//! in turn every stream would come here.

use std::time;

use axum::{extract::Request, http::HeaderMap, response::Response};
use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::{Duration, Etcd, Method, leader, refusal, status};
use crate::{
    api::{admission::Subject, auth::Credentials},
    net::listener::GoAway,
    node::Enforcement,
    proto::FAILOVER_METADATA,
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

/// Reason why this member cannot serve, although others probably can.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Obstacle {
    Joining,
    CatchingUp,
    Removed,
}

impl Obstacle {
    fn of(etcd: &Etcd) -> Option<Self> {
        if etcd.handle().is_removed() {
            return Some(Self::Removed);
        }
        if etcd.handle().is_joining() {
            return Some(Self::Joining);
        }
        if etcd.shared.replay.has_ended() {
            return None;
        }
        let leadership = etcd.handle().leadership();
        let is_follower = ![0, leadership.member_id].contains(&leadership.leader_id);
        is_follower.then_some(Self::CatchingUp)
    }

    /// Returns the error that names this reason. metastore's own client looks for these texts.
    pub(super) fn status(self) -> Status {
        status::not_ready(match self {
            Self::Joining => "it has not joined its cluster yet",
            Self::CatchingUp => "it is catching up",
            Self::Removed => "it was removed from its cluster",
        })
    }
}

/// Kind of a client that repeats a refused call at its next endpoint.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ClientKind {
    /// etcd's Go client.
    Go,
    /// Client that closes the connection itself, and requires a leader whenever it needs current data.
    Failover,
}

impl ClientKind {
    /// Returns the kind of a call's client, if that would repeat the call.
    fn of(method: Method, headers: &HeaderMap) -> Option<Self> {
        if headers.contains_key(FAILOVER_METADATA) {
            return Some(Self::Failover);
        }
        let is_repeated = method.duration != Duration::Stream || method.client_streams;
        (is_repeated && headers.contains_key(GO_CLIENT_METADATA)).then_some(Self::Go)
    }
}

/// Refusal that makes a client turn to its next endpoint.
#[derive(Clone)]
pub(super) struct Diversion {
    client: ClientKind,
    status: Status,
    /// Whether the member's own state may do for the call. Only its service can tell.
    pub is_optional: bool,
}

impl Diversion {
    /// Returns the diversion of a call, if this member is not ready and the client repeats the call.
    pub(super) fn of(etcd: &Etcd, method: Method, request: &Request) -> Option<Self> {
        let headers = request.headers();
        let client = ClientKind::of(method, headers)?;
        // No other member can give the status or the health of this one.
        if method.for_learners && method.subject() == Subject::Member {
            return None;
        }
        let obstacle = Obstacle::of(etcd)?;
        // The Go client repeats Range and the streams after any text, so they can name the cause.
        let may_name_cause =
            client != ClientKind::Go || method.client_streams || method.for_learners;
        let status =
            if may_name_cause { obstacle.status() } else { Status::unavailable(NEVER_SENT) };
        // A token may be newer than this member's state.
        let would_wait = etcd.handle().enforcement() == Enforcement::Unknown
            || etcd.shared.replay.holds_calls()
            || matches!(Credentials::of_call(headers, request.extensions()), Credentials::Token(_));
        let is_voter = obstacle == Obstacle::CatchingUp;
        let may_serve = match client {
            _ if obstacle == Obstacle::Removed => false,
            _ if is_keep_alive(method) => is_voter,
            ClientKind::Failover if leader::is_required(headers) => false,
            _ => method.for_learners || (is_voter && may_be_local(method)),
        };
        Some(Self { client, status, is_optional: may_serve && !would_wait })
    }

    pub(super) fn into_response(self) -> Response {
        let mut response = refusal(self.status);
        if self.client == ClientKind::Go {
            response.extensions_mut().insert(GoAway);
        }
        response
    }
}

/// Returns whether a method renews leases, which the leader does for any voter.
fn is_keep_alive(method: Method) -> bool {
    method.path == "/etcdserverpb.Lease/LeaseKeepAlive"
}

/// Returns whether a voter may serve a method from an old state: local reads and its own maintenance.
fn may_be_local(method: Method) -> bool {
    method.takes_password || method.path.starts_with("/etcdserverpb.Maintenance/")
}

/// Returns what the greeting of a new connection waits for, if anything.
pub(super) fn greeting_delay(etcd: &Etcd) -> Option<BoxFuture<'static, ()>> {
    Obstacle::of(etcd)?;
    let etcd = etcd.clone();
    let end = Instant::now() + GREETING_DELAY;
    Some(Box::pin(async move {
        while Instant::now() < end && Obstacle::of(&etcd).is_some() {
            sleep(GREETING_POLL).await;
        }
    }))
}
