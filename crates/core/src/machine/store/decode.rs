//! Decoder of the state database: records with checks for damage, metadata and leases.

use std::{fmt, ops::Bound};

use bytes::Bytes;
use prost::Message;

use crate::{
    error::Fatal,
    proto::{
        Alarms, AppliedState, Change, CopiedChanges, Deletions, Installation, KeptChanges,
        KeyRecord, LeaseRecord, LogPosition, Members, Replication, Stamp, Tombstone,
    },
    storage::{Family, KeyBounds, Reader, keys},
};

/// Revision of an empty store, as in etcd.
const FIRST_REVISION: u64 = 1;

/// Maximum of revisions and counters. Higher ones could not be sent to etcd's clients, which read
/// signed numbers. No real number comes near, so there is room to increment.
const MOST: u64 = i64::MAX.cast_unsigned();

/// Error text for a record with a higher number.
pub(in crate::machine) const IMPOSSIBLE: &str = "it contains a number that is out of range";

/// A message that is stored in the state database.
pub(in crate::machine) trait Record: Message + Default {
    /// Returns whether all numbers in the record are plausible. Others are damage, and could
    /// overflow when they are incremented.
    fn is_possible(&self) -> bool;
}

impl Record for KeyRecord {
    fn is_possible(&self) -> bool {
        are_possible(&[self.create_revision, self.mod_revision, self.version, self.changes])
    }
}

impl Record for Tombstone {
    fn is_possible(&self) -> bool {
        are_possible(&[self.revision, self.changes, self.create_revision, self.version])
    }
}

impl Record for Change {
    fn is_possible(&self) -> bool {
        let states = [&self.record, &self.previous];
        states.into_iter().flatten().all(Record::is_possible)
            && are_possible(&[self.previous_revision])
    }
}

impl Record for LeaseRecord {
    fn is_possible(&self) -> bool {
        self.ttl_s > 0 && are_possible(&[self.renewal])
    }
}

impl Record for AppliedState {
    fn is_possible(&self) -> bool {
        let is_kept =
            |kept: KeptChanges| kept.from <= kept.later_from && kept.later_from <= self.compacted;
        are_possible(&[self.index, self.term, self.revision, self.compacted])
            && self.kept.is_none_or(is_kept)
    }
}

impl Record for Deletions {
    fn is_possible(&self) -> bool {
        let revisions = self.left.iter().map(|deletion| deletion.revision);
        are_possible(&[self.revision])
            && !self.left.is_empty()
            && revisions.clone().is_sorted()
            && revisions.clone().all(|revision| (1..=self.revision).contains(&revision))
    }
}

impl Record for Replication {
    fn is_possible(&self) -> bool {
        are_possible(&[self.promotions, self.attempts])
    }
}

impl Record for Installation {
    fn is_possible(&self) -> bool {
        self.install.is_some_and(|install| {
            are_possible(&[install.revision, install.parts])
                && install.compacted <= install.revision
        })
    }
}

impl Record for CopiedChanges {
    fn is_possible(&self) -> bool {
        self.changes.iter().all(|change| {
            are_possible(&[change.revision, change.version])
                && !change.key.is_empty()
                && change.revision > self.after
                && change.create_revision <= change.revision
        })
    }
}

impl Record for Stamp {
    fn is_possible(&self) -> bool {
        are_possible(&[self.last_revision]) && self.first_revision <= self.last_revision
    }
}

impl Record for Members {
    fn is_possible(&self) -> bool {
        true
    }
}

impl Record for Alarms {
    fn is_possible(&self) -> bool {
        true
    }
}

pub(in crate::machine) fn are_possible(numbers: &[u64]) -> bool {
    numbers.iter().all(|number| *number <= MOST)
}

/// Reads and decodes one record.
pub(in crate::machine) fn read<R: Record>(
    reader: &impl Reader,
    family: Family,
    key: &[u8],
) -> Result<Option<R>, Fatal> {
    let Some(value) = reader.get(family, key)? else { return Ok(None) };
    decode(family, key, value).map(Some)
}

