//! Read side of the raft log: raft's `Storage` trait.

use std::{
    cell::Cell,
    ops::{Bound, Range},
    sync::Arc,
};

use bytes::Bytes;
use protobuf::Message as _;
use raft::{
    Error, GetEntriesContext, RaftState, Storage, StorageError,
    eraftpb::{ConfState, Entry, EntryType, HardState, Snapshot},
    util::limit_size,
};

use super::{
    DurableState, PeerStates, Retention, Space, TermHistory,
    tail::Tail,
    writer::{Recovered, decode_entry},
};
use crate::{
    error::Fatal,
    proto::LogPosition,
    storage::{Engine, Family, keys},
};

/// Bytes that are read at once when only the types of entries are needed.
const SKIM_BYTES: u64 = 4 << 20;

/// Returns the entries of a range in a raft database, until they have more than `max_bytes` or one is
/// missing.
///
/// # Errors
/// When the disk refuses the read or an entry is damaged.
pub fn stored_entries<E: Engine>(
    engine: &E,
    indexes: Range<u64>,
    max_bytes: u64,
) -> Result<Vec<Entry>, Fatal> {
    let key = |index| Bytes::copy_from_slice(&keys::entry(index));
    let range = (Bound::Included(key(indexes.start)), Bound::Excluded(key(indexes.end)));
    let mut entries = Vec::new();
    let mut bytes = 0;
    for (pair, index) in engine.scan(Family::Entries, range).zip(indexes) {
        let (key, value) = pair?;
        if keys::entry_index(&key)? != index {
            break;
        }
        bytes += value.len() as u64;
        entries.push(decode_entry(&value, index)?);
        if bytes > max_bytes {
            break;
        }
    }
    Ok(entries)
}

/// Snapshot of the state machine that can be sent.
#[derive(Debug, Clone)]
struct Available {
    position: LogPosition,
    conf_state: ConfState,
}

/// The raft log as raft reads it: recent entries from memory, the others from the database.
///
/// Changes take effect here at once, and are passed to the [`LogWriter`](super::LogWriter) in the
/// same order. [`RaftLog::persisted`] reports when they are durable.
#[derive(Debug)]
pub struct RaftLog<E> {
    engine: E,
    tail: Tail,
    retention: Retention,
    /// Bytes that raft may still read from the database for followers. A `Cell`, because raft reads
    /// through a shared reference.
    reread_allowance: Cell<u64>,
    hard_state: HardState,
    conf_state: ConfState,
    /// The log starts after this position.
    truncated: LogPosition,
    last_index: u64,
    /// Index of the last installed snapshot.
    installed: u64,
    available: Option<Available>,
    /// Whether raft requested a snapshot that is not available. A `Cell`, because raft requests it
    /// through a shared reference.
    snapshot_wanted: Cell<bool>,
    /// This member's durable raft state at the start, and the known state of the other members.
    recovered: (DurableState, Arc<PeerStates>),
    recovered_term_history: TermHistory,
}

impl<E: Engine> RaftLog<E> {
    /// Opens the recovered log. The state machine has applied entries up to `applied`, where the
    /// configuration is `conf_state`.
    ///
    /// # Errors
    /// When the applied position lies outside of the log.
    pub fn open(
        engine: E,
        recovered: &Recovered,
        conf_state: ConfState,
        applied: &LogPosition,
    ) -> Result<Self, Fatal> {
        if applied.index < recovered.truncated.index || applied.index > recovered.last.index {
            return Err(Fatal::corrupt(format!(
                "the state database is at index {}, but the raft log covers {} to {}",
                applied.index, recovered.truncated.index, recovered.last.index
            )));
        }
        let mut hard_state = recovered.hard_state.clone();
        // Raft does not persist the commit index with every entry that it hands out.
        if !mutant!(ForgetAppliedCommit) {
            hard_state.commit = hard_state.commit.max(applied.index);
        }
        let mut retention = Retention::new(recovered.truncated.index, recovered.truncated.index, 0);
        for stretch in &recovered.stretches {
            retention.append(stretch.last, stretch.bytes);
        }
        Ok(Self {
            engine,
            tail: Tail::new(recovered.last.index),
            retention,
            reread_allowance: Cell::new(u64::MAX),
            hard_state,
            conf_state: mutant!(
                ForgetConfState,
                conf_state,
                ConfState::from((recovered.identity.map(|own| own.member_id), None))
            ),
            truncated: recovered.truncated,
            last_index: recovered.last.index,
            installed: recovered.snapshot.index,
            available: None,
            snapshot_wanted: Cell::new(false),
            recovered: (recovered.durable_state(), Arc::new(recovered.peer_states.clone())),
            recovered_term_history: recovered.term_history.clone(),
        })
    }

