//! Client requests of one node. The node passes them to its replica, forwards to the leader what
//! only the leader can do, and enforces deadlines.

use std::collections::BTreeMap;

use metastore_core::{
    error::Rejected,
    lease,
    proto::{Caller, Command, Outcome, Refused, RequestId, command::Op, outcome::Result as Is},
    replica::{Answer, Event},
};

use super::{
    history::{End, Got},
    leasing::Errand,
    plan::{MS, Time},
    sim::{Action, Id, Sim, Step, got, id_of},
    users,
};

/// Pause before a node without a leader retries.
const RETRY_PAUSE: Time = 50 * MS;

/// Identifies the simulated client that waits for a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Ticket {
    /// A request in the history.
    Kv(usize),
    /// A membership change or a leader transfer.
    Admin(u64),
    /// The request in flight of a client that uses etcd's requests.
    Etcd(usize),
    /// A request of a node's own lease keeper.
    Keeper,
    /// A proposed mark.
    Mark,
    /// A change of users, roles or permissions.
    Users,
}

/// User who sends a request, as identified by the member that receives it.
#[derive(Debug, Clone, Default)]
pub struct Asker {
    /// `None` for members, for clients without credentials and while authentication is disabled.
    pub caller: Option<Caller>,
    /// Log index of the newest change of users that somebody had been told of before.
    pub told: u64,
}

/// Operation that a request asks for.
#[derive(Debug, Clone)]
pub enum Work {
    Command(Op, Asker),
    Read(Vec<u8>, Asker),
    Transfer(u64),
}

/// A forwarded request.
#[derive(Debug)]
pub struct Arrived {
    pub from: u64,
    pub from_epoch: u64,
    pub waiter: u64,
    pub ticket: Ticket,
    pub work: Work,
    pub timeout: Time,
}

/// Result of a membership change or a leadership transfer.
#[derive(Debug, Clone, PartialEq)]
pub enum AdminEnd {
    Done(Outcome),
    Led,
    Refused(String),
    Unknown,
}

/// Identifies the receiver of a request's answer on this node.
#[derive(Debug)]
enum Origin {
    Client,
    Peer {
        node: u64,
        epoch: u64,
        waiter: u64,
    },
    /// The node's own lease keeper. Its requests are never forwarded.
    Keeper(Errand),
}

#[derive(Debug)]
enum Stage {
    /// The replica handles the request under this id.
    Replica(Id),
    /// The request was forwarded to the leader.
    Forwarded,
    /// The request waits to be retried.
    Pause,
}

#[derive(Debug)]
struct Waiter {
    origin: Origin,
    ticket: Ticket,
    work: Work,
    stage: Stage,
    deadline: Time,
}

/// Requests of one process.
#[derive(Default)]
pub struct Requests {
    node: u64,
    epoch: u64,
    nonce: u64,
    sequence: u64,
    waiters: BTreeMap<u64, Waiter>,
    in_replica: BTreeMap<Id, u64>,
    /// Results that the lease keeper has yet to receive.
    pub errands_ended: Vec<lease::Event>,
}

/// Reads a key for a user, once the replica has answered that a linearizable read is safe. Returns
/// the applied index of the state that was read.
pub type ReadLocally<'a> = &'a mut dyn FnMut(&[u8], Option<&Caller>) -> (u64, Result<Got, Refused>);

impl Requests {
    pub fn new(node: u64, epoch: u64, nonce: u64) -> Self {
        Self { node, epoch, nonce, ..Self::default() }
    }

    /// Accepts a client's request. Returns the event for the replica.
    pub fn submit(&mut self, sim: &mut Sim, ticket: Ticket, work: Work, timeout: Time) -> Event {
        self.admit(sim, Origin::Client, ticket, work, timeout)
    }

    /// Accepts a request that another node forwarded.
    pub fn arrive(&mut self, sim: &mut Sim, arrived: Arrived) -> Event {
        let Arrived { from, from_epoch, waiter, ticket, work, timeout } = arrived;
        let origin = Origin::Peer { node: from, epoch: from_epoch, waiter };
        self.admit(sim, origin, ticket, work, timeout)
    }

    /// Accepts a request of the lease keeper.
    pub fn run_errand(
        &mut self,
        sim: &mut Sim,
        errand: Errand,
        work: Work,
        timeout: Time,
    ) -> Event {
        self.admit(sim, Origin::Keeper(errand), Ticket::Keeper, work, timeout)
    }

    fn admit(
        &mut self,
        sim: &mut Sim,
        origin: Origin,
        ticket: Ticket,
        work: Work,
        timeout: Time,
    ) -> Event {
        self.sequence += 1;
        let key = self.sequence;
        let deadline = sim.now + timeout;
        let waiter = Waiter { origin, ticket, work, stage: Stage::Pause, deadline };
        self.waiters.insert(key, waiter);
        sim.step(self.node, self.epoch, timeout, Step::Deadline(key));
        self.give_to_replica(sim, key)
    }

