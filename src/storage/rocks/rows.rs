//! Snapshots and range iterators over RocksDB's C interface.
//!
//! A RocksDB iterator reads a large value from its blob file as soon as it reaches the key, unless
//! an option turns that off. The `rocksdb` crate does not offer this option, and gives no access to
//! its own snapshots and read options. So this module creates them itself, and contains all unsafe
//! code for them.

use std::{
    ffi::{CStr, c_char},
    marker::PhantomData,
    ptr::{self, NonNull},
    slice,
};

use bytes::Bytes;
use librocksdb_sys as ffi;
use rocksdb::{AsColumnFamilyRef, AsRawPtr, ColumnFamily, DB};

use crate::storage::{KeyBounds, Pair, Values, half_open};

/// Snapshot of a database. RocksDB keeps all data that it shows on disk until it is dropped.
pub(super) struct Snapshot<'a> {
    db: &'a DB,
    snapshot: *const ffi::rocksdb_snapshot_t,
}

// SAFETY: RocksDB never changes a snapshot, and any thread may read at it or release it.
unsafe impl Send for Snapshot<'_> {}
// SAFETY: As above.
unsafe impl Sync for Snapshot<'_> {}

impl<'a> Snapshot<'a> {
    pub fn new(db: &'a DB) -> Self {
        // SAFETY: The database is open as long as it is borrowed.
        let snapshot = unsafe { ffi::rocksdb_create_snapshot(db.as_raw_ptr()) };
        Self { db, snapshot }
    }

    /// Returns the value of a key.
    pub fn get(&self, family: &ColumnFamily, key: &[u8]) -> Result<Option<Bytes>, String> {
        let options = Options::new(Some(self));
        let mut error = ptr::null_mut();
        // SAFETY: The database and the family are open, and the options and the key outlive
        // the call.
        let value = unsafe {
            ffi::rocksdb_get_pinned_cf(
                self.db.as_raw_ptr(),
                options.0.as_ptr(),
                family.inner(),
                key.as_ptr().cast(),
                key.len(),
                &raw mut error,
            )
        };
        // SAFETY: The error comes from RocksDB.
        unsafe { take_error(error)? };
        if value.is_null() {
            return Ok(None);
        }
        let mut length = 0;
        // SAFETY: The value is valid until it is destroyed, which is after it was copied.
        unsafe {
            let bytes = ffi::rocksdb_pinnableslice_value(value, &raw mut length);
            let copied = Bytes::copy_from_slice(bytes_at(bytes, length));
            ffi::rocksdb_pinnableslice_destroy(value);
            Ok(Some(copied))
        }
    }
}

impl Drop for Snapshot<'_> {
    fn drop(&mut self) {
        // SAFETY: It is of this database, and nothing refers to it any more: iterators
        // borrow it.
        unsafe { ffi::rocksdb_release_snapshot(self.db.as_raw_ptr(), self.snapshot) };
    }
}

/// Ends the running manual compactions of a database, and refuses all later ones. RocksDB does not
/// take that for an error of the database (`DBImpl::DisableManualCompaction`).
pub(super) fn disable_manual_compaction(db: &DB) {
    // SAFETY: The database is open as long as it is borrowed.
    unsafe { ffi::rocksdb_disable_manual_compaction(db.as_raw_ptr()) };
}

/// Owned RocksDB read options.
struct Options(NonNull<ffi::rocksdb_readoptions_t>);

impl Options {
    fn new(snapshot: Option<&Snapshot<'_>>) -> Self {
        // SAFETY: This only allocates.
        let options = NonNull::new(unsafe { ffi::rocksdb_readoptions_create() });
        let options = Self(options.expect("C++ would have thrown"));
        let fills_cache = u8::from(super::bulk_read::fills_cache());
        // SAFETY: The options are valid.
        unsafe { ffi::rocksdb_readoptions_set_fill_cache(options.0.as_ptr(), fills_cache) };
        if let Some(snapshot) = snapshot {
            // SAFETY: Both are valid, and each read with the options borrows the snapshot.
            unsafe {
                ffi::rocksdb_readoptions_set_snapshot(options.0.as_ptr(), snapshot.snapshot);
            }
        }
        options
    }
}

impl Drop for Options {
    fn drop(&mut self) {
        // SAFETY: They are owned, and no iterator outlives them.
        unsafe { ffi::rocksdb_readoptions_destroy(self.0.as_ptr()) };
    }
}

/// Iterator over the rows of a range, ascending, as of its creation. It is positioned at a row, or
/// after the last one.
pub(super) struct Rows<'a> {
    rows: NonNull<ffi::rocksdb_iterator_t>,
    /// The RocksDB iterator refers to the options, and these refer to the bounds. Both are dropped
    /// after the iterator.
    _options: Options,
    _bounds: (Bytes, Option<Bytes>),
    _read: PhantomData<&'a DB>,
}

// SAFETY: RocksDB allows any thread to use an iterator, one at a time.
unsafe impl Send for Rows<'_> {}

