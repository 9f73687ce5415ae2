//! Writes the raft database, and recovers its content at start.

use std::{ops::Bound, slice};

use bytes::Bytes;
use prost::Message as _;
use protobuf::Message as _;
use raft::eraftpb::{Entry, HardState};

use super::{CEILING, DurableState, PeerStates, Persist, TermHistory};
use crate::{
    error::Fatal,
    proto::{self, FoundingRecord, Identity, LogPosition},
    storage::{Batch, Engine, Family, keys},
    version,
};

/// The position after which the log of every founder starts, so that all of them start from
/// the same configuration.
pub const FOUNDING_POSITION: LogPosition = LogPosition { index: 1, term: 1 };

/// Returns the name of the state directory whose initial content was the state at `index`.
pub fn state_dir(index: u64) -> String {
    format!("state-{index}")
}

/// The single writer of the raft database.
#[derive(Debug)]
pub struct LogWriter<E> {
    engine: E,
    /// Index of the last stored entry, 0 if there is none.
    last_index: u64,
}

impl<E: Engine> LogWriter<E> {
    /// Creates a writer that continues after the recovered log.
    pub fn new(engine: E, recovered: &Recovered) -> Self {
        Self { engine, last_index: recovered.last.index }
    }

    /// Writes a group of changes as one batch (group commit). Syncs it if any of them requires
    /// that. When this returns, all of them may be confirmed.
    ///
    /// Invariant: the batch is atomic, so a crash never parts entries from their hard state.
    ///
    /// # Errors
    /// When the disk refuses the write. Then no change of the group may be confirmed, now or later.
    pub fn write(&mut self, group: &[Persist]) -> Result<(), Fatal> {
        let mut batch = Batch::default();
        for persist in group {
            self.encode(persist, &mut batch)?;
        }
        if batch.is_empty() {
            return Ok(());
        }
        let sync = group.iter().any(|persist| persist.sync) && !mutant!(SkipFsync);
        self.engine.write(batch, sync)
    }

    /// Adds one change to a batch. The order matters: later steps overwrite earlier ones.
    ///
    /// Invariant: the stored entries follow the truncated position without a gap, and none lies
    /// beyond `last_index`.
    fn encode(&mut self, persist: &Persist, batch: &mut Batch) -> Result<(), Fatal> {
        // 1. A snapshot replaces the whole log and selects its state directory.
        if let Some(position) = persist.install {
            batch.delete_range(
                Family::Entries,
                keys::entry(0).to_vec(),
                keys::entry(u64::MAX).to_vec(),
            );
            batch.put(Family::State, keys::SNAPSHOT, position.encode_to_vec());
            batch.put(Family::State, keys::TRUNCATED, position.encode_to_vec());
            if !mutant!(InstallKeepsState) {
                batch.put(Family::State, keys::LIVE_STATE, state_dir(position.index));
            }
            self.last_index = 0;
        }
        // 2. Append, and delete the rest of a former leader's longer log.
        if let (Some(first), Some(last)) = (persist.entries.first(), persist.entries.last()) {
            debug_assert!(self.last_index == 0 || first.index <= self.last_index + 1);
            for entry in &persist.entries {
                let value = entry.write_to_bytes().map_err(encoding)?;
                batch.put(Family::Entries, keys::entry(entry.index).to_vec(), value);
            }
            if last.index < self.last_index && !mutant!(KeepReplacedEntries) {
                batch.delete_range(
                    Family::Entries,
                    keys::entry(last.index + 1).to_vec(),
                    keys::entry(self.last_index + 1).to_vec(),
                );
            }
            self.last_index = last.index;
        }
        // 3. Store term, vote and commit index.
        if let Some(hard_state) = &persist.hard_state {
            let value = hard_state.write_to_bytes().map_err(encoding)?;
            batch.put(Family::State, keys::HARD_STATE, value);
        }
        // 4. Truncate the entries that the durable state no longer needs.
        if let Some(position) = persist.compact {
            batch.put(Family::State, keys::TRUNCATED, position.encode_to_vec());
            batch.delete_range(
                Family::Entries,
                keys::entry(0).to_vec(),
                keys::entry(position.index + 1).to_vec(),
            );
        }
        if let Some(history) = persist.term_history.as_ref().filter(|_| !mutant!(ForgetTermHistory))
        {
            batch.put(Family::State, keys::TERM_HISTORY, history.encode(0));
        }
        if let Some(peer_states) = &persist.peer_states {
            let value = proto::PeerStates::from(&**peer_states).encode_to_vec();
            batch.put(Family::State, keys::PEER_STATES, value);
        }
        Ok(())
    }
}

/// Consecutive entries of about [`Stretch::BYTES`], or of less at the end of the log.
#[derive(Debug, Clone, Copy)]
pub struct Stretch {
    /// Index of the last of them.
    pub last: u64,
    /// Their size.
    pub bytes: u64,
}

impl Stretch {
    /// Size from which on the next entry begins a new stretch.
    pub const BYTES: u64 = 1 << 20;
}

