//! Decodes `WatchResponse` messages.
//!
//! There are millions of events, and the CPU time that clients use is missing to the measured
//! servers. So the decoder walks through the message in place, and of each event only returns the
//! value.

use crate::failure::Trouble;

/// Numbers of the decoded fields in etcd's rpc.proto and kv.proto.
mod tag {
    pub const RESPONSE_CREATED: u64 = 3;
    pub const RESPONSE_CANCELED: u64 = 4;
    pub const RESPONSE_CANCEL_REASON: u64 = 6;
    pub const RESPONSE_EVENTS: u64 = 11;
    pub const EVENT_KV: u64 = 2;
    pub const KV_VALUE: u64 = 5;
}

/// Decodes a message, and passes the value of each event to `told`. Returns whether the message
/// confirms a new watch.
///
/// # Errors
/// When the message is not a `WatchResponse`, or says that a watch was canceled.
pub fn read(message: &[u8], mut told: impl FnMut(&[u8])) -> Result<bool, Trouble> {
    let (mut is_created, mut is_canceled, mut reason) = (false, false, &[][..]);
    let mut fields = Fields(message);
    let broken = || Trouble::broken("an answer that is not of a watch");
    while let Some(field) = fields.next().ok_or_else(broken)? {
        match field {
            (tag::RESPONSE_EVENTS, Field::Bytes(event)) => {
                told(value(event).ok_or_else(broken)?);
            }
            (tag::RESPONSE_CREATED, Field::Number(flag)) => is_created = flag != 0,
            (tag::RESPONSE_CANCELED, Field::Number(flag)) => is_canceled = flag != 0,
            (tag::RESPONSE_CANCEL_REASON, Field::Bytes(why)) => reason = why,
            _ => {}
        }
    }
    if is_canceled {
        let reason = String::from_utf8_lossy(reason);
        return Err(Trouble::Refused(format!("it was cancelled: {reason}")));
    }
    Ok(is_created)
}

/// Returns an event's value, or `None` if the event is malformed.
fn value(event: &[u8]) -> Option<&[u8]> {
    let mut value = &[][..];
    let mut fields = Fields(event);
    while let Some(field) = fields.next()? {
        let (tag::EVENT_KV, Field::Bytes(kv)) = field else { continue };
        let mut fields = Fields(kv);
        while let Some(field) = fields.next()? {
            if let (tag::KV_VALUE, Field::Bytes(bytes)) = field {
                value = bytes;
            }
        }
    }
    Some(value)
}

/// Encoded protobuf field.
enum Field<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

/// Fields of a message that have not been read. etcd's messages contain only varints and
/// length-delimited fields; other wire types are treated as malformed.
struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    /// Returns the next field and its number. Returns `Some(None)` at the end, and `None` when the
    /// message is truncated.
    #[inline]
    fn next(&mut self) -> Option<Option<(u64, Field<'a>)>> {
        if self.0.is_empty() {
            return Some(None);
        }
        let (head, number) = (self.varint()?, self.varint()?);
        let field = match head & 7 {
            0 => Field::Number(number),
            2 => {
                let (bytes, rest) = self.0.split_at_checked(usize::try_from(number).ok()?)?;
                self.0 = rest;
                Field::Bytes(bytes)
            }
            _ => return None,
        };
        Some(Some((head >> 3, field)))
    }

    /// Reads a varint: seven bits per byte, the lowest first.
    #[inline]
    fn varint(&mut self) -> Option<u64> {
        let mut number = 0;
        for shift in (0..u64::BITS).step_by(7) {
            let (byte, rest) = self.0.split_first()?;
            self.0 = rest;
            number |= u64::from(byte & 0x7f) << shift;
            if *byte < 0x80 {
                return Some(number);
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use metastore_proto::{
        etcdserverpb::{ResponseHeader, WatchResponse},
        mvccpb,
    };
    use prost::Message as _;

    use super::*;

    fn event(revision: i64, value: &'static str) -> mvccpb::Event {
        let kv = mvccpb::KeyValue {
            key: "key".into(),
            create_revision: 3,
            mod_revision: revision,
            version: 4,
            value: value.into(),
            lease: 5,
        };
        mvccpb::Event { kv: Some(kv.clone()), prev_kv: Some(kv), ..mvccpb::Event::default() }
    }

    fn message(created: bool, canceled: bool) -> Vec<u8> {
        let response = WatchResponse {
            header: Some(ResponseHeader { revision: 8, ..ResponseHeader::default() }),
            watch_id: 9,
            created,
            canceled,
            compact_revision: 6,
            cancel_reason: "reason".to_owned(),
            fragment: true,
            events: vec![event(7, "one"), event(1 << 40, "two"), mvccpb::Event::default()],
        };
        response.encode_to_vec()
    }

    #[test]
    fn decoded_values_match_the_encoded_events() {
        for created in [false, true] {
            let mut values = Vec::new();
            let told = read(&message(created, false), |value| values.push(value.to_vec()));
            assert_eq!(told, Ok(created));
            assert_eq!(values, [&b"one"[..], b"two", b""]);
        }
        let refused = Trouble::Refused("it was cancelled: reason".to_owned());
        assert_eq!(read(&message(false, true), |_| ()), Err(refused));
    }

    #[test]
    fn truncated_watch_responses_are_rejected_or_shorter() {
        let message = message(true, false);
        let count = |message| {
            let mut count = 0;
            read(message, |_| count += 1).map(|_| count)
        };
        for length in 0..message.len() {
            // A message cut between two fields is a valid shorter message.
            assert!(count(&message[..length]).map_or(true, |events| events < 3), "{length}");
        }
        assert!(count(&message[..message.len() - 1]).is_err());
    }
}
