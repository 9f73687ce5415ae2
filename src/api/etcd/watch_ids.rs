//! Watches of one gRPC stream, by the ids that the client knows and the numbers that the hub knows.

use std::collections::HashMap;

use bytes::Bytes;

use crate::api::budget::WatchPlace;

/// Options of a watch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Watch {
    /// Id that the client knows.
    pub id: i64,
    pub fragment: bool,
    pub prev_kv: bool,
    pub state: State,
}

/// State of a watch. One that is not open sends no more events, and its id is free again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    Open,
    /// The client has cancelled it.
    Cancelled,
    /// Its user has lost the permission for it.
    Denied,
}

/// Keys of a watch, and their place in the client's budget.
#[derive(Debug)]
pub(super) struct WatchedRange {
    pub key: Bytes,
    pub range_end: Bytes,
    pub _place: WatchPlace,
}

/// Watches of a stream. The hub identifies them by numbers that are never reused, because the
/// client may reuse its ids.
#[derive(Debug, Default)]
pub(super) struct Watches {
    by_number: HashMap<i64, (Watch, WatchedRange)>,
    /// Numbers of the open watches, by their ids.
    numbers: HashMap<i64, i64>,
    next_number: i64,
    next_id: i64,
}

impl Watches {
    /// Adds a watch. Chooses its id if that is 0. Returns its number, or `None` when the id is
    /// taken.
    pub(super) fn add(&mut self, mut watch: Watch, range: WatchedRange) -> Option<i64> {
        if watch.id == 0 {
            while self.numbers.contains_key(&self.next_id) {
                self.next_id += 1;
            }
            watch.id = self.next_id;
            self.next_id += 1;
        }
        if self.numbers.contains_key(&watch.id) {
            return None;
        }
        let number = self.next_number;
        self.next_number += 1;
        self.numbers.insert(watch.id, number);
        self.by_number.insert(number, (watch, range));
        Some(number)
    }

    pub(super) fn get(&self, number: i64) -> Option<Watch> {
        self.by_number.get(&number).map(|(watch, _)| *watch)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_number.is_empty()
    }

    /// Marks a watch as cancelled. Returns its number, or `None` if no open watch has this id.
    pub(super) fn cancel(&mut self, id: i64) -> Option<i64> {
        let number = self.numbers.remove(&id)?;
        if let Some((watch, _)) = self.by_number.get_mut(&number) {
            watch.state = State::Cancelled;
        }
        Some(number)
    }

    /// Marks the open watches as denied whose range may not be read. Returns their numbers.
    pub(super) fn deny_unless(&mut self, may_read: impl Fn(&[u8], &[u8]) -> bool) -> Vec<i64> {
        let mut denied = Vec::new();
        for (number, (watch, range)) in &mut self.by_number {
            if watch.state == State::Open && !may_read(&range.key, &range.range_end) {
                watch.state = State::Denied;
                self.numbers.remove(&watch.id);
                denied.push(*number);
            }
        }
        denied
    }

    pub(super) fn remove(&mut self, number: i64) -> Option<Watch> {
        let (watch, _) = self.by_number.remove(&number)?;
        if watch.state == State::Open {
            self.numbers.remove(&watch.id);
        }
        Some(watch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::{Limits, budget::Budget};

    fn add(watches: &mut Watches, id: i64) -> Option<i64> {
        let _place = Budget::new(&Limits::new(1)).client_at(1).reserve_watch(1).expect("room");
        let range = WatchedRange { key: "key".into(), range_end: Bytes::new(), _place };
        watches.add(Watch { id, fragment: false, prev_kv: false, state: State::Open }, range)
    }

    #[test]
    fn generated_watch_ids_skip_those_in_use() {
        let mut watches = Watches::default();
        let numbers = [1, 0, 0, 0].map(|id| add(&mut watches, id).expect("a free id"));
        assert_eq!(add(&mut watches, 1), None);
        let ids = numbers.map(|number| watches.get(number).expect("a watch").id);
        assert_eq!(ids, [1, 0, 2, 3]);
    }

    #[test]
    fn a_cancelled_watch_id_can_be_reused_at_once() {
        let mut watches = Watches::default();
        let old = add(&mut watches, 5).expect("a free id");
        assert_eq!(watches.cancel(5), Some(old));
        assert_eq!(watches.cancel(5), None);
        let new = add(&mut watches, 5).expect("free again");
        assert_ne!(new, old);
        assert_eq!(watches.get(old).map(|watch| watch.state), Some(State::Cancelled));
        assert_eq!(watches.remove(old).map(|watch| watch.id), Some(5));
        assert_eq!(watches.cancel(5), Some(new), "the new one is still known");
    }
}
