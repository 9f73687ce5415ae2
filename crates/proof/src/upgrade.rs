//! Upgrades a cluster under load, member by member, including a downgrade of one member.
//!
//! Each round starts a cluster of the previous version with each command line that it has, and
//! replaces one member after another.
//! While the cluster is mixed, a member of each version leads the cluster and sends a snapshot to a
//! member of the other version, and one member is downgraded and upgraded again. Clients must not
//! notice any of this. If the upgrade has moved the member's files, the previous version must refuse
//! to start on them.

use std::{
    path::{Path, PathBuf},
    process::Stdio,
    sync::Arc,
    time::Duration,
};

use metastore_harness::clean_command;
use rand::RngExt;

use crate::{
    Failure, Figures, Result,
    drive::drive,
    finish::Finish,
    load::{self, Dice, Load, Target},
    process::{Group, eventually, find_binary},
    report::During,
};

/// Number of members of the cluster.
const MEMBERS: u64 = 3;

/// Maximum time for a member to stop, which is documented.
const STOP_LIMIT: Duration = Duration::from_secs(5);

/// Minimum number of responses that the clients of a cluster wait for. The targets below depend only
/// on this number, and are a third lower than what these responses normally yield.
const ANSWERS_PER_CLUSTER: u64 = 1_000;

/// Counters in the order in which they are shown, and their targets per cluster.
const PER_CLUSTER: &[(&str, u64)] = &[
    ("clusters", 1),
    ("upgrades", MEMBERS + 1),
    ("steps back", 1),
    ("steps back refused because files had moved", 0),
    ("writes acknowledged by a member of a mixed cluster", 4 * MEMBERS),
    ("mixed clusters led by the new version", 1),
    ("mixed clusters led by the previous version", 1),
    ("snapshots to the new version", 1),
    ("snapshots to the previous version", 1),
    (load::ANSWERED, ANSWERS_PER_CLUSTER),
    ("surely not applied", 0),
    ("of unknown fate", 0),
    ("revisions", 300),
    ("acknowledged writes present", 300),
    ("answers in order", 300),
    ("gRPC answers replayed", 300),
    ("HTTP requests linearizable", 300),
    ("events watched", 500),
    ("equal hashes", 2 * MEMBERS),
];

/// The command lines, which differ in the layout of the data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CommandLine {
    Metastore,
    Etcd,
}

impl CommandLine {
    /// Returns the command lines that a program has.
    fn all_of(program: &Path) -> Result<&'static [Self]> {
        let mut version = clean_command(program);
        version.args(["etcd", "--version"]).stdin(Stdio::null());
        let version = version.output().during("run the previous version")?;
        if version.stdout.starts_with(b"etcd Version") {
            return Ok(&[Self::Metastore, Self::Etcd]);
        }
        println!("upgrade: the previous version lacks etcd's command line");
        Ok(&[Self::Metastore])
    }
}

/// Options of the job.
#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Path of the program to upgrade from.
    #[arg(long, value_name = "PATH")]
    pub previous: PathBuf,
    /// Number of clusters that are upgraded with each command line, one after another.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    pub rounds: u64,
    /// Repeat the requests and the order of an earlier run, as far as timing allows.
    #[arg(long)]
    pub seed: Option<u64>,
    /// Maximum number of requests per second.
    #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(u32).range(1..))]
    pub rate: u32,
    /// Number of HTTP clients, and of gRPC clients.
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u32).range(1..))]
    pub clients: u32,
    /// Keep data and logs.
    #[arg(long)]
    pub keep: bool,
}

impl Options {
    /// Returns the options for one round, with this previous program.
    pub fn from(previous: PathBuf) -> Self {
        Self { previous, rounds: 1, seed: None, rate: 300, clients: 6, keep: false }
    }
}

