//! Tracks the writes in flight to the log thread and the entries in flight to the apply thread.
//! Their size is the measure for backpressure: beyond a limit, proposals are refused.

use std::collections::VecDeque;

use protobuf::Message as _;
use raft::eraftpb::{ConfChangeType, ConfChangeV2, Entry, EntryType, HardState, Message};

use super::{Effect, Replica};
use crate::{error::Fatal, proto::LogPosition, raftlog::DurableState, storage::Engine};

/// Maximum bytes read back from the log at once.
const APPLY_CHUNK_BYTES: u64 = 4 << 20;

/// A write in flight to the raft database.
#[derive(Debug, Default)]
pub(super) struct Write {
    /// Number of the persist effect.
    pub number: u64,
    /// Number of the last raft `Ready` that is durable once this write is.
    pub ready: Option<u64>,
    /// Raft's term, vote and commit index that become durable with this write.
    pub hard_state: Option<HardState>,
    /// Index of the first entry or, for a snapshot, the index after the snapshot. This write
    /// replaces everything in the log from there on.
    pub first: Option<u64>,
    /// The last entry of the write.
    pub last: Option<LogPosition>,
    /// Position of the snapshot that this write installs.
    pub install: Option<LogPosition>,
    /// Messages that may leave only once this write is durable.
    pub messages: Vec<Message>,
    /// Bytes of its entries.
    pub bytes: usize,
    /// The tick at which it was begun.
    pub born: u64,
}

impl Write {
    fn commit(&self) -> u64 {
        self.hard_state.as_ref().map_or(0, |hard_state| hard_state.commit)
    }
}

/// Writes in flight, oldest first.
#[derive(Debug, Default)]
pub(super) struct WritesInFlight {
    writes: VecDeque<Write>,
    bytes: usize,
    last_number: u64,
    durable: DurableState,
    written_commit: u64,
    durable_commit: u64,
    max_bytes: usize,
}

impl WritesInFlight {
    /// Returns an empty queue after a start, with the state that was found on disk.
    pub fn new(durable: DurableState, commit: u64, max_bytes: usize) -> Self {
        let (written_commit, durable_commit) = (commit, commit);
        Self { durable, written_commit, durable_commit, max_bytes, ..Self::default() }
    }

    /// Returns the newest commit index that is on disk or in flight to it.
    pub fn written_commit(&self) -> u64 {
        self.written_commit
    }

    /// Returns the newest commit index known to survive a crash.
    pub fn durable_commit(&self) -> u64 {
        self.durable_commit
    }

    /// Returns the term, vote and last entry known to survive a crash.
    pub fn durable(&self) -> DurableState {
        self.durable
    }

    /// Returns the number for the next persist effect.
    pub fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    pub fn push(&mut self, write: Write) {
        self.bytes += write.bytes;
        self.written_commit = self.written_commit.max(write.commit());
        self.writes.push_back(write);
    }

    /// Attaches the messages of a `Ready` that has nothing to write to the newest write, because
    /// they must not overtake it. Returns the messages if no write is in flight.
    pub fn attach(&mut self, ready: u64, messages: Vec<Message>) -> Option<Vec<Message>> {
        let Some(last) = self.writes.back_mut() else { return Some(messages) };
        last.ready = Some(ready);
        last.messages.extend(messages);
        None
    }

    /// Removes and returns the oldest write if it is durable with write `number`, and no write
    /// still in flight replaces its entries.
    ///
    /// A later write may replace these entries, and a third one may bring them back with the same
    /// terms. Raft would then treat them as durable, although a crash between those two writes
    /// would lose them. So a replaced write waits until the write that replaces it is durable.
    pub fn pop(&mut self, number: u64) -> Option<Write> {
        let oldest = self.writes.front().filter(|write| write.number <= number)?;
        let last = oldest.last.map_or(0, |last| last.index);
        let mut later = self.writes.iter().skip_while(|write| write.number <= number);
        if later.any(|write| write.first.is_some_and(|first| first <= last))
            && !mutant!(TrustReplacedWrite)
        {
            return None;
        }
        self.writes.pop_front().inspect(|write| {
            self.bytes -= write.bytes;
            self.durable_commit = self.durable_commit.max(write.commit());
            if let Some(HardState { term, vote, .. }) = write.hard_state {
                (self.durable.term, self.durable.vote) = (term, vote);
            }
            if let Some(last) = write.last.or(write.install) {
                self.durable.last = last;
            }
        })
    }

    pub fn is_idle(&self) -> bool {
        self.writes.is_empty()
    }

    pub fn is_full(&self) -> bool {
        self.bytes > self.max_bytes && !mutant!(NoFlowControl)
    }

    /// Returns the number of ticks since the oldest write was begun.
    pub fn oldest_age(&self, now: u64) -> u64 {
        let oldest = self.writes.front().filter(|_| !mutant!(LeadDespiteStall));
        oldest.map_or(0, |write| now - write.born)
    }
}

/// Entries that were handed to the state machine together.
#[derive(Debug)]
struct Batch {
    last_index: u64,
    bytes: usize,
    /// Tick from which on a stall is measured: when the batch was handed out, or when the state
    /// machine last made progress after that.
    begun: u64,
}

/// Committed entries on their way to the state machine.
///
/// Invariant: applied index <= `handed_out` <= `committed`.
#[derive(Debug)]
pub(super) struct AppliesInFlight {
    under_way: VecDeque<Batch>,
    bytes: usize,
    max_bytes: usize,
    /// Index up to which everything was handed to the state machine.
    handed_out: u64,
    /// Index up to which everything is committed and may be handed out.
    committed: u64,
    /// Index of the last installed snapshot.
    installed: u64,
    /// Index of this member's own removal, if that was held back.
    removal: u64,
}

