//! Cache of key metadata: records without their values.
//!
//! A put needs no more of the previous state, unless its client asked for the previous value. The
//! metadata of millions of keys fits into memory where their records do not.

use std::{hint, mem, ops::Range};

use prost::{
    Message as _,
    encoding::{WireType, decode_key, decode_varint},
};

use super::{decode::Record, encode::tag};
use crate::proto::KeyRecord;

/// Maximum bytes of a cached record without its value. Few records have more: those of keys that
/// are attached to a lease.
const MAX_ROW_BYTES: usize = 20;

/// Number of slots in which a key may lie. The first of them is given by its hash. With three
/// quarters of all slots taken, about one key in a thousand finds no free one.
const PLACES: usize = 32;

/// Number of slots in the smallest table.
const FEWEST: usize = 1 << 10;

/// Hash table of records without their values, by two hashes of their keys.
///
/// The slots of a key are adjacent: a lookup has about one miss in the processor's caches, which
/// takes longer than the rest of the lookup.
#[derive(Debug)]
pub(in crate::machine) struct MetadataCache {
    /// Slots: a power of two, followed by those that a probe from the last ones reaches.
    entries: Vec<Entry>,
    taken: usize,
    most: usize,
}

#[derive(Debug, Clone, Copy)]
struct Entry {
    /// Second hash of the key. If two keys had both hashes in common, one would be taken for the
    /// other.
    check: u64,
    /// Upper half of the first hash, which gives the first slot.
    hash: u32,
    /// The encoded record without its value, padded with zeros. The record itself does not end in a
    /// zero. A free slot holds only zeros.
    row: [u8; MAX_ROW_BYTES],
}

impl Entry {
    const FREE: Self = Self { check: 0, hash: 0, row: [0; MAX_ROW_BYTES] };

    const fn is_free(&self) -> bool {
        self.row[0] == 0
    }

    const fn is_of(&self, hash: u64, check: u64) -> bool {
        self.check == check && self.hash == upper(hash) && !self.is_free()
    }
}

/// Returns the upper half of a hash. The lower bits are left for callers that choose between
/// several tables.
const fn upper(hash: u64) -> u32 {
    (hash >> 32) as u32
}

impl MetadataCache {
    /// Creates an empty cache that grows to about `most` slots. `most` must be a power of two.
    pub fn new(most: usize) -> Self {
        Self { entries: Vec::new(), taken: 0, most }
    }

    /// Returns the largest power of two of slots that fit into `bytes`, at least one.
    pub fn slots_within(bytes: usize) -> usize {
        1 << (bytes / size_of::<Entry>()).max(1).ilog2()
    }

    /// Caches the record of a key. Removes the key if its metadata is too long.
    pub fn remember(&mut self, hash: u64, check: u64, record: &[u8]) {
        let Some(row) = around_value(record).and_then(|(head, tail)| row(head, tail)) else {
            return self.forget(hash, check);
        };
        let entry = Entry { check, hash: upper(hash), row };
        if let Some(known) = self.find(hash, check) {
            *known = entry;
            return;
        }
        if self.taken >= self.size() / 4 * 3 && self.size() < self.most {
            self.grow();
        }
        self.insert(entry);
    }

    /// Prefetches the first slot of a key into the processor's caches. Called for several keys
    /// before they are looked up, so that their memory accesses overlap.
    pub fn prepare(&self, hash: u64) {
        hint::black_box(self.places(upper(hash)).first().map(|entry| entry.hash));
    }

    /// Returns the record of a key, with an empty value.
    pub fn get(&self, hash: u64, check: u64) -> Option<KeyRecord> {
        let entry = self.places(upper(hash)).iter().find(|entry| entry.is_of(hash, check))?;
        let length = entry.row.iter().rposition(|byte| *byte != 0)? + 1;
        KeyRecord::decode(&entry.row[..length]).ok().filter(Record::is_possible)
    }

    pub fn forget(&mut self, hash: u64, check: u64) {
        if let Some(known) = self.find(hash, check) {
            *known = Entry::FREE;
            self.taken -= 1;
        }
    }

    pub fn clear(&mut self) {
        *self = Self::new(self.most);
    }

    /// Returns the number of slots that a hash can select as the first one.
    const fn size(&self) -> usize {
        self.entries.len().saturating_sub(PLACES - 1)
    }

    /// Returns the range of slots in which a key may lie. In an empty table, it is out of bounds.
    const fn window(&self, hash: u32) -> Range<usize> {
        let first = hash as usize & self.size().wrapping_sub(1);
        first..first + PLACES
    }

    fn places(&self, hash: u32) -> &[Entry] {
        self.entries.get(self.window(hash)).unwrap_or_default()
    }

    fn places_mut(&mut self, hash: u32) -> &mut [Entry] {
        let window = self.window(hash);
        self.entries.get_mut(window).unwrap_or_default()
    }

