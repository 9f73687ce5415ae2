//! The Auth service: users, roles, their permissions, and logins.
//!
//! The state machine executes all changes, with the rules of etcd. Only the hash of a password leaves
//! this module.

use tonic::{Request, Response, Status};

use super::{Etcd, leader, status::Error};
use crate::{
    api::{
        admission::Admission,
        auth::{HashFailure, Requester, Unidentified},
    },
    machine::{Auth as Users, is_well_formed},
    proto::{
        ChangeAuth, Refused, Unit,
        change_auth::Change,
        command::Op,
        etcdserverpb::{
            AuthDisableRequest, AuthDisableResponse, AuthEnableRequest, AuthEnableResponse,
            AuthRoleAddRequest, AuthRoleAddResponse, AuthRoleDeleteRequest, AuthRoleDeleteResponse,
            AuthRoleGetRequest, AuthRoleGetResponse, AuthRoleGrantPermissionRequest,
            AuthRoleGrantPermissionResponse, AuthRoleListRequest, AuthRoleListResponse,
            AuthRoleRevokePermissionRequest, AuthRoleRevokePermissionResponse, AuthStatusRequest,
            AuthStatusResponse, AuthUserAddRequest, AuthUserAddResponse,
            AuthUserChangePasswordRequest, AuthUserChangePasswordResponse, AuthUserDeleteRequest,
            AuthUserDeleteResponse, AuthUserGetRequest, AuthUserGetResponse,
            AuthUserGrantRoleRequest, AuthUserGrantRoleResponse, AuthUserListRequest,
            AuthUserListResponse, AuthUserRevokeRoleRequest, AuthUserRevokeRoleResponse,
            AuthenticateRequest, AuthenticateResponse, ResponseHeader, auth_server::Auth,
        },
    },
};

/// Path of the call that logs a user in.
const LOGIN: &str = "/etcdserverpb.Auth/Authenticate";

const EMPTY_PASSWORD: &str = "etcdserver: the new password is empty; nothing was changed";

/// Errors that count as denials. They are compared by text, because locks and elections change the
/// code.
const DENIALS: [Error; 3] = [Error::PermissionDenied, Error::InvalidAuthToken, Error::UserEmpty];

// Admission looks at the users that this member knows at that moment. A member that is behind may
// know of none, so calls are checked again when they take effect.
impl Etcd {
    /// Checks against this member's own state that the call has a user.
    pub(super) fn check_user(&self) -> Result<(), Status> {
        let checked = self.examine()?.auth().get().check_caller(self.requester.caller().as_ref());
        checked.map_err(|refused| self.refused(refused))
    }

    /// Checks against this member's own state that the user is an administrator.
    pub(super) fn check_admin(&self) -> Result<(), Status> {
        let checked = self.examine()?.auth().get().check_admin(self.requester.caller().as_ref());
        checked.map_err(|refused| self.refused(refused))
    }

    /// Checks that the user is an administrator after everything that was acknowledged so far.
    /// Commands that members also issue themselves need this: they are applied without a user.
    pub(super) async fn confirm_admin(&self) -> Result<(), Status> {
        self.catch_up().await?;
        self.refreshed().await?.check_admin()
    }

    /// Returns the same services, acting for the user that the credentials name now.
    pub(super) async fn refreshed(&self) -> Result<Self, Status> {
        let refreshed = self.shared.identities.refreshed(&self.requester).await;
        Ok(self.acting_for(refreshed.map_err(|why| self.unidentified(why))?))
    }

    /// Identifies the user of a stream, and runs `check` for one of its messages. Logs a denial.
    pub(super) async fn check_message<T>(
        &self,
        path: &str,
        admission: &Admission,
        check: impl FnOnce(&Self) -> Result<T, Status>,
    ) -> Result<T, Status> {
        let client = admission.client();
        let identified = self.shared.identities.identify(&admission.credentials, client).await;
        let user = identified.as_ref().ok().cloned().flatten();
        let etcd = self.acting_for(Requester::new(user, client.clone()));
        let checked = identified.map_err(|why| self.unidentified(why)).and_then(|_| check(&etcd));
        checked.inspect_err(|status| self.note_denial(path, &etcd.requester, status))
    }

    /// Logs and counts an error that concerns the user or the permissions.
    pub(super) fn note_denial(&self, path: &str, requester: &Requester, status: &Status) {
        let is_stranger = status.message() == Error::UserNotFound.text()
            && requester.name().is_some_and(|name| self.handle().auth().user(name).is_none());
        if is_stranger || DENIALS.iter().any(|denial| denial.text() == status.message()) {
            self.shared.denials.note(requester, None, path, status.message());
        }
    }
}

impl Etcd {
    /// Executes a change for the user of this call.
    async fn change_auth(&self, change: Change) -> Result<Option<ResponseHeader>, Status> {
        let op = Op::ChangeAuth(ChangeAuth { change: Some(change) });
        // The state machine checks only the user's role, and a member that lags accepts a revoked token.
        self.catch_up().await?;
        let (_, revision) = self.refreshed().await?.submit(op).await?;
        Ok(Some(self.header(revision)))
    }

