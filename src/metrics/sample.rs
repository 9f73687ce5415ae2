//! Measurements that are taken at each scrape, and their metrics under metastore's names.

use std::sync::Arc;

use prometheus_client::{metrics::gauge::ConstGauge, registry::Metric};

use super::{
    DatabaseSample, MetricSet, NodeStatus, PeerTraffic, backup, replication,
    sheet::{Labels, Sheet},
};

/// State of a member at one scrape.
#[derive(Debug, Clone, Default)]
pub struct Sample {
    /// Role and log positions.
    pub node: NodeStatus,
    /// Statistics of each database.
    pub databases: Vec<DatabaseSample>,
    /// Traffic with each present peer, by id.
    pub peers: Vec<(u64, Arc<PeerTraffic>)>,
    /// Raised alarms: the member's id, and `NOSPACE` or `CORRUPT`.
    pub alarms: Vec<(u64, &'static str)>,
    /// Size of the state database in bytes, if there is one yet.
    pub store_bytes: Option<u64>,
    /// Storage quota in bytes, if there is one.
    pub quota_bytes: Option<u64>,
    /// Free and total bytes of the file system with the data, if the system provides them.
    pub disk_bytes: Option<(u64, u64)>,
}

impl Sample {
    /// Returns one of the metrics of each peer.
    pub(super) fn by_peer<M: Metric>(
        &self,
        labels: impl Fn(u64) -> Labels,
        metric: fn(&PeerTraffic) -> M,
    ) -> Vec<(Labels, M)> {
        self.peers.iter().map(|(id, traffic)| (labels(*id), metric(traffic))).collect()
    }

    /// Returns 1 for each raised alarm, and 0 for the other alarms of this member.
    pub(super) fn by_alarm(&self, labels: fn(u64, &str) -> Labels) -> Vec<(Labels, ConstGauge)> {
        let own = ["CORRUPT", "NOSPACE"].map(|kind| (self.node.id, kind));
        let quiet = own.iter().filter(|alarm| !self.alarms.contains(alarm)).map(|alarm| (alarm, 0));
        let all = self.alarms.iter().map(|alarm| (alarm, 1)).chain(quiet);
        all.map(|(&(member, kind), value)| (labels(member, kind), ConstGauge::new(value))).collect()
    }

    pub(super) fn write(&self, metrics: &MetricSet, sheet: &mut Sheet) {
        let changes = metrics.activity.leader_changes.get();
        sheet.counter(
            "metastore_raft_leader_changes",
            "Elected leaders that this node has seen",
            changes,
        );
        let calls = &metrics.calls;
        sheet.counter(
            "metastore_grpc_received_bytes",
            "Messages from gRPC clients",
            calls.received_bytes(),
        );
        sheet.counter("metastore_grpc_sent_bytes", "Messages to gRPC clients", calls.sent_bytes());
        let (free, size) = self.disk_bytes.unzip();
        sheet.gauge("metastore_disk_free_bytes", "Free space for the data", free);
        sheet.gauge("metastore_disk_size_bytes", "Size of the file system with the data", size);
        sheet.gauge("metastore_store_size_bytes", "Size of the state database", self.store_bytes);
        sheet.gauge("metastore_store_quota_bytes", "Storage quota", self.quota_bytes);
        let help =
            "Time at which a client last fetched a whole snapshot; 0 if none since the start";
        sheet.gauge("metastore_snapshot_fetched_timestamp_seconds", help, calls.snapshot_sent_at());
        let alarms = self.by_alarm(|member, kind| {
            vec![("member", member.to_string()), ("alarm", kind.to_ascii_lowercase())]
        });
        sheet.series("metastore_alarm", "1 while this alarm of this member is raised", alarms);

        replication::write(self.node.replication.as_ref(), sheet);
        backup::write(self.node.backup.as_ref(), sheet);

        let peer = |id: u64| vec![("peer", id.to_string())];
        let sent = self.by_peer(peer, |it| it.sent_bytes.clone());
        sheet.series("metastore_peer_sent_bytes", "Raft messages to a peer", sent);
        let received = self.by_peer(peer, |it| it.received_bytes.clone());
        sheet.series("metastore_peer_received_bytes", "Raft messages from a peer", received);
        let connected = self.by_peer(peer, |it| ConstGauge::new(u64::from(it.is_connected())));
        sheet.series("metastore_peer_connected", "1 while a stream to a peer is open", connected);
        let trips = self.by_peer(peer, |it| it.round_trip_seconds.clone());
        sheet.series("metastore_peer_round_trip_seconds", "Round trip to a peer", trips);
    }
}
