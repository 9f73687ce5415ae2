//! The production engine: RocksDB.
//!
//! The two databases of a node are configured differently. The raft database keeps a write-ahead
//! log (WAL), which [`Engine::write`] syncs on demand. The state database has no WAL, because the
//! raft log replays its writes: after a crash it holds the last flush, which covers all families at
//! one point in time.

mod budget;
mod bulk_read;
mod byte_interval;
mod deferred_delete;
mod directory;
mod drop_compacted;
mod image;
mod log_files;
mod lookup_pool;
mod merging;
mod options;
pub(crate) mod probe;
mod read_counter;
mod rows;
mod small_files;
mod trimming;
mod truncation;
mod wal_prealloc;
mod write_buffers;

#[cfg(test)]
pub(crate) mod tests;

use std::{
    ffi::CStr,
    fmt, iter,
    ops::ControlFlow,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock, atomic::AtomicU64},
};

use bytes::Bytes;
use rocksdb::{
    BottommostLevelCompaction, CStrLike, ColumnFamily, ColumnFamilyDescriptor, CompactOptions, DB,
    DBPinnableSlice, DEFAULT_COLUMN_FAMILY_NAME, FlushOptions, ReadOptions, ReadTier, WriteBatch,
    WriteOptions, checkpoint::Checkpoint, properties,
};

use super::{
    Batch, BatchOp, DiskSpace, Engine, Family, Floor, KeyBounds, Pair, RAFT_FAMILIES, Reader,
    STATE_FAMILIES, Show, Values, removal,
};
use crate::error::Fatal;
use budget::{SCANNED_RECORD_BYTES, WorkingSet};
use directory::{fatal, refuse_overwritten, refuse_without_manifest, wal_bytes};
use lookup_pool::LookupPool;
use merging::CompactionPolicy;
use options::{database_options, family_options, late_options, look_up_options};
use rows::{Pairs, Rows, Snapshot};
use small_files::Examined;
use wal_prealloc::Room;

pub use budget::Budget;
pub use bulk_read::bulk_read;
pub use directory::{create_directory, sync_directory, unshared_bytes};
pub use image::{Image, Inspection};
pub(crate) use log_files::prepare as prepare_logs;

/// Key of the flush marker, the only key in RocksDB's default column family. Its value is a
/// sequence number; all writes up to that number were made before the marker.
const PERSISTED: &[u8] = b"persisted";

/// Name of the property for the size of all blob files, garbage included. The `rocksdb` crate has
/// no constant for it.
const APART_BYTES: &CStr = c"rocksdb.live-blob-file-size";

/// Kind of database: each node has one of each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// The raft log and hard state: has a write-ahead log, synced on demand.
    Raft,
    /// The state machine's data: has no write-ahead log, and becomes durable by flushing.
    State,
}

impl Kind {
    /// Returns the families of the database.
    pub const fn families(self) -> &'static [Family] {
        match self {
            Self::Raft => RAFT_FAMILIES,
            Self::State => STATE_FAMILIES,
        }
    }
}

/// Metrics of one database.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RocksMetrics {
    /// Bytes of table files and blob files on disk.
    pub sst_bytes: u64,
    /// Bytes of write buffers in memory.
    pub memtable_bytes: u64,
    /// Bytes in the block cache, which all databases of the process share.
    pub block_cache_bytes: u64,
    /// Bytes of write-ahead log on disk.
    pub wal_bytes: u64,
    /// Estimated bytes that compaction still has to rewrite.
    pub pending_compaction_bytes: u64,
    /// Number of full write buffers that wait to be flushed.
    pub immutable_memtables: u64,
    /// Whether RocksDB has stopped writes until compaction or flushes catch up.
    pub write_stopped: bool,
    /// Number of failed flushes and compactions since the database was opened.
    pub background_errors: u64,
}

/// One RocksDB database. It closes when the last clone is dropped.
#[derive(Clone)]
pub struct RocksEngine(Arc<Inner>);

struct Inner {
    db: DB,
    kind: Kind,
    dir: PathBuf,
    /// Declared after `db`, so that the directory is deleted only once the database is closed.
    doom: Doom,
    budget: Budget,
    working_set: WorkingSet,
    floor: Floor,
    /// The [`Floor`] of `changes` up to which obsolete table files were last unlinked.
    unlinked: AtomicU64,
    merging: CompactionPolicy,
    examined: Examined,
    lookups: LookupPool,
    room: Room,
    /// The first write that failed. RocksDB may recover by itself and accept writes again, but must
    /// not be used for writes once a caller was told that one failed.
    failed: OnceLock<Fatal>,
}

