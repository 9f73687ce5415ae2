//! Compaction tuning: sets how many new table files of records are compacted at once.
//!
//! If keys are written in random order, such a compaction rewrites most of the family. So the
//! larger the family is, the more new records should accumulate before the next compaction. In a
//! small database few files keep reads fast.
//!
//! A range scan reads all files together, and skips outdated records. If scans read far more than
//! is written, files are compacted sooner.
//!
//! Large values are stored in blob files. A compaction leaves them in place, except in the oldest
//! blob files: it relocates the values there that are still in use, so that the files can be
//! deleted. The amount relocated must depend on how many values are new, and must not grow with the
//! total. RocksDB copies them whatever share of a file is garbage (`GarbageCollectBlobIfNeeded`),
//! so it is told to copy none while there is little to gain.

use std::{
    ffi::CStr,
    sync::atomic::{AtomicU32, AtomicU64, Ordering},
};

use parking_lot::Mutex;
use rocksdb::properties;

use super::{
    Kind, RocksEngine,
    byte_interval::ByteInterval,
    options::{MOST_FILES_MERGED, STATE_FILES_MERGED},
    write_buffers::STATE_BUFFER_BYTES,
};
use crate::{error::Fatal, storage::Family};

/// Share of new files compacted at once if few records are scanned. Outdated records then take at
/// most as much space as with RocksDB's universal compaction. Point reads skip most files, which
/// have Bloom filters.
const FOR_WRITES: Share =
    Share { percent: 200, fewest: STATE_FILES_MERGED, most: MOST_FILES_MERGED };

/// The same share if many records are scanned, because scans read all files.
const FOR_LISTS: Share = Share { percent: 10, fewest: 2, most: 6 };

/// Divisor of the quota: new files take at most this fraction of it, because the outdated records
/// in them count as well.
const NEW_OF_QUOTA: u64 = 10;

/// Bytes of old values that a compaction examines for each byte of new ones. If half of the old
/// values are still in use, this frees as much space as the new values take.
const OLD_VALUES_FOR_NEW: u64 = 2;

/// Divisor of the size of the blob files that gives the garbage from which on compactions collect it.
const COLLECT_FROM_ONE_IN: u64 = 6;

/// Maximum share of the values that a compaction examines, in thousandths.
const MOST_CLEARED: u32 = 250;

/// Bytes written between two checks of the family's size.
const LOOK_AFTER_BYTES: u64 = 64 << 20;

/// Scanned records per stored record, outdated ones included, after which a compaction pays off: it
/// reads and writes each record once.
const LISTED_FOR_MERGE: u64 = 2;

/// Minimum number of scanned records before a compaction is considered.
const LEAST_LISTED: u64 = 100_000;

/// Name of the property for the bytes of garbage in blob files, which no record refers to. The
/// `rocksdb` crate has no constant for it.
pub(super) const OUTDATED_APART: &CStr = c"rocksdb.live-blob-file-garbage-size";

/// Limits for the number of new files that are compacted at once.
struct Share {
    /// Bytes in the new files, as a percentage of all records.
    percent: u64,
    fewest: i32,
    most: i32,
}

impl Share {
    /// Returns the number of files for `size` bytes of records and this quota, 0 for none.
    fn files(&self, size: u64, quota: u64) -> i32 {
        let mut new = size / 100 * self.percent;
        if quota > 0 {
            new = new.min(quota / NEW_OF_QUOTA);
        }
        let files = i32::try_from(new / STATE_BUFFER_BYTES as u64).unwrap_or(i32::MAX);
        files.clamp(self.fewest, self.most)
    }
}

/// Compaction state of one database.
#[derive(Debug)]
pub(super) struct CompactionPolicy {
    /// Bytes written since the last check of the size.
    written: ByteInterval<LOOK_AFTER_BYTES>,
    /// Records that scans have read since that check.
    listed: AtomicU64,
    /// Number of scanned records after which a compaction pays off.
    much_listed: AtomicU64,
    /// Number of files compacted at once. Locked while the compaction options are changed.
    files: Mutex<i32>,
    /// Share of the values, oldest first, that a compaction examines, in thousandths.
    cleared: AtomicU32,
}

impl CompactionPolicy {
    pub fn cleared(&self) -> u32 {
        self.cleared.load(Ordering::Relaxed)
    }
}

impl Default for CompactionPolicy {
    fn default() -> Self {
        Self {
            written: ByteInterval::default(),
            listed: AtomicU64::new(0),
            much_listed: AtomicU64::new(LEAST_LISTED),
            files: Mutex::new(MOST_FILES_MERGED),
            cleared: AtomicU32::new(MOST_CLEARED),
        }
    }
}

impl RocksEngine {
    /// Counts written bytes, and adjusts the compaction options whenever enough have accumulated.
    ///
    /// # Errors
    /// As [`Self::suit_merges`].
    pub(super) fn note_written(&self, bytes: usize) -> Result<(), Fatal> {
        let CompactionPolicy { written, listed, .. } = &self.0.merging;
        if !written.advance(bytes as u64) {
            return Ok(());
        }
        let suited = self.suit_merges();
        listed.store(0, Ordering::Relaxed);
        suited
    }

