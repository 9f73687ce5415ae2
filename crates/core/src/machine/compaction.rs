//! Compaction of the key space: drops history before a revision.

use super::{leases::done, stop::Stopped, writes::Writes};
use crate::{
    proto::{AppliedState, Compact, KeptChanges, Outcome, Refused},
    storage::Reader,
};

/// Compacts the store at a revision, without reading the history before it. The state at the
/// revision itself stays readable, and so do its changes.
pub(super) fn compact<R: Reader>(
    writes: &mut Writes<'_, R>,
    compact: &Compact,
) -> Stopped<Outcome> {
    let revision = compact.revision;
    if revision > writes.revision() {
        return Err(Refused::FutureRevision.into());
    }
    // A store that was never compacted has nothing before revision 0 to lose.
    if revision != 0 || writes.compacted() != 0 {
        if revision <= writes.compacted() {
            return Err(Refused::Compacted.into());
        }
        writes.compact(revision)?;
    }
    Ok(done())
}

/// Returns the revision of the first change that must stay on disk.
///
/// A change may reference the previous state of its key, stored in the key's previous change,
/// unless that was already compacted away. So a change can need others from the compaction on that
/// was the last one when the change was written.
pub(super) fn changes_from(applied: &AppliedState) -> u64 {
    applied.kept.map_or(applied.compacted, |kept| kept.from)
}

/// Returns the changes to keep if no change up to `revision` references others, and later ones
/// reference others from the last compaction on.
pub(super) fn kept_since(revision: u64, compacted: u64) -> KeptChanges {
    KeptChanges { from: compacted, later: revision, later_from: compacted }
}

/// Returns the changes to keep after a compaction at `compacted`, in a store at `revision`.
pub(super) fn kept_after(kept: KeptChanges, compacted: u64, revision: u64) -> KeptChanges {
    if compacted >= kept.later {
        KeptChanges { from: kept.later_from, later: revision, later_from: compacted }
    } else {
        kept
    }
}