    fn give_to_replica(&mut self, sim: &mut Sim, key: u64) -> Event {
        self.sequence += 1;
        let id = RequestId { member: self.node, nonce: self.nonce, sequence: self.sequence };
        let waiter = self.waiters.get_mut(&key).expect("the caller has just seen it");
        waiter.stage = Stage::Replica(id_of(&id));
        self.in_replica.insert(id_of(&id), key);
        sim.tickets.insert(id_of(&id), waiter.ticket);
        match &waiter.work {
            Work::Command(Op::RenewLeases(renew), _)
                if matches!(waiter.origin, Origin::Keeper(Errand::Shortcut(_))) =>
            {
                Event::Renew(id, renew.ids.clone())
            }
            Work::Command(op, Asker { caller, .. }) => {
                let (op, caller) = (Some(op.clone()), caller.clone());
                let command = Command { id: Some(id), op, caller };
                match waiter.origin {
                    Origin::Peer { node, .. } => Event::ProposeFor(node, command),
                    _ => Event::Propose(command),
                }
            }
            Work::Read(..) => Event::Read(id),
            Work::Transfer(to) => Event::TransferLeader(id, *to),
        }
    }

    /// Takes an answer of the replica. Panics if the request is unknown or already answered.
    pub fn answered(&mut self, sim: &mut Sim, id: &RequestId, answer: Answer, read: ReadLocally) {
        let Some(key) = self.in_replica.remove(&id_of(id)) else {
            panic!("node {} answers {id:?}, which does not wait: {answer:?}", self.node);
        };
        count_reason(sim, &answer);
        self.conclude(sim, key, answer, read);
    }

    /// Takes the answer to a forwarded request.
    pub fn replied(&mut self, sim: &mut Sim, key: u64, answer: Answer) {
        let waits = self.waiters.get(&key).map(|waiter| &waiter.stage);
        if matches!(waits, Some(Stage::Forwarded)) {
            self.conclude(sim, key, answer, &mut |_, _| panic!("reads are not forwarded"));
        }
    }

    fn conclude(&mut self, sim: &mut Sim, key: u64, answer: Answer, read: ReadLocally) {
        let waiter = self.waiters.get_mut(&key).expect("an id in the replica has its waiter");
        if let (Answer::NotLeader(leader), Origin::Client) = (&answer, &waiter.origin) {
            waiter.stage = Stage::Pause;
            if waiter.deadline <= sim.now {
                let why = Rejected::NotApplied("no leader in time".into());
                self.finish(sim, key, Answer::Rejected(why), read);
            } else if *leader == 0 || *leader == self.node || matches!(waiter.work, Work::Read(..))
            {
                sim.step(self.node, self.epoch, RETRY_PAUSE, Step::Retry(key));
            } else {
                self.forward(sim, key, *leader);
            }
            return;
        }
        self.finish(sim, key, answer, read);
    }

    fn forward(&mut self, sim: &mut Sim, key: u64, leader: u64) {
        let waiter = self.waiters.get_mut(&key).expect("the caller has just seen it");
        waiter.stage = Stage::Forwarded;
        let arrived = Arrived {
            from: self.node,
            from_epoch: self.epoch,
            waiter: key,
            ticket: waiter.ticket,
            work: waiter.work.clone(),
            timeout: waiter.deadline - sim.now,
        };
        sim.tally.add("forwarded", 1);
        // A request is forwarded at most once, so only one copy is delivered.
        if sim.net.is_open(self.node, leader)
            && let Some(delay) = sim.net.delays(&sim.plan, &mut sim.dice).pop()
        {
            sim.schedule(delay, Action::Forwarded { to: leader, arrived: Box::new(arrived) });
        }
    }

    /// Retries a request that still waits. Returns the event for the replica.
    pub fn retry(&mut self, sim: &mut Sim, key: u64) -> Option<Event> {
        let waits = matches!(self.waiters.get(&key)?.stage, Stage::Pause);
        waits.then(|| self.give_to_replica(sim, key))
    }

    /// Ends a request at its deadline. Returns the event that cancels it in the replica, if it is
    /// there.
    pub fn deadline(&mut self, sim: &mut Sim, key: u64) -> Option<Event> {
        let why = match self.waiters.get(&key)?.stage {
            Stage::Replica((member, nonce, sequence)) => {
                return Some(Event::Cancel(RequestId { member, nonce, sequence }));
            }
            Stage::Forwarded => Rejected::Unknown("the leader did not answer in time".into()),
            Stage::Pause => Rejected::NotApplied("no leader in time".into()),
        };
        self.finish(sim, key, Answer::Rejected(why), &mut |_, _| panic!("it was not readable"));
        None
    }

