//! Keeps the [range counts](range_counts) small enough to be of use, in the background.

use super::StateMachine;
use crate::{
    error::Fatal,
    machine::store::range_counts::{self, RangeCounts},
    storage::{Engine, Reader as _},
};

/// Pace of the splits of segments on a member that is never idle.
#[derive(Debug)]
pub(super) struct Counting {
    /// Number of keys that a split counts.
    segment_keys: u64,
    /// Rows written for which no split was made yet. A new key writes three, so the splits are
    /// faster than segments can grow.
    written_rows: u64,
}

impl Default for Counting {
    fn default() -> Self {
        Self { segment_keys: range_counts::SEGMENT_KEYS, written_rows: 0 }
    }
}

impl Counting {
    pub fn note_written(&mut self, rows: usize) {
        self.written_rows += rows as u64;
    }
}

impl<E: Engine> StateMachine<E> {
    /// Sets the number of keys in a segment of the range counts, and forgets the counts. The default
    /// is 1,024.
    #[must_use]
    pub fn counting_in_segments_of(mut self, keys: u64) -> Self {
        self.counting.segment_keys = keys.max(1);
        self.reset_counts();
        self
    }

    /// Returns whether [`StateMachine::count_segments`] has work to do.
    pub fn is_counting(&self) -> bool {
        self.store.reader().has_key_index() && self.range_counts().needs_split()
    }

    /// Counts the keys of up to `max_segments` new segments, which later counts need not walk. The
    /// call has no visible effect except on the cost of reads.
    ///
    /// # Errors
    /// When the disk refuses a read.
    pub fn count_segments(&mut self, max_segments: u64) -> Result<(), Fatal> {
        for _ in (0..max_segments).take_while(|_| self.is_counting()) {
            self.range_counts().split(self.engine())?;
        }
        Ok(())
    }

    /// Like [`StateMachine::count_segments`], with a number that keeps up with the rows written.
    pub(super) fn count_for_written(&mut self) -> Result<(), Fatal> {
        let segments = self.counting.written_rows / self.counting.segment_keys;
        self.counting.written_rows %= self.counting.segment_keys;
        self.count_segments(segments)
    }

    pub(super) fn reset_counts(&self) {
        self.range_counts().reset(self.applied.revision, self.counting.segment_keys);
    }

    pub(super) fn range_counts(&self) -> &RangeCounts {
        &self.store.reader().range_counts
    }
}
