//! Overloads a cluster with abusive clients, beside one that behaves well.
//!
//! Each kind of abuse is compared with a measurement of the well-behaved client alone just before.
//! The job checks the client's success rate and latency, the members' memory and open files during
//! the abuse and afterwards, and that no member restarts or loses its leadership.

mod bodies;
mod bystander;
mod drops;
mod flood;
mod scene;
mod slow;
mod strangers;
mod unread;
mod usage;
mod watchers;
mod wire;

use std::{
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use reqwest::Method;
use tokio::{
    sync::oneshot,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use crate::{
    Failure, Figures, Result,
    drive::drive,
    ledger::Ledger,
    load::Target,
    process::{Group, eventually},
    report::During,
};
use bystander::{Bystander, Fared};
use scene::{Abusers, BIG, Ready, Scene, Site, Size};
use usage::Watch;

/// Options of the job.
#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Measured time in minutes; pauses between measurements come on top.
    #[arg(long, default_value_t = 1.0)]
    pub minutes: f64,
    /// Also check latency: during each abuse, the p99 of the well-behaved client must stay below
    /// twice its p99 without abuse.
    #[arg(long)]
    pub timing: bool,
    /// Number of idle watchers.
    #[arg(long, default_value_t = 10_000)]
    pub watchers: u64,
    /// Number of connections that send byte by byte.
    #[arg(long, default_value_t = 1_000)]
    pub slow: u64,
    /// Number of connections that are opened and dropped.
    #[arg(long, default_value_t = 10_000)]
    pub drops: u64,
    /// Number of concurrent proposals.
    #[arg(long, default_value_t = 6_000)]
    pub proposals: u64,
    /// Number of clients that never read, of each kind.
    #[arg(long, default_value_t = 30)]
    pub unread: u64,
    /// Megabytes that these clients request.
    #[arg(long, default_value_t = 100)]
    pub big_mib: u64,
    /// Memory budget of each member in MiB, which its resident memory must not exceed.
    #[arg(long, default_value_t = 2_048)]
    pub memory_mib: u64,
    /// Run only this kind of abuse, by its name in the output.
    #[arg(long)]
    pub only: Option<String>,
    /// Run slow connections only together with the other kinds, to save time.
    #[arg(long)]
    pub brief: bool,
    /// Keep data and logs.
    #[arg(long)]
    pub keep: bool,
}

/// Kind of abuse.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Watchers,
    Slow,
    Bodies,
    Unread,
    Drops,
    Flood,
    /// All kinds at once.
    Together,
    /// Clients without a user, while users are on.
    Strangers,
}

const SINGLE: [Kind; 6] =
    [Kind::Watchers, Kind::Slow, Kind::Bodies, Kind::Unread, Kind::Drops, Kind::Flood];

impl Kind {
    fn name(self) -> &'static str {
        match self {
            Self::Watchers => "idle watchers",
            Self::Slow => "byte by byte",
            Self::Bodies => "huge bodies",
            Self::Unread => "never read",
            Self::Drops => "open and drop",
            Self::Flood => "too many proposals",
            Self::Together => "all together",
            Self::Strangers => "strangers",
        }
    }

    /// Returns the minimum percentage of the well-behaved client's requests that must succeed. When
    /// there are more writes than the cluster can commit, it has to reject some.
    fn least_answered(self) -> u64 {
        match self {
            Self::Flood | Self::Together => 75,
            _ => 99,
        }
    }
}

/// Number of measurement windows in a round: one before and one during each abuse.
const WINDOWS: u32 = 2 * (SINGLE.len() as u32 + 2);

/// Maximum length of a window. A longer measurement is split into several rounds.
const LONGEST_WINDOW: Duration = Duration::from_secs(45);

/// Latency below which percentiles are not compared: on a busy machine they say more about its
/// scheduler than about the members.
const NOISE: Duration = Duration::from_millis(20);

/// Maximum time for an abuse to reach full load, and to end.
const SWING: Duration = Duration::from_secs(120);

