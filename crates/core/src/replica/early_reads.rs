//! Linearizable reads while a long entry is being applied, such as the deletion of a million keys.
//!
//! ReadIndex makes a read wait for every committed entry. But an entry takes effect for clients
//! only when the first member has applied it. So a member with waiting reads *polls* all members,
//! learners too. If none is ahead of it, its own state is the newest that any client can have seen.
//! A poll that fails changes nothing: the reads wait for their index.
//!
//! Clients may also have seen states that nobody reports: that of a member before its crash, and
//! that of a removed member. The *fence* covers both. It is the last index of a member's log at its
//! start, and at each change of the leader or the members. A report counts only if its member has
//! applied up to its fence:
//!
//! - A member applies only entries that its own log holds durably (`next_entries_since` in raft's
//!   raft_log.rs). So it had applied nothing beyond its fence before a crash.
//! - A removed member knows only entries that the present leader had when it was elected, or when
//!   it applied the removal.

use super::{Answer, Effect, Replica, Status};
use crate::{
    error::Fatal,
    machine::View,
    proto::{Progress, RequestId},
    storage::Engine,
};

/// Question to all members, for reads that began before it.
#[derive(Debug)]
pub struct Poll {
    /// The members to ask, without this one.
    pub peers: Vec<u64>,
    term: u64,
    leader_id: u64,
    applied_index: u64,
    reads: Vec<RequestId>,
}

impl Poll {
    /// Returns whether the reads may be served. All reports must be younger than the poll.
    pub fn passes(&self, own: &Progress, peers: &[Progress]) -> bool {
        let reports = || peers.iter().chain([own]);
        let is_reliable =
            |it: &Progress| it.term == self.term && (it.is_past_fence || mutant!(PollWithoutFence));
        // Commands before a deletion become visible before the end of their entry, so the index
        // alone is not enough.
        let is_ahead = |it: &Progress| {
            it.visible_index > self.applied_index
                || it.revision > own.revision
                || it.compacted > own.compacted
        };
        // The leader's fence covers a removal only once the leader has applied it.
        let is_level_leader =
            |it: &Progress| it.member == self.leader_id && it.applied_index == self.applied_index;
        peers.iter().map(|it| &it.member).eq(&self.peers)
            && reports().all(is_reliable)
            && (!reports().any(is_ahead) || mutant!(PollDespiteLag))
            && reports().any(is_level_leader)
    }
}

impl Status {
    /// Returns this member's answer to a poll.
    ///
    /// # Errors
    /// When the disk refuses the read.
    pub fn progress<E: Engine>(&self, member: u64, view: &View<E>) -> Result<Progress, Fatal> {
        // Read from the database, because clients see a batch before the replica hears of it.
        let stored = view.applied_state()?;
        Ok(Progress {
            member,
            term: self.role.term,
            is_past_fence: self.is_past_fence,
            applied_index: self.applied_index,
            visible_index: stored.index - u64::from(stored.deleting),
            revision: stored.revision,
            compacted: stored.compacted,
        })
    }
}

impl<E: Engine> Replica<E> {
    /// Returns the applied index if reads of keys wait for a later one.
    pub fn reads_held_at(&self) -> Option<u64> {
        self.reads.held().next().map(|_| self.applied.index)
    }

    /// Returns a poll for the reads of keys that wait for entries to be applied.
    pub fn poll(&self) -> Poll {
        let ids = self.members.members.iter().map(|member| member.id);
        Poll {
            peers: ids.filter(|id| *id != self.options.id).collect(),
            term: self.node.raft.term,
            leader_id: self.node.raft.leader_id,
            applied_index: self.applied.index,
            reads: self.reads.held().collect(),
        }
    }

    pub(super) fn release_polled(&mut self, poll: Poll, effects: &mut Vec<Effect>) {
        let released = self.reads.release_early(&poll.reads.into_iter().collect());
        effects.extend(released.into_iter().map(|id| Effect::Answer(id, Answer::Readable)));
    }

    pub(super) fn move_fence(&mut self) {
        self.fence = self.node.raft.raft_log.last_index();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn level(member: u64) -> Progress {
        Progress {
            member,
            term: 4,
            is_past_fence: true,
            applied_index: 9,
            visible_index: 9,
            revision: 7,
            compacted: 2,
        }
    }

    #[test]
    fn a_poll_passes_only_if_no_client_can_have_seen_more() {
        let poll =
            Poll { peers: vec![2, 3], term: 4, leader_id: 2, applied_index: 9, reads: vec![] };
        let behind = |id| Progress { applied_index: 8, visible_index: 8, revision: 6, ..level(id) };
        assert!(poll.passes(&level(1), &[level(2), level(3)]));
        assert!(poll.passes(&level(1), &[level(2), behind(3)]));
        assert!(!poll.passes(&level(1), &[behind(2), level(3)]), "the leader lags");
        assert!(!poll.passes(&level(1), &[level(2)]), "a majority is not enough");
        let restarted = Progress { is_past_fence: false, ..level(1) };
        assert!(!poll.passes(&restarted, &[level(2), level(3)]));
        for third in [
            Progress { visible_index: 10, ..level(3) },
            Progress { revision: 8, ..level(3) },
            Progress { compacted: 3, ..level(3) },
            Progress { term: 5, ..level(3) },
            Progress { is_past_fence: false, ..behind(3) },
            level(2),
        ] {
            assert!(!poll.passes(&level(1), &[level(2), third]), "{third:?}");
        }
    }
}
