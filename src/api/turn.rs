//! Permit of a request that was queued by admission control. The gate sets it, and a handler may
//! release it early.

use std::cell::Cell;

use tokio::sync::OwnedSemaphorePermit;

tokio::task_local! {
    /// Semaphore permit of the request that is being answered, if it needed one.
    pub(super) static TURN: Cell<Option<OwnedSemaphorePermit>>;
}

/// Releases the permit of this request, so that the next queued request can proceed. Call this
/// before waiting for something that other clients can hold indefinitely.
pub(super) fn give_turn_back() {
    // Most requests have no permit.
    let _turn = TURN.try_with(Cell::take);
}
