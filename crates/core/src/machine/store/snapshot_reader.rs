//! Reader of a database snapshot that lists keys without reading their blobs.
//!
//! A large record that a compaction has moved into `current` lies in a blob file, metadata and all.
//! A scan that needs few values leaves the blobs unread, and takes the metadata from the cache. The
//! cache may be ahead of the snapshot, but never behind it. So its entry describes the snapshot's
//! record if the key was last modified at the snapshot's revision or earlier.

use bytes::Bytes;

use super::{
    cache::RecordCache,
    decode,
    kv_ref::PairRef,
    large_values::{self, ValueResolver},
    read_view::ReadView,
    seqlock::SeqLock,
};
use crate::{
    error::Fatal,
    proto::AppliedState,
    storage::{Engine, Family, KeyBounds, Pair, Reader, Show, Values, try_visit},
};

/// A snapshot of the state database, together with the record cache.
pub(in crate::machine) struct SnapshotReader<'a, E: Engine> {
    whole: ValueResolver<E::Frozen<'a>>,
    applied: AppliedState,
    cache: &'a RecordCache<E>,
    epoch: &'a SeqLock,
}

impl<'a, E: Engine> SnapshotReader<'a, E> {
    /// Takes a snapshot of the database behind a cache.
    pub fn new(cache: &'a RecordCache<E>, epoch: &'a SeqLock) -> Result<Self, Fatal> {
        let whole = ValueResolver(cache.engine().freeze());
        Ok(Self { applied: decode::applied(&whole)?, whole, cache, epoch })
    }

    /// Returns the keys of the snapshot.
    pub fn view(&self) -> ReadView<'_, Self> {
        ReadView::of(self, &self.applied)
    }

    /// Returns a stored row for a key whose blob the scan has not read.
    fn row_of_blob(&self, key: &[u8]) -> Result<Bytes, Fatal> {
        let newest = match self.cache.numbers(key) {
            Some(numbers) => Some(large_values::blob_pointer(&numbers)),
            None => self.read_into_cache(key),
        };
        let is_unchanged = |row: &Bytes| {
            let record = large_values::without_value(row).unwrap_or(row);
            PairRef::stored(key, record).is_ok_and(|it| it.mod_revision <= self.applied.revision)
        };
        newest.filter(is_unchanged).map_or_else(|| self.read_blob(key), Ok)
    }

    /// Returns the newest record of a key, and caches it for later scans. A record of the snapshot
    /// cannot be cached, because it may be outdated.
    fn read_into_cache(&self, key: &[u8]) -> Option<Bytes> {
        let mut record = None;
        // The record is of use even if a batch has begun meanwhile, since it names its revision. An
        // error may be due to that batch; otherwise the read of the snapshot reports it.
        self.epoch.read(|reading| {
            record = self.cache.as_of(reading).get(Family::Current, key).ok().flatten();
        });
        record
    }

    fn read_blob(&self, key: &[u8]) -> Result<Bytes, Fatal> {
        self.whole.0.resolve(Family::Current, key, Bytes::new())
    }
}

/// Returns whether a row stands for a blob that was not read. No record is empty.
fn is_unread(family: Family, row: &[u8]) -> bool {
    row.is_empty() && family == Family::Current
}

impl<E: Engine> Reader for SnapshotReader<'_, E> {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, Fatal> {
        self.whole.get(family, key)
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
        self.whole.get_stored(family, key)
    }

    fn scan_stored(
        &self,
        family: Family,
        range: KeyBounds,
        values: Values,
    ) -> Box<dyn Iterator<Item = Result<Pair, Fatal>> + Send + '_> {
        Box::new(self.whole.0.scan_stored(family, range, values).map(move |pair| {
            let (key, row) = pair?;
            let row = if is_unread(family, &row) { self.row_of_blob(&key)? } else { row };
            Ok((key, row))
        }))
    }

    fn visit_stored(
        &self,
        family: Family,
        range: KeyBounds,
        values: Values,
        show: Show<'_>,
    ) -> Result<(), Fatal> {
        try_visit(
            |show| self.whole.0.visit_stored(family, range, values, show),
            |key, row| {
                if !is_unread(family, row) {
                    return Ok(show(key, row));
                }
                Ok(show(key, &self.row_of_blob(key)?))
            },
        )
    }

    fn resolve(&self, family: Family, key: &[u8], row: Bytes) -> Result<Bytes, Fatal> {
        if family == Family::Current && large_values::is_blob_pointer(&row) {
            return self.read_blob(key);
        }
        self.whole.resolve(family, key, row)
    }

    fn count(&self, family: Family, range: KeyBounds) -> Result<u64, Fatal> {
        self.whole.count(family, range)
    }
}
