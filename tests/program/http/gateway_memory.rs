//! Memory of a member whose JSON gateway has many watchers of one large revision.

use serde_json::Value;

use super::{Server, gateway::begin_watch, process::DEADLINE};

const WATCHERS: usize = 16;
const KEYS: usize = 16;
const VALUE_BYTES: usize = 999_999;

/// Watches the prefix `b`, with the previous values.
const WATCH: &str = r#"{"create_request":{"key":"Yg==","range_end":"Yw==","prev_kv":true}}"#;

#[tokio::test]
async fn watchers_of_a_large_revision_share_its_line_and_get_it_as_one_chunk() {
    let mut server = Server::new();
    server.node.set("--max-request-bytes", "1MiB");
    server.node.start().await;
    let port = server.port();
    for number in 0..KEYS {
        port.put(&format!("/b{number}"), "v".repeat(VALUE_BYTES)).await.is(204);
    }
    let mut connections = Vec::new();
    for _ in 0..WATCHERS {
        connections.push(begin_watch(port, WATCH).await);
    }

    server.node.forget_peak_memory();
    let before_kib = server.node.peak_memory_kib();
    port.delete("/b?prefix").await.is(200);
    // Reads no line to its end before all have begun, so that all are in memory at once.
    for connection in &mut connections {
        assert!(!connection.silent_for(DEADLINE).await, "no line has begun");
    }
    let value = "dnZ2".repeat(VALUE_BYTES / 3);
    for connection in &mut connections {
        // etcd3gw parses each chunk as a message.
        let chunk = connection.chunk().await.expect("the watch goes on");
        let line: Value = serde_json::from_slice(&chunk).expect("a whole line");
        let events = line["result"]["events"].as_array().expect("events");
        assert_eq!(events.len(), KEYS);
        assert!(events.iter().all(|event| event["prev_kv"]["value"] == value));
    }

    // A copy for each watcher would take twice this.
    let allowed_kib = (WATCHERS * KEYS * value.len() / 2) as u64 >> 10;
    let grown_kib = server.node.peak_memory_kib() - before_kib;
    assert!(grown_kib < allowed_kib, "the member grew by {grown_kib} KiB");
}
