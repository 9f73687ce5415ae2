//! State of a key before changes that came after a past revision.
//!
//! Every change has the previous state of its key and the position of the key's previous change. So
//! the state at a revision is the previous state in the key's first change after that revision. The
//! search for that change follows the previous changes back, from the newest one or from the first
//! sample in `history` after the revision.

use std::ops::Bound;

use bytes::Bytes;

use super::decode;
use crate::{
    error::Fatal,
    proto::{Change, KeyRecord},
    storage::{Family, Reader, keys},
};

/// Position of a change: revision and sub-revision.
pub(in crate::machine) type ChangePosition = (u64, u32);

/// Returns the state of a key at `revision`. The key's newest change is at `newest`, which is after
/// `revision`.
pub(in crate::machine) fn walk_back(
    reader: &impl Reader,
    key: &[u8],
    newest: ChangePosition,
    revision: u64,
) -> Result<Option<KeyRecord>, Fatal> {
    let mut change = change_of(reader, key, newest)?;
    if change.previous_revision > revision {
        // There is more than one change to follow: start at the nearest sample.
        let first = first_sample(reader, key, revision, newest)?;
        change = change_of(reader, key, first.unwrap_or(newest))?;
    }
    let mut place = newest;
    while change.previous_revision > revision {
        let previous = (change.previous_revision, change.previous_sub);
        if previous >= place {
            return Err(circle(key));
        }
        place = previous;
        change = change_of(reader, key, place)?;
    }
    before(reader, &change)
}

/// Returns the error for a key whose changes do not lead back in time.
pub(in crate::machine) fn circle(key: &[u8]) -> Fatal {
    Fatal::corrupt(format!("the history of key \"{}\" contains a cycle", key.escape_ascii()))
}

/// Returns the state of the key before a change. That state must not be compacted away.
pub(in crate::machine) fn before(
    reader: &impl Reader,
    change: &Change,
) -> Result<Option<KeyRecord>, Fatal> {
    let mut previous = change.previous.clone();
    if change.previous_apart {
        let (revision, sub) = (change.previous_revision, change.previous_sub);
        previous = change_of(reader, &change.key, (revision, sub))?.record;
        if previous.is_none() {
            let key = change.key.escape_ascii();
            let what = format!("change {revision}.{sub} of key \"{key}\" contains no record");
            return Err(Fatal::corrupt(what));
        }
    }
    // Copies the value: a slice would keep the other value of the change in memory too, which may
    // be much larger than the bytes that a response counts.
    Ok(previous.map(|record| {
        let value = Bytes::copy_from_slice(&record.value);
        KeyRecord { value, ..record }
    }))
}

/// Returns the position of the first sample of a key after a revision.
pub(in crate::machine) fn first_sample(
    reader: &impl Reader,
    key: &[u8],
    revision: u64,
    newest: ChangePosition,
) -> Result<Option<ChangePosition>, Fatal> {
    let from = keys::history(key, mutant!(WalkFromWrongSample, revision.saturating_add(1), 0), 0);
    let to = keys::history(key, newest.0, newest.1);
    let range = (Bound::Included(from.into()), Bound::Included(to.into()));
    let Some(sample) = reader.scan(Family::History, range).next() else { return Ok(None) };
    let (_, revision, sub) = keys::history_parts(&sample?.0)?;
    Ok(Some((revision, sub)))
}

/// Returns the change of a key at a position.
pub(in crate::machine) fn change_of(
    reader: &impl Reader,
    key: &[u8],
    place: ChangePosition,
) -> Result<Change, Fatal> {
    let (revision, sub) = place;
    let change: Option<Change> =
        decode::read(reader, Family::Changes, &keys::change(revision, sub))?;
    change.filter(|change| change.key == key).ok_or_else(|| {
        let key = key.escape_ascii();
        Fatal::corrupt(format!("change {revision}.{sub} of key \"{key}\" is missing"))
    })
}
