//! One change of a key, as watches receive it.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};

use crate::{
    machine::{PairRef, RevisionChanges},
    proto::{
        Change, KeyRecord,
        mvccpb::{self, event::EventType},
    },
};

/// Field numbers of the messages in rpc.proto and kv.proto.
mod tag {
    pub const WATCH_EVENTS: u32 = 11;

    pub const EVENT_TYPE: u32 = 1;
    pub const EVENT_KV: u32 = 2;
    pub const EVENT_PREV_KV: u32 = 3;
}

/// Bytes of a field's tag. All field numbers used here are low enough for one byte.
const TAG_BYTES: usize = 1;

/// Approximate memory of an event without its keys and values, in bytes.
const EVENT_OVERHEAD_BYTES: usize = 256;

/// One change of a key, shared by all watches that receive it.
///
/// The deletion of a prefix can create millions of events at once. Most of them have no values and
/// no encodings of their own, so these are allocated separately.
#[derive(Debug)]
pub struct Event {
    /// The revision of the change.
    pub revision: u64,
    key: Bytes,
    states: Option<Box<States>>,
    /// Encodings without and with the previous value, each created on first use.
    encoded: OnceLock<Box<[OnceLock<Bytes>; 2]>>,
}

#[derive(Debug)]
struct States {
    record: Option<KeyRecord>,
    previous: Option<KeyRecord>,
}

impl Event {
    /// Wraps one change of a revision.
    pub fn new(revision: u64, change: Change) -> Self {
        let Change { key, record, previous, .. } = change;
        let has_states = record.is_some() || previous.is_some();
        let states = has_states.then(|| Box::new(States { record, previous }));
        Self { revision, key, states, encoded: OnceLock::new() }
    }

    /// The key that changed.
    pub fn key(&self) -> &Bytes {
        &self.key
    }

    /// Returns the record after the change, or `None` if the key was deleted.
    pub fn record(&self) -> Option<&KeyRecord> {
        self.states.as_ref()?.record.as_ref()
    }

    /// Returns the record before the change. It is present even if only some watches may receive it
    /// (see [`Event::encoded`]), and may be missing if no watch requested it.
    pub fn previous(&self) -> Option<&KeyRecord> {
        self.states.as_ref()?.previous.as_ref()
    }

    /// Returns whether the key was deleted. Otherwise it was put.
    pub fn is_delete(&self) -> bool {
        self.record().is_none()
    }

    /// Returns whether there is a previous value that may be sent when `compacted` is the last
    /// compaction. For that, the revision before the event must still be readable.
    pub fn has_previous(&self, compacted: u64) -> bool {
        self.previous().is_some() && self.revision > compacted
    }

    /// Returns a `WatchResponse` that contains only the event, in protobuf's encoding. A decoder
    /// merges it with the fields that are written before and after it. The result is cached for all
    /// callers. Includes the previous value only if `with_prev` is set.
    pub fn encoded(&self, with_prev: bool) -> Bytes {
        let with_prev = with_prev && self.previous().is_some();
        let made = || {
            let mut encoded = Vec::with_capacity(self.encoded_len(with_prev));
            self.encode(with_prev, &mut encoded);
            encoded.into()
        };
        self.encoded.get_or_init(Box::default)[usize::from(with_prev)].get_or_init(made).clone()
    }

    /// Appends the bytes that [`Event::encoded`] returns, without caching them.
    pub(super) fn encode(&self, with_prev: bool, out: &mut Vec<u8>) {
        let put_length = |tag: u32, length: usize, out: &mut Vec<u8>| {
            encode_key(tag, WireType::LengthDelimited, out);
            encode_varint(length as u64, out);
        };
        let (kv, previous) = self.pairs(with_prev);
        put_length(tag::WATCH_EVENTS, self.event_len(with_prev), out);
        if self.is_delete() {
            encode_key(tag::EVENT_TYPE, WireType::Varint, out);
            encode_varint(EventType::Delete as u64, out);
        }
        put_length(tag::EVENT_KV, kv.encoded_len(), out);
        kv.encode(out);
        if let Some(previous) = previous {
            put_length(tag::EVENT_PREV_KV, previous.encoded_len(), out);
            previous.encode(out);
        }
    }

    /// Returns the number of bytes that [`Event::encode`] appends.
    pub(super) fn encoded_len(&self, with_prev: bool) -> usize {
        field_len(self.event_len(with_prev))
    }

    /// Returns the encoded length of the event as a message of its own.
    fn event_len(&self, with_prev: bool) -> usize {
        let (kv, previous) = self.pairs(with_prev);
        let kind = if self.is_delete() { TAG_BYTES + 1 } else { 0 };
        let previous = previous.map_or(0, |previous| field_len(previous.encoded_len()));
        kind + field_len(kv.encoded_len()) + previous
    }

