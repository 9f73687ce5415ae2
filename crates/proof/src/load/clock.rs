//! Clock that all clients share.

use std::time::Instant;

use crate::history::Time;

/// Monotonic clock that starts at 0.
#[derive(Debug, Clone, Copy)]
pub struct Clock(Instant);

impl Clock {
    /// Starts the clock at 0.
    pub fn start() -> Self {
        Self(Instant::now())
    }

    /// Returns the current time.
    pub fn now(&self) -> Time {
        // Nanoseconds of five centuries fit.
        u64::try_from(self.0.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }
}
