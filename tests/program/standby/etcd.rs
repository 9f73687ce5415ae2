//! Standbys of a real etcd: the one that `ETCD_PROGRAM` names, or else the one on the `PATH`.

use std::{
    env, fs,
    io::{BufRead as _, BufReader},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use etcd_client::{
    AlarmAction, AlarmType, Client, CompactionOptions, ConnectOptions, WatchOptions,
};
use metastore::{proto::mvccpb::KeyValue, storage::bolt::Writer};
use metastore_harness::{built_binary, clean_command};
use prost::Message as _;
use reqwest::Method;
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use tempfile::TempDir;
use tokio::time::timeout;

use super::{
    connect, fill, keys, read_only, refused, run, start_standby, until_equal_at, until_role, urls,
};
use crate::process::{Cluster, DEADLINE, Node, eventually, skipped};

/// Single-member etcd. Dropping it kills the process.
struct Etcd {
    node: Node,
    dir: TempDir,
}

impl Etcd {
    /// Starts an etcd, or reports the test as skipped if none is installed.
    async fn start() -> Option<(Self, Client)> {
        if program().arg("--version").output().is_err() {
            skipped("standbys of etcd", "etcd is not installed");
            return None;
        }
        let dir = TempDir::with_prefix("metastore-test-").expect("a temporary directory");
        let mut etcd = Self { node: Node::new(1, dir.path()), dir };
        let client = etcd.run("data").await;
        Some((etcd, client))
    }

    /// Starts the process on a data directory, and waits until it serves.
    async fn run(&mut self, data: &str) -> Client {
        let url = self.url();
        let peer_url = self.node.peer_url();
        let mut command = program();
        command.arg("--data-dir").arg(self.dir.path().join(data));
        command.args(["--listen-client-urls", &url, "--advertise-client-urls", &url]);
        command.args(["--listen-peer-urls", &peer_url, "--initial-advertise-peer-urls", &peer_url]);
        command.args(["--initial-cluster", &format!("default={peer_url}"), "--bcrypt-cost=4"]);
        self.node.spawn_command(command);
        let serves = async || {
            let mut client = Client::connect([&url], None).await.ok()?;
            client.get("key", None).await.ok().map(|_| client)
        };
        eventually("an etcd that serves", serves).await
    }

    /// Makes a data directory from a snapshot file.
    fn restore(&self, file: &Path, data: &str) {
        let peer_url = self.node.peer_url();
        let mut command = Command::new(restoring_program());
        command.args(["snapshot", "restore"]).arg(file);
        command.arg("--data-dir").arg(self.dir.path().join(data));
        command.args(["--initial-advertise-peer-urls", &peer_url]);
        command.args(["--initial-cluster", &format!("default={peer_url}")]);
        let output = command.output().expect("etcdutl or etcdctl");
        assert!(output.status.success(), "{output:?}");
    }

    fn url(&self) -> String {
        self.node.http().url().to_owned()
    }
}

fn program() -> Command {
    Command::new(env::var_os("ETCD_PROGRAM").unwrap_or("etcd".into()))
}

/// Returns the `etcdutl` beside the etcd, or else `etcdctl`, which has its commands in etcd 3.4.
fn restoring_program() -> PathBuf {
    let beside = Path::new(program().get_program()).with_file_name("etcdutl");
    let is_installed = Command::new(&beside).arg("version").output().is_ok();
    if is_installed { beside } else { "etcdctl".into() }
}

/// Starts `metastore promote`, and returns once it waits for the operator to stop etcd.
fn promote_until_fenced(standby: &Cluster) -> Child {
    let mut command = clean_command(built_binary().expect("the program"));
    command.args(["promote", "--timeout", "60s", "--endpoints", &urls(standby)]);
    let mut child = command.stdout(Stdio::piped()).spawn().expect("the program starts");
    let mut lines = BufReader::new(child.stdout.as_mut().expect("a pipe")).lines();
    let waits = lines.any(|line| line.expect("a line").contains("Stop all of etcd"));
    assert!(waits, "the promotion has ended early");
    child
}

#[tokio::test(flavor = "multi_thread")]
async fn a_promotion_can_be_aborted_and_ends_when_etcd_is_stopped() {
    let Some((mut etcd, mut source)) = Etcd::start().await else { return };
    let copied = fill(&mut source, "copied").await;
    source.compact(copied - 2, None).await.expect("a compaction");
    let mut standby = start_standby(1, &etcd.url(), &[]).await;
    until_equal_at(&standby, copied).await;
    let streamed = fill(&mut source, "streamed").await;
    source.compact(streamed - 5, None).await.expect("a compaction");
    until_equal_at(&standby, streamed).await;

    let mut aborted = promote_until_fenced(&standby);
    let refusal = source.put("key", "x", None).await.expect_err("the fence holds");
    assert!(refusal.to_string().contains("corrupt cluster"), "{refusal}");
    run(&standby, &["promote", "--abort"]);
    assert_eq!(aborted.wait().expect("its end").code(), Some(1));
    source.put("key", "x", None).await.expect("the source is as it was");
    let lease = source.lease_grant(77, None).await.expect("a lease").id();
    let expected = keys(&mut source, 0).await;

    // The promotion outlasts the command, and the member.
    let mut interrupted = promote_until_fenced(&standby);
    interrupted.kill().and_then(|()| interrupted.wait()).expect("its end");
    standby.node_mut(1).kill();
    standby.start_all().await;
    let mut repeated = promote_until_fenced(&standby);
    source.role_add("late").await.expect("etcd changes users despite the fence");
    let has_role = async || run(&standby, &["role", "list"]).contains("late").then_some(());
    eventually("the role", has_role).await;
    etcd.node.kill();
    assert!(repeated.wait().expect("its end").success());
    let mut copy = connect(standby.http(1).url()).await;
    assert_eq!(keys(&mut copy, 0).await, expected);
    assert_eq!(copy.lease_time_to_live(lease, None).await.expect("a lease").granted_ttl(), 77);
    standby.http(1).put("key", "y").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_that_returns_leaves_a_disarmed_etcd_writable() {
    let Some((etcd, mut source)) = Etcd::start().await else { return };
    source.put("key", "x", None).await.expect("a put");
    let mut standby = start_standby(1, &etcd.url(), &[]).await;
    until_equal_at(&standby, 2).await;
    let mut interrupted = promote_until_fenced(&standby);
    interrupted.kill().and_then(|()| interrupted.wait()).expect("its end");
    standby.node_mut(1).kill();
    let disarm =
        Command::new("etcdctl").args(["alarm", "disarm", "--endpoints", &etcd.url()]).output();
    assert!(disarm.expect("etcdctl").status.success());
    source.put("key", "y", None).await.expect("the fence is lifted");

    standby.start_all().await;
    standby.node(1).wait_log("somebody has lifted it").await;
    until_role(&standby, "the abort", |role| role["promotion"].is_null()).await;
    source.put("key", "z", None).await.expect("no new fence");
    until_equal_at(&standby, 4).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_way_back_to_etcd_keeps_revisions_leases_and_users() {
    let Some((mut etcd, mut source)) = Etcd::start().await else { return };
    let copied = fill(&mut source, "before").await;
    let standby = start_standby(1, &etcd.url(), &[]).await;
    until_equal_at(&standby, copied).await;
    let mut promotion = promote_until_fenced(&standby);
    etcd.node.kill();
    assert!(promotion.wait().expect("its end").success());
    let mut moved = connect(standby.http(1).url()).await;
    let last = fill(&mut moved, "after").await;
    let lease = moved.lease_grant(77, None).await.expect("a lease").id();
    moved.user_add("ann", "word", None).await.expect("a user");

    run(&standby, &["freeze"]);
    let file = etcd.dir.path().join("back.db");
    run(&standby, &["snapshot", "save", &file.display().to_string()]);
    etcd.restore(&file, "restored");
    let mut back = etcd.run("restored").await;
    for revision in [copied, last] {
        assert_eq!(keys(&mut back, revision).await, keys(&mut moved, revision).await);
    }
    assert_eq!(back.lease_time_to_live(lease, None).await.expect("a lease").granted_ttl(), 77);
    assert_eq!(back.user_list().await.expect("the users").users(), ["ann"]);
    // Neither the fence nor the freeze comes back, and a watch goes on where it was.
    let resumed = WatchOptions::new().with_all_keys().with_start_revision(last + 1);
    let mut watch = back.watch("", Some(resumed)).await.expect("a watch");
    back.put("key", "x", None).await.expect("a put");
    let event = loop {
        let answer = timeout(DEADLINE, watch.message()).await.expect("an event in time");
        if let [event] = answer.expect("an answer").expect("an answer").events() {
            break event.kv().expect("a key").clone();
        }
    };
    assert_eq!((event.key(), event.mod_revision()), (&b"key"[..], last + 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_silent_etcd_needs_the_word_of_the_operator() {
    let Some((mut etcd, mut source)) = Etcd::start().await else { return };
    source.put("key", "x", None).await.expect("a put");
    let standby = start_standby(1, &etcd.url(), &[]).await;
    until_equal_at(&standby, 2).await;
    assert!(refused(&standby, &["promote", "--source-stopped"]).contains("no promotion waits"));
    let mut waiting = promote_until_fenced(&standby);
    etcd.node.pause();
    let is_silent = |role: &serde_json::Value| role["lag_seconds"].as_u64() > Some(7);
    until_role(&standby, "a long silence", is_silent).await;
    assert!(waiting.try_wait().expect("its state").is_none(), "silence is no proof");
    run(&standby, &["promote", "--source-stopped"]);
    assert!(waiting.wait().expect("its end").success());
    standby.http(1).put("key", "y").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_that_has_lost_copied_revisions_is_refused_for_good() {
    let compactions = [("another record", 4), ("another key at the compaction", 2)];
    let signs = ["a lower revision", "another value", "another key"].map(|sign| (sign, 0));
    for (sign, compaction) in signs.into_iter().chain(compactions) {
        let Some((mut etcd, mut source)) = Etcd::start().await else { return };
        source.put("key", "copied", None).await.expect("a put");
        let mut standby = start_standby(1, &etcd.url(), &[]).await;
        until_equal_at(&standby, 2).await;
        standby.node_mut(1).kill();
        etcd.node.kill();
        let mut source = etcd.run("restored").await;
        let has_diverged = |role: &Value| role["problems"].to_string().contains("lost revisions");
        if sign == "a lower revision" {
            standby.start_all().await;
            until_role(&standby, sign, has_diverged).await;
        }
        let first = if sign == "another value" { "key" } else { "other" };
        for key in [first, "later", "last"] {
            source.put(key, "restored", None).await.expect("a put");
        }
        if compaction != 0 {
            source.compact(compaction, None).await.expect("a compaction");
        }
        standby.start_all().await;
        until_role(&standby, sign, has_diverged).await;
        assert!(read_only(&standby, Method::GET, "/later").await.contains("lost revisions"));
        assert_eq!(standby.http(1).get_stale("later").await, None, "{sign}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_copy_is_refused_if_any_record_is_older_than_the_standby_has_it() {
    let Some((mut etcd, mut source)) = Etcd::start().await else { return };
    for key in ["key", "common", "key"] {
        source.put(key, "x", None).await.expect("a put");
    }
    let mut standby = start_standby(1, &etcd.url(), &[]).await;
    until_equal_at(&standby, 4).await;
    standby.node_mut(1).kill();
    etcd.node.kill();
    let mut source = etcd.run("restored").await;
    for key in ["key", "common", "later", "later"] {
        source.put(key, "x", None).await.expect("a put");
    }
    let physical = CompactionOptions::new().with_physical();
    source.compact(5, Some(physical)).await.expect("a compaction");
    standby.start_all().await;
    let has_diverged = |role: &Value| role["problems"].to_string().contains("lost revisions");
    until_role(&standby, "a refusal", has_diverged).await;
    assert_eq!(standby.http(1).get_stale("later").await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_keys_are_copied_while_the_users_cannot_be() {
    let Some((etcd, mut source)) = Etcd::start().await else { return };
    source.user_add("root", "word", None).await.expect("a user");
    source.role_add("root").await.expect("a role");
    source.user_grant_role("root", "root").await.expect("a grant");
    source.put("key", "public", None).await.expect("a put");
    let standby = start_standby(1, &etcd.url(), &[]).await;
    until_equal_at(&standby, 2).await;
    source.put("key", "watched", None).await.expect("a put");
    until_equal_at(&standby, 3).await;
    source.auth_enable().await.expect("users are on");
    let login = ConnectOptions::new().with_user("root", "word");
    let source = Client::connect([etcd.url()], Some(login)).await.expect("a login");
    let lag = async || standby.http(1).try_status().await?["replication"]["lag_seconds"].as_u64();
    // etcd keeps the standby's watch open, and the writes keep it from asking why it is silent.
    for (value, seconds) in [("before the next poll", 6), ("secret", 8)] {
        eventually("a longer lag", async || {
            source.clone().put("key", value, None).await.expect("a put");
            (lag().await >= Some(seconds)).then_some(())
        })
        .await;
    }
    assert_ne!(standby.http(1).get_stale("key").await.expect("the key"), "secret");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_difference_raises_an_alarm_and_forbids_the_promotion() {
    let Some((mut etcd, mut source)) = Etcd::start().await else { return };
    source.put("key", "first", None).await.expect("a put");
    source.put("last", "same", None).await.expect("a put");
    let mut standby = start_standby(1, &etcd.url(), &[]).await;
    until_equal_at(&standby, 3).await;
    // Another etcd with the same cluster ID and the same last revision.
    standby.node_mut(1).kill();
    etcd.node.kill();
    let mut source = etcd.run("other").await;
    source.put("key", "second", None).await.expect("a put");
    source.put("last", "same", None).await.expect("a put");
    standby.start_all().await;
    until_role(&standby, "a difference", |role| role["different_revision"] == 3).await;
    assert!(run(&standby, &["alarm", "list"]).contains("corrupt"));
    assert!(refused(&standby, &["promote"]).contains("differ"));
    let alarms = source.alarm(AlarmAction::Get, AlarmType::None, None).await.expect("the alarms");
    assert!(alarms.alarms().is_empty());

    // A difference also counts if the standby cannot store a snapshot that might explain it.
    fs::remove_dir(standby.node(1).data().join("snap")).expect("an empty directory");
    standby.node(1).wait_log("cannot tell whether a restore explains the hash").await;
    assert!(refused(&standby, &["promote"]).contains("differ"));
}

#[tokio::test(flavor = "multi_thread")]
async fn users_and_their_changes_are_copied() {
    let Some((etcd, mut source)) = Etcd::start().await else { return };
    source.put("key", "secret", None).await.expect("a put");
    source.user_add("root", "first", None).await.expect("a user");
    source.role_add("root").await.expect("a role");
    source.user_grant_role("root", "root").await.expect("a grant");
    source.auth_enable().await.expect("users are on");
    let file = etcd.dir.path().join("password");
    fs::write(&file, "first\r\n").expect("a file");
    let file = file.display().to_string();
    let login = [("--follow-user", "root"), ("--follow-password-file", &file)];
    let standby = start_standby(1, &etcd.url(), &login).await;
    let as_user = async |url: &str, user: &str, password: &str| {
        Client::connect([url], Some(ConnectOptions::new().with_user(user, password))).await
    };
    let read = async |user: &str, password: &str| {
        let mut client = as_user(standby.http(1).url(), user, password).await.ok()?;
        Some(client.get("key", None).await.ok()?.kvs()[0].value().to_vec())
    };
    assert_eq!(eventually("a login", async || read("root", "first").await).await, b"secret");
    standby.http(1).expect(401, Method::GET, "/key?consistency=stale", "").await;

    let mut source = as_user(&etcd.url(), "root", "first").await.expect("a login");
    source.user_add("ann", "second", None).await.expect("a user");
    source.user_grant_role("ann", "root").await.expect("a grant");
    eventually("the new user", async || read("ann", "second").await).await;
    source.user_change_password("ann", "third").await.expect("a new password");
    eventually("the new password", async || read("ann", "third").await).await;
    assert_eq!(read("ann", "second").await, None);
}

/// Writes a snapshot with one key, as two restores with `--bump-revision` leave it. The tools of etcd
/// 3.4 lack that flag.
fn write_bumped_snapshot(path: &Path) {
    let place = |revision: u64| [&revision.to_be_bytes()[..], b"_", &[0; 8]].concat();
    let key = "old".into();
    let old =
        KeyValue { key, create_revision: 2, mod_revision: 2, version: 1, ..Default::default() };
    let mut file = Writer::create(path).expect("a file");
    file.bucket(b"key").expect("a bucket");
    for (revision, value) in [(2, old.encode_to_vec()), (500, Vec::new()), (1000, Vec::new())] {
        file.put(&place(revision), &value).expect("a record");
    }
    file.bucket(b"meta").expect("a bucket");
    file.put(b"scheduledCompactRev", &place(1000)).expect("a record");
    file.finish().expect("a database");
    let mut content = fs::read(path).expect("its content");
    content.extend(Sha256::digest(&content));
    fs::write(path, content).expect("a snapshot");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_hashes_are_equal_although_a_restore_has_bumped_the_revision() {
    let Some((mut etcd, _)) = Etcd::start().await else { return };
    etcd.node.kill();
    let snapshot = etcd.dir.path().join("bumped.db");
    write_bumped_snapshot(&snapshot);
    etcd.restore(&snapshot, "bumped");
    let mut source = etcd.run("bumped").await;
    // Without any key, etcd hashes other records than usual.
    source.delete("old", None).await.expect("a deletion");
    let standby = start_standby(1, &etcd.url(), &[]).await;
    until_equal_at(&standby, 1001).await;

    let compacted = fill(&mut source, "compacted").await;
    source.compact(compacted, None).await.expect("a compaction");
    until_equal_at(&standby, fill(&mut source, "later").await).await;
}
