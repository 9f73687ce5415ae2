//! Starts the members of a store as processes on this machine, with their data in a temporary
//! directory.

use std::{
    fs::{self, File},
    io,
    net::{Ipv4Addr, SocketAddr, TcpListener},
    path::{Path, PathBuf},
    process::{self, Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicU8, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use metastore_bench::{Access, Login, Standing};
use rustix::process::Signal;
use tempfile::TempDir;

use super::{
    Result, Stop, certificates::Certificates, cgroup::Cgroup, janitor, process::Process,
    relay::Relay, slow_disk::SlowDisk, usage,
};

/// Maximum time until started members answer, until a member stops, and for a change of members.
const LIMIT: Duration = Duration::from_secs(120);

/// User of the clients of a cluster with users, and the password of all its users.
const USER: &str = "bench";
const PASSWORD: &str = "only for a measurement";

/// Interval at which members are polled until they answer.
const LOOK: Duration = Duration::from_millis(5);

/// Quota of etcd, above all data of a measurement. metastore has none by default.
const ETCD_QUOTA_BYTES: u64 = 128 << 30;

/// Number of lines of a member's log in an error message.
const LOG_LINES: usize = 5;

/// Store to measure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Store {
    /// This store.
    Metastore,
    /// The store to compare with.
    Etcd,
}

impl Store {
    /// Both stores, in the order of the table's columns.
    pub const ALL: [Self; 2] = [Self::Metastore, Self::Etcd];

    /// Returns the store's name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Metastore => "metastore",
            Self::Etcd => "etcd",
        }
    }
}

/// Conditions under which members run.
#[derive(Debug, Clone, Default)]
pub struct Setup {
    /// Certificates for TLS on all ports.
    pub certificates: Option<Certificates>,
    /// Round trip between members. Clients have none.
    pub round_trip: Option<Duration>,
    /// Time by which each sync begins late.
    pub sync_delay: Option<Duration>,
    /// Memory of each member, in bytes.
    pub memory: Option<u64>,
    /// Election timeout, instead of the default.
    pub election_timeout: Option<Duration>,
    /// Client URL of a source, of which the members of metastore are a standby.
    pub follow: Option<String>,
    /// Directory in which the members' logs outlive the cluster.
    pub logs: Option<PathBuf>,
}

/// Member: its addresses, its process and what surrounds that.
#[derive(Debug)]
struct Member {
    /// Id of a member of metastore, and the name of a member of etcd.
    id: u64,
    client: SocketAddr,
    peer: SocketAddr,
    relay: Option<Relay>,
    /// Whether the member was added to the running cluster.
    has_joined: bool,
    // Dropped in this order: the process before its disk and its cgroup.
    process: Option<Process>,
    slow_disk: Option<SlowDisk>,
    cgroup: Option<Cgroup>,
}

/// Running cluster. Dropping it kills its processes and removes its data.
#[derive(Debug)]
pub struct Cluster {
    store: Store,
    program: PathBuf,
    setup: Setup,
    /// Settings of the clients that measure.
    clients: Access,
    /// Settings for requests that need the rights of an administrator.
    admin: Access,
    // Dropped in this order: processes first, then their directory.
    members: Vec<Member>,
    dir: TempDir,
}

impl Cluster {
    /// Starts `size` members of a store and waits until they answer linearizable reads.
    ///
    /// # Errors
    /// When the members cannot be started or do not answer.
    pub fn start(store: Store, program: &Path, size: usize) -> Result<Self> {
        Self::start_with(store, program, size, Setup::default())
    }

    /// Starts members like [`Self::start`], under other conditions.
    ///
    /// # Errors
    /// When the members cannot be started or do not answer.
    pub fn start_with(store: Store, program: &Path, size: usize, setup: Setup) -> Result<Self> {
        let members = members(size, &setup);
        let members = members.map_err(|cause| Stop::failed("find a free port", &cause))?;
        let access = setup.certificates.as_ref().map(Certificates::access).transpose()?;
        let access = access.unwrap_or_default();
        let memory = setup.memory;
        let mut cluster = Self {
            store,
            program: program.to_owned(),
            setup,
            clients: access.clone(),
            admin: access,
            members,
            dir: janitor::directory()?,
        };
        cluster.limit_memory(memory);
        cluster.start_all()?;
        Ok(cluster)
    }

