//! The keeper itself: answers requests, and proposes renewals, expiries and checkpoints.

use std::{collections::BTreeMap, time::Duration};

use super::{
    EXPIRED_PER_SECOND, Effect, Event, Fate, MAX_BATCH, Question, Reply,
    requests::{Asked, Requests, Round},
    table::{Table, full_time},
    time::Scale,
};
use crate::{
    error::Rejected,
    proto::{
        CheckpointLeases, ExpireLeases, LeaseRecord, LeaseRenewal, LeaseTime, RenewLeases,
        command::Op,
    },
};

/// Configuration of a keeper.
#[derive(Debug, Clone)]
pub struct Options {
    /// The length of a tick.
    pub tick: Duration,
    /// Ticks in an election timeout, at least 1.
    pub election_ticks: u64,
}

/// Progress of a keeper after its member has become leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// This member does not lead, or its keeper has not begun the term yet.
    Idle,
    /// The first round of this term, with this number, is not confirmed yet.
    Opening(u64),
    /// All leases are being read. Holds the number of this read.
    Loading(u64),
    /// The clocks run.
    Active,
}

/// A `RenewLeases` proposal in flight.
#[derive(Debug)]
struct RenewalProposal {
    proposal: u64,
    /// For each lease, the `renewal` that it had, and the keep-alives that wait for a new one.
    leases: BTreeMap<i64, (Option<u64>, Vec<Asked>)>,
}

/// An expiry or a checkpoint in flight, which names leases and their `renewal`.
#[derive(Debug)]
struct LeaseProposal {
    proposal: u64,
    leases: Vec<LeaseRenewal>,
}

/// A renewal in flight that is reported when it is committed.
#[derive(Debug)]
struct Shortcut {
    proposal: u64,
    /// Keep-alives that arrived before it was proposed, in their order.
    asked: Vec<Asked>,
}

/// Tracks the remaining time of every lease on the leader. See the module's documentation.
#[derive(Debug)]
pub struct Keeper {
    scale: Scale,
    election_ticks: u64,
    /// Number of ticks so far.
    now: u64,
    /// The term in which this member leads.
    term: Option<u64>,
    phase: Phase,
    is_read_only: bool,
    /// Tick at which the term began.
    leads_since: u64,
    /// Log index at which the leases were read.
    loaded: u64,
    table: Table,
    requests: Requests,
    /// Number of the last request, round, read or proposal.
    last_number: u64,
    // At most one proposal of each kind is in flight, so that the log sets the pace.
    renewing: Option<RenewalProposal>,
    expiring: Option<LeaseProposal>,
    checkpointing: Option<LeaseProposal>,
    shortcut: Option<Shortcut>,
    /// Number of the last request for which a shortcut was committed.
    shortcut_upto: u64,
    /// Tick before which nothing that failed is tried again.
    retry_at: u64,
    /// Tick of the last checkpoint.
    checkpointed_at: u64,
    /// Number of leases that may still be proposed for expiry in this tick.
    expiry_budget: u64,
    /// Tick before which no lease expires, because a round took long.
    grace_until: u64,
    /// Whether such a grace period was given, and no round has been fast since.
    grace_given: bool,
}

impl Keeper {
    /// Creates the keeper of a member that does not lead.
    pub fn new(options: &Options) -> Self {
        let scale = Scale::new(options.tick);
        Self {
            scale,
            election_ticks: options.election_ticks.max(1),
            now: 0,
            term: None,
            phase: Phase::Idle,
            is_read_only: false,
            leads_since: 0,
            loaded: 0,
            table: Table::new(scale),
            requests: Requests::default(),
            last_number: 0,
            renewing: None,
            expiring: None,
            checkpointing: None,
            shortcut: None,
            shortcut_upto: 0,
            retry_at: 0,
            checkpointed_at: 0,
            expiry_budget: 0,
            grace_until: 0,
            grace_given: false,
        }
    }

