//! Reads of the changes since a past revision.

use std::{collections::BTreeSet, ops::Bound};

use bytes::Bytes;
use prost::Message;

use super::{at_revision, decode, read_view::ReadView};
use crate::{
    error::Fatal,
    machine::{RevisionChanges, stop::Stopped},
    proto::{Change, Refused},
    storage::{Family, Reader, keys},
};

/// A page of the history.
#[derive(Debug, Clone, PartialEq)]
pub struct ChangesPage {
    /// Changes, ascending. Changes at the last compacted revision lack the previous states of their
    /// keys.
    pub revisions: Vec<RevisionChanges>,
    /// The next revision to read: this page and those before it cover everything below.
    pub next: u64,
    /// Revision of the store at the time of the read.
    pub revision: u64,
    /// Last compacted revision at the time of the read, or that of the view's retained history.
    pub compacted: u64,
}

/// Passes the changes from a revision on to `take`, one by one. Returns their page without the
/// changes; see [`View::each_change`](crate::machine::View::each_change).
pub(in crate::machine) fn changes<R: Reader>(
    moment: &ReadView<'_, R>,
    previous: &dyn Fn(&[u8]) -> bool,
    from: u64,
    max_bytes: usize,
    take: &mut dyn FnMut(u64, Change),
) -> Stopped<ChangesPage> {
    let ReadView { reader, revision, compacted, .. } = *moment;
    if from < compacted {
        return Err(Refused::Compacted.into());
    }
    let next = from.max(revision + 1);
    let mut page = ChangesPage { revisions: Vec::new(), next, revision, compacted };
    let (mut bytes, mut last) = (0, None);
    let place = |revision, sub| Bound::Included(keys::change(revision, sub).to_vec().into());
    // Later changes belong to unfinished deletions and must not be visible yet.
    let range = (place(from, 0), place(revision, u32::MAX));
    for pair in reader.scan(Family::Changes, range) {
        let (place, value) = pair?;
        let (revision, _) = keys::change_revision(&place)?;
        let is_full = last.is_some() && bytes >= max_bytes;
        if is_full && (last != Some(revision) || mutant!(PageSplitsRevision)) {
            page.next = mutant!(PageSplitsRevision, revision, revision + 1);
            break;
        }
        bytes += place.len() + value.len();
        let mut change: Change = decode::decode(Family::Changes, &place, value)?;
        if change.record.is_none() {
            // Copies the key, so that the rest of the row is not kept in memory.
            change.key = Bytes::copy_from_slice(&change.key);
        }
        let is_told = revision > compacted && previous(&change.key);
        change.previous = if is_told { at_revision::before(reader, &change)? } else { None };
        if change.previous_apart {
            bytes += change.previous.as_ref().map_or(0, Message::encoded_len);
            change.previous_apart = false;
        }
        take(revision, change);
        last = Some(revision);
    }
    Ok(page)
}

/// Returns the keys that are attached to a lease at the revision of the store, ascending.
pub(in crate::machine) fn lease_keys<R: Reader>(
    moment: &ReadView<'_, R>,
    lease: i64,
) -> Result<Vec<Bytes>, Fatal> {
    let attached = decode::lease_keys(moment.reader, lease)?;
    if !moment.is_deleting {
        return Ok(attached);
    }
    // The index of leases already has the changes of an unfinished deletion, so they are undone.
    let mut attached = BTreeSet::from_iter(attached);
    let unfinished = Bound::Included(keys::change(moment.revision + 1, 0).to_vec().into());
    for pair in moment.reader.scan(Family::Changes, (unfinished, Bound::Unbounded)) {
        let (place, value) = pair?;
        let change: Change = decode::decode(Family::Changes, &place, value)?;
        if change.previous_revision > moment.revision {
            continue;
        }
        let before = at_revision::before(moment.reader, &change)?;
        if lease != 0 && before.is_some_and(|record| record.lease == lease) {
            // Copies the key, so that the rest of the row is not kept in memory.
            attached.insert(Bytes::copy_from_slice(&change.key));
        } else {
            attached.remove(&change.key);
        }
    }
    Ok(attached.into_iter().collect())
}
