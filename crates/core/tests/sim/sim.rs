//! State shared by all parts of a run: time, randomness, network, checks and trace.

use std::{
    collections::{BTreeMap, VecDeque},
    hash::{DefaultHasher, Hash, Hasher},
    sync::{Arc, Mutex},
};

use metastore_core::{
    lease::Question,
    proto::{Outcome, RequestId, etcdserverpb::TxnResponse},
    replica::{Answer, Event},
    storage::memory::MemoryEngine,
    watch::PageRequest,
};
use raft::eraftpb::Message;

use super::{
    checks::Checks,
    dice::Dice,
    history::{Got, History},
    network::Network,
    oracle::Oracle,
    permissions::is_denied,
    plan::{MS, Plan, SECOND, Time},
    requests::{AdminEnd, Arrived, Ticket},
};

/// Number of trace lines that a failure shows.
const TRACE_TAIL: usize = 150;

/// The last lines of a trace. They outlive a run that panics.
pub type TraceTail = Arc<Mutex<VecDeque<String>>>;

/// Request id in a form that can be ordered.
pub type Id = (u64, u64, u64);

pub fn id_of(id: &RequestId) -> Id {
    (id.member, id.nonce, id.sequence)
}

/// Scheduled action.
#[derive(Debug)]
pub enum Action {
    /// A step inside one process. It is dropped if that process is gone, and delayed while it is
    /// paused.
    Process {
        node: u64,
        epoch: u64,
        step: Step,
    },
    /// Delivers a message.
    Deliver {
        from: u64,
        to: u64,
        message: Box<Message>,
    },
    /// Ends a snapshot transfer.
    Transfer(Box<Transfer>),
    /// Delivers a request that another node forwarded.
    Forwarded {
        to: u64,
        arrived: Box<Arrived>,
    },
    /// Lets member `by` connect to a member whose process has ended. Repeats while that is down.
    Redial {
        by: u64,
        of: u64,
        pause: Time,
    },
    /// Tells a member that it was removed.
    ToldRemoved(u64),
    /// Lets members without a leader ask the others whether they were removed.
    AskAround,
    /// Sends a client's next request.
    Client(usize),
    /// Injects the next fault.
    Fault,
    /// Heals the partition with this number.
    Heal(u64),
    Restart(u64),
    /// Runs the next step of the membership changes.
    Membership,
    /// Sends the next request of a client that uses etcd's requests.
    EtcdClient(usize),
    /// Delivers a question about a lease.
    AskLease {
        to: u64,
        lease: i64,
        question: Question,
    },
    /// Runs the next action of a watch client.
    Watcher(usize),
    /// Proposes the leader's next mark.
    Mark,
    /// Sends the next change of users, roles or permissions.
    Users,
}

/// Step inside one process.
#[derive(Debug)]
pub enum Step {
    Tick,
    Pump,
    Announce,
    /// A write of the log has ended, after this time.
    Logged(Time),
    LogConfirmed(u64),
    Applied,
    ApplyConfirmed(Option<Box<Event>>),
    Inject(Box<Event>),
    /// The answer to a forwarded request arrives.
    Replied(u64, Box<Answer>),
    Retry(u64),
    Deadline(u64),
    /// A graceful stop ends. The node then stays away for this time.
    Stop(Time),
    /// Runs one turn of the lease keeper.
    LeasePump,
    LeasesLoaded,
    /// Runs one turn of the watch hub.
    WatchPump,
    /// A page of the history has been read.
    Page(PageRequest),
}

/// Snapshot transfer in progress.
pub struct Transfer {
    pub from: u64,
    pub from_epoch: u64,
    pub to: u64,
    pub message: Message,
    pub image: MemoryEngine,
    /// Whether the transfer will fail.
    pub doomed: bool,
}

impl std::fmt::Debug for Transfer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} -> {}", self.from, self.to)
    }
}