    fn finish(&mut self, sim: &mut Sim, key: u64, answer: Answer, read: ReadLocally) {
        let waiter = self.waiters.remove(&key).expect("the caller has just seen it");
        match waiter.origin {
            Origin::Client => end(sim, &waiter.work, waiter.ticket, answer, read),
            Origin::Keeper(errand) => self.errands_ended.push(errand.report(answer)),
            Origin::Peer { node, epoch, waiter } => {
                if sim.net.is_open(self.node, node)
                    && let Some(delay) = sim.net.delays(&sim.plan, &mut sim.dice).pop()
                {
                    sim.step(node, epoch, delay, Step::Replied(waiter, Box::new(answer)));
                }
            }
        }
    }

    /// Checks that a cancelled request has been answered by now.
    pub fn assert_answered(&self, id: &RequestId) {
        assert!(
            !self.in_replica.contains_key(&id_of(id)),
            "node {}: {id:?} was cancelled and not answered",
            self.node
        );
    }

    pub fn is_idle(&self) -> bool {
        self.waiters.is_empty() && self.in_replica.is_empty()
    }

    /// Checks that every request was answered.
    pub fn assert_idle(&self) {
        let Self { node, waiters, in_replica, .. } = self;
        assert!(self.is_idle(), "node {node} leaves without an answer: {waiters:?} {in_replica:?}");
    }

    /// Ends all requests because the process is gone. Their clients get an unknown outcome.
    pub fn abandon(self, sim: &mut Sim) {
        for waiter in self.waiters.into_values() {
            if let Origin::Client = waiter.origin {
                let answer = Answer::Rejected(Rejected::Unknown("the node went away".into()));
                end(sim, &waiter.work, waiter.ticket, answer, &mut |_, _| panic!("it is gone"));
            }
        }
    }
}

/// Counts the rarer reasons, to check that they occur.
fn count_reason(sim: &mut Sim, answer: &Answer) {
    let what = match answer {
        Answer::Rejected(Rejected::Overloaded(_)) => "overloaded",
        Answer::Rejected(Rejected::Unknown(why)) if why.contains("snapshot") => {
            "unknown because of a snapshot"
        }
        Answer::Rejected(Rejected::NotApplied(why)) if why.contains("replaced it") => {
            "displaced by another leader's entry"
        }
        _ => return,
    };
    sim.tally.add(what, 1);
}

/// Reports a request's result to its client.
fn end(sim: &mut Sim, work: &Work, ticket: Ticket, answer: Answer, read: ReadLocally) {
    sim.ended.push(ticket);
    match ticket {
        Ticket::Kv(kv) => {
            let end = match (answer, work) {
                (Answer::Readable, Work::Read(key, asker)) => {
                    let (index, read) = read(key, asker.caller.as_ref());
                    users::check_read(sim, key, asker, index, read.as_ref().err().copied());
                    read.map_or(End::Denied, End::Done)
                }
                (Answer::Outcome(outcome), Work::Command(..)) => {
                    got(&outcome).map_or(End::Denied, End::Done)
                }
                (Answer::Rejected(Rejected::NotApplied(_) | Rejected::Overloaded(_)), _) => {
                    End::NotApplied
                }
                (Answer::Rejected(Rejected::Unknown(_)), _) => End::Unknown,
                (answer, work) => panic!("{work:?} was answered with {answer:?}"),
            };
            let what = match &end {
                End::Done(Got::Read(..)) => "reads",
                End::Done(_) => "writes",
                End::NotApplied => "not applied",
                End::Denied => "denied",
                End::Unknown => "unknown",
            };
            sim.tally.add(what, 1);
            sim.note("end", 0, &[kv as u64], || format!("{end:?}"));
            sim.history.end(kv, end);
        }
        Ticket::Etcd(client) => {
            sim.note("etcd end", 0, &[client as u64], || format!("{answer:?}"));
            if let Answer::Outcome(outcome) = answer {
                sim.etcd_ends.insert(client, outcome);
            }
        }
        Ticket::Users => {
            sim.note("users end", 0, &[], || format!("{answer:?}"));
            if let Answer::Outcome(outcome) = answer {
                sim.users_end = Some(outcome);
            }
        }
        Ticket::Keeper => panic!("a keeper is no client"),
        Ticket::Mark => {
            sim.note("mark end", 0, &[], || format!("{answer:?}"));
            if let Answer::Outcome(outcome) = answer {
                assert!(matches!(outcome.result, Some(Is::Done(_))), "a mark: {outcome:?}");
                sim.tally.add("marks applied", 1);
            }
        }
        Ticket::Admin(admin) => {
            let end = match answer {
                Answer::Outcome(outcome) => AdminEnd::Done(outcome),
                Answer::Led => AdminEnd::Led,
                Answer::Rejected(Rejected::Unknown(_)) => AdminEnd::Unknown,
                Answer::Rejected(why) => AdminEnd::Refused(why.to_string()),
                answer @ (Answer::Readable | Answer::Renewed(_) | Answer::NotLeader(_)) => {
                    panic!("{work:?} was answered with {answer:?}")
                }
            };
            sim.note("admin", 0, &[admin], || format!("{work:?}: {end:?}"));
            sim.admin_ends.insert(admin, end);
        }
    }
}