impl AppliesInFlight {
    pub fn new(applied: u64, max_bytes: usize) -> Self {
        Self {
            under_way: VecDeque::new(),
            bytes: 0,
            max_bytes,
            handed_out: applied,
            committed: applied,
            installed: 0,
            removal: 0,
        }
    }

    pub fn is_full(&self) -> bool {
        self.bytes > self.max_bytes && !mutant!(NoFlowControl)
    }

    /// Returns the index of the last snapshot installed since the start, or 0.
    pub fn installed_index(&self) -> u64 {
        self.installed
    }

    /// Records that a snapshot of this index will replace the state machine.
    pub fn install(&mut self, index: u64) {
        self.installed = index;
        self.handed_out = index;
        self.committed = index;
    }

    /// Records that the state machine has applied everything up to this index.
    pub fn applied(&mut self, index: u64, now: u64) {
        while let Some(batch) = self.under_way.pop_front_if(|batch| batch.last_index <= index) {
            self.bytes -= batch.bytes;
        }
        // The state machine has made progress, even if only within a batch.
        if let Some(next) = self.under_way.front_mut() {
            next.begun = now;
        }
    }

    /// Returns the number of ticks for which the state machine has made no progress although it has
    /// entries to apply. Counts from `since` at the earliest.
    pub fn oldest_age(&self, now: u64, since: u64) -> u64 {
        let oldest = self.under_way.front().filter(|_| !mutant!(LeadDespiteApplyStall));
        oldest.map_or(0, |batch| now - batch.begun.max(since))
    }

    fn hand_out(&mut self, entries: Vec<Entry>, now: u64, effects: &mut Vec<Effect>) {
        let Some(last) = entries.last() else { return };
        let bytes = entries.iter().map(|entry| entry.data.len() + 64).sum();
        self.handed_out = last.index;
        self.under_way.push_back(Batch { last_index: last.index, bytes, begun: now });
        self.bytes += bytes;
        effects.push(Effect::Apply(entries));
    }
}

impl<E: Engine> Replica<E> {
    /// Hands committed entries to the state machine, or leaves them in the log while too much is in
    /// flight.
    pub(super) fn hand_out(&mut self, entries: Vec<Entry>, effects: &mut Vec<Effect>) {
        let Some(last) = entries.last() else { return };
        let behind = self.applying.handed_out < self.applying.committed;
        self.applying.committed = last.index;
        if !behind && !self.applying.is_full() {
            self.hand_out_up_to_removal(entries, effects);
        }
    }

    /// Reads the entries that were left in the log, and hands them to the state machine.
    pub(super) fn hand_out_deferred(&mut self, effects: &mut Vec<Effect>) -> Result<(), Fatal> {
        while self.applying.handed_out < self.applying.committed && !self.applying.is_full() {
            let (low, high) = (self.applying.handed_out + 1, self.applying.committed + 1);
            if low == self.applying.removal && !self.may_leave(low) {
                self.hand_over("this member was removed");
                break;
            }
            let chunk = APPLY_CHUNK_BYTES.min(self.options.max_apply_bytes as u64);
            let entries = self.node.store().read(low, high, chunk)?;
            self.hand_out_up_to_removal(entries, effects);
        }
        Ok(())
    }

    /// Returns the index of this member's own removal among the entries that it has not applied
    /// yet, or 0 if there is none.
    pub(super) fn own_removal(&self) -> Result<u64, Fatal> {
        let log = self.node.store();
        let (mut low, high) = (log.first().max(self.applied.index + 1), log.last() + 1);
        while low < high {
            let entries = log.read(low, high, APPLY_CHUNK_BYTES)?;
            if let Some(removal) = entries.iter().find(|entry| removes(entry, self.options.id)) {
                return Ok(removal.index);
            }
            low += entries.len() as u64;
        }
        Ok(0)
    }

    /// Hands out the entries, but stops before this member's own removal if the member may not
    /// leave yet.
    fn hand_out_up_to_removal(&mut self, mut entries: Vec<Entry>, effects: &mut Vec<Effect>) {
        let own = self.options.id;
        if let Some(at) = entries.iter().position(|entry| removes(entry, own))
            && !self.may_leave(entries[at].index)
        {
            self.applying.removal = entries[at].index;
            entries.truncate(at);
        }
        self.applying.hand_out(entries, self.now, effects);
    }

    /// Returns whether this member may apply its own removal at `index`, and so leave the cluster.
    ///
    /// It may do so only once another leader has reported the removal as committed. A member that
    /// leads when its removal is committed may be the only one that knows of the commit. The others
    /// would then wait for its vote for ever. A sole voter has no other to wait for: its removal
    /// will be refused.
    fn may_leave(&self, index: u64) -> bool {
        mutant!(LeaveBeforeOthersKnow)
            || index <= self.told_commit
            || (self.applied.index + 1 == index && self.is_sole_voter())
    }
}

/// Returns whether this entry proposes to remove the member `id`.
fn removes(entry: &Entry, id: u64) -> bool {
    if entry.get_entry_type() != EntryType::EntryConfChangeV2 {
        return false;
    }
    ConfChangeV2::parse_from_bytes(&entry.data).is_ok_and(|change| {
        change.get_changes().iter().any(|single| {
            single.node_id == id && single.get_change_type() == ConfChangeType::RemoveNode
        })
    })
}