    /// Sets the memory of each member for its next start. No member may be running.
    pub fn limit_memory(&mut self, bytes: Option<u64>) {
        self.setup.memory = bytes;
        for member in &mut self.members {
            member.cgroup = bytes.and_then(Cgroup::new);
        }
    }

    /// Returns the `--memory` of metastore. In a cgroup, a quarter is left for the page cache.
    fn budget(&self, member: &Member) -> Option<u64> {
        let bytes = self.setup.memory.filter(|_| self.store == Store::Metastore)?;
        Some(if member.cgroup.is_some() { bytes / 4 * 3 } else { bytes })
    }

    /// Returns a sentence that says what limits the memory of a member.
    pub fn describe_memory(&self) -> String {
        let member = &self.members[0];
        let cgroup = match self.setup.memory.filter(|_| member.cgroup.is_some()) {
            Some(bytes) => format!("a cgroup of {} MiB", bytes >> 20),
            None => "no cgroup, because none can be made here,".to_owned(),
        };
        let budget = match self.budget(member) {
            Some(bytes) => format!("`--memory {}MiB`", bytes >> 20),
            None => "no option for its memory".to_owned(),
        };
        format!("Each member of {} has {cgroup} and {budget}.", self.store.name())
    }

    /// Creates users and enables authentication. From now on the clients have a user that may read
    /// and write the keys of the loads.
    ///
    /// # Errors
    /// When the cluster refuses that.
    pub fn enable_users(&mut self) -> Result<()> {
        metastore_bench::enable_users(&self.endpoint(0), &self.admin, USER, PASSWORD)?;
        self.clients.login = Some(Arc::new(Login::new(USER, PASSWORD)));
        self.admin.login = Some(Arc::new(Login::new("root", PASSWORD)));
        Ok(())
    }

    /// Returns the settings of the clients that measure.
    pub fn clients(&self) -> &Access {
        &self.clients
    }

    /// Starts the members that are not running, and waits until all answer linearizable reads.
    /// Returns how long that took.
    ///
    /// # Errors
    /// When the members cannot be started or do not answer.
    pub fn start_all(&mut self) -> Result<Duration> {
        let start = Instant::now();
        for at in 0..self.members.len() {
            self.start_one(at)?;
        }
        self.wait_for_answers()?;
        Ok(start.elapsed())
    }

    /// Pauses all members' processes (SIGSTOP). Until [`Self::resume`] they use no CPU time.
    pub fn suspend(&self) {
        (0..self.members.len()).for_each(|at| self.signal(at, Signal::STOP));
    }

    /// Continues all members' processes (SIGCONT), and waits until they answer linearizable reads.
    ///
    /// # Errors
    /// When the members do not answer.
    pub fn resume(&self) -> Result<()> {
        (0..self.members.len()).for_each(|at| self.signal(at, Signal::CONT));
        self.wait_for_answers()
    }

    /// Sends a signal to a member, if it is running.
    pub fn signal(&self, at: usize, signal: Signal) {
        if let Some(process) = &self.members[at].process {
            process.signal(signal);
        }
    }

    fn wait_for_answers(&self) -> Result<()> {
        self.endpoints().iter().try_for_each(|endpoint| {
            let answers = || metastore_bench::answers(endpoint, &self.admin).then_some(());
            self.wait_for(&format!("an answer of {endpoint}"), answers)
        })
    }

    /// Polls until the probe returns a value.
    ///
    /// # Errors
    /// When a member dies meanwhile, or after [`LIMIT`].
    pub fn wait_for<T>(&self, what: &str, mut probe: impl FnMut() -> Option<T>) -> Result<T> {
        let limit = Instant::now() + LIMIT;
        while Instant::now() < limit {
            self.check()?;
            if let Some(found) = probe() {
                return Ok(found);
            }
            thread::sleep(LOOK);
        }
        let logs: Vec<_> = self.members.iter().map(|member| self.log_tail(member)).collect();
        Err(Stop::Failed(format!("waited {LIMIT:?} for {what}{}", logs.concat())))
    }

