//! Inputs of a replica.

use std::{sync::Arc, time::Duration};

use raft::eraftpb::Message;

use super::Poll;
use crate::{
    machine::AppliedBatch,
    proto::{Alarms, Command, LogPosition, Members, RequestId},
    raftlog::Space,
};

/// An input of [`Replica::handle`](super::Replica::handle).
#[derive(Debug)]
pub enum Event {
    /// One tick of the logical clock has passed.
    Tick,
    /// The time since the start. Due before each flush, and when requests
    /// [were held long enough](super::Replica::held_until).
    Time(Duration),
    /// The Unix time in milliseconds. Due before each flush. It only goes into the entries, for the
    /// stamps of their revisions.
    WallClock(u64),
    /// A peer's message, from a member whose identity the transport checked.
    Message(Box<Message>),
    /// Carry out a command, membership changes included. Answered exactly once.
    Propose(Command),
    /// Carry out a command that the given member forwarded. That member is told at once when the
    /// command is committed.
    ProposeFor(u64, Command),
    /// Wait until the local state is recent enough for a linearizable read that begins now.
    /// Answered exactly once.
    Read(RequestId),
    /// Like [`Event::Read`], for a read of nothing but keys. A [`Poll`] may release it early.
    ReadKeys(RequestId),
    /// A poll [has passed](Poll::passes), so its reads may be served.
    PollPassed(Poll),
    /// Renew these leases through the log. Answered exactly once, without a wait for the state
    /// machine.
    Renew(RequestId, Vec<i64>),
    /// Send the commit index to followers. Due when the last event was a moment ago and the replica
    /// [has something to announce](super::Replica::is_to_announce).
    Announce,
    /// Make the given member the leader. Answered exactly once.
    TransferLeader(RequestId, u64),
    /// Answer this request now with what is known, because nobody waits for it any longer.
    Cancel(RequestId),
    /// Every persist effect up to this number is durable.
    Persisted(u64),
    /// The state machine applied the entries of one apply effect.
    Applied(AppliedBatch),
    /// The state machine is durable up to this index: a crash now would leave it there or later.
    Durable(u64),
    /// The sizes of the state and of the free disk space were measured. Due before each
    /// [`Event::SnapshotMade`], and every few seconds without one.
    Measured(Space),
    /// The archive no longer needs the log up to this index.
    Archived(u64),
    /// The state machine was replaced by an installed snapshot.
    Restored(Restored),
    /// A snapshot of the state machine can be sent from now on. Everything
    /// applied up to its position is durable.
    SnapshotMade(SnapshotMade),
    /// The snapshot that could be sent was deleted. If one is needed, a new one is made.
    SnapshotDropped,
    /// A snapshot transfer ended.
    SnapshotSent {
        /// The receiver.
        to: u64,
        /// Index and term of the snapshot.
        position: LogPosition,
        /// Whether the receiver confirmed it.
        success: bool,
    },
    /// A message to this peer was lost.
    Unreachable(u64),
    /// There is no stream to this peer, and its port refuses connections: its process has probably
    /// ended. Repeated while that lasts. A false report never endangers safety.
    PortRefused(u64),
    /// A sync of the raft log took this long. Not every sync needs to be reported.
    Synced(Duration),
    /// A peer reported the newest protocol version that it supports.
    Speaks {
        /// The peer.
        member: u64,
        /// The version; see [`version`](crate::version).
        newest: u32,
    },
    /// Hand leadership over, if this member leads: the process is stopping.
    /// From now on proposals are refused.
    StepDown,
    /// Whether this member doubts its data. Meanwhile it neither leads nor campaigns.
    Suspend(bool),
}

/// The state machine now holds this snapshot.
#[derive(Debug, Clone)]
pub struct Restored {
    /// Newest protocol version that every member supports, because the snapshot needs it.
    pub protocol: u32,
    /// The snapshot's position.
    pub position: LogPosition,
    /// The cluster as of that position.
    pub members: Arc<Members>,
    /// The raised alarms as of that position.
    pub alarms: Arc<Alarms>,
}

/// A snapshot that can be sent.
#[derive(Debug, Clone)]
pub struct SnapshotMade {
    /// The applied position it was made at.
    pub position: LogPosition,
    /// The cluster as of that position.
    pub members: Arc<Members>,
}
