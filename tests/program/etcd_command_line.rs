//! A program named `etcd`, with the flags and variables of real deployments.

mod answers;
mod copies;
mod corners;
mod deployments;
mod directory;
mod files;
mod flags;
mod forks;
mod healing;
mod health;
mod held_calls;
mod imports;
mod listeners;
mod logs;
mod member;
mod members;
mod metrics;
mod moves;
mod one_way;
mod own_layout;
mod pages;
mod partial_restores;
mod root_password;
mod site;
mod slow_sources;

use std::{
    fs,
    os::unix::fs::symlink,
    path::PathBuf,
    process::{Child, Command, Output, Stdio},
};

use etcd_client::{Client, MemberAddOptions};
use reqwest::Method;
use tempfile::TempDir;

use crate::authority::{self, Authority};
use crate::process::{self, Endpoint, eventually, free_port};

/// Directory with a program named `etcd`.
struct Place(TempDir);

/// Running member. Dropping it kills the process.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _gone_already = self.0.kill();
        let _gone_already = self.0.wait();
    }
}

impl Place {
    fn new() -> Self {
        let dir = TempDir::with_prefix("metastore-test-").expect("a temporary directory");
        symlink(env!("CARGO_BIN_EXE_metastore"), dir.path().join("etcd")).expect("make a link");
        Self(dir)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn etcd(&self, flags: &[String]) -> Command {
        let mut command = Command::new(self.path("etcd"));
        command.args(flags).current_dir(self.0.path()).stdin(Stdio::null());
        command
    }

    /// Starts a member, with its log in a file of this name.
    fn start(&self, name: &str, mut command: Command) -> Running {
        let log = fs::File::create(self.path(name)).expect("make a log file");
        command.stdout(Stdio::null()).stderr(log);
        Running(metastore_harness::spawn(command).expect("start etcd"))
    }

    fn run(&self, flags: &[&str]) -> Output {
        let flags: Vec<_> = flags.iter().map(ToString::to_string).collect();
        self.etcd(&flags).output().expect("run etcd")
    }
}

/// Waits until a page answers 200.
async fn wait_for(endpoint: &Endpoint, page: &str) {
    eventually(page, async || {
        let answer = endpoint.request(Method::GET, page, "").await.ok()?;
        (answer.status == 200).then_some(())
    })
    .await;
}

fn url(scheme: &str, port: u16) -> String {
    format!("{scheme}://127.0.0.1:{port}")
}

#[tokio::test(flavor = "multi_thread")]
async fn flags_of_kubeadm_start_a_member() {
    let place = Place::new();
    let authority = Authority::new(place.0.path(), "ca");
    let files = authority.issue("server", |_| {});
    let (client, peer, metrics) = (free_port(), free_port(), free_port());
    let (client_url, peer_url) = (url("https", client), url("https", peer));
    let flags = [
        format!("--advertise-client-urls={client_url}"),
        format!("--cert-file={}", files.cert()),
        "--client-cert-auth=true".to_owned(),
        format!("--data-dir={}", place.path("etcd-data").display()),
        "--feature-gates=InitialCorruptCheck=true".to_owned(),
        format!("--initial-advertise-peer-urls={peer_url}"),
        format!("--initial-cluster=host={peer_url}"),
        format!("--key-file={}", files.key()),
        format!("--listen-client-urls={client_url},https://127.0.0.2:{client}"),
        format!("--listen-metrics-urls={}", url("http", metrics)),
        format!("--listen-peer-urls={peer_url}"),
        "--name=host".to_owned(),
        format!("--peer-cert-file={}", files.cert()),
        "--peer-client-cert-auth=true".to_owned(),
        format!("--peer-key-file={}", files.key()),
        format!("--peer-trusted-ca-file={}", authority.file()),
        "--snapshot-count=10000".to_owned(),
        format!("--trusted-ca-file={}", authority.file()),
        "--watch-progress-notify-interval=5s".to_owned(),
    ];
    let _member = place.start("log", place.etcd(&flags));
    let monitoring = Endpoint::new(1, metrics);
    for probe in ["/readyz", "/livez", "/health?exclude=NOSPACE&serializable=true", "/metrics"] {
        wait_for(&monitoring, probe).await;
    }
    let secure = Endpoint::secure(1, client, authority.client(Some(&files)));
    // The key `health`.
    secure.expect(200, Method::POST, "/v3/kv/put", r#"{"key":"aGVhbHRo"}"#).await;
    let page = secure.request(Method::GET, "/health", "").await.expect("an answer");
    assert!(page.text().contains("\"health\":\"true\""), "a key hides the page: {page:?}");
    let anonymous = Endpoint::secure(1, client, authority.client(None));
    assert!(anonymous.request(Method::GET, "/health", "").await.is_err());
    let log = place.logged("log", member::READY).await;
    let line = log.lines().find(|line| line.contains("ready to serve client requests"));
    let line: serde_json::Value = serde_json::from_str(line.expect("the line")).expect("JSON");
    assert_eq!(line["level"], "info");
}

#[tokio::test(flavor = "multi_thread")]
async fn members_found_a_cluster_join_it_and_restart() {
    let place = Place::new();
    let ports: Vec<(u16, u16)> = (0..4).map(|_| (free_port(), free_port())).collect();
    let listed = |number: usize| format!("m{number}={}", url("http", ports[number].1));
    let own = |number: usize| {
        let (client, peer) = (url("http", ports[number].0), url("http", ports[number].1));
        vec![
            format!("--name=m{number}"),
            "--strict-reconfig-check=false".to_owned(),
            format!("--listen-client-urls={client}"),
            format!("--advertise-client-urls={client}"),
            format!("--listen-peer-urls={peer}"),
        ]
    };
    let founder = |number: usize| {
        // Each member may have the list in another order.
        let list: Vec<_> = (0..3).map(|offset| listed((number + offset) % 3)).collect();
        let peer = url("http", ports[number].1);
        let more = [
            format!("--initial-cluster={}", list.join(",")),
            format!("--initial-advertise-peer-urls={peer}"),
        ];
        place.start(&format!("log-{number}"), place.etcd(&[own(number), more.to_vec()].concat()))
    };
    let mut members: Vec<_> = (0..3).map(founder).collect();
    let endpoint = |number: usize| Endpoint::new(1, ports[number].0);
    for number in 0..3 {
        wait_for(&endpoint(number), "/readyz").await;
    }
    endpoint(0).put("key", "value").await;

    // As `etcdctl member add` prints it, from the answer to the addition.
    let peer = url("http", ports[3].1);
    let mut client = Client::connect([url("http", ports[0].0)], None).await.expect("a client");
    let added = client.member_add([peer.clone()], None::<MemberAddOptions>).await;
    let added = added.expect("the member is added");
    let names = added.member_list().iter().map(|member| {
        let name = if member.peer_urls().contains(&peer) { "m3" } else { member.name() };
        format!("{name}={}", member.peer_urls()[0])
    });
    let mut joining = place.etcd(&own(3));
    joining.env("ETCD_INITIAL_CLUSTER", names.collect::<Vec<_>>().join(","));
    joining.env("ETCD_INITIAL_ADVERTISE_PEER_URLS", &peer);
    joining.env("ETCD_INITIAL_CLUSTER_STATE", "existing");
    let _joined = place.start("log-3", joining);
    wait_for(&endpoint(3), "/readyz").await;
    assert_eq!(endpoint(3).get("key").await.as_deref(), Some("value"));

    // A restart needs no flags about the cluster.
    drop(members.remove(1));
    let _restarted = place.start("log-1", place.etcd(&own(1)));
    wait_for(&endpoint(1), "/readyz").await;
    assert_eq!(endpoint(1).get("key").await.as_deref(), Some("value"));
}

#[test]
fn exit_codes_and_texts_are_those_of_etcd() {
    let place = Place::new();
    let version = place.run(&["--version"]);
    let text = String::from_utf8(version.stdout).expect("text");
    assert!(version.status.success());
    let number = text.lines().next().and_then(|line| line.split(' ').nth(2));
    assert!(number.is_some_and(|number| number.starts_with("3.")), "{text}");
    for (flags, code, expected) in [
        (&["--bogus"][..], 2, "flag provided but not defined: -bogus"),
        (&["version"], 1, "is not a valid flag"),
        (&["--listen-client-urls=http://localhost:1"], 1, "--advertise-client-urls is required"),
        (&["--election-timeout=300"], 1, "should be at least as 5 times as"),
    ] {
        let refused = place.run(flags);
        let text = String::from_utf8_lossy(&refused.stderr).into_owned();
        assert_eq!(refused.status.code(), Some(code), "{flags:?}: {text}");
        assert!(text.contains(expected), "{flags:?}: {text}");
    }
}
