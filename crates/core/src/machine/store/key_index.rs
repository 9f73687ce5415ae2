//! The key index: the metadata of all keys, without their values.
//!
//! The family `deleted` has a tombstone for each deleted key. From format 6 on it also has an index
//! row for each key that exists: its record without the value. Counts, lists of keys and
//! comparisons of revisions read these rows and leave `current` alone. A read at a past revision
//! finds living and deleted keys in one scan.
//!
//! The index shares a family with the tombstones because a key never needs both, and because
//! RocksDB refuses a database that has a family which the program does not name. A further family
//! would lock out earlier versions before the cluster has switched to the format.
//!
//! # Conversion
//!
//! The index is derived from `current`, so building it moves and removes nothing. From the batch
//! that switches to format 6 on, each put writes its index row. [`extend`] adds the rows of the
//! other keys in steps, and stores its [`Progress`] in the same batch. Readers ignore the index
//! until it is complete. Each member converts by itself.
//!
//! Invariants: an index row describes the record that `current` has for its key in the same
//! snapshot. Every existing key before the stored progress has an index row.

use std::{
    ops::{Bound, ControlFlow},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;
use prost::Message as _;

use super::{
    decode,
    large_values::{ValueResolver, without_value},
    metadata_cache::around_value,
    range_counts::RangeCounts,
};
use crate::{
    error::Fatal,
    proto::{KeyRecord, Tombstone},
    storage::{
        Batch, BatchOp, Engine, Family, KeyBounds, KnownCount, Pair, Reader, Show, Values, keys,
    },
};

/// First bytes of an index row, which no record and no tombstone begins with. They make it a
/// [pointer](super::large_values) to a record of length 0, so that the same code reads the metadata
/// of both.
const ROW_PREFIX: [u8; 2] = [0, 0];

/// Minimum cost of indexing a key, counted as bytes read.
const MIN_KEY_BYTES: usize = 512;

/// Returns whether a row of `deleted`, or a stored row of `current`, is an index row.
pub(in crate::machine) fn is_row(row: &[u8]) -> bool {
    row.starts_with(&ROW_PREFIX)
}

/// Returns the index row for a row of `current`, which is a record or a pointer.
pub(in crate::machine) fn row_for(key: &[u8], stored: &[u8]) -> Result<Bytes, Fatal> {
    let parts = around_value(without_value(stored).unwrap_or(stored));
    let (head, tail) =
        parts.ok_or_else(|| decode::damaged(Family::Current, key, &"it is no record"))?;
    Ok([&ROW_PREFIX, head, tail].concat().into())
}

/// Returns the index row for a record without its value.
pub(super) fn row_of_metadata(metadata: &KeyRecord) -> Bytes {
    [&ROW_PREFIX[..], &metadata.encode_to_vec()].concat().into()
}

/// Returns the tombstone of a key, if it has one.
pub(in crate::machine) fn tombstone(
    reader: &impl Reader,
    key: &[u8],
) -> Result<Option<Tombstone>, Fatal> {
    let row = reader.get(Family::Deleted, key)?.filter(|row| !is_row(row));
    row.map(|row| decode::decode(Family::Deleted, key, row)).transpose()
}

/// Appends the index rows of the records that a batch puts. The batch must write each key of
/// `current` once. A deletion needs nothing: its tombstone replaces the index row.
pub(in crate::machine) fn add_rows(batch: &mut Batch) -> Result<(), Fatal> {
    for position in 0..batch.ops.len() {
        if let BatchOp::Put(Family::Current, key, record) = &batch.ops[position] {
            let row = row_for(key, record)?;
            batch.put(Family::Deleted, key.clone(), row);
        }
    }
    Ok(())
}

/// Part of the keys that the index covers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::machine) enum Progress {
    /// All keys before this one have index rows.
    Before(Bytes),
    /// All keys have index rows.
    Complete,
}

impl Progress {
    const BEFORE: u8 = 0;
    const COMPLETE: u8 = 1;

    /// Returns the progress that a database has stored.
    pub fn load(reader: &impl Reader) -> Result<Self, Fatal> {
        let Some(row) = reader.get(Family::Meta, keys::INDEXED)? else {
            return Ok(Self::Before(Bytes::new()));
        };
        match row[..] {
            [Self::BEFORE, ..] => Ok(Self::Before(row.slice(1..))),
            [Self::COMPLETE] => Ok(Self::Complete),
            _ => Err(decode::damaged(Family::Meta, keys::INDEXED, &"it names no progress")),
        }
    }

    fn encode(&self) -> Vec<u8> {
        match self {
            Self::Before(key) => [&[Self::BEFORE], &key[..]].concat(),
            Self::Complete => vec![Self::COMPLETE],
        }
    }
}

/// Builds the next step of the conversion, for at least one key and about `max_bytes` of records.
/// Returns its batch, which must be written before any other, and the progress after it.
pub(in crate::machine) fn extend(
    engine: &impl Reader,
    max_bytes: usize,
) -> Result<(Batch, Progress), Fatal> {
    let mut batch = Batch::default();
    let Progress::Before(from) = Progress::load(engine)? else {
        return Ok((batch, Progress::Complete));
    };
    let first = mutant!(IndexSkipsKey, Bound::Included(from), Bound::Excluded(from));
    let mut progress = Progress::Complete;
    let mut bytes = 0;
    for pair in engine.scan(Family::Current, (first, Bound::Unbounded)) {
        let (key, stored) = pair?;
        if bytes >= max_bytes && !batch.is_empty() {
            progress = Progress::Before(key);
            break;
        }
        bytes += MIN_KEY_BYTES.max(key.len() + stored.len());
        let row = row_for(&key, &stored)?;
        batch.put(Family::Deleted, key, row);
    }
    batch.put(Family::Meta, keys::INDEXED, progress.encode());
    Ok((batch, progress))
}

