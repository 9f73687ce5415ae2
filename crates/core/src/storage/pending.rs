//! Overlay of a batch over a database: reads see the batch as if it were already written.

use std::{cmp::Ordering, collections::BTreeMap, iter, iter::Peekable, ops::Bound};

use bytes::Bytes;

use super::{
    Batch, BatchOp, Family, KeyBounds, KnownCount, Pair, Reader, Show, Values, half_open, show_all,
};
use crate::error::Fatal;

/// Uncommitted batch over a reader. Reads return what the reader will return once the batch is
/// written.
///
/// A `Pending` is a [`Reader`] too, so it can have another one on top, whose batch is then
/// [absorbed](Pending::absorb) or discarded. The reader below must not change meanwhile.
#[derive(Debug)]
pub struct Pending<'a, R> {
    base: &'a R,
    overlays: BTreeMap<Family, Overlay>,
}

/// Changes of the batch to one family.
#[derive(Debug, Default)]
struct Overlay {
    /// Value of each written key, `None` for a deleted one.
    written: BTreeMap<Bytes, Option<Bytes>>,
    /// Deleted ranges `[from, to)`. They hide the keys below, but not those in `written`.
    cleared: Vec<(Bytes, Bytes)>,
    /// Like `cleared`, optionally without an end, but only for reads: the batch does not delete
    /// these ranges.
    hidden: Vec<(Bytes, Option<Bytes>)>,
}

impl Overlay {
    /// Returns whether the batch hides the value of a key in the reader below.
    fn hides(&self, key: &[u8]) -> bool {
        let is_before = |to: &Option<Bytes>| to.as_ref().is_none_or(|to| *key < to[..]);
        self.cleared.iter().any(|(from, to)| from[..] <= *key && *key < to[..])
            || self.hidden.iter().any(|(from, to)| from[..] <= *key && is_before(to))
    }

    fn clear(&mut self, from: Bytes, to: Bytes) {
        if from >= to {
            return;
        }
        let doomed: Vec<Bytes> =
            self.written.range::<Bytes, _>(&from..&to).map(|(key, _)| key.clone()).collect();
        for key in &doomed {
            self.written.remove(key);
        }
        self.cleared.retain(|(start, end)| *start < from || to < *end);
        self.cleared.push((from, to));
    }
}

impl<'a, R> Pending<'a, R> {
    /// Creates an empty batch over a reader.
    pub fn new(base: &'a R) -> Self {
        Self { base, overlays: BTreeMap::new() }
    }

    /// Returns the reader below.
    pub const fn base(&self) -> &'a R {
        self.base
    }

    /// Sets a key.
    pub fn put(&mut self, family: Family, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.overlay(family).written.insert(key.into(), Some(value.into()));
    }

    /// Removes a key, present or not.
    pub fn delete(&mut self, family: Family, key: impl Into<Bytes>) {
        self.overlay(family).written.insert(key.into(), None);
    }

    /// Removes every key in `[from, to)`.
    pub fn delete_range(&mut self, family: Family, from: impl Into<Bytes>, to: impl Into<Bytes>) {
        self.overlay(family).clear(from.into(), to.into());
    }

    /// Hides from reads every key of the reader below in `[from, to)`, or from `from` on. Another
    /// batch deletes them.
    pub fn hide_range(&mut self, family: Family, from: Bytes, to: Option<Bytes>) {
        self.overlay(family).hidden.push((from, to));
    }

    /// Returns whether the batch writes, deletes or hides a key.
    pub fn decides(&self, family: Family, key: &[u8]) -> bool {
        let overlay = self.overlays.get(&family);
        overlay.is_some_and(|it| it.written.contains_key(key) || it.hides(key))
    }

    /// Adds another batch to this one.
    pub fn absorb(&mut self, batch: Batch) {
        for op in batch.ops {
            match op {
                BatchOp::Put(family, key, value) => self.put(family, key, value),
                BatchOp::Delete(family, key) => self.delete(family, key),
                BatchOp::DeleteRange(family, from, to) => self.delete_range(family, from, to),
            }
        }
    }

    /// Returns the batch to write. It has each key once and in ascending order, which a database
    /// writes faster.
    pub fn into_batch(self) -> Batch {
        let mut batch = Batch::default();
        for (family, Overlay { written, cleared, .. }) in self.overlays {
            for (from, to) in cleared {
                batch.delete_range(family, from, to);
            }
            for (key, value) in written {
                match value {
                    Some(value) => batch.put(family, key, value),
                    None => batch.delete(family, key),
                }
            }
        }
        batch
    }

    fn overlay(&mut self, family: Family) -> &mut Overlay {
        self.overlays.entry(family).or_default()
    }
}

