//! Keeps raft from mixing this member's log with one that has diverged from it.
//!
//! Every message carries its sender's [`TermHistory`], and the receiver drops one whose history
//! contradicts its own. So a member takes no entry, commit or read index from a rival and does not elect
//! it, however the two have met. It needs no mark on its disk for that. The lifecycle decides who may serve.
//!
//! The history travels as the data of the message's snapshot. Raft reads that field only in a
//! `MsgSnapshot` (`handle_snapshot` in raft.rs), where it keeps the data until the `Ready`. Earlier
//! versions ignore them, and are neither checked nor protected.

use raft::eraftpb::{Message, MessageType};

use super::Replica;
use crate::{proto::LogPosition, raftlog::TermHistory, storage::Engine};

/// Number of election timeouts for which a rival's message counts as recent. A candidate asks again
/// within two.
const RECENT_TIMEOUTS: u64 = 3;

impl<E: Engine> Replica<E> {
    /// Returns whether a message comes from a member whose log has diverged from this one's.
    pub(super) fn is_from_rival(&self, message: &Message) -> bool {
        let Some(theirs) = TermHistory::decode(message.get_snapshot().get_data()) else {
            return false;
        };
        let own = self.present_term_history();
        // The leader of an earlier term may lack entries, and has to hear of the present term.
        match is_from_leader(message) && message.term >= self.node.raft.term {
            true => !own.may_follow(&theirs),
            false => own.diverges_from(&theirs),
        }
    }

    /// Takes note of a rival's message, and logs the first of a series.
    pub(super) fn hear_rival(&mut self, from: u64) {
        if !self.hears_rival() {
            slog::warn!(self.logger, "ignoring member {from}: its log contradicts this member's");
        }
        // The former leader is back on an older copy, and must get no more requests from here.
        if from == self.node.raft.leader_id {
            self.node.raft.leader_id = raft::INVALID_ID;
        }
        let recent_ticks = RECENT_TIMEOUTS * self.options.election_ticks as u64;
        self.rival_heard_until = self.now + recent_ticks;
    }

    /// Returns whether a rival has sent a message recently.
    pub(super) fn hears_rival(&self) -> bool {
        self.now < self.rival_heard_until
    }

    /// Brings `term_history` up to date with the `Ready` that raft is about to return.
    pub(super) fn advance_term_history(&mut self) {
        if self.leads() && self.term_history.last_term() < self.node.raft.term {
            self.sign_first_entry();
        }
        self.term_history = self.present_term_history();
    }

    /// Adds this member's term history to a message. A follower gets the terms that it has not confirmed
    /// yet, which is one in a steady cluster. An answer has only the last term, because its request was
    /// compared already.
    pub(super) fn attach_term_history(&self, message: &mut Message) {
        let since = match message.get_msg_type() {
            MessageType::MsgSnapshot
            | MessageType::MsgRequestPreVote
            | MessageType::MsgRequestVote => 0,
            _ if is_from_leader(message) => {
                let progress = self.node.raft.prs().get(message.to);
                progress.map_or(0, |progress| progress.matched.max(progress.pending_snapshot))
            }
            _ => u64::MAX,
        };
        message.mut_snapshot().data = self.term_history.encode(since);
    }

    /// Signs the entry with which this leader has just begun its term. Raft offers no hook for that:
    /// `become_leader` appends an empty entry, and the same step copies it into the first appends.
    fn sign_first_entry(&mut self) {
        let raft = &mut self.node.raft;
        let term = raft.term;
        let unstable = &mut raft.r.raft_log.unstable.entries;
        let Some(first) = unstable.iter_mut().find(|entry| entry.term == term) else { return };
        let index = first.index;
        let sent = raft.msgs.iter_mut().flat_map(|message| message.entries.iter_mut());
        for entry in sent.filter(|entry| (entry.index, entry.term) == (index, term)).chain([first])
        {
            TermHistory::sign(entry, self.options.nonce);
        }
    }

    /// Returns the history of the log as raft has it, with the changes since the last `Ready`.
    pub(super) fn present_term_history(&self) -> TermHistory {
        let log = &self.node.raft.raft_log;
        let mut history = match &log.unstable.snapshot {
            Some(snapshot) => {
                let metadata = snapshot.get_metadata();
                let position = LogPosition { index: metadata.index, term: metadata.term };
                TermHistory::decode(snapshot.get_data()).unwrap_or_default().up_to(position)
            }
            None => self.term_history.clone(),
        };
        history.append(&log.unstable.entries);
        history.commit_to(log.committed);
        history
    }
}

/// Returns whether only a leader sends such a message.
fn is_from_leader(message: &Message) -> bool {
    matches!(
        message.get_msg_type(),
        MessageType::MsgAppend
            | MessageType::MsgHeartbeat
            | MessageType::MsgReadIndexResp
            | MessageType::MsgSnapshot
            | MessageType::MsgTimeoutNow
    )
}
