//! Unlinking of table files whose changes were compacted away, and estimates of how much space a
//! full compaction frees.

use std::sync::atomic::Ordering;

use rocksdb::{Range, properties};

use super::RocksEngine;
use crate::{
    error::Fatal,
    storage::{Engine as _, Family, keys},
};

impl RocksEngine {
    /// Returns whether there may be table files with only changes below the
    /// [`Floor`](crate::storage::Floor).
    pub fn has_forgotten(&self) -> bool {
        self.0.unlinked.load(Ordering::Relaxed) < self.0.floor.of(Family::Changes)
    }

    /// Returns the bytes in table files of changes that the last compaction of the key space made
    /// obsolete, whether or not the files can be unlinked yet.
    pub fn forgotten_bytes(&self) -> u64 {
        let (first, end) =
            (keys::change(0, 0), keys::change(self.0.floor.awaited(Family::Changes), 0));
        let changes = self.handle(Family::Changes);
        self.0.db.get_approximate_sizes_cf(changes, &[Range::new(&first, &end)]).iter().sum()
    }

    /// Estimates the bytes of keys that were deleted but not yet removed by a RocksDB compaction,
    /// from the number of deletions. Changes count like the records they belong to.
    ///
    /// # Errors
    /// When the disk refuses.
    pub fn deleted_bytes(&self) -> Result<u64, Fatal> {
        let in_memory = |counts: [_; 2]| -> u64 {
            counts.into_iter().map(|name| self.property(Family::Current, name)).sum()
        };
        let mut entries = in_memory([
            properties::NUM_ENTRIES_ACTIVE_MEM_TABLE,
            properties::NUM_ENTRIES_IMM_MEM_TABLES,
        ]);
        let mut deletions = in_memory([
            properties::NUM_DELETES_ACTIVE_MEM_TABLE,
            properties::NUM_DELETES_IMM_MEM_TABLES,
        ]);
        let files =
            self.0.db.live_files().map_err(|cause| self.fatal("list the files of", &cause))?;
        for file in files.iter().filter(|file| file.column_family_name == Family::Current.name()) {
            entries += file.num_entries;
            deletions += file.num_deletions;
        }
        Ok(deleted_part(self.size_bytes(), entries, deletions))
    }

    /// Unlinks table files that hold only changes below the [`Floor`](crate::storage::Floor),
    /// without reading or rewriting them. Starts with the oldest and unlinks at least one, until
    /// `max_bytes` are reached.
    ///
    /// # Errors
    /// When the disk refuses.
    pub fn unlink_forgotten(&self, max_bytes: usize) -> Result<(), Fatal> {
        let floor = self.0.floor.of(Family::Changes);
        if floor == 0 || self.0.unlinked.load(Ordering::Relaxed) >= floor {
            return Ok(());
        }
        // No reader sees anything in these files, so unlinking them cannot expose older versions of
        // the same keys. Both ends of the range are inclusive.
        let (first, last) = (keys::change(0, 0), keys::change(floor - 1, u32::MAX));
        let Some(last) = portion(self.forgotten_files(&last)?, max_bytes) else {
            self.0.unlinked.fetch_max(floor, Ordering::Relaxed);
            return Ok(());
        };
        let unlinked = self.delete_files(Family::Changes, &first, &last);
        self.changed("delete compacted changes of", unlinked)
    }

    /// Returns the last key and the size of every table file that ends at or before `last` and can
    /// be unlinked. Files that were never compacted (level 0) cannot.
    fn forgotten_files(&self, last: &[u8]) -> Result<Vec<(Vec<u8>, usize)>, Fatal> {
        let files =
            self.0.db.live_files().map_err(|cause| self.fatal("list the files of", &cause))?;
        let of_changes = files
            .into_iter()
            .filter(|file| file.column_family_name == Family::Changes.name() && file.level > 0);
        Ok(of_changes
            .filter_map(|file| file.end_key.map(|end| (end, file.size)))
            .filter(|(end, _)| end[..] <= *last)
            .collect())
    }
}