/// Interval at which the abusers' threads are checked for stalls.
const LOOK: Duration = Duration::from_millis(250);

/// Half of the members' timeout for silent clients. When the abusers' threads, which have the
/// lowest priority, stall for longer than this, they may report the consequences as faults of the
/// members.
const STANDSTILL: Duration = Duration::from_secs(15);

/// Number of open files that this process needs besides one connection per abuser.
const OTHER_FILES: u64 = 1_000;

/// Size of each value below [`BIG`], in bytes.
const BIG_VALUE_BYTES: usize = 1 << 20;

/// Size of the values that the well-behaved client writes, in bytes.
const VALUE_BYTES: usize = 128;

impl Options {
    /// Returns the amounts for one kind of abuse.
    ///
    /// The members together admit nine connections for each MiB of the budget, and beyond that close
    /// idle ones, also those whose answers are to be judged. Half of the watchers and half of the
    /// proposals have a connection each. So the watchers alone, which must all be told of a write,
    /// take two thirds of the connections at most. Together with the slow connections and the
    /// proposals they take half, which leaves room for the other kinds.
    fn size(&self, kind: Kind) -> Size {
        let full = Size {
            watchers: self.watchers.min(12 * self.memory_mib),
            slow: self.slow,
            drops: self.drops,
            proposals: self.proposals,
            unread: self.unread,
            big_bytes: self.big_mib << 20,
        };
        if kind != Kind::Together {
            return full;
        }
        Size {
            watchers: full.watchers.min(5 * self.memory_mib),
            slow: full.slow.min(self.memory_mib / 2),
            proposals: full.proposals.min(3 * self.memory_mib),
            ..full
        }
    }

    /// Returns the number of rounds, and the length of a window.
    fn plan(&self) -> (u64, Duration) {
        let all = Duration::from_secs_f64((self.minutes * 60.0).clamp(1.0, 1e6));
        let rounds = (all / WINDOWS).as_secs_f64() / LONGEST_WINDOW.as_secs_f64();
        let rounds = (rounds.ceil() as u64).max(1);
        (rounds, all / WINDOWS / rounds as u32)
    }

    fn kinds(&self) -> Vec<Kind> {
        let all = SINGLE.into_iter().chain([Kind::Together, Kind::Strangers]);
        let is_due = |kind: &Kind| match &self.only {
            Some(only) => only == kind.name(),
            None => *kind != Kind::Slow || !self.brief,
        };
        all.filter(is_due).collect()
    }

    /// Sets the targets. Every abuse must reach them once by itself, and once together with the
    /// others.
    fn require(&self, figures: &Figures, rounds: u64) {
        figures.require("abuses", rounds * self.kinds().len() as u64);
        let [alone, together] = [Kind::Watchers, Kind::Together].map(|kind| self.size(kind));
        for ((name, alone), (_, together)) in alone.targets().into_iter().zip(together.targets()) {
            let once = self.brief && name.starts_with("slow connections");
            figures.require(name, rounds * if once { together } else { alone + together });
        }
        figures.require("requests of strangers", rounds * strangers::CALLS);
        figures.require("well-behaved questions answered", 100);
        figures.require("acknowledged writes checked", 100);
    }
}

