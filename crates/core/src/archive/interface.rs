//! Interfaces of the object store, and of the leader that writes to it.

// The tasks run on one thread, so their futures need not be `Send`.
#![allow(async_fn_in_trait)]

use std::{ops::RangeInclusive, time::Duration};

use bytes::Bytes;
use raft::eraftpb::Entry;

use crate::{
    check::Hash,
    error::{Fatal, Worked},
    proto::{AppliedState, ArchivePosition},
};

/// Object in a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listed {
    /// Name within the listed folder.
    pub name: String,
    /// Size in bytes.
    pub size: u64,
}

/// Objects below one prefix, and the keys for their bodies.
///
/// An object appears whole or not at all. A request that fails may still take effect, even later.
pub trait Store {
    /// Returns an object, if it exists.
    async fn get(&self, name: &str) -> Worked<Option<Bytes>>;

    /// Like [`Store::get`] for several objects, which may be fetched at once.
    async fn get_all(&self, names: &[String]) -> Worked<Vec<Option<Bytes>>> {
        let mut objects = Vec::new();
        for name in names {
            objects.push(self.get(name).await?);
        }
        Ok(objects)
    }

    /// Writes an object whose name stands for one content.
    async fn put(&self, name: &str, object: Bytes) -> Worked<()>;

    /// Writes an object. Fails if it exists.
    async fn create(&self, name: &str, object: Bytes) -> Worked<()>;

    /// Returns the objects in a folder whose names sort behind `after`, in any order.
    async fn list(&self, folder: &str, after: &str) -> Worked<Vec<Listed>>;

    /// Returns the names of the folders in a folder, in any order. The empty name is the prefix.
    async fn folders(&self, folder: &str) -> Worked<Vec<String>>;

    /// Deletes objects, in any order. Some may be missing already.
    async fn delete(&self, names: Vec<String>) -> Worked<()>;

    /// Identifies the recipients of [`Store::encrypt`]; empty if there are none.
    fn recipients_id(&self) -> Bytes;

    /// Encrypts a body for the recipients.
    fn encrypt(&self, body: &[u8]) -> Result<Vec<u8>, String>;

    /// Decrypts a body, or returns why it cannot.
    fn decrypt(&self, body: &[u8]) -> Result<Vec<u8>, String>;
}

/// A member in one term in which it leads.
pub trait Leader {
    /// Checkpoint of its state database.
    type Checkpoint: Checkpoint;

    /// Returns the ID of its cluster.
    fn cluster_id(&self) -> u64;

    /// Returns the Unix time in milliseconds.
    fn now_ms(&self) -> u64;

    /// Waits for a time.
    async fn sleep(&self, time: Duration);

    /// Commits and applies a command in this term that changes nothing. Returns the index of its entry.
    async fn barrier(&self) -> Worked<u64>;

    /// Returns the state of its store.
    fn applied(&self) -> Result<AppliedState, Fatal>;

    /// Returns the size of its state database in bytes.
    fn state_bytes(&self) -> u64;

    /// Returns applied entries from the first index on, until they have about `max_bytes`. Returns none
    /// if the first was dropped from the log.
    fn entries(&self, indexes: RangeInclusive<u64>, max_bytes: u64) -> Result<Vec<Entry>, Fatal>;

    /// Lets the cluster drop its log up to this index.
    fn release(&self, index: u64);

    /// Returns its newest hash of the consistency check, with its index.
    fn checked_hash(&self) -> Option<(u64, Hash)>;

    /// Makes a checkpoint, and hashes its state.
    async fn checkpoint(&self) -> Worked<Self::Checkpoint>;

    /// Tells the operator.
    fn note(&self, notice: Notice);
}

/// Files of a state database at one position. Dropping it frees their space.
pub trait Checkpoint {
    /// Returns the position of the state.
    fn position(&self) -> ArchivePosition;

    /// Returns the hash of the state.
    fn hash(&self) -> Hash;

    /// Returns the files.
    fn files(&self) -> Vec<Listed>;

    /// Returns whether a file has the same content in every checkpoint of this term that has it.
    fn is_immutable(&self, file: &str) -> bool;

    /// Reads a part of a file. Fails if the checkpoint has come to take too much space.
    async fn read(&self, file: &str, offset: u64, length: u64) -> Worked<Bytes>;
}

/// Task of an [`Archiver`](super::Archiver).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Task {
    /// Uploads the log.
    Log,
    /// Uploads bases, and prunes.
    Bases,
}

/// News for the operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Notice {
    /// Everything that was applied at this Unix time in milliseconds can be restored.
    Current(u64),
    /// A span has begun. It follows a gap if the cluster has earlier ones.
    NewSpan {
        /// Folder of the span.
        span: String,
        /// Whether the cluster has earlier spans.
        follows_gap: bool,
    },
    /// The newest base from which the present can be restored is at this position.
    Base(Option<ArchivePosition>),
    /// Somebody has deleted objects that the present needs in the span with this folder.
    Loss(String),
    /// An object of so many bytes was uploaded.
    Uploaded(u64),
    /// A task has this problem, or none any more.
    Problem(Task, Option<String>),
}
