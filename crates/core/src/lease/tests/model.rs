//! Model test of the lease keeper.
//!
//! Three members, each with a keeper and a real state machine, run over a model of raft. The model
//! may elect, stall, lose and delay whatever raft may. Each client's view of a lease is checked
//! against the lease's changes in the log.

mod runs;

use std::collections::BTreeMap;

use raft::eraftpb::{Entry, EntryType};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};

use super::*;
use crate::{
    error::Rejected,
    lease::granted_or_ended,
    machine::{StateMachine, command},
    proto::{Command, Founder, FoundingRecord, GrantLease, RenewLeases, RequestId, RevokeLease},
    storage::memory::MemoryEngine,
};

const MEMBERS: usize = 3;
const LEASES: i64 = 5;
const MAX_TTL_S: i64 = 4;
const STEPS: u64 = 400;
const SEEDS: u64 = 600;

/// Stage of a keeper's proposal.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Stage {
    Queued,
    Appended,
    Committed(u64),
    Lost,
}

#[derive(Debug)]
struct Proposal {
    number: u64,
    op: Op,
    stage: Stage,
    is_shortcut: bool,
}

/// Numbers of rounds, each with its read index once the round is confirmed.
type Rounds = Vec<(u64, Option<u64>)>;

struct Member {
    keeper: Keeper,
    machine: StateMachine<MemoryEngine>,
    /// Term in which the member's replica considers itself the leader.
    leads: Option<u64>,
    /// Entries of its own term that are not committed, with the numbers of the keeper's proposals.
    tail: Vec<(u64, Option<u64>, Option<Op>)>,
    feed: Vec<(u64, Vec<LeaseChange>)>,
    following: bool,
    ticked: bool,
    rounds: Rounds,
    proposals: Vec<Proposal>,
    asked: Vec<Event>,
}

/// One life of a lease, from its grant to its end.
#[derive(Debug, Clone)]
struct Life {
    born: u64,
    ttl: u64,
    /// Tick before which the lease must not expire.
    promised: u64,
    /// A term, and the tick before which an expiry proposed in that term must not remove the lease.
    durable_state_of: (u64, u64),
    /// Moment and tick of the lease's end, and whether it expired.
    died: Option<(u64, u64, bool)>,
}

/// A keep-alive in flight.
struct Asked {
    id: i64,
    moment: u64,
    tick: u64,
}

/// Counts of events, to check that the model makes them happen.
#[derive(Debug, Default)]
struct Seen {
    durable_state: u64,
    expiries: u64,
    renewals: u64,
    checkpoints: u64,
    elections: u64,
    absent: u64,
    void: u64,
    shortcuts: u64,
}

struct World {
    dice: SmallRng,
    members: Vec<Member>,
    log: Vec<Entry>,
    /// State machine that applies each entry as soon as it is committed. It shows what the log does
    /// to leases.
    oracle: StateMachine<MemoryEngine>,
    leader: Option<usize>,
    term: u64,
    quorum: bool,
    /// Tick until which no member applies anything, as during a long deletion.
    busy_until: u64,
    tick: u64,
    /// Logical time that orders all events.
    moment: u64,
    lives: BTreeMap<i64, Vec<Life>>,
    asked: BTreeMap<u64, Asked>,
    ticket: u64,
    seen: Seen,
}

fn machine() -> StateMachine<MemoryEngine> {
    let founders = (1..=MEMBERS as u64)
        .map(|id| Founder { id, peer_url: format!("http://h:{id}"), incarnation: id })
        .collect();
    let engine = MemoryEngine::default();
    StateMachine::bootstrap(&engine, &FoundingRecord { founders }).unwrap();
    StateMachine::open(engine).unwrap()
}

fn entry(index: u64, term: u64, op: Option<&Op>) -> Entry {
    let mut entry = Entry::default();
    entry.set_entry_type(EntryType::EntryNormal);
    entry.set_index(index);
    entry.set_term(term);
    if let Some(op) = op {
        let id = Some(RequestId { member: 1, nonce: 1, sequence: index });
        let command = Command { id, op: Some(op.clone()), caller: None };
        entry.set_data(command::encode_payload(vec![command]).into());
    }
    entry
}

