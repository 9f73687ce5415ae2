//! Process of the program under test.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{Error, Read, Result, Seek, SeekFrom},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    os::{fd::OwnedFd, unix::process::CommandExt},
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    sync::Arc,
    time::{Duration, Instant},
};

#[cfg(target_os = "linux")]
use nix::sched::{CloneFlags, setns};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use rustix::process::{self, WaitId, WaitIdOptions};

use crate::{DEADLINE, Endpoint, POLL, clean_command, during, free_port, spawn};

/// Number of log lines that a failure shows.
const TAIL_LINES: usize = 60;

/// HTTP timeout for a member: longer than any request timeout that is set here.
const ANSWER_LIMIT: Duration = Duration::from_secs(20);

/// Interval at which a pause is checked. It is short, because the wait blocks the caller's runtime.
const PAUSE_POLL: Duration = Duration::from_micros(200);

/// Address and ports of a member.
#[derive(Debug, Clone)]
pub struct Place {
    /// Address of both ports.
    pub host: IpAddr,
    /// Port for other members.
    pub peer_port: u16,
    /// Port for clients.
    pub client_port: u16,
    /// Network namespace of the process; `None` for that of this process.
    pub namespace: Option<Arc<OwnedFd>>,
}

impl Place {
    /// Returns free ports on 127.0.0.1.
    ///
    /// # Errors
    /// When there are no free ports.
    pub fn on_loopback() -> Result<Self> {
        Ok(Self {
            host: Ipv4Addr::LOCALHOST.into(),
            peer_port: free_port()?,
            client_port: free_port()?,
            namespace: None,
        })
    }
}

/// Member: its flags, its data directory, and its process while it runs. Dropping it kills the
/// process.
#[derive(Debug)]
pub struct Member {
    /// The member's ID.
    pub id: u64,
    binary: PathBuf,
    place: Place,
    /// Whether the member is started with etcd's command line.
    is_etcd: bool,
    flags: BTreeMap<String, Option<String>>,
    environment: BTreeMap<String, String>,
    /// Value of `--data-dir`.
    data_dir: PathBuf,
    log_path: PathBuf,
    endpoint: Endpoint,
    child: Option<Child>,
    paused: bool,
    /// Offset in the log file at which the log of the current run begins.
    log_start: u64,
}

impl Member {
    /// Creates a member without starting it, as the only one of its cluster. Its data and its log
    /// are below `dir`.
    ///
    /// # Errors
    /// When its HTTP client cannot be created.
    pub fn new(id: u64, binary: &Path, place: Place, dir: &Path) -> Result<Self> {
        let endpoint =
            Endpoint::new(id, SocketAddr::new(place.host, place.client_port), ANSWER_LIMIT)?;
        let mut member = Self {
            id,
            binary: binary.to_owned(),
            is_etcd: false,
            flags: BTreeMap::new(),
            environment: BTreeMap::new(),
            data_dir: PathBuf::new(),
            // Named by port too, because members of different clusters may share directory and ID.
            log_path: dir.join(format!("member-{id}-{}.log", place.client_port)),
            place,
            endpoint,
            child: None,
            paused: false,
            log_start: 0,
        };
        member.set("--id", id.to_string());
        member.set("--host", member.place.host.to_string());
        member.set("--port", member.place.client_port.to_string());
        member.set("--cluster", format!("{id}={}", member.peer_url()));
        member.set_data_dir(&dir.join("data"));
        member.set("--heartbeat-interval", "50ms");
        member.set("--election-timeout", "500ms");
        Ok(member)
    }

    /// Replaces all options by flags of etcd's command line, with the same addresses and timing.
    /// `cluster` has the [entries](Self::etcd_entry) of all members.
    pub fn use_etcd_flags(&mut self, cluster: &str) {
        self.is_etcd = true;
        self.flags.clear();
        let client_url = self.endpoint.url().to_owned();
        self.set("--name", self.etcd_name());
        self.set("--listen-client-urls", &client_url);
        self.set("--advertise-client-urls", client_url);
        self.set("--listen-peer-urls", self.peer_url());
        self.set("--initial-advertise-peer-urls", self.peer_url());
        self.set("--initial-cluster", cluster);
        self.set_data_dir(&self.data_dir.join(self.etcd_name()));
        self.set("--heartbeat-interval", "50");
        self.set("--election-timeout", "500");
    }

    /// Returns whether the member is started with etcd's command line.
    pub fn is_etcd(&self) -> bool {
        self.is_etcd
    }

    /// Returns the member's entry in `--initial-cluster`.
    pub fn etcd_entry(&self) -> String {
        format!("{}={}", self.etcd_name(), self.peer_url())
    }

    fn etcd_name(&self) -> String {
        format!("m{}", self.place.peer_port)
    }

    /// Takes the ID that the running member reports. With etcd's command line it is a hash.
    ///
    /// # Errors
    /// When the member does not answer.
    pub async fn learn_id(&mut self) -> Result<()> {
        let id = self.endpoint.status().await.and_then(|status| status["id"].as_u64());
        self.id = id.ok_or_else(|| Error::other(format!("member {} tells no ID", self.id)))?;
        self.endpoint.id = self.id;
        Ok(())
    }

