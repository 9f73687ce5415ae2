//! Linearizable reads with raft's ReadIndex: a read may be served once this member has applied
//! everything that was committed when the read arrived.
//!
//! ReadIndex returns the commit index to wait for. One round serves every read that was waiting
//! when the round began. A read never joins a round that is already in flight, because the index of
//! that round may be older than the read. The answer to a round also serves the reads of all earlier
//! rounds, because those were waiting too.
//!
//! Raft drops rounds silently, so a further round follows one that is overdue. The overdue one stays
//! valid: on a slow link every round is overdue. Each has its own context, because a late answer to a
//! heartbeat would confirm a repeated one.

use std::collections::{BTreeMap, HashSet, VecDeque};

use super::{Answer, Effect, Replica};
use crate::{error::Rejected, proto::RequestId, storage::Engine};

/// Number of rounds in flight from which on each further one waits for a pause (see `pacing`),
/// because each round costs heartbeats.
const UNPACED_ROUNDS: usize = 8;

/// Maximum number of rounds in flight. With their pauses they fill a quarter of a second, so that a
/// read does not wait for an earlier round, even if the leader is far away.
const MAX_ROUNDS: usize = 128;

/// Maximum number of waiting reads.
const MAX_WAITING: usize = 1 << 17;

/// A waiting read.
#[derive(Debug, Clone, Copy)]
pub(super) struct Read {
    pub id: RequestId,
    /// Whether a poll may release the read before its index is applied.
    pub may_be_early: bool,
}

#[derive(Debug)]
struct Round {
    context: Vec<u8>,
    reads: Vec<Read>,
    born: u64,
    /// Whether raft may have dropped it.
    is_overdue: bool,
}

/// Waiting reads, each in exactly one stage.
#[derive(Debug)]
pub(super) struct Reads {
    member: u64,
    nonce: u64,
    sequence: u64,
    queued: Vec<Read>,
    rounds: VecDeque<Round>,
    /// Confirmed reads, by the index that has to be applied before they are served.
    confirmed: BTreeMap<u64, Vec<Read>>,
    waiting: usize,
}

impl Reads {
    pub fn new(member: u64, nonce: u64) -> Self {
        Self {
            member,
            nonce,
            sequence: 0,
            queued: Vec::new(),
            rounds: VecDeque::new(),
            confirmed: BTreeMap::new(),
            waiting: 0,
        }
    }

    /// Queues a read. Returns false if too many reads are waiting.
    pub fn push(&mut self, read: Read) -> bool {
        if self.waiting >= MAX_WAITING {
            return false;
        }
        self.waiting += 1;
        mutant!(
            ReadJoinsOldRound,
            &mut self.queued,
            self.rounds.back_mut().map_or(&mut self.queued, |round| &mut round.reads)
        )
        .push(read);
        true
    }

    /// Returns whether reads wait for a round.
    pub fn needs_round(&self) -> bool {
        !self.queued.is_empty() || self.rounds.back().is_some_and(|round| round.is_overdue)
    }

    /// Begins a round for all queued reads. Returns the context for raft's ReadIndex request, which
    /// is unique to this member and this start of the process.
    pub fn begin_round(&mut self, now: u64) -> Option<Vec<u8>> {
        if !self.needs_round() || self.rounds.len() >= MAX_ROUNDS {
            return None;
        }
        self.sequence += 1;
        let context: Vec<u8> = [self.member, self.nonce, self.sequence]
            .iter()
            .flat_map(|number| number.to_be_bytes())
            .collect();
        let reads = std::mem::take(&mut self.queued);
        self.rounds.push_back(Round {
            context: context.clone(),
            reads,
            born: now,
            is_overdue: false,
        });
        Some(context)
    }

    /// Records that raft confirmed the round with this context at `index`.
    pub fn confirm(&mut self, context: &[u8], index: u64) {
        if let Some(at) = self.rounds.iter().position(|round| round.context == context) {
            let reads = self.rounds.drain(..=at).flat_map(|round| round.reads);
            self.confirmed.entry(index).or_default().extend(reads);
        }
    }

