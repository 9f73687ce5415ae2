//! The deterministic core of a member: raft, and every decision built on it.
//!
//! A [`Replica`] takes [`Event`]s and returns [`Effect`]s. It has no clock, no thread, no socket
//! and no randomness of its own. Time enters as events and randomness as a seed. The only disk
//! access is to the log, which it reads through [`RaftLog`]. The same code runs in production and
//! under the simulator.
//!
//! A runtime calls [`Replica::handle`] for each event and [`Replica::flush`] after each batch of
//! events. Requests that arrive together are then proposed together: one entry, one fsync, one
//! ReadIndex round.

mod announcements;
mod disk_pace;
mod early_reads;
mod effect;
mod elections;
mod event;
mod handover;
mod in_flight;
mod membership;
mod pacing;
mod peer_durability;
mod peer_versions;
mod priority;
mod proposals;
mod quorum;
mod reads;
mod ready;
mod removal;
mod renewals;
mod rivals;
mod snapshots;
mod status;
mod succession;
pub mod validate;

#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, sync::Arc};

use raft::{
    Config, RawNode, ReadOnlyOption, StateRole,
    eraftpb::{Message, MessageType},
};
use slog::{Drain as _, Level, LevelFilter, Logger};

use crate::{
    error::{Fatal, Rejected},
    machine::{self, AppliedBatch, command},
    proto::{Alarms, Command, LogPosition, Members, RequestId},
    raftlog::{RaftLog, TermHistory},
    storage::Engine,
    version::PROTOCOL,
};

pub use early_reads::Poll;
pub use effect::{Answer, Effect, Role};
pub use event::{Event, Restored, SnapshotMade};
pub use priority::DEFAULT_PRIORITY;
pub use status::Status;

use announcements::Announcements;
use elections::Elections;
use handover::Handover;
use in_flight::{AppliesInFlight, WritesInFlight};
use membership::Membership;
use pacing::Pacing;
use peer_durability::PeerDurability;
use proposals::{Proposals, Queued};
use reads::{Read, Reads};
use renewals::Renewals;
use snapshots::Snapshots;

/// Configuration of a replica.
#[derive(Debug, Clone)]
pub struct Options {
    /// This member's id, at least 1.
    pub id: u64,
    /// Random number of this start of the process.
    pub nonce: u64,
    /// Seed of the election timeouts.
    pub seed: u64,
    /// Ticks without a heartbeat after which a follower campaigns.
    pub election_ticks: usize,
    /// Ticks between heartbeats.
    pub heartbeat_ticks: usize,
    /// Applied entries between snapshots, at least 1.
    pub snapshot_count: u64,
    /// Entries behind a snapshot that are kept for members that lack them, whatever the size of the
    /// state. By default half of `snapshot_count`, within limits.
    pub catchup_entries: Option<u64>,
    /// Maximum bytes of commands in one entry. A larger command gets an entry of its own.
    pub max_entry_bytes: usize,
    /// Maximum bytes of entries that wait to become durable. Beyond it, proposals are refused.
    pub max_persist_bytes: usize,
    /// Maximum bytes of entries that wait to be applied. Beyond it, proposals are refused, and
    /// committed entries stay in the log until they can be read back and applied.
    pub max_apply_bytes: usize,
    /// Maximum bytes of commands that wait to be proposed, and of entries that wait for a quorum.
    /// Beyond it, proposals are refused. The appends in flight to a follower follow from it.
    pub max_replication_bytes: usize,
    /// Bytes of old entries that are read for one purpose between two calls of `flush`.
    pub max_reread_bytes: u64,
    /// Bytes of committed entries left to apply beyond which a member lets others lead if they can.
    pub max_backlog_bytes: u64,
    /// Newest protocol version that every member is known to support, because the applied entries
    /// need it.
    pub protocol: u32,
    /// Whether a removal is refused if too few of the remaining voters work.
    pub guards_removals: bool,
    /// The lead moves to members with a higher number. With 0, this member leads only if no other
    /// can.
    pub leader_priority: u16,
    /// Whether the log is kept for an archive, as it is for a member that lags.
    pub has_archive: bool,
}

impl Options {
    /// Returns the defaults: 10 ticks per election timeout, 10,000 entries per snapshot, 1 MiB per
    /// entry, 128 MiB waiting to be written, and 64 MiB each waiting for a quorum and to be applied.
    pub fn new(id: u64, nonce: u64, seed: u64) -> Self {
        Self {
            id,
            nonce,
            seed,
            election_ticks: 10,
            heartbeat_ticks: 1,
            snapshot_count: 10_000,
            catchup_entries: None,
            max_entry_bytes: 1 << 20,
            max_persist_bytes: 128 << 20,
            max_apply_bytes: 64 << 20,
            max_replication_bytes: 64 << 20,
            max_backlog_bytes: 256 << 20,
            max_reread_bytes: 4 << 20,
            protocol: PROTOCOL.oldest(),
            guards_removals: true,
            leader_priority: DEFAULT_PRIORITY,
            has_archive: false,
        }
    }

