//! Transfer of snapshot images between members.
//!
//! A transfer is one request. Its body is a frame with the
//! [`SnapshotHeader`](crate::proto::SnapshotHeader), then the content and the SHA-256 hash of each
//! file. Both sides hold only a few buffers in memory. The answer comes only once the image is
//! durable and raft has been told.
//!
//! A sender that has sent files before first asks which files the receiver has kept from a failed
//! transfer. If some have the name and the hash of its own, it resumes: a second frame lists them,
//! and their content is left out. Earlier versions know neither request, and send or get all files.

mod hashes;
mod partial;
mod receive;
mod reopenings;
mod send;

use std::{ops::RangeInclusive, time::Duration};

use crate::storage::keys::{OLDEST_STATE_FORMAT, STATE_FORMAT_VERSION};

pub use hashes::SentHashes;
pub use partial::{expire_partial, is_resumable};
pub use send::{SendError, Transfer, send};

pub(crate) use reopenings::Reopenings;
pub(crate) use send::send_beside_stream;

pub(super) use partial::KeptFiles;
pub(super) use receive::{Extent, ReceiveError, discard, receive};

/// Path of the request.
pub(super) const PATH: &str = "/raft/snapshot";

/// Path of the question which files the receiver has kept.
pub(super) const KEPT_PATH: &str = "/raft/snapshot/kept";

/// Path of the request that leaves out such files.
pub(super) const REST_PATH: &str = "/raft/snapshot/rest";

/// Accepted versions of images, which are the formats of the state database inside. The encoding of
/// the transfer itself belongs to the protocol that both sides have agreed on.
const VERSIONS: RangeInclusive<u32> = OLDEST_STATE_FORMAT..=STATE_FORMAT_VERSION;

/// Maximum size of the header: enough for some hundred thousand files.
const MAX_HEADER_BYTES: usize = 8 << 20;

/// Size of a SHA-256 hash.
const HASH_BYTES: usize = 32;

/// SHA-256 hash of a file.
type Hash = [u8; HASH_BYTES];

/// Number of bytes that are read from a file at a time.
const BUFFER_BYTES: usize = 256 << 10;

/// Maximum number of buffers queued between the disk and the connection.
const BUFFERS: usize = 4;

/// Time without progress after which a transfer is aborted.
pub const PROGRESS_TIMEOUT: Duration = Duration::from_secs(30);
