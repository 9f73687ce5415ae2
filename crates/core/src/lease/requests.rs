//! Client requests that wait for an answer, each in exactly one stage.

use std::collections::{BTreeMap, BTreeSet};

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
    /// Position in the order of arrival.
    pub number: u64,
    /// Tick of the arrival.
    pub arrived: u64,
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
    /// The requests of all stages that have no answer yet, by number.
    open: BTreeMap<u64, Asked>,
}

impl Requests {
    /// Queues a request. Returns false if too many are waiting.
    pub fn push(&mut self, asked: Asked) -> bool {
        if self.open.len() >= MAX_WAITING {
            return false;
        }
        self.open.insert(asked.number, asked);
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

    /// Returns the tick since which the oldest request or round has waited.
    pub fn waiting_since(&self) -> Option<u64> {
        let arrived = self.open.values().next().map(|asked| asked.arrived);
        let begun = self.rounds.values().next().map(|round| round.begun);
        arrived.into_iter().chain(begun).min()
    }

    /// Returns the first keep-alives after the request `number`, for at most `limit` leases, and
    /// these leases. The keep-alives stay in their stages.
    pub fn keep_alives_after(&self, number: u64, limit: usize) -> (Vec<Asked>, BTreeSet<i64>) {
        let mut leases = BTreeSet::new();
        let later = self.open.range(number + 1..).map(|(_, asked)| *asked);
        let keep_alives = later.filter(|asked| asked.question == Question::KeepAlive);
        let fits = |asked: &Asked| {
            let fits = leases.len() < limit;
            leases.extend(fits.then_some(asked.id));
            fits
        };
        (keep_alives.take_while(fits).collect(), leases)
    }

    /// Removes the requests from their stages that a shortcut has answered.
    pub fn forget_answered(&mut self) {
        let rounds = self.rounds.values_mut().map(|round| &mut round.asked);
        for stage in rounds.chain(self.to_renew.values_mut()).chain([&mut self.queued]) {
            stage.retain(|asked| self.open.contains_key(&asked.number));
        }
        self.to_renew.retain(|_, asked| !asked.is_empty());
    }

    /// Returns whether a request has no answer yet.
    pub fn is_open(&self, asked: &Asked) -> bool {
        self.open.contains_key(&asked.number)
    }

    /// Answers a request, unless it has an answer.
    pub fn answer(&mut self, asked: Asked, reply: Reply, effects: &mut Vec<Effect>) {
        if self.open.remove(&asked.number).is_none() {
            return;
        }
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
        (self.open.len(), self.renewing.values().sum())
    }
}
