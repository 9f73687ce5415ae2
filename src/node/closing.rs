//! Graceful end of streams and long answers before a shutdown.
//!
//! Watches have no end, so a shutdown cannot wait for them; and if it cut their connections,
//! clients would not know why. So streams are ended first, each with its reason, while this member
//! still takes part in everything. A client has moved to another member before this one is gone.
//! Long answers get a little more time to finish.

use std::{sync::OnceLock, time::Duration};

use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use super::{Handle, Node};

/// Time that an unfinished answer may still take. Shorter than the time that a stopping process
/// gives its requests, so that the client can still read how the answer ended.
const GRACE: Duration = Duration::from_millis(500);

/// State of the shutdown of streams.
#[derive(Debug, Default)]
pub(super) struct StreamShutdown {
    begun: CancellationToken,
    at: OnceLock<Instant>,
}

impl StreamShutdown {
    /// Returns the token that ends streams.
    pub fn token(&self) -> CancellationToken {
        self.begun.clone()
    }

    /// Returns whether streams have been ended.
    pub fn has_begun(&self) -> bool {
        self.begun.is_cancelled()
    }

    /// Ends all streams. Only the first call sets the time.
    pub fn begin(&self) {
        self.at.get_or_init(Instant::now);
        self.begun.cancel();
    }
}

impl Node {
    /// Ends all streams and refuses new ones. Other requests are still served.
    pub fn close_streams(&self) {
        self.handle.shared.closing.begin();
    }
}

impl Handle {
    /// Returns once streams have to end, because this node is about to stop.
    pub async fn until_closing(&self) {
        self.shared.closing.begun.cancelled().await;
    }

    /// Returns whether unfinished answers must be aborted, because this node is about to stop.
    pub fn is_cut_off(&self) -> bool {
        self.shared.closing.at.get().is_some_and(|begun| begun.elapsed() >= GRACE)
    }

    /// Returns once unfinished answers must be aborted, because this node is about to stop.
    pub async fn until_cut_off(&self) {
        self.until_closing().await;
        // `begin` sets the time before it cancels the token.
        let begun = self.shared.closing.at.get().copied();
        sleep_until(begun.unwrap_or_else(Instant::now) + GRACE).await;
    }
}
