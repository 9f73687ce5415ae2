//! Decides when this member campaigns or votes in an election.

use raft::{
    StateRole,
    eraftpb::{Message, MessageType},
};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};

use super::{
    Effect, Replica,
    succession::{Contender, Succession},
};
use crate::{error::REPLACE_CORRUPT, machine, proto::LogPosition, storage::Engine};

/// Number of election timeouts for which a member leaves elections to the others if it is marked
/// corrupt, is catching up or has priority 0. After that it campaigns itself, because it may be the
/// only member with every committed entry. Then no other member could win. It leads until a successor
/// has those entries.
const DEFERENCE: usize = 3;

/// Timers that start an election.
#[derive(Debug)]
pub(super) struct Elections {
    rng: SmallRng,
    /// Random election timeout in ticks.
    timeout: usize,
    /// Term and role for which `timeout` was drawn.
    drawn_for: Option<(u64, StateRole)>,
    /// Read through [`Replica::succession`], which drops it when it is out of date.
    succession: Option<Succession>,
}

impl Elections {
    pub fn new(seed: u64) -> Self {
        Self { rng: SmallRng::seed_from_u64(seed), timeout: 0, drawn_for: None, succession: None }
    }
}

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
        if let Some(succession) = self.succession() {
            succession.tick();
            self.advance_succession();
        }
        if !self.leads() && !self.may_campaign() {
            return;
        }
        // Raft draws its own random timeout at every reset. The one drawn from the seed replaces
        // it.
        let timeout = self.random_timeout();
        self.node.raft.set_randomized_election_timeout(timeout);
        if self.leaves_election_to_others() {
            // The count has to go on: raft votes for another member only if it has not heard from
            // the leader for an election timeout.
            self.node.raft.election_elapsed += 1;
        } else {
            self.node.tick();
        }
    }

    /// Returns the ticks after which raft campaigns by itself: from one to two election timeouts.
    /// After the loss of a leader, the first half of that span is left to the succession.
    fn random_timeout(&mut self) -> usize {
        let ticks = self.options.election_ticks;
        let present = Some((self.node.raft.term, self.node.raft.state));
        if self.elections.drawn_for != present {
            self.elections.timeout = self.elections.rng.random_range(ticks..2 * ticks);
            self.elections.drawn_for = present;
        }
        let drawn = self.elections.timeout;
        if self.succession().is_some() { ticks + drawn / 2 } else { drawn }
    }

    /// Returns the succession, if this member is still a follower in its leader's term.
    fn succession(&mut self) -> Option<&mut Succession> {
        let raft = &self.node.raft;
        let succession = &mut self.elections.succession;
        succession.take_if(|it| {
            it.term != raft.term || raft.state != StateRole::Follower || it.is_over()
        });
        succession.as_mut()
    }

    /// Returns whether the leader has sent a message within an election timeout. Raft's `leader_id` does
    /// not tell, because a learner keeps it for ever.
    pub(super) fn hears_leader(&self) -> bool {
        let succession = self.elections.succession.as_ref();
        let leader = self.node.raft.leader_id;
        !self.is_suspended
            && succession.is_some_and(|it| it.leader == leader && !it.has_timed_out())
    }

    /// Takes note that the port of `member` refuses connections.
    pub(super) fn port_refused(&mut self, member: u64) {
        if let Some(succession) = self.succession() {
            succession.refused_by(member);
            self.advance_succession();
        }
    }

    /// Passes a peer's message to raft, or to the succession if it is about the next term.
    pub(super) fn step_in_turn(&mut self, message: Message) {
        let (from, term) = (message.from, message.term);
        let own_term = self.node.raft.term;
        let is_member = machine::member(&self.members, from).is_some();
        match (message.get_msg_type(), self.succession()) {
            // A request with a context belongs to a leadership transfer, which waits for nothing.
            (MessageType::MsgRequestPreVote | MessageType::MsgRequestVote, Some(succession))
                if term > own_term && message.context.is_empty() && is_member =>
            {
                succession.hold(message);
                self.advance_succession();
            }
            (MessageType::MsgRequestPreVoteResponse, Some(succession))
                if term == own_term + 1 && !message.reject =>
            {
                succession.count(message);
                self.advance_succession();
            }
            (MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot, _) => {
                self.step_raft(message);
                let raft = &self.node.raft;
                let is_leader = raft.leader_id == from && raft.term == term;
                if is_leader && !(mutant!(KeepRefusalForEver) && self.succession().is_some()) {
                    let ticks = self.options.election_ticks;
                    self.elections.succession = Some(Succession::new(term, from, ticks));
                }
            }
            (MessageType::MsgTimeoutNow, _) => {
                self.handover.disk_pace.settle();
                self.step_raft(message);
            }
            _ => self.step_raft(message),
        }
    }

    fn step_raft(&mut self, message: Message) {
        // An error (an unknown sender, an old term) is raft's ordinary way of ignoring a message.
        if let Err(e) = self.node.step(message) {
            slog::debug!(self.logger, "ignored a message: {e}");
        }
    }

    /// Does what is due once this member has lost its leader: answers the others, asks them in its
    /// turn, and campaigns when a majority has agreed.
    fn advance_succession(&mut self) {
        let Some(succession) = self.succession().filter(|it| it.agrees()) else { return };
        let requests = succession.take_held();
        let voters = machine::conf_state(&self.members).voters;
        for request in requests {
            self.answer_request(request, voters.len());
        }
        let may_lead = self.node.raft.promotable() && self.may_campaign();
        if !may_lead || self.defers_to_others() || self.is_catching_up() {
            return;
        }
        let own = self.options.id;
        let mut line = voters.clone();
        line.retain(|id| !self.is_marked_corrupt(*id));
        let is_last_resort = self.options.leader_priority == 0;
        let Some(succession) = self.succession() else { return };
        let is_ahead =
            |id: &&u64| **id != succession.leader && succession.place(**id) < succession.place(own);
        let ahead = line.iter().filter(is_ahead).count();
        let asks = (!is_last_resort || succession.is_needed()) && succession.takes_turn(ahead);
        let majority = succession.take_majority(&voters);
        if succession.has_timed_out() {
            self.node.raft.leader_id = raft::INVALID_ID;
        }
        match majority {
            Some(grants) => self.campaign_with(grants),
            None if asks => self.ask_for_pre_votes(&voters),
            None => {}
        }
    }

    /// Lets raft answer a request for a vote as if the leader's election timeout had passed.
    fn answer_request(&mut self, request: Message, voters: usize) {
        let own = Contender { id: self.options.id, last: self.last_position() };
        let last = LogPosition { index: request.index, term: request.log_term };
        let other = Contender { id: request.from, last };
        let is_pre_vote = request.get_msg_type() == MessageType::MsgRequestPreVote;
        if is_pre_vote && self.succession().is_some_and(|it| !it.admits(other, own, voters)) {
            return;
        }
        // With `check_quorum`, raft ignores requests of a later term for an election timeout after
        // the leader's last message. The flag has no other effect on them (`Raft::step`).
        self.node.raft.check_quorum = false;
        self.step_raft(request);
        self.node.raft.check_quorum = true;
    }

    /// Sends the requests that raft would send as a pre-candidate. Raft itself stays a follower, so
    /// that it keeps its leader and its reads if the others do not agree.
    fn ask_for_pre_votes(&mut self, voters: &[u64]) {
        let last = self.last_position();
        let raft = &mut self.node.raft;
        let (commit, commit_term) = raft.raft_log.commit_info();
        let request = Message {
            msg_type: MessageType::MsgRequestPreVote,
            from: raft.id,
            term: raft.term + 1,
            index: last.index,
            log_term: last.term,
            commit,
            commit_term,
            ..Message::default()
        };
        let others = voters.iter().filter(|id| **id != request.from);
        raft.msgs.extend(others.map(|id| Message { to: *id, ..request.clone() }));
    }

    /// Makes raft a candidate with the pre-votes of a majority.
    fn campaign_with(&mut self, grants: Vec<Message>) {
        if let Some(succession) = self.succession() {
            // Counts only if raft refuses to campaign, which it does until every committed change
            // of the members is applied.
            succession.stand_back();
        }
        if let Err(e) = self.node.campaign() {
            slog::debug!(self.logger, "cannot campaign: {e}");
        }
        // The answers to raft's own requests are here already.
        self.node.raft.msgs.retain(|it| it.get_msg_type() != MessageType::MsgRequestPreVote);
        for grant in grants {
            self.step_raft(grant);
        }
    }

    fn last_position(&self) -> LogPosition {
        let log = &self.node.raft.raft_log;
        LogPosition { index: log.last_index(), term: log.last_term() }
    }

    /// Returns whether this member has received its first snapshot, and so may vote.
    ///
    /// Raft lets an empty log vote for every candidate. But the disk may be a copy from the time of the
    /// join, and the member may have confirmed entries since that the candidate lacks. A member that
    /// really joins finds a quorum without it, because that has committed its binding.
    pub(super) fn may_vote(&self) -> bool {
        self.node.raft.raft_log.last_index() > 0 || mutant!(VoteWithoutState)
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
        let is_last_resort = self.options.leader_priority == 0 && !self.is_sole_voter();
        let defers = self.defers_to_others() || self.is_catching_up() || is_last_resort;
        defers && !self.leads() && elapsed < DEFERENCE * self.elections.timeout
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
                 disarmed; if its state differs from the others', remove it, {REPLACE_CORRUPT}"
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
