//! Interfaces of a standby's source and of its own cluster.

// The tasks run on one thread, so their futures need not be `Send`.
#![allow(async_fn_in_trait)]

use std::{path::PathBuf, sync::Arc, time::Duration};

use bytes::Bytes;

use crate::{
    error::{Trouble, Worked},
    machine::{BackupError, View},
    proto::{
        Fence, GrantedLease, KeysChecksum, Replication, Successor, Users, mvccpb::Event,
        replicate::Change,
    },
    storage::{Engine, bolt::Reader},
};

impl From<BackupError> for Trouble {
    fn from(error: BackupError) -> Self {
        match error {
            BackupError::Database(fatal) => Self::Fatal(fatal),
            other => Self::Passing(format!("cannot use the source's snapshot: {other}")),
        }
    }
}

/// Program that the source runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// etcd 3.4 or later.
    Etcd,
    /// A metastore that can be fenced.
    Metastore,
    /// A metastore that has no fence, and may not have etcd's hash.
    EarlierMetastore,
}

/// State of a source at one moment after it was asked.
#[derive(Debug, Clone, PartialEq)]
pub struct Description {
    /// The source's program.
    pub kind: Kind,
    /// The source's cluster ID.
    pub cluster_id: u64,
    /// Revision of its last acknowledged write, or a later one.
    pub revision: u64,
    /// Its replication record; the default unless it is a [`Kind::Metastore`].
    pub replication: Replication,
}

/// The members of the source.
pub trait Source {
    /// Connection to one member.
    type Link: Link;

    /// Connects to a member whose description passes `check`.
    async fn connect(
        &self,
        check: impl Fn(&Description) -> Result<(), String>,
    ) -> Worked<(Self::Link, Description)>;

    /// Returns whether all these peer URLs refuse connections. etcd closes its peer port last: its
    /// client ports refuse for some seconds while their open streams still renew leases.
    async fn is_stopped(&self, peer_urls: &[String]) -> bool;
}

/// Connection to one member of the source. A call fails if another cluster answers it. A call that
/// fails may still take effect, at any later time.
pub trait Link {
    /// Watch of all keys.
    type Watch: Watch;

    /// Returns the cluster ID of the source.
    fn cluster_id(&self) -> u64;

    /// Describes the source, linearizably.
    async fn describe(&self) -> Worked<Description>;

    /// Watches all keys from a revision on, or for 0 from the member's next one.
    async fn watch(&self, from: u64) -> Worked<Self::Watch>;

    /// Fetches a snapshot with everything that was acknowledged before the call.
    async fn snapshot(&self) -> Worked<Reader>;

    /// Returns the revision of the last compaction if it is after `known`, and otherwise `known`.
    async fn compacted(&self, known: u64) -> Worked<u64>;

    /// Returns the IDs of all leases, linearizably.
    async fn leases(&self) -> Worked<Vec<i64>>;

    /// Returns the TTLs of those of these leases that still exist.
    async fn granted_ttls(&self, ids: &[i64]) -> Worked<Vec<GrantedLease>>;

    /// Returns a value that changes with users and roles. `was_enabled` tells whether
    /// authentication was enabled when they were last copied.
    async fn users_version(&self, was_enabled: bool) -> Worked<Bytes>;

    /// Returns whether [`Link::users_version`] also changes with a password. In etcd 3.4 it does
    /// not.
    fn has_auth_revision(&self) -> bool;

    /// Returns all users and roles, with everything that was acknowledged before the call.
    async fn users(&self) -> Worked<Users>;

    /// Returns etcd's hash of the keys at the member's newest revision.
    async fn checksum(&self) -> Worked<KeysChecksum>;

    /// Returns the IDs of all fences, linearizably. At an etcd, each CORRUPT alarm is one.
    async fn fences(&self) -> Worked<Vec<u64>>;

    /// Raises a fence.
    async fn raise_fence(&self, fence: Fence) -> Worked<()>;

    /// Returns whether a fence that is listed makes the source refuse writes. etcd 3.4 and 3.5 drop
    /// its effect when the NOSPACE alarm is raised or disarmed.
    async fn obeys_fences(&self) -> Worked<bool>;

    /// Lifts a fence, if it is raised.
    async fn lift_fence(&self, fence: u64) -> Worked<()>;

    /// Makes a fenced metastore stop renewing leases and serving linearizable reads.
    async fn hand_over(&self, successor: Successor) -> Worked<()>;

    /// Returns the peer URLs of all members if each accepts connections now, and otherwise none.
    async fn reachable_peer_urls(&self) -> Worked<Vec<String>>;
}

/// Message of a watch.
#[derive(Debug, Clone, PartialEq)]
pub enum WatchMessage {
    /// Events, ascending by position.
    Events {
        /// The events.
        events: Vec<Event>,
        /// Whether the next message may continue the last revision.
        is_fragment: bool,
    },
    /// The source has compacted revisions that the watch has not delivered.
    Compacted,
}

/// Watch of all keys. It keeps receiving while nobody takes its messages, because the source might
/// compact them away during a copy.
pub trait Watch {
    /// Waits for the next message.
    async fn next(&mut self) -> Worked<WatchMessage>;

    /// Returns whether a message has arrived that was not taken yet.
    fn has_next(&self) -> bool;
}

/// The standby's own cluster, as its leader of one term sees it.
pub trait Cluster {
    /// Storage of the state.
    type Engine: Engine;

    /// Returns the cluster ID.
    fn id(&self) -> u64;

    /// Returns the client URLs of the members, for people.
    fn client_urls(&self) -> String;

    /// Returns the replication record, as applied.
    fn replication(&self) -> Arc<Replication>;

    /// Returns the applied state.
    fn view(&self) -> View<Self::Engine>;

    /// Returns a directory for temporary files.
    fn scratch_dir(&self) -> PathBuf;

    /// Waits until everything that was committed before the call is applied.
    async fn confirm(&self) -> Worked<()>;

    /// Proposes a command of this term that is based on the source with this ID, and waits until it
    /// is applied. Fails if it had no effect, or if that is unknown.
    async fn propose(&self, source_id: u64, change: Change) -> Worked<()>;

    /// Waits until the replication record and the revision meet a condition. Returns false if the
    /// time has passed first.
    async fn wait(&self, time: Duration, condition: impl Fn(&Replication, u64) -> bool) -> bool;

    /// Returns the time since any fixed moment. It also passes while the process is stopped.
    fn elapsed(&self) -> Duration;

    /// Runs long work on files, while the other tasks go on.
    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Worked<T> + Send + 'static,
    ) -> Worked<T>;

    /// Logs a problem.
    fn warn(&self, text: &str);
}
