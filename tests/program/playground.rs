//! Tests `metastore playground` as scripts use it, and its keys on a terminal.

use std::{
    fs,
    io::{BufRead as _, BufReader, Write as _},
    net::{TcpListener, TcpStream},
    os::unix::fs::PermissionsExt as _,
    process::{Child, Command, Stdio},
    sync::{Mutex, mpsc},
    thread,
};

use metastore_harness::{
    DEADLINE, clean_command, spawn,
    testing::{Endpoint, eventually, free_port, refusal, skipped},
};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use reqwest::Method;

const PROGRAM: &str = env!("CARGO_BIN_EXE_metastore");

/// Directory and consecutive ports for up to four members.
pub struct Site {
    dir: tempfile::TempDir,
    pub port: u16,
}

impl Site {
    pub fn new() -> Self {
        static TURN: Mutex<()> = Mutex::new(());
        let _turn = TURN.lock().expect("no panic");
        let mut rows = std::iter::repeat_with(|| [(); 8].map(|()| free_port()));
        let port = rows.find(|ports| ports[7] == ports[0] + 7).expect("ports")[0];
        Self { dir: tempfile::tempdir().expect("a directory"), port }
    }

    fn command(&self, members: &str) -> Command {
        let mut command = clean_command(PROGRAM);
        command.args(["playground", "--members", members, "--port", &self.port.to_string()]);
        command.arg("--data-dir").arg(self.dir.path()).stdin(Stdio::piped());
        command
    }

    fn command_from_etcd(&self) -> Command {
        let mut command = clean_command(PROGRAM);
        command.args(["playground", "--from-etcd", "--members", "1"]);
        command.args(["--port", &self.port.to_string()]).stdin(Stdio::piped());
        command
    }

    fn assert_refused(&self, port: u16, reason: &str) {
        let dir = self.dir.path().to_str().expect("UTF-8");
        let text = refusal(&["playground", "--data-dir", dir, "--port", &port.to_string()]);
        assert!(text.contains(reason), "{text}");
    }

    fn http(&self, id: u16) -> Endpoint {
        Endpoint::new(id.into(), self.port + 2 * (id - 1))
    }

    fn pid(&self, id: u16) -> Option<Pid> {
        let text = fs::read_to_string(self.dir.path().join(format!("store{id}.pid"))).ok()?;
        text.trim().parse().ok().map(Pid::from_raw)
    }

    fn is_silent(&self) -> bool {
        (self.port..self.port + 8).all(|port| TcpStream::connect(("127.0.0.1", port)).is_err())
    }
}

pub struct Playground {
    child: Child,
    lines: mpsc::Receiver<String>,
}

impl Playground {
    /// Returns a playground that is ready, and its output so far.
    pub fn start(command: Command) -> (Self, String) {
        let playground = Self::spawn(command);
        let greeting = playground.until(|line| line.starts_with("ready"));
        (playground, greeting)
    }

    fn spawn(mut command: Command) -> Self {
        command.stdout(Stdio::piped());
        let mut child = spawn(command).expect("the program starts");
        let output = BufReader::new(child.stdout.take().expect("a pipe"));
        let (sender, lines) = mpsc::channel();
        thread::spawn(move || {
            output.lines().map_while(Result::ok).try_for_each(|l| sender.send(l))
        });
        Self { child, lines }
    }

    fn until(&self, is_last: impl Fn(&str) -> bool) -> String {
        let mut text = String::new();
        loop {
            let line = self.lines.recv_timeout(DEADLINE).unwrap_or_else(|e| panic!("{e}: {text}"));
            text = text + &line + "\n";
            if is_last(&line) {
                return text;
            }
        }
    }

    fn send(&mut self, bytes: &[u8]) {
        self.child.stdin.as_mut().expect("a pipe").write_all(bytes).expect("write");
    }

    fn ask(&mut self, command: &str, expected: &str) -> String {
        self.send(format!("{command}\n").as_bytes());
        let text = self.until(|line| line == "ok" || line.starts_with("error: "));
        assert!(text.contains(expected), "{command}: {text}");
        assert_eq!(text.contains("error: "), expected.starts_with("error: "), "{command}: {text}");
        text
    }

    /// Returns the numbers of acknowledged and present writes, and the exit code.
    fn end(mut self, signal: Signal) -> (u64, u64, Option<i32>) {
        kill(Pid::from_raw(self.child.id().cast_signed()), signal).expect("a signal");
        let text = self.until(|line| line.ends_with("are there"));
        let words = text.lines().last().expect("a line").split(' ');
        let counts: Vec<u64> = words.filter_map(|word| word.parse().ok()).collect();
        (counts[0], counts[1], self.child.wait().expect("an exit").code())
    }
}

impl Drop for Playground {
    fn drop(&mut self) {
        let _has_ended = self.child.kill().and_then(|()| self.child.wait());
    }
}

