//! Outputs of a replica: the actions that it asks the runtime for.

use raft::{
    StateRole,
    eraftpb::{Entry, Message},
};

use crate::{
    error::Rejected,
    proto::{LogPosition, Outcome, RequestId},
    raftlog::Persist,
};

/// An output of [`Replica::handle`](super::Replica::handle). Effects are
/// carried out in the order in which they were given, except that a runtime
/// may run each kind in a thread of its own.
#[derive(Debug)]
pub enum Effect {
    /// Send a message. It may be lost; a loss should be reported with
    /// [`Event::Unreachable`](super::Event::Unreachable).
    Send(Message),
    /// Start a snapshot transfer. Its outcome must be reported with
    /// [`Event::SnapshotSent`](super::Event::SnapshotSent).
    SendSnapshot(Message),
    /// Write to the raft database, then report
    /// [`Event::Persisted`](super::Event::Persisted). In order.
    Persist(Persist),
    /// Apply committed entries, then report
    /// [`Event::Applied`](super::Event::Applied). In order.
    Apply(Vec<Entry>),
    /// Replace the state machine by the snapshot received at this position,
    /// whose installation is already durable, then report
    /// [`Event::Restored`](super::Event::Restored). In order with `Apply`.
    Restore(LogPosition),
    /// Make the state machine durable and create a snapshot of it, with or without the entries that
    /// are applied meanwhile. Then report [`Event::SnapshotMade`](super::Event::SnapshotMade), but
    /// only after everything in the snapshot was reported as applied.
    MakeSnapshot,
    /// Answer a request.
    Answer(RequestId, Answer),
    /// Role, term or leader changed.
    Role(Role),
    /// This member was removed from the cluster: stop.
    Removed,
}

/// How a request ended.
#[derive(Debug, Clone, PartialEq)]
pub enum Answer {
    /// The command was applied with this outcome.
    Outcome(Outcome),
    /// Local state is recent enough to serve the read.
    Readable,
    /// The renewal is committed. Holds those of its leases that no entry before it, unless applied,
    /// grants or ends.
    Renewed(Vec<i64>),
    /// The requested member is the leader.
    Led,
    /// The request was not proposed, because this member does not lead. Holds the leader's id, or 0
    /// if unknown.
    NotLeader(u64),
    /// The request was not carried out, or its outcome is unknown.
    Rejected(Rejected),
}

/// This member's role, and the leader and term that it knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Role {
    /// This member's role.
    pub role: StateRole,
    /// The current term.
    pub term: u64,
    /// The leader's id, 0 when unknown.
    pub leader_id: u64,
}