/// Reader of the state database that resolves pointers, and that takes the stored rows of `current`
/// from the key index once that is complete.
#[derive(Debug, Clone)]
pub(in crate::machine) struct IndexedReader<R> {
    pub whole: ValueResolver<R>,
    /// Whether the index is complete. Clones share the flag, which is never cleared.
    is_complete: Arc<AtomicBool>,
    /// Numbers of keys in segments of the index. Clones and snapshots share them.
    pub range_counts: Arc<RangeCounts>,
}

impl<R> IndexedReader<R> {
    /// Creates a reader that does not use the index yet.
    pub fn new(reader: R) -> Self {
        Self {
            whole: ValueResolver(reader),
            is_complete: Arc::default(),
            range_counts: Arc::default(),
        }
    }

    /// Lets this reader and its clones use the index. The last step must be written.
    pub fn mark_complete(&self) {
        self.is_complete.store(true, Ordering::SeqCst);
    }

    fn is_complete(&self) -> bool {
        self.is_complete.load(Ordering::SeqCst)
    }

    fn uses_index(&self, family: Family, values: Values) -> bool {
        family == Family::Current && values == Values::Left && self.is_complete()
    }
}

impl<E: Engine> IndexedReader<E> {
    /// Takes a snapshot of the database.
    pub fn freeze(&self) -> IndexedReader<E::Frozen<'_>> {
        // The flag is read first: a snapshot from before the last step must not use the index.
        let is_complete = Arc::new(AtomicBool::new(self.is_complete()));
        let range_counts = Arc::clone(&self.range_counts);
        IndexedReader { whole: ValueResolver(self.whole.0.freeze()), is_complete, range_counts }
    }

    /// Like [`Reader::get_stored`], for ascending keys of `current`.
    pub fn get_many_stored(&self, keys: &[Bytes]) -> Result<Vec<Option<Bytes>>, Fatal> {
        if !self.is_complete() {
            return self.whole.0.get_many(Family::Current, keys);
        }
        let rows = self.whole.0.get_many(Family::Deleted, keys)?;
        Ok(rows.into_iter().map(|row| row.filter(|row| is_row(row))).collect())
    }
}

impl<R: Reader + Sync> Reader for IndexedReader<R> {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, Fatal> {
        self.whole.get(family, key)
    }

    fn get_many(&self, family: Family, keys: &[Bytes]) -> Result<Vec<Option<Bytes>>, Fatal> {
        self.whole.get_many(family, keys)
    }

    fn scan(
        &self,
        family: Family,
        range: KeyBounds,
    ) -> Box<dyn Iterator<Item = Result<Pair, Fatal>> + Send + '_> {
        self.whole.scan(family, range)
    }

    fn visit(&self, family: Family, range: KeyBounds, show: Show<'_>) -> Result<(), Fatal> {
        self.whole.visit(family, range, show)
    }

    fn get_stored(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, Fatal> {
        if !self.uses_index(family, Values::Left) {
            return self.whole.0.get(family, key);
        }
        Ok(self.whole.0.get(Family::Deleted, key)?.filter(|row| is_row(row)))
    }

    fn scan_stored(
        &self,
        family: Family,
        range: KeyBounds,
        values: Values,
    ) -> Box<dyn Iterator<Item = Result<Pair, Fatal>> + Send + '_> {
        if !self.uses_index(family, values) {
            return self.whole.0.scan(family, range);
        }
        let rows = self.whole.0.scan(Family::Deleted, range);
        Box::new(rows.filter(|pair| !matches!(pair, Ok((_, row)) if !is_row(row))))
    }

    fn visit_stored(
        &self,
        family: Family,
        range: KeyBounds,
        values: Values,
        show: Show<'_>,
    ) -> Result<(), Fatal> {
        if !self.uses_index(family, values) {
            return self.whole.0.visit(family, range, show);
        }
        self.whole.0.visit(Family::Deleted, range, &mut |key, row| {
            if is_row(row) { show(key, row) } else { ControlFlow::Continue(()) }
        })
    }

    fn resolve(&self, family: Family, key: &[u8], row: Bytes) -> Result<Bytes, Fatal> {
        if family != Family::Current {
            return Ok(row);
        }
        if !is_row(&row) {
            return self.whole.follow(key, row);
        }
        let record = self.whole.get(family, key)?;
        record.ok_or_else(|| decode::damaged(Family::Deleted, key, &"its key does not exist"))
    }

    fn count(&self, family: Family, range: KeyBounds) -> Result<u64, Fatal> {
        if !self.uses_index(family, Values::Left) {
            return self.whole.count(family, range);
        }
        let mut count = 0;
        self.whole.0.visit(Family::Deleted, range, &mut |_, row| {
            count += u64::from(is_row(row));
            ControlFlow::Continue(())
        })?;
        Ok(count)
    }

    fn known_count(&self, range: KeyBounds, revision: u64) -> KnownCount {
        self.range_counts.known(range, revision)
    }

    fn has_key_index(&self) -> bool {
        self.is_complete()
    }
}
