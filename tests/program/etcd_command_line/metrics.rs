//! Metrics under etcd's names, and the same measurements under metastore's.

use etcd_client::DeleteOptions;
use reqwest::Method;
use serde_json::json;

use crate::etcd_command_line::{answers::Served, process::eventually};

/// Returns the sum of the time series that begin with this text, or `None` if there are none.
async fn value(member: &Served, series: &str) -> Option<f64> {
    let text = member.http.expect(200, Method::GET, "/metrics", "").await.text();
    let lines = text.lines().filter(|line| line.starts_with(series));
    lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).reduce(|a, b| a + b)
}

async fn reaches(member: &Served, series: &str, expected: u32) {
    let is_reached = async || (value(member, series).await? == f64::from(expected)).then_some(());
    eventually(&format!("{series} = {expected}"), is_reached).await;
}

async fn exceeds(member: &Served, series: &str, least: f64) {
    let is_above = async || (value(member, series).await? > least).then_some(());
    eventually(&format!("{series} > {least}"), is_above).await;
}

#[tokio::test]
async fn metrics_follow_the_store() {
    let mut member = Served::alone("").await;
    member.http.put("before the count", "v").await;
    reaches(&member, "etcd_debugging_mvcc_keys_total", 1).await;
    for key in ["a1", "a2", "c", "c"] {
        member.http.put(key, "v").await;
    }
    member.client.delete("a", Some(DeleteOptions::new().with_prefix())).await.expect("a deletion");
    member.client.compact(3, None).await.expect("a compaction");
    for (series, expected) in [
        ("etcd_debugging_mvcc_keys_total", 2),
        ("etcd_mvcc_put_total", 5),
        ("etcd_mvcc_delete_total", 2),
        ("etcd_debugging_mvcc_compact_revision", 3),
        ("etcd_server_quota_backend_bytes", 2 << 30),
        ("etcd_server_leader_changes_seen_total", 1),
        ("etcd_server_proposals_failed_total", 0),
        ("etcd_server_proposals_pending", 0),
        ("metastore_alarm", 0),
        ("metastore_snapshot_fetched_timestamp_seconds", 0),
    ] {
        reaches(&member, series, expected).await;
    }
    for series in [
        "etcd_server_proposals_committed_total",
        "etcd_server_proposals_applied_total",
        "etcd_disk_wal_fsync_duration_seconds_count",
        "etcd_disk_backend_commit_duration_seconds_count",
        "etcd_mvcc_db_total_size_in_bytes",
        "etcd_mvcc_db_total_size_in_use_in_bytes",
        "metastore_disk_free_bytes",
        #[cfg(target_os = "linux")]
        "process_resident_memory_bytes",
    ] {
        exceeds(&member, series, 5.0).await;
    }
    member.http.expect(200, Method::POST, "/v3/maintenance/snapshot", "{}").await;
    let started = value(&member, "process_start_time_seconds").await.expect("the start");
    exceeds(&member, "metastore_snapshot_fetched_timestamp_seconds", started - 1.0).await;
    let alarm = json!({"action": "ACTIVATE", "memberID": 26, "alarm": "NOSPACE"});
    member.call("maintenance/alarm", alarm).await;
    reaches(&member, r#"metastore_alarm{member="26",alarm="nospace"}"#, 1).await;
    reaches(&member, r#"etcd_debugging_server_alarms{alarm_type="NOSPACE",server_id="1a"}"#, 1)
        .await;
}

#[tokio::test]
async fn quota_is_absent_if_there_is_none() {
    let member = Served::alone("--quota-backend-bytes=-1").await;
    assert_eq!(value(&member, "etcd_server_quota_backend_bytes").await, None);
}

#[tokio::test]
async fn calls_count_as_handled_when_they_end() {
    let handled = |code, method| {
        format!(r#"grpc_server_handled_total{{grpc_code="{code}",grpc_method="{method}""#)
    };
    let mut member = Served::alone("").await;
    let watch = member.client.watch("k", None).await.expect("a watch");
    reaches(&member, "etcd_debugging_mvcc_watcher_total", 1).await;
    member.client.put("k", "v".repeat(50_000), None).await.expect("a put");
    member.client.put("", "v", None).await.expect_err("no key");
    reaches(&member, &handled("OK", "Put"), 1).await;
    reaches(&member, &handled("InvalidArgument", "Put"), 1).await;
    reaches(&member, r#"grpc_server_handling_seconds_count{grpc_method="Put""#, 2).await;
    let labels =
        r#"{grpc_method="Watch",grpc_service="etcdserverpb.Watch",grpc_type="bidi_stream"}"#;
    reaches(&member, &format!("grpc_server_msg_received_total{labels}"), 1).await;
    reaches(&member, &format!("grpc_server_msg_sent_total{labels}"), 2).await;
    for prefix in ["etcd_network_client", "metastore"] {
        exceeds(&member, &format!("{prefix}_grpc_received_bytes_total"), 50_000.0).await;
        exceeds(&member, &format!("{prefix}_grpc_sent_bytes_total"), 50_000.0).await;
    }
    reaches(&member, "grpc_server_started_total", 3).await;
    reaches(&member, "grpc_server_handled_total", 2).await;
    drop(watch);
    reaches(&member, &handled("Canceled", "Watch"), 1).await;
}

#[tokio::test]
async fn metrics_show_the_peers_and_the_loss_of_the_leader() {
    let mut members = Served::cluster(3, "").await;
    let (place, id) = eventually("a leader", async || {
        for (place, member) in members.iter().enumerate() {
            if value(member, "etcd_server_is_leader").await? > 0.0 {
                return Some((place, member.http.status("id").await));
            }
        }
        None
    })
    .await;
    let (leader, follower) = (members.remove(place), &members[0]);
    // Random letters, because the leader would compress a repeated one.
    let letters: String = (0..500_000).map(|_| rand::random_range('a'..='z')).collect();
    leader.http.put("k", &letters).await;
    exceeds(&leader, "etcd_network_peer_sent_bytes_total{To=", 1e6).await;
    let received = format!("etcd_network_peer_received_bytes_total{{From=\"{id:x}\"}}");
    exceeds(follower, &received, 5e5).await;
    exceeds(follower, &format!("metastore_peer_round_trip_seconds_sum{{peer=\"{id}\"}}"), 0.0)
        .await;
    exceeds(follower, "etcd_network_peer_round_trip_time_seconds_bucket", 0.0).await;
    reaches(follower, "etcd_network_active_peers", 2).await;
    let failures = format!("etcd_network_peer_sent_failures_total{{To=\"{id:x}\"}}");
    let failed = value(follower, &failures).await.expect("a counter");
    drop(leader);
    exceeds(follower, &failures, failed).await;
    exceeds(follower, "metastore_raft_leader_changes_total", 1.0).await;
    reaches(follower, &format!("metastore_peer_connected{{peer=\"{id}\"}}"), 0).await;
}
