//! Helpers for tests of large values, which are stored only in their change.

use std::ops::Bound;

use raft::eraftpb::EntryType;

use crate::{
    machine::{POINTED_BYTES, StateMachine, command},
    proto::{
        Compact, command::Op, etcdserverpb::RangeRequest, mvccpb::KeyValue, outcome::Result as Is,
    },
    storage::{Engine, Family, Reader},
    version::{KEY_INDEX, POINTERS},
};

pub fn apply<E: Engine>(machine: &mut StateMachine<E>, ops: Vec<Op>) -> Is {
    apply_in(POINTERS, machine, ops)
}

/// Applies one entry of a protocol. Returns the outcome of its last command.
pub fn apply_in<E: Engine>(protocol: u32, machine: &mut StateMachine<E>, ops: Vec<Op>) -> Is {
    let commands = ops.into_iter().map(super::command).collect();
    let data = command::encode_payload_from(protocol, commands);
    let next = machine.position().index + 1;
    let entry = super::entry(next, EntryType::EntryNormal, data, vec![]);
    let batch = machine.apply(&[entry]).unwrap();
    super::result(&batch.entries[0].outcomes.last().unwrap().1)
}

/// Switches a store to format 6, without converting any key.
pub fn upgrade<E: Engine>(machine: &mut StateMachine<E>) {
    let data = command::encode_payload_from(KEY_INDEX, Vec::new());
    let next = machine.position().index + 1;
    machine.apply(&[super::entry(next, EntryType::EntryNormal, data, vec![])]).unwrap();
}

pub fn compact(revision: u64) -> Op {
    Op::Compact(Compact { revision })
}

pub fn large(byte: u8) -> Vec<u8> {
    vec![byte; POINTED_BYTES]
}

/// Returns the number of rows in a family and the bytes of their values.
pub fn stored(reader: &impl Reader, family: Family) -> (usize, usize) {
    let rows = reader.scan(family, (Bound::Unbounded, Bound::Unbounded)).map(Result::unwrap);
    rows.fold((0, 0), |(count, bytes), (_, row)| (count + 1, bytes + row.len()))
}

pub fn all_keys(revision: i64) -> RangeRequest {
    RangeRequest { key: "\0".into(), range_end: "\0".into(), revision, ..RangeRequest::default() }
}

pub fn values<E: Engine>(machine: &StateMachine<E>, revision: i64) -> Vec<(String, u8, usize)> {
    let found = machine.view().range(&all_keys(revision), u64::MAX).unwrap().unwrap().kvs;
    let pair = |pair: KeyValue| {
        (String::from_utf8(pair.key.to_vec()).unwrap(), pair.value[0], pair.value.len())
    };
    found.into_iter().map(pair).collect()
}
