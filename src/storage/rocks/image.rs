//! Read-only access to a checkpoint on disk.

use std::{
    path::{Path, PathBuf},
    vec,
};

use bytes::Bytes;
use rocksdb::{
    BlockBasedTablePinningTier, ColumnFamily, ColumnFamilyDescriptor, DB, DBRawIterator,
    InfoLogger, LogLevel, ReadOptions,
};

use super::{
    Budget, Kind, all_handles, fatal, log_files,
    options::{database_options, family_options, table_options},
    read_counter::ReadCounter,
    rows::{Pairs, Rows},
};
use crate::{
    error::Fatal,
    storage::{Family, Floor, KeyBounds, Pair, Reader, Values},
};

/// Bytes of memory for a checkpoint, in addition to the [`Budget`] of the other databases.
const MEMORY_BYTES: usize = 8 << 20;

/// Maximum number of table files that a checkpoint holds open.
const MAX_OPEN_FILES: i32 = 32;

/// The same for an [`Inspection`], which keeps the whole filter and index of each in memory. RocksDB
/// accepts no less, and uses ten of them for tables.
const MAX_INSPECTED_FILES: i32 = 20;

/// Maximum bytes of records that an [`Inspection`] reads in one call, even if they are much larger
/// than most of their family. Reading this much takes a fraction of a second.
const MAX_AT_ONCE: usize = 16 << 20;

/// Checkpoint of a state database, opened read-only.
pub struct Image {
    db: DB,
    dir: PathBuf,
}

/// Reason for which a checkpoint is opened.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Inspection,
    Lookups,
}

impl Image {
    /// Opens the checkpoint in `dir`, so that it can be [inspected](Self::inspect).
    ///
    /// # Errors
    /// When it is damaged or cannot be read.
    pub fn open(dir: &Path) -> Result<Self, Fatal> {
        Self::open_for(Purpose::Inspection, dir)
    }

    /// Opens the checkpoint in `dir` to read records, with less work for each table.
    pub(crate) fn reader(dir: &Path) -> Result<impl Reader + Sync + use<>, Fatal> {
        Self::open_for(Purpose::Lookups, dir)
    }

    fn open_for(purpose: Purpose, dir: &Path) -> Result<Self, Fatal> {
        log_files::check_checkpoint_manifest(dir)?;
        // Uses its own block cache. The table files of a checkpoint are the same files as the live
        // database's, so the shared cache may hold blocks that the disk has lost.
        let budget = &Budget::new(MEMORY_BYTES);
        let floor = Floor::default();
        let descriptors = Kind::State.families().iter().map(|&family| {
            let mut options = family_options(family, Kind::State, budget, &floor);
            if purpose == Purpose::Inspection {
                let mut tables = table_options(family, budget);
                tables.set_partition_pinning_tier(BlockBasedTablePinningTier::All);
                options.set_block_based_table_factory(&tables);
            }
            ColumnFamilyDescriptor::new(family.name(), options)
        });
        let mut options = database_options(Kind::State, budget);
        options.create_if_missing(false);
        options.create_missing_column_families(false);
        // Few files at a time, because the live database has its own files open. Starting the usual
        // sixteen threads to open them would take longer than opening them.
        options.set_max_open_files(MAX_OPEN_FILES);
        options.set_max_file_opening_threads(1);
        if purpose == Purpose::Inspection {
            options.set_max_open_files(MAX_INSPECTED_FILES);
            // Each of the usual 64 shards keeps a table open, whatever the limit.
            options.set_table_cache_num_shard_bits(0);
        }
        // RocksDB's info log would be sent with the checkpoint's files.
        options.set_info_logger(InfoLogger::new_callback_logger(LogLevel::Fatal, |_, _| {}));
        let db = DB::open_cf_descriptors_read_only(&options, dir, descriptors, false)
            .map_err(|cause| fatal("open", dir, cause.as_ref()))?;
        Ok(Self { db, dir: dir.to_path_buf() })
    }