/// Decodes the value of a record.
pub(in crate::machine) fn decode<R: Record>(
    family: Family,
    key: &[u8],
    value: Bytes,
) -> Result<R, Fatal> {
    let record = R::decode(value).map_err(|cause| damaged(family, key, &cause))?;
    if record.is_possible() { Ok(record) } else { Err(damaged(family, key, &IMPOSSIBLE)) }
}

/// Returns the error for a damaged record.
pub(in crate::machine) fn damaged(family: Family, key: &[u8], why: &dyn fmt::Display) -> Fatal {
    let (key, family) = (key.escape_ascii(), family.name());
    Fatal::corrupt(format!("record \"{key}\" of family {family} is damaged: {why}"))
}

/// Returns the applied state of the database: position 0 and the first revision if it is empty.
pub(in crate::machine) fn applied(reader: &impl Reader) -> Result<AppliedState, Fatal> {
    let applied = read(reader, Family::Meta, keys::APPLIED)?;
    Ok(applied.unwrap_or(AppliedState { revision: FIRST_REVISION, ..AppliedState::default() }))
}

/// Returns the index of the last entry that was applied to the database; 0 if it is empty.
///
/// # Errors
/// When the database has an unknown format, is damaged or cannot be read.
pub fn stored_index(reader: &impl Reader) -> Result<u64, Fatal> {
    // The record of a newer format must not count as damage.
    super::format::stored_format(reader)?;
    Ok(applied(reader)?.index)
}

/// Returns the replication record of the database; the default if it was never read-only.
pub(in crate::machine) fn replication(reader: &impl Reader) -> Result<Replication, Fatal> {
    Ok(read(reader, Family::Meta, keys::REPLICATION)?.unwrap_or_default())
}

/// Returns the members that the database has stored; none if it is empty.
pub(in crate::machine) fn members(reader: &impl Reader) -> Result<Members, Fatal> {
    Ok(read(reader, Family::Meta, keys::MEMBERS)?.unwrap_or_default())
}

/// Returns the applied position and the members that a database has stored.
///
/// # Errors
/// When the database is damaged or cannot be read.
pub fn standing(reader: &impl Reader) -> Result<(LogPosition, Members), Fatal> {
    Ok((position(&applied(reader)?), members(reader)?))
}

/// Returns the raised alarms.
pub(in crate::machine) fn alarms(reader: &impl Reader) -> Result<Alarms, Fatal> {
    Ok(read(reader, Family::Meta, keys::ALARMS)?.unwrap_or_default())
}

/// Returns a lease.
pub(in crate::machine) fn lease(
    reader: &impl Reader,
    id: i64,
) -> Result<Option<LeaseRecord>, Fatal> {
    read(reader, Family::Leases, &keys::lease(id))
}

/// Returns all leases, ascending by id.
pub(in crate::machine) fn leases(reader: &impl Reader) -> Result<Vec<LeaseRecord>, Fatal> {
    let leases = reader.scan(Family::Leases, (Bound::Unbounded, Bound::Unbounded));
    leases.map(|pair| pair.and_then(|(key, value)| decode(Family::Leases, &key, value))).collect()
}

/// Returns the keys attached to a lease, ascending.
pub(in crate::machine) fn lease_keys(reader: &impl Reader, id: i64) -> Result<Vec<Bytes>, Fatal> {
    attached(reader, keys::lease_keys(id)).collect()
}

/// Returns the keys attached to leases in a range of the family `lease_keys`.
pub(in crate::machine) fn attached(
    reader: &impl Reader,
    range: KeyBounds,
) -> impl Iterator<Item = Result<Bytes, Fatal>> {
    let attached = reader.scan(Family::LeaseKeys, range);
    attached.map(|pair| pair.and_then(|(key, _)| keys::attached_key(&key)))
}

/// Returns the first key attached to a lease, from the given key on.
pub(in crate::machine) fn first_attached(
    reader: &impl Reader,
    lease: i64,
    from: &[u8],
) -> Result<Option<Bytes>, Fatal> {
    let (_, upper) = keys::lease_keys(lease);
    let range = (Bound::Included(keys::lease_key(lease, from).into()), upper);
    attached(reader, range).next().transpose()
}

/// Returns the log position in an applied state.
pub(in crate::machine) fn position(applied: &AppliedState) -> LogPosition {
    LogPosition { index: applied.index, term: applied.term }
}
