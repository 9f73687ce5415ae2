//! Starts that could give one cluster two histories.

use std::{fs, net::TcpListener, time::Duration};

use metastore::{
    machine::command,
    proto::{Command, RemoveMember, RequestId, command::Op},
    raftlog::{LogWriter, Persist, Recovered},
    storage::rocks::{Budget, Kind, RocksEngine},
};
use raft::eraftpb::{Entry, EntryType};
use reqwest::Method;
use serde_json::{Value, json};

use crate::{
    cluster::forcing::serve_newer_peer,
    etcd_command_line::{Running, files::installed, process::eventually, site::Site},
};

pub const FORCE: &str = "--force-new-cluster";
pub const EXISTING: &str = "--initial-cluster-state=existing";
const LENIENT: &str = "--strict-reconfig-check=false";
const FOUNDED_TWICE: &str = "the cluster was founded twice";
const SUPERSEDED: &str = "that another member has made with --force-new-cluster";

/// Starts some of three founders, and puts a value.
async fn found<const N: usize>(site: &Site, members: [usize; N], value: &str) -> [Running; N] {
    let running = site.found(members).await;
    put_durably(site, members[0], value).await;
    running
}

/// Puts a value, and then another key. A member stores its commit index with its next entry.
pub async fn put_durably(site: &Site, member: usize, value: &str) {
    site.endpoint(member).put("key", value).await;
    site.endpoint(member).put("next", "").await;
}

/// Waits until a member is in doubt for this cause, and checks that it acknowledges nothing.
pub async fn doubts(site: &Site, member: usize, cause: &str) {
    let endpoint = site.endpoint(member);
    eventually(cause, async || {
        let status = endpoint.try_status().await.filter(|status| status["role"] != "forming")?;
        (status["doubt"].as_str()?.contains(cause) && status["leader_id"] == 0).then_some(())
    })
    .await;
    site.logged(member, cause).await;
    let errors = site.call(member, "maintenance/status", json!({})).await["errors"].to_string();
    assert!(errors.contains(cause), "{errors}");
    assert_eq!(endpoint.readyz().await, Some(503));
    let put = endpoint.request(Method::PUT, "/key", "in doubt").await.expect("an answer");
    assert!([503, 504].contains(&put.status), "{}", put.text());
    assert!(!site.log(member).contains("must be removed"));
}

async fn stale_value(site: &Site, member: usize) -> String {
    site.endpoint(member).expect(200, Method::GET, "/key?consistency=stale", "").await.text()
}

async fn status_number(site: &Site, member: usize, field: &str) -> u64 {
    let status = site.endpoint(member).try_status().await.expect("a status");
    status[field].as_u64().expect("a number")
}

/// Waits until a member serves this value.
pub async fn serves(site: &Site, member: usize, value: &str) {
    let endpoint = site.endpoint(member);
    eventually("readiness", async || (endpoint.readyz().await == Some(200)).then_some(())).await;
    assert_eq!(endpoint.get("key").await.as_deref(), Some(value));
}

/// Adds a member through the first one, and starts it.
async fn grow(site: &Site, member: usize) -> Running {
    let request = json!({"peerURLs": [site.peer_url(member)]});
    let added = site.call(0, "cluster/member/add", request).await;
    assert!(added["member"].is_object(), "{added}");
    site.serve(member, &[&site.cluster(member + 1), EXISTING]).await
}

#[tokio::test]
async fn a_member_stays_out_of_a_second_founding_and_keeps_its_data() {
    let site = Site::new();
    drop(found(&site, [0, 1], "old").await);
    site.wipe(1);
    let _second_founding = found(&site, [1, 2], "new").await;
    let leftover = site.start(0, &[]);
    doubts(&site, 0, FOUNDED_TWICE).await;
    assert_eq!(stale_value(&site, 0).await, "old");
    site.save(0, "old.db");
    assert!(!site.log(0).contains("established TCP streaming"));
    serves(&site, 2, "new").await;

    drop(leftover);
    let forced = site.serve(0, &[FORCE]).await;
    site.logged(0, "with the new cluster id").await;
    drop(forced);
    let _forced = site.serve(0, &[]).await;
    serves(&site, 0, "old").await;
    serves(&site, 2, "new").await;
    assert_ne!(
        status_number(&site, 0, "cluster_id").await,
        status_number(&site, 2, "cluster_id").await
    );
}

