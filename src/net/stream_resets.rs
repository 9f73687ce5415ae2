//! Counts and logs the HTTP/2 streams that this side resets, and limits those of a stranger.
//!
//! h2 resets the stream of a malformed request before any service sees it, and tells nobody. Only
//! the frame on its way to the client shows it.

use std::{net::SocketAddr, sync::Arc};

use prometheus_client::metrics::counter::Counter;
use slog::{Logger, warn};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

use super::{
    connection::Connection,
    throttle::{LOG_INTERVAL, Throttle},
};

/// Number of reset streams that each connection may have before a request identifies its client.
///
/// h2 remembers a reset stream for five seconds, up to twice as many as may be open
/// (`Connection::new` in its `src/proto/connection.rs`), and keeps that memory until the connection
/// ends. That is about 11 MiB, and hyper has no setting for it.
const OWN_RESETS: usize = 256;

/// Number of further reset streams that the strangers of a listener share. A client whose token has
/// ended may open all of its streams before it logs in again.
const SHARED_RESETS: usize = 16_384;

/// Error code that only tells a client to stop sending, because it has its whole answer.
const NO_ERROR: u32 = 0;

/// Names of the error codes, from 0 on (RFC 9113, section 7).
const CODES: [&str; 14] = [
    "NO_ERROR",
    "PROTOCOL_ERROR",
    "INTERNAL_ERROR",
    "FLOW_CONTROL_ERROR",
    "SETTINGS_TIMEOUT",
    "STREAM_CLOSED",
    "FRAME_SIZE_ERROR",
    "REFUSED_STREAM",
    "CANCEL",
    "COMPRESSION_ERROR",
    "CONNECT_ERROR",
    "ENHANCE_YOUR_CALM",
    "INADEQUATE_SECURITY",
    "HTTP_1_1_REQUIRED",
];

/// Reset streams of a stranger's connection. Dropping this returns its part of the shared ones.
#[derive(Debug, Default)]
pub(super) struct StrangerResets {
    own: usize,
    shared: Option<OwnedSemaphorePermit>,
}

impl StrangerResets {
    /// Counts one more reset stream. Returns `false` if there is no room for it.
    pub(super) fn add(&mut self, budget: &Arc<Semaphore>) -> bool {
        if self.own < OWN_RESETS {
            self.own += 1;
            return true;
        }
        let Ok(permit) = Arc::clone(budget).try_acquire_owned() else { return false };
        match &mut self.shared {
            Some(shared) => shared.merge(permit),
            None => self.shared = Some(permit),
        }
        true
    }
}

/// Destinations of a listener's reports, and its budget for strangers. Clones share them.
#[derive(Debug, Clone)]
pub struct Reports {
    pub(super) logger: Logger,
    resets: Counter,
    reset_lines: Arc<Throttle>,
    closing_lines: Arc<Throttle>,
    budget: Arc<Semaphore>,
}

impl Reports {
    /// Returns reports to a log, and to a counter of the streams that are reset.
    pub fn new(logger: Logger, resets: Counter) -> Self {
        Self {
            logger,
            resets,
            reset_lines: Arc::new(Throttle::new(LOG_INTERVAL)),
            closing_lines: Arc::new(Throttle::new(LOG_INTERVAL)),
            budget: Arc::new(Semaphore::new(SHARED_RESETS)),
        }
    }

    /// Returns a function that reports a reset stream of a client, given its id and the error code.
    /// It cancels `kill` once a stranger has caused too many.
    pub(super) fn on_reset(
        &self,
        client: SocketAddr,
        connection: Arc<Connection>,
        kill: CancellationToken,
    ) -> impl FnMut(u32, u32) + use<> {
        let reports = self.clone();
        move |stream, code| {
            reports.stream_reset(client, stream, code);
            if !connection.tally().add_reset(&reports.budget) {
                kill.cancel();
                reports.closing(client);
            }
        }
    }

    fn closing(&self, client: SocketAddr) {
        if self.closing_lines.pass() {
            warn!(self.logger, "closing a connection without a user: too many streams were reset";
                "from" => %client);
        }
    }

    fn stream_reset(&self, client: SocketAddr, stream: u32, code: u32) {
        if code == NO_ERROR {
            return;
        }
        let total = self.resets.inc() + 1;
        if self.reset_lines.pass() {
            let reason = CODES.get(code as usize).copied().unwrap_or("unknown");
            warn!(self.logger, "reset an HTTP/2 stream";
                "from" => %client, "stream" => stream, "reason" => reason, "total" => total);
        }
    }
}

/// Reports to a log alone.
impl From<Logger> for Reports {
    fn from(logger: Logger) -> Self {
        Self::new(logger, Counter::default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::connection::RequestCount;

    #[test]
    fn strangers_hold_shared_resets_until_they_leave_or_name_a_user() {
        const SHARED: usize = 10;
        let budget = Arc::new(Semaphore::new(SHARED));
        let room =
            |tally: &RequestCount| (0..1000).take_while(|_| tally.add_reset(&budget)).count();
        let first = RequestCount::default();
        let second = RequestCount::default();
        assert_eq!(room(&first), OWN_RESETS + SHARED);
        assert_eq!(room(&second), OWN_RESETS);
        first.mark_identified();
        assert_eq!(room(&first), 1000);
        assert_eq!(room(&second), SHARED);
        drop(second);
        assert_eq!(budget.available_permits(), SHARED);
    }
}
