//! `--auto-replace` with etcd's command line.

use std::{fs, net::TcpListener};

use serde_json::json;

use super::{Running, process::eventually, site::Site};

const HEAL: &str = "--auto-replace";

/// Returns the ids of the members, sorted by their names.
async fn ids(site: &Site) -> Vec<String> {
    site.members(1).await.iter().map(|member| member["ID"].to_string()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn members_add_and_replace_themselves_under_their_names() {
    let site = Site::new();
    // As with kubeadm, the first member lists only itself.
    let first = site.serve(0, &[HEAL, &site.cluster(1)]).await;
    let _second =
        site.serve(1, &[HEAL, &site.cluster(2), "--initial-cluster-state=existing"]).await;
    let third = site.serve(2, &[HEAL, &site.cluster(3)]).await;
    site.endpoint(0).put("key", "value").await;
    let founded = ids(&site).await;
    assert_eq!(founded.len(), 3);

    drop(third);
    fs::remove_dir_all(site.place.path("m2.etcd/member")).expect("wipe");
    let _third = site.serve(2, &[HEAL, &site.cluster(3)]).await;
    drop(first);
    fs::write(site.place.path("m0.etcd/member/metastore/raft/CURRENT"), "damaged").expect("write");
    let first = site.serve(0, &[HEAL, &site.cluster(1)]).await;
    let healed = ids(&site).await;
    let is_same: Vec<bool> = founded.iter().zip(&healed).map(|(old, new)| old == new).collect();
    assert_eq!((is_same, healed.len()), (vec![false, true, false], 3));

    drop(first);
    let _first = site.serve(0, &[&site.cluster(1)]).await;
    assert_eq!(ids(&site).await, healed);
    for member in 0..3 {
        assert_eq!(site.endpoint(member).get("key").await.as_deref(), Some("value"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_was_added_by_hand_joins_a_leader_without_the_option() {
    let site = Site::new();
    let _first = site.serve(0, &[&site.cluster(1)]).await;
    site.endpoint(0).put("key", "value").await;
    let _second = site.start(1, &[HEAL, &site.cluster(2), "--initial-cluster-state=existing"]);
    site.logged(1, "the leader runs without --auto-replace").await;

    let added = site.call(0, "cluster/member/add", json!({"peerURLs": [site.peer_url(1)]})).await;
    site.ready(1).await;
    assert_eq!(site.endpoint(1).get("key").await.as_deref(), Some("value"));
    let ids = ids(&site).await;
    assert!(ids.len() == 2 && ids.contains(&added["member"]["ID"].to_string()), "{ids:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_without_the_option_does_not_call_the_url_that_a_stranger_names() {
    let site = Site::new();
    let bystander = TcpListener::bind("127.0.0.1:0").expect("a port");
    bystander.set_nonblocking(true).expect("a socket");
    let url = format!("http://{}", bystander.local_addr().expect("an address"));
    let advertised = format!("--initial-advertise-peer-urls={url}");
    let list = format!("{},m1={url}", site.cluster(1));

    let leader = site.serve(0, &[&site.cluster(1)]).await;
    let _stranger = site.start(1, &[HEAL, &advertised, &list, "--initial-cluster-state=existing"]);
    site.logged(1, "the leader runs without --auto-replace").await;
    assert!(bystander.accept().is_err(), "the URL was called");

    // With the option the leader does call, which shows that the bystander would have noticed.
    drop(leader);
    let _leader = site.serve(0, &[HEAL, &site.cluster(1)]).await;
    eventually("a call", async || bystander.accept().ok()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_majority_of_empty_members_waits_for_the_rest() {
    let site = Site::new();
    let flags = [HEAL, &site.cluster(3)];
    let _running = [site.start(0, &flags), site.start(1, &flags)];
    let waiting = format!("the cluster is forming: waiting for {} (", site.peer_url(2));
    site.logged(0, &waiting).await;
    site.logged(1, &waiting).await;
    let _third = site.serve(2, &flags).await;
    site.ready(0).await;
    assert_eq!(ids(&site).await.len(), 3);
    assert!((0..3).all(|member| !site.log(member).contains("under the new id")));
}

/// Lets members 0 and 1 write, wipes member 1, and stops both. Returns member 2, which has never met it.
async fn wipe_founder_that_member_2_has_missed(site: &Site) -> Running {
    let [witness, absent] = site.found([0, 2]).await;
    drop(absent);
    let late = site.serve(1, &[&site.cluster(3)]).await;
    site.endpoint(1).put("key", "acknowledged").await;
    drop(late);
    drop(witness);
    site.wipe(1);
    let lagging = site.start(2, &[HEAL, &site.cluster(3)]);
    site.logged(2, "listening for members").await;
    lagging
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wiped_founder_does_not_pass_for_a_late_one_while_its_witness_is_down() {
    let site = Site::new();
    let _lagging = wipe_founder_that_member_2_has_missed(&site).await;
    let _wiped = site.start(1, &[HEAL, &site.cluster(3)]);
    site.logged(1, &format!("waiting for {} (", site.peer_url(0))).await;
    site.logged(1, "completes a quorum only if all voters answer").await;
    let _witness = site.start(0, &[HEAL, &site.cluster(3)]);
    site.ready(1).await;
    assert_eq!(site.endpoint(1).get("key").await.as_deref(), Some("acknowledged"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wiped_founder_does_not_pass_for_a_late_one_while_its_witness_is_damaged() {
    let site = Site::new();
    let _lagging = wipe_founder_that_member_2_has_missed(&site).await;
    let current = site.place.path("m0.etcd/member/metastore/raft/CURRENT");
    let intact = fs::read(&current).expect("read");
    fs::write(&current, "damaged").expect("write");
    let witness = site.start(0, &[HEAL, &site.cluster(3)]);
    site.logged(0, "listening for members").await;
    let wiped = site.start(1, &[&site.cluster(3)]);
    site.logged(1, "has reported damaged data").await;

    drop(witness);
    fs::write(&current, intact).expect("repair");
    let _witness = site.serve(0, &[HEAL, &site.cluster(3)]).await;
    site.ends(1, wiped, 1, "has already been bootstrapped").await;
    assert_eq!(site.endpoint(2).get("key").await.as_deref(), Some("acknowledged"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_joining_member_names_the_damage_of_the_last_copy() {
    let site = Site::new();
    drop(site.serve(0, &[HEAL, &site.cluster(1)]).await);
    fs::write(site.place.path("m0.etcd/member/metastore/raft/CURRENT"), "damaged").expect("write");
    let _damaged = site.start(0, &[HEAL, &site.cluster(1)]);
    site.logged(0, "listening for members").await;

    let cause = format!("{}: it has damaged data; keep them", site.peer_url(0));
    let joining = [&site.cluster(2), "--initial-cluster-state=existing"];
    site.refuses(1, &joining, &cause).await;
    let _waiting = site.start(1, &[joining[0], joining[1], HEAL]);
    site.logged(1, &format!("at {cause}")).await;
}
