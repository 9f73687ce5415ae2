//! Client requests that wait for an answer, each in exactly one stage.

use std::collections::BTreeMap;

use super::{Effect, Question, Reply};

/// Maximum number of waiting requests. Any more are refused: at this depth the leader is
/// overloaded, and clients ask again.
pub const MAX_WAITING: usize = 1 << 16;

/// Maximum number of confirmation rounds in flight. There may be several, so that a request does
/// not have to wait for the previous round. Their number is limited, because each round costs
/// heartbeats.
const MAX_ROUNDS: usize = 4;

/// A client's request about a lease.
#[derive(Debug, Clone, Copy)]
pub(super) struct Asked {
    pub ticket: u64,
    pub id: i64,
    pub question: Question,
}

/// A confirmation round (ReadIndex) in flight.
#[derive(Debug)]
pub(super) struct Round {
    /// Tick at which the round began.
    pub begun: u64,
    pub asked: Vec<Asked>,
    /// Whether leases may expire once this round is confirmed.
    pub for_expiry: bool,
}

/// Requests, and the rounds that they wait for.
#[derive(Debug, Default)]
pub(super) struct Requests {
    queued: Vec<Asked>,
    rounds: BTreeMap<u64, Round>,
    /// Keep-alives that wait until a renewal in the log is proposed, by lease.
    to_renew: BTreeMap<i64, Vec<Asked>>,
    /// Number of keep-alives that wait for each lease, in any stage.
    renewing: BTreeMap<i64, usize>,
    waiting: usize,
}

impl Requests {
    /// Queues a request. Returns false if too many are waiting.
    pub fn push(&mut self, asked: Asked) -> bool {
        if self.waiting >= MAX_WAITING {
            return false;
        }
        self.waiting += 1;
        if asked.question == Question::KeepAlive {
            *self.renewing.entry(asked.id).or_default() += 1;
        }
        self.queued.push(asked);
        true
    }

    /// Returns whether a keep-alive waits for this lease.
    pub fn is_asked_to_renew(&self, id: i64) -> bool {
        self.renewing.contains_key(&id)
    }

    /// Returns whether requests are queued and a round for them may begin.
    pub fn wants_round(&self) -> bool {
        !self.queued.is_empty() && self.may_begin()
    }

    pub fn may_begin(&self) -> bool {
        self.rounds.len() < MAX_ROUNDS
    }

    /// Returns whether a round in flight was begun to let leases expire.
    pub fn has_round_for_expiry(&self) -> bool {
        self.rounds.values().any(|round| round.for_expiry)
    }

    /// Begins a round for all queued requests.
    pub fn begin(&mut self, number: u64, now: u64, for_expiry: bool) {
        let asked = std::mem::take(&mut self.queued);
        self.rounds.insert(number, Round { begun: now, asked, for_expiry });
    }

    pub fn take_round(&mut self, number: u64) -> Option<Round> {
        self.rounds.remove(&number)
    }

    /// Queues requests that need another round.
    pub fn queue_again(&mut self, asked: Vec<Asked>) {
        self.queued.extend(asked);
    }

    /// Stores a keep-alive that needs a renewal in the log.
    pub fn needs_log(&mut self, asked: Asked) {
        self.to_renew.entry(asked.id).or_default().push(asked);
    }

    pub fn has_to_renew(&self) -> bool {
        !self.to_renew.is_empty()
    }

    /// Removes and returns the keep-alives of at most `limit` leases, by lease.
    pub fn take_to_renew(&mut self, limit: usize) -> BTreeMap<i64, Vec<Asked>> {
        match self.to_renew.keys().nth(limit).copied() {
            Some(first_left) => {
                let left = self.to_renew.split_off(&first_left);
                std::mem::replace(&mut self.to_renew, left)
            }
            None => std::mem::take(&mut self.to_renew),
        }
    }

    /// Answers a request.
    pub fn answer(&mut self, asked: Asked, reply: Reply, effects: &mut Vec<Effect>) {
        self.waiting = self.waiting.saturating_sub(1);
        if asked.question == Question::KeepAlive
            && let Some(count) = self.renewing.get_mut(&asked.id)
        {
            *count -= 1;
            if *count == 0 {
                self.renewing.remove(&asked.id);
            }
        }
        effects.push(Effect::Reply(asked.ticket, reply));
    }

    /// Removes and returns every request that waits here, and forgets the rounds.
    pub fn drain(&mut self) -> Vec<Asked> {
        let mut all = std::mem::take(&mut self.queued);
        all.extend(std::mem::take(&mut self.rounds).into_values().flat_map(|round| round.asked));
        all.extend(std::mem::take(&mut self.to_renew).into_values().flatten());
        all
    }

    #[cfg(test)]
    pub fn waiting(&self) -> (usize, usize) {
        (self.waiting, self.renewing.values().sum())
    }
}
