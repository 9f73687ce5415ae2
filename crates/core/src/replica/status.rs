//! Status of a replica, for people and metrics.

use super::{Replica, Role};
use crate::{raftlog::TermHistory, storage::Engine};

/// Role, indexes and peers of a replica, as it sees them itself.
#[derive(Debug, Clone)]
pub struct Status {
    /// Role, term and leader.
    pub role: Role,
    /// Index of the last entry known to be committed.
    pub commit_index: u64,
    /// Index of the last applied entry.
    pub applied_index: u64,
    /// Whether this member's answer to a [`Poll`](super::Poll) counts.
    pub is_past_fence: bool,
    /// Index of the first entry in the log.
    pub first_index: u64,
    /// Index of the last entry in the log.
    pub last_index: u64,
    /// Index of the newest snapshot.
    pub snapshot_index: u64,
    /// Number of commands that wait for their answer.
    pub pending_proposals: usize,
    /// History of the log.
    pub term_history: TermHistory,
    /// Whether a member whose log has diverged from this one's has sent a message recently.
    pub hears_rival: bool,
    /// Whether this member follows a leader that has sent a message within an election timeout.
    pub hears_leader: bool,
    /// Progress of each member as the leader knows it: its id, the index up to which it has the
    /// log, and whether it was recently active. Empty on other members.
    pub peers: Vec<(u64, u64, bool)>,
}

impl<E: Engine> Replica<E> {
    /// Returns the status of this replica.
    pub fn status(&self) -> Status {
        let raft = &self.node.raft;
        let log = self.node.store();
        let mut peers = Vec::new();
        if self.leads() {
            for member in &self.members.members {
                if let Some(progress) = raft.prs().get(member.id) {
                    let own = member.id == self.options.id;
                    peers.push((member.id, progress.matched, own || progress.recent_active));
                }
            }
        }
        Status {
            role: self.present_role(),
            commit_index: raft.raft_log.committed,
            applied_index: self.applied.index,
            is_past_fence: self.applied.index >= self.fence,
            first_index: log.first(),
            last_index: log.last(),
            snapshot_index: self.snapshots.newest_index(),
            term_history: self.present_term_history(),
            hears_rival: self.hears_rival(),
            hears_leader: self.hears_leader(),
            pending_proposals: self.proposals.pending(),
            peers,
        }
    }
}
