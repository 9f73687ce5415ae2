//! The measurements under etcd's names, for dashboards and alerts that were made for etcd.
//!
//! A metric of etcd is left out if metastore measures nothing like it.

use prometheus_client::metrics::gauge::ConstGauge;

use super::{MetricSet, Sample, process, sheet::Sheet};

/// Values that only etcd's metrics show.
#[derive(Debug, Clone, Default)]
pub struct EtcdSample {
    /// Version of etcd that this member reports.
    pub server_version: String,
    /// Version of etcd that the cluster reports.
    pub cluster_version: String,
    /// Size of the state database without compacted history, in bytes.
    pub used_bytes: Option<u64>,
    /// Last compacted revision.
    pub compacted: Option<u64>,
}

impl EtcdSample {
    pub(super) fn write(&self, metrics: &MetricSet, sample: &Sample, sheet: &mut Sheet) {
        let minor: Vec<_> = self.cluster_version.split('.').take(2).collect();
        for (label, value) in [
            ("server_id", format!("{:x}", sample.node.id)),
            ("server_version", self.server_version.clone()),
            ("cluster_version", minor.join(".")),
        ] {
            let series = [(vec![(label, value)], ConstGauge::new(1_u64))];
            sheet.series(&format!("etcd_{label}"), "Always 1; the label has the value", series);
        }
        server(metrics, sample, sheet);
        self.store(metrics, sample, sheet);
        network(metrics, sample, sheet);
        metrics.calls.write(sheet);
        process::write(sheet, metrics.started_at);
    }

    fn store(&self, metrics: &MetricSet, sample: &Sample, sheet: &mut Sheet) {
        let MetricSet { activity, calls, .. } = metrics;
        for (name, help, histogram) in [
            ("disk_wal_fsync", "Time to make a batch of the log durable", &metrics.fsync_seconds),
            ("disk_backend_commit", "Time to apply and write a batch", &metrics.apply_seconds),
            ("debugging_snap_save_total", "Time to make a snapshot", &metrics.snapshot_seconds),
        ] {
            sheet.add(&format!("etcd_{name}_duration_seconds"), help, histogram.clone());
        }
        // The two sizes are read one after the other.
        let (size, used) = (sample.store_bytes, self.used_bytes.min(sample.store_bytes));
        sheet.gauge("etcd_mvcc_db_total_size_in_bytes", "Size of the state database", size);
        sheet.gauge("etcd_mvcc_db_total_size_in_use_in_bytes", "Size without compacted data", used);
        sheet.counter("etcd_mvcc_put", "Keys written", activity.puts.get());
        sheet.counter("etcd_mvcc_delete", "Keys deleted", activity.deletions.get());
        sheet.counter("etcd_mvcc_range", "Range calls", calls.started("/etcdserverpb.KV/Range"));
        sheet.counter("etcd_mvcc_txn", "Txn calls", calls.started("/etcdserverpb.KV/Txn"));
        for (name, help, value) in [
            ("keys_total", "Keys that exist", metrics.keys.get()),
            ("current_revision", "The store's revision", Some(sample.node.revision)),
            ("compact_revision", "The last compacted revision", self.compacted),
            ("watcher_total", "Open watches", Some(metrics.watches.get())),
            ("watch_stream_total", "Open watch streams", Some(activity.watch_streams.get())),
            ("slow_watcher_total", "Watches that catch up", Some(activity.slow_watches.get())),
            ("pending_events_total", "Queued watch responses", Some(activity.queued_notices.get())),
        ] {
            sheet.gauge(&format!("etcd_debugging_mvcc_{name}"), help, value);
        }
    }
}

