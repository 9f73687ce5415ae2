//! Log of slow requests (`--slow-request`), for all protocols.
//!
//! Requests share their syncs and apply batches. So a line shows how long the member's threads were
//! busy with either while the request lasted, which needs no bookkeeping for each log entry.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

use axum::{body::HttpBody as _, http::StatusCode, response::Response};
use slog::{Logger, warn};

use super::{classify::Kind, etcd};
use crate::{
    metrics::{Metrics, Trace},
    net::throttle::{LOG_INTERVAL, Throttle},
};

/// Writes a line for a slow request, at most one in a second.
pub(super) struct SlowLog {
    /// Duration beyond which a request is slow; zero = never.
    threshold: Duration,
    throttle: Throttle,
    /// Number of slow requests without a line since the last line.
    left_out: AtomicU64,
    metrics: Metrics,
    logger: Logger,
}

impl SlowLog {
    pub(super) fn new(threshold: Duration, metrics: Metrics, logger: Logger) -> Self {
        let throttle = Throttle::new(LOG_INTERVAL);
        Self { threshold, throttle, left_out: AtomicU64::new(0), metrics, logger }
    }

    /// Waits for the answer to a request. `method` is an HTTP method or the path of a gRPC call.
    /// The caller pins the answer, so that its large future is not copied.
    pub(super) fn follow<T>(
        &self,
        method: &'static str,
        kind: Kind,
        trace: Trace,
        answer: impl Future<Output = (Response, T)> + Unpin,
    ) -> impl Future<Output = (Response, T)> {
        trace.scope(async move {
            if self.threshold.is_zero() || matches!(kind, Kind::Lasting { .. }) {
                return answer.await;
            }
            let now = Instant::now();
            let mut timer = Timer { log: self, method, started: Some(now), busy: self.busy(now) };
            let answered = answer.await;
            timer.stop(Some(&answered.0));
            answered
        })
    }

    /// Returns the member's total time for syncing and for applying.
    fn busy(&self, now: Instant) -> (Duration, Duration) {
        let activity = &self.metrics.activity;
        (activity.syncing.read(now), activity.applying.read(now))
    }
}

/// Measures one request.
struct Timer<'a> {
    log: &'a SlowLog,
    method: &'static str,
    /// `None` once the timer is stopped.
    started: Option<Instant>,
    busy: (Duration, Duration),
}

impl Timer<'_> {
    fn stop(&mut self, response: Option<&Response>) {
        let Some(started) = self.started.take() else { return };
        let (log, took) = (self.log, started.elapsed());
        if took <= log.threshold {
            return;
        }
        if !log.throttle.pass() {
            log.left_out.fetch_add(1, Ordering::Relaxed);
            return;
        }
        let code = response.map_or(StatusCode::OK, Response::status);
        let status = match response {
            None => "cancelled",
            Some(call) if self.method.starts_with('/') => etcd::code_label(call.headers()),
            Some(_) => code.as_str(),
        };
        let body_bytes = response.and_then(|response| response.body().size_hint().exact());
        let (syncing, applying) = log.busy(started + took);
        let millis = |time: Duration| time.min(took).as_micros() as f64 / 1e3;
        Trace::with(|trace| {
            warn!(log.logger, "slow request";
                "method" => self.method,
                "key" => trace.key(),
                "status" => status,
                "request_bytes" => trace.request_bytes,
                "response_bytes" => body_bytes.or(trace.response_bytes),
                "took_ms" => millis(took),
                "leader_ms" => millis(trace.leader_time()),
                "sync_ms" => millis(syncing.saturating_sub(self.busy.0)),
                "apply_ms" => millis(applying.saturating_sub(self.busy.1)),
                "left_out" => log.left_out.swap(0, Ordering::Relaxed));
        });
    }
}

// The slowest requests are often those that their clients give up.
impl Drop for Timer<'_> {
    fn drop(&mut self) {
        self.stop(None);
    }
}
