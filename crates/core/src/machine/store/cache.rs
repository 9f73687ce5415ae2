//! Write-through cache of the newest records in a state database.
//!
//! Every write needs the previous state of its key, and keys that were written or read are likely
//! to be used again. A lookup in RocksDB costs more than everything else in applying a put except
//! the write itself, and more than everything else in reading a key except the response.

use std::{cmp::Reverse, sync::Arc};

use bytes::Bytes;

use super::{
    cache_shards::CacheShards,
    key_index::{self, IndexedReader},
    large_values::{self, Pointer, ValueResolver},
    seqlock::OptimisticRead,
};
use crate::{
    error::Fatal,
    machine::{lookups::Lookups, writes::Remembers},
    proto::KeyRecord,
    storage::{Batch, BatchOp, Engine, Family, KeyBounds, Pair, Reader, Values},
};

/// Number of keys that one batched lookup reads. It is small because their records may be large.
const KEYS_AT_ONCE: usize = 64;

/// Bytes of prefetched records after which the remaining keys are read only when they are needed.
const MAX_AHEAD_BYTES: usize = 1 << 20;

/// A state database with a cache of the records that the state machine wrote or read lately. The
/// state machine and readers share the cache. The state machine reads through the records that it
/// [prefetched](RecordCache::look_up); readers read [as of](RecordCache::as_of) a point in time.
/// Clones share one cache.
#[derive(Debug, Clone)]
pub(in crate::machine) struct RecordCache<E> {
    engine: IndexedReader<E>,
    records: Arc<CacheShards>,
}

impl<E: Engine> RecordCache<E> {
    /// Creates an empty cache.
    pub fn new(engine: E) -> Self {
        let records = Arc::new(CacheShards::new(engine.record_cache_bytes()));
        Self { engine: IndexedReader::new(engine), records }
    }

    /// Creates an empty cache with at most `shard_bytes` in each shard.
    #[cfg(test)]
    pub fn with(engine: E, shard_bytes: usize) -> Self {
        Self {
            engine: IndexedReader::new(engine),
            records: Arc::new(CacheShards::with(shard_bytes)),
        }
    }

    pub fn engine(&self) -> &E {
        &self.engine.whole.0
    }

    /// Returns a reader of the database that resolves pointers to whole records.
    pub fn whole(&self) -> &ValueResolver<E> {
        &self.engine.whole
    }

    /// Returns a reader of the database that also uses the key index.
    pub fn reader(&self) -> &IndexedReader<E> {
        &self.engine
    }

    /// Returns whether a lookup of a key's record is likely to wait for the disk.
    pub fn look_up_waits(&self, key: &[u8]) -> bool {
        self.engine().look_ups_wait() && !self.records.knows(key)
    }

    /// Writes a batch like [`Engine::write`], and updates the cache. Nobody else may write to the
    /// newest records, and the seqlock of the readers must be inside
    /// [`SeqLock::begin`](super::seqlock::SeqLock::begin) and
    /// [`SeqLock::end`](super::seqlock::SeqLock::end) meanwhile. Records of at least `point_from`
    /// bytes are [stored only in their changes](large_values::point).
    pub fn write(
        &mut self,
        mut batch: Batch,
        point_from: Option<usize>,
        sync: bool,
    ) -> Result<(), Fatal> {
        // The cache may be updated first: it is of no use to anybody if the write fails.
        for op in &batch.ops {
            match op {
                BatchOp::Put(Family::Current, key, record) => {
                    self.records.remember(key, Some(record));
                }
                BatchOp::Delete(Family::Current, key) => self.records.remember(key, None),
                BatchOp::DeleteRange(Family::Current, ..) => self.records.clear(),
                _ => {}
            }
        }
        if let Some(bytes) = point_from {
            large_values::point(&mut batch, bytes);
        }
        self.engine().write(batch, sync)
    }

