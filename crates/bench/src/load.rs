//! Clients that each send one request after another.

use std::{
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use metastore_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
};
use prost::Message;
use rand::{RngExt, rngs::SmallRng};

use crate::{
    Failure,
    failure::Trouble,
    grpc::{self, Stream},
    http2::Connection,
    plan::{Plan, Workload},
    progress::Progress,
    rate::{Pace, Turn},
    session::{Consistency, Session, Swapped, path},
    stats::Tally,
    workers,
};

/// TTL of leases, in seconds: longer than most runs.
const LEASE_TTL_S: i64 = 600;

/// Result of a load.
#[derive(Debug)]
pub struct Loaded {
    /// Latencies and errors of the requests.
    pub tally: Tally,
    /// Duration of the measurement.
    pub measured: Duration,
    /// Number of writes that failed their condition because the key had changed.
    pub conflicts: u64,
}

/// State that all clients share.
#[derive(Debug)]
struct Shared {
    plan: Plan,
    pace: Pace,
    /// Revision at which each key was last seen, for workloads that compare it.
    known: Vec<AtomicU64>,
    conflicts: AtomicU64,
}

/// Runs the clients until the load has ended.
///
/// # Errors
/// When a client cannot be set up.
pub fn run(plan: &Plan) -> Result<Loaded, Failure> {
    let known = if plan.options.workload == Workload::Txn { plan.keys.count() } else { 0 };
    let shared = Arc::new(Shared {
        plan: plan.clone(),
        pace: Pace::start(plan.length, plan.options.rate),
        known: (0..known).map(|_| AtomicU64::new(0)).collect(),
        conflicts: AtomicU64::new(0),
    });
    let mut tallies = Vec::new();
    let work = plan.sessions(plan.options.clients).into_iter().map(|sessions| {
        let tally = Arc::new(Mutex::new(Tally::default()));
        tallies.push(Arc::clone(&tally));
        let clients = sessions.into_iter().map(|session| {
            let (shared, tally) = (Arc::clone(&shared), Arc::clone(&tally));
            Client { session, shared, tally, random: rand::make_rng(), lease: None }.run()
        });
        clients.collect()
    });
    let work = work.collect();
    let progress = Progress::new(plan.options.workload.name());
    workers::run(work, || progress.show(shared.pace.part_done(), shared.pace.done()))?;
    let mut tally = Tally::default();
    for one in tallies {
        tally.merge(&one.lock().unwrap_or_else(PoisonError::into_inner));
    }
    let conflicts = shared.conflicts.load(Ordering::Relaxed);
    Ok(Loaded { tally, measured: shared.pace.measured(), conflicts })
}

/// Returns whether all keys exist. Always asks over gRPC, whose API can count keys.
///
/// # Errors
/// When the member does not answer.
pub fn is_filled(plan: &Plan) -> Result<bool, Failure> {
    let keys = plan.keys;
    let mut session = Session::Grpc(grpc::Client::new(&Connection::new(plan.members()[0].clone())));
    let count = async move {
        let counted = session.count(keys.prefix()).await;
        counted.map_err(|trouble| impossible("count the keys", &trouble))
    };
    Ok(workers::run(vec![vec![count]], || {})?.into_iter().all(|count| count >= keys.count()))
}

/// Client with one request at a time.
struct Client {
    session: Session,
    shared: Arc<Shared>,
    /// Statistics of the client's thread. Nothing else locks them before the end.
    tally: Arc<Mutex<Tally>>,
    random: SmallRng,
    /// The lease to keep alive, and its stream.
    lease: Option<(i64, Stream)>,
}

impl Client {
    async fn run(mut self) -> Result<(), Failure> {
        let workload = self.shared.plan.options.workload;
        if workload == Workload::LeaseKeepalive {
            let granted = self.grant().await;
            self.lease = Some(granted.map_err(|trouble| impossible("grant a lease", &trouble))?);
        }
        while let Some(turn) = self.shared.pace.turn().await {
            let outcome = self.operate(workload, turn).await;
            if workload == Workload::Fill {
                outcome.as_ref().map_err(|trouble| impossible("write", trouble))?;
            }
            self.shared.pace.end_turn(turn, &outcome, &self.tally).await;
        }
        Ok(())
    }

