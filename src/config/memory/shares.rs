//! Division of the memory budget among the caches, buffers and queues of a member.
//!
//! Each share is a fixed fraction of the budget. Queues and write buffers stop growing at a size
//! beyond which they would only add delay, and the block cache takes what they leave. The shares are
//! upper bounds: memory is taken only when the data or the load need it.
//!
//! Some queues need no share, because they hold only bytes that another one counts. The request
//! inbox and the queue for forwarding hold [bodies](Shares::bodies). The outboxes and the inbox for
//! peers hold the appends that a leader keeps in flight, which are [entries](Shares::entries).
//!
//! Members may have different budgets. So no share may influence the state machine's decisions,
//! and every queue takes one item of any size when it is empty.

use super::MIN_MEMORY_BYTES;

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;

/// Bytes that no share has at any budget: the program's code, the stacks of its threads, and the
/// buffers of flushes, compactions and snapshots.
const PROGRAM_BYTES: usize = 48 * MIB;

/// Divisor of the budget for freed memory that the allocator has not returned to the system yet.
const ALLOCATOR_PART: usize = 16;

/// Usual bytes of a connection, of a request that is in flight, of a watch, and of a streamed answer.
const CONNECTION_BYTES: usize = 24 * KIB;
const REQUEST_BYTES: usize = 4 * KIB;
const WATCH_BYTES: usize = 256;
const STREAM_BYTES: usize = MIB;

/// Bytes that each consumer of memory may hold, and the numbers of things that fit into its share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shares {
    /// RocksDB's block cache.
    pub block_cache: usize,
    /// Write buffers of the raft database.
    pub log_buffers: usize,
    /// Write buffers of the state database.
    pub state_buffers: usize,
    /// The state machine's cache of records and of their metadata.
    pub record_cache: usize,
    /// Each stage of a write: commands that wait for the log, entries that wait for the disk or for
    /// a quorum, entries that wait to be applied.
    pub entries: usize,
    /// Each of: bodies of HTTP requests, messages of gRPC calls, large headers.
    pub bodies: usize,
    /// Large answers that are being sent. Those that are being built take half as much again.
    pub answers: usize,
    /// Events that wait for watchers. The keys of watches and the changes that wait for the hub
    /// take half as much each.
    pub events: usize,
    /// Number of connections of clients.
    pub connections: usize,
    /// Number of requests that are answered at once, and of those that are queued.
    pub requests: usize,
    /// Number of watches.
    pub watches: usize,
    /// Number of answers that are streamed from a thread of their own.
    pub streams: usize,
}

impl Shares {
    /// Divides a budget of this many bytes.
    pub fn new(budget: u64) -> Self {
        let budget = usize::try_from(budget.max(MIN_MEMORY_BYTES)).unwrap_or(usize::MAX);
        // The argument is the share in MiB at the minimum budget.
        let share = |mebibytes: usize| budget / 256 * mebibytes;
        let others = Self {
            block_cache: 0,
            log_buffers: share(24).min(256 * MIB),
            state_buffers: share(32).min(256 * MIB),
            record_cache: share(12),
            entries: share(8).min(64 * MIB),
            bodies: share(8).min(256 * MIB),
            answers: share(12).min(1024 * MIB),
            events: share(4).min(256 * MIB),
            connections: (share(18) / CONNECTION_BYTES).min(16_384),
            requests: (share(4) / REQUEST_BYTES).min(16_384),
            watches: (share(4) / WATCH_BYTES).min(625_000),
            streams: (share(8) / STREAM_BYTES).min(256),
        };
        let reserved = PROGRAM_BYTES + budget / ALLOCATOR_PART;
        Self { block_cache: budget - reserved - others.total(), ..others }
    }

    /// Returns the bytes of all shares together.
    fn total(&self) -> usize {
        let storage = self.block_cache + self.log_buffers + self.state_buffers + self.record_cache;
        let queues = 3 * self.entries + 3 * self.bodies + self.answers / 2 * 3 + 2 * self.events;
        let clients = self.connections * CONNECTION_BYTES
            + 2 * self.requests * REQUEST_BYTES
            + self.watches * WATCH_BYTES
            + self.streams * STREAM_BYTES;
        storage + queues + clients
    }

    /// Raises the shares through which a request of this many bytes must pass. This exceeds the
    /// budget, and the configuration warns of it.
    #[must_use]
    pub fn with_room_for(self, max_request_bytes: u64) -> Self {
        let request = usize::try_from(max_request_bytes).unwrap_or(usize::MAX);
        // A compressed message counts twice, and one connection gets only four fifths of the share.
        let bodies = request.saturating_add(MIB / 2).saturating_mul(3);
        let entries = request.saturating_mul(2);
        Self { bodies: self.bodies.max(bodies), entries: self.entries.max(entries), ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shares_fit_into_every_budget_and_grow_with_it() {
        let mut smaller = Shares::new(MIN_MEMORY_BYTES);
        for mebibytes in (256..8192).chain((13..24).map(|power| 1 << power)) {
            let shares = Shares::new((mebibytes * MIB) as u64);
            assert!(shares.total() + PROGRAM_BYTES <= mebibytes * MIB / 16 * 15, "{shares:?}");
            assert!(shares.block_cache >= 12 * MIB, "{shares:?}");
            // Numbers grow in steps.
            assert!(shares.block_cache + STREAM_BYTES > smaller.block_cache, "{shares:?}");
            smaller = shares;
        }
    }

    #[test]
    fn a_large_budget_goes_to_the_caches() {
        let shares = Shares::new(64 << 30);
        assert!(shares.block_cache + shares.record_cache > 54 << 30, "{shares:?}");
    }

    #[test]
    fn only_requests_far_above_the_default_raise_a_share() {
        let shares = Shares::new(MIN_MEMORY_BYTES);
        assert_eq!(shares.with_room_for(2 << 20), shares);
        assert!(shares.with_room_for(16 << 20).bodies > 48 * MIB);
    }
}
