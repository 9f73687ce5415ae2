//! Prometheus metrics.
//!
//! Components hold a clone of [`Metrics`] and update it as they work. Values that the node's status
//! already contains are passed as samples at each scrape.

mod backup;
mod calls;
mod certificates;
mod etcd;
mod keys;
mod latencies;
mod peers;
mod plain_text;
mod process;
mod replication;
mod sample;
mod sheet;
mod status;
#[cfg(test)]
mod tests;
mod trace;

use std::{
    ops::Deref,
    sync::{Arc, atomic::AtomicU64},
    time::{Duration, UNIX_EPOCH},
};

use prometheus_client::{
    encoding::{EncodeLabelSet, text},
    metrics::{
        counter::Counter,
        family::Family,
        gauge::Gauge,
        histogram::{Histogram, exponential_buckets},
        info::Info,
    },
    registry::{Metric, Registry, Unit},
};

use latencies::Latencies;
use process::{open_files, resident_bytes};
use sheet::Sheet;

pub use backup::{BackupProgress, BackupStatus};
pub use calls::{CallCounters, MessageCount, MethodCounters};
pub use certificates::{CertificateExpiries, CertificateExpiry};
pub use etcd::EtcdSample;
pub use keys::{KeyCount, Tally};
pub use peers::{PeerTraffic, Traffic};
pub use process::max_open_files;
pub use replication::ReplicationStatus;
pub use sample::Sample;
pub use status::{NodeStatus, PeerStatus};
pub use trace::{LeaderWait, Stopwatch, Trace};

pub use plain_text::{PLAIN_TEXT, from_open_metrics};

/// Content type of the text from [`MetricSet::encode`].
pub const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Number of buckets with an upper bound in each histogram.
const LATENCY_BUCKETS: u16 = 21;

/// Gauge of an index, a size or a count.
pub type Count = Gauge<u64, AtomicU64>;

/// All metrics of the process. Clones share the same metrics and are cheap, because every request
/// has one.
#[derive(Debug, Clone)]
pub struct Metrics(Arc<MetricSet>);

/// Metrics behind [`Metrics`].
#[derive(Debug)]
pub struct MetricSet {
    /// Time to make one batch of the raft database durable, in seconds.
    pub fsync_seconds: Histogram,
    /// Time in which the state machine applied one batch of entries, in seconds.
    pub apply_seconds: Histogram,
    /// Number of writes and membership changes by clients of this node that were refused, timed out
    /// or lost their leader.
    pub proposals_failed: Counter,
    /// Requests that were denied because of the user or the permissions.
    pub auth_denied: Counter,
    /// Number of HTTP requests and gRPC calls in progress.
    pub http_requests_in_flight: Gauge,
    /// Memory budget in bytes.
    pub memory_budget_bytes: Gauge,
    /// HTTP/2 streams that this node has reset with an error, on any port.
    pub http2_stream_resets: Counter,
    /// Number of open watches on this node.
    pub watches: Count,
    /// Size of the events that are queued for watches, in bytes.
    pub watch_queued_bytes: Count,
    /// Number of leases whose time this node counts as the leader; 0 on other members.
    pub leases: Count,
    /// Number of expired leases that this node, as the leader, has proposed to end.
    pub lease_expiries_proposed: Counter,
    /// Number of consistency checks in which this node, as the leader, found the same state on a
    /// majority of the voters.
    pub checks_done: Counter,
    /// Number of consistency checks in which this node, as the leader, found no majority with the
    /// same state.
    pub checks_undecided: Counter,
    /// Duration of the last hash of the whole state, in seconds; 0 before the first.
    pub state_hash_seconds: Gauge<f64, AtomicU64>,
    /// Time to make a raft snapshot, in seconds.
    pub snapshot_seconds: Histogram,
    /// Counters of gRPC calls.
    pub calls: CallCounters,
    /// Number of keys.
    pub keys: KeyCount,
    /// Ends of the certificates and authorities in use.
    pub certificates: CertificateExpiries,
    /// Counts of other events.
    pub activity: Activity,
    /// Unix time of the start.
    started_at: u64,
    http_seconds: Family<HttpLabels, Latencies>,
    grpc_seconds: Family<GrpcLabels, Latencies>,
    node: NodeGauges,
    databases: DatabaseGauges,
    process: ProcessGauges,
    registry: Registry,
}

