//! Requests about a member's status and leadership.

use std::time::Duration;

use metastore_client::{
    Access, Client, Endpoint, Error, Failure, Mode, Pass, Unusable, error::local,
};
use metastore_proto::{
    authpb::{Permission, permission::Type},
    etcdserverpb::{
        AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest,
        AuthUserGrantRoleRequest, MoveLeaderRequest, RangeRequest, StatusRequest, StatusResponse,
    },
};
use tokio::runtime;

use crate::workers;

/// Maximum time for a member to answer, including a leadership transfer.
const PATIENCE: Duration = Duration::from_secs(10);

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
pub fn answers(endpoint: &str, access: &Access) -> bool {
    let request = RangeRequest { key: KEYS.0.into(), ..Default::default() };
    // Callers time a start with this. So the member holds the read until it has a leader, which
    // `Mode::Read` would forbid, and the client makes no pause of its own.
    ask(endpoint, access, async |client| {
        client.repeats = false;
        client.call::<_, ()>(Mode::Local, "KV/Range", request).await
    })
    .is_ok()
}

/// Returns a member's ID and its leader's ID; `None` when the member does not answer.
pub fn standing(endpoint: &str, access: &Access) -> Option<Standing> {
    let status = ask(endpoint, access, async |client| {
        client.call(Mode::Local, "Maintenance/Status", StatusRequest::default()).await
    });
    let status: StatusResponse = status.ok()?;
    Some(Standing { member: status.header?.member_id, leader: status.leader })
}

/// Transfers leadership to the member with this ID. Returns whether that succeeded.
pub fn move_leader(leader: &str, to: u64, access: &Access) -> bool {
    let request = MoveLeaderRequest { target_id: to };
    ask(leader, access, async |client| write(client, "Maintenance/MoveLeader", request).await)
        .is_ok()
}

/// Creates the user `root` and a user that may read and write only the keys of a run, both with
/// this password, and enables authentication.
///
/// # Errors
/// When the cluster refuses a step.
pub fn enable_users(
    endpoint: &str,
    access: &Access,
    user: &str,
    password: &str,
) -> Result<(), Failure> {
    let enabled = ask(endpoint, access, async |client| {
        for (user, role) in [(ROOT, ROOT), (user, user)] {
            let (name, password) = (user.to_owned(), password.to_owned());
            let add = AuthUserAddRequest { name, password, ..Default::default() };
            write(client, "Auth/UserAdd", add).await?;
            // The role `root` always exists.
            if role != ROOT {
                write(client, "Auth/RoleAdd", AuthRoleAddRequest { name: role.to_owned() }).await?;
                let (key, range_end) = (KEYS.0.into(), KEYS.1.into());
                let perm = Permission { perm_type: Type::Readwrite.into(), key, range_end };
                let grant =
                    AuthRoleGrantPermissionRequest { name: role.to_owned(), perm: Some(perm) };
                write(client, "Auth/RoleGrantPermission", grant).await?;
            }
            let grant = AuthUserGrantRoleRequest { user: user.to_owned(), role: role.to_owned() };
            write(client, "Auth/UserGrantRole", grant).await?;
        }
        write(client, "Auth/AuthEnable", AuthEnableRequest::default()).await
    });
    enabled.map_err(|error| {
        let what = format!("cannot enable authentication: {}", error.what);
        Failure::new(what, "check that the cluster has a leader and no users yet")
    })
}

/// Sends a write whose answer has nothing of interest.
async fn write(
    client: &mut Client,
    method: &str,
    request: impl prost::Message + Clone + 'static,
) -> Result<(), Error> {
    client.call(Mode::Write, method, request).await
}

/// Runs requests with a client of one member, on this thread.
fn ask<T>(
    endpoint: &str,
    access: &Access,
    requests: impl AsyncFnOnce(&mut Client) -> Result<T, Error>,
) -> Result<T, Error> {
    let mut client = Client::new(&[endpoint.to_owned()], access.clone(), PATIENCE)?;
    let runtime = runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(local("start a runtime"))?.block_on(requests(&mut client))
}
