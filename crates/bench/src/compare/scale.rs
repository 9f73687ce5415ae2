//! `make scale`: three members with little memory hold the data and the load of a large Kubernetes
//! cluster, while one of them is restarted and another replaced.
//!
//! Both are followers, so no election has a cause, and the raft term must never change.

use std::{
    fs,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use metastore_bench::{
    Options as LoadOptions, Workload,
    kubernetes::{self, Activity, Load, Shape, Summary},
};
use metastore_client::quantity::{parse_count, parse_size};

use super::{
    MEMBERS, Options, Result, Stop,
    cluster::{Cluster, Setup, Store},
    janitor,
    rows::{self, BUSY},
    table::{Quantity, Table, mib, thousands},
    usage,
};

/// Number of periods in a compaction interval. The parts of a run that are compared each last one
/// interval, so that each has one compaction.
const PERIODS_PER_INTERVAL: usize = 5;

/// Memory of each member, unless `--memory` is given.
const MEMORY_BYTES: u64 = 2 << 30;

/// Time for which the restarted member is away.
const AWAY: Duration = Duration::from_secs(10);

/// Least time that the fill may take, and a member to catch up. Longer runs allow their own length.
const MIN_LIMIT: Duration = Duration::from_secs(300);

/// Interval between the lines about the fill.
const FILL_REPORTS: Duration = Duration::from_secs(30);

/// Bytes per second that all members together write, below which they count as idle.
const IDLE_RATE: f64 = 1e6;

/// Options of `--scale`.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "With --scale")]
pub struct ScaleOptions {
    /// Size of the values that are written before the run.
    #[arg(long, value_name = "SIZE", default_value = "30GB", value_parser = parse_size)]
    size: u64,

    /// Share of the free disk at which the fill ends early. The rest is for the history, for
    /// merging files and for the member that is replaced.
    #[arg(long, value_name = "PERCENT", default_value_t = 50)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=100))]
    disk_percent: u64,

    /// Compact the history of the fill, and begin the run once the members are idle. Otherwise
    /// they move the fill's values out of that history during the run.
    #[arg(long)]
    settle: bool,

    /// Duration of the run, after a warm-up of two compaction intervals. It is extended so that the
    /// new member votes during all of the last interval.
    #[arg(long = "minutes", value_name = "N", default_value = "30", value_parser = parse_minutes)]
    duration: Duration,

    /// Writes per second [default: as many as the members and the watches take]. A further
    /// compaction interval without this limit then shows how close it is to the highest rate.
    #[arg(long, value_name = "N", value_parser = parse_rate)]
    rate: Option<u64>,

    /// Directory in which to keep the logs of the members.
    #[arg(long, value_name = "DIR")]
    logs: Option<PathBuf>,
}

fn parse_minutes(text: &str) -> std::result::Result<Duration, String> {
    let minutes = text.trim().parse::<f64>().ok().filter(|minutes| (0.01..=1e5).contains(minutes));
    let minutes = minutes.ok_or("write a number from 0.01 to 100000, such as 30 or 0.5")?;
    Ok(Duration::from_secs_f64(minutes * 60.0))
}

fn parse_rate(text: &str) -> std::result::Result<u64, String> {
    match parse_count(text)? {
        0 => Err("write a number from 1, or leave the option out for no limit".into()),
        rate => Ok(rate),
    }
}

impl ScaleOptions {
    /// Returns the workload. Small and short runs keep the proportions of the full one.
    fn shape(&self) -> Shape {
        let full = Shape::default();
        let nodes = full.nodes.min(self.size / 10 / full.lease_size as u64).max(1);
        let for_pods = self.size.saturating_sub(nodes * full.lease_size as u64);
        let compact_interval = full.compact_interval.min(self.duration / 6);
        Shape {
            nodes,
            pods: (for_pods / full.pod_size as u64).max(1),
            // Events must expire during the run, or their number would never be steady.
            event_ttl: compact_interval,
            list_interval: compact_interval / 10,
            compact_interval,
            report_interval: compact_interval / PERIODS_PER_INTERVAL as u32,
            ..full
        }
    }

    /// Returns the time after which the load is steady. Events begin to expire after one compaction
    /// interval. The first compaction that discards history of the run comes after two.
    fn warm_up(&self) -> Duration {
        2 * self.shape().compact_interval
    }
}

/// Runs the proof on one store, and adds its figures to the table, also after a failure.
///
/// # Errors
/// When there was an election, a watch was lost, a member died, or a member did not catch up.
pub fn prove(options: &Options, store: Store, table: &mut Table) -> Result<()> {
    let scale = &options.scale_options;
    if let Some(logs) = &scale.logs {
        fs::create_dir_all(logs).map_err(|cause| Stop::failed("make --logs", &cause))?;
    }
    let setup = Setup {
        memory: Some(options.memory.unwrap_or(MEMORY_BYTES)),
        election_timeout: options.election_timeout(),
        logs: scale.logs.clone(),
        ..Setup::default()
    };
    let cluster = Cluster::start_with(store, options.program(store), MEMBERS, setup)?;
    eprintln!("{}", cluster.describe_memory());
    table.note(cluster.describe_memory());
    let load = Load::new(LoadOptions {
        // The proof ends the load.
        total: Some(u64::MAX),
        rate: scale.rate,
        watchers: kubernetes::WATCHERS,
        kubernetes: scale.shape(),
        ..rows::options(&cluster, Workload::Kubernetes, options.pick(BUSY, 8))
    })?;
    let leader = cluster.leader()?;
    let term = cluster.standing(leader)?.term;
    let mut proof = Proof {
        scale,
        store,
        table,
        cluster,
        leader,
        first_term: term,
        term,
        begun: Instant::now(),
        samples: Vec::new(),
    };
    proof.fill(&load)?;
    if scale.settle {
        proof.settle()?;
    }
    proof.run(&load)
}

/// Memory of the largest member at one moment, in bytes.
#[derive(Debug, Clone, Copy)]
struct Sample {
    time: Duration,
    resident: u64,
    anonymous: u64,
}

/// State of the proof on one store.
#[derive(Debug)]
struct Proof<'a> {
    scale: &'a ScaleOptions,
    store: Store,
    table: &'a mut Table,
    cluster: Cluster,
    /// Position of the first leader, which is neither restarted nor replaced.
    leader: usize,
    /// Raft term before the fill, and at the last look.
    first_term: u64,
    term: u64,
    /// Start of the fill, and then of the run.
    begun: Instant,
    samples: Vec<Sample>,
}