impl World {
    fn new(seed: u64) -> Self {
        let member = || Member {
            keeper: Keeper::new(&Options { tick: TICK, election_ticks: 10 }),
            machine: machine(),
            leads: None,
            tail: Vec::new(),
            feed: Vec::new(),
            following: false,
            ticked: false,
            rounds: Vec::new(),
            proposals: Vec::new(),
            asked: Vec::new(),
        };
        Self {
            dice: SmallRng::seed_from_u64(seed),
            members: (0..MEMBERS).map(|_| member()).collect(),
            log: Vec::new(),
            oracle: machine(),
            leader: None,
            term: 1,
            quorum: true,
            busy_until: 0,
            tick: 0,
            moment: 0,
            lives: BTreeMap::new(),
            asked: BTreeMap::new(),
            ticket: 0,
            seen: Seen::default(),
        }
    }

    fn chance(&mut self, of: f64) -> bool {
        self.dice.random_bool(of)
    }

    /// Commits an entry and checks its effects. Returns its index.
    fn commit(&mut self, term: u64, op: Option<&Op>) -> u64 {
        let index = self.oracle.position().index + 1;
        let entry = entry(index, term, op);
        let before = self.oracle.view().leases().unwrap();
        let batch = self.oracle.apply(std::slice::from_ref(&entry)).unwrap();
        self.log.push(entry);
        self.moment += 1;
        let mut moved = false;
        for change in &batch.changes.leases {
            moved = true;
            match change {
                LeaseChange::Set(record) if before.iter().all(|known| known.id != record.id) => {
                    let ttl = record.ttl_s as u64 * TICKS_A_SECOND;
                    self.lives.entry(record.id).or_default().push(Life {
                        born: self.moment,
                        ttl,
                        promised: self.tick + ttl,
                        durable_state_of: (0, 0),
                        died: None,
                    });
                }
                LeaseChange::Set(_) => {}
                LeaseChange::Gone(id) => self.end(*id, op),
            }
        }
        match op {
            Some(Op::RenewLeases(_)) => self.seen.renewals += 1,
            Some(Op::CheckpointLeases(_)) if moved => self.seen.checkpoints += 1,
            Some(Op::ExpireLeases(_)) if !moved => self.seen.void += 1,
            _ => {}
        }
        index
    }

    fn end(&mut self, id: i64, by: Option<&Op>) {
        let (tick, moment) = (self.tick, self.moment);
        let life = self.lives.get_mut(&id).and_then(|lives| lives.last_mut()).unwrap();
        let mut expired = false;
        if let Some(Op::ExpireLeases(expire)) = by {
            expired = true;
            self.seen.expiries += 1;
            assert!(tick >= life.promised, "lease {id} expired at {tick}: {life:?}");
            let (term, until) = life.durable_state_of;
            assert!(expire.term != term || tick >= until, "lease {id} at {tick}: {life:?}");
        }
        life.died = Some((moment, tick, expired));
    }

    /// Checks the answer to a keep-alive that the leader of `term` gave.
    fn answered(&mut self, ticket: u64, reply: &Reply, term: u64) {
        let Some(Asked { id, moment, tick }) = self.asked.remove(&ticket) else { return };
        let Reply::Lease(time) = reply else { return };
        let lives = self.lives.entry(id).or_default();
        // If the lease was granted again since, the renewal may belong to its later life.
        let since = lives.iter().any(|life| life.born > moment);
        let at_arrival = lives
            .iter_mut()
            .find(|life| life.born < moment && life.died.is_none_or(|(died, ..)| died > moment));
        if !time.exists {
            self.seen.absent += 1;
            let is_there = at_arrival.is_some_and(|life| life.died.is_none());
            assert!(!is_there, "lease {id} was said not to exist");
            return;
        }
        self.seen.durable_state += 1;
        let Some(life) = at_arrival else {
            assert!(since, "lease {id} was gone and was said to exist");
            return;
        };
        let until = tick + life.ttl;
        life.promised = life.promised.max(until);
        life.durable_state_of = (term, self.tick + life.ttl);
        if let Some((_, died, true)) = life.died
            && !since
        {
            assert!(died >= until, "lease {id} was renewed at {tick} and expired at {died}");
        }
    }