    /// Counts records that scans have read, and adjusts the compaction options once a compaction
    /// pays off.
    ///
    /// # Errors
    /// As [`Self::suit_merges`].
    pub(super) fn note_listed(&self, records: u64) -> Result<(), Fatal> {
        let CompactionPolicy { listed, much_listed, .. } = &self.0.merging;
        let before = listed.fetch_add(records, Ordering::Relaxed);
        let much = much_listed.load(Ordering::Relaxed);
        // Only one of all concurrent scans crosses the threshold.
        if before < much && much <= before + records { self.suit_merges() } else { Ok(()) }
    }

    /// Adjusts the number of files compacted at once to the size of the records and to how many of
    /// them are scanned. Does nothing for a raft database, which is written in key order.
    ///
    /// # Errors
    /// When the disk refuses.
    pub(super) fn suit_merges(&self) -> Result<(), Fatal> {
        if self.0.kind == Kind::Raft {
            return Ok(());
        }
        let of_records = |property: &CStr| self.known_property(Family::Current, property);
        let size = of_records(properties::ESTIMATE_LIVE_DATA_SIZE);
        let outdated_apart = of_records(OUTDATED_APART);
        let records = of_records(properties::ESTIMATE_NUM_KEYS);
        let (Some(size), Some(outdated_apart), Some(records)) = (size, outdated_apart, records)
        else {
            return Ok(());
        };
        // A compaction rewrites only the table files, not the blob files.
        let size = size.saturating_sub(self.apart_bytes().saturating_sub(outdated_apart));
        let merging = &self.0.merging;
        // If the lock is taken, another thread is adjusting the options right now.
        let Some(mut merged) = merging.files.try_lock() else { return Ok(()) };
        let much_listed = records.saturating_mul(LISTED_FOR_MERGE).max(LEAST_LISTED);
        merging.much_listed.store(much_listed, Ordering::Relaxed);
        let is_listed = merging.listed.load(Ordering::Relaxed) >= much_listed;
        let files = if is_listed { FOR_LISTS } else { FOR_WRITES }.files(size, self.0.budget.quota);
        // Each change writes an options file, which is not worth it for a small difference.
        if files.abs_diff(*merged) > merged.unsigned_abs() / 4 {
            self.merge_at_once(files)?;
            *merged = files;
        }
        let cleared = values_cleared(self.apart_bytes(), outdated_apart, files);
        let before = merging.cleared();
        if cleared.abs_diff(before) > before / 4 {
            merging.cleared.store(cleared, Ordering::Relaxed);
            self.clear_values(cleared);
        }
        Ok(())
    }

    /// Makes compactions examine this share of the values, oldest first, for garbage collection.
    pub(super) fn clear_values(&self, thousandths: u32) {
        let part = (f64::from(thousandths) / 1000.0).to_string();
        let options = [("blob_garbage_collection_age_cutoff", &part[..])];
        // If this fails, later compactions free the space; a failing disk is reported elsewhere.
        let _later = self.0.db.set_options_cf(self.handle(Family::Current), &options);
    }

    /// Makes compactions examine all values, if there is room for a copy of them. Returns whether
    /// there is.
    pub(super) fn clear_all_values(&self) -> bool {
        let apart = if self.0.kind == Kind::State { self.apart_bytes() } else { 0 };
        let clears = apart > 0 && self.free_bytes() / 2 > apart;
        if clears {
            self.clear_values(1000);
        }
        clears
    }

    fn merge_at_once(&self, files: i32) -> Result<(), Fatal> {
        // Does not change the number of files at which writes stop: if it were lower than the
        // present number of files, writes would stop at once.
        let options = [("level0_file_num_compaction_trigger", &files.to_string()[..])];
        let set = self.0.db.set_options_cf(self.handle(Family::Current), &options);
        self.changed("set options of", set)
    }
}

/// Returns the share of the values, in thousandths, to examine with each compaction of this many
/// files. The blob files have `apart` bytes, `garbage` included.
fn values_cleared(apart: u64, garbage: u64, files: i32) -> u32 {
    if garbage < apart / COLLECT_FROM_ONE_IN {
        return 0;
    }
    let new = u64::from(files.unsigned_abs()) * STATE_BUFFER_BYTES as u64;
    let part = (new * OLD_VALUES_FOR_NEW * 1000).checked_div(apart).unwrap_or(u64::MAX);
    u32::try_from(part).unwrap_or(u32::MAX).clamp(1, MOST_CLEARED)
}

#[cfg(test)]
mod tests {
    use std::{fs, ops::Bound};

    use rocksdb::{BottommostLevelCompaction, CompactOptions, WaitForCompactOptions};
    use tempfile::TempDir;

    use super::*;
    use crate::storage::rocks::Budget;
    use crate::storage::{Batch, Engine as _, Reader as _};

