//! Members as processes of the built binary, alone or as a group.
//!
//! [`metastore_harness`] runs each process. This module adds groups, and the checks of a job.

mod binary;
mod ending;
mod group;
mod usage;

use std::time::Duration;

pub use binary::find_binary;
pub use ending::orderly_end;
pub use group::Group;
pub use metastore_harness::{DEADLINE, Endpoint, Member, POLL, Place, Reply, State, spawn};
pub use usage::{Usage, UsageLog};

use crate::Result;

/// Polls until the probe returns a value.
///
/// # Errors
/// When the probe has returned none within [`DEADLINE`].
pub async fn eventually<T>(what: &str, probe: impl AsyncFnMut() -> Option<T>) -> Result<T> {
    within(DEADLINE, what, probe).await
}

/// Polls until the probe returns a value.
///
/// # Errors
/// When the probe has returned none within `limit`.
pub async fn within<T>(
    limit: Duration,
    what: &str,
    probe: impl AsyncFnMut() -> Option<T>,
) -> Result<T> {
    Ok(metastore_harness::within(limit, what, probe).await?)
}
