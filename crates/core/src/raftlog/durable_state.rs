//! Durable raft state of the members, used to detect a member that was restored from an older copy
//! of its data.
//!
//! Raft relies on the term, vote and entries that each member has persisted. If an older copy of
//! its data is restored, a member may vote twice in a term, or lack committed entries that it had
//! acknowledged. The member cannot detect this itself, because all of its data is equally old. Its
//! peers can: each remembers the state that the member has reported.
//!
//! Two facts make the comparison exact. The stored term never decreases. Within a term the log only
//! grows, because it follows one leader. In a *later* term, the log may end before an acknowledged
//! entry, or in an older term: then a new leader has replaced its end, and nothing is wrong.

use std::{collections::BTreeMap, fmt};

use crate::proto::{self, LogPosition, PeerState, id_text};

/// The persisted raft state of a member that other members rely on.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DurableState {
    /// The stored term.
    pub term: u64,
    /// Id of the member that got its vote in that term; 0 for no vote, or unknown.
    pub vote: u64,
    /// Position of the last log entry. Its term is 0 if unknown.
    pub last: LogPosition,
}

impl DurableState {
    /// Returns whether this state comes from an older copy of a disk that held `known`.
    pub fn are_behind(&self, known: &Self) -> bool {
        if self.term != known.term {
            return self.term < known.term && !mutant!(AcceptOlderCopies);
        }
        let voted_otherwise = known.vote != 0 && self.vote != known.vote;
        let lacks_entries = self.last.index < known.last.index || self.last.term < known.last.term;
        (voted_otherwise || lacks_entries) && !mutant!(AcceptOlderCopies)
    }

    /// Merges a state that a member has reported; reports may arrive in any order. Returns whether
    /// it was new.
    pub fn learn(&mut self, heard: &Self) -> bool {
        let before = *self;
        if heard.term > self.term {
            *self = *heard;
        } else if heard.term == self.term {
            self.vote = self.vote.max(heard.vote);
            // Terms never decrease along a log, so a later entry has no lower term.
            self.last.index = self.last.index.max(heard.last.index);
            self.last.term = self.last.term.max(heard.last.term);
        }
        *self != before
    }
}

impl fmt::Display for DurableState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { term, vote, last } = self;
        match vote {
            0 => write!(f, "term {term} with no vote")?,
            vote => write!(f, "term {term} with a vote for member {}", id_text(*vote))?,
        }
        // A vote or a request for one shows no entry, and entry 0 would read like an empty log.
        if last.index > 0 {
            write!(f, " and entry {} of term {}", last.index, last.term)?;
        }
        Ok(())
    }
}

/// The newest durable state that each other member has reported to this one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PeerStates(BTreeMap<u64, DurableState>);

impl PeerStates {
    /// Returns the newest state that `member` has reported.
    pub fn of(&self, member: u64) -> Option<&DurableState> {
        self.0.get(&member)
    }

    /// Merges a state that a member has reported. Returns whether it was new.
    pub fn learn(&mut self, member: u64, heard: &DurableState) -> bool {
        self.0.entry(member).or_default().learn(heard)
    }

    /// Deletes the state of members that were removed for good.
    pub fn forget(&mut self, removed: &[u64]) {
        self.0.retain(|member, _| !removed.contains(member));
    }

    /// Returns whether the state of any of these members is stored.
    pub fn knows_any(&self, members: &[u64]) -> bool {
        members.iter().any(|member| self.0.contains_key(member))
    }
}

impl From<&PeerStates> for proto::PeerStates {
    fn from(peer_states: &PeerStates) -> Self {
        let member = |(&id, durable_state): (&u64, &DurableState)| {
            let DurableState { term, vote, last } = *durable_state;
            PeerState { id, term, vote, last: Some(last) }
        };
        Self { members: peer_states.0.iter().map(member).collect() }
    }
}

impl From<proto::PeerStates> for PeerStates {
    fn from(stored: proto::PeerStates) -> Self {
        Self(stored.members.iter().map(|member| (member.id, member.into())).collect())
    }
}