    /// Removes and returns the reads that can be served now that `applied` is applied.
    pub fn release(&mut self, applied: u64) -> Vec<RequestId> {
        let mut ready = Vec::new();
        while let Some(entry) = self.confirmed.first_entry()
            && (*entry.key() <= applied || mutant!(ReadBeforeApplied))
        {
            ready.extend(entry.remove().into_iter().map(|read| read.id));
        }
        self.waiting -= ready.len();
        ready
    }

    /// Returns the confirmed reads that a poll may release.
    pub fn held(&self) -> impl Iterator<Item = RequestId> {
        self.confirmed.values().flatten().filter(|read| read.may_be_early).map(|read| read.id)
    }

    /// Removes and returns those of the `polled` reads that still wait.
    pub fn release_early(&mut self, polled: &HashSet<RequestId>) -> Vec<RequestId> {
        let mut ready = Vec::new();
        self.confirmed.retain(|_, reads| {
            ready.extend(reads.extract_if(.., |read| polled.contains(&read.id)).map(|it| it.id));
            !reads.is_empty()
        });
        self.waiting -= ready.len();
        ready
    }

    /// Asks for a further round if the newest one began at or before tick `born`.
    pub fn retry(&mut self, born: u64) {
        let Some(newest) = self.rounds.back_mut().filter(|round| round.born <= born) else {
            return;
        };
        newest.is_overdue = true;
        // The newest round makes room for the next, because the older ones are answered first.
        if self.rounds.len() >= MAX_ROUNDS {
            self.queued.extend(self.rounds.pop_back().into_iter().flat_map(|round| round.reads));
        }
        // Cancelled reads need no further round.
        if self.rounds.iter().all(|round| round.reads.is_empty()) {
            self.rounds.clear();
        }
    }

    /// Queues again the reads of all rounds, and ignores the answers to those.
    pub fn requeue(&mut self) {
        self.queued.extend(self.rounds.drain(..).flat_map(|round| round.reads));
    }

    /// Removes a read that nobody waits for any longer. Returns whether it was found.
    pub fn cancel(&mut self, id: &RequestId) -> bool {
        let stages = std::iter::once(&mut self.queued)
            .chain(self.rounds.iter_mut().map(|round| &mut round.reads))
            .chain(self.confirmed.values_mut());
        for reads in stages {
            if let Some(at) = reads.iter().position(|read| read.id == *id) {
                reads.swap_remove(at);
                self.waiting -= 1;
                return true;
            }
        }
        false
    }

    /// Removes and returns every read.
    pub fn drain(&mut self) -> Vec<RequestId> {
        let mut all = std::mem::take(&mut self.queued);
        all.extend(self.rounds.drain(..).flat_map(|round| round.reads));
        all.extend(std::mem::take(&mut self.confirmed).into_values().flatten());
        self.waiting = 0;
        all.into_iter().map(|read| read.id).collect()
    }
}

impl<E: Engine> Replica<E> {
    pub(super) fn read(&mut self, read: Read, effects: &mut Vec<Effect>) {
        // Learners may read too. The leader answers every member that asks for its commit index
        // (`step_leader` in raft.rs), and a member that has applied up to that index is up to date.
        if !self.reads.push(read) {
            let why = "too many reads are waiting; try again later".to_owned();
            effects.push(Effect::Answer(read.id, Answer::Rejected(Rejected::Overloaded(why))));
        }
    }

    /// Begins a ReadIndex round for the queued reads, and answers the reads that can be served.
    ///
    /// Invariant: commit index at a read's arrival <= index of its round <= `applied` at its answer.
    /// Only a poll may answer a read before that index is applied; see `early_reads`.
    pub(super) fn begin_reads(&mut self, effects: &mut Vec<Effect>) {
        let raft = &self.node.raft;
        // Without a leader, or before the leader has committed an entry of its term, raft drops a
        // round silently, a follower's too. The reads keep waiting: they need that entry anyway.
        let answers = raft.leader_id != 0 && raft.commit_to_current_term();
        let is_due = self.reads.rounds.len() < UNPACED_ROUNDS || self.pacing.is_round_due();
        if answers
            && is_due
            && let Some(context) = self.reads.begin_round(self.now)
        {
            self.pacing.began_round();
            mutant!(
                ReadWithoutRound,
                self.node.read_index(context),
                self.reads.confirm(&context, raft.raft_log.committed)
            );
        }
        self.release_reads(effects);
    }