    fn raft(&self, applied: u64) -> Config {
        // Raft reads all appends that it may send to a lagging follower into memory at once.
        let max_inflight_msgs = (self.max_replication_bytes >> 19).clamp(16, 64);
        let append_bytes = self.max_replication_bytes / max_inflight_msgs;
        Config {
            id: self.id,
            election_tick: self.election_ticks,
            heartbeat_tick: self.heartbeat_ticks,
            applied,
            max_size_per_msg: append_bytes.min(ready::MAX_APPEND_BYTES) as u64,
            max_inflight_msgs,
            check_quorum: true,
            pre_vote: true,
            // Reads are confirmed by asking the other members. A leader lease would rely on the
            // clock, and a clock may stand still.
            read_only_option: mutant!(
                LeaseBasedRead,
                ReadOnlyOption::Safe,
                ReadOnlyOption::LeaseBased
            ),
            batch_append: true,
            // The replica sends the commit index itself if no other message has carried it (see
            // `announcements`).
            skip_bcast_commit: true,
            max_uncommitted_size: self.max_replication_bytes as u64,
            max_committed_size_per_ready: self.max_replication_bytes as u64 / 4,
            ..Config::default()
        }
    }
}

/// One member's raft node, with everything that is decided around it.
///
/// Invariants between the indexes of the log:
///
/// ```text
/// applied <= handed out to the state machine <= committed <= last index
/// durable commit <= written commit <= committed
/// ```
pub struct Replica<E: Engine> {
    options: Options,
    node: RawNode<RaftLog<E>>,
    logger: Logger,
    /// The cluster's members as of `applied`.
    members: Arc<Members>,
    /// The raised alarms as of `applied`.
    alarms: Arc<Alarms>,
    applied: LogPosition,
    /// Highest commit index received from another leader.
    told_commit: u64,
    proposals: Proposals,
    reads: Reads,
    pacing: Pacing,
    renewals: Renewals,
    /// Index to apply before this member's answer to a poll counts; see `early_reads`.
    fence: u64,
    membership: Membership,
    handover: Handover,
    persisting: WritesInFlight,
    applying: AppliesInFlight,
    snapshots: Snapshots,
    peer_durability: PeerDurability,
    announcements: Announcements,
    /// Ticks since the start.
    now: u64,
    /// Unix time in milliseconds; 0 until it is known.
    wall_clock_ms: u64,
    elections: Elections,
    /// Role last reported to the runtime.
    told: Role,
    stopping: bool,
    is_suspended: bool,
    /// History of the log as of raft's last `Ready`.
    term_history: TermHistory,
    /// Tick until which the last message of a rival is recent.
    rival_heard_until: u64,
    removed: bool,
}

impl<E: Engine> Replica<E> {
    /// Creates a replica that resumes from the stored log and state machine.
    ///
    /// # Errors
    /// When the stored state contradicts itself.
    pub fn new(
        options: Options,
        log: RaftLog<E>,
        applied: LogPosition,
        members: Arc<Members>,
        alarms: Arc<Alarms>,
        logger: Logger,
    ) -> Result<Self, Fatal> {
        let snapshots = Snapshots::new(log.first() - 1, log.installed_index(), applied.index);
        let (durable_state, peer_states) = log.recovered();
        let commit = log.hard_state().commit;
        let mut term_history = log.recovered_term_history();
        term_history.commit_to(commit);
        let persisting = WritesInFlight::new(durable_state, commit, options.max_persist_bytes);
        let config = options.raft(applied.index);
        // Raft logs every step of an election. Only its warnings and errors are kept; `tell_role`
        // logs the changes that matter.
        let quiet = LevelFilter::new(logger.clone(), Level::Warning).fuse();
        let cannot = |e| Fatal::corrupt(format!("raft cannot start from the stored state: {e}"));
        let mut node =
            RawNode::new(&config, log, &Logger::root(quiet, slog::o!())).map_err(cannot)?;
        if machine::conf_state(&members).voters == [options.id] {
            // A sole voter has no other member to wait for.
            node.campaign().map_err(cannot)?;
        }
        let told = Role { role: StateRole::Follower, term: node.raft.term, leader_id: 0 };
        let replica = Self {
            told_commit: 0,
            proposals: Proposals::default(),
            reads: Reads::new(options.id, options.nonce),
            pacing: Pacing::default(),
            renewals: Renewals::default(),
            fence: node.raft.raft_log.last_index(),
            membership: Membership::default(),
            handover: Handover::default(),
            persisting,
            applying: AppliesInFlight::new(applied.index, options.max_apply_bytes),
            snapshots,
            peer_durability: PeerDurability::new(peer_states),
            announcements: Announcements::default(),
            now: 0,
            wall_clock_ms: 0,
            elections: Elections::new(options.seed),
            told,
            stopping: false,
            is_suspended: false,
            term_history,
            rival_heard_until: 0,
            removed: false,
            options,
            node,
            logger,
            members,
            alarms,
            applied,
        };
        replica.report_corruption_mark(false);
        Ok(replica)
    }

