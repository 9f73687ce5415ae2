//! Term history: tells apart logs that raft would take for one.
//!
//! Raft assumes that an index and a term identify an entry, and that a leader has every committed
//! entry. Both fail once older copies of data directories have formed a quorum: they elect leaders
//! for terms that had one already, and lack the entries that were committed in between.
//!
//! So a leader writes the nonce of its process into its first entry, and every member remembers where
//! each term of its log starts, also for entries that it has truncated. Two facts about any two
//! members of a sound cluster can then be checked without their entries:
//!
//! - If both logs have a term, then that term and all earlier ones start with the same entries.
//! - The log with the higher commit index includes the other's committed position.
//!
//! A violation proves that the two have diverged. The proof does not depend on who was in reach
//! when, and does not fade as the logs grow, within the last [`MAX_TERMS`] terms.

use std::sync::Arc;

use bytes::{BufMut as _, Bytes};
use raft::eraftpb::Entry;

use super::FOUNDING_POSITION;
use crate::proto::LogPosition;

/// Maximum number of terms that are stored or sent. A member that has been away for longer cannot be
/// checked, and must still be able to catch up.
const MAX_TERMS: usize = 512;

/// First byte of the encoding. A history of another version counts as absent.
const VERSION: u8 = 1;

/// First entry of a term.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct TermStart {
    index: u64,
    term: u64,
    /// Nonce of the leader's process; 0 if its version wrote none.
    nonce: u64,
}

impl TermStart {
    fn of(entry: &Entry) -> Self {
        let nonce = entry.context[..].try_into().map_or(0, u64::from_be_bytes);
        Self { index: entry.index, term: entry.term, nonce }
    }

    fn differs_from(&self, other: &Self) -> bool {
        let has_nonces = self.nonce != 0 && other.nonce != 0 && !mutant!(IgnoreLeaderNonce);
        (self.index, self.term) != (other.index, other.term)
            || (has_nonces && self.nonce != other.nonce)
    }
}

/// Starts of the newest terms of a log, and its last committed position. Cheap to clone.
///
/// Invariants: indexes and terms of `starts` rise, and no term is missing from the first start on.
/// The history of a member's own log also has every term that starts after `commit`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TermHistory {
    starts: Arc<Vec<TermStart>>,
    commit: LogPosition,
}

impl TermHistory {
    /// Writes a leader's nonce into the first entry of its term. That entry has no data, so that no
    /// version of the state machine reads its context.
    pub fn sign(first: &mut Entry, nonce: u64) {
        first.context = Bytes::copy_from_slice(&nonce.to_be_bytes());
    }

    /// Returns the last committed position.
    pub fn commit(&self) -> LogPosition {
        self.commit
    }

    /// Returns the term of the last entry.
    pub fn last_term(&self) -> u64 {
        self.starts.last().map_or(self.commit.term, |start| start.term)
    }

    /// Takes entries that replace those of the log from the first one's index on. Call this before
    /// [`commit_to`](Self::commit_to) covers them.
    pub fn append(&mut self, mut entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        if self.starts.last().is_some_and(|start| start.index >= first.index) {
            Arc::make_mut(&mut self.starts).retain(|start| start.index < first.index);
        }
        loop {
            entries = &entries[entries.partition_point(|entry| entry.term <= self.last_term())..];
            let Some(entry) = entries.first() else { return };
            Arc::make_mut(&mut self.starts).push(TermStart::of(entry));
        }
    }

    /// Raises the commit index, and forgets the oldest committed terms beyond the maximum.
    pub fn commit_to(&mut self, index: u64) {
        if index <= self.commit.index {
            return;
        }
        self.commit = LogPosition { index, term: self.term_at(index).unwrap_or(self.commit.term) };
        let surplus = self.started_by(index).saturating_sub(MAX_TERMS);
        if surplus > 0 {
            Arc::make_mut(&mut self.starts).drain(..surplus);
        }
    }

    /// Returns the history of the log that ends with a committed position. It has no terms if this
    /// one contradicts the position.
    #[must_use]
    pub fn up_to(&self, position: LogPosition) -> Self {
        let count = if self.includes(position) { self.started_by(position.index) } else { 0 };
        Self { starts: Arc::new(self.starts[..count].to_vec()), commit: position }
    }

