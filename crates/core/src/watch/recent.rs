//! Buffer of new events that cannot be sent yet.

use std::sync::Arc;

use super::{Event, matches::weight};

/// Buffer of the newest events, kept while the hub reads the events before them. It has no gaps and
/// reaches up to the store's revision as the hub knows it, or it is empty.
#[derive(Debug, Default)]
pub(super) struct RecentBatches {
    events: Vec<Arc<Event>>,
    bytes: usize,
}

impl RecentBatches {
    /// Appends events. Clears the buffer if it exceeds `max_bytes`.
    pub fn push(&mut self, events: Vec<Arc<Event>>, max_bytes: usize) {
        self.bytes += weight(&events);
        self.events.extend(events);
        if self.bytes > max_bytes {
            self.clear();
        }
    }

    pub fn clear(&mut self) {
        *self = Self::default();
    }

    /// Removes and returns all events after `told`. Returns none if some events after `told` are
    /// missing.
    pub fn take_after(&mut self, told: u64) -> Vec<Arc<Event>> {
        match self.events.first() {
            Some(first) if first.revision <= told + 1 => {
                let mut events = std::mem::take(self).events;
                events.retain(|event| event.revision > told);
                events
            }
            _ => Vec::new(),
        }
    }
}