/// A directory to delete on drop, if set.
#[derive(Default)]
struct Doom(OnceLock<PathBuf>);

impl Drop for Doom {
    fn drop(&mut self) {
        if let Some(dir) = self.0.get() {
            // Any remains are deleted the next time that the parent directory is opened.
            let _leftover = removal::delete(dir);
        }
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        if self.kind == Kind::State && self.failed.get().is_none() {
            // Writes that are lost here are applied again from the raft log.
            let _spared = self.persist();
        }
        self.db.cancel_all_background_work(true);
    }
}

/// Returns all column families of a database, RocksDB's default one included.
fn all_handles(db: &DB, kind: Kind) -> Vec<&ColumnFamily> {
    let names = kind.families().iter().map(|family| family.name());
    iter::once(DEFAULT_COLUMN_FAMILY_NAME)
        .chain(names)
        .filter_map(|name| db.cf_handle(name))
        .collect()
}

impl Inner {
    /// Flushes all earlier writes to table files, and returns once they are there.
    ///
    /// RocksDB 11.8 returns from an atomic flush too early: it confuses the families while it
    /// waits, and may wait only for a flush that began before. So this writes a marker last, and
    /// flushes until the marker is found in the table files.
    fn persist(&self) -> Result<(), rocksdb::Error> {
        let written = self.db.latest_sequence_number();
        let handles = all_handles(&self.db, self.kind);
        let mut unlogged = WriteOptions::default();
        unlogged.disable_wal(true);
        while self.persisted()? < written {
            // The sequence number that the marker itself gets, or an earlier one.
            let mark = self.db.latest_sequence_number() + 1;
            self.db.put_opt(PERSISTED, mark.to_be_bytes(), &unlogged)?;
            self.db.flush_cfs_opt(&handles, &FlushOptions::default())?;
        }
        Ok(())
    }

    /// Returns a sequence number up to which all writes are in table files.
    fn persisted(&self) -> Result<u64, rocksdb::Error> {
        let mark = self.db.get_opt(PERSISTED, &in_files())?;
        Ok(mark.and_then(|mark| mark.try_into().ok()).map_or(0, u64::from_be_bytes))
    }
}

impl fmt::Debug for RocksEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("RocksEngine").field(&self.0.dir).finish()
    }
}

impl RocksEngine {
    /// Opens the database in `dir`, creating it if it is missing.
    ///
    /// # Errors
    /// When another process (or this one) has it open, when the directory cannot be created or
    /// written, when there is no space left, and when the existing files are damaged or have
    /// another layout.
    pub fn open(dir: &Path, kind: Kind, budget: &Budget) -> Result<Self, Fatal> {
        Self::open_checked(dir, kind, budget, || Ok(()))
    }

    /// Like [`open`](Self::open), but first calls `check_loss` if the database exists. Opening it deletes
    /// whatever its manifest and its log no longer lead to, and a file that has lost its end can look whole.
    pub(crate) fn open_checked(
        dir: &Path,
        kind: Kind,
        budget: &Budget,
        check_loss: impl FnOnce() -> Result<(), Fatal>,
    ) -> Result<Self, Fatal> {
        create_directory(dir).map_err(|cause| fatal("create", dir, &cause.to_string()))?;
        refuse_without_manifest(dir)?;
        if kind == Kind::Raft {
            refuse_overwritten(dir)?;
        }
        deferred_delete::go_on(dir);
        prepare_logs(dir)?;
        if log_files::manifest(dir)?.is_some() {
            check_loss()?;
        }
        let floor = Floor::default();
        let families = kind.families().iter().map(|&family| {
            let options = family_options(family, kind, budget, &floor);
            ColumnFamilyDescriptor::new(family.name(), options)
        });
        let logs = deferred_delete::Logs::link(dir);
        let db = DB::open_cf_descriptors(&database_options(kind, budget), dir, families);
        logs.leave(db.is_ok());
        let db = db.map_err(|cause| fatal("open", dir, cause.as_ref()))?;
        let engine = Self::new(db, dir, kind, budget, floor);
        for &family in kind.families() {
            let options = late_options(family);
            if !options.is_empty() {
                let set = engine.0.db.set_options_cf(engine.handle(family), options);
                set.map_err(|cause| engine.fatal("open", &cause))?;
            }
        }
        engine.suit_merges()?;
        engine.fit_cache();
        Ok(engine)
    }

