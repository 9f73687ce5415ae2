//! Checks that a membership change leaves a working quorum of voters.
//!
//! Raft accepts every change that the present voters commit, even if too few working voters remain
//! to commit another one. From then on there is never a leader again. etcd refuses such a change
//! (`mayRemoveMember` in `server/etcdserver/server.go`) if too few members have been connected for
//! a while. Here the leader pings all members when it is the change's turn, and counts the answers.
//! So a member that stopped a moment ago does not count, and a leader that was elected a moment ago
//! does not refuse a change only because it has no answers yet.
//!
//! Raft's own `recent_active` answers neither question. `ProgressTracker::quorum_recently_active`
//! resets it at every election timeout, and until then it stays true for members that are down.
//!
//! A heartbeat response also carries the applied index of its sender, the pace of its disk and its
//! priority, in fields that raft leaves empty there. Members of older versions leave them empty too,
//! which counts as 0.

use std::collections::{BTreeMap, BTreeSet};

use raft::eraftpb::{Message, MessageType};

use super::{Options, Replica};
use crate::{
    machine,
    proto::{Command, RequestId, command::Op},
    storage::Engine,
};

/// Answers that a leader has received from the other members.
#[derive(Debug, Default)]
pub(super) struct Answers {
    /// Term of the answers, and the tick from which on they are counted.
    term: u64,
    since: u64,
    /// The tick of each member's last answer that has shown a state.
    last: BTreeMap<u64, u64>,
    /// The tick of each member's last answer before that.
    last_without_state: BTreeMap<u64, u64>,
    /// Applied index of each member, from its last heartbeat response.
    applied: BTreeMap<u64, u64>,
    /// The change whose turn it is, and the members with a state that have answered since its turn began.
    asked: Option<(RequestId, BTreeSet<u64>)>,
}

impl Answers {
    /// Forgets the answers of any term other than `term`.
    fn enter(&mut self, term: u64, now: u64) {
        if term != self.term {
            *self = Self { term, since: now, ..Self::default() };
        }
    }

    /// Returns the index up to which a member is known to have applied the log.
    pub fn applied_index(&self, member: u64) -> u64 {
        self.applied.get(&member).copied().unwrap_or_default()
    }

    /// Returns whether a member has given no answer with a state for a whole election timeout of this term.
    fn is_down(&self, member: u64, own: &Options, now: u64) -> bool {
        now - self.last.get(&member).unwrap_or(&self.since) >= own.election_ticks as u64
    }

    /// Returns whether a member has answered without a state within the last election timeout.
    fn is_joining(&self, member: u64, own: &Options, now: u64) -> bool {
        let last = self.last_without_state.get(&member);
        last.is_some_and(|tick| now - tick < own.election_ticks as u64)
    }
}

/// State of the voters that a membership change leaves.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Quorum {
    /// A majority of them works.
    Works,
    /// Too few have answered yet.
    Awaited,
    /// A majority does not work; the text says what to do.
    Missing(String),
}

impl<E: Engine> Replica<E> {
    /// Records an answer from another member to this leader.
    pub(super) fn hear_answer(&mut self, message: &Message) {
        let answers = matches!(
            message.get_msg_type(),
            MessageType::MsgAppendResponse | MessageType::MsgHeartbeatResponse
        );
        if !answers || !self.leads() || message.term != self.node.raft.term {
            return;
        }
        let answers = &mut self.membership.answers;
        answers.enter(message.term, self.now);
        if message.get_msg_type() == MessageType::MsgHeartbeatResponse {
            answers.applied.insert(message.from, message.index);
            self.handover.disk_pace.reported(message.from, message.reject_hint);
            self.handover.priorities.reported(message.from, message.priority);
        }
        // A member without a state gives no vote, so it could not help to replace this leader.
        let matched = self.node.raft.prs().get(message.from).map_or(0, |progress| progress.matched);
        // Raft has not seen this answer yet, so `matched` lacks the first confirmation of a term.
        let confirms = message.get_msg_type() == MessageType::MsgAppendResponse && !message.reject;
        let confirmed = if confirms { message.index } else { matched };
        let has_state = confirmed > 0 || answers.applied_index(message.from) > 0;
        if !has_state && !mutant!(CountJoiningVoter) {
            answers.last_without_state.insert(message.from, self.now);
            return;
        }
        answers.last.insert(message.from, self.now);
        if let Some((_, answered)) = &mut answers.asked {
            answered.insert(message.from);
        }
    }

