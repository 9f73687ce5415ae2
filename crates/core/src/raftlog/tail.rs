//! In-memory cache of the newest log entries.

use std::collections::VecDeque;

use raft::eraftpb::Entry;

use crate::proto::LogPosition;

/// Default size in bytes of the cache of durable entries. It serves followers that lag a little, so
/// that replication rarely reads the disk. Entries that are not yet durable are not counted; the
/// replica's flow control bounds them.
const CACHE_BYTES: usize = 64 << 20;

/// Contiguous entries up to the log's last index. Invariant: it holds every entry that is not known
/// to be durable.
#[derive(Debug, Default)]
pub(super) struct Tail {
    entries: VecDeque<Entry>,
    bytes: usize,
    /// Index of the last entry known to be durable.
    durable: u64,
    /// Maximum bytes of durable entries to keep.
    cache_bytes: usize,
}

impl Tail {
    /// Creates an empty cache for a log that is durable up to `last_index`.
    pub fn new(last_index: u64) -> Self {
        Self { durable: last_index, cache_bytes: CACHE_BYTES, ..Self::default() }
    }

    /// Sets the approximate number of bytes of durable entries to keep.
    pub fn limit(&mut self, cache_bytes: usize) {
        self.cache_bytes = cache_bytes;
    }

    /// Returns the index of the first cached entry.
    pub fn first_index(&self) -> Option<u64> {
        self.entries.front().map(|entry| entry.index)
    }

    /// Returns the position of the last cached entry.
    pub fn last(&self) -> Option<LogPosition> {
        self.entries.back().map(|entry| LogPosition { index: entry.index, term: entry.term })
    }

    /// Returns the entry at `index` if it is cached.
    pub fn get(&self, index: u64) -> Option<&Entry> {
        let offset = index.checked_sub(self.first_index()?)?;
        self.entries.get(usize::try_from(offset).ok()?)
    }

    /// Returns the cached entries of `[low, high)`, from `low` up to the first one missing.
    pub fn range(&self, low: u64, high: u64) -> impl Iterator<Item = &Entry> {
        (low..high).map_while(|index| self.get(index))
    }

    /// Appends entries. They replace all cached entries from the first one's index on.
    pub fn append(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        while self.entries.back().is_some_and(|last| last.index >= first.index) {
            self.entries.pop_back().inspect(|entry| self.bytes -= weight(entry));
        }
        debug_assert!(self.last().is_none_or(|last| last.index + 1 == first.index));
        self.durable = self.durable.min(first.index - 1);
        self.bytes += entries.iter().map(weight).sum::<usize>();
        self.entries.extend(entries.iter().cloned());
    }

    /// Marks all entries up to this one as durable, unless the log has replaced this entry since it
    /// was written.
    pub fn persisted(&mut self, last: &LogPosition) {
        if self.get(last.index).is_some_and(|entry| entry.term == last.term) {
            self.durable = self.durable.max(last.index);
        }
        while self.bytes > self.cache_bytes
            && self.first_index().is_some_and(|first| first <= self.durable)
        {
            self.entries.pop_front().inspect(|entry| self.bytes -= weight(entry));
        }
    }

    /// Returns whether some entries are not known to be durable.
    pub fn has_unpersisted(&self) -> bool {
        self.last().is_some_and(|last| last.index > self.durable)
    }

    /// Drops the entries up to and including `index`.
    pub fn compact(&mut self, index: u64) {
        while self.first_index().is_some_and(|first| first <= index) {
            self.entries.pop_front().inspect(|entry| self.bytes -= weight(entry));
        }
    }

    /// Drops the durable entries before `index`.
    pub fn evict_before(&mut self, index: u64) {
        self.compact(index.saturating_sub(1).min(self.durable));
    }

    /// Removes all entries: the log now starts after `index`.
    pub fn reset(&mut self, index: u64) {
        *self = Self { cache_bytes: self.cache_bytes, ..Self::new(index) };
    }
}

fn weight(entry: &Entry) -> usize {
    entry.data.len() + entry.context.len() + 64
}