    /// Elects a leader. Entries that the former leader had replicated to it are committed.
    fn elect(&mut self, member: usize) {
        self.seen.elections += 1;
        if let Some(former) = self.leader {
            let mut tail = std::mem::take(&mut self.members[former].tail);
            let kept =
                if former == member { tail.len() } else { self.dice.random_range(0..=tail.len()) };
            let lost = tail.split_off(kept);
            for (term, number, op) in tail {
                let index = self.commit(term, op.as_ref());
                self.moved(former, number, Stage::Committed(index));
            }
            for (_, number, _) in lost {
                self.moved(former, number, Stage::Lost);
            }
        }
        // Entries that a stale leader has appended are overwritten.
        for (_, number, _) in std::mem::take(&mut self.members[member].tail) {
            self.moved(member, number, Stage::Lost);
        }
        self.term += 1;
        self.leader = Some(member);
        self.set_role(member, Some(self.term));
        self.members[member].tail.push((self.term, None, None));
    }

    fn set_role(&mut self, member: usize, leads: Option<u64>) {
        let member = &mut self.members[member];
        member.leads = leads;
        member.following = false;
        member.feed.clear();
    }

    /// Informs a former leader that another member leads.
    fn learn(&mut self, member: usize) {
        if self.leader != Some(member) && self.members[member].leads.is_some() {
            self.set_role(member, None);
            for (_, number, _) in std::mem::take(&mut self.members[member].tail) {
                self.moved(member, number, Stage::Lost);
            }
        }
    }

    fn moved(&mut self, member: usize, number: Option<u64>, stage: Stage) {
        let proposals = &mut self.members[member].proposals;
        if let Some(proposal) = proposals.iter_mut().find(|p| Some(p.number) == number) {
            proposal.stage = stage;
        }
    }

    /// Lets a member's replica append the proposals of its keeper.
    fn take_in(&mut self, member: usize) {
        let Member { leads, tail, proposals, .. } = &mut self.members[member];
        for proposal in proposals.iter_mut().filter(|p| p.stage == Stage::Queued) {
            proposal.stage = match leads {
                Some(term) => {
                    tail.push((*term, Some(proposal.number), Some(proposal.op.clone())));
                    Stage::Appended
                }
                None => Stage::Lost,
            };
        }
    }

    /// Commits some of the entries that the leader has appended, and confirms rounds.
    fn replicate(&mut self) {
        let Some(leader) = self.leader.filter(|_| self.quorum) else { return };
        let most = self.members[leader].tail.len();
        let count = self.dice.random_range(0..=most);
        for (term, number, op) in self.members[leader].tail.drain(..count).collect::<Vec<_>>() {
            let index = self.commit(term, op.as_ref());
            self.moved(leader, number, Stage::Committed(index));
        }
        let read_index = self.oracle.position().index;
        let settled = self.log.last().is_some_and(|last| last.get_term() == self.term);
        for member in 0..MEMBERS {
            // A stale leader gets no confirmations, because the others no longer follow it.
            let answers = self.leader == Some(member) || self.members[member].leads.is_none();
            for at in 0..self.members[member].rounds.len() {
                if settled && answers && self.dice.random_bool(0.7) {
                    self.members[member].rounds[at].1.get_or_insert(read_index);
                }
            }
        }
    }