    /// Handles one event. Some of its effects may wait for [`Replica::flush`].
    ///
    /// # Errors
    /// When this member can no longer keep raft's guarantees, and has to stop.
    pub fn handle(&mut self, event: Event, effects: &mut Vec<Effect>) -> Result<(), Fatal> {
        if self.removed {
            self.refuse(&event, effects);
            return Ok(());
        }
        match event {
            Event::Tick => self.tick(effects),
            Event::Time(now) => self.pacing.set_time(now),
            Event::WallClock(time_ms) => self.wall_clock_ms = time_ms,
            Event::Message(message) => self.step(*message),
            Event::Propose(command) => self.propose(command, None, effects),
            Event::ProposeFor(asker, command) => self.propose(command, Some(asker), effects),
            Event::Read(id) => self.read(Read { id, may_be_early: false }, effects),
            Event::ReadKeys(id) => self.read(Read { id, may_be_early: true }, effects),
            Event::PollPassed(poll) => self.release_polled(poll, effects),
            Event::Renew(id, leases) => self.renew(id, leases, effects),
            Event::TransferLeader(id, target) => self.transfer_leader(id, target, effects),
            Event::Cancel(id) => self.cancel(&id, effects),
            Event::Persisted(number) => self.persisted(number, effects),
            Event::Applied(batch) => return self.applied(batch, effects),
            Event::Durable(index) => return self.shorten(index, effects),
            Event::Measured(space) => return self.measured(space, effects),
            Event::Archived(index) => self.snapshots.archived(index),
            Event::Restored(restored) => self.restored(restored, effects),
            Event::SnapshotMade(made) => return self.snapshot_made(&made, effects),
            Event::SnapshotDropped => self.node.mut_store().withdraw_snapshot(),
            Event::SnapshotSent { to, position, success } => {
                self.snapshot_sent(to, position, success);
            }
            Event::Unreachable(id) => self.node.report_unreachable(id),
            Event::PortRefused(id) => self.port_refused(id),
            Event::Synced(took) => self.handover.disk_pace.synced(took),
            Event::Speaks { member, newest } => self.membership.peer_versions.heard(member, newest),
            Event::Announce => self.announce(),
            Event::Suspend(is_suspended) => self.is_suspended = is_suspended,
            Event::StepDown => {
                self.stopping = true;
                self.hand_over("this member is stopping");
            }
        }
        Ok(())
    }

    /// Finishes a batch of events: proposes queued commands, begins a ReadIndex round, and turns
    /// what raft has ready into effects.
    ///
    /// # Errors
    /// When this member can no longer keep raft's guarantees, and has to stop.
    pub fn flush(&mut self, effects: &mut Vec<Effect>) -> Result<(), Fatal> {
        if self.removed {
            return Ok(());
        }
        self.propose_queued(effects);
        self.propose_conf_changes(effects);
        self.begin_reads(effects);
        self.begin_transfers(effects);
        self.pump(effects)?;
        if self.tell_askers() {
            self.pump(effects)?;
        }
        self.hand_out_deferred(effects)?;
        self.settle_renewals(effects)?;
        self.want_snapshot(effects);
        self.settle_transfers(effects);
        self.node.mut_store().allow_rereading(self.options.max_reread_bytes);
        Ok(())
    }

    fn present_role(&self) -> Role {
        let raft = &self.node.raft;
        Role { role: raft.state, term: raft.term, leader_id: raft.leader_id }
    }

