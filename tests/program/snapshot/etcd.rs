//! Snapshots exchanged with etcd's own programs, in both directions.

use std::{
    fs,
    path::Path,
    process::{Child, Command, Stdio},
};

use serde_json::Value;

use crate::snapshot::{
    assert_same, client, fill, keys, leases, path,
    process::{Cluster, free_port, skipped},
    report, revision, status,
};

/// Returns whether these programs can be started. Reports the test as skipped if not.
fn have(tools: &[&str]) -> bool {
    let missing = tools.iter().find(|tool| Command::new(tool).arg("--help").output().is_err());
    if let Some(tool) = missing {
        skipped("snapshots with etcd's programs", &format!("{tool} is not installed"));
    }
    missing.is_none()
}

/// Runs an etcdctl command that must succeed. Returns its output.
fn etcdctl(arguments: &[&str]) -> String {
    let mut command = Command::new("etcdctl");
    command.env("ETCDCTL_API", "3").args(["--command-timeout", "30s", "--dial-timeout", "30s"]);
    let output = command.args(arguments).output().expect("start etcdctl");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "etcdctl {arguments:?}: {errors}");
    String::from_utf8(output.stdout).expect("UTF-8")
}

/// Single-member etcd. Dropping it kills the process.
struct Etcd {
    child: Child,
    port: u16,
}

impl Etcd {
    fn start(data_dir: &Path, peer_url: &str) -> Self {
        let etcd = Self::begin(data_dir, peer_url);
        etcdctl(&["--endpoints", &etcd.endpoint(), "endpoint", "status"]);
        etcd
    }

    /// Starts the process, and does not wait until it answers.
    fn begin(data_dir: &Path, peer_url: &str) -> Self {
        let port = free_port();
        let client_url = format!("http://127.0.0.1:{port}");
        let mut command = Command::new("etcd");
        command.arg("--data-dir").arg(data_dir);
        command.args(["--listen-client-urls", &client_url]);
        command.args(["--advertise-client-urls", &client_url]);
        command.args(["--listen-peer-urls", peer_url, "--initial-advertise-peer-urls", peer_url]);
        command.args(["--initial-cluster", &format!("default={peer_url}")]);
        let log = fs::File::create(data_dir.with_extension("log")).expect("a log file");
        command.stdout(Stdio::null()).stderr(log);
        let child = metastore_harness::spawn(command).expect("start etcd");
        Self { child, port }
    }

    fn endpoint(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        let _gone_already = self.child.kill();
        let _gone_already = self.child.wait();
    }
}

fn peer_url() -> String {
    format!("http://127.0.0.1:{}", free_port())
}

