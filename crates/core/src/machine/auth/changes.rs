//! Changes of users, roles and permissions.

use std::sync::Arc;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use prost::Message;

use super::{Auth, ROOT, User, ranges};
use crate::{
    proto::{
        AuthState, Caller, ChangeAuth, Command, Refused, RequestId,
        authpb::{self, Permission, UserAddOptions},
        change_auth::Change,
        command::Op,
        etcdserverpb::{
            AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest, AuthUserAddRequest,
            AuthUserChangePasswordRequest,
        },
    },
    storage::keys,
};

/// Consequence of a command for the tokens that each member keeps in memory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TokenChange {
    /// A user has logged in.
    Granted {
        /// Name of the user.
        user: String,
        /// SHA-256 of the secret part of the token.
        hash: Bytes,
        /// Index of the log entry, which is the public part of the token.
        index: u64,
    },
    /// The user was deleted, or has a new password.
    Revoked(String),
    /// Authentication was disabled.
    AllRevoked,
}

/// Records to write, each with its key; `None` deletes the record.
pub(super) type Rows = Vec<(Vec<u8>, Option<Vec<u8>>)>;

/// Result of a change that was not refused.
#[derive(Debug, Default)]
pub(in crate::machine) struct Changed {
    /// Users and roles after the change; `None` if nothing changed.
    pub auth: Option<Auth>,
    pub rows: Rows,
    pub tokens: Option<TokenChange>,
}

/// Executes a change with the rules of etcd. The caller must be an administrator once
/// authentication is enabled.
pub(in crate::machine) fn change(
    auth: &Auth,
    caller: Option<&Caller>,
    change: &ChangeAuth,
) -> Result<Changed, Refused> {
    auth.check_admin(caller)?;
    let mut editor = Editor { auth: auth.clone(), rows: Rows::new(), tokens: None };
    editor.auth.revision += 1;
    let has_changed = match change.change.as_ref().ok_or(Refused::InvalidOperation)? {
        Change::Enable(_) => return enable(auth),
        Change::Disable(_) if !auth.is_enabled => false,
        Change::Disable(_) => {
            editor.auth.is_enabled = false;
            editor.auth.logins_since = editor.auth.revision;
            editor.tokens = Some(TokenChange::AllRevoked);
            true
        }
        Change::AddUser(add) => editor.add_user(add)?,
        Change::DeleteUser(name) => editor.delete_user(name)?,
        Change::ChangePassword(change) => editor.change_password(change)?,
        Change::GrantRole(grant) => editor.grant_role(&grant.user, &grant.role)?,
        Change::RevokeRole(revoke) => editor.revoke_role(&revoke.name, &revoke.role)?,
        Change::AddRole(name) => editor.add_role(name)?,
        Change::DeleteRole(name) => editor.delete_role(name)?,
        Change::GrantPermission(grant) => editor.grant_permission(grant)?,
        Change::RevokePermission(revoke) => editor.revoke_permission(revoke)?,
    };
    if !has_changed {
        return Ok(Changed::default());
    }
    Ok(editor.finish())
}

/// Enables authentication. As in etcd, this does not increment the auth revision.
fn enable(auth: &Auth) -> Result<Changed, Refused> {
    if auth.is_enabled {
        return Ok(Changed::default());
    }
    let root = auth.users.get(ROOT).ok_or(Refused::RootNotFound)?;
    if !root.has_role(ROOT) {
        return Err(Refused::RootWithoutRole);
    }
    let auth = Auth { is_enabled: true, ..auth.clone() };
    Ok(Editor { auth, rows: Rows::new(), tokens: None }.finish())
}

/// Users and roles while they are being changed.
struct Editor {
    auth: Auth,
    rows: Rows,
    tokens: Option<TokenChange>,
}

impl Editor {
    fn finish(mut self) -> Changed {
        let state = AuthState { enabled: self.auth.is_enabled, revision: self.auth.revision };
        self.rows.push((keys::AUTH.to_vec(), Some(state.encode_to_vec())));
        Changed { auth: Some(self.auth), rows: self.rows, tokens: self.tokens }
    }