    #[test]
    fn more_files_are_merged_at_once_in_a_larger_database() {
        for (mebibytes, for_writes, for_lists) in
            [(0, 10, 2), (100, 12, 2), (640, 79, 3), (1 << 20, 96, 6), (1 << 43, 96, 6)]
        {
            let files = [FOR_WRITES, FOR_LISTS].map(|share| share.files(mebibytes << 20, 0));
            assert_eq!(files, [for_writes, for_lists], "{mebibytes} MiB");
        }
        for (quota, files) in [(1, 10), (2 << 30, 12), (8 << 30, 51), (1 << 40, 96)] {
            assert_eq!(FOR_WRITES.files(1 << 40, quota), files, "a quota of {quota} bytes");
        }
    }

    #[test]
    fn the_share_of_old_values_per_merge_shrinks_as_the_database_grows() {
        for (gibibytes, files, cleared) in
            [(0, 10, 250), (1, 10, 250), (10, 32, 100), (100, 32, 10), (1 << 20, 32, 1)]
        {
            let apart = gibibytes << 30;
            assert_eq!(values_cleared(apart, apart / 2, files), cleared, "{gibibytes} GiB");
        }
    }

    #[test]
    fn a_merge_copies_old_values_only_if_they_lie_among_much_garbage() {
        const FILES: u8 = 8;
        let dir = TempDir::new().unwrap();
        let engine = RocksEngine::open(dir.path(), Kind::State, &Budget::default()).unwrap();
        let write_file = |keys: &[[u8; 2]]| {
            let mut batch = Batch::default();
            for key in keys {
                let mut value = vec![0; 8 << 10];
                rand::fill(&mut value[..]);
                batch.put(Family::Current, key.to_vec(), value);
            }
            engine.write(batch, true).unwrap();
        };
        let oldest_after_merge = || {
            engine.suit_merges().unwrap();
            let mut options = CompactOptions::default();
            options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
            let family = engine.handle(Family::Current);
            engine.0.db.compact_range_cf_opt(family, None::<&[u8]>, None::<&[u8]>, &options);
            let paths = fs::read_dir(dir.path()).unwrap().map(|file| file.unwrap().path());
            paths.filter(|path| path.extension().is_some_and(|it| it == "blob")).min().unwrap()
        };
        write_file(&[[0, 0], [1, 0]]);
        let oldest = oldest_after_merge();
        (1..FILES).for_each(|file| write_file(&[[0, file], [1, file]]));
        assert_eq!(oldest_after_merge(), oldest);
        (0..FILES).for_each(|file| write_file(&[[0, file]]));
        // The first merge finds the garbage, and the second one collects it.
        oldest_after_merge();
        assert_ne!(oldest_after_merge(), oldest);
    }

    #[test]
    fn lists_that_read_many_records_make_files_merge_sooner() {
        const RECORDS: u16 = 1000;
        const FILES: u64 = 4;
        let dir = TempDir::new().unwrap();
        let engine = RocksEngine::open(dir.path(), Kind::State, &Budget::new(4 << 20)).unwrap();
        for _ in 0..FILES {
            let mut batch = Batch::default();
            for key in 0..RECORDS {
                batch.put(Family::Current, key.to_be_bytes().to_vec(), vec![0; 10]);
            }
            engine.write(batch, true).unwrap();
        }
        let new_files = || {
            let db = &engine.0.db;
            db.wait_for_compact(&WaitForCompactOptions::default()).unwrap();
            let name = properties::num_files_at_level(0);
            db.property_int_value_cf(engine.handle(Family::Current), &name).unwrap().unwrap()
        };
        let list = |times: u64| {
            for _ in 0..times {
                let everything = (Bound::Unbounded, Bound::Unbounded);
                let listed = engine.freeze().count(Family::Current, everything).unwrap();
                assert_eq!(listed, u64::from(RECORDS));
            }
        };
        let enough = LEAST_LISTED / u64::from(RECORDS);
        list(enough - 1);
        assert_eq!(new_files(), FILES);
        list(1);
        assert_eq!(new_files(), 0);
    }

    #[test]
    fn rocksdb_takes_the_number_of_files() {
        let dir = TempDir::new().unwrap();
        let engine = RocksEngine::open(dir.path(), Kind::State, &Budget::new(4 << 20)).unwrap();
        let said = |text: &str| {
            let files = fs::read_dir(dir.path()).unwrap().map(|file| file.unwrap().path());
            let options = files.filter(|file| file.to_string_lossy().contains("OPTIONS-"));
            let newest = fs::read_to_string(options.max().unwrap()).unwrap();
            newest.lines().filter(|line| line.trim() == text).count()
        };
        assert_eq!(said("level0_file_num_compaction_trigger=20"), 0);
        engine.merge_at_once(20).unwrap();
        assert_eq!(said("level0_file_num_compaction_trigger=20"), 1);
        // If the limit were lower than the present number of files, writes would stop at once.
        assert_eq!(said("level0_stop_writes_trigger=288"), Kind::State.families().len());
        engine.clear_values(100);
        assert_eq!(said("blob_garbage_collection_age_cutoff=0.100000"), 1);
    }
}