    /// Returns whether a member with a state has answered within the last election timeout.
    pub(super) fn has_just_answered(&self, member: u64) -> bool {
        self.has_answered_within(member, self.options.election_ticks)
    }

    /// Returns whether a member has left more than the last heartbeat unanswered, and may have just failed.
    pub(super) fn misses_heartbeats(&self, member: u64) -> bool {
        !self.has_answered_within(member, 2 * self.options.heartbeat_ticks)
    }

    fn has_answered_within(&self, member: u64, ticks: usize) -> bool {
        let last = self.membership.answers.last.get(&member);
        last.is_some_and(|tick| self.now - tick <= ticks as u64)
    }

    /// Returns the reason and the remedy if another member counts as down for this leader. Forgets the
    /// answers of earlier terms.
    pub(super) fn why_down(&mut self, member: u64) -> Option<String> {
        let answers = &mut self.membership.answers;
        answers.enter(self.node.raft.term, self.now);
        let is_down = answers.is_down(member, &self.options, self.now);
        is_down.then(|| answers.describe_down(member, &self.options, self.now))
    }

    /// Returns whether a majority of the voters that a change leaves works. Pings all members if
    /// that is not known yet. A member that has been silent for an election timeout counts as down;
    /// any other may still answer.
    pub(super) fn quorum_after(&mut self, id: RequestId, command: &Command) -> Quorum {
        let after = command.op.as_ref().and_then(|op| machine::voters_after(&self.members, op));
        let Some(voters) = after.filter(|_| !mutant!(ChangeWithoutQuorum)) else {
            return Quorum::Works;
        };
        // A learner that becomes a voter has to work, however many others do.
        let promoted = match &command.op {
            Some(Op::PromoteMember(promote)) => Some(promote.id),
            _ => None,
        };
        if promoted.is_none() && !self.options.guards_removals {
            return Quorum::Works;
        }
        let (term, now) = (self.node.raft.term, self.now);
        let answers = &mut self.membership.answers;
        answers.enter(term, now);
        let is_new = answers.asked.as_ref().is_none_or(|(asked, _)| *asked != id);
        if is_new {
            answers.asked = Some((id, BTreeSet::new()));
        }
        let known = answers.judge(&voters, promoted, &self.options, now);
        if is_new && known == Quorum::Awaited {
            self.node.ping();
        }
        known
    }
}

impl Answers {
    fn judge(&self, voters: &[u64], promoted: Option<u64>, own: &Options, now: u64) -> Quorum {
        let has_answered = |id: u64| {
            id == own.id || self.asked.as_ref().is_some_and(|(_, answered)| answered.contains(&id))
        };
        let is_down = |id: u64| !has_answered(id) && self.is_down(id, own, now);
        let majority = voters.len() / 2 + 1;
        let down: Vec<u64> = voters.iter().copied().filter(|id| is_down(*id)).collect();
        let answered = voters.iter().filter(|id| has_answered(**id)).count();
        match promoted {
            Some(id) if is_down(id) => Quorum::Missing(self.describe_down(id, own, now)),
            _ if voters.len() - down.len() < majority => {
                let joining = down.iter().copied().find(|id| self.is_joining(*id, own, now));
                Quorum::Missing(joining.map_or_else(|| too_few(&down), not_joined))
            }
            _ if answered >= majority && promoted.is_none_or(has_answered) => Quorum::Works,
            _ => Quorum::Awaited,
        }
    }

    fn describe_down(&self, member: u64, own: &Options, now: u64) -> String {
        if self.is_joining(member, own, now) {
            format!("member {member} has not received the data yet; try again when it is ready")
        } else {
            format!("member {member} does not answer; start it first")
        }
    }
}

fn not_joined(id: u64) -> String {
    format!(
        "member {id} has not received the data yet, and without it the voters after this change would \
         have no quorum; try again when it is ready"
    )
}

fn too_few(down: &[u64]) -> String {
    let named: Vec<String> = down.iter().map(|id| format!("member {id}")).collect();
    let (do_not, them) = if down.len() == 1 { ("does not", "it") } else { ("do not", "them") };
    format!(
        "{} {do_not} answer, and without {them} the voters after this change would have no quorum; \
         start {them}, or remove {them} first",
        named.join(" and ")
    )
}
