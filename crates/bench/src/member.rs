//! Single requests: about status, leadership and membership, and those that are timed alone.

use std::time::Duration;

use metastore_client::{
    Access, Client, Endpoint, Error, Failure, Mode, Pass, Unusable, error::local,
};
use metastore_proto::{
    authpb::{Permission, permission::Type},
    etcdserverpb::{
        AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest,
        AuthUserGrantRoleRequest, CompactionRequest, MemberAddRequest, MemberListRequest,
        MemberListResponse, MemberRemoveRequest, MoveLeaderRequest, RangeRequest, RangeResponse,
        StatusRequest, StatusResponse,
    },
};
use tokio::runtime;

use crate::workers;

/// Maximum time for a member to answer, including a leadership transfer.
const PATIENCE: Duration = Duration::from_secs(10);

/// Maximum time for a request that may work through all data.
const LONG_PATIENCE: Duration = Duration::from_secs(120);

/// Name of the user that etcd's API requires before authentication can be enabled, and of its role.
const ROOT: &str = "root";

/// Range of keys that a run needs: those below `bench/`, and `bench` itself.
const KEYS: (&[u8], &[u8]) = (b"bench", b"bench0");

/// Status of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Standing {
    /// The member's ID.
    pub member: u64,
    /// The leader's ID; 0 if the member knows none.
    pub leader: u64,
    /// Raft term, which every election raises.
    pub term: u64,
    /// Revision that the member has applied.
    pub revision: u64,
    /// Whether the member has no vote.
    pub is_learner: bool,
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

/// Returns a member's status; `None` when the member does not answer.
pub fn standing(endpoint: &str, access: &Access) -> Option<Standing> {
    let status = ask(endpoint, access, async |client| {
        client.call(Mode::Local, "Maintenance/Status", StatusRequest::default()).await
    });
    let status: StatusResponse = status.ok()?;
    let header = status.header?;
    Some(Standing {
        member: header.member_id,
        leader: status.leader,
        term: status.raft_term,
        revision: header.revision.unsigned_abs(),
        is_learner: status.is_learner,
    })
}

/// Reads the first `keys` keys of the loads, or only counts if that is 0. Returns the number of all
/// keys, which the answer has in both cases.
///
/// # Errors
/// When the member does not answer.
pub fn first_page(endpoint: &str, access: &Access, keys: i64) -> Result<u64, Error> {
    let request = RangeRequest {
        key: "bench/".into(),
        range_end: KEYS.1.into(),
        limit: keys,
        count_only: keys == 0,
        ..Default::default()
    };
    let page: RangeResponse = ask(endpoint, access, async |client| {
        client.timeout = LONG_PATIENCE;
        client.repeats = false;
        client.call(Mode::Local, "KV/Range", request).await
    })?;
    Ok(page.count.unsigned_abs())
}

/// Discards the history before a revision.
///
/// # Errors
/// When the cluster refuses that.
pub fn compact(endpoint: &str, access: &Access, revision: u64) -> Result<(), Error> {
    let request = CompactionRequest { revision: revision.cast_signed(), physical: false };
    ask(endpoint, access, async |client| {
        client.timeout = LONG_PATIENCE;
        write(client, "KV/Compact", request).await
    })
}

/// Removes the member `old`, and adds one with this peer URL. Returns the new member's ID. After a
/// failure, another call does the steps that are still missing.
///
/// # Errors
/// When the cluster refuses a step.
pub fn replace_member(
    endpoint: &str,
    access: &Access,
    old: u64,
    peer_url: &str,
) -> Result<u64, Error> {
    ask(endpoint, access, async |client| {
        // Each pass does one step: remove, add, and read the ID.
        for _ in 0..3 {
            let request = MemberListRequest { linearizable: true };
            let list: MemberListResponse =
                client.call(Mode::Read, "Cluster/MemberList", request).await?;
            let holder = list.members.iter().find(|member| member.peer_ur_ls == [peer_url]);
            match holder.map(|member| member.id) {
                Some(id) if id != old => return Ok(id),
                Some(id) => {
                    write(client, "Cluster/MemberRemove", MemberRemoveRequest { id }).await?
                }
                None => {
                    let add = MemberAddRequest {
                        peer_ur_ls: vec![peer_url.to_owned()],
                        is_learner: false,
                    };
                    write(client, "Cluster/MemberAdd", add).await?;
                }
            }
        }
        Err(client.late())
    })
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
