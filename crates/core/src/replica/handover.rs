//! Leadership transfer: because a client requests it, or because this member should stop leading.

use super::{Answer, Effect, Replica, disk_pace::DiskPace, priority::Priorities};
use crate::{error::Rejected, machine, proto::RequestId, storage::Engine};

/// Number of election timeouts without progress in applying after which a leader hands over. A
/// stalled disk gets less time (one timeout), because a single large command, such as a deletion of
/// many keys, is work that every member has to do. For the same reason only a member that has
/// applied more than the leader takes over. Any other would be stuck at the same entry, and
/// leadership would only go round.
const APPLY_TIMEOUT: u64 = 3;

/// Number of election timeouts after which a leader hands over again because of the same entry, if
/// it already did so in another term. An entry that is still not applied by then is not slow, but
/// stuck on this member.
const STALL_MEMORY: u64 = 10 * APPLY_TIMEOUT;

/// A request to make a member the leader.
#[derive(Debug)]
struct Transfer {
    id: RequestId,
    target: u64,
    /// Tick at which the transfer counts as failed.
    deadline: u64,
    /// Whether raft was told to transfer. It takes no proposals from then on.
    has_begun: bool,
}

/// Pending transfer requests, and the members that this leader has asked to take over.
#[derive(Debug, Default)]
pub(super) struct Handover {
    transfers: Vec<Transfer>,
    /// A term, and the members that were asked to take over in that term but did not.
    asked: (u64, Vec<u64>),
    /// Tick at which this member became leader.
    lead_since: u64,
    /// Applied index, term and tick at which this leader last handed over because its state machine
    /// made no progress.
    stalled: Option<(u64, u64, u64)>,
    pub disk_pace: DiskPace,
    pub priorities: Priorities,
    /// Last index of the log when the present round of `disk_pace` and `priorities` began.
    round_index: u64,
}

impl Handover {
    /// Records that this member leads from now on.
    pub fn begin_lead(&mut self, now: u64) {
        self.lead_since = now;
    }

    /// Removes all pending transfers. Returns their request ids.
    pub fn drain(&mut self) -> impl Iterator<Item = RequestId> {
        self.transfers.drain(..).map(|transfer| transfer.id)
    }

    /// Removes a transfer that nobody waits for any longer. Returns the error to answer with.
    pub fn cancel(&mut self, id: &RequestId) -> Option<Rejected> {
        let at = self.transfers.iter().position(|transfer| transfer.id == *id)?;
        let target = self.transfers.remove(at).target;
        Some(Rejected::Conflict(format!("member {target} did not take over in time")))
    }
}

impl<E: Engine> Replica<E> {
    /// Hands leadership over if this member should not lead: it is stopping or marked corrupt, or
    /// it is catching up, or its disk is slow, or its disk or its state machine has stalled. Such a
    /// leader still sends heartbeats, so no other member would replace it.
    pub(super) fn leave_lead_to_the_able(&mut self) {
        let election = self.options.election_ticks as u64;
        if self.persisting.oldest_age(self.now) > election {
            self.hand_over("its disk has stalled for longer than an election timeout");
        }
        let lead_since = self.handover.lead_since;
        if self.applying.oldest_age(self.now, lead_since) > APPLY_TIMEOUT * election {
            self.leave_lead_to_the_advanced();
        }
        if self.is_catching_up() && self.best_successor(0).is_some_and(|id| !self.lags(id)) {
            self.hand_over("it has much left to apply");
        }
        if self.stopping {
            self.hand_over("this member is stopping");
        }
        self.step_down_if_corrupt();
        if self.now.is_multiple_of(election) {
            self.leave_lead_to_the_better();
        }
    }

