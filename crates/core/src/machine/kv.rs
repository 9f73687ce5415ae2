//! Puts and deletes: metastore's own, with conditions, and etcd's.

use bytes::Bytes;
use prost::Message;

use super::{
    answer,
    deletions::Size,
    leases, lookups,
    range::header,
    stop::Stopped,
    store::read_view::Keys,
    writes::{KeyState, Writes},
};
use crate::{
    error::Fatal,
    proto::{
        Condition, Delete, KeyRange, KeyRecord, Outcome, Put, Refused, Unit,
        etcdserverpb::{DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse},
        mvccpb::KeyValue,
        outcome::Result as Is,
    },
    storage::Reader,
};

/// Puts a key if the condition holds. On request, first grants the lease that the key is attached
/// to. `index` is that of the log entry.
pub(super) fn put<R: Reader>(
    writes: &mut Writes<'_, R>,
    put: &Put,
    index: u64,
) -> Stopped<Outcome> {
    let before = writes.counted(&put.key)?;
    if !holds(put.condition.as_ref(), before.record()) {
        return Ok(precondition_failed(before.record()));
    }
    if put.grant_ttl_s != 0 {
        leases::grant(writes, put.lease, put.grant_ttl_s, index)?;
    } else {
        leases::check(writes, put.lease)?;
    }
    writes.set(&put.key, before, put.value.clone(), put.lease);
    Ok(answer(Is::Revision(writes.revision())))
}

/// Deletes a key if the condition holds. Deleting a missing key changes nothing.
pub(super) fn delete<R: Reader>(
    writes: &mut Writes<'_, R>,
    delete: &Delete,
) -> Result<Outcome, Fatal> {
    let before = writes.counted(&delete.key)?;
    if !holds(delete.condition.as_ref(), before.record()) {
        return Ok(precondition_failed(before.record()));
    }
    if before.record().is_none() {
        return Ok(answer(Is::KeyNotFound(Unit {})));
    }
    writes.remove(&delete.key, before);
    Ok(answer(Is::Revision(writes.revision())))
}

/// Refuses an etcd put that cannot be applied to the current state.
pub(super) fn check_put<R: Reader>(writes: &Writes<'_, R>, put: &PutRequest) -> Stopped<()> {
    leases::check(writes, put.lease)?;
    if (put.ignore_value || put.ignore_lease) && writes.counted(&put.key)?.record().is_none() {
        return Err(Refused::KeyNotFound.into());
    }
    Ok(())
}

/// Puts a key with etcd's semantics. Subtracts the size of the returned previous pair from
/// `max_bytes`. A refused put changes nothing.
pub(super) fn etcd_put<R: Reader>(
    writes: &mut Writes<'_, R>,
    put: &PutRequest,
    max_bytes: &mut u64,
) -> Stopped<PutResponse> {
    leases::check(writes, put.lease)?;
    let before = match lookups::uses_value(put) {
        true => writes.state(&put.key)?,
        false => writes.counted(&put.key)?,
    };
    let (mut value, mut lease) = (put.value.clone(), put.lease);
    if put.ignore_value || put.ignore_lease {
        let Some(record) = before.record() else { return Err(Refused::KeyNotFound.into()) };
        if put.ignore_value {
            value = record.value.clone();
        }
        if put.ignore_lease {
            lease = record.lease;
        }
    }
    let previous = before.record().filter(|_| put.prev_kv).cloned();
    let prev_kv = previous.map(|record| KeyValue::from((put.key.clone(), record)));
    let bytes = prev_kv.as_ref().map_or(0, Message::encoded_len) as u64;
    *max_bytes = max_bytes.checked_sub(bytes).ok_or(Refused::ResponseTooLarge)?;
    writes.set(&put.key, before, value, lease);
    Ok(PutResponse { header: Some(header(writes.revision())), prev_kv })
}

/// Deletes a range with etcd's semantics. Subtracts the size of the returned previous pairs from
/// `max_bytes`. A refused deletion changes nothing.
pub(super) fn delete_range<R: Reader>(
    writes: &mut Writes<'_, R>,
    delete: &DeleteRangeRequest,
    max_bytes: &mut u64,
) -> Stopped<DeleteRangeResponse> {
    let mut doomed = find_doomed(writes, delete, max_bytes)?;
    let previous = std::mem::take(&mut doomed.previous);
    if doomed.is_deferred
        && let Some(KeyRange::Range(first, end)) =
            KeyRange::from_etcd(&delete.key, &delete.range_end)
    {
        writes.defer_range(first, end.into_key(), doomed.count);
    } else {
        writes.charge_deletion(doomed.size)?;
        for (key, record) in
            doomed.keys.into_iter().skip(usize::from(mutant!(DeleteRangeLeavesOne)))
        {
            writes.remove(&key, KeyState::Live(record));
        }
    }
    let header = Some(header(writes.revision()));
    let deleted = doomed.count.cast_signed();
    Ok(DeleteRangeResponse { header, deleted, prev_kvs: previous })
}

/// Keys that a range deletion removes.
#[derive(Default)]
struct Doomed {
    count: u64,
    /// Previous pairs for the response.
    previous: Vec<KeyValue>,
    /// Whether the deletion is too large for one batch. Then `keys` is incomplete.
    is_deferred: bool,
    size: Size,
    keys: Vec<(Bytes, KeyRecord)>,
}

fn find_doomed<R: Reader>(
    writes: &Writes<'_, R>,
    delete: &DeleteRangeRequest,
    max_bytes: &mut u64,
) -> Stopped<Doomed> {
    let keys = Keys::new(&delete.key, &delete.range_end);
    let newest = writes.moment().newest();
    let mut doomed = Doomed::default();
    for found in newest.records(&keys) {
        let (key, record) = found?;
        doomed.count += 1;
        if !doomed.is_deferred {
            doomed.size.add(&key, &record);
            writes.check_deletion(doomed.size)?;
            doomed.is_deferred = !delete.range_end.is_empty() && writes.defers(doomed.size);
        }
        if delete.prev_kv {
            let pair = KeyValue::from((key.clone(), record.clone()));
            let rest = max_bytes.checked_sub(pair.encoded_len() as u64);
            *max_bytes = rest.ok_or(Refused::ResponseTooLarge)?;
            doomed.previous.push(pair);
        }
        if !doomed.is_deferred {
            doomed.keys.push((key, record));
        } else if !delete.prev_kv {
            doomed.count += newest.count_after(&keys, &key)?;
            break;
        }
    }
    Ok(doomed)
}

/// Returns whether all given parts of a condition hold for a key.
fn holds(condition: Option<&Condition>, record: Option<&KeyRecord>) -> bool {
    let Some(condition) = condition else { return true };
    let is_one_of =
        |revisions: &[u64]| record.is_some_and(|record| revisions.contains(&record.mod_revision));
    (condition.mod_revisions.is_empty() || is_one_of(&condition.mod_revisions))
        && (!condition.exists || record.is_some())
        && (!condition.absent || record.is_none())
        && !is_one_of(&condition.not_mod_revisions)
}

fn precondition_failed(record: Option<&KeyRecord>) -> Outcome {
    answer(Is::PreconditionFailed(record.map_or(0, |record| record.mod_revision)))
}