/// Returns the share of `bytes` that deletions hide, if each deletion hides one other entry.
fn deleted_part(bytes: u64, entries: u64, deletions: u64) -> u64 {
    let records = entries.saturating_sub(deletions);
    if deletions >= records && deletions > 0 {
        return bytes;
    }
    let part = u128::from(bytes) * u128::from(deletions) / u128::from(records.max(1));
    u64::try_from(part).unwrap_or(bytes)
}

/// Returns the key up to which to unlink files, which are given by last key and size. Selects the
/// oldest, at least one, until `max_bytes` are reached.
fn portion(mut files: Vec<(Vec<u8>, usize)>, max_bytes: usize) -> Option<Vec<u8>> {
    files.sort_unstable();
    let mut bytes = 0_usize;
    let enough = files.iter().position(|(_, size)| {
        bytes = bytes.saturating_add(*size);
        bytes >= max_bytes
    });
    files.truncate(enough.map_or(files.len(), |last| last + 1));
    files.pop().map(|(last, _)| last)
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;
    use crate::storage::Batch;
    use crate::storage::rocks::{Budget, Kind};

    #[test]
    fn the_space_that_a_rewrite_frees_is_estimated() {
        const RECORDS: u64 = 100;
        const BYTES: usize = 10_000;
        let dir = TempDir::new().unwrap();
        let engine = RocksEngine::open(dir.path(), Kind::State, &Budget::new(4 << 20)).unwrap();
        let write = |change: &dyn Fn(&mut Batch, u64)| {
            let mut batch = Batch::default();
            (0..RECORDS).for_each(|number| change(&mut batch, number));
            engine.write(batch, true).unwrap();
        };
        write(&|batch, number| {
            let mut value = vec![0; BYTES];
            rand::fill(&mut value[..]);
            batch.put(Family::Changes, keys::change(number, 0).to_vec(), value);
            batch.put(Family::Current, number.to_be_bytes().to_vec(), vec![0; 10]);
        });
        assert_eq!(engine.forgotten_bytes(), 0);
        assert_eq!(engine.deleted_bytes().unwrap(), 0);
        engine.floor().compacted(RECORDS / 2, RECORDS / 2);
        let (forgotten, all) = (engine.forgotten_bytes(), RECORDS * BYTES as u64);
        assert!((all * 2 / 5..all * 3 / 5).contains(&forgotten), "{forgotten} of {all}");
        write(&|batch, number| {
            if number % 4 == 0 {
                batch.delete(Family::Current, number.to_be_bytes().to_vec());
            }
        });
        let deleted = engine.deleted_bytes().unwrap();
        assert!((all / 5..all * 2 / 5).contains(&deleted), "{deleted} of {all}");
    }

    #[test]
    fn the_estimated_deleted_part_is_at_most_everything() {
        for (entries, deletions, part) in
            [(0, 0, 0), (9, 0, 0), (100, 20, 25), (10, 5, 100), (10, 9, 100), (3, 3, 100)]
        {
            assert_eq!(deleted_part(100, entries, deletions), part, "{deletions} of {entries}");
        }
    }

    #[test]
    fn a_portion_has_the_oldest_files_and_at_least_one() {
        let files = |sizes: &[usize]| -> Vec<(Vec<u8>, usize)> {
            sizes.iter().enumerate().rev().map(|(key, size)| (vec![key as u8], *size)).collect()
        };
        for (sizes, max_bytes, last) in [
            (&[][..], 10, None),
            (&[50], 10, Some(0)),
            (&[50, 50], 0, Some(0)),
            (&[4, 4, 4, 4], 9, Some(2)),
            (&[4, 4, 4, 4], 8, Some(1)),
            (&[4, 4], usize::MAX, Some(1)),
        ] {
            let expected = last.map(|key: u8| vec![key]);
            assert_eq!(portion(files(sizes), max_bytes), expected, "{sizes:?}, {max_bytes}");
        }
    }
}
