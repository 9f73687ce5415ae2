//! Table of the supported gRPC methods, by the path of a call.

use axum::{
    extract::Request,
    http::{HeaderMap, Method as HttpMethod, Version, header::CONTENT_TYPE},
};

use crate::api::admission::Subject;

/// Duration of a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Duration {
    /// Lasts only as long as its work.
    Brief,
    /// Waits until something happens, then sends one response.
    Waiting,
    /// Lasts as long as the client likes, with many responses.
    Stream,
}

/// Method of a gRPC service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Method {
    /// `/package.Service/Method`, or `other` for a method that is not supported.
    pub(crate) path: &'static str,
    pub(crate) duration: Duration,
    /// Whether the client may send any number of messages, too.
    pub(crate) client_streams: bool,
    /// Whether a learner answers the call. For ranges, this also depends on the request.
    pub(crate) for_learners: bool,
    pub(crate) needs: Needs,
    /// Whether the call takes a password, because it works without a leader and a login does not. Such
    /// a call must change nothing: a member that is behind may know only a former password.
    pub(crate) takes_password: bool,
}

/// Credentials that a call needs while authentication is enabled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Needs {
    /// None; wrong ones are ignored.
    Nothing,
    /// The service decides, by the keys in the request or at each message of a stream.
    Service,
    /// Any user.
    User,
    /// An administrator.
    Admin,
}

const fn brief(path: &'static str) -> Method {
    Method {
        path,
        duration: Duration::Brief,
        client_streams: false,
        for_learners: false,
        needs: Needs::Service,
        takes_password: false,
    }
}

const fn waiting(path: &'static str) -> Method {
    Method { duration: Duration::Waiting, ..brief(path) }
}

const fn stream(path: &'static str) -> Method {
    Method { duration: Duration::Stream, ..brief(path) }
}

const fn both_stream(path: &'static str) -> Method {
    Method { client_streams: true, ..stream(path) }
}

const fn for_learners(method: Method) -> Method {
    Method { for_learners: true, ..method }
}

const fn with_password(method: Method) -> Method {
    Method { takes_password: true, ..method }
}

const fn open(method: Method) -> Method {
    Method { needs: Needs::Nothing, ..method }
}

const fn for_users(method: Method) -> Method {
    Method { needs: Needs::User, ..method }
}

const fn for_admins(method: Method) -> Method {
    Method { needs: Needs::Admin, ..method }
}

const STATUS: &str = "/etcdserverpb.Maintenance/Status";

/// Call of a method that is not supported.
const OTHER: Method = for_learners(brief("other"));

pub(super) const METHODS: &[Method] = &[
    with_password(for_learners(brief("/etcdserverpb.KV/Range"))),
    with_password(for_learners(stream("/etcdserverpb.KV/RangeStream"))),
    brief("/etcdserverpb.KV/Put"),
    brief("/etcdserverpb.KV/DeleteRange"),
    brief("/etcdserverpb.KV/Txn"),
    // A physical compaction responds only when its work is done.
    for_admins(waiting("/etcdserverpb.KV/Compact")),
    both_stream("/etcdserverpb.Watch/Watch"),
    for_users(brief("/etcdserverpb.Lease/LeaseGrant")),
    brief("/etcdserverpb.Lease/LeaseRevoke"),
    both_stream("/etcdserverpb.Lease/LeaseKeepAlive"),
    for_users(brief("/etcdserverpb.Lease/LeaseTimeToLive")),
    for_users(brief("/etcdserverpb.Lease/LeaseLeases")),
    for_admins(brief("/etcdserverpb.Cluster/MemberAdd")),
    for_admins(brief("/etcdserverpb.Cluster/MemberRemove")),
    for_admins(brief("/etcdserverpb.Cluster/MemberUpdate")),
    with_password(for_users(brief("/etcdserverpb.Cluster/MemberList"))),
    for_admins(brief("/etcdserverpb.Cluster/MemberPromote")),
    for_users(brief("/etcdserverpb.Maintenance/Alarm")),
    with_password(for_users(for_learners(brief(STATUS)))),
    for_admins(waiting("/etcdserverpb.Maintenance/Defragment")),
    for_admins(waiting("/etcdserverpb.Maintenance/Hash")),
    for_admins(waiting("/etcdserverpb.Maintenance/HashKV")),
    with_password(for_admins(for_learners(stream("/etcdserverpb.Maintenance/Snapshot")))),
    for_admins(brief("/etcdserverpb.Maintenance/MoveLeader")),
    for_admins(brief("/etcdserverpb.Maintenance/Downgrade")),
    brief("/etcdserverpb.Auth/AuthEnable"),
    brief("/etcdserverpb.Auth/AuthDisable"),
    brief("/etcdserverpb.Auth/AuthStatus"),
    open(brief("/etcdserverpb.Auth/Authenticate")),
    // Checked early, so that others cannot keep the processors busy with hashing.
    for_admins(brief("/etcdserverpb.Auth/UserAdd")),
    brief("/etcdserverpb.Auth/UserGet"),
    for_admins(brief("/etcdserverpb.Auth/UserList")),
    brief("/etcdserverpb.Auth/UserDelete"),
    for_admins(brief("/etcdserverpb.Auth/UserChangePassword")),
    brief("/etcdserverpb.Auth/UserGrantRole"),
    brief("/etcdserverpb.Auth/UserRevokeRole"),
    brief("/etcdserverpb.Auth/RoleAdd"),
    brief("/etcdserverpb.Auth/RoleGet"),
    for_admins(brief("/etcdserverpb.Auth/RoleList")),
    brief("/etcdserverpb.Auth/RoleDelete"),
    brief("/etcdserverpb.Auth/RoleGrantPermission"),
    brief("/etcdserverpb.Auth/RoleRevokePermission"),
    waiting("/v3lockpb.Lock/Lock"),
    brief("/v3lockpb.Lock/Unlock"),
    waiting("/v3electionpb.Election/Campaign"),
    brief("/v3electionpb.Election/Proclaim"),
    brief("/v3electionpb.Election/Leader"),
    stream("/v3electionpb.Election/Observe"),
    brief("/v3electionpb.Election/Resign"),
    with_password(for_users(brief("/metastore.v1.History/RevisionAt"))),
    with_password(for_users(for_learners(brief("/metastore.v1.Standby/Status")))),
    for_users(brief("/metastore.v1.Standby/Describe")),
    for_admins(brief("/metastore.v1.Standby/Change")),
    for_admins(brief("/metastore.v1.Standby/ExportUsers")),
    for_admins(waiting("/metastore.v1.Standby/Checksum")),
    open(for_learners(brief("/grpc.health.v1.Health/Check"))),
    open(for_learners(stream("/grpc.health.v1.Health/Watch"))),
    open(for_learners(both_stream("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo"))),
    open(for_learners(both_stream(
        "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
    ))),
];

