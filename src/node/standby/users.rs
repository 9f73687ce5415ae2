//! Finds out whether the users and roles of the source have changed.

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use metastore_client::Mode;
use prost::Message as _;
use sha2::{Digest as _, Sha256};

use super::link::{CALLS_AT_ONCE, SourceLink};
use crate::{
    proto::etcdserverpb::{
        AuthRoleGetRequest, AuthRoleGetResponse, AuthRoleListRequest, AuthRoleListResponse,
        AuthStatusRequest, AuthStatusResponse, AuthUserGetRequest, AuthUserGetResponse,
        AuthUserListRequest, AuthUserListResponse, AuthenticateRequest,
    },
    standby::{Trouble, Worked},
};

/// Returns the auth revision, and whether authentication is enabled: enabling it does not raise the
/// revision.
pub(super) async fn auth_status(link: &SourceLink) -> Worked<Bytes> {
    let status: AuthStatusResponse =
        link.call(Mode::Read, "Auth/AuthStatus", AuthStatusRequest {}).await?;
    link.check(status.header)?;
    Ok(format!("{} {}", status.auth_revision, status.enabled).into())
}

/// Returns a hash of everything that etcd 3.4 shows of its users and roles. It lacks `AuthStatus`.
pub(super) async fn digest(link: &SourceLink, was_enabled: bool) -> Worked<Bytes> {
    let users: AuthUserListResponse =
        link.call(Mode::Read, "Auth/UserList", AuthUserListRequest {}).await?;
    let roles: AuthRoleListResponse =
        link.call(Mode::Read, "Auth/RoleList", AuthRoleListRequest {}).await?;
    let user = async |name: String| {
        let request = AuthUserGetRequest { name: name.clone() };
        let answer: AuthUserGetResponse = link.call(Mode::Read, "Auth/UserGet", request).await?;
        Ok::<_, Trouble>((name, AuthUserGetResponse { header: None, ..answer }.encode_to_vec()))
    };
    let role = async |name: String| {
        let request = AuthRoleGetRequest { role: name.clone() };
        let answer: AuthRoleGetResponse = link.call(Mode::Read, "Auth/RoleGet", request).await?;
        Ok::<_, Trouble>((name, AuthRoleGetResponse { header: None, ..answer }.encode_to_vec()))
    };
    let users = stream::iter(users.users).map(user).buffered(CALLS_AT_ONCE);
    let roles = stream::iter(roles.roles).map(role).buffered(CALLS_AT_ONCE);
    let (users, roles): (Vec<_>, Vec<_>) =
        tokio::try_join!(users.try_collect(), roles.try_collect())?;
    // Each probe of an enabled source would be a warning in its log.
    let is_enabled = was_enabled || is_enabled(link).await?;
    Ok(Sha256::digest(format!("{is_enabled} {users:?} {roles:?}")).to_vec().into())
}

/// Returns whether authentication is enabled, by the answer to a login without a name.
async fn is_enabled(link: &SourceLink) -> Worked<bool> {
    let request = AuthenticateRequest::default();
    match link.client().call::<_, ()>(Mode::Read, "Auth/Authenticate", request).await {
        Err(error) if error.says("authentication is not enabled") => Ok(false),
        Err(error) if !error.says("authentication failed") => Err(link.failed(&error)),
        _ => Ok(true),
    }
}
