//! Memory budget: one block cache for all databases, which grows with the data.
//!
//! RocksDB evicts a block only when the cache is full, even if a compaction has deleted its file
//! long ago. So any cache fills up in time, however small the database is. Here the cache has room
//! for the write buffers and for one copy of the newest records, up to the budget.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use parking_lot::Mutex;
use rocksdb::{Cache, WriteBufferManager, properties};

use super::{Kind, RocksEngine, byte_interval::ByteInterval, options::MIB};
use crate::storage::{Family, Values, keys};

/// Default bytes of memory for all databases of a process.
const DEFAULT_BYTES: usize = 256 * MIB;

/// Minimum bytes for blocks. A small database needs them for indexes, filters and recent history.
const LEAST_BLOCK_BYTES: usize = 32 * MIB;

/// Assumed bytes of a block in the cache for each byte of it in a compressed file.
const COMPRESSION_RATIO: u64 = 4;

/// Bytes written or scanned between two estimates of the size of the data.
const ESTIMATE_AFTER_BYTES: u64 = 8 << 20;

/// Bytes that a scanned record counts as.
pub(super) const SCANNED_RECORD_BYTES: u64 = 128;

/// Memory and disk budget of the databases of one process. They share one block cache, to which
/// their write buffers are charged. Cheap to clone.
#[derive(Clone)]
pub struct Budget {
    pub(super) cache: Cache,
    pub(super) write_buffers: WriteBufferManager,
    capacity: Arc<Mutex<Capacity>>,
    /// Disk quota of the state in bytes; 0 for none.
    pub(super) quota: u64,
}

/// The parts of the cache's capacity, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Capacity {
    blocks: usize,
    write_buffers: usize,
    most: usize,
}

impl Capacity {
    fn bytes(self) -> usize {
        self.blocks.saturating_add(self.write_buffers).min(self.most)
    }

    /// Follows the bytes that write buffers use. RocksDB keeps its charge for them until their use
    /// falls below three quarters of it (`UpdateCacheReservation` in cache_reservation_manager.cc).
    fn follow_write_buffers(&mut self, used: usize) {
        if !(self.write_buffers / 4 * 3..=self.write_buffers).contains(&used) {
            self.write_buffers = used.next_multiple_of(MIB);
        }
    }
}

impl fmt::Debug for Budget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Budget").finish_non_exhaustive()
    }
}

impl Budget {
    /// Creates a budget of at most `bytes` of memory. Write buffers take at most about three
    /// quarters of it. Blocks in use by readers may exceed the budget for a while.
    pub fn new(bytes: usize) -> Self {
        // The cache's hash table never grows beyond the size for its first capacity
        // (`CalcMaxUsableLength` in RocksDB's clock_cache.cc).
        let mut cache = Cache::new_hyper_clock_cache(bytes, 0);
        let capacity = Capacity { blocks: LEAST_BLOCK_BYTES, write_buffers: 0, most: bytes };
        cache.set_capacity(capacity.bytes());
        let write_buffers = WriteBufferManager::new_write_buffer_manager_with_cache(
            bytes / 4 * 3,
            false,
            cache.clone(),
        );
        Self { cache, write_buffers, capacity: Arc::new(Mutex::new(capacity)), quota: 0 }
    }

    /// Returns the same budget with a disk quota for the state, 0 for none. With a quota, outdated
    /// data takes only a small part of it.
    pub fn with_quota(self, quota: u64) -> Self {
        Self { quota, ..self }
    }

    /// Makes room for the write buffers as they are now, so that they evict no blocks.
    pub(super) fn fit_write_buffers(&self) {
        self.resize(|capacity| capacity.follow_write_buffers(self.write_buffers.get_usage()));
    }

    /// Makes room for this many bytes of blocks.
    fn fit_blocks(&self, bytes: u64) {
        let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
        self.resize(|capacity| capacity.blocks = bytes.max(LEAST_BLOCK_BYTES));
    }

    /// Changes the capacity. RocksDB only stores the number, and later insertions evict any excess
    /// (`ClockCacheShard::SetCapacity`).
    fn resize(&self, change: impl FnOnce(&mut Capacity)) {
        let mut capacity = self.capacity.lock();
        let before = capacity.bytes();
        change(&mut capacity);
        if capacity.bytes() != before {
            self.cache.clone().set_capacity(capacity.bytes());
        }
    }
}

impl Default for Budget {
    fn default() -> Self {
        Self::new(DEFAULT_BYTES)
    }
}

/// State of the estimate of how much of one database is worth caching.
#[derive(Debug, Default)]
pub(super) struct WorkingSet {
    /// Bytes written or scanned since the last estimate.
    accessed: ByteInterval<ESTIMATE_AFTER_BYTES>,
    /// Whether large values were found in the history. Never reset, because each further search
    /// would have to skip the deleted entries of their index.
    has_large_values: AtomicBool,
}

