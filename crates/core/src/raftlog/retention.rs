//! Decides how much old log is kept for members that lack it.
//!
//! A member that lacks a compacted entry needs a copy of all data. So the log is kept for it as long
//! as that is the cheaper way. Once it is not, nothing is kept for that member: a part of what it
//! lacks would not spare it the copy.

use std::collections::VecDeque;

/// Size of the state below which no log is kept for it: its copy takes less than a second.
const MIN_STATE_BYTES: u64 = 32 << 20;

/// Bytes of log that are kept for an archive even if a new base would be cheaper. Its gap would be
/// moments that cannot be restored.
const MIN_UNARCHIVED_BYTES: u64 = 256 << 20;

/// The log is measured in steps of one in this many of its bytes.
const STEPS: u64 = 1024;

/// Sizes that limit the log, as last measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Space {
    /// Size of the state database, but no more than its quota.
    pub state_bytes: u64,
    /// Free space on the disk of the log.
    pub free_bytes: u64,
}

/// A place in the log.
#[derive(Debug, Clone, Copy)]
struct Mark {
    index: u64,
    /// Value of `appended` after the entry at `index`.
    appended: u64,
}

/// Size of the log from each index on, and the limits for it.
#[derive(Debug)]
pub struct Retention {
    /// The log starts after this index.
    truncated: u64,
    /// Bytes of all entries since the start, and of those that were there then.
    appended: u64,
    /// Ascending. The first is at or before `truncated`.
    marks: VecDeque<Mark>,
    space: Space,
}

impl Retention {
    /// Starts with a log that has `bytes` in the entries after `truncated`, up to `last`.
    pub fn new(truncated: u64, last: u64, bytes: u64) -> Self {
        let marks = [Mark { index: truncated, appended: 0 }, Mark { index: last, appended: bytes }];
        let space = Space { state_bytes: 0, free_bytes: u64::MAX };
        Self { truncated, appended: bytes, marks: marks.into(), space }
    }

    /// Records new sizes of the state and the disk.
    pub fn measured(&mut self, space: Space) {
        self.space = space;
    }

    /// Returns the size of the state as last measured.
    pub fn state_bytes(&self) -> u64 {
        self.space.state_bytes
    }

    /// Records that entries of so many bytes now end the log at `last`. Entries that they replace
    /// may go on counting.
    pub fn append(&mut self, last: u64, bytes: u64) {
        self.appended += bytes;
        self.marks.truncate(self.marks.partition_point(|mark| mark.index < last).max(1));
        let unmarked = self.appended - self.marks.back().map_or(0, |mark| mark.appended);
        if unmarked >= self.log_bytes() / STEPS {
            self.marks.push_back(Mark { index: last, appended: self.appended });
        }
    }

    /// Records that the log now starts after `index`.
    pub fn compact(&mut self, index: u64) {
        self.truncated = index;
        self.marks.drain(..self.mark_at(index));
    }

    /// Records that a snapshot of this index has replaced the log.
    pub fn install(&mut self, index: u64) {
        *self = Self { space: self.space, ..Self::new(index, index, 0) };
    }

    /// Returns the size of the log, rounded up.
    pub fn log_bytes(&self) -> u64 {
        self.bytes_after(self.truncated)
    }

    /// Returns the size of the entries after `index`, rounded up.
    pub fn bytes_after(&self, index: u64) -> u64 {
        self.appended - self.marks.get(self.mark_at(index)).map_or(0, |mark| mark.appended)
    }

    /// Returns whether to keep the entries after `index` for a member that lacks them: all are
    /// there, and they take at most half the size of the state and a quarter of the room on the
    /// disk. A byte of the log costs its receiver more than a byte of a copy, since it is applied.
    pub fn is_worth_keeping(&self, index: u64) -> bool {
        let Space { state_bytes, .. } = self.space;
        index >= self.truncated
            && state_bytes >= MIN_STATE_BYTES
            && self.bytes_after(index) <= (state_bytes / 2).min(self.room() / 4)
    }

    /// Like [`Retention::is_worth_keeping`], for an archive that lacks the entries.
    pub fn is_worth_archiving(&self, index: u64) -> bool {
        let max_bytes = (self.space.state_bytes / 2).max(MIN_UNARCHIVED_BYTES);
        index >= self.truncated && self.bytes_after(index) <= max_bytes.min(self.room() / 4)
    }

    /// Returns whether the entries after `index` may be kept for a stronger reason than their cost:
    /// they take at most half of the room on the disk.
    pub fn has_room_for(&self, index: u64) -> bool {
        self.bytes_after(index) <= self.room() / 2
    }

    /// Returns the space that would be free without the log.
    fn room(&self) -> u64 {
        self.space.free_bytes.saturating_add(self.log_bytes())
    }

    /// Returns the place of the last mark at or before `index`, or of the first mark.
    fn mark_at(&self, index: u64) -> usize {
        self.marks.partition_point(|mark| mark.index <= index).saturating_sub(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_log_is_measured_closely_with_few_marks() {
        const ENTRIES: u64 = 1_000_000;
        let mut retention = Retention::new(0, 0, 0);
        (1..=ENTRIES).for_each(|index| retention.append(index, 1000));
        assert!(retention.marks.len() < 10_000, "{} marks", retention.marks.len());
        retention.compact(1234);
        for index in (1234..=ENTRIES).step_by(997) {
            let excess = retention.bytes_after(index) - (ENTRIES - index) * 1000;
            assert!(excess <= ENTRIES * 1000 / STEPS + 1000, "{excess} after {index}");
        }
    }

    #[test]
    fn an_archive_that_is_away_never_fills_the_disk() {
        const MIB: u64 = 1 << 20;
        for (log, state, free, is_kept) in [
            (200, 1, 9000, true),
            (300, 1, 9000, false),
            (300, 700, 9000, true),
            (200, 700, 500, false),
        ] {
            let mut retention = Retention::new(0, 10, log * MIB);
            retention.measured(Space { state_bytes: state * MIB, free_bytes: free * MIB });
            assert_eq!(retention.is_worth_archiving(0), is_kept, "{log} {state} {free}");
        }
    }

    #[test]
    fn replaced_entries_never_make_the_log_look_shorter() {
        let mut retention = Retention::new(10, 20, 1000);
        retention.append(30, 1000);
        retention.append(15, 300);
        assert!(retention.bytes_after(14) >= 300);
        assert_eq!(retention.bytes_after(15), 0);
        retention.install(50);
        assert_eq!(retention.log_bytes(), 0);
    }
}
