//! Turns raft's `Ready` into effects, in the only safe order.
//!
//! A leader's messages may leave before its own fsync. The messages of every other member state
//! what is durable there, so they wait for the fsync, except for the two that a read needs (see
//! `may_overtake_writes`). New entries go to the in-memory log before raft continues, and to the log
//! thread at the same time.
//!
//! Entries go to the state machine only once raft knows that they are committed and durable on this
//! member. So a read does wait for the fsync of an entry that the others have already committed.
//! Applying it earlier is not safe: raft panics if the applied index passes the durable one
//! (`applied_to` in its raft_log.rs), a crash could leave a state that is ahead of its log, and the
//! fence of `early_reads` would no longer cover all that clients have seen.

use std::sync::Arc;

use protobuf::Message as _;
use raft::{
    StateRole,
    eraftpb::{HardState, Message, MessageType},
};

use super::{Effect, Replica, in_flight::Write};
use crate::{
    error::Fatal,
    proto::LogPosition,
    raftlog::{PeerStates, Persist},
    storage::Engine,
};

/// Maximum bytes of entries in one append. A larger entry gets an append of its own.
pub(super) const MAX_APPEND_BYTES: usize = 1 << 20;

impl<E: Engine> Replica<E> {
    /// Turns everything that raft has ready into effects.
    ///
    /// Invariants: a vote or a confirmation leaves only once the state that it reports is durable.
    /// Every `Ready` is reported to raft as persisted in order, and only after its write.
    pub(super) fn pump(&mut self, effects: &mut Vec<Effect>) -> Result<(), Fatal> {
        while self.node.has_ready() {
            self.advance_term_history();
            let mut ready = self.node.ready();
            // 1. Record the confirmed ReadIndex rounds.
            for state in ready.take_read_states() {
                self.reads.confirm(&state.request_ctx, state.index);
            }
            // 2. Send the messages, or hold them back until the write is durable. Raft marks all
            // messages of a `Ready` as "persisted" unless this member leads.
            //
            // A sole voter becomes leader before its term is durable. After a crash it could lead
            // the same term again, and a learner that had already heard of it would receive
            // different entries in one term. So no message leaves before the term is durable.
            // `committed_change` gives the reason for the last condition.
            let change = self.committed_change();
            let must_wait = (!ready.persisted_messages().is_empty()
                && !mutant!(ConfirmBeforeDurable))
                || self.persisting.durable().term < self.node.raft.term
                || self.persisting.durable_commit() < change;
            let mut messages = ready.take_messages();
            messages.extend(ready.take_persisted_messages());
            messages.iter_mut().for_each(|message| self.attach_term_history(message));
            let may_all_leave =
                !must_wait || (mutant!(VoteBeforeDurable) && self.node.raft.leader_id == 0);
            let (early, messages): (Vec<_>, Vec<_>) =
                messages.into_iter().partition(|it| may_all_leave || self.may_overtake_writes(it));
            for message in early {
                self.send(message, effects);
            }
            // 3. Update the log in memory, which raft reads as soon as it advances.
            let number = ready.number();
            let committed = mutant!(
                AcknowledgeBeforeCommit,
                ready.take_committed_entries(),
                ready.entries().clone()
            );
            let mut persist = Persist {
                entries: ready.take_entries(),
                sync: ready.must_sync() || self.persisting.written_commit() < change,
                ..Persist::default()
            };
            if !ready.snapshot().is_empty() {
                persist.install = Some(self.install(&ready));
            }
            persist.term_history = persist.install.map(|it| self.term_history.up_to(it));
            self.node.mut_store().append(&persist.entries);
            if let Some(hard_state) = ready.hs() {
                self.check_hard_state(hard_state)?;
                self.node.mut_store().set_hard_state(hard_state.clone());
            }
            persist.hard_state = ready.hs().filter(|_| persist.sync).cloned();
            self.node.advance_append_async(ready);
            // 4. Start the write, and hand the committed entries to the state machine.
            self.persist(persist, number, messages, effects);
            self.hand_out(committed, effects);
        }
        self.tell_role(effects)?;
        self.release_reads(effects);
        Ok(())
    }

    /// Returns whether a follower's message may leave before the writes in flight are durable.
    ///
    /// That is safe if no crash can make the message untrue. Raft tolerates any order of messages.
    ///
    /// - A ReadIndex request has no term, and says nothing about its sender.
    /// - A heartbeat response says that its sender had entered no later term when the heartbeat
    ///   arrived. That is all that ReadIndex needs, and no write changes it. The leader records the
    ///   response's term as durable (`record_durable_state`), so it must be. The response confirms no
    ///   entry and no vote. Its applied index is within the durable log, and its commit index is no
    ///   promise: a new commit index alone is never written.
    ///
    /// A member whose disk has stalled or is far behind holds these messages too. For each heartbeat
    /// response raft sends another append beyond its limit (`handle_heartbeat_response` in raft.rs),
    /// and the leader takes the member for one that can commit entries or take over.
    fn may_overtake_writes(&self, message: &Message) -> bool {
        let serves_reads = matches!(
            message.get_msg_type(),
            MessageType::MsgHeartbeatResponse | MessageType::MsgReadIndex
        );
        let is_term_durable =
            message.term <= self.persisting.durable().term || mutant!(AnswerBeforeTermDurable);
        let has_stalled =
            self.persisting.oldest_age(self.now) > self.options.election_ticks as u64 / 2;
        serves_reads && is_term_durable && !has_stalled && !self.persisting.is_full()
    }

