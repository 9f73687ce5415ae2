//! Changes of a single key, for watches on it.
//!
//! Every change has the position of the key's previous change, and `history` has a sample of every
//! 16th change. So the changes from a revision on are found without reading those of other keys.
//! The search goes back from the first sample after the revision, then back from the next sample to
//! that one, and so on up to the newest change.

use std::{collections::VecDeque, ops::Range};

use prost::Message as _;

use super::{
    at_revision::{self, ChangePosition},
    decode,
    keys_at_revision::{self, Last},
    read_view::ReadView,
};
use crate::{
    error::Fatal,
    machine::{ChangesPage, RevisionChanges, stop::Stopped},
    proto::{Change, Refused},
    storage::{Family, Reader, keys},
};

/// Returns the changes of a key from a revision on; see
/// [`View::changes_of`](crate::machine::View::changes_of).
pub(in crate::machine) fn changes_of<R: Reader>(
    moment: &ReadView<'_, R>,
    key: &[u8],
    previous: bool,
    from: u64,
    max_bytes: usize,
) -> Stopped<ChangesPage> {
    let ReadView { reader, revision, compacted, .. } = *moment;
    if from < compacted {
        return Err(Refused::Compacted.into());
    }
    let mut page = ChangesPage { revisions: Vec::new(), next: from, revision, compacted };
    let mut bytes = 0;
    if from == compacted {
        // The compaction dropped the tombstone of a deletion at this revision, but not the change
        // itself.
        let found = at_compaction(reader, key, compacted)?;
        bytes += found.iter().map(bytes_of).sum::<usize>();
        page.revisions.extend(found);
        page.next += 1;
    }
    let newest = newest(reader, key)?.unwrap_or_default();
    while page.next <= revision && page.next <= newest.0 {
        if bytes >= max_bytes && !page.revisions.is_empty() {
            return Ok(page);
        }
        let sample = at_revision::first_sample(reader, key, page.next, newest)?;
        let last = sample.filter(|sample| sample.0 > page.next);
        let end = last.map_or(u64::MAX, |sample| sample.0).min(revision + 1);
        let chain = Chain { reader, key, previous: previous.then_some(compacted) };
        let found =
            chain.back(last.unwrap_or(newest), page.next..end, max_bytes.saturating_sub(bytes))?;
        bytes += found.bytes;
        page.next = found.end;
        page.revisions.extend(found.revisions);
    }
    page.next = from.max(revision + 1);
    Ok(page)
}

/// Returns the position of the newest change of a key, or `None` if that is a deletion that is
/// compacted away.
fn newest(reader: &impl Reader, key: &[u8]) -> Result<Option<ChangePosition>, Fatal> {
    Ok(match Last::of(reader, key)? {
        Some(Last::Living(row)) => {
            let record = keys_at_revision::numbers(key, row)?;
            Some((record.mod_revision, record.sub))
        }
        Some(Last::Deleted(tombstone)) => Some((tombstone.revision, tombstone.sub)),
        None => None,
    })
}

/// Returns the changes of a key at the last compacted revision, by a scan of all changes at that
/// revision. They lack the previous states.
fn at_compaction(
    reader: &impl Reader,
    key: &[u8],
    revision: u64,
) -> Result<Option<RevisionChanges>, Fatal> {
    let mut changes = Vec::new();
    for pair in reader.scan(Family::Changes, keys::changes_at(revision)) {
        let (place, value) = pair?;
        let change: Change = decode::decode(Family::Changes, &place, value)?;
        if change.key == key {
            changes.push(Change { previous: None, previous_apart: false, ..change });
        }
    }
    Ok((!changes.is_empty()).then_some(RevisionChanges { revision, changes }))
}

/// Search from one change of a key back to earlier ones.
struct Chain<'a, R> {
    reader: &'a R,
    key: &'a [u8],
    /// The last compaction, if the previous states of later changes are wanted; otherwise `None`.
    previous: Option<u64>,
}

/// Changes of a key, ascending.
struct Found {
    revisions: VecDeque<RevisionChanges>,
    bytes: usize,
    /// End of the covered revisions: all changes before it are included.
    end: u64,
}

impl<R: Reader> Chain<'_, R> {
    /// Returns the changes in a range of revisions, found on the way back from `last`, which is the
    /// last of them or a later one. Keeps about `max_bytes` of the earliest changes, and at least
    /// one revision.
    fn back(
        &self,
        last: ChangePosition,
        revisions: Range<u64>,
        max_bytes: usize,
    ) -> Result<Found, Fatal> {
        let mut found = Found { revisions: VecDeque::new(), bytes: 0, end: revisions.end };
        let mut place = last;
        while place.0 >= revisions.start {
            let mut change = at_revision::change_of(self.reader, self.key, place)?;
            let before = (change.previous_revision, change.previous_sub);
            if before >= place {
                return Err(at_revision::circle(self.key));
            }
            if place.0 < revisions.end {
                let is_told = self.previous.is_some_and(|compacted| place.0 > compacted);
                change.previous =
                    if is_told { at_revision::before(self.reader, &change)? } else { None };
                change.previous_apart = false;
                found.push_before(place.0, change, max_bytes);
            }
            place = before;
        }
        Ok(found)
    }
}

impl Found {
    /// Adds a change before all others. Drops the latest revisions if the ones before them have
    /// `max_bytes` already.
    fn push_before(&mut self, revision: u64, change: Change, max_bytes: usize) {
        self.bytes += change.encoded_len();
        match self.revisions.front_mut() {
            Some(first) if first.revision == revision => first.changes.insert(0, change),
            _ => self.revisions.push_front(RevisionChanges { revision, changes: vec![change] }),
        }
        while self.revisions.len() > 1
            && let Some((revision, bytes)) =
                self.revisions.back().map(|last| (last.revision, bytes_of(last)))
            && self.bytes - bytes >= max_bytes
        {
            self.bytes -= bytes;
            self.end = revision;
            self.revisions.pop_back();
        }
    }
}

fn bytes_of(revision: &RevisionChanges) -> usize {
    revision.changes.iter().map(Change::encoded_len).sum()
}