    /// Returns the history of the log at the start.
    pub fn recovered_term_history(&self) -> TermHistory {
        self.recovered_term_history.clone()
    }

    /// Returns this member's durable raft state at the start, and the state of the other members
    /// known then.
    pub fn recovered(&self) -> (DurableState, Arc<PeerStates>) {
        self.recovered.clone()
    }

    /// Sets the size of the cache of durable entries to about `cache_bytes`. The default is 64 MiB.
    /// Other entries are read from disk when needed.
    pub fn limit_cache(&mut self, cache_bytes: usize) {
        self.tail.limit(cache_bytes);
    }

    /// Lets raft read about this many bytes from the database for followers, until the next call.
    /// Without a limit it would read its whole window for a returning member in one step, and send
    /// no heartbeat meanwhile. It asks for the rest at the member's next answer.
    pub fn allow_rereading(&mut self, bytes: u64) {
        self.reread_allowance.set(bytes);
    }

    /// Returns the size of the log, and the limits for it.
    pub fn retention(&self) -> &Retention {
        &self.retention
    }

    /// Records the sizes that limit the log.
    pub fn measured(&mut self, space: Space) {
        self.retention.measured(space);
    }

    /// Frees the memory of the durable entries before `index`. They can still be read from disk.
    pub fn evict_before(&mut self, index: u64) {
        self.tail.evict_before(index);
    }

    /// Returns the index of the first entry that the log holds or will hold.
    pub fn first(&self) -> u64 {
        self.truncated.index + 1
    }

    /// Returns the index of the last entry, or of the truncation point if the log is empty.
    pub fn last(&self) -> u64 {
        self.last_index
    }

    /// Returns the index of the last installed snapshot, 0 if there was none.
    pub fn installed_index(&self) -> u64 {
        self.installed
    }

    /// Returns the newest term, vote and commit index.
    pub fn hard_state(&self) -> &HardState {
        &self.hard_state
    }

    /// Sets the term, vote and commit index.
    pub fn set_hard_state(&mut self, hard_state: HardState) {
        self.hard_state = hard_state;
    }

    /// Returns whether raft has requested an unavailable snapshot since the last call.
    pub fn take_snapshot_wanted(&self) -> bool {
        self.snapshot_wanted.take()
    }

    /// Makes a snapshot available for sending.
    pub fn offer_snapshot(&mut self, position: LogPosition, conf_state: ConfState) {
        self.available = Some(Available { position, conf_state });
    }

    /// Makes the last offered snapshot unavailable.
    pub fn withdraw_snapshot(&mut self) {
        self.available = None;
    }

    /// Appends entries. They replace all entries from the first one's index on.
    pub fn append(&mut self, entries: &[Entry]) {
        if let Some(last) = entries.last() {
            self.tail.append(entries);
            self.retention.append(last.index, encoded_bytes(entries));
            self.last_index = last.index;
        }
    }

    /// Installs a received snapshot: the log starts after it.
    pub fn install(&mut self, position: LogPosition, conf_state: ConfState) {
        self.tail.reset(position.index);
        self.retention.install(position.index);
        self.truncated = position;
        self.last_index = position.index;
        self.installed = position.index;
        self.conf_state = conf_state;
        self.available = None;
    }

    /// Compacts the log: drops all entries up to and including `index`, which must be one of them.
    ///
    /// # Errors
    /// When the entry cannot be read.
    pub fn compact(&mut self, index: u64) -> Result<LogPosition, Fatal> {
        let position = LogPosition { index, term: self.term_at(index)? };
        self.tail.compact(index);
        self.retention.compact(index);
        self.truncated = position;
        Ok(position)
    }

    /// Marks all entries up to this one as durable.
    pub fn persisted(&mut self, last: &LogPosition) {
        self.tail.persisted(last);
    }

    /// Returns whether some entries are not known to be durable.
    pub fn has_unpersisted(&self) -> bool {
        self.tail.has_unpersisted()
    }

