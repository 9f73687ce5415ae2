//! Runs the same loads on fresh clusters of metastore and etcd, alternately, and compares the
//! medians of several rounds.
//!
//! `rows` has the loads on an undisturbed cluster, `conditions` the rows with faults, delays and
//! much data, and `scale` the proof. `cluster` starts the members, and `janitor` sees to it that
//! nothing of them remains.

mod certificates;
mod cgroup;
mod cluster;
mod conditions;
pub mod janitor;
mod process;
mod protection;
mod relay;
mod rows;
mod scale;
mod sizes;
mod slow_disk;
mod table;
#[cfg(test)]
mod tests;
mod usage;

use std::{
    fmt,
    path::PathBuf,
    process::Command,
    time::{Duration, Instant},
};

use clap::Parser;
use metastore_bench::{Failure, Options as Load};
use metastore_client::quantity::parse_size;

use cluster::{Cluster, Setup, Store};
use conditions::Condition;
use table::{Quantity, Table, mib};

/// Name that selects all loads on an undisturbed cluster.
const LOADS: &str = "loads";

/// Election timeout of a quick run, which a busy machine must not miss.
const QUICK_ELECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// Number of members in a cluster.
const MEMBERS: usize = 3;

/// Reason why there is no comparison.
#[derive(Debug)]
pub enum Stop {
    /// The comparison cannot run on this machine.
    NotRun(String),
    /// The comparison failed.
    Failed(String),
}

type Result<T> = std::result::Result<T, Stop>;

impl Stop {
    /// Returns the error for an action that failed, with its cause.
    fn failed(what: &str, cause: &dyn fmt::Display) -> Self {
        Self::Failed(format!("cannot {what}: {cause}"))
    }
}

impl From<Failure> for Stop {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure.to_string())
    }
}

impl fmt::Display for Stop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::NotRun(why) | Self::Failed(why)) = self;
        f.write_str(why)
    }
}

/// Measures metastore and etcd side by side on this machine.
#[derive(Debug, Parser)]
#[command(
    version,
    after_help = "Exit codes: 0 done, 1 failed, 2 wrong options, 77 cannot be run here, 130 interrupted."
)]
pub struct Options {
    /// Path of the metastore program.
    #[arg(long, value_name = "PATH")]
    pub metastore: PathBuf,

    /// Path of the etcd program.
    #[arg(long, value_name = "PATH", default_value = "etcd")]
    pub etcd: PathBuf,

    /// Number of measurements per store; the table shows their medians.
    #[arg(long, value_name = "N", default_value_t = 3)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    pub rounds: u32,

    /// Duration of each load, in seconds.
    #[arg(long, value_name = "SECONDS", default_value_t = 5)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    pub seconds: u64,

    /// Run only the rows whose names contain this, or one of several texts separated by |: loads
    /// or the name of one, failover, freeze, rtt 50 ms, rtt 5 ms, slowdisk, standby, idle, threads,
    /// written, big [default: all but big].
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    pub only: String,

    /// Run each row with few requests and little data, only to see that it works.
    #[arg(long, conflicts_with = "sizes")]
    pub quick: bool,

    /// Memory of each member: the limit of its cgroup, or metastore's budget where no cgroup can be
    /// made. A member that exceeds its budget fails the row [default: no limit; 512MiB in the second
    /// half of the row big; 2GiB with --scale].
    #[arg(long, value_name = "SIZE", value_parser = parse_size, conflicts_with_all = ["tls", "users"])]
    pub memory: Option<u64>,

    /// Measure metastore only, without etcd.
    #[arg(long)]
    pub alone: bool,

    /// Also measure large data sets: memory, startup, writes with 3,000,000 keys, and catch-up of a
    /// member that missed 1 GiB. Takes many minutes per round.
    #[arg(long)]
    pub sizes: bool,

    /// Measure instead what TLS costs: puts and reads over TLS and without it, and connections a
    /// second over TLS beside etcd's.
    #[arg(long, conflicts_with = "sizes")]
    pub tls: bool,

    /// Measure instead what users cost: puts and reads with authentication and without it.
    #[arg(long, conflicts_with = "sizes")]
    pub users: bool,

    /// Run instead the proof of `make scale`: the data and the load of a large Kubernetes cluster.
    #[arg(long, conflicts_with_all = ["sizes", "tls", "users", "only"])]
    pub scale: bool,

    /// Options of `--scale`.
    #[command(flatten)]
    pub scale_options: scale::ScaleOptions,
}