    fn new(db: DB, dir: &Path, kind: Kind, budget: &Budget, floor: Floor) -> Self {
        Self(Arc::new(Inner {
            db,
            kind,
            dir: dir.to_path_buf(),
            doom: Doom::default(),
            budget: budget.clone(),
            working_set: WorkingSet::default(),
            floor,
            unlinked: AtomicU64::new(0),
            merging: CompactionPolicy::default(),
            examined: Examined::default(),
            lookups: LookupPool::default(),
            room: Room::default(),
            failed: OnceLock::new(),
        }))
    }

    /// Creates a checkpoint in `dir`, which must not exist. The checkpoint is a database of its
    /// own. It holds everything written before this call, and possibly the first of the batches
    /// that are written meanwhile. On the same filesystem its table files are hard links, so it
    /// needs no copying and, at first, no space. Its content is durable in this database, but a
    /// crash may lose the checkpoint itself.
    ///
    /// # Errors
    /// When the disk refuses. The caller must then delete the remains of `dir`.
    pub fn checkpoint(&self, dir: &Path) -> Result<(), Fatal> {
        self.flush()?;
        Checkpoint::new(&self.0.db)
            .and_then(|checkpoint| checkpoint.create_checkpoint(dir))
            .map_err(|cause| fatal("write checkpoint", dir, cause.as_ref()))
    }

    /// Deletes the database once the last clone is dropped. Until then, its readers still have its
    /// files.
    pub fn delete_when_closed(&self) {
        self.0.doom.0.get_or_init(|| self.0.dir.clone());
    }

    /// Compacts all table files, which frees the space of deleted keys and of history up to the
    /// [`Floor`]. Blocks the caller for a long time, but neither readers nor writers.
    pub fn compact(&self) {
        let mut options = CompactOptions::default();
        options.set_exclusive_manual_compaction(false);
        options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
        let clears_values = self.clear_all_values();
        for &family in self.0.kind.families() {
            let handle = self.handle(family);
            self.0.db.compact_range_cf_opt(handle, None::<&[u8]>, None::<&[u8]>, &options);
        }
        if clears_values {
            self.clear_values(self.0.merging.cleared());
        }
    }

    /// Returns the metrics, without blocking readers or writers.
    pub fn metrics(&self) -> RocksMetrics {
        let db = |property| self.0.db.property_int_value(property).ok().flatten().unwrap_or(0);
        RocksMetrics {
            sst_bytes: self.total(properties::TOTAL_SST_FILES_SIZE) + self.apart_bytes(),
            memtable_bytes: self.total(properties::SIZE_ALL_MEM_TABLES),
            block_cache_bytes: self.0.budget.cache.get_usage() as u64,
            wal_bytes: wal_bytes(&self.0.dir),
            pending_compaction_bytes: self.total(properties::ESTIMATE_PENDING_COMPACTION_BYTES),
            immutable_memtables: self.total(properties::NUM_IMMUTABLE_MEM_TABLE),
            write_stopped: db(properties::IS_WRITE_STOPPED) != 0,
            background_errors: db(properties::BACKGROUND_ERRORS),
        }
    }

    /// Returns the free space on the disk, or 0 if it is unknown: rewrites then do not begin.
    fn free_bytes(&self) -> u64 {
        DiskSpace::of(&self.0.dir).map_or(0, |space| space.free)
    }

    /// Returns the size of all blob files in bytes, garbage included.
    fn apart_bytes(&self) -> u64 {
        self.total(APART_BYTES)
    }

    /// Returns the sum of a property over all families.
    fn total(&self, property: impl CStrLike + Copy) -> u64 {
        self.0.kind.families().iter().map(|&family| self.property(family, property)).sum()
    }

    /// Returns a numeric property of a family, or 0 if RocksDB does not know it.
    fn property(&self, family: Family, property: impl CStrLike) -> u64 {
        self.known_property(family, property).unwrap_or(0)
    }

    /// Returns a numeric property of a family, if RocksDB knows it.
    fn known_property(&self, family: Family, property: impl CStrLike) -> Option<u64> {
        self.0.db.property_int_value_cf(self.handle(family), property).ok().flatten()
    }

    fn handle(&self, family: Family) -> &ColumnFamily {
        self.0.db.cf_handle(family.name()).expect("a database is asked for its own families only")
    }

    fn fatal(&self, action: &str, cause: &impl AsRef<str>) -> Fatal {
        fatal(action, &self.0.dir, cause.as_ref())
    }

