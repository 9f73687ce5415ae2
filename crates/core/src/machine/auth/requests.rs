//! Permissions that each command needs.

use bytes::Bytes;

use super::{Allowed, Auth, Right};
use crate::{
    error::Fatal,
    machine::{
        Ruled,
        stop::{Stopped, ruled},
    },
    proto::{
        Caller, Command, Refused, Renewer,
        command::Op,
        etcdserverpb::{DeleteRangeRequest, PutRequest, TxnRequest, request_op::Request},
    },
};

/// Returns the first key that is attached to a lease, from the given key on.
pub type Attached<'a> = &'a dyn Fn(i64, &[u8]) -> Result<Option<Bytes>, Fatal>;

/// Checks that the caller of a command may have it executed. Commands of members need no
/// permissions. Changes of users and roles are checked by [`change`](super::change).
pub(in crate::machine) fn check_command(
    auth: &Auth,
    command: &Command,
    attached: Attached<'_>,
) -> Stopped<()> {
    if !auth.is_enabled {
        return Ok(());
    }
    let caller = command.caller.as_ref();
    let write = |key: &[u8]| auth.check(caller, Right::Write, key, b"");
    // The answer to a condition that does not hold shows whether the key exists.
    let condition = |key: &[u8], has_condition: bool| match has_condition {
        true => auth.check(caller, Right::Read, key, b""),
        false => Ok(()),
    };
    match &command.op {
        Some(Op::Put(put)) => {
            write(&put.key)?;
            condition(&put.key, put.condition.is_some())?;
            // A lease that the put itself grants has no keys yet.
            let lease = if put.grant_ttl_s == 0 { put.lease } else { 0 };
            auth.check_attached(caller, Right::Write, lease, attached)
        }
        Some(Op::Delete(delete)) => {
            write(&delete.key)?;
            Ok(condition(&delete.key, delete.condition.is_some())?)
        }
        Some(Op::PutRequest(put)) => auth.check_put(caller, put, attached),
        Some(Op::DeleteRange(delete)) => Ok(auth.check_delete(caller, delete)?),
        Some(Op::Txn(txn)) => auth.check_txn(caller, txn, attached),
        Some(Op::GrantLease(_)) => Ok(auth.check_caller(caller)?),
        Some(Op::RevokeLease(revoke)) => {
            auth.check_caller(caller)?;
            auth.check_attached(caller, Right::Write, revoke.id, attached)
        }
        // Members compact and raise alarms by themselves, without a caller. The member that a client
        // asked has checked the caller too, but may not have known of the latest changes.
        Some(Op::Compact(_) | Op::SetAlarm(_)) if caller.is_some() => Ok(auth.check_admin(caller)?),
        Some(Op::SetRole(_)) => Ok(auth.check_admin(caller)?),
        _ => Ok(()),
    }
}

impl Auth {
    /// Checks a transaction that only reads: every comparison and every range of both branches.
    ///
    /// # Errors
    /// When the disk refuses a read. Refused as by [`Auth::check`].
    pub fn check_read_txn(&self, caller: Option<&Caller>, txn: &TxnRequest) -> Result<(), Refused> {
        let unread: Attached<'_> = &|_, _| Ok(None);
        match self.check_txn(caller, txn, unread) {
            Err(crate::machine::stop::Stop::Refused(refused)) => Err(refused),
            _ => Ok(()),
        }
    }

    /// Checks that a caller may access all keys that are attached to a lease.
    ///
    /// # Errors
    /// When the disk refuses a read. Refused as by [`Auth::check`].
    pub fn check_lease(
        &self,
        caller: Option<&Caller>,
        right: Right,
        lease: i64,
        attached: Attached<'_>,
    ) -> Ruled<()> {
        ruled(self.check_attached(caller, right, lease, attached))
    }

    /// Checks a renewal that a member has permitted by its own state, which may be older than this one.
    /// A change of users or roles since then refuses it only if it has ended the login or the permission.
    ///
    /// # Errors
    /// As [`Auth::check_lease`]. Also refused without a user, even if the lease has no keys.
    pub fn check_renewal(
        &self,
        renewer: &Renewer,
        lease: i64,
        attached: Attached<'_>,
    ) -> Ruled<()> {
        let mut caller = renewer.caller.clone();
        if let Err(refused) = self.check_caller(caller.as_ref()) {
            return Ok(Err(refused));
        }
        if let Some(caller) =
            caller.as_mut().filter(|it| self.keeps_login(&it.user, it.auth_revision))
        {
            caller.auth_revision = self.revision;
        }
        self.check_lease(caller.as_ref(), Right::Write, lease, attached)
    }

    fn check_put(
        &self,
        caller: Option<&Caller>,
        put: &PutRequest,
        attached: Attached<'_>,
    ) -> Stopped<()> {
        self.check(caller, Right::Write, &put.key, b"")?;
        if put.prev_kv {
            self.check(caller, Right::Read, &put.key, b"")?;
        }
        self.check_attached(caller, Right::Write, put.lease, attached)
    }

    fn check_delete(
        &self,
        caller: Option<&Caller>,
        delete: &DeleteRangeRequest,
    ) -> Result<(), Refused> {
        self.check(caller, Right::Write, &delete.key, &delete.range_end)?;
        if delete.prev_kv {
            self.check(caller, Right::Read, &delete.key, &delete.range_end)?;
        }
        Ok(())
    }

    /// Checks all comparisons and the operations of both branches, whichever will be executed. As in
    /// etcd, an empty transaction needs no permission.
    fn check_txn(
        &self,
        caller: Option<&Caller>,
        txn: &TxnRequest,
        attached: Attached<'_>,
    ) -> Stopped<()> {
        for compare in &txn.compare {
            self.check(caller, Right::Read, &compare.key, &compare.range_end)?;
        }
        for operation in txn.success.iter().chain(mutant!(CheckOneBranch, &txn.failure[..], &[])) {
            match &operation.request {
                Some(Request::RequestRange(range)) => {
                    self.check(caller, Right::Read, &range.key, &range.range_end)?;
                }
                Some(Request::RequestPut(put)) => self.check_put(caller, put, attached)?,
                Some(Request::RequestDeleteRange(delete)) => self.check_delete(caller, delete)?,
                Some(Request::RequestTxn(txn)) => self.check_txn(caller, txn, attached)?,
                None => {}
            }
        }
        Ok(())
    }

    /// Checks that a caller may access all keys that are attached to a lease; 0 stands for none.
    /// Attaching another key would let the caller delete all of them with the lease.
    ///
    /// Skips all keys of a permitted range at once, so the cost depends on the number of ranges, not
    /// on the number of keys.
    fn check_attached(
        &self,
        caller: Option<&Caller>,
        right: Right,
        lease: i64,
        attached: Attached<'_>,
    ) -> Stopped<()> {
        if lease == 0 || !self.is_enabled {
            return Ok(());
        }
        // As in etcd, a caller without any permission may revoke a lease without keys.
        let Some(first) = attached(lease, b"")? else { return Ok(()) };
        let Allowed::Some(keys) = self.allowed(caller, right)? else { return Ok(()) };
        let mut next = Some(first);
        while let Some(key) = next {
            match keys.end_around(&key) {
                Some(Some(end)) => next = attached(lease, end)?,
                Some(None) => break,
                None => return Err(Refused::PermissionDenied.into()),
            }
        }
        Ok(())
    }
}
