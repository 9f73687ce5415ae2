//! Reads of all data, which must not displace what requests need from the block cache.

use std::cell::Cell;

thread_local! {
    /// Whether this thread is within [`bulk_read`].
    static IS_BULK: Cell<bool> = const { Cell::new(false) };
}

/// Runs `read`. The blocks that its scans and its reads of database snapshots load on this thread
/// stay out of the block cache.
pub fn bulk_read<T>(read: impl FnOnce() -> T) -> T {
    /// Restores the former state, also after a panic.
    struct Restore(bool);
    impl Drop for Restore {
        fn drop(&mut self) {
            IS_BULK.set(self.0);
        }
    }
    let _restore = Restore(IS_BULK.replace(true));
    read()
}

/// Returns whether reads of this thread put their blocks into the block cache.
pub(super) fn fills_cache() -> bool {
    !IS_BULK.get()
}

#[cfg(test)]
mod tests {
    use std::ops::Bound::Unbounded;

    use super::*;
    use crate::storage::{
        Batch, Engine as _, Family, Reader as _,
        rocks::{Budget, Kind, RocksEngine},
    };

    #[test]
    fn a_bulk_read_leaves_the_block_cache_alone() {
        const ROWS: u64 = 2000;
        let dir = tempfile::tempdir().unwrap();
        let engine = RocksEngine::open(dir.path(), Kind::State, &Budget::default()).unwrap();
        let mut batch = Batch::default();
        for key in 0..ROWS {
            batch.put(Family::Changes, key.to_be_bytes().to_vec(), vec![7; 1000]);
        }
        engine.write(batch, true).unwrap();
        let growth = || {
            let before = engine.metrics().block_cache_bytes;
            let frozen = engine.freeze();
            for pair in frozen.scan(Family::Changes, (Unbounded, Unbounded)) {
                assert!(frozen.get(Family::Changes, &pair.unwrap().0).unwrap().is_some());
            }
            engine.metrics().block_cache_bytes.saturating_sub(before)
        };
        assert!(bulk_read(growth) < ROWS * 100);
        assert!(growth() > ROWS * 500, "other reads are cached");
    }
}