    /// Returns the event as etcd's message. Includes the previous value only if `with_prev` is set.
    pub fn to_event(&self, with_prev: bool) -> mvccpb::Event {
        let kind = if self.is_delete() { EventType::Delete } else { EventType::Put };
        let (kv, previous) = self.pairs(with_prev);
        let (kv, prev_kv) = (Some(kv.into()), previous.map(Into::into));
        mvccpb::Event { r#type: kind.into(), kv, prev_kv }
    }

    /// Returns the key with its state after the change and, if `with_prev` is set, before it. After
    /// a deletion, the state consists only of the revision.
    fn pairs(&self, with_prev: bool) -> (PairRef<'_>, Option<PairRef<'_>>) {
        let key = &self.key;
        let deleted = || PairRef { key, mod_revision: self.revision, ..PairRef::default() };
        let kv = self.record().map_or_else(deleted, |record| PairRef::new(key, record));
        let previous = mutant!(WrongPrevious, self.previous(), self.record().or(self.previous()))
            .filter(|_| with_prev);
        (kv, previous.map(|record| PairRef::new(key, record)))
    }

    /// Returns the approximate memory of the event in bytes, encodings included.
    pub fn weight(&self) -> usize {
        weight(&self.key, [self.record(), self.previous()])
    }
}

/// Returns the encoded length of a field that holds a message of this length.
fn field_len(length: usize) -> usize {
    TAG_BYTES + encoded_len_varint(length as u64) + length
}

/// Converts the changes of some revisions to events.
pub(super) fn events_of(revisions: Vec<RevisionChanges>) -> Vec<Arc<Event>> {
    let events = revisions.into_iter().flat_map(|RevisionChanges { revision, changes }| {
        changes.into_iter().map(move |change| Arc::new(Event::new(revision, change)))
    });
    events.collect()
}

/// Returns the approximate memory of a change's event in bytes: the change, its own encoding, and
/// its copy in the encoding of a run.
pub(super) fn change_weight(change: &Change) -> usize {
    weight(&change.key, [change.record.as_ref(), change.previous.as_ref()])
}

fn weight(key: &Bytes, states: [Option<&KeyRecord>; 2]) -> usize {
    let values: usize = states.into_iter().flatten().map(|record| record.value.len()).sum();
    EVENT_OVERHEAD_BYTES + 3 * (key.len() + values)
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::proto::{etcdserverpb::WatchResponse, mvccpb::KeyValue};

    fn record(mod_revision: u64, version: u64, value: &'static str) -> KeyRecord {
        KeyRecord {
            create_revision: 2,
            mod_revision,
            version,
            lease: 7,
            value: Bytes::from_static(value.as_bytes()),
            sub: 3,
            changes: 5,
        }
    }

    fn event(record: Option<KeyRecord>, previous: Option<KeyRecord>) -> Event {
        let key = Bytes::from_static(b"k");
        Event::new(4, Change { key, record, previous, previous_revision: 3, ..Change::default() })
    }

    fn decoded(event: &Event, with_prev: bool) -> mvccpb::Event {
        let encoded = event.encoded(with_prev);
        assert_eq!(encoded.len(), event.encoded_len(with_prev && event.previous().is_some()));
        let mut told = WatchResponse::decode(encoded.clone()).unwrap();
        assert_eq!(told.encoded_len(), encoded.len());
        let event = told.events.pop().unwrap();
        assert_eq!(told, WatchResponse::default(), "and nothing else");
        event
    }

    #[test]
    fn a_put_event_has_its_previous_value_on_request() {
        let event = event(Some(record(4, 3, "new")), Some(record(3, 2, "old")));
        let with = decoded(&event, true);
        assert_eq!(with, event.to_event(true));
        assert_eq!(with.r#type(), EventType::Put);
        let kv = with.kv.unwrap();
        assert_eq!((kv.create_revision, kv.mod_revision, kv.version, kv.lease), (2, 4, 3, 7));
        assert_eq!((&kv.key[..], &kv.value[..]), (&b"k"[..], &b"new"[..]));
        let previous = with.prev_kv.unwrap();
        assert_eq!((previous.mod_revision, previous.version), (3, 2));
        assert_eq!(&previous.value[..], b"old");
        let without = decoded(&event, false);
        assert_eq!(without.prev_kv, None);
        assert_eq!(without.kv, Some(kv));
    }

    #[test]
    fn a_delete_event_has_only_its_key_and_revision() {
        let event = event(None, Some(record(3, 2, "old")));
        assert!(event.is_delete());
        let told = decoded(&event, false);
        assert_eq!(told.r#type(), EventType::Delete);
        let expected =
            KeyValue { key: event.key().clone(), mod_revision: 4, ..KeyValue::default() };
        assert_eq!((told.kv, told.prev_kv), (Some(expected), None));
    }

    #[test]
    fn an_event_is_encoded_once() {
        let created = event(Some(record(4, 1, "new")), None);
        let first = created.encoded(true);
        assert_eq!(first.as_ptr(), created.encoded(false).as_ptr());
        let replaced = event(Some(record(4, 1, "new")), Some(record(3, 1, "old")));
        assert_ne!(replaced.encoded(true), replaced.encoded(false));
        assert_eq!(replaced.encoded(true).as_ptr(), replaced.encoded(true).as_ptr());
    }

    #[test]
    fn previous_values_are_available_until_they_are_compacted() {
        let event = event(None, Some(record(3, 2, "old")));
        assert!(event.has_previous(0) && event.has_previous(3));
        assert!(!event.has_previous(4) && !event.has_previous(9));
    }

    #[test]
    fn a_deletion_alone_takes_little_memory() {
        assert!(size_of::<Event>() <= 64, "{} bytes", size_of::<Event>());
        assert!(event(None, None).states.is_none());
    }
}
