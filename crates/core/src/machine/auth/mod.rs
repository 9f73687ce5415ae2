//! Users, roles and their permissions, with the rules of etcd.
//!
//! They are part of the replicated state. Permissions of writes are checked when the log entry is
//! applied, by the user name and the auth revision in the command, so that all members decide alike.
//! The member that answers a read checks its permissions against its own state.
//!
//! Every change of users, roles or permissions increments the auth revision. A request that was
//! authenticated at an earlier revision is refused, and can be retried safely.

mod changes;
mod copying;
mod ranges;
mod requests;
mod shared;

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use prost::Message;

use super::store::decode;
use crate::{
    error::Fatal,
    proto::{
        AuthState, Caller, Refused,
        authpb::{self, permission::Type},
    },
    storage::{Family, Reader, keys},
};

use ranges::Ranges;

pub use changes::TokenChange;
pub(super) use changes::change;
pub(super) use copying::replace;
pub(super) use requests::check_command;
pub use shared::SharedAuth;

/// Role whose users may do everything. It needs no role record.
pub const ROOT: &str = "root";

/// Auth revision of a store without users, as in etcd.
const FIRST_REVISION: u64 = 1;

/// Right that a permission grants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Right {
    /// Reading keys, or comparing them.
    Read,
    /// Writing and deleting keys.
    Write,
}

/// Users, roles and whether they are enforced. Clones share the records.
#[derive(Debug, Clone)]
pub struct Auth {
    is_enabled: bool,
    revision: u64,
    /// Auth revision before which any login may have ended: that of the last `auth disable`, or the
    /// first one that this process knows.
    logins_since: u64,
    users: BTreeMap<String, Arc<User>>,
    roles: BTreeMap<String, Arc<authpb::Role>>,
}

impl Default for Auth {
    fn default() -> Self {
        let (users, roles) = Default::default();
        Self { is_enabled: false, revision: FIRST_REVISION, logins_since: 0, users, roles }
    }
}

/// A user with merged permissions.
#[derive(Debug)]
pub struct User {
    record: authpb::User,
    /// Auth revision at which the user was added or got its password, or a lower one than
    /// [`Auth::logins_since`].
    password_since: u64,
    /// Merged permissions of all roles, computed at the first use. A change of a role replaces the
    /// users that have it.
    rights: OnceLock<Rights>,
}

impl User {
    fn new(record: authpb::User, password_since: u64) -> Arc<Self> {
        Arc::new(Self { record, password_since, rights: OnceLock::new() })
    }

    /// Returns the user in etcd's format.
    pub(super) fn record(&self) -> &authpb::User {
        &self.record
    }

    /// Returns the names of the user's roles, sorted.
    pub fn roles(&self) -> &[String] {
        &self.record.roles
    }

    /// Returns the bcrypt hash of the password, or `None` for a user that has no password.
    pub fn password_hash(&self) -> Option<&Bytes> {
        let has_password = !self.record.options.as_ref().is_some_and(|options| options.no_password);
        has_password.then_some(&self.record.password)
    }

    fn has_role(&self, name: &str) -> bool {
        self.record.roles.iter().any(|role| role == name)
    }
}

/// Keys that a user may read and write.
#[derive(Debug, Default)]
struct Rights {
    read: Ranges,
    write: Ranges,
}

impl Rights {
    fn of(&self, right: Right) -> &Ranges {
        match right {
            Right::Read => &self.read,
            Right::Write => &self.write,
        }
    }
}

/// Keys that a caller may touch.
enum Allowed<'a> {
    All,
    Some(&'a Ranges),
}

impl Auth {
    /// Reads all users and roles of a state database.
    ///
    /// # Errors
    /// When a record is damaged or the disk refuses the read.
    pub(super) fn load(reader: &impl Reader) -> Result<Self, Fatal> {
        let mut auth = Self::default();
        for pair in reader.scan(Family::Meta, keys::auth_records()) {
            let (key, value) = pair?;
            let damaged = |why: &dyn std::fmt::Display| decode::damaged(Family::Meta, &key, why);
            if key == keys::AUTH {
                let state = AuthState::decode(value).map_err(|cause| damaged(&cause))?;
                auth.is_enabled = state.enabled;
                auth.revision = state.revision;
                auth.logins_since = state.revision;
                continue;
            }
            let name = |name: &[u8]| {
                String::from_utf8(name.to_vec()).map_err(|_| damaged(&"its name is not UTF-8"))
            };
            if let Some(user) = key.strip_prefix(keys::AUTH_USERS) {
                let record = authpb::User::decode(value).map_err(|cause| damaged(&cause))?;
                auth.users.insert(name(user)?, User::new(record, 0));
            } else if let Some(role) = key.strip_prefix(keys::AUTH_ROLES) {
                let record = authpb::Role::decode(value).map_err(|cause| damaged(&cause))?;
                auth.roles.insert(name(role)?, Arc::new(record));
            }
        }
        Ok(auth)
    }

    /// Returns whether there is anything that a version without users would ignore.
    pub fn is_used(&self) -> bool {
        let has_records = !self.users.is_empty() || !self.roles.is_empty();
        self.is_enabled || has_records || self.revision > FIRST_REVISION
    }