impl RocksEngine {
    /// Counts bytes written or scanned, and resizes the cache whenever enough have accumulated.
    /// Scans count because the estimate gets better with a compaction, which may end after the last
    /// write.
    pub(super) fn note_accessed(&self, bytes: u64) {
        if self.0.working_set.accessed.advance(bytes) {
            self.fit_cache();
        }
    }

    /// Resizes the cache for the newest records. Does nothing for a raft database, which is seldom
    /// read.
    pub(super) fn fit_cache(&self) {
        if self.0.kind == Kind::Raft {
            return;
        }
        let mut bytes = self.property(Family::Current, properties::ESTIMATE_LIVE_DATA_SIZE);
        if self.has_large_values() {
            let history = self.property(Family::Changes, properties::LIVE_SST_FILES_SIZE);
            bytes = bytes.saturating_add(history.saturating_mul(COMPRESSION_RATIO));
        }
        self.0.budget.fit_blocks(bytes);
    }

    /// Returns whether some of the newest records are, or were, stored only in their changes.
    fn has_large_values(&self) -> bool {
        let found = &self.0.working_set.has_large_values;
        if !found.load(Ordering::Relaxed) {
            let index = self.rows(Family::Meta, keys::pointed_in(0..u64::MAX), None, Values::Left);
            found.fetch_or(index.is_some_and(|index| index.is_at_row()), Ordering::Relaxed);
        }
        found.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Bound;

    use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
    use tempfile::TempDir;

    use super::*;
    use crate::storage::{Batch, Engine as _, Reader as _};

    /// Writes this many MiB of incompressible rows, always with the same keys, and flushes them.
    fn fill(engine: &RocksEngine, family: Family, mebibytes: u32) {
        let (mut random, mut value) = (StdRng::seed_from_u64(1), [0; 1 << 10]);
        for part in 0..mebibytes {
            let mut batch = Batch::default();
            for row in 0..1 << 10 {
                random.fill_bytes(&mut value);
                batch.put(family, keys::change(part.into(), row).to_vec(), value.to_vec());
            }
            engine.write(batch, false).unwrap();
        }
        engine.flush().unwrap();
    }

    /// Scans a family, and returns the MiB in the cache afterwards.
    fn cached_after_scan(engine: &RocksEngine, family: Family) -> usize {
        engine.freeze().count(family, (Bound::Unbounded, Bound::Unbounded)).unwrap();
        engine.0.budget.cache.get_usage() / MIB
    }

    #[test]
    fn blocks_of_outdated_records_do_not_fill_the_budget() {
        let dir = TempDir::new().unwrap();
        let engine = RocksEngine::open(dir.path(), Kind::State, &Budget::default()).unwrap();
        for round in 0..12 {
            fill(&engine, Family::Current, 8);
            let cached = cached_after_scan(&engine, Family::Current);
            assert!(cached < 64, "{cached} MiB after round {round}");
        }
    }

    #[test]
    fn the_cache_grows_with_the_records_up_to_the_budget() {
        let dir = TempDir::new().unwrap();
        let open = |mebibytes| {
            RocksEngine::open(dir.path(), Kind::State, &Budget::new(mebibytes * MIB)).unwrap()
        };
        let engine = open(256);
        fill(&engine, Family::Current, 96);
        // The last flush ended after the last write, so only a scan notices it.
        cached_after_scan(&engine, Family::Current);
        let cached = cached_after_scan(&engine, Family::Current);
        assert!(cached >= 90, "{cached} MiB after the database grew");
        drop(engine);
        let cached = cached_after_scan(&open(256), Family::Current);
        assert!(cached >= 90, "{cached} MiB after a start");
        let cached = cached_after_scan(&open(48), Family::Current);
        assert!(cached <= 50, "{cached} MiB of a budget of 48");
    }

    #[test]
    fn the_history_counts_only_if_it_holds_large_values() {
        let dir = TempDir::new().unwrap();
        let open = || RocksEngine::open(dir.path(), Kind::State, &Budget::default()).unwrap();
        fill(&open(), Family::Changes, 64);
        let engine = open();
        assert!(cached_after_scan(&engine, Family::Changes) < 40);
        let mut batch = Batch::default();
        batch.put(Family::Meta, keys::pointed(1, 0), "key");
        engine.write(batch, true).unwrap();
        drop(engine);
        assert!(cached_after_scan(&open(), Family::Changes) >= 60);
    }

    #[test]
    fn write_buffers_evict_no_blocks() {
        let (state, raft) = (TempDir::new().unwrap(), TempDir::new().unwrap());
        let budget = Budget::default();
        let state = RocksEngine::open(state.path(), Kind::State, &budget).unwrap();
        let raft = RocksEngine::open(raft.path(), Kind::Raft, &budget).unwrap();
        fill(&state, Family::Current, 24);
        cached_after_scan(&state, Family::Current);
        fill(&raft, Family::Entries, 30);
        let cached = budget.cache.get_usage() / MIB;
        assert!(cached >= 24 + 30, "{cached} MiB");
    }
}
