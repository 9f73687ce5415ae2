//! Runs members as processes of the built program: ports, logs, signals and an HTTP client.
//!
//! [`Member`] and [`Endpoint`] return errors, which proofs and fuzzers report. [`testing`] wraps
//! them for tests, which panic instead.
//!
//! Nothing here sleeps for a fixed time to let something happen. Conditions are polled, and a
//! deadline only turns a hang into a failure.

mod binary;
mod endpoint;
mod member;
mod ports;
mod spawner;
pub mod testing;

use std::{
    fmt::Display,
    io::{Error, Result},
    time::{Duration, Instant},
};

pub use binary::{built_binary, clean_command};
pub use endpoint::{Endpoint, Reply, State};
pub use member::{Member, Place};
pub use ports::free_port;
pub use spawner::spawn;

/// Maximum time for a condition to become true. It is generous, because machines are slow and
/// several tests share one.
pub const DEADLINE: Duration = Duration::from_secs(60);

/// Polling interval.
pub const POLL: Duration = Duration::from_millis(20);

/// Polls until the probe returns a value.
///
/// # Errors
/// When the probe has returned none within `limit`.
pub async fn within<T>(
    limit: Duration,
    what: &str,
    mut probe: impl AsyncFnMut() -> Option<T>,
) -> Result<T> {
    let start = Instant::now();
    loop {
        if let Some(found) = probe().await {
            return Ok(found);
        }
        if start.elapsed() >= limit {
            return Err(Error::other(format!("still not after {limit:?}: {what}")));
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Returns a function that prefixes an error with the action that failed.
fn during<E: Display>(action: impl Display) -> impl FnOnce(E) -> Error {
    move |cause| Error::other(format!("{action}: {cause}"))
}
