//! Keys of a range at a past revision, and their number, without reading values.
//!
//! Most keys have not changed since that revision. Their newest record tells so without its value,
//! which may be large and stored elsewhere. So the value is read only if it is needed.

use std::{
    cmp::Ordering,
    iter,
    ops::{Bound, ControlFlow},
};

use bytes::Bytes;

use super::{at_revision, decode, key_index, kv_ref::PairRef, large_values::without_value};
use crate::{
    error::Fatal,
    proto::{KeyRecord, Tombstone},
    storage::{Family, KeyBounds, Reader, Values, try_visit},
};

/// Newest state of a key.
#[derive(Debug)]
pub(in crate::machine) enum Last {
    /// The key exists. Holds its row of `current` or of the key index.
    Living(Bytes),
    Deleted(Tombstone),
}

impl Last {
    /// Returns the newest state of a key, if the key exists or has a tombstone.
    pub fn of(reader: &impl Reader, key: &[u8]) -> Result<Option<Self>, Fatal> {
        if let Some(row) = reader.get_stored(Family::Current, key)? {
            return Ok(Some(Self::Living(row)));
        }
        Ok(key_index::tombstone(reader, key)?.map(Self::Deleted))
    }

    /// Decodes a row of `deleted`: an index row or a tombstone.
    fn in_deleted(key: &[u8], row: Bytes) -> Result<Self, Fatal> {
        if key_index::is_row(&row) {
            return Ok(Self::Living(row));
        }
        decode::decode(Family::Deleted, key, row).map(Self::Deleted)
    }

    /// Returns the state of the key at a revision that is not compacted away.
    pub fn at(
        self,
        reader: &impl Reader,
        key: &[u8],
        revision: u64,
    ) -> Result<Option<State>, Fatal> {
        let newest = match self {
            Self::Living(row) => {
                let record = numbers(key, row.clone())?;
                if record.mod_revision <= revision {
                    return Ok(Some(State::Unchanged(row)));
                }
                (record.mod_revision, record.sub)
            }
            // This includes tombstones that are compacted away, whether or not they are still on
            // disk.
            Self::Deleted(tombstone) if tombstone.revision <= revision => return Ok(None),
            Self::Deleted(tombstone) => (tombstone.revision, tombstone.sub),
        };
        Ok(at_revision::walk_back(reader, key, newest, revision)?.map(State::Former))
    }
}

/// State of a key at a past revision.
#[derive(Debug)]
pub(in crate::machine) enum State {
    /// The key has not changed since. Holds its row of `current` or of the key index.
    Unchanged(Bytes),
    /// Record from the history, with its value.
    Former(KeyRecord),
}

impl State {
    /// Returns the record with its value, which may have to be read.
    pub fn whole(self, reader: &impl Reader, key: &[u8]) -> Result<KeyRecord, Fatal> {
        match self {
            Self::Unchanged(row) => {
                let record = reader.resolve(Family::Current, key, row)?;
                decode::decode(Family::Current, key, record)
            }
            Self::Former(record) => Ok(record),
        }
    }

    /// Returns the record. Its value is missing if it is stored elsewhere.
    pub fn at_hand(self, key: &[u8]) -> Result<KeyRecord, Fatal> {
        match self {
            Self::Unchanged(row) => numbers(key, row),
            Self::Former(record) => Ok(record),
        }
    }
}

/// Returns the keys of a range that exist or have a tombstone, ascending.
pub(in crate::machine) fn known<R: Reader>(
    reader: &R,
    range: KeyBounds,
    values: Values,
) -> impl Iterator<Item = Result<(Bytes, Last), Fatal>> {
    known_seeking(reader, range, values, || None)
}