    fn find(&mut self, hash: u64, check: u64) -> Option<&mut Entry> {
        self.places_mut(upper(hash)).iter_mut().find(|entry| entry.is_of(hash, check))
    }

    /// Inserts an entry. If no slot is free, it evicts another key.
    fn insert(&mut self, entry: Entry) {
        let places = self.places_mut(entry.hash);
        let free = places.iter().position(Entry::is_free);
        places[free.unwrap_or(entry.check as usize % PLACES)] = entry;
        self.taken += usize::from(free.is_some());
    }

    fn grow(&mut self) {
        let size = (2 * self.size()).max(FEWEST).min(self.most);
        let grown = vec![Entry::FREE; size + PLACES - 1];
        let entries = mem::replace(&mut self.entries, grown);
        self.taken = 0;
        entries.into_iter().filter(|entry| !entry.is_free()).for_each(|entry| self.insert(entry));
    }
}

/// Joins the parts of a record before and after its value to a row of the cache. Returns `None` if
/// they are too long.
fn row(head: &[u8], tail: &[u8]) -> Option<[u8; MAX_ROW_BYTES]> {
    let mut row = [0; MAX_ROW_BYTES];
    let place = row.get_mut(..head.len() + tail.len())?;
    place[..head.len()].copy_from_slice(head);
    place[head.len()..].copy_from_slice(tail);
    // A first byte of zero means that the record has no metadata or is damaged.
    Some(row).filter(|row| row[0] != 0)
}

/// Returns the parts of an encoded record before and after its value.
pub(in crate::machine) fn around_value(record: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut rest = record;
    while !rest.is_empty() {
        let head = &record[..record.len() - rest.len()];
        match decode_key(&mut rest).ok()? {
            (tag::RECORD_VALUE, WireType::LengthDelimited) => {
                let length = prost::decode_length_delimiter(&mut rest).ok()?;
                return rest.get(length..).map(|tail| (head, tail));
            }
            (_, WireType::Varint) => drop(decode_varint(&mut rest).ok()?),
            _ => return None,
        }
    }
    Some((record, &[]))
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use bytes::Bytes;
    use proptest::{collection::vec, prelude::*};

    use super::*;
    use crate::machine::store::encode::tests::any_record;

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn metadata_is_cached_without_the_value_if_it_fits(record in any_record()) {
            let mut numbers = MetadataCache::new(16);
            numbers.remember(1, 2, &record.encode_to_vec());
            let without_value = KeyRecord { value: Bytes::new(), ..record };
            let fits = without_value.encoded_len() <= MAX_ROW_BYTES;
            prop_assert_eq!(numbers.get(1, 2), fits.then_some(without_value));
            prop_assert_eq!(numbers.get(1, 3), None);
            numbers.forget(1, 3);
            prop_assert_eq!(numbers.get(1, 2).is_some(), fits);
            numbers.forget(1, 2);
            prop_assert_eq!(numbers.get(1, 2), None);
        }

        /// The table is so small that keys are evicted.
        #[test]
        fn only_the_latest_metadata_of_a_key_is_returned(
            records in vec((0..60_u64, 0..4_u64, 1..9_u64), 1..300),
        ) {
            let (mut numbers, mut last) = (MetadataCache::new(32), HashMap::new());
            for (key, in_common, version) in records {
                // The keys share their first slot, and some share one of their hashes.
                let (hash, check) = ((key % 20) << 32, key / in_common.max(1));
                let record = KeyRecord { version: version % 8, ..KeyRecord::default() };
                numbers.remember(hash, check, &record.encode_to_vec());
                last.insert((hash, check), record);
                let known = |(hash, check): &(u64, u64)| numbers.get(*hash, *check);
                prop_assert!(last.iter().all(|(key, it)| known(key).is_none_or(|is| is == *it)));
                let taken = numbers.entries.iter().filter(|entry| !entry.is_free()).count();
                prop_assert_eq!(numbers.taken, taken);
                prop_assert!(taken < 32 + PLACES);
            }
        }

        #[test]
        fn arbitrary_bytes_are_split_around_the_value_or_refused(record: Vec<u8>) {
            if let Some((head, tail)) = around_value(&record) {
                prop_assert!(record.starts_with(head) && record.ends_with(tail));
            }
        }
    }

    #[test]
    fn a_table_three_quarters_full_has_room_for_nearly_all_keys() {
        let mut numbers = MetadataCache::new(1 << 16);
        let record = KeyRecord { version: 1, ..KeyRecord::default() }.encode_to_vec();
        let keys: Vec<(u64, u64)> = (0..3 << 14).map(|_| rand::random()).collect();
        // Some had no free slot before the table grew.
        for &(hash, check) in keys.iter().chain(&keys) {
            numbers.remember(hash, check, &record);
        }
        let known = keys.iter().filter(|(hash, check)| numbers.get(*hash, *check).is_some());
        let (known, all) = (known.count(), keys.len());
        assert!(known * 100 > all * 98, "{known} of {all}");
        assert_eq!(numbers.size(), 1 << 16);
    }
}
