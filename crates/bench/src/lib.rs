//! `metastore bench`: runs a load on a cluster and reports throughput and latency.
//!
//! It speaks etcd's v3 API as well as metastore's own HTTP API, so the same command measures either
//! store. `plan` checks the options. `load` and `watch` run the clients on the threads of
//! `workers`, at the rate that `rate` sets. `report` summarizes the statistics that `stats`
//! collects. [`kubernetes`] is a workload of many parts, which also verifies the answers.

mod answer;
mod grpc;
mod http1;
mod http2;
mod keys;
pub mod kubernetes;
mod load;
mod member;
mod plain;
mod plan;
mod progress;
mod rate;
mod report;
mod session;
mod stats;
mod steady;
mod watch;
mod watch_decode;
mod workers;

use std::time::Instant;

pub use keys::Content;
pub use member::{
    Standing, answers, compact, enable_users, first_page, move_leader, replace_member, standing,
};
pub use metastore_client::{
    Access, Endpoint, Failure, Login, Pass, Protocol, Socket, Tls, TlsFiles, Unusable,
};
pub use plan::{Api, Options, Workload};
pub use report::{Figures, Latencies, Report};
pub use session::Consistency;
pub use steady::{Acknowledged, SteadyWriter};

use kubernetes::{Activity, Load};
use metastore_client::{endpoint, failure, login, socket, tls};
use plan::Plan;

/// Runs a load. Workloads that read write the keys first, unless they exist.
///
/// # Errors
/// When the options are invalid, the run fails, or no request succeeded.
pub fn run(options: Options) -> Result<Report, Failure> {
    run_with_periods(options, |_| ())
}

/// Runs a load like [`run`]. The workload `kubernetes` passes each period to `report` meanwhile.
///
/// # Errors
/// As [`run`].
pub fn run_with_periods(
    options: Options,
    report: impl FnMut(&Activity),
) -> Result<Report, Failure> {
    let plan = Plan::new(options)?;
    let access = &plan.options.access;
    if access.tls.is_some() || access.login.is_some() {
        member::check(plan.members())?;
        return measure(&plan, report);
    }
    // The members may speak only TLS, which the failed requests themselves do not show.
    measure(&plan, report).map_err(|failure| member::check(plan.members()).err().unwrap_or(failure))
}

fn measure(plan: &Plan, report: impl FnMut(&Activity)) -> Result<Report, Failure> {
    let (start, cpu_before) = (Instant::now(), report::process_cpu());
    if plan.options.workload.reads() && !plan.options.is_filled && !load::is_filled(plan)? {
        load::run(&plan.to_fill())?;
    }
    let report = if plan.options.workload == Workload::Watch {
        let watched = watch::run(plan)?;
        let figures = Figures::new(&watched.deliveries, watched.measured);
        let puts = Figures::new(&watched.puts, watched.writing);
        Report { puts: Some(puts), ..Report::new(plan, figures, (start.elapsed(), cpu_before)) }
    } else if plan.options.workload == Workload::Kubernetes {
        let load = Load::of(plan.clone());
        load.fill(|_| true)?;
        let total = load.run(report)?;
        let report = Report::new(plan, total.summary().writes, (start.elapsed(), cpu_before));
        Report { kubernetes: Some(total.summary()), ..report }
    } else {
        let loaded = load::run(plan)?;
        let conflicts = (plan.options.workload == Workload::Txn).then_some(loaded.conflicts);
        let figures = Figures::new(&loaded.tally, loaded.measured);
        Report { conflicts, ..Report::new(plan, figures, (start.elapsed(), cpu_before)) }
    };
    if report.has_result() { Ok(report) } else { Err(nothing(&report)) }
}

fn nothing(report: &Report) -> Failure {
    let errors = report.puts.iter().map(|puts| &puts.errors).chain([&report.figures.errors]);
    let most = errors.flatten().max_by_key(|(_, count)| **count);
    let why = most.map_or("there was no time for any", |(kind, _)| kind);
    Failure::new(
        format!("no request succeeded: {why}"),
        "check --endpoints, --duration and that the cluster has a leader",
    )
}