impl<'a> Rows<'a> {
    /// Positions an iterator at the first row of a range. Returns `None` if the range is empty by
    /// its bounds. Reads the newest state of the database, or a snapshot. With [`Values::Left`], a
    /// value in a blob file is empty (`SetValueAndColumnsFromBlob` in RocksDB's db/db_iter.cc).
    pub fn new(
        db: &'a DB,
        family: &'a ColumnFamily,
        snapshot: Option<&'a Snapshot<'a>>,
        range: KeyBounds,
        values: Values,
    ) -> Option<Self> {
        let (from, to) = half_open(range);
        if to.as_ref().is_some_and(|to| *to <= from) {
            return None;
        }
        let options = Options::new(snapshot);
        let raw = options.0.as_ptr();
        // Sets bounds instead of seeking and comparing keys, so that RocksDB never walks over
        // tombstones outside of the range.
        // SAFETY: The options are valid. The bounds are on the heap or static, and live as
        // long as the iterator. The database and the family are open for as long, and so is
        // the snapshot, all being borrowed.
        let rows = unsafe {
            ffi::rocksdb_readoptions_set_iterate_lower_bound(raw, from.as_ptr().cast(), from.len());
            if let Some(to) = &to {
                ffi::rocksdb_readoptions_set_iterate_upper_bound(raw, to.as_ptr().cast(), to.len());
            }
            let leaves_values = u8::from(values == Values::Left);
            ffi::rocksdb_readoptions_set_allow_unprepared_value(raw, leaves_values);
            ffi::rocksdb_create_iterator_cf(db.as_raw_ptr(), raw, family.inner())
        };
        let rows = NonNull::new(rows).expect("C++ would have thrown");
        // SAFETY: The iterator is valid.
        unsafe { ffi::rocksdb_iter_seek_to_first(rows.as_ptr()) };
        Some(Self { rows, _options: options, _bounds: (from, to), _read: PhantomData })
    }

    /// Returns the current row, if any. It is valid until the iterator moves.
    pub fn row(&self) -> Option<(&[u8], &[u8])> {
        if !self.is_at_row() {
            return None;
        }
        let (mut key_length, mut value_length) = (0, 0);
        // SAFETY: The iterator stands at a row, whose bytes are valid until it moves, for
        // which it has to be borrowed again.
        unsafe {
            let key = ffi::rocksdb_iter_key(self.rows.as_ptr(), &raw mut key_length);
            let value = ffi::rocksdb_iter_value(self.rows.as_ptr(), &raw mut value_length);
            Some((bytes_at(key, key_length), bytes_at(value, value_length)))
        }
    }

    /// Returns whether the iterator is positioned at a row.
    pub fn is_at_row(&self) -> bool {
        // SAFETY: The iterator is valid.
        unsafe { ffi::rocksdb_iter_valid(self.rows.as_ptr()) != 0 }
    }

    /// Moves to the next row. Does nothing after the last one.
    pub fn advance(&mut self) {
        if self.is_at_row() {
            // SAFETY: The iterator stands at a row, as it must.
            unsafe { ffi::rocksdb_iter_next(self.rows.as_ptr()) };
        }
    }

    /// Counts the remaining rows.
    pub fn count(mut self) -> Result<u64, String> {
        let mut count = 0;
        while self.is_at_row() {
            self.advance();
            count += 1;
        }
        self.status().map(|()| count)
    }

    /// Returns the error that ended the iteration early, if any.
    pub fn status(&self) -> Result<(), String> {
        let mut error = ptr::null_mut();
        // SAFETY: The iterator is valid, and the error comes from RocksDB.
        unsafe {
            ffi::rocksdb_iter_get_error(self.rows.as_ptr(), &raw mut error);
            take_error(error)
        }
    }
}

impl Drop for Rows<'_> {
    fn drop(&mut self) {
        // SAFETY: It is owned, and its options go after it.
        unsafe { ffi::rocksdb_iter_destroy(self.rows.as_ptr()) };
    }
}

/// Iterator over the rows of a range that copies them as pairs.
pub(super) struct Pairs<'a>(Option<Rows<'a>>);

impl<'a> Pairs<'a> {
    pub fn new(rows: Option<Rows<'a>>) -> Self {
        Self(rows)
    }
}

impl Iterator for Pairs<'_> {
    type Item = Result<Pair, String>;

    fn next(&mut self) -> Option<Self::Item> {
        let rows = self.0.as_mut()?;
        if let Some((key, value)) = rows.row() {
            let pair = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
            rows.advance();
            return Some(Ok(pair));
        }
        let status = rows.status();
        self.0 = None;
        status.err().map(Err)
    }
}

/// Returns the `length` bytes at a pointer from RocksDB, which may be null if there are none.
///
/// # Safety
/// `length` bytes must be readable there, and stay unchanged for as long as they are borrowed.
unsafe fn bytes_at<'a>(bytes: *const c_char, length: usize) -> &'a [u8] {
    if length == 0 {
        return &[];
    }
    // SAFETY: As promised by the caller.
    unsafe { slice::from_raw_parts(bytes.cast(), length) }
}

/// Converts an error string from RocksDB to a result, and frees it. Null means success.
///
/// # Safety
/// `error` must be null, or a string that RocksDB has left to its caller. It must not be used
/// again.
unsafe fn take_error(error: *mut c_char) -> Result<(), String> {
    if error.is_null() {
        return Ok(());
    }
    // SAFETY: As promised by the caller.
    unsafe {
        let text = CStr::from_ptr(error).to_string_lossy().into_owned();
        ffi::rocksdb_free(error.cast());
        Err(text)
    }
}