    /// Handles one event. Some of its effects may wait for [`Keeper::flush`].
    pub fn handle(&mut self, event: Event, effects: &mut Vec<Effect>) {
        match event {
            Event::Tick => {
                self.now += 1;
                self.expiry_budget = self.scale.share(EXPIRED_PER_SECOND);
            }
            Event::Leads(term) => self.leads(term, effects),
            Event::ReadOnly(is_read_only) => self.set_read_only(is_read_only, effects),
            Event::Ask { ticket, id, question } => {
                let number = self.next_number();
                self.ask(Asked { number, arrived: self.now, ticket, id, question }, effects);
            }
            Event::Confirmed(round) => self.confirmed(round, effects),
            Event::Unconfirmed(round, why) => self.unconfirmed(round, &why, effects),
            Event::Loaded { load, index, leases } => {
                if self.phase == Phase::Loading(load) {
                    self.table.load(leases, self.now);
                    self.loaded = index;
                    self.phase = Phase::Active;
                }
            }
            Event::Applied { index, changes } => {
                if self.phase == Phase::Active && index > self.loaded {
                    for change in changes {
                        self.table.change(change, self.now);
                    }
                }
            }
            Event::Lost => {
                if matches!(self.phase, Phase::Active | Phase::Loading(_)) {
                    self.load(effects);
                }
            }
            Event::Resolved(proposal, fate) => self.resolved(proposal, fate, effects),
            Event::Renewed(proposal, leases) => self.end_shortcut(proposal, &leases, effects),
            Event::NotRenewed(proposal) => {
                if self.shortcut.take_if(|shortcut| shortcut.proposal == proposal).is_some() {
                    self.retry_at = self.now + 1;
                }
            }
        }
    }

    /// Finishes a batch of events: begins rounds and proposes what is due. Requests that arrive
    /// together share a round and a proposal.
    pub fn flush(&mut self, effects: &mut Vec<Effect>) {
        match self.phase {
            Phase::Idle => self.open(effects),
            Phase::Active => {
                self.begin_round(effects);
                self.propose_renewals(effects);
                self.propose_checkpoint(effects);
            }
            Phase::Opening(_) | Phase::Loading(_) => {}
        }
        self.begin_shortcut(effects);
    }

    fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// Begins a term as leader, or ends one. Everything in flight belongs to the former term, so
    /// its requests are answered with "not the leader".
    fn leads(&mut self, term: Option<u64>, effects: &mut Vec<Effect>) {
        if term == self.term {
            return;
        }
        self.term = term;
        self.phase = Phase::Idle;
        if !mutant!(KeepFormerClocks) {
            self.table.clear();
        }
        self.expiring = None;
        self.checkpointing = None;
        self.shortcut = None;
        self.leads_since = self.now;
        self.grace_until = 0;
        self.grace_given = false;
        self.retry_at = self.now;
        let mut asked = self.requests.drain();
        let renewing = self.renewing.take().map(|renewing| renewing.leases).unwrap_or_default();
        asked.extend(renewing.into_values().flat_map(|(_, asked)| asked));
        for asked in asked {
            self.requests.answer(asked, Reply::NotLeader, effects);
        }
    }

    /// Holds all expiries, or lets the leases begin again with their full time. The holders of a
    /// standby's leases have renewed them elsewhere.
    fn set_read_only(&mut self, is_read_only: bool, effects: &mut Vec<Effect>) {
        let was_read_only = std::mem::replace(&mut self.is_read_only, is_read_only);
        if was_read_only && !is_read_only {
            self.table.prolong_all(self.now);
            // An installation creates leases without reporting them.
            self.handle(Event::Lost, effects);
        }
    }

    fn ask(&mut self, asked: Asked, effects: &mut Vec<Effect>) {
        let reply = if self.term.is_none() {
            Reply::NotLeader
        } else if self.requests.push(asked) {
            return;
        } else {
            let why = "too many leases are being renewed; try again later".to_owned();
            Reply::Rejected(Rejected::Overloaded(why))
        };
        effects.push(Effect::Reply(asked.ticket, reply));
    }

    /// Begins the round after which the clocks of a new term may start.
    fn open(&mut self, effects: &mut Vec<Effect>) {
        if self.term.is_some() && self.now >= self.retry_at {
            let round = self.next_number();
            self.phase = Phase::Opening(round);
            effects.push(Effect::Confirm(round));
        }
    }

    fn load(&mut self, effects: &mut Vec<Effect>) {
        let load = self.next_number();
        self.phase = Phase::Loading(load);
        effects.push(Effect::Load(load));
    }

    fn confirmed(&mut self, number: u64, effects: &mut Vec<Effect>) {
        if self.phase == Phase::Opening(number) {
            return self.load(effects);
        }
        let Some(round) = self.requests.take_round(number) else { return };
        if self.phase != Phase::Active {
            self.requests.queue_again(round.asked);
            return;
        }
        let Round { begun, asked, for_expiry } = round;
        for asked in asked {
            self.serve(asked, effects);
        }
        if for_expiry && !self.is_read_only {
            self.expire(begun, effects);
        }
    }

