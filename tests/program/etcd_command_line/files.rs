//! Starts from restored and imported directories, and the version in snapshots.

use std::{fs, net::TcpListener, process::Command};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::{Value, json};

use crate::etcd_command_line::{
    Running,
    process::{eventually, skipped},
    site::Site,
    wait_for,
};

/// Returns the first of these programs that is installed. Reports the test as skipped if none is.
pub fn installed(programs: &[&'static str]) -> Option<&'static str> {
    let found = programs.iter().find(|name| Command::new(name).arg("--help").output().is_ok());
    if found.is_none() {
        skipped("directories of etcd", &format!("{} is not installed", programs[0]));
    }
    found.copied()
}

/// Saves the snapshots `old` and `new`, each with its name as the value of `key`.
pub async fn save_two(site: &Site) {
    let _source = site.serve(3, &[]).await;
    for name in ["old", "new"] {
        site.endpoint(3).put("key", name).await;
        site.save(3, name);
    }
}

#[tokio::test]
async fn a_directory_that_metastore_restored_starts() {
    let site = Site::new();
    save_two(&site).await;
    site.snapshot("restore new --data-dir m0.etcd").expect("restore");
    // The URL of the flags counts even if the start that moved the data has failed.
    let address = site.peer_url(0).replace("http://", "");
    let taken = TcpListener::bind(&address).expect("take the peer port");
    site.refuses(0, &[], &address).await;
    drop(taken);
    assert!(!site.place.path("m0.etcd/1").exists());
    let _restored = site.serve(0, &[]).await;
    assert_eq!(site.endpoint(0).get("key").await.as_deref(), Some("new"));
    eventually("the name and the URL from the flags", async || {
        let member = &site.members(0).await[0];
        (member["name"] == "m0" && member["peerURLs"] == json!([site.peer_url(0)])).then_some(())
    })
    .await;
}

#[tokio::test]
async fn directories_that_etcdutl_restored_start_only_from_the_same_snapshot() {
    let Some(tool) = installed(&["etcdutl", "etcdctl"]) else { return };
    let site = Site::new();
    save_two(&site).await;
    let list = site.cluster(3);
    for (member, file) in ["new", "new", "old"].into_iter().enumerate() {
        site.restore(tool, file, member, 3, &format!("m{member}.etcd"));
    }
    let _first = site.start(0, &[]);
    site.logged(0, "the cluster is forming").await;
    let empty = [1, 2].map(|at| site.start(at, &[&list, &format!("--data-dir=none-{at}")]));
    for member in [1, 2] {
        site.logged(member, "it has restored or imported data").await;
    }
    drop(empty);
    let _second = site.serve(1, &[]).await;
    site.refuses(2, &[], "the cluster started from other data").await;
    site.logged(2, "which may be newer than the cluster's").await;
    site.refuses(2, &["--data-dir=empty", &list], "the cluster started from other data").await;
    let joined =
        site.serve(2, &["--data-dir=empty", &list, "--initial-cluster-state=existing"]).await;
    assert_eq!(site.endpoint(2).get("key").await.as_deref(), Some("new"));

    drop(joined);
    site.restore(tool, "old", 2, 3, "later");
    fs::remove_dir_all(site.place.path("empty/member")).expect("wipe the member");
    fs::rename(site.place.path("later/member"), site.place.path("empty/member")).expect("move");
    site.refuses(2, &["--data-dir=empty"], "the cluster started from other data").await;
}

#[tokio::test]
async fn a_late_founder_asks_for_a_restart_once_a_restore_is_taken_back() {
    let Some(tool) = installed(&["etcdutl", "etcdctl"]) else { return };
    let site = Site::new();
    let founders = site.found([0, 2]).await;
    site.save(0, "backup.db");
    site.endpoint(0).put("key", "after the back-up").await;
    drop(founders);
    let list = site.cluster(3);
    site.restore(tool, "backup.db", 0, 3, "restored");
    let restored = site.start(0, &["--data-dir=restored"]);
    site.logged(0, "the cluster is forming").await;
    let late = site.start(1, &[&list, "--auto-replace"]);
    site.logged(1, "it has restored or imported data").await;
    site.logged(
        1,
        "if that was taken back, start only the members that have the former cluster's data",
    )
    .await;

    drop(restored);
    let _founders = site.found([0, 2]).await;
    let flag = "--initial-cluster-state=existing";
    let restart = format!("restart this member with {flag} while they have a quorum");
    site.logged(1, &format!("if theirs is the side to keep, {restart}")).await;
    site.logged(1, "otherwise stop them, keep their data aside").await;
    assert_eq!(site.endpoint(1).readyz().await, Some(503));
    drop(late);
    let _late = site.serve(1, &[&list, "--auto-replace", flag]).await;
    assert_eq!(site.endpoint(1).get("key").await.as_deref(), Some("after the back-up"));
}

/// Starts a real etcd that writes its database only when it must.
pub async fn real_etcd(site: &Site) -> Running {
    let mut command = Command::new("etcd");
    command.args(site.flags(0)).args([&site.cluster(1), "--backend-batch-interval=1h"]);
    command.current_dir(site.place.path(""));
    let running = site.place.start("log-etcd", command);
    wait_for(&site.endpoint(0), "/health").await;
    running
}

async fn contents(site: &Site) -> Value {
    let range = site.call(0, "kv/range", json!({"key": "YQ=="})).await;
    json!({
        "cluster": range["header"]["cluster_id"],
        "revision": range["header"]["revision"],
        "keys": range["kvs"],
        "leases": site.call(0, "lease/leases", json!({})).await["leases"],
        "users": site.call(0, "auth/user/list", json!({})).await["users"],
        "members": site.members(0).await,
    })
}

#[tokio::test]
async fn a_used_directory_of_etcd_is_refused_and_imported_without_a_loss() {
    let Some(_) = installed(&["etcd"]) else { return };
    let site = Site::new();
    let import = || site.snapshot("import m0.etcd --data-dir new/");
    let put = json!({"key": "YQ==", "value": "Yg==", "lease": "7"});
    let killed = real_etcd(&site).await;
    site.call(0, "auth/user/add", json!({"name": "ann", "password": "secret"})).await;
    site.call(0, "lease/grant", json!({"ID": "7", "TTL": "600"})).await;
    site.call(0, "kv/put", put.clone()).await;
    assert!(import().is_err_and(|text| text.contains("stop etcd first")));
    drop(killed);
    let refusal = import().expect_err("the put is not in the database");
    assert!(
        refusal.contains("only in etcd's log") && !site.place.path("new").exists(),
        "{refusal}"
    );
    assert!(refusal.contains("import all members again"), "{refusal}");
    let log = site.place.path("m0.etcd/member/wal");
    let name = "0000000000000000-0000000000000000.wal";
    fs::copy(log.join(name), site.place.path(name)).expect("a copy of the log");

    let mut stopped = real_etcd(&site).await;
    site.call(0, "kv/put", put).await;
    let before = contents(&site).await;
    assert_eq!((&before["keys"][0]["version"], &before["users"]), (&json!("2"), &json!(["ann"])));
    kill(Pid::from_raw(stopped.0.id().cast_signed()), Signal::SIGTERM).expect("stop etcd");
    stopped.0.wait().expect("etcd ends");
    site.refuses(0, &[], "metastore snapshot import m0.etcd").await;
    let refusal =
        site.snapshot("import m0.etcd --wal-dir . --data-dir new").expect_err("an old log");
    assert!(refusal.contains("ends at index") && refusal.contains("--wal-dir"), "{refusal}");
    fs::create_dir_all(site.place.path("new/lost+found")).expect("a mounted volume");
    assert!(import().expect("import").contains("[\"m0\"]"));
    assert!(import().is_err_and(|text| text.contains("holds a member")));
    let _imported = site.serve(0, &["--data-dir=new"]).await;
    assert_eq!(contents(&site).await, before);
}

#[tokio::test]
async fn a_downgrade_lowers_the_version_of_snapshots_until_it_is_cancelled() {
    let site = Site::new();
    let downgrade = async |action: &str, version: &str| {
        site.call(0, "maintenance/downgrade", json!({"action": action, "version": version})).await
    };
    let has = async |version: &str, info: Value| {
        let status = site.call(0, "maintenance/status", json!({})).await;
        assert_eq!((&status["storageVersion"], &status["downgradeInfo"]), (&json!(version), &info));
        site.save(0, version);
        let saved = site.snapshot(&format!("status {version} -w json")).expect("a status");
        assert!(saved.contains(&format!("\"version\":\"{version}\"")), "{saved}");
    };
    let first = site.serve(0, &[]).await;
    for (version, text) in [("3.5", "invalid downgrade target"), ("3", "version format")] {
        assert!(downgrade("ENABLE", version).await.to_string().contains(text), "{version}");
    }
    assert_eq!(downgrade("VALIDATE", "3.6.4").await["version"], "3.7");
    assert_eq!(downgrade("ENABLE", "3.6").await["version"], "3.7");
    drop(first);
    let _again = site.serve(0, &[]).await;
    assert!(downgrade("VALIDATE", "3.6").await.to_string().contains("job in progress"));
    has("3.6.0", json!({"enabled": true, "targetVersion": "3.6.0"})).await;
    downgrade("CANCEL", "").await;
    has("3.7.0", json!({})).await;
}
