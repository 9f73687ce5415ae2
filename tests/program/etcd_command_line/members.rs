//! Names, ids and URLs of members, the rules for a start, and changes of the membership.

use std::fs;

use serde_json::{Value, json};

use crate::etcd_command_line::{process::eventually, site::Site, wait_for};

pub const EXISTING: &str = "--initial-cluster-state=existing";
pub const LENIENT: &str = "--strict-reconfig-check=false";
const REMOVED: &str = "the member has been permanently removed from the cluster";

pub async fn add(site: &Site, member: usize, is_learner: bool) -> Value {
    let request = json!({"peerURLs": [site.peer_url(member)], "isLearner": is_learner});
    site.call(0, "cluster/member/add", request).await
}

async fn remove(site: &Site, member: &Value) -> Value {
    site.call(0, "cluster/member/remove", json!({"ID": member["ID"]})).await
}

#[tokio::test]
async fn ids_are_those_of_etcd_and_outlast_other_flags() {
    let site = Site::new();
    let first = site.serve(0, &["--initial-advertise-peer-urls=http://localhost:2380"]).await;
    assert!(site.place.path("m0.etcd/member/metastore/raft").is_dir());
    drop(first);
    let clients = "--advertise-client-urls=http://127.0.0.3:1,http://127.0.0.2:1";
    let flags = ["--name=new", "--data-dir=m0.etcd", "--initial-cluster=x", EXISTING, clients];
    let _again = site.serve(0, &flags).await;
    let list = site.call(0, "cluster/member/list", json!({})).await;
    assert_eq!(list["header"]["cluster_id"], 0xcdf8_1819_4e3a_8c32_u64.to_string());
    let expected = json!([{
        "ID": 0x8e9e_05c5_2164_694d_u64.to_string(),
        "name": "new",
        "peerURLs": ["http://localhost:2380"],
        "clientURLs": ["http://127.0.0.2:1", "http://127.0.0.3:1"],
    }]);
    assert_eq!(list["members"], expected);
}

#[tokio::test]
async fn wrong_lists_are_refused_in_the_words_of_etcd() {
    let site = Site::new();
    let (own, other) = (site.peer_url(0), site.peer_url(1));
    for (list, text) in [
        (format!("x={own}"), "couldn't find local name"),
        (String::new(), "couldn't find local name"),
        (" ,".to_owned(), "--initial-cluster is empty"),
        (format!("m0={other}"), "but missing from --initial-advertise-peer-urls"),
        (format!("m0={own},m1={own}"), "has duplicate url"),
        (own.clone(), "has no name"),
    ] {
        site.refuses(0, &[&format!("--initial-cluster={list}")], text).await;
    }
    let file = format!(
        "listen-client-urls: {}\nlisten-peer-urls: {own}\ninitial-cluster: ''\n",
        site.client_url(0)
    );
    fs::write(site.place.path("empty-list.yml"), file).expect("write the file");
    site.refuses(0, &["--config-file=empty-list.yml"], "couldn't find local name").await;
    site.refuses(0, &[&site.cluster(2), EXISTING], "cannot fetch cluster info").await;
    let _running = site.serve(0, &[]).await;
    site.refuses(1, &[&site.cluster(2), EXISTING], "member count is unequal").await;
}

#[tokio::test]
async fn a_late_founder_learns_that_a_force_has_removed_it() {
    let site = Site::new();
    let cluster = site.cluster(3);
    let founders = [0, 1].map(|member| site.start(member, &[&cluster]));
    site.ready(0).await;
    drop(founders);
    let _forced = site.serve(0, &["--force-new-cluster"]).await;
    site.refuses(2, &[&cluster], "has already been bootstrapped and removed").await;
}

#[tokio::test]
async fn a_majority_starts_the_cluster_and_a_wiped_founder_stays_out() {
    let site = Site::new();
    let list = site.cluster(3);
    let _two = (site.start(0, &[&list]), site.serve(1, &[&list]).await);
    site.ready(0).await;
    site.endpoint(0).put("key", "value").await;
    let members = site.members(0).await;
    assert_eq!(members[2]["name"], "m2");
    assert_eq!(add(&site, 3, true).await["message"], "etcdserver: unhealthy cluster");
    assert_eq!(remove(&site, &members[1]).await["message"], "etcdserver: unhealthy cluster");

    let stranger = site.start(2, &[&list, "--initial-cluster-token=other"]);
    site.logged(2, "cluster ID mismatch").await;
    drop(stranger);
    let late = site.serve(2, &[&list]).await;
    site.logged(2, "established TCP streaming connection with remote peer").await;
    assert_eq!(site.endpoint(2).get("key").await.as_deref(), Some("value"));
    eventually("a healthy cluster", async || add(&site, 3, true).await.get("member").map(drop))
        .await;
    drop(late);
    site.wipe(2);
    site.refuses(2, &[&list], "has already been bootstrapped").await;
}

