//! Storage of large records in one place only.
//!
//! A put writes the record of its key twice: to `current` and, with the change, to `changes`. For a
//! large record, the row in `current` is only a pointer to the change, and a note in `meta`
//! lists the pointer. Compacted changes are dropped some day. Before that, records that are still
//! the newest of their keys are copied back into `current`.
//!
//! Pointers are local to a member. Readers that use [`ValueResolver`] do not see them.

use std::{collections::BTreeMap, ops::Range};

use bytes::Bytes;
use prost::{
    Message as _,
    encoding::{WireType, decode_key, decode_varint, encode_varint},
};

use super::{
    decode::{self, Record},
    encode::tag,
    metadata_cache::around_value,
};
use crate::{
    error::Fatal,
    proto::KeyRecord,
    storage::{Batch, BatchOp, Family, KeyBounds, Pair, Reader, Show, keys, try_visit},
};

/// Minimum bytes of a record that is stored only in its change. For smaller ones, the second lookup
/// of a read costs more than the second copy.
pub const POINTED_BYTES: usize = 4 << 10;

/// First byte of a pointer. No record begins with it. The length of the record follows, then the
/// record without its value.
const POINTER: u8 = 0;

/// Number of notes that are processed together, so that the disk has several lookups to do
/// at a time.
const NOTES_AT_ONCE: usize = 64;

/// Cost of processing a note, counted as bytes copied. It is less than the size of the
/// record that was written together with the entry.
const NOTE_BYTES: usize = 2 << 10;
const _: () = assert!(NOTE_BYTES < POINTED_BYTES, "the relocation would fall behind the writes");

/// Maximum bytes of a pointer: its first byte, the length of the record, and six numbers with their
/// tags.
pub(in crate::machine) const MAX_BYTES: usize = 1 + 10 + 6 * 11;

/// Position of a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::machine) struct ValuePosition {
    revision: u64,
    sub: u32,
}

impl ValuePosition {
    fn key(self) -> [u8; 12] {
        keys::change(self.revision, self.sub)
    }
}

/// A decoded pointer, which replaces a record that is stored only in its change.
#[derive(Debug)]
pub(in crate::machine) struct Pointer {
    /// Length of the record in bytes.
    pub record_bytes: usize,
    /// The record with an empty value.
    pub numbers: KeyRecord,
    place: ValuePosition,
}

/// Replaces records in a batch by pointers, if they have at least `from_bytes` bytes and their
/// changes are in the batch too.
pub(in crate::machine) fn point(batch: &mut Batch, from_bytes: usize) {
    let large = batch.ops.iter().filter_map(|op| match op {
        BatchOp::Put(Family::Changes, place, row) if row.len() >= from_bytes => {
            Some((place.clone(), row.clone()))
        }
        _ => None,
    });
    let changes: BTreeMap<Bytes, Bytes> = large.collect();
    if changes.is_empty() {
        return;
    }
    let mut notes = Batch::default();
    for op in &mut batch.ops {
        let BatchOp::Put(Family::Current, key, row) = op else { continue };
        let Some((pointer, place)) = pointer_to(row, from_bytes) else { continue };
        let change = changes.get(&place.key()[..]);
        if change.and_then(|change| record_in(change, key)).as_ref() == Some(row) {
            notes.put(Family::Meta, keys::pointed(place.revision, place.sub), key.clone());
            *row = pointer;
        }
    }
    batch.ops.append(&mut notes.ops);
}

