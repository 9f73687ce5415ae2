//! Kills, pauses, wipes, damages and partitions the members of a cluster under load.
//!
//! Each round injects a network fault, then a process fault, then ends both, starts all members,
//! and waits until each of them votes and acknowledges writes again. A member that has lost its data
//! gets no help: all run with `--auto-replace`. No kind of fault repeats before every
//! other kind has occurred. While a fault lasts, the members that it has spared must go on, if they
//! are a quorum.

mod round;
mod survivors;

use std::{
    net::SocketAddr,
    path::Path,
    sync::Arc,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use tokio::time::sleep;

use crate::{
    Figures, Result,
    drive::drive_in,
    faults::network::{Broken, CLIENT_PORT, Network, address},
    finish::Finish,
    load::{self, Dice, Load, Target},
    process::{Group, Usage, UsageLog},
};

/// Minimum number of answered requests per minute of the run.
const ANSWERS_PER_MINUTE: u64 = 2_000;

/// Names of the counters of members that have healed themselves.
const WIPES: &str = "wiped members healed";
const DAMAGES: &str = "damaged members healed";

/// Counters in the order in which they are shown, and their targets per minute.
const PER_MINUTE: &[(&str, u64)] = &[
    ("rounds", 4),
    ("pauses", 1),
    ("stops", 0),
    ("partitions", 1),
    ("lossy networks", 0),
    ("slow networks", 0),
    (survivors::CHECKED, 2),
    ("snapshots installed", 0),
    (load::ANSWERED, ANSWERS_PER_MINUTE),
    ("surely not applied", 0),
    ("of unknown fate", 0),
    ("revisions", 500),
    ("acknowledged writes present", 500),
    ("answers in order", 500),
    ("gRPC answers replayed", 500),
    ("HTTP requests linearizable", 500),
    ("events watched", 1_000),
    ("watches resumed", 20),
    ("leases", 2),
    ("lease renewals", 2),
];

/// Target for kills in two minutes: 200 in 45 minutes.
const KILLS_IN_TWO_MINUTES: u64 = 9;

/// Options of the job.
#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Duration of the faults, in minutes.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    pub minutes: u64,
    /// Repeat the faults and requests of an earlier run, as far as timing allows.
    #[arg(long)]
    pub seed: Option<u64>,
    /// Number of members of the cluster.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(3..=9))]
    pub members: u64,
    /// Maximum number of requests per second.
    #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(u32).range(1..))]
    pub rate: u32,
    /// Number of HTTP clients, and of gRPC clients.
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u32).range(1..))]
    pub clients: u32,
    /// Keep data and logs.
    #[arg(long)]
    pub keep: bool,
    /// Print each round.
    #[arg(long)]
    pub verbose: bool,
}

/// Runs the job. Returns its figures, whether it passed or failed.
///
/// # Errors
/// When the job could not be completed.
pub fn run(binary: &Path, options: &Options) -> Result<Figures> {
    let network = Network::new(options.members)?;
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let seed = options.seed.unwrap_or(u64::from(now.subsec_nanos()) ^ now.as_secs());
    println!("chaos: {} minutes with SEED={seed}", options.minutes);
    let figures = Arc::new(Figures::new(format!("make chaos MINUTES={}", options.minutes)));
    figures.require("kills", (KILLS_IN_TWO_MINUTES * options.minutes).div_ceil(2));
    for (name, target) in PER_MINUTE {
        figures.require(name, target * options.minutes);
    }
    for name in [WIPES, DAMAGES] {
        figures.require(name, options.minutes.div_ceil(3));
    }
    // Each member is compared at two revisions.
    figures.require("equal hashes", 2 * options.members);
    let places = (1..=options.members).map(|id| network.place(id)).collect::<Result<_>>()?;
    let mut group = Group::new(binary, places)?;
    // Makes lagging followers receive snapshots.
    group.set("--snapshot-count", "100");
    // Long enough for a wait for a silent leader to outlast the election by far.
    group.set("--request-timeout", "3s");
    group.set("--auto-replace", "true");
    group.set("--auto-replace-limit", "1000");
    let target = |id| Target { id, address: SocketAddr::new(address(id).into(), CLIENT_PORT) };
    let run = Run {
        options,
        dice: Dice::new(seed, u64::MAX),
        targets: (1..=options.members).map(target).collect(),
        figures: &figures,
        network: &network,
        group: &mut group,
        usage: UsageLog::default(),
        recoveries: Vec::new(),
        seed,
    };
    let done = drive_in(network.clients(), || run.all());
    if options.keep {
        println!("chaos: data and logs are kept in {}", group.keep_dir().display());
    }
    done?;
    drop(group);
    Ok(Arc::into_inner(figures).unwrap_or_else(|| Figures::new("chaos")))
}