    /// Sets an option for the next start.
    pub fn set(&mut self, option: &str, value: impl Into<String>) {
        self.flags.insert(option.to_owned(), Some(value.into()));
    }

    /// Removes an option for the next start, so that its default applies.
    pub fn unset(&mut self, option: &str) {
        self.flags.remove(option);
    }

    /// Sets or clears `--join` for the next start.
    pub fn set_join(&mut self, join: bool) {
        if join {
            self.flags.insert("--join".to_owned(), None);
        } else {
            self.flags.remove("--join");
        }
    }

    /// Sets an environment variable for the next start.
    pub fn set_variable(&mut self, name: &str, value: impl Into<String>) {
        self.environment.insert(name.to_owned(), value.into());
    }

    /// Removes an environment variable for the next start.
    pub fn unset_variable(&mut self, name: &str) {
        self.environment.remove(name);
    }

    /// Sets the program for the next start.
    pub fn set_binary(&mut self, binary: &Path) {
        binary.clone_into(&mut self.binary);
    }

    /// Sets `--data-dir` for the next start. The member's own directory is below it.
    pub fn set_data_dir(&mut self, data_dir: &Path) {
        data_dir.clone_into(&mut self.data_dir);
        self.set("--data-dir", data_dir.display().to_string());
    }

    /// Returns the member's own data directory.
    pub fn data(&self) -> PathBuf {
        if self.is_etcd { self.data_dir.clone() } else { self.data_dir.join(self.id.to_string()) }
    }

    /// Returns the peer URL.
    pub fn peer_url(&self) -> String {
        format!("http://{}", SocketAddr::new(self.place.host, self.place.peer_port))
    }

    /// Returns the member's address and ports.
    pub fn place(&self) -> &Place {
        &self.place
    }

    /// Returns the HTTP client of the member.
    pub fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    /// Replaces the HTTP client, for one with TLS or another timeout.
    pub fn set_endpoint(&mut self, endpoint: Endpoint) {
        self.endpoint = endpoint;
    }

    /// Returns the process ID, if there is a process.
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// Returns whether the process was started, has not been found to have exited, and is not
    /// paused.
    pub fn is_live(&self) -> bool {
        self.child.is_some() && !self.paused
    }

    /// Returns whether the process is paused.
    pub fn is_paused(&self) -> bool {
        self.paused
    }

    /// Returns the command that starts the member. A `wrapper`, unless empty, is a program and its
    /// arguments, and gets the member's command line after them.
    pub fn command(&self, wrapper: &[&str]) -> Command {
        let mut command = match wrapper {
            [] => clean_command(&self.binary),
            [program, arguments @ ..] => {
                let mut command = clean_command(program);
                command.args(arguments).arg(&self.binary);
                command
            }
        };
        command.args(self.is_etcd.then_some("etcd"));
        for (option, value) in &self.flags {
            command.arg(option).args(value);
        }
        command.env("RUST_BACKTRACE", "1").envs(&self.environment);
        if let Some(directory) = self.log_path.parent() {
            // A relative path, used by mistake, must not leave the directory.
            command.current_dir(directory);
        }
        command
    }

    /// Starts the process. It is killed when this process ends.
    ///
    /// # Errors
    /// When the member already runs or cannot be started.
    pub fn start(&mut self) -> Result<()> {
        self.start_command(self.command(&[]))
    }

    /// Like [`start`](Self::start), with any command as the member's process.
    ///
    /// # Errors
    /// When the member already runs or cannot be started.
    pub fn start_command(&mut self, mut command: Command) -> Result<()> {
        if self.child.is_some() {
            return Err(Error::other(format!("member {} runs already", self.id)));
        }
        let log = File::options().create(true).append(true).open(&self.log_path);
        let log = log.map_err(during(format!("open the log {}", self.log_path.display())))?;
        self.log_start = log.metadata().map_err(during("the size of a log"))?.len();
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        #[cfg(target_os = "linux")]
        {
            // With a process group of its own, Ctrl-C reaches only this process, which then ends
            // the member.
            command.process_group(0);
            if let Some(namespace) = self.place.namespace.clone() {
                let enter = move || Ok(setns(&namespace, CloneFlags::CLONE_NEWNET)?);
                // SAFETY: between fork and exec only a system call is made.
                unsafe { command.pre_exec(enter) };
            }
        }
        let what = format!("start {}", command.get_program().display());
        self.child = Some(spawn(command).map_err(during(what))?);
        self.paused = false;
        // Pooled connections to the previous process would fail.
        self.endpoint = self.endpoint.reconnected()?;
        Ok(())
    }

    /// Waits until the member reports that it is ready.
    ///
    /// # Errors
    /// When the process exits before that, or [`DEADLINE`] passes.
    pub async fn wait_ready(&mut self) -> Result<()> {
        let start = Instant::now();
        while !self.endpoint.is_ready().await {
            if let Some(status) = self.ended()? {
                let (id, log) = (self.id, self.log_tail());
                return Err(Error::other(format!("member {id} ended ({status}) unready:\n{log}")));
            }
            if start.elapsed() >= DEADLINE {
                let (id, log) = (self.id, self.log_tail());
                return Err(Error::other(format!("member {id} stays unready:\n{log}")));
            }
            tokio::time::sleep(POLL).await;
        }
        Ok(())
    }