    fn apply(&mut self, member: usize, most: u64) {
        if self.tick < self.busy_until {
            return;
        }
        let member = &mut self.members[member];
        for _ in 0..most {
            let next = member.machine.position().index as usize - 1;
            let Some(entry) = self.log.get(next) else { return };
            let batch = member.machine.apply(std::slice::from_ref(entry)).unwrap();
            if member.following {
                member.feed.push((batch.position.index, batch.changes.leases));
            }
        }
    }

    /// Returns the events that the member's pump hands to the keeper beside the feed. Each comes
    /// with some probability.
    fn reports(&mut self, at: usize) -> Vec<Event> {
        let applied = self.members[at].machine.position().index;
        let mut events = std::mem::take(&mut self.members[at].asked);
        self.report_shortcuts(at, &mut events);
        let dice = &mut self.dice;
        self.members[at].rounds.retain(|(round, confirmed)| {
            let readable = confirmed.is_some_and(|index| index <= applied);
            if readable && dice.random_bool(0.7) {
                events.push(Event::Confirmed(*round));
                return false;
            }
            let fails = dice.random_bool(0.02);
            if fails {
                let why = Rejected::NotApplied("it took too long".to_owned());
                events.push(Event::Unconfirmed(*round, why));
            }
            !fails
        });
        self.members[at].proposals.retain(|proposal| {
            let fate = match proposal.stage {
                _ if proposal.is_shortcut => None,
                Stage::Committed(index) if index <= applied => Some(Fate::Applied),
                Stage::Lost => Some(Fate::NotApplied),
                Stage::Queued => None,
                Stage::Appended | Stage::Committed(_) => {
                    dice.random_bool(0.03).then_some(Fate::Unknown)
                }
            };
            let told = fate.filter(|_| dice.random_bool(0.7));
            events.extend(told.map(|fate| Event::Resolved(proposal.number, fate)));
            told.is_none()
        });
        events
    }

    /// Reports the shortcuts that are committed or lost.
    fn report_shortcuts(&mut self, at: usize, events: &mut Vec<Event>) {
        let Member { proposals, machine, .. } = &mut self.members[at];
        let has_ended = |it: &mut Proposal| {
            it.is_shortcut && matches!(it.stage, Stage::Committed(_) | Stage::Lost)
        };
        for Proposal { number, op, stage, .. } in proposals.extract_if(.., has_ended) {
            let (Stage::Committed(index), Op::RenewLeases(renew)) = (stage, op) else {
                events.push(Event::NotRenewed(number));
                continue;
            };
            let unapplied = machine.position().index + 1..index;
            let between = self.log.iter().filter(|entry| unapplied.contains(&entry.index));
            let unsettled: Vec<i64> =
                between.flat_map(|entry| granted_or_ended(entry).unwrap()).collect();
            let settled = renew.ids.into_iter().filter(|id| !unsettled.contains(id));
            let records = settled.map(|id| (id, machine.view().lease(id).unwrap()));
            events.push(Event::Renewed(number, records.collect()));
            self.seen.shortcuts += 1;
        }
    }

    /// Runs one turn of the member's pump.
    fn pump(&mut self, at: usize) {
        let events = self.reports(at);
        let loses = self.chance(0.01);
        let member = &mut self.members[at];
        let mut effects = Vec::new();
        let mut news = vec![Event::Leads(member.leads)];
        let feed = std::mem::take(&mut member.feed);
        if member.following && loses {
            news.push(Event::Lost);
        } else {
            news.extend(feed.into_iter().map(|(index, changes)| Event::Applied { index, changes }));
        }
        if std::mem::take(&mut member.ticked) {
            news.push(Event::Tick);
        }
        for event in news.into_iter().chain(events) {
            member.keeper.handle(event, &mut effects);
        }
        member.keeper.flush(&mut effects);
        while !effects.is_empty() {
            for effect in std::mem::take(&mut effects) {
                self.execute(at, effect, &mut effects);
            }
        }
    }