#[tokio::test(flavor = "multi_thread")]
async fn etcd_restores_a_snapshot_of_metastore() {
    if !have(&["etcd", "etcdctl"]) {
        return;
    }
    let cluster = Cluster::start(3).await;
    let mut ours = client(cluster.node(1).client_port()).await;
    fill(&mut ours).await;
    // Saves the snapshot with etcdctl, like users of etcd.
    let file = cluster.dir().join("backup.db");
    let endpoint = format!("127.0.0.1:{}", cluster.node(3).client_port());
    etcdctl(&["--endpoints", &endpoint, "snapshot", "save", path(&file)]);
    let theirs: Value =
        serde_json::from_str(&etcdctl(&["snapshot", "status", path(&file), "-w", "json"]))
            .expect("JSON");
    let own = status(&file);
    for name in ["hash", "revision", "totalKey", "totalSize"] {
        assert_eq!(own[name], theirs[name], "{name}");
    }

    let data_dir = cluster.dir().join("etcd");
    let peer_url = peer_url();
    etcdctl(&[
        "snapshot",
        "restore",
        path(&file),
        "--data-dir",
        path(&data_dir),
        "--initial-cluster",
        &format!("default={peer_url}"),
        "--initial-advertise-peer-urls",
        &peer_url,
    ]);
    let etcd = Etcd::start(&data_dir, &peer_url);
    let mut theirs = client(etcd.port).await;
    assert_same(&mut ours, &mut theirs).await;
    let last = revision(&mut ours).await;
    let put = theirs.put("k1", "after", None).await.expect("a put");
    assert_eq!(put.header().expect("a header").revision(), last + 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn metastore_restores_a_snapshot_of_etcd() {
    if !have(&["etcd", "etcdctl"]) {
        return;
    }
    let mut restored = Cluster::new(1);
    let etcd = Etcd::start(&restored.dir().join("etcd"), &peer_url());
    let mut theirs = client(etcd.port).await;
    fill(&mut theirs).await;
    // etcd responds to the compaction before it has finished. A snapshot from before or after its
    // end is valid.
    let file = restored.dir().join("backup.db");
    etcdctl(&["--endpoints", &etcd.endpoint(), "snapshot", "save", path(&file)]);
    let data = restored.dir().join("data");
    let url = restored.node(1).peer_url();
    let restore =
        ["snapshot", "restore", path(&file), "--data-dir", path(&data), "--cluster", &url];
    report(&restore);
    restored.start_all().await;
    let mut ours = client(restored.node(1).client_port()).await;
    assert_same(&mut theirs, &mut ours).await;
    let last = revision(&mut theirs).await;
    let put = ours.put("k1", "after", None).await.expect("a put");
    assert_eq!(put.header().expect("a header").revision(), last + 1);
    ours.lease_revoke(77).await.expect("the lease");
    assert_eq!(leases(&mut ours).await, []);
    let count = keys(&mut theirs, 0).await.expect("a read").len();
    assert_eq!(keys(&mut ours, 0).await.expect("a read").len(), count - 1);
}

/// Checks that a server asks for the passwords that [`users_go_to_metastore_and_back`] sets.
fn assert_asks_for_passwords(endpoint: &str) {
    let read = |login: &[&str]| {
        let mut command = Command::new("etcdctl");
        command.env("ETCDCTL_API", "3").args(["--endpoints", endpoint]).args(login);
        let output = command.args(["get", "a"]).output().expect("start etcdctl");
        let errors = String::from_utf8_lossy(&output.stderr).into_owned();
        if output.status.success() { Ok(output.stdout) } else { Err(errors) }
    };
    assert_eq!(read(&["--user", "ann:pass"]).expect("a read"), b"a\n1\n");
    let refused = |login: &[&str], reason: &str| {
        let errors = read(login).expect_err(reason);
        assert!(errors.contains(reason), "{login:?}: {errors}");
    };
    refused(&[], "user name is empty");
    refused(&["--user", "ann:wrong"], "authentication failed");
}

#[tokio::test(flavor = "multi_thread")]
async fn users_go_to_metastore_and_back() {
    if !have(&["etcd", "etcdctl"]) {
        return;
    }
    let mut restored = Cluster::new(1);
    let etcd = Etcd::start(&restored.dir().join("etcd"), &peer_url());
    for arguments in [
        &["put", "a", "1"][..],
        &["user", "add", "root:secret"],
        &["user", "grant-role", "root", "root"],
        &["user", "add", "ann:pass"],
        &["role", "add", "reader"],
        &["role", "grant-permission", "reader", "read", "a"],
        &["user", "grant-role", "ann", "reader"],
        &["auth", "enable"],
    ] {
        etcdctl(&[&["--endpoints", &etcd.endpoint()], arguments].concat());
    }
    let save = |endpoint: &str, file: &Path| {
        let login = ["--endpoints", endpoint, "--user", "root:secret"];
        etcdctl(&[&login[..], &["snapshot", "save", path(file)]].concat());
    };
    let file = restored.dir().join("backup.db");
    save(&etcd.endpoint(), &file);
    let data = restored.dir().join("data");
    let url = restored.node(1).peer_url();
    report(&["snapshot", "restore", path(&file), "--data-dir", path(&data), "--cluster", &url]);
    restored.start_all().await;
    let endpoint = format!("127.0.0.1:{}", restored.node(1).client_port());
    assert_asks_for_passwords(&endpoint);

    let (back, data) = (restored.dir().join("back.db"), restored.dir().join("etcd-again"));
    save(&endpoint, &back);
    let url = peer_url();
    let cluster = format!("default={url}");
    let place = ["--initial-cluster", &cluster, "--initial-advertise-peer-urls", &url];
    let restore = ["snapshot", "restore", path(&back), "--data-dir", path(&data)];
    etcdctl(&[&restore[..], &place].concat());
    let etcd = Etcd::begin(&data, &url);
    etcdctl(&["--endpoints", &etcd.endpoint(), "--user", "root:secret", "endpoint", "status"]);
    assert_asks_for_passwords(&etcd.endpoint());
}
