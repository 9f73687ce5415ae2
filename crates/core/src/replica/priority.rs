//! Decides when a leader hands over to a member with a higher priority.
//!
//! Followers report their priority with their heartbeat responses. A *round* is one election
//! timeout. The leader hands over once such a member has kept up for several rounds in a row. Each
//! handover doubles that number for the next one, so that a preferred member which cannot hold the
//! lead gets it ever more rarely.
//!
//! Raft's own priority is not used. It makes voters refuse candidates (`Raft::step`), so that a
//! member which cannot win itself could keep the cluster without a leader.

use std::collections::BTreeMap;

/// Priority of a member that sets none, and of the members of earlier versions.
pub const DEFAULT_PRIORITY: u16 = 1;

/// Number of rounds for which a member must keep up before the first handover to it.
const STEADY_ROUNDS: u64 = 5;

/// Maximum number of times that the wait is doubled.
const MAX_DOUBLINGS: u32 = 7;

/// Number of rounds without a handover after which the wait is short again. It is longer than the
/// longest wait.
const CALM_ROUNDS: u64 = 1_800;

/// Priorities of the other members, and the handovers that they have caused.
#[derive(Debug, Default)]
pub(super) struct Priorities {
    reported: BTreeMap<u64, u16>,
    /// Number of rounds in a row in which each member with a higher priority could have taken over.
    steady_rounds: BTreeMap<u64, u64>,
    /// Number of handovers since the last calm period.
    handovers: u32,
    rounds_since_handover: u64,
}

impl Priorities {
    /// Returns a priority as it is sent. The default is 0 there, which earlier versions send.
    pub fn encode(priority: u16) -> i64 {
        i64::from(priority) - i64::from(DEFAULT_PRIORITY)
    }

    /// Records the result of [`encode`](Self::encode) from another member.
    pub fn reported(&mut self, member: u64, encoded: i64) {
        let priority = u16::try_from(encoded.saturating_add(DEFAULT_PRIORITY.into()));
        self.reported.insert(member, priority.unwrap_or(DEFAULT_PRIORITY));
    }

    /// Returns the priority that another member has last reported.
    pub fn of(&self, member: u64) -> u16 {
        self.reported.get(&member).copied().unwrap_or(DEFAULT_PRIORITY)
    }

    /// Ends a round. Returns the member to hand over to, if it is time to.
    ///
    /// `able` are the other voters that have kept up in this round, and is empty unless this member
    /// leads. `own` is this member's priority.
    pub fn end_round(&mut self, own: u16, able: &[u64]) -> Option<u64> {
        self.rounds_since_handover += 1;
        if self.rounds_since_handover >= CALM_ROUNDS {
            self.handovers = 0;
        }
        let steady = |id: &u64| (*id, self.steady_rounds.get(id).map_or(1, |rounds| rounds + 1));
        self.steady_rounds = able.iter().filter(|id| self.of(**id) > own).map(steady).collect();

        // Waiting for the best saves a second handover when it is a little behind the others.
        let ranked = self.steady_rounds.iter().map(|(id, rounds)| (self.of(*id), *rounds, *id));
        let (_, rounds, best) = ranked.max()?;
        // A leader with priority 0 was only elected because nobody else could be.
        let first_wait = if own == 0 { 1 } else { STEADY_ROUNDS };
        let doublings = mutant!(PreferWithoutBackoff, self.handovers.min(MAX_DOUBLINGS), 0);
        if rounds < first_wait << doublings {
            return None;
        }
        self.handovers = self.handovers.saturating_add(1);
        self.rounds_since_handover = 0;
        self.steady_rounds.clear();
        Some(best)
    }
}