    fn unconfirmed(&mut self, number: u64, why: &Rejected, effects: &mut Vec<Effect>) {
        if self.phase == Phase::Opening(number) {
            self.phase = Phase::Idle;
            self.retry_at = self.now + 1;
        } else if let Some(round) = self.requests.take_round(number) {
            self.retry_at = self.now + 1;
            for asked in round.asked {
                self.requests.answer(asked, Reply::Rejected(why.clone()), effects);
            }
        }
    }

    /// Answers a confirmed request, or has the lease renewed in the log first.
    fn serve(&mut self, asked: Asked, effects: &mut Vec<Effect>) {
        let time = match asked.question {
            Question::TimeToLive if self.is_read_only => self.table.full_time(asked.id),
            Question::TimeToLive => self.table.time_left(asked.id, self.now),
            Question::KeepAlive => match self.table.renew(asked.id, self.now) {
                Some(true) => self.table.full_time(asked.id),
                Some(false) => return self.requests.needs_log(asked),
                None => LeaseTime::default(),
            },
        };
        self.requests.answer(asked, Reply::Lease(time), effects);
    }

    /// Begins a round if requests are queued or leases are due to expire.
    fn begin_round(&mut self, effects: &mut Vec<Effect>) {
        let for_expiry = self.may_expire() && {
            let requests = &self.requests;
            self.table.any_due(self.now, |id| requests.is_asked_to_renew(id))
        };
        if self.requests.wants_round() || (for_expiry && self.requests.may_begin()) {
            let round = self.next_number();
            self.requests.begin(round, self.now, for_expiry);
            mutant!(
                KeepAliveWithoutRound,
                effects.push(Effect::Confirm(round)),
                self.confirmed(round, effects)
            );
        }
    }

    fn may_expire(&self) -> bool {
        !self.is_read_only
            && self.expiring.is_none()
            && !self.requests.has_round_for_expiry()
            && self.expiry_budget > 0
            && self.now >= self.grace_until.max(self.retry_at)
    }

    /// Proposes the expiry of leases that were due at tick `begun`, when a round began that is now
    /// confirmed. If the round took long, the leases get a grace period first, once.
    fn expire(&mut self, begun: u64, effects: &mut Vec<Effect>) {
        let Some(term) = self.term else { return };
        let took = self.now - begun;
        let slow = took > self.election_ticks / 2;
        if slow && !self.grace_given {
            self.grace_given = true;
            self.grace_until = self.now + took;
            return;
        }
        self.grace_given = slow;
        let proposal = self.next_number();
        let limit = self.expiry_budget.min(MAX_BATCH as u64) as usize;
        let requests = &self.requests;
        let spared = |id| requests.is_asked_to_renew(id);
        let leases = self.table.take_due(begun, self.now, proposal, limit, spared);
        if leases.is_empty() {
            return;
        }
        self.expiry_budget -= leases.len() as u64;
        let op = Op::ExpireLeases(ExpireLeases { term, leases: leases.clone() });
        self.expiring = Some(LeaseProposal { proposal, leases });
        effects.push(Effect::Propose(proposal, op));
    }

    /// Proposes renewals in the log for the keep-alives that need them.
    fn propose_renewals(&mut self, effects: &mut Vec<Effect>) {
        if self.renewing.is_some() || !self.requests.has_to_renew() {
            return;
        }
        let proposal = self.next_number();
        let asked = self.requests.take_to_renew(MAX_BATCH);
        let ids = asked.keys().copied().collect();
        let leases =
            asked.into_iter().map(|(id, asked)| (id, (self.table.renewal(id), asked))).collect();
        self.renewing = Some(RenewalProposal { proposal, leases });
        effects.push(Effect::Propose(proposal, Op::RenewLeases(RenewLeases { ids })));
    }

    /// Returns whether something has waited for so long that the state machine may be busy.
    fn is_overdue(&self) -> bool {
        let is_opening = matches!(self.phase, Phase::Idle | Phase::Opening(_));
        let since = if is_opening { Some(self.leads_since) } else { self.requests.waiting_since() };
        // One tick may come at once, so it takes two to know that any time has passed.
        let patience = (self.election_ticks / 3).max(2);
        since.is_some_and(|since| self.now - since >= patience)
    }

