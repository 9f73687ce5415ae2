//! Reference model of users, roles and permissions, written from etcd's rules. It merges nothing:
//! each decision goes through all permissions of the user's roles.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use metastore_core::proto::{
    Caller, ChangeAuth, Command, Outcome, Refused,
    authpb::Permission,
    change_auth::Change,
    command::Op,
    etcdserverpb::{DeleteRangeRequest, PutRequest, TxnRequest, request_op::Request},
    outcome::Result as Is,
};

const ROOT: &str = "root";
const READ: i32 = 0;
const WRITE: i32 = 1;

/// End of a key range. The flag marks a range without an end, which is greater than any other.
type End = (bool, Vec<u8>);

fn end_of(key: &[u8], range_end: &[u8]) -> End {
    match range_end {
        b"" => (false, [key, b"\0"].concat()),
        b"\0" => (true, Vec::new()),
        end => (false, end.to_vec()),
    }
}

/// Users and roles after some log entry.
#[derive(Debug, Clone, PartialEq)]
pub struct Permissions {
    pub enabled: bool,
    pub revision: u64,
    /// Names of each user's roles.
    users: BTreeMap<String, BTreeSet<String>>,
    /// Type of each role's permissions, by key and `range_end`.
    roles: BTreeMap<String, BTreeMap<(Bytes, Bytes), i32>>,
}

impl Default for Permissions {
    fn default() -> Self {
        let (users, roles) = Default::default();
        Self { enabled: false, revision: 1, users, roles }
    }
}

/// Returns whether a request was refused because of the user who sent it.
pub fn is_denied(outcome: &Outcome) -> bool {
    let denials = [
        Refused::UserEmpty,
        Refused::UserNotFound,
        Refused::PermissionDenied,
        Refused::AuthOldRevision,
    ];
    matches!(outcome.result, Some(Is::Refused(why)) if denials.map(i32::from).contains(&why))
}

impl Permissions {
    /// Decides whether a command may be executed, and changes users and roles if it asks for that.
    /// `attached` returns the keys of a lease.
    pub fn command(
        &mut self,
        command: &Command,
        attached: impl Fn(i64) -> Vec<Bytes>,
    ) -> Result<(), Refused> {
        let caller = command.caller.as_ref();
        let known = if self.enabled && caller.is_none() { Err(Refused::UserEmpty) } else { Ok(()) };
        let mut needs = Needs { attached: &attached, keys: Vec::new() };
        match command.op.as_ref().expect("decoded commands are complete") {
            Op::ChangeAuth(change) => return self.change(caller, change),
            Op::Put(put) => {
                needs.add(WRITE, &put.key, b"");
                if put.condition.is_some() {
                    needs.add(READ, &put.key, b"");
                }
                needs.lease(if put.grant_ttl_s == 0 { put.lease } else { 0 });
            }
            Op::Delete(delete) => {
                needs.add(WRITE, &delete.key, b"");
                if delete.condition.is_some() {
                    needs.add(READ, &delete.key, b"");
                }
            }
            Op::PutRequest(put) => needs.put(put),
            Op::DeleteRange(delete) => needs.delete(delete),
            Op::Txn(txn) => needs.txn(txn),
            Op::GrantLease(_) => known?,
            Op::RevokeLease(revoke) => {
                known?;
                needs.lease(revoke.id);
            }
            Op::Compact(_) | Op::SetAlarm(_) if caller.is_some() => self.admin(caller)?,
            _ => {}
        }
        let Needs { keys, .. } = needs;
        keys.iter().try_for_each(|(right, key, end)| self.check(caller, *right, key, end))
    }

    /// Returns the number that [`SharedAuth::stamp`](metastore_core::machine::SharedAuth::stamp) must
    /// have: 0 while nothing is enforced.
    pub fn stamp(&self) -> u64 {
        if self.enabled { self.revision } else { 0 }
    }

