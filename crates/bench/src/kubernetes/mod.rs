//! The workload `kubernetes`: what the API servers of a cluster ask of their store.
//!
//! `writer` renews node leases, changes pods and creates events. `readers` watches, lists and
//! compacts. `ledger` verifies what the watches receive. `route` avoids members that are down, so
//! that a run survives restarts. Failed requests are counted; a wrong answer ends the run.

mod activity;
mod ledger;
mod objects;
mod readers;
mod route;
mod writer;

use std::{
    mem,
    pin::Pin,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use tokio::{select, sync::watch};

pub use activity::{Activity, Counts, Summary};

use crate::{
    Failure, Options, load::impossible, plan::Plan, progress::Progress, rate::Pace, stats::Tally,
    workers,
};
use ledger::Ledger;
use objects::Kind;
use route::{Members, Route};
use writer::{EventLease, Writer};

/// Default number of watches for each kind: one for each API server of a large cluster.
pub const WATCHERS: u64 = 6;

/// Maximum number of node leases, and of pods. The load keeps a revision for each.
const MAX_OBJECTS: u64 = 100_000_000;

/// Remedy for a wrong answer.
const DEFECT: &str = "unless another program changes or compacts these keys, this is a defect \
                      of the store: report it";

/// Sizes, shares and periods of the workload.
#[derive(Debug, Clone)]
pub struct Shape {
    /// Number of node leases.
    pub nodes: u64,
    /// Number of pods.
    pub pods: u64,
    /// Size of a node lease, in bytes.
    pub lease_size: usize,
    /// Size of a pod, in bytes.
    pub pod_size: usize,
    /// Size of an event, in bytes.
    pub event_size: usize,
    /// Share of the writes that change a pod, in percent.
    pub pod_percent: u32,
    /// Share of the writes that create an event, in percent. All others renew a node lease.
    pub event_percent: u32,
    /// Time after which an event expires.
    pub event_ttl: Duration,
    /// Number of keys in a page of a list.
    pub page_keys: u64,
    /// Pause between lists.
    pub list_interval: Duration,
    /// Interval between compactions.
    pub compact_interval: Duration,
    /// Interval between reports.
    pub report_interval: Duration,
}

impl Default for Shape {
    fn default() -> Self {
        Self {
            nodes: 100_000,
            pods: 10_000,
            lease_size: 500,
            pod_size: 15_000,
            event_size: 700,
            pod_percent: 10,
            event_percent: 10,
            event_ttl: Duration::from_secs(3_600),
            page_keys: 500,
            list_interval: Duration::from_secs(30),
            compact_interval: Duration::from_secs(300),
            report_interval: Duration::from_secs(10),
        }
    }
}

impl Shape {
    /// Checks the options.
    pub(crate) fn check(&self) -> Result<(), Failure> {
        for (name, count) in
            [("nodes", self.nodes), ("pods", self.pods), ("page-keys", self.page_keys)]
        {
            if !(1..=MAX_OBJECTS).contains(&count) {
                let remedy = format!("give a number from 1 to {MAX_OBJECTS}");
                return Err(Failure::new(format!("--{name} is {count}"), remedy));
            }
        }
        for (name, period) in [
            ("event-ttl", self.event_ttl),
            ("list-interval", self.list_interval),
            ("compact-interval", self.compact_interval),
            ("report-interval", self.report_interval),
        ] {
            if period.is_zero() {
                return Err(Failure::new(format!("--{name} is 0"), "give a time such as 10s"));
            }
        }
        if self.pod_percent.saturating_add(self.event_percent) > 100 {
            let what = "--pod-percent and --event-percent add up to more than 100";
            return Err(Failure::new(what, "lower one of them"));
        }
        Ok(())
    }
}

/// The workload on one cluster: first [`Load::fill`], then [`Load::run`]. Other threads may end
/// either.
#[derive(Debug)]
pub struct Load {
    plan: Plan,
    members: Arc<Members>,
    /// Last known revision of each node lease, and then of each pod.
    revisions: Vec<AtomicU64>,
    /// Number of pods to create. After the fill, the number that exist; at least one.
    pod_limit: AtomicU64,
    /// Whether writers ignore the rate of the options.
    is_unpaced: AtomicBool,
    /// Whether writers take no more turns.
    is_finishing: AtomicBool,
    /// Whether all tasks end at once.
    is_stopped: watch::Sender<bool>,
}

/// State that the tasks of a run share.
#[derive(Debug)]
struct Run {
    pace: Pace,
    /// The same schedule without a rate.
    unpaced: Pace,
    /// Revision after which the watches begin.
    start_revision: u64,
    /// Ledger of each kind.
    ledgers: [Mutex<Ledger>; 3],
    /// Writes of the current period, and everything else of it.
    writes: Mutex<Tally>,
    activity: Mutex<Activity>,
    /// Number of writers that have not ended.
    writers: AtomicU64,
    /// Number of renewals begun; the nodes take turns.
    renewals: AtomicU64,
    event_lease: tokio::sync::Mutex<Option<EventLease>>,
}

type Task = Pin<Box<dyn Future<Output = Result<(), Failure>> + Send>>;

impl Load {
    /// Checks the options and prepares the load.
    ///
    /// # Errors
    /// When an option is invalid.
    pub fn new(options: Options) -> Result<Arc<Self>, Failure> {
        Plan::new(options).map(Self::of)
    }

    pub(crate) fn of(plan: Plan) -> Arc<Self> {
        let shape = &plan.options.kubernetes;
        Arc::new(Self {
            members: Members::new(plan.members()),
            revisions: (0..shape.nodes + shape.pods).map(|_| AtomicU64::new(0)).collect(),
            pod_limit: AtomicU64::new(shape.pods),
            is_unpaced: AtomicBool::new(false),
            is_finishing: AtomicBool::new(false),
            is_stopped: watch::Sender::new(false),
            plan,
        })
    }

    /// Creates the node leases and pods that do not exist. Asks `goes_on` at short intervals, with
    /// the bytes of the values so far; once it says no, the load has fewer pods. Returns the bytes
    /// of all values.
    ///
    /// # Errors
    /// When the cluster takes no writes.
    pub fn fill(self: &Arc<Self>, mut goes_on: impl FnMut(u64) -> bool) -> Result<u64, Failure> {
        // A cluster that cannot be reached fails here, without the patience of the fill.
        self.revision()?;
        let shape = self.shape();
        let next = Arc::new(AtomicU64::new(0));
        let bytes = |objects: u64| {
            objects.min(shape.nodes) * shape.lease_size as u64
                + objects.saturating_sub(shape.nodes) * shape.pod_size as u64
        };
        let progress = Progress::new("fill");
        let work = self.writers(|writer| Box::pin(writer.fill(Arc::clone(&next))));
        self.execute(work, || {
            let objects = next.load(Ordering::Relaxed);
            progress.show(objects as f64 / self.revisions.len() as f64, objects);
            if !goes_on(bytes(objects)) {
                self.pod_limit.store(1, Ordering::Relaxed);
            }
        })?;
        let objects = next.load(Ordering::Relaxed);
        self.pod_limit.store(objects.saturating_sub(shape.nodes).max(1), Ordering::Relaxed);
        Ok(bytes(objects))
    }

    /// Runs the load until its time is over and the watches have received every acknowledged
    /// write. Passes each period to `report`, and returns their sum.
    ///
    /// # Errors
    /// When the cluster cannot be reached at the start, a watch is lost, or a list is wrong.
    pub fn run(self: &Arc<Self>, mut report: impl FnMut(&Activity)) -> Result<Activity, Failure> {
        let run = Arc::new(Run::new(self, self.revision()?));
        let mut work = self.writers(|writer| Box::pin(writer.run(Arc::clone(&run))));
        let threads = work.len();
        for (number, task) in self.readers(&run).into_iter().enumerate() {
            work[number % threads].push(task);
        }
        let mut total = Activity::default();
        let mut end_period = |total: &mut Activity| {
            let period = run.take_period(total.end);
            report(&period);
            total.extend(&period);
        };
        let interval = self.shape().report_interval;
        let mut due = interval;
        let mut stalled = None;
        let ended = self.execute(work, || {
            match run.is_complete() {
                Ok(false) => {}
                Ok(true) => self.stop(),
                Err(failure) => {
                    stalled = Some(failure);
                    self.stop();
                }
            }
            // The last period also holds the wait for the last events.
            if run.pace.begin().elapsed() >= due && run.is_writing(self) {
                end_period(&mut total);
                due += interval;
            }
        });
        end_period(&mut total);
        ended?;
        stalled.map_or(Ok(total), Err)
    }

    /// Lets the writers go as fast as the cluster does for the rest of the run.
    pub fn lift_rate(&self) {
        self.is_unpaced.store(true, Ordering::Relaxed);
    }

    /// Ends the writes early. The run still waits for their events.
    pub fn finish(&self) {
        self.is_finishing.store(true, Ordering::Relaxed);
    }

    /// Ends the fill or the run at once, without waiting for anything.
    pub fn stop(&self) {
        self.is_stopped.send_replace(true);
    }

    /// Runs the tasks of each thread until they end or the load is stopped. Members are probed
    /// meanwhile.
    fn execute(self: &Arc<Self>, work: Vec<Vec<Task>>, look: impl FnMut()) -> Result<(), Failure> {
        let threads = work.into_iter().map(|tasks| {
            let load = Arc::clone(self);
            // Dropping the sets at the end of this future aborts their tasks.
            vec![async move {
                let probes = (0..load.plan.members().len()).map(|at| {
                    let members = Arc::clone(&load.members);
                    async move { members.probe(at).await }
                });
                let _probes: tokio::task::JoinSet<()> = probes.collect();
                let mut is_stopped = load.is_stopped.subscribe();
                select! {
                    ended = workers::join(tasks) => ended,
                    _ = is_stopped.wait_for(|is_stopped| *is_stopped) => Ok(()),
                }
            }]
        });
        workers::run(threads.collect(), look).map(drop).inspect_err(|_| self.stop())
    }

    /// Returns the tasks of all writers, grouped by thread. Those of a connection share a thread.
    fn writers(self: &Arc<Self>, task: impl Fn(Writer) -> Task) -> Vec<Vec<Task>> {
        let options = &self.plan.options;
        let groups: Vec<_> = (0..options.connections).map(|_| self.members.connections()).collect();
        let mut work: Vec<Vec<Task>> = (0..options.threads).map(|_| Vec::new()).collect();
        for group in (0..groups.len()).cycle().take(options.clients as usize) {
            let route = Route::new(&self.members, &groups[group], group);
            work[group % options.threads].push(task(Writer::new(self, route)));
        }
        work
    }

    /// Returns the tasks that watch, list and compact, each with connections of its own.
    fn readers(self: &Arc<Self>, run: &Arc<Run>) -> Vec<Task> {
        let mut tasks: Vec<Task> = vec![
            Box::pin(readers::list(Arc::clone(self), Arc::clone(run), self.route(0))),
            Box::pin(readers::compact(Arc::clone(self), Arc::clone(run), self.route(1))),
        ];
        for kind in Kind::ALL {
            for watch in 0..self.watches(kind) {
                let route = self.route(watch);
                tasks.push(Box::pin(readers::watch(Arc::clone(run), route, kind, watch)));
            }
        }
        tasks
    }

    fn route(&self, number: usize) -> Route {
        Route::new(&self.members, &self.members.connections(), number)
    }

    /// Returns the store's current revision.
    fn revision(&self) -> Result<u64, Failure> {
        let mut route = self.route(0);
        let read =
            async move { route.revision().await.map_err(|trouble| impossible("read", &trouble)) };
        Ok(workers::run(vec![vec![read]], || {})?.into_iter().sum())
    }

    /// Returns the number of watches of a kind. A kind that is never written has none, because
    /// their positions would hold back every compaction.
    fn watches(&self, kind: Kind) -> usize {
        if kind.percent(self.shape()) == 0 { 0 } else { self.plan.options.watchers as usize }
    }

    fn shape(&self) -> &Shape {
        &self.plan.options.kubernetes
    }

    fn pod_limit(&self) -> u64 {
        self.pod_limit.load(Ordering::Relaxed)
    }

    /// Returns the last known revision of an object; `None` for events, which are written once.
    fn known_revision(&self, kind: Kind, number: u64) -> Option<&AtomicU64> {
        match kind {
            Kind::NodeLease => self.revisions.get(number as usize),
            Kind::Pod => self.revisions.get((self.shape().nodes + number) as usize),
            Kind::Event => None,
        }
    }
}

impl Run {
    fn new(load: &Load, start_revision: u64) -> Self {
        let ledger = |kind| Mutex::new(Ledger::new(start_revision, load.watches(kind)));
        Self {
            pace: Pace::start(load.plan.length, load.plan.options.rate),
            unpaced: Pace::start(load.plan.length, None),
            start_revision,
            ledgers: Kind::ALL.map(ledger),
            writes: Mutex::default(),
            activity: Mutex::default(),
            writers: AtomicU64::new(load.plan.options.clients),
            renewals: AtomicU64::new(0),
            event_lease: tokio::sync::Mutex::default(),
        }
    }

    fn ledger(&self, kind: Kind) -> MutexGuard<'_, Ledger> {
        self.ledgers[kind as usize].lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn activity(&self) -> MutexGuard<'_, Activity> {
        self.activity.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the schedule from which writers take their turns now.
    fn schedule(&self, load: &Load) -> &Pace {
        if load.is_unpaced.load(Ordering::Relaxed) { &self.unpaced } else { &self.pace }
    }

    /// Returns whether writers still take turns.
    fn is_writing(&self, load: &Load) -> bool {
        self.pace.part_done() < 1.0 && !load.is_finishing.load(Ordering::Relaxed)
    }

    /// Returns whether the writers have ended and the watches have all their events.
    ///
    /// # Errors
    /// When a watch has stalled.
    fn is_complete(&self) -> Result<bool, Failure> {
        let mut is_complete = self.writers.load(Ordering::Acquire) == 0;
        for kind in Kind::ALL {
            let mut ledger = self.ledger(kind);
            ledger.check_progress(Instant::now()).map_err(|why| lost_watch(kind, &why))?;
            is_complete &= ledger.lag() == 0;
        }
        Ok(is_complete)
    }

    /// Ends the period that began at `start`, and returns its counts.
    fn take_period(&self, start: Duration) -> Activity {
        let end = self.pace.begin().elapsed();
        let writes = mem::take(&mut *self.writes.lock().unwrap_or_else(PoisonError::into_inner));
        Activity { end, length: end - start, writes, ..mem::take(&mut *self.activity()) }
    }
}

fn lost_watch(kind: Kind, why: &str) -> Failure {
    Failure::new(format!("a watch of {} failed: {why}", kind.name()), DEFECT)
}