    /// Starts a verification of every record.
    ///
    /// # Errors
    /// Never. Damage is reported when it is read.
    pub fn inspect(&self) -> Result<Inspection<'_>, Fatal> {
        let families = all_handles(&self.db, Kind::State).into_iter();
        Ok(Inspection { image: self, families, records: None, seen: 0 })
    }

    fn handle(&self, family: Family) -> &ColumnFamily {
        self.db.cf_handle(family.name()).expect("a state database has all of its families")
    }

    fn unreadable(&self, cause: &impl AsRef<str>) -> Fatal {
        fatal("read", &self.dir, cause.as_ref())
    }
}

/// Incremental verification of an [`Image`] by the checksums of its blocks.
///
/// A plain scan misses blocks on which a member fails later:
///
/// - The partitions of a filter. Lookups ignore their damage, and `DB::VerifyChecksum` skips them.
///   They are checked when a table is opened, if they are pinned and the read may fill the cache
///   (`BlockBasedTable::PrefetchIndexAndFilterBlocks`).
/// - Blocks below a range tombstone. A scan seeks past them, but a compaction reads them.
/// - RocksDB's default family, in which each flush reads its marker.
///
/// No read reaches a value in a blob file that a newer one hides, so that stays unverified.
pub struct Inspection<'a> {
    image: &'a Image,
    /// Families still to be read.
    families: vec::IntoIter<&'a ColumnFamily>,
    /// Records of the family that is being read.
    records: Option<DBRawIterator<'a>>,
    /// Bytes that RocksDB has read from the files so far. Garbage in blob files is never read, so an
    /// inspection that keeps pace with a transfer ends before it.
    seen: u64,
}

impl Inspection<'_> {
    /// Continues until `bytes` of the files are read, all records are read, or the limit for one
    /// call is reached.
    ///
    /// # Errors
    /// When something is damaged or cannot be read.
    pub fn read_to(&mut self, bytes: u64) -> Result<(), Fatal> {
        let mut counter = ReadCounter::start();
        let mut record_bytes = 0;
        while self.seen < bytes && record_bytes < MAX_AT_ONCE {
            match &mut self.records {
                Some(records) => match records.item() {
                    Some((key, value)) => {
                        record_bytes += key.len() + value.len();
                        records.next();
                    }
                    None => {
                        records.status().map_err(|cause| self.image.unreadable(&cause))?;
                        self.records = None;
                    }
                },
                None => {
                    let Some(handle) = self.families.next() else { break };
                    let mut options = ReadOptions::default();
                    #[allow(deprecated, reason = "nothing else reads below a range tombstone")]
                    options.set_ignore_range_deletions(true);
                    let mut records = self.image.db.raw_iterator_cf_opt(handle, options);
                    records.seek_to_first();
                    self.records = Some(records);
                }
            }
            self.seen += counter.take();
        }
        Ok(())
    }

    /// Reads all remaining records.
    ///
    /// # Errors
    /// As [`Self::read_to`].
    pub fn finish(&mut self) -> Result<(), Fatal> {
        while !self.is_finished() {
            self.read_to(u64::MAX)?;
        }
        Ok(())
    }

    /// Returns whether all records are read.
    pub fn is_finished(&self) -> bool {
        self.records.is_none() && self.families.len() == 0
    }
}

impl Reader for Image {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, Fatal> {
        let value = self.db.get_cf(self.handle(family), key);
        value.map(|value| value.map(Bytes::from)).map_err(|cause| self.unreadable(&cause))
    }

