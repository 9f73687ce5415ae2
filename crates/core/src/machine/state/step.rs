//! Execution of log entries: builds an apply batch, command by command.

use std::sync::Arc;

use prost::Message;
use raft::eraftpb::{ConfChangeV2, ConfState, Entry, EntryType};

use super::{
    MAX_BATCH_RESPONSE_BYTES, MAX_DELETED_BYTES, MAX_ENTRY_RESPONSE_BYTES, MAX_RESPONSE_BYTES,
    StateMachine, stamping::Stamping,
};
use crate::{
    error::Fatal,
    machine::{
        AppliedEntry, Auth, TokenChange, alarms, answer, auth, command, compaction, kv, leases,
        members::{self, Decision},
        range::SortWeight,
        stop::{Stop, Stopped},
        store::cache::Prefetched,
        txn,
        writes::Writes,
    },
    proto::{
        Alarms, ChangeAuth, Command, GrantToken, LogPosition, Members, Outcome, Payload, Refused,
        Replication, RequestId, SetAlarm, Unit,
        command::Op,
        etcdserverpb::{AlarmMember, AlarmType, DeleteRangeRequest, PutRequest, TxnRequest},
        outcome::Result as Is,
    },
    storage::Engine,
    version::{APART, KEY_INDEX, PROTOCOL, STEPS},
};

/// A log entry with its decoded commands. Configuration changes have none here.
pub(super) struct Decoded<'a> {
    pub entry: &'a Entry,
    pub payload: Result<Payload, Fatal>,
    /// Size of the commands, which is larger than that of a compressed entry.
    pub bytes: usize,
}

impl<'a> Decoded<'a> {
    pub fn new(entry: &'a Entry) -> Self {
        let has_commands =
            entry.get_entry_type() == EntryType::EntryNormal && !entry.get_data().is_empty();
        let decoded = match has_commands {
            true => command::decode_with_size(entry.data.clone()),
            false => Ok((Payload::default(), entry.data.len())),
        };
        let bytes = decoded.as_ref().map_or(0, |(_, bytes)| *bytes) + entry.context.len();
        Self { entry, payload: decoded.map(|(payload, _)| payload), bytes }
    }

    /// Returns whether the entry ends with a command that may delete any number of keys.
    pub fn may_delete_many(&self) -> bool {
        let last = self.payload.as_ref().ok().and_then(|payload| payload.commands.last());
        last.is_some_and(command::may_delete_many)
    }
}

/// An apply batch under construction.
pub(super) struct Step<'a, E> {
    pub machine: &'a StateMachine<E>,
    pub writes: Writes<'a, Prefetched<'a, E>>,
    pub position: LogPosition,
    /// Members after the entries so far, if they changed.
    pub members: Option<Members>,
    /// Alarms after the entries so far, if they changed.
    pub alarms: Option<Alarms>,
    /// Replication record after the entries so far, if it changed.
    pub replication: Option<Replication>,
    /// Revision of a compaction that passes revisions which this store never had, if there was one.
    pub gap_until: Option<u64>,
    pub stamping: Stamping,
    /// Users and roles before the next command.
    pub present_auth: Arc<Auth>,
    /// Users and roles after the entries so far, if they changed.
    pub auth: Option<Auth>,
    pub tokens: Vec<TokenChange>,
    /// Position of the `CheckState` command, if there was one.
    pub mark: Option<LogPosition>,
    /// Newest protocol version of the entries so far.
    pub version: u32,
    /// Response bytes of the batch so far.
    pub weight: u64,
    /// Response bytes of the current entry so far.
    pub entry_weight: u64,
}

impl<'a, E: Engine> Step<'a, E> {
    pub fn new(machine: &'a StateMachine<E>, ahead: &'a Prefetched<'a, E>) -> Self {
        let mut writes = Writes::remembering(ahead, machine.applied);
        writes.notes_creation = machine.writes_index();
        writes.last_revision = machine.last_revision;
        Self {
            machine,
            writes,
            position: machine.position(),
            members: None,
            alarms: None,
            replication: None,
            gap_until: None,
            stamping: Stamping::new(&machine.applied),
            present_auth: machine.auth(),
            auth: None,
            tokens: Vec::new(),
            mark: None,
            version: PROTOCOL.oldest(),
            weight: 0,
            entry_weight: 0,
        }
    }

