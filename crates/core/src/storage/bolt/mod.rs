//! Reader and writer for etcd's snapshot files, which are bbolt databases.
//!
//! A file is an array of pages. It starts with two meta pages, each with a checksum. The valid one
//! with the higher transaction id holds the root page of the tree of buckets. Each bucket is a B+
//! tree of its own, whose leaves hold keys and values in order. If an item is too large for a page,
//! its leaf overflows onto the following pages.
//!
//! [`Writer`] appends pages as they fill, so it needs memory for only one page per level of a tree,
//! however large the file becomes. [`Reader`] also holds one page per level in memory. It does not
//! trust the file: damage leads to [`Error::Damaged`], never to a panic, to an allocation as large
//! as a damaged length, or to reading more pages than the file has.
//!
//! Nested buckets are not written, and reading one is an error: etcd has none.
//!
//! etcd appends the SHA-256 of a snapshot to the file. [`trailing_sha256`] checks it; [`Reader`]
//! ignores it.

mod page;
mod reader;
#[cfg(test)]
mod tests;
mod trailer;
mod writer;

use std::{fmt, io};

use bytes::Bytes;

pub use reader::{Iter, Reader};
pub use trailer::{Trailer, trailing_sha256};
pub use writer::Writer;

/// Maximum length of a key and of a bucket name in bytes, the same as in bbolt.
pub const MAX_KEY_LEN: usize = 32_768;

/// Maximum length of a value in bytes: 64 MiB. bbolt accepts longer ones. But a value in etcd is at
/// most as large as a request (1.5 MiB unless configured), and a damaged length must not exhaust
/// the memory of this process.
pub const MAX_VALUE_LEN: usize = 64 << 20;

/// Maximum number of buckets in a file. etcd has ten.
pub const MAX_BUCKETS: usize = 1024;

/// A key and its value.
pub type Pair = (Bytes, Bytes);

/// Error of reading or writing a snapshot file.
#[derive(Debug)]
pub enum Error {
    /// An operation of the operating system failed: the attempted action, and the cause.
    Io(String, io::Error),
    /// The file is damaged: its path, and the problem.
    Damaged(String),
    /// The caller violated the rules of the format. The call had no effect.
    Refused(String),
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Io(what, cause) => write!(f, "{what}: {cause}"),
            Self::Damaged(what) | Self::Refused(what) => f.write_str(what),
        }
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::Io(_, cause) => Some(cause),
            Self::Damaged(_) | Self::Refused(_) => None,
        }
    }
}
