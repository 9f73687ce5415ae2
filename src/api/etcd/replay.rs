//! Follows the replay of the log after a start, and may hold calls back meanwhile.
//!
//! After a crash, the state database is as old as its last flush. etcd serves nobody until it has
//! caught up, so its clients never see a member's own state go back in time.

use std::time::Duration;

use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::diversion::Obstacle;
use crate::node::Handle;

/// The first catch-up of a member after its start.
#[derive(Debug)]
pub(super) struct Replay {
    ended: CancellationToken,
    /// Whether calls wait for the end.
    is_awaited: bool,
}

impl Replay {
    /// Follows the catch-up. Without a leader, it ends after the request timeout, because stale
    /// reads are then the only ones possible.
    pub(super) fn follow(handle: Handle, is_awaited: bool) -> Self {
        let ended = CancellationToken::new();
        let guard = ended.clone().drop_guard();
        tokio::spawn(async move {
            let _guard = guard;
            while handle.catch_up().await.is_err() && handle.leadership().leader_id != 0 {
                tokio::time::sleep(handle.election_timeout() / 10).await;
            }
        });
        Self { ended, is_awaited }
    }

    pub(super) fn has_ended(&self) -> bool {
        self.ended.is_cancelled()
    }

    pub(super) fn holds_calls(&self) -> bool {
        self.is_awaited && !self.has_ended()
    }

    /// Waits while calls are held back, for at most `time_limit`.
    pub(super) async fn ended(&self, time_limit: Duration) -> Result<(), Status> {
        if !self.holds_calls() {
            return Ok(());
        }
        // Boxed, so that it does not enlarge the future of every call.
        let ended = Box::pin(tokio::time::timeout(time_limit, self.ended.cancelled()));
        ended.await.map_err(|_| Obstacle::CatchingUp.status())
    }
}
