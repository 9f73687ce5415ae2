//! Users, with a member and with an installed etcd as the server.

use std::{
    fs::File,
    io::{BufRead as _, BufReader, Write as _},
    path::Path,
    process::{Child, Command, Stdio},
};

use etcd_client::Client;
use serde_json::{Value, json};

use crate::secure_commands::{
    certificates,
    process::{Cluster, eventually, free_port, metastore, refusal, report, skipped},
    text,
};

/// Single etcd with TLS and users. Dropping it kills the process.
struct Etcd {
    child: Child,
    url: String,
}

impl Etcd {
    /// Starts etcd with the user `root`, whose password is `secret`. Returns `None` where no etcd
    /// is installed.
    async fn start(certs: &Path) -> Option<Self> {
        for program in ["etcd", "etcdctl"] {
            if Command::new(program).arg("--help").output().is_err() {
                skipped("commands with users", &format!("{program} is not installed"));
                return None;
            }
        }
        let url = format!("https://127.0.0.1:{}", free_port());
        let peer_url = format!("http://127.0.0.1:{}", free_port());
        let mut command = Command::new("etcd");
        command.arg("--data-dir").arg(certs.join("etcd"));
        command.args(["--listen-client-urls", &url, "--advertise-client-urls", &url]);
        command.args(["--listen-peer-urls", &peer_url, "--initial-advertise-peer-urls", &peer_url]);
        command.args(["--initial-cluster", &format!("default={peer_url}")]);
        command.arg("--cert-file").arg(certs.join("member-localhost.crt"));
        command.arg("--key-file").arg(certs.join("member-localhost.key"));
        let log = File::create(certs.join("etcd.log")).expect("a log file");
        command.stdout(Stdio::null()).stderr(log);
        let child = metastore_harness::spawn(command).expect("start etcd");
        let etcd = Self { child, url };
        let ctl = |arguments: &[&str]| {
            let mut command = Command::new("etcdctl");
            command.env("ETCDCTL_API", "3").args(["--endpoints", &etcd.url, "--cacert"]);
            command.arg(certs.join("ca.crt")).args(arguments);
            command.output().expect("start etcdctl").status.success()
        };
        eventually("etcd serves", async || ctl(&["get", "x"]).then_some(())).await;
        assert!(ctl(&["user", "add", "root:secret"]));
        assert!(ctl(&["user", "grant-role", "root", "root"]));
        // Before the cluster has users, a password is not needed and does no harm.
        let ca = certs.join("ca.crt");
        let load = ["bench", "put", "--total", "5", "--endpoints", &etcd.url];
        report(&[&load[..], &["--cacert", text(&ca), "--user", "root:any"]].concat());
        assert!(ctl(&["auth", "enable"]));
        Some(etcd)
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        let _gone_already = self.child.kill();
        let _gone_already = self.child.wait();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_log_in() {
    let certs = certificates();
    let Some(etcd) = Etcd::start(certs.path()).await else { return };
    let ca = certs.path().join("ca.crt");
    let load = ["bench", "put", "--total", "50", "--endpoints", &etcd.url, "--cacert", text(&ca)];
    let backup = certs.path().join("backup.db");
    let save = ["snapshot", "save", text(&backup), "--endpoint", &etcd.url, "--cacert", text(&ca)];
    for command in [&load[..], &save] {
        let refused = refusal(&[command, &["--user", "root:wrong"]].concat());
        assert!(refused.contains("does not accept the user root"), "{refused}");
        assert!(refused.contains("invalid user ID or password"), "{refused}");
        assert!(!refused.contains("wrong"), "{refused}");
        let refused = refusal(command);
        assert!(refused.contains("user name is empty"), "{refused}");
        let told = report(&[command, &["--user", "root", "--password", "secret"]].concat());
        assert!(told.contains("(50 in") || told.contains("saved"), "{told}");
    }
    let watch = ["bench", "watch", "--watchers", "3", "--total", "5", "--user", "root:secret"];
    report(&[&watch[..], &load[4..]].concat());
    assert!(metastore(&["snapshot", "status", text(&backup)]).status.success());
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread")]
async fn login_comes_from_variables_or_from_the_terminal() {
    let certs = certificates();
    let Some(etcd) = Etcd::start(certs.path()).await else { return };
    // `script` gives the command a terminal.
    let mut command = Command::new("script");
    command.args(["-qec", r#""$PROGRAM" bench put --total 5 --endpoints "$URL""#, "/dev/null"]);
    // A warning about a variable of the tests would come before the prompt.
    command.env_clear();
    command.env("PROGRAM", env!("CARGO_BIN_EXE_metastore")).env("URL", &etcd.url);
    command.env("METASTORE_CACERT", certs.path().join("ca.crt")).env("METASTORE_USER", "root");
    let Ok(mut child) = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn() else {
        return skipped("a password from the terminal", "script is not installed");
    };
    let mut prompt = Vec::new();
    let mut screen = BufReader::new(child.stdout.take().expect("a pipe"));
    screen.read_until(b':', &mut prompt).expect("a prompt");
    assert_eq!(String::from_utf8_lossy(&prompt), "Password of root:");
    writeln!(child.stdin.as_mut().expect("a pipe"), "secret").expect("type the password");
    assert!(child.wait().expect("an exit code").success());

    for (password, is_right) in [("secret", true), ("wrong", false)] {
        let output = command.env("METASTORE_PASSWORD", password).output().expect("a run");
        assert_eq!(output.status.success(), is_right, "{output:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn members_accept_the_login_over_every_api() {
    let cluster = Cluster::start(1).await;
    let endpoint = format!("127.0.0.1:{}", cluster.node(1).client_port());
    let mut client = Client::connect([&endpoint], None).await.expect("connect");
    client.user_add("root", "secret", None).await.expect("a user");
    client.user_grant_role("root", "root").await.expect("a role");
    client.auth_enable().await.expect("authentication");
    let login = etcd_client::ConnectOptions::new().with_user("root", "secret");
    let mut client = Client::connect([&endpoint], Some(login)).await.expect("connect");
    for api in ["grpc", "http", "http2"] {
        let load = ["bench", "put", "--endpoints", &endpoint, "--api", api, "--json"];
        let refused = refusal(&[&load[..], &["--total", "5", "--user", "root:x"]].concat());
        assert!(refused.contains("does not accept the user root"), "{refused}");
        let begun = revision(&mut client).await;
        let own: Vec<String> = load.iter().map(|&text| text.to_owned()).collect();
        let running = tokio::task::spawn_blocking(move || {
            let load: Vec<&str> = own.iter().map(String::as_str).collect();
            report(&[&load[..], &["--duration", "2s", "--user", "root:secret"]].concat())
        });
        let is_writing = async || (revision(&mut client).await > begun).then_some(());
        eventually("the load has begun", is_writing).await;
        // The member forgets the tokens of a user whose password changes, so all clients have to
        // log in again.
        client.user_change_password("root", "secret").await.expect("a password");
        let told: Value = serde_json::from_str(&running.await.expect("a report")).expect("JSON");
        assert_eq!(told["errors"], json!({}), "{api}: {told:#}");
        let login = etcd_client::ConnectOptions::new().with_user("root", "secret");
        client = Client::connect([&endpoint], Some(login)).await.expect("connect");
    }
}

async fn revision(client: &mut Client) -> i64 {
    let response = client.get("none", None).await.expect("a read");
    response.header().expect("a header").revision()
}