    /// Ends a round of comparing the members. Hands leadership over if another has a higher
    /// priority, or if this member's disk is too slow.
    fn leave_lead_to_the_better(&mut self) {
        let raft = &self.node.raft;
        let begun = std::mem::replace(&mut self.handover.round_index, raft.raft_log.last_index());
        let voters = machine::conf_state(&self.members).voters;
        let may_hand_over = self.leads() && raft.lead_transferee.is_none();
        // A member whose disk has stalled still reports the pace of its last syncs, but falls behind.
        let keeps_up =
            |id: u64| raft.prs().get(id).is_some_and(|it| it.matched >= begun) && !self.lags(id);
        let mut able = voters.clone();
        able.retain(|id| {
            may_hand_over && *id != raft.id && keeps_up(*id) && !self.is_marked_corrupt(*id)
        });
        // Without writes, a member that is down lacks no entry either.
        able.retain(|id| self.has_just_answered(*id));
        let own = self.options.leader_priority;
        let preferred = self.handover.priorities.end_round(own, &able);
        // A member with a lower priority would hand the lead back.
        able.retain(|id| self.handover.priorities.of(*id) >= own);
        let faster = self.handover.disk_pace.end_round(&able, voters.len());
        let (target, why) = match (preferred, faster) {
            (Some(target), _) => (target, "that member has a higher priority"),
            (None, Some(target)) => (target, "its disk is much slower than the others'"),
            (None, None) => return,
        };
        slog::info!(self.logger, "transferring leadership to member {target}: {why}");
        self.node.transfer_leader(target);
    }

    /// Returns the priority to report to the leader. A member that is stopping wants no lead.
    pub(super) fn priority_to_report(&self) -> i64 {
        Priorities::encode(if self.stopping { 0 } else { self.options.leader_priority })
    }

    /// Hands leadership over to a member that has applied more than this one. For one entry it does
    /// so in one term only: if leadership comes back, this member would only pass it on again.
    /// `STALL_MEMORY` limits how long that holds.
    fn leave_lead_to_the_advanced(&mut self) {
        let (applied, term) = (self.applied.index, self.node.raft.term);
        let time_limit = STALL_MEMORY * self.options.election_ticks as u64;
        let has_tried = |(index, before, tick): (u64, u64, u64)| {
            index == applied && before != term && self.now - tick < time_limit
        };
        if self.handover.stalled.is_some_and(has_tried) {
            return;
        }
        let why = "it has applied no entries for three election timeouts";
        if self.hand_over_to_applied(applied + 1, why) {
            self.handover.stalled = Some((applied, term, self.now));
        }
    }

    pub(super) fn step_down_if_corrupt(&mut self) {
        if self.defers_to_others() {
            self.hand_over("its state differs from the others' (CORRUPT alarm)");
        }
    }

    /// Starts a leadership transfer if another voter can take over.
    pub(super) fn hand_over(&mut self, why: &str) {
        self.hand_over_to_applied(0, why);
    }

    /// Starts a leadership transfer to another voter that has applied everything up to `index`.
    /// Returns whether a transfer was started.
    fn hand_over_to_applied(&mut self, index: u64, why: &str) -> bool {
        if !self.leads() || self.node.raft.lead_transferee.is_some() {
            return false;
        }
        let Some(target) = self.next_successor(index) else { return false };
        slog::info!(self.logger, "transferring leadership to member {target}: {why}");
        self.handover.asked.1.push(target);
        self.node.transfer_leader(target);
        true
    }

    /// Returns the best successor among the members that were not asked yet in this term. Once all
    /// were asked, it considers all of them again. The member that looks best may be unable to take
    /// over, so the others get their turn.
    fn next_successor(&mut self, applied: u64) -> Option<u64> {
        let term = self.node.raft.term;
        if self.handover.asked.0 != term || mutant!(AskOneSuccessor) {
            self.handover.asked = (term, Vec::new());
        }
        let next = self.best_successor(applied);
        if next.is_some() || self.handover.asked.1.is_empty() {
            return next;
        }
        let asked = std::mem::take(&mut self.handover.asked.1);
        let next = self.best_successor(applied);
        if next.is_none() {
            // The list is kept, because a transfer for another reason may accept members that were
            // not asked yet.
            self.handover.asked.1 = asked;
        }
        next
    }

