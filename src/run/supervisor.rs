//! Notifies systemd, or another service manager, when the node is ready and when it stops.
//!
//! Uses the protocol of `sd_notify(3)`: one datagram to the socket in `NOTIFY_SOCKET`. Sends
//! nothing if that variable is not set. A unit with `Type=notify` counts as started once the client
//! port listens. It must not wait until a new cluster has a leader, because systemd may start the
//! units of the other members only after this one. A member that joins a running cluster does wait
//! until it counts, because whoever started it may stop another member next.

use sd_notify::NotifyState;
use slog::{Logger, info, warn};

/// Reports that clients can connect.
pub(super) fn ready(logger: &Logger) {
    if tell(logger, &[NotifyState::Ready]) {
        // In etcd's words, because its users search the log for them.
        info!(logger, "successfully notified init daemon");
    }
}

/// Reports that this process is about to end.
pub(super) fn stopping(logger: &Logger) {
    tell(logger, &[NotifyState::Stopping]);
}

/// Sends a notification. Returns whether a service manager received it.
fn tell(logger: &Logger, state: &[NotifyState<'_>]) -> bool {
    let told = sd_notify::notify(state);
    if let Err(cause) = &told {
        warn!(logger, "cannot notify the service manager, which may stop this process";
            "cause" => %cause);
    }
    told.is_ok() && std::env::var_os("NOTIFY_SOCKET").is_some()
}
