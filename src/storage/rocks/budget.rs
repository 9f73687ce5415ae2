//! Budget of the databases: one block cache that grows with the data, write buffers, threads and
//! open files.
//!
//! RocksDB evicts a block only when the cache is full, even if a compaction has deleted its file
//! long ago. So any cache fills up in time, however small the database is. Here the cache has room
//! for one copy of the newest records, up to the budget.

use std::{
    fmt,
    sync::atomic::{AtomicBool, Ordering},
    thread::available_parallelism,
};

use rocksdb::{Cache, properties};

use super::{
    Kind, RocksEngine, byte_interval::ByteInterval, options::MIB, write_buffers::WriteBuffers,
};
use crate::{
    config::Shares,
    storage::{Family, Values, keys},
};

/// Default bytes of the block cache.
const DEFAULT_BYTES: usize = 256 * MIB;

/// Minimum bytes for blocks. A small database needs them for indexes, filters and recent history.
const LEAST_BLOCK_BYTES: usize = 32 * MIB;

/// Assumed bytes of a block in the cache for each byte of it in a compressed file.
const COMPRESSION_RATIO: u64 = 4;

/// Bytes written or scanned between two estimates of the size of the data.
const ESTIMATE_AFTER_BYTES: u64 = 8 << 20;

/// Bytes that a scanned record counts as.
pub(super) const SCANNED_RECORD_BYTES: u64 = 128;

/// Number of table files that a database holds open, unless it belongs to a member.
const DEFAULT_OPEN_FILES: usize = 512;

/// Minimum number of open files of a database. RocksDB raises any lower number to it.
const MIN_OPEN_FILES: usize = 20;

/// Maximum number of open files of the raft database, whose files are seldom read.
const MAX_LOG_FILES: usize = 256;

/// Bytes of block cache for each open table file, which pins the top level of its index there.
const CACHE_BYTES_PER_FILE: usize = 32 << 10;

/// Minimum and maximum number of concurrent flushes and compactions. RocksDB reserves a quarter of
/// them for flushes, at least one (`DBImpl::GetBGJobLimits`). There must never be two concurrent
/// flushes: the marker that proves that all writes are in table files relies on the last flush
/// ending after all others. Both databases share the threads. A long compaction of the state leaves
/// one thread to the log, unless other families of the state fall behind and take it.
const MIN_JOBS: usize = 3;
const MAX_JOBS: usize = 7;
const _: () = assert!(MAX_JOBS / 4 < 2, "two flushes at once");

/// Bytes of write buffers for each job. Jobs have buffers too, so a small budget has few.
const BUFFER_BYTES_PER_JOB: usize = 32 * MIB;

/// Memory, threads, open files and disk space of the databases of one process. Cheap to clone.
#[derive(Clone)]
pub struct Budget {
    /// Block cache of all databases.
    pub(super) cache: Cache,
    max_cache_bytes: usize,
    pub(super) record_cache_bytes: usize,
    log: DatabaseBudget,
    state: DatabaseBudget,
    /// Maximum number of concurrent flushes and compactions. RocksDB runs several compactions of a
    /// database only while one alone falls behind.
    pub(super) jobs: usize,
    /// Disk quota of the state in bytes; 0 for none.
    pub(super) quota: u64,
}

/// The part of a [`Budget`] that a database has for itself.
#[derive(Clone)]
pub(super) struct DatabaseBudget {
    pub buffers: WriteBuffers,
    /// Maximum number of open files. RocksDB reopens others when they are read.
    pub open_files: usize,
}

impl fmt::Debug for Budget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Budget").finish_non_exhaustive()
    }
}

impl Budget {
    /// Creates a budget for tools and tests, with a block cache of at most `bytes`. Each database
    /// is flushed when its write buffers hold three quarters as much.
    pub fn new(bytes: usize) -> Self {
        let database = |kind| DatabaseBudget {
            buffers: WriteBuffers::flushed_at(kind, bytes / 4 * 3),
            open_files: DEFAULT_OPEN_FILES,
        };
        // The cache's hash table never grows beyond the size for its first capacity
        // (`CalcMaxUsableLength` in RocksDB's clock_cache.cc).
        let mut cache = Cache::new_hyper_clock_cache(bytes, 0);
        cache.set_capacity(LEAST_BLOCK_BYTES.min(bytes));
        Self {
            cache,
            max_cache_bytes: bytes,
            record_cache_bytes: DEFAULT_BYTES / 2,
            log: database(Kind::Raft),
            state: database(Kind::State),
            jobs: MIN_JOBS,
            quota: 0,
        }
    }

    /// Creates the budget of a member, whose connections leave `spare_files` open files.
    pub fn of_member(shares: &Shares, spare_files: usize) -> Self {
        let processors = available_parallelism().map_or(1, usize::from);
        let jobs = (processors + 1).min(shares.state_buffers / BUFFER_BYTES_PER_JOB);
        // The rest is for snapshots, for a state that is being replaced, and for calls to peers.
        let state_files = (spare_files / 2).min(shares.block_cache / CACHE_BYTES_PER_FILE);
        let log_files = (spare_files / 8).min(MAX_LOG_FILES);
        let database = |kind, bytes, files: usize| DatabaseBudget {
            buffers: WriteBuffers::within(kind, bytes),
            open_files: files.max(MIN_OPEN_FILES),
        };
        Self {
            record_cache_bytes: shares.record_cache,
            log: database(Kind::Raft, shares.log_buffers, log_files),
            state: database(Kind::State, shares.state_buffers, state_files),
            jobs: jobs.clamp(MIN_JOBS, MAX_JOBS),
            ..Self::new(shares.block_cache)
        }
    }

    /// Returns the part of the budget that a database has for itself.
    pub(super) fn of(&self, kind: Kind) -> &DatabaseBudget {
        match kind {
            Kind::Raft => &self.log,
            Kind::State => &self.state,
        }
    }

    /// Returns the same budget with a disk quota for the state, 0 for none. With a quota, outdated
    /// data takes only a small part of it.
    pub fn with_quota(self, quota: u64) -> Self {
        Self { quota, ..self }
    }

    /// Makes room for this many bytes of blocks. RocksDB only stores the number, and later
    /// insertions evict any excess (`ClockCacheShard::SetCapacity`).
    fn fit_blocks(&self, bytes: u64) {
        let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
        self.cache.clone().set_capacity(bytes.max(LEAST_BLOCK_BYTES).min(self.max_cache_bytes));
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
    fn open_files_follow_the_limit_and_the_memory() {
        for (mebibytes, spare_files, log, state) in
            [(4096, 0, 20, 20), (4096, 512, 64, 256), (4096, 20_000, 256, 10_000)]
        {
            let budget = Budget::of_member(&Shares::new(mebibytes << 20), spare_files);
            assert_eq!((budget.log.open_files, budget.state.open_files), (log, state));
        }
        let small = Budget::of_member(&Shares::new(256 << 20), 1 << 20);
        assert!(small.state.open_files < 1024);
        assert_eq!(small.jobs, MIN_JOBS);
    }
}