#[tokio::test]
async fn a_leftover_member_does_not_keep_a_majority_from_starting() {
    let site = Site::new();
    drop(found(&site, [0, 1], "old").await);
    site.wipe(1);
    drop(found(&site, [1, 2], "new").await);
    let _leftover = site.start(0, &[]);
    site.logged(0, "listening for members").await;
    let _first = site.start(1, &[]);
    site.logged(1, "keep the data of both").await;
    let _second = site.start(2, &[]);
    serves(&site, 1, "new").await;
    doubts(&site, 0, FOUNDED_TWICE).await;
}

#[tokio::test]
async fn a_joining_member_takes_no_id_from_a_leftover() {
    let site = Site::new();
    drop(found(&site, [0, 1], "value").await);
    let _forced = site.serve(0, &[FORCE]).await;
    let _leftover = site.start(1, &[]);
    doubts(&site, 1, SUPERSEDED).await;
    // Only the leftover lists the third founder.
    site.refuses(2, &[&site.cluster(3), EXISTING], "etcdctl member add").await;
    let _joined = grow(&site, 2).await;
    serves(&site, 2, "value").await;
}

#[tokio::test]
async fn a_joining_member_also_asks_the_members_that_its_flags_lack() {
    let site = Site::new();
    drop(found(&site, [0, 1], "value").await);
    let _forced = site.serve(0, &[FORCE]).await;
    let _leftover = site.start(1, &[]);
    doubts(&site, 1, SUPERSEDED).await;
    site.call(0, "cluster/member/add", json!({"peerURLs": [site.peer_url(2)]})).await;
    let partial = format!("--initial-cluster=m1={},m2={}", site.peer_url(1), site.peer_url(2));
    let _joined = site.serve(2, &[&partial, EXISTING]).await;
    serves(&site, 2, "value").await;
}

#[tokio::test]
async fn wiped_founders_wait_while_the_last_member_with_data_runs() {
    let site = Site::new();
    let [_survivor, wiped] = found(&site, [0, 1], "value").await;
    drop(wiped);
    site.wipe(1);
    let _empty = site.start(1, &[&site.cluster(3)]);
    let cause = "belongs to an earlier founding, which has no quorum";
    site.logged(1, cause).await;
    let line = format!("status --endpoints {}", site.client_url(1));
    let status = site.tool(env!("CARGO_BIN_EXE_metastore"), &line).expect_err("it waits");
    assert!(status.contains(cause), "{status}");
    let _late = site.start(2, &[&site.cluster(3)]);
    serves(&site, 2, "value").await;
    site.logged(1, "add it again under a new id").await;
}

#[tokio::test]
async fn wiped_founders_wait_for_a_member_that_their_flags_lack() {
    let site = Site::new();
    let start = |member| site.start(member, &[&site.cluster(3), LENIENT]);
    let founders = [0, 1, 2].map(start);
    for member in 0..3 {
        site.ready(member).await;
    }
    site.endpoint(0).put("key", "old").await;
    let _added = grow(&site, 3).await;
    drop(founders);
    (0..2).for_each(|member| site.wipe(member));
    // One by one, so that no deadline decides. The model has founders that start at once.
    let mut wiped = Vec::new();
    for member in 0..2 {
        wiped.push(start(member));
        site.logged(member, "belongs to an earlier founding, which has no quorum").await;
        assert_eq!(site.endpoint(member).readyz().await, Some(503));
    }
    assert_eq!(stale_value(&site, 3).await, "old");
}

#[tokio::test]
async fn a_wiped_sole_founder_yields_for_good_but_only_to_a_quorum() {
    let site = Site::new();
    let first = site.serve(0, &[LENIENT]).await;
    site.endpoint(0).put("key", "old").await;
    let _second = grow(&site, 1).await;
    let third = grow(&site, 2).await;
    drop(first);
    site.wipe(0);
    let wiped = site.start(0, &[]);
    doubts(&site, 0, FOUNDED_TWICE).await;
    serves(&site, 1, "old").await;

    // It serves no empty store when its former cluster loses the quorum.
    drop((wiped, third));
    let wiped = site.start(0, &[]);
    doubts(&site, 0, FOUNDED_TWICE).await;
    assert!(!site.log(0).contains("ready to serve"));

    // The operator keeps the new cluster, which the one leftover member cannot stop.
    drop(wiped);
    fs::remove_file(site.place.path("m0.etcd/member/metastore/founded-twice")).expect("a marker");
    let _kept = site.serve(0, &[]).await;
    doubts(&site, 1, FOUNDED_TWICE).await;
    site.endpoint(0).put("key", "new").await;
}

