//! Imports from clusters of a real etcd: terms, salted passwords, members of before a restore.

use std::{
    ffi::OsStr,
    fs,
    os::unix::{ffi::OsStrExt as _, fs::symlink},
    process::Command,
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use reqwest::Method;
use serde_json::{Value, json};

use crate::etcd_command_line::{
    Running,
    files::{installed, real_etcd},
    process::{eventually, skipped},
    site::Site,
    wait_for,
};

const QUICK: [&str; 2] = ["--heartbeat-interval=50", "--election-timeout=500"];

/// Starts these members as real etcds of a cluster of three, and waits until they serve.
async fn start_etcds(site: &Site, members: &[usize]) -> Vec<Running> {
    let start = |member: &usize| {
        let mut command = Command::new("etcd");
        command.args(site.flags(*member)).args([&site.cluster(3), "--bcrypt-cost=4"]).args(QUICK);
        command.current_dir(site.place.path(""));
        site.place.start(&format!("log-etcd-{member}"), command)
    };
    let running = members.iter().map(start).collect();
    for member in members {
        wait_for(&site.endpoint(*member), "/health").await;
    }
    running
}

fn etcdctl(site: &Site, member: usize, line: &str) -> String {
    let line = format!("--endpoints {} {line}", site.client_url(member));
    site.tool("etcdctl", &line).expect(&line)
}

fn stop(etcd: &mut Running) {
    kill(Pid::from_raw(etcd.0.id().cast_signed()), Signal::SIGINT).expect("stop etcd");
    etcd.0.wait().expect("etcd ends");
}

/// Has each member apply a last put, and stops them. Returns the header of that put.
async fn stop_and_import(
    site: &Site,
    members: &[usize],
    mut etcds: Vec<Running>,
    login: &str,
) -> Value {
    let put = etcdctl(site, members[0], &format!("{login}put key value -w json"));
    for member in members {
        etcdctl(site, *member, &format!("{login}get key"));
    }
    // One by one: a leader that hands over to a stopping member waits for seconds.
    etcds.iter_mut().for_each(stop);
    for member in members {
        site.snapshot(&format!("import m{member}.etcd --data-dir new-{member}")).expect("import");
    }
    serde_json::from_str::<Value>(&put).expect("JSON")["header"].clone()
}

fn start_imported(site: &Site, member: usize) -> Running {
    site.start(member, &[&format!("--data-dir=new-{member}"), QUICK[0], QUICK[1]])
}

#[tokio::test]
async fn members_with_their_own_salts_agree_on_one_hash_and_keep_their_term() {
    let Some(_) = installed(&["etcd"]) else { return };
    let site = Site::new();
    let all = [0, 1, 2];
    let etcds = start_etcds(&site, &all).await;
    // Each new leader raises the term, here above those that founders reserve.
    let members = site.members(0).await;
    for member in members.iter().cycle().take(6) {
        for asked in all {
            site.call(asked, "maintenance/transfer-leadership", json!({"targetID": member["ID"]}))
                .await;
        }
    }
    // Each member of etcd 3.4 stores a hash for this user too, although none accepts the password.
    etcdctl(&site, 0, "user add certified --no-password");
    let unused = json!({"name": "certified", "password": "unused"});
    assert!(site.call(0, "auth/user/changepw", unused).await["header"].is_object());
    for line in ["user add root:secret", "user grant-role root root", "auth enable"] {
        etcdctl(&site, 0, line);
    }
    let login = "--user root:secret ";
    let before = stop_and_import(&site, &all, etcds, login).await;
    assert!(before["raft_term"].as_u64() > Some(5), "{before}");

    // The last founder, whose entry has the highest term, comes after the election.
    let last = all
        .into_iter()
        .max_by_key(|at| members[*at]["ID"].as_str().and_then(|id| id.parse::<u64>().ok()));
    let last = last.expect("a member");
    let early: Vec<_> = all.into_iter().filter(|member| *member != last).collect();
    let _early: Vec<_> = early.iter().map(|member| start_imported(&site, *member)).collect();
    site.ready(early[0]).await;
    let _late = start_imported(&site, last);
    for member in all {
        site.ready(member).await;
        let read = etcdctl(&site, member, &format!("{login}get key -w json"));
        let after = &serde_json::from_str::<Value>(&read).expect("JSON")["header"];
        assert_eq!(after["cluster_id"], before["cluster_id"]);
        assert!(after["raft_term"].as_u64() > before["raft_term"].as_u64(), "{before} {after}");
    }
    let wrong = json!({"name": "root", "password": "wrong"});
    assert!(site.call(last, "auth/authenticate", wrong).await["token"].is_null());
    etcdctl(&site, 0, &format!("{login}auth disable"));
    // A member refuses to show its hash until it has applied that change too.
    eventually("one state on all members", async || {
        let mut hashes = Vec::new();
        for member in all {
            let (_, _, hash) = site.endpoint(member).state().await?;
            hashes.push(hash);
        }
        hashes.iter().all(|hash| *hash == hashes[0]).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_repeated_import_does_not_lower_the_term() {
    let Some(_) = installed(&["etcd"]) else { return };
    let site = Site::new();
    let pair = [0, 1];
    let etcds = start_etcds(&site, &pair).await;
    stop_and_import(&site, &pair, etcds, "").await;
    let term_of_start = async || {
        let _running = pair.map(|member| start_imported(&site, member));
        site.ready(0).await;
        let status = site.endpoint(0).try_status().await.expect("a status");
        status["term"].as_u64().expect("a term")
    };
    // Each start has an election, so the first import gets ahead of any new one.
    let mut served_term = 0;
    for _ in 0..5 {
        served_term = term_of_start().await;
    }
    for member in pair {
        fs::remove_dir_all(site.place.path(&format!("new-{member}"))).expect("wipe the import");
        site.snapshot(&format!("import m{member}.etcd --data-dir new-{member}")).expect("import");
    }
    assert!(term_of_start().await > served_term);
}

#[tokio::test]
async fn an_import_starts_only_if_it_has_all_writes_of_its_etcd() {
    let Some(_) = installed(&["etcd"]) else { return };
    let site = Site::new();
    let pair = [0, 1];
    let run_etcds = async |line: &str| {
        let mut etcds = start_etcds(&site, &pair).await;
        etcdctl(&site, 0, line);
        // A linearizable read shows that this member has applied the line too.
        etcdctl(&site, 1, "get key");
        etcds.iter_mut().for_each(stop);
    };
    let import = |member: usize, dir: &str| {
        site.snapshot(&format!("import m{member}.etcd --data-dir {dir}-{member}")).expect("import");
    };
    let served_value = async |dir: &str| {
        let _running = pair.map(|at| site.start(at, &[&format!("--data-dir={dir}-{at}")]));
        site.ready(0).await;
        site.ready(1).await;
        site.endpoint(0).get("key").await.expect("a value")
    };
    // With a password, each founder logs its hashes before the first election.
    run_etcds("user add root:secret").await;
    run_etcds("put key early").await;
    pair.into_iter().for_each(|member| import(member, "stale"));
    // A start that has met its peer, but has had no leader, leaves the check in place.
    let slow = ["--election-timeout=50000", "--initial-election-tick-advance=false"];
    let leaderless =
        pair.map(|at| site.start(at, &[&format!("--data-dir=stale-{at}"), slow[0], slow[1]]));
    for member in pair {
        site.logged(member, "established TCP streaming").await;
    }
    drop(leaderless);

    run_etcds("put key late").await;
    for member in pair {
        let refusal = format!("m{member}.etcd/member/wal since this member was imported");
        site.refuses(member, &[&format!("--data-dir=stale-{member}")], &refusal).await;
        import(member, "fresh");
    }
    // An etcd that has only been read has nothing that the import lacks.
    run_etcds("get key").await;
    assert_eq!(served_value("fresh").await, "late");
    // A cluster that has served has writes of its own, so etcd's no longer count.
    run_etcds("put key after-the-move").await;
    assert_eq!(served_value("fresh").await, "late");

    // The refusal names the file that an operator deletes to do without the later writes.
    site.refuses(0, &["--data-dir=stale-0"], "delete stale-0/member/metastore/imported-from").await;
    for member in pair {
        let marker = site.place.path(&format!("stale-{member}/member/metastore/imported-from"));
        fs::remove_file(marker).expect("delete the marker");
    }
    assert_eq!(served_value("stale").await, "early");
}

#[tokio::test]
async fn an_import_notices_the_writes_of_an_etcd_that_was_restored_in_its_place() {
    let Some(_) = installed(&["etcd"]) else { return };
    let site = Site::new();
    let pair = [0, 1];
    let mut etcds = start_etcds(&site, &pair).await;
    // The restored log stays shorter than this one.
    for number in 0..20 {
        etcdctl(&site, 0, &format!("put key {number}"));
    }
    etcdctl(&site, 0, "snapshot save saved.db");
    etcds.iter_mut().for_each(stop);
    // The start must find the log, although this path no longer leads there.
    fs::create_dir(site.place.path("gone")).expect("a directory");
    site.snapshot("import gone/../m0.etcd --data-dir new-0").expect("import");
    fs::remove_dir(site.place.path("gone")).expect("remove the directory");

    for member in pair {
        fs::remove_dir_all(site.place.path(&format!("m{member}.etcd"))).expect("wipe etcd");
        site.restore("etcdctl", "saved.db", member, 3, &format!("m{member}.etcd"));
    }
    let mut etcds = start_etcds(&site, &pair).await;
    etcdctl(&site, 0, "put key late");
    etcds.iter_mut().for_each(stop);
    site.refuses(0, &["--data-dir=new-0"], "since this member was imported").await;
}

#[tokio::test]
async fn members_of_before_a_restore_stay_dead_and_absent_ones_stay_members() {
    let Some(_) = installed(&["etcd"]) else { return };
    let (former, site) = (Site::new(), Site::new());
    let saved = start_etcds(&former, &[0, 1]).await;
    etcdctl(&former, 0, &format!("snapshot save {}", site.place.path("saved.db").display()));
    drop(saved);
    // `m2` never starts.
    let started = [0, 1];
    for member in started {
        site.restore("etcdctl", "saved.db", member, 3, &format!("m{member}.etcd"));
    }
    let etcds = start_etcds(&site, &started).await;
    let identities = async || {
        let members = site.members(0).await.into_iter();
        let mut found: Vec<_> =
            members.map(|it| format!("{} {}", it["ID"], it["peerURLs"])).collect();
        found.sort_unstable();
        found
    };
    let before = identities().await;
    stop_and_import(&site, &started, etcds, "").await;
    let _imported = started.map(|member| start_imported(&site, member));
    site.ready(0).await;
    assert_eq!((before.len(), identities().await), (3, before));
}

#[tokio::test]
async fn empty_founders_wait_beside_an_etcd_of_their_cluster() {
    let Some(_) = installed(&["etcd"]) else { return };
    let site = Site::new();
    let mut etcds = start_etcds(&site, &[0, 1, 2]).await;
    etcds.truncate(1);
    let list = site.cluster(3);
    let joining = [&list, "--data-dir=none-1", "--initial-cluster-state=existing"];
    let remedy = "keep their data, and import each";
    site.refuses(1, &joining, remedy).await;
    let healing = site.start(1, &[&joining[..], &["--auto-replace"]].concat());
    site.logged(1, &format!("to move its cluster to metastore, stop all members, {remedy}")).await;
    drop(healing);
    // Another token gives another cluster id, as the list of a cluster that has grown does.
    let _empty = [
        site.start(1, &[&list, "--data-dir=none-1"]),
        site.start(2, &[&list, "--data-dir=none-2", "--initial-cluster-token=other"]),
    ];
    for member in [1, 2] {
        let cause = format!("{} belongs to its cluster, and a real etcd runs", site.peer_url(0));
        site.logged(member, &cause).await;
        assert!(!site.log(member).contains("founded cluster"), "{}", site.log(member));
    }
}

/// The founder lists only itself, as with kubeadm, so only the calls of the etcds show them.
#[tokio::test]
async fn a_sole_founder_refuses_writes_once_a_quorum_of_its_etcds_has_called() {
    let Some(_) = installed(&["etcd"]) else { return };
    let site = Site::new();
    let mut etcds = Vec::new();
    for member in 0..3 {
        let state = if member == 0 { "new" } else { "existing" };
        if member > 0 {
            let added = json!({"peerURLs": [site.peer_url(member)]});
            site.call(0, "cluster/member/add", added).await;
        }
        if member == 2 {
            // The joining etcd may ask this member, so it must have applied the addition.
            etcdctl(&site, 1, "get key");
        }
        let mut command = Command::new("etcd");
        command.args(site.flags(member)).arg(site.cluster(member + 1)).args(QUICK);
        command.args(["--strict-reconfig-check=false", "--initial-cluster-state", state]);
        command.current_dir(site.place.path(""));
        etcds.push(site.place.start(&format!("log-etcd-{member}"), command));
        wait_for(&site.endpoint(member), "/health").await;
    }
    drop(etcds.remove(0));
    let _empty = site.start(0, &[&site.cluster(1), "--data-dir=none"]);
    // A call may arrive before the founding, or after it.
    let causes = ["a real etcd runs there", "the cluster was founded twice"];
    eventually("a cause", async || causes.iter().find(|it| site.log(0).contains(**it))).await;
    eventually("a put is refused", async || {
        let answer = site.endpoint(0).request(Method::PUT, "/key", "value").await.ok()?;
        (answer.status == 503).then_some(())
    })
    .await;
}

#[tokio::test]
async fn an_import_names_the_alarms_that_it_leaves_out() {
    let Some(_) = installed(&["etcd"]) else { return };
    let site = Site::new();
    let mut etcds = start_etcds(&site, &[0, 1]).await;
    etcdctl(&site, 0, "put key value");
    let id = site.members(0).await[0]["ID"].clone();
    let alarm = json!({"action": "ACTIVATE", "memberID": id, "alarm": "CORRUPT"});
    site.call(0, "maintenance/alarm", alarm).await;
    stop(&mut etcds[0]);
    let report = site.snapshot("import m0.etcd --data-dir new").expect("import");
    let id: u64 = id.as_str().and_then(|id| id.parse().ok()).expect("an id");
    let note = format!("left out: etcd's alarms: CORRUPT of member {id:x}; do not use the data");
    assert!(report.contains(&note), "{report}");
}

#[tokio::test]
async fn the_remedy_for_an_etcd_above_its_quota_works() {
    let Some(_) = installed(&["etcd"]) else { return };
    let site = Site::new();
    let start_with_quota = async |bytes: u32| {
        let mut command = Command::new("etcd");
        command.args(site.flags(0)).arg(format!("--quota-backend-bytes={bytes}")).args(QUICK);
        command.arg(site.cluster(1)).current_dir(site.place.path(""));
        let etcd = site.place.start("log-etcd", command);
        let line = format!("--endpoints {} get key", site.client_url(0));
        eventually("a read", async || site.tool("etcdctl", &line).ok()).await;
        etcd
    };
    run_etcd_with(&site, "get key").await;
    let mut etcd = start_with_quota(1000).await;
    let put = format!("--endpoints {} put key refused", site.client_url(0));
    assert!(site.tool("etcdctl", &put).expect_err("no space").contains("space exceeded"));
    // etcd logs a revocation under the alarm too.
    site.call(0, "lease/revoke", json!({"ID": 1})).await;
    stop(&mut etcd);
    let Err(refusal) = site.snapshot("import m0.etcd --data-dir new") else {
        return skipped(
            "the remedy above the quota",
            "etcd after 3.4 stores the index of each entry",
        );
    };
    assert!(refusal.contains("--quota-backend-bytes"), "{refusal}");

    let mut etcd = start_with_quota(1 << 30).await;
    etcdctl(&site, 0, "alarm disarm");
    etcdctl(&site, 0, "put key value");
    stop(&mut etcd);
    site.snapshot("import m0.etcd --data-dir new").expect("import");
}

#[tokio::test]
async fn a_member_without_its_log_joins_the_others_and_cannot_use_their_data() {
    let Some(_) = installed(&["etcd"]) else { return };
    let site = Site::new();
    let etcds = start_etcds(&site, &[0, 1, 2]).await;
    let never_started = json!({"peerURLs": [site.peer_url(3)], "isLearner": true});
    eventually("an addition", async || {
        let added = site.call(0, "cluster/member/add", never_started.clone()).await;
        added["member"].is_object().then_some(())
    })
    .await;
    stop_and_import(&site, &[0, 1], etcds, "").await;
    let _second = start_imported(&site, 1);
    site.snapshot("import m0.etcd --data-dir copy").expect("import");
    for member in [2, 3] {
        site.refuses(member, &["--data-dir=copy"], "the data are those of member").await;
    }
    // The owner of the data still has its id, and a name alone may change.
    let _first = site.serve(0, &["--data-dir=new-0", "--name=m1"]).await;

    fs::remove_dir_all(site.place.path("m2.etcd/member/wal")).expect("lose the log");
    fs::create_dir(site.place.path("m2.etcd/member/wal")).expect("an empty mount point");
    site.snapshot("status m2.etcd/member/snap/db").expect("the revision to compare");
    let refusal = site.snapshot("import m2.etcd --data-dir new-2").expect_err("no log");
    let existing = "--initial-cluster-state=existing";
    assert!(refusal.contains(existing) && refusal.contains("at least the revision"), "{refusal}");
    site.ready(1).await;
    let _third = site.serve(2, &["--data-dir=new-2", &site.cluster(3), existing]).await;
    assert_eq!(site.endpoint(2).get("key").await.as_deref(), Some("value"));
}

#[tokio::test]
async fn nothing_advises_starting_etcd_with_the_log_of_another_cluster() {
    let Some(_) = installed(&["etcd"]) else { return };
    let site = Site::new();
    let other = Site::new();
    for (site, puts) in [(&site, 1), (&other, 5)] {
        let mut etcd = real_etcd(site).await;
        (0..puts).for_each(|_| drop(etcdctl(site, 0, "put key value")));
        stop(&mut etcd);
    }
    let log = other.place.path("m0.etcd/member/wal");
    let import = format!("import m0.etcd --wal-dir {} --data-dir new", log.display());
    let refusal = site.snapshot(&import).expect_err("a foreign log");
    assert!(refusal.contains("another cluster") && !refusal.contains("put any key"), "{refusal}");
}

/// Leaves the directory of a single etcd that has run this command of `etcdctl`, and then a put.
async fn run_etcd_with(site: &Site, line: &str) {
    let mut etcd = real_etcd(site).await;
    etcdctl(site, 0, line);
    etcdctl(site, 0, "put key value");
    stop(&mut etcd);
}

#[tokio::test]
async fn a_compaction_at_revision_0_is_no_damage() {
    let Some(_) = installed(&["etcd"]) else { return };
    let site = Site::new();
    run_etcd_with(&site, "compact 0 --physical").await;
    site.snapshot("import m0.etcd --data-dir new").expect("import");
    let _member = site.serve(0, &["--data-dir=new"]).await;
    assert_eq!(site.endpoint(0).get("key").await.as_deref(), Some("value"));
}

#[tokio::test]
async fn only_files_with_etcds_names_are_read_as_its_log() {
    let Some(_) = installed(&["etcd"]) else { return };
    let site = Site::new();
    run_etcd_with(&site, "get key").await;
    let log = site.place.path("m0.etcd/member/wal");
    let segment = "0000000000000001-0000000000000009.wal";
    for foreign in ["backup.wal", "2026-01.wal", &format!("._{segment}")] {
        fs::write(log.join(foreign), "no log").expect("write a file");
    }
    site.snapshot("import m0.etcd --data-dir new").expect("import");
    fs::write(log.join(segment), "no log").expect("write a file");
    let refusal = site.snapshot("import m0.etcd --data-dir other").expect_err("a damaged log");
    assert!(refusal.contains(segment), "{refusal}");
}

#[tokio::test]
async fn a_member_with_an_unusable_url_is_to_be_corrected_in_etcd() {
    let Some(_) = installed(&["etcd"]) else { return };
    let site = Site::new();
    run_etcd_with(&site, "member add typo --learner --peer-urls http://127.0.0.1:99999").await;
    let refusal = site.snapshot("import m0.etcd --data-dir new").expect_err("no such port");
    assert!(refusal.contains("member update") && !refusal.contains("restore"), "{refusal}");
}

#[tokio::test]
async fn no_empty_cluster_is_founded_beside_etcds_log_in_the_wal_dir() {
    let Some(_) = installed(&["etcd"]) else { return };
    let site = Site::new();
    run_etcd_with(&site, "get key").await;
    let flags = ["--data-dir=new", "--wal-dir=m0.etcd/member/wal", &site.cluster(1)];
    site.refuses(0, &flags, "holds the log of an etcd").await;
    site.snapshot("import m0.etcd --data-dir new").expect("import");
    let _member = site.serve(0, &flags).await;
    assert_eq!(site.endpoint(0).get("key").await.as_deref(), Some("value"));
}

#[tokio::test]
async fn later_writes_are_noticed_at_any_path_and_a_damaged_marker_does_not_hide_them() {
    let Some(_) = installed(&["etcd"]) else { return };
    let site = Site::new();
    let latin_1_dir = site.place.path("").join(OsStr::from_bytes(b"donn\xe9es"));
    fs::create_dir(&latin_1_dir).expect("a directory");
    symlink(latin_1_dir, site.place.path("m0.etcd")).expect("a link");
    run_etcd_with(&site, "get key").await;
    site.snapshot("import m0.etcd --data-dir new").expect("import");
    run_etcd_with(&site, "get key").await;
    site.refuses(0, &["--data-dir=new"], "since this member was imported").await;

    fs::write(site.place.path("new/member/metastore/imported-from"), "").expect("damage");
    site.refuses(0, &["--data-dir=new"], "imported-from is damaged").await;
}

#[tokio::test]
async fn an_import_that_was_killed_after_its_last_file_is_repeated() {
    let Some(_) = installed(&["etcd"]) else { return };
    let site = Site::new();
    run_etcd_with(&site, "user add root:secret").await;
    site.snapshot("import m0.etcd --data-dir new").expect("import");
    // The last steps of an import delete `unfinished`, and rename the directory.
    let partial = site.place.path("new/member/metastore.restoring");
    fs::rename(site.place.path("new/member/metastore"), &partial).expect("rename");
    fs::write(partial.join("unfinished"), "").expect("write the marker");
    site.refuses(0, &["--data-dir=new"], "metastore.restoring").await;

    site.snapshot("import m0.etcd --data-dir new").expect("import again");
    let _member = site.serve(0, &["--data-dir=new"]).await;
    assert_eq!(site.endpoint(0).get("key").await.as_deref(), Some("value"));
}