impl Proof<'_> {
    fn record(&mut self, name: &str, unit: &'static str, value: f64) {
        self.table.add_value(self.store, name, Quantity::Named(unit), value);
    }

    fn limit(&self) -> Duration {
        self.scale.duration.max(MIN_LIMIT)
    }

    /// Writes the objects, as far as the disk and the time allow.
    fn fill(&mut self, load: &Arc<Load>) -> Result<()> {
        let name = self.store.name();
        let free = janitor::free_bytes()?;
        let floor = free - (free - janitor::reserve(free)) / 100 * self.scale.disk_percent;
        let mut alive = Ok(());
        let mut early_end = None;
        let mut report = FILL_REPORTS;
        let mut written = 0;
        let filled = load.fill(|bytes| {
            written = bytes;
            if alive.is_ok() {
                alive = self.cluster.check().inspect_err(|_| load.stop());
            }
            if self.begun.elapsed() >= report {
                eprintln!("{name}: {:.2} GB after {report:?}", gb(bytes));
                report += FILL_REPORTS;
            }
            if janitor::free_bytes().is_ok_and(|free| free < floor) {
                early_end.get_or_insert("the disk allows no more");
            } else if self.begun.elapsed() > self.limit() {
                early_end.get_or_insert("its time was over");
            }
            early_end.is_none()
        });
        let written = *filled.as_ref().unwrap_or(&written);
        self.record("fill", "GB of live values", gb(written));
        self.record("fill", "s", self.begun.elapsed().as_secs_f64());
        alive?;
        filled?;
        self.record_size("fill");
        let wanted = gb(self.scale.size);
        let why =
            early_end.map(|why| format!(" of {wanted} GB, because {why}")).unwrap_or_default();
        let note = format!("The fill of {name} ended at {:.2} GB{why}.", gb(written));
        eprintln!("{note}");
        self.table.note(note);
        self.look()
    }

    /// Compacts the history of the fill, and waits until the members write next to nothing.
    fn settle(&mut self) -> Result<()> {
        // The first compaction of the run is at the newest revision, and must not find it done.
        let revision = self.cluster.standing(self.leader)?.revision.saturating_sub(1);
        let endpoint = self.cluster.endpoint(self.leader);
        metastore_bench::compact(&endpoint, self.cluster.clients(), revision)
            .map_err(|error| Stop::failed("compact", &error))?;
        self.begun = Instant::now();
        let period = self.scale.shape().report_interval;
        loop {
            let written = self.cluster.io("wchar")?;
            self.wait_until(self.begun.elapsed() + period, &|| false)?;
            let written = self.cluster.io("wchar")? - written;
            if written as f64 / period.as_secs_f64() < IDLE_RATE {
                break;
            }
            if self.begun.elapsed() > 2 * self.limit() {
                return Err(Stop::Failed("the members do not become idle".into()));
            }
        }
        let name = "compaction of the fill";
        self.record(name, "s until the members are idle", self.begun.elapsed().as_secs_f64());
        self.record_size(name);
        self.announce("the members are idle");
        Ok(())
    }

    fn record_size(&mut self, name: &str) {
        let sizes = (0..MEMBERS).map(|at| usage::size_on_disk(&self.cluster.data_dir(at)));
        self.record(name, "GB on disk, largest member", gb(sizes.max().unwrap_or(0)));
    }

    /// Runs the load on another thread, and the changes of members beside it.
    fn run(&mut self, load: &Arc<Load>) -> Result<()> {
        let name = self.store.name();
        let mut periods = Vec::new();
        let mut unpaced_periods: Option<Vec<Activity>> = None;
        let lifts_rate = AtomicBool::new(false);
        self.begun = Instant::now();
        self.samples.clear();
        let (supervised, loaded) = thread::scope(|scope| {
            let running = scope.spawn(|| {
                load.run(|period| {
                    eprintln!("{name}: {}", period.summary());
                    let current = unpaced_periods.as_mut().unwrap_or(&mut periods);
                    current.push(period.clone());
                    // The rate changes between two periods, so that none of them mixes both.
                    match &unpaced_periods {
                        None if lifts_rate.load(Ordering::Relaxed) => {
                            load.lift_rate();
                            unpaced_periods = Some(Vec::new());
                        }
                        Some(unpaced) if unpaced.len() == PERIODS_PER_INTERVAL => load.finish(),
                        _ => {}
                    }
                })
            });
            let is_paced = self.scale.rate.is_some();
            let end =
                || if is_paced { lifts_rate.store(true, Ordering::Relaxed) } else { load.finish() };
            let supervised = self.supervise(&end, &|| running.is_finished());
            load.stop();
            (supervised, running.join())
        });
        let elections = self.term - self.first_term;
        self.record("whole run", "elections", elections as f64);
        self.record_periods(&periods);
        // A further period holds only the wait for the last events, and would lower the rate.
        let mut unpaced_periods = unpaced_periods.unwrap_or_default();
        unpaced_periods.truncate(PERIODS_PER_INTERVAL);
        self.record_part("afterwards, without --rate", &unpaced_periods);
        self.record_size("end of the run");
        // A wrong answer ends the load, and the supervision then only knows that it has ended.
        loaded.map_err(|_| Stop::Failed("the load panicked".into()))??;
        supervised?;
        if elections > 0 {
            let why = format!("the term rose by {elections}, but nothing had caused an election");
            return Err(Stop::Failed(why));
        }
        Ok(())
    }

    /// Restarts a follower a third of the time after the warm-up, replaces the other after half of
    /// it, and calls `end` when the time is over.
    fn supervise(&mut self, end: &dyn Fn(), has_ended: &dyn Fn() -> bool) -> Result<()> {
        let duration = self.scale.duration;
        let warm_up = self.scale.warm_up();
        let restarted = self.cluster.after(self.leader);
        let replaced = self.cluster.after(restarted);

        self.wait_until(warm_up + duration / 3, has_ended)?;
        self.announce("a follower stops");
        self.cluster.stop(restarted)?;
        self.wait_until(self.begun.elapsed() + AWAY.min(duration / 20), has_ended)?;
        self.cluster.start_one(restarted)?;
        self.wait_for_voter("restarted member", restarted, has_ended)?;

        self.wait_until(warm_up + duration / 2, has_ended)?;
        self.announce("the other follower is replaced");
        self.cluster.replace(replaced, self.leader)?;
        self.wait_for_voter("new member", replaced, has_ended)?;

        // The last minutes are compared with the first, so they must not include the catch-up.
        let last_minutes = self.scale.shape().compact_interval;
        self.wait_until((warm_up + duration).max(self.begun.elapsed() + last_minutes), has_ended)?;
        end();
        while !has_ended() {
            self.pause()?;
        }
        self.look()
    }

    fn announce(&self, what: &str) {
        eprintln!("{}: {:.0} s: {what}", self.store.name(), self.begun.elapsed().as_secs_f64());
    }

    /// Observes the cluster until this time since the start of the run.
    fn wait_until(&mut self, time: Duration, has_ended: &dyn Fn() -> bool) -> Result<()> {
        self.wait(has_ended, |proof| Ok(proof.begun.elapsed() >= time))
    }

    /// Observes the cluster until a member that has just started serves and votes.
    fn wait_for_voter(
        &mut self,
        name: &str,
        at: usize,
        has_ended: &dyn Fn() -> bool,
    ) -> Result<()> {
        let started = Instant::now();
        let endpoint = self.cluster.endpoint(at);
        self.wait(has_ended, |proof| {
            if started.elapsed() > proof.limit() {
                return Err(Stop::Failed(format!("the {name} does not catch up")));
            }
            Ok(metastore_bench::answers(&endpoint, proof.cluster.clients())
                && !proof.cluster.standing(at)?.is_learner)
        })?;
        self.record(name, "s until it serves and votes", started.elapsed().as_secs_f64());
        self.announce(&format!("the {name} serves"));
        Ok(())
    }

    fn wait(
        &mut self,
        has_ended: &dyn Fn() -> bool,
        is_done: impl Fn(&Self) -> Result<bool>,
    ) -> Result<()> {
        while !is_done(self)? {
            if has_ended() {
                return Err(Stop::Failed("the load ended early".into()));
            }
            self.pause()?;
        }
        Ok(())
    }

    /// Sleeps for a fraction of a period, and looks at the cluster.
    fn pause(&mut self) -> Result<()> {
        thread::sleep((self.scale.shape().report_interval / 2).min(Duration::from_secs(1)));
        self.look()
    }

    /// Checks that all members live, and notes their memory and the term. An election does not end
    /// the run, so that its figures are still measured.
    fn look(&mut self) -> Result<()> {
        let term = self.cluster.standing(self.leader)?.term;
        if term > self.term {
            self.announce(&format!("an election has raised the term to {term}"));
            self.term = term;
        }
        // A member that has just ended has no memory; the next look finds its end.
        let largest = |name| self.cluster.largest_memory(name);
        if let Some((resident, anonymous)) = largest("VmRSS").zip(largest("RssAnon")) {
            self.samples.push(Sample { time: self.begun.elapsed(), resident, anonymous });
        }
        Ok(())
    }

    fn record_periods(&mut self, periods: &[Activity]) {
        let Some(last) = periods.last() else { return };
        let all = sum(periods).summary();
        for (unit, value) in [
            ("minutes", last.end.as_secs_f64() / 60.0),
            ("writes a second", all.writes.per_second),
            ("nodes that renew their leases at this rate", all.nodes as f64),
            ("GB of values written", gb(all.counts.written_bytes)),
            ("watch events verified", all.counts.watch_events as f64),
            ("watches resumed", all.counts.resumed_watches as f64),
            ("lists verified", all.counts.lists as f64),
            ("compactions", all.counts.compactions as f64),
            ("failed requests", failed_requests(&all)),
        ] {
            self.record("whole run", unit, value);
        }
        for (name, part) in parts(periods, self.scale.warm_up()) {
            self.record_part(name, part);
        }
        self.table.note(format!(
            "The rate of {} is that of {} nodes, each of which renews its lease every 10 s.",
            self.store.name(),
            thousands(all.nodes)
        ));
    }

    /// Records the figures of a part of the run, unless the run ended before it.
    fn record_part(&mut self, name: &str, periods: &[Activity]) {
        if periods.is_empty() {
            return;
        }
        let summary = sum(periods).summary();
        self.record(name, "writes a second", summary.writes.per_second);
        self.record(name, "ms, p99 of writes", summary.writes.latency_us.p99 / 1e3);
        self.record(name, "ms, p99 of pages", summary.pages.latency_us.p99 / 1e3);
        self.record(name, "failed requests", failed_requests(&summary));
        let times = summary.end_seconds - summary.writes.seconds..=summary.end_seconds;
        let samples =
            self.samples.iter().filter(|sample| times.contains(&sample.time.as_secs_f64()));
        let resident = samples.clone().map(|sample| sample.resident).max();
        if let Some((resident, anonymous)) =
            resident.zip(samples.map(|sample| sample.anonymous).max())
        {
            self.record(name, "MiB at most, largest member", mib(resident));
            self.record(name, "MiB without mapped files", mib(anonymous));
        }
    }
}