    /// Converts the result of a disk write, and records the first failure: no further write may
    /// follow it.
    fn changed(&self, action: &str, outcome: Result<(), rocksdb::Error>) -> Result<(), Fatal> {
        outcome.map_err(|cause| self.0.failed.get_or_init(|| self.fatal(action, &cause)).clone())
    }

    fn refuse_after_failure(&self) -> Result<(), Fatal> {
        self.0.failed.get().map_or(Ok(()), |failure| Err(failure.clone()))
    }

    /// Returns the value of a key, pinned in RocksDB's memory instead of copied.
    fn pinned(&self, family: Family, key: &[u8]) -> Result<Option<DBPinnableSlice<'_>>, Fatal> {
        let look = || self.0.db.get_pinned_cf(self.handle(family), key);
        self.0.lookups.look(1, look).map_err(|cause| self.fatal("read", &cause))
    }

    /// Returns the values of some keys, for callers that cache them.
    fn look_up(&self, family: Family, keys: &[Bytes]) -> Result<Vec<Option<Bytes>>, Fatal> {
        let (handle, options) = (self.handle(family), look_up_options());
        let look = || self.0.db.batched_multi_get_cf_opt(handle, keys, true, &options);
        let copied = self.0.lookups.look(keys.len(), look).into_iter().map(|value| {
            let value = value.map_err(|cause| self.fatal("read", &cause))?;
            Ok(value.map(|value| Bytes::copy_from_slice(&value)))
        });
        copied.collect()
    }

    /// Returns the rows of a range, from the newest state or from a snapshot.
    fn rows<'a>(
        &'a self,
        family: Family,
        range: KeyBounds,
        snapshot: Option<&'a Snapshot<'a>>,
        values: Values,
    ) -> Option<Rows<'a>> {
        Rows::new(&self.0.db, self.handle(family), snapshot, range, values)
    }

    /// Returns the pairs of a range, from the newest state or from a snapshot.
    fn pairs<'a>(
        &'a self,
        family: Family,
        range: KeyBounds,
        snapshot: Option<&'a Snapshot<'a>>,
        values: Values,
    ) -> Box<dyn Iterator<Item = Result<Pair, Fatal>> + Send + 'a> {
        let pairs = Pairs::new(self.rows(family, range, snapshot, values));
        Box::new(pairs.map(|pair| pair.map_err(|cause| self.fatal("read", &cause))))
    }

    /// Counts the keys of a range. Does not read values from blob files.
    fn count_rows<'a>(
        &'a self,
        family: Family,
        range: KeyBounds,
        snapshot: Option<&'a Snapshot<'a>>,
    ) -> Result<u64, Fatal> {
        let rows = self.rows(family, range, snapshot, Values::Left);
        self.walk(family, rows, |_| ControlFlow::Continue(()))
    }

    /// Passes rows to `show` until it breaks. Returns the number of rows passed.
    fn walk<'a>(
        &self,
        family: Family,
        rows: Option<Rows<'a>>,
        mut show: impl FnMut(&Rows<'a>) -> ControlFlow<()>,
    ) -> Result<u64, Fatal> {
        let Some(mut rows) = rows else { return Ok(0) };
        let mut walked = 0;
        while rows.is_at_row() && show(&rows).is_continue() {
            rows.advance();
            walked += 1;
        }
        rows.status().map_err(|cause| self.fatal("read", &cause))?;
        if family == Family::Current {
            self.note_listed(walked)?;
            self.note_accessed(walked * SCANNED_RECORD_BYTES);
        }
        Ok(walked)
    }
}

impl Reader for RocksEngine {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, Fatal> {
        Ok(self.pinned(family, key)?.map(|value| Bytes::copy_from_slice(&value)))
    }

    fn get_many(&self, family: Family, keys: &[Bytes]) -> Result<Vec<Option<Bytes>>, Fatal> {
        let engine = self.clone();
        self.0.lookups.look_for_all(keys, move |keys| engine.look_up(family, keys))
    }

    fn scan(
        &self,
        family: Family,
        range: KeyBounds,
    ) -> Box<dyn Iterator<Item = Result<Pair, Fatal>> + Send + '_> {
        self.pairs(family, range, None, Values::Read)
    }

    fn count(&self, family: Family, range: KeyBounds) -> Result<u64, Fatal> {
        self.count_rows(family, range, None)
    }
}

impl Engine for RocksEngine {
    type Frozen<'a> = RocksFrozen<'a>;