#[tokio::test]
async fn a_cluster_of_one_in_doubt_can_be_read_with_a_password() {
    let site = Site::new();
    let first = site.serve(0, &[LENIENT]).await;
    let _second = grow(&site, 1).await;
    let third = grow(&site, 2).await;
    drop((first, third));
    site.wipe(0);
    let _wiped = site.serve(0, &["--bcrypt-cost=4"]).await;
    site.endpoint(0).put("key", "only copy").await;
    site.call(0, "auth/user/add", json!({"name": "root", "password": "word"})).await;
    site.call(0, "auth/user/grant", json!({"user": "root", "role": "root"})).await;
    site.call(0, "auth/enable", json!({})).await;
    let _third = site.start(2, &[]);
    site.logged(0, "stale reads and `snapshot save` show its state").await;

    let url = format!("{}/?list&consistency=stale", site.client_url(0));
    let list = async |password| {
        let request = reqwest::Client::new().get(&url).basic_auth("root", Some(password));
        request.send().await.expect("an answer")
    };
    let listed = list("word").await.text().await.expect("a list");
    assert!(listed.contains(r#""value":"only copy""#), "{listed}");
    assert_eq!(list("wrong").await.status(), 401);
}

#[tokio::test]
async fn two_sides_with_a_quorum_both_stop_until_one_is_stopped() {
    let Some(tool) = installed(&["etcdutl", "etcdctl"]) else { return };
    let site = Site::new();
    let first = site.serve(0, &[LENIENT]).await;
    site.endpoint(0).put("key", "restored").await;
    site.save(0, "backup.db");
    let _second = grow(&site, 1).await;
    let _third = grow(&site, 2).await;
    site.endpoint(1).put("key", "newer").await;
    drop(first);
    site.wipe(0);
    // A restore under the same ids is deliberate, so it is not the obvious accident.
    site.restore(tool, "backup.db", 0, 1, "m0.etcd");
    let restored = site.start(0, &[]);
    for member in 0..3 {
        doubts(&site, member, FOUNDED_TWICE).await;
    }
    assert_eq!(stale_value(&site, 0).await, "restored");
    drop(restored);
    serves(&site, 1, "newer").await;
}

#[tokio::test]
async fn a_force_spares_a_running_majority_and_a_mistaken_one_can_be_corrected() {
    let site = Site::new();
    let [stale, newest, third] = found(&site, [0, 1, 2], "old").await;
    drop(stale);
    site.refuses(0, &[FORCE], "a majority of the cluster runs").await;
    put_durably(&site, 1, "newest").await;
    drop(third);
    let mistaken = site.serve(0, &[FORCE]).await;
    doubts(&site, 1, SUPERSEDED).await;

    // The former members never form a quorum again.
    drop((mistaken, newest));
    let newest = site.start(1, &[]);
    doubts(&site, 1, SUPERSEDED).await;
    assert_eq!(stale_value(&site, 1).await, "newest");

    // The correction wins, even over a flag that was left on.
    drop(newest);
    let _corrected = site.serve(1, &[FORCE]).await;
    let _mistaken = site.start(0, &[FORCE]);
    doubts(&site, 0, SUPERSEDED).await;
    assert_eq!(stale_value(&site, 0).await, "old");
    serves(&site, 1, "newest").await;
    assert!(status_number(&site, 1, "term").await > status_number(&site, 0, "term").await);
}

/// Founds a cluster, and runs [`serve_newer_peer`] in the place of member 1.
async fn beside_newer_peer(answer_delay: Duration, lost_calls: usize) -> Site {
    let site = Site::new();
    drop(found(&site, [0, 1], "value").await);
    serve_newer_peer(&site.peer_url(1), answer_delay, lost_calls).await;
    site
}

#[tokio::test]
async fn a_force_waits_for_a_slow_peer_as_long_as_the_election_timeout_suggests() {
    let site = beside_newer_peer(Duration::from_millis(2500), 0).await;
    site.refuses(0, &[FORCE, "--election-timeout=5000"], "a majority of the cluster may run").await;
}

#[tokio::test]
async fn a_force_asks_a_peer_again_that_has_seemed_to_be_down() {
    let site = beside_newer_peer(Duration::ZERO, 3).await;
    site.refuses(0, &[FORCE, "--election-timeout=5000"], "a majority of the cluster may run").await;
}

#[tokio::test]
async fn a_force_is_refused_beside_a_peer_without_a_common_protocol() {
    let site = beside_newer_peer(Duration::ZERO, 0).await;
    site.refuses(0, &[FORCE], "a majority of the cluster may run").await;
    assert!(site.log(0).contains("upgrade this member"), "{}", site.log(0));
}

#[tokio::test]
async fn the_term_does_not_fall_by_a_force_that_knows_no_earlier_one() {
    let site = Site::new();
    drop(found(&site, [0, 1, 2], "old").await);
    let mut last_term = 0;
    for member in [0, 1, 2] {
        let _forced = site.serve(member, &[FORCE]).await;
        let term = status_number(&site, member, "term").await;
        assert!(term > last_term, "{last_term}, then {term} on member {member}");
        last_term = term;
    }
}

#[tokio::test]
async fn a_forced_cluster_grows_again() {
    let site = Site::new();
    drop(found(&site, [0, 1], "value").await);
    let _forced = site.serve(0, &[FORCE, LENIENT]).await;
    site.wipe(1);
    let joined = grow(&site, 1).await;
    drop(joined);
    let _again = site.start(1, &[]);
    serves(&site, 1, "value").await;
}

#[tokio::test]
async fn a_joining_member_repeats_its_start_after_another_was_added() {
    let site = Site::new();
    let _first = site.serve(0, &[LENIENT]).await;
    site.endpoint(0).put("key", "value").await;
    site.call(0, "cluster/member/add", json!({"peerURLs": [site.peer_url(1)]})).await;
    // No snapshot arrives, because the member listens elsewhere than it has advertised.
    let flags = [&site.cluster(2), EXISTING];
    let elsewhere = format!("--listen-peer-urls={}", site.peer_url(3));
    let interrupted = site.start(1, &[flags[0], flags[1], &elsewhere]);
    site.logged(1, "joined cluster").await;
    drop(interrupted);
    let _third = grow(&site, 2).await;
    let _repeated = site.start(1, &flags);
    serves(&site, 1, "value").await;
}

#[tokio::test]
async fn an_interrupted_import_restore_or_force_prevents_a_plain_start() {
    let site = Site::new();
    for partial in ["m0.etcd.restoring", "m0.etcd/1.restoring"] {
        fs::create_dir_all(site.place.path(partial)).expect("create a directory");
        site.refuses(0, &["--data-dir=m0.etcd/"], &format!("{partial} exists")).await;
        fs::remove_dir(site.place.path(partial)).expect("follow the advice");
    }
    drop(site.serve(0, &[]).await);
    fs::write(site.place.path("m0.etcd/member/metastore/forcing"), "").expect("write the marker");
    site.refuses(0, &[], "was interrupted").await;
    drop(site.serve(0, &[FORCE]).await);
    site.serve(0, &[]).await;
}

#[tokio::test]
async fn a_member_whose_log_ends_with_its_own_removal_can_be_forced() {
    let site = Site::new();
    drop(found(&site, [0, 1], "value").await);
    let dir = site.place.path("m0.etcd/member/metastore/raft");
    let open = || RocksEngine::open(&dir, Kind::Raft, &Budget::default()).expect("open the log");
    let log = Recovered::read(&open()).expect("read the log");
    let op = Op::RemoveMember(RemoveMember { id: log.identity.expect("a member").member_id });
    let removal = Command { id: Some(RequestId::default()), op: Some(op), caller: None };
    let entry = Entry {
        entry_type: EntryType::EntryConfChangeV2,
        index: log.last.index + 1,
        term: log.last.term,
        context: command::encode_command(&removal).into(),
        ..Entry::default()
    };
    let persist = Persist { entries: vec![entry], sync: true, ..Persist::default() };
    LogWriter::new(open(), &log).write(&[persist]).expect("append");
    let _forced = site.serve(0, &[FORCE]).await;
    assert_eq!(site.members(0).await.len(), 1);
    serves(&site, 0, "value").await;
}

#[tokio::test]
async fn a_removed_member_that_is_forced_keeps_its_peer_url() {
    for remembers_url in [true, false] {
        let site = Site::new();
        let [first, second, removed] = found(&site, [0, 1, 2], "value").await;
        let request = json!({"ID": site.members(0).await[2]["ID"]});
        let is_removed = async || {
            let answer = site.call(0, "cluster/member/remove", request.clone()).await;
            answer["members"].is_array().then_some(())
        };
        eventually("a healthy cluster", is_removed).await;
        site.ends(2, removed, 0, "removed").await;
        drop((first, second));

        // The flag may be outdated, so it counts only if the member remembers no URL.
        let in_flag = site.peer_url(if remembers_url { 3 } else { 2 });
        if !remembers_url {
            let file = site.place.path("m2.etcd/member/metastore/reached-urls");
            fs::remove_file(file).expect("forget the URLs");
        }
        let flag = format!("--initial-advertise-peer-urls={in_flag}");
        let _forced = site.serve(2, &[FORCE, &flag]).await;
        serves(&site, 2, "value").await;
        assert_eq!(site.members(2).await[0]["peerURLs"], json!([site.peer_url(2)]), "{flag}");
    }
}

/// The fixture is the first of two founders, with its `member-id` and `lineage`.
#[tokio::test]
async fn a_released_directory_of_a_member_opens_with_its_id_and_its_keys() {
    let site = Site::new();
    let fixture = "tests/fixtures/raft-1.state-5.protocol-7/etcd-member";
    let mut copy = std::process::Command::new("cp");
    copy.args(["-R", fixture]).arg(site.place.path("m0.etcd"));
    assert!(copy.status().expect("run cp").success());
    let _member = site.serve(0, &[FORCE]).await;
    assert_eq!(site.endpoint(0).get("key").await.as_deref(), Some("value"));
    assert_eq!(site.members(0).await[0]["ID"], 0xbdae_9bbc_11dd_390d_u64.to_string());
}

#[tokio::test]
async fn only_one_of_two_forces_at_once_keeps_the_cluster_id() {
    let site = Site::new();
    let founders = found(&site, [0, 1], "value").await;
    let cluster_id = async |member| {
        site.call(member, "maintenance/status", json!({})).await["header"]["cluster_id"].take()
    };
    let former_id = cluster_id(0).await;
    drop(founders);

    // A peer that never answers prolongs both surveys, so that they overlap.
    let _silent = TcpListener::bind(site.peer_url(2).trim_start_matches("http://")).expect("bind");
    let _forced = [0, 1].map(|member| site.start(member, &[FORCE]));
    for member in [0, 1] {
        serves(&site, member, "value").await;
    }
    let ids = [cluster_id(0).await, cluster_id(1).await];
    assert!(ids.contains(&former_id) && ids[0] != ids[1], "{former_id} became {ids:?}");
}

#[tokio::test]
async fn wiped_founders_with_another_cluster_id_found_nothing_beside_a_survivor() {
    let site = Site::new();
    let [survivor, second, third] = found(&site, [0, 1, 2], "old").await;
    drop((second, third));
    site.wipe(1);
    // A new machine has taken the third one's place in the flags.
    let list = format!("{},m3={}", site.cluster(2), site.peer_url(3));
    let _empty = [1, 3].map(|member| site.start(member, &[&list]));
    for member in [1, 3] {
        site.logged(member, &format!("{} runs in cluster", site.peer_url(0))).await;
        assert_eq!(site.endpoint(member).readyz().await, Some(503));
    }
    assert_eq!(stale_value(&site, 0).await, "old");

    // Once the last copy is gone, the others need no restart.
    drop(survivor);
    site.wipe(0);
    let _last = site.start(0, &[&list]);
    for member in [0, 1, 3] {
        site.ready(member).await;
    }
}

#[tokio::test]
async fn wiped_members_found_nothing_beside_the_replacement_of_their_only_founder() {
    let site = Site::new();
    let founder = site.serve(0, &[LENIENT]).await;
    let added = [grow(&site, 1).await, grow(&site, 2).await];
    let founder_id = site.members(0).await[0]["ID"].clone();
    drop(founder);
    site.wipe(0);
    // The strict check refuses a change until the other two have been connected for a while.
    let change = async |method: &str, request| {
        let accepted = async || {
            let answer = site.call(1, method, Value::clone(&request)).await;
            answer["members"].is_array().then_some(())
        };
        eventually(method, accepted).await;
    };
    change("cluster/member/remove", json!({"ID": founder_id})).await;
    change("cluster/member/add", json!({"peerURLs": [site.peer_url(0)]})).await;
    let _survivor = site.serve(0, &[&site.cluster(3), EXISTING]).await;

    drop(added);
    (1..3).for_each(|member| site.wipe(member));
    let _empty = [1, 2].map(|member| site.start(member, &[&site.cluster(3)]));
    for member in [1, 2] {
        site.logged(member, &format!("{} runs in cluster", site.peer_url(0))).await;
        assert_eq!(site.endpoint(member).readyz().await, Some(503));
    }
}
