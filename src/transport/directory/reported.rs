//! The durable state that streams present, and the wait until a peer may learn later ones.
//! [`ReportedStates`] explains why.

use std::collections::BTreeSet;

use tokio::sync::watch;

use super::Directory;
use crate::{lifecycle::ReportedStates, raftlog::DurableState};

impl Directory {
    /// Takes the limits that are on disk.
    pub fn set_reported_states(&self, stored: &ReportedStates) {
        self.shared.reported.send_if_modified(|present| {
            let is_new = present != stored;
            present.clone_from(stored);
            is_new
        });
    }

    /// Returns the peers that have admitted a stream while they had a limit. Their streams wait until
    /// [`set_reported_states`](Self::set_reported_states) lifts it.
    pub fn admitting_peers(&self) -> watch::Receiver<BTreeSet<u64>> {
        self.shared.admitting.subscribe()
    }

    /// Returns the newest state of this member that a peer can know.
    pub(in crate::transport) fn reported_state(&self, peer: u64) -> DurableState {
        let limit = self.shared.reported.borrow().limit(peer);
        limit.unwrap_or_else(|| self.durable_state())
    }

    /// Waits until a peer that has admitted a stream may learn this member's present state.
    pub(in crate::transport) async fn until_unlimited(&self, peer: u64) {
        let mut reported = self.shared.reported.subscribe();
        if reported.borrow().limit(peer).is_some() {
            self.shared.admitting.send_if_modified(|peers| peers.insert(peer));
            // `self` holds the sender, so this cannot fail.
            let _lifted = reported.wait_for(|reported| reported.limit(peer).is_none()).await;
        }
    }
}
