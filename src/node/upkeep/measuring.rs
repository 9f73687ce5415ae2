//! Measurements for the metrics: round trips to the peers, and sizes.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use tokio::{task::spawn_blocking, time::sleep};

use crate::{
    metrics::PeerTraffic,
    node::{
        Handle, Parts,
        handle::{Phase, Running},
    },
    storage::Engine as _,
};

/// Interval between probes. It is shorter than the life of an idle connection, so that a probe
/// seldom includes a handshake.
const PROBE_INTERVAL: Duration = Duration::from_secs(3);

impl Parts {
    /// Measures the round trip to each connected peer, again and again. Heartbeats would not do,
    /// because followers send none to each other.
    pub(super) async fn probe_peers(&self, running: &Running) {
        loop {
            sleep(PROBE_INTERVAL).await;
            let probes = running.directory.peers().into_iter().map(|(id, url)| {
                let traffic = running.directory.traffic(id);
                async move {
                    let begun = Instant::now();
                    if traffic.is_connected() && self.client.ping(&url, id).await.is_ok() {
                        traffic.round_trip_seconds.observe(begun.elapsed().as_secs_f64());
                    }
                }
            });
            join_all(probes).await;
        }
    }
}

impl Handle {
    /// Returns the traffic with each present peer, by id; none while forming.
    pub fn peer_traffic(&self) -> Vec<(u64, Arc<PeerTraffic>)> {
        let phase = self.shared.phase.borrow().clone();
        let Phase::Running(running) = phase else { return Vec::new() };
        let peers = running.directory.peers().into_iter();
        peers.map(|(id, _)| (id, running.directory.traffic(id))).collect()
    }

    /// Estimates the size of the state database without the compacted history that is still on the
    /// disk. Returns `None` unless this member runs.
    pub async fn state_used_bytes(&self) -> Option<u64> {
        let phase = self.shared.phase.borrow().clone();
        let Phase::Running(running) = phase else { return None };
        let state = running.view.read().state.clone();
        // On a blocking thread, because the estimate may read from the disk.
        spawn_blocking(move || state.size_bytes().saturating_sub(state.forgotten_bytes()))
            .await
            .ok()
    }
}
