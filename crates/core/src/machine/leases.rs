//! Replicated state of leases. Only the leader measures time; here, time arrives as numbers in
//! commands.

use super::{answer, deletions::Size, stop::Stopped, writes::Writes};
use crate::{
    error::Fatal,
    proto::{
        CheckpointLeases, ExpireLeases, LeaseRecord, Outcome, Refused, RenewLeases, Unit,
        outcome::Result as Is,
    },
    storage::Reader,
};

/// Checks that a lease exists before a key is attached to it. The id 0 means no lease.
pub(super) fn check<R: Reader>(writes: &Writes<'_, R>, id: i64) -> Stopped<()> {
    if id != 0 && writes.lease(id)?.is_none() {
        return Err(Refused::LeaseNotFound.into());
    }
    Ok(())
}

/// Grants a lease. `index` is that of the log entry. A refused grant changes nothing.
pub(super) fn grant<R: Reader>(
    writes: &mut Writes<'_, R>,
    id: i64,
    ttl_s: i64,
    index: u64,
) -> Stopped<LeaseRecord> {
    if id == 0 || ttl_s < 1 {
        return Err(Refused::InvalidOperation.into());
    }
    if writes.lease(id)?.is_some() {
        return Err(Refused::LeaseExists.into());
    }
    let lease = LeaseRecord { id, ttl_s, remaining_s: ttl_s, renewal: index };
    writes.set_lease(lease);
    Ok(lease)
}

/// Revokes a lease and deletes all its keys in one revision. A refused revocation changes nothing.
pub(super) fn revoke<R: Reader>(writes: &mut Writes<'_, R>, id: i64) -> Stopped<Outcome> {
    if writes.lease(id)?.is_none() {
        return Err(Refused::LeaseNotFound.into());
    }
    end(writes, id)?;
    Ok(done())
}

/// Revokes the leases that the leader of this term saw expire, unless they were renewed since. Each
/// is revoked in a revision of its own.
pub(super) fn expire<R: Reader>(
    writes: &mut Writes<'_, R>,
    expire: &ExpireLeases,
    term: u64,
) -> Result<Outcome, Fatal> {
    if expire.term == term || mutant!(ExpireOfFormerLeader) {
        for seen in &expire.leases {
            if let Some(lease) = writes.lease(seen.id)?
                && (lease.renewal == seen.renewal || mutant!(ExpireRenewed))
                && !writes.is_at_last_revision()
            {
                end(writes, seen.id)?;
                writes.commit();
            }
        }
    }
    Ok(done())
}

/// Resets existing leases to their full time to live. `index` is that of the log entry.
pub(super) fn renew<R: Reader>(
    writes: &mut Writes<'_, R>,
    renew: &RenewLeases,
    index: u64,
) -> Result<Outcome, Fatal> {
    for &id in &renew.ids {
        if let Some(lease) = writes.lease(id)? {
            let renewed = LeaseRecord { remaining_s: lease.ttl_s, renewal: index, ..lease };
            writes.set_lease(renewed);
        }
    }
    Ok(done())
}

/// Stores the remaining time of leases, as checkpointed by the leader of this term, unless they
/// were renewed since.
pub(super) fn checkpoint<R: Reader>(
    writes: &mut Writes<'_, R>,
    checkpoint: &CheckpointLeases,
    term: u64,
) -> Result<Outcome, Fatal> {
    if checkpoint.term == term {
        for seen in &checkpoint.leases {
            if let Some(lease) = writes.lease(seen.id)?
                && (lease.renewal == seen.renewal || mutant!(CheckpointTakesBackRenewal))
            {
                let remaining_s = seen.remaining_s.clamp(0, lease.ttl_s);
                writes.set_lease(LeaseRecord { remaining_s, ..lease });
            }
        }
    }
    Ok(done())
}

fn end<R: Reader>(writes: &mut Writes<'_, R>, id: i64) -> Result<(), Fatal> {
    let (mut doomed, mut size, mut defers) = (Vec::new(), Size::default(), false);
    for key in writes.lease_keys(id) {
        let key = key?;
        let before = writes.counted(&key)?;
        let record = before.record().ok_or_else(|| lost_key(&key, id))?;
        size.add(&key, record);
        defers = writes.defers(size);
        if defers {
            break;
        }
        doomed.push((key, before));
    }
    if defers {
        writes.defer_lease(id);
        return Ok(());
    }
    writes.note_deleted(size);
    for (key, before) in doomed {
        writes.remove(&key, before);
    }
    writes.remove_lease(id);
    Ok(())
}

/// Returns the error for a missing key that is attached to a lease.
pub(super) fn lost_key(key: &[u8], lease: i64) -> Fatal {
    let key = key.escape_ascii();
    Fatal::corrupt(format!("key \"{key}\" is attached to lease {lease} but does not exist"))
}

pub(super) fn done() -> Outcome {
    answer(Is::Done(Unit {}))
}
