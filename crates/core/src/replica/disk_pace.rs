//! Decides when a leader hands over because its disk is steadily much slower than the others'.
//!
//! A leader answers a write only once its own log has it, while a slow follower delays nobody. Every
//! member therefore times its own syncs. Its *pace* is their median in a *round* of one election
//! timeout, and followers report theirs with their heartbeat responses. All members sync the same
//! entries, and no network is part of these times, so distance does not count.

use std::{collections::BTreeMap, time::Duration};

/// Pace in microseconds below which a disk is never worth a change of the leader.
const SLOW_MICROS: u64 = 5_000;

/// Factor by which the others must be faster.
const FACTOR: u64 = 4;

/// Number of slow rounds in a row after which a leader hands over. Rounds without a sync are left
/// out.
const SLOW_ROUNDS: u64 = 10;

/// Number of rounds after a leadership transfer in which no member hands over because of its pace.
/// An operator may have chosen the leader, and a transfer that fails holds up all writes.
const SETTLE_ROUNDS: u64 = 300;

/// Number of rounds for which a member that has handed over reports the pace that it had as leader.
/// If it is leading that slows a disk down, every follower looks faster than every leader, and
/// leadership would go round.
const MEMORY_ROUNDS: u64 = 3_600;

/// Maximum number of syncs that are timed in a round.
const MAX_SAMPLES: usize = 256;

/// Paces of this member's disk and, on the leader, of the others'. All are in microseconds.
#[derive(Debug, Default)]
pub(super) struct DiskPace {
    /// Number of rounds since the start.
    round: u64,
    /// Durations of this round's syncs.
    samples: Vec<u64>,
    /// Pace in the last round that had a sync.
    own: Option<u64>,
    /// Paces that the others have reported in this round.
    others: BTreeMap<u64, u64>,
    slow_rounds: u64,
    /// Round before which this member does not hand over.
    settled_at: u64,
    /// Pace at which this member last handed over, and the round in which that is forgotten.
    as_leader: Option<(u64, u64)>,
}

impl DiskPace {
    /// Records the duration of a sync.
    pub fn synced(&mut self, took: Duration) {
        if self.samples.len() < MAX_SAMPLES {
            // At least 1, because a report of 0 means "unknown".
            self.samples.push(u32::try_from(took.as_micros()).unwrap_or(u32::MAX).max(1).into());
        }
    }

    /// Returns the pace to report to the leader, or 0 if there is none yet.
    pub fn report(&self) -> u64 {
        let as_leader =
            self.as_leader.filter(|(_, until)| self.round < *until && !mutant!(HandOverInCircles));
        self.own.max(as_leader.map(|(pace, _)| pace)).unwrap_or_default()
    }

    /// Records the report of another member. Members of older versions always report 0.
    pub fn reported(&mut self, member: u64, pace: u64) {
        if pace != 0 {
            self.others.insert(member, pace);
        }
    }

    /// Records that leadership is being transferred to or from this member.
    pub fn settle(&mut self) {
        self.settled_at = self.round + SETTLE_ROUNDS;
    }

    /// Ends a round. Returns the member to hand over to, if it is time to.
    ///
    /// `able` are the other voters that could lead, and is empty unless this member leads. A
    /// majority of all `voters` must be faster: otherwise every commit waits for a slow disk,
    /// whoever leads.
    pub fn end_round(&mut self, able: &[u64], voters: usize) -> Option<u64> {
        self.round += 1;
        let others = std::mem::take(&mut self.others);
        if able.is_empty() {
            self.slow_rounds = 0;
        }
        self.samples.sort_unstable();
        let own = *self.samples.get(self.samples.len().checked_sub(1)? / 2)?;
        self.samples.clear();
        self.own = Some(own);

        let paces = able.iter().filter_map(|id| Some((*others.get(id)?, *id)));
        let faster: Vec<(u64, u64)> = paces.filter(|(pace, _)| *pace <= own / FACTOR).collect();
        let is_slow = own >= SLOW_MICROS && faster.len() > voters / 2;
        self.slow_rounds = if is_slow { self.slow_rounds + 1 } else { 0 };
        if self.slow_rounds < SLOW_ROUNDS || self.round < self.settled_at {
            return None;
        }
        self.settle();
        self.as_leader = Some((own, self.round + MEMORY_ROUNDS));
        faster.into_iter().min().map(|(_, id)| id)
    }
}
