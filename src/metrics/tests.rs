//! Tests of the text that the metrics are served as.

use super::*;

fn value(encoded: &str, sample: &str) -> f64 {
    let line = encoded.lines().find_map(|line| line.strip_prefix(sample)?.strip_prefix(' '));
    line.unwrap_or_else(|| panic!("no {sample} in\n{encoded}")).parse().expect("a number")
}

#[test]
fn recorded_metrics_are_exported() {
    let metrics = Metrics::new();
    metrics.fsync_seconds.observe(0.001);
    metrics.clone().proposals_failed.inc();
    metrics.watches.set(12);
    metrics.lease_expiries_proposed.inc_by(4);
    metrics.checks_done.inc_by(3);
    metrics.state_hash_seconds.set(2.5);
    metrics.observe_http("PUT", "/{key}", 204, Duration::from_millis(2));
    let node = NodeStatus {
        term: 7,
        pending_proposals: 3,
        id: 2,
        leader_id: 2,
        uptime: Duration::from_millis(1500),
        ..NodeStatus::default()
    };
    let raft = DatabaseSample { name: "raft", sst_bytes: 4096, ..DatabaseSample::default() };
    let encoded = metrics.encode(&node, &[raft]);
    for (sample, expected) in [
        ("metastore_raft_fsync_seconds_count", 1.0),
        ("metastore_apply_seconds_count", 0.0),
        ("metastore_proposals_failed_total", 1.0),
        ("metastore_proposals_pending", 3.0),
        ("metastore_raft_term", 7.0),
        ("metastore_watches", 12.0),
        ("metastore_watch_queued_bytes", 0.0),
        ("metastore_leases", 0.0),
        ("metastore_lease_expiries_proposed_total", 4.0),
        ("metastore_consistency_checks_done_total", 3.0),
        ("metastore_consistency_checks_undecided_total", 0.0),
        ("metastore_state_hash_seconds", 2.5),
        ("metastore_raft_is_leader", 1.0),
        ("metastore_raft_has_leader", 1.0),
        ("metastore_process_uptime_seconds", 1.5),
        ("metastore_rocksdb_sst_bytes{database=\"raft\"}", 4096.0),
        (
            "metastore_http_request_duration_seconds_count{method=\"PUT\",route=\"/{key}\",status=\"204\"}",
            1.0,
        ),
    ] {
        assert!((value(&encoded, sample) - expected).abs() < 1e-9, "{sample}");
    }
    assert!(encoded.ends_with("# EOF\n"));
}

#[test]
fn every_sample_begins_with_the_projects_name() {
    let encoded = Metrics::new().encode(&NodeStatus::default(), &[]);
    for line in encoded.lines().filter(|line| !line.starts_with('#')) {
        assert!(line.starts_with("metastore_"), "{line}");
    }
}

#[cfg(target_os = "linux")]
#[test]
fn process_metrics_are_read_from_linux() {
    assert!(open_files().is_some_and(|count| count > 2));
    assert!(resident_bytes().is_some_and(|bytes| bytes > 100 << 10));
}
