//! One cluster: a state machine, its log, its clients, and a record of all that it has been.

use std::collections::BTreeMap;

use bytes::Bytes;
use metastore_core::{
    check::Hash,
    machine::{StateMachine, command},
    proto::{
        ChangeAuth, Command, Compact, Founder, FoundingRecord, GrantLease, RequestId, RevokeLease,
        change_auth::Change,
        command::Op,
        etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest},
        mvccpb::KeyValue,
    },
    storage::memory::MemoryEngine,
    version::PROTOCOL,
};
use raft::eraftpb::Entry;

use super::{dice::Dice, world::MAX_SKEW_MS};

pub type Machine = StateMachine<MemoryEngine>;

/// State after an entry.
#[derive(Debug, Clone, Copy)]
pub struct Applied {
    pub time_ms: u64,
    pub revision: u64,
    pub hash: Hash,
}

/// Everything that a cluster has been.
#[derive(Clone, Default)]
pub struct Record {
    pub log: BTreeMap<u64, Entry>,
    /// The state after each entry, by index.
    pub states: BTreeMap<u64, Applied>,
    /// The time of each revision, and the keys right after it.
    pub revisions: BTreeMap<u64, (u64, Vec<KeyValue>)>,
    /// Revisions that a leader has reported as restorable.
    pub promised: Vec<u64>,
}

pub struct Cluster {
    pub machine: Machine,
    pub term: u64,
    /// Random number of the leader, which makes its request IDs unique.
    nonce: u64,
    /// Milliseconds by which the leader's clock is ahead.
    pub skew_ms: u64,
    /// Index of the oldest entry that the members have.
    pub first_index: u64,
    /// Index up to which the leader lets them drop the log.
    pub released: u64,
    /// Newest result of the consistency check.
    pub checked: Option<(u64, Hash)>,
    pub record: Record,
}

impl Cluster {
    pub fn new() -> Self {
        let engine = MemoryEngine::new();
        let founder = Founder { id: 1, peer_url: "http://member:1".to_owned(), incarnation: 1 };
        StateMachine::bootstrap(&engine, &FoundingRecord { founders: vec![founder] }).unwrap();
        Self {
            machine: StateMachine::open(engine).unwrap(),
            term: 2,
            nonce: 0,
            skew_ms: 0,
            first_index: 0,
            released: 0,
            checked: None,
            record: Record { revisions: [(1, (0, Vec::new()))].into(), ..Record::default() },
        }
    }

    /// Returns a cluster that starts from a copy of this one's disks.
    pub fn copy(&self) -> Self {
        let machine = StateMachine::open(self.machine.engine().checkpoint()).unwrap();
        Self { machine, record: Record { promised: Vec::new(), ..self.record.clone() }, ..*self }
    }

    /// Begins a term, with the empty entry of its leader.
    pub fn elect(&mut self, dice: &mut Dice) {
        self.term += 1;
        self.nonce = dice.number();
        self.skew_ms = dice.between(0, MAX_SKEW_MS);
        self.released = 0;
        self.append(Bytes::new());
    }

    /// Commits and applies an entry with these commands. Returns its index.
    pub fn commit(&mut self, now_ms: u64, ops: Vec<Op>) -> u64 {
        let sequence = self.machine.position().index;
        let id = Some(RequestId { member: 1, nonce: self.nonce, sequence });
        let commands: Vec<_> =
            ops.into_iter().map(|op| Command { id, op: Some(op), caller: None }).collect();
        let encode = |commands: &[Command]| {
            command::encode_payload_at(PROTOCOL.newest(), now_ms + self.skew_ms, commands.to_vec())
        };
        // A second machine shows the revisions within the entry, each made by an entry of its own.
        let mut stepwise = StateMachine::open(self.machine.engine().checkpoint()).unwrap();
        for command in commands.chunks(1) {
            stepwise.apply(&[next_entry(&stepwise, self.term, encode(command).into())]).unwrap();
            let time_ms = stepwise.view().applied_state().unwrap().time_ms;
            self.record.revisions.entry(stepwise.revision()).or_insert((time_ms, keys(&stepwise)));
        }
        self.append(encode(&commands).into())
    }

    fn append(&mut self, data: Bytes) -> u64 {
        let entry = next_entry(&self.machine, self.term, data);
        self.machine.apply(std::slice::from_ref(&entry)).unwrap();
        let view = self.machine.view();
        let state = view.applied_state().unwrap();
        let hash = view.hash().unwrap().hash;
        let applied = Applied { time_ms: state.time_ms, revision: state.revision, hash };
        self.record.states.insert(entry.index, applied);
        self.record.log.insert(entry.index, entry);
        state.index
    }

    /// Commits an entry with some requests of clients.
    pub fn serve_clients(&mut self, now_ms: u64, dice: &mut Dice) {
        let ops = (0..dice.pick(&[1, 1, 4])).map(|_| request(self.machine.revision(), dice));
        self.commit(now_ms, ops.collect());
    }

    /// Hashes the state after the last entry, if that has a command, as the consistency check's has.
    pub fn check_state(&mut self) {
        let last = self.record.states.last_key_value();
        let last = last.filter(|(index, _)| !self.record.log[index].data.is_empty());
        self.checked = last.map(|(index, applied)| (*index, applied.hash)).or(self.checked);
    }

    /// Drops the log that the archive has, or all of it if it `overflows`.
    pub fn drop_log(&mut self, overflows: bool) {
        let last = if overflows { self.machine.position().index } else { self.released };
        self.first_index = self.first_index.max(last + 1);
        while self.machine.relocate(1 << 20).unwrap() {}
        self.machine.flush().unwrap();
        self.machine.engine().forget();
    }
}

fn next_entry(machine: &Machine, term: u64, data: Bytes) -> Entry {
    Entry { index: machine.position().index + 1, term, data, ..Entry::default() }
}

fn request(revision: u64, dice: &mut Dice) -> Op {
    let key = Bytes::from(vec![b'a' + dice.index(8) as u8]);
    let id = dice.between(1, 3).cast_signed();
    match dice.index(16) {
        0..=8 => {
            let value = dice.number().to_string().repeat(dice.pick(&[1, 8])).into();
            let lease = dice.pick(&[0, 0, id]);
            Op::PutRequest(PutRequest { key, value, lease, ..PutRequest::default() })
        }
        9 | 10 => {
            let range_end = dice.pick(&["", "e"]).into();
            Op::DeleteRange(DeleteRangeRequest { key, range_end, prev_kv: false })
        }
        11 => Op::GrantLease(GrantLease { id, ttl_s: 10 }),
        12 => Op::RevokeLease(RevokeLease { id }),
        13 => Op::ChangeAuth(ChangeAuth { change: Some(Change::AddRole(format!("role{id}"))) }),
        _ => Op::Compact(Compact { revision: revision.saturating_sub(dice.between(0, 5)) }),
    }
}

/// Returns all keys of a state.
pub fn keys(machine: &Machine) -> Vec<KeyValue> {
    let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    machine.view().range(&all, u64::MAX).unwrap().unwrap().kvs
}
