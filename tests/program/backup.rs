//! The continuous back-up into a directory, and the commands that read it. `make backup` has an S3
//! server and faults.

use std::{
    ffi::OsStr,
    fs,
    io::Read as _,
    os::unix::{ffi::OsStrExt as _, fs::symlink},
    path::{Path, PathBuf},
    process::Stdio,
};

use age::secrecy::ExposeSecret as _;
use metastore_harness::clean_command;
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use rand::{RngExt as _, distr::Alphanumeric};
use reqwest::Method;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use serde_json::Value;
use tempfile::TempDir;

use crate::process::{Cluster, Node, eventually, json_lines, metastore, refusal, report};

/// Directory with an archive, and with the members that are restored from it.
struct Store(TempDir);

impl Store {
    fn new() -> Self {
        Self(TempDir::with_prefix("metastore-test-").expect("a temporary directory"))
    }

    fn dir(&self) -> PathBuf {
        self.0.path().join("archive")
    }

    fn url(&self) -> String {
        format!("file://{}", self.dir().display())
    }

    async fn cluster(&self, size: u64, options: &[(&str, &str)]) -> Cluster {
        let url = self.url();
        let backup = [("--backup-url", url.as_str()), ("--backup-max-lag", "200ms")];
        let cluster = Cluster::start_with(size, &[&backup, options].concat()).await;
        until_status(&cluster, "a base", |backup| backup["base_revision"].is_u64()).await;
        cluster
    }

    /// Runs `metastore backup` with one of the harness's functions.
    fn run<T>(&self, runner: fn(&[&str]) -> T, arguments: &[&str]) -> T {
        runner(&[&["backup"], arguments, &["--backup-url", &self.url()]].concat())
    }

    fn spans(&self) -> Vec<Value> {
        json_lines(&self.run(report, &["list", "-o", "json"]))
    }

    /// Waits until the newest span has a revision.
    async fn until_revision(&self, revision: u64) {
        let has_it = async || (self.spans().pop()?["last_revision"] == revision).then_some(());
        eventually("the upload", has_it).await;
    }

    /// Restores a member with this ID, and starts it.
    async fn restore(&self, id: u64, arguments: &[&str]) -> Node {
        let mut node = Node::new(id, self.0.path());
        let data = node.data();
        let data_dir = data.parent().and_then(Path::to_str).expect("a directory");
        let member =
            ["--id", &id.to_string(), "--data-dir", data_dir, "--cluster", &node.peer_url()];
        self.run(report, &[&["restore"], arguments, &member].concat());
        node.set("--cluster", format!("{id}={}", node.peer_url()));
        node.start().await;
        node
    }

    /// Replaces the directory by a file, so that every request fails, or brings it back. Takes one step,
    /// because a missing directory is an empty store, in which the leader begins a new span.
    fn swap_with_file(&self) {
        let aside = self.0.path().join("aside");
        if !aside.exists() {
            fs::write(&aside, "no directory").expect("a file");
        }
        renameat_with(CWD, self.dir(), CWD, aside, RenameFlags::EXCHANGE).expect("an exchange");
    }

    /// Returns all objects whose path has this text, sorted.
    fn objects(&self, part: &str) -> Vec<PathBuf> {
        let mut found = vec![self.dir()];
        while let Some(at) = found.iter().position(|path| path.is_dir()) {
            let entries = fs::read_dir(found.swap_remove(at)).expect("a directory");
            found.extend(entries.map(|entry| entry.expect("an entry").path()));
        }
        found.retain(|path| path.to_string_lossy().contains(part));
        found.sort();
        found
    }
}

async fn until_status(cluster: &Cluster, what: &str, condition: impl Fn(&Value) -> bool) {
    eventually(what, async || {
        let status = cluster.http(cluster.leader().await).try_status().await?;
        condition(&status["backup"]).then_some(())
    })
    .await;
}