/// State of a run.
struct Run<'a> {
    options: &'a Options,
    seed: u64,
    dice: Dice,
    targets: Vec<Target>,
    figures: &'a Arc<Figures>,
    network: &'a Network,
    group: &'a mut Group,
    usage: UsageLog,
    /// Time after each round until all members acknowledged writes.
    recoveries: Vec<Duration>,
}

impl Run<'_> {
    async fn all(mut self) -> Result<()> {
        self.group.start_all().await?;
        let options = load::Options {
            requests_per_second: self.options.rate,
            clients: self.options.clients,
            seed: self.seed,
        };
        survivors::grant_lease(&self.targets[0]).await?;
        let load = Load::start(&self.targets, options, self.figures)?;
        // A follower forwards in batches only after its first write. Every round ends likewise.
        for target in &self.targets {
            survivors::serves_within(load.prober(), target, round::RECOVERY_LIMIT).await?;
        }
        let lasts = Duration::from_secs(60 * self.options.minutes);
        self.rounds(&load, lasts).await?;
        self.finish(load).await
    }

    async fn finish(self, load: Load) -> Result<()> {
        self.network.set(&Broken::default())?;
        self.group.start_all().await?;
        load.until_answered(ANSWERS_PER_MINUTE * self.options.minutes).await?;
        let figures = self.figures;
        Finish { group: &mut *self.group, targets: &self.targets, figures }.run(load).await?;
        // Counts how often a lagging member received a snapshot.
        for member in self.group.members() {
            let log = std::fs::read_to_string(member.log_path()).unwrap_or_default();
            let installed = log.lines().filter(|line| line.contains("installed the snapshot of"));
            figures.count("snapshots installed", installed.count() as u64);
        }
        let longest = self.recoveries.iter().max().copied().unwrap_or_default();
        figures.count("ms until the slowest recovery", longest.as_millis() as u64);
        Ok(())
    }

    async fn rounds(&mut self, load: &Load, lasts: Duration) -> Result<()> {
        let start = Instant::now();
        let mut decks = round::Decks::default();
        // On a busy machine the rounds may take longer, up to twice the time.
        let figures = Arc::clone(self.figures);
        let enough =
            || ["kills", "pauses", "partitions"].iter().all(|name| figures.is_reached(name));
        let mut first = round::Round::FIRST.into_iter();
        while start.elapsed() < lasts || (!enough() && start.elapsed() < 2 * lasts) {
            let round = first.next().unwrap_or_else(|| decks.draw(&mut self.dice));
            if self.options.verbose {
                println!("chaos: after {:.1} s: {round:?}", start.elapsed().as_secs_f64());
            }
            self.round(round, load).await?;
            self.figures.count("rounds", 1);
            for pid in self.group.members().iter().filter_map(|member| member.pid()) {
                if let Some(usage) = Usage::of(pid) {
                    self.usage.note(start.elapsed(), usage);
                }
            }
            sleep(Duration::from_millis(self.dice.between(200, 1_000))).await;
        }
        self.usage.check(start.elapsed(), self.figures);
        Ok(())
    }
}
