//! Decides when snapshots are made and sent, and how far the log is compacted.

use std::collections::{BTreeMap, btree_map::Entry};

use raft::{SnapshotStatus, eraftpb::Message};

use super::{Effect, Replica, SnapshotMade, in_flight::Write};
use crate::{
    error::Fatal,
    machine,
    proto::LogPosition,
    raftlog::{Persist, Space},
    storage::Engine,
};

/// Bytes of log after which a snapshot is made, however few entries they hold.
const MAX_LOG_BYTES: u64 = 256 << 20;

/// Maximum number of entries kept in the log behind a snapshot by default, for followers that lag a
/// little. Fewer are kept if snapshots are more frequent.
const MAX_TAIL_ENTRIES: u64 = 5_000;

/// Approximate maximum of bytes kept in the log behind a snapshot.
const MAX_TAIL_BYTES: u64 = 64 << 20;

/// Bytes of log after a snapshot beyond which the snapshot is no longer sent. Making a newer one
/// takes less time than a receiver needs to catch up on that much log.
const MAX_GAP_BYTES: u64 = 32 << 20;

/// Number of election timeouts after which a transfer whose outcome was never reported counts as
/// failed, so that no follower is stuck for ever. A transfer gets as much again for each GiB.
const TRANSFER_TIMEOUT: u64 = 3_600;

#[derive(Debug)]
struct SnapshotTransfer {
    position: LogPosition,
    born: u64,
}

/// A member that has just received a snapshot, and is catching up on the entries written meanwhile.
#[derive(Debug)]
struct CatchUp {
    /// Index of the snapshot.
    index: u64,
    /// Tick until which the log keeps the entries that this member needs. It gets as much time as
    /// the transfer took, because about as much was written in that time as it has to catch up on.
    until: u64,
}

/// The latest snapshots, and the transfers in progress.
#[derive(Debug)]
pub(super) struct Snapshots {
    /// Whether the state machine is making a snapshot.
    making: bool,
    /// Applied index of the last snapshot made or installed. At start, the index before the first
    /// log entry.
    last_made: u64,
    /// Index of the newest snapshot made or installed.
    newest: u64,
    /// Bytes appended to the log since the last snapshot.
    appended: u64,
    /// Transfers in progress, by receiver.
    transfers: BTreeMap<u64, SnapshotTransfer>,
    /// Receivers that are catching up after their transfer.
    following: BTreeMap<u64, CatchUp>,
    /// Index up to which every member and the archive have the log, as known to any leader. At start,
    /// the index before the first log entry, so that the log is kept for a member that is away.
    held: u64,
    /// Index up to which the archive has the log, as known to this member; at least `held`.
    archived: u64,
    /// Newest index up to which the state is known to be durable.
    durable: u64,
}

impl Snapshots {
    pub fn new(truncated: u64, installed: u64, applied: u64) -> Self {
        Self {
            making: false,
            last_made: truncated,
            newest: installed,
            appended: 0,
            transfers: BTreeMap::new(),
            following: BTreeMap::new(),
            held: truncated,
            archived: truncated,
            durable: applied,
        }
    }

    pub fn newest_index(&self) -> u64 {
        self.newest
    }

    /// Records a leader's report of the index up to which every member has the log. The report
    /// stays true, except for members that join later, and those take a snapshot first.
    pub fn held(&mut self, index: u64) {
        self.held = self.held.max(index);
        self.archived(index);
    }

    pub fn archived(&mut self, index: u64) {
        self.archived = self.archived.max(index);
    }

    pub fn appended(&mut self, bytes: u64) {
        self.appended += bytes;
    }

    pub fn installed(&mut self, index: u64) {
        self.newest = index;
        self.last_made = index;
        self.appended = 0;
    }
}