    /// Returns the hash of a password, unless the client has sent the hash itself.
    async fn hashed(&self, password: &mut String, hash: String) -> Result<String, Status> {
        if !hash.is_empty() {
            return Ok(hash);
        }
        let client = self.requester.client();
        let hashed = self.shared.identities.hash_password(client, std::mem::take(password)).await;
        hashed.map_err(|failure| match failure {
            // The texts and the code of Go's bcrypt library, which etcd passes on.
            HashFailure::TooLong => Status::unknown("bcrypt: password length exceeds 72 bytes"),
            HashFailure::Stopped => Error::Stopped.into(),
        })
    }

    /// Returns the users after everything that was acknowledged before this call, for a user who may
    /// see them: an administrator, or anybody for whom `is_own` holds.
    async fn users_for(
        &self,
        is_own: impl FnOnce(&Users, &str) -> bool,
    ) -> Result<std::sync::Arc<Users>, Status> {
        self.catch_up().await?;
        let users = self.handle().auth();
        let caller = self.refreshed().await?.requester.caller();
        match users.check_admin(caller.as_ref()) {
            Err(Refused::PermissionDenied)
                if self.requester.name().is_some_and(|name| is_own(&users, name)) => {}
            checked => checked.map_err(|refused| self.refused(refused))?,
        }
        Ok(users)
    }
}

#[tonic::async_trait]
impl Auth for Etcd {
    async fn auth_enable(
        &self,
        request: Request<AuthEnableRequest>,
    ) -> Result<Response<AuthEnableResponse>, Status> {
        let header = self.for_request(&request).change_auth(Change::Enable(Unit {})).await?;
        Ok(Response::new(AuthEnableResponse { header }))
    }

    async fn auth_disable(
        &self,
        request: Request<AuthDisableRequest>,
    ) -> Result<Response<AuthDisableResponse>, Status> {
        let header = self.for_request(&request).change_auth(Change::Disable(Unit {})).await?;
        Ok(Response::new(AuthDisableResponse { header }))
    }

    async fn auth_status(
        &self,
        _request: Request<AuthStatusRequest>,
    ) -> Result<Response<AuthStatusResponse>, Status> {
        self.catch_up().await?;
        let header = Some(self.header_now()?);
        let auth = self.handle().auth();
        let (enabled, auth_revision) = (auth.is_enabled(), auth.revision());
        Ok(Response::new(AuthStatusResponse { header, enabled, auth_revision }))
    }

    async fn authenticate(
        &self,
        request: Request<AuthenticateRequest>,
    ) -> Result<Response<AuthenticateResponse>, Status> {
        // A token that comes with a login is ignored, so a failure is no denial of its user.
        let stranger = Requester::new(None, self.for_request(&request).requester.client().clone());
        let needs_leader = leader::is_required(request.metadata().as_ref());
        let AuthenticateRequest { name, password } = request.into_inner();
        let leader_loss = self.handle().without_leader_for(self.handle().election_timeout());
        let token = tokio::select! {
            token = self.shared.identities.log_in(stranger.client(), &name, &password) => token,
            // Leaves the client time to read with its password. Nobody learns a token that is granted later.
            true = leader_loss, if needs_leader => return Err(self.no_leader()),
        };
        let token = token.map_err(|why| {
            let is_wrong = matches!(why, Unidentified::WrongPassword | Unidentified::NoPassword);
            let status = self.unidentified(why);
            if is_wrong {
                let denials = &self.shared.denials;
                denials.note(&stranger, Some(&name), LOGIN, status.message());
            }
            status
        })?;
        Ok(Response::new(AuthenticateResponse { header: Some(self.header_now()?), token }))
    }

    async fn user_add(
        &self,
        request: Request<AuthUserAddRequest>,
    ) -> Result<Response<AuthUserAddResponse>, Status> {
        let etcd = self.for_request(&request);
        let mut add = request.into_inner();
        let has_password = !add.options.as_ref().is_some_and(|options| options.no_password);
        let given = std::mem::take(&mut add.hashed_password);
        if has_password && !add.name.is_empty() {
            add.hashed_password = etcd.hashed(&mut add.password, given).await?;
        }
        add.password.clear();
        let header = etcd.change_auth(Change::AddUser(add)).await?;
        Ok(Response::new(AuthUserAddResponse { header }))
    }

    async fn user_get(
        &self,
        request: Request<AuthUserGetRequest>,
    ) -> Result<Response<AuthUserGetResponse>, Status> {
        let etcd = self.for_request(&request);
        let AuthUserGetRequest { name } = request.into_inner();
        let users = etcd.users_for(|_, own| own == name).await?;
        let roles = users.user(&name).ok_or(Error::UserNotFound)?.roles().to_vec();
        Ok(Response::new(AuthUserGetResponse { header: Some(self.header_now()?), roles }))
    }

