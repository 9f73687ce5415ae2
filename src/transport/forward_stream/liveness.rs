//! Decides when requests may take a connection to the leader, and when it gets a successor.
//!
//! TCP doubles its pause after each loss, in each direction by itself, and a firewall may have
//! forgotten the connection. So a new one is quicker than one that has stalled, and leaves fewer
//! outcomes unknown. The old one stays until then, because perhaps only new connections fail.
//!
//! [`Liveness`] reads no clock and no socket, so that a model can drive it.

#[cfg(test)]
mod model;

use std::time::Duration;

use tokio::time::Instant;

/// Handling of the requests that were sent on a connection that stalls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::transport) enum OnStall {
    /// They wait for their answers, because they cannot be repeated.
    Wait,
    /// They fail as soon as another connection is open, so that their callers repeat them there.
    Fail,
}

/// A follower's view of the leader and of its own requests.
#[derive(Debug, Clone, Copy)]
pub(super) struct Observation {
    pub now: Instant,
    /// Time of the leader's last raft message.
    pub leader_heard: Instant,
    /// Start of the stream of raft messages to the leader, if that is open.
    pub raft_stream_since: Option<Instant>,
    pub has_queued: bool,
    pub has_unanswered: bool,
}

/// Orders for a connection. They hold until its next frame in either direction, the end of an attempt
/// to connect, or an event that they name.
#[derive(Debug, Clone, Copy)]
pub(super) struct Plan {
    /// Event until which nothing is sent, if requests are held back.
    pub hold: Option<HoldUntil>,
    /// Whether an attempt to open a successor begins now.
    pub opens_successor: bool,
    /// Time at which the connection counts as stalled, unless it already does.
    pub review_at: Option<Instant>,
}

/// Event after which a connection that holds requests back needs a new [`Plan`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HoldUntil {
    /// A request enters the empty queue.
    Request,
    /// A raft message arrives. After a cut, those may return long before this connection's frames.
    RaftMessage,
}

/// Failure detector of one connection.
#[derive(Debug)]
pub(super) struct Liveness {
    election_timeout: Duration,
    on_stall: OnStall,
    /// Time of the last frame from the leader.
    heard: Instant,
    /// Start of the stream of raft messages that was open at the last finished attempt to connect.
    raft_stream_since: Option<Instant>,
    /// View at the start of the attempt to open a successor, while one is under way.
    attempt: Option<Observation>,
}

impl Liveness {
    /// Returns the detector for a connection that the leader has accepted at `now`.
    pub fn new(
        election_timeout: Duration,
        on_stall: OnStall,
        now: Instant,
        raft_stream_since: Option<Instant>,
    ) -> Self {
        Self { election_timeout, on_stall, heard: now, raft_stream_since, attempt: None }
    }

    /// Records an answer or a keep-alive.
    pub fn note_frame(&mut self, now: Instant) {
        self.heard = now;
    }

    /// Records that no successor could be opened. This connection then serves while it is not silent.
    pub fn note_failed_attempt(&mut self, seen: &Observation) {
        if let Some(attempt) = self.attempt.take() {
            // A stream that has opened meanwhile is a reason to try again. One that has broken is not.
            self.raft_stream_since = seen.raft_stream_since.and(attempt.raft_stream_since);
        }
    }

    /// Returns whether a request may be sent. Requests that wait can go to the next connection or the
    /// next leader; those that were sent cannot.
    pub fn may_send(&self, seen: &Observation) -> bool {
        !self.seems_stalled(seen) && !self.is_leader_silent(seen)
    }

    /// Returns the next orders. The caller must begin the attempt that they ask for.
    pub fn plan(&mut self, seen: &Observation) -> Plan {
        let seems_stalled = self.seems_stalled(seen);
        let may_repeat = self.on_stall == OnStall::Fail && seen.has_unanswered;
        let is_needed = seen.has_queued || may_repeat;
        let opens_successor = seems_stalled && is_needed && self.attempt.is_none();
        if opens_successor {
            self.attempt = Some(*seen);
        }
        let until = if seen.has_queued { HoldUntil::RaftMessage } else { HoldUntil::Request };
        Plan {
            hold: (!self.may_send(seen)).then_some(until),
            opens_successor,
            review_at: (!seems_stalled).then(|| self.overdue_at()),
        }
    }

    fn overdue_at(&self) -> Instant {
        self.heard + self.election_timeout
    }

    /// Returns whether a keep-alive is overdue, or raft's stream to the leader has broken or reopened.
    fn seems_stalled(&self, seen: &Observation) -> bool {
        seen.now >= self.overdue_at() || seen.raft_stream_since != self.raft_stream_since
    }

    /// Returns whether the leader owes an answer and sends nothing.
    fn is_leader_silent(&self, seen: &Observation) -> bool {
        let silent_for = seen.now.saturating_duration_since(self.heard.max(seen.leader_heard));
        seen.has_unanswered && silent_for >= self.election_timeout / 4
    }
}
