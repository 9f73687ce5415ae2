//! Tracks each command from its arrival to its answer, and decides whether a failed command is
//! reported as "not applied" or as "unknown".

use std::collections::{BTreeMap, HashMap, VecDeque};

use prost::Message as _;

use crate::{
    error::Rejected,
    machine::{AppliedEntry, command},
    proto::{Command, Outcome, RequestId},
    replica::Answer,
};

/// A command that waits to be proposed.
#[derive(Debug)]
pub(super) struct Queued {
    pub command: Command,
    /// The member that forwarded the command.
    pub asker: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// Not in any log yet. If the command is cancelled now, it surely has no effect.
    Queued,
    /// In an entry that may commit at any time.
    Proposed,
}

/// Commands that wait for their answer.
///
/// A command is reported as "not applied" in only two cases: it was never proposed, or an entry of
/// another term was applied at its index. Every other failure is reported as "unknown".
#[derive(Debug, Default)]
pub(super) struct Proposals {
    queued: VecDeque<Queued>,
    queued_bytes: usize,
    /// Looked up only, never iterated: its order is not deterministic.
    stages: HashMap<RequestId, Stage>,
    /// The requests of each entry, by the entry's index and term.
    proposed: BTreeMap<(u64, u64), Vec<RequestId>>,
}

impl Proposals {
    /// Queues a command. Returns false if it would take the queue beyond `max_bytes`.
    pub fn push(&mut self, id: RequestId, queued: Queued, max_bytes: usize) -> bool {
        let bytes = queued.command.encoded_len();
        if self.queued_bytes > 0 && self.queued_bytes + bytes > max_bytes {
            return false;
        }
        self.queued_bytes += bytes;
        self.stages.insert(id, Stage::Queued);
        self.queued.push_back(queued);
        true
    }

    /// Registers a command that is proposed outside the queue.
    pub fn register(&mut self, id: RequestId) {
        self.stages.insert(id, Stage::Proposed);
    }

    /// Returns the number of commands that wait for their answer.
    pub fn pending(&self) -> usize {
        self.stages.len()
    }

    /// Removes and returns the next commands for one entry: at least one if any is queued, and
    /// about `max_bytes` at most. A command that may delete many keys ends the entry.
    pub fn take_batch(&mut self, max_bytes: usize) -> Vec<Queued> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        while let Some(next) = self.queued.front() {
            let size = next.command.encoded_len();
            if !batch.is_empty() && bytes + size > max_bytes {
                break;
            }
            bytes += size;
            let is_last = command::may_delete_many(&next.command);
            batch.extend(self.queued.pop_front());
            if is_last {
                break;
            }
        }
        self.queued_bytes -= bytes;
        batch
    }

    /// Returns whether commands wait to be proposed.
    pub fn has_queued(&self) -> bool {
        !self.queued.is_empty()
    }

    /// Returns the number of entries that were proposed here and are not applied yet.
    pub fn entries_in_flight(&self) -> usize {
        self.proposed.len()
    }

    /// Returns whether fewer commands are queued than are in flight in entries of this term after
    /// `applied`. The messages, fsyncs and thread wake-ups of another entry then cost more than a
    /// short wait does. `pacing` limits that wait.
    pub fn is_worth_waiting(&self, applied: u64, term: u64) -> bool {
        let entries = self.proposed.range((applied + 1, 0)..);
        let entries = entries.filter(|&(&(_, theirs), _)| theirs == term);
        let under_way: usize = entries.map(|(_, requests)| requests.len()).sum();
        self.queued.len() < under_way
    }

    /// Records that a batch of commands was proposed in the entry at this index and term.
    pub fn proposed(&mut self, index: u64, term: u64, requests: Vec<RequestId>) {
        for id in &requests {
            self.stages.insert(*id, Stage::Proposed);
        }
        self.proposed.insert((index, term), requests);
    }

    /// Forgets a batch that raft refused. Its commands were surely not proposed.
    pub fn refused(&mut self, requests: &[RequestId]) {
        for id in requests {
            self.stages.remove(id);
        }
    }

    /// Returns the answers that follow from an applied entry.
    ///
    /// Invariant: a request is answered at most once, when it is removed from `stages`.
    pub fn applied(&mut self, entry: &AppliedEntry) -> Vec<(RequestId, Answer)> {
        let mut answers = Vec::new();
        // 1. Deliver outcomes by request id. An index proves nothing: another leader may reuse it.
        for (id, outcome) in &entry.outcomes {
            if let Some((id, _)) = self.stages.remove_entry(&mutant!(
                CompleteAnothersWaiter,
                *id,
                *self.stages.keys().min_by_key(|own| (*own != id, own.sequence)).unwrap_or(id)
            )) {
                let outcome = Outcome { index: entry.position.index, ..outcome.clone() };
                answers.push((id, Answer::Outcome(outcome)));
            }
        }
        // 2. Refuse the proposals of other terms up to this index. They can never commit now.
        let later = self.proposed.split_off(&(entry.position.index + 1, 0));
        for ((_, term), requests) in std::mem::replace(&mut self.proposed, later) {
            if term == entry.position.term {
                continue;
            }
            for id in requests {
                if self.stages.remove(&id).is_some() {
                    let why = "another leader's entry replaced it";
                    let answer = mutant!(
                        AnswerByIndex,
                        Answer::Rejected(Rejected::NotApplied(why.to_owned())),
                        match entry.outcomes.first() {
                            Some((_, outcome)) => Answer::Outcome(outcome.clone()),
                            None => Answer::Rejected(Rejected::NotApplied(why.to_owned())),
                        }
                    );
                    answers.push((id, answer));
                }
            }
        }
        answers
    }

    /// Removes and returns the requests in entries up to `index`, which a snapshot replaced.
    /// Whether their commands were applied is unknown.
    pub fn skipped_to(&mut self, index: u64) -> Vec<RequestId> {
        let later = self.proposed.split_off(&(index + 1, 0));
        let skipped = std::mem::replace(&mut self.proposed, later);
        let requests = skipped.into_values().flatten();
        requests.filter(|id| self.stages.remove(id).is_some()).collect()
    }

    /// Removes all commands that were not proposed yet. Returns their ids.
    pub fn drain_queued(&mut self) -> Vec<RequestId> {
        self.queued_bytes = 0;
        let ids: Vec<RequestId> =
            self.queued.drain(..).filter_map(|queued| queued.command.id).collect();
        for id in &ids {
            self.stages.remove(id);
        }
        ids
    }

    /// Removes a command that nobody waits for any longer. Returns the error to answer with: "not
    /// applied" if the command was still queued, otherwise "unknown".
    pub fn cancel(&mut self, id: &RequestId) -> Option<Rejected> {
        match self.stages.remove(id)? {
            Stage::Queued => {
                if let Some(at) =
                    self.queued.iter().position(|it| it.command.id.as_ref() == Some(id))
                {
                    let removed = self.queued.remove(at);
                    self.queued_bytes -= removed.map_or(0, |it| it.command.encoded_len());
                }
                Some(Rejected::NotApplied("it was not proposed in time".to_owned()))
            }
            Stage::Proposed => {
                let why = "it was proposed but not confirmed in time; it may still take effect"
                    .to_owned();
                Some(mutant!(PromiseNotApplied, Rejected::Unknown(why), Rejected::NotApplied(why)))
            }
        }
    }
}
