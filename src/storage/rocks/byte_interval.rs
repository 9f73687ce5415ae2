//! Counter for work that is due after every so many bytes.

use std::sync::atomic::{AtomicU64, Ordering};

/// Counts bytes, and reports each time that `BYTES` of them have accumulated. Threads that reach
/// the limit together may all be told so.
#[derive(Debug, Default)]
pub(super) struct ByteInterval<const BYTES: u64>(AtomicU64);

impl<const BYTES: u64> ByteInterval<BYTES> {
    /// Creates a counter that is due at its first use.
    pub fn due() -> Self {
        Self(AtomicU64::new(BYTES))
    }

    /// Adds bytes. Returns whether the interval is over, and then starts the next one.
    pub fn advance(&self, bytes: u64) -> bool {
        let is_over = self.0.fetch_add(bytes, Ordering::Relaxed) + bytes >= BYTES;
        if is_over {
            self.0.store(0, Ordering::Relaxed);
        }
        is_over
    }
}
