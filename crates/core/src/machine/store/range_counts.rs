//! Numbers of keys in segments of the key space, so that a count need not walk the key index.
//!
//! The segments divide the key space without gaps, and have about a thousand keys each. A count adds
//! up those that lie within its range, and walks only the rest. They are kept in memory: after a
//! start there is one segment with an unknown count, from which the state machine splits off others
//! in the background.
//!
//! Only the state machine changes segments, and only reads outside the log use them. So they need
//! not be the same on all members.
//!
//! # Consistency with snapshots
//!
//! The state machine notes each creation and deletion here before it writes it. So if a reader has a
//! snapshot with some revision, all changes up to that revision are noted. If a segment has noted
//! none after it, its count is the one at that revision. Otherwise the reader walks the segment.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{
        Bound::{self, Excluded, Included, Unbounded},
        ControlFlow,
    },
};

use bytes::Bytes;
use parking_lot::RwLock;

use super::key_index;
use crate::{
    error::Fatal,
    storage::{Family, KeyBounds, KnownCount, Reader, half_open},
};

/// Number of keys that are split off as a new segment. A count walks up to twice as many at each
/// end of its range, and the tombstones between them.
pub(in crate::machine) const SEGMENT_KEYS: u64 = 1_024;

/// Maximum number of rows that a split reads for each key that it wants. The others are tombstones,
/// of which there may be millions in a row.
const MAX_ROWS_PER_KEY: u64 = 4;

/// Creation or deletion of a key.
#[derive(Debug)]
pub(in crate::machine) struct ExistenceChange {
    pub key: Bytes,
    pub revision: u64,
    /// Whether the key exists after the change.
    pub exists: bool,
}

/// Numbers of keys in the segments of one state database. All its readers share them.
#[derive(Debug, Default)]
pub(in crate::machine) struct RangeCounts(RwLock<Segments>);

#[derive(Debug, Default)]
struct Segments {
    /// Segments by their first key; each ends where the next begins. The first begins at the empty
    /// key. There are none before [`RangeCounts::reset`].
    by_start: BTreeMap<Bytes, Segment>,
    /// First keys of the segments that need a split: their count is unknown, or twice
    /// `segment_keys` or more.
    to_split: BTreeSet<Bytes>,
    /// Number of keys that a split takes. Neighbours that have no more together are merged.
    segment_keys: u64,
}

#[derive(Debug, Clone, Copy)]
struct Segment {
    /// Number of keys at revision `changed` and at all later ones, if it is known.
    keys: Option<u64>,
    /// Revision after which no key of the segment was created or deleted.
    changed: u64,
}

impl RangeCounts {
    /// Begins with one segment of unknown count, for a store at this revision.
    pub fn reset(&self, revision: u64, segment_keys: u64) {
        let mut segments = Segments { segment_keys, ..Segments::default() };
        segments.set(Bytes::new(), Segment { keys: None, changed: revision });
        *self.0.write() = segments;
    }

    /// Notes the creations and deletions of a batch. Call this before the batch is written.
    pub fn note(&self, changes: &[ExistenceChange]) {
        if !changes.is_empty() {
            let mut segments = self.0.write();
            changes.iter().for_each(|change| segments.note(change));
        }
    }

    /// Returns whether some segment needs a [split](Self::split).
    pub fn needs_split(&self) -> bool {
        !self.0.read().to_split.is_empty()
    }

    /// Splits the first keys off a segment that is too large or not counted yet, if there is one.
    /// `engine` must have a complete key index and all noted changes, and must not be written
    /// meanwhile.
    pub fn split(&self, engine: &impl Reader) -> Result<(), Fatal> {
        let segments = self.0.read();
        let Some(start) = segments.to_split.first().cloned() else { return Ok(()) };
        let whole = segments.by_start[&start];
        let end = segments.after(&start).map_or(Unbounded, |(end, _)| Excluded(end.clone()));
        let max_keys = segments.segment_keys;
        drop(segments);

        let (keys, cut) = count_first(engine, (Included(start.clone()), end), max_keys)?;
        let mut segments = self.0.write();
        segments.set(start.clone(), Segment { keys: Some(keys), ..whole });
        if let Some(cut) = cut {
            let keys = whole.keys.and_then(|all| all.checked_sub(keys));
            segments.set(cut, Segment { keys, ..whole });
        }
        segments.merge_around(start);
        Ok(())
    }