    /// Kills the process as `kill -9` does, paused or not, and reaps it.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            // Fails only if the process has already exited.
            let _ = child.kill();
            let _ = child.wait();
        }
        self.paused = false;
    }

    /// Stops the process with SIGTERM. Returns its exit code, `None` after a signal.
    ///
    /// # Errors
    /// When the member is down, or still runs after `limit`.
    pub async fn stop(&mut self, limit: Duration) -> Result<Option<i32>> {
        self.signal(Signal::SIGTERM)?;
        self.wait_end(limit).await
    }

    /// Waits until the process exits by itself. Returns its exit code, `None` after a signal.
    ///
    /// # Errors
    /// When the member is down, or still runs after `limit`.
    pub async fn wait_end(&mut self, limit: Duration) -> Result<Option<i32>> {
        let start = Instant::now();
        loop {
            if self.child.is_none() {
                return Err(Error::other(format!("member {} is down", self.id)));
            }
            if let Some(status) = self.ended()? {
                return Ok(status.code());
            }
            if start.elapsed() >= limit {
                let (id, log) = (self.id, self.log_tail());
                return Err(Error::other(format!("member {id} runs after {limit:?}:\n{log}")));
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Pauses the process (SIGSTOP), and waits until all its threads have stopped. They go on answering
    /// until the one that takes the signal has had a processor.
    ///
    /// # Errors
    /// When the member is down, or still runs after [`DEADLINE`].
    pub fn pause(&mut self) -> Result<()> {
        self.signal(Signal::SIGSTOP)?;
        self.paused = true;
        let start = Instant::now();
        while !self.has_exited_or(WaitIdOptions::STOPPED)? {
            if start.elapsed() >= DEADLINE {
                return Err(Error::other(format!("member {} does not pause", self.id)));
            }
            std::thread::sleep(PAUSE_POLL);
        }
        Ok(())
    }

    /// Continues a paused process (SIGCONT).
    ///
    /// # Errors
    /// When the member is down.
    pub fn resume(&mut self) -> Result<()> {
        self.signal(Signal::SIGCONT)?;
        self.paused = false;
        Ok(())
    }

    /// Sends the process a signal.
    ///
    /// # Errors
    /// When the member is down.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        let pid = self.pid().and_then(|pid| i32::try_from(pid).ok());
        let down = || Error::other(format!("member {} is down", self.id));
        kill(Pid::from_raw(pid.ok_or_else(down)?), signal).map_err(during(format!("send {signal}")))
    }

    /// Returns the exit status if the process has exited since the last call.
    ///
    /// # Errors
    /// When the system does not report the status.
    pub fn ended(&mut self) -> Result<Option<ExitStatus>> {
        let Some(child) = &mut self.child else { return Ok(None) };
        let status = child.try_wait().map_err(during("ask for the exit status"))?;
        if status.is_some() {
            self.child = None;
            self.paused = false;
        }
        Ok(status)
    }

    /// Returns whether the process was started and still runs. Unlike [`ended`](Self::ended) it
    /// does not reap the process.
    ///
    /// # Errors
    /// When the system does not report the status.
    pub fn is_up(&self) -> Result<bool> {
        Ok(!self.has_exited_or(WaitIdOptions::empty())?)
    }

    /// Returns whether the process has exited or is in one of these states, without reaping it.
    fn has_exited_or(&self, states: WaitIdOptions) -> Result<bool> {
        let Some(child) = &self.child else { return Ok(true) };
        let options =
            states | WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        let status = process::waitid(WaitId::Pid(process::Pid::from_child(child)), options);
        Ok(status.map_err(during("look at a process"))?.is_some())
    }

    /// Returns what the current or last run wrote to stderr.
    pub fn log(&self) -> String {
        let mut text = Vec::new();
        if let Ok(mut file) = File::open(&self.log_path)
            && file.seek(SeekFrom::Start(self.log_start)).is_ok()
        {
            // An unreadable part of the log is left out.
            let _ = file.read_to_end(&mut text);
        }
        String::from_utf8_lossy(&text).into_owned()
    }

    /// Returns the last lines of the log, for messages.
    pub fn log_tail(&self) -> String {
        let log = self.log();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n")
    }

    /// Returns the path of the log file, which has the logs of all runs.
    pub fn log_path(&self) -> &Path {
        &self.log_path
    }

    /// Deletes the member's data, as if its disk were lost.
    ///
    /// # Errors
    /// When the process runs, or the system refuses.
    pub fn wipe(&mut self) -> Result<()> {
        if self.child.is_some() {
            return Err(Error::other(format!("member {} runs", self.id)));
        }
        if self.data().exists() {
            fs::remove_dir_all(self.data()).map_err(during("remove a member's data"))?;
        }
        Ok(())
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.kill();
    }
}