    /// Prefetches the uncached records that the next apply batch will read, in a store that is
    /// compacted at this revision. If the records are large, it stops early, and the remaining ones
    /// are read when they are needed.
    pub fn look_up(
        &self,
        lookups: Lookups<'_>,
        compacted: u64,
    ) -> Result<Prefetched<'_, E>, Fatal> {
        let mut ahead = Prefetched {
            store: self,
            needs_previous: lookups.needs_previous,
            looked_up: Vec::new(),
            bytes: 0,
            numbers: Vec::new(),
        };
        // 1. Ask the caches. Each key comes with the revision from which on its metadata is enough.
        let mut whole = self.records.unknown(lookups.whole.into_iter());
        whole.sort_unstable();
        let mut unknown = Vec::new();
        let mut compacted_keys = Vec::new();
        for (keys, since) in [(lookups.replaced, compacted), (lookups.metadata, 0)] {
            for (key, metadata) in self.records.unknown_values(keys.into_iter()) {
                match metadata {
                    _ if whole.binary_search(&key).is_ok() => {}
                    Some(record) if record.mod_revision < since => compacted_keys.push(key),
                    Some(record) => ahead.numbers.push((key.clone(), record)),
                    None => unknown.push((key, Reverse(since))),
                }
            }
        }
        // 2. Read the missing metadata. Of a key that is listed twice, the later revision counts.
        unknown.sort_unstable();
        unknown.dedup_by_key(|(key, _)| *key);
        for chunk in unknown.chunks(KEYS_AT_ONCE) {
            compacted_keys.extend(ahead.read_metadata(chunk)?);
        }
        // 3. Read the missing values.
        whole.append(&mut compacted_keys);
        whole.sort_unstable();
        whole.dedup();
        for chunk in whole.chunks(KEYS_AT_ONCE) {
            ahead.read_records(chunk)?;
        }
        ahead.looked_up.sort_unstable_by(|(one, _), (other, _)| one.cmp(other));
        ahead.numbers.sort_unstable_by(|(one, _), (other, _)| one.cmp(other));
        Ok(ahead)
    }

    /// Returns a reader of the database for use inside
    /// [`SeqLock::read`](super::seqlock::SeqLock::read).
    pub fn as_of<'a>(&'a self, reading: &'a OptimisticRead<'a>) -> AsOf<'a, E> {
        AsOf { store: self, reading }
    }
}

/// Reader of the database for the state machine while it builds the next batch.
#[derive(Debug)]
pub(in crate::machine) struct Prefetched<'a, E> {
    store: &'a RecordCache<E>,
    /// Whether the changes of the batch must come with the previous states of their keys.
    needs_previous: bool,
    /// Prefetched records by key, ascending; `None` for a key without a record. They are not in the
    /// cache yet, because the batch is about to replace most of them.
    looked_up: Vec<(Bytes, Option<Bytes>)>,
    /// Bytes of the records in `looked_up`.
    bytes: usize,
    /// Records without their values by key, ascending.
    numbers: Vec<(Bytes, KeyRecord)>,
}

impl<E: Engine> Remembers for Prefetched<'_, E> {
    fn numbers(&self, key: &[u8]) -> Option<KeyRecord> {
        self.metadata(key).filter(|_| !self.needs_previous).cloned()
    }
}

impl<E: Engine> Prefetched<'_, E> {
    /// Prefetches the metadata of ascending keys. Returns those that were last changed before their
    /// revisions.
    fn read_metadata<'k>(
        &mut self,
        wanted: &[(&'k Bytes, Reverse<u64>)],
    ) -> Result<Vec<&'k Bytes>, Fatal> {
        let mut older = Vec::new();
        if self.bytes > MAX_AHEAD_BYTES {
            return Ok(older);
        }
        let keys: Vec<Bytes> = wanted.iter().map(|(key, _)| (*key).clone()).collect();
        let rows = self.store.engine.get_many_stored(&keys)?;
        for (&(key, Reverse(since)), row) in wanted.iter().zip(rows) {
            if !row.as_deref().is_some_and(large_values::is_pointer) {
                self.add_record(key.clone(), row);
                continue;
            }
            match row.as_deref().and_then(Pointer::read) {
                Some(Pointer { numbers, .. }) if numbers.mod_revision >= since => {
                    self.numbers.push((key.clone(), numbers));
                }
                _ => older.push(key),
            }
        }
        Ok(older)
    }

    /// Prefetches the records of ascending keys.
    fn read_records(&mut self, keys: &[&Bytes]) -> Result<(), Fatal> {
        if self.bytes <= MAX_AHEAD_BYTES {
            let keys: Vec<Bytes> = keys.iter().copied().cloned().collect();
            let records = self.store.engine.get_many(Family::Current, &keys)?;
            for (key, record) in keys.into_iter().zip(records) {
                self.add_record(key, record);
            }
        }
        Ok(())
    }

    fn add_record(&mut self, key: Bytes, record: Option<Bytes>) {
        self.bytes += record.as_ref().map_or(0, Bytes::len);
        self.looked_up.push((key, record));
    }

    /// Returns the record of a key, `Some(None)` for a key without one, or `None` if it is neither
    /// prefetched nor cached.
    fn record(&self, key: &[u8]) -> Option<Option<Bytes>> {
        match self.looked_up.binary_search_by(|(known, _)| known[..].cmp(key)) {
            Ok(place) => Some(self.looked_up[place].1.clone()),
            Err(_) => self.store.records.get(key),
        }
    }

    fn metadata(&self, key: &[u8]) -> Option<&KeyRecord> {
        let place = self.numbers.binary_search_by(|(known, _)| known[..].cmp(key)).ok()?;
        Some(&self.numbers[place].1)
    }
}