#[tokio::test]
async fn acknowledged_writes_survive_every_action() {
    let site = Site::new();
    let (mut playground, _) = Playground::start(site.command("3"));
    playground.ask("\u{feff} Write \r", "load on");
    playground.ask("lead 2", "clients: ");
    assert_eq!(site.http(2).status("leader_id").await, 2);
    let pid = site.pid(2).expect("a pid");
    playground.ask("kill", "killed member 2");
    assert!(kill(pid, None).is_err() && site.pid(2).is_none());
    playground.ask("k store2", "error: member 2 is down");
    playground.ask("freeze 1", "writes fail: 1 of 3");
    playground.ask("status", "frozen");
    playground.ask("freeze", "thawed member 1");
    playground.ask("restart", "restarted member 2");
    site.http(2).put("key", "value").await;

    // The count needs a majority, which the playground has to bring back.
    kill(site.pid(3).expect("a pid"), Signal::SIGKILL).expect("a signal");
    playground.until(|line| line.starts_with("member 3 ended"));
    playground.ask("freeze 2", "writes fail");
    let (acknowledged, present, code) = playground.end(Signal::SIGINT);
    assert!(acknowledged > 0);
    assert_eq!((present, code), (acknowledged, Some(0)));
    assert!(site.is_silent() && (1..=3).all(|id| site.pid(id).is_none()));
}

#[tokio::test]
async fn acknowledged_writes_survive_a_cut_network_and_an_erased_member() {
    let site = Site::new();
    let (mut playground, _) = Playground::start(site.command("3"));
    playground.ask("write", "load on");
    playground.ask("erase 2", "member 2 votes again after");
    assert_ne!(site.http(2).status("id").await, 2);
    playground.ask("lead 2", "member 2 leads");
    playground.ask("cut", "cut member 2 off");
    site.http(1).put("key", "beside the cut").await;
    assert_eq!(site.http(2).get_stale("key").await, None);
    playground.ask("status", "cut off");
    playground.ask("erase 1", "error: member 1 could not heal");
    playground.ask("cut", "connected member 2 again");
    assert_eq!(site.http(2).get("key").await.as_deref(), Some("beside the cut"));
    let (acknowledged, present, code) = playground.end(Signal::SIGINT);
    assert_eq!((present, code), (acknowledged, Some(0)));
}

#[tokio::test]
async fn a_missing_write_fails_the_count() {
    let site = Site::new();
    let (mut playground, _) = Playground::start(site.command("1"));
    playground.ask("write", "load on");
    playground.ask("write", "load off");
    site.http(1).expect(200, Method::DELETE, "/playground/?prefix", "").await;
    let (acknowledged, present, code) = playground.end(Signal::SIGTERM);
    assert!(present < acknowledged);
    assert_eq!(code, Some(1));
}

#[tokio::test]
async fn a_second_start_continues_with_the_present_members() {
    let site = Site::new();
    let (mut playground, _) = Playground::start(site.command("1"));
    site.http(1).put("key", "kept").await;
    playground.ask("add", "added member 2");
    playground.ask("add", "added member 3");
    site.http(1).remove_member(2).await;
    playground.until(|line| line == "member 2 was removed from the cluster");
    assert_eq!(playground.end(Signal::SIGTERM).2, Some(0));

    site.assert_refused(site.port + 1, "was made with --members 1 --port");
    let (mut playground, greeting) = Playground::start(site.command("1"));
    assert!(greeting.contains("ready: 2 of 2"), "{greeting}");
    assert_eq!(site.http(3).get("key").await.as_deref(), Some("kept"));
    playground.ask("add", "added member 4");
}

#[tokio::test]
async fn it_runs_without_input_and_ignores_variables_and_a_second_playground() {
    let site = Site::new();
    let mut command = site.command("1");
    command
        .stdin(Stdio::null())
        .envs([("METASTORE_JOIN", "true"), ("METASTORE_CERT_FILE", "none")]);
    let (playground, greeting) = Playground::start(command);
    let pid = site.pid(1).expect("a pid");
    assert!(greeting.contains(&format!("{}  pid {pid}", site.http(1).url())), "{greeting}");
    site.assert_refused(site.port, "a playground already runs");
    assert_eq!(site.pid(1), Some(pid));
    site.http(1).put("key", "value").await;
    assert_eq!(playground.end(Signal::SIGTERM), (0, 0, Some(0)));
}

#[test]
fn unusable_ports_and_layouts_get_one_line() {
    let site = Site::new();
    let _taken = TcpListener::bind(("127.0.0.1", site.port + 3)).expect("a port");
    site.assert_refused(site.port, &format!("port {} for member 2 is in use", site.port + 3));
    site.assert_refused(65535, "leaves no ports");
    fs::write(site.dir.path().join("playground.json"), "{").expect("write");
    site.assert_refused(site.port, "playground.json is damaged");
}