impl<R: Reader> Reader for Pending<'_, R> {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, Fatal> {
        if let Some(overlay) = self.overlays.get(&family) {
            if let Some(value) = overlay.written.get(key) {
                return Ok(value.clone());
            }
            if overlay.hides(key) {
                return Ok(None);
            }
        }
        self.base.get(family, key)
    }

    fn scan(
        &self,
        family: Family,
        range: KeyBounds,
    ) -> Box<dyn Iterator<Item = Result<Pair, Fatal>> + Send + '_> {
        self.over(family, range.clone(), self.base.scan(family, range))
    }

    fn get_stored(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, Fatal> {
        if self.decides(family, key) {
            self.get(family, key)
        } else {
            self.base.get_stored(family, key)
        }
    }

    fn scan_stored(
        &self,
        family: Family,
        range: KeyBounds,
        values: Values,
    ) -> Box<dyn Iterator<Item = Result<Pair, Fatal>> + Send + '_> {
        self.over(family, range.clone(), self.base.scan_stored(family, range, values))
    }

    fn visit_stored(
        &self,
        family: Family,
        range: KeyBounds,
        values: Values,
        show: Show<'_>,
    ) -> Result<(), Fatal> {
        show_all(self.scan_stored(family, range, values), show)
    }

    /// Values in the batch are never references, so the reader below can resolve every row.
    fn resolve(&self, family: Family, key: &[u8], row: Bytes) -> Result<Bytes, Fatal> {
        self.base.resolve(family, key, row)
    }

    fn count(&self, family: Family, range: KeyBounds) -> Result<u64, Fatal> {
        if self.overlays.contains_key(&family) {
            self.scan_stored(family, range, Values::Left)
                .try_fold(0, |count, pair| pair.map(|_| count + 1))
        } else {
            self.base.count(family, range)
        }
    }

    fn known_count(&self, range: KeyBounds, revision: u64) -> KnownCount {
        if self.overlays.contains_key(&Family::Current) {
            KnownCount::nothing_of(range)
        } else {
            self.base.known_count(range, revision)
        }
    }

    /// The batch has no index rows for the keys that it writes.
    fn has_key_index(&self) -> bool {
        self.base.has_key_index() && !self.overlays.contains_key(&Family::Current)
    }
}

type Pairs<'a> = Box<dyn Iterator<Item = Result<Pair, Fatal>> + Send + 'a>;

impl<R> Pending<'_, R> {
    /// Merges the batch with the pairs `below` of a range.
    fn over<'a>(&'a self, family: Family, range: KeyBounds, below: Pairs<'a>) -> Pairs<'a> {
        let Some(overlay) = self.overlays.get(&family) else { return below };
        let (from, to) = half_open(range);
        if to.as_ref().is_some_and(|to| *to <= from) {
            return Box::new(iter::empty());
        }
        let upper = to.map_or(Bound::Unbounded, Bound::Excluded);
        let written = overlay.written.range((Bound::Included(from), upper));
        let below = below.filter(|pair| match pair {
            Ok((key, _)) => !overlay.hides(key),
            Err(_) => true,
        });
        let written = written.map(|(key, value)| (key, value.clone()));
        Box::new(Merged { below: below.peekable(), written: written.peekable() })
    }
}

/// Iterator that merges two sorted sources. A written key hides the same key below.
struct Merged<B: Iterator, W: Iterator> {
    below: Peekable<B>,
    written: Peekable<W>,
}