/// Runs the job. Returns its figures, whether it passed or failed.
///
/// # Errors
/// When the job could not be completed.
pub fn run(binary: &Path, options: &Options) -> Result<Figures> {
    enough_files(options)?;
    let (rounds, window) = options.plan();
    let figures = Arc::new(Figures::new(format!("make abuse MINUTES={}", options.minutes)));
    if options.only.is_none() {
        options.require(&figures, rounds);
    }
    let mut group = Group::on_loopback(binary, 3)?;
    group.set("--election-timeout", "1000ms");
    group.set("--heartbeat-interval", "100ms");
    group.set("--memory", &format!("{}MiB", options.memory_mib));
    let abusers = Abusers::new()?;
    let done = drive(async {
        let mut run = Run::begin(&mut group, &abusers, &figures, options, window).await?;
        for round in 1..=rounds {
            for kind in options.kinds() {
                let what = format!("{} ({round} of {rounds})", kind.name());
                let done = match kind {
                    Kind::Strangers => run.abuse_with_users(kind, &what).await,
                    _ => run.abuse(kind, &what).await,
                };
                done.during(&what)?;
            }
        }
        run.finish().await
    });
    drop(abusers);
    if options.keep {
        println!("abuse: data and logs are kept in {}", group.keep_dir().display());
    }
    done?;
    drop(group);
    Ok(Arc::into_inner(figures).unwrap_or_else(|| Figures::new("abuse")))
}

/// Raises this process's limit on open files to the maximum.
fn enough_files(options: &Options) -> Result<()> {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).during("ask for the limit on open files")?;
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard).during("raise the limit on open files")?;
    let needed = options.watchers / 2 + options.slow + options.proposals + OTHER_FILES;
    if hard < needed {
        return Err(Failure::not_run(format!(
            "{needed} open files are needed and the limit is {hard}; raise it, or ask for less"
        )));
    }
    Ok(())
}

/// State of a run.
struct Run<'a> {
    group: &'a mut Group,
    abusers: &'a Abusers,
    figures: &'a Arc<Figures>,
    options: &'a Options,
    window: Duration,
    scene: Scene,
    watch: Watch,
    ledger: Arc<Ledger>,
    bystander: Bystander,
    /// Result of the well-behaved client's last measurement without abuse.
    alone: Fared,
    /// The leader's ID and its term.
    lead: (u64, u64),
}

impl<'a> Run<'a> {
    async fn begin(
        group: &'a mut Group,
        abusers: &'a Abusers,
        figures: &'a Arc<Figures>,
        options: &'a Options,
        window: Duration,
    ) -> Result<Self> {
        group.start_all().await?;
        let leader = group.leader().await?;
        let sites = group.members().iter().map(|member| {
            let place = member.place();
            Site {
                client: (place.host, place.client_port).into(),
                peer: (place.host, place.peer_port).into(),
                endpoint: member.endpoint().clone(),
            }
        });
        let scene = Scene {
            sites: Arc::new(sites.collect()),
            figures: Arc::clone(figures),
            size: options.size(Kind::Together),
            stop: CancellationToken::new(),
        };
        fill(&scene).await?;
        strangers::add_administrator(&scene.site(0).endpoint).await?;
        for site in scene.sites.iter() {
            let endpoint = site.endpoint.clone().with_login(strangers::LOGIN);
            group.member_mut(endpoint.id)?.set_endpoint(endpoint);
        }
        let targets: Vec<_> = group
            .members()
            .iter()
            .map(|member| Target { id: member.id, address: member.endpoint().address() })
            .collect();
        let ledger = Ledger::new(VALUE_BYTES);
        let bystander = Bystander::start(&targets, &ledger)?;
        // Warm-up: opens connections and fills caches.
        bystander.measure(window).await?;
        let watch = Watch::start(group, options.memory_mib);
        let lead = (leader, term(group, leader).await?);
        let alone = Fared::default();
        Ok(Self {
            group,
            abusers,
            figures,
            options,
            window,
            scene,
            watch,
            ledger,
            bystander,
            alone,
            lead,
        })
    }

    /// Runs one abuse while users are on. Only the well-behaved client has one.
    async fn abuse_with_users(&mut self, kind: Kind, what: &str) -> Result<()> {
        let endpoint = self.scene.site(0).endpoint.clone();
        let token = strangers::turn_users_on(&endpoint).await?;
        self.bystander.set_token(Some(token.parse().during("use a token")?));
        self.abuse(kind, what).await?;
        strangers::turn_users_off(&endpoint, &token).await?;
        self.bystander.set_token(None);
        Ok(())
    }