    pub fn entry(&mut self, decoded: Decoded<'_>) -> Result<AppliedEntry, Fatal> {
        let Decoded { entry, payload, .. } = decoded;
        self.advance(entry)?;
        self.entry_weight = 0;
        let mut applied =
            AppliedEntry { position: self.position, outcomes: Vec::new(), conf_change: None };
        let at_entry = |fatal: Fatal| Fatal {
            what: format!("cannot apply log entry {}: {}", entry.get_index(), fatal.what),
            ..fatal
        };
        match entry.get_entry_type() {
            // The first entry of a new leader, or an entry that raft emptied.
            EntryType::EntryNormal if entry.get_data().is_empty() => {}
            EntryType::EntryNormal => {
                let Payload { version, commands, time_ms } = payload.map_err(at_entry)?;
                self.stamping.advance(time_ms);
                self.writes.leave_apart = version >= APART;
                self.writes.max_deleted_bytes = (version < STEPS).then_some(MAX_DELETED_BYTES);
                self.writes.sort_weight = if version < KEY_INDEX {
                    SortWeight::InlineValues { after: self.writes.revision() }
                } else {
                    SortWeight::Metadata
                };
                self.version = self.version.max(version);
                let mut commands = commands.into_iter().peekable();
                while let Some(command) = commands.next_if(|_| !self.writes.is_at_last_revision()) {
                    // Later commands of the entry must find the keys deleted, so only the last one
                    // may defer.
                    let defers = version >= STEPS && commands.peek().is_none();
                    self.writes.begin(defers.then_some(self.machine.at_once));
                    let before = self.writes.revision();
                    let outcome = match self.command(&command) {
                        Ok(outcome) => outcome,
                        Err(Stop::Refused(refused)) => answer(Is::Refused(refused.into())),
                        Err(Stop::Fatal(fatal)) => return Err(fatal),
                    };
                    self.writes.commit();
                    self.stamping.note(&mut self.writes, before, &command);
                    applied.outcomes.push(self.answered(&command, outcome));
                }
                self.stamping.close(&mut self.writes);
            }
            // Raft's own entry for leaving a joint configuration.
            EntryType::EntryConfChange | EntryType::EntryConfChangeV2
                if entry.get_data().is_empty() && entry.get_context().is_empty() => {}
            EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => {
                let command = command::decode_command(entry.get_context()).map_err(at_entry)?;
                self.version = self.version.max(command::version_of(&command));
                let (outcome, change) = self.conf_change(&command);
                applied.outcomes.push(self.answered(&command, outcome));
                applied.conf_change = change;
            }
        }
        Ok(applied)
    }

    /// Advances the position to the next log entry.
    fn advance(&mut self, entry: &Entry) -> Result<(), Fatal> {
        let next = LogPosition { index: entry.get_index(), term: entry.get_term() };
        if next.index != self.position.index + 1 || next.term < self.position.term {
            return Err(Fatal::corrupt(format!(
                "log entry {} of term {} cannot be applied after entry {} of term {}",
                next.index, next.term, self.position.index, self.position.term
            )));
        }
        self.position = next;
        Ok(())
    }

    /// Returns whether the batch must end: its responses or its deletions have reached the maximum
    /// size, changes are deferred to after it, or it has reached a mark or the last revision.
    pub fn ends_batch(&self) -> bool {
        self.weight >= MAX_BATCH_RESPONSE_BYTES
            || self.writes.deleted().reaches(self.machine.at_once)
            || self.writes.has_deferred()
            || (self.mark.is_some() && !mutant!(PassOverMark))
            || self.writes.is_at_last_revision()
    }

    /// Returns the maximum size of the response to the next command of the entry.
    fn max_response_bytes(&self) -> u64 {
        MAX_RESPONSE_BYTES.min(MAX_ENTRY_RESPONSE_BYTES.saturating_sub(self.entry_weight))
    }

