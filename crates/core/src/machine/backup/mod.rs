//! Export to and import from etcd snapshot files.
//!
//! A snapshot file is a bbolt database. Its bucket `key` holds every change since the last
//! compaction, and the newest state that each key had before it. All records are in the order of
//! their revisions. Members, their configuration and the log position are not included: a restore
//! creates a new cluster.

mod checksum;
mod contents;
mod delta;
mod export;
mod import;
mod record;

use std::{fmt, io};

use crate::{error::Fatal, storage::bolt};

pub(super) use checksum::checksum;
pub use checksum::read_bumped_revision;
pub use contents::Contents;
pub use delta::{Delta, read_users};
pub use export::Exported;
pub(super) use export::export;
pub use import::{Imported, ObsoleteRecords, Revisions, import, import_with_obsolete};

/// Bucket of key changes, by revision.
const KEY: &[u8] = b"key";

/// Bucket of the compacted revision and the log position.
const META: &[u8] = b"meta";

/// Bucket of leases, by id.
const LEASE: &[u8] = b"lease";

/// Bucket of raised alarms.
const ALARM: &[u8] = b"alarm";

/// Bucket with the authentication status.
const AUTH: &[u8] = b"auth";

/// Buckets of users and of roles, by name.
const USERS: &[u8] = b"authUsers";
const ROLES: &[u8] = b"authRoles";

/// Buckets that this program leaves empty. etcd's tools require all of etcd's buckets to exist.
const EMPTY_BUCKETS: [&[u8]; 4] = [ALARM, b"cluster", b"members", b"members_removed"];

/// Keys in `meta`: the requested compaction and the last finished one.
const SCHEDULED_COMPACTION: &[u8] = b"scheduledCompactRev";
const FINISHED_COMPACTION: &[u8] = b"finishedCompactRev";

/// Key in `meta`: the index of the last applied log entry.
const CONSISTENT_INDEX: &[u8] = b"consistent_index";

/// Key in `meta`: the version of etcd's storage. From 3.6 on, etcd refuses one above its own.
const STORAGE_VERSION: &[u8] = b"storageVersion";

/// Key in `auth`: whether authentication is enabled, one byte.
const AUTH_ENABLED: &[u8] = b"authEnabled";

/// Key in `auth`: the auth revision, eight bytes big endian.
const AUTH_REVISION: &[u8] = b"authRevision";

/// Progress callback, called repeatedly with the number of records processed so far. An error stops
/// the work and is returned as [`BackupError::Stopped`].
pub type Check<'a> = &'a mut dyn FnMut(u64) -> Result<(), String>;

/// Reason for a failed export or import.
#[derive(Debug)]
pub enum BackupError {
    /// The state database failed. A process that serves from it must stop.
    Database(Fatal),
    /// The file cannot be read or written, or is damaged.
    File(bolt::Error),
    /// The content of the file cannot be restored, for the given reason.
    Unfit(String),
    /// The [`Check`] callback stopped the work, for the given reason.
    Stopped(String),
}

impl fmt::Display for BackupError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Database(fatal) => fatal.fmt(f),
            Self::File(error) => error.fmt(f),
            Self::Unfit(why) | Self::Stopped(why) => f.write_str(why),
        }
    }
}

impl std::error::Error for BackupError {}

impl From<Fatal> for BackupError {
    fn from(fatal: Fatal) -> Self {
        Self::Database(fatal)
    }
}

impl From<bolt::Error> for BackupError {
    fn from(error: bolt::Error) -> Self {
        Self::File(error)
    }
}

/// Returns the error for a temporary file that could not be written or read.
fn scratch_failed(cause: io::Error) -> BackupError {
    BackupError::File(bolt::Error::Io("sort in a temporary file".to_owned(), cause))
}

/// Number of records between two calls of a [`Check`].
const CHECK_INTERVAL: u64 = 16;

/// Counts the processed records and calls a [`Check`] regularly.
struct Progress<'a> {
    done: u64,
    check: Check<'a>,
}

impl<'a> Progress<'a> {
    fn new(check: Check<'a>) -> Self {
        Self { done: 0, check }
    }

    /// Counts one more processed record.
    fn step(&mut self) -> Result<(), BackupError> {
        self.done += 1;
        if self.done.is_multiple_of(CHECK_INTERVAL) { self.tell() } else { Ok(()) }
    }

    /// Calls the [`Check`] regularly for records that were read but are processed later. `read` is
    /// their number so far.
    fn look(&mut self, read: u64) -> Result<(), BackupError> {
        if read.is_multiple_of(CHECK_INTERVAL) { self.tell() } else { Ok(()) }
    }

    fn tell(&mut self) -> Result<(), BackupError> {
        (self.check)(self.done).map_err(BackupError::Stopped)
    }
}
