//! Counts and logs the HTTP/2 streams that this side resets, and limits those of a stranger.
//!
//! h2 resets the stream of a malformed request before any service sees it, and tells nobody. Only
//! the frame on its way to the client shows it.

use std::{net::SocketAddr, sync::Arc};

use prometheus_client::metrics::counter::Counter;
use slog::{Logger, warn};
use tokio_util::sync::CancellationToken;

use super::{
    connection::Connection,
    throttle::{LOG_INTERVAL, Throttle},
};

/// Number of reset streams that ends a connection on which no request has identified its client.
///
/// h2 remembers a reset stream for five seconds, up to twice as many as may be open
/// (`Connection::new` in its `src/proto/connection.rs`), and keeps that memory until the connection
/// ends. That is about 11 MiB, and hyper has no setting for it.
const MAX_STRANGER_RESETS: u32 = 256;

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

/// Destinations of a listener's reports. Clones share them.
#[derive(Debug, Clone)]
pub struct Reports {
    pub(super) logger: Logger,
    resets: Counter,
    reset_lines: Arc<Throttle>,
}

impl Reports {
    /// Returns reports to a log, and to a counter of the streams that are reset.
    pub fn new(logger: Logger, resets: Counter) -> Self {
        Self { logger, resets, reset_lines: Arc::new(Throttle::new(LOG_INTERVAL)) }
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
        let mut stranger_resets = 0;
        move |stream, code| {
            reports.stream_reset(client, stream, code);
            stranger_resets += u32::from(!connection.tally().is_identified());
            if stranger_resets == MAX_STRANGER_RESETS {
                kill.cancel();
            }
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