    /// Decides whether a caller is an administrator. Its auth revision does not matter.
    fn admin(&self, caller: Option<&Caller>) -> Result<(), Refused> {
        if !self.enabled {
            return Ok(());
        }
        let caller = caller.ok_or(Refused::UserEmpty)?;
        let roles = self.users.get(&caller.user).ok_or(Refused::UserNotFound)?;
        if roles.contains(ROOT) { Ok(()) } else { Err(Refused::PermissionDenied) }
    }

    /// Decides whether a user may read a key or a range.
    pub fn may_read(
        &self,
        caller: Option<&Caller>,
        key: &[u8],
        range_end: &[u8],
    ) -> Result<(), Refused> {
        self.check(caller, READ, key, range_end)
    }

    /// Decides whether a user may write a key or a range.
    pub fn may_write(
        &self,
        caller: Option<&Caller>,
        key: &[u8],
        range_end: &[u8],
    ) -> Result<(), Refused> {
        self.check(caller, WRITE, key, range_end)
    }

    fn check(
        &self,
        caller: Option<&Caller>,
        right: i32,
        key: &[u8],
        range_end: &[u8],
    ) -> Result<(), Refused> {
        if !self.enabled {
            return Ok(());
        }
        let caller = caller.ok_or(Refused::UserEmpty)?;
        if caller.auth_revision < self.revision {
            return Err(Refused::AuthOldRevision);
        }
        let roles = self.users.get(&caller.user).ok_or(Refused::PermissionDenied)?;
        let is_covered = || self.covers(roles, right, key, &end_of(key, range_end));
        if roles.contains(ROOT) || is_covered() { Ok(()) } else { Err(Refused::PermissionDenied) }
    }

    /// Returns whether the permissions leave no gap from a key to the end of a range.
    fn covers(&self, roles: &BTreeSet<String>, right: i32, key: &[u8], end: &End) -> bool {
        let mut next: End = (false, key.to_vec());
        if next >= *end {
            return false;
        }
        while next < *end {
            let permissions = roles.iter().filter_map(|role| self.roles.get(role)).flatten();
            let holds = permissions
                .filter(|((from, _), kind)| **kind != 1 - right && (false, from.to_vec()) <= next);
            let farthest = holds.map(|((from, to), _)| end_of(from, to)).max();
            match farthest {
                Some(farthest) if farthest > next => next = farthest,
                _ => return false,
            }
        }
        true
    }

    /// Executes a change of users or roles. Only administrators may do that, at any auth revision.
    fn change(&mut self, caller: Option<&Caller>, change: &ChangeAuth) -> Result<(), Refused> {
        self.admin(caller)?;
        let is_changed = match change.change.as_ref().expect("only complete changes are sent") {
            Change::Enable(_) => {
                if !self.enabled {
                    let root = self.users.get(ROOT).ok_or(Refused::RootNotFound)?;
                    self.enabled = root.contains(ROOT);
                }
                return if self.enabled { Ok(()) } else { Err(Refused::RootWithoutRole) };
            }
            Change::Disable(_) => std::mem::take(&mut self.enabled),
            Change::AddUser(add) if self.users.contains_key(&add.name) => {
                return Err(Refused::UserExists);
            }
            Change::AddUser(add) => self.users.insert(add.name.clone(), BTreeSet::new()).is_none(),
            Change::DeleteUser(name) if self.enabled && name == ROOT => {
                return Err(Refused::InvalidAuthChange);
            }
            Change::DeleteUser(name) => {
                self.users.remove(name).map(|_| true).ok_or(Refused::UserNotFound)?
            }
            Change::ChangePassword(change) => {
                self.users.get(&change.name).map(|_| true).ok_or(Refused::UserNotFound)?
            }
            Change::GrantRole(grant) => {
                let roles = self.users.get_mut(&grant.user).ok_or(Refused::UserNotFound)?;
                if grant.role != ROOT && !self.roles.contains_key(&grant.role) {
                    return Err(Refused::RoleNotFound);
                }
                roles.insert(grant.role.clone())
            }
            Change::RevokeRole(revoke) => self.revoke_role(&revoke.name, &revoke.role)?,
            Change::AddRole(name) if self.roles.contains_key(name) => {
                return Err(Refused::RoleExists);
            }
            Change::AddRole(name) => self.roles.insert(name.clone(), BTreeMap::new()).is_none(),
            Change::DeleteRole(name) if self.enabled && name == ROOT => {
                return Err(Refused::InvalidAuthChange);
            }
            Change::DeleteRole(name) => {
                self.roles.remove(name).ok_or(Refused::RoleNotFound)?;
                self.users.values_mut().for_each(|roles| roles.retain(|role| role != name));
                true
            }
            Change::GrantPermission(grant) => {
                self.grant(&grant.name, grant.perm.as_ref().ok_or(Refused::PermissionNotGiven)?)?
            }
            Change::RevokePermission(revoke) => {
                let role = self.roles.get_mut(&revoke.role).ok_or(Refused::RoleNotFound)?;
                let revoked = role.remove(&(revoke.key.clone(), revoke.range_end.clone()));
                revoked.map(|_| true).ok_or(Refused::PermissionNotGranted)?
            }
        };
        self.revision += u64::from(is_changed);
        Ok(())
    }