#[test]
fn each_wrong_line_gets_one_error() {
    use rand::{RngExt as _, SeedableRng as _};
    let site = Site::new();
    let (mut playground, _) = Playground::start(site.command("1"));
    for line in ["kill 0", "kill -1", "kill 1 2", "quit 1", "add 1", "add 65535", "lead"] {
        playground.ask(line, "error: ");
    }
    let mut random = rand_chacha::ChaCha8Rng::seed_from_u64(1);
    for length in 0..300 {
        playground.send(b"x");
        playground.send(&(0..length).map(|_| random.random_range(11..=255)).collect::<Vec<u8>>());
        playground.ask("", "error: `x");
    }
    playground.ask("\n# comment\nstatus", "leader");
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn no_member_outlives_a_killed_playground() {
    let site = Site::new();
    let (playground, _) = Playground::start(site.command("1"));
    kill(site.pid(1).expect("a pid"), Signal::SIGSTOP).expect("a signal");
    drop(playground);
    eventually("the ports are closed", async || site.is_silent().then_some(())).await;
}

#[test]
fn keys_need_no_enter_and_the_terminal_is_restored() {
    if !Command::new("script").arg("--version").output().is_ok_and(|run| run.status.success()) {
        return skipped("keys on a terminal", "util-linux's script is not installed");
    }
    let site = Site::new();
    let run = format!("'{PROGRAM}' playground --members 1 --port {}", site.port);
    let mut command = clean_command("script");
    command.args(["-qec", &format!("stty -g; {run}; echo after $? $(stty -g)"), "/dev/null"]);
    command.env("TERM", "dumb");
    command.env("SHELL", "/bin/sh").env("TMPDIR", site.dir.path()).stdin(Stdio::piped());
    let (mut playground, greeting) = Playground::start(command);
    playground.send(b"1r");
    playground.until(|line| line.starts_with("restarted member 1"));
    playground.send(b"q");
    let text = playground.until(|line| line.starts_with("after"));
    let before = greeting.lines().next().expect("the settings");
    assert!(text.contains(&format!("after 0 {before}")), "{before}\n{text}");
    assert_eq!(fs::read_dir(site.dir.path()).expect("a list").count(), 0, "temporary data remain");
}

/// Returns the command of a playground whose `etcd` is a shell script.
fn with_mock_etcd(site: &Site, script: &str) -> Command {
    let path = std::env::var("PATH").expect("a PATH");
    let etcd = site.dir.path().join("etcd");
    fs::write(&etcd, format!("#!/bin/sh\n{script}\n")).expect("a script");
    fs::set_permissions(&etcd, fs::Permissions::from_mode(0o755)).expect("permissions");
    let mut command = site.command_from_etcd();
    command.env("PATH", format!("{}:{path}", site.dir.path().display()));
    command
}

#[test]
fn the_playground_follows_no_etcd_but_its_own() {
    for stream in [1, 2] {
        let site = Site::new();
        let script = format!(r"printf '\377\nbind: address already in use\n\n' >&{stream}; exit 1");
        let output = with_mock_etcd(&site, &script).output().expect("an exit");
        let text = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{text}");
        let cause = "etcd has not become ready: \"bind: address already in use";
        assert!(text.contains(cause), "stream {stream}: {text}");
    }
}

#[tokio::test]
async fn an_interrupt_ends_the_playground_and_an_etcd_that_hangs_behind_a_wrapper() {
    let site = Site::new();
    // The wrapper's child is a founder that waits for good. Its ports show whether it runs.
    let port = site.port + 2;
    let peer_port = port + 1;
    let absent_port = port + 3;
    let script = format!(
        "'{PROGRAM}' --data-dir \"$0.data\" --port {port} \
         --cluster http://127.0.0.1:{peer_port},http://127.0.0.1:{absent_port}; exit"
    );
    let playground = Playground::spawn(with_mock_etcd(&site, &script));
    eventually("the child listens", async || (!site.is_silent()).then_some(())).await;
    assert_eq!(playground.end(Signal::SIGINT), (0, 0, Some(0)));
    eventually("the child has ended", async || site.is_silent().then_some(())).await;
}

#[test]
fn no_write_is_lost_in_the_move_from_etcd() {
    if Command::new("etcd").arg("--version").output().is_err() {
        return skipped("playground --from-etcd", "etcd is not installed");
    }
    let site = Site::new();
    let (mut playground, _) = Playground::start(site.command_from_etcd());
    playground.ask("write", "load on");
    playground.ask("move", "metastore has taken over");
    playground.ask("move", "error: the cluster follows no etcd");
    let (acknowledged, present, code) = playground.end(Signal::SIGTERM);
    assert!(acknowledged > 1);
    assert_eq!((present, code), (acknowledged, Some(0)));
}
