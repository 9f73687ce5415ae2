//! Load of HTTP and gRPC clients, watches and leases. Its rate is limited, and every request is
//! recorded with its outcome.

mod clock;
mod collect;
mod dice;
mod grpc;
mod http;
mod lease;
mod target;
mod value;
mod watcher;

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::{
    task::JoinSet,
    time::{MissedTickBehavior, interval},
};
use tokio_util::sync::CancellationToken;

pub use clock::Clock;
pub use collect::{all_pairs, changes, hash_at};
pub use dice::Dice;
pub use lease::PREFIX as LEASED;
pub use target::{Target, ended};

use crate::{
    Figures, Result,
    history::{Ask, Condition, End, Keys, LeaseLife, Record, Seen, Watched},
    process::within,
    report::During,
};

/// Name of the counter for the answered requests of all clients.
pub const ANSWERED: &str = "requests answered";

/// Maximum time for the minimum number of responses. A busy machine gives only a few per second.
const ANSWERS_LIMIT: Duration = Duration::from_secs(300);

/// Client timeout: longer than the members' request timeout, so that a member can still report the
/// outcome of a request.
const ANSWER_LIMIT: Duration = Duration::from_secs(4);

/// State that all clients of a load share.
#[derive(Debug, Clone)]
struct Shared {
    clock: Clock,
    values: value::Values,
    figures: Arc<Figures>,
    /// Cancelled when clients are to send no more requests.
    stop: CancellationToken,
}

impl Shared {
    /// Counts a request. Returns whether it was answered.
    fn count(&self, end: &End) -> bool {
        let name = match end {
            End::Ok(_) => ANSWERED,
            End::NotApplied => "surely not applied",
            End::Unknown => "of unknown fate",
        };
        self.figures.count(name, 1);
        matches!(end, End::Ok(_))
    }
}

/// Options of the load.
#[derive(Debug, Clone, Copy)]
pub struct Options {
    /// Maximum number of requests per second.
    pub requests_per_second: u32,
    /// Number of HTTP clients, and of gRPC clients.
    pub clients: u32,
    /// Seed of the clients' random choices.
    pub seed: u64,
}

/// Client with one request at a time.
trait Client: Send {
    fn shared(&self) -> &Shared;

    /// Sends a random request.
    fn ask(&mut self) -> impl Future<Output = Record> + Send;

    /// Switches to a random member, possibly the same one.
    fn change_connection(&mut self);
}

/// Runs a client until the load ends. Returns its records.
async fn run(mut client: impl Client, pause: Duration) -> Brought {
    let mut records = Vec::new();
    let mut ticks = interval(pause);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while !client.shared().stop.is_cancelled() {
        ticks.tick().await;
        let record = client.ask().await;
        if !client.shared().count(&record.end) {
            client.change_connection();
        }
        records.push(record);
    }
    Brought::Records(records)
}

/// Result of a client.
enum Brought {
    Records(Vec<Record>),
    Leases(Vec<LeaseLife>),
}

/// Client that writes through a chosen member. Clones share their records.
#[derive(Clone)]
pub struct Prober {
    shared: Shared,
    records: Arc<Mutex<Vec<Record>>>,
}

impl Prober {
    /// Writes a key through one member, and records the request like all others. Returns whether it
    /// was acknowledged.
    ///
    /// # Errors
    /// When no client can be created.
    pub async fn write(&self, target: &Target) -> Result<bool> {
        // A new connection: older ones may not have noticed yet that the network works again.
        let endpoint = target.endpoint()?;
        let key = format!("{}probe", http::prefix(&self.shared));
        let value = self.shared.values.next();
        let ask = Ask::HttpPut { key, value, condition: Condition::Always };
        let record = http::send(target.id, &endpoint, ask, &self.shared).await;
        let acknowledged = record.answer().is_some();
        self.records().push(record);
        Ok(acknowledged)
    }

