//! Garbage collection limit: how far obsolete MVCC history may be removed from disk.
//!
//! A compaction of the key space is only a revision in the replicated state. RocksDB removes the
//! obsolete entries of the families `changes`, `deleted` and `history` later: through a compaction
//! filter when it rewrites their files, or by unlinking files that hold nothing else. Both ways
//! ignore snapshots, and a crash does not undo them. So they may go only up to a [`Floor`]: the
//! minimum of the durable compaction and of the revisions that running readers need.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use parking_lot::Mutex;
use prost::Message;

use super::{Family, keys};
use crate::proto::Tombstone;

/// Garbage collection limits of one state database: the revision up to which `deleted` and
/// `history` may be removed, and the revision before which `changes` may be removed. Both only ever
/// rise. Cheap to clone; clones share the same limits.
#[derive(Debug, Clone, Default)]
pub struct Floor(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    // Atomics, because the compaction filter reads them for every entry.
    past: AtomicU64,
    changes: AtomicU64,
    // A lock, because any thread may start or end a read while the writer compacts. Held only
    // briefly.
    bounds: Mutex<Bounds>,
}

#[derive(Debug, Default)]
struct Bounds {
    /// Limit of `deleted` and `history`.
    past: Limit,
    /// Limit of `changes`. Differs from `past`, because later changes may reference earlier ones.
    changes: Limit,
}

#[derive(Debug, Default)]
struct Limit {
    /// Limit of the last compaction that was written, durable or not.
    written: u64,
    /// Limit of the last compaction that is known to be durable.
    durable: u64,
    /// Revisions that are being read, with the number of readers of each.
    read: BTreeMap<u64, usize>,
}

impl Limit {
    fn begin(&mut self, revision: u64) {
        *self.read.entry(revision).or_default() += 1;
    }

    fn end(&mut self, revision: u64) {
        if let Some(readers) = self.read.get_mut(&revision) {
            *readers -= 1;
            if *readers == 0 {
                self.read.remove(&revision);
            }
        }
    }

    /// Raises the floor as far as durability and readers allow.
    fn raise(&self, floor: &AtomicU64) {
        let oldest = self.read.keys().next().copied().unwrap_or(u64::MAX);
        floor.fetch_max(
            mutant!(ForgetBeforeDurable, self.durable, self.written).min(oldest),
            Ordering::AcqRel,
        );
    }
}

impl Floor {
    /// Returns the floor of a family. In `changes`, entries before it may be removed; in the other
    /// history families, entries up to and including it.
    pub fn of(&self, family: Family) -> u64 {
        let floor = if family == Family::Changes { &self.0.changes } else { &self.0.past };
        floor.load(Ordering::Acquire)
    }

    /// Records a compaction at `revision`, after which changes from `changes_from` on are needed.
    /// It takes effect once a flush that starts after this call has made it durable.
    pub fn compacted(&self, revision: u64, changes_from: u64) {
        let mut bounds = self.0.bounds.lock();
        bounds.past.written = bounds.past.written.max(revision);
        bounds.changes.written = bounds.changes.written.max(changes_from);
    }

    /// Returns the floor that a family will have once the last compaction is durable. For
    /// `changes`, also considers running readers.
    pub fn awaited(&self, family: Family) -> u64 {
        let bounds = self.0.bounds.lock();
        if family != Family::Changes {
            return bounds.past.written;
        }
        // A long read keeps the files of `changes`.
        let oldest = bounds.changes.read.keys().next().copied().unwrap_or(u64::MAX);
        bounds.changes.written.min(oldest)
    }

    /// Returns whether readers hold changes that the last compaction has made obsolete.
    pub fn is_held(&self) -> bool {
        let awaited = self.awaited(Family::Changes);
        awaited < self.0.bounds.lock().changes.written
    }

    /// Returns whether a compaction waits for a flush to make it durable.
    pub fn is_behind(&self) -> bool {
        let bounds = self.0.bounds.lock();
        [&bounds.past, &bounds.changes].into_iter().any(|limit| limit.written > limit.durable)
    }

    /// Protects the history that reads at `revision` need, until the guard is dropped. The reader
    /// must take its snapshot after this call, and must refuse to read below the compaction
    /// revision that it finds there. No history after that revision was removed.
    pub fn keep(&self, revision: u64) -> HistoryPin {
        self.pin(revision, None)
    }

    /// Protects the changes from `changes_from` on and the stamps from `compacted` on, until the guard
    /// is dropped. The caller must hold another guard meanwhile that shows that they are still there.
    pub fn keep_changes(&self, compacted: u64, changes_from: u64) -> HistoryPin {
        self.pin(compacted, Some(changes_from))
    }

    fn pin(&self, revision: u64, changes_from: Option<u64>) -> HistoryPin {
        let mut bounds = self.0.bounds.lock();
        // Later changes may reference any of the changes from the last written limit on.
        let changes_from = changes_from.unwrap_or(bounds.changes.written);
        bounds.past.begin(revision);
        bounds.changes.begin(changes_from);
        drop(bounds);
        HistoryPin { floor: self.clone(), revision, changes_from }
    }