/// Event counts of one run or of many.
#[derive(Debug, Default, Clone)]
pub struct Tally(pub BTreeMap<&'static str, u64>);

impl Tally {
    pub fn add(&mut self, what: &'static str, count: u64) {
        *self.0.entry(what).or_default() += count;
    }

    pub fn of(&self, what: &str) -> u64 {
        self.0.get(what).copied().unwrap_or(0)
    }
}

pub struct Sim {
    pub now: Time,
    queue: BTreeMap<(Time, u64), Action>,
    sequence: u64,
    pub dice: Dice,
    /// Randomness for everything about users.
    pub users_dice: Dice,
    pub plan: Plan,
    pub net: Network,
    pub checks: Checks,
    pub history: History,
    pub oracle: Oracle,
    pub tally: Tally,
    /// The client's ticket for each id that a replica was ever given.
    pub tickets: BTreeMap<Id, Ticket>,
    pub admin_ends: BTreeMap<u64, AdminEnd>,
    pub etcd_ends: BTreeMap<usize, Outcome>,
    /// Result of the last change of users.
    pub users_end: Option<Outcome>,
    /// Log index of the newest change of users that its sender was told of.
    pub users_told: u64,
    /// Requests that ended and have not been handled yet.
    pub ended: Vec<Ticket>,
    hasher: DefaultHasher,
    tail: Option<TraceTail>,
}

impl Sim {
    pub fn new(seed: u64, tail: Option<TraceTail>, adjust: impl FnOnce(&mut Plan)) -> Self {
        let mut dice = Dice::new(seed);
        let mut plan = Plan::new(seed, &mut dice);
        adjust(&mut plan);
        let mut sim = Self {
            now: 0,
            queue: BTreeMap::new(),
            sequence: 0,
            dice,
            users_dice: Dice::new(!seed),
            plan,
            net: Network::default(),
            checks: Checks::default(),
            history: History::default(),
            oracle: Oracle::default(),
            tally: Tally::default(),
            tickets: BTreeMap::new(),
            admin_ends: BTreeMap::new(),
            etcd_ends: BTreeMap::new(),
            users_end: None,
            users_told: 0,
            ended: Vec::new(),
            hasher: DefaultHasher::new(),
            tail,
        };
        let plan = sim.plan.clone();
        sim.note("plan", 0, &[seed], || format!("{plan:?}"));
        sim
    }

    pub fn schedule(&mut self, delay: Time, action: Action) {
        self.sequence += 1;
        self.queue.insert((self.now + delay, self.sequence), action);
    }

    pub fn step(&mut self, node: u64, epoch: u64, delay: Time, step: Step) {
        self.schedule(delay, Action::Process { node, epoch, step });
    }

    pub fn begin_transfer(&mut self, transfer: Transfer) {
        let longest = if self.net.calm { 100 * MS } else { SECOND };
        let delay = self.dice.between(5 * MS, longest);
        self.schedule(delay, Action::Transfer(Box::new(transfer)));
    }

    /// Advances time to the next action.
    pub fn next(&mut self) -> Option<Action> {
        let ((time, _), action) = self.queue.pop_first()?;
        self.now = time;
        Some(action)
    }

    /// Adds an entry to the hash of the trace, and to the trace if it is kept.
    pub fn note(
        &mut self,
        tag: &'static str,
        node: u64,
        numbers: &[u64],
        detail: impl FnOnce() -> String,
    ) {
        (self.now, tag, node, numbers).hash(&mut self.hasher);
        if let Some(tail) = &self.tail {
            let (seconds, micros) = (self.now / 1_000_000, self.now % 1_000_000);
            let line =
                format!("{seconds:3}.{micros:06} node {node} {tag} {numbers:?} {}", detail());
            let mut tail = tail.lock().expect("a trace is written by one thread at a time");
            if tail.len() == trace_lines() {
                tail.pop_front();
            }
            tail.push_back(line);
        }
    }

    pub fn trace_hash(&self) -> u64 {
        self.hasher.finish()
    }

    /// Records that a member applied a command at `index`.
    pub fn applied(&mut self, index: u64, id: &RequestId, outcome: &Outcome) {
        if !self.checks.is_first_outcome(index, id_of(id), outcome) {
            return;
        }
        let ticket = self.tickets.get(&id_of(id));
        if let Ticket::Kv(ticket) = ticket.expect("only requests of clients are applied") {
            // A denied write must have had no effect.
            if let Some(got) = got(outcome) {
                self.history.applied(*ticket, got);
            }
        }
    }
}

/// Returns the number of trace lines to keep: `SIM_TRACE`, or the default.
fn trace_lines() -> usize {
    let wanted = std::env::var("SIM_TRACE").ok().and_then(|lines| lines.parse().ok());
    wanted.unwrap_or(TRACE_TAIL).max(1)
}

/// Returns the result of a put or delete, or `None` if its user was denied.
pub fn got(outcome: &Outcome) -> Option<Got> {
    use metastore_core::proto::outcome::Result as Is;
    if is_denied(outcome) {
        return None;
    }
    Some(match &outcome.result {
        Some(Is::Revision(revision)) => Got::Wrote(*revision),
        Some(Is::KeyNotFound(_)) => Got::Missing,
        Some(Is::PreconditionFailed(revision)) => Got::Failed(*revision),
        Some(Is::Put(_)) => Got::Wrote(outcome.store_revision),
        Some(Is::DeleteRange(response)) if response.deleted == 0 => Got::Missing,
        Some(Is::DeleteRange(_)) => Got::Wrote(outcome.store_revision),
        Some(Is::Txn(response)) if response.succeeded => Got::Wrote(outcome.store_revision),
        Some(Is::Txn(response)) => Got::Failed(swap_failed(response)),
        other => panic!("a put or delete had the outcome {other:?}"),
    })
}

/// Returns the `mod_revision` of the key that a failed transaction compared.
fn swap_failed(response: &TxnResponse) -> u64 {
    use metastore_core::proto::etcdserverpb::response_op::Response::ResponseRange;
    let found = response.responses.first().and_then(|response| response.response.as_ref());
    let Some(ResponseRange(found)) = found else { panic!("no range in {response:?}") };
    found.kvs.first().map_or(0, |kv| kv.mod_revision.unsigned_abs())
}
