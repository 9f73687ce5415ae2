//! Bootstrap of a cluster, and protection against members of other clusters.

use metastore::{
    proto::{Founder, FoundingRecord},
    raftlog,
    storage::rocks::{Budget, Kind, RocksEngine},
};
use reqwest::Method;

use crate::process::{Cluster, Node, eventually, free_port};

#[tokio::test]
async fn bootstrap_waits_for_every_founder_and_logs_the_missing_one() {
    let mut cluster = Cluster::new(3);
    let missing = cluster.node(3).peer_url();
    for id in 1..=2 {
        cluster.node_mut(id).spawn();
    }
    for id in 1..=2 {
        let waits = |line: &str| line.to_lowercase().contains("wait") && line.contains(&missing);
        cluster.node(id).wait_log_line("it waits for founder 3", waits).await;
        let unready = async || (cluster.http(id).readyz().await == Some(503)).then_some(());
        eventually("an unready founder answers", unready).await;
        let livez = cluster.http(id).request(Method::GET, "/-/livez", "").await;
        assert_eq!(livez.expect("an answer").status, 200);
        let put = cluster.http(id).request(Method::PUT, "/early", "x").await;
        assert_eq!(put.expect("an answer").status, 503);
    }
    cluster.start_all().await;
    for id in 1..=2 {
        cluster.node_mut(id).wait_ready().await;
    }
    assert_eq!(cluster.http(2).get("early").await, None);
    cluster.http(3).put("key", "value").await;
    assert_eq!(cluster.http(1).get("key").await.as_deref(), Some("value"));
    let members = cluster.http(2).members().await;
    let expected: Vec<_> = (1..=3).map(|id| (id, cluster.node(id).peer_url(), false)).collect();
    assert_eq!(members, expected);
    cluster.assert_same_state().await;
}

#[tokio::test]
async fn founder_killed_before_all_founders_are_up_bootstraps_after_its_restart() {
    let mut cluster = Cluster::new(3);
    let missing = cluster.node(3).peer_url();
    for id in 1..=2 {
        cluster.node_mut(id).spawn();
    }
    for id in 1..=2 {
        cluster.node(id).wait_log(&missing).await;
    }
    cluster.node_mut(1).kill();
    cluster.spawn_all();
    for id in 1..=3 {
        cluster.node_mut(id).wait_ready().await;
    }
    cluster.http(1).put("key", "value").await;
    assert_eq!(cluster.http(3).get("key").await.as_deref(), Some("value"));
    cluster.assert_same_state().await;
}

#[tokio::test]
async fn founders_log_differences_of_their_cluster_lists_and_accept_a_corrected_one() {
    let mut cluster = Cluster::new(2);
    let (one, two) = (cluster.node(1).peer_url(), cluster.node(2).peer_url());
    let other_name = one.replace("127.0.0.1", "localhost");
    let third = format!("http://127.0.0.1:{}", free_port());
    let (good, wrong) = (format!("{one},{two}"), format!("{other_name},{two},{third}"));
    cluster.node_mut(2).set("--cluster", wrong.as_str());
    cluster.spawn_all();
    for (id, entries) in [
        (1, format!("this member has 1={one}, and member 2 has 1={other_name},3={third};")),
        (2, format!("this member has 1={other_name},3={third}, and member 1 has 1={one};")),
    ] {
        let warns = |line: &str| line.contains("WARN") && line.contains(&entries);
        cluster.node(id).wait_log_line(&entries, warns).await;
    }
    cluster.node_mut(2).kill();
    cluster.node_mut(2).set("--cluster", good.as_str());
    cluster.start_all().await;
    cluster.node_mut(1).wait_ready().await;
    let expected = [(1, one, false), (2, two, false)];
    assert_eq!(cluster.http(1).members().await, expected);
    cluster.assert_same_state().await;
}

/// Writes a founder's data as older versions did, which agreed on the founders before they compared
/// their lists.
fn agree(node: &Node, list: &[&str]) {
    let raft = node.data().join("raft");
    std::fs::create_dir_all(node.data().join("snap")).expect("make the member's directory");
    let engine = RocksEngine::open(&raft, Kind::Raft, &Budget::default()).expect("a database");
    let founder =
        |(id, url): (u64, &&str)| Founder { id, peer_url: (*url).to_owned(), incarnation: 10 + id };
    let record = FoundingRecord { founders: (1..).zip(list).map(founder).collect() };
    raftlog::store_incarnation(&engine, 10 + node.id).expect("an incarnation");
    raftlog::store_prepared(&engine, &record).expect("a record");
}