    async fn user_list(
        &self,
        request: Request<AuthUserListRequest>,
    ) -> Result<Response<AuthUserListResponse>, Status> {
        let users = self.for_request(&request).users_for(|_, _| false).await?;
        let users = users.users().map(|(name, _)| name.to_owned()).collect();
        Ok(Response::new(AuthUserListResponse { header: Some(self.header_now()?), users }))
    }

    async fn user_delete(
        &self,
        request: Request<AuthUserDeleteRequest>,
    ) -> Result<Response<AuthUserDeleteResponse>, Status> {
        let etcd = self.for_request(&request);
        let header = etcd.change_auth(Change::DeleteUser(request.into_inner().name)).await?;
        Ok(Response::new(AuthUserDeleteResponse { header }))
    }

    async fn user_change_password(
        &self,
        request: Request<AuthUserChangePasswordRequest>,
    ) -> Result<Response<AuthUserChangePasswordResponse>, Status> {
        let etcd = self.for_request(&request);
        let mut change = request.into_inner();
        let given = std::mem::take(&mut change.hashed_password);
        // An empty password never logs in, so an unset variable in a script would lock the user out.
        if given.is_empty() && change.password.is_empty() {
            return Err(Status::invalid_argument(EMPTY_PASSWORD));
        }
        change.hashed_password = etcd.hashed(&mut change.password, given).await?;
        change.password.clear();
        let header = etcd.change_auth(Change::ChangePassword(change)).await?;
        Ok(Response::new(AuthUserChangePasswordResponse { header }))
    }

    async fn user_grant_role(
        &self,
        request: Request<AuthUserGrantRoleRequest>,
    ) -> Result<Response<AuthUserGrantRoleResponse>, Status> {
        let etcd = self.for_request(&request);
        let header = etcd.change_auth(Change::GrantRole(request.into_inner())).await?;
        Ok(Response::new(AuthUserGrantRoleResponse { header }))
    }

    async fn user_revoke_role(
        &self,
        request: Request<AuthUserRevokeRoleRequest>,
    ) -> Result<Response<AuthUserRevokeRoleResponse>, Status> {
        let etcd = self.for_request(&request);
        let header = etcd.change_auth(Change::RevokeRole(request.into_inner())).await?;
        Ok(Response::new(AuthUserRevokeRoleResponse { header }))
    }

    async fn role_add(
        &self,
        request: Request<AuthRoleAddRequest>,
    ) -> Result<Response<AuthRoleAddResponse>, Status> {
        let etcd = self.for_request(&request);
        let header = etcd.change_auth(Change::AddRole(request.into_inner().name)).await?;
        Ok(Response::new(AuthRoleAddResponse { header }))
    }

    async fn role_get(
        &self,
        request: Request<AuthRoleGetRequest>,
    ) -> Result<Response<AuthRoleGetResponse>, Status> {
        let etcd = self.for_request(&request);
        let AuthRoleGetRequest { role } = request.into_inner();
        let has_role = |users: &Users, name: &str| {
            users.user(name).is_some_and(|user| user.roles().contains(&role))
        };
        let users = etcd.users_for(has_role).await?;
        let perm = users.permissions(&role).ok_or(Error::RoleNotFound)?;
        Ok(Response::new(AuthRoleGetResponse { header: Some(self.header_now()?), perm }))
    }

    async fn role_list(
        &self,
        request: Request<AuthRoleListRequest>,
    ) -> Result<Response<AuthRoleListResponse>, Status> {
        let users = self.for_request(&request).users_for(|_, _| false).await?;
        let roles = users.roles().map(|(name, _)| name.to_owned()).collect();
        Ok(Response::new(AuthRoleListResponse { header: Some(self.header_now()?), roles }))
    }

    async fn role_delete(
        &self,
        request: Request<AuthRoleDeleteRequest>,
    ) -> Result<Response<AuthRoleDeleteResponse>, Status> {
        let etcd = self.for_request(&request);
        let header = etcd.change_auth(Change::DeleteRole(request.into_inner().role)).await?;
        Ok(Response::new(AuthRoleDeleteResponse { header }))
    }

    async fn role_grant_permission(
        &self,
        request: Request<AuthRoleGrantPermissionRequest>,
    ) -> Result<Response<AuthRoleGrantPermissionResponse>, Status> {
        let etcd = self.for_request(&request);
        let grant = request.into_inner();
        if !grant.perm.iter().all(is_well_formed) {
            etcd.confirm_admin().await?;
            return Err(self.refused(Refused::InvalidAuthChange));
        }
        let header = etcd.change_auth(Change::GrantPermission(grant)).await?;
        Ok(Response::new(AuthRoleGrantPermissionResponse { header }))
    }

    async fn role_revoke_permission(
        &self,
        request: Request<AuthRoleRevokePermissionRequest>,
    ) -> Result<Response<AuthRoleRevokePermissionResponse>, Status> {
        let etcd = self.for_request(&request);
        let header = etcd.change_auth(Change::RevokePermission(request.into_inner())).await?;
        Ok(Response::new(AuthRoleRevokePermissionResponse { header }))
    }
}
