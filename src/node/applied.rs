//! Applied index of this member, and requests that wait until it reaches an entry.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use tokio::sync::oneshot;

/// Applied index, and the requests that wait for a higher one.
#[derive(Debug)]
pub(super) struct Applied {
    // A lock because the apply thread raises the index while requests wait. Held only to add a
    // waiter or to take out those that are due.
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    index: u64,
    next_ticket: u64,
    /// Waiters by (awaited index, ticket). The order by index leaves those that still have to wait
    /// untouched.
    waiting: BTreeMap<(u64, u64), oneshot::Sender<()>>,
}

impl Applied {
    /// Starts with `index` as the last applied entry.
    pub fn new(index: u64) -> Self {
        let state = State { index, next_ticket: 0, waiting: BTreeMap::new() };
        Self { state: Mutex::new(state) }
    }

    /// Records that the entries up to `index` are applied and visible to readers. Wakes the
    /// requests that waited for them.
    pub fn raise(&self, index: u64) {
        let due = {
            let mut state = self.state.lock();
            state.index = index;
            let later = state.waiting.split_off(&(index + 1, 0));
            std::mem::replace(&mut state.waiting, later)
        };
        for waiter in due.into_values() {
            // The request may have given up.
            let _gone = waiter.send(());
        }
    }

    /// Returns whether this entry is applied.
    pub fn has(&self, index: u64) -> bool {
        self.state.lock().index >= index
    }

    /// Returns once this entry is applied. Cancel safe: a dropped future removes its waiter.
    pub async fn reaches(&self, index: u64) {
        let (waiter, applied) = oneshot::channel();
        let place = {
            let mut state = self.state.lock();
            if state.index >= index {
                return;
            }
            let place = (index, state.next_ticket);
            state.next_ticket += 1;
            state.waiting.insert(place, waiter);
            WaiterGuard { applied: self, place }
        };
        // The sender is dropped unused only together with its `WaiterGuard`.
        let _raised = applied.await;
        drop(place);
    }
}

/// Guard that removes a waiter when dropped, if it is still registered.
struct WaiterGuard<'a> {
    applied: &'a Applied,
    place: (u64, u64),
}

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        self.applied.state.lock().waiting.remove(&self.place);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt as _, pin_mut};

    use super::*;

    #[test]
    fn only_waiters_up_to_the_applied_index_are_woken() {
        let applied = Applied::new(3);
        assert_eq!(applied.reaches(3).now_or_never(), Some(()));
        let (four, five, nine) = (applied.reaches(4), applied.reaches(5), applied.reaches(9));
        pin_mut!(four, five, nine);
        assert!(four.as_mut().now_or_never().is_none() && five.as_mut().now_or_never().is_none());
        assert!(nine.as_mut().now_or_never().is_none());
        applied.raise(5);
        assert_eq!((four.now_or_never(), five.now_or_never()), (Some(()), Some(())));
        assert!(nine.as_mut().now_or_never().is_none());
        assert_eq!(applied.state.lock().waiting.len(), 1);
        applied.raise(12);
        assert_eq!(nine.now_or_never(), Some(()));
    }

    #[test]
    fn a_cancelled_waiter_is_removed() {
        let applied = Applied::new(3);
        for _ in 0..2 {
            assert_eq!(applied.reaches(4).now_or_never(), None);
        }
        assert!(applied.state.lock().waiting.is_empty());
        assert!(applied.has(3) && !applied.has(4));
    }
}