    /// Proposes a shortcut for the keep-alives that had none yet, if the ordinary way is overdue.
    fn begin_shortcut(&mut self, effects: &mut Vec<Effect>) {
        if self.shortcut.is_some() || self.now < self.retry_at || !self.is_overdue() {
            return;
        }
        let (asked, leases) = self.requests.keep_alives_after(self.shortcut_upto, MAX_BATCH);
        if asked.is_empty() {
            return;
        }
        let proposal = self.next_number();
        self.shortcut = Some(Shortcut { proposal, asked });
        effects.push(Effect::Renew(proposal, leases.into_iter().collect()));
    }

    /// Answers the keep-alives of a committed shortcut. Those for other leases than these go on
    /// waiting for the state machine.
    fn end_shortcut(
        &mut self,
        proposal: u64,
        leases: &BTreeMap<i64, Option<LeaseRecord>>,
        effects: &mut Vec<Effect>,
    ) {
        let Some(shortcut) = self.shortcut.take_if(|shortcut| shortcut.proposal == proposal) else {
            return;
        };
        for asked in shortcut.asked {
            self.shortcut_upto = asked.number;
            // Only a keep-alive that still waits has kept expiries and checkpoints from its lease.
            if let Some(record) = leases.get(&asked.id)
                && self.requests.is_open(&asked)
            {
                self.table.prolong(asked.id, self.now);
                self.requests.answer(asked, Reply::Lease(full_time(record.as_ref())), effects);
            }
        }
        self.requests.forget_answered();
    }

    /// Proposes a checkpoint: the remaining time of leases that were not renewed for a while. There
    /// is at most one batch per tick.
    fn propose_checkpoint(&mut self, effects: &mut Vec<Effect>) {
        let Some(term) = self.term else { return };
        let rested = self.now > self.checkpointed_at && self.now >= self.retry_at;
        if self.checkpointing.is_some() || !rested || self.is_read_only {
            return;
        }
        let proposal = self.next_number();
        let requests = &self.requests;
        let spared = |id| requests.is_asked_to_renew(id);
        let leases = self.table.take_checkpoints(self.now, proposal, MAX_BATCH, spared);
        if leases.is_empty() {
            return;
        }
        self.checkpointed_at = self.now;
        let op = Op::CheckpointLeases(CheckpointLeases { term, leases: leases.clone() });
        self.checkpointing = Some(LeaseProposal { proposal, leases });
        effects.push(Effect::Propose(proposal, op));
    }

    fn resolved(&mut self, proposal: u64, fate: Fate, effects: &mut Vec<Effect>) {
        if fate != Fate::Applied {
            self.retry_at = self.now + 1;
        }
        for slot in [&mut self.expiring, &mut self.checkpointing] {
            if let Some(naming) = slot.take_if(|naming| naming.proposal == proposal) {
                self.table.settle(proposal, &naming.leases, fate == Fate::Unknown);
                return;
            }
        }
        let Some(renewing) = self.renewing.take_if(|renewing| renewing.proposal == proposal) else {
            return;
        };
        for (id, (before, asked)) in renewing.leases {
            // The answer promises the full TTL from now on.
            self.table.renew(id, self.now);
            for asked in asked {
                let reply = self.renewed(id, before, fate);
                self.requests.answer(asked, reply, effects);
            }
        }
    }

    /// Returns the answer to a keep-alive after its renewal in the log was resolved.
    fn renewed(&self, id: i64, before: Option<u64>, fate: Fate) -> Reply {
        let now = self.table.renewal(id);
        match fate {
            // The leases are still being read, so this renewal may not be visible yet.
            Fate::Applied if self.phase != Phase::Active => Reply::Rejected(unknown_renewal()),
            Fate::Applied if now.is_none() || now != before => {
                Reply::Lease(self.table.full_time(id))
            }
            Fate::Applied | Fate::Unknown => Reply::Rejected(unknown_renewal()),
            Fate::NotApplied => {
                let why = "the lease could not be renewed now; try again later".to_owned();
                Reply::Rejected(Rejected::Overloaded(why))
            }
        }
    }

    /// Returns the number of leases whose time is tracked. It is 0 while this member does not lead.
    pub fn leases(&self) -> usize {
        self.table.leases()
    }

    #[cfg(test)]
    pub(super) fn table(&self) -> &Table {
        &self.table
    }

    #[cfg(test)]
    pub(super) fn requests(&self) -> &Requests {
        &self.requests
    }
}

fn unknown_renewal() -> Rejected {
    Rejected::Unknown("the lease may or may not have been renewed; try again".to_owned())
}
