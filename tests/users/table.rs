//! Permissions that each call of etcd's API needs: the same table for every server.
//!
//! Each call is made by a client without credentials, with an invalid token, by an ordinary user,
//! and by an administrator. The user has the right to read and write the keys from `a` to `c`.

// Each test binary uses its own part of this module.
#![allow(dead_code)]

use std::fmt::Debug;

use bytes::Bytes;
use futures_util::{StreamExt as _, future::BoxFuture, stream};
use metastore::proto::{
    SetRole, StandbyQuery, TimeQuery,
    authpb::{Permission, permission::Type},
    etcdserverpb::{
        auth_client::AuthClient, cluster_client::ClusterClient, kv_client::KvClient,
        lease_client::LeaseClient, maintenance_client::MaintenanceClient,
        request_op::Request as Op, watch_client::WatchClient, watch_request::RequestUnion, *,
    },
    history_client::HistoryClient,
    standby_client::StandbyClient,
    time_query,
    v3electionpb::{
        CampaignRequest, LeaderKey, LeaderRequest, ProclaimRequest, ResignRequest,
        election_client::ElectionClient,
    },
    v3lockpb::{LockRequest, UnlockRequest, lock_client::LockClient},
};
use tonic::{Code, Request, Status, transport::Channel};

/// Name and password of the administrator.
pub const ROOT: (&str, &str) = ("root", "root's");

/// Name and password of the ordinary user.
pub const USER: (&str, &str) = ("ann", "ann's");

/// Leases: one without keys, one with a key of the user, one with a key of others.
const FREE: i64 = 11;
const OWN: i64 = 12;
const FOREIGN: i64 = 13;

/// Client with one set of credentials.
#[derive(Clone)]
pub struct Caller {
    channel: Channel,
    token: Option<String>,
}

impl Caller {
    pub fn new(channel: &Channel, token: Option<&str>) -> Self {
        Self { channel: channel.clone(), token: token.map(str::to_owned) }
    }

    /// Returns a request with the credentials.
    pub fn of<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = &self.token {
            let token = token.parse().expect("a token is text");
            request.metadata_mut().insert("token", token);
        }
        request
    }

    pub fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel.clone())
    }

    pub fn auth(&self) -> AuthClient<Channel> {
        AuthClient::new(self.channel.clone())
    }

    /// Puts a key.
    pub async fn put(&self, put: PutRequest) -> Result<PutResponse, Status> {
        Ok(self.kv().put(self.of(put)).await?.into_inner())
    }

    /// Reads a key or a range.
    pub async fn get(&self, key: &str, range_end: &str) -> Result<RangeResponse, Status> {
        Ok(self.kv().range(self.of(range(key, range_end))).await?.into_inner())
    }

    /// Creates a watch. Returns the reason for which it was refused, if it was.
    pub async fn watch(&self, key: &str, range_end: &str) -> Result<Option<String>, Status> {
        let (key, range_end) = (text(key), text(range_end));
        let create = WatchCreateRequest { key, range_end, ..WatchCreateRequest::default() };
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let requests = stream::iter([create]).chain(stream::pending());
        let mut answers = WatchClient::new(self.channel.clone());
        let mut answers = answers.watch(self.of(requests)).await?.into_inner();
        let first = answers.message().await?.ok_or_else(|| Status::unknown("it ended"))?;
        assert!(first.created, "{first:?}");
        if first.canceled {
            assert_eq!(first.watch_id, -1, "{first:?}");
        }
        Ok(first.canceled.then_some(first.cancel_reason))
    }
}