    /// Passes the message of a peer to raft.
    ///
    /// Invariants: a malformed message changes no state. No answer leaves from here; `pump` decides
    /// when it may. `told_commit` never decreases.
    fn step(&mut self, message: Message) {
        // 1. Validate, because raft trusts its input.
        let malformed = validate::message(&message, self.options.id).err();
        if malformed.is_none() && self.is_from_rival(&message) {
            return self.hear_rival(message.from);
        }
        let wrong = malformed
            .or_else(|| self.contradiction(&message))
            .filter(|_| !mutant!(BelieveMalformed));
        if let Some(why) = wrong {
            let kind = message.get_msg_type();
            slog::warn!(self.logger, "dropped a {kind:?} from member {}: {why}", message.from);
            return;
        }
        // 2. Record the evidence about the sender, even if the message is ignored below.
        self.record_durable_state(&message);
        self.hear_answer(&message);
        // 3. Ignore requests that this member must not act on.
        let ignored = match message.get_msg_type() {
            // Checked on a leader too: if the message has a later term, raft steps down and then
            // campaigns.
            MessageType::MsgTimeoutNow => !self.may_campaign() || self.defers_to_others(),
            // Raft would forward the request under its sender's name. The sender asks again as soon
            // as it knows the new leader.
            MessageType::MsgReadIndex => !self.leads(),
            MessageType::MsgRequestPreVote | MessageType::MsgRequestVote => !self.may_vote(),
            _ => false,
        };
        if ignored {
            return;
        }
        let from = message.from;
        let (commit, held) = match message.get_msg_type() {
            MessageType::MsgAppend => (message.commit, 0),
            MessageType::MsgHeartbeat => (message.commit, message.reject_hint),
            _ => (0, 0),
        };
        // 4. Step raft, unless the message has to wait for the loss of the leader.
        self.step_in_turn(message);
        // 5. Believe the indexes only if raft now takes the sender for the leader.
        if from == self.node.raft.leader_id {
            self.told_commit = self.told_commit.max(commit);
            self.snapshots.held(held);
        }
    }

    fn propose(&mut self, command: Command, asker: Option<u64>, effects: &mut Vec<Effect>) {
        let Some(id) = command.id else { return };
        let answer = if let Some(why) = self.not_understood(&command) {
            Answer::Rejected(Rejected::NotApplied(why))
        } else if !self.leads() {
            Answer::NotLeader(self.node.raft.leader_id)
        } else if command.op.is_none() {
            // The command comes from a newer version. Once committed, it would stop every member.
            let why = "the leader does not support this command; upgrade it".to_owned();
            Answer::Rejected(Rejected::NotApplied(why))
        } else if self.stopping || self.node.raft.lead_transferee.is_some() {
            Answer::NotLeader(0)
        } else if membership::is_conf_change(&command) {
            return self.queue_conf_change(id, command, effects);
        } else if self.persisting.is_full() || self.applying.is_full() {
            let why = "the disk does not keep up; try again later".to_owned();
            Answer::Rejected(Rejected::Overloaded(why))
        } else if self.proposals.push(
            id,
            Queued { command, asker },
            self.options.max_replication_bytes,
        ) {
            return;
        } else {
            let why = "too many requests are waiting; try again later".to_owned();
            Answer::Rejected(Rejected::Overloaded(why))
        };
        effects.push(Effect::Answer(id, answer));
    }

    /// Proposes all queued commands, in as few entries as their size allows.
    fn propose_queued(&mut self, effects: &mut Vec<Effect>) {
        let accepts = self.leads() && self.node.raft.lead_transferee.is_none();
        if !accepts {
            let leader = if self.leads() { 0 } else { self.node.raft.leader_id };
            for id in self.proposals.drain_queued() {
                effects.push(Effect::Answer(id, Answer::NotLeader(leader)));
            }
            return;
        }
        if self.holds_proposals() {
            return;
        }
        loop {
            let batch = self.proposals.take_batch(self.options.max_entry_bytes);
            if batch.is_empty() {
                return;
            }
            let ids: Vec<RequestId> = batch.iter().filter_map(|it| it.command.id).collect();
            let askers: BTreeSet<u64> = batch.iter().filter_map(|queued| queued.asker).collect();
            let commands: Vec<_> = batch.into_iter().map(|queued| queued.command).collect();
            let data = command::encode_payload_at(
                self.payload_version(),
                self.wall_clock_ms,
                mutant!(ProposeTwice, commands, [&commands[..]; 2].concat()),
            );
            self.pacing.proposed(ids.len(), data.len(), self.proposals.entries_in_flight() + 1);
            if self.node.propose(Vec::new(), data).is_ok() {
                let index = self.node.raft.raft_log.last_index();
                self.proposals.proposed(index, self.node.raft.term, ids);
                self.announcements.asked(index, askers);
            } else {
                self.proposals.refused(&ids);
                for id in ids {
                    let why =
                        "too much data is waiting to be committed; try again later".to_owned();
                    let answer = Answer::Rejected(Rejected::Overloaded(why));
                    effects.push(Effect::Answer(id, answer));
                }
            }
        }
    }

