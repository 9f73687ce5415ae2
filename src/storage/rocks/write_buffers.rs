//! Keeps the write buffers of a database within their share of the memory.
//!
//! Two of RocksDB's mechanisms do that together. A write buffer manager starts a flush when the
//! buffers of all families together are large enough. `max_write_buffer_number` stops the writer
//! while too many of them wait for their flush.
//!
//! The manager could stop writers too (`allow_stall`), but it counts flushed buffers until their
//! last iterator is gone: one slow reader would stop all writes. Each database has a manager of its
//! own, because RocksDB flushes the database that is being written, whichever has the memory
//! (`DBImpl::HandleWriteBufferManagerFlush`).

use rocksdb::{Options, WriteBufferManager};

use super::{Kind, options::MIB};

/// Maximum size of a write buffer of the raft database. It is several times that of the state, so
/// that most of the raft log is truncated before a flush and is written only once. Usually it is
/// flushed before it is full, see `truncation`.
const LOG_BUFFER_BYTES: usize = 64 * MIB;

/// Maximum size of a write buffer of the state's families, which are flushed together. The larger a
/// buffer is, the more often a lookup in it misses the processor's caches.
pub(super) const STATE_BUFFER_BYTES: usize = 16 * MIB;

/// Maximum number of write buffers per family of each database.
const LOG_BUFFERS: usize = 4;
const STATE_BUFFERS: usize = 10;

/// Minimum number of write buffers per family: one is written, one is flushed, and one absorbs a
/// slow flush.
const MIN_BUFFERS: usize = 3;

/// Bytes of a share for each buffer beyond that number. A small share has few buffers instead of
/// small ones, which would make small files.
const BYTES_PER_BUFFER: usize = 24 * MIB;

/// Size and number of the write buffers of one database. Cheap to clone.
#[derive(Clone)]
pub(super) struct WriteBuffers {
    manager: WriteBufferManager,
    /// Size of the buffer of one family that starts a flush.
    family_bytes: usize,
    /// Number of unflushed buffers of one family at which writes stop.
    count: usize,
}

impl WriteBuffers {
    /// Returns buffers that are flushed at about `bytes`, in all families together.
    pub fn flushed_at(kind: Kind, bytes: usize) -> Self {
        let (max_bytes, count) = match kind {
            Kind::Raft => (LOG_BUFFER_BYTES, LOG_BUFFERS),
            Kind::State => (STATE_BUFFER_BYTES, STATE_BUFFERS),
        };
        let manager = WriteBufferManager::new_write_buffer_manager(bytes, false);
        Self { manager, family_bytes: staggered(max_bytes, 3).min(bytes), count }
    }

    /// Returns buffers that take at most `share` bytes until they are flushed, and one batch more.
    pub fn within(kind: Kind, share: usize) -> Self {
        let max_count = if kind == Kind::Raft { LOG_BUFFERS } else { STATE_BUFFERS };
        let count = (share / BYTES_PER_BUFFER).clamp(MIN_BUFFERS, max_count);
        // The manager flushes at seven eighths of its size, and at half of it once all buffers
        // together have that size (`WriteBufferManager::ShouldFlush`). So the first buffer has less
        // than two halves, and each further one has one.
        let half = share / (count + 1);
        Self { count, ..Self::flushed_at(kind, staggered(2 * half, 4)) }
    }

    /// Returns the size of the buffer of one family that starts a flush.
    pub fn family_bytes(&self) -> usize {
        self.family_bytes
    }

    /// Sets the options of the database as a whole.
    pub fn configure_database(&self, options: &mut Options) {
        options.set_write_buffer_manager(&self.manager);
    }

    /// Sets the options of a family.
    pub fn configure_family(&self, options: &mut Options) {
        options.set_write_buffer_size(self.family_bytes);
        options.set_max_write_buffer_number(self.count as i32);
        // Each family takes a whole block for its first few keys, by default up to a MiB.
        options.set_arena_block_size((self.manager.get_buffer_size() / 128).clamp(4 << 10, MIB));
    }
}

/// Returns a random size from so many fifths of `max_bytes` to all of it. All members write the same
/// data, and with buffers of equal size they would flush at the same time: then no quorum would
/// have disks with time for the raft log.
fn staggered(max_bytes: usize, fifths: usize) -> usize {
    rand::random_range(max_bytes / 5 * fifths..=max_bytes)
}

#[cfg(test)]
mod tests {
    use rocksdb::properties;
    use tempfile::TempDir;

    use crate::{
        config::{MIN_MEMORY_BYTES, Shares},
        storage::{
            Batch, Engine as _, keys,
            rocks::{Budget, Kind, RocksEngine},
        },
    };

    #[test]
    fn a_writer_waits_for_flushes_instead_of_exceeding_the_share() {
        const SHARE: usize = 4 << 20;
        const VALUE_BYTES: usize = 16 << 10;
        let shares =
            Shares { log_buffers: SHARE, state_buffers: SHARE, ..Shares::new(MIN_MEMORY_BYTES) };
        for kind in [Kind::Raft, Kind::State] {
            let dir = TempDir::new().unwrap();
            let budget = Budget::of_member(&shares, 1000);
            let engine = RocksEngine::open(dir.path(), kind, &budget).unwrap();
            let mut peak = 0;
            for index in 0..(4 * SHARE / VALUE_BYTES) as u64 {
                let mut batch = Batch::default();
                let family = kind.families()[index as usize % 2];
                batch.put(family, keys::entry(index).to_vec(), vec![7; VALUE_BYTES]);
                engine.write(batch, false).unwrap();
                peak = peak.max(engine.total(properties::CUR_SIZE_ALL_MEM_TABLES) as usize);
            }
            assert!((SHARE / 8..=SHARE + 8 * VALUE_BYTES).contains(&peak), "{kind:?}: {peak}");
        }
    }
}
