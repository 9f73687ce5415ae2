//! The client at a terminal: the live status, completion, and objects of Kubernetes.

use std::{
    io::{BufRead as _, BufReader, Write as _},
    path::Path,
    process::{Child, Command, Stdio},
    sync::mpsc,
    thread,
    time::Instant,
};

use metastore_harness::{DEADLINE, clean_command, spawn};
use reqwest::Method;

use crate::process::{Cluster, free_port, json_lines, metastore, report, skipped};

const PROGRAM: &str = env!("CARGO_BIN_EXE_metastore");

/// Process whose output is read as it comes. Dropping it kills the process.
struct Session {
    child: Child,
    lines: mpsc::Receiver<String>,
}

impl Session {
    fn start(mut command: Command) -> Self {
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = spawn(command).expect("a start");
        let output = BufReader::new(child.stdout.take().expect("a pipe"));
        let (sender, lines) = mpsc::channel();
        thread::spawn(move || {
            output.lines().map_while(Result::ok).try_for_each(|l| sender.send(l))
        });
        Self { child, lines }
    }

    /// Runs a line of shell on a terminal. Returns `None` if there is no program to make one.
    fn on_terminal(line: &str, endpoint: &str) -> Option<Self> {
        if !Command::new("script").arg("--version").output().is_ok_and(|run| run.status.success()) {
            skipped("a terminal", "util-linux's script is not installed");
            return None;
        }
        let mut command = clean_command("script");
        command.args(["-qec", &format!("stty cols 200 rows 50; exec {line}"), "/dev/null"]);
        command.envs([("SHELL", "/bin/sh"), ("TERM", "xterm"), ("METASTORE_ENDPOINTS", endpoint)]);
        let directory = Path::new(PROGRAM).parent().expect("a directory").display();
        command.env("PATH", format!("{directory}:{}", std::env::var("PATH").unwrap_or_default()));
        Some(Self::start(command))
    }

    fn send(&mut self, keys: &str) {
        self.child.stdin.as_mut().expect("a pipe").write_all(keys.as_bytes()).expect("a write");
    }