    fn grant(&mut self, role: &str, permission: &Permission) -> Result<bool, Refused> {
        let (key, end) = (permission.key.clone(), permission.range_end.clone());
        if key.is_empty() || end_of(&key, &end) <= (false, key.to_vec()) {
            return Err(Refused::InvalidAuthChange);
        }
        let role = self.roles.get_mut(role).ok_or(Refused::RoleNotFound)?;
        role.insert((key, end), permission.perm_type);
        Ok(true)
    }

    fn revoke_role(&mut self, user: &str, role: &str) -> Result<bool, Refused> {
        if self.enabled && user == ROOT && role == ROOT {
            return Err(Refused::InvalidAuthChange);
        }
        let roles = self.users.get_mut(user).ok_or(Refused::UserNotFound)?;
        if roles.remove(role) { Ok(true) } else { Err(Refused::RoleNotGranted) }
    }
}

/// Keys that a command reads and writes, in the order in which they are checked.
struct Needs<'a> {
    attached: &'a dyn Fn(i64) -> Vec<Bytes>,
    keys: Vec<(i32, Bytes, Bytes)>,
}

impl Needs<'_> {
    fn add(&mut self, right: i32, key: &[u8], range_end: &[u8]) {
        let copy = Bytes::copy_from_slice;
        self.keys.push((right, copy(key), copy(range_end)));
    }

    fn lease(&mut self, lease: i64) {
        if lease != 0 {
            (self.attached)(lease).iter().for_each(|key| self.add(WRITE, key, b""));
        }
    }

    fn put(&mut self, put: &PutRequest) {
        self.add(WRITE, &put.key, b"");
        if put.prev_kv {
            self.add(READ, &put.key, b"");
        }
        self.lease(put.lease);
    }

    fn delete(&mut self, delete: &DeleteRangeRequest) {
        self.add(WRITE, &delete.key, &delete.range_end);
        if delete.prev_kv {
            self.add(READ, &delete.key, &delete.range_end);
        }
    }

    fn txn(&mut self, txn: &TxnRequest) {
        for compare in &txn.compare {
            self.add(READ, &compare.key, &compare.range_end);
        }
        for operation in txn.success.iter().chain(&txn.failure) {
            match &operation.request {
                Some(Request::RequestRange(range)) => self.add(READ, &range.key, &range.range_end),
                Some(Request::RequestPut(put)) => self.put(put),
                Some(Request::RequestDeleteRange(delete)) => self.delete(delete),
                Some(Request::RequestTxn(txn)) => self.txn(txn),
                None => {}
            }
        }
    }
}
