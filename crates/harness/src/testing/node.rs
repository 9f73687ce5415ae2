//! Test node: one process of the built binary.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use nix::sys::signal::Signal;

use super::{Endpoint, STOP_LIMIT, binary, eventually, must};
use crate::{Member, Place};

/// Member with its flags, its data directory, and its process while it runs. Dropping it kills the
/// process.
pub struct Node {
    /// The member's id.
    pub id: u64,
    /// The port of its peer URL.
    pub peer_port: u16,
    member: Member,
    open_files: Option<u64>,
    prelude: Option<String>,
    /// Files that are bind-mounted over these paths for the process.
    replaced: Vec<(PathBuf, &'static str)>,
    http: Endpoint,
}

impl Node {
    /// Returns a node that is not started, with free ports and its data below `dir`, as the only
    /// member of its cluster.
    pub fn new(id: u64, dir: &Path) -> Self {
        let place = must(Place::on_loopback());
        let (peer_port, http) = (place.peer_port, Endpoint::new(id, place.client_port));
        let mut member = must(Member::new(id, &binary(), place, dir));
        // Tests cover the default.
        member.unset("--host");
        member.set_endpoint(http.inner.clone());
        Self { id, peer_port, member, open_files: None, prelude: None, replaced: Vec::new(), http }
    }

    /// Sets an option for the next start.
    pub fn set(&mut self, option: &str, value: impl Into<String>) {
        self.member.set(option, value);
    }

    /// Removes an option for the next start.
    pub fn unset(&mut self, option: &str) {
        self.member.unset(option);
    }

    /// Limits the number of open files of the process from its next start on.
    pub fn limit_open_files(&mut self, files: u64) {
        self.open_files = Some(files);
    }

    /// Makes a shell run these commands before it executes the program, from the next start on.
    pub fn set_prelude(&mut self, commands: &str) {
        self.prelude = Some(commands.to_owned());
    }

    /// Bind-mounts `file` over the path `at` for the process, from its next start on, in a mount
    /// namespace of its own. Requires root.
    pub fn replace_file(&mut self, file: PathBuf, at: &'static str) {
        self.replaced.push((file, at));
    }

    /// Sets or clears `--join` for the next start.
    pub fn set_join(&mut self, join: bool) {
        self.member.set_join(join);
    }

    /// Returns the peer URL.
    pub fn peer_url(&self) -> String {
        format!("http://127.0.0.1:{}", self.peer_port)
    }

    /// Returns the number of the client port.
    pub fn client_port(&self) -> u16 {
        self.member.place().client_port
    }

    /// Returns the client endpoint.
    pub fn http(&self) -> &Endpoint {
        &self.http
    }

    /// Returns the member's own data directory.
    pub fn data(&self) -> PathBuf {
        self.member.data()
    }

    /// Returns whether the process runs and is not paused. A process that ended by itself counts as
    /// running until a test notices its end.
    pub fn is_live(&self) -> bool {
        self.member.is_live()
    }

    /// Starts the process.
    ///
    /// # Panics
    /// When the process already runs.
    pub fn spawn(&mut self) {
        self.spawn_command(self.command());
    }

    /// Like [`spawn`](Self::spawn), with any command as the node's process.
    pub fn spawn_command(&mut self, command: Command) {
        must(self.member.start_command(command));
        // The member has a new connection pool for the new process.
        self.http.inner = self.member.endpoint().clone();
    }

    /// Returns the command that starts the node.
    pub fn command(&self) -> Command {
        let limit = self.open_files.map(|files| format!("ulimit -n {files}"));
        let mounts = self
            .replaced
            .iter()
            .map(|(file, at)| format!("mount --bind '{}' '{at}'", file.display()));
        let before: Vec<String> =
            limit.into_iter().chain(mounts).chain(self.prelude.clone()).collect();
        if before.is_empty() {
            return self.member.command(&[]);
        }
        let script = format!("{} && exec \"$0\" \"$@\"", before.join(" && "));
        if self.replaced.is_empty() {
            self.member.command(&["sh", "-c", &script])
        } else {
            self.member.command(&["unshare", "--mount", "sh", "-c", &script])
        }
    }

    /// Makes [`http`](Self::http) speak https with these settings.
    pub fn use_tls(&mut self, tls: rustls::ClientConfig) {
        self.http = Endpoint::secure(self.id, self.client_port(), tls);
        self.member.set_endpoint(self.http.inner.clone());
    }

