//! Encoder of the rows that every put writes: records of keys and their changes.
//!
//! The output is the same as prost's, but cheaper: prost clones and drops the `Bytes` of each value
//! that it encodes.

use std::ops::Range;

use bytes::Bytes;
use prost::{
    Message as _,
    encoding::{WireType, encode_key, encode_varint},
};

use crate::proto::{Change, KeyRecord};

/// Field numbers of the messages in metastore.proto.
pub(in crate::machine) mod tag {
    pub const RECORD_CREATE_REVISION: u32 = 1;
    pub const RECORD_MOD_REVISION: u32 = 2;
    pub const RECORD_VERSION: u32 = 3;
    pub const RECORD_LEASE: u32 = 4;
    pub const RECORD_VALUE: u32 = 5;
    pub const RECORD_SUB: u32 = 6;
    pub const RECORD_CHANGES: u32 = 7;

    pub const CHANGE_KEY: u32 = 1;
    pub const CHANGE_RECORD: u32 = 2;
    pub const CHANGE_PREVIOUS: u32 = 3;
    pub const CHANGE_PREVIOUS_REVISION: u32 = 4;
    pub const CHANGE_PREVIOUS_SUB: u32 = 5;
    pub const CHANGE_PREVIOUS_APART: u32 = 6;
}

/// Encoded rows of a change.
pub(in crate::machine) struct Rows {
    /// Value of the change in `changes`.
    pub change: Bytes,
    /// Value of the key in `current`; empty for a deletion.
    pub record: Bytes,
}

/// Like [`change`], for a change that references the previous state of the key instead of copying
/// it. The [`Change`] in memory keeps the previous state, if it is known.
pub(in crate::machine) fn change_apart(change: &mut Change) -> Rows {
    let previous = change.previous.take();
    let rows = self::change(change);
    change.previous_apart = previous.is_none();
    change.previous = previous;
    rows
}

/// Encodes the rows of a change. Afterwards the [`Change`] in memory shares the memory of the rows
/// and keeps none of its old buffers, which may be far larger.
pub(in crate::machine) fn change(change: &mut Change) -> Rows {
    let mut row = Vec::with_capacity(change.encoded_len());
    let key = put_bytes(&mut row, tag::CHANGE_KEY, &change.key);
    // Returns the ranges of a state and of its value in the row.
    let mut put_state = |tag, state: &Option<KeyRecord>| {
        state.as_ref().map_or((0..0, 0..0), |state| {
            put_length(&mut row, tag, state.encoded_len());
            let from = row.len();
            let value = put_record(&mut row, state);
            (from..row.len(), value)
        })
    };
    let (record, value) = put_state(tag::CHANGE_RECORD, &change.record);
    let (_, previous_value) = put_state(tag::CHANGE_PREVIOUS, &change.previous);
    put_number(&mut row, tag::CHANGE_PREVIOUS_REVISION, change.previous_revision);
    put_number(&mut row, tag::CHANGE_PREVIOUS_SUB, change.previous_sub.into());
    put_number(&mut row, tag::CHANGE_PREVIOUS_APART, change.previous_apart.into());
    let row = Bytes::from(row);
    change.key = row.slice(key);
    if let Some(record) = &mut change.record {
        record.value = row.slice(value);
    }
    if let Some(previous) = &mut change.previous {
        previous.value = row.slice(previous_value);
    }
    let record = match change.previous {
        None => row.slice(record),
        // Copies the record: a slice would keep the previous value in memory too, which may be far
        // larger.
        Some(_) => Bytes::copy_from_slice(&row[record]),
    };
    Rows { record, change: row }
}

/// Appends a record. Returns the range of its value in the row.
fn put_record(row: &mut Vec<u8>, record: &KeyRecord) -> Range<usize> {
    put_number(row, tag::RECORD_CREATE_REVISION, record.create_revision);
    put_number(row, tag::RECORD_MOD_REVISION, record.mod_revision);
    put_number(row, tag::RECORD_VERSION, record.version);
    put_number(row, tag::RECORD_LEASE, record.lease.cast_unsigned());
    let value = put_bytes(row, tag::RECORD_VALUE, &record.value);
    put_number(row, tag::RECORD_SUB, record.sub.into());
    put_number(row, tag::RECORD_CHANGES, record.changes);
    value
}

/// Appends a number, unless it is 0, the default.
pub(in crate::machine) fn put_number(row: &mut Vec<u8>, tag: u32, number: u64) {
    if number != 0 {
        encode_key(tag, WireType::Varint, row);
        encode_varint(number, row);
    }
}

/// Appends bytes, unless they are empty. Returns their range in the row.
pub(in crate::machine) fn put_bytes(row: &mut Vec<u8>, tag: u32, bytes: &[u8]) -> Range<usize> {
    if !bytes.is_empty() {
        put_length(row, tag, bytes.len());
        row.extend_from_slice(bytes);
    }
    row.len() - bytes.len()..row.len()
}

pub(in crate::machine) fn put_length(row: &mut Vec<u8>, tag: u32, length: usize) {
    encode_key(tag, WireType::LengthDelimited, row);
    encode_varint(length as u64, row);
}

#[cfg(test)]
pub(in crate::machine) mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    pub fn number() -> impl Strategy<Value = u64> {
        prop_oneof![Just(0), 0..300_u64, 0..=i64::MAX.cast_unsigned()]
    }

    pub fn bytes() -> impl Strategy<Value = Bytes> {
        prop_oneof![vec(any::<u8>(), 0..300), vec(any::<u8>(), 0..20_000)].prop_map(Bytes::from)
    }

    prop_compose! {
        pub fn any_record()(
            create_revision in number(),
            mod_revision in number(),
            version in number(),
            lease: i64,
            value in bytes(),
            sub: u32,
            changes in number(),
        ) -> KeyRecord {
            KeyRecord { create_revision, mod_revision, version, lease, value, sub, changes }
        }
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        /// Members of other versions must write the same rows and be able to read them.
        #[test]
        fn rows_are_written_as_prost_writes_them(
            key in bytes(),
            record in prop::option::of(any_record()),
            previous in prop::option::of(any_record()),
            previous_revision in number(),
            previous_sub: u32,
            previous_apart: bool,
        ) {
            let record_row = record.as_ref().map(KeyRecord::encode_to_vec).unwrap_or_default();
            let change = Change {
                key,
                record,
                previous,
                previous_revision,
                previous_sub,
                previous_apart,
            };
            let mut shared = change.clone();
            let rows = super::change(&mut shared);
            prop_assert_eq!(rows.change, change.encode_to_vec());
            prop_assert_eq!(rows.record, record_row);
            prop_assert_eq!(shared, change);
        }
    }
}