    /// Checks that no member has ended by itself, or has exceeded its memory budget.
    ///
    /// # Errors
    /// With the ending of such a member and the end of its log, or with its memory.
    pub fn check(&self) -> Result<()> {
        for member in &self.members {
            let Some(ending) = member.process.as_ref().and_then(Process::ending) else { continue };
            if janitor::has_saved_disk() {
                let why = "the members were killed, because the disk was about to be full";
                return Err(Stop::Failed(why.to_owned()));
            }
            let log = self.log_tail(member);
            return Err(Stop::Failed(format!("member {} ended with {ending}{log}", member.id)));
        }
        self.members.iter().try_for_each(|member| self.check_budget(member))
    }

    /// Checks that a member's resident memory has never been above its `--memory`.
    fn check_budget(&self, member: &Member) -> Result<()> {
        let Some((budget, process)) = self.budget(member).zip(member.process.as_ref()) else {
            return Ok(());
        };
        // A member that has just ended has no memory; the next check finds its end.
        let peak = usage::memory(process.id(), "VmHWM").unwrap_or(0);
        if peak > budget {
            let (id, peak, budget) = (member.id, peak >> 20, budget >> 20);
            let why = format!("member {id} took {peak} MiB of memory, of a budget of {budget}");
            return Err(Stop::Failed(why));
        }
        Ok(())
    }

    fn log_path(&self, member: &Member) -> PathBuf {
        let directory = self.setup.logs.as_deref().unwrap_or(self.dir.path());
        directory.join(format!("{}-{}.log", self.store.name(), member.id))
    }

    /// Returns the last lines of a member's log, each indented on a new line.
    fn log_tail(&self, member: &Member) -> String {
        let log = fs::read_to_string(self.log_path(member)).unwrap_or_default();
        let lines = log.lines().skip(log.lines().count().saturating_sub(LOG_LINES));
        lines.flat_map(|line| ["\n    ", line]).collect()
    }

    /// Starts a member, unless it is running, without waiting for it.
    ///
    /// # Errors
    /// When its program cannot be started.
    pub fn start_one(&mut self, at: usize) -> Result<()> {
        if self.members[at].process.is_some() {
            return Ok(());
        }
        let what = format!("start {}", self.program.display());
        let failed = |cause| Stop::failed(&what, &cause);
        let command = self.command(at).map_err(failed)?;
        let member = &mut self.members[at];
        if let Some(delay) = self.setup.sync_delay {
            let (process, disk) = SlowDisk::spawn(command, delay).map_err(failed)?;
            member.process = Some(process);
            member.slow_disk = Some(disk);
        } else {
            member.process = Some(Process::spawn(command).map_err(failed)?);
        }
        Ok(())
    }

    /// Stops all members gracefully (SIGTERM).
    ///
    /// # Errors
    /// When a member does not stop.
    pub fn stop_all(&mut self) -> Result<()> {
        // Followers stop first, so that nobody waits for a handover or an election.
        let leader = self.leader().ok();
        let followers = (0..self.members.len()).filter(|at| Some(*at) != leader);
        followers.chain(leader).try_for_each(|at| self.stop(at))
    }

    /// Stops a member gracefully (SIGTERM).
    ///
    /// # Errors
    /// When a member has ended before, or this one does not stop.
    pub fn stop(&mut self, at: usize) -> Result<()> {
        self.check()?;
        let Some(process) = self.members[at].process.take() else { return Ok(()) };
        process.signal(Signal::TERM);
        self.wait_for("a member to stop", || process.ending()).map(drop)
    }

    /// Kills a member (SIGKILL), and waits for its end.
    pub fn kill(&mut self, at: usize) {
        self.members[at].process = None;
    }

    /// Kills a member and deletes its data. Has the member at `through` put a new one in its place,
    /// with the same addresses, and starts that without waiting for it.
    ///
    /// # Errors
    /// When the cluster refuses the change.
    pub fn replace(&mut self, at: usize, through: usize) -> Result<()> {
        let old = self.standing(at)?.member;
        self.kill(at);
        let deleted = fs::remove_dir_all(self.data_dir(at));
        deleted.map_err(|cause| Stop::failed("delete a member's data", &cause))?;
        let peer_url = self.peer_url(&self.members[at]);
        let mut refusal = String::new();
        // etcd refuses changes until its members have been connected for some seconds.
        let new = self.wait_for("a change of members", || {
            metastore_bench::replace_member(&self.endpoint(through), &self.admin, old, &peer_url)
                .inspect_err(|error| refusal = error.to_string())
                .ok()
        });
        self.members[at].id = new.map_err(|stop| Stop::Failed(format!("{refusal}: {stop}")))?;
        self.members[at].has_joined = true;
        self.start_one(at)
    }

