//! WAL preallocation: extends the active log file to the length of its reserved space.
//!
//! RocksDB reserves space ahead of its writes, but does not change the file's length. Each write
//! then makes the file longer, and each sync waits until the filesystem has recorded the new length
//! in its journal. If the file already has its full length, a sync writes only the data.
//!
//! The space after the last write then reads as zeros, because it was reserved but never written.
//! RocksDB treats zeros as the end of the log, and truncates them when it closes the file. Any
//! other content there could be replayed, see [`log_files`](super::log_files).
//!
//! RocksDB deletes a log once all of it is in table files. The next sync of any file would then
//! wait until the disk has processed tens of millions of freed bytes. So each log gets a second
//! hard link, under which it is freed piece by piece.

use std::{fs::File, io, path::Path};

use rustix::fs::{FallocateFlags, fallocate};

use super::{
    byte_interval::ByteInterval,
    deferred_delete,
    directory::{logs, reserved_bytes},
};

/// Bytes written between two checks for a new log file. Small compared with the tens of millions of
/// bytes in one file.
const LOOK_AFTER_BYTES: u64 = 1 << 20;

/// Preallocation state of one database's log.
#[derive(Debug)]
pub(super) struct Room {
    /// Bytes written since the last check for a new file.
    written: ByteInterval<LOOK_AFTER_BYTES>,
}

impl Default for Room {
    fn default() -> Self {
        Self { written: ByteInterval::due() }
    }
}

impl Room {
    /// Counts bytes written to the log in this directory, and regularly checks for a new log file
    /// to extend.
    pub fn note_written(&self, dir: &Path, bytes: usize) {
        if self.written.advance(bytes as u64) {
            // If the filesystem does not support this, syncs are as slow as without it.
            let _slower = take(dir);
        }
    }
}

/// Extends the newest log file to the length of its reserved space, and schedules it to be freed
/// piece by piece once RocksDB deletes it.
fn take(dir: &Path) -> io::Result<()> {
    let Some((_, newest)) = logs(dir).max() else { return Ok(()) };
    let file = File::options().write(true).open(&newest)?;
    deferred_delete::free_slowly(newest);
    let metadata = file.metadata()?;
    let reserved = reserved_bytes(&metadata);
    if reserved > metadata.len() {
        // `fallocate` never shortens the file, even if it has grown meanwhile.
        fallocate(&file, FallocateFlags::empty(), 0, reserved)?;
    }
    Ok(())
}