/// Like [`known`], but skips ahead whenever `target` returns a key. Only a scan that is behind that
/// key begins anew: the other would step over the same removed rows again at every seek.
pub(super) fn known_seeking<R: Reader>(
    reader: &R,
    range: KeyBounds,
    values: Values,
    target: impl Fn() -> Option<Bytes>,
) -> impl Iterator<Item = Result<(Bytes, Last), Fatal>> {
    let upper = range.1.clone();
    let living = if values == Values::Left && reader.has_key_index() {
        Box::new(iter::empty())
    } else {
        reader.scan_stored(Family::Current, range.clone(), values)
    };
    let mut living = living.peekable();
    let mut deleted = reader.scan(Family::Deleted, range).peekable();
    iter::from_fn(move || {
        if let Some(target) = target() {
            let rest = (Bound::Included(target.clone()), upper.clone());
            if matches!(living.peek(), Some(Ok((key, _))) if *key < target) {
                living = reader.scan_stored(Family::Current, rest.clone(), values).peekable();
            }
            if matches!(deleted.peek(), Some(Ok((key, _))) if *key < target) {
                deleted = reader.scan(Family::Deleted, rest).peekable();
            }
        }
        let order = match (living.peek(), deleted.peek()) {
            (Some(Err(_)), _) | (_, None) => Ordering::Less,
            (_, Some(Err(_))) | (None, Some(_)) => Ordering::Greater,
            (Some(Ok((living, _))), Some(Ok((deleted, _)))) => living.cmp(deleted),
        };
        if order.is_eq() {
            // The index row of this key tells nothing more.
            deleted.next();
        }
        if order.is_le() {
            return Some(living.next()?.map(|(key, row)| (key, Last::Living(row))));
        }
        let found = deleted.next()?.and_then(|(key, row)| {
            let last = Last::in_deleted(&key, row)?;
            Ok((key, last))
        });
        Some(found)
    })
}

/// Decodes the record in a row of `current`. Its value is missing if it is stored elsewhere.
pub(in crate::machine) fn numbers(key: &[u8], row: Bytes) -> Result<KeyRecord, Fatal> {
    let record = match without_value(&row) {
        Some(record) => row.slice_ref(record),
        None => row,
    };
    decode::decode(Family::Current, key, record)
}

/// Returns the keys of a range that existed at a revision, with their states then, ascending. The
/// revision must not be compacted away.
pub(in crate::machine) fn records<R: Reader>(
    reader: &R,
    range: KeyBounds,
    revision: u64,
) -> impl Iterator<Item = Result<(Bytes, KeyRecord), Fatal>> {
    known(reader, range, Values::Read).filter_map(move |found| {
        let state = |(key, last): (Bytes, Last)| {
            let Some(state) = last.at(reader, &key, revision)? else { return Ok(None) };
            let record = state.whole(reader, &key)?;
            Ok(Some((key, record)))
        };
        found.and_then(state).transpose()
    })
}

/// Counts the keys of a range that existed at a revision that is not compacted away.
pub(in crate::machine) fn count(
    reader: &impl Reader,
    range: KeyBounds,
    revision: u64,
) -> Result<u64, Fatal> {
    let mut count = 0;
    if !reader.has_key_index() {
        for found in known(reader, range, Values::Left) {
            let (key, last) = found?;
            count += u64::from(existed(reader, &key, last, revision)?);
        }
        return Ok(count);
    }
    try_visit(
        |show| reader.visit(Family::Deleted, range, show),
        |key, row| {
            // Most keys are older than the revision, and their rows need no copy.
            let living = without_value(row).map(|record| PairRef::stored(key, record));
            let is_counted = match living.transpose()? {
                Some(pair) if pair.create_revision <= revision => true,
                _ => {
                    let last = Last::in_deleted(key, Bytes::copy_from_slice(row))?;
                    existed(reader, key, last, revision)?
                }
            };
            count += u64::from(is_counted);
            Ok(ControlFlow::Continue(()))
        },
    )?;
    Ok(count)
}

/// Returns whether a key existed at a revision. Reads the history only if the key was created again
/// since then, or if its tombstone is of a format before 6.
fn existed(reader: &impl Reader, key: &[u8], last: Last, revision: u64) -> Result<bool, Fatal> {
    // Every earlier deletion since the last compaction has made the change count exceed the number
    // of changes since the last creation.
    let (created, was_deleted_before) = match &last {
        Last::Living(row) => {
            let record = numbers(key, row.clone())?;
            (record.create_revision, record.changes != record.version)
        }
        Last::Deleted(tombstone) if tombstone.revision <= revision || tombstone.version == 0 => {
            return Ok(last.at(reader, key, revision)?.is_some());
        }
        Last::Deleted(tombstone) => {
            (tombstone.create_revision, tombstone.changes != tombstone.version + 1)
        }
    };
    Ok(created <= revision || was_deleted_before && last.at(reader, key, revision)?.is_some())
}
