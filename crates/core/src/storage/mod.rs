//! Storage engines: ordered key-value databases with atomic batches.
//!
//! This layer does not depend on raft. A node keeps two databases ([`RAFT_FAMILIES`] and
//! [`STATE_FAMILIES`]), each an [`Engine`]: `RocksEngine` in production, and
//! [`memory::MemoryEngine`] under the simulator, where a crash can lose writes that were not yet
//! durable. Both pass the test suite in `conformance`. [`Pending`] is an overlay that lets reads
//! see a batch before it is written. [`bolt`] reads and writes etcd's snapshot files, and
//! [`Sorter`] sorts the pairs that go into them.

pub mod bolt;
pub mod directory;
pub mod floor;
pub mod keys;
pub mod memory;
mod paced;
mod pending;
mod sorter;

use std::ops::{Bound, ControlFlow};

use bytes::Bytes;

use crate::error::Fatal;

pub use floor::{Floor, HistoryPin};
pub use paced::Paced;
pub use pending::Pending;
pub use sorter::{Sorted, Sorter};

/// A named key space of a database (a RocksDB column family).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Family {
    /// Raft database: log entries by index.
    Entries,
    /// Raft database: hard state, snapshot metadata, truncation point,
    /// identity, and which state directory is live.
    State,
    /// State database: key -> its newest record.
    Current,
    /// State database: (revision, sub) -> change.
    Changes,
    /// State database: key -> tombstone or, from format 6 on, the metadata of a key that exists.
    Deleted,
    /// State database: (key, revision, sub) of every 16th change of a key, and the stamps of revisions.
    History,
    /// State database: lease id -> lease.
    Leases,
    /// State database: (lease id, key) of the keys attached to a lease.
    LeaseKeys,
    /// State database: applied state, conf state, members, alarms, format version, and which
    /// records store their value only in `changes`.
    Meta,
}

impl Family {
    /// Returns the column family's name on disk.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Entries => "entries",
            Self::State => "state",
            Self::Current => "current",
            Self::Changes => "changes",
            Self::Deleted => "deleted",
            Self::History => "history",
            Self::Leases => "leases",
            Self::LeaseKeys => "lease_keys",
            Self::Meta => "meta",
        }
    }
}

/// The families of the raft database.
pub const RAFT_FAMILIES: &[Family] = &[Family::Entries, Family::State];

/// The families of the state database.
pub const STATE_FAMILIES: &[Family] = &[
    Family::Current,
    Family::Changes,
    Family::Deleted,
    Family::History,
    Family::Leases,
    Family::LeaseKeys,
    Family::Meta,
];

/// One operation of a [`Batch`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BatchOp {
    /// Set a key.
    Put(Family, Bytes, Bytes),
    /// Remove a key, present or not.
    Delete(Family, Bytes),
    /// Remove every key in `[from, to)`.
    DeleteRange(Family, Bytes, Bytes),
}

/// Operations that are applied atomically and in order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Batch {
    /// The operations, in the order in which they take effect.
    pub ops: Vec<BatchOp>,
}

impl Batch {
    /// Sets a key.
    pub fn put(&mut self, family: Family, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.ops.push(BatchOp::Put(family, key.into(), value.into()));
    }

    /// Removes a key, present or not.
    pub fn delete(&mut self, family: Family, key: impl Into<Bytes>) {
        self.ops.push(BatchOp::Delete(family, key.into()));
    }

    /// Returns the approximate size of the encoded batch in bytes.
    pub fn bytes(&self) -> usize {
        /// Bytes for the kind of an operation, its family, and two lengths.
        const OVERHEAD: usize = 12;
        let bytes = self.ops.iter().map(|op| match op {
            BatchOp::Put(_, first, second) | BatchOp::DeleteRange(_, first, second) => {
                first.len() + second.len()
            }
            BatchOp::Delete(_, key) => key.len(),
        });
        bytes.map(|bytes| bytes + OVERHEAD).sum()
    }

