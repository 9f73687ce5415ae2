//! One cluster: a state machine, its log, and the proposals of its leader.

use std::{
    cell::RefCell,
    collections::{BTreeMap, VecDeque},
    rc::Rc,
};

use metastore_core::{
    machine::{ROOT, StateMachine, View, command},
    proto::{
        Caller, Command, Founder, FoundingRecord, Outcome, RequestId, command::Op,
        etcdserverpb::RangeRequest, mvccpb::KeyValue,
    },
    storage::memory::MemoryEngine,
    version::PROTOCOL,
};
use raft::eraftpb::Entry;

use super::dice::Dice;

/// Place for the outcome of a proposal.
pub type Slot = Rc<RefCell<Option<Outcome>>>;

pub struct Site {
    pub id: u64,
    /// Whether the site acts as an etcd: it cannot hand over, and an operator stops it.
    pub is_etcd: bool,
    pub is_stopped: bool,
    pub term: u64,
    pub machine: StateMachine<MemoryEngine>,
    /// Proposals that are not committed yet, in order.
    pub proposals: VecDeque<(Op, Slot)>,
    /// The keys at each revision that the site has shown.
    pub history: BTreeMap<u64, Vec<KeyValue>>,
    log: Vec<Entry>,
}

impl Site {
    pub fn new(id: u64, is_etcd: bool, dice: &mut Dice) -> Self {
        let engine = MemoryEngine::new();
        let founder = Founder { id, peer_url: format!("http://site:{id}"), incarnation: id };
        StateMachine::bootstrap(&engine, &FoundingRecord { founders: vec![founder] }).unwrap();
        Self {
            id,
            is_etcd,
            is_stopped: false,
            term: 2,
            machine: open(engine, dice),
            proposals: VecDeque::new(),
            history: BTreeMap::from([(1, Vec::new())]),
            log: Vec::new(),
        }
    }

    /// Returns whether the site acknowledges writes.
    pub fn is_writable(&self) -> bool {
        !self.is_stopped && !self.machine.replication().is_read_only()
    }

    /// Commits and applies a command of the administrator. Between any two of its batches, readers
    /// must see the former keys or the final ones.
    pub fn commit(&mut self, op: Op) -> Outcome {
        let auth_revision = self.machine.auth().revision();
        let caller = Some(Caller { user: ROOT.to_owned(), auth_revision });
        let command = Command { id: Some(RequestId::default()), op: Some(op), caller };
        let data = command::encode_payload_from(PROTOCOL.newest(), vec![command]).into();
        let index = self.machine.position().index + 1;
        self.log.push(Entry { index, term: self.term, data, ..Entry::default() });

        let view = self.machine.view();
        let before = self.machine.revision();
        let former = self.history[&before].clone();
        let look = move || {
            if view.applied_state().unwrap().revision == before {
                assert_eq!(keys_at(&view, 0), former, "a part of a revision shows");
            }
        };
        let entry = &self.log[self.log.len() - 1..];
        let engine = self.machine.engine().clone();
        let mut batch = engine.watched(look, || self.machine.apply(entry)).unwrap();
        if self.machine.revision() != before {
            self.history.insert(self.machine.revision(), keys_at(&self.machine.view(), 0));
        }
        batch.entries.remove(0).outcomes.remove(0).1
    }

    /// Replaces the state by one that has lost its last batches, and replays the log.
    pub fn crash(&mut self, dice: &mut Dice) {
        let hash = self.machine.view().hash().unwrap();
        let engine = self.machine.engine().crash(|unsynced| dice.index(unsynced + 1));
        self.machine = open(engine, dice);
        while let Some(missing) = self.unapplied() {
            self.machine.apply(&self.log[missing..]).unwrap();
        }
        assert_eq!(self.machine.view().hash().unwrap(), hash, "the replay ends in another state");
    }

    fn unapplied(&self) -> Option<usize> {
        self.log.iter().position(|entry| entry.index > self.machine.position().index)
    }

    /// Lets the disk drop what compactions have made obsolete.
    pub fn collect_garbage(&mut self) {
        while self.machine.convert(1 << 20).unwrap() || self.machine.relocate(1 << 20).unwrap() {}
        self.machine.count_segments(8).unwrap();
        self.machine.flush().unwrap();
        self.machine.engine().forget();
    }
}

/// Opens a state machine with its own sizes of steps, as each member may have.
fn open(engine: MemoryEngine, dice: &mut Dice) -> StateMachine<MemoryEngine> {
    let machine = StateMachine::open(engine).unwrap().deleting_at_once(dice.pick(&[1, 3, 1000]));
    machine.pointing_from(dice.pick(&[40, 4096])).counting_in_segments_of(2)
}

/// Returns all keys at a revision, 0 for the newest. Checks that a count agrees with them.
pub fn keys_at(view: &View<MemoryEngine>, revision: u64) -> Vec<KeyValue> {
    let revision = revision.cast_signed();
    let all =
        RangeRequest { key: "\0".into(), range_end: "\0".into(), revision, ..Default::default() };
    let keys = view.range(&all, u64::MAX).unwrap().unwrap().kvs;
    let counted = view.range(&RangeRequest { count_only: true, ..all }, u64::MAX).unwrap().unwrap();
    assert_eq!(counted.count, keys.len() as i64, "the count differs from the keys");
    keys
}
