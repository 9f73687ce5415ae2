//! Read-only access to a checkpoint on disk.

use std::{
    collections::VecDeque,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use rocksdb::{
    ColumnFamily, ColumnFamilyDescriptor, DB, DBRawIterator, InfoLogger, LogLevel, ReadOptions,
};

use super::{
    APART_BYTES, Budget, Kind, fatal, log_files,
    options::{database_options, family_options},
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

/// Maximum bytes of records that an [`Inspection`] reads in one call, even if they are much larger
/// than most of their family. Reading this much takes a fraction of a second.
const MAX_AT_ONCE: usize = 16 << 20;

/// Checkpoint of a state database, opened read-only.
pub struct Image {
    db: DB,
    dir: PathBuf,
}

impl Image {
    /// Opens the checkpoint in `dir`.
    ///
    /// # Errors
    /// When it is damaged or cannot be read.
    pub fn open(dir: &Path) -> Result<Self, Fatal> {
        log_files::check_manifest(dir)?;
        // Uses its own block cache. The table files of a checkpoint are the same files as the live
        // database's, so the shared cache may hold blocks that the disk has lost.
        let budget = &Budget::new(MEMORY_BYTES);
        let floor = Floor::default();
        let descriptors = Kind::State.families().iter().map(|&family| {
            let options = family_options(family, Kind::State, budget, &floor);
            ColumnFamilyDescriptor::new(family.name(), options)
        });
        let mut options = database_options(Kind::State, budget);
        options.create_if_missing(false);
        options.create_missing_column_families(false);
        // Few files at a time, because the live database has its own files open. Starting the usual
        // sixteen threads to open them would take longer than opening them.
        options.set_max_open_files(MAX_OPEN_FILES);
        options.set_max_file_opening_threads(1);
        // RocksDB's info log would be sent with the checkpoint's files.
        options.set_info_logger(InfoLogger::new_callback_logger(LogLevel::Fatal, |_, _| {}));
        let db = DB::open_cf_descriptors_read_only(&options, dir, descriptors, false)
            .map_err(|cause| fatal("open", dir, cause.as_ref()))?;
        Ok(Self { db, dir: dir.to_path_buf() })
    }

    /// Starts a verification of every record.
    ///
    /// # Errors
    /// When the list of table files cannot be read.
    pub fn inspect(&self) -> Result<Inspection<'_>, Fatal> {
        let tables = self.db.live_files().map_err(|cause| self.unreadable(&cause))?;
        let families = Kind::State.families().iter().map(|&family| {
            let tables = tables.iter().filter(|table| table.column_family_name == family.name());
            // The list contains only table files, not blob files (`GetLiveFilesMetaData` in
            // `db/version_set.cc`).
            let apart = self.db.property_int_value_cf(self.handle(family), APART_BYTES);
            let apart = apart.ok().flatten().unwrap_or(0) as f64;
            let (bytes, records) = tables.fold((apart, 0.0), |(bytes, records), table| {
                (bytes + table.size as f64, records + table.num_entries as f64)
            });
            (family, if records > 0.0 { bytes / records } else { 0.0 })
        });
        Ok(Inspection { image: self, families: families.collect(), family: None, seen: 0.0 })
    }

    fn handle(&self, family: Family) -> &ColumnFamily {
        self.db.cf_handle(family.name()).expect("a state database has all of its families")
    }

    fn unreadable(&self, cause: &impl AsRef<str>) -> Fatal {
        fatal("read", &self.dir, cause.as_ref())
    }
}

/// Incremental verification of every record of an [`Image`]. It finds all damage, since each block
/// of a table has a checksum.
pub struct Inspection<'a> {
    image: &'a Image,
    /// Families still to be read, each with the average bytes that a record takes in its files.
    families: VecDeque<(Family, f64)>,
    /// The family that is being read, with the same average.
    family: Option<(DBRawIterator<'a>, f64)>,
    /// Estimated bytes of files that the records read so far take, by that average. Never exceeds
    /// the size of all files, because overwritten records are skipped.
    seen: f64,
}

impl Inspection<'_> {
    /// Continues until the records read so far take `bytes` of the files, all are read, or the
    /// limit for one call is reached.
    ///
    /// # Errors
    /// When something is damaged or cannot be read.
    pub fn read_to(&mut self, bytes: u64) -> Result<(), Fatal> {
        let mut read = 0;
        while self.seen < bytes as f64 && read < MAX_AT_ONCE {
            let Some((records, bytes_each)) = &mut self.family else {
                let Some((family, bytes_each)) = self.families.pop_front() else { break };
                let mut options = ReadOptions::default();
                options.fill_cache(false);
                let handle = self.image.handle(family);
                let mut records = self.image.db.raw_iterator_cf_opt(handle, options);
                records.seek_to_first();
                self.family = Some((records, bytes_each));
                continue;
            };
            if let Some((key, value)) = records.item() {
                read += key.len() + value.len();
                records.next();
                self.seen += *bytes_each;
            } else {
                records.status().map_err(|cause| self.image.unreadable(&cause))?;
                self.family = None;
            }
        }
        Ok(())
    }

    /// Reads all remaining records.
    ///
    /// # Errors
    /// As [`Self::read_to`].
    pub fn finish(&mut self) -> Result<(), Fatal> {
        while self.family.is_some() || !self.families.is_empty() {
            self.read_to(u64::MAX)?;
        }
        Ok(())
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
    use crate::storage::{Batch, Engine as _, rocks::RocksEngine};

    fn inspect(image: &Path) -> Result<(), Fatal> {
        Image::open(image)?.inspect()?.finish()
    }

    #[test]
    fn large_values_are_inspected_no_faster_than_they_are_sent() {
        const VALUES: u64 = 64;
        let dir = tempfile::tempdir().unwrap();
        let engine =
            RocksEngine::open(&dir.path().join("db"), Kind::State, &Budget::default()).unwrap();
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
            let (records, _) = inspection.family.as_ref().expect("values are left");
            let next = u64::from_be_bytes(records.key().unwrap().try_into().unwrap());
            assert!(next.abs_diff(VALUES / 4 * quarter) <= 1, "{next} after {quarter} quarters");
        }
        inspection.finish().unwrap();
        assert!(inspection.seen >= bytes as f64 * 0.99);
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