#[tokio::test]
async fn corrected_cluster_list_replaces_the_agreement_of_the_founders() {
    for only_one_was_wrong in [true, false] {
        let mut cluster = Cluster::new(3);
        let urls: Vec<_> = (1..=3).map(|id| cluster.node(id).peer_url()).collect();
        let [one, two, three] = [&urls[0], &urls[1], &urls[2]].map(String::as_str);
        let other_name = one.replace("127.0.0.1", "localhost");
        agree(cluster.node(1), &[one, two]);
        agree(cluster.node(2), &[&other_name, two, three]);
        if !only_one_was_wrong {
            agree(cluster.node(3), &[&other_name, two, three]);
        }
        cluster.start_all().await;
        let expected: Vec<_> = (1..).zip(urls).map(|(id, url)| (id, url, false)).collect();
        assert_eq!(cluster.http(2).members().await, expected);
        cluster.http(3).put("key", "value").await;
        cluster.assert_same_state().await;

        // After the bootstrap, the stored member list overrides `--cluster`.
        let own = cluster.node(1).peer_url();
        cluster.node_mut(1).stop().await;
        cluster.node_mut(1).set("--cluster", own);
        cluster.node_mut(1).start().await;
        assert_eq!(cluster.http(1).members().await, expected);
    }
}

#[tokio::test]
async fn node_that_is_no_member_cannot_join_a_running_cluster_by_its_flags() {
    let mut cluster = Cluster::start(1).await;
    cluster.http(1).put("key", "value").await;
    let running = cluster.node(1).peer_url();
    let mut stranger = Node::new(2, cluster.dir());
    let own = stranger.peer_url();
    stranger.set("--cluster", format!("1={running},2={own}"));
    stranger.spawn();

    let named = |line: &str| line.contains(&running);
    stranger.wait_log_line("it names the peer that refused it", named).await;
    let unready = async || (stranger.http().readyz().await == Some(503)).then_some(());
    eventually("the stranger answers", unready).await;
    for n in 0..20 {
        cluster.http(1).put("key", &n.to_string()).await;
    }
    assert_eq!(stranger.http().readyz().await, Some(503));
    assert!(stranger.is_running(), "{}", stranger.log());
    assert!(cluster.node_mut(1).is_running());
    assert_eq!(cluster.http(1).members().await, [(1, running, false)]);
    stranger.stop().await;
    cluster.assert_same_state().await;
}

#[tokio::test]
async fn member_of_another_cluster_on_a_peer_url_does_not_disrupt_the_cluster() {
    let mut cluster = Cluster::start(3).await;
    cluster.lead(1).await;
    cluster.http(1).put("key", "value").await;
    cluster.node_mut(3).kill();

    // A separate cluster, with its own data, listens on the peer URL of member 3.
    let mut foreign_home = Cluster::new(0);
    let mut foreign = Node::new(3, foreign_home.dir());
    foreign.peer_port = cluster.node(3).peer_port;
    foreign.set("--cluster", format!("3={}", foreign.peer_url()));
    foreign_home.adopt(foreign);
    foreign_home.start_all().await;
    foreign_home.http(3).put("key", "foreign").await;

    let refused = async || {
        let log = cluster.node(1).log() + &cluster.node(2).log() + &foreign_home.node(3).log();
        let told = |line: &str| line.contains("cluster id") || line.contains("another cluster");
        log.lines().any(told).then_some(())
    };
    eventually("somebody logs the other cluster's id", refused).await;
    for n in 0..20 {
        let value = n.to_string();
        cluster.http(n % 2 + 1).put("key", &value).await;
        assert_eq!(cluster.http(2 - n % 2).get("key").await, Some(value));
    }
    assert_eq!(foreign_home.http(3).get("key").await.as_deref(), Some("foreign"));
    foreign_home.assert_same_state().await;

    foreign_home.node_mut(3).stop().await;
    cluster.start_all().await;
    assert_eq!(cluster.http(3).get("key").await.as_deref(), Some("19"));
    cluster.assert_same_state().await;
}
