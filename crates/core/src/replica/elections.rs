//! Decides when this member campaigns in an election.

use rand::RngExt as _;

use super::{Effect, Replica};
use crate::{machine, storage::Engine};

/// Number of election timeouts for which a member that is marked corrupt leaves elections to the
/// others. After that it campaigns itself, because it may be the only member with every committed
/// entry: its state is wrong, not its log. It hands leadership over as soon as another member has
/// those entries.
const DEFERENCE: usize = 3;

impl<E: Engine> Replica<E> {
    /// Makes a newly started member campaign within one election timeout, instead of two, if it
    /// hears of no leader. A cluster that starts as a whole has no leader. If there is one, no
    /// member votes for this one.
    pub fn expect_election(&mut self) {
        self.node.raft.election_elapsed = self.options.election_ticks.saturating_sub(1);
    }

    pub(super) fn tick(&mut self, effects: &mut Vec<Effect>) {
        self.now += 1;
        self.reads.retry(self.now.saturating_sub(self.read_timeout()));
        self.promote_learners();
        self.settle_transfers(effects);
        self.write_news(effects);
        self.leave_lead_to_the_able();
        if self.is_suspended && self.node.raft.leader_id != 0 && self.persisting.is_idle() {
            // Clients and alerts then see no leader, even if this member is the only voter.
            self.node.raft.become_follower(self.node.raft.term, raft::INVALID_ID);
        }
        if !self.leads() && !self.may_campaign() {
            return;
        }
        let drawn_for = (self.node.raft.term, self.node.raft.state);
        if (self.election_timeout.1, self.election_timeout.2) != drawn_for {
            let ticks = self.options.election_ticks;
            let timeout = self.rng.random_range(ticks..2 * ticks);
            self.election_timeout = (timeout, drawn_for.0, drawn_for.1);
        }
        // Raft draws its own random timeout at every reset. The one drawn from the seed replaces
        // it.
        self.node.raft.set_randomized_election_timeout(self.election_timeout.0);
        if self.leaves_election_to_others() {
            // The count has to go on: raft votes for another member only if it has not heard from
            // the leader for an election timeout.
            self.node.raft.election_elapsed += 1;
        } else {
            self.node.tick();
        }
    }

    /// Returns whether this member may start an election now, and raft can without a panic.
    pub(super) fn may_campaign(&self) -> bool {
        if self.is_suspended || self.is_restoring() {
            return false;
        }
        // A sole voter wins its election at once. Raft forbids that while entries of its previous
        // term are still being written.
        let log = &self.node.raft.raft_log;
        let written = self.persisting.is_idle() && log.persisted == log.last_index();
        !self.is_sole_voter() || written
    }

    /// Returns whether another member should lead: this one is marked corrupt, and there are other
    /// voters.
    pub(super) fn defers_to_others(&self) -> bool {
        self.is_marked_corrupt(self.options.id)
            && !self.is_sole_voter()
            && !mutant!(LeadDespiteCorruption)
    }

    fn leaves_election_to_others(&self) -> bool {
        let elapsed = self.node.raft.election_elapsed + 1;
        self.defers_to_others() && !self.leads() && elapsed < DEFERENCE * self.election_timeout.0
    }

    /// Returns whether the CORRUPT alarm names `member`.
    pub(super) fn is_marked_corrupt(&self, member: u64) -> bool {
        machine::is_marked_corrupt(&self.alarms, member)
    }

    /// Logs that this member stops serving because of a CORRUPT alarm, or that it serves again.
    pub(super) fn report_corruption_mark(&self, was_marked_corrupt: bool) {
        match (was_marked_corrupt, self.is_marked_corrupt(self.options.id)) {
            (false, true) => slog::error!(
                self.logger,
                "the CORRUPT alarm names this member: it serves no requests until the alarm is \
                 disarmed; if its state differs from the others', remove it and add a member under \
                 a new id with an empty directory"
            ),
            (true, false) => {
                slog::info!(
                    self.logger,
                    "the CORRUPT alarm no longer names this member: it serves requests again"
                );
            }
            _ => {}
        }
    }

    /// Returns the number of ticks after which an unanswered ReadIndex round is repeated.
    fn read_timeout(&self) -> u64 {
        (self.options.election_ticks as u64 / 2).max(2)
    }

    /// Returns whether raft has installed a snapshot that the state machine does not hold yet. Raft
    /// must not campaign then: it would look for the entries between the two positions, which are
    /// gone, and panic.
    pub(super) fn is_restoring(&self) -> bool {
        self.applying.installed_index() > self.applied.index && !mutant!(CampaignWhileRestoring)
    }

    pub(super) fn is_sole_voter(&self) -> bool {
        machine::conf_state(&self.members).voters == [self.options.id]
    }
}