    fn write(&self, batch: Batch, sync: bool) -> Result<(), Fatal> {
        if batch.is_empty() {
            return if sync { self.flush() } else { Ok(()) };
        }
        self.refuse_after_failure()?;
        let bytes = batch.bytes();
        let mut writes = WriteBatch::with_capacity_bytes(bytes);
        for op in &batch.ops {
            match op {
                BatchOp::Put(family, key, value) => {
                    writes.put_cf(self.handle(*family), key, value);
                }
                BatchOp::Delete(family, key) => writes.delete_cf(self.handle(*family), key),
                // RocksDB fails a write that contains a reversed range.
                BatchOp::DeleteRange(family, from, to) if from < to => {
                    writes.delete_range_cf(self.handle(*family), from, to);
                }
                BatchOp::DeleteRange(..) => {}
            }
        }
        let mut options = WriteOptions::default();
        match self.0.kind {
            Kind::Raft => options.set_sync(sync),
            Kind::State => options.disable_wal(true),
        }
        self.changed("write to", self.0.db.write_opt(writes, &options))?;
        self.note_accessed(bytes as u64);
        match self.0.kind {
            Kind::Raft => self.0.room.note_written(&self.0.dir, bytes),
            Kind::State => self.note_written(bytes)?,
        }
        match (self.0.kind, sync) {
            (_, false) => Ok(()),
            (Kind::Raft, true) => self.free_truncated(&batch.ops),
            (Kind::State, true) => self.flush(),
        }
    }

    fn flush(&self) -> Result<(), Fatal> {
        self.refuse_after_failure()?;
        self.0.floor.across_flush(|| {
            let flushed = match self.0.kind {
                Kind::Raft => self.0.db.flush_wal(true),
                Kind::State => self.0.persist(),
            };
            self.changed("flush", flushed)
        })
    }

    fn get_durable(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, Fatal> {
        let value = self.0.db.get_cf_opt(self.handle(family), key, &in_files());
        value.map(|value| value.map(Bytes::from)).map_err(|cause| self.fatal("read", &cause))
    }

    fn value_bytes(&self, family: Family, key: &[u8]) -> Result<Option<usize>, Fatal> {
        Ok(self.pinned(family, key)?.map(|value| value.len()))
    }

    fn look_ups_wait(&self) -> bool {
        self.0.lookups.waits()
    }

    fn record_cache_bytes(&self) -> usize {
        self.0.budget.record_cache_bytes
    }

    fn freeze(&self) -> RocksFrozen<'_> {
        RocksFrozen { engine: self, snapshot: Snapshot::new(&self.0.db) }
    }

    fn floor(&self) -> &Floor {
        &self.0.floor
    }

    /// Excludes files that a compaction has replaced and only a running read keeps.
    fn size_bytes(&self) -> u64 {
        self.total(properties::LIVE_SST_FILES_SIZE)
            + self.apart_bytes()
            + self.total(properties::CUR_SIZE_ALL_MEM_TABLES)
    }
}

/// Snapshot of a [`RocksEngine`]. RocksDB keeps all data that it shows on disk until it is dropped.
pub struct RocksFrozen<'a> {
    engine: &'a RocksEngine,
    snapshot: Snapshot<'a>,
}

impl Reader for RocksFrozen<'_> {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, Fatal> {
        let value = self.snapshot.get(self.engine.handle(family), key);
        value.map_err(|cause| self.engine.fatal("read", &cause))
    }

    fn scan(
        &self,
        family: Family,
        range: KeyBounds,
    ) -> Box<dyn Iterator<Item = Result<Pair, Fatal>> + Send + '_> {
        self.engine.pairs(family, range, Some(&self.snapshot), Values::Read)
    }

    fn visit(&self, family: Family, range: KeyBounds, show: Show<'_>) -> Result<(), Fatal> {
        let rows = self.engine.rows(family, range, Some(&self.snapshot), Values::Read);
        self.engine.walk(family, rows, |rows| match rows.row() {
            Some((key, value)) => show(key, value),
            None => ControlFlow::Break(()),
        })?;
        Ok(())
    }

    fn count(&self, family: Family, range: KeyBounds) -> Result<u64, Fatal> {
        self.engine.count_rows(family, range, Some(&self.snapshot))
    }
}

/// Returns read options that read only table files, not write buffers.
fn in_files() -> ReadOptions {
    let mut options = ReadOptions::default();
    options.set_read_tier(ReadTier::Persisted);
    options
}