fn server(metrics: &MetricSet, sample: &Sample, sheet: &mut Sheet) {
    let (node, activity) = (&sample.node, &metrics.activity);
    let has_leader = node.leader_id != 0;
    for (name, help, value) in [
        ("has_leader", "1 when this node knows a leader", u64::from(has_leader)),
        ("is_leader", "1 when this node leads", u64::from(has_leader && node.leader_id == node.id)),
        ("is_learner", "1 when this node is a learner", u64::from(node.learner)),
        ("proposals_committed_total", "The last committed index", node.commit_index),
        ("proposals_applied_total", "The last applied index", node.applied_index),
        ("proposals_pending", "Writes that wait for their outcome", node.pending_proposals),
        // Gauges, because OpenMetrics would append `_total` to counters.
        ("health_success", "Requests for /health that succeeded", activity.healthy.get()),
        ("health_failures", "Requests for /health that failed", activity.unhealthy.get()),
    ] {
        sheet.gauge(&format!("etcd_server_{name}"), help, value);
    }
    // Absent without a quota, because alerts divide by it.
    sheet.gauge("etcd_server_quota_backend_bytes", "Storage quota", sample.quota_bytes);
    for (name, help, counter) in [
        ("leader_changes_seen", "Elected leaders seen", &activity.leader_changes),
        ("proposals_failed", "Writes that failed", &metrics.proposals_failed),
        ("heartbeat_send_failures", "Heartbeats an interval late", &activity.late_heartbeats),
        ("slow_apply", "Batches that took over 100 ms to apply", &activity.slow_applies),
        ("read_indexes_failed", "Linearizable reads that failed", &activity.failed_reads),
    ] {
        sheet.counter(&format!("etcd_server_{name}"), help, counter.get());
    }
    let expired = metrics.lease_expiries_proposed.get();
    sheet.counter("etcd_debugging_server_lease_expired", "Leases whose time was over", expired);
    let alarms = sample.by_alarm(|member, kind| {
        vec![("alarm_type", kind.to_owned()), ("server_id", format!("{member:x}"))]
    });
    sheet.series("etcd_debugging_server_alarms", "1 while an alarm is raised", alarms);
}

fn network(metrics: &MetricSet, sample: &Sample, sheet: &mut Sheet) {
    let (received, sent) = (metrics.calls.received_bytes(), metrics.calls.sent_bytes());
    sheet.counter("etcd_network_client_grpc_received_bytes", "Messages from clients", received);
    sheet.counter("etcd_network_client_grpc_sent_bytes", "Messages to clients", sent);
    let to = |id: u64| vec![("To", format!("{id:x}"))];
    let from = |id: u64| vec![("From", format!("{id:x}"))];
    let sent = sample.by_peer(to, |it| it.sent_bytes.clone());
    sheet.series("etcd_network_peer_sent_bytes", "Raft messages to a peer", sent);
    let received = sample.by_peer(from, |it| it.received_bytes.clone());
    sheet.series("etcd_network_peer_received_bytes", "Raft messages from a peer", received);
    let failures = sample.by_peer(to, |it| it.send_failures.clone());
    sheet.series("etcd_network_peer_sent_failures", "Failures to send to a peer", failures);
    let failures = sample.by_peer(from, |it| it.receive_failures.clone());
    sheet.series("etcd_network_peer_received_failures", "Broken streams from a peer", failures);
    let trips = sample.by_peer(to, |it| it.round_trip_seconds.clone());
    sheet.series("etcd_network_peer_round_trip_time_seconds", "Round trip to a peer", trips);
    let own = sample.node.id;
    let link = |id: u64| vec![("Local", format!("{own:x}")), ("Remote", format!("{id:x}"))];
    let active = sample.by_peer(link, |it| ConstGauge::new(u64::from(it.is_connected())));
    sheet.series("etcd_network_active_peers", "1 while a stream to a peer is open", active);
    let members = sample.peers.iter().map(|(id, _)| *id).chain([own]);
    let known = members.map(|id| (link(id), ConstGauge::new(1_u64)));
    sheet.series("etcd_network_known_peers", "1 for each member", known);
}
