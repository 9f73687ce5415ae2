//! Shards of the record cache: the newest records of keys that were written or read lately.

use std::hash::{BuildHasher as _, RandomState};

use bytes::Bytes;
use parking_lot::Mutex;
use quick_cache::{DefaultHashBuilder, Weighter, unsync::Cache};

use super::metadata_cache::MetadataCache;
use crate::proto::KeyRecord;

/// Number of shards. Each has its own lock, so that threads seldom contend.
const SHARDS: usize = 16;

/// Approximate bytes of a cache entry beside its key and record.
pub(in crate::machine) const ENTRY_BYTES: usize = 128;

/// Maximum bytes of a cached record. Of a larger one only the metadata is cached, in
/// [`MetadataCache`]: it would evict many small ones, and would be copied while other threads wait
/// for the lock of the shard. Its lookup costs little beside the work on its value.
const MAX_RECORD_BYTES: usize = 16 << 10;

/// Cache of encoded records. It also remembers that a key has no record.
#[derive(Debug)]
pub(in crate::machine) struct CacheShards {
    // Locks, because readers share the cache with the state machine. Each is held only for one
    // lookup or one update.
    shards: [Mutex<Shard>; SHARDS],
    hasher: DefaultHashBuilder,
    /// Second hash function for keys in the metadata cache, so that no two keys have both hashes in
    /// common.
    checker: RandomState,
}

/// One shard, by the hashes of the keys. It may only be used for lookups, never iterated: evictions
/// differ between processes.
#[derive(Debug)]
struct Shard {
    known: Cache<u64, Known, EntryBytes, DefaultHashBuilder>,
    /// Also holds keys that were evicted from `known` or are too large for it.
    numbers: MetadataCache,
}

impl Shard {
    /// Returns whether the cache knows nothing about a key.
    fn has_not(&self, hash: u64, key: &[u8]) -> bool {
        self.known.get(&hash).is_none_or(|known| known.of(key).is_none())
    }
}

/// Cache entry of a key, in a single allocation: each further one would mostly be a miss in the
/// processor's caches, which takes longer than the rest of the lookup.
#[derive(Debug)]
struct Known {
    /// The key, followed by its record.
    bytes: Box<[u8]>,
    key_bytes: usize,
    has_record: bool,
}

impl Known {
    fn new(key: &[u8], record: Option<&[u8]>) -> Self {
        let bytes = [key, record.unwrap_or_default()].concat().into();
        Self { bytes, key_bytes: key.len(), has_record: record.is_some() }
    }

    /// Returns the record of a key, `Some(None)` for a key without a record, or `None` if this
    /// entry belongs to another key.
    fn of(&self, key: &[u8]) -> Option<Option<&[u8]>> {
        let (own_key, record) = self.bytes.split_at(self.key_bytes);
        (own_key == key).then_some(self.has_record.then_some(record))
    }

    /// Replaces the record in place, if the key and the length are the same. Returns whether it
    /// did.
    fn replace(&mut self, key: &[u8], record: Option<&[u8]>) -> bool {
        let old = self.of(key);
        if old.map(|old| old.map(<[u8]>::len)) != Some(record.map(<[u8]>::len)) {
            return false;
        }
        self.bytes[self.key_bytes..].copy_from_slice(record.unwrap_or_default());
        true
    }
}

/// Weighs a cache entry by its memory use.
#[derive(Debug, Clone)]
struct EntryBytes;

impl Weighter<u64, Known> for EntryBytes {
    fn weight(&self, _: &u64, known: &Known) -> u64 {
        (known.bytes.len() + ENTRY_BYTES) as u64
    }
}

impl CacheShards {
    /// Creates an empty cache of at most `bytes`: half for records, and half for metadata alone.
    pub fn new(bytes: usize) -> Self {
        let half = bytes / SHARDS / 2;
        Self::with_sizes(half, MetadataCache::slots_within(half))
    }

    #[cfg(test)]
    pub fn with(shard_bytes: usize) -> Self {
        Self::with_sizes(shard_bytes, 1 << 18)
    }