impl Options {
    fn program(&self, store: Store) -> &std::path::Path {
        match store {
            Store::Metastore => &self.metastore,
            Store::Etcd => &self.etcd,
        }
    }

    /// Starts three members with the memory of `--memory`.
    fn start(&self, store: Store, setup: Setup) -> Result<Cluster> {
        let setup = Setup { memory: self.memory, ..setup };
        Cluster::start_with(store, self.program(store), MEMBERS, setup)
    }

    fn stores(&self) -> &'static [Store] {
        if self.alone { &[Store::Metastore] } else { &Store::ALL }
    }

    fn measured(&self) -> Duration {
        Duration::from_secs(self.seconds)
    }

    /// Returns the value for a full run, or that for a quick one.
    fn pick<T>(&self, full: T, quick: T) -> T {
        if self.quick { quick } else { full }
    }

    /// Returns the election timeout for rows that want no election; `None` for the default.
    fn election_timeout(&self) -> Option<Duration> {
        self.quick.then_some(QUICK_ELECTION_TIMEOUT)
    }

    /// Returns a load as it is, or for a quick run with a few requests instead of a duration. That
    /// load has a result on a machine of any speed.
    fn shorten(&self, load: Load) -> Load {
        if !self.quick {
            return load;
        }
        Load { total: Some(load.clients.clamp(16, 64)), warm_up: Duration::ZERO, ..load }
    }

    /// Returns the texts of `--only`, in lower case.
    fn patterns(&self) -> impl Iterator<Item = String> {
        let patterns = self.only.split('|').map(|pattern| pattern.trim().to_lowercase());
        patterns.filter(|pattern| !pattern.is_empty())
    }

    /// Returns whether `--only` names a row.
    fn names(&self, row: &str) -> bool {
        self.patterns().any(|pattern| row.to_lowercase().contains(&pattern))
    }

    /// Returns whether a row is measured that is not left out by default.
    fn selects(&self, row: &str) -> bool {
        self.patterns().next().is_none() || self.names(row)
    }

    fn selects_load(&self, load: &rows::Load) -> bool {
        self.selects(load.name) || self.names(LOADS)
    }

    fn conditions(&self) -> impl Iterator<Item = &'static Condition> {
        let all: &[Condition] = &conditions::ALL;
        all.iter()
            .filter(|row| if row.is_long { self.names(row.name) } else { self.selects(row.name) })
    }

    /// Checks that each text of `--only` selects something.
    fn check_only(&self) -> Result<()> {
        let mut names = vec![LOADS];
        names.extend(conditions::ALL.iter().map(|condition| condition.name));
        names.extend(rows::loads_of(1).map(|load| load.name));
        names.extend(sizes::NAMES.iter().filter(|_| self.sizes));
        let is_known =
            |pattern: &String| names.iter().any(|name| name.to_lowercase().contains(pattern));
        self.patterns().find(|pattern| !is_known(pattern)).map_or(Ok(()), |pattern| {
            let names = names.join(" | ");
            Err(Stop::Failed(format!("no row has `{pattern}` in its name; the rows are: {names}")))
        })
    }
}

/// Runs the comparison that the options ask for. Passes each section of Markdown to `print` as soon
/// as it is measured, so that a later failure or an interruption does not lose it.
///
/// # Errors
/// With the names of the rows in which metastore failed or could not be run. What stopped etcd is
/// only noted below the table.
pub fn run(options: &Options, mut print: impl FnMut(&str)) -> Result<()> {
    if options.tls || options.users {
        return protection::compare(options).map(|table| print(&table.to_string()));
    }
    options.check_only()?;
    let [metastore, etcd] = Store::ALL.map(|store| version(options, store));
    let versions = [metastore?, etcd?];
    let mut failed = Vec::new();
    let mut not_run = Vec::new();
    let mut section = |name: &str, title: &str, rounds: u32, measure: &dyn Fn(u32, &mut Table)| {
        let mut table = Table::new(versions.clone());
        for round in 1..=rounds {
            let begun = Instant::now();
            measure(round, &mut table);
            eprintln!("round {round} of {rounds}: {name} took {} s", begun.elapsed().as_secs());
        }
        print(&format!("### {name}: {title}\n\n{table}"));
        match table.stop() {
            Some(Stop::Failed(_)) => failed.push(name.to_owned()),
            Some(Stop::NotRun(why)) => not_run.push(format!("{name}: {why}")),
            None => {}
        }
    };
    if options.scale {
        section("scale", "the store of a large Kubernetes cluster", 1, &|_, table| {
            each_store(options, table, |store, table| scale::prove(options, store, table));
        });
    } else {
        if rows::loads_of(1).any(|load| options.selects_load(load)) {
            let measure = |round, table: &mut Table| compare(options, round, table);
            section(LOADS, "an undisturbed cluster", options.rounds, &measure);
        }
        if options.sizes && sizes::NAMES.iter().any(|name| options.selects(name)) {
            section("sizes", "more keys, and a catch-up", options.rounds, &|_, table| {
                each_store(options, table, |store, table| sizes::measure(options, store, table));
            });
        }
        for row in options.conditions() {
            section(row.name, row.title, options.rounds, &|_, table| {
                each_store(options, table, |store, table| row.measure(options, store, table));
            });
        }
    }
    match (failed.is_empty(), not_run.is_empty()) {
        (true, true) => Ok(()),
        (true, false) => Err(Stop::NotRun(not_run.join("; "))),
        (false, _) => Err(Stop::Failed(failed.join(", "))),
    }
}

