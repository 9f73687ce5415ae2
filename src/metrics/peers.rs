//! Counters of the traffic between this member and each peer.

use std::{collections::BTreeMap, sync::Arc, time::Instant};

use parking_lot::Mutex;
use prometheus_client::metrics::{counter::Counter, histogram::Histogram};

use super::{Count, latency_buckets};

/// Traffic with one peer.
#[derive(Debug)]
pub struct PeerTraffic {
    /// Bytes of raft messages to the peer.
    pub sent_bytes: Counter,
    /// Bytes of raft messages from the peer.
    pub received_bytes: Counter,
    /// Dropped messages, broken streams and failed attempts to connect.
    pub send_failures: Counter,
    /// Streams from the peer that ended with an error.
    pub receive_failures: Counter,
    /// Number of open streams to the peer.
    pub streams: Count,
    /// Round-trip time of probes, in seconds.
    pub round_trip_seconds: Histogram,
    /// Time at which the last raft message from the peer arrived.
    pub last_heard: Mutex<Option<Instant>>,
}

impl Default for PeerTraffic {
    fn default() -> Self {
        let (sent_bytes, received_bytes, send_failures, receive_failures, streams) =
            Default::default();
        let round_trip_seconds = Histogram::new(latency_buckets(10e-6));
        Self {
            sent_bytes,
            received_bytes,
            send_failures,
            receive_failures,
            streams,
            round_trip_seconds,
            last_heard: Mutex::default(),
        }
    }
}

impl PeerTraffic {
    /// Returns whether a stream to the peer is open.
    pub fn is_connected(&self) -> bool {
        self.streams.get() > 0
    }
}

/// Traffic with all peers.
#[derive(Debug, Default)]
pub struct Traffic(Mutex<BTreeMap<u64, Arc<PeerTraffic>>>);

impl Traffic {
    /// Returns the counters of a member. A stream looks them up once, and keeps them.
    pub fn of(&self, peer: u64) -> Arc<PeerTraffic> {
        Arc::clone(self.0.lock().entry(peer).or_default())
    }
}
