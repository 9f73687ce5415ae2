//! Persistent raft log over an [`Engine`](crate::storage::Engine).
//!
//! [`RaftLog`] is raft's read side: it keeps entries that are not yet durable and a bounded cache
//! of recent ones in memory, and reads the others from the database. [`LogWriter`] is the write
//! side, used by the log thread. The database has a single writer. It writes one [`Persist`],
//! together with all others that are waiting, as one batch.

mod agreement;
mod durable_state;
mod log;
mod retention;
mod tail;
mod term_history;
mod trail;
mod watermark;
mod writer;

#[cfg(test)]
mod tests;

use std::sync::Arc;

use raft::eraftpb::{Entry, HardState};

use crate::proto::LogPosition;

pub use agreement::Agreement;
pub use durable_state::{DurableState, PeerStates};
pub use log::{RaftLog, stored_entries};
pub use retention::{Retention, Space};
pub use term_history::TermHistory;
pub use watermark::Watermark;
pub use writer::{
    FOUNDING_POSITION, LogWriter, Recovered, Stretch, found, join, state_dir, store_incarnation,
    store_prepared,
};

/// Upper bound for terms and indexes. Real ones never come near it, and raft adds to them without
/// checking for overflow.
pub const CEILING: u64 = 1 << 62;

/// One write to the raft database.
#[derive(Debug, Clone, Default)]
pub struct Persist {
    /// Sequence number of this write, repeated in its confirmation.
    pub number: u64,
    /// The new hard state, if it changed.
    pub hard_state: Option<HardState>,
    /// Installs the received snapshot of this position: the log starts after it, and its state
    /// directory becomes the live one. Applied before `entries`.
    pub install: Option<LogPosition>,
    /// Entries to append. They replace all entries of the log from the first one's index on.
    pub entries: Vec<Entry>,
    /// Compacts the log: drops all entries up to and including this position.
    pub compact: Option<LogPosition>,
    /// History of the entries that `install` or `compact` leaves out of the log.
    pub term_history: Option<TermHistory>,
    /// The durable raft state that the other members are known to have, if it has changed.
    pub peer_states: Option<Arc<PeerStates>>,
    /// Whether the write must be confirmed only after an fsync.
    pub sync: bool,
}

impl Persist {
    /// Returns the size of the entries in bytes, for flow control.
    pub fn bytes(&self) -> usize {
        self.entries.iter().map(|entry| entry.data.len() + entry.context.len() + 16).sum()
    }
}
