//! Borrowed key-value pairs, read from and written to encoded messages.
//!
//! A list may have thousands of pairs. So a record is decoded in place and encoded from there,
//! without a message in between.

use std::{error::Error, fmt, mem};

use bytes::Bytes;
use prost::encoding::{
    DecodeContext, WireType, decode_key, decode_varint, encoded_len_varint, skip_field,
};

use super::{
    decode,
    encode::{put_bytes, put_length, put_number, tag as stored},
};
use crate::{
    error::Fatal,
    proto::{KeyRecord, mvccpb::KeyValue},
    storage::Family,
};

/// Field numbers of the messages in kv.proto and rpc.proto.
mod tag {
    pub const KV_KEY: u32 = 1;
    pub const KV_CREATE_REVISION: u32 = 2;
    pub const KV_MOD_REVISION: u32 = 3;
    pub const KV_VERSION: u32 = 4;
    pub const KV_VALUE: u32 = 5;
    pub const KV_LEASE: u32 = 6;

    pub const RANGE_KVS: u32 = 2;
}

/// Bytes of the first chunk of a list, which may have few pairs.
const FIRST_PIECE_BYTES: usize = 4 << 10;

/// Maximum bytes of later chunks, except for a larger pair.
const MAX_PIECE_BYTES: usize = 256 << 10;

/// Length of a field's tag in bytes: one, because all field numbers here are low.
const TAG_BYTES: usize = 1;

/// A key and its state, borrowed from the store.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PairRef<'a> {
    /// The key.
    pub key: &'a [u8],
    /// Revision that created the key, most recently.
    pub create_revision: u64,
    /// Revision that wrote the value.
    pub mod_revision: u64,
    /// Number of puts since the key was created.
    pub version: u64,
    /// The value.
    pub value: &'a [u8],
    /// Lease that the key is attached to, or 0.
    pub lease: i64,
}

impl<'a> PairRef<'a> {
    /// Borrows a key and its record.
    pub fn new(key: &'a [u8], record: &'a KeyRecord) -> Self {
        Self {
            key,
            create_revision: record.create_revision,
            mod_revision: record.mod_revision,
            version: record.version,
            value: &record.value,
            lease: record.lease,
        }
    }

    /// Decodes a row of the family `current`.
    pub(in crate::machine) fn stored(key: &'a [u8], record: &'a [u8]) -> Result<Self, Fatal> {
        let damaged = |why: &dyn fmt::Display| decode::damaged(Family::Current, key, why);
        let pair = Self { key, ..Self::default() };
        let pair = pair.with(record).map_err(|cause| damaged(&cause))?;
        let numbers = [pair.create_revision, pair.mod_revision, pair.version];
        if decode::are_possible(&numbers) { Ok(pair) } else { Err(damaged(&decode::IMPOSSIBLE)) }
    }

    /// Sets the fields from an encoded `KeyRecord`.
    fn with(mut self, mut record: &'a [u8]) -> Result<Self, Box<dyn Error>> {
        while !record.is_empty() {
            let (tag, wire_type) = decode_key(&mut record)?;
            match (tag, wire_type) {
                (stored::RECORD_CREATE_REVISION, WireType::Varint) => {
                    self.create_revision = decode_varint(&mut record)?;
                }
                (stored::RECORD_MOD_REVISION, WireType::Varint) => {
                    self.mod_revision = decode_varint(&mut record)?;
                }
                (stored::RECORD_VERSION, WireType::Varint) => {
                    self.version = decode_varint(&mut record)?;
                }
                (stored::RECORD_LEASE, WireType::Varint) => {
                    self.lease = decode_varint(&mut record)?.cast_signed();
                }
                (stored::RECORD_VALUE, WireType::LengthDelimited) => {
                    let bytes = prost::decode_length_delimiter(&mut record)?;
                    let parts = record.split_at_checked(bytes);
                    (self.value, record) = parts.ok_or("the value is truncated")?;
                }
                _ => skip_field(wire_type, tag, &mut record, DecodeContext::default())?,
            }
        }
        Ok(self)
    }

    fn numbers(&self) -> [(u32, u64); 4] {
        [
            (tag::KV_CREATE_REVISION, self.create_revision),
            (tag::KV_MOD_REVISION, self.mod_revision),
            (tag::KV_VERSION, self.version),
            (tag::KV_LEASE, self.lease.cast_unsigned()),
        ]
    }

    /// Returns the length of the pair as an encoded `KeyValue`.
    pub fn encoded_len(&self) -> usize {
        let number = |(_, number): (u32, u64)| match number {
            0 => 0,
            number => TAG_BYTES + encoded_len_varint(number),
        };
        let bytes = |bytes: &[u8]| match bytes.len() {
            0 => 0,
            length => TAG_BYTES + encoded_len_varint(length as u64) + length,
        };
        bytes(self.key) + bytes(self.value) + self.numbers().into_iter().map(number).sum::<usize>()
    }