impl<E> Prefetched<'_, E> {
    /// Adds the prefetched records that the batch does not write to the cache: many transactions
    /// may compare the same key. Call this before the batch is written.
    pub fn remember_unwritten(self, batch: &Batch) {
        let mut written = batch.ops.iter().filter_map(|op| match op {
            BatchOp::Put(Family::Current, key, _) | BatchOp::Delete(Family::Current, key) => {
                Some(key)
            }
            _ => None,
        });
        // Both lists are ascending. If they were not, the write of the batch would still correct
        // the cache.
        let mut next = written.next();
        for (key, record) in self.looked_up {
            while next.is_some_and(|next| *next < key) {
                next = written.next();
            }
            if next != Some(&key) {
                self.store.records.remember(&key, record.as_deref());
            }
        }
    }
}

/// Leaves out [`Reader::known_count`]: what the log decides must not depend on a member's range
/// counts.
impl<E: Engine> Reader for Prefetched<'_, E> {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, Fatal> {
        let known = if family == Family::Current { self.record(key) } else { None };
        known.map_or_else(|| self.store.engine.get(family, key), Ok)
    }

    fn get_stored(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, Fatal> {
        let known = match family {
            Family::Current => match self.metadata(key) {
                Some(metadata) => Some(Some(key_index::row_of_metadata(metadata))),
                None => self.record(key),
            },
            _ => None,
        };
        known.map_or_else(|| self.store.engine.get_stored(family, key), Ok)
    }

    fn scan(
        &self,
        family: Family,
        range: KeyBounds,
    ) -> Box<dyn Iterator<Item = Result<Pair, Fatal>> + Send + '_> {
        self.store.engine.scan(family, range)
    }

    fn scan_stored(
        &self,
        family: Family,
        range: KeyBounds,
        values: Values,
    ) -> Box<dyn Iterator<Item = Result<Pair, Fatal>> + Send + '_> {
        self.store.engine.scan_stored(family, range, values)
    }

    fn resolve(&self, family: Family, key: &[u8], row: Bytes) -> Result<Bytes, Fatal> {
        self.store.engine.resolve(family, key, row)
    }

    fn count(&self, family: Family, range: KeyBounds) -> Result<u64, Fatal> {
        self.store.engine.count(family, range)
    }

    fn has_key_index(&self) -> bool {
        self.store.engine.has_key_index()
    }
}

/// Reader of the database as of an optimistic read. Its results are invalid if a batch has begun
/// meanwhile.
pub(in crate::machine) struct AsOf<'a, E> {
    store: &'a RecordCache<E>,
    reading: &'a OptimisticRead<'a>,
}