    /// Returns whether the two logs cannot both come from one sound cluster.
    pub fn diverges_from(&self, other: &Self) -> bool {
        let lacks_commit =
            |a: &Self, b: &Self| a.commit.index >= b.commit.index && !a.includes(b.commit);
        lacks_commit(self, other) || lacks_commit(other, self) || self.starts_otherwise(other)
    }

    /// Returns whether this log may take entries from a leader of its member's term, or of a later one.
    /// Such a leader has all committed entries even before it knows that they are committed.
    pub fn may_follow(&self, leader: &Self) -> bool {
        let is_complete = leader.includes(self.commit) || mutant!(FollowIncompleteLeader);
        is_complete && !self.diverges_from(leader)
    }

    /// Returns whether this log has provably committed all that an earlier one of the same founding
    /// has. One leader must have written the last of those entries into both. A forgotten term or
    /// a missing nonce is no proof.
    pub fn continues(&self, earlier: &Self) -> bool {
        let end = earlier.commit.index;
        let signed = earlier.start_at(end).filter(|start| start.nonce != 0);
        let has_same_leader = signed.is_some() && signed == self.start_at(end);
        self.commit.index >= end && (has_same_leader || end <= FOUNDING_POSITION.index)
    }

    /// Encodes the commit, and the terms of the entries from the index `since` on.
    pub fn encode(&self, since: u64) -> Bytes {
        let first = self.started_by(since).saturating_sub(1);
        let starts = &self.starts[first.max(self.starts.len().saturating_sub(MAX_TERMS))..];
        let mut bytes = Vec::with_capacity(1 + size_of::<LogPosition>() + size_of_val(starts));
        bytes.put_u8(VERSION);
        let words = starts.iter().flat_map(|start| [start.index, start.term, start.nonce]);
        for word in [self.commit.index, self.commit.term].into_iter().chain(words) {
            bytes.put_u64(word);
        }
        bytes.into()
    }

    /// Decodes the result of [`encode`](Self::encode). Returns `None` for anything else, such as the
    /// empty field of an earlier version.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (words, []) = bytes.strip_prefix(&[VERSION])?.as_chunks() else { return None };
        let (commit, starts) = words.split_first_chunk()?;
        let (starts, []) = starts.as_chunks() else { return None };
        let start = |words: &[[u8; 8]; 3]| {
            let [index, term, nonce] = words.map(u64::from_be_bytes);
            TermStart { index, term, nonce }
        };
        let starts: Vec<_> = starts.iter().take(MAX_TERMS + 1).map(start).collect();
        let is_valid = starts.len() <= MAX_TERMS
            && starts.is_sorted_by(|a, b| a.index < b.index && a.term < b.term);
        let [index, term] = commit.map(u64::from_be_bytes);
        is_valid.then(|| Self { starts: Arc::new(starts), commit: LogPosition { index, term } })
    }

    /// Returns the number of terms that start at or before an index.
    fn started_by(&self, index: u64) -> usize {
        self.starts.partition_point(|start| start.index <= index)
    }

    /// Returns the start of the term at an index, unless that is before the first known start.
    fn start_at(&self, index: u64) -> Option<&TermStart> {
        self.starts[..self.started_by(index)].last()
    }

    fn term_at(&self, index: u64) -> Option<u64> {
        self.start_at(index).map(|start| start.term)
    }

    /// Returns whether the log may have an entry at this position, now or later in its last term.
    fn includes(&self, position: LogPosition) -> bool {
        match self.term_at(position.index) {
            Some(term) => term == position.term,
            None => self.starts.first().is_none_or(|first| position.term < first.term),
        }
    }

    /// Returns whether the logs differ at or before the start of the newest term that both have.
    fn starts_otherwise(&self, other: &Self) -> bool {
        let find =
            |own: &TermStart| other.starts.binary_search_by_key(&own.term, |it| it.term).ok();
        let mut newest_first = self.starts.iter().enumerate().rev();
        newest_first.find_map(|(at, own)| Some((at, find(own)?))).is_some_and(|(own, theirs)| {
            let own = self.starts[..=own].iter().rev();
            own.zip(other.starts[..=theirs].iter().rev()).any(|(a, b)| a.differs_from(b))
        })
    }
}

#[cfg(test)]
mod tests;