impl<E: Engine> Replica<E> {
    /// Requests a snapshot when enough was applied or written since the last one, or when a
    /// follower needs a snapshot and none is available.
    pub(super) fn want_snapshot(&mut self, effects: &mut Vec<Effect>) {
        // Raft forgets the progress of the members with the term.
        self.snapshots.held(self.held_by_all());
        if self.snapshots.appended > MAX_GAP_BYTES {
            self.node.mut_store().withdraw_snapshot();
        }
        let wanted = self.node.store().take_snapshot_wanted();
        // The snapshot that is being installed will be newer than the present state.
        if self.snapshots.making || self.is_restoring() {
            return;
        }
        let since = self.applied.index.saturating_sub(self.snapshots.last_made);
        let due = since >= self.options.snapshot_count || self.snapshots.appended > MAX_LOG_BYTES;
        if self.applied.index > 0 && (wanted || due) {
            self.snapshots.making = true;
            effects.push(Effect::MakeSnapshot);
        }
    }

    /// Offers a new snapshot to followers, and compacts the log behind it. Everything up to the
    /// snapshot is durable without the log.
    pub(super) fn snapshot_made(
        &mut self,
        made: &SnapshotMade,
        effects: &mut Vec<Effect>,
    ) -> Result<(), Fatal> {
        self.snapshots.making = false;
        // This snapshot was requested before one from the leader replaced the state.
        if made.position.index < self.snapshots.last_made {
            return Ok(());
        }
        let index = made.position.index;
        let kept_after = self.kept_after(index);
        self.snapshots.durable = self.snapshots.durable.max(index);
        self.snapshots.last_made = made.position.index;
        self.snapshots.newest = self.snapshots.newest.max(made.position.index);
        self.snapshots.appended = 0;
        let conf_state = machine::conf_state(&made.members);
        self.node.mut_store().offer_snapshot(made.position, conf_state);
        self.compact(mutant!(TruncatePastDurable, kept_after, self.applied.index), effects)
    }

    /// Returns the index after which the log is kept behind a snapshot of this index.
    fn kept_after(&self, snapshot: u64) -> u64 {
        let retention = self.node.store().retention();
        let configured = self.options.catchup_entries.map(|count| snapshot.saturating_sub(count));
        let tail = configured
            .filter(|index| retention.has_room_for(*index))
            .unwrap_or_else(|| snapshot.saturating_sub(self.tail(snapshot)));
        // A follower knows only of the member that lags most. A new leader knows no more of a member
        // that has not answered it yet.
        let held = self.snapshots.held;
        let matched = self.node.raft.prs().iter().map(|(_, progress)| progress.matched);
        let positions = matched.map(|matched| if self.leads() { matched.max(held) } else { held });
        positions.filter(|index| retention.is_worth_keeping(*index)).fold(tail, u64::min)
    }

    /// Records the sizes that limit the log. Drops a long log that every member has by now, because
    /// in an idle cluster nothing else would.
    pub(super) fn measured(
        &mut self,
        space: Space,
        effects: &mut Vec<Effect>,
    ) -> Result<(), Fatal> {
        self.node.mut_store().measured(space);
        if self.node.store().retention().log_bytes() <= MAX_TAIL_BYTES {
            return Ok(());
        }
        self.shorten(self.snapshots.durable, effects)
    }

    /// Returns whether this member has so much left to apply that another one should lead.
    pub(super) fn is_catching_up(&self) -> bool {
        self.is_far_behind(self.applied.index)
    }

    /// Returns whether a member that has applied the log up to `applied` is catching up.
    pub(super) fn is_far_behind(&self, applied: u64) -> bool {
        let retention = self.node.store().retention();
        let uncommitted = retention.bytes_after(self.node.raft.raft_log.committed);
        retention.bytes_after(applied) > uncommitted + self.options.max_backlog_bytes
    }

    /// Compacts the log now that the state machine is durable up to `index`. Entries that every
    /// member has are of no more use, and should be dropped before they are written to table files.
    pub(super) fn shorten(&mut self, index: u64, effects: &mut Vec<Effect>) -> Result<(), Fatal> {
        self.snapshots.durable = self.snapshots.durable.max(index);
        self.compact(index.min(self.held_by_all()), effects)
    }

    /// Returns the index up to which every member and the archive have the log, as far as this member
    /// knows. Heartbeats carry it, so that the next leader still has what the archive lacks.
    pub(super) fn held_by_all(&self) -> u64 {
        if !self.leads() {
            return self.snapshots.held;
        }
        let progress = self.node.raft.prs().iter();
        let matched = progress.map(|(_, progress)| progress.matched);
        matched.chain(self.archived()).min().unwrap_or_default()
    }