    /// Returns whether permissions are enforced.
    pub fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    /// Returns the auth revision.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns all users, ascending by name.
    pub fn users(&self) -> impl Iterator<Item = (&str, &User)> {
        self.users.iter().map(|(name, user)| (name.as_str(), &**user))
    }

    /// Returns all roles, ascending by name.
    pub fn roles(&self) -> impl Iterator<Item = (&str, &authpb::Role)> {
        self.roles.iter().map(|(name, role)| (name.as_str(), &**role))
    }

    /// Returns the [malformed](is_well_formed) permissions that an earlier version has stored, each with
    /// the name of its role. Those of `root` change nothing.
    pub fn malformed_permissions(&self) -> impl Iterator<Item = (&str, &authpb::Permission)> {
        let roles = self.roles().filter(|(name, _)| *name != ROOT);
        let all =
            roles.flat_map(|(name, role)| role.key_permission.iter().map(move |it| (name, it)));
        all.filter(|(_, permission)| !is_well_formed(permission))
    }

    /// Returns the user with this name.
    pub fn user(&self, name: &str) -> Option<&User> {
        self.users.get(name).map(|user| &**user)
    }

    /// Returns whether it is certain that no change after an auth revision has ended the logins of a
    /// user. A restart makes that uncertain, so the outcome of a log entry must not depend on it.
    pub fn keeps_login(&self, name: &str, revision: u64) -> bool {
        self.user(name).is_some_and(|user| revision >= user.password_since.max(self.logins_since))
    }

    /// Returns the permissions of a role, ascending by key. The role `root` has all of them,
    /// whatever its record says.
    pub fn permissions(&self, role: &str) -> Option<Vec<authpb::Permission>> {
        let record = self.roles.get(role)?;
        if role != ROOT {
            return Some(record.key_permission.clone());
        }
        let (key, range_end) = (Bytes::new(), Bytes::from_static(&[0]));
        Some(vec![authpb::Permission { perm_type: Type::Readwrite.into(), key, range_end }])
    }

    /// Checks that a caller is authenticated.
    ///
    /// # Errors
    /// Refused when the caller has no credentials.
    pub fn check_caller(&self, caller: Option<&Caller>) -> Result<(), Refused> {
        if self.is_enabled && caller.is_none() { Err(Refused::UserEmpty) } else { Ok(()) }
    }

    /// Checks that a caller is an administrator, that is, has the role `root`. As in etcd, the auth
    /// revision of the caller does not matter here.
    ///
    /// # Errors
    /// Refused when the caller is not.
    pub fn check_admin(&self, caller: Option<&Caller>) -> Result<(), Refused> {
        if !self.is_enabled {
            return Ok(());
        }
        let caller = caller.ok_or(Refused::UserEmpty)?;
        let user = self.users.get(&caller.user).ok_or(Refused::UserNotFound)?;
        if user.has_role(ROOT) { Ok(()) } else { Err(Refused::PermissionDenied) }
    }

    /// Checks that a caller may access a key or a range, in etcd's convention.
    ///
    /// # Errors
    /// Refused when the caller is not authenticated, was authenticated at an earlier auth revision,
    /// or lacks the permission. An empty range is refused like one without a permission.
    pub fn check(
        &self,
        caller: Option<&Caller>,
        right: Right,
        key: &[u8],
        range_end: &[u8],
    ) -> Result<(), Refused> {
        match self.allowed(caller, right)? {
            Allowed::All => Ok(()),
            Allowed::Some(keys) => ranges::range(key, range_end)
                .is_some_and(|range| keys.cover(&range))
                .then_some(())
                .ok_or(Refused::PermissionDenied),
        }
    }

    /// Returns the keys that a caller may access.
    fn allowed(&self, caller: Option<&Caller>, right: Right) -> Result<Allowed<'_>, Refused> {
        if !self.is_enabled {
            return Ok(Allowed::All);
        }
        let caller = caller.ok_or(Refused::UserEmpty)?;
        if caller.auth_revision < self.revision && !mutant!(IgnoreAuthRevision) {
            return Err(Refused::AuthOldRevision);
        }
        let user = self.users.get(&caller.user).ok_or(Refused::PermissionDenied)?;
        if user.has_role(ROOT) {
            return Ok(Allowed::All);
        }
        Ok(Allowed::Some(user.rights.get_or_init(|| self.merge(user)).of(right)))
    }

    /// Merges the permissions of all roles of a user.
    fn merge(&self, user: &User) -> Rights {
        let roles = user.record.roles.iter().filter_map(|name| self.roles.get(name));
        let permissions: Vec<_> = roles.flat_map(|role| &role.key_permission).collect();
        let merged = |wanted: Type| -> Ranges {
            let granted = permissions.iter().filter(|permission| {
                let granted = permission.perm_type();
                granted == wanted || granted == Type::Readwrite
            });
            granted
                .filter_map(|permission| ranges::range(&permission.key, &permission.range_end))
                .collect()
        };
        Rights { read: merged(Type::Read), write: merged(Type::Write) }
    }
}

/// Returns whether a permission has a key and a known type.
///
/// etcd may store others, which grant nothing there: it sorts the empty key last
/// (`adt.BytesAffineComparable`). Here they would grant keys, and all versions must apply a log entry
/// alike. So they must not enter the state.
pub fn is_well_formed(permission: &authpb::Permission) -> bool {
    !permission.key.is_empty() && Type::try_from(permission.perm_type).is_ok()
}
