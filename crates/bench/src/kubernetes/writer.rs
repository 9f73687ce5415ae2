//! Clients that create and change objects, always by compare-and-put.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use metastore_proto::etcdserverpb::{LeaseGrantRequest, LeaseGrantResponse, PutRequest};
use prost::Message as _;
use rand::{RngExt as _, rngs::SmallRng};
use tokio::time::sleep;

use super::{
    Load, Run,
    objects::{self, Kind},
    route::{PAUSE, Route},
};
use crate::{
    Failure,
    failure::Trouble,
    load::impossible,
    session::{self, Swapped, path},
};

/// Number of revisions by which watches may be behind before writers wait. The rate of a run is
/// thus one that the watches hold too.
const MAX_LAG: u64 = 10_000;

/// Interval at which a waiting writer looks at the watches.
const LAG_POLL: Duration = Duration::from_millis(5);

/// Time for which the fill repeats a write that fails.
const FILL_PATIENCE: Duration = Duration::from_secs(120);

/// Limits for sharing a lease between events: the defaults of Kubernetes' API server.
const LEASE_REUSE: Duration = Duration::from_secs(60);
const EVENTS_PER_LEASE: u64 = 1_000;

/// Lease of the store to which new events are attached.
#[derive(Debug)]
pub struct EventLease {
    id: i64,
    usable_until: Instant,
    events: u64,
}

/// Client with one write at a time.
#[derive(Debug)]
pub struct Writer {
    load: Arc<Load>,
    route: Route,
    random: SmallRng,
}

impl Writer {
    /// Creates a writer of a load.
    pub fn new(load: &Arc<Load>, route: Route) -> Self {
        Self { load: Arc::clone(load), route, random: rand::make_rng() }
    }

    /// Creates the node leases and then the pods, or learns their revisions if they exist. Stops
    /// early only between two pods, so that the numbers of the objects have no gap.
    ///
    /// # Errors
    /// When a write has failed for [`FILL_PATIENCE`].
    pub async fn fill(mut self, next: Arc<AtomicU64>) -> Result<(), Failure> {
        let load = Arc::clone(&self.load);
        let nodes = load.shape().nodes;
        let take = |number| (number < nodes + load.pod_limit()).then_some(number + 1);
        while let Ok(number) = next.try_update(Ordering::Relaxed, Ordering::Relaxed, take) {
            let (kind, number) = match number.checked_sub(nodes) {
                Some(pod) => (Kind::Pod, pod),
                None => (Kind::NodeLease, number),
            };
            let begun = Instant::now();
            while let Err(trouble) = self.write(kind, number, 0).await {
                if begun.elapsed() > FILL_PATIENCE {
                    return Err(impossible("write", &trouble));
                }
                sleep(PAUSE).await;
            }
        }
        Ok(())
    }

    /// Writes until the run's time is over, or the load is told to finish.
    ///
    /// # Errors
    /// When the watches have passed an acknowledged write.
    pub async fn run(mut self, run: Arc<Run>) -> Result<(), Failure> {
        // At a fixed rate, a slow cluster would otherwise get all overdue turns after the end.
        while run.is_writing(&self.load)
            && let Some(turn) = run.schedule(&self.load).turn().await
        {
            let kind = Kind::drawn(self.random.random_range(0..100), self.load.shape());
            while run.ledger(kind).lag() > MAX_LAG {
                sleep(LAG_POLL).await;
            }
            let outcome = self.write_next(kind, &run).await;
            match outcome {
                Ok(Swapped::Yes(revision)) => {
                    let verdict = run.ledger(kind).acknowledge(revision);
                    verdict.map_err(|why| super::lost_watch(kind, &why))?;
                    let counts = &mut run.activity().counts;
                    counts.renewals += u64::from(kind == Kind::NodeLease);
                    counts.written_bytes += kind.size(self.load.shape()) as u64;
                }
                Ok(Swapped::No(_)) => run.activity().counts.conflicts += 1,
                Err(_) => {}
            }
            run.pace.end_turn(turn, &outcome.map(drop), &run.writes).await;
        }
        run.writers.fetch_sub(1, Ordering::Release);
        Ok(())
    }

    /// Renews the lease of the next node, changes a random pod, or creates an event.
    async fn write_next(&mut self, kind: Kind, run: &Run) -> Result<Swapped, Trouble> {
        match kind {
            Kind::NodeLease => {
                let node = run.renewals.fetch_add(1, Ordering::Relaxed) % self.load.shape().nodes;
                self.write(kind, node, 0).await
            }
            Kind::Pod => {
                let pod = self.random.random_range(0..self.load.pod_limit());
                self.write(kind, pod, 0).await
            }
            Kind::Event => {
                let lease = self.event_lease(run).await?;
                let event = self.random.random();
                self.write(kind, event, lease).await
            }
        }
    }

    /// Writes a new version of an object if the last one is still the known one.
    async fn write(&mut self, kind: Kind, number: u64, lease: i64) -> Result<Swapped, Trouble> {
        let known = self.load.known_revision(kind, number);
        let value = objects::version(number, kind.size(self.load.shape()), &mut self.random);
        let put = PutRequest { key: kind.key(number), value, lease, ..PutRequest::default() };
        let request = session::swap(put, known.map_or(0, |known| known.load(Ordering::Relaxed)));
        let swapped = Swapped::from_answer(self.route.call(path::TXN, &request).await?)?;
        let (Swapped::Yes(revision) | Swapped::No(revision)) = swapped;
        if let Some(known) = known {
            // Responses may arrive out of order.
            known.fetch_max(revision, Ordering::Relaxed);
        }
        Ok(swapped)
    }

    /// Returns the lease for one more event. Grants a new one if the last is full or too old.
    async fn event_lease(&mut self, run: &Run) -> Result<i64, Trouble> {
        let mut current = run.event_lease.lock().await;
        let now = Instant::now();
        if let Some(lease) = current.as_mut()
            && lease.events < EVENTS_PER_LEASE
            && now < lease.usable_until
        {
            lease.events += 1;
            return Ok(lease.id);
        }
        let ttl = self.load.shape().event_ttl;
        let reuse = LEASE_REUSE.min(ttl / 20);
        let grant = LeaseGrantRequest { ttl: (ttl + reuse).as_secs_f64().ceil() as i64, id: 0 };
        let granted = self.route.call(path::LEASE_GRANT, &grant).await?;
        let id = LeaseGrantResponse::decode(granted).map_err(Trouble::broken)?.id;
        *current = Some(EventLease { id, usable_until: now + reuse, events: 1 });
        Ok(id)
    }
}
