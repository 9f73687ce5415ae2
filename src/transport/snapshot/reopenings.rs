//! Limits how often a transfer is aborted early because raft's stream was reopened.
//!
//! A reopened stream may have left a dead address, on which the transfer would hang. But it may also
//! show a link that breaks often. There each abort wastes the present file, and that might never arrive.
//! So only the first reopening counts, until the receiver has a snapshot.

use std::{collections::BTreeSet, future::pending, sync::Arc};

use parking_lot::Mutex;

/// Receivers for which a reopening has counted. Clones share them. The id of a removed member may stay,
/// which costs no more than its place among the removed ids of the state.
// Needs a lock, because each transfer has a task. Held for one lookup.
#[derive(Debug, Clone, Default)]
pub(crate) struct Reopenings(Arc<Mutex<BTreeSet<u64>>>);

impl Reopenings {
    /// Waits for `reopened`, and for ever if an earlier reopening has counted for this receiver.
    pub async fn first(&self, receiver: u64, reopened: impl Future<Output = ()>) {
        reopened.await;
        if !self.0.lock().insert(receiver) {
            pending::<()>().await;
        }
    }

    /// Lets the next reopening count, because the receiver has its snapshot.
    pub fn reset(&self, receiver: u64) {
        self.0.lock().remove(&receiver);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn one_reopening_counts_for_each_receiver_until_it_has_a_snapshot() {
        let reopenings = Reopenings::default();
        let counts = |receiver| reopenings.first(receiver, async {}).now_or_never().is_some();
        assert!(reopenings.first(2, pending()).now_or_never().is_none());
        assert_eq!([2, 2, 3].map(counts), [true, false, true]);
        reopenings.reset(2);
        assert_eq!([2, 3].map(counts), [true, false]);
    }
}
