//! Notices a member that has fallen silent while it owes an answer.
//!
//! A dead machine closes no connection, and etcd allows too few pings to notice that soon. So the client
//! sends probes. Any byte counts as a sign of life, because a probe's answer may queue behind a large one.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use tokio::{
    select,
    time::{sleep, timeout},
};
use tonic::metadata::MetadataMap;

use super::{Client, GREETING_TIMEOUT, Mode, unary};

/// Interval at which a member that owes an answer is asked for a sign of life, if there are others.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Method for that sign. It needs neither a user nor a leader, and an error is a sign too.
const PROBE_METHOD: &str = "grpc.health.v1.Health/Check";

/// Number of bytes that have arrived on a connection.
#[derive(Clone, Default)]
pub(super) struct ReceivedBytes(Arc<AtomicUsize>);

impl ReceivedBytes {
    pub(super) fn add(&self, count: usize) {
        self.0.fetch_add(count, Ordering::Relaxed);
    }

    fn get(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

impl Client {
    /// Waits for an answer of the member that is being asked. Returns `None` if that member falls
    /// silent while another one greets. That one is asked from then on.
    pub async fn unless_silent<T>(&mut self, answer: impl Future<Output = T>) -> Option<T> {
        select! {
            biased;
            answer = answer => Some(answer),
            () = self.leave_silent_member(), if self.endpoints.len() > 1 => None,
        }
    }

    /// Waits until the member is silent and another one greets, and only then changes this client.
    async fn leave_silent_member(&mut self) {
        loop {
            let received = self.received.get();
            let is_silent = || self.received.get() == received;
            sleep(PROBE_INTERVAL).await;
            if let Some(channel) = self.channel.clone().filter(|_| is_silent()) {
                let probe =
                    unary::<(), ()>(channel, MetadataMap::new(), Mode::Local, PROBE_METHOD, ());
                let _counted_as_bytes = timeout(GREETING_TIMEOUT, probe).await;
            }
            if !is_silent() {
                continue;
            }
            // This asks the silent member first, in case only its connection has stalled.
            let mut fresh = self.fork();
            let has_greeted = Box::pin(fresh.connect()).await.is_ok();
            let is_other = fresh.endpoint().to_string() != self.endpoint().to_string();
            if has_greeted && is_other && is_silent() {
                self.endpoints = fresh.endpoints;
                self.channel = fresh.channel;
                self.received = fresh.received;
                return;
            }
        }
    }
}