/// Measures one store after the other. The table keeps what stopped either.
fn each_store(
    options: &Options,
    table: &mut Table,
    measure: impl Fn(Store, &mut Table) -> Result<()>,
) {
    for &store in options.stores() {
        if let Err(stop) = measure(store, table) {
            table.add_stop(store, stop);
        }
        if options.scale && !options.alone && store == Store::Metastore {
            // The run of etcd takes as long again, and may be interrupted.
            eprintln!("{table}");
        }
    }
}

/// Measures one round. Each load runs on one store right after the other, since the machine may be
/// slower a minute later. The other store's processes are paused meanwhile: they use no CPU time,
/// and their background work continues only in their own turn.
fn compare(options: &Options, round: u32, table: &mut Table) {
    let mut clusters = Vec::new();
    for &store in options.stores() {
        let filled = options.start(store, Setup::default()).and_then(|cluster| {
            if options.memory.is_some() {
                table.note(cluster.describe_memory());
            }
            rows::fill(&cluster, rows::key_space(options))?;
            cluster.suspend();
            Ok(cluster)
        });
        match filled {
            Ok(cluster) => clusters.push((store, cluster)),
            Err(stop) => table.add_stop(store, stop),
        }
    }
    for (load, turn) in rows::loads_of(round).zip(round..) {
        if !options.selects_load(load) {
            continue;
        }
        eprintln!("round {round} of {}: {}", options.rounds, load.name);
        let mut wanted: Vec<_> =
            clusters.iter().filter(|(store, _)| load.runs_on(*store)).collect();
        // Alternate which store is measured first.
        if turn % 2 == 0 {
            wanted.reverse();
        }
        for (store, cluster) in wanted {
            // Eight connections are not spread evenly over three members, and a write costs more
            // when it has to be forwarded to the leader. So every round has another leader, the
            // same for both stores.
            let measured = cluster
                .resume()
                .and_then(|()| cluster.have_lead((round - 1) as usize % MEMBERS))
                .and_then(|()| load.run(cluster, options))
                .and_then(|measured| cluster.check().map(|()| measured));
            cluster.suspend();
            match measured {
                Ok(measured) => {
                    eprintln!("  {}: {measured}", store.name());
                    table.add(*store, &measured);
                }
                Err(stop) => table.add_stop(*store, stop),
            }
        }
    }
    for (store, mut cluster) in clusters {
        // A program that is built for PGO writes its counters only at a clean stop.
        let ended = cluster.resume().and_then(|()| {
            table.add_memory(store, cluster.memory("VmHWM")?);
            let largest = mib(cluster.largest_memory("VmHWM").unwrap_or(0));
            table.add_value(store, "largest member", Quantity::Named("MiB at most"), largest);
            cluster.stop_all()
        });
        if let Err(stop) = ended {
            table.add_stop(store, stop);
        }
    }
}

/// Returns the first line of a program's `--version`. Does not run the program of a store that is
/// not measured.
fn version(options: &Options, store: Store) -> Result<String> {
    if !options.stores().contains(&store) {
        return Ok(format!("no {}", store.name()));
    }
    let program = options.program(store);
    let output = Command::new(program).arg("--version").output().map_err(|cause| {
        Stop::NotRun(format!("there is no {} at {}: {cause}", store.name(), program.display()))
    })?;
    let text = String::from_utf8_lossy(&output.stdout);
    Ok(text.lines().next().unwrap_or_default().to_owned())
}