    fn install(&mut self, ready: &raft::Ready) -> LogPosition {
        let metadata = ready.snapshot().get_metadata();
        let position = LogPosition { index: metadata.index, term: metadata.term };
        slog::info!(
            self.logger,
            "installing the snapshot of index {} and term {}",
            position.index,
            position.term
        );
        self.node.mut_store().install(position, metadata.get_conf_state().clone());
        self.applying.install(position.index);
        self.snapshots.installed(position.index);
        position
    }

    /// Sends the log thread everything that must become durable. A new commit index alone is not
    /// worth a write: the leader sends it again, and at start it follows from the applied index.
    ///
    /// Invariant: `messages` leave only after this write and all earlier ones are durable.
    fn persist(
        &mut self,
        mut persist: Persist,
        ready: u64,
        messages: Vec<Message>,
        effects: &mut Vec<Effect>,
    ) {
        if !persist.sync {
            if let Some(messages) = self.persisting.attach(ready, messages) {
                self.node.on_persist_ready(ready);
                for message in messages {
                    self.send(message, effects);
                }
            }
            return;
        }
        if persist.hard_state.is_none() {
            // Keeps the stored commit index close to the current one.
            persist.hard_state = Some(self.node.raft.hard_state());
        }
        persist.peer_states = self.peer_durability.take_news();
        let (first, last) = (persist.entries.first(), persist.entries.last());
        persist.number = self.persisting.next_number();
        self.snapshots.appended(persist.bytes() as u64);
        self.persisting.push(Write {
            number: persist.number,
            ready: Some(ready),
            hard_state: persist.hard_state.clone(),
            first: first
                .map(|entry| entry.index)
                .or(persist.install.map(|position| position.index + 1)),
            last: last.map(|entry| LogPosition { index: entry.index, term: entry.term }),
            install: persist.install,
            messages,
            bytes: persist.bytes(),
            born: self.now,
        });
        effects.push(Effect::Persist(persist));
    }

    /// Returns, on the leader, the index of the newest configuration change if that is committed,
    /// otherwise 0.
    ///
    /// No other member may learn of this commit before it is durable on the leader. A removed
    /// member leaves as soon as it learns of its removal. A leader that lost the commit in a crash
    /// would then wait for that member's vote for ever.
    fn committed_change(&self) -> u64 {
        let raft = &self.node.raft;
        let committed = self.leads() && raft.raft_log.committed >= raft.pending_conf_index;
        if committed { raft.pending_conf_index } else { 0 }
    }

    /// Makes the commit index of a configuration change durable. Every member does so, not only the
    /// leader.
    pub(super) fn persist_commit(&mut self, index: u64, effects: &mut Vec<Effect>) {
        if self.persisting.written_commit() < index {
            self.persist_hard_state(None, effects);
        }
    }

    /// Makes the present hard state durable with a write of its own, together with any peer states.
    pub(super) fn persist_hard_state(
        &mut self,
        peer_states: Option<Arc<PeerStates>>,
        effects: &mut Vec<Effect>,
    ) {
        // Raft has already handed out this hard state, so the entries up to its commit index are
        // written before it.
        let hard_state = self.node.store().hard_state().clone();
        let number = self.persisting.next_number();
        self.persisting.push(Write {
            number,
            hard_state: Some(hard_state.clone()),
            born: self.now,
            ..Write::default()
        });
        let hard_state = Some(hard_state);
        let persist = Persist { number, hard_state, peer_states, sync: true, ..Persist::default() };
        effects.push(Effect::Persist(persist));
    }

    /// Completes the writes that are durable up to `number`: informs raft, and sends the messages
    /// that waited for them.
    ///
    /// Invariants: writes complete in the order in which they began. A leader counts itself towards
    /// the quorum of an entry only from here on.
    pub(super) fn persisted(&mut self, number: u64, effects: &mut Vec<Effect>) {
        while let Some(write) = self.persisting.pop(number) {
            // 1. Inform the log and raft, which may commit entries now.
            if let Some(last) = &write.last {
                self.node.mut_store().persisted(last);
            }
            if let Some(ready) = write.ready {
                self.node.on_persist_ready(ready);
            }
            // 2. Replace the state machine, now that a restart would find the snapshot too.
            if let Some(position) = write.install {
                effects.push(Effect::Restore(position));
            }
            // 3. Send the messages that relied on this write.
            for message in write.messages {
                self.send(message, effects);
            }
        }
    }

