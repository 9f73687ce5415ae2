//! Starts the members of a store as processes on this machine, with their data in a temporary
//! directory.

use std::{
    fs::{self, File},
    net::TcpListener,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use metastore_bench::{Access, Login};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use super::{Result, Stop, certificates::Certificates};

/// Maximum time until started members answer.
const START_LIMIT: Duration = Duration::from_secs(120);

/// User of the clients of a cluster with users, and the password of all its users.
const USER: &str = "bench";
const PASSWORD: &str = "only for a measurement";

/// Interval at which members are polled until they answer.
const LOOK: Duration = Duration::from_millis(5);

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

/// Member: its ports and its process.
#[derive(Debug)]
struct Member {
    id: usize,
    client_port: u16,
    peer_port: u16,
    process: Option<Child>,
}

/// Running cluster. Dropping it kills its processes and removes its data.
#[derive(Debug)]
pub struct Cluster {
    store: Store,
    program: PathBuf,
    certificates: Option<Certificates>,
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
        Self::start_over(store, program, size, None)
    }

    /// Starts members like [`Self::start`], with TLS on all ports if there are certificates.
    ///
    /// # Errors
    /// When the members cannot be started or do not answer.
    pub fn start_over(
        store: Store,
        program: &Path,
        size: usize,
        certificates: Option<Certificates>,
    ) -> Result<Self> {
        let dir = TempDir::with_prefix("metastore-bench-")
            .map_err(|cause| Stop::failed("make a directory", &cause))?;
        // Binds all ports at once, so that no port is assigned twice.
        let listeners: std::io::Result<Vec<_>> =
            (0..2 * size).map(|_| TcpListener::bind("127.0.0.1:0")).collect();
        let listeners = listeners.map_err(|cause| Stop::failed("find a free port", &cause))?;
        let ports: std::io::Result<Vec<_>> =
            listeners.iter().map(|listener| Ok(listener.local_addr()?.port())).collect();
        let ports = ports.map_err(|cause| Stop::failed("find a free port", &cause))?;
        drop(listeners);
        let members = ports.chunks_exact(2).zip(1..).map(|(ports, id)| {
            let (client_port, peer_port) = (ports[0], ports[1]);
            Member { id, client_port, peer_port, process: None }
        });
        let access = certificates.as_ref().map(Certificates::access).transpose()?;
        let access = access.unwrap_or_default();
        let mut cluster = Self {
            store,
            program: program.to_owned(),
            certificates,
            clients: access.clone(),
            admin: access,
            members: members.collect(),
            dir,
        };
        cluster.start_all()?;
        Ok(cluster)
    }

    /// Creates users and enables authentication. From now on the clients have a user that may read
    /// and write the keys of the loads.
    ///
    /// # Errors
    /// When the cluster refuses that.
    pub fn enable_users(&mut self) -> Result<()> {
        let enabled = metastore_bench::enable_users(&self.endpoint(0), &self.admin, USER, PASSWORD);
        enabled.map_err(|failure| Stop::Failed(failure.to_string()))?;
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
        self.wait_for_answers(start)?;
        Ok(start.elapsed())
    }

    /// Pauses all members' processes (SIGSTOP). Until [`Self::resume`] they use no CPU time.
    ///
    /// # Errors
    /// When a process no longer exists.
    pub fn suspend(&self) -> Result<()> {
        self.pids().try_for_each(|pid| signal(pid, Signal::STOP))
    }

    /// Continues all members' processes (SIGCONT), and waits until they answer linearizable reads.
    ///
    /// # Errors
    /// When the members do not answer.
    pub fn resume(&mut self) -> Result<()> {
        self.pids().try_for_each(|pid| signal(pid, Signal::CONT))?;
        self.wait_for_answers(Instant::now())
    }

    fn wait_for_answers(&mut self, start: Instant) -> Result<()> {
        for endpoint in self.endpoints() {
            if until_it_answers(&endpoint, &self.admin, start + START_LIMIT).is_none() {
                let (name, dir) = (self.store.name(), self.dir.path().display());
                let why = format!("{name} at {endpoint} answers nothing; see {dir}");
                self.dir.disable_cleanup(true);
                return Err(Stop::Failed(why));
            }
        }
        Ok(())
    }

    /// Starts a member, unless it is running, without waiting for it.
    ///
    /// # Errors
    /// When its program cannot be started.
    pub fn start_one(&mut self, at: usize) -> Result<()> {
        if self.members[at].process.is_none() {
            let process = self.spawn(at)?;
            self.members[at].process = Some(process);
        }
        Ok(())
    }

    /// Stops all members gracefully (SIGTERM).
    ///
    /// # Errors
    /// When a member cannot be stopped.
    pub fn stop_all(&mut self) -> Result<()> {
        (0..self.members.len()).try_for_each(|at| self.stop(at))
    }

    /// Stops a member gracefully (SIGTERM).
    ///
    /// # Errors
    /// When the member cannot be stopped.
    pub fn stop(&mut self, at: usize) -> Result<()> {
        let Some(mut process) = self.members[at].process.take() else { return Ok(()) };
        signal(process.id(), Signal::TERM)?;
        process.wait().map_err(|cause| Stop::failed("stop a member", &cause)).map(drop)
    }

    /// Returns the leader's client URL.
    ///
    /// # Errors
    /// When no member reports itself as leader.
    pub fn leader(&self) -> Result<String> {
        let leader = self.endpoints().into_iter().find(|one| self.leads(one) == Some(true));
        leader.ok_or_else(|| Stop::Failed("no member says that it leads".to_owned()))
    }

    /// Returns the position of a follower.
    ///
    /// # Errors
    /// When no member reports itself as follower.
    pub fn follower(&self) -> Result<usize> {
        let follower = self.endpoints().iter().position(|one| self.leads(one) == Some(false));
        follower.ok_or_else(|| Stop::Failed("no member says that it follows".to_owned()))
    }

    /// Transfers leadership to a member, unless it is already the leader.
    ///
    /// # Errors
    /// When the member does not become leader.
    pub fn have_lead(&self, at: usize) -> Result<()> {
        let next = self.endpoint(at);
        let standing = metastore_bench::standing(&next, &self.admin);
        let leads = standing.is_some_and(|next| {
            next.member == next.leader
                || self
                    .leader()
                    .is_ok_and(|now| metastore_bench::move_leader(&now, next.member, &self.admin))
        });
        let name = self.store.name();
        leads.then_some(()).ok_or_else(|| Stop::Failed(format!("{name} at {next} does not lead")))
    }

    /// Returns whether a member is the leader; `None` when it does not answer.
    fn leads(&self, endpoint: &str) -> Option<bool> {
        metastore_bench::standing(endpoint, &self.admin).map(|it| it.member == it.leader)
    }

    /// Returns the URL of a port on this machine.
    fn url(&self, port: u16) -> String {
        let scheme = if self.certificates.is_some() { "https" } else { "http" };
        format!("{scheme}://127.0.0.1:{port}")
    }

    fn spawn(&self, at: usize) -> Result<Child> {
        let Member { id, client_port, peer_port, .. } = &self.members[at];
        let url = |port: &u16| self.url(*port);
        let data = self.dir.path().join("data");
        let mut command = Command::new(&self.program);
        match self.store {
            Store::Metastore => {
                let peers: Vec<_> = self.members.iter().map(|one| url(&one.peer_port)).collect();
                command
                    .args(["--id", &id.to_string(), "--cluster", &peers.join(",")])
                    .args(["--port", &client_port.to_string()])
                    .arg("--data-dir")
                    .arg(data);
            }
            Store::Etcd => {
                let peers: Vec<_> = self
                    .members
                    .iter()
                    .map(|one| format!("m{}={}", one.id, url(&one.peer_port)))
                    .collect();
                command
                    .args(["--name", &format!("m{id}")])
                    .args(["--initial-cluster", &peers.join(",")])
                    .args(["--initial-advertise-peer-urls", &url(peer_port)])
                    .args(["--listen-peer-urls", &url(peer_port)])
                    .args(["--advertise-client-urls", &url(client_port)])
                    .args(["--listen-client-urls", &url(client_port)])
                    // Raises etcd's quota to 8 GiB; metastore has no quota by default.
                    .args(["--quota-backend-bytes", &(8_u64 << 30).to_string()])
                    .arg("--data-dir")
                    .arg(data.join(id.to_string()));
            }
        }
        if let Some(certificates) = &self.certificates {
            command.args(certificates.options());
        }
        let log = self.dir.path().join(format!("{id}.log"));
        let log = File::options().create(true).append(true).open(log);
        let log = log.map_err(|cause| Stop::failed("open a log", &cause))?;
        let output = log.try_clone().map_err(|cause| Stop::failed("open a log", &cause))?;
        command.stdin(Stdio::null()).stdout(output).stderr(log);
        for (name, _) in std::env::vars_os() {
            let name_text = name.to_string_lossy();
            if name_text.starts_with("METASTORE_") || name_text.starts_with("ETCD_") {
                command.env_remove(name);
            }
        }
        let program = self.program.display();
        command.spawn().map_err(|cause| Stop::failed(&format!("start {program}"), &cause))
    }

    /// Returns the client URLs of the running members.
    pub fn endpoints(&self) -> Vec<String> {
        let running = self.members.iter().zip(0..).filter(|(member, _)| member.process.is_some());
        running.map(|(_, at)| self.endpoint(at)).collect()
    }

    /// Returns a member's client URL.
    pub fn endpoint(&self, at: usize) -> String {
        self.url(self.members[at].client_port)
    }

    /// Returns the CPU time that the members' processes have used so far.
    ///
    /// # Errors
    /// When a process no longer exists.
    pub fn cpu(&self) -> Result<Duration> {
        self.pids().map(cpu_of).sum::<Result<Duration>>()
    }

    /// Returns the sum of the members' peak memory, in bytes.
    ///
    /// # Errors
    /// When a process no longer exists.
    pub fn peak_memory(&self) -> Result<u64> {
        self.pids().map(|pid| memory_of(pid, "VmHWM:")).sum()
    }

    /// Returns the sum of the members' current memory, in bytes.
    ///
    /// # Errors
    /// When a process no longer exists.
    pub fn memory(&self) -> Result<u64> {
        self.pids().map(|pid| memory_of(pid, "VmRSS:")).sum()
    }

    fn pids(&self) -> impl Iterator<Item = u32> {
        self.members.iter().filter_map(|member| member.process.as_ref()).map(Child::id)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for process in self.members.iter_mut().filter_map(|member| member.process.as_mut()) {
            // Fails only if the process has already exited.
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

fn signal(pid: u32, signal: Signal) -> Result<()> {
    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw);
    let pid = pid.ok_or_else(|| Stop::Failed("a process without an id".to_owned()))?;
    kill_process(pid, signal).map_err(|cause| Stop::failed("stop a member or let it go on", &cause))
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

fn read(path: &str) -> Result<String> {
    fs::read_to_string(path).map_err(|cause| Stop::failed(&format!("read {path}"), &cause))
}

/// Returns the user and system time of a process and its threads.
fn cpu_of(pid: u32) -> Result<Duration> {
    let path = format!("/proc/{pid}/stat");
    let stat = read(&path)?;
    // The process name, in brackets, may contain any character. The times are fields 14 and 15.
    let fields = stat.rsplit_once(')').map_or("", |(_, rest)| rest).split_whitespace();
    let ticks: Option<u64> = fields.skip(11).take(2).map(|field| field.parse::<u64>().ok()).sum();
    let ticks = ticks.ok_or_else(|| Stop::Failed(format!("{path} is not as expected: {stat}")))?;
    Ok(Duration::from_secs_f64(ticks as f64 / rustix::param::clock_ticks_per_second() as f64))
}

/// Returns a size from a process's status file, in bytes. The file has it in KiB.
fn memory_of(pid: u32, name: &str) -> Result<u64> {
    let path = format!("/proc/{pid}/status");
    let status = read(&path)?;
    let line = status.lines().find_map(|line| line.strip_prefix(name));
    let kib = line.and_then(|line| line.trim().trim_end_matches("kB").trim().parse::<u64>().ok());
    kib.map(|kib| kib << 10).ok_or_else(|| Stop::Failed(format!("{path} has no line {name}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_cpu_time_and_memory_of_a_process() {
        let pid = std::process::id();
        assert!(memory_of(pid, "VmHWM:").expect("memory") > 1 << 20);
        let before = cpu_of(pid).expect("a time");
        // Wait until the clock, which ticks a hundred times a second, has advanced.
        while cpu_of(pid).expect("a time") == before {
            std::hint::spin_loop();
        }
        assert!(cpu_of(u32::MAX).is_err() && memory_of(u32::MAX, "VmHWM:").is_err());
    }
}