    fn archived(&self) -> Option<u64> {
        self.options.has_archive.then_some(self.snapshots.archived)
    }

    /// Returns how many entries to keep behind a snapshot of this index by default. Limits their
    /// number and their total size, which it estimates from the mean entry size since the last
    /// snapshot.
    fn tail(&self, snapshot: u64) -> u64 {
        let entries = snapshot.saturating_sub(self.snapshots.last_made);
        let small_enough = entries.saturating_mul(MAX_TAIL_BYTES) / self.snapshots.appended.max(1);
        (self.options.snapshot_count / 2).min(MAX_TAIL_ENTRIES).min(small_enough)
    }

    /// Compacts the log up to `index`, but never past a snapshot that is being sent. For some time
    /// it also keeps the entries that the receiver of a snapshot still lacks. Without them the
    /// receiver would need another snapshot, which takes as long. Only a disk that fills up is worse.
    fn compact(&mut self, index: u64, effects: &mut Vec<Effect>) -> Result<(), Fatal> {
        let now = self.now;
        self.snapshots.following.retain(|_, following| now < following.until);
        let prs = self.node.raft.prs();
        let received = self.snapshots.following.iter().filter_map(|(&id, following)| {
            prs.get(id).map(|progress| progress.matched.max(following.index))
        });
        let sending = self.snapshots.transfers.values().map(|transfer| transfer.position.index);
        let retention = self.node.store().retention();
        let needed = sending.chain(received).filter(|index| retention.has_room_for(*index));
        let unarchived = self.archived().filter(|index| retention.is_worth_archiving(*index));
        let target = needed.chain(unarchived).fold(index, u64::min);
        if target < self.node.store().first() {
            return Ok(());
        }
        let position = self.node.mut_store().compact(target)?;
        let number = self.persisting.next_number();
        self.persisting.push(Write { number, born: self.now, ..Write::default() });
        // This write is synced, so that the files with the dropped entries can be deleted at once.
        effects.push(Effect::Persist(Persist {
            number,
            compact: Some(position),
            term_history: Some(self.term_history.up_to(position)),
            sync: true,
            ..Persist::default()
        }));
        Ok(())
    }

    pub(super) fn send_snapshot(&mut self, message: Message, effects: &mut Vec<Effect>) {
        let metadata = message.get_snapshot().get_metadata();
        let position = LogPosition { index: metadata.index, term: metadata.term };
        let gib = self.node.store().retention().state_bytes() >> 30;
        let time_limit = (1 + gib) * TRANSFER_TIMEOUT * self.options.election_ticks as u64;
        if let Some(transfer) = self.snapshots.transfers.get(&message.to)
            && self.now - transfer.born < time_limit
        {
            // A transfer to this member is still running. If it ends with another snapshot than
            // raft now waits for, it is reported as a failure, and raft asks again.
            return;
        }
        slog::info!(
            self.logger,
            "sending the snapshot of index {} to member {}",
            position.index,
            message.to
        );
        let transfer = SnapshotTransfer { position, born: self.now };
        self.snapshots.transfers.insert(message.to, transfer);
        effects.push(Effect::SendSnapshot(message));
    }

    /// Reports the end of a transfer to raft, which pauses replication to the receiver until then.
    pub(super) fn snapshot_sent(&mut self, to: u64, position: LogPosition, success: bool) {
        let Entry::Occupied(sent) = self.snapshots.transfers.entry(to) else { return };
        if sent.get().position != position {
            return;
        }
        let took = self.now - sent.remove().born;
        if success {
            let until = self.now + took;
            self.snapshots.following.insert(to, CatchUp { index: position.index, until });
        }
        let awaited = self
            .node
            .raft
            .prs()
            .get(to)
            .is_some_and(|progress| progress.pending_snapshot == position.index);
        let status =
            if success && awaited { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
        let outcome = if success { "received" } else { "did not receive" };
        slog::info!(self.logger, "member {to} {outcome} the snapshot of index {}", position.index);
        self.node.report_snapshot(to, status);
    }
}