/// Copies records out of the changes in a range of revisions into `current`, where they are still
/// the newest of their keys: about `max_bytes` of them. Returns the batch and a revision. Once the
/// batch is written, no pointer refers to a change before that revision.
pub(in crate::machine) fn relocate<R: Reader + Sync>(
    reader: &ValueResolver<R>,
    revisions: Range<u64>,
    max_bytes: usize,
) -> Result<(Batch, u64), Fatal> {
    let mut batch = Batch::default();
    let mut bytes = 0;
    let mut end = revisions.end;
    let mut moved_keys = Vec::new();
    let mut moved_rows = Vec::new();
    // 1. Select the records by their pointers, which tell their sizes.
    let mut notes = reader.scan(Family::Meta, keys::pointed_in(revisions));
    'selection: loop {
        let notes: Vec<Pair> = notes.by_ref().take(NOTES_AT_ONCE).collect::<Result<_, _>>()?;
        let Some((first, _)) = notes.first() else { break };
        if bytes >= max_bytes {
            end = keys::pointed_place(first)?.0;
            break;
        }
        let mut newest = reader.pointers(&notes)?;
        for (note, key) in notes {
            let (revision, sub) = keys::pointed_place(&note)?;
            if bytes >= max_bytes {
                end = revision;
                break 'selection;
            }
            if let Some(row) = newest.remove(&ValuePosition { revision, sub }) {
                bytes += Pointer::read(&row).map_or(0, |pointer| pointer.record_bytes);
                moved_keys.push(key);
                moved_rows.push(Some(row));
            }
            bytes += NOTE_BYTES;
            batch.delete(Family::Meta, note);
        }
    }
    // 2. Read them together. Their changes are old and seldom cached, and writes wait meanwhile.
    reader.follow_all(&moved_keys, &mut moved_rows)?;
    for (key, record) in moved_keys.into_iter().zip(moved_rows.into_iter().flatten()) {
        batch.put(Family::Current, key, record);
    }
    Ok((batch, end))
}

/// Reader of the state database that resolves pointers to whole records.
#[derive(Debug, Clone)]
pub(in crate::machine) struct ValueResolver<R>(pub R);

impl<R: Reader> ValueResolver<R> {
    /// Returns the record for a row of `current`, which is the record itself or a pointer.
    pub fn follow(&self, key: &[u8], row: Bytes) -> Result<Bytes, Fatal> {
        if !is_pointer(&row) {
            return Ok(row);
        }
        let place = Pointer::read(&row).map(|pointer| pointer.place);
        let place = place
            .ok_or_else(|| decode::damaged(Family::Current, key, &"its pointer is invalid"))?;
        record_of(key, place, self.0.get(Family::Changes, &place.key())?)
    }

    /// Like [`ValueResolver::follow`], for the rows of several keys.
    pub fn follow_all(&self, keys: &[Bytes], rows: &mut [Option<Bytes>]) -> Result<(), Fatal> {
        let pointers = rows.iter().enumerate().filter_map(|(at, row)| {
            let pointer = Pointer::read(row.as_ref()?)?;
            Some((pointer.place, at))
        });
        let mut pointers: Vec<(ValuePosition, usize)> = pointers.collect();
        pointers.sort_unstable();
        let places: Vec<Bytes> =
            pointers.iter().map(|(place, _)| Bytes::copy_from_slice(&place.key())).collect();
        if !places.is_empty() {
            let changes = self.0.get_many(Family::Changes, &places)?;
            for ((place, at), change) in pointers.into_iter().zip(changes) {
                rows[at] = Some(record_of(&keys[at], place, change)?);
            }
        }
        Ok(())
    }

    /// Returns the pointers that the `notes` list, by the position of the change.
    /// Keys that have changed since are missing.
    fn pointers(&self, notes: &[Pair]) -> Result<BTreeMap<ValuePosition, Bytes>, Fatal> {
        let mut keys: Vec<Bytes> = notes.iter().map(|(_, key)| key.clone()).collect();
        keys.sort_unstable();
        keys.dedup();
        let rows = self.0.get_many(Family::Current, &keys)?.into_iter().flatten();
        Ok(rows.filter_map(|row| Some((Pointer::read(&row)?.place, row))).collect())
    }
}

impl<R: Reader + Sync> Reader for ValueResolver<R> {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, Fatal> {
        match self.0.get(family, key)? {
            Some(row) if family == Family::Current => self.follow(key, row).map(Some),
            row => Ok(row),
        }
    }

    fn get_many(&self, family: Family, keys: &[Bytes]) -> Result<Vec<Option<Bytes>>, Fatal> {
        let mut rows = self.0.get_many(family, keys)?;
        if family == Family::Current {
            self.follow_all(keys, &mut rows)?;
        }
        Ok(rows)
    }

