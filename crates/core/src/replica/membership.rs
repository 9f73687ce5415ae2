//! Membership changes: adding, promoting and removing members.
//!
//! The state machine decides whether a change is valid, and does so identically on every member.
//! The leader only enforces the rules of raft: one change at a time, a learner is promoted only
//! once it has caught up, enough voters work afterwards, and a leader hands over before it is
//! removed.

use std::collections::VecDeque;

use raft::{ProgressState, StateRole};

use super::{
    Answer, Effect, Replica,
    peer_versions::PeerVersions,
    quorum::{Answers, Quorum},
};
use crate::{
    error::Rejected,
    machine::{self, command},
    proto::{Command, Member, PromoteMember, RequestId, command::Op},
    storage::Engine,
};

/// Maximum number of entries that a learner may lack to count as caught up: few enough to catch up
/// on within one heartbeat.
const PROMOTION_LAG: u64 = 256;

/// Maximum number of queued membership commands.
const MAX_QUEUED: usize = 256;

/// Flag in the sequence numbers of the leader's own commands, for which no client waits.
const INTERNAL: u64 = 1 << 63;

/// Queued membership commands, and what a leader knows about the members.
#[derive(Debug, Default)]
pub(super) struct Membership {
    queued: VecDeque<Command>,
    internal_sequence: u64,
    /// Whether an empty entry has to be proposed. Raft refused to append a change, but treats it as
    /// pending until any entry at that index is applied.
    nudge: bool,
    /// Index of this member's own removal, if it found that in the log when it became leader.
    /// Otherwise 0.
    pub own_removal: u64,
    /// Protocol versions that the members support.
    pub peer_versions: PeerVersions,
    /// Answers that the members have sent to this leader.
    pub answers: Answers,
}

impl Membership {
    /// Removes all queued commands. Returns their request ids.
    pub fn drain(&mut self) -> Vec<RequestId> {
        self.queued.drain(..).filter_map(|command| command.id).collect()
    }

    /// Removes a queued command that nobody waits for any longer. Returns the error to answer with.
    pub fn cancel(&mut self, id: &RequestId) -> Option<Rejected> {
        let at = self.queued.iter().position(|c| c.id.as_ref() == Some(id))?;
        self.queued.remove(at);
        Some(Rejected::Conflict(
            "the leader could not begin the change in time; try again later".to_owned(),
        ))
    }
}

/// Returns whether the command changes raft's configuration.
pub(super) fn is_conf_change(command: &Command) -> bool {
    matches!(command.op, Some(Op::AddMember(_) | Op::PromoteMember(_) | Op::RemoveMember(_)))
}

impl<E: Engine> Replica<E> {
    /// Queues a membership command. Only called on the leader.
    pub(super) fn queue_conf_change(
        &mut self,
        id: RequestId,
        command: Command,
        effects: &mut Vec<Effect>,
    ) {
        if self.membership.queued.len() >= MAX_QUEUED {
            let why = "too many membership changes are waiting; try again later".to_owned();
            effects.push(Effect::Answer(id, Answer::Rejected(Rejected::Overloaded(why))));
        } else {
            self.membership.queued.push_back(command);
        }
    }

    /// Proposes the next queued change if raft can take one.
    pub(super) fn propose_conf_changes(&mut self, effects: &mut Vec<Effect>) {
        if !self.leads() {
            let leader = self.node.raft.leader_id;
            for command in std::mem::take(&mut self.membership.queued) {
                if let Some(id) = command.id {
                    effects.push(Effect::Answer(id, Answer::NotLeader(leader)));
                }
            }
            return;
        }
        if self.membership.nudge && self.node.propose(Vec::new(), Vec::new()).is_ok() {
            self.membership.nudge = false;
        }
        while let Some((id, command)) = self.next_conf_change() {
            let refusal = match self.lag_of_promoted(&command) {
                Some(refusal) => Some(refusal),
                None => match self.quorum_after(id, &command) {
                    Quorum::Awaited => break,
                    Quorum::Missing(why) => Some(Rejected::Unhealthy(why)),
                    Quorum::Works if self.must_hand_over_first(&command) => {
                        self.hand_over("it is about to be removed");
                        break;
                    }
                    Quorum::Works => None,
                },
            };
            self.membership.queued.pop_front();
            match refusal {
                Some(rejected) => effects.push(Effect::Answer(id, Answer::Rejected(rejected))),
                None => self.propose_conf_change(id, &command, effects),
            }
        }
    }