#[tokio::test]
async fn a_voter_with_two_peer_urls_joins_and_ends_when_removed() {
    let site = Site::new();
    let _first = site.serve(0, &[LENIENT]).await;
    // Nothing listens at the URL that is sorted first.
    let (dead, live) = (site.peer_url(2), site.peer_url(1).replace("127.0.0.1", "localhost"));
    let added = site.call(0, "cluster/member/add", json!({"peerURLs": [live, dead]})).await;
    let member = &added["member"];
    assert_eq!(*member, json!({"ID": member["ID"], "peerURLs": [dead, live]}));
    let taken = site.call(0, "cluster/member/add", json!({"peerURLs": [live]})).await;
    assert_eq!(taken["message"], "etcdserver: Peer URLs already exists");
    let list = format!("{},m1={dead},m1={live}", site.cluster(1));
    let own = format!("--initial-advertise-peer-urls={live},{dead}");
    let second = site.serve(1, &[&list, &own, EXISTING]).await;
    assert_eq!(site.members(0).await[1]["name"], "m1");

    let left = remove(&site, member).await;
    assert_eq!(left["members"].as_array().map(Vec::len), Some(1), "{left}");
    site.ends(1, second, 0, REMOVED).await;
    site.ends(1, site.start(1, &[]), 0, REMOVED).await;
}

#[tokio::test]
async fn learners_are_limited_become_ready_and_can_force_a_cluster() {
    let site = Site::new();
    let first = site.serve(0, &["--max-learners=2"]).await;
    assert_eq!(add(&site, 1, true).await["member"]["isLearner"], true);
    assert_eq!(add(&site, 2, true).await["member"]["isLearner"], true);
    let third = add(&site, 3, true).await;
    assert_eq!(third["message"], "etcdserver: too many learner members in cluster");
    site.endpoint(0).put("key", "value").await;
    drop((site.serve(1, &[&site.cluster(3), EXISTING]).await, first));
    let _forced = site.serve(1, &["--force-new-cluster"]).await;
    assert_eq!(site.members(1).await.len(), 1);
    assert_eq!(site.endpoint(1).get("key").await.as_deref(), Some("value"));
}

#[tokio::test]
async fn a_forced_cluster_keeps_the_last_write_and_dismisses_former_members() {
    let site = Site::new();
    let list = site.cluster(2);
    let (first, second) = (site.start(0, &[&list]), site.serve(1, &[&list]).await);
    site.endpoint(1).put("key", "last").await;
    drop(first);
    let alone = site.call(1, "cluster/member/list", json!({})).await;
    assert_eq!(alone["members"].as_array().map(Vec::len), Some(2), "without a majority: {alone}");
    drop(second);
    drop(site.serve(0, &["--force-new-cluster"]).await);
    let _forced = site.serve(0, &[]).await;
    assert_eq!(site.members(0).await.len(), 1);
    assert_eq!(site.endpoint(0).get("key").await.as_deref(), Some("last"));
    let _former = site.start(1, &[]);
    site.logged(1, "that another member has made with --force-new-cluster").await;
}

#[tokio::test]
async fn without_the_strict_check_a_removal_may_cost_the_quorum() {
    let site = Site::new();
    let flags = [&site.cluster(3), LENIENT];
    let _first = site.start(0, &flags);
    site.logged(0, "the cluster is forming").await;
    wait_for(&site.endpoint(0), "/version").await;
    let forming = site.call(0, "cluster/member/list", json!({})).await;
    assert_eq!(forming["code"], 14, "Unavailable, and no empty list: {forming}");
    let _second = site.serve(1, &flags).await;
    let status = site.call(1, "maintenance/status", json!({})).await;
    let leader = usize::from(status["leader"] == status["header"]["member_id"]);
    let follower = &site.members(leader).await[1 - leader];
    let left = site.call(leader, "cluster/member/remove", json!({"ID": follower["ID"]})).await;
    assert_eq!(left["members"].as_array().map(Vec::len), Some(2), "{left}");
}