    /// Adds up the segments that lie within a range and have not changed after `revision`. The
    /// reader's snapshot must have that revision.
    pub fn known(&self, range: KeyBounds, revision: u64) -> KnownCount {
        let (from, to) = half_open(range);
        let mut known = KnownCount::default();
        // First key after the last segment that was added.
        let mut uncounted = from.clone();
        let segments = self.0.read();
        let mut within = segments.by_start.range(from..).peekable();
        while let Some((start, segment)) = within.next() {
            let end = within.peek().map(|(end, _)| *end);
            if to.as_ref().is_some_and(|to| end.is_none_or(|end| end > to)) {
                break;
            }
            let is_valid = segment.changed <= revision || mutant!(CountIgnoresRevision);
            let Some(keys) = segment.keys.filter(|_| is_valid) else { continue };
            known.keys += keys;
            if uncounted < start {
                known.gaps.push((Included(uncounted), Excluded(start.clone())));
            }
            let Some(end) = end else { return known };
            uncounted = end.clone();
        }
        known.gaps.push((Included(uncounted), to.map_or(Unbounded, Excluded)));
        known
    }
}

impl Segments {
    fn note(&mut self, change: &ExistenceChange) {
        let Some((start, segment)) = self.last_up_to(Included(&change.key)) else { return };
        let growth = if change.exists { 1 } else { -1 };
        let keys = segment.keys.and_then(|keys| keys.checked_add_signed(growth));
        let changed = segment.changed.max(change.revision);
        self.set(start.clone(), Segment { keys, changed });
        if !change.exists {
            self.merge_around(start);
        }
    }

    /// Adds or replaces a segment, and keeps `to_split` in step.
    fn set(&mut self, start: Bytes, segment: Segment) {
        if segment.keys.is_none_or(|keys| keys >= 2 * self.segment_keys) {
            self.to_split.insert(start.clone());
        } else {
            self.to_split.remove(&start);
        }
        self.by_start.insert(start, segment);
    }

    /// Merges a segment with its neighbours while they are small. Otherwise a queue, whose keys only
    /// ascend, would leave ever more empty segments behind.
    fn merge_around(&mut self, start: Bytes) {
        if let Some((next, _)) = self.after(&start) {
            self.merge_with_previous(next.clone());
        }
        self.merge_with_previous(start);
    }

    fn merge_with_previous(&mut self, start: Bytes) {
        let segment = self.by_start[&start];
        let Some((previous_start, previous)) = self.last_up_to(Excluded(&start)) else { return };
        let keys = previous.keys.zip(segment.keys).map(|(previous, own)| previous + own);
        if keys.is_some_and(|keys| keys <= self.segment_keys) {
            self.by_start.remove(&start);
            let changed = previous.changed.max(segment.changed);
            self.set(previous_start, Segment { keys, changed });
        }
    }

    /// Returns the last segment that begins within this bound, with its first key.
    fn last_up_to(&self, bound: Bound<&[u8]>) -> Option<(Bytes, Segment)> {
        let (start, segment) = self.by_start.range::<[u8], _>((Unbounded, bound)).next_back()?;
        Some((start.clone(), *segment))
    }

    /// Returns the segment after the one that begins at `start`, with its first key.
    fn after(&self, start: &[u8]) -> Option<(&Bytes, &Segment)> {
        self.by_start.range::<[u8], _>((Excluded(start), Unbounded)).next()
    }
}