    /// Returns a member's status.
    ///
    /// # Errors
    /// When the member does not answer.
    pub fn standing(&self, at: usize) -> Result<Standing> {
        self.wait_for("a status", || metastore_bench::standing(&self.endpoint(at), &self.admin))
    }

    /// Returns the position of the leader.
    ///
    /// # Errors
    /// When no member reports itself as leader.
    pub fn leader(&self) -> Result<usize> {
        let leads = |at: &usize| {
            self.members[*at].process.is_some()
                && metastore_bench::standing(&self.endpoint(*at), &self.admin)
                    .is_some_and(|standing| standing.member == standing.leader)
        };
        self.wait_for("a leader", || (0..self.members.len()).find(leads))
    }

    /// Returns the position of the member after this one.
    pub fn after(&self, at: usize) -> usize {
        (at + 1) % self.members.len()
    }

    /// Transfers leadership to a member, unless it is already the leader.
    ///
    /// # Errors
    /// When the member does not become leader.
    pub fn have_lead(&self, at: usize) -> Result<()> {
        let next = self.standing(at)?.member;
        let leader = self.leader()?;
        if leader == at || metastore_bench::move_leader(&self.endpoint(leader), next, &self.admin) {
            return Ok(());
        }
        Err(Stop::Failed(format!("member {} does not take the lead", self.members[at].id)))
    }

    fn url(&self, address: SocketAddr) -> String {
        let scheme = if self.setup.certificates.is_some() { "https" } else { "http" };
        format!("{scheme}://{address}")
    }

    /// Returns the URL at which the others reach a member.
    fn peer_url(&self, member: &Member) -> String {
        self.url(member.relay.as_ref().map_or(member.peer, Relay::address))
    }

    fn command(&self, at: usize) -> io::Result<Command> {
        let member = &self.members[at];
        let mut command = Command::new(&self.program);
        for (name, _) in std::env::vars_os() {
            let name_text = name.to_string_lossy();
            if name_text.starts_with("METASTORE_") || name_text.starts_with("ETCD_") {
                command.env_remove(name);
            }
        }
        self.add_identity(&mut command, at);
        if let Some(certificates) = &self.setup.certificates {
            command.args(certificates.options());
        }
        if let Some(timeout) = self.setup.election_timeout {
            command.args(["--election-timeout", &timeout.as_millis().to_string()]);
        }
        command.args(self.setup.follow.iter().flat_map(|url| ["--follow", url]));
        // A variable, so that versions without the option can be measured too.
        command.envs(self.budget(member).map(|bytes| ("METASTORE_MEMORY", bytes.to_string())));
        if let Some(cgroup) = &member.cgroup {
            cgroup.admit(&mut command)?;
        }
        let log = File::options().create(true).append(true).open(self.log_path(member))?;
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        Ok(command)
    }

    /// Adds the options for a member's name, addresses, directory and peers.
    fn add_identity(&self, command: &mut Command, at: usize) {
        let member = &self.members[at];
        let peers = |prefix: &str| {
            let entry = |one: &Member| format!("{prefix}{}={}", one.id, self.peer_url(one));
            self.members.iter().map(entry).collect::<Vec<_>>().join(",")
        };
        match self.store {
            Store::Metastore => command
                .args(["--id", &member.id.to_string(), "--cluster", &peers("")])
                .args(["--host", &member.client.ip().to_string()])
                .args(["--port", &member.client.port().to_string()])
                .args(["--peer-host", &member.peer.to_string()])
                .args(member.has_joined.then_some("--join")),
            Store::Etcd => command
                .args(["--name", &format!("m{}", member.id)])
                .args(["--initial-cluster", &peers("m")])
                .args(["--initial-advertise-peer-urls", &self.peer_url(member)])
                .args(["--listen-peer-urls", &self.url(member.peer)])
                .args(["--advertise-client-urls", &self.url(member.client)])
                .args(["--listen-client-urls", &self.url(member.client)])
                .args(["--quota-backend-bytes", &ETCD_QUOTA_BYTES.to_string()])
                .args(member.has_joined.then_some("--initial-cluster-state=existing")),
        };
        command.arg("--data-dir").arg(self.data_dir(at));
    }