    fn execute(&mut self, at: usize, effect: Effect, more: &mut Vec<Effect>) {
        let member = &mut self.members[at];
        match effect {
            Effect::Confirm(round) => member.rounds.push((round, None)),
            Effect::Propose(number, op) => {
                let stage = Stage::Queued;
                member.proposals.push(Proposal { number, op, stage, is_shortcut: false });
            }
            Effect::Renew(number, ids) => {
                let op = Op::RenewLeases(RenewLeases { ids });
                let stage = Stage::Queued;
                member.proposals.push(Proposal { number, op, stage, is_shortcut: true });
            }
            Effect::Reply(ticket, reply) => {
                let term = member.leads.unwrap_or_default();
                self.answered(ticket, &reply, term);
            }
            Effect::Load(load) => {
                member.following = true;
                member.feed.clear();
                let (position, leases) = member.machine.view().leases_as_of().unwrap();
                let loaded = Event::Loaded { load, index: position.index, leases };
                member.keeper.handle(loaded, more);
                member.keeper.flush(more);
            }
        }
    }

    fn keep_alive(&mut self, member: usize, id: i64) {
        self.ticket += 1;
        self.moment += 1;
        let ticket = self.ticket;
        self.asked.insert(ticket, Asked { id, moment: self.moment, tick: self.tick });
        self.members[member].asked.push(Event::Ask { ticket, id, question: Question::KeepAlive });
    }

    fn client(&mut self) {
        let id = self.dice.random_range(1..=LEASES);
        let Some(leader) = self.leader else { return };
        match self.dice.random_range(0..20) {
            0..=2 => {
                let ttl_s = self.dice.random_range(1..=MAX_TTL_S);
                let grant = Op::GrantLease(GrantLease { id, ttl_s });
                self.members[leader].tail.push((self.term, None, Some(grant)));
            }
            3 => {
                let revoke = Op::RevokeLease(RevokeLease { id });
                self.members[leader].tail.push((self.term, None, Some(revoke)));
            }
            4..=12 => {
                let asked = if self.chance(0.7) { leader } else { self.dice.random_range(0..3) };
                self.keep_alive(asked, id);
            }
            _ => {}
        }
    }

    /// Runs one tick length, in which everything may happen in any order.
    fn step(&mut self, trouble: f64, clients: bool) {
        self.tick += 1;
        for at in 0..MEMBERS {
            let lost = self.chance(trouble);
            self.members[at].ticked |= !lost;
        }
        if self.chance(trouble) {
            let member = self.dice.random_range(0..MEMBERS);
            self.elect(member);
        }
        if self.chance(trouble) {
            self.quorum = !self.quorum;
        }
        if self.chance(trouble / 2.0) {
            self.busy_until = self.tick + self.dice.random_range(1..20);
        }
        for _ in 0..12 {
            let at = self.dice.random_range(0..MEMBERS);
            match self.dice.random_range(0..6) {
                0 => self.pump(at),
                1 => self.take_in(at),
                2 => self.replicate(),
                3 => {
                    let most = self.dice.random_range(1..4);
                    self.apply(at, most);
                }
                4 if clients => self.client(),
                _ if self.chance(0.1) => self.learn(at),
                _ => {}
            }
        }
    }

    /// Runs one tick length without trouble, in which the leader does much of its work.
    fn calm_step(&mut self, leader: usize) {
        self.step(0.0, false);
        for _ in 0..3 {
            self.take_in(leader);
            self.replicate();
            self.apply(leader, 10);
            self.pump(leader);
        }
    }

    /// Checks that every lease runs out with one leader, a quorum and no clients.
    fn settle(&mut self) {
        self.quorum = true;
        self.busy_until = 0;
        self.elect(0);
        (0..MEMBERS).for_each(|at| self.learn(at));
        // The maximum TTL and the slack, and as much again for slow steps, proposals with unknown
        // outcomes and one grace period.
        let bound = 4 * (MAX_TTL_S as u64 * TICKS_A_SECOND + SLACK_TICKS);
        for _ in 0..bound {
            self.calm_step(0);
        }
        assert_eq!(self.oracle.view().leases().unwrap(), [], "leases that nobody renews stay");
    }
}
