//! Snapshots of a running cluster: saved, inspected, restored into a new cluster, and exchanged
//! with etcd's own programs where those are installed.

mod etcd;
mod schedule;

use std::{fs, path::Path};

use crate::process::{self, Cluster, refusal, report};
use etcd_client::{Client, Compare, CompareOp, GetOptions, PutOptions, Txn, TxnOp};
use serde_json::Value;

fn path(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

fn status(file: &Path) -> Value {
    let text = report(&["snapshot", "status", path(file), "-w", "json"]);
    serde_json::from_str(&text).expect("JSON")
}

async fn client(port: u16) -> Client {
    Client::connect([format!("127.0.0.1:{port}")], None).await.expect("connect")
}

/// Key, value, create revision, mod revision, version and lease of a key in a range.
type Shown = (Vec<u8>, Vec<u8>, i64, i64, i64, i64);

/// Returns all keys at a revision, or the error of the read. Revision 0 selects the current one.
async fn keys(client: &mut Client, revision: i64) -> Result<Vec<Shown>, String> {
    let options = GetOptions::new().with_all_keys().with_revision(revision);
    let response = client.get("", Some(options)).await.map_err(|error| error.to_string())?;
    let shown = response.kvs().iter().map(|kv| {
        let (created, modified) = (kv.create_revision(), kv.mod_revision());
        let (key, value) = (kv.key().to_vec(), kv.value().to_vec());
        (key, value, created, modified, kv.version(), kv.lease())
    });
    Ok(shown.collect())
}

async fn revision(client: &mut Client) -> i64 {
    let response = client.get("none", None).await.expect("a read");
    response.header().expect("a header").revision()
}

/// Returns the leases with their granted TTL and their keys.
async fn leases(client: &mut Client) -> Vec<(i64, i64, Vec<Vec<u8>>)> {
    let mut found = Vec::new();
    for lease in client.leases().await.expect("leases").leases() {
        let options = etcd_client::LeaseTimeToLiveOptions::new().with_keys();
        let time = client.lease_time_to_live(lease.id(), Some(options)).await.expect("a lease");
        found.push((time.id(), time.granted_ttl(), time.keys().to_vec()));
    }
    found.sort();
    found
}

/// Writes keys, a lease, a transaction and deletions, with a compaction in the middle.
async fn fill(client: &mut Client) {
    client
        .lease_grant(600, Some(etcd_client::LeaseGrantOptions::new().with_id(77)))
        .await
        .expect("a lease");
    for n in 0..40 {
        client.put(format!("k{}", n % 8), format!("{n}"), None).await.expect("a put");
    }
    let attached = PutOptions::new().with_lease(77);
    client.put("leased", "77", Some(attached)).await.expect("a put");
    client.delete("k3", None).await.expect("a deletion");
    let middle = revision(client).await;
    client.compact(middle, None).await.expect("a compaction");
    let writes = ["t1", "t2", "t3"].map(|key| TxnOp::put(key, "txn", None));
    let always = [Compare::version("none", CompareOp::Equal, 0)];
    let txn = Txn::new().when(always).and_then(writes);
    client.txn(txn).await.expect("a transaction");
    client.put("k3", "again", None).await.expect("a put");
    client.delete("k4", None).await.expect("a deletion");
    client.put("binary", vec![0, 255, 10], None).await.expect("a put");
}

/// Checks that both clusters return the same keys at every revision, and have the same leases.
async fn assert_same(one: &mut Client, other: &mut Client) {
    let last = revision(one).await;
    assert_eq!(revision(other).await, last);
    let mut readable = 0;
    for revision in 0..=last {
        let expected = keys(one, revision).await;
        readable += usize::from(expected.is_ok());
        assert_eq!(keys(other, revision).await, expected, "at revision {revision}");
    }
    assert!((4..last as usize).contains(&readable), "{readable} of {last} can be read");
    let expected = leases(one).await;
    assert!(!expected.is_empty());
    assert_eq!(leases(other).await, expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_is_restored_from_a_saved_snapshot() {
    let cluster = Cluster::start(3).await;
    let mut saved = client(cluster.node(1).client_port()).await;
    fill(&mut saved).await;
    let file = cluster.dir().join("backup.db");
    let endpoint = format!("http://127.0.0.1:{}", cluster.node(2).client_port());
    let save = ["snapshot", "save", path(&file), "--endpoint", &endpoint];
    let text = report(&save);
    let last = revision(&mut saved).await;
    assert!(text.contains(&format!("revision {last}")), "{text}");
    assert!(refusal(&save).contains("exists already"));
    assert!(!cluster.dir().join("backup.db.part").exists());
    assert_eq!(status(&file)["revision"], last);

    let mut restored = Cluster::new(1);
    let data = restored.dir().join("data");
    let url = restored.node(1).peer_url();
    let restore =
        ["snapshot", "restore", path(&file), "--data-dir", path(&data), "--cluster", &url];
    let text = report(&restore);
    assert!(text.contains("start it with: metastore --id 1"), "{text}");
    assert!(refusal(&restore).contains("exists already"));
    restored.start_all().await;
    let mut again = client(restored.node(1).client_port()).await;
    assert_same(&mut saved, &mut again).await;
    let old = cluster.http(1).status("cluster_id").await;
    let new = restored.http(1).status("cluster_id").await;
    assert_ne!(old, new, "the restored cluster must be another one");

    // The restored cluster accepts writes and a new member, and its members stay consistent.
    let put = again.put("k1", "after", None).await.expect("a put");
    assert_eq!(put.header().expect("a header").revision(), last + 1);
    restored.join(2, 1).await;
    restored.http(2).put("k2", "grown").await;
    restored.assert_same_state().await;
    again.lease_revoke(77).await.expect("the lease");
    assert_eq!(restored.http(2).get("leased").await, None);
    assert_eq!(saved.get("leased", None).await.expect("a read").count(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_with_a_bumped_revision_never_reuses_a_revision() {
    let cluster = Cluster::start(1).await;
    let mut saved = client(cluster.node(1).client_port()).await;
    fill(&mut saved).await;
    let file = cluster.dir().join("backup.db");
    let endpoint = format!("127.0.0.1:{}", cluster.node(1).client_port());
    report(&["snapshot", "save", path(&file), "--endpoint", &endpoint]);
    let last = revision(&mut saved).await;

    let mut restored = Cluster::new(1);
    let data = restored.dir().join("data");
    let url = restored.node(1).peer_url();
    let restore =
        ["snapshot", "restore", path(&file), "--data-dir", path(&data), "--cluster", &url];
    let bump = [&restore[..], &["--bump-revision", "1000000"]].concat();
    assert!(refusal(&bump).contains("only work together"));
    report(&[&bump[..], &["--mark-compacted"]].concat());
    restored.start_all().await;
    let mut again = client(restored.node(1).client_port()).await;
    assert_eq!(revision(&mut again).await, last + 1_000_000);
    assert_eq!(keys(&mut again, 0).await, keys(&mut saved, 0).await);
    assert!(keys(&mut again, last).await.expect_err("forgotten").contains("compacted"));
    let put = again.put("k1", "after", None).await.expect("a put");
    assert_eq!(put.header().expect("a header").revision(), last + 1_000_001);
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_of_a_damaged_snapshot_is_refused_and_leaves_no_files() {
    let cluster = Cluster::start(1).await;
    fill(&mut client(cluster.node(1).client_port()).await).await;
    let file = cluster.dir().join("backup.db");
    let endpoint = format!("127.0.0.1:{}", cluster.node(1).client_port());
    report(&["snapshot", "save", path(&file), "--endpoint", &endpoint]);

    let data = cluster.dir().join("restored");
    let damaged = cluster.dir().join("damaged.db");
    let restore = ["snapshot", "restore", path(&damaged), "--data-dir", path(&data)];
    let whole = fs::read(&file).expect("the file");
    let mut content = whole.clone();
    // Damages the first page that is not a meta page.
    content[2 * 4096 + 100] ^= 0x40;
    fs::write(&damaged, &content).expect("write a file");
    assert!(refusal(&restore).contains("checksum"));
    assert!(refusal(&["snapshot", "status", path(&damaged)]).contains("checksum"));
    for (content, reason) in [
        (&whole[..whole.len() - 32], "has no checksum"),
        (&whole[..whole.len() / 2], "has no checksum"),
        (b"".as_slice(), "has no checksum"),
    ] {
        fs::write(&damaged, content).expect("write a file");
        assert!(refusal(&restore).contains(reason));
    }
    let skipping = [&restore[..], &["--skip-hash-check"]].concat();
    fs::write(&damaged, &whole[..8192]).expect("write a file");
    refusal(&skipping);
    fs::remove_file(&damaged).expect("remove it");
    assert!(refusal(&restore).contains("No such file"));
    assert!(!data.join("1").exists());
    let left = fs::read_dir(&data).map_or(0, Iterator::count);
    assert_eq!(left, 0, "something half-done was left");
    fs::write(&damaged, &whole[..whole.len() - 32]).expect("write a file");
    report(&skipping);

    let two = [&restore[..], &["--id", "2", "--cluster", "http://a:1,http://b:1"]].concat();
    assert!(refusal(&two).contains("more than one member"));
    let other = [&restore[..], &["--id", "2", "--cluster", "1=http://a:1"]].concat();
    assert!(refusal(&other).contains("does not name member 2"));
}

#[tokio::test(flavor = "multi_thread")]
async fn saving_a_snapshot_from_an_unreachable_member_fails() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("backup.db");
    let endpoint = format!("http://127.0.0.1:{}", process::free_port());
    let text = refusal(&["snapshot", "save", path(&file), "--endpoint", &endpoint]);
    assert!(text.contains("cannot get a snapshot"), "{text}");
    let text = refusal(&["snapshot", "save", path(&file), "--endpoint", "http://"]);
    assert!(text.contains("--endpoint"), "{text}");
    assert_eq!(fs::read_dir(dir.path()).expect("the directory").count(), 0);
}

/// Runs a script in a shell, in this directory, with the program as `$0`.
fn shell(script: &str, directory: &Path) -> std::process::Output {
    let mut command = std::process::Command::new("sh");
    command.args(["-c", script, env!("CARGO_BIN_EXE_metastore")]).current_dir(directory);
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("METASTORE_") {
            command.env_remove(name);
        }
    }
    command.output().expect("a shell")
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_can_be_saved_to_standard_output() {
    let cluster = Cluster::start(1).await;
    let mut saved = client(cluster.node(1).client_port()).await;
    fill(&mut saved).await;
    let endpoint = format!("http://127.0.0.1:{}", cluster.node(1).client_port());
    let dir = tempfile::tempdir().expect("a directory");
    let script = format!("\"$0\" snapshot save - --endpoint {endpoint} | gzip > backup.gz");
    let output = shell(&script, dir.path());
    let told = String::from_utf8(output.stderr).expect("UTF-8");
    assert!(told.contains("to standard output; the checksum is right"), "{told}");
    let names: Vec<_> = fs::read_dir(dir.path()).expect("the directory").flatten().collect();
    assert_eq!(names.len(), 1, "{names:?}");

    let file = dir.path().join("backup.db");
    assert!(shell("gunzip < backup.gz > backup.db", dir.path()).status.success());
    assert_eq!(status(&file)["revision"], revision(&mut saved).await);
    assert_eq!(status(&file)["sha256"], true);
    let same = dir.path().join("same.db");
    report(&["snapshot", "save", path(&same), "--endpoint", &endpoint]);
    assert_eq!(status(&file), status(&same));

    // A write error on standard output makes the command fail.
    let script = format!("\"$0\" snapshot save - --endpoint {endpoint} > /dev/full");
    let full = shell(&script, dir.path());
    let told = String::from_utf8(full.stderr).expect("UTF-8");
    assert!(told.starts_with("metastore: cannot write to standard output: "), "{told}");
    assert_eq!(full.status.code(), Some(1));
}

#[test]
fn a_terminal_gets_no_snapshot() {
    let dir = tempfile::tempdir().expect("a directory");
    // `script` from util-linux runs a program in a terminal.
    let output = shell("script -qec \"$0 snapshot save -\" /dev/null", dir.path());
    if output.status.code() == Some(127) {
        process::skipped("a_terminal_gets_no_snapshot", "script is not installed");
        return;
    }
    let told = String::from_utf8(output.stdout).expect("UTF-8");
    assert!(told.contains("a snapshot is binary and cannot be written to a terminal; "), "{told}");
    assert_eq!(output.status.code(), Some(1));
}

#[test]
fn snapshot_endpoints_must_be_urls() {
    for (endpoint, reason) in [
        ("http://127.0.0.1:1,http://", "it is no host with a port"),
        ("ftp://127.0.0.1:1", "it does not begin with http://"),
    ] {
        let text = refusal(&["snapshot", "save", "none/backup.db", "--endpoint", endpoint]);
        assert!(text.contains(reason), "{text}");
    }
}

/// A member that has lost its quorum can still serve its data for a backup.
#[tokio::test(flavor = "multi_thread")]
async fn snapshot_can_be_saved_from_a_member_without_a_quorum() {
    let mut cluster = Cluster::start(3).await;
    cluster.http(1).put("key", "value").await;
    cluster.assert_same_state().await;
    cluster.node_mut(2).kill();
    cluster.node_mut(3).kill();
    let file = cluster.dir().join("backup.db");
    let endpoint = format!("127.0.0.1:{}", cluster.node(1).client_port());
    report(&["snapshot", "save", path(&file), "--endpoint", &endpoint]);
    assert_eq!(status(&file)["revision"], 2);
}

#[test]
fn a_restore_from_a_directory_without_snapshots_is_refused() {
    let dir = tempfile::tempdir().expect("a directory");
    std::fs::write(dir.path().join("other.db"), "").expect("write");
    let dir = dir.path().to_str().expect("UTF-8");
    let text = refusal(&["snapshot", "restore", "--dir", dir]);
    assert!(text.contains("holds no file of `snapshot save --dir`"), "{text}");
}