    /// Returns the best voter to take over: if possible one that misses no heartbeats and is not catching
    /// up, with the highest priority, and with the longest log. Considers only voters that have just
    /// answered, were not asked yet, and have applied everything up to `applied`.
    fn best_successor(&self, applied: u64) -> Option<u64> {
        let progress = self.node.raft.prs();
        let voters = machine::conf_state(&self.members).voters;
        voters
            .into_iter()
            .filter(|id| *id != self.options.id && !self.is_marked_corrupt(*id))
            .filter(|id| !self.handover.asked.1.contains(id))
            .filter(|id| self.membership.answers.applied_index(*id) >= applied)
            .filter(|id| self.has_just_answered(*id))
            .max_by_key(|id| {
                let matched = progress.get(*id).map(|it| it.matched);
                let priority = self.handover.priorities.of(*id);
                (!self.misses_heartbeats(*id), !self.lags(*id), priority, matched, *id)
            })
    }

    /// Returns whether another member is catching up, by its last answer to this leader.
    fn lags(&self, member: u64) -> bool {
        self.is_far_behind(self.membership.answers.applied_index(member))
    }

    /// Handles a client's request to make `target` the leader.
    pub(super) fn transfer_leader(
        &mut self,
        id: RequestId,
        target: u64,
        effects: &mut Vec<Effect>,
    ) {
        let leader = self.node.raft.leader_id;
        if leader == target {
            effects.push(Effect::Answer(id, Answer::Led));
        } else if self.leads() {
            let deadline = self.now + 2 * self.options.election_ticks as u64;
            self.handover.transfers.push(Transfer { id, target, deadline, has_begun: false });
        } else {
            effects.push(Effect::Answer(id, Answer::NotLeader(leader)));
        }
    }

    /// Returns why `target` cannot take over from this leader now.
    fn transfer_refusal(&mut self, target: u64) -> Option<Rejected> {
        let Some(member) = machine::member(&self.members, target) else {
            return Some(Rejected::MemberNotFound(target));
        };
        let why = if member.learner {
            format!("member {target} is a learner; promote it first")
        } else if self.is_marked_corrupt(target) {
            format!("the CORRUPT alarm names member {target}; choose another")
        } else {
            self.why_down(target)?
        };
        Some(Rejected::Conflict(why))
    }

    /// Begins each transfer whose target has answered in this term, and refuses those whose target cannot
    /// take over. The others wait, so that a new leader holds back no write for a dead member.
    pub(super) fn begin_transfers(&mut self, effects: &mut Vec<Effect>) {
        let mut transfers = std::mem::take(&mut self.handover.transfers);
        transfers.retain_mut(|transfer| {
            if transfer.has_begun || !self.leads() {
                return true;
            }
            if let Some(refusal) = self.transfer_refusal(transfer.target) {
                effects.push(Effect::Answer(transfer.id, Answer::Rejected(refusal)));
                return false;
            }
            if self.has_just_answered(transfer.target) {
                self.node.transfer_leader(transfer.target);
                transfer.has_begun = true;
            }
            true
        });
        self.handover.transfers = transfers;
    }

    /// Answers the transfer requests that have succeeded or failed by now.
    pub(super) fn settle_transfers(&mut self, effects: &mut Vec<Effect>) {
        let leader = self.node.raft.leader_id;
        let own = self.options.id;
        let now = self.now;
        self.handover.transfers.retain(|transfer| {
            let answer = if leader == transfer.target {
                Answer::Led
            } else if now >= transfer.deadline || (leader != 0 && leader != own) {
                let target = transfer.target;
                let why = format!("member {target} did not take over; try again");
                Answer::Rejected(Rejected::Conflict(why))
            } else {
                return true;
            };
            effects.push(Effect::Answer(transfer.id, answer));
            false
        });
    }
}