    fn scan(
        &self,
        family: Family,
        range: KeyBounds,
    ) -> Box<dyn Iterator<Item = Result<Pair, Fatal>> + Send + '_> {
        let pairs = self.0.scan(family, range);
        if family != Family::Current {
            return pairs;
        }
        Box::new(pairs.map(|pair| {
            let (key, row) = pair?;
            let record = self.follow(&key, row)?;
            Ok((key, record))
        }))
    }

    fn visit(&self, family: Family, range: KeyBounds, show: Show<'_>) -> Result<(), Fatal> {
        try_visit(
            |show| self.0.visit(family, range, show),
            |key, row| {
                if family != Family::Current || !is_pointer(row) {
                    return Ok(show(key, row));
                }
                Ok(show(key, &self.follow(key, Bytes::copy_from_slice(row))?))
            },
        )
    }

    fn count(&self, family: Family, range: KeyBounds) -> Result<u64, Fatal> {
        self.0.count(family, range)
    }
}

/// Returns the pointer for a record of at least `from_bytes` bytes, and the position of its change.
fn pointer_to(record: &[u8], from_bytes: usize) -> Option<(Bytes, ValuePosition)> {
    if record.len() < from_bytes {
        return None;
    }
    let (head, tail) = around_value(record)?;
    let mut pointer = vec![POINTER];
    encode_varint(record.len() as u64, &mut pointer);
    pointer.extend_from_slice(head);
    pointer.extend_from_slice(tail);
    let place = Pointer::read(&pointer)?.place;
    Some((pointer.into(), place))
}

/// Returns the encoded record without its value if the row is a pointer.
pub(in crate::machine) fn without_value(row: &[u8]) -> Option<&[u8]> {
    let mut rest = row.strip_prefix(&[POINTER])?;
    decode_varint(&mut rest).ok()?;
    Some(rest)
}

/// Returns whether a row of `current` is a pointer.
pub(in crate::machine) fn is_pointer(row: &[u8]) -> bool {
    row.first() == Some(&POINTER)
}

impl Pointer {
    /// Decodes a row if it is a pointer.
    pub fn read(row: &[u8]) -> Option<Self> {
        let mut rest = row.strip_prefix(&[POINTER])?;
        let record_bytes = usize::try_from(decode_varint(&mut rest).ok()?).ok()?;
        let numbers = KeyRecord::decode(rest).ok().filter(Record::is_possible)?;
        let place = ValuePosition { revision: numbers.mod_revision, sub: numbers.sub };
        Some(Self { record_bytes, numbers, place })
    }
}

/// Returns the record of a key from the change that its pointer refers to.
fn record_of(key: &[u8], place: ValuePosition, change: Option<Bytes>) -> Result<Bytes, Fatal> {
    change.and_then(|change| record_in(&change, key)).ok_or_else(|| {
        let ValuePosition { revision, sub } = place;
        let why = format!("it points to change {revision}.{sub}, which has no record of this key");
        decode::damaged(Family::Current, key, &why)
    })
}

/// Returns the encoded record in a change of a key.
fn record_in(change: &Bytes, key: &[u8]) -> Option<Bytes> {
    let (mut rest, mut changed) = (&change[..], &[][..]);
    loop {
        let (tag, wire_type) = decode_key(&mut rest).ok()?;
        let length = match wire_type {
            WireType::LengthDelimited => prost::decode_length_delimiter(&mut rest).ok()?,
            _ => return None,
        };
        let (field, after) = rest.split_at_checked(length)?;
        match tag {
            tag::CHANGE_KEY => (changed, rest) = (field, after),
            tag::CHANGE_RECORD if changed != key => return None,
            // Copies the record: a slice would keep the previous value in memory too, which may be
            // far larger.
            tag::CHANGE_RECORD if change.len() / 2 > field.len() => {
                return Some(Bytes::copy_from_slice(field));
            }
            tag::CHANGE_RECORD => return Some(change.slice_ref(field)),
            _ => return None,
        }
    }
}
