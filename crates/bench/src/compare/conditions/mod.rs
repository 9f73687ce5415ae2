//! Measures the stores under the conditions of real clusters. Each row starts clusters of its own,
//! and has a table of its own.

mod big;
mod delays;
mod leader_loss;
mod standby;
mod work;

use std::time::Duration;

use metastore_bench::{Options as Load, Report, Workload};
use rustix::process::Signal;

use super::{
    Options, Result,
    cluster::{Cluster, Setup, Store},
    rows,
    table::{Quantity, Table},
};

/// Warm-up before the measured time of a load.
const WARM_UP: Duration = Duration::from_millis(300);

/// Row that `--only` can select.
#[derive(Debug)]
pub struct Condition {
    /// Name for `--only`.
    pub name: &'static str,
    /// Description of what is measured.
    pub title: &'static str,
    /// Whether it runs only if `--only` names it.
    pub is_long: bool,
    measure: fn(&mut Trial) -> Result<()>,
}

const fn condition(
    name: &'static str,
    title: &'static str,
    measure: fn(&mut Trial) -> Result<()>,
) -> Condition {
    Condition { name, title, is_long: false, measure }
}

/// All conditions, in the order in which they run.
pub const ALL: [Condition; 12] = [
    condition("failover", "`kill -9` of the leader", |trial| {
        leader_loss::measure(trial, Signal::KILL, 5)
    }),
    condition("freeze", "the leader falls silent", |trial| {
        leader_loss::measure(trial, Signal::STOP, 3)
    }),
    condition("rtt 50 ms", "distant members", |trial| {
        delays::distance(trial, Duration::from_millis(50))
    }),
    condition("rtt 5 ms", "members in several zones", |trial| {
        delays::distance(trial, Duration::from_millis(5))
    }),
    condition("slowdisk", "each sync begins 5 ms late", |trial| {
        delays::slow_disk(trial, Duration::from_millis(5))
    }),
    condition("standby", "lag of a standby 50 ms away, with either store as its source", |trial| {
        standby::lag(trial, Duration::from_millis(50))
    }),
    condition("idle", "no requests", work::idle),
    condition("threads", "processor time of the leader for a put", work::threads),
    condition("written", "bytes that reach the disks", work::written),
    condition("kubernetes", "the work of API servers, at a fixed rate", work::kubernetes),
    condition("first page", "a paged list and a count, on one member", big::first_pages),
    Condition { is_long: true, ..condition("big", "one member with much data", big::measure) },
];

impl Condition {
    /// Measures one store once, and adds the values to the table. Values that were measured before
    /// a failure stay there.
    ///
    /// # Errors
    /// When the store cannot be run.
    pub fn measure(&self, options: &Options, store: Store, table: &mut Table) -> Result<()> {
        (self.measure)(&mut Trial { options, store, table })
    }
}

/// One measurement of one store.
#[derive(Debug)]
struct Trial<'a> {
    options: &'a Options,
    store: Store,
    table: &'a mut Table,
}

impl Trial<'_> {
    /// Starts three members.
    fn start(&self, setup: Setup) -> Result<Cluster> {
        self.options.start(self.store, setup)
    }

    /// Returns a load on one member that takes `share` of `--seconds`.
    fn load(
        &self,
        cluster: &Cluster,
        at: usize,
        workload: Workload,
        clients: u64,
        share: f64,
    ) -> Load {
        self.options.shorten(Load {
            endpoints: vec![cluster.endpoint(at)],
            duration: self.options.measured().mul_f64(share),
            warm_up: WARM_UP,
            ..rows::options(cluster, workload, clients)
        })
    }

    /// Runs a load. Its failed requests are noted below the table.
    fn run(&mut self, cluster: &Cluster, name: &str, load: Load) -> Result<Report> {
        let report = rows::run(name, load);
        // A member's death explains more than the errors of its clients.
        cluster.check()?;
        let report = report?;
        self.table.note_errors(self.store, name, &report.figures);
        Ok(report)
    }

    fn record(&mut self, name: &str, unit: &'static str, value: f64) {
        self.table.add_value(self.store, name, Quantity::Named(unit), value);
    }

    fn record_latency(&mut self, name: &str, report: &Report) {
        self.record(name, "ms, median", report.figures.latency_us.p50 / 1e3);
        self.record(name, "ms, p99", report.figures.latency_us.p99 / 1e3);
    }
}