    pub(super) fn release_reads(&mut self, effects: &mut Vec<Effect>) {
        for id in self.reads.release(self.applied.index) {
            effects.push(Effect::Answer(id, Answer::Readable));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(sequence: u64) -> RequestId {
        RequestId { member: 1, nonce: 9, sequence }
    }

    fn read(sequence: u64) -> Read {
        Read { id: id(sequence), may_be_early: true }
    }

    #[test]
    fn a_poll_releases_only_reads_of_keys_that_were_confirmed_before_it() {
        let mut reads = Reads::new(1, 9);
        for read in [read(1), read(2), Read { may_be_early: false, ..read(3) }] {
            reads.push(read);
        }
        let first = reads.begin_round(0).unwrap();
        reads.confirm(&first, 5);
        reads.push(read(4));
        let second = reads.begin_round(0).unwrap();
        let polled = reads.held().collect();
        reads.confirm(&second, 5);
        assert!(reads.cancel(&id(2)));
        assert_eq!(reads.release_early(&polled), [id(1)]);
        assert_eq!((reads.release(5).len(), reads.waiting), (2, 0));
    }

    #[test]
    fn a_round_takes_what_was_queued_before_it_and_nothing_after() {
        let mut reads = Reads::new(1, 9);
        assert!(reads.push(read(1)) && reads.push(read(2)));
        let first = reads.begin_round(0).unwrap();
        assert!(reads.push(read(3)));
        let second = reads.begin_round(0).unwrap();
        assert_ne!(first, second);
        reads.confirm(&first, 5);
        assert_eq!(reads.release(4), []);
        assert_eq!(reads.release(5), [id(1), id(2)]);
        reads.confirm(&second, 5);
        assert_eq!(reads.release(5), [id(3)]);
    }

    #[test]
    fn an_unanswered_round_is_asked_again_under_a_new_context() {
        let mut reads = Reads::new(1, 9);
        reads.push(read(1));
        let first = reads.begin_round(10).unwrap();
        reads.retry(9);
        assert_eq!(reads.begin_round(11), None);
        reads.retry(10);
        let second = reads.begin_round(11).unwrap();
        assert_ne!(first, second);
        assert_eq!(reads.begin_round(11), None);
        reads.confirm(&second, 3);
        assert_eq!(reads.release(9), [id(1)]);
        assert!(reads.rounds.is_empty());
    }

    #[test]
    fn a_late_answer_serves_the_reads_of_its_own_round_and_no_later_ones() {
        let mut reads = Reads::new(1, 9);
        reads.push(read(1));
        let first = reads.begin_round(0).unwrap();
        reads.push(read(2));
        reads.retry(0);
        reads.begin_round(5).unwrap();
        reads.confirm(&first, 3);
        assert_eq!(reads.release(9), [id(1)]);
    }

    #[test]
    fn lost_rounds_are_repeated_within_their_limit_until_nobody_waits() {
        let mut reads = Reads::new(1, 9);
        reads.push(read(1));
        for now in 0..2 * MAX_ROUNDS as u64 {
            assert!(reads.begin_round(now).is_some() && reads.rounds.len() <= MAX_ROUNDS);
            reads.retry(now);
        }
        assert!(reads.cancel(&id(1)));
        reads.retry(u64::MAX);
        assert_eq!(reads.begin_round(u64::MAX), None);
    }

    #[test]
    fn a_cancelled_read_is_found_in_every_stage() {
        let mut reads = Reads::new(1, 9);
        for sequence in 1..=3 {
            reads.push(read(sequence));
            if sequence < 3 {
                let context = reads.begin_round(0).unwrap();
                if sequence == 1 {
                    reads.confirm(&context, 8);
                }
            }
        }
        assert!(reads.cancel(&id(1)) && reads.cancel(&id(2)) && reads.cancel(&id(3)));
        assert!(!reads.cancel(&id(1)));
        assert_eq!(reads.release(9), []);
        assert_eq!(reads.waiting, 0);
    }
}