    /// Runs one abuse: measures the client alone, then during the abuse, then checks that the
    /// members recover.
    async fn abuse(&mut self, kind: Kind, what: &str) -> Result<()> {
        self.alone = self.bystander.measure(self.window).await?;
        self.judge(Kind::Watchers, "alone", self.alone);
        let (before, _) = (self.watch.now(), self.watch.peak("alone", self.figures));
        let kinds = if kind == Kind::Together { SINGLE.to_vec() } else { vec![kind] };
        let scene = self.scene.again(self.options.size(kind));
        let handle = self.abusers.handle();
        let handle = handle.ok_or_else(|| Failure::failed("there are no abusers"))?;
        let (mut tasks, mut begun) = (Vec::new(), Vec::new());
        for kind in kinds {
            let (ready, is_ready) = oneshot::channel();
            tasks.push((kind, handle.spawn(act(kind, scene.clone(), ready))));
            begun.push(is_ready);
        }
        let standstill = handle.spawn(standstill(scene.stop.clone()));
        let start = Instant::now();
        for is_ready in begun {
            // If the abuse failed, its error is returned below.
            let _ = timeout(SWING, is_ready).await;
        }
        let ramp = start.elapsed();
        let beside = self.bystander.measure(self.window).await?;
        scene.stop.cancel();
        for (kind, task) in tasks {
            let ended = timeout(SWING, task).await;
            let ended = ended.map_err(|_| Failure::failed("does not end"));
            ended.and_then(|joined| joined?).during(kind.name())?;
        }
        let standstill = standstill.await?;
        if standstill > STANDSTILL {
            eprintln!(
                "abuse: {what}: the abusers stood still for up to {standstill:.0?}, as others \
                 took the processors; they may blame the members for that"
            );
        }
        let peak = self.watch.peak(what, self.figures);
        eprintln!(
            "abuse: {what}: after {:.1} s, {} of {} answered, {} refused; p99 of reads {} ms \
             (alone {}), of writes {} ms (alone {}); at most {} MiB and {} files a member",
            ramp.as_secs_f64(),
            beside.answered,
            beside.asked,
            beside.refused,
            beside.reads.as_millis(),
            self.alone.reads.as_millis(),
            beside.writes.as_millis(),
            self.alone.writes.as_millis(),
            peak.memory_mib,
            peak.files
        );
        self.judge(kind, what, beside);
        self.group.check_running()?;
        self.same_lead(what).await?;
        self.watch.recovered(what, &before, self.figures).await?;
        self.figures.count("abuses", 1);
        Ok(())
    }

    fn judge(&self, kind: Kind, what: &str, fared: Fared) {
        self.figures.count("well-behaved questions answered", fared.answered);
        self.figures.count("refused", fared.refused);
        self.figures.count("of unknown fate", fared.asked - fared.answered - fared.refused);
        if fared.answered * 100 < fared.asked * kind.least_answered() {
            self.figures.violation(format!("{what}: the well-behaved client fared ill: {fared:?}"));
        }
        if !self.options.timing || matches!(kind, Kind::Flood | Kind::Together) {
            return;
        }
        for (name, beside, alone) in
            [("reads", fared.reads, self.alone.reads), ("writes", fared.writes, self.alone.writes)]
        {
            if beside > 2 * alone.max(NOISE) {
                self.figures
                    .violation(format!("{what}: p99 of {name} {beside:?}, alone {alone:?}"));
            }
            self.figures.count("percentiles judged", 1);
        }
    }

    async fn same_lead(&mut self, what: &str) -> Result<()> {
        let leader = self.group.leader().await?;
        let lead = (leader, term(self.group, leader).await?);
        if lead != self.lead {
            let before = std::mem::replace(&mut self.lead, lead);
            self.figures.violation(format!("{what}: the lead went from {before:?} to {lead:?}"));
        }
        Ok(())
    }