    /// Returns the entries of `[low, high)`, at least one, and at most about `max_bytes` of them.
    ///
    /// # Errors
    /// When the disk refuses the read or an entry is missing.
    pub fn read(&self, low: u64, high: u64, max_bytes: u64) -> Result<Vec<Entry>, Fatal> {
        let mut entries = Vec::new();
        let on_disk = self.tail.first_index().unwrap_or(high).min(high);
        if low < on_disk {
            entries = stored_entries(&self.engine, low..on_disk, max_bytes)?;
        }
        let next = low + entries.len() as u64;
        if next >= on_disk {
            let mut bytes = 0;
            let fits = |entry: &&Entry| {
                // Includes the first entry beyond the limit, so that `limit_size` decides.
                let fits = bytes <= max_bytes;
                bytes += u64::from(entry.compute_size());
                fits
            };
            entries.extend(self.tail.range(next, high).take_while(fits).cloned());
        }
        limit_size(&mut entries, Some(max_bytes));
        if entries.is_empty() && low < high {
            return Err(Fatal::corrupt(format!("raft log entry {low} is missing")));
        }
        Ok(entries)
    }

    /// Returns the entries of `[low, high)`, the normal ones without their data.
    fn skim(&self, low: u64, high: u64) -> Result<Vec<Entry>, Fatal> {
        let mut entries = Vec::new();
        while low + (entries.len() as u64) < high {
            for mut entry in self.read(low + entries.len() as u64, high, SKIM_BYTES)? {
                if entry.get_entry_type() == EntryType::EntryNormal {
                    entry.data = Bytes::new();
                }
                entries.push(entry);
            }
        }
        Ok(entries)
    }

    /// Returns the term of the entry at `index`, or of the truncation point.
    ///
    /// # Errors
    /// When the disk refuses the read or the entry is missing.
    pub fn term_at(&self, index: u64) -> Result<u64, Fatal> {
        if index == self.truncated.index {
            return Ok(self.truncated.term);
        }
        if let Some(entry) = self.tail.get(index) {
            return Ok(entry.term);
        }
        match self.engine.get(Family::Entries, &keys::entry(index))? {
            Some(value) => Ok(decode_entry(&value, index)?.term),
            None => Err(Fatal::corrupt(format!("raft log entry {index} is missing"))),
        }
    }
}

impl<E: Engine> Storage for RaftLog<E> {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState { hard_state: self.hard_state.clone(), conf_state: self.conf_state.clone() })
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.truncated.index {
            return Err(Error::Store(StorageError::Compacted));
        }
        if high > self.last_index + 1 {
            return Err(Error::Store(StorageError::Unavailable));
        }
        // Raft reads without a limit only to count the changes of members among all entries that are
        // not applied (`hup` and `maybe_commit_by_vote` in raft.rs). Those may be gigabytes.
        let Some(max_bytes) = max_size.into() else {
            return self.skim(low, high).map_err(store_error);
        };
        // Only reads for appends may be put off (`maybe_send_append` in raft.rs).
        let is_limited = context.can_async() && self.tail.get(low).is_none();
        let allowance = self.reread_allowance.get();
        if is_limited && allowance == 0 {
            return Err(Error::Store(StorageError::LogTemporarilyUnavailable));
        }
        let entries = self.read(low, high, max_bytes).map_err(store_error)?;
        if is_limited {
            self.reread_allowance.set(allowance.saturating_sub(encoded_bytes(&entries)));
        }
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index < self.truncated.index {
            return Err(Error::Store(StorageError::Compacted));
        }
        if index > self.last_index {
            return Err(Error::Store(StorageError::Unavailable));
        }
        self.term_at(index).map_err(store_error)
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.first())
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last_index)
    }

    /// Returns only a snapshot whose configuration includes the receiver. The receiver would ignore
    /// any other one, but still confirm it.
    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<Snapshot> {
        if let Some(Available { position, conf_state }) = &self.available {
            let named = conf_state.voters.contains(&to)
                || conf_state.learners.contains(&to)
                || mutant!(ReuseSnapshotForNewMember);
            if named && position.index >= request_index && position.index >= self.truncated.index {
                let mut snapshot = Snapshot::default();
                let metadata = snapshot.mut_metadata();
                metadata.index = position.index;
                metadata.term = position.term;
                metadata.set_conf_state(conf_state.clone());
                return Ok(snapshot);
            }
        }
        self.snapshot_wanted.set(true);
        Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable))
    }
}

fn encoded_bytes(entries: &[Entry]) -> u64 {
    entries.iter().map(|entry| u64::from(entry.compute_size())).sum()
}

fn store_error(fatal: Fatal) -> Error {
    Error::Store(StorageError::Other(Box::new(fatal)))
}