    /// Runs a flush. If it succeeds, all compactions recorded before it are durable.
    pub fn across_flush<E>(&self, flush: impl FnOnce() -> Result<(), E>) -> Result<(), E> {
        let written = {
            let bounds = self.0.bounds.lock();
            (bounds.past.written, bounds.changes.written)
        };
        flush()?;
        let mut bounds = self.0.bounds.lock();
        bounds.past.durable = bounds.past.durable.max(written.0);
        bounds.changes.durable = bounds.changes.durable.max(written.1);
        self.rise(&bounds);
        Ok(())
    }

    fn rise(&self, bounds: &Bounds) {
        bounds.past.raise(&self.0.past);
        bounds.changes.raise(&self.0.changes);
    }
}

/// Guard that protects the history a reader needs; see [`Floor::keep`].
#[derive(Debug)]
pub struct HistoryPin {
    floor: Floor,
    revision: u64,
    changes_from: u64,
}

impl Drop for HistoryPin {
    fn drop(&mut self) {
        let mut bounds = self.floor.0.bounds.lock();
        bounds.past.end(self.revision);
        bounds.changes.end(self.changes_from);
        self.floor.rise(&bounds);
    }
}

/// Returns whether an entry of the state database may be removed at the floor of its family. Keeps
/// malformed entries, so that a reader reports them.
pub fn is_forgotten(family: Family, key: &[u8], value: &[u8], floor: u64) -> bool {
    match family {
        // The change at the compaction revision itself may still be watched.
        Family::Changes => keys::change_revision(key)
            .is_ok_and(|(revision, _)| revision < mutant!(CompactionDropsEvent, floor, floor + 1)),
        // A row of the key index begins with a zero byte, and so is no tombstone.
        Family::Deleted => Tombstone::decode(value).is_ok_and(|tombstone| {
            tombstone.revision <= mutant!(ForgetWhatIsNeeded, floor, floor + 1)
        }),
        Family::History => keys::history_revision(key)
            .is_some_and(|revision| revision <= mutant!(ForgetWhatIsNeeded, floor, floor + 1)),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flush(floor: &Floor) {
        floor.across_flush(|| Ok::<(), ()>(())).unwrap();
    }

    #[test]
    fn the_floor_rises_only_to_compactions_before_a_successful_flush() {
        let floor = Floor::default();
        floor.compacted(5, 5);
        assert_eq!(floor.of(Family::History), 0);
        floor.across_flush(|| Err(())).unwrap_err();
        assert_eq!(floor.of(Family::History), 0);
        floor
            .across_flush(|| {
                floor.compacted(9, 9);
                Ok::<(), ()>(())
            })
            .unwrap();
        assert_eq!(floor.of(Family::History), 5);
        floor.compacted(3, 3);
        flush(&floor);
        assert_eq!(floor.of(Family::History), 9);
    }

    #[test]
    fn the_oldest_reader_holds_the_floor_back() {
        let floor = Floor::default();
        let readers = [floor.keep(4), floor.keep(6), floor.keep(4)];
        floor.compacted(8, 8);
        flush(&floor);
        assert_eq!(floor.of(Family::History), 4);
        let [first, second, third] = readers;
        drop(first);
        assert_eq!(floor.of(Family::History), 4);
        drop(third);
        assert_eq!(floor.of(Family::History), 6);
        drop(second);
        assert_eq!(floor.of(Family::History), 8);
    }

    #[test]
    fn a_late_reader_does_not_lower_the_floor() {
        let floor = Floor::default();
        floor.compacted(8, 8);
        flush(&floor);
        let late = floor.keep(2);
        assert_eq!(floor.of(Family::History), 8);
        floor.compacted(9, 9);
        flush(&floor);
        assert_eq!(floor.of(Family::History), 8);
        drop(late);
        assert_eq!(floor.of(Family::History), 9);
    }

    #[test]
    fn only_history_up_to_the_floor_is_dropped() {
        let tombstone =
            Tombstone { revision: 7, sub: 1, changes: 3, ..Tombstone::default() }.encode_to_vec();
        let sample = keys::history(b"a\0", 7, u32::MAX);
        for (floor, forgotten) in [(6, false), (7, true), (u64::MAX, true)] {
            assert_eq!(is_forgotten(Family::Deleted, b"a", &tombstone, floor), forgotten);
            assert_eq!(is_forgotten(Family::History, &sample, b"", floor), forgotten);
            assert_eq!(is_forgotten(Family::Changes, &keys::change(6, 9), b"", floor), forgotten);
            assert!(!is_forgotten(Family::Current, b"a", &tombstone, floor));
        }
        assert!(!is_forgotten(Family::Changes, &keys::change(7, 0), b"", 7));
        assert!(!is_forgotten(Family::Changes, b"a", b"", u64::MAX));
        assert!(!is_forgotten(Family::Deleted, b"a", b"\xff", u64::MAX));
        assert!(!is_forgotten(Family::Deleted, b"a", b"\0\0\x08\x02\x10\x02", u64::MAX));
        assert!(!is_forgotten(Family::History, b"a", b"", u64::MAX));
    }
}