    /// Checks that every acknowledged write is on every member.
    async fn finish(self) -> Result<()> {
        drop(self.bystander);
        for endpoint in self.group.endpoints() {
            self.ledger.check(&endpoint, 0, self.figures).await?;
        }
        self.group.check_same_state().await?;
        self.group.check_running()
    }
}

/// Returns the longest time for which the threads of this runtime stalled, until `stop`.
async fn standstill(stop: CancellationToken) -> Duration {
    let mut longest = Duration::ZERO;
    while !stop.is_cancelled() {
        let due = Instant::now() + LOOK;
        sleep(LOOK).await;
        longest = longest.max(due.elapsed());
    }
    longest
}

async fn act(kind: Kind, scene: Scene, ready: Ready) -> Result<()> {
    match kind {
        Kind::Watchers => watchers::run(scene, ready).await,
        Kind::Slow => slow::run(scene, ready).await,
        Kind::Bodies => bodies::run(scene, ready).await,
        Kind::Unread => unread::run(scene, ready).await,
        Kind::Drops => drops::run(scene, ready).await,
        Kind::Flood => flood::run(scene, ready).await,
        Kind::Strangers => strangers::run(scene, ready).await,
        // This kind is started as all of the others.
        Kind::Together => Ok(()),
    }
}

/// Writes the large values that clients request and never read.
async fn fill(scene: &Scene) -> Result<()> {
    let value = "x".repeat(BIG_VALUE_BYTES);
    for number in 0..scene.size.big_bytes / BIG_VALUE_BYTES as u64 {
        let path = format!("/{BIG}{number}");
        let written = eventually("a large value is written", async || {
            let reply = scene.site(0).endpoint.request(Method::PUT, &path, value.clone()).await;
            reply.is_ok_and(|reply| reply.status == 204).then_some(())
        });
        written.await?;
        // Lets the followers keep up.
        sleep(Duration::from_millis(5)).await;
    }
    Ok(())
}

async fn term(group: &Group, leader: u64) -> Result<u64> {
    let status = group.member(leader)?.endpoint().status().await;
    let term = status.and_then(|status| status["term"].as_u64());
    term.ok_or_else(|| Failure::failed(format!("member {leader} does not say its term")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(minutes: f64) -> Options {
        Options {
            minutes,
            timing: false,
            watchers: 1,
            slow: 1,
            drops: 1,
            proposals: 1,
            unread: 1,
            big_mib: 1,
            memory_mib: 256,
            only: None,
            brief: false,
            keep: false,
        }
    }

    #[test]
    fn long_runs_are_split_into_rounds() {
        let plan = |minutes| options(minutes).plan();
        assert_eq!(plan(0.8), (1, Duration::from_secs(3)));
        assert_eq!(plan(10.0).0, 1);
        let (rounds, window) = plan(20.0);
        assert_eq!(rounds, 2);
        assert!(window <= LONGEST_WINDOW && window >= LONGEST_WINDOW / 2);
    }

    #[test]
    fn only_a_small_budget_reduces_the_abuse() {
        let sizes = |memory_mib, kind| {
            let full = Options { watchers: 10_000, slow: 1_000, proposals: 6_000, ..options(1.0) };
            let size = Options { memory_mib, ..full }.size(kind);
            [size.watchers, size.slow, size.proposals]
        };
        assert_eq!(sizes(2_048, Kind::Together), [10_000, 1_000, 6_000]);
        assert_eq!(sizes(256, Kind::Flood), [3_072, 1_000, 6_000]);
        assert_eq!(sizes(256, Kind::Together), [1_280, 128, 768]);
    }

    #[test]
    fn each_abuse_runs_alone_before_all_run_together() {
        assert_eq!(options(1.0).kinds()[SINGLE.len()], Kind::Together);
        let only = Options { only: Some("never read".to_owned()), ..options(1.0) };
        assert_eq!(only.kinds(), [Kind::Unread]);
        let brief = Options { brief: true, ..options(1.0) };
        assert_eq!(brief.kinds().len(), SINGLE.len() + 1);
    }
}
