//! Inputs and outputs of a lease keeper.

use std::collections::BTreeMap;

use crate::{
    error::Rejected,
    machine::LeaseChange,
    proto::{LeaseRecord, LeaseTime, command::Op},
};

/// An input of [`Keeper::handle`](super::Keeper::handle).
///
/// Events about one member are delivered in the order in which they happened. Above all, everything
/// that was applied before a round was confirmed or a proposal was resolved is delivered before
/// that event.
#[derive(Debug)]
pub enum Event {
    /// One tick of the logical clock has passed.
    Tick,
    /// This member leads in this term, or does not lead.
    Leads(Option<u64>),
    /// The cluster is read-only, or is not. While it is, no lease ends.
    ReadOnly(bool),
    /// A client's request about a lease, from any member. Answered exactly once, with
    /// [`Effect::Reply`].
    Ask {
        /// Identifies the request in its answer; never used twice.
        ticket: u64,
        /// The lease.
        id: i64,
        /// The kind of request.
        question: Question,
    },
    /// After this round was requested, a quorum confirmed that this member leads, and everything
    /// committed before is applied here.
    Confirmed(u64),
    /// The round was not confirmed, and will not be.
    Unconfirmed(u64, Rejected),
    /// All leases, read at one moment.
    Loaded {
        /// Number of the read.
        load: u64,
        /// Index of the last entry applied at that moment.
        index: u64,
        /// The leases.
        leases: Vec<LeaseRecord>,
    },
    /// Entries up to this index were applied, with these changes to leases.
    Applied {
        /// The index.
        index: u64,
        /// The changes in order.
        changes: Vec<LeaseChange>,
    },
    /// Changes were lost, so all leases have to be read again.
    Lost,
    /// Outcome of a proposal.
    Resolved(u64, Fate),
    /// The renewal of this shortcut is committed. Holds the leases that no entry before it, unless
    /// applied, grants or ends. Their records were read after that was found; a lease that does
    /// not exist has none.
    Renewed(u64, BTreeMap<i64, Option<LeaseRecord>>),
    /// The renewal of this shortcut is not known to be committed.
    NotRenewed(u64),
}

/// Kinds of requests about a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Question {
    /// Renew the lease, so that it has its full TTL again.
    KeepAlive,
    /// Return the remaining time.
    TimeToLive,
}

/// Outcome of a proposal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    /// It was applied, and its changes have been delivered.
    Applied,
    /// It was not applied, and never will be.
    NotApplied,
    /// It may have been applied, or may still be.
    Unknown,
}

/// An output of [`Keeper::handle`](super::Keeper::handle) and
/// [`Keeper::flush`](super::Keeper::flush).
#[derive(Debug, Clone, PartialEq)]
pub enum Effect {
    /// Have a quorum confirm this member's leadership, beginning now. Then report
    /// [`Event::Confirmed`] or [`Event::Unconfirmed`].
    Confirm(u64),
    /// Start to deliver the changes that are applied. Then read all leases at one moment, and
    /// report them with [`Event::Loaded`] under this number. Changes applied after that moment are
    /// delivered after the report.
    Load(u64),
    /// Propose this command on this member and nowhere else. Then report [`Event::Resolved`] under
    /// this number.
    Propose(u64, Op),
    /// Propose a renewal of these leases as a shortcut, on this member and nowhere else. Then report
    /// [`Event::Renewed`] or [`Event::NotRenewed`] under this number, without a wait for the state
    /// machine.
    Renew(u64, Vec<i64>),
    /// Answer a request.
    Reply(u64, Reply),
}

/// Answer to a request.
#[derive(Debug, Clone, PartialEq)]
pub enum Reply {
    /// The lease's time, and whether the lease exists.
    Lease(LeaseTime),
    /// This member does not lead.
    NotLeader,
    /// The request failed, or its outcome is unknown.
    Rejected(Rejected),
}
