//! Seqlock over the state database, for reads that are too short to take a database snapshot.

use std::{
    ops::Deref,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use parking_lot::{Condvar, Mutex};

/// A seqlock that the state machine advances with each apply batch. A reader of a single record
/// learns from it at which revision it reads, without a database snapshot.
///
/// All accesses are sequentially consistent: a reader that finds the writes of a batch in the
/// database also finds here that the batch has begun.
#[derive(Debug)]
pub(in crate::machine) struct SeqLock {
    /// Sequence number, incremented at the beginning and at the end of each batch: odd while one is
    /// being written.
    count: AtomicU64,
    revision: AtomicU64,
    compacted: AtomicU64,
    /// Revision of the last compaction that passed revisions which this store never had. No watch
    /// may read the history before it, even if that is retained.
    gap_until: AtomicU64,
    /// Whether the state machine is writing several batches that become visible together.
    is_in_steps: AtomicBool,
    /// Whether the writer is gone.
    is_over: Mutex<bool>,
    /// Notified when several batches that become visible together have ended, or when the writer is
    /// gone.
    steps_ended: Condvar,
}

/// The writer's half of the seqlock. There is one for each database.
#[derive(Debug)]
pub(in crate::machine) struct Writer(pub Arc<SeqLock>);

impl Deref for Writer {
    type Target = SeqLock;

    fn deref(&self) -> &SeqLock {
        &self.0
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        *self.is_over.lock() = true;
        self.steps_ended.notify_all();
    }
}

impl SeqLock {
    /// Creates the seqlock of a database at this revision and last compaction.
    pub fn new(revision: u64, compacted: u64) -> Self {
        let (revision, compacted) = (AtomicU64::new(revision), AtomicU64::new(compacted));
        let (count, is_in_steps) = (AtomicU64::new(0), AtomicBool::new(false));
        let (is_over, steps_ended) = Default::default();
        let gap_until = AtomicU64::new(0);
        Self { count, revision, compacted, gap_until, is_in_steps, is_over, steps_ended }
    }

    /// Announces a compaction at this revision, before which the history will have a gap. Call this
    /// before the compaction is written.
    pub fn announce_gap(&self, until: u64) {
        self.gap_until.fetch_max(until, Ordering::SeqCst);
    }

    /// Returns the revision from which on the history has no gap, in a database snapshot that is
    /// compacted at this revision.
    pub fn complete_from(&self, compacted: u64) -> u64 {
        self.gap_until.load(Ordering::SeqCst).min(compacted)
    }

    /// Begins a batch. Without a matching [`end`](Self::end), because the write failed, every later
    /// [`read`](Self::read) returns `None`.
    pub fn begin(&self) {
        self.count.fetch_add(1, Ordering::SeqCst);
    }

    /// Like [`SeqLock::begin`], for several batches that become visible together. Until the end, a
    /// single record read from the database may be newer than readers are allowed to see.
    pub fn begin_steps(&self) {
        self.is_in_steps.store(true, Ordering::SeqCst);
        self.begin();
    }

    /// Returns whether several batches that become visible together are being written. If not, a
    /// single record that was read before this call is one that readers may see.
    pub fn is_in_steps(&self) -> bool {
        self.is_in_steps.load(Ordering::SeqCst)
    }

    /// Waits while several batches that become visible together are being written. Returns false
    /// if the writer is gone before their end.
    pub fn wait_for_steps(&self) -> bool {
        let mut is_over = self.is_over.lock();
        while self.is_in_steps() && !*is_over {
            self.steps_ended.wait(&mut is_over);
        }
        !self.is_in_steps()
    }

    /// Ends a batch. The database is now at this revision and last compaction.
    pub fn end(&self, revision: u64, compacted: u64) {
        self.revision.store(revision, Ordering::SeqCst);
        self.compacted.store(compacted, Ordering::SeqCst);
        self.count.fetch_add(1, Ordering::SeqCst);
        if self.is_in_steps.swap(false, Ordering::SeqCst) {
            // Taking the lock makes sure that a thread that has just seen `is_in_steps` is already
            // waiting, and is notified.
            drop(self.is_over.lock());
            self.steps_ended.notify_all();
        }
    }

    /// Runs an optimistic read. Returns `None` if a batch was being written meanwhile.
    pub fn read<T>(&self, read: impl FnOnce(&OptimisticRead<'_>) -> T) -> Option<T> {
        let count = self.count.load(Ordering::SeqCst);
        if !count.is_multiple_of(2) {
            return None;
        }
        let revision = self.revision.load(Ordering::SeqCst);
        let compacted = self.compacted.load(Ordering::SeqCst);
        let reading = OptimisticRead { epoch: self, count, revision, compacted };
        let read = read(&reading);
        reading.holds().then_some(read)
    }
}

/// An optimistic read in progress.
pub(in crate::machine) struct OptimisticRead<'a> {
    epoch: &'a SeqLock,
    count: u64,
    /// Revision of the store.
    pub revision: u64,
    /// Last compacted revision.
    pub compacted: u64,
}

impl OptimisticRead<'_> {
    /// Returns whether the read is still valid: no batch has begun since its start.
    pub fn holds(&self) -> bool {
        self.epoch.count.load(Ordering::SeqCst) == self.count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readers_wait_for_a_stepwise_write_unless_its_writer_is_gone() {
        for ends in [true, false] {
            let epoch = Arc::new(SeqLock::new(7, 3));
            let writer = Writer(Arc::clone(&epoch));
            assert!(epoch.wait_for_steps(), "there are none");
            writer.begin_steps();
            let waits = std::thread::spawn(move || epoch.wait_for_steps());
            if ends {
                writer.end(8, 3);
            } else {
                drop(writer);
            }
            assert_eq!(waits.join().unwrap(), ends);
        }
    }

    #[test]
    fn a_read_that_overlaps_a_write_is_discarded() {
        let epoch = SeqLock::new(7, 3);
        let now = || epoch.read(|it| (it.revision, it.compacted));
        assert_eq!(now(), Some((7, 3)));
        assert_eq!(epoch.read(|_| epoch.begin()), None, "it began meanwhile");
        assert_eq!(now(), None, "it has not ended");
        epoch.end(9, 4);
        assert_eq!(now(), Some((9, 4)));
        let whole = epoch.read(|_| {
            epoch.begin();
            epoch.end(10, 4);
        });
        assert_eq!(whole, None, "it began and ended meanwhile");
    }
}