    /// Removes every key in `[from, to)`.
    pub fn delete_range(&mut self, family: Family, from: impl Into<Bytes>, to: impl Into<Bytes>) {
        self.ops.push(BatchOp::DeleteRange(family, from.into(), to.into()));
    }

    /// Returns whether the batch has no operations.
    pub fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }
}

/// A key and its value.
pub type Pair = (Bytes, Bytes);

/// Callback that receives a key and its value, and returns whether to continue.
pub type Show<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>;

/// Lower and upper bound of a scan.
pub type KeyBounds = (Bound<Bytes>, Bound<Bytes>);

/// Whether a scan reads the values of its keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Values {
    /// Reads them along with their keys, which is cheapest if most are needed.
    Read,
    /// May leave them unread.
    Left,
}

/// The part of a count that needs no read.
#[derive(Debug, Default)]
pub struct KnownCount {
    /// Number of keys in the range outside of `gaps`.
    pub keys: u64,
    /// Parts of the range that remain to be counted.
    pub gaps: Vec<KeyBounds>,
}

impl KnownCount {
    /// Returns the count of a range of which nothing is known.
    pub fn nothing_of(range: KeyBounds) -> Self {
        Self { keys: 0, gaps: vec![range] }
    }
}

/// Converts a range to its first key and its exclusive end, which is `None` if the range is open
/// above.
pub fn half_open((lower, upper): KeyBounds) -> (Bytes, Option<Bytes>) {
    let from = match lower {
        Bound::Unbounded => Bytes::new(),
        Bound::Included(key) => key,
        Bound::Excluded(key) => successor(&key),
    };
    let to = match upper {
        Bound::Unbounded => None,
        Bound::Included(key) => Some(successor(&key)),
        Bound::Excluded(key) => Some(key),
    };
    (from, to)
}

/// Returns the smallest key greater than `key`.
pub fn successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

