//! The replicated state machine: a pure function of the log.
//!
//! [`StateMachine::apply`] takes committed entries in order. It writes their effects and the
//! applied position in one atomic batch, so that data and position never diverge. Nothing here
//! reads a clock, draws a random number or depends on the iteration order of a hash map.

mod alarms;
mod auth;
mod backup;
pub mod command;
mod compaction;
mod deletions;
mod hash;
mod initial;
mod kv;
mod large_response;
mod leases;
mod lookups;
mod members;
mod range;
mod replication;
mod sorted_range;
mod state;
mod stop;
mod store;
pub mod txn;
mod view;
mod writes;

#[cfg(test)]
mod tests;

use std::sync::Arc;

use raft::eraftpb::{ConfChangeV2, ConfState};

use crate::{
    error::Fatal,
    proto::{
        Alarms, Change, LeaseRecord, LogPosition, Members, Outcome, Refused, RequestId,
        outcome::Result as Is,
    },
};

pub use alarms::is_marked_corrupt;
pub use auth::{Auth, ROOT, Right, SharedAuth, TokenChange, is_well_formed};
pub use backup::{
    BackupError, Check, Contents, Delta, Exported, Imported, ObsoleteRecords, Revisions, import,
    import_with_obsolete, read_bumped_revision, read_users,
};
pub use hash::{KvHash, StateHash, hash_checkpoint, hash_without_passwords};
pub use initial::{store_founders, with_origin};
pub use large_response::{LongResult, Query, Recipient, response_field};
pub use members::{cluster_id, conf_state, founding_members, member, voters_after};
pub use range::{EncodedRange, is_in_key_order};
pub use replication::{DIFFERENCE_ALARM, is_placeholder};
pub use sorted_range::LongRead;
pub use state::{MAX_RESPONSE_BYTES, StateMachine};
pub use store::decode::{standing, stored_index};
pub use store::format::stored_format;
pub use store::history::ChangesPage;
pub use store::kv_ref::PairRef;
pub use store::large_values::POINTED_BYTES;
pub use view::{RetainedHistory, StampReader, Streamed, View};

/// Result of applying a batch of log entries.
#[derive(Debug, Clone)]
pub struct AppliedBatch {
    /// Result of each entry, contiguous by index.
    pub entries: Vec<AppliedEntry>,
    /// Applied position after the batch.
    pub position: LogPosition,
    /// Members after the batch, if the batch changed them.
    pub members: Option<Arc<Members>>,
    /// Raised alarms after the batch, if the batch changed them.
    pub alarms: Option<Arc<Alarms>>,
    /// Changes of the tokens that members keep in memory, in order.
    pub tokens: Vec<TokenChange>,
    /// Newest protocol version that every member is known to support, because the log needs it.
    pub protocol: u32,
    /// Position of the `CheckState` command that ended the batch, if one did. Every member then
    /// hashes the state at this position, and the hashes are compared.
    pub mark: Option<LogPosition>,
    /// Bytes of entry data applied, for flow control.
    pub bytes: usize,
    /// Changes of keys and leases, for watches and lease timers.
    pub changes: Changes,
}

/// Changes of keys and leases by a batch of log entries.
#[derive(Debug, Clone, Default)]
pub struct Changes {
    /// Changes of keys, ascending by revision. No revision is split.
    pub revisions: Vec<RevisionChanges>,
    /// Changes of leases, in order.
    pub leases: Vec<LeaseChange>,
    /// Revision of the store after the batch.
    pub revision: u64,
    /// Revision of the last compaction, or 0 if there was none.
    pub compacted: u64,
    /// Whether some changes lack the previous state of their key.
    pub is_partial: bool,
    /// Whether revisions are missing, because they were too large for one batch or were skipped.
    pub is_cut: bool,
}

/// All changes of one revision.
#[derive(Debug, Clone, PartialEq)]
pub struct RevisionChanges {
    /// The revision.
    pub revision: u64,
    /// Changes in the order of their sub-revisions, which start at 0.
    pub changes: Vec<Change>,
}

/// Change of a lease.
#[derive(Debug, Clone, PartialEq)]
pub enum LeaseChange {
    /// The lease was granted, renewed or checkpointed. Holds its new state.
    Set(LeaseRecord),
    /// The lease with this id was revoked or expired.
    Gone(i64),
}

/// Result of a read: the outer error is a disk failure, the inner one a refusal by the state
/// machine.
pub type Ruled<T> = Result<Result<T, Refused>, Fatal>;

/// Result of applying one log entry.
#[derive(Debug, Clone)]
pub struct AppliedEntry {
    /// Log position of the entry.
    pub position: LogPosition,
    /// Responses to the commands of the entry.
    pub outcomes: Vec<(RequestId, Outcome)>,
    /// Configuration change for raft to apply, and the resulting configuration, if the change was
    /// accepted.
    pub conf_change: Option<(ConfChangeV2, ConfState)>,
}

fn answer(result: Is) -> Outcome {
    Outcome { result: Some(result), ..Outcome::default() }
}