pub fn text(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

pub fn range(key: &str, range_end: &str) -> RangeRequest {
    RangeRequest { key: text(key), range_end: text(range_end), ..RangeRequest::default() }
}

pub fn put(key: &str) -> PutRequest {
    PutRequest { key: text(key), value: text("value"), ..PutRequest::default() }
}

fn delete(key: &str, range_end: &str, prev_kv: bool) -> DeleteRangeRequest {
    DeleteRangeRequest { key: text(key), range_end: text(range_end), prev_kv }
}

fn ops(ops: Vec<Op>) -> Vec<RequestOp> {
    ops.into_iter().map(|op| RequestOp { request: Some(op) }).collect()
}

/// Returns a transaction whose comparison holds. So its first branch is executed.
pub fn txn(compare: &str, success: Vec<Op>, failure: Vec<Op>) -> TxnRequest {
    // Without a target, the version of the key is compared with 0.
    let compare = vec![Compare { key: text(compare), result: 3, ..Compare::default() }];
    TxnRequest { compare, success: ops(success), failure: ops(failure) }
}

/// Logs a user in.
pub async fn log_in(channel: &Channel, (name, password): (&str, &str)) -> Result<String, Status> {
    let (name, password) = (name.to_owned(), password.to_owned());
    let mut auth = AuthClient::new(channel.clone());
    Ok(auth.authenticate(AuthenticateRequest { name, password }).await?.into_inner().token)
}

/// Creates the users, their leases and keys, and enables authentication.
pub async fn set_up(channel: &Channel) {
    let keys = [("a", 0), ("a-leased", OWN), ("x-leased", FOREIGN), ("x", 0)];
    set_up_with(channel, &keys).await;
}

/// Like [`set_up`], with these keys and their leases.
pub async fn set_up_with(channel: &Channel, keys: &[(&str, i64)]) {
    let caller = Caller::new(channel, None);
    let mut auth = caller.auth();
    for (name, password) in [ROOT, USER] {
        let (name, password) = (name.to_owned(), password.to_owned());
        let add = AuthUserAddRequest { name, password, ..AuthUserAddRequest::default() };
        auth.user_add(add).await.expect("a user");
    }
    for role in ["root", "ab"] {
        auth.role_add(AuthRoleAddRequest { name: role.to_owned() }).await.expect("a role");
    }
    let perm =
        Permission { perm_type: Type::Readwrite.into(), key: text("a"), range_end: text("c") };
    let grant = AuthRoleGrantPermissionRequest { name: "ab".to_owned(), perm: Some(perm) };
    auth.role_grant_permission(grant).await.expect("a permission");
    for (user, role) in [("root", "root"), ("ann", "ab")] {
        let (user, role) = (user.to_owned(), role.to_owned());
        auth.user_grant_role(AuthUserGrantRoleRequest { user, role }).await.expect("a grant");
    }
    let mut leases = LeaseClient::new(channel.clone());
    for id in [FREE, OWN, FOREIGN] {
        leases.lease_grant(LeaseGrantRequest { ttl: 600, id }).await.expect("a lease");
    }
    for &(key, lease) in keys {
        caller.put(PutRequest { lease, ..put(key) }).await.expect("a put");
    }
    auth.auth_enable(AuthEnableRequest {}).await.expect("it is enabled");
}

/// Result of a call.
type Called = BoxFuture<'static, Result<(), Status>>;

/// Expected result for a client without credentials, and for the ordinary user. An administrator is
/// never denied, and an invalid token always is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Needs {
    /// Nobody is asked.
    Nothing,
    /// Any user.
    User,
    /// A permission that the ordinary user lacks.
    More,
}

impl Needs {
    /// Returns the error for a client without credentials.
    fn without_user(self) -> Option<(Code, &'static str)> {
        (self != Self::Nothing).then_some((Code::InvalidArgument, "etcdserver: user name is empty"))
    }
}

