//! Trims the state database once after each compaction of the history.

use tokio::time::sleep;

use super::{PAUSE, Parts, Running};
use crate::storage::{Engine as _, Family, rocks::RocksEngine};

/// Garbage that is not worth a rewrite, however small the database is.
const MIN_GARBAGE_BYTES: u64 = 64 << 20;

/// Guard that ends a running trim when its member stops. The trim may take minutes, and keeps the
/// database open.
struct StopOnDrop(Option<RocksEngine>);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.iter().for_each(RocksEngine::stop_rewrites);
    }
}

impl Parts {
    /// Runs until the runtime is being stopped or the disk fails.
    pub(super) async fn trim_after_compactions(&self, running: &Running) {
        let mut trimmed = 0;
        loop {
            sleep(PAUSE).await;
            // Read again each time, because an installed snapshot replaces the database.
            let state = running.view.read().state.clone();
            let floor = state.floor().of(Family::History);
            // Moving large values and unlinking whole files come first: they leave less to rewrite.
            let is_settled = *running.relocated.borrow()
                && !state.floor().is_behind()
                && !state.floor().is_held()
                && !state.has_forgotten();
            if floor == trimmed || !is_settled {
                continue;
            }
            trimmed = floor;
            let mut guard = StopOnDrop(Some(state.clone()));
            match tokio::task::spawn_blocking(move || state.trim(MIN_GARBAGE_BYTES)).await {
                Ok(Ok(_)) => guard.0 = None,
                Ok(Err(fatal)) => return self.handle.fail(fatal),
                Err(_) => return,
            }
        }
    }
}