    /// Adds a response to the response bytes of the entry and the batch.
    fn weigh(&mut self, answer: &impl Message) {
        let bytes = answer.encoded_len() as u64;
        self.entry_weight += bytes;
        self.weight += bytes;
    }

    /// Executes a command of a normal entry. A refused command changes nothing.
    fn command(&mut self, command: &Command) -> Stopped<Outcome> {
        let LogPosition { index, term } = self.position;
        let is_read_only = self.replication().is_read_only();
        let writes = &mut self.writes;
        let attached = |lease, from: &[u8]| writes.first_attached(lease, from);
        auth::check_command(self.auth.as_ref().unwrap_or(&self.present_auth), command, &attached)?;
        if is_read_only && command.op.as_ref().is_some_and(command::is_write) {
            return Err(Refused::ReadOnly.into());
        }
        let ruling = match &command.op {
            Some(Op::Put(put)) => {
                self.check_space()?;
                return kv::put(&mut self.writes, put, index);
            }
            Some(Op::Delete(delete)) => return Ok(kv::delete(writes, delete)?),
            Some(Op::PutRequest(put)) => return self.put(put),
            Some(Op::DeleteRange(delete)) => return self.delete_range(delete),
            Some(Op::Txn(request)) => return self.txn(request),
            Some(Op::Compact(compact)) => return compaction::compact(writes, compact),
            Some(Op::GrantLease(grant)) => {
                self.check_space()?;
                let lease = leases::grant(&mut self.writes, grant.id, grant.ttl_s, index)?;
                return Ok(answer(Is::Lease(lease)));
            }
            Some(Op::RevokeLease(revoke)) => return leases::revoke(writes, revoke.id),
            Some(Op::ExpireLeases(expire)) => return Ok(leases::expire(writes, expire, term)?),
            Some(Op::RenewLeases(renew)) => return Ok(leases::renew(writes, renew, index)?),
            Some(Op::CheckpointLeases(checkpoint)) => {
                return Ok(leases::checkpoint(writes, checkpoint, term)?);
            }
            Some(Op::SetAlarm(set)) => return Ok(self.set_alarm(set)),
            Some(Op::CheckState(_)) => {
                self.mark = Some(self.position);
                return Ok(answer(Is::Done(Unit {})));
            }
            Some(Op::ChangeAuth(change)) => return self.change_auth(command, change),
            Some(Op::GrantToken(grant)) => return self.grant_token(grant),
            Some(Op::Replicate(replicate)) => return self.replicate(replicate),
            Some(Op::SetRole(request)) => return self.set_role(request),
            Some(Op::BindIncarnation(bind)) => members::bind_incarnation(self.members(), bind),
            Some(Op::SetClientUrl(set)) => members::set_client_url(self.members(), set),
            Some(Op::PublishMember(publish)) => members::publish(self.members(), publish),
            Some(Op::SetDowngrade(set)) => members::set_downgrade(self.members(), set),
            Some(Op::SetPeerUrl(set)) => members::set_peer_url(self.members(), set),
            Some(Op::AddMember(_) | Op::PromoteMember(_) | Op::RemoveMember(_)) | None => {
                members::conflict("a configuration change needs a log entry of its own")
            }
        };
        Ok(self.rule(ruling).0)
    }

    fn put(&mut self, put: &PutRequest) -> Stopped<Outcome> {
        self.check_space()?;
        let mut max_bytes = self.max_response_bytes();
        let response = kv::etcd_put(&mut self.writes, put, &mut max_bytes)?;
        self.weigh(&response);
        Ok(answer(Is::Put(response)))
    }

    fn delete_range(&mut self, delete: &DeleteRangeRequest) -> Stopped<Outcome> {
        let mut max_bytes = self.max_response_bytes();
        let response = kv::delete_range(&mut self.writes, delete, &mut max_bytes)?;
        self.weigh(&response);
        Ok(answer(Is::DeleteRange(response)))
    }

