//! Runs of consecutive events, as watches receive them.

use std::{
    ops::Deref,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;

use super::Event;

/// Consecutive events, shared by all watches that receive exactly these.
pub type Events = Arc<EventRun>;

/// Events in ascending order.
#[derive(Debug, Default)]
pub struct EventRun {
    events: Vec<Arc<Event>>,
    /// Encodings without and with the previous values, each created on first use.
    encoded: [OnceLock<Bytes>; 2],
}

impl EventRun {
    /// Returns the encodings of all events (see [`Event::encoded`]), one after the other. If
    /// `with_prev` is set, includes the previous values that may still be sent when `compacted` is
    /// the last compaction. The result is cached for all callers, unless the compaction has reached
    /// these events.
    pub fn encoded(&self, with_prev: bool, compacted: u64) -> Bytes {
        if let [event] = self.events.as_slice() {
            return event.encoded(with_prev && event.has_previous(compacted));
        }
        let made = || self.encode(with_prev, compacted).into();
        let is_whole = self.events.first().is_none_or(|first| first.revision > compacted);
        if with_prev && !is_whole {
            return made();
        }
        self.encoded[usize::from(with_prev)].get_or_init(made).clone()
    }

    fn encode(&self, with_prev: bool, compacted: u64) -> Vec<u8> {
        let has_previous = |event: &Event| with_prev && event.has_previous(compacted);
        let length = self.events.iter().map(|event| event.encoded_len(has_previous(event))).sum();
        let mut whole = Vec::with_capacity(length);
        for event in &self.events {
            // Other runs may contain this event, too. Then its own encoding is cached and shared.
            if Arc::strong_count(event) > 1 {
                whole.extend_from_slice(&event.encoded(has_previous(event)));
            } else {
                event.encode(has_previous(event), &mut whole);
            }
        }
        whole
    }

    /// Returns the same encodings as [`EventRun::encoded`], but one for each event.
    pub fn encoded_each(&self, with_prev: bool, compacted: u64) -> impl Iterator<Item = Bytes> {
        let has_previous = move |event: &Event| with_prev && event.has_previous(compacted);
        self.events.iter().map(move |event| event.encoded(has_previous(event)))
    }

    /// Returns the approximate memory of the events in bytes, encodings included.
    pub fn weight(&self) -> usize {
        self.events.iter().map(|event| event.weight()).sum()
    }
}

impl Deref for EventRun {
    type Target = [Arc<Event>];

    fn deref(&self) -> &[Arc<Event>] {
        &self.events
    }
}

impl FromIterator<Arc<Event>> for EventRun {
    fn from_iter<I: IntoIterator<Item = Arc<Event>>>(events: I) -> Self {
        Self { events: events.into_iter().collect(), encoded: Default::default() }
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;
    use crate::proto::{Change, KeyRecord, etcdserverpb::WatchResponse};

    fn event(revision: u64) -> Arc<Event> {
        let record =
            |value: &'static str| Some(KeyRecord { value: value.into(), ..Default::default() });
        let change = Change {
            key: "k".into(),
            record: record("new"),
            previous: record("old"),
            ..Change::default()
        };
        Arc::new(Event::new(revision, change))
    }

    fn told(bytes: Bytes) -> Vec<bool> {
        let told = WatchResponse::decode(bytes).unwrap();
        told.events.iter().map(|event| event.prev_kv.is_some()).collect()
    }

    #[test]
    fn a_run_is_encoded_once_for_all_watches() {
        let run: EventRun = [event(4), event(5)].into_iter().collect();
        for with_prev in [false, true] {
            let encoded = run.encoded(with_prev, 3);
            assert_eq!(encoded.as_ptr(), run.encoded(with_prev, 0).as_ptr());
            assert_eq!(told(encoded.clone()), [with_prev; 2]);
            let each: Vec<u8> = run.encoded_each(with_prev, 3).flatten().collect();
            assert_eq!(encoded, each);
        }
    }

    #[test]
    fn compacted_previous_values_are_left_out_of_a_cached_encoding() {
        let run: EventRun = [event(4), event(5)].into_iter().collect();
        assert_eq!(told(run.encoded(true, 3)), [true, true]);
        assert_eq!(told(run.encoded(true, 4)), [false, true]);
        assert_eq!(told(run.encoded(true, 5)), [false, false]);
        assert_eq!(told(run.encoded(false, 5)), [false, false]);
        let alone: EventRun = [event(4)].into_iter().collect();
        assert_eq!(told(alone.encoded(true, 3)), [true]);
        assert_eq!(told(alone.encoded(true, 4)), [false]);
    }

    #[test]
    fn an_empty_run_encodes_to_no_bytes() {
        assert_eq!(EventRun::default().encoded(true, 0), Bytes::new());
    }
}