    /// Returns the output up to the first line with this text.
    fn until(&self, wanted: &str) -> String {
        let deadline = Instant::now() + DEADLINE;
        let mut text = String::new();
        loop {
            let line = self.lines.recv_timeout(deadline.saturating_duration_since(Instant::now()));
            let line = line.unwrap_or_else(|why| panic!("{why}: no {wanted:?} in {text:?}"));
            text += &format!("{line}\n");
            if line.contains(wanted) {
                return text;
            }
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        let _has_ended = self.child.kill().and_then(|()| self.child.wait());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_watched_status_outlives_its_endpoint_on_a_terminal_and_in_a_pipe() {
    let mut cluster = Cluster::start(3).await;
    cluster.lead(1).await;
    let url = cluster.http(1).url().to_owned();
    let mut command = clean_command(PROGRAM);
    command.args(["status", "--watch", "--endpoints", &url]).env("TERM", "xterm");
    let pipe = Session::start(command);
    let screen = Session::on_terminal("metastore status --watch", &url);
    let mut piped = pipe.until(" leader=1 up=3/3 ");
    screen.iter().for_each(|it| drop(it.until("member 1 leads; 3 of 3 members answer")));

    cluster.node_mut(1).kill();
    piped += &pipe.until(" up=2/3 ");
    if let Some(screen) = &screen {
        let shown = screen.until("member 1 is silent") + &screen.until("2 of 3 members answer");
        assert!(shown.contains("A\x1b[2K\x1b[B\x1b[J\x1b[A"), "{shown}");
    }
    cluster.node_mut(2).kill();
    piped += &pipe.until(" read=failed");
    screen.iter().for_each(|it| drop(it.until("reads fail")));
    assert!(!piped.contains('\x1b'), "{piped}");

    let status = metastore(&["status", "--endpoints", cluster.http(3).url()]);
    let notes = String::from_utf8_lossy(&status.stderr);
    assert!(notes.contains("member 1 is silent for ") && notes.contains("start it"), "{notes}");
}

#[tokio::test(flavor = "multi_thread")]
async fn tab_completes_keys_and_members_and_runs_none_of_them() {
    let cluster = Cluster::start(1).await;
    let url = cluster.http(1).url();
    for key in ["app/db:a b$(echo ran)'!", "app/dir/one", "app/dir/two", "app/\u{1b}"] {
        report(&["put", key, "found it", "--endpoints", url]);
    }
    let offered = |line: &str| {
        report(&["__complete", "fish", &format!("m --endpoints {url} --timeout 60s {line}")])
    };
    assert_eq!(offered("get app/"), "app/db:a b$(echo ran)'!\napp/dir/\n");
    assert_eq!(offered("member remove "), "1\nmetastore-1\n");
    assert_eq!(offered("--user ada get app/"), "", "it must not ask for a password");
    let nobody = format!("m get --endpoints 127.0.0.1:{} ", free_port());
    assert_eq!(report(&["__complete", "fish", &nobody]), "");

    for (shell, setup) in [
        ("bash --norc", "source <(metastore completions bash)"),
        ("zsh -f", "autoload compinit; compinit -uD; source <(metastore completions zsh)"),
    ] {
        let program = shell.split(' ').next().unwrap_or_default();
        if Command::new(program).arg("--version").output().is_err() {
            skipped("completion", &format!("{program} is not installed"));
            continue;
        }
        let Some(mut session) =
            Session::on_terminal(&format!("env HISTFILE= METASTORE_TIMEOUT=60s {shell}"), url)
        else {
            return;
        };
        session.send(&format!("{setup}; echo set' 'up\n"));
        session.until("set up");
        for typed in ["get a\tdb:\t", "get 'app/db\t", "get \"app/db\t", "ge\tapp/di\to\t"] {
            session.send(&format!("metastore {typed}\n"));
            session.until("found it");
        }
        session.send("exit\n");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn objects_of_kubernetes_are_shown_with_their_fields_and_without_their_secrets() {
    let cluster = Cluster::start(1).await;
    let member = cluster.http(1);
    let run = |arguments: &[&str]| report(&[arguments, &["--endpoints", member.url()]].concat());
    let put = |key, name| {
        let fixtures = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/clients/kubernetes");
        run(&["put", key, &format!("@{fixtures}/{name}.bin")])
    };
    put("web", "deployment");
    put("web", "deployment-scaled");
    put("secret", "secret");
    member.put("plain", r#"{"b":[1],"a":"\u001b"}"#).await;

    let yaml = run(&["get", "web", "--pretty"]);
    assert!(yaml.contains("\nkind: Deployment\n") && yaml.contains("\n  replicas: 5\n"), "{yaml}");
    assert_eq!(member.expect(200, Method::GET, "/web?decode", "").await.text(), yaml);
    member.expect(400, Method::GET, "/plain?decode", "").await;
    assert_eq!(
        run(&["get", "plain", "--pretty"]),
        "{\n  \"b\": [\n    1\n  ],\n  \"a\": \"\\u001b\"\n}\n"
    );
    let patch = run(&["log", "web", "-p", "-n", "1"]);
    assert!(patch.contains(" put web Deployment default/web\n"), "{patch}");
    assert!(patch.contains("\n-  replicas: 3\n+  replicas: 5\n"), "{patch}");

    for command in [&["get", "secret", "--pretty"][..], &["log", "-p"], &["diff", "--from", "1"]] {
        let masked = run(command);
        assert!(
            masked.contains("password: (7 bytes hidden)") && !masked.contains("hunter2"),
            "{masked}"
        );
        assert!(run(&[command, &["--show-secrets"]].concat()).contains("password: hunter2"));
    }
    let line = json_lines(&run(&["get", "s", "--prefix", "--pretty", "-o", "json"])).remove(0);
    assert_eq!(line["object"]["data"]["password"], "(7 bytes hidden)");
    assert!(line["value"].is_null() && line["value_base64"].is_null(), "{line}");
}

#[test]
fn the_playground_shows_who_leads_and_what_its_client_noticed() {
    let site = crate::playground::Site::new();
    let line = format!("metastore playground --port {}", site.port);
    let Some(mut playground) = Session::on_terminal(&line, "") else { return };
    playground.until("no writes yet");
    playground.send("w");
    playground.until(" acknowledged, ");
    playground.send("2k");
    playground.until("killed member 2");
    playground.until(&format!("member 2  http://127.0.0.1:{}  down", site.port + 2));
    playground.until("leader     term");
    playground.until("writes/s");
    playground.send("q");
    playground.until("of them are there");
}
