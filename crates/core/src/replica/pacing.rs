//! Limits how long writes and reads are held back in order to share an entry or a ReadIndex round.
//!
//! Waiting for the entries in flight fills the next one, and on a busy member that saves more time
//! than it takes. Between distant members it would cost each write up to a round trip. So writes
//! wait only during a *pause* after each entry, which grows with the work in that entry:
//!
//! - Above 10,000 small writes a second, more writes arrive in a pause than the last entry had.
//!   Entries then grow until half of the clients share one.
//! - Below that rate, each entry is smaller than the last, and the pauses vanish.
//!
//! The time comes from [`Event::Time`](super::Event::Time), because a tick is too coarse. It decides
//! only when something is sent. No rule of safety depends on it.

use std::time::Duration;

use super::Replica;
use crate::storage::Engine;

/// Pause for each command and for each KiB of an entry: about the processor time that they take in
/// a cluster of three.
const PAUSE_PER_COMMAND: Duration = Duration::from_micros(100);
const PAUSE_PER_KIB: Duration = Duration::from_micros(10);

/// Shortest pause once this many entries are in flight. Raft keeps 64 appends in flight to a
/// follower. If a burst of small entries took them all, the next write would wait for most of a
/// round trip. This pause makes them last for a tenth of a second.
const WINDOW_PAUSE: Duration = Duration::from_millis(2);
const UNPACED_ENTRIES: usize = 16;

/// Longest pause after an entry.
const MAX_PAUSE: Duration = Duration::from_millis(5);

/// Pause after a ReadIndex round, if many are in flight.
const ROUND_PAUSE: Duration = Duration::from_millis(2);

/// Present time and the ends of the pauses, all counted from the start.
#[derive(Debug, Default)]
pub(super) struct Pacing {
    now: Duration,
    next_entry: Duration,
    next_round: Duration,
}

impl Pacing {
    pub fn set_time(&mut self, now: Duration) {
        self.now = now;
    }

    /// Begins the pause after an entry. `entries_in_flight` includes that entry.
    pub fn proposed(&mut self, commands: usize, bytes: usize, entries_in_flight: usize) {
        let times = |pause: Duration, count| pause * u32::try_from(count).unwrap_or(u32::MAX);
        let for_work = times(PAUSE_PER_COMMAND, commands) + times(PAUSE_PER_KIB, bytes >> 10);
        let for_window =
            if entries_in_flight < UNPACED_ENTRIES { Duration::ZERO } else { WINDOW_PAUSE };
        self.next_entry = self.now + for_work.max(for_window).min(MAX_PAUSE);
    }

    /// Begins the pause after a ReadIndex round.
    pub fn began_round(&mut self) {
        self.next_round = self.now + ROUND_PAUSE;
    }

    pub fn is_entry_due(&self) -> bool {
        self.now >= self.next_entry
    }

    pub fn is_round_due(&self) -> bool {
        self.now >= self.next_round
    }
}

impl<E: Engine> Replica<E> {
    /// Returns the time at which an [`Event::Time`](super::Event::Time) is due, because writes or
    /// reads wait for the end of a pause.
    pub fn held_until(&self) -> Option<Duration> {
        let Pacing { now, next_entry, next_round } = self.pacing;
        // The end of a write to the disk is an event of its own.
        let holds_writes = self.proposals.has_queued() && self.persisting.is_idle();
        let ends =
            [holds_writes.then_some(next_entry), self.reads.needs_round().then_some(next_round)];
        ends.into_iter().flatten().filter(|end| *end > now).min()
    }

    /// Returns whether the queued commands should wait for more, to share one entry, its messages
    /// and its fsync with them. They wait for a write to the disk, which would delay them anyway.
    /// During a pause they also wait while they are fewer than the commands in flight.
    pub(super) fn holds_proposals(&self) -> bool {
        let is_few = || self.proposals.is_worth_waiting(self.applied.index, self.node.raft.term);
        !self.persisting.is_idle() || (!self.pacing.is_entry_due() && is_few())
    }
}