/// Runs the job. Returns its figures, whether it passed or failed.
///
/// # Errors
/// When the job could not be completed.
pub fn run(binary: &Path, options: &Options) -> Result<Figures> {
    let given = options.previous.display();
    let missing =
        |_| Failure::not_run(format!("there is no program of a previous version: {given}"));
    let previous = find_binary(Some(&options.previous)).map_err(missing)?;
    let options = &Options { previous, ..options.clone() };
    let seed = options.seed.unwrap_or_else(|| rand::rng().random());
    println!("upgrade: from {} with SEED={seed}", options.previous.display());
    let figures = Arc::new(Figures::new(format!("make upgrade UPGRADES={}", options.rounds)));
    let command_lines = CommandLine::all_of(&options.previous)?;
    let clusters = options.rounds * command_lines.len() as u64;
    for (name, target) in PER_CLUSTER {
        figures.require(name, target * clusters);
    }
    drive(async {
        for (number, &command_line) in (1..=clusters).zip(command_lines.iter().cycle()) {
            let seed = seed.wrapping_add(number - 1);
            let what = format!("cluster {number} of {clusters} ({command_line:?}), seed {seed}");
            eprintln!("upgrade: {what}");
            let mut round = Round::new(binary, options, command_line, (number, seed), &figures)?;
            let done = round.all().await;
            if options.keep {
                println!("upgrade: data and logs are in {}", round.group.keep_dir().display());
            }
            done.during(&what)?;
            figures.count("clusters", 1);
        }
        Ok(())
    })?;
    Ok(Arc::into_inner(figures).unwrap_or_else(|| Figures::new("upgrade")))
}

/// Upgrade of one cluster.
struct Round<'a> {
    /// Programs of the new and the previous version.
    new: &'a Path,
    previous: &'a Path,
    options: &'a Options,
    /// Number of the cluster, from 1.
    number: u64,
    seed: u64,
    group: Group,
    targets: Vec<Target>,
    figures: &'a Arc<Figures>,
}

impl<'a> Round<'a> {
    fn new(
        new: &'a Path,
        options: &'a Options,
        command_line: CommandLine,
        (number, seed): (u64, u64),
        figures: &'a Arc<Figures>,
    ) -> Result<Self> {
        let previous = &options.previous;
        let mut group = Group::on_loopback(previous, MEMBERS)?;
        match command_line {
            CommandLine::Metastore => group.set("--request-timeout", "2s"),
            CommandLine::Etcd => group.use_etcd_flags(),
        }
        // Truncates the log early, so that joining members need a snapshot.
        group.set("--snapshot-count", "100");
        Ok(Self { new, previous, options, number, seed, group, targets: Vec::new(), figures })
    }

    async fn all(&mut self) -> Result<()> {
        self.group.start_all().await.during("the previous version")?;
        self.group.learn_ids().await?;
        let endpoints = self.group.endpoints().into_iter();
        self.targets = endpoints.map(|it| Target { id: it.id, address: it.address() }).collect();
        let options = load::Options {
            requests_per_second: self.options.rate,
            clients: self.options.clients,
            seed: self.seed,
        };
        let load = Load::start(&self.targets, options, self.figures)?;
        let mut order = self.group.ids();
        Dice::new(self.seed, u64::MAX).shuffle(&mut order);
        let [first, second, third] = order[..] else {
            return Err(Failure::failed("a round takes three members"));
        };

        // One new member among old ones: first it follows, then it leads.
        let raft_dir = self.group.member(first)?.data().join("raft");
        let was_there = raft_dir.exists();
        self.upgrade(first).await?;
        let has_moved = was_there && !raft_dir.exists();
        self.lead(third, "mixed clusters led by the previous version").await?;
        self.write_by_all(&load).await?;
        self.join(MEMBERS + 1, self.new, "snapshots to the new version").await?;
        self.lead(first, "mixed clusters led by the new version").await?;
        self.write_by_all(&load).await?;

        // A majority of new members, and a downgrade.
        self.upgrade(second).await?;
        self.write_by_all(&load).await?;
        self.join(MEMBERS + 2, self.previous, "snapshots to the previous version").await?;
        self.step_back(first, has_moved).await?;
        self.write_by_all(&load).await?;
        load.until_answered(ANSWERS_PER_CLUSTER * self.number).await?;

        self.upgrade(first).await?;
        self.upgrade(third).await?;
        self.group.check_running()?;
        for member in self.group.members() {
            let log = member.log();
            if let Some(line) = log.lines().find(|line| line.contains("speaks protocol")) {
                self.figures.violation(format!("member {}: {line}", member.id));
            }
        }
        let figures = self.figures;
        Finish { group: &mut self.group, targets: &self.targets, figures }.run(load).await
    }

