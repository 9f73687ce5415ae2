//! The log of slow requests.

use std::time::{Duration, Instant};

use etcd_client::Client;
use serde_json::Value;

use crate::process::Cluster;

/// Starts members that take every request for slow that needs a millisecond.
async fn start(mut cluster: Cluster) -> (Cluster, Client) {
    cluster.node_mut(1).set("--slow-request", "1ms");
    cluster.node_mut(1).set("--log-format", "json");
    cluster.start_all().await;
    let address = format!("127.0.0.1:{}", cluster.node(1).client_port());
    (cluster, Client::connect([address], None).await.expect("connect"))
}

fn lines(cluster: &Cluster) -> Vec<Value> {
    let log = cluster.node(1).log();
    let slow = log.lines().filter(|line| line.contains("slow request"));
    slow.filter_map(|line| serde_json::from_str(line).ok()).collect()
}

/// Repeats a request until a line has this value in a field, and returns the line.
async fn logged(cluster: &Cluster, field: &str, value: &str, mut ask: impl AsyncFnMut()) -> Value {
    let deadline = Instant::now() + Duration::from_secs(60);
    while Instant::now() < deadline {
        ask().await;
        if let Some(line) = lines(cluster).into_iter().find(|line| line[field] == value) {
            return line;
        }
    }
    panic!("no line has the {field} {value}:\n{}", cluster.node(1).log());
}

fn number(line: &Value, field: &str) -> f64 {
    line[field].as_f64().unwrap_or_else(|| panic!("no {field} in {line}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_writes_are_logged_once_a_second_over_both_protocols() {
    let begun = Instant::now();
    let (cluster, mut client) = start(Cluster::new(1)).await;
    let value = "v".repeat(1_000_000);
    let put = async || {
        cluster.http(1).put("plain", &value).await;
    };
    let plain = logged(&cluster, "key", "/plain", put).await;
    assert_eq!((&plain["method"], &plain["status"]), (&"PUT".into(), &"204".into()));

    let key = format!("a\n{}", "k".repeat(500));
    let put = async || drop(client.put(&*key, &*value, None).await.expect("a put"));
    let call = logged(&cluster, "method", "/etcdserverpb.KV/Put", put).await;
    assert_eq!(call["key"], format!("a\\n{}...", "k".repeat(126)));
    assert!(number(&call, "response_bytes") > 0.0, "{call}");
    for line in [&plain, &call] {
        assert!((1e6..1.001e6).contains(&number(line, "request_bytes")), "{line}");
        for part in ["leader_ms", "sync_ms", "apply_ms"] {
            assert!(number(line, part) > 0.0, "{line}");
        }
    }
    let all = lines(&cluster);
    assert!(all.len() as u64 <= begun.elapsed().as_secs() + 1, "{all:?}");
    assert!(all.iter().any(|line| number(line, "left_out") > 0.0), "{all:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_that_its_client_gives_up_is_logged() {
    let (mut cluster, mut client) = start(Cluster::new(2)).await;
    cluster.node_mut(2).kill();
    let patience = Duration::from_millis(200);
    let get = async || drop(tokio::time::timeout(patience, client.get("stuck", None)).await);
    let line = logged(&cluster, "status", "cancelled", get).await;
    assert_eq!(line["key"], "stuck");
    assert!(number(&line, "leader_ms") > 0.0, "{line}");
}