    fn txn(&mut self, request: &TxnRequest) -> Stopped<Outcome> {
        if txn::has_put(request) {
            self.check_space()?;
        }
        // The transaction may be refused half-way, so its writes are nested.
        let max_bytes = self.max_response_bytes();
        let mut writes = self.writes.nested();
        let result = txn::txn(&mut writes, request, max_bytes);
        if result.is_ok() || mutant!(RefusedTxnKeepsWrites) {
            let written = writes.finish();
            self.writes.absorb(written);
        }
        let response = result?;
        self.weigh(&response);
        Ok(answer(Is::Txn(response)))
    }

    fn change_auth(&mut self, command: &Command, change: &ChangeAuth) -> Stopped<Outcome> {
        let changed = auth::change(self.auth(), command.caller.as_ref(), change)?;
        for (key, record) in changed.rows {
            self.writes.set_meta(key, record);
        }
        self.tokens.extend(changed.tokens);
        self.auth = changed.auth.or(self.auth.take());
        Ok(answer(Is::Done(Unit {})))
    }

    /// Makes a token known to all members. The password was checked at an auth revision at which it
    /// may have been another one.
    fn grant_token(&mut self, grant: &GrantToken) -> Stopped<Outcome> {
        let GrantToken { user, auth_revision, hash } = grant;
        if !self.auth().is_enabled() {
            return Err(Refused::AuthNotEnabled.into());
        }
        if *auth_revision != self.auth().revision() {
            return Err(Refused::AuthOldRevision.into());
        }
        let (user, hash, index) = (user.clone(), hash.clone(), self.position.index);
        self.tokens.push(TokenChange::Granted { user, hash, index });
        Ok(answer(Is::Done(Unit {})))
    }

    pub fn set_alarm(&mut self, set: &SetAlarm) -> Outcome {
        let mut changed = Alarms::default();
        if let Some(alarms) = alarms::set(self.alarms(), set) {
            self.alarms = Some(alarms);
            changed.alarms.push(AlarmMember { member_id: set.member, alarm: set.alarm });
        }
        answer(Is::Alarms(changed))
    }

    pub fn check_space(&self) -> Result<(), Refused> {
        if alarms::is_raised(self.alarms(), AlarmType::Nospace) && !mutant!(IgnoreNoSpace) {
            Err(Refused::NoSpace)
        } else {
            Ok(())
        }
    }

    /// Returns the outcome of a command together with its request id and the store's revision.
    fn answered(&self, command: &Command, outcome: Outcome) -> (RequestId, Outcome) {
        let store_revision = self.writes.revision();
        (command.id.unwrap_or_default(), Outcome { store_revision, ..outcome })
    }

    /// Executes the command of a configuration-change entry.
    fn conf_change(&mut self, command: &Command) -> (Outcome, Option<(ConfChangeV2, ConfState)>) {
        let ruling = match &command.op {
            Some(Op::AddMember(add)) => members::add(self.members(), add),
            Some(Op::PromoteMember(promote)) => members::promote(self.members(), promote.id),
            Some(Op::RemoveMember(remove)) => members::remove(self.members(), remove.id),
            _ => members::conflict("a configuration-change entry must hold one"),
        };
        let (outcome, changed) = self.rule(ruling);
        let change = changed.then(|| command::conf_change(command)).flatten();
        (outcome, change.map(|change| (change, members::conf_state(self.members()))))
    }

    fn members(&self) -> &Members {
        self.members.as_ref().unwrap_or(&self.machine.members)
    }

    pub fn auth(&self) -> &Auth {
        self.auth.as_ref().unwrap_or(&self.present_auth)
    }

    fn alarms(&self) -> &Alarms {
        self.alarms.as_ref().unwrap_or(&self.machine.alarms)
    }

    /// Applies a ruling to the members. Returns its outcome and whether it changed anything.
    fn rule(&mut self, (outcome, after): Decision) -> (Outcome, bool) {
        let changed = after.is_some();
        if changed {
            self.members = after;
        }
        (outcome, changed)
    }
}
