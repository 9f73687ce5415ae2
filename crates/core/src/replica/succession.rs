//! Decides which follower campaigns first when the leader is lost, and when the others agree.
//!
//! A follower has *lost* its leader when the leader's port refuses connections, or when the leader
//! has been silent for an election timeout. Any message of the leader takes that back. The voters
//! stand in line by their ids, beginning after the leader's. The first asks for pre-votes at once,
//! and each further one a tick later. A member asks as a follower: it changes neither role nor
//! term before a majority has agreed, and only members that have lost the leader themselves agree.
//! So a minority cannot unseat a leader, and it goes on serving.
//!
//! Three rules keep the votes together, whatever the distance between the members:
//!
//! - A request that comes before this member has lost the leader is held, and answered then.
//! - A member that grants a pre-vote stands back, even if it has begun to ask.
//! - Of two members that ask at once, only the worse one grants: the one with the shorter log, or
//!   with the later place in line.
//!
//! These rules may favour a member that cannot reach a majority. So they end when raft's own random
//! timeout does, two election timeouts after the leader's last message at the latest.
//!
//! # Why a leader may be replaced at any moment
//!
//! The evidence may be false on a majority. Then a new leader exists while the former one still
//! runs, long before an election timeout has passed. A leadership transfer has the same result, and
//! nothing that is promised to clients depends on that time:
//!
//! - Reads use ReadIndex. A majority confirms the term after the read has arrived, and a member that
//!   has voted in a later term no longer confirms it.
//! - Early reads compare terms and fences (see `early_reads`), and wait for ReadIndex first.
//! - Keep-alives and expiries wait for a ReadIndex round too, and the next leader starts its clock
//!   after its election (see [`lease`](crate::lease)). An earlier election only prolongs a lease
//!   less.
//! - A forwarded write whose leader is replaced ends as "unknown" unless its outcome is seen.

use std::{cmp::Reverse, collections::BTreeMap, mem};

use raft::eraftpb::Message;

use crate::proto::LogPosition;

/// Ticks for which a member stands back after it has granted a pre-vote: enough for a round trip
/// to a distant member and a sync. Every repeated request begins them again.
const STAND_BACK_TICKS: usize = 3;

/// Reaction of a follower to the loss of its leader. Times are ticks of the leader's silence.
#[derive(Debug)]
enum Stance {
    /// Waits for its place in line.
    InLine,
    /// Has refused a member with a shorter log, and asks at this time at the latest.
    Needed(usize),
    /// Has granted a pre-vote at this time.
    StandsBack(usize),
    /// Has last asked at this time, and has received these pre-votes.
    Asks(usize, BTreeMap<u64, Message>),
}

/// A member that asks for pre-votes, or could.
#[derive(Debug, Clone, Copy)]
pub(super) struct Contender {
    pub id: u64,
    /// The last entry of its log.
    pub last: LogPosition,
}

impl Contender {
    fn log(self) -> (u64, u64) {
        (self.last.term, self.last.index)
    }
}

/// All that a follower has seen since the last message of its leader.
#[derive(Debug)]
pub(super) struct Succession {
    pub term: u64,
    pub leader: u64,
    election_ticks: usize,
    /// Ticks since the leader's last message.
    silent: usize,
    /// Value of `silent` when the leader's port first refused a connection.
    refused_at: Option<usize>,
    stance: Stance,
    /// The newest request for a vote of each member that lost the leader before this one did.
    held: BTreeMap<u64, Message>,
}

impl Succession {
    /// Returns the state after a message of the leader.
    pub fn new(term: u64, leader: u64, election_ticks: usize) -> Self {
        Self {
            term,
            leader,
            election_ticks,
            silent: 0,
            refused_at: None,
            stance: Stance::InLine,
            held: BTreeMap::new(),
        }
    }

    pub fn tick(&mut self) {
        self.silent += 1;
    }

    /// Records that the port of `member` refuses connections.
    pub fn refused_by(&mut self, member: u64) {
        if member == self.leader {
            self.refused_at.get_or_insert(self.silent);
        }
    }

