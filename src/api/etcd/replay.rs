//! Holds serializable reads back while a member replays its log.
//!
//! After a crash, the state database is as old as its last flush. etcd serves nobody until it has
//! caught up, so its clients never see a member's own state go back in time.

use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::Etcd;
use crate::{machine::View, node::Handle, storage::rocks::RocksEngine};

/// The first catch-up of a member after its start.
#[derive(Debug)]
pub(super) struct Replay(CancellationToken);

impl Replay {
    /// Follows the catch-up. Without a leader, it ends after the request timeout, because stale
    /// reads are then the only ones possible.
    pub(super) fn follow(handle: Handle) -> Self {
        let ended = CancellationToken::new();
        let guard = ended.clone().drop_guard();
        tokio::spawn(async move {
            let _guard = guard;
            while handle.catch_up().await.is_err() && handle.leadership().leader_id != 0 {
                tokio::time::sleep(handle.election_timeout() / 10).await;
            }
        });
        Self(ended)
    }
}

impl Etcd {
    /// Returns the view for a serializable read.
    pub(super) async fn serializable_view(&self) -> Result<View<RocksEngine>, Status> {
        if let Some(Replay(ended)) = &self.shared.replay {
            ended.cancelled().await;
        }
        self.view()
    }
}
