//! Large deletions: their memory, their size, and the service of other clients meanwhile.

use std::time::Duration;

use etcd_client::{Client, Txn, TxnOp, WatchOptions};
use reqwest::Method;
use tempfile::TempDir;

use crate::process::{Cluster, Node, eventually};

const KEYS: usize = 1_000_000;

/// Number of keys that one transaction puts.
const KEYS_AT_ONCE: usize = 10_000;

/// Memory limit of the member: that of a small machine or container.
const MAX_RESIDENT_KIB: u64 = 512 << 10;

fn key(number: usize) -> String {
    format!("deleted/{number:056}")
}

async fn fill(node: &Node, keys: usize) {
    let options = etcd_client::ConnectOptions::new().with_timeout(Duration::from_secs(60));
    let endpoint = format!("http://127.0.0.1:{}", node.client_port());
    let mut client = Client::connect([endpoint], Some(options)).await.expect("a client");
    for first in (0..keys).step_by(KEYS_AT_ONCE) {
        let puts = (first..first + KEYS_AT_ONCE).map(|number| TxnOp::put(key(number), "1", None));
        let txn = Txn::new().and_then(puts.collect::<Vec<_>>());
        client.txn(txn).await.expect("the keys are put");
    }
}

/// Returns whether a key exists in this member's own state.
async fn exists(node: &Node, number: usize) -> bool {
    let path = format!("/{}?consistency=stale", key(number));
    node.http().request(Method::GET, &path, "").await.expect("an answer").status == 200
}

#[tokio::test]
async fn million_key_deletion_is_atomic_and_needs_little_memory() {
    let dir = TempDir::new().expect("a directory");
    let mut node = Node::new(1, dir.path());
    node.set("--max-txn-ops", KEYS_AT_ONCE.to_string());
    node.set("--max-request-bytes", "8MiB");
    // Slow machines need more than the default timeout.
    node.set("--request-timeout", "60s");
    node.start().await;
    fill(&node, KEYS).await;
    let revision = node.http().status("revision").await;

    node.forget_peak_memory();
    let deletion = node.http().request(Method::DELETE, "/deleted/?prefix", "");
    let mut looks = 0;
    let look = async {
        // Compares the first and the last key: the deletion works in steps, which reach one of them
        // long before the other.
        while exists(&node, 0).await {
            looks += 1;
        }
        assert!(!exists(&node, KEYS - 1).await, "one key is gone before another");
    };
    let (deleted, ()) = tokio::join!(deletion, look);
    assert_eq!(deleted.expect("an answer").status, 200);
    assert!(looks > 1, "nobody read meanwhile");
    assert_eq!(node.http().status("revision").await, revision + 1);
    let peak = node.peak_memory_kib();
    assert!(peak < MAX_RESIDENT_KIB, "the deletion took the member to {peak} KiB");

    // The log still contains the deletion, so that the restart applies it again.
    node.kill();
    node.start().await;
    assert!(!exists(&node, KEYS / 2).await);
    let peak = node.peak_memory_kib();
    assert!(peak < MAX_RESIDENT_KIB, "the start took the member to {peak} KiB");
}

/// Starts three members with so many keys that their deletion takes many steps.
async fn filled_cluster() -> Cluster {
    let options = [
        ("--max-txn-ops", "10000"),
        ("--max-request-bytes", "8MiB"),
        ("--request-timeout", "60s"),
        ("--election-timeout", "3s"),
        ("--watch-progress-notify-interval", "100ms"),
    ];
    let cluster = Cluster::start_with(3, &options).await;
    cluster.lead(1).await;
    fill(cluster.node(1), 200_000).await;
    for id in cluster.live() {
        assert!(cluster.http(id).get(&key(0)).await.is_some());
    }
    cluster
}

#[tokio::test]
async fn reads_and_progress_go_on_until_the_first_member_has_finished_a_deletion() {
    let mut cluster = filled_cluster().await;
    let (leader, follower) = (cluster.http(1).clone(), cluster.http(2).clone());
    let (before, revision) = (leader.status("last_index").await, leader.status("revision").await);
    let mut client = Client::connect([follower.url()], None).await.expect("a client");

    let deletion = async {
        leader.expect(200, Method::DELETE, "/deleted/?prefix", "").await;
    };
    let meanwhile = async {
        let is_committed = async || (follower.status("commit_index").await > before).then_some(());
        eventually("the deletion is committed", is_committed).await;
        // Reads that waited for the commit index would find nothing.
        assert!(leader.get(&key(0)).await.is_some());
        assert_eq!(client.get(key(0), None).await.expect("an answer").count(), 1);
        let overview = leader.expect(200, Method::GET, "/-/cluster", "").await.json();
        assert!(overview["members"][1]["lag"].as_u64() > Some(0), "{overview}");
        let options = WatchOptions::new().with_progress_notify();
        let mut watch = client.watch("idle", Some(options)).await.expect("a watch");
        for _ in 0..2 {
            let notice = watch.message().await.expect("a notice").expect("an open stream");
            assert_eq!(notice.header().expect("a header").revision().unsigned_abs(), revision);
        }
        cluster.node_mut(2).pause();
    };
    tokio::join!(deletion, meanwhile);

    cluster.node_mut(2).resume();
    assert_eq!(follower.get(&key(0)).await, None, "a member that lags served a stale read");
}

/// Size of a deletion in MiB, above the limit of members that execute one in a single batch.
const DELETED_MIB: usize = 270;

#[tokio::test]
async fn deletion_may_have_more_data_than_a_batch() {
    let dir = TempDir::new().expect("a directory");
    let mut node = Node::new(1, dir.path());
    node.set("--request-timeout", "60s");
    node.start().await;
    let value = "v".repeat(1 << 20);
    for number in 0..DELETED_MIB {
        node.http().put(&format!("large/{number}"), &value).await;
    }
    let deleted = node.http().expect(200, Method::DELETE, "/large/?prefix", "").await;
    assert_eq!(deleted.json()["deleted"], DELETED_MIB);
    assert_eq!(node.http().get("large/0").await, None);
}