/// Counts up to `max_keys` keys at the beginning of a range of the key index. Also returns the key of
/// the first row that it has not counted, if there is one.
fn count_first(
    engine: &impl Reader,
    range: KeyBounds,
    max_keys: u64,
) -> Result<(u64, Option<Bytes>), Fatal> {
    let mut keys = 0;
    let mut rows = 0;
    let mut cut = None;
    engine.visit(Family::Deleted, range, &mut |key, row| {
        if keys == max_keys || rows == max_keys * MAX_ROWS_PER_KEY {
            cut = Some(Bytes::copy_from_slice(key));
            return ControlFlow::Break(());
        }
        rows += 1;
        keys += u64::from(key_index::is_row(row));
        ControlFlow::Continue(())
    })?;
    Ok((keys, cut))
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;
    use crate::{
        proto::KeyRecord,
        storage::{Batch, Engine as _, memory::MemoryEngine},
    };

    /// A key index with its counts, and the keys at each revision.
    struct Store {
        engine: MemoryEngine,
        counts: RangeCounts,
        keys_at: Vec<BTreeSet<Bytes>>,
    }

    impl Store {
        fn new(segment_keys: u64) -> Self {
            let counts = RangeCounts::default();
            counts.reset(0, segment_keys);
            Self { engine: MemoryEngine::new(), counts, keys_at: vec![BTreeSet::new()] }
        }

        fn revision(&self) -> u64 {
            self.keys_at.len() as u64 - 1
        }

        /// Creates a key, or deletes it if it exists.
        fn toggle(&mut self, number: u16) {
            let mut keys = self.keys_at[self.revision() as usize].clone();
            let exists = !keys.remove(&key(number)) && keys.insert(key(number));
            self.keys_at.push(keys);
            let revision = self.revision();
            self.counts.note(&[ExistenceChange { key: key(number), revision, exists }]);
            let index_row = key_index::row_of_metadata(&KeyRecord::default());
            let mut batch = Batch::default();
            batch.put(Family::Deleted, key(number), if exists { index_row } else { "gone".into() });
            self.engine.write(batch, false).unwrap();
        }

        /// Splits segments until none needs it. Returns the number of splits.
        fn split_all(&self) -> usize {
            let split = || self.counts.needs_split().then(|| self.counts.split(&self.engine));
            std::iter::from_fn(split).map(Result::unwrap).count()
        }

        /// Returns the known number of keys in a range, and the number that a reader would walk.
        fn count(&self, range: KeyBounds, revision: u64) -> (u64, u64) {
            let KnownCount { keys, gaps } = self.counts.known(range, revision);
            let all = &self.keys_at[revision as usize];
            (keys, gaps.into_iter().map(|gap| all.range(gap).count() as u64).sum())
        }
    }

    fn key(number: u16) -> Bytes {
        Bytes::copy_from_slice(&number.to_be_bytes())
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn counts_are_exact_at_every_revision(
            segment_keys in 1..5_u64,
            steps in vec((0..40_u16, any::<bool>()), 1..150),
            from in 0..20_u16,
            to in prop::option::of(20..41_u16),
        ) {
            let mut store = Store::new(segment_keys);
            for (number, splits) in steps {
                store.toggle(number);
                if splits {
                    store.counts.split(&store.engine).unwrap();
                }
            }
            let part = (Included(key(from)), to.map_or(Unbounded, |to| Excluded(key(to))));
            for range in [part, (Unbounded, Unbounded)] {
                for (revision, keys) in store.keys_at.iter().enumerate() {
                    let (known, walked) = store.count(range.clone(), revision as u64);
                    prop_assert_eq!(known + walked, keys.range(range.clone()).count() as u64);
                }
            }
        }
    }

    #[test]
    fn a_reader_walks_only_the_ends_of_its_range_and_what_changed_after_its_revision() {
        let mut store = Store::new(10);
        store.split_all();
        (0..500).for_each(|number| store.toggle(2 * number));
        store.split_all();
        let range = (Included(key(106)), Excluded(key(906)));
        assert_eq!(store.count(range.clone(), 500), (390, 10));
        store.toggle(501);
        assert_eq!(store.count(range.clone(), 501), (391, 10));
        assert_eq!(store.count(range, 500), (380, 20));
    }

    #[test]
    fn a_queue_leaves_no_segments_behind() {
        let mut store = Store::new(4);
        for number in 0..1_000 {
            store.toggle(number);
            if let Some(oldest) = number.checked_sub(20) {
                store.toggle(oldest);
            }
            store.split_all();
        }
        assert!((3..=10).contains(&store.counts.0.read().by_start.len()));
    }

    #[test]
    fn a_split_passes_a_bounded_number_of_tombstones() {
        let mut store = Store::new(5);
        (0..400).for_each(|number| store.toggle(number / 2));
        assert_eq!(store.split_all(), 200 / 20);
        assert_eq!(store.counts.0.read().by_start.len(), 1);
    }
}
