//! Frees the space of outdated records after a compaction of the history.
//!
//! RocksDB merges files when new data pushes it to, so a store that has calmed down would keep its
//! outdated records for ever. Whoever compacts the history expects the space back. A trim
//! therefore estimates the garbage, and rewrites files if it is a sixth of the database. The cost
//! of the rewrites so stays in proportion to what was written.

use rocksdb::{BottommostLevelCompaction, CompactOptions, LiveFile, properties};

use super::{RocksEngine, merging::OUTDATED_APART, rows};
use crate::{
    error::Fatal,
    storage::{Engine as _, Family, keys},
};

/// Divisor of the database's size that gives the garbage from which on files are rewritten.
const TRIM_FROM_ONE_IN: u64 = 6;

/// Divisor of the database's size that gives the garbage that a trim leaves in blob files.
const LEAVE_ONE_IN: u64 = 10;

/// Shares of the blob files, oldest first and in thousandths, that are rewritten one after the
/// other until little garbage is left. Most garbage is usually in the oldest files.
const BLOB_PASSES: [u32; 3] = [250, 500, 1000];

impl RocksEngine {
    /// Rewrites files of a state database if that is likely to free a sixth of it, and at least
    /// `min_bytes`. Returns whether it did. Blocks the caller, but neither readers nor writers.
    ///
    /// # Errors
    /// When the files cannot be listed.
    pub fn trim(&self, min_bytes: u64) -> Result<bool, Fatal> {
        self.trim_within(min_bytes, || self.free_bytes())
    }

    /// Like [`trim`](Self::trim). Skips each rewrite whose files take more than half of the free
    /// disk: a snapshot's hard links may keep all old files, and a full disk ends the member.
    pub(super) fn trim_within(
        &self,
        min_bytes: u64,
        free_bytes: impl Fn() -> u64,
    ) -> Result<bool, Fatal> {
        if self.garbage_bytes()? < min_bytes.max(self.size_bytes() / TRIM_FROM_ONE_IN) {
            return Ok(false);
        }
        let copied_bytes = |family, blob_thousandths: u32| {
            self.property(family, properties::LIVE_SST_FILES_SIZE)
                + self.apart_bytes() / 1000 * u64::from(blob_thousandths)
        };
        // Files of old changes could not be unlinked if they are in level 0, or have later ones too.
        let floor = keys::change(self.0.floor.of(Family::Changes), 0);
        for family in [Family::Changes, Family::Current, Family::Deleted, Family::History] {
            let end = (family == Family::Changes).then_some(&floor[..]);
            // Every merge of the newest records also rewrites their oldest blob files.
            let thousandths = if family == Family::Current { self.0.merging.cleared() } else { 0 };
            if copied_bytes(family, thousandths) <= free_bytes() / 2 {
                self.merge(family, end, BottommostLevelCompaction::IfHaveCompactionFilter);
            }
        }
        // RocksDB knows the garbage in blob files only now that the outdated rows are dropped.
        for thousandths in BLOB_PASSES {
            let garbage = self.property(Family::Current, OUTDATED_APART);
            let copied = copied_bytes(Family::Current, thousandths);
            if garbage <= self.size_bytes() / LEAVE_ONE_IN || copied > free_bytes() / 2 {
                break;
            }
            self.clear_values(thousandths);
            self.merge(Family::Current, None, BottommostLevelCompaction::ForceOptimized);
            self.clear_values(self.0.merging.cleared());
        }
        Ok(true)
    }

    /// Ends a running trim or defragmentation without loss, and lets later ones do nothing. This is
    /// for a database that is about to close.
    pub fn stop_rewrites(&self) {
        rows::disable_manual_compaction(&self.0.db);
    }

    /// Estimates the bytes of outdated records and compacted changes in the files.
    fn garbage_bytes(&self) -> Result<u64, Fatal> {
        let mut files =
            self.0.db.live_files().map_err(|cause| self.fatal("list the files of", &cause))?;
        files.retain(|file| file.column_family_name == Family::Current.name());
        let in_blobs = self.property(Family::Current, OUTDATED_APART);
        let hidden = hidden_bytes(&files, self.apart_bytes().saturating_sub(in_blobs));
        Ok(hidden + in_blobs + self.forgotten_bytes())
    }

    /// Merges the files of a family up to a key into its last level. A failure is a background
    /// error, which fails the next write.
    fn merge(&self, family: Family, end: Option<&[u8]>, last_level: BottommostLevelCompaction) {
        let mut options = CompactOptions::default();
        options.set_exclusive_manual_compaction(false);
        options.set_bottommost_level_compaction(last_level);
        self.0.db.compact_range_cf_opt(self.handle(family), None::<&[u8]>, end, &options);
    }
}

/// Estimates the bytes that newer rows hide in the table files of a family and in its blob files.
/// Each row above the last level is taken to hide one of its own size or one of the mean size,
/// whichever gives more: a deletion or a pointer is far smaller than what it replaces.
fn hidden_bytes(files: &[LiveFile], blob_bytes: u64) -> u64 {
    // The files of level 0 overlap each other, so it never counts as the last one.
    let last_level = files.iter().map(|file| file.level).fold(1, i32::max);
    let sum = |is_last: bool| {
        let files = files.iter().filter(|file| (file.level == last_level) == is_last);
        files
            .fold((0, 0), |(bytes, rows), file| (bytes + file.size as u64, rows + file.num_entries))
    };
    let (new_bytes, new_rows) = sum(false);
    let (old_bytes, old_rows) = sum(true);
    let hidden_part = (new_rows as f64 / old_rows.max(1) as f64).min(1.0);
    new_bytes.max(((old_bytes + blob_bytes) as f64 * hidden_part) as u64)
}