    async fn upgrade(&mut self, id: u64) -> Result<()> {
        self.exchange(id, self.new).await?;
        self.figures.count("upgrades", 1);
        Ok(())
    }

    /// Starts a member with the previous program. That cannot find files that have moved: it must
    /// then end with an error, and leave the data to the new program.
    async fn step_back(&mut self, id: u64, has_moved: bool) -> Result<()> {
        self.figures.count("steps back", 1);
        if !has_moved {
            return self.exchange(id, self.previous).await;
        }
        self.stop(id).await?;
        let member = self.group.member_mut(id)?;
        member.set_binary(self.previous);
        member.start()?;
        let code = member.wait_end(STOP_LIMIT * 4).await.during("a step back to moved files")?;
        if code != Some(1) {
            let log = member.log_tail();
            self.figures.violation(format!("member {id} stepped back with {code:?}:\n{log}"));
        }
        self.figures.count("steps back refused because files had moved", 1);
        self.start(id, self.new).await
    }

    /// Stops a member and starts it with another program.
    async fn exchange(&mut self, id: u64, program: &Path) -> Result<()> {
        self.stop(id).await?;
        self.start(id, program).await
    }

    async fn stop(&mut self, id: u64) -> Result<()> {
        let member = self.group.member_mut(id)?;
        let code = member.stop(STOP_LIMIT).await.during(format_args!("member {id} stops"))?;
        if code != Some(0) {
            let log = member.log_tail();
            self.figures.violation(format!("member {id} was told to stop: {code:?}:\n{log}"));
        }
        Ok(())
    }

    async fn start(&mut self, id: u64, program: &Path) -> Result<()> {
        let what = format!("member {id} becomes {}", program.display());
        let member = self.group.member_mut(id)?;
        member.set_binary(program);
        member.start()?;
        member.wait_ready().await.during(&what)
    }

    async fn lead(&self, id: u64, name: &str) -> Result<()> {
        self.group.lead(id).await.during(name)?;
        self.figures.count(name, 1);
        Ok(())
    }

    /// Writes through every member, which forwards the write or proposes it itself.
    async fn write_by_all(&self, load: &Load) -> Result<()> {
        for target in &self.targets {
            let mut failed = None;
            eventually("a write is acknowledged", async || {
                match load.prober().write(target).await {
                    Ok(acknowledged) => acknowledged.then_some(()),
                    Err(failure) => {
                        failed = Some(failure);
                        Some(())
                    }
                }
            })
            .await
            .during(format_args!("member {}", target.id))?;
            if let Some(failure) = failed {
                return Err(failure);
            }
            self.figures.count("writes acknowledged by a member of a mixed cluster", 1);
        }
        Ok(())
    }

    /// Adds a member with this program, which receives a snapshot, and removes it again.
    async fn join(&self, id: u64, program: &Path, name: &str) -> Result<()> {
        let mut member = self.group.add_member(program, id).await.during(name)?;
        member.start()?;
        member.wait_ready().await.during(name)?;
        let log = member.log();
        let installed = log.lines().filter(|line| line.contains("installed the snapshot of"));
        self.figures.count(name, installed.count() as u64);
        self.group.remove_member(id).await.during(name)?;
        if member.wait_end(STOP_LIMIT * 4).await.during(name)? != Some(0) {
            let log = member.log_tail();
            self.figures.violation(format!("member {id} was removed and did not leave:\n{log}"));
        }
        Ok(())
    }
}
