//! Free and total space of the disk that holds a directory.

use std::path::Path;

/// Space of a file system in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskSpace {
    /// Bytes that a user without privileges may still write.
    pub free: u64,
    /// Size of the file system.
    pub total: u64,
}

impl DiskSpace {
    /// Minimum free bytes that a member needs: RocksDB cannot recover from a full disk without room
    /// to write.
    pub const MIN_FREE: u64 = 64 << 20;

    /// Returns the space on the disk of a directory, or `None` if its file system does not tell.
    pub fn of(dir: &Path) -> Option<Self> {
        let disk = rustix::fs::statvfs(dir).ok()?;
        Some(Self {
            free: disk.f_bavail.saturating_mul(disk.f_frsize),
            total: disk.f_blocks.saturating_mul(disk.f_frsize),
        })
    }
}