impl From<&PeerState> for DurableState {
    fn from(stored: &PeerState) -> Self {
        Self { term: stored.term, vote: stored.vote, last: stored.last.unwrap_or_default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates a state from term and vote, then index and term of the last entry.
    fn durable_state(term: u64, vote: u64, index: u64, last_term: u64) -> DurableState {
        DurableState { term, vote, last: LogPosition { index, term: last_term } }
    }

    #[test]
    fn a_vote_names_its_member_as_other_messages_do() {
        let text = |vote| durable_state(7, vote, 41, 6).to_string();
        assert_eq!(text(12), "term 7 with a vote for member 12 and entry 41 of term 6");
        assert!(text(0x8e9e_05c5_2164_694d).contains("a vote for member 8e9e05c52164694d "));
    }

    #[test]
    fn an_unknown_entry_is_not_named() {
        assert_eq!(durable_state(4, 2, 0, 0).to_string(), "term 4 with a vote for member 2");
        assert_eq!(DurableState::default().to_string(), "term 0 with no vote");
    }

    #[test]
    fn an_older_copy_is_detected_by_its_term_vote_or_log() {
        let known = durable_state(7, 2, 41, 7);
        for older in [
            durable_state(6, 2, 41, 6),
            durable_state(6, 9, 99, 6),
            durable_state(7, 2, 40, 7),
            durable_state(7, 0, 41, 7),
            durable_state(7, 3, 41, 7),
            // A longer log, but with entries that the leader of term 7 has replaced.
            durable_state(7, 2, 60, 6),
            durable_state(0, 0, 0, 0),
        ] {
            assert!(older.are_behind(&known), "{older}");
        }
    }

    #[test]
    fn a_log_that_a_new_leader_shortened_is_not_an_older_copy() {
        let known = durable_state(7, 2, 41, 7);
        for present in [
            known,
            durable_state(7, 2, 42, 7),
            // A new leader replaced the end of the log by fewer entries, and by older ones at
            // first.
            durable_state(8, 0, 12, 8),
            durable_state(8, 3, 12, 5),
            durable_state(9, 0, 0, 0),
        ] {
            assert!(!present.are_behind(&known), "{present}");
        }
        let without_vote = durable_state(7, 0, 41, 0);
        assert!(!durable_state(7, 3, 41, 6).are_behind(&without_vote), "nobody heard of a vote");
        assert!(
            !durable_state(0, 0, 0, 0).are_behind(&DurableState::default()),
            "nothing is known"
        );
    }

    #[test]
    fn durable_states_can_be_learned_in_any_order() {
        let heard = [
            durable_state(5, 1, 30, 5),
            durable_state(7, 0, 12, 0),
            durable_state(7, 2, 0, 0),
            durable_state(7, 0, 41, 7),
            durable_state(6, 3, 90, 6),
        ];
        for start in 0..heard.len() {
            let mut known = DurableState::default();
            for at in 0..heard.len() {
                known.learn(&heard[(start + 2 * at) % heard.len()]);
            }
            assert_eq!(known, durable_state(7, 2, 41, 7));
            assert!(!known.learn(&heard[start]), "nothing of it is news now");
        }
    }

    #[test]
    fn a_removed_member_is_forgotten_and_the_rest_survives_the_disk() {
        let mut peer_states = PeerStates::default();
        assert!(peer_states.learn(2, &durable_state(7, 2, 41, 7)));
        assert!(peer_states.learn(3, &durable_state(6, 0, 9, 0)));
        assert!(!peer_states.learn(3, &durable_state(5, 0, 90, 5)));
        peer_states.forget(&[2]);
        assert_eq!(PeerStates::from(proto::PeerStates::from(&peer_states)), peer_states);
        assert_eq!(peer_states.of(2), None);
        assert_eq!(peer_states.of(3), Some(&durable_state(6, 0, 9, 0)));
    }
}