    fn scan(
        &self,
        family: Family,
        range: KeyBounds,
    ) -> Box<dyn Iterator<Item = Result<Pair, Fatal>> + Send + '_> {
        let rows = Rows::new(&self.db, self.handle(family), None, range, Values::Read);
        Box::new(Pairs::new(rows).map(|pair| pair.map_err(|cause| self.unreadable(&cause))))
    }

    fn count(&self, family: Family, range: KeyBounds) -> Result<u64, Fatal> {
        let rows = Rows::new(&self.db, self.handle(family), None, range, Values::Left);
        rows.map_or(Ok(0), Rows::count).map_err(|cause| self.unreadable(&cause))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::storage::{Batch, Engine as _, keys, rocks::RocksEngine};

    fn open_state(dir: &Path) -> RocksEngine {
        RocksEngine::open(&dir.join("db"), Kind::State, &Budget::default()).unwrap()
    }

    fn inspect(image: &Path) -> Result<(), Fatal> {
        Image::open(image)?.inspect()?.finish()
    }

    #[test]
    fn large_values_are_inspected_no_faster_than_they_are_sent() {
        const VALUES: u64 = 64;
        let dir = tempfile::tempdir().unwrap();
        let engine = open_state(dir.path());
        let mut batch = Batch::default();
        for number in 0..VALUES {
            // Random bytes do not compress.
            let value = (0..100_000).map(|_| rand::random()).collect::<Vec<u8>>();
            batch.put(Family::Current, number.to_be_bytes().to_vec(), value);
        }
        engine.write(batch, false).unwrap();
        let image = dir.path().join("image");
        engine.checkpoint(&image).unwrap();
        let image = Image::open(&image).unwrap();
        let mut inspection = image.inspect().unwrap();
        let bytes = VALUES * 100_000;
        for quarter in 1..=3 {
            inspection.read_to(bytes / 4 * quarter).unwrap();
            let records = inspection.records.as_ref().expect("values are left");
            let next = u64::from_be_bytes(records.key().unwrap().try_into().unwrap());
            assert!(next.abs_diff(VALUES / 4 * quarter) <= 1, "{next} after {quarter} quarters");
        }
        inspection.finish().unwrap();
        assert!(inspection.seen >= bytes);
    }

    /// What is left at the end of a transfer is read while the receiver hears nothing.
    #[test]
    fn an_image_of_many_files_is_inspected_as_fast_as_it_is_sent() {
        const FILES: u64 = 120;
        const FILE_BYTES: u64 = 32 << 10;
        let dir = tempfile::tempdir().unwrap();
        let engine = open_state(dir.path());
        for revision in 0..FILES {
            let mut value = vec![0; FILE_BYTES as usize];
            rand::fill(&mut value[..]);
            let mut batch = Batch::default();
            batch.put(Family::Changes, keys::change(revision, 0).to_vec(), value);
            engine.write(batch, true).unwrap();
        }
        let image = dir.path().join("image");
        engine.checkpoint(&image).unwrap();
        let files = fs::read_dir(&image).unwrap().map(|file| file.unwrap().metadata().unwrap());
        let bytes: u64 = files.map(|file| file.len()).sum();
        let image = Image::open(&image).unwrap();
        let mut inspection = image.inspect().unwrap();
        inspection.read_to(bytes / 2).unwrap();
        assert!(!inspection.is_finished());
        inspection.read_to(bytes).unwrap();
        assert!(inspection.is_finished(), "{} of {bytes} bytes", inspection.seen);
    }

    /// Makes a checkpoint with a table below level 0 in each family that has filters. Returns the
    /// tables. RocksDB opens some of them with the database, and the others at their first use.
    fn checkpoint_with_filters(image: &Path, later: Batch) -> Vec<PathBuf> {
        let dir = image.with_file_name("db");
        let engine = RocksEngine::open(&dir, Kind::State, &Budget::default()).unwrap();
        let mut batch = Batch::default();
        for family in [Family::Current, Family::Deleted, Family::Leases] {
            for number in 0..20_000_u64 {
                batch.put(family, number.to_be_bytes().to_vec(), vec![7; 8]);
            }
        }
        engine.write(batch, true).unwrap();
        engine.compact();
        let mut tables = engine.0.db.live_files().unwrap();
        tables.retain(|table| table.level > 0);
        assert_eq!(tables.len(), 3);
        engine.write(later, false).unwrap();
        engine.checkpoint(image).unwrap();
        tables.iter().map(|table| image.join(table.name.trim_start_matches('/'))).collect()
    }

    #[test]
    fn damage_is_found_in_filters_and_in_deleted_ranges() {
        let mut deletion = Batch::default();
        deletion.delete_range(Family::Current, vec![0], vec![1]);
        for later in [Batch::default(), deletion] {
            let dir = tempfile::tempdir().unwrap();
            let image = dir.path().join("image");
            for table in checkpoint_with_filters(&image, later) {
                inspect(&image).unwrap();
                let intact = fs::read(&table).unwrap();
                // The filter takes more than a twentieth of each file.
                for at in (0..20).map(|part| intact.len() * part / 20) {
                    let mut flipped = intact.clone();
                    flipped[at] ^= 4;
                    fs::write(&table, flipped).unwrap();
                    assert!(inspect(&image).is_err(), "{table:?}: {at} of {}", intact.len());
                }
                fs::write(&table, intact).unwrap();
            }
        }
    }

    /// Uses a copy of a checkpoint as its receiver would. Returns the value of `key` in each family.
    fn receive(image: &Path) -> Result<Vec<Option<Bytes>>, Fatal> {
        let copy = tempfile::tempdir().unwrap();
        for file in fs::read_dir(image).unwrap().map(Result::unwrap) {
            fs::copy(file.path(), copy.path().join(file.file_name())).unwrap();
        }
        let engine = RocksEngine::open(copy.path(), Kind::State, &Budget::default())?;
        engine.compact();
        engine.write(row_in_each_family("later"), true)?;
        Kind::State.families().iter().map(|&family| engine.get(family, b"key")).collect()
    }

    fn row_in_each_family(key: &'static str) -> Batch {
        let mut batch = Batch::default();
        for &family in Kind::State.families() {
            // Large enough for a blob file.
            batch.put(family, key, vec![7; 100_000]);
        }
        batch
    }

    #[test]
    fn a_flipped_bit_in_any_file_is_found_or_harmless() {
        /// Maximum number of bytes that are tried in each file.
        const PLACES: usize = 30;
        let dir = tempfile::tempdir().unwrap();
        let engine = open_state(dir.path());
        engine.write(row_in_each_family("key"), true).unwrap();
        let image = dir.path().join("image");
        engine.checkpoint(&image).unwrap();
        drop(engine);
        let values = receive(&image).unwrap();
        let mut missed = Vec::new();
        for file in fs::read_dir(&image).unwrap().map(|file| file.unwrap().path()) {
            let intact = fs::read(&file).unwrap();
            for at in (0..intact.len()).step_by(intact.len() / PLACES + 1) {
                let mut flipped = intact.clone();
                flipped[at] ^= 1 << (at % 8);
                fs::write(&file, flipped).unwrap();
                if inspect(&image).is_ok() && !receive(&image).is_ok_and(|found| found == values) {
                    missed.push(format!("{}: byte {at} of {}", file.display(), intact.len()));
                }
            }
            fs::write(&file, intact).unwrap();
        }
        assert!(missed.is_empty(), "{missed:#?}");
    }

    #[test]
    fn a_manifest_of_several_blocks_must_be_whole() {
        let dir = tempfile::tempdir().unwrap();
        let engine = open_state(dir.path());
        // The manifest names the first and the last key of each table.
        let mut batch = Batch::default();
        batch.put(Family::Current, vec![7; 40_000], "value");
        engine.write(batch, true).unwrap();
        let image = dir.path().join("image");
        engine.checkpoint(&image).unwrap();
        inspect(&image).unwrap();
        let manifest = image.join(fs::read_to_string(image.join("CURRENT")).unwrap().trim_end());
        let whole = fs::read(&manifest).unwrap();
        assert!(whole.len() > 64 << 10);
        fs::write(manifest, &whole[..whole.len() - 1]).unwrap();
        assert!(inspect(&image).unwrap_err().is_damage());
    }

    #[test]
    fn a_flipped_bit_of_a_checkpoint_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let budget = Budget::default();
        let engine = RocksEngine::open(&dir.path().join("db"), Kind::State, &budget).unwrap();
        let mut batch = Batch::default();
        for number in 0..1000_u64 {
            batch.put(Family::Current, number.to_be_bytes().to_vec(), vec![7; 100]);
        }
        engine.write(batch, false).unwrap();
        let image = dir.path().join("image");
        engine.checkpoint(&image).unwrap();
        let names = || {
            let entries = fs::read_dir(&image).unwrap();
            let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name()).collect();
            names.sort();
            names
        };
        let before = names();
        inspect(&image).unwrap();
        assert_eq!(names(), before, "the checkpoint stays as it is");

        let table = before.iter().find(|name| name.to_string_lossy().ends_with(".sst")).unwrap();
        let mut bytes = fs::read(image.join(table)).unwrap();
        bytes[20] ^= 4;
        fs::write(image.join(table), bytes).unwrap();
        let damaged = inspect(&image).unwrap_err();
        assert!(damaged.to_string().contains("damaged"), "{damaged}");
    }
}