/// Content of the raft database at start.
#[derive(Debug, Clone, Default)]
pub struct Recovered {
    /// This member's identity; `None` before it belongs to a cluster.
    pub identity: Option<Identity>,
    /// This member's incarnation, a random number drawn at its very first start.
    pub incarnation: Option<u64>,
    /// The bootstrap record that this founder has agreed to.
    pub prepared: Option<FoundingRecord>,
    /// The stored term, vote and commit index.
    pub hard_state: HardState,
    /// The log starts after this position.
    pub truncated: LogPosition,
    /// Position of the last installed snapshot.
    pub snapshot: LogPosition,
    /// Position of the last entry, or `truncated` if there is none.
    pub last: LogPosition,
    /// Sizes of the entries, in their order.
    pub stretches: Vec<Stretch>,
    /// History of the log, with the stored commit index.
    pub term_history: TermHistory,
    /// Name of the live state directory.
    pub live_state: Option<String>,
    /// The durable raft state that the other members are known to have.
    pub peer_states: PeerStates,
}

impl Recovered {
    /// Reads and verifies the database. The log must be contiguous, its terms must not decrease,
    /// and none may exceed the stored term.
    ///
    /// # Errors
    /// When the disk refuses a read or the content contradicts itself.
    pub fn read<E: Engine>(engine: &E) -> Result<Self, Fatal> {
        check_format(engine)?;
        let mut recovered = Self {
            identity: message(engine, keys::IDENTITY, "identity")?,
            prepared: message(engine, keys::FOUNDING, "founding record")?,
            truncated: message(engine, keys::TRUNCATED, "truncation point")?.unwrap_or_default(),
            snapshot: message(engine, keys::SNAPSHOT, "snapshot position")?.unwrap_or_default(),
            ..Self::default()
        };
        let peer_states: Option<proto::PeerStates> =
            message(engine, keys::PEER_STATES, "memory of the other members' promises")?;
        recovered.peer_states = peer_states.unwrap_or_default().into();
        if let Some(value) = engine.get(Family::State, keys::INCARNATION)? {
            recovered.incarnation = Some(number(&value, "incarnation")?);
        }
        if let Some(value) = engine.get(Family::State, keys::HARD_STATE)? {
            recovered.hard_state =
                HardState::parse_from_bytes(&value).map_err(|e| damaged("hard state", e))?;
        }
        if let Some(value) = engine.get(Family::State, keys::LIVE_STATE)? {
            let name = String::from_utf8(value.to_vec());
            recovered.live_state = Some(name.map_err(|e| damaged("state directory name", e))?);
        }
        let history = engine.get(Family::State, keys::TERM_HISTORY)?;
        let history = history.and_then(|value| TermHistory::decode(&value));
        let history = history.filter(|history| history.commit() == recovered.truncated);
        recovered.term_history = history.unwrap_or_default().up_to(recovered.truncated);
        recovered.verify(engine)?;
        Ok(recovered)
    }

    /// Finds the end of the log, and checks that the stored values are consistent.
    fn verify<E: Engine>(&mut self, engine: &E) -> Result<(), Fatal> {
        let HardState { term, commit, .. } = self.hard_state;
        check_position("hard state", LogPosition { index: commit, term })?;
        check_position("snapshot position", self.snapshot)?;
        check_position("truncation point", self.truncated)?;
        (self.last, self.stretches) = verify_entries(engine, &mut self.term_history)?;
        self.term_history.commit_to(commit);
        let LogPosition { index, term: last_term } = self.last;
        if commit > index {
            return Err(Fatal::corrupt(format!(
                "the raft log ends at index {index} but index {commit} was committed"
            )));
        }
        if term < last_term {
            return Err(Fatal::corrupt(format!(
                "the stored term is {term} but the last entry of the raft log is of term \
                 {last_term}"
            )));
        }
        Ok(())
    }

    /// Returns the durable raft state of this member, on which other members rely.
    pub fn durable_state(&self) -> DurableState {
        let HardState { term, vote, .. } = self.hard_state;
        DurableState { term, vote, last: self.last }
    }
}

fn check_position(name: &str, position: LogPosition) -> Result<(), Fatal> {
    let LogPosition { index, term } = position;
    if index < CEILING && term < CEILING {
        return Ok(());
    }
    Err(Fatal::corrupt(format!(
        "the stored {name} has index {index} and term {term}, which are out of range"
    )))
}

