//! `--force-new-cluster`: removes all other members without asking a quorum.
//!
//! The removals are ordinary log entries that this member declares committed. So a crash at any
//! point leaves a valid log, and former members that return are told that they were removed.

use protobuf::Message as _;
use raft::{
    GetEntriesContext, Storage as _,
    eraftpb::{ConfState, Entry, EntryType, HardState},
};

use crate::{
    error::Fatal,
    machine::{self, StateMachine, command},
    node::Parts,
    proto::{
        BindIncarnation, Command, Identity, Members, PromoteMember, RemoveMember, RequestId,
        command::Op,
    },
    raftlog::{LogWriter, Persist, RaftLog, Recovered},
    storage::rocks::RocksEngine,
};

/// Maximum bytes of entries that are applied at once.
const BATCH_BYTES: u64 = 16 << 20;

impl Parts {
    /// Makes this member the only one if its flags say so. Returns the raft database after that.
    pub(in crate::node) fn force_new_cluster(&self, log: Recovered) -> Result<Recovered, Fatal> {
        let is_forced = self.config.etcd_member.as_ref().is_some_and(|own| own.force_new_cluster);
        let Some(identity) = log.identity.filter(|_| is_forced) else { return Ok(log) };
        let mut machine = self.open_state(&identity, &log)?;
        // The whole log counts: entries beyond the stored commit index may have been acknowledged.
        let log = self.commit(&log, &[], &mut machine)?;
        let members = machine.members();
        let log = self.commit(&log, &changes(&identity, &members)?, &mut machine)?;
        slog::warn!(self.logger,
            "forced a cluster of this member alone; start it without --force-new-cluster from now on";
            "removed-members" => members.members.len() - 1);
        Ok(log)
    }

    /// Appends entries in a new term, then commits and applies the whole log.
    fn commit(
        &self,
        log: &Recovered,
        ops: &[Op],
        machine: &mut StateMachine<RocksEngine>,
    ) -> Result<Recovered, Fatal> {
        let (term, commit) = (log.hard_state.term + 1, log.last.index + ops.len() as u64);
        let entries = ops.iter().zip(log.last.index + 1..).map(|(op, at)| entry(op, at, term));
        let persist = Persist {
            entries: entries.collect::<Result<_, _>>()?,
            hard_state: Some(HardState { term, commit, ..HardState::default() }),
            sync: true,
            ..Persist::default()
        };
        LogWriter::new(self.raft.clone(), log).write(&[persist])?;
        let log = Recovered::read(&self.raft)?;
        let reader =
            RaftLog::open(self.raft.clone(), &log, ConfState::default(), &machine.position())?;
        while machine.position().index < commit {
            let next = machine.position().index + 1;
            let read =
                reader.entries(next, commit + 1, BATCH_BYTES, GetEntriesContext::empty(false));
            machine.apply(&read.map_err(|cause| Fatal::storage("read the raft log", cause))?)?;
        }
        machine.flush()?;
        Ok(log)
    }
}

/// Returns the commands after which this member is the only one, and a voter.
fn changes(identity: &Identity, members: &Members) -> Result<Vec<Op>, Fatal> {
    let Identity { member_id: id, incarnation, .. } = *identity;
    let Some(own) = machine::member(members, id) else {
        return Err(Fatal::new(
            format!("member {id:x} was removed, or has not received the cluster's data yet"),
            "use --force-new-cluster on another member",
        ));
    };
    let mut ops = vec![Op::BindIncarnation(BindIncarnation { id, incarnation })];
    ops.extend(own.learner.then_some(Op::PromoteMember(PromoteMember { id })));
    let others = members.members.iter().filter(|member| member.id != id);
    ops.extend(others.map(|member| Op::RemoveMember(RemoveMember { id: member.id })));
    Ok(ops)
}

fn entry(op: &Op, index: u64, term: u64) -> Result<Entry, Fatal> {
    let command = Command { id: Some(RequestId::default()), op: Some(op.clone()), caller: None };
    let payload = command::encode_command(&command).into();
    let entry = Entry { index, term, ..Entry::default() };
    let Some(change) = command::conf_change(&command) else {
        return Ok(Entry { data: payload, ..entry });
    };
    let data = change.write_to_bytes();
    let data = data.map_err(|cause| Fatal::storage("encode a configuration change", cause))?.into();
    Ok(Entry { entry_type: EntryType::EntryConfChangeV2, data, context: payload, ..entry })
}
