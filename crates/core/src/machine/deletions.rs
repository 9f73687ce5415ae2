//! Deletions of too many keys for one batch.
//!
//! A deletion writes several rows for each key, and every member applies it with the same log
//! entry. Without a bound on memory, one entry would crash all members, and again at each start. So
//! a command defers a large deletion. The batch of the command then holds a record of the remaining
//! work ([`Deletions`]). Further batches each move some keys from `current` to `deleted`, with
//! their changes.
//!
//! Until the last of these batches, the store stays at the revision before the command. Readers see
//! the keys as of that revision, as in any read at an old revision: each change knows the previous
//! state. After a crash, some first part of the batches is there, and the next start continues from
//! it.
//!
//! The resulting rows are the same as those of a deletion in one batch. So members need not agree
//! on which deletions are deferred, nor on the size of a step.

use std::ops::Bound;

use bytes::Bytes;
use prost::Message as _;

use super::{
    leases::lost_key,
    store::{
        decode,
        large_values::{Pointer, ValueResolver},
        range_counts::RangeCounts,
    },
    writes::{KeyState, Writes},
};
use crate::{
    error::Fatal,
    proto::{AppliedState, Deletion, Deletions, KeyRecord},
    storage::{Batch, Family, KeyBounds, Reader, keys, successor},
};

/// Number of deleted keys, and bytes of these keys and their records. As a limit, it is reached
/// when either number is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Size {
    pub keys: usize,
    pub bytes: usize,
}

impl Size {
    /// Maximum size of the deletions in one batch. A batch takes about 1.5 KiB of memory per key.
    pub const OF_BATCH: Self = Self { keys: 8_192, bytes: 8 << 20 };

    pub fn add(&mut self, key: &[u8], record: &KeyRecord) {
        self.keys += 1;
        self.bytes += key.len() + record.encoded_len();
    }

    pub fn add_all(&mut self, other: Self) {
        self.keys += other.keys;
        self.bytes = self.bytes.saturating_add(other.bytes);
    }

    /// Returns whether either number has reached its limit.
    pub const fn reaches(self, limit: Self) -> bool {
        self.keys >= limit.keys || self.bytes >= limit.bytes
    }
}

/// Adds the deferred deletions of a command to its batch. Returns the state of the store after the
/// batch, which does not include the revisions of the deletions yet.
pub(super) fn defer(
    batch: &mut Batch,
    applied: AppliedState,
    deferred: Vec<Deletion>,
) -> AppliedState {
    let Some(first) = deferred.first().map(|deletion| deletion.revision) else { return applied };
    let deletions = Deletions { revision: applied.revision, left: deferred };
    batch.put(Family::Meta, keys::DELETIONS, deletions.encode_to_vec());
    AppliedState { revision: first - 1, deleting: true, ..applied }
}

/// Builds the next batch of the deferred deletions of a store, with about as many keys as `limit`
/// allows, and notes them in `counts`. Returns the batch and the state of the store after it.
pub(super) fn step<R: Reader + Sync>(
    reader: &ValueResolver<R>,
    counts: &RangeCounts,
    applied: AppliedState,
    limit: Size,
    notes_creation: bool,
) -> Result<(Batch, AppliedState), Fatal> {
    let mut deletions: Deletions = decode::read(reader, Family::Meta, keys::DELETIONS)?
        .ok_or_else(|| Fatal::corrupt("the deletions that are being carried out are missing"))?;
    let deletion = deletions.left.first_mut().ok_or_else(|| Fatal::corrupt("no deletions left"))?;
    let mut writes =
        Writes::new(reader, AppliedState { revision: deletion.revision - 1, ..applied });
    // Deletions are deferred only in protocols in which changes reference previous states.
    writes.leave_apart = true;
    writes.notes_creation = notes_creation;
    let found = find(reader, &applied, deletion, limit)?;
    for (key, before) in found.keys {
        writes.bury(&key, before, (deletion.revision, deletion.sub));
        deletion.sub = deletion.sub.saturating_add(1);
    }
    match found.next {
        Some(next) => deletion.from = next,
        None => {
            if deletion.lease != 0 {
                writes.remove_lease(deletion.lease);
            }
            deletions.left.remove(0);
        }
    }
    let written = writes.finish();
    counts.note(&written.existence);
    let mut batch = written.batch;
    let kept = written.applied.kept;
    let applied = if deletions.left.is_empty() {
        batch.delete(Family::Meta, keys::DELETIONS);
        AppliedState { revision: deletions.revision, deleting: false, kept, ..applied }
    } else {
        batch.put(Family::Meta, keys::DELETIONS, deletions.encode_to_vec());
        // Leases are removed one after the other, each with its keys.
        let revision = deletions.left[0].revision - 1;
        AppliedState { revision, kept, ..applied }
    };
    batch.put(Family::Meta, keys::APPLIED, applied.encode_to_vec());
    Ok((batch, applied))
}

/// Next keys of a deletion.
#[derive(Default)]
struct Found {
    /// Keys and their states, ascending.
    keys: Vec<(Bytes, KeyState)>,
    /// First key of the remaining part, if there may be one.
    next: Option<Bytes>,
}

fn find<R: Reader + Sync>(
    reader: &ValueResolver<R>,
    applied: &AppliedState,
    deletion: &Deletion,
    limit: Size,
) -> Result<Found, Fatal> {
    let (mut found, mut size) = (Found::default(), Size::default());
    for pair in rows(reader, deletion) {
        let (key, row) = pair?;
        let before = state(reader, applied.compacted, &key, row)?;
        let Some(record) = before.record() else { continue };
        // Keys that the command itself has put do not belong to the deletion.
        if record.mod_revision > applied.revision {
            continue;
        }
        size.add(&key, record);
        found.keys.push((key.clone(), before));
        if size.reaches(limit) {
            found.next = Some(successor(&key));
            break;
        }
    }
    Ok(found)
}

type Rows<'a> = Box<dyn Iterator<Item = Result<(Bytes, Bytes), Fatal>> + 'a>;

/// Reads the rows in `current` that a deletion still has to delete, as they are stored.
fn rows<'a, R: Reader + Sync>(reader: &'a ValueResolver<R>, deletion: &Deletion) -> Rows<'a> {
    let Deletion { from, to, lease, .. } = deletion;
    if *lease == 0 {
        let upper = to.clone().map_or(Bound::Unbounded, Bound::Excluded);
        return Box::new(reader.0.scan(Family::Current, (Bound::Included(from.clone()), upper)));
    }
    let lease = *lease;
    let (_, upper) = keys::lease_keys(lease);
    let range: KeyBounds = (Bound::Included(keys::lease_key(lease, from).into()), upper);
    Box::new(decode::attached(&reader.0, range).map(move |key| {
        let key = key?;
        let row = reader.0.get(Family::Current, &key)?.ok_or_else(|| lost_key(&key, lease))?;
        Ok((key, row))
    }))
}

/// Returns the state of a key from its row. If the row is a pointer, the value is read only if the
/// deletion cannot reference the previous change.
fn state<R: Reader + Sync>(
    reader: &ValueResolver<R>,
    compacted: u64,
    key: &Bytes,
    row: Bytes,
) -> Result<KeyState, Fatal> {
    let Some(pointer) = Pointer::read(&row) else {
        return Ok(KeyState::Live(decode::decode(Family::Current, key, row)?));
    };
    if pointer.numbers.mod_revision >= compacted {
        return Ok(KeyState::WithoutValue(pointer.numbers));
    }
    let row = reader.follow(key, row)?;
    Ok(KeyState::Live(decode::decode(Family::Current, key, row)?))
}