    fn set_user(&mut self, name: &str, record: authpb::User) {
        let key = [keys::AUTH_USERS, name.as_bytes()].concat();
        self.rows.push((key, Some(record.encode_to_vec())));
        let password_since =
            self.auth.user(name).map_or(self.auth.revision, |it| it.password_since);
        self.auth.users.insert(name.to_owned(), User::new(record, password_since));
    }

    /// Stores a role, and has the permissions of its users merged again.
    fn set_role(&mut self, name: &str, record: authpb::Role) {
        let key = [keys::AUTH_ROLES, name.as_bytes()].concat();
        self.rows.push((key, Some(record.encode_to_vec())));
        self.auth.roles.insert(name.to_owned(), Arc::new(record));
        for user in self.auth.users.values_mut().filter(|user| user.has_role(name)) {
            *user = User::new(user.record.clone(), user.password_since);
        }
    }

    fn user(&self, name: &str) -> Result<authpb::User, Refused> {
        let user = self.auth.users.get(name).ok_or(Refused::UserNotFound)?;
        Ok(user.record.clone())
    }

    fn role(&self, name: &str) -> Result<authpb::Role, Refused> {
        let role = self.auth.roles.get(name).ok_or(Refused::RoleNotFound)?;
        Ok((**role).clone())
    }

    fn add_user(&mut self, add: &AuthUserAddRequest) -> Result<bool, Refused> {
        if add.name.is_empty() {
            return Err(Refused::UserEmpty);
        }
        if self.auth.users.contains_key(&add.name) {
            return Err(Refused::UserExists);
        }
        let options = add.options.unwrap_or_default();
        let password = if options.no_password { Bytes::new() } else { hash(&add.hashed_password)? };
        let name = Bytes::copy_from_slice(add.name.as_bytes());
        let (roles, options) = (Vec::new(), Some(options));
        self.set_user(&add.name, authpb::User { name, password, roles, options });
        Ok(true)
    }

    fn delete_user(&mut self, name: &str) -> Result<bool, Refused> {
        if self.auth.is_enabled && name == ROOT {
            return Err(Refused::InvalidAuthChange);
        }
        self.auth.users.remove(name).ok_or(Refused::UserNotFound)?;
        self.rows.push(([keys::AUTH_USERS, name.as_bytes()].concat(), None));
        self.tokens = Some(TokenChange::Revoked(name.to_owned()));
        Ok(true)
    }

    /// Changes a password. As in etcd, a user without a password stays one.
    fn change_password(&mut self, change: &AuthUserChangePasswordRequest) -> Result<bool, Refused> {
        let mut user = self.user(&change.name)?;
        if !user.options.as_ref().is_some_and(|UserAddOptions { no_password }| *no_password) {
            user.password = hash(&change.hashed_password)?;
        }
        // Counts as a new user, so that no earlier login is kept.
        self.auth.users.remove(&change.name);
        self.set_user(&change.name, user);
        if !mutant!(TokenSurvivesPassword) {
            self.tokens = Some(TokenChange::Revoked(change.name.clone()));
        }
        Ok(true)
    }

    fn grant_role(&mut self, name: &str, role: &str) -> Result<bool, Refused> {
        let mut user = self.user(name)?;
        if role != ROOT {
            self.role(role)?;
        }
        // etcd looks roles up with a binary search, also in snapshots.
        let Err(place) = user.roles.binary_search_by(|other| other.as_str().cmp(role)) else {
            return Ok(false);
        };
        user.roles.insert(place, role.to_owned());
        self.set_user(name, user);
        Ok(true)
    }