/// Checks that the entries are contiguous, and adds them to the history of the truncated ones.
/// Returns the last position and the sizes of the entries.
fn verify_entries<E: Engine>(
    engine: &E,
    history: &mut TermHistory,
) -> Result<(LogPosition, Vec<Stretch>), Fatal> {
    let mut last = history.commit();
    let from = Bytes::copy_from_slice(&keys::entry(last.index + 1));
    let mut stretches: Vec<Stretch> = Vec::new();
    for pair in engine.scan(Family::Entries, (Bound::Included(from), Bound::Unbounded)) {
        let (key, value) = pair?;
        let index = keys::entry_index(&key)?;
        let entry = decode_entry(&value, index)?;
        if index != last.index + 1 || entry.index != index || entry.term < last.term {
            return Err(Fatal::corrupt(format!(
                "the raft log is not contiguous: entry {index} (stored as {} of term {}) follows \
                 entry {} of term {}",
                entry.index, entry.term, last.index, last.term
            )));
        }
        last = LogPosition { index, term: entry.term };
        history.append(slice::from_ref(&entry));
        let open = stretches.pop_if(|stretch| stretch.bytes < Stretch::BYTES);
        let bytes = open.map_or(0, |stretch| stretch.bytes) + value.len() as u64;
        stretches.push(Stretch { last: index, bytes });
    }
    Ok((last, stretches))
}

/// Makes this member a founder of the recorded cluster. From then on it votes. The state
/// directory must already durably hold the initial state.
///
/// # Errors
/// When the disk refuses the write.
pub fn found<E: Engine>(engine: &E, identity: &Identity, state_dir: &str) -> Result<(), Fatal> {
    let hard_state = HardState {
        term: FOUNDING_POSITION.term,
        commit: FOUNDING_POSITION.index,
        ..HardState::default()
    };
    let mut batch = identity_batch(identity, state_dir);
    batch.put(Family::State, keys::TRUNCATED, FOUNDING_POSITION.encode_to_vec());
    batch.put(Family::State, keys::HARD_STATE, hard_state.write_to_bytes().map_err(encoding)?);
    engine.write(batch, true)
}

/// Makes this member join a running cluster, with an empty log.
///
/// # Errors
/// When the disk refuses the write.
pub fn join<E: Engine>(engine: &E, identity: &Identity, state_dir: &str) -> Result<(), Fatal> {
    engine.write(identity_batch(identity, state_dir), true)
}

/// Stores the incarnation of this member's very first start.
///
/// # Errors
/// When the disk refuses the write.
pub fn store_incarnation<E: Engine>(engine: &E, incarnation: u64) -> Result<(), Fatal> {
    let mut batch = Batch::default();
    put_format(&mut batch);
    batch.put(Family::State, keys::INCARNATION, incarnation.to_be_bytes().to_vec());
    engine.write(batch, true)
}

/// Stores the bootstrap record that this founder agrees to. It never agrees to another one.
///
/// # Errors
/// When the disk refuses the write.
pub fn store_prepared<E: Engine>(engine: &E, record: &FoundingRecord) -> Result<(), Fatal> {
    let mut batch = Batch::default();
    batch.put(Family::State, keys::FOUNDING, record.encode_to_vec());
    engine.write(batch, true)
}

fn identity_batch(identity: &Identity, state_dir: &str) -> Batch {
    let mut batch = Batch::default();
    put_format(&mut batch);
    batch.put(Family::State, keys::IDENTITY, identity.encode_to_vec());
    batch.put(Family::State, keys::INCARNATION, identity.incarnation.to_be_bytes().to_vec());
    batch.put(Family::State, keys::LIVE_STATE, state_dir.to_owned());
    batch
}

fn put_format(batch: &mut Batch) {
    let version = keys::RAFT_FORMAT_VERSION.to_be_bytes().to_vec();
    batch.put(Family::State, keys::FORMAT, version);
}

/// Checks the format version. It is stored together with the incarnation, which is written first.
fn check_format<E: Engine>(engine: &E) -> Result<(), Fatal> {
    let Some(value) = engine.get(Family::State, keys::FORMAT)? else {
        return match engine.get(Family::State, keys::INCARNATION)? {
            None => Ok(()),
            Some(_) => Err(Fatal::corrupt("the raft database has no format version")),
        };
    };
    let stored = <[u8; 4]>::try_from(&value[..]).map_err(|e| damaged("format version", e))?;
    let newest = keys::RAFT_FORMAT_VERSION;
    version::check_stored("the raft database", u32::from_be_bytes(stored), newest..=newest)
}

pub(super) fn decode_entry(value: &[u8], index: u64) -> Result<Entry, Fatal> {
    Entry::parse_from_bytes(value).map_err(|e| damaged(&format!("raft log entry {index}"), e))
}

fn message<E: Engine, M: prost::Message + Default>(
    engine: &E,
    key: &[u8],
    name: &str,
) -> Result<Option<M>, Fatal> {
    let Some(value) = engine.get(Family::State, key)? else { return Ok(None) };
    M::decode(value).map(Some).map_err(|e| damaged(name, e))
}

fn number(value: &[u8], name: &str) -> Result<u64, Fatal> {
    let bytes = value.try_into().map_err(|e| damaged(name, e))?;
    Ok(u64::from_be_bytes(bytes))
}

fn damaged(what: &str, cause: impl std::fmt::Display) -> Fatal {
    Fatal::corrupt(format!("the stored {what} cannot be decoded: {cause}"))
}

fn encoding(cause: protobuf::ProtobufError) -> Fatal {
    Fatal::corrupt(format!("a raft message cannot be encoded: {cause}"))
}