/// Runs `visit` with a callback that may fail. Its first error ends the visit, and is returned.
pub fn try_visit(
    visit: impl FnOnce(Show<'_>) -> Result<(), Fatal>,
    mut show: impl FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>, Fatal>,
) -> Result<(), Fatal> {
    let mut failed = None;
    visit(&mut |key, row| {
        show(key, row).unwrap_or_else(|fatal| {
            failed = Some(fatal);
            ControlFlow::Break(())
        })
    })?;
    failed.map_or(Ok(()), Err)
}

/// Passes pairs to `show` until it breaks.
pub fn show_all(
    pairs: impl Iterator<Item = Result<Pair, Fatal>>,
    show: Show<'_>,
) -> Result<(), Fatal> {
    for pair in pairs {
        let (key, value) = pair?;
        if show(&key, &value).is_break() {
            break;
        }
    }
    Ok(())
}

/// Read access to one database, either to its newest state or to a snapshot.
pub trait Reader {
    /// Returns the value of `key`.
    ///
    /// # Errors
    /// When the disk refuses the read or a checksum does not match.
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, Fatal>;

    /// Returns the values of ascending keys, in the same order, for callers that cache the values
    /// themselves. Cheaper than single reads where a database can look up all keys at once and need
    /// not keep the values in its own cache.
    ///
    /// # Errors
    /// As [`Reader::get`].
    fn get_many(&self, family: Family, keys: &[Bytes]) -> Result<Vec<Option<Bytes>>, Fatal> {
        keys.iter().map(|key| self.get(family, key)).collect()
    }

    /// Returns the pairs of a range, ascending by key, read lazily. The iterator reads one
    /// consistent snapshot, taken no earlier than this call.
    ///
    /// # Errors
    /// Each item is an error when the disk refuses the read; the iterator ends
    /// after the first.
    fn scan(
        &self,
        family: Family,
        range: KeyBounds,
    ) -> Box<dyn Iterator<Item = Result<Pair, Fatal>> + Send + '_>;

    /// Passes the pairs of a range to `show` without copying them, ascending by key, until it
    /// breaks. All pairs come from one consistent snapshot.
    ///
    /// # Errors
    /// When the disk refuses the read.
    fn visit(&self, family: Family, range: KeyBounds, show: Show<'_>) -> Result<(), Fatal> {
        show_all(self.scan(family, range), show)
    }

    /// Like [`Reader::get`], for callers that may not need the value. If the value is stored
    /// elsewhere, returns the row that refers to it. [`Reader::resolve`] turns such a row into the
    /// value.
    ///
    /// # Errors
    /// As [`Reader::get`].
    fn get_stored(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, Fatal> {
        self.get(family, key)
    }

    /// Like [`Reader::scan`], with rows as returned by [`Reader::get_stored`].
    ///
    /// # Errors
    /// As [`Reader::scan`].
    fn scan_stored(
        &self,
        family: Family,
        range: KeyBounds,
        _values: Values,
    ) -> Box<dyn Iterator<Item = Result<Pair, Fatal>> + Send + '_> {
        self.scan(family, range)
    }

    /// Like [`Reader::visit`], with rows as returned by [`Reader::get_stored`].
    ///
    /// # Errors
    /// As [`Reader::visit`].
    fn visit_stored(
        &self,
        family: Family,
        range: KeyBounds,
        _values: Values,
        show: Show<'_>,
    ) -> Result<(), Fatal> {
        self.visit(family, range, show)
    }

    /// Returns the value that a stored row refers to. For most rows this is the row itself.
    ///
    /// # Errors
    /// As [`Reader::get`].
    fn resolve(&self, _family: Family, _key: &[u8], row: Bytes) -> Result<Bytes, Fatal> {
        Ok(row)
    }

    /// Returns the number of keys in a range.
    ///
    /// # Errors
    /// When the disk refuses the read.
    fn count(&self, family: Family, range: KeyBounds) -> Result<u64, Fatal>;

    /// Returns how many keys of a range of `current` are known to exist at a revision without
    /// reading them. The revision must not be after that of this reader.
    fn known_count(&self, range: KeyBounds, _revision: u64) -> KnownCount {
        KnownCount::nothing_of(range)
    }

    /// Returns whether the family `deleted` has a stored row for every key of `current`.
    fn has_key_index(&self) -> bool {
        false
    }
}

/// One database. Cheap to clone; clones share the same database.
pub trait Engine: Reader + Clone + Send + Sync + 'static {
    /// Snapshot of the database for consistent reads.
    type Frozen<'a>: Reader + Sync
    where
        Self: 'a;

    /// Applies a batch atomically. With `sync`, the batch and all earlier writes are durable when
    /// this returns. Without `sync`, a crash may lose the batch, but never loses an earlier write
    /// while keeping a later one.
    ///
    /// # Errors
    /// Any error means that the database may no longer be writable: the process must stop, and must
    /// not retry the write.
    fn write(&self, batch: Batch, sync: bool) -> Result<(), Fatal>;

    /// Makes all earlier writes durable.
    ///
    /// # Errors
    /// As [`Engine::write`].
    fn flush(&self) -> Result<(), Fatal>;

    /// Returns the value of `key` in a state database that would survive a crash now, or an earlier
    /// value.
    ///
    /// # Errors
    /// As [`Reader::get`].
    fn get_durable(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, Fatal>;

    /// Returns the size of the value of `key` in bytes, without copying it.
    ///
    /// # Errors
    /// As [`Reader::get`].
    fn value_bytes(&self, family: Family, key: &[u8]) -> Result<Option<usize>, Fatal>;

    /// Returns whether recent lookups mostly waited for the disk, as they do in a database that is
    /// larger than memory.
    fn look_ups_wait(&self) -> bool {
        false
    }

    /// Returns the bytes that the state machine may use to cache the records of this database.
    fn record_cache_bytes(&self) -> usize {
        128 << 20
    }

    /// Takes a snapshot of the current state for reading.
    fn freeze(&self) -> Self::Frozen<'_>;

    /// Returns the garbage collection limit of a state database. Entries of the families `deleted`
    /// and `history` at or below it are removed eventually, even from existing snapshots. Flushes
    /// and synced writes raise it.
    fn floor(&self) -> &Floor;

    /// Returns the approximate size of the database in bytes.
    fn size_bytes(&self) -> u64;
}
