//! Index of watches by key.

use std::collections::{BTreeSet, HashMap};

use bytes::Bytes;

use super::{WatchId, intervals::Intervals, spec::KeyRange};

/// Watches on the same key or range; never empty.
pub(super) type Watches = BTreeSet<WatchId>;

/// Watches by the key or range that they watch.
#[derive(Debug, Default)]
pub(super) struct Index {
    /// Looked up only, never iterated: its order differs between runs.
    keys: HashMap<Bytes, Watches>,
    ranges: Intervals,
}

impl Index {
    pub fn add(&mut self, range: &KeyRange, id: WatchId) {
        match range {
            KeyRange::Key(key) => {
                self.keys.entry(key.clone()).or_default().insert(id);
            }
            KeyRange::Range(start, end) => self.ranges.add(start, end, id),
        }
    }

    pub fn remove(&mut self, range: &KeyRange, id: WatchId) {
        match range {
            KeyRange::Key(key) => {
                let Some(watches) = self.keys.get_mut(key) else { return };
                watches.remove(&id);
                if watches.is_empty() {
                    self.keys.remove(key);
                }
            }
            KeyRange::Range(start, end) => self.ranges.remove(start, end, id),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.ranges.is_empty()
    }

    /// Calls `found` for each list of watches that match the key, in an order that depends only on
    /// the watches that were added. Returns the number of index entries examined.
    pub fn find<'a>(&'a self, key: &[u8], found: &mut impl FnMut(&'a Watches)) -> u64 {
        if let Some(watches) = self.keys.get(key) {
            found(watches);
        }
        1 + self.ranges.find(key, found)
    }
}
