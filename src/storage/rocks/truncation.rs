//! Truncation of the raft log: frees the files and the memory of the dropped entries early.

use rocksdb::{FlushOptions, properties};

use super::RocksEngine;
use crate::{
    error::Fatal,
    storage::{BatchOp, Family, keys},
};

/// Minimum bytes of a write buffer that is flushed before it is full, unless that is more than half
/// of it. Each flush starts a new write-ahead log.
const EARLY_FLUSH_BYTES: u64 = 16 << 20;

/// A write buffer is flushed early if no more than one in this many of its entries is left.
const WRITTEN_FOR_LEFT: u64 = 5;

/// Number of files in level 0 from which no flush is started. RocksDB makes the caller wait from
/// 19 on, or while other write buffers await their flush (`WaitUntilFlushWouldNotStallWrites`).
const BUSY_FILES: u64 = 16;

impl RocksEngine {
    /// Frees the entries that these operations have deleted.
    ///
    /// Files are unlinked at once, so three conditions must hold. The range tombstone must be
    /// durable. No snapshot may need the files. No entry may have been written into the range
    /// again. The log's only writer calls this within its write.
    pub(super) fn free_truncated(&self, ops: &[BatchOp]) -> Result<(), Fatal> {
        for op in ops {
            let BatchOp::DeleteRange(Family::Entries, from, to) = op else { continue };
            let refilled = ops.iter().any(
                |op| matches!(op, BatchOp::Put(Family::Entries, key, _) if from <= key && key < to),
            );
            if refilled || self.total(properties::NUM_SNAPSHOTS) > 0 {
                continue;
            }
            let (Ok(first), Ok(end)) = (keys::entry_index(from), keys::entry_index(to)) else {
                continue;
            };
            if first < end {
                // Compaction would have to read and rewrite these files. RocksDB treats the end as
                // inclusive, and `to` itself must survive.
                let last = keys::entry(end - 1);
                self.changed("truncate", self.delete_files(Family::Entries, from, &last))?;
            }
            if first == 0 {
                self.flush_if_mostly_truncated(end)?;
            }
        }
        Ok(())
    }

    /// Starts a flush if few entries of the write buffer are left, from index `first` on.
    ///
    /// A write buffer keeps deleted entries until its flush, which writes only the others. So this
    /// is the cheapest moment to free its memory.
    fn flush_if_mostly_truncated(&self, first: u64) -> Result<(), Fatal> {
        let of_buffer = |property| self.property(Family::Entries, property);
        let half_full = self.0.budget.of(self.0.kind).buffers.family_bytes() as u64 / 2;
        if of_buffer(properties::CUR_SIZE_ACTIVE_MEM_TABLE) < EARLY_FLUSH_BYTES.min(half_full) {
            return Ok(());
        }
        // Entries have no gaps, so one lookup tells whether more than this number are left.
        let few = of_buffer(properties::NUM_ENTRIES_ACTIVE_MEM_TABLE) / WRITTEN_FOR_LEFT;
        let beyond = keys::entry(first.saturating_add(few));
        if self.pinned(Family::Entries, &beyond)?.is_some()
            || self.total(properties::NUM_IMMUTABLE_MEM_TABLE) > 0
            || self.total(&properties::num_files_at_level(0)) >= BUSY_FILES
        {
            return Ok(());
        }
        let mut options = FlushOptions::default();
        options.set_wait(false);
        let handles = super::all_handles(&self.0.db, self.0.kind);
        self.changed("flush", self.0.db.flush_cfs_opt(&handles, &options))
    }
}