    /// Returns the first queued change if raft can take one. The change stays in the queue.
    fn next_conf_change(&self) -> Option<(RequestId, Command)> {
        if self.conf_change_pending() || self.node.raft.lead_transferee.is_some() {
            return None;
        }
        // Every queued command has an id: `propose` drops commands without one.
        self.membership.queued.front().and_then(|command| Some((command.id?, command.clone())))
    }

    /// Returns the error for a command that promotes a learner which has not caught up yet.
    fn lag_of_promoted(&self, command: &Command) -> Option<Rejected> {
        let Some(Op::PromoteMember(PromoteMember { id })) = command.op else { return None };
        machine::member(&self.members, id).filter(|member| member.learner)?;
        let lag = self.lag(id)?;
        Some(Rejected::Conflict(format!(
            "member {id} is not caught up yet ({lag} entries behind); try again later"
        )))
    }

    fn propose_conf_change(&mut self, id: RequestId, command: &Command, effects: &mut Vec<Effect>) {
        let Some(change) = command::conf_change(command) else { return };
        let context = command::encode_command(command);
        let proposed = self.node.propose_conf_change(context, change).is_ok();
        if proposed {
            let log = &self.node.raft.raft_log;
            let (index, term) = (log.last_index(), self.node.raft.term);
            self.proposals.register(id);
            self.proposals.proposed(index, term, vec![id]);
        } else {
            self.membership.nudge = true;
            let why = "the leader accepts no entries at the moment".to_owned();
            effects.push(Effect::Answer(id, Answer::Rejected(Rejected::NotApplied(why))));
        }
    }

    /// Returns whether a configuration change is pending. While one is, raft silently turns a
    /// second change into an empty entry, so each change waits until its predecessor is applied.
    fn conf_change_pending(&self) -> bool {
        let log = &self.node.raft.raft_log;
        self.node.raft.pending_conf_index > log.applied() && !mutant!(TwoChangesAtOnce)
    }

    /// Returns whether this leader has to hand over before the command is proposed, because the
    /// command removes it. A leader that applies its own removal is gone at once. A voter that has
    /// not heard of the commit by then would wait for the removed member's vote for ever. So the
    /// removal has to wait until another member leads.
    fn must_hand_over_first(&self, command: &Command) -> bool {
        matches!(&command.op, Some(Op::RemoveMember(remove)) if remove.id == self.options.id)
            && !self.is_sole_voter()
    }

    /// Returns how many entries a member lacks, if they are too many to promote it.
    fn lag(&self, id: u64) -> Option<u64> {
        let committed = self.node.raft.raft_log.committed;
        let Some(progress) = self.node.raft.prs().get(id) else {
            // The state machine refuses unknown members.
            return None;
        };
        let lag = committed.saturating_sub(progress.matched);
        // After a snapshot, raft stays in its probe state until the next entry, which never comes
        // on an idle cluster. So a member that lacks no entry counts as following, too.
        let follows = progress.state == ProgressState::Replicate || lag == 0;
        let lags = !follows || lag > PROMOTION_LAG;
        (lags && !mutant!(PromoteTooEarly)).then_some(lag)
    }

    /// Queues the promotion of a learner that was added to become a voter and has caught up. The
    /// intent is part of the replicated state, so every new leader continues with it.
    pub(super) fn promote_learners(&mut self) {
        if !self.leads() || self.conf_change_pending() || !self.membership.queued.is_empty() {
            return;
        }
        let wants = |member: &&Member| {
            let wants = member.learner && member.promote_when_caught_up;
            wants && member.incarnation != 0 && !self.is_marked_corrupt(member.id)
        };
        let members = self.members.clone();
        let ready = members
            .members
            .iter()
            .filter(wants)
            .find(|member| self.has_just_answered(member.id) && self.lag(member.id).is_none());
        if let Some(member) = ready {
            self.membership.internal_sequence += 1;
            let sequence = INTERNAL | self.membership.internal_sequence;
            let (id, nonce) = (self.options.id, self.options.nonce);
            self.membership.queued.push_back(Command {
                id: Some(RequestId { member: id, nonce, sequence }),
                op: Some(Op::PromoteMember(PromoteMember { id: member.id })),
                caller: None,
            });
        }
    }

    pub(super) fn leads(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }
}
