//! Tracks what each member is known to have persisted: this member's own durable state, and that of
//! the others.
//!
//! Every message implies what its sender has on disk, so most members need not report that
//! separately. The exception is the leader, which sends its entries before it has stored them
//! itself. Its heartbeats therefore carry the position up to which its own log is durable, and the
//! index up to which every member has the log, in fields that raft leaves empty there.

use std::sync::Arc;

use raft::eraftpb::{Message, MessageType};

use super::{Effect, Replica};
use crate::{
    machine,
    proto::LogPosition,
    raftlog::{DurableState, PeerStates},
    storage::Engine,
};

/// Durable state of the other members, as their messages implied it.
#[derive(Debug, Default)]
pub(super) struct PeerDurability {
    heard: Arc<PeerStates>,
    /// Tick since which a part of `heard`, or the commit index, is not yet in flight to the disk.
    news_since: Option<u64>,
}

impl PeerDurability {
    pub fn new(heard: Arc<PeerStates>) -> Self {
        Self { heard, news_since: None }
    }

    /// Returns the known durable state of the other members.
    pub fn heard(&self) -> Arc<PeerStates> {
        Arc::clone(&self.heard)
    }

    /// Returns the known state if a part of it is not on disk yet. The next write for another
    /// reason includes it; `write_news` writes it if there is none for a while.
    pub fn take_news(&mut self) -> Option<Arc<PeerStates>> {
        self.news_since.take().map(|_| self.heard())
    }

    /// Returns the number of ticks for which a part of the known state was not written.
    fn news_age(&self, now: u64) -> u64 {
        self.news_since.map_or(0, |since| now - since)
    }

    /// Forgets removed members, which never come back.
    pub fn forget(&mut self, removed: &[u64], now: u64) {
        if self.heard.knows_any(removed) {
            Arc::make_mut(&mut self.heard).forget(removed);
            self.news_since.get_or_insert(now);
        }
    }

    fn learn(&mut self, member: u64, durable_state: &DurableState, now: u64) {
        let known = self.heard.of(member).copied();
        if known.unwrap_or_default().learn(durable_state) {
            Arc::make_mut(&mut self.heard).learn(member, durable_state);
            self.news_since.get_or_insert(now);
        }
    }
}

impl<E: Engine> Replica<E> {
    /// Returns what this member has on disk, as far as others rely on it, and the known durable
    /// state of the others. The messages that this member sends are never ahead of the former.
    pub fn durable_state(&self) -> (DurableState, Arc<PeerStates>) {
        (self.persisting.durable(), self.peer_durability.heard())
    }

    /// Records the durable state that a message implies for its sender.
    pub(super) fn record_durable_state(&mut self, message: &Message) {
        let Message { from, to, term, index, reject, .. } = *message;
        if machine::member(&self.members, from).is_none() {
            return;
        }
        let (vote, last) = match message.get_msg_type() {
            MessageType::MsgRequestVote => (from, LogPosition::default()),
            MessageType::MsgRequestVoteResponse if !reject => (to, LogPosition::default()),
            MessageType::MsgAppendResponse if !reject => {
                // A response from an earlier term refers to a log that is no longer here.
                let is_present = self.leads() && term == self.node.raft.term;
                let known = is_present.then(|| self.node.raft.raft_log.term(index));
                (0, LogPosition { index, term: known.and_then(Result::ok).unwrap_or(0) })
            }
            MessageType::MsgHeartbeat => (from, LogPosition { index, term: message.log_term }),
            MessageType::MsgRequestVoteResponse
            | MessageType::MsgAppendResponse
            | MessageType::MsgHeartbeatResponse => (0, LogPosition::default()),
            _ => return,
        };
        self.peer_durability.learn(from, &DurableState { term, vote, last }, self.now);
    }

    /// Writes the commit index and the known durable state of the others to disk, if no other write
    /// has included them for an election timeout. Both are evidence against older copies, so a member
    /// that is killed while there are no writes has to remember them, too.
    pub(super) fn write_news(&mut self, effects: &mut Vec<Effect>) {
        if self.persisting.written_commit() < self.node.store().hard_state().commit {
            self.peer_durability.news_since.get_or_insert(self.now);
        }
        let is_due = self.peer_durability.news_age(self.now) >= self.options.election_ticks as u64;
        if !is_due || !self.persisting.is_idle() || mutant!(ForgetWhatWasHeard) {
            return;
        }
        let peer_states = self.peer_durability.take_news();
        self.persist_hard_state(peer_states, effects);
    }

    /// Adds to a heartbeat the position up to which the leader's own log is durable, and the index
    /// up to which every member has the log.
    pub(super) fn confess(&self, heartbeat: &mut Message) {
        let DurableState { last, .. } = self.persisting.durable();
        (heartbeat.index, heartbeat.log_term) = (last.index, last.term);
        heartbeat.reject_hint = self.held_by_all();
    }
}