    /// Returns whether the leader has been silent for an election timeout.
    pub fn has_timed_out(&self) -> bool {
        self.silent >= self.election_ticks
    }

    /// Returns whether raft's random timeouts alone decide from now on.
    pub fn is_over(&self) -> bool {
        self.silent >= 2 * self.election_ticks
    }

    /// Returns whether this member answers requests for votes. It does so a tenth of an election
    /// timeout before it would ask itself. The members do not tick at the same moments, and the
    /// first in line would otherwise wait for the one that ticks last.
    pub fn agrees(&self) -> bool {
        self.refused_at.is_some()
            || self.silent >= self.election_ticks - self.election_ticks / 10
            || mutant!(AgreeWithoutEvidence)
    }

    /// Keeps a request until this member [agrees](Self::agrees).
    pub fn hold(&mut self, request: Message) {
        self.held.insert(request.from, request);
    }

    /// Removes and returns the held requests.
    pub fn take_held(&mut self) -> impl Iterator<Item = Message> + use<> {
        mem::take(&mut self.held).into_values()
    }

    /// Returns a number that orders the members in line. It does not depend on who else is a member,
    /// so two members that know different configurations agree on their order.
    pub fn place(&self, member: u64) -> u64 {
        member.wrapping_sub(self.leader)
    }

    /// Takes note of a request for a pre-vote. Returns whether raft is to answer it.
    pub fn admits(&mut self, other: Contender, own: Contender, voters: usize) -> bool {
        if other.log() < own.log() {
            // Raft refuses. Among four voters or fewer the other member cannot win without this
            // one. Among more it may, so it gets the time until the next tick.
            if matches!(self.stance, Stance::InLine) {
                self.stance = Stance::Needed(self.silent + usize::from(voters > 4));
            }
            return true;
        }
        let merit = |it: Contender| (it.log(), Reverse(self.place(it.id)));
        let asks = matches!(self.stance, Stance::Asks(..));
        if asks && merit(own) > merit(other) && !mutant!(GrantToEveryRival) {
            return false;
        }
        self.stand_back();
        true
    }

    /// Returns whether this member has refused one with a shorter log, or has begun to ask.
    pub fn is_needed(&self) -> bool {
        matches!(self.stance, Stance::Needed(_) | Stance::Asks(..))
    }

    /// Leaves the election to the others for a while.
    pub fn stand_back(&mut self) {
        self.stance = Stance::StandsBack(self.silent);
    }

    /// Returns whether a member with `ahead` others before it in line sends its requests now. Once
    /// it has begun, it repeats them at every tick.
    pub fn takes_turn(&mut self, ahead: usize) -> bool {
        let lost_at = self.refused_at.unwrap_or(usize::MAX).min(self.election_ticks);
        let turn = match self.stance {
            Stance::InLine => lost_at + ahead,
            Stance::Needed(at) => at.clamp(lost_at, lost_at + ahead),
            Stance::StandsBack(at) => lost_at.max(at + STAND_BACK_TICKS) + ahead,
            Stance::Asks(at, _) => at + 1,
        };
        if self.silent < turn {
            return false;
        }
        match &mut self.stance {
            Stance::Asks(at, _) => *at = self.silent,
            stance => *stance = Stance::Asks(self.silent, BTreeMap::new()),
        }
        true
    }

    /// Counts a granted pre-vote, if this member still asks.
    pub fn count(&mut self, grant: Message) {
        if let Stance::Asks(_, grants) = &mut self.stance {
            grants.insert(grant.from, grant);
        }
    }

    /// Removes and returns the granted pre-votes if they make a majority of `voters` with this
    /// member's own.
    pub fn take_majority(&mut self, voters: &[u64]) -> Option<Vec<Message>> {
        let Stance::Asks(_, grants) = &mut self.stance else { return None };
        let granted = 1 + voters.iter().filter(|id| grants.contains_key(id)).count();
        (granted > voters.len() / 2).then(|| mem::take(grants).into_values().collect())
    }
}