type Row = (&'static str, Needs, fn(Caller) -> Called);

/// Calls a method with the credentials of a caller, and drops its answer.
macro_rules! call {
    ($client:ident.$method:ident($message:expr)) => {
        |caller| {
            Box::pin(async move {
                let request = caller.of($message);
                $client::new(caller.channel.clone()).$method(request).await.map(drop)
            })
        }
    };
}

/// Calls a method that answers with a stream, and takes the first message.
macro_rules! stream {
    ($client:ident.$method:ident($message:expr)) => {
        |caller| {
            Box::pin(async move {
                let request = caller.of($message);
                let answers = $client::new(caller.channel.clone()).$method(request).await?;
                answers.into_inner().message().await.map(drop)
            })
        }
    };
}

/// Returns peer URLs without a member.
fn urls() -> Vec<String> {
    vec!["http://127.0.0.1:1".to_owned()]
}

fn put_with(key: &str, lease: i64, prev_kv: bool) -> PutRequest {
    PutRequest { lease, prev_kv, ..put(key) }
}

const KV: &[Row] = &[
    ("Range", Needs::User, call!(KvClient.range(range("a", "")))),
    ("Range of others", Needs::More, call!(KvClient.range(range("x", "")))),
    ("Range beyond", Needs::More, call!(KvClient.range(range("a", "d")))),
    ("Range to the end", Needs::More, call!(KvClient.range(range("a", "\0")))),
    (
        "Range that counts",
        Needs::More,
        call!(KvClient.range(RangeRequest {
            count_only: true,
            serializable: true,
            ..range("x", "")
        })),
    ),
    ("Put", Needs::User, call!(KvClient.put(put("a")))),
    ("Put of others", Needs::More, call!(KvClient.put(put("x")))),
    ("Put with a lease", Needs::User, call!(KvClient.put(put_with("b", OWN, true)))),
    ("Put with a lease of others", Needs::More, call!(KvClient.put(put_with("b", FOREIGN, false)))),
    ("DeleteRange", Needs::User, call!(KvClient.delete_range(delete("a1", "b1", true)))),
    ("DeleteRange of others", Needs::More, call!(KvClient.delete_range(delete("b", "x", false)))),
    ("Txn", Needs::User, call!(KvClient.txn(txn("a", vec![Op::RequestPut(put("b"))], vec![])))),
    ("Txn that compares others", Needs::More, call!(KvClient.txn(txn("x", vec![], vec![])))),
    (
        "Txn with others in the branch not taken",
        Needs::More,
        call!(KvClient.txn(txn("a", vec![], vec![Op::RequestPut(put("x"))]))),
    ),
    (
        "Txn that reads others in the branch not taken",
        Needs::More,
        call!(KvClient.txn(txn("a", vec![], vec![Op::RequestRange(range("x", ""))]))),
    ),
    (
        "Txn with others in a nested transaction",
        Needs::More,
        call!(KvClient.txn(txn(
            "a",
            vec![Op::RequestTxn(txn("a", vec![], vec![Op::RequestPut(put("x"))]))],
            vec![]
        ))),
    ),
    ("empty Txn", Needs::Nothing, call!(KvClient.txn(TxnRequest::default()))),
    (
        "Compact",
        Needs::More,
        call!(KvClient.compact(CompactionRequest { revision: 1 << 40, physical: false })),
    ),
];

const OTHERS: &[Row] = &[
    (
        "LeaseGrant",
        Needs::User,
        call!(LeaseClient.lease_grant(LeaseGrantRequest { ttl: 60, id: 0 })),
    ),
    (
        "LeaseTimeToLive",
        Needs::User,
        call!(LeaseClient.lease_time_to_live(LeaseTimeToLiveRequest { id: FOREIGN, keys: false })),
    ),
    (
        "LeaseTimeToLive with keys",
        Needs::User,
        call!(LeaseClient.lease_time_to_live(LeaseTimeToLiveRequest { id: OWN, keys: true })),
    ),
    (
        "LeaseTimeToLive with keys of others",
        Needs::More,
        call!(LeaseClient.lease_time_to_live(LeaseTimeToLiveRequest { id: FOREIGN, keys: true })),
    ),
    ("LeaseLeases", Needs::More, call!(LeaseClient.lease_leases(LeaseLeasesRequest {}))),
    (
        "LeaseKeepAlive",
        Needs::User,
        stream!(LeaseClient.lease_keep_alive(stream::iter([LeaseKeepAliveRequest { id: OWN }]))),
    ),
    (
        "LeaseKeepAlive of others",
        Needs::More,
        stream!(
            LeaseClient.lease_keep_alive(stream::iter([LeaseKeepAliveRequest { id: FOREIGN }]))
        ),
    ),
    (
        "LeaseRevoke of others",
        Needs::More,
        call!(LeaseClient.lease_revoke(LeaseRevokeRequest { id: FOREIGN })),
    ),
    (
        "MemberList",
        Needs::User,
        call!(ClusterClient.member_list(MemberListRequest { linearizable: true })),
    ),
    (
        "MemberAdd",
        Needs::More,
        // A learner, because another voter that does not run would end the quorum.
        call!(ClusterClient.member_add(MemberAddRequest { peer_ur_ls: urls(), is_learner: true })),
    ),
    (
        "MemberRemove",
        Needs::More,
        call!(ClusterClient.member_remove(MemberRemoveRequest { id: 4_242 })),
    ),
    (
        "MemberUpdate",
        Needs::More,
        call!(ClusterClient.member_update(MemberUpdateRequest { id: 4_242, peer_ur_ls: urls() })),
    ),
    (
        "MemberPromote",
        Needs::More,
        call!(ClusterClient.member_promote(MemberPromoteRequest { id: 4_242 })),
    ),
    ("Status", Needs::User, call!(MaintenanceClient.status(StatusRequest {}))),
    ("Alarm", Needs::User, call!(MaintenanceClient.alarm(AlarmRequest::default()))),
    (
        "Alarm that disarms",
        Needs::More,
        call!(MaintenanceClient.alarm(AlarmRequest { action: 2, alarm: 1, ..Default::default() })),
    ),
    ("Defragment", Needs::More, call!(MaintenanceClient.defragment(DefragmentRequest {}))),
    ("Hash", Needs::More, call!(MaintenanceClient.hash(HashRequest {}))),
    ("HashKV", Needs::More, call!(MaintenanceClient.hash_kv(HashKvRequest { revision: 0 }))),
    ("Snapshot", Needs::More, stream!(MaintenanceClient.snapshot(SnapshotRequest {}))),
    (
        "MoveLeader",
        Needs::More,
        call!(MaintenanceClient.move_leader(MoveLeaderRequest { target_id: 4_242 })),
    ),
    ("UserGet", Needs::User, call!(AuthClient.user_get(AuthUserGetRequest { name: "ann".into() }))),
    (
        "UserGet of others",
        Needs::More,
        call!(AuthClient.user_get(AuthUserGetRequest { name: "root".into() })),
    ),
    ("UserList", Needs::More, call!(AuthClient.user_list(AuthUserListRequest {}))),
    (
        "UserAdd",
        Needs::More,
        call!(AuthClient.user_add(AuthUserAddRequest { name: "new".into(), ..Default::default() })),
    ),
    (
        "UserDelete",
        Needs::More,
        call!(AuthClient.user_delete(AuthUserDeleteRequest { name: "nobody".into() })),
    ),
    (
        "UserGrantRole",
        Needs::More,
        call!(
            AuthClient.user_grant_role(AuthUserGrantRoleRequest {
                user: "ann".into(),
                role: "none".into()
            })
        ),
    ),
    ("RoleGet", Needs::User, call!(AuthClient.role_get(AuthRoleGetRequest { role: "ab".into() }))),
    (
        "RoleGet of others",
        Needs::More,
        call!(AuthClient.role_get(AuthRoleGetRequest { role: "root".into() })),
    ),
    ("RoleList", Needs::More, call!(AuthClient.role_list(AuthRoleListRequest {}))),
    ("RoleAdd", Needs::More, call!(AuthClient.role_add(AuthRoleAddRequest::default()))),
    (
        "RoleDelete",
        Needs::More,
        call!(AuthClient.role_delete(AuthRoleDeleteRequest { role: "none".into() })),
    ),
    (
        "Lock of others",
        Needs::More,
        call!(LockClient.lock(LockRequest { name: text("x"), lease: FREE })),
    ),
    ("Unlock", Needs::User, call!(LockClient.unlock(UnlockRequest { key: text("a/none") }))),
    (
        "Unlock of others",
        Needs::More,
        call!(LockClient.unlock(UnlockRequest { key: text("x/no") })),
    ),
    (
        "Leader of others",
        Needs::More,
        call!(ElectionClient.leader(LeaderRequest { name: text("x") })),
    ),
];

/// Returns the leader of an election among other users.
fn leader() -> Option<LeaderKey> {
    Some(LeaderKey { name: text("x"), key: text("x/none"), rev: 2, lease: FREE })
}

const NOW: TimeQuery = TimeQuery { time: Some(time_query::Time::AgoMs(0)), serializable: false };

/// Calls that are made on metastore only. The last one disables authentication.
const REMAINING: &[Row] = &[
    ("RangeStream", Needs::User, stream!(KvClient.range_stream(range("a", "c")))),
    ("RangeStream beyond", Needs::More, stream!(KvClient.range_stream(range("a", "\0")))),
    ("LeaseRevoke", Needs::User, call!(LeaseClient.lease_revoke(LeaseRevokeRequest { id: OWN }))),
    ("Downgrade", Needs::More, call!(MaintenanceClient.downgrade(DowngradeRequest::default()))),
    ("Lock", Needs::User, call!(LockClient.lock(LockRequest { name: text("a"), lease: FREE }))),
    (
        "Leader campaigns",
        Needs::More,
        call!(ElectionClient.campaign(CampaignRequest { name: text("y"), ..Default::default() })),
    ),
    (
        "Leader is observed",
        Needs::More,
        stream!(ElectionClient.observe(LeaderRequest { name: text("y") })),
    ),
    (
        "Leader proclaims",
        Needs::More,
        call!(ElectionClient.proclaim(ProclaimRequest { leader: leader(), value: text("v") })),
    ),
    (
        "Leader resigns",
        Needs::More,
        call!(ElectionClient.resign(ResignRequest { leader: leader() })),
    ),
    ("Status of a standby", Needs::User, call!(StandbyClient.status(StandbyQuery {}))),
    ("RevisionAt", Needs::User, call!(HistoryClient.revision_at(NOW))),
    ("Describe", Needs::User, call!(StandbyClient.describe(StandbyQuery {}))),
    ("Change of the role", Needs::More, call!(StandbyClient.change(SetRole::default()))),
    ("ExportUsers", Needs::More, call!(StandbyClient.export_users(StandbyQuery {}))),
    ("Checksum", Needs::More, call!(StandbyClient.checksum(StandbyQuery {}))),
    ("AuthStatus", Needs::Nothing, call!(AuthClient.auth_status(AuthStatusRequest {}))),
    (
        "UserChangePassword",
        Needs::More,
        call!(AuthClient.user_change_password(AuthUserChangePasswordRequest::default())),
    ),
    (
        "UserRevokeRole",
        Needs::More,
        call!(AuthClient.user_revoke_role(AuthUserRevokeRoleRequest::default())),
    ),
    (
        "RoleGrantPermission",
        Needs::More,
        call!(AuthClient.role_grant_permission(AuthRoleGrantPermissionRequest::default())),
    ),
    (
        "RoleRevokePermission",
        Needs::More,
        call!(AuthClient.role_revoke_permission(AuthRoleRevokePermissionRequest::default())),
    ),
    ("AuthEnable", Needs::More, call!(AuthClient.auth_enable(AuthEnableRequest {}))),
    ("AuthDisable", Needs::More, call!(AuthClient.auth_disable(AuthDisableRequest {}))),
];

/// Returns the permission error in the result of a call, if it is one.
fn denial(result: &Result<(), Status>) -> Option<(Code, &str)> {
    let status = result.as_ref().err()?;
    let texts = ["permission denied", "user name is empty", "invalid auth token"];
    let is_denial = texts.iter().any(|text| status.message() == format!("etcdserver: {text}"));
    is_denial.then(|| (status.code(), status.message()))
}

fn check(row: &str, who: &str, result: &Result<(), Status>, expected: Option<(Code, &str)>) {
    let found = denial(result);
    let expected = expected.map(|(code, text)| match row {
        // These services are clients of their own server, and their errors have no code.
        _ if ["Lock", "Unlock", "Leader"].iter().any(|it| row.starts_with(it)) => {
            (Code::Unknown, text)
        }
        _ => (code, text),
    });
    assert_eq!(found, expected, "{row} by {who}: {result:?}");
}

/// Makes every call with each kind of credentials.
pub async fn check_all(channel: &Channel) {
    check_rows(channel, &[KV, OTHERS].concat()).await;
}

/// Makes the calls that are not compared with etcd.
pub async fn check_remaining(channel: &Channel) {
    check_rows(channel, REMAINING).await;
}

/// Makes every call without credentials.
pub async fn check_strangers(channel: &Channel) {
    for (row, needs, call) in [KV, OTHERS, REMAINING].concat() {
        check(row, "nobody", &call(Caller::new(channel, None)).await, needs.without_user());
    }
}

async fn check_rows(channel: &Channel, rows: &[Row]) {
    let user = log_in(channel, USER).await.expect("a login");
    let root = log_in(channel, ROOT).await.expect("a login");
    for (row, needs, call) in rows {
        let by = async |token: Option<&str>| call(Caller::new(channel, token)).await;
        check(row, "nobody", &by(None).await, needs.without_user());
        let invalid = (Code::Unauthenticated, "etcdserver: invalid auth token");
        check(row, "an invalid token", &by(Some("abcdefghijklmnop.1")).await, Some(invalid));
        let denied = (Code::PermissionDenied, "etcdserver: permission denied");
        check(row, "the user", &by(Some(&user)).await, (*needs == Needs::More).then_some(denied));
        check(row, "the administrator", &by(Some(&root)).await, None);
    }
}

/// Creates watches with each kind of credentials. A refusal is an answer of the stream, not an error.
pub async fn check_watches(channel: &Channel) {
    let user = log_in(channel, USER).await.expect("a login");
    let root = log_in(channel, ROOT).await.expect("a login");
    let by = |token: Option<&str>| Caller::new(channel, token);
    let reason = |code: &str, text: &str| {
        Some(format!("rpc error: code = {code} desc = etcdserver: {text}"))
    };
    let denied = reason("PermissionDenied", "permission denied");
    for (key, range_end, is_allowed) in
        [("a", "", true), ("a", "c", true), ("a", "d", false), ("x", "", false), ("a", "\0", false)]
    {
        let refused = by(Some(&user)).watch(key, range_end).await.expect("an answer");
        assert_eq!(refused, if is_allowed { None } else { denied.clone() }, "{key} {range_end:?}");
        let refused = by(Some(&root)).watch(key, range_end).await.expect("an answer");
        assert_eq!(refused, None, "{key} {range_end:?}");
    }
    let refused = by(None).watch("a", "").await.expect("an answer");
    assert_eq!(refused, reason("InvalidArgument", "user name is empty"));
    let refused = by(Some("x.1")).watch("a", "").await.expect("an answer");
    assert_eq!(refused, reason("Unauthenticated", "invalid auth token"));
}

/// Checks that a call is refused with this error.
#[track_caller]
pub fn refused<T: Debug>(answer: Result<T, Status>, code: Code, text: &str) {
    let status = answer.expect_err("it is refused");
    assert_eq!((status.code(), status.message()), (code, text));
}
