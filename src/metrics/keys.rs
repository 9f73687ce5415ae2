//! Number of keys in the store.
//!
//! The store does not keep this number. So the keys are counted once, when the number is first
//! asked for, and from then on it follows the applied changes.

use parking_lot::Mutex;

/// Number of keys, kept up to date by the apply thread.
#[derive(Debug, Default)]
pub struct KeyCount(Mutex<Tally>);

/// State of a [`KeyCount`] at one revision.
#[derive(Debug, Clone, Copy, Default)]
pub struct Tally {
    /// Revision of the store; 0 before the apply thread runs.
    pub revision: u64,
    /// Revision from which on all changes were followed.
    since: u64,
    /// Number of keys at `since`, once it is known.
    base: Option<i64>,
    /// Keys created minus keys deleted after `since`.
    growth: i64,
}

impl KeyCount {
    /// Follows the store to `revision`. `growth` is the effect of `seen` revisions. If the store has
    /// advanced by more, as with an installed snapshot, the keys must be counted again.
    pub fn advance(&self, revision: u64, seen: u64, growth: i64) {
        let mut tally = self.0.lock();
        *tally = match tally.revision + seen == revision {
            true => Tally { revision, growth: tally.growth + growth, ..*tally },
            false => Tally { revision, since: revision, base: None, growth: 0 },
        };
    }

    /// Returns the number of keys, if it is known.
    pub fn get(&self) -> Option<u64> {
        let tally = self.tally();
        u64::try_from(tally.base? + tally.growth).ok()
    }

    /// Returns the present state, which names the revision to count at.
    pub fn tally(&self) -> Tally {
        *self.0.lock()
    }

    /// Records the number of keys at the revision of an earlier state.
    pub fn counted(&self, at: Tally, keys: i64) {
        let mut tally = self.0.lock();
        if tally.since == at.since {
            tally.base = Some(keys - at.growth);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_during_a_count_are_added_and_a_gap_voids_it() {
        let keys = KeyCount::default();
        keys.advance(10, 0, 0);
        keys.advance(12, 2, 2);
        let at = keys.tally();
        keys.advance(13, 1, -5);
        assert_eq!(keys.get(), None);
        keys.counted(at, 100);
        assert_eq!(keys.get(), Some(95));
        keys.advance(20, 1, 1);
        keys.counted(at, 100);
        assert_eq!(keys.get(), None);
    }
}