    fn cancel(&mut self, id: &RequestId, effects: &mut Vec<Effect>) {
        let rejected = if self.reads.cancel(id) {
            let own = machine::member(&self.members, self.options.id);
            let why = match self.node.raft.leader_id {
                0 => "the cluster has no leader".to_owned(),
                _ if own.is_none_or(|member| member.learner) => {
                    "this member is new and still copying the data; ask another".to_owned()
                }
                leader => format!("the leader, member {leader}, did not confirm the read in time"),
            };
            Some(Rejected::NotApplied(why))
        } else {
            let waiting = self.membership.cancel(id).or_else(|| self.handover.cancel(id));
            waiting.or_else(|| self.renewals.cancel(id)).or_else(|| self.proposals.cancel(id))
        };
        if let Some(rejected) = rejected {
            effects.push(Effect::Answer(*id, Answer::Rejected(rejected)));
        }
    }

    /// Answers the commands of an applied batch, and advances `applied`.
    ///
    /// Invariant: raft learns of a configuration change before `applied` passes its entry, because
    /// raft accepts the next change from then on.
    fn applied(&mut self, batch: AppliedBatch, effects: &mut Vec<Effect>) -> Result<(), Fatal> {
        for entry in &batch.entries {
            for (id, answer) in self.proposals.applied(entry) {
                effects.push(Effect::Answer(id, answer));
            }
            if let Some((change, expected)) = &entry.conf_change {
                self.apply_conf_change(entry.position, change, expected)?;
                self.persist_commit(entry.position.index, effects);
            }
        }
        self.options.protocol = self.options.protocol.max(batch.protocol);
        self.advance(batch.position, batch.members, batch.alarms, effects);
        Ok(())
    }

    /// Applies to raft a configuration change that the state machine accepted.
    fn apply_conf_change(
        &mut self,
        position: LogPosition,
        change: &raft::eraftpb::ConfChangeV2,
        expected: &raft::eraftpb::ConfState,
    ) -> Result<(), Fatal> {
        // Raft may have installed a snapshot while this entry was being applied. The snapshot
        // already brought a newer configuration.
        let pending = self.node.snap().map_or(0, |snapshot| snapshot.get_metadata().index);
        if position.index <= pending.max(self.applying.installed_index()) {
            return Ok(());
        }
        let mut actual = self
            .node
            .apply_conf_change(change)
            .map_err(|e| Fatal::corrupt(format!("raft refuses a committed change: {e}")))?;
        actual.voters.sort_unstable();
        actual.learners.sort_unstable();
        if actual.voters != expected.voters || actual.learners != expected.learners {
            return Err(Fatal::corrupt(format!(
                "raft and the stored members disagree after entry {}: {actual:?} and {expected:?}",
                position.index
            )));
        }
        Ok(())
    }

    fn restored(&mut self, restored: Restored, effects: &mut Vec<Effect>) {
        for id in self.proposals.skipped_to(restored.position.index) {
            let why =
                "a snapshot replaced the request's log entry; it may have been applied".to_owned();
            effects.push(Effect::Answer(id, Answer::Rejected(Rejected::Unknown(why))));
        }
        let Restored { protocol, position, members, alarms } = restored;
        self.options.protocol = self.options.protocol.max(protocol);
        self.advance(position, Some(members), Some(alarms), effects);
    }

    /// Records the new position of the state machine, and the members and alarms if they changed.
    fn advance(
        &mut self,
        position: LogPosition,
        members: Option<Arc<Members>>,
        alarms: Option<Arc<Alarms>>,
        effects: &mut Vec<Effect>,
    ) {
        self.applied = position;
        self.applying.applied(position.index, self.now);
        self.node.advance_apply_to(position.index);
        // Entries are not read again once this member has applied them and all members have them.
        let needed = position.index.min(self.held_by_all());
        self.node.mut_store().evict_before(needed);
        self.release_reads(effects);
        if let Some(alarms) = alarms {
            let was_marked_corrupt = self.is_marked_corrupt(self.options.id);
            self.alarms = alarms;
            self.report_corruption_mark(was_marked_corrupt);
            self.step_down_if_corrupt();
        }
        if let Some(members) = members {
            self.members = members;
            self.move_fence();
            self.peer_durability.forget(&self.members.removed_ids, self.now);
            if self.members.removed_ids.contains(&self.options.id) {
                self.leave(effects);
            }
        }
    }
}