    async fn operate(&mut self, workload: Workload, turn: Turn) -> Result<(), Trouble> {
        let Shared { plan, .. } = &*self.shared;
        let (keys, options) = (plan.keys, &plan.options);
        let any = keys.any(&mut self.random);
        match workload {
            Workload::Fill => self.put(turn.number).await,
            Workload::Put => self.put(any).await,
            Workload::Range => self.get(any, options.consistency).await,
            Workload::Mixed => {
                if self.random.random_range(0..100) < options.read_percent {
                    self.get(any, options.consistency).await
                } else {
                    self.put(any).await
                }
            }
            Workload::List => {
                // Only prefixes with the full number of keys.
                let full = keys.count() - keys.count() % options.list_keys;
                let prefix = keys.prefix_of(any % full, plan.list_digits);
                match self.session.list(prefix, options.consistency).await? {
                    count if count == options.list_keys => Ok(()),
                    count => Err(Trouble::Refused(format!("a list of {count} keys"))),
                }
            }
            Workload::Txn => self.swap(any).await,
            Workload::LeaseKeepalive => self.keep_alive().await,
            Workload::Connect => {
                self.session = self.shared.plan.session(&mut self.random);
                // The key need not exist.
                self.session.get(keys.key(any), options.consistency).await.map(drop)
            }
            // These have modules of their own.
            Workload::Watch | Workload::Kubernetes => Ok(()),
        }
    }

    fn value(&mut self) -> Bytes {
        let options = &self.shared.plan.options;
        options.content.value(&mut self.random, options.value_size)
    }

    async fn put(&mut self, number: u64) -> Result<(), Trouble> {
        let (key, value) = (self.shared.plan.keys.key(number), self.value());
        self.session.put(key, value).await.map(drop)
    }

    async fn get(&mut self, number: u64, consistency: Consistency) -> Result<(), Trouble> {
        match self.session.get(self.shared.plan.keys.key(number), consistency).await? {
            true => Ok(()),
            false => Err(Trouble::Refused("no such key".into())),
        }
    }

    async fn swap(&mut self, number: u64) -> Result<(), Trouble> {
        let (key, value) = (self.shared.plan.keys.key(number), self.value());
        let Some(known) = self.shared.known.get(number as usize) else { return Ok(()) };
        let swapped = self.session.swap(key, value, known.load(Ordering::Relaxed)).await?;
        let newest = match swapped {
            Swapped::Yes(revision) => revision,
            Swapped::No(revision) => {
                self.shared.conflicts.fetch_add(1, Ordering::Relaxed);
                revision
            }
        };
        // Responses may arrive out of order.
        known.fetch_max(newest, Ordering::Relaxed);
        Ok(())
    }

    async fn grant(&mut self) -> Result<(i64, Stream), Trouble> {
        let Session::Grpc(client) = &mut self.session else {
            return Err(Trouble::broken("leases are granted over gRPC only"));
        };
        let grant = LeaseGrantRequest { ttl: LEASE_TTL_S, id: 0 };
        let granted = client.unary(path::LEASE_GRANT, &grant).await?;
        let granted = LeaseGrantResponse::decode(granted).map_err(Trouble::broken)?;
        Ok((granted.id, client.stream(path::LEASE_KEEP_ALIVE).await?))
    }

    async fn keep_alive(&mut self) -> Result<(), Trouble> {
        let Some((id, stream)) = &mut self.lease else {
            // The stream broke. The old lease may still exist, but it expires.
            self.lease = Some(self.grant().await?);
            return Ok(());
        };
        let kept = async {
            stream.send(&LeaseKeepAliveRequest { id: *id })?;
            LeaseKeepAliveResponse::decode(stream.next().await?).map_err(Trouble::broken)
        };
        match kept.await {
            Ok(kept) if kept.ttl > 0 => Ok(()),
            Ok(_) => Err(Trouble::Refused("the lease had expired".into())),
            Err(trouble) => {
                self.lease = None;
                Err(trouble)
            }
        }
    }
}

/// Returns the failure of a run that cannot do without an action.
pub fn impossible(what: &str, trouble: &Trouble) -> Failure {
    Failure::new(
        format!("cannot {what}: {trouble}"),
        "check --endpoints, and that the cluster has a leader",
    )
}
