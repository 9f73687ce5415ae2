//! Requests about a member's status and leadership.

use std::time::Duration;

use bytes::Bytes;
use metastore_proto::{
    authpb::{Permission, permission::Type},
    etcdserverpb::{
        AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest,
        AuthUserGrantRoleRequest, MoveLeaderRequest, StatusRequest, StatusResponse,
    },
};
use prost::Message;
use tokio::time::timeout;

use crate::{
    Failure,
    endpoint::Endpoint,
    failure::{Trouble, Unusable},
    grpc::{Client, Path},
    http2::Connection,
    login::Pass,
    session::{Consistency, Session},
    workers,
};

/// Maximum time for a member to answer, including a leadership transfer.
const PATIENCE: Duration = Duration::from_secs(10);

const STATUS: Path = "/etcdserverpb.Maintenance/Status";
const MOVE_LEADER: Path = "/etcdserverpb.Maintenance/MoveLeader";
const USER_ADD: Path = "/etcdserverpb.Auth/UserAdd";
const USER_GRANT_ROLE: Path = "/etcdserverpb.Auth/UserGrantRole";
const ROLE_ADD: Path = "/etcdserverpb.Auth/RoleAdd";
const ROLE_GRANT_PERMISSION: Path = "/etcdserverpb.Auth/RoleGrantPermission";
const AUTH_ENABLE: Path = "/etcdserverpb.Auth/AuthEnable";

/// Name of the user that etcd's API requires before authentication can be enabled, and of its role.
const ROOT: &str = "root";

/// Range of keys that a run needs: those below `bench/`, and `bench` itself.
const KEYS: (&[u8], &[u8]) = (b"bench", b"bench0");

/// IDs of a member and of its leader; the leader's is 0 if the member knows none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Standing {
    /// The member's ID.
    pub member: u64,
    /// The leader's ID.
    pub leader: u64,
}

/// Checks that the members fit the settings of the clients, and that they accept the user. Ignores
/// members that do not answer, because they may be back soon.
///
/// # Errors
/// With the first reason why every request to a member would fail.
pub fn check(members: &[Endpoint]) -> Result<(), Failure> {
    let checks = members.iter().cloned().map(|member| async move {
        let usable = match member.check().await {
            Ok(()) => member.log_in(&mut Pass::grpc()).await,
            unusable => unusable,
        };
        match usable {
            Err(Unusable::Unfit(failure)) => Err(failure),
            Ok(()) | Err(Unusable::Unreachable(_)) => Ok(()),
        }
    });
    workers::run(vec![checks.collect()], || {}).map(drop)
}

/// Returns whether a member answers a linearizable read.
pub fn answers(endpoint: &Endpoint) -> bool {
    let mut session = Session::Grpc(client(endpoint));
    ask(async move {
        let key = Bytes::from_static(b"bench");
        session.get(key, Consistency::Linearizable).await.ok()
    })
    .is_some()
}

/// Returns a member's ID and its leader's ID, if the member answers.
pub fn standing(endpoint: &Endpoint) -> Option<Standing> {
    let mut client = client(endpoint);
    ask(async move {
        let answer = client.unary(STATUS, &StatusRequest::default()).await.ok()?;
        let status = StatusResponse::decode(answer).ok()?;
        Some(Standing { member: status.header?.member_id, leader: status.leader })
    })
}

/// Transfers leadership to a member. Returns whether that succeeded.
pub fn move_leader(leader: &Endpoint, to: u64) -> bool {
    let mut client = client(leader);
    ask(async move {
        let request = MoveLeaderRequest { target_id: to };
        client.unary(MOVE_LEADER, &request).await.ok()
    })
    .is_some()
}

/// Creates the user `root` and a user for the clients, and enables authentication.
///
/// # Errors
/// When the cluster refuses a step.
pub fn enable_users(endpoint: &Endpoint, user: &str, password: &str) -> Result<(), Failure> {
    let (mut client, user, password) = (client(endpoint), user.to_owned(), password.to_owned());
    let enabled = async move {
        for (user, role) in [(ROOT, ROOT), (user.as_str(), user.as_str())] {
            let (name, password) = (user.to_owned(), password.clone());
            let add = AuthUserAddRequest { name, password, ..Default::default() };
            client.unary(USER_ADD, &add).await?;
            // The role `root` always exists.
            if role != ROOT {
                client.unary(ROLE_ADD, &AuthRoleAddRequest { name: role.to_owned() }).await?;
                let (key, range_end) = (KEYS.0.into(), KEYS.1.into());
                let perm = Permission { perm_type: Type::Readwrite.into(), key, range_end };
                let grant =
                    AuthRoleGrantPermissionRequest { name: role.to_owned(), perm: Some(perm) };
                client.unary(ROLE_GRANT_PERMISSION, &grant).await?;
            }
            let grant = AuthUserGrantRoleRequest { user: user.to_owned(), role: role.to_owned() };
            client.unary(USER_GRANT_ROLE, &grant).await?;
        }
        client.unary(AUTH_ENABLE, &AuthEnableRequest::default()).await
    };
    let enabled = async move {
        let enabled = timeout(PATIENCE, enabled).await.unwrap_or_else(|late| Err(late.into()));
        enabled.map(drop).map_err(|trouble: Trouble| {
            let what = format!("cannot enable authentication: {trouble}");
            Failure::new(what, "check that the cluster has a leader and no users yet")
        })
    };
    workers::run(vec![vec![enabled]], || {}).map(drop)
}

fn client(endpoint: &Endpoint) -> Client {
    Client::new(&Connection::new(endpoint.clone()))
}

fn ask<T: Send + 'static>(question: impl Future<Output = Option<T>> + Send + 'static) -> Option<T> {
    let answer = async { Ok::<_, Failure>(timeout(PATIENCE, question).await.ok().flatten()) };
    workers::run(vec![vec![answer]], || {}).ok()?.pop()?
}