    /// Starts the process and waits until it is ready.
    pub async fn start(&mut self) {
        self.spawn();
        self.wait_ready().await;
    }

    /// Waits until `/-/readyz` answers 200.
    ///
    /// # Panics
    /// When the process ends or the deadline passes first.
    pub async fn wait_ready(&mut self) {
        must(self.member.wait_ready().await);
    }

    /// Kills the process like `kill -9`, paused or not, and reaps it.
    pub fn kill(&mut self) {
        self.member.kill();
    }

    /// Stops the process with SIGTERM. The process must exit within [`STOP_LIMIT`] with exit code
    /// 0.
    pub async fn stop(&mut self) {
        self.stop_with(Signal::SIGTERM).await;
    }

    /// Like [`stop`](Self::stop), with another signal.
    pub async fn stop_with(&mut self, signal: Signal) {
        self.signal(signal);
        let code = self.wait_exit(STOP_LIMIT).await;
        assert_eq!(code, Some(0), "exit code of node {} after {signal}", self.id);
    }

    /// Pauses the process (SIGSTOP), and waits until all its threads have stopped.
    pub fn pause(&mut self) {
        must(self.member.pause());
    }

    /// Resumes a paused process (SIGCONT).
    pub fn resume(&mut self) {
        must(self.member.resume());
    }

    /// Sends the process a signal.
    pub fn signal(&self, signal: Signal) {
        must(self.member.signal(signal));
    }

    /// Returns the process id.
    ///
    /// # Panics
    /// When the node is down.
    pub fn process_id(&self) -> u32 {
        self.member.pid().unwrap_or_else(|| panic!("node {} is down", self.id))
    }

    /// Returns the peak of the resident memory in KiB, since the start or [`Node::forget_peak_memory`].
    ///
    /// # Panics
    /// When the node is down.
    pub fn peak_memory_kib(&self) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.process_id()));
        let status = status.expect("the process runs");
        let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
        let peak = peak.and_then(|peak| peak.trim().strip_suffix(" kB")).expect("a peak in KiB");
        peak.parse().expect("a number")
    }

    /// Sets the peak of the resident memory to its current size.
    ///
    /// # Panics
    /// When the node is down.
    pub fn forget_peak_memory(&self) {
        fs::write(format!("/proc/{}/clear_refs", self.process_id()), "5").expect("a new peak");
    }

    /// Waits until the process ends. Returns its exit code, or `None` if a signal ended it.
    ///
    /// # Panics
    /// When the process still runs after `limit`.
    pub async fn wait_exit(&mut self, limit: Duration) -> Option<i32> {
        must(self.member.wait_end(limit).await)
    }

    /// Returns whether the process still runs.
    pub fn is_running(&mut self) -> bool {
        self.member.pid().is_some() && must(self.member.ended()).is_none()
    }

    /// Returns the stderr output of the current or last run.
    pub fn log(&self) -> String {
        self.member.log()
    }

    /// Waits until a log line of the current run meets the condition.
    pub async fn wait_log_line(&self, what: &str, condition: impl Fn(&str) -> bool) {
        let what = format!("a log line of node {}: {what}", self.id);
        eventually(&what, async || self.log().lines().any(&condition).then_some(())).await;
    }

    /// Waits until the log of the current run contains the text.
    pub async fn wait_log(&self, text: &str) {
        self.wait_log_line(text, |line| line.contains(text)).await;
    }

    /// Checks that the last run ended with exactly one error line for the operator, and returns
    /// that line.
    ///
    /// # Panics
    /// When the log does not end so.
    pub fn failure(&self) -> String {
        let log = self.log();
        let is_answer = |line: &&str| line.starts_with("metastore: ");
        let last = log.lines().last().unwrap_or_default().to_owned();
        assert!(is_answer(&last.as_str()), "the last line is no answer:\n{log}");
        assert_eq!(log.lines().filter(is_answer).count(), 1, "more than one answer:\n{log}");
        assert!(last.contains("; "), "the line does not say what to do: {last}");
        assert!(!log.contains("panicked"), "it panicked:\n{log}");
        assert!(!log.to_lowercase().contains("backtrace"), "a backtrace:\n{log}");
        last
    }

    /// Deletes the member's data, as a lost disk does.
    ///
    /// # Panics
    /// When the node runs.
    pub fn wipe(&mut self) {
        must(self.member.wipe());
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            eprintln!("--- log of node {} ---\n{}", self.id, self.member.log_tail());
        }
    }
}
