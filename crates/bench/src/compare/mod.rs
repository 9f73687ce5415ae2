//! Runs the same loads on fresh clusters of metastore and etcd, alternately, and compares the
//! medians of several rounds.

mod certificates;
mod cluster;
mod protection;
mod rows;
mod sizes;
mod table;

use std::{fmt, path::PathBuf, process::Command, time::Duration};

use clap::Parser;

use cluster::{Cluster, Store};
use table::Table;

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

/// Measures metastore and etcd side by side on this machine.
#[derive(Debug, Parser)]
#[command(version, after_help = "Exit codes: 0 done, 1 failed, 77 cannot be run here.")]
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

    /// Run only the loads whose names contain this.
    #[arg(long, value_name = "NAME", default_value = "")]
    pub only: String,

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
}

impl Options {
    fn program(&self, store: Store) -> &std::path::Path {
        match store {
            Store::Metastore => &self.metastore,
            Store::Etcd => &self.etcd,
        }
    }

    fn stores(&self) -> &'static [Store] {
        if self.alone { &[Store::Metastore] } else { &Store::ALL }
    }
}

/// Runs the comparison that the options ask for. Returns its table.
///
/// # Errors
/// When a store cannot be run.
pub fn run(options: &Options) -> Result<String> {
    if options.tls || options.users {
        return protection::compare(options).map(|table| table.to_string());
    }
    compare_stores(options).map(|table| table.to_string())
}

/// Measures both stores, or only metastore if the options say so.
fn compare_stores(options: &Options) -> Result<Table> {
    let versions = Store::ALL.map(|store| version(options, store));
    let [metastore, etcd] = versions;
    let mut table = Table::new([metastore?, etcd?]);
    for round in 1..=options.rounds {
        compare(options, round, &mut table)?;
        if !options.sizes {
            continue;
        }
        for &store in options.stores() {
            eprintln!("round {round} of {}: sizes of {}", options.rounds, store.name());
            let (program, measured) =
                (options.program(store), Duration::from_secs(options.seconds));
            sizes::measure(store, program, measured, &options.only, &mut table)?;
        }
    }
    Ok(table)
}

/// Measures one round. Each load runs on one store right after the other, since the machine may be
/// slower a minute later. The other store's processes are paused meanwhile: they use no CPU time,
/// and their background work continues only in their own turn.
fn compare(options: &Options, round: u32, table: &mut Table) -> Result<()> {
    let mut clusters = Vec::new();
    for &store in options.stores() {
        let cluster = Cluster::start(store, options.program(store), MEMBERS)?;
        rows::fill(&cluster, rows::KEY_SPACE)?;
        cluster.suspend()?;
        clusters.push((store, cluster));
    }
    for (load, turn) in rows::loads_of(round).zip(round..) {
        let wanted = clusters.iter_mut().filter(|(store, _)| load.is_wanted(*store, &options.only));
        let mut wanted: Vec<_> = wanted.collect();
        if !wanted.is_empty() {
            eprintln!("round {round} of {}: {}", options.rounds, load.name);
        }
        // Alternate which store is measured first.
        if turn % 2 == 0 {
            wanted.reverse();
        }
        for (store, cluster) in wanted {
            cluster.resume()?;
            // Eight connections are not spread evenly over three members, and a write costs more
            // when it has to be forwarded to the leader. So every round has another leader, the
            // same for both stores.
            cluster.have_lead((round - 1) as usize % MEMBERS)?;
            let measured = load.run(cluster, Duration::from_secs(options.seconds))?;
            cluster.suspend()?;
            eprintln!("  {}: {measured}", store.name());
            table.add(*store, &measured);
        }
    }
    for (store, mut cluster) in clusters {
        cluster.resume()?;
        table.add_memory(store, cluster.peak_memory()?);
        cluster.stop_all()?;
    }
    Ok(())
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