impl<'a, B, W> Iterator for Merged<B, W>
where
    B: Iterator<Item = Result<Pair, Fatal>>,
    W: Iterator<Item = (&'a Bytes, Option<Bytes>)>,
{
    type Item = Result<Pair, Fatal>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let order = match (self.below.peek(), self.written.peek()) {
                (Some(Err(_)), _) | (_, None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (Some(Ok((below, _))), Some((written, _))) => below.cmp(written),
            };
            match order {
                Ordering::Less => return self.below.next(),
                Ordering::Equal => drop(self.below.next()),
                Ordering::Greater => {}
            }
            if let Some((key, Some(value))) = self.written.next() {
                return Some(Ok((key.clone(), value)));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;
    use crate::storage::{Engine, memory::MemoryEngine};

    const FAMILIES: [Family; 2] = [Family::Current, Family::Changes];

    fn any_key() -> impl Strategy<Value = Bytes> {
        vec(0..3_u8, 0..3).prop_map(Bytes::from)
    }

    fn any_batch() -> impl Strategy<Value = Batch> {
        let family = || prop::sample::select(FAMILIES.to_vec());
        let op = prop_oneof![
            4 => (family(), any_key(), any_key()).prop_map(|(f, k, v)| BatchOp::Put(f, k, v)),
            2 => (family(), any_key()).prop_map(|(f, k)| BatchOp::Delete(f, k)),
            1 => (family(), any_key(), any_key()).prop_map(|(f, a, b)| BatchOp::DeleteRange(f, a, b)),
        ];
        vec(op, 0..12).prop_map(|ops| Batch { ops })
    }

    fn any_range() -> impl Strategy<Value = KeyBounds> {
        let bound = || {
            prop_oneof![
                Just(Bound::Unbounded),
                any_key().prop_map(Bound::Included),
                any_key().prop_map(Bound::Excluded),
            ]
        };
        (bound(), bound())
    }

    /// Returns the family and key of an operation on a single key.
    fn written_key(op: &BatchOp) -> Option<(Family, &Bytes)> {
        match op {
            BatchOp::Put(family, key, _) | BatchOp::Delete(family, key) => Some((*family, key)),
            BatchOp::DeleteRange(..) => None,
        }
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        /// Reads through any levels of overlays equal reads after writing the same batches.
        #[test]
        fn pending_writes_read_as_if_they_were_written(
            below in any_batch(),
            first in any_batch(),
            second in any_batch(),
            thrown_away in any_batch(),
            ranges in vec(any_range(), 1..8),
            keys in vec(any_key(), 1..8),
        ) {
            let engine = MemoryEngine::new();
            engine.write(below.clone(), false).unwrap();
            let written = MemoryEngine::new();
            for batch in [&below, &first, &second] {
                written.write(batch.clone(), false).unwrap();
            }

            let mut outer = Pending::new(&engine);
            outer.absorb(first.clone());
            let mut discarded = Pending::new(&outer);
            discarded.absorb(thrown_away);
            drop(discarded);
            let mut inner = Pending::new(&outer);
            inner.absorb(second.clone());
            for family in FAMILIES {
                for range in &ranges {
                    let expected: Vec<_> =
                        written.scan(family, range.clone()).map(Result::unwrap).collect();
                    let found: Vec<_> =
                        inner.scan(family, range.clone()).map(Result::unwrap).collect();
                    prop_assert_eq!(&found, &expected);
                    let count = inner.count(family, range.clone()).unwrap();
                    prop_assert_eq!(count, expected.len() as u64);
                }
                for key in &keys {
                    let expected = written.get(family, key).unwrap();
                    prop_assert_eq!(inner.get(family, key).unwrap(), expected);
                }
            }

            let batch = inner.into_batch();
            outer.absorb(batch);
            let batch = outer.into_batch();
            let mut keys: Vec<_> = batch.ops.iter().filter_map(written_key).collect();
            prop_assert!(keys.is_sorted());
            keys.dedup();
            prop_assert_eq!(keys.len(), batch.ops.iter().filter_map(written_key).count());
            engine.write(batch, false).unwrap();
            for family in FAMILIES {
                let all = (Bound::Unbounded, Bound::Unbounded);
                let expected: Vec<_> = written.scan(family, all.clone()).map(Result::unwrap).collect();
                let found: Vec<_> = engine.scan(family, all).map(Result::unwrap).collect();
                prop_assert_eq!(found, expected);
            }
        }
    }
}