    /// Returns the directory with all data of a member.
    pub fn data_dir(&self, at: usize) -> PathBuf {
        self.dir.path().join(format!("data-{at}"))
    }

    /// Returns the client URLs of the running members.
    pub fn endpoints(&self) -> Vec<String> {
        let running = self.members.iter().filter(|member| member.process.is_some());
        running.map(|member| self.url(member.client)).collect()
    }

    /// Returns a member's client URL.
    pub fn endpoint(&self, at: usize) -> String {
        self.url(self.members[at].client)
    }

    /// Returns the address of a member's client port.
    pub fn client_address(&self, at: usize) -> SocketAddr {
        self.members[at].client
    }

    /// Returns the number of a member's syncs since its start; 0 unless they are delayed.
    pub fn syncs(&self, at: usize) -> u64 {
        self.members[at].slow_disk.as_ref().map_or(0, SlowDisk::syncs)
    }

    /// Returns the CPU time that the members' processes have used so far.
    ///
    /// # Errors
    /// When the system does not tell.
    pub fn cpu(&self) -> Result<Duration> {
        self.pids().map(usage::cpu).sum()
    }

    /// Returns the sum of a size in the members' status, such as `VmRSS`, in bytes.
    ///
    /// # Errors
    /// When a member has ended.
    pub fn memory(&self, name: &str) -> Result<u64> {
        self.pids().map(|pid| usage::memory(pid, name)).sum()
    }

    /// Like [`Self::memory`], for the member that has the most. Skips members that have ended.
    pub fn largest_memory(&self, name: &str) -> Option<u64> {
        self.pids().flat_map(|pid| usage::memory(pid, name)).max()
    }

    /// Returns the sum of a counter of the members' input and output, such as `write_bytes`.
    ///
    /// # Errors
    /// When the system does not tell.
    pub fn io(&self, name: &str) -> Result<u64> {
        self.pids().map(|pid| usage::io(pid, name)).sum()
    }

    /// Returns the id of a member's process, if it is running.
    pub fn pid(&self, at: usize) -> Option<u32> {
        self.members[at].process.as_ref().map(Process::id)
    }

    /// Returns the ids of the running members' processes.
    pub fn pids(&self) -> impl Iterator<Item = u32> {
        (0..self.members.len()).filter_map(|at| self.pid(at))
    }
}

/// Creates members with free ports, which are not running yet.
fn members(size: usize, setup: &Setup) -> io::Result<Vec<Member>> {
    // On 127.0.0.1, any outgoing connection could take the port of a member that is down. So a
    // cluster has a loopback address of its own, unless its certificates name that one.
    static CLUSTERS: AtomicU8 = AtomicU8::new(0);
    let [.., high, low] = process::id().to_be_bytes();
    let own = Ipv4Addr::new(127, 64 + CLUSTERS.fetch_add(1, Ordering::Relaxed) % 64, high, low);
    let host = if setup.certificates.is_some() { Ipv4Addr::LOCALHOST } else { own };
    // Holds all ports until the end, so that none is assigned twice.
    let listeners = (0..2 * size).map(|_| TcpListener::bind((host, 0)));
    let listeners = listeners.collect::<io::Result<Vec<_>>>()?;
    let members = listeners.as_chunks().0.iter().zip(1..).map(|([client, peer], id)| {
        let peer = peer.local_addr()?;
        Ok(Member {
            id,
            client: client.local_addr()?,
            peer,
            relay: setup.round_trip.map(|time| Relay::start(peer, time)).transpose()?,
            has_joined: false,
            process: None,
            slow_disk: None,
            cgroup: None,
        })
    });
    members.collect()
}

/// Waits until a member answers linearizable reads, at most until `limit`. Returns the time at
/// which it answered.
pub fn until_it_answers(endpoint: &str, access: &Access, limit: Instant) -> Option<Instant> {
    while !metastore_bench::answers(endpoint, access) {
        if Instant::now() > limit {
            return None;
        }
        thread::sleep(LOOK);
    }
    Some(Instant::now())
}
