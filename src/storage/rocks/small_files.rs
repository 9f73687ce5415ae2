//! Merges small table files that RocksDB leaves alone.
//!
//! The history is written in key order, and so are many records. RocksDB moves such a file from
//! level to level without reading it (`Compaction::IsTrivialMove`), however small it is. So every
//! early flush, as for a snapshot, would leave files for ever. Merging each run of small neighbours
//! keeps the number of files in proportion to the data.

use std::sync::atomic::{AtomicU64, Ordering};

use rocksdb::{BottommostLevelCompaction, CompactOptions, LiveFile, properties};

use super::{RocksEngine, options::MIB};
use crate::error::Fatal;

/// Size below which a file is small. Files from full write buffers are mostly larger, and are never
/// rewritten.
const SMALL_FILE_BYTES: usize = 2 * MIB;

/// Minimum number of small neighbours that are merged. The result may be small and be merged again,
/// so this also bounds how often that happens.
const MIN_RUN: usize = 8;

/// Bytes after which a run ends, so that each merge is brief.
const MAX_RUN_BYTES: usize = 32 * MIB;

/// Version of the set of files in which no run was found.
#[derive(Debug, Default)]
pub(super) struct Examined(AtomicU64);

impl RocksEngine {
    /// Returns whether files have changed since [`Self::merge_small_files`] last found no work.
    pub fn has_new_files(&self) -> bool {
        self.0.examined.0.load(Ordering::Relaxed) != self.files_version()
    }

    /// Returns a number that rises with every flush and compaction.
    fn files_version(&self) -> u64 {
        self.total(properties::CURRENT_SUPER_VERSION_NUMBER)
    }

    /// Merges one run of small files in each family that has one. Blocks the caller, but neither
    /// readers nor writers.
    ///
    /// # Errors
    /// When the files cannot be listed.
    pub fn merge_small_files(&self) -> Result<(), Fatal> {
        let version = self.files_version();
        let mut files =
            self.0.db.live_files().map_err(|cause| self.fatal("list the files of", &cause))?;
        // Level 0 has its own trigger, and its files may overlap.
        files.retain(|file| file.level > 0);
        files.sort_unstable_by(|a, b| (a.level, &a.start_key).cmp(&(b.level, &b.start_key)));
        let mut options = CompactOptions::default();
        options.set_exclusive_manual_compaction(false);
        options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
        for &family in self.0.kind.families() {
            let own: Vec<_> =
                files.iter().filter(|file| file.column_family_name == family.name()).collect();
            let Some([first, .., last]) = first_run(&own) else { continue };
            let handle = self.handle(family);
            // A failure is a background error, which fails the next write.
            self.0.db.compact_range_cf_opt(
                handle,
                first.start_key.as_ref(),
                last.end_key.as_ref(),
                &options,
            );
        }
        // A merge has raised the version, so the next call looks for further runs.
        self.0.examined.0.store(version, Ordering::Relaxed);
        Ok(())
    }
}

/// Returns the first run worth merging among a family's files, which are sorted by level and key.
fn first_run<'a>(files: &'a [&'a LiveFile]) -> Option<&'a [&'a LiveFile]> {
    let levels = files.chunk_by(|one, next| one.level == next.level);
    let runs = levels.flat_map(|level| level.split(|file| file.size >= SMALL_FILE_BYTES));
    let mut runs = runs.filter(|run| run.len() >= MIN_RUN).map(shortened);
    // A merge rewrites all that the run overlaps in lower levels. RocksDB merges such files by
    // itself when it moves them down.
    runs.find(|run| bytes_below(run, files) <= MAX_RUN_BYTES)
}

/// Returns the first files of a run that have at most [`MAX_RUN_BYTES`].
fn shortened<'a>(run: &'a [&'a LiveFile]) -> &'a [&'a LiveFile] {
    let mut bytes = 0;
    let within = run.iter().take_while(|file| {
        bytes += file.size;
        bytes <= MAX_RUN_BYTES
    });
    &run[..within.count()]
}

/// Returns the size of the files in lower levels that a run overlaps.
fn bytes_below(run: &[&LiveFile], files: &[&LiveFile]) -> usize {
    let [first, .., last] = run else { return 0 };
    let below = files.iter().filter(|file| file.level > first.level);
    let overlapped =
        below.filter(|file| file.start_key <= last.end_key && first.start_key <= file.end_key);
    overlapped.map(|file| file.size).sum()
}

#[cfg(test)]
mod tests {
    use std::ops::Bound;

    use rocksdb::WaitForCompactOptions;
    use tempfile::TempDir;

    use super::*;
    use crate::storage::{
        Batch, Engine as _, Family, Reader as _, keys,
        rocks::{Budget, Kind},
    };

    #[test]
    fn small_files_are_merged_and_large_ones_are_left() {
        const FLUSHES: u64 = 41;
        let dir = TempDir::new().unwrap();
        let engine = RocksEngine::open(dir.path(), Kind::State, &Budget::default()).unwrap();
        for revision in 0..FLUSHES {
            let mut value = vec![0; if revision == 20 { SMALL_FILE_BYTES } else { 100 }];
            rand::fill(&mut value[..]);
            let mut batch = Batch::default();
            batch.put(Family::Changes, keys::change(revision, 0).to_vec(), value);
            engine.write(batch, true).unwrap();
            engine.0.db.wait_for_compact(&WaitForCompactOptions::default()).unwrap();
        }
        let files = || {
            let mut files = engine.0.db.live_files().unwrap();
            files.retain(|file| file.column_family_name == Family::Changes.name());
            files
        };
        let large = || files().into_iter().find(|file| file.size >= SMALL_FILE_BYTES).unwrap().name;
        let large_before = large();
        assert!(files().len() > 30, "RocksDB merges them by itself now");

        for _ in 0..4 {
            engine.merge_small_files().unwrap();
        }
        assert!(!engine.has_new_files());
        let merged = files().iter().filter(|file| file.level > 0).count();
        assert_eq!(merged, 3);
        assert_eq!(large(), large_before);
        let everything = (Bound::Unbounded, Bound::Unbounded);
        assert_eq!(engine.count(Family::Changes, everything).unwrap(), FLUSHES);
    }
}