    /// Appends the pair as an encoded `KeyValue`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        put_bytes(out, tag::KV_KEY, self.key);
        for (tag, number) in self.numbers() {
            put_number(out, tag, number);
        }
        put_bytes(out, tag::KV_VALUE, self.value);
    }

    /// Returns the length of the pair as an element of `kvs` in a `RangeResponse`.
    pub(in crate::machine) fn field_len(&self) -> usize {
        let length = self.encoded_len();
        TAG_BYTES + encoded_len_varint(length as u64) + length
    }

    /// Appends the pair as an element of `kvs` in a `RangeResponse`.
    pub(in crate::machine) fn encode_field(&self, out: &mut Vec<u8>) {
        put_length(out, tag::RANGE_KVS, self.encoded_len());
        self.encode(out);
    }
}

impl<'a> From<&'a KeyValue> for PairRef<'a> {
    fn from(pair: &'a KeyValue) -> Self {
        Self {
            key: &pair.key,
            create_revision: pair.create_revision.cast_unsigned(),
            mod_revision: pair.mod_revision.cast_unsigned(),
            version: pair.version.cast_unsigned(),
            value: &pair.value,
            lease: pair.lease,
        }
    }
}

/// Copies the pair into an owned message.
impl From<PairRef<'_>> for KeyValue {
    fn from(pair: PairRef<'_>) -> Self {
        let PairRef { key, create_revision, mod_revision, version, value, lease } = pair;
        let value = Bytes::copy_from_slice(value);
        let record =
            KeyRecord { create_revision, mod_revision, version, value, lease, sub: 0, changes: 0 };
        Self::from((Bytes::copy_from_slice(key), record))
    }
}

/// Encoder of pairs as the field `kvs` of a `RangeResponse`. It writes chunks, because a single
/// buffer would be copied again and again as it grows.
#[derive(Debug, Default)]
pub(in crate::machine) struct EncodedPairs {
    whole: Vec<Bytes>,
    piece: Vec<u8>,
}

impl EncodedPairs {
    pub fn push(&mut self, pair: &PairRef<'_>) {
        let length = pair.encoded_len();
        let needs = TAG_BYTES + encoded_len_varint(length as u64) + length;
        if self.piece.capacity() - self.piece.len() < needs {
            let larger = (2 * self.piece.capacity()).clamp(FIRST_PIECE_BYTES, MAX_PIECE_BYTES);
            let next = Vec::with_capacity(larger.max(needs));
            self.finish_piece(next);
        }
        let piece = &mut self.piece;
        put_length(piece, tag::RANGE_KVS, length);
        pair.encode(piece);
    }

    /// Returns the chunks in order.
    pub fn finish(mut self) -> Vec<Bytes> {
        self.finish_piece(Vec::new());
        self.whole
    }

    fn finish_piece(&mut self, next: Vec<u8>) {
        let piece = mem::replace(&mut self.piece, next);
        if !piece.is_empty() {
            self.whole.push(piece.into());
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};
    use prost::Message as _;

    use super::*;
    use crate::{
        machine::store::encode::tests::{any_record, bytes},
        proto::etcdserverpb::RangeResponse,
    };

    proptest! {
        #![proptest_config(crate::seeded())]

        /// The encoding must be the same as prost's.
        #[test]
        fn pairs_are_read_and_written_as_messages(rows in vec((bytes(), any_record()), 0..40)) {
            let mut pairs = EncodedPairs::default();
            let mut kvs = Vec::new();
            for (key, record) in &rows {
                let row = record.encode_to_vec();
                let pair = PairRef::stored(key, &row).unwrap();
                prop_assert_eq!(pair, PairRef::new(key, record));
                let kv = KeyValue::from(pair);
                prop_assert_eq!(pair.encoded_len(), kv.encoded_len());
                pairs.push(&pair);
                kvs.push(kv);
            }
            let encoded = pairs.finish().concat();
            let response = RangeResponse::decode(encoded.as_slice()).unwrap();
            prop_assert_eq!(response, RangeResponse { kvs, ..RangeResponse::default() });
        }

        #[test]
        fn a_record_that_decodes_as_a_message_is_read_alike(
            record in any_record(),
            at: prop::sample::Index,
            byte: u8,
        ) {
            let mut row = record.encode_to_vec();
            if !row.is_empty() {
                let at = at.index(row.len());
                row[at] = byte;
            }
            let whole: Result<KeyRecord, _> =
                decode::decode(Family::Current, b"k", row.clone().into());
            match (PairRef::stored(b"k", &row), whole) {
                (Ok(pair), Ok(record)) => prop_assert_eq!(pair, PairRef::new(b"k", &record)),
                // Damage in fields that are not read here goes unnoticed.
                (Ok(_), Err(_)) => {}
                (Err(_), Err(_)) => {}
                (Err(fatal), Ok(_)) => prop_assert!(false, "{fatal}"),
            }
        }
    }
}