    fn send(&mut self, mut message: Message, effects: &mut Vec<Effect>) {
        self.keep_own_removal(&mut message);
        self.announcements.sends(&message);
        match message.get_msg_type() {
            MessageType::MsgSnapshot => self.send_snapshot(message, effects),
            MessageType::MsgAppend => send_append(message, effects),
            MessageType::MsgHeartbeat => {
                self.confess(&mut message);
                effects.push(Effect::Send(message));
            }
            MessageType::MsgHeartbeatResponse => {
                // Tells the leader how far this member has applied the log. A leader that is stuck
                // looks for a successor that has applied more.
                message.index = self.applied.index;
                message.reject_hint = self.handover.disk_pace.report();
                message.priority = self.priority_to_report();
                effects.push(Effect::Send(message));
            }
            _ => effects.push(Effect::Send(message)),
        }
    }

    /// Keeps a leader from announcing the commit of its own removal: it hands leadership over
    /// first. A member that learned of the commit would make this one leave, while a voter that has
    /// not learned of it still needs this member's vote. The next leader no longer needs that vote
    /// once it has committed the removal itself, and then announces the removal to every member.
    fn keep_own_removal(&self, message: &mut Message) {
        let tells =
            matches!(message.get_msg_type(), MessageType::MsgAppend | MessageType::MsgHeartbeat);
        if tells {
            message.commit = message.commit.min(self.commit_to_tell());
        }
    }

    /// Returns the highest commit index that this leader may send to other members.
    pub(super) fn commit_to_tell(&self) -> u64 {
        let committed = self.node.raft.raft_log.committed;
        let removal = self.membership.own_removal;
        let keeps = removal > self.applied.index && !mutant!(TellOfOwnRemoval);
        if keeps { committed.min(removal - 1) } else { committed }
    }

    /// Checks that raft's term never goes back, and that its vote never changes within a term. A
    /// member that votes twice in one term breaks raft's safety.
    fn check_hard_state(&self, next: &HardState) -> Result<(), Fatal> {
        let stored = self.node.store().hard_state();
        let changes_vote = stored.vote != 0 && next.vote != stored.vote;
        if next.term < stored.term || (next.term == stored.term && changes_vote) {
            return Err(Fatal::corrupt(format!(
                "raft's hard state went back from {stored:?} to {next:?}"
            )));
        }
        Ok(())
    }

    fn tell_role(&mut self, effects: &mut Vec<Effect>) -> Result<(), Fatal> {
        let role = self.present_role();
        if role == self.told {
            return Ok(());
        }
        // A leader does not propose its own removal, but may find in its log that another leader
        // did.
        let leads = role.role == StateRole::Leader;
        self.membership.own_removal = if leads { self.own_removal()? } else { 0 };
        if leads {
            self.handover.begin_lead(self.now);
        }
        if role.role == StateRole::Leader && self.told.role != StateRole::Leader {
            slog::info!(self.logger, "became leader at term {}", role.term);
        } else if role.leader_id != self.told.leader_id && role.leader_id != 0 {
            let (leader, term) = (role.leader_id, role.term);
            slog::info!(self.logger, "following member {leader} at term {term}");
        } else if role.leader_id == 0 && self.told.leader_id != 0 {
            slog::info!(self.logger, "lost the leader of term {}", self.told.term);
        }
        // Raft drops its ReadIndex rounds at every change of role.
        self.reads.requeue();
        self.move_fence();
        self.told = role;
        effects.push(Effect::Role(role));
        Ok(())
    }
}

/// Sends an append in parts of at most `MAX_APPEND_BYTES`. Raft merges everything that it has for a
/// peer into one append, up to its limit for data in flight, which is more than a transport could
/// carry.
fn send_append(mut append: Message, effects: &mut Vec<Effect>) {
    // Raft also merges entries into an empty append at another position, when a rejection has just
    // moved the peer's progress back. The receiver would refuse that append, so it is dropped here.
    // Raft repeats it like any lost append.
    if append.get_entries().first().is_some_and(|entry| entry.index != append.index + 1) {
        return;
    }
    let mut entries = append.take_entries().into_iter().peekable();
    loop {
        let mut part = append.clone();
        let mut bytes = 0;
        while let Some(entry) = entries.next_if(|entry| {
            bytes += entry.compute_size() as usize;
            part.entries.is_empty() || bytes <= MAX_APPEND_BYTES
        }) {
            (append.index, append.log_term) = (entry.index, entry.term);
            part.mut_entries().push(entry);
        }
        effects.push(Effect::Send(part));
        if entries.peek().is_none() {
            return;
        }
    }
}
