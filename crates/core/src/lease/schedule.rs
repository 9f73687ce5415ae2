//! Orders leases by the tick at which each has to be looked at.

use std::collections::BTreeSet;

/// Turn of a lease that is not in the schedule.
pub(super) const NEVER: u64 = u64::MAX;

/// Leases ordered by the tick of their turn. Each lease has at most one turn, and stores it itself.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    turns: BTreeSet<(u64, i64)>,
}

impl Schedule {
    /// Moves a lease from its current `turn` to the `next` one.
    pub fn put(&mut self, turn: &mut u64, next: u64, id: i64) {
        if *turn == next {
            return;
        }
        if *turn != NEVER {
            self.turns.remove(&(*turn, id));
        }
        if next != NEVER {
            self.turns.insert((next, id));
        }
        *turn = next;
    }

    /// Returns the lease with the earliest turn, if that has come by `now`.
    pub fn first(&self, now: u64) -> Option<i64> {
        self.turns.first().filter(|(turn, _)| *turn <= now).map(|(_, id)| *id)
    }

    /// Returns the number of leases in the schedule.
    #[cfg(test)]
    pub fn len(&self) -> usize {
        self.turns.len()
    }

    pub fn clear(&mut self) {
        self.turns.clear();
    }
}