    fn records(&self) -> MutexGuard<'_, Vec<Record>> {
        self.records.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Running clients. Dropping it ends them.
pub struct Load {
    shared: Shared,
    clients: JoinSet<Brought>,
    watchers: JoinSet<Watched>,
    prober: Prober,
    /// Revision after which watchers may end; set after the last request.
    enough: watcher::Until,
}

/// Number of clients that hold leases.
const LEASE_CLIENTS: u64 = 2;

impl Load {
    /// Starts clients of these members.
    ///
    /// # Errors
    /// When a client cannot be created.
    pub fn start(targets: &[Target], options: Options, figures: &Arc<Figures>) -> Result<Self> {
        let shared = Shared {
            clock: Clock::start(),
            values: value::Values::default(),
            figures: Arc::clone(figures),
            stop: CancellationToken::new(),
        };
        let mut clients = JoinSet::new();
        let pause =
            Duration::from_secs(1) * (2 * options.clients) / options.requests_per_second.max(1);
        for number in 0..u64::from(options.clients) {
            let dice = Dice::new(options.seed, 2 * number);
            let client = http::HttpClient::new(targets, shared.clone(), dice)?;
            clients.spawn(run(client, pause));
            let dice = Dice::new(options.seed, 2 * number + 1);
            let client = grpc::GrpcClient::new(targets, shared.clone(), dice)?;
            clients.spawn(run(client, pause));
        }
        for number in 0..LEASE_CLIENTS {
            let dice = Dice::new(options.seed, 1_000 + number);
            let client = lease::LeaseClient::new(number, targets, shared.clone(), dice)?;
            clients.spawn(async move { Brought::Leases(client.run().await) });
        }
        let enough = watcher::Until::default();
        let mut watchers = JoinSet::new();
        for (number, (name, keys)) in (0..).zip(watched_keys()) {
            let dice = Dice::new(options.seed, 2_000 + number);
            let watcher = watcher::Watcher::new(name, keys, targets, shared.clone(), dice)?;
            let enough = enough.clone();
            watchers.spawn(watcher.run(enough));
        }
        let prober = Prober { shared: shared.clone(), records: Arc::default() };
        Ok(Self { shared, clients, watchers, prober, enough })
    }

    /// Returns the client for writes through a chosen member.
    pub fn prober(&self) -> &Prober {
        &self.prober
    }

    /// Waits until the clients of this job, over all its loads, have received this number of
    /// responses. The job does not judge how many there are per second.
    ///
    /// # Errors
    /// When the responses do not arrive in time.
    pub async fn until_answered(&self, answers: u64) -> Result<()> {
        let what = format!("{answers} {ANSWERED}");
        let enough =
            async || (self.shared.figures.counted_so_far(ANSWERED) >= answers).then_some(());
        within(ANSWERS_LIMIT, &what, enough).await
    }

    /// Stops the clients after their current requests, but not the watches.
    ///
    /// # Errors
    /// When a client panicked.
    pub async fn stop_requests(&mut self) -> Result<Seen> {
        self.shared.stop.cancel();
        let records = std::mem::take(&mut *self.prober.records());
        let mut seen = Seen { records, ..Seen::default() };
        while let Some(brought) = self.clients.join_next().await {
            match brought.during("a client of the load")? {
                Brought::Records(records) => seen.records.extend(records),
                Brought::Leases(leases) => seen.leases.extend(leases),
            }
        }
        Ok(seen)
    }

    /// Waits until the watches have reached this revision.
    ///
    /// # Errors
    /// When a watcher panicked.
    pub async fn stop_watches(&mut self, revision: u64) -> Result<Vec<Watched>> {
        self.enough.set(revision);
        let mut watches = Vec::new();
        while let Some(watched) = self.watchers.join_next().await {
            watches.push(watched.during("a watcher of the load")?);
        }
        Ok(watches)
    }
}

/// Returns the watched ranges: all keys, those of gRPC clients, those of HTTP clients, and a single
/// key.
fn watched_keys() -> [(&'static str, Keys); 4] {
    [
        ("of everything", Keys { key: "\0".into(), end: "~".into() }),
        ("of gRPC's keys", Keys::below(grpc::PREFIX)),
        ("of HTTP's keys", Keys::below(http::PREFIX)),
        ("of one key", Keys::one(grpc::key(0))),
    ]
}
