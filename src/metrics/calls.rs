//! Counters of gRPC calls, by method.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::RwLock;
use prometheus_client::metrics::counter::ConstCounter;
use tonic::Code;

use super::{
    latencies::Latencies,
    sheet::{Labels, Sheet},
    unix_seconds,
};

/// Names of gRPC's codes as Go spells them, by number.
const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

const SNAPSHOT: &str = "/etcdserverpb.Maintenance/Snapshot";

/// Number and size of the messages in one direction.
#[derive(Debug, Default)]
pub struct MessageCount {
    messages: AtomicU64,
    bytes: AtomicU64,
}

impl MessageCount {
    /// Counts a message of this size.
    pub fn add(&self, bytes: usize) {
        self.messages.fetch_add(1, Relaxed);
        self.bytes.fetch_add(bytes as u64, Relaxed);
    }
}

/// Counters of one method. A call holds them, so that counting needs no lookup.
#[derive(Debug, Default)]
pub struct MethodCounters {
    /// `/package.Service/Method`.
    pub path: &'static str,
    /// Messages from clients.
    pub received: MessageCount,
    /// Messages to clients.
    pub sent: MessageCount,
    kind: &'static str,
    started: AtomicU64,
    handled: [AtomicU64; CODES.len()],
    seconds: Latencies,
    /// Unix time of the last call that ended well. Kept for snapshots only.
    completed_at: AtomicU64,
}

impl MethodCounters {
    /// Counts the start of a call.
    pub fn start(&self) {
        self.started.fetch_add(1, Relaxed);
    }

    /// Counts the end of a call.
    pub fn end(&self, code: Code, elapsed: Duration) {
        if let Some(handled) = self.handled.get(code as usize) {
            handled.fetch_add(1, Relaxed);
        }
        self.seconds.observe(elapsed);
        if code == Code::Ok && self.path == SNAPSHOT {
            self.completed_at.store(unix_seconds(), Relaxed);
        }
    }

    fn is_used(&self) -> bool {
        self.started.load(Relaxed) > 0
    }

    fn labels(&self) -> Labels {
        let name = self.path.trim_start_matches('/');
        let (service, method) = name.split_once('/').unwrap_or_default();
        let labels = [("grpc_method", method), ("grpc_service", service), ("grpc_type", self.kind)];
        labels.map(|(name, value)| (name, value.to_owned())).into()
    }

    /// Returns the ended calls by code. A method in use has all codes, because `rate` overlooks
    /// the first value of a new time series.
    fn handled(&self) -> impl Iterator<Item = (Labels, ConstCounter)> {
        let codes = if self.is_used() { CODES.len() } else { 1 };
        CODES.iter().zip(&self.handled).take(codes).map(|(code, count)| {
            let labels = [vec![("grpc_code", (*code).to_owned())], self.labels()].concat();
            (labels, ConstCounter::new(count.load(Relaxed)))
        })
    }
}

/// Counters of all methods.
#[derive(Debug, Default)]
pub struct CallCounters(RwLock<Vec<Arc<MethodCounters>>>);

impl CallCounters {
    /// Returns the counters of a method, which are created on the first request. `kind` is `unary`,
    /// `server_stream` or `bidi_stream`.
    pub fn method(&self, path: &'static str, kind: &'static str) -> Arc<MethodCounters> {
        let mut methods = self.0.write();
        if let Some(known) = methods.iter().find(|method| method.path == path) {
            return Arc::clone(known);
        }
        let method = Arc::new(MethodCounters { path, kind, ..MethodCounters::default() });
        methods.push(Arc::clone(&method));
        method
    }

    /// Counts a call that admission control has refused.
    pub fn refused(&self, path: &str, elapsed: Duration) {
        if let Some(method) = self.0.read().iter().find(|method| method.path == path) {
            method.start();
            method.end(Code::ResourceExhausted, elapsed);
        }
    }

    /// Returns the sum of a counter over the methods whose paths have this prefix.
    fn sum(&self, prefix: &str, counter: fn(&MethodCounters) -> &AtomicU64) -> u64 {
        let methods = self.0.read();
        let selected = methods.iter().filter(|method| method.path.starts_with(prefix));
        selected.map(|method| counter(method).load(Relaxed)).sum()
    }

    pub(super) fn started(&self, prefix: &str) -> u64 {
        self.sum(prefix, |method| &method.started)
    }

    pub(super) fn received_bytes(&self) -> u64 {
        self.sum("", |method| &method.received.bytes)
    }

    pub(super) fn sent_bytes(&self) -> u64 {
        self.sum("", |method| &method.sent.bytes)
    }

    /// Returns the Unix time at which a snapshot was last sent to its end, or 0.
    pub(super) fn snapshot_sent_at(&self) -> u64 {
        self.sum(SNAPSHOT, |method| &method.completed_at)
    }

    /// Adds the metrics that gRPC servers in Go have.
    pub(super) fn write(&self, sheet: &mut Sheet) {
        let methods = self.0.read();
        let mut each = |name, help, counter: fn(&MethodCounters) -> &AtomicU64| {
            let series = methods
                .iter()
                .map(|it| (it.labels(), ConstCounter::new(counter(it).load(Relaxed))));
            sheet.series(name, help, series);
        };
        each("grpc_server_started", "Calls that have begun", |it| &it.started);
        each("grpc_server_msg_received", "Messages from clients", |it| &it.received.messages);
        each("grpc_server_msg_sent", "Messages to clients", |it| &it.sent.messages);
        let handled = methods.iter().flat_map(|method| method.handled());
        sheet.series("grpc_server_handled", "Calls that have ended", handled);
        let used = methods.iter().filter(|method| method.is_used());
        let seconds = used.map(|method| (method.labels(), method.seconds.clone()));
        sheet.series("grpc_server_handling_seconds", "Duration of calls", seconds);
    }
}