/// Counts that get their names at each scrape.
#[derive(Debug, Default)]
pub struct Activity {
    /// Times that this member has learned of a leader, after it knew another or none.
    pub leader_changes: Counter,
    /// Ticks of the leader that came more than a heartbeat interval late.
    pub late_heartbeats: Counter,
    /// Batches that were slow to apply.
    pub slow_applies: Counter,
    /// Linearizable reads of gRPC calls that failed.
    pub failed_reads: Counter,
    /// Keys written.
    pub puts: Counter,
    /// Keys deleted, except by deletions that take several batches.
    pub deletions: Counter,
    /// Requests for `/health` that succeeded.
    pub healthy: Counter,
    /// Requests for `/health` that failed.
    pub unhealthy: Counter,
    /// Open streams of watches.
    pub watch_streams: Count,
    /// Watches that are not synced.
    pub slow_watches: Count,
    /// Notices that their streams have not reported as taken.
    pub queued_notices: Count,
    /// Time spent on writing and syncing the raft log, for the log of slow requests.
    pub syncing: Stopwatch,
    /// Time spent on applying entries, for the same log.
    pub applying: Stopwatch,
}

/// Statistics of a RocksDB database at one moment.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DatabaseSample {
    /// Name of the database: `raft` or `state`.
    pub name: &'static str,
    /// Size of the table files and blob files on disk, in bytes.
    pub sst_bytes: u64,
    /// Size of the write-ahead log on disk, in bytes.
    pub wal_bytes: u64,
    /// Size of the write buffers in memory, in bytes.
    pub memtable_bytes: u64,
    /// Size of the block cache's content, in bytes.
    pub block_cache_bytes: u64,
    /// Estimated number of bytes that compaction still has to rewrite.
    pub pending_compaction_bytes: u64,
    /// Number of full write buffers that wait for their flush.
    pub immutable_memtables: u64,
    /// Whether RocksDB has stopped writes until compaction catches up.
    pub write_stopped: bool,
    /// Number of failed flushes and compactions since the database was opened.
    pub background_errors: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct HttpLabels {
    method: &'static str,
    route: &'static str,
    status: u16,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct GrpcLabels {
    method: &'static str,
    code: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct DatabaseLabels {
    database: &'static str,
}

impl Metrics {
    /// Returns new metrics, all of them zero.
    pub fn new() -> Self {
        let mut registry = Registry::with_prefix("metastore");
        let metrics = MetricSet {
            // From 10 µs, for an NVMe drive with a write cache, to 10 s, for a failing disk.
            fsync_seconds: Histogram::new(latency_buckets(10e-6)),
            apply_seconds: Histogram::new(latency_buckets(10e-6)),
            proposals_failed: Counter::default(),
            auth_denied: Counter::default(),
            http_requests_in_flight: Gauge::default(),
            memory_budget_bytes: register_bytes(&mut registry, "memory_budget", "Memory budget"),
            http2_stream_resets: register(
                &mut registry,
                "http2_stream_resets",
                "HTTP/2 streams that this node has reset with an error",
            ),
            watches: register(&mut registry, "watches", "Watches that are open"),
            watch_queued_bytes: register_bytes(
                &mut registry,
                "watch_queued",
                "Events that watches were sent and have not taken",
            ),
            leases: register(
                &mut registry,
                "leases",
                "Leases whose time this node counts, as the leader",
            ),
            lease_expiries_proposed: Counter::default(),
            checks_done: Counter::default(),
            checks_undecided: Counter::default(),
            state_hash_seconds: Gauge::default(),
            snapshot_seconds: Histogram::new(latency_buckets(100e-6)),
            calls: CallCounters::default(),
            keys: KeyCount::default(),
            certificates: CertificateExpiries::default(),
            activity: Activity::default(),
            started_at: unix_seconds(),
            http_seconds: Family::default(),
            grpc_seconds: Family::default(),
            node: NodeGauges::register(&mut registry),
            databases: DatabaseGauges::register(&mut registry),
            process: ProcessGauges::register(&mut registry),
            registry: Registry::default(),
        };
        let registry = metrics.register(registry);
        Self(Arc::new(MetricSet { registry, ..metrics }))
    }
}

impl Deref for Metrics {
    type Target = MetricSet;

    fn deref(&self) -> &MetricSet {
        &self.0
    }
}

impl MetricSet {
    fn register(&self, mut registry: Registry) -> Registry {
        let seconds = |registry: &mut Registry, name: &str, help: &str, metric: Histogram| {
            registry.register_with_unit(name, help, Unit::Seconds, metric);
        };
        seconds(
            &mut registry,
            "raft_fsync",
            "Time to make one batch of the raft log durable",
            self.fsync_seconds.clone(),
        );
        seconds(
            &mut registry,
            "apply",
            "Time to apply one batch of committed entries",
            self.apply_seconds.clone(),
        );
        registry.register(
            "proposals_failed",
            "Writes asked for here that were refused, timed out or lost their leader",
            self.proposals_failed.clone(),
        );
        registry.register(
            "auth_denied",
            "Requests denied because of the user or the permissions",
            self.auth_denied.clone(),
        );
        registry.register(
            "http_requests_in_flight",
            "HTTP requests and gRPC calls that are being answered",
            self.http_requests_in_flight.clone(),
        );
        registry.register(
            "lease_expiries_proposed",
            "Leases whose time was over, by the clock of this node as the leader",
            self.lease_expiries_proposed.clone(),
        );
        registry.register(
            "consistency_checks_done",
            "Consistency checks in which a majority had the same state, by this node as the leader",
            self.checks_done.clone(),
        );
        registry.register(
            "consistency_checks_undecided",
            "Consistency checks in which no majority had the same state, by this node as the leader",
            self.checks_undecided.clone(),
        );
        registry.register_with_unit(
            "state_hash",
            "Time that hashing the whole state took the last time",
            Unit::Seconds,
            self.state_hash_seconds.clone(),
        );
        registry.register_with_unit(
            "http_request_duration",
            "Time from a request's head to its answer's head",
            Unit::Seconds,
            self.http_seconds.clone(),
        );
        registry.register_with_unit(
            "grpc_request_duration",
            "Time from a gRPC call's head to its answer's head",
            Unit::Seconds,
            self.grpc_seconds.clone(),
        );
        let build =
            vec![("version", env!("CARGO_PKG_VERSION")), ("revision", crate::version::REVISION)];
        registry.register("build", "What was built", Info::new(build));
        registry
    }

    /// Records an answered request. `method` and `route` become labels, so both must come from
    /// fixed sets.
    pub fn observe_http(
        &self,
        method: &'static str,
        route: &'static str,
        status: u16,
        elapsed: Duration,
    ) {
        self.http_seconds.get_or_create(&HttpLabels { method, route, status }).observe(elapsed);
    }

    /// Records an answered gRPC call. `method` and `code` become labels, so both must come from
    /// fixed sets.
    pub fn observe_grpc(&self, method: &'static str, code: &'static str, elapsed: Duration) {
        self.grpc_seconds.get_or_create(&GrpcLabels { method, code }).observe(elapsed);
    }

    /// Returns the metrics as OpenMetrics text, with no other samples than these.
    pub fn encode(&self, node: &NodeStatus, databases: &[DatabaseSample]) -> String {
        let (node, databases) = (node.clone(), databases.to_vec());
        self.scrape(&Sample { node, databases, ..Sample::default() }, None)
    }

    /// Returns all metrics as OpenMetrics text. With `etcd`, they also appear under etcd's names.
    pub fn scrape(&self, sample: &Sample, etcd: Option<&EtcdSample>) -> String {
        self.node.set(&sample.node);
        self.databases.set(&sample.databases);
        self.process.set(sample.node.uptime);
        let mut sheet = Sheet::default();
        sample.write(self, &mut sheet);
        self.certificates.write(&mut sheet);
        if let Some(etcd) = etcd {
            etcd.write(self, sample, &mut sheet);
        }
        let mut encoded = String::with_capacity(16 << 10);
        text::encode_registry(&mut encoded, &self.registry)
            .and_then(|()| text::encode(&mut encoded, &sheet.0))
            .expect("writing to a string does not fail");
        encoded
    }
}

impl Default for Metrics {
    fn default() -> Self {
        Self::new()
    }
}

/// Returns the upper bounds of the buckets. Each bound is twice the previous one.
fn latency_buckets(first_seconds: f64) -> impl Iterator<Item = f64> {
    exponential_buckets(first_seconds, 2.0, LATENCY_BUCKETS)
}

fn register<M: Metric + Clone + Default>(registry: &mut Registry, name: &str, help: &str) -> M {
    let metric = M::default();
    registry.register(name, help, metric.clone());
    metric
}

fn register_bytes<M: Metric + Clone + Default>(
    registry: &mut Registry,
    name: &str,
    help: &str,
) -> M {
    let metric = M::default();
    registry.register_with_unit(name, help, Unit::Bytes, metric.clone());
    metric
}

#[derive(Debug, Clone)]
struct NodeGauges {
    term: Count,
    commit_index: Count,
    applied_index: Count,
    first_index: Count,
    last_index: Count,
    snapshot_index: Count,
    revision: Count,
    pending_proposals: Count,
    is_leader: Count,
    has_leader: Count,
    is_learner: Count,
}

impl NodeGauges {
    fn register(registry: &mut Registry) -> Self {
        let mut gauge = |name, help| register(registry, name, help);
        Self {
            term: gauge("raft_term", "Raft's current term"),
            commit_index: gauge("raft_commit_index", "The last committed index"),
            applied_index: gauge("raft_applied_index", "The last applied index"),
            first_index: gauge("raft_first_index", "The first index still in the log"),
            last_index: gauge("raft_last_index", "The last index in the log"),
            snapshot_index: gauge("raft_snapshot_index", "The index of the newest snapshot"),
            revision: gauge("store_revision", "The store's revision"),
            pending_proposals: gauge(
                "proposals_pending",
                "Requests that wait for their outcome from the log",
            ),
            is_leader: gauge("raft_is_leader", "1 when this node leads"),
            has_leader: gauge("raft_has_leader", "1 when this node knows a leader"),
            is_learner: gauge("raft_is_learner", "1 when this node is a learner"),
        }
    }

    fn set(&self, sample: &NodeStatus) {
        self.term.set(sample.term);
        self.commit_index.set(sample.commit_index);
        self.applied_index.set(sample.applied_index);
        self.first_index.set(sample.first_index);
        self.last_index.set(sample.last_index);
        self.snapshot_index.set(sample.snapshot_index);
        self.revision.set(sample.revision);
        self.pending_proposals.set(sample.pending_proposals);
        self.is_leader.set((sample.leader_id != 0 && sample.leader_id == sample.id).into());
        self.has_leader.set((sample.leader_id != 0).into());
        self.is_learner.set(sample.learner.into());
    }
}

type PerDatabase = Family<DatabaseLabels, Count>;

#[derive(Debug, Clone)]
struct DatabaseGauges {
    sst: PerDatabase,
    wal: PerDatabase,
    memtable: PerDatabase,
    block_cache: PerDatabase,
    pending_compaction: PerDatabase,
    immutable_memtables: PerDatabase,
    write_stopped: PerDatabase,
    background_errors: PerDatabase,
}

impl DatabaseGauges {
    fn register(registry: &mut Registry) -> Self {
        let mut bytes = |name, help| register_bytes(registry, name, help);
        let sst = bytes("rocksdb_sst", "Table files on disk");
        let wal = bytes("rocksdb_wal", "Write-ahead log on disk");
        let memtable = bytes("rocksdb_memtable", "Write buffers in memory");
        let block_cache =
            bytes("rocksdb_block_cache", "Block cache, shared by the databases of the process");
        let pending_compaction =
            bytes("rocksdb_pending_compaction", "What compaction is behind, estimated");
        let mut gauge = |name, help| register(registry, name, help);
        Self {
            sst,
            wal,
            memtable,
            block_cache,
            pending_compaction,
            immutable_memtables: gauge(
                "rocksdb_immutable_memtables",
                "Full write buffers that wait to be flushed",
            ),
            write_stopped: gauge("rocksdb_write_stopped", "1 when RocksDB has stopped writes"),
            background_errors: gauge(
                "rocksdb_background_errors",
                "Failed flushes and compactions since the database was opened",
            ),
        }
    }

    fn set(&self, samples: &[DatabaseSample]) {
        for sample in samples {
            let labels = DatabaseLabels { database: sample.name };
            let set = |family: &PerDatabase, value: u64| {
                family.get_or_create(&labels).set(value);
            };
            set(&self.sst, sample.sst_bytes);
            set(&self.wal, sample.wal_bytes);
            set(&self.memtable, sample.memtable_bytes);
            set(&self.block_cache, sample.block_cache_bytes);
            set(&self.pending_compaction, sample.pending_compaction_bytes);
            set(&self.immutable_memtables, sample.immutable_memtables);
            set(&self.write_stopped, sample.write_stopped.into());
            set(&self.background_errors, sample.background_errors);
        }
    }
}

#[derive(Debug, Clone)]
struct ProcessGauges {
    uptime: Gauge<f64, AtomicU64>,
    // `None` if the system does not provide the value.
    open_files: Option<Count>,
    resident_memory: Option<Count>,
}

impl ProcessGauges {
    fn register(registry: &mut Registry) -> Self {
        let uptime = Gauge::default();
        let help = "Time since the start of the process";
        registry.register_with_unit("process_uptime", help, Unit::Seconds, uptime.clone());
        Self {
            uptime,
            open_files: open_files()
                .map(|_| register(registry, "process_open_fds", "Open file descriptors")),
            resident_memory: resident_bytes().map(|_| {
                register_bytes(registry, "process_resident_memory", "Memory that is in RAM")
            }),
        }
    }

    fn set(&self, uptime: Duration) {
        self.uptime.set(uptime.as_secs_f64());
        if let (Some(gauge), Some(count)) = (&self.open_files, open_files()) {
            gauge.set(count);
        }
        if let (Some(gauge), Some(bytes)) = (&self.resident_memory, resident_bytes()) {
            gauge.set(bytes);
        }
    }
}

/// Returns the present Unix time.
fn unix_seconds() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}