/// Returns a megabyte that neither the log nor the database can compress much.
fn large_value() -> String {
    rand::rng().sample_iter(Alphanumeric).take(1_000_000).map(char::from).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_moment_comes_back_with_its_leases_and_users() {
    let store = Store::new();
    let mut cluster = store.cluster(3, &[]).await;
    let url = cluster.http(1).url().to_owned();
    report(&["role", "add", "auditor", "--endpoints", &url]);
    let leased = cluster.http(1).expect(204, Method::PUT, "/app/leased?ttl=600", "x").await;
    let lease = leased.number("x-metastore-lease").expect("a lease");
    cluster.http(1).put("app/color", "blue").await;
    let read = cluster.http(2).expect(200, Method::GET, "/app/color", "").await;
    let time = read.headers["x-metastore-time"].to_str().expect("text");
    // The next leader continues the span.
    let leader = cluster.leader().await;
    cluster.node_mut(leader).kill();
    let successor = cluster.http(cluster.leader().await);
    successor.expect(200, Method::DELETE, "/app/?prefix", "").await;
    store.until_revision(4).await;
    assert_eq!(store.spans().len(), 1);

    let exact = store.restore(1, &["--to", time, "--bump-revision", "0"]).await;
    let restored = exact.http().expect(200, Method::GET, "/app/color", "").await;
    assert_eq!((restored.text(), restored.number("etag")), ("blue".to_owned(), Some(3)));
    assert_eq!(restored.headers["x-metastore-time"], time);
    exact.http().expect(200, Method::GET, &format!("/-/leases/{lease}"), "").await;
    assert!(report(&["role", "list", "--endpoints", exact.http().url()]).contains("auditor"));

    // By default, no client goes on from a revision that the former cluster has had.
    let bumped = store.restore(2, &["--to", "3"]).await;
    assert_eq!(bumped.http().get("app/color").await.as_deref(), Some("blue"));
    bumped.http().expect(410, Method::GET, "/?watch&prefix&revision=5", "").await;
    let written = bumped.http().expect(204, Method::PUT, "/key", "x").await;
    assert_eq!(written.number("etag"), Some(1_000_000_005));

    let file = store.0.path().join("app.jsonl");
    fs::write(&file, store.run(report, &["export", "app/c", "--to", "3"])).expect("a file");
    report(&["import", &file.to_string_lossy(), "--yes", "--endpoints", successor.url()]);
    assert_eq!(successor.get("app/color").await.as_deref(), Some("blue"));
    assert!(store.run(report, &["verify"]).contains("the hash equals"));
    assert!(store.run(refusal, &["verify", "--to", "99"]).contains("no span"));
    assert!(store.run(refusal, &["verify", "--to", "2099-01-01T00:00Z"]).contains("future"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_missing_or_foreign_object_is_named_and_leaves_no_store() {
    let store = Store::new();
    let mut cluster = store.cluster(1, &[]).await;
    for revision in 2..5 {
        cluster.http(1).put("key", "value").await;
        store.until_revision(revision).await;
    }
    cluster.node_mut(1).kill();
    let segment = store.objects("/log/").into_iter().nth_back(1).expect("a segment");
    let chunk = store.objects("MANIFEST").pop().expect("a chunk");
    let other = fs::read(store.objects("/hashes/").pop().expect("a hash")).expect("its content");
    let data_dir = store.0.path().join("restored");
    for object in [segment, chunk] {
        let intact = fs::read(&object).expect("its content");
        let mut flipped = intact.clone();
        flipped[intact.len() / 2] ^= 1;
        for (content, word) in
            [(Some(&flipped), "damaged"), (Some(&other), "foreign"), (None, "missing")]
        {
            let changed =
                content.map_or_else(|| fs::remove_file(&object), |it| fs::write(&object, it));
            changed.expect("a change");
            let message =
                store.run(refusal, &["restore", "--data-dir", &data_dir.to_string_lossy()]);
            let name = object.file_name().expect("a name").to_string_lossy();
            assert!(message.contains(&*name) && message.contains(word), "{message}");
            assert_eq!(fs::read_dir(&data_dir).map_or(0, Iterator::count), 0, "{word}");
        }
        fs::write(&object, intact).expect("a repair");
    }
    store.run(report, &["verify"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn foreign_files_with_odd_names_stop_neither_the_leader_nor_a_restore() {
    let store = Store::new();
    let add_foreign_files = |folder: &Path| {
        fs::create_dir_all(folder.join(OsStr::from_bytes(b"Latin-1 \xe4"))).expect("a folder");
        fs::write(folder.join("Icon\r"), "of macOS").expect("a file");
        symlink("loop", folder.join("loop")).expect("a link");
    };
    add_foreign_files(&store.dir());
    let mut cluster = store.cluster(1, &[]).await;
    // These are the folders of the log, the span and the cluster.
    store.objects("/log/")[0].ancestors().skip(1).take(3).for_each(add_foreign_files);

    cluster.node_mut(1).kill();
    cluster.node_mut(1).start().await;
    cluster.http(1).put("key", "saved").await;
    store.until_revision(2).await;
    assert!(store.run(report, &["export"]).contains("saved"));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_encrypted_archive_needs_the_identity() {
    let store = Store::new();
    let [identity, stranger] = [(); 2].map(|()| age::pq::Identity::generate());
    let recipient = identity.to_public().to_string();
    let mut cluster = store.cluster(1, &[("--backup-recipient", &recipient)]).await;
    cluster.http(1).put("secret-key", "secret-value").await;
    store.until_revision(2).await;
    let node = cluster.node_mut(1);
    node.kill();
    node.unset("--backup-recipient");
    node.start().await;
    assert_refuses_plain_text(&store, cluster.node(1)).await;
    assert!(store.run(refusal, &["export"]).contains("--identity"));
    let file = store.0.path().join("key").display().to_string();
    fs::write(&file, stranger.to_string().expose_secret()).expect("a file");
    assert!(store.run(refusal, &["export", "--identity", &file]).contains("does not open"));
    let saved = format!("\u{feff}# a comment\r\n{} \r\n", identity.to_string().expose_secret());
    fs::write(&file, saved).expect("a file");
    assert!(store.run(report, &["export", "--identity", &file]).contains("secret-value"));

    let secret = identity.to_string();
    let mistaken = ["--backup-url", &store.url(), "--backup-recipient", secret.expose_secret()];
    assert!(!refusal(&mistaken).to_uppercase().contains("AGE-SECRET"));
}

/// Waits until a member without a recipient refuses to upload, and checks that the store has no plain text.
async fn assert_refuses_plain_text(store: &Store, node: &Node) {
    eventually("a refusal", async || {
        let problems = node.http().try_status().await?["backup"]["problems"].to_string();
        problems.contains("this member has no --backup-recipient").then_some(())
    })
    .await;
    for object in store.objects("") {
        let content = fs::read(&object).expect("its content");
        let content = String::from_utf8_lossy(&content);
        let is_encrypted = content.contains("age-encryption.org") && !content.contains("secret-");
        assert!(is_encrypted, "{object:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_span_is_encrypted_before_it_has_a_base() {
    let store = Store::new();
    let recipient = age::pq::Identity::generate().to_public().to_string();
    let mut cluster = store.cluster(1, &[("--backup-recipient", &recipient)]).await;
    cluster.http(1).put("secret-key", "secret-value").await;
    store.until_revision(2).await;
    let node = cluster.node_mut(1);
    node.kill();
    for base in store.objects("/bases/") {
        fs::remove_file(base).expect("a deletion");
    }
    node.unset("--backup-recipient");
    node.start().await;
    assert_refuses_plain_text(&store, node).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_that_is_restored_from_an_encrypted_archive_needs_a_recipient() {
    let store = Store::new();
    let identity = age::pq::Identity::generate();
    let recipient = identity.to_public().to_string();
    let mut original = store.cluster(1, &[("--backup-recipient", &recipient)]).await;
    original.http(1).put("secret-key", "secret-value").await;
    store.until_revision(2).await;
    original.node_mut(1).kill();
    let file = store.0.path().join("key").display().to_string();
    fs::write(&file, identity.to_string().expose_secret()).expect("a file");

    let mut restored = store.restore(1, &["--identity", &file]).await;
    restored.kill();
    restored.set("--backup-url", store.url());
    restored.start().await;
    assert_refuses_plain_text(&store, &restored).await;

    let original_objects = store.objects("");
    restored.kill();
    restored.set("--backup-recipient", &recipient);
    restored.start().await;
    eventually("a second span", async || (store.spans().len() == 2).then_some(())).await;

    // A failed first upload leaves folders without objects.
    restored.kill();
    for object in store.objects("").iter().filter(|it| !original_objects.contains(it)) {
        fs::remove_file(object).expect("a deletion");
    }
    restored.unset("--backup-recipient");
    restored.start().await;
    assert_refuses_plain_text(&store, &restored).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_cluster_and_its_original_keep_their_histories_apart() {
    let store = Store::new();
    let original = store.cluster(1, &[]).await;
    original.http(1).put("key", "common").await;
    store.until_revision(2).await;
    let mut restored = store.restore(1, &["--bump-revision", "0"]).await;
    restored.kill();
    restored.set("--backup-url", store.url());
    restored.set("--backup-max-lag", "200ms");
    restored.start().await;
    original.http(1).put("key", "original").await;
    restored.http().put("key", "restored").await;
    let both = async || {
        let spans = store.spans();
        (spans.len() == 2 && spans.iter().all(|span| span["last_revision"] == 3)).then_some(spans)
    };
    let spans = eventually("two spans", both).await;
    assert!(store.run(refusal, &["export"]).contains("--span"));
    for (span, value) in spans.iter().zip(["original", "restored"]) {
        for id in [span["span"].as_str().expect("an ID"), &span["cluster_id"].to_string()] {
            assert_eq!(
                json_lines(&store.run(report, &["export", "--span", id]))[0]["value"],
                value
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_that_is_away_is_reported_and_catches_up() {
    let store = Store::new();
    let cluster = store.cluster(1, &[("--snapshot-count", "10")]).await;
    store.swap_with_file();
    for number in 0..100 {
        cluster.http(1).put("key", &number.to_string()).await;
    }
    let is_reported = |it: &Value| it["problems"][0].is_string() && it["lag_seconds"] != 0;
    until_status(&cluster, "a problem", is_reported).await;
    let metrics = cluster.http(1).expect(200, Method::GET, "/-/metrics", "").await.text();
    assert!(metrics.contains("\nmetastore_backup_problems 1"), "{metrics}");
    store.swap_with_file();
    store.until_revision(101).await;
    assert_eq!(store.spans().len(), 1, "the log was not kept for the back-up");
    until_status(&cluster, "no problem", |it| it["problems"][0].is_null()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gap_begins_a_new_span_and_old_ones_are_deleted() {
    let store = Store::new();
    let mut cluster = store.cluster(1, &[("--snapshot-count", "10")]).await;
    let stranger = store.objects("/log/")[0].with_file_name("notes.txt");
    fs::write(&stranger, "not of metastore").expect("a file");
    let node = cluster.node_mut(1);
    node.kill();
    node.unset("--backup-url");
    node.start().await;
    let first_index = node.http().status("first_index").await;
    let last_archived = node.http().status("applied_index").await;
    eventually("a truncated log", async || {
        node.http().put("key", "unsaved").await;
        (node.http().status("first_index").await > first_index.max(last_archived)).then_some(())
    })
    .await;
    // The status shows a truncation before it is on disk. This write is synced after it.
    node.http().put("key", "unsaved").await;
    node.kill();
    node.set("--backup-url", store.url());
    node.start().await;
    until_status(&cluster, "a gap", |it| it["gaps"] == 1 && it["base_revision"].is_u64()).await;
    assert_eq!(store.spans().len(), 2);
    assert!(!store.run(metastore, &["verify", "--to", "2"]).status.success());

    let node = cluster.node_mut(1);
    node.kill();
    node.set("--backup-keep", "1s");
    node.start().await;
    let old = stranger.ancestors().nth(2).expect("a span").to_string_lossy();
    eventually("the pruning", async || (store.spans().len() == 1).then_some(())).await;
    let is_empty = async || {
        let left = fs::read_dir(stranger.parent()?).ok()?.count();
        (left == 1 && !Path::new(&*old).join("files").exists()).then_some(())
    };
    eventually("nothing but the stranger's file", is_empty).await;
    assert!(store.run(report, &["export"]).contains("unsaved"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_notices_lost_objects_and_uploads_a_new_base() {
    let store = Store::new();
    // The first base does not wait for the next upload of the log.
    let mut cluster = store.cluster(1, &[("--backup-max-lag", "1h")]).await;
    cluster.node_mut(1).set("--backup-max-lag", "200ms");
    cluster.node_mut(1).kill();
    cluster.start_all().await;
    for revision in 2..5 {
        cluster.http(1).put("key", &revision.to_string()).await;
        store.until_revision(revision).await;
    }
    cluster.node_mut(1).kill();
    fs::remove_file(store.objects("/log/").iter().nth_back(1).expect("a segment")).expect("a loss");
    cluster.node_mut(1).set("--backup-keep", "2s");
    cluster.start_all().await;
    until_status(&cluster, "a new base", |it| it["gaps"] == 1 && it["base_revision"] == 4).await;
    store.run(report, &["verify"]);

    fs::rename(store.dir(), store.0.path().join("lost")).expect("a loss");
    until_status(&cluster, "another gap", |it| it["gaps"] == 2).await;
    let is_whole = async || store.run(metastore, &["verify"]).status.success().then_some(());
    eventually("a whole back-up", is_whole).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_without_a_copy_offers_no_empty_back_up() {
    let store = Store::new();
    let mut source = Cluster::new(1);
    let mut standby = Cluster::new(1);
    standby.node_mut(1).set("--backup-url", store.url());
    standby.node_mut(1).set("--follow", source.http(1).url());
    standby.spawn_all();
    standby.node(1).wait_log("once its first copy is complete").await;
    assert!(!store.dir().exists());
    source.start_all().await;
    until_status(&standby, "a base", |backup| backup["base_revision"].is_u64()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[allow(deprecated, reason = "most people have no other key")]
async fn each_of_several_x25519_identities_opens_the_archive() {
    let store = Store::new();
    let identities = [(); 2].map(|()| age::x25519::Identity::generate());
    let [first, second] = identities.each_ref().map(|identity| identity.to_public().to_string());
    let recipients = format!("{first}, {}", second.to_uppercase());
    let cluster = store.cluster(1, &[("--backup-recipient", &recipients)]).await;
    cluster.http(1).put("key", "secret-value").await;
    store.until_revision(2).await;
    assert!(store.run(refusal, &["export"]).contains("--identity"));
    let file = store.0.path().join("key").display().to_string();
    for identity in identities {
        fs::write(&file, identity.to_string().expose_secret()).expect("a file");
        assert!(store.run(report, &["export", "--identity", &file]).contains("secret-value"));
    }
}

#[test]
fn months_to_keep_are_not_taken_for_minutes() {
    // The lag is refused later, so no member starts even if the months are accepted.
    let url = Store::new().url();
    let options = ["--backup-url", &url, "--backup-keep", "6M", "--backup-max-lag", "0s"];
    let message = String::from_utf8(metastore(&options).stderr).expect("UTF-8");
    assert!(message.contains("write months as days"), "{message}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_base_reuses_the_files_of_one_that_is_then_deleted() {
    let store = Store::new();
    let cluster = store.cluster(1, &[("--backup-keep", "2s")]).await;
    let large_chunks = || {
        let chunks = store.objects("/files/").into_iter();
        chunks.filter(|it| it.metadata().is_ok_and(|it| it.len() > 500_000)).collect::<Vec<_>>()
    };
    let value = large_value();
    cluster.http(1).put("large", &value).await;
    until_status(&cluster, "a base with the value", |it| it["base_revision"] == 2).await;
    let uploaded = large_chunks();
    assert_eq!(uploaded.len(), 1);

    cluster.http(1).put("small", "x").await;
    until_status(&cluster, "the next base", |it| it["base_revision"] == 3).await;
    eventually("the pruning", async || (store.objects("/bases/").len() == 1).then_some(())).await;
    assert_eq!(large_chunks(), uploaded);
    assert!(store.run(report, &["verify"]).contains("the hash equals"));
    assert!(store.run(report, &["export", "large"]).contains(&value));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_that_stays_away_costs_a_gap_and_not_the_disk() {
    let store = Store::new();
    let cluster = store.cluster(1, &[("--snapshot-count", "10")]).await;
    let member = cluster.http(1);
    store.swap_with_file();
    let last_archived = member.status("applied_index").await;
    let megabyte = large_value();
    let mut written = 0;
    while member.status("first_index").await <= last_archived + 1 {
        assert!(written < 300, "the log grows without a limit");
        member.put("key", &megabyte).await;
        written += 1;
        // The limit is checked when a snapshot is done, and writes would outrun a slow one.
        let applied = member.status("applied_index").await;
        let is_recent =
            async || (member.status("snapshot_index").await + 10 > applied).then_some(());
        eventually("a snapshot", is_recent).await;
    }
    assert!(written >= 250, "the log was given up after {written} MB");

    member.put("key", "after the gap").await;
    member.expect(204, Method::POST, "/-/compact", r#"{"at":"now"}"#).await;
    store.swap_with_file();
    let is_whole = |it: &Value| it["gaps"] == 1 && it["base_revision"] == written + 2;
    until_status(&cluster, "a new base", is_whole).await;
    assert_eq!(store.spans().len(), 2);
    assert!(store.run(report, &["export"]).contains("after the gap"));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_export_deletes_its_copy_of_the_data() {
    let store = Store::new();
    let cluster = store.cluster(1, &[]).await;
    cluster.http(1).put("large", &large_value()).await;
    store.until_revision(2).await;
    let temp_dir = store.0.path().join("temp");
    fs::create_dir(&temp_dir).expect("a directory");
    let copies = || fs::read_dir(&temp_dir).expect("a directory").count();
    for signal in [Signal::SIGINT, Signal::SIGTERM, Signal::SIGQUIT] {
        let mut command = clean_command(env!("CARGO_BIN_EXE_metastore"));
        command.args(["backup", "export", "--backup-url", &store.url(), "--temp-dir"]);
        let mut export = command.arg(&temp_dir).stdout(Stdio::piped()).spawn().expect("a start");
        // The rest of the value does not fit the pipe, so the export cannot end by itself.
        export.stdout.as_mut().expect("a pipe").read_exact(&mut [0]).expect("a first byte");
        assert_eq!(copies(), 1);
        kill(Pid::from_raw(export.id().cast_signed()), signal).expect("a signal");
        assert_eq!(export.wait().expect("an end").code(), Some(1));
        assert_eq!(copies(), 0);
    }
}
