//! Counts the bytes that RocksDB reads from table files and blob files on the calling thread.
//!
//! The lists of files cannot tell how far a scan has come: a database that has just been opened
//! knows the number of rows in only 20 files of each family (`Version::UpdateAccumulatedStats`).
//! RocksDB's performance context counts by default (`monitoring/perf_level.cc`). The `rocksdb` crate
//! lacks its counter for blob files, so this uses the C interface.

use std::ffi::c_int;

use librocksdb_sys as ffi;

/// Handle to the counters of the thread that made it. The pointer keeps it on that thread.
pub(super) struct ReadCounter {
    context: *mut ffi::rocksdb_perfcontext_t,
    /// Total at the last look.
    taken: u64,
}

impl ReadCounter {
    /// Starts to count.
    pub fn start() -> Self {
        // SAFETY: the call has no arguments, and returns a new handle.
        let context = unsafe { ffi::rocksdb_perfcontext_create() };
        let mut counter = Self { context, taken: 0 };
        counter.take();
        counter
    }

    /// Returns the bytes that were read since the last call.
    pub fn take(&mut self) -> u64 {
        // SAFETY: the handle lives until the drop, and this is the thread whose counters it reads.
        let read =
            |metric| unsafe { ffi::rocksdb_perfcontext_metric(self.context, metric as c_int) };
        let total = read(ffi::rocksdb_block_read_byte) + read(ffi::rocksdb_blob_read_byte);
        total.saturating_sub(std::mem::replace(&mut self.taken, total))
    }
}

impl Drop for ReadCounter {
    fn drop(&mut self) {
        // SAFETY: the handle is not used again. The thread's counters are not affected.
        unsafe { ffi::rocksdb_perfcontext_destroy(self.context) }
    }
}