impl<E: Engine> Reader for AsOf<'_, E> {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, Fatal> {
        let RecordCache { engine, records } = self.store;
        if family != Family::Current {
            return engine.get(family, key);
        }
        if let Some(record) = records.get(key) {
            return Ok(record);
        }
        let record = engine.get(family, key)?;
        // The seqlock is checked under the lock of the shard. If a batch begins after the check,
        // this record is outdated, but the batch then replaces it in the cache.
        records.remember_if(key, record.as_deref(), || self.reading.holds());
        Ok(record)
    }

    fn get_stored(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, Fatal> {
        let RecordCache { engine, records } = self.store;
        match records.get(key).filter(|_| family == Family::Current) {
            Some(record) => Ok(record),
            None => engine.get_stored(family, key),
        }
    }

    fn resolve(&self, family: Family, key: &[u8], row: Bytes) -> Result<Bytes, Fatal> {
        self.store.engine.resolve(family, key, row)
    }

    fn scan(
        &self,
        family: Family,
        range: KeyBounds,
    ) -> Box<dyn Iterator<Item = Result<Pair, Fatal>> + Send + '_> {
        self.store.engine.scan(family, range)
    }

    fn count(&self, family: Family, range: KeyBounds) -> Result<u64, Fatal> {
        self.store.engine.count(family, range)
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, thread};

    use proptest::{collection::vec, prelude::*};

    use super::*;
    use crate::{
        machine::store::{cache_shards::ENTRY_BYTES, seqlock::SeqLock},
        storage::memory::MemoryEngine,
    };

    fn any_key() -> impl Strategy<Value = Bytes> {
        vec(0..8_u8, 1..2).prop_map(Bytes::from)
    }

    fn whole(keys: &[Bytes]) -> Lookups<'_> {
        Lookups { whole: keys.iter().collect(), ..Lookups::default() }
    }

    fn any_op() -> impl Strategy<Value = BatchOp> {
        let family = || prop::sample::select(vec![Family::Current, Family::Deleted]);
        // No record begins with a zero byte, which marks a pointer.
        let record = vec(1..=u8::MAX, 0..100);
        prop_oneof![
            8 => (family(), any_key(), record)
                .prop_map(|(family, key, record)| BatchOp::Put(family, key, record.into())),
            4 => (family(), any_key()).prop_map(|(family, key)| BatchOp::Delete(family, key)),
            1 => (family(), any_key(), any_key())
                .prop_map(|(family, from, to)| BatchOp::DeleteRange(family, from, to)),
        ]
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        /// With any cache size, the state machine and other readers read the same as from the
        /// database.
        #[test]
        fn the_cache_returns_what_the_database_holds(
            before in vec(any_op(), 0..8),
            batches in vec(vec(any_op(), 1..6), 1..24),
            shard_bytes in 0..4_000_usize,
        ) {
            let engine = MemoryEngine::new();
            engine.write(Batch { ops: before }, false).unwrap();
            let (mut recent, epoch) = (RecordCache::with(engine, shard_bytes), SeqLock::new(0, 0));
            for (revision, ops) in (1..).zip(batches) {
                epoch.begin();
                recent.write(Batch { ops }, None, false).unwrap();
                epoch.end(revision, 0);
                for family in [Family::Current, Family::Deleted] {
                    for key in 0..8_u8 {
                        let stored = recent.engine.get(family, &[key]).unwrap();
                        let read = epoch.read(|it| recent.as_of(it).get(family, &[key]).unwrap());
                        prop_assert_eq!(read.as_ref(), Some(&stored));
                        let ahead = recent.look_up(whole(&[]), 0).unwrap();
                        prop_assert_eq!(ahead.get(family, &[key]).unwrap(), stored);
                    }
                }
            }
        }
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        /// With any prefetched keys, all reads return what was written last.
        #[test]
        fn prefetched_keys_match_the_database(
            before in vec(any_op(), 0..8),
            batches in vec((vec(any_key(), 0..8), vec(any_op(), 1..6)), 1..12),
            shard_bytes in 0..4_000_usize,
        ) {
            let engine = MemoryEngine::new();
            engine.write(Batch { ops: before }, false).unwrap();
            let mut recent = RecordCache::with(engine, shard_bytes);
            for (keys, ops) in batches {
                let ahead = recent.look_up(whole(&keys), 0).unwrap();
                for key in 0..8_u8 {
                    let read = ahead.get(Family::Current, &[key]).unwrap();
                    prop_assert_eq!(read, recent.engine.get(Family::Current, &[key]).unwrap());
                }
                let batch = Batch { ops };
                ahead.remember_unwritten(&batch);
                recent.write(batch, None, false).unwrap();
            }
        }
    }

    #[test]
    fn prefetched_keys_are_cached_unless_the_batch_writes_them() {
        let mut recent = RecordCache::with(MemoryEngine::new(), 1_000);
        let keys = ["a", "b", "c", "d"].map(Bytes::from);
        let ahead = recent.look_up(whole(&keys), 0).unwrap();
        let mut batch = Batch::default();
        batch.put(Family::Current, "b", "1");
        batch.delete(Family::Current, "d");
        ahead.remember_unwritten(&batch);
        let known = || keys.iter().map(|key| recent.records.get(key)).collect::<Vec<_>>();
        assert_eq!(known(), [Some(None), None, Some(None), None]);
        recent.write(batch, None, false).unwrap();
        assert_eq!(recent.records.get(b"b"), Some(Some("1".into())));
    }

    #[test]
    fn prefetched_keys_are_not_read_again() {
        let engine = MemoryEngine::new();
        let mut batch = Batch::default();
        batch.put(Family::Current, "a", "1");
        engine.write(batch, false).unwrap();
        let recent = RecordCache::with(engine.clone(), 1_000);
        let ahead = recent.look_up(whole(&["b".into(), "a".into(), "b".into()]), 0).unwrap();
        let mut behind = Batch::default();
        behind.put(Family::Current, "a", "2");
        behind.put(Family::Current, "b", "2");
        engine.write(behind, false).unwrap();
        assert_eq!(ahead.get(Family::Current, b"a").unwrap(), Some("1".into()));
        assert_eq!(ahead.get(Family::Current, b"b").unwrap(), None);
    }

    #[test]
    fn cached_keys_are_not_prefetched() {
        let engine = MemoryEngine::new();
        let mut recent = RecordCache::with(engine.clone(), 1_000);
        let mut batch = Batch::default();
        batch.put(Family::Current, "a", "1");
        recent.write(batch, None, false).unwrap();
        let mut behind = Batch::default();
        behind.put(Family::Current, "a", "2");
        behind.put(Family::Current, "b", "2");
        engine.write(behind, false).unwrap();
        let ahead = recent.look_up(whole(&["b".into(), "a".into()]), 0).unwrap();
        assert_eq!(ahead.get(Family::Current, b"a").unwrap(), Some("1".into()));
        assert_eq!(ahead.get(Family::Current, b"b").unwrap(), Some("2".into()));
    }

    #[test]
    fn a_read_fills_the_cache_unless_a_batch_has_begun() {
        let (engine, epoch) = (MemoryEngine::new(), SeqLock::new(1, 0));
        let mut before = Batch::default();
        before.put(Family::Current, "a", "1");
        engine.write(before, false).unwrap();
        let recent = RecordCache::with(engine, 1_000);
        let read = |reading: &OptimisticRead<'_>| {
            recent.as_of(reading).get(Family::Current, b"a").unwrap()
        };
        let late = epoch.read(|reading| {
            epoch.begin();
            epoch.end(2, 0);
            read(reading)
        });
        assert_eq!((late, recent.records.get(b"a")), (None, None));
        assert_eq!(epoch.read(read), Some(Some("1".into())));
        assert_eq!(recent.records.get(b"a"), Some(Some("1".into())));
    }

    /// The cache is so small that readers mostly read the database and fill the cache while the
    /// writer goes on.
    #[test]
    fn neither_readers_nor_the_writer_see_stale_records() {
        const KEYS: [&[u8]; 4] = [b"a", b"b", b"c", b"d"];
        let record_of = |revision: u64| format!("{revision:08}").into_bytes();
        let (engine, epoch) = (MemoryEngine::new(), SeqLock::new(0, 0));
        let recent = RecordCache::with(engine, ENTRY_BYTES + 10);
        let write = |recent: &mut RecordCache<_>, revision: u64| {
            let mut batch = Batch::default();
            for key in KEYS {
                batch.put(Family::Current, key, record_of(revision));
            }
            epoch.begin();
            recent.write(batch, None, false).unwrap();
            epoch.end(revision, 0);
        };
        write(&mut recent.clone(), 1);
        let writing = Arc::new(());
        let writer = Arc::downgrade(&writing);
        let read = || {
            let mut held = 0;
            while writer.strong_count() > 0 || held == 0 {
                for key in KEYS {
                    let read = epoch.read(|reading| {
                        let record = recent.as_of(reading).get(Family::Current, key).unwrap();
                        (record.unwrap(), reading.revision)
                    });
                    if let Some((record, revision)) = read {
                        assert_eq!(record, record_of(revision));
                        held += 1;
                    }
                }
            }
        };
        thread::scope(|threads| {
            let readers = [threads.spawn(read), threads.spawn(read)];
            // The guard ends the readers even if this thread panics.
            let ends = writing;
            let mut own = recent.clone();
            for revision in 2..5_000_u64 {
                for key in KEYS {
                    let ahead = own.look_up(whole(&[]), 0).unwrap();
                    let before = ahead.get(Family::Current, key).unwrap();
                    assert_eq!(before.unwrap(), record_of(revision - 1));
                }
                write(&mut own, revision);
                thread::yield_now();
            }
            drop(ends);
            readers.into_iter().for_each(|reader| reader.join().expect("no panic"));
        });
    }
}