    fn with_sizes(shard_bytes: usize, metadata_slots: usize) -> Self {
        let shard = || Shard {
            known: Cache::with(
                shard_bytes as u64,
                EntryBytes,
                DefaultHashBuilder::default(),
                Default::default(),
            ),
            numbers: MetadataCache::new(metadata_slots),
        };
        let shards = std::array::from_fn(|_| Mutex::new(shard()));
        Self { shards, hasher: DefaultHashBuilder::default(), checker: RandomState::new() }
    }

    /// Returns the keys whose records are not cached, in any order.
    pub fn unknown<'a>(&self, keys: impl Iterator<Item = &'a Bytes>) -> Vec<&'a Bytes> {
        let mut unknown = Vec::new();
        self.look(keys, |shard, places| {
            let places = places.iter().filter(|(hash, key)| shard.has_not(*hash, key));
            unknown.extend(places.map(|(_, key)| *key));
        });
        unknown
    }

    /// Like [`CacheShards::unknown`]. If the metadata of a key is cached, its record comes with an
    /// empty value.
    pub fn unknown_values<'a>(
        &self,
        keys: impl Iterator<Item = &'a Bytes>,
    ) -> Vec<(&'a Bytes, Option<KeyRecord>)> {
        let mut unknown = Vec::new();
        self.look(keys, |shard, places| {
            places.iter().for_each(|(hash, _)| shard.numbers.prepare(*hash));
            for (hash, key) in places.iter().filter(|(hash, key)| shard.has_not(*hash, key)) {
                unknown.push((*key, shard.numbers.get(*hash, self.checker.hash_one(key))));
            }
        });
        unknown
    }

    /// Looks up keys, grouped by shard. Each shard is locked once for all of its keys; then the
    /// processor can overlap the memory accesses of several lookups.
    fn look<'a>(
        &self,
        keys: impl Iterator<Item = &'a Bytes>,
        mut look: impl FnMut(&Shard, &[(u64, &'a Bytes)]),
    ) {
        let mut places: Vec<_> = keys.map(|key| (self.hasher.hash_one(key), key)).collect();
        places.sort_unstable_by_key(|(hash, _)| shard_of(*hash));
        for places in places.chunk_by(|(one, _), (other, _)| shard_of(*one) == shard_of(*other)) {
            look(&self.shards[shard_of(places[0].0)].lock(), places);
        }
    }

    /// Returns whether [`CacheShards::get`] would find the key.
    pub fn knows(&self, key: &[u8]) -> bool {
        let (hash, shard) = self.place(key);
        !shard.lock().has_not(hash, key)
    }

    /// Returns the cached record of a key, `Some(None)` for a key without a record, or `None` if
    /// the cache does not know the key.
    pub fn get(&self, key: &[u8]) -> Option<Option<Bytes>> {
        let (hash, shard) = self.place(key);
        let shard = shard.lock();
        Some(shard.known.get(&hash)?.of(key)?.map(Bytes::copy_from_slice))
    }

    /// Caches the record of a key; `None` for a key without one.
    pub fn remember(&self, key: &[u8], record: Option<&[u8]>) {
        self.remember_if(key, record, || true);
    }

    /// Like [`CacheShards::remember`], if `holds` returns true. It is called under the lock of the
    /// shard, so that nobody else changes the cache entry of this key meanwhile.
    pub fn remember_if(&self, key: &[u8], record: Option<&[u8]>, holds: impl FnOnce() -> bool) {
        let (hash, shard) = self.place(key);
        let mut shard = shard.lock();
        if !holds() {
            return;
        }
        let check = self.checker.hash_one(key);
        match record {
            Some(record) => shard.numbers.remember(hash, check, record),
            None => shard.numbers.forget(hash, check),
        }
        if record.is_some_and(|record| record.len() > MAX_RECORD_BYTES) {
            shard.known.remove(&hash);
        } else if !shard.known.get_mut(&hash).is_some_and(|mut known| known.replace(key, record)) {
            shard.known.insert(hash, Known::new(key, record));
        }
    }

    /// Empties the cache.
    pub fn clear(&self) {
        for shard in &self.shards {
            let mut shard = shard.lock();
            shard.known.clear();
            shard.numbers.clear();
        }
    }

    /// Returns the hash and the shard of a key. Of two keys with the same hash, only the one cached
    /// last is kept.
    fn place(&self, key: &[u8]) -> (u64, &Mutex<Shard>) {
        let hash = self.hasher.hash_one(key);
        (hash, &self.shards[shard_of(hash)])
    }
}

fn shard_of(hash: u64) -> usize {
    (hash % SHARDS as u64) as usize
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use proptest::{collection::vec, prelude::*};
    use prost::Message as _;

    use super::*;

    proptest! {
        #![proptest_config(crate::seeded())]

        /// The cache never returns an outdated record, and stays within its size limit.
        #[test]
        fn the_cache_is_bounded_and_returns_only_the_latest_records(
            entries in vec((0..40_u8, prop::option::of(vec(any::<u8>(), 0..300))), 1..200),
            shard_bytes in 0..4_000_usize,
        ) {
            let records = CacheShards::with(shard_bytes);
            let mut last = HashMap::new();
            for (key, record) in entries {
                let record = record.map(Bytes::from);
                records.remember(&[key], record.as_deref());
                last.insert(key, record);
                for (key, record) in &last {
                    let known = records.get(&[*key]);
                    prop_assert!(known.is_none() || known.as_ref() == Some(record));
                    prop_assert_eq!(records.knows(&[*key]), known.is_some());
                }
                for shard in &records.shards {
                    let shard = shard.lock();
                    let sum = shard.known.iter().map(|(_, it)| it.bytes.len() + ENTRY_BYTES);
                    let bytes = sum.sum::<usize>();
                    prop_assert!(bytes <= shard_bytes);
                    prop_assert_eq!(shard.known.weight(), bytes as u64);
                }
            }
        }
    }

    #[test]
    fn many_keys_are_cached_until_the_cache_is_cleared() {
        let records = CacheShards::new(128 << 20);
        let keys = || (0..100_000_u32).map(u32::to_be_bytes);
        let value = Bytes::from(vec![7; 256]);
        keys().for_each(|key| records.remember(&key, Some(&value[..])));
        assert!(keys().all(|key| records.get(&key) == Some(Some(value.clone()))));
        records.clear();
        assert!(keys().all(|key| records.get(&key).is_none()));
    }

    #[test]
    fn large_records_are_cached_without_their_value() {
        let records = CacheShards::new(128 << 20);
        let record = |mod_revision, bytes| {
            let value = Bytes::from(vec![7; bytes]);
            KeyRecord { create_revision: 3, mod_revision, value, ..KeyRecord::default() }
        };
        let remember = |record: KeyRecord| records.remember(b"a", Some(&record.encode_to_vec()));
        let key = Bytes::from_static(b"a");
        let known = || records.unknown_values([&key].into_iter()).pop();
        for (mod_revision, bytes) in [(4, 10), (5, MAX_RECORD_BYTES), (6, 9), (7, 1 << 20)] {
            remember(record(mod_revision, bytes));
            let numbers =
                (bytes >= MAX_RECORD_BYTES).then(|| (&key, Some(record(mod_revision, 0))));
            assert_eq!(known(), numbers);
        }
        records.remember(b"a", None);
        assert_eq!((known(), records.get(b"a")), (None, Some(None)));
    }

    #[test]
    fn a_record_is_not_cached_if_its_condition_fails() {
        let records = CacheShards::new(128 << 20);
        records.remember(b"a", None);
        records.remember_if(b"a", Some(b"1"), || false);
        assert_eq!(records.get(b"a"), Some(None));
        records.remember_if(b"a", Some(b"1"), || true);
        assert_eq!(records.get(b"a"), Some(Some(Bytes::from_static(b"1"))));
    }
}
