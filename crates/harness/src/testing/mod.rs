//! Members for tests, alone or as a cluster. Every failure panics, and a failing test prints the
//! tail of every node's log.

mod cluster;
mod command;
mod endpoint;
mod node;
mod skipped;

use std::{io, path::PathBuf, time::Duration};

use crate::POLL;
pub use crate::{DEADLINE, Reply};
pub use cluster::Cluster;
pub use command::{json_lines, metastore, refusal, report};
pub use endpoint::Endpoint;
pub use node::Node;
pub use skipped::skipped;

/// Maximum duration of a graceful stop, as the documentation promises.
pub const STOP_LIMIT: Duration = Duration::from_secs(5);

/// Polls until the probe returns a value, and returns that value.
///
/// # Panics
/// When the probe returns no value within [`DEADLINE`].
pub async fn eventually<T>(what: &str, probe: impl AsyncFnMut() -> Option<T>) -> T {
    must(crate::within(DEADLINE, what, probe).await)
}

/// Returns an unused port of 127.0.0.1 that this process has not allocated before.
///
/// # Panics
/// When there is none left.
pub fn free_port() -> u16 {
    must(crate::free_port())
}

fn binary() -> PathBuf {
    crate::built_binary().expect("cargo builds the program along with its tests")
}

/// Returns the value, or panics. Unlike `expect`, keeps the line breaks of a quoted log.
#[track_caller]
fn must<T>(result: io::Result<T>) -> T {
    match result {
        Ok(value) => value,
        Err(error) => panic!("{error}"),
    }
}