    fn revoke_role(&mut self, name: &str, role: &str) -> Result<bool, Refused> {
        if self.auth.is_enabled && name == ROOT && role == ROOT {
            return Err(Refused::InvalidAuthChange);
        }
        let mut user = self.user(name)?;
        let before = user.roles.len();
        user.roles.retain(|other| other != role);
        if user.roles.len() == before {
            return Err(Refused::RoleNotGranted);
        }
        self.set_user(name, user);
        Ok(true)
    }

    fn add_role(&mut self, name: &str) -> Result<bool, Refused> {
        if name.is_empty() {
            return Err(Refused::RoleEmpty);
        }
        if self.auth.roles.contains_key(name) {
            return Err(Refused::RoleExists);
        }
        let record = authpb::Role {
            name: Bytes::copy_from_slice(name.as_bytes()),
            ..authpb::Role::default()
        };
        self.set_role(name, record);
        Ok(true)
    }

    fn delete_role(&mut self, name: &str) -> Result<bool, Refused> {
        if self.auth.is_enabled && name == ROOT {
            return Err(Refused::InvalidAuthChange);
        }
        self.auth.roles.remove(name).ok_or(Refused::RoleNotFound)?;
        self.rows.push(([keys::AUTH_ROLES, name.as_bytes()].concat(), None));
        let holders: Vec<_> =
            self.auth.users.iter().filter(|(_, user)| user.has_role(name)).collect();
        let holders: Vec<_> =
            holders.into_iter().map(|(user, it)| (user.clone(), it.record.clone())).collect();
        for (user, mut record) in holders {
            record.roles.retain(|other| other != name);
            self.set_user(&user, record);
        }
        Ok(true)
    }

    fn grant_permission(
        &mut self,
        grant: &AuthRoleGrantPermissionRequest,
    ) -> Result<bool, Refused> {
        let granted = grant.perm.as_ref().ok_or(Refused::PermissionNotGiven)?;
        if granted.key.is_empty() || ranges::range(&granted.key, &granted.range_end).is_none() {
            return Err(Refused::InvalidAuthChange);
        }
        let mut role = self.role(&grant.name)?;
        let range =
            |permission: &Permission| (permission.key.clone(), permission.range_end.clone());
        let permissions = &mut role.key_permission;
        match permissions.iter_mut().find(|present| range(present) == range(granted)) {
            Some(present) => *present = granted.clone(),
            None => permissions.push(granted.clone()),
        }
        permissions.sort_by_key(range);
        self.set_role(&grant.name, role);
        Ok(true)
    }

    fn revoke_permission(
        &mut self,
        revoke: &AuthRoleRevokePermissionRequest,
    ) -> Result<bool, Refused> {
        let mut role = self.role(&revoke.role)?;
        let before = role.key_permission.len();
        role.key_permission.retain(|permission| {
            permission.key != revoke.key || permission.range_end != revoke.range_end
        });
        if role.key_permission.len() == before {
            return Err(Refused::PermissionNotGranted);
        }
        self.set_role(&revoke.role, role);
        Ok(true)
    }
}

impl Auth {
    /// Returns the commands that set each password to the hash that it has here.
    pub fn password_commands(&self) -> Vec<Command> {
        let admin = self.users().find(|(_, user)| user.has_role(ROOT));
        let caller =
            admin.map(|(name, _)| Caller { user: name.to_owned(), auth_revision: self.revision });
        let command = |(name, user): (&str, &User)| {
            let request = AuthUserChangePasswordRequest {
                name: name.to_owned(),
                password: String::new(),
                hashed_password: STANDARD.encode(user.password_hash()?),
            };
            let op = Op::ChangeAuth(ChangeAuth { change: Some(Change::ChangePassword(request)) });
            Some(Command { id: Some(RequestId::default()), op: Some(op), caller: caller.clone() })
        };
        self.users().filter_map(command).collect()
    }
}

/// Decodes the bcrypt hash of a password, which etcd's messages contain in base64.
fn hash(encoded: &str) -> Result<Bytes, Refused> {
    STANDARD.decode(encoded).map(Bytes::from).map_err(|_| Refused::InvalidOperation)
}
