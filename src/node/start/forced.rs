//! `--force-new-cluster`: removes all other members without asking a quorum.
//!
//! The removals are ordinary log entries that this member declares committed. So former members
//! that return are told that they were removed. A marker covers the time in which the log has
//! commits that no quorum has made, and still lists the former members.

use std::collections::BTreeMap;

use protobuf::Message as _;
use raft::{
    GetEntriesContext, Storage as _,
    eraftpb::{ConfState, Entry, EntryType, HardState},
};

use crate::{
    error::Fatal,
    machine::{self, StateMachine, command},
    node::{Parts, markers::Marker},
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
    pub(in crate::node) async fn force_new_cluster(
        &self,
        log: Recovered,
    ) -> Result<Recovered, Fatal> {
        let (Some(own), Some(lineage), Some(identity)) =
            (&self.config.etcd_member, &self.lineage, log.identity)
        else {
            return Ok(log);
        };
        if !own.force_new_cluster {
            return match Marker::FORCING.read(&own.dir)? {
                None => Ok(log),
                Some(_) => Err(Fatal::new(
                    "a start with --force-new-cluster was interrupted",
                    "repeat it; or remove this member, and add it again with an empty directory",
                )),
            };
        }
        let mut machine = self.open_state(&identity, &log)?;
        self.apply_committed(&log, &mut machine)?;
        self.check_stays_member(&log, &machine)?;
        let members = machine.members();
        lineage.load(&identity, &members)?;
        let mut running = self.ask_peers(&members).await;
        running.retain(|_, theirs| lineage.disputes(theirs).is_empty());
        check_no_majority(&members, &running)?;

        Marker::FORCING.write(&own.dir, "")?;
        // The whole log counts: entries beyond the stored commit index may have been acknowledged.
        let log = self.commit(&log, &[], &mut machine)?;
        let members = machine.members();
        let log = self.commit(&log, &changes(&identity, &members)?, &mut machine)?;
        Marker::FORCING.delete(&own.dir)?;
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
        self.apply_committed(&log, machine)?;
        Ok(log)
    }

    fn apply_committed(
        &self,
        log: &Recovered,
        machine: &mut StateMachine<RocksEngine>,
    ) -> Result<(), Fatal> {
        let reader =
            RaftLog::open(self.raft.clone(), log, ConfState::default(), &machine.position())?;
        while machine.position().index < log.hard_state.commit {
            machine.apply(&batch(&reader, machine.position().index, log.hard_state.commit)?)?;
        }
        machine.flush()?;
        Ok(())
    }

    /// Fails unless this member is one now, and after the uncommitted entries too.
    fn check_stays_member(
        &self,
        log: &Recovered,
        machine: &StateMachine<RocksEngine>,
    ) -> Result<(), Fatal> {
        let (id, applied) = (self.config.id, machine.position());
        if machine::member(&machine.members(), id).is_none() {
            return Err(no_member(id));
        }
        let reader = RaftLog::open(self.raft.clone(), log, ConfState::default(), &applied)?;
        let (mut seen, removal) = (applied.index, Some(Op::RemoveMember(RemoveMember { id })));
        while seen < log.last.index {
            for entry in batch(&reader, seen, log.last.index)? {
                seen = entry.index;
                if entry.entry_type == EntryType::EntryConfChangeV2
                    && command::decode_command(&entry.context[..])?.op == removal
                {
                    return Err(Fatal::new(
                        format!("the log of member {id:x} holds its own uncommitted removal"),
                        "use --force-new-cluster on another member",
                    ));
                }
            }
        }
        Ok(())
    }
}

/// Returns the next entries after the index `after`, at most up to `last`.
fn batch(reader: &RaftLog<RocksEngine>, after: u64, last: u64) -> Result<Vec<Entry>, Fatal> {
    let read = reader.entries(after + 1, last + 1, BATCH_BYTES, GetEntriesContext::empty(false));
    read.map_err(|cause| Fatal::storage("read the raft log", cause))
}

/// Fails if the running peers can take writes. Their lists count too, because they may be newer.
fn check_no_majority(own: &Members, running: &BTreeMap<u64, Members>) -> Result<(), Fatal> {
    for members in running.values().chain([own]) {
        let voters = machine::conf_state(members).voters;
        if voters.iter().filter(|id| running.contains_key(id)).count() > voters.len() / 2 {
            return Err(Fatal::new(
                "a majority of the cluster runs, and --force-new-cluster would lose its writes",
                "start this member without that flag, or stop the others first",
            ));
        }
    }
    Ok(())
}

fn no_member(id: u64) -> Fatal {
    Fatal::new(
        format!("member {id:x} was removed, or has not received the cluster's data yet"),
        "use --force-new-cluster on another member",
    )
}

/// Returns the commands after which this member is the only one, and a voter.
fn changes(identity: &Identity, members: &Members) -> Result<Vec<Op>, Fatal> {
    let Identity { member_id: id, incarnation, .. } = *identity;
    let own = machine::member(members, id).ok_or_else(|| no_member(id))?;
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