impl Method {
    /// Returns the method that a request calls, or `None` if it is not a gRPC call.
    ///
    /// gRPC requires HTTP/2. Checking for it keeps HTTP/1 requests with an odd content type out.
    pub(crate) fn of(request: &Request) -> Option<Self> {
        let is_call = request.version() == Version::HTTP_2
            && request.method() == HttpMethod::POST
            && has_grpc_content(request.headers());
        is_call.then(|| Self::at(request.uri().path()))
    }

    /// Returns whether etcd serves the call as a client of itself, which changes the codes of
    /// errors.
    pub(crate) fn is_own_client(self) -> bool {
        self.path.starts_with("/v3lockpb.") || self.path.starts_with("/v3electionpb.")
    }

    /// Returns what the answer to a call is about.
    pub(in crate::api) fn subject(self) -> Subject {
        let is_about_member = self.needs == Needs::Nothing || self.path == STATUS || self == OTHER;
        if is_about_member { Subject::Member } else { Subject::Cluster }
    }

    /// Returns the method at this path.
    pub(crate) fn at(path: &str) -> Self {
        METHODS.iter().find(|method| method.path == path).copied().unwrap_or(OTHER)
    }
}

/// Returns whether the content type is `application/grpc`, alone or with a suffix or parameters,
/// but not gRPC-Web.
fn has_grpc_content(headers: &HeaderMap) -> bool {
    let content = headers.get(CONTENT_TYPE).map(|value| value.as_bytes());
    let rest = content.and_then(|content| content.strip_prefix(b"application/grpc"));
    rest.is_some_and(|rest| matches!(rest.first(), None | Some(b'+' | b';' | b' ')))
}

#[cfg(test)]
mod tests {
    use axum::body::Body;

    use super::*;
    use crate::proto::sources;

    fn request(version: Version, method: HttpMethod, path: &str, content: &str) -> Request {
        Request::builder()
            .version(version)
            .method(method)
            .uri(path)
            .header(CONTENT_TYPE, content)
            .body(Body::empty())
            .expect("a request")
    }

    #[test]
    fn grpc_calls_are_recognised_by_their_content_type() {
        let path = "/etcdserverpb.KV/Range";
        for content in ["application/grpc", "application/grpc+proto", "application/grpc; x=y"] {
            let call = request(Version::HTTP_2, HttpMethod::POST, path, content);
            assert_eq!(Method::of(&call).map(|method| method.path), Some(path), "{content}");
        }
        for content in ["application/grpc-web", "application/json", "text/application/grpc"] {
            let plain = request(Version::HTTP_2, HttpMethod::POST, path, content);
            assert_eq!(Method::of(&plain), None, "{content}");
        }
        let put = request(Version::HTTP_2, HttpMethod::PUT, "/key", "application/grpc");
        assert_eq!(Method::of(&put), None);
        let old = request(Version::HTTP_11, HttpMethod::POST, path, "application/grpc");
        assert_eq!(Method::of(&old), None);
    }

    #[test]
    fn unknown_methods_share_a_metrics_label() {
        let call = request(Version::HTTP_2, HttpMethod::POST, "/no.such/Call", "application/grpc");
        assert_eq!(Method::of(&call), Some(OTHER));
    }

    #[test]
    fn every_method_of_the_messages_is_known() {
        let services = [sources::RPC, sources::V3LOCK, sources::V3ELECTION, sources::HEALTH];
        let mut seen = 0;
        for text in services {
            let (mut package, mut service) = ("", "");
            for line in text.lines().map(str::trim) {
                let name = |rest: &'static str| rest.split([' ', '(', ';']).next().unwrap_or(rest);
                if let Some(rest) = line.strip_prefix("package ") {
                    package = name(rest);
                } else if let Some(rest) = line.strip_prefix("service ") {
                    service = name(rest);
                } else if let Some(rest) = line.strip_prefix("rpc ") {
                    let path = format!("/{package}.{service}/{}", name(rest));
                    let method = Method::at(&path);
                    assert_eq!(method.path, path);
                    let streams = rest.contains("returns (stream");
                    assert_eq!(method.duration == Duration::Stream, streams, "{path}");
                    let (asked, _) = rest.split_once("returns").expect("a method returns");
                    let client_streams = asked.contains("(stream");
                    assert_eq!(method.client_streams, client_streams, "{path}");
                    seen += 1;
                }
            }
        }
        assert!(seen > 50, "only {seen} methods were found");
    }
}