/// Returns the parts of a run that are reported. They never overlap, even if the run ended early.
fn parts(periods: &[Activity], warm_up: Duration) -> [(&'static str, &[Activity]); 3] {
    // A period ends a moment after it is due, so its middle says to which part it belongs.
    let in_warm_up = |period: &Activity| period.end - period.length / 2 < warm_up;
    let (warm_up, steady) = periods.split_at(periods.partition_point(in_warm_up));
    let count = PERIODS_PER_INTERVAL.min(steady.len() / 2);
    [
        ("warm-up", warm_up),
        ("first minutes", &steady[..count]),
        ("last minutes", &steady[steady.len() - count..]),
    ]
}

fn sum(periods: &[Activity]) -> Activity {
    let mut sum = Activity::default();
    periods.iter().for_each(|period| sum.extend(period));
    sum
}

fn failed_requests(summary: &Summary) -> f64 {
    let errors = summary.writes.errors.values().chain(summary.pages.errors.values());
    (errors.sum::<u64>() + summary.counts.failed_compactions) as f64
}

fn gb(bytes: u64) -> f64 {
    bytes as f64 / 1e9
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    fn parse(arguments: [&str; 2]) -> std::result::Result<ScaleOptions, clap::Error> {
        let common = ["compare", "--metastore", "metastore", "--scale"];
        Ok(Options::try_parse_from(common.into_iter().chain(arguments))?.scale_options)
    }

    /// Returns the seconds at which the periods of each part end, in a run with `count` periods.
    fn ends_of_parts(minutes: &str, count: u32) -> [Vec<u64>; 3] {
        let scale = parse(["--minutes", minutes]).expect("valid options");
        let period = |number: u32| {
            let mut period = Activity::default();
            period.length = scale.shape().report_interval;
            period.end = period.length * number + Duration::from_millis(50);
            period
        };
        let periods: Vec<_> = (1..=count).map(period).collect();
        let ends = |part: &[Activity]| part.iter().map(|period| period.end.as_secs()).collect();
        parts(&periods, scale.warm_up()).map(|(_, part)| ends(part))
    }

    #[test]
    fn the_first_minutes_are_the_compaction_interval_after_the_warm_up() {
        let [_, first, last] = ends_of_parts("1", 40);
        assert_eq!(first, [22, 24, 26, 28, 30]);
        assert_eq!(last, [72, 74, 76, 78, 80]);
        for minutes in ["30", "240", "600"] {
            let [warm_up, first, _] = ends_of_parts(minutes, 40);
            assert_eq!(warm_up.last(), Some(&600), "{minutes}");
            assert_eq!(first, [660, 720, 780, 840, 900], "{minutes}");
        }
    }

    #[test]
    fn the_parts_of_a_run_that_ends_early_do_not_overlap() {
        let [_, first, last] = ends_of_parts("30", 13);
        assert_eq!(first, [660]);
        assert_eq!(last, [780]);
        assert_eq!(ends_of_parts("30", 2), [vec![60, 120], vec![], vec![]]);
    }

    #[test]
    fn a_rate_of_zero_is_refused_before_a_member_starts() {
        let error = parse(["--rate", "0"]).expect_err("no writes");
        assert!(error.to_string().contains("a number from 1"), "{error}");
        assert_eq!(parse(["--rate", "2k"]).expect("a count").rate, Some(2_000));
    }
}
