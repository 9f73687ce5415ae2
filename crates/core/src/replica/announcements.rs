//! Sends the commit index to followers.
//!
//! Followers need the commit index to apply entries. Every append and heartbeat carries it. While
//! more entries follow, a separate message for the commit index would be wasted, so one is sent
//! only if no append has carried the index within a moment. The runtime measures that time, because
//! it has the clock. Only a member that forwarded a command is told at once: it answers its client
//! when it has applied the command itself.

use std::collections::{BTreeMap, BTreeSet};

use raft::{
    ProgressState,
    eraftpb::{Message, MessageType},
};

use super::Replica;
use crate::storage::Engine;

/// Commit indexes that this member has sent as leader.
#[derive(Debug, Default)]
pub(super) struct Announcements {
    /// Term in which they were sent.
    term: u64,
    /// Last commit index sent to each member. The message may be lost; then a heartbeat repeats the
    /// index.
    told: BTreeMap<u64, u64>,
    /// Last commit index for which every follower that needed a message was sent one.
    announced: u64,
    /// Members that forwarded commands, by the index of the entry that holds the commands. Only
    /// entries that are not committed yet are listed.
    asked: BTreeMap<u64, BTreeSet<u64>>,
}

impl Announcements {
    /// Records the members that forwarded the commands in the entry at `index`.
    pub fn asked(&mut self, index: u64, askers: BTreeSet<u64>) {
        if !askers.is_empty() {
            self.asked.insert(index, askers);
        }
    }

    /// Forgets what was sent in any term other than `term`.
    fn enter(&mut self, term: u64) {
        if term != self.term {
            (self.term, self.announced) = (term, 0);
            self.told.clear();
        }
    }

    /// Records the commit index in an outgoing message.
    pub fn sends(&mut self, message: &Message) {
        if !matches!(message.get_msg_type(), MessageType::MsgAppend | MessageType::MsgHeartbeat) {
            return;
        }
        self.enter(message.term);
        let told = self.told.entry(message.to).or_default();
        *told = (*told).max(message.commit);
    }
}

impl<E: Engine> Replica<E> {
    /// Returns whether some follower was not sent the current commit index. If that is still so a
    /// moment later, an [`Event::Announce`](super::Event::Announce) is due.
    pub fn is_to_announce(&self) -> bool {
        let Announcements { term, announced, .. } = self.announcements;
        let is_told = term == self.node.raft.term && announced >= self.commit_to_tell();
        self.leads() && !is_told && self.untold().next().is_some()
    }

    /// Sends the commit index to the followers that were not sent it yet. Each commit index is
    /// worth one message to each member; a heartbeat repeats a lost one.
    pub(super) fn announce(&mut self) {
        if !self.is_to_announce() {
            return;
        }
        let untold: Vec<u64> = self.untold().collect();
        for id in untold {
            self.node.raft.send_append(id);
        }
        self.announcements.enter(self.node.raft.term);
        self.announcements.announced = self.commit_to_tell();
    }

    /// Sends the new commit index to followers whose forwarded commands it covers, unless an append
    /// has already carried it. Returns whether any message was sent.
    pub(super) fn tell_askers(&mut self) -> bool {
        if !self.leads() {
            self.announcements.asked.clear();
            return false;
        }
        let later = self.announcements.asked.split_off(&(self.commit_to_tell() + 1));
        let asked = std::mem::replace(&mut self.announcements.asked, later);
        if asked.is_empty() {
            return false;
        }
        let askers: BTreeSet<u64> = asked.into_values().flatten().collect();
        let untold: Vec<u64> = self.untold().filter(|id| askers.contains(id)).collect();
        for id in &untold {
            self.node.raft.send_append(*id);
        }
        !untold.is_empty()
    }

    /// Returns the followers that were not sent the current commit index. Includes only those to
    /// which raft replicates continuously (`ProgressState::Replicate`).
    fn untold(&self) -> impl Iterator<Item = u64> {
        let Announcements { term, told, .. } = &self.announcements;
        let commit = self.commit_to_tell();
        let is_told = move |id| {
            *term == self.node.raft.term && told.get(id).is_some_and(|told| *told >= commit)
        };
        let progress = self.node.raft.prs().iter();
        progress
            .filter(move |&(id, progress)| {
                *id != self.options.id && progress.state == ProgressState::Replicate && !is_told(id)
            })
            .map(|(id, _)| *id)
    }
}
