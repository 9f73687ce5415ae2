//! Helpers for tests of the history and its compaction.

use std::ops::Bound;

use super::{delete, normal, put};
use crate::{
    machine::{AppliedBatch, StateMachine},
    proto::{
        Compact, Outcome, Refused,
        command::Op,
        etcdserverpb::{RangeRequest, RangeResponse},
    },
    storage::{Engine, Family, Reader},
};

pub fn apply<E: Engine>(machine: &mut StateMachine<E>, ops: Vec<Op>) -> AppliedBatch {
    let next = machine.position().index + 1;
    machine.apply(&[normal(next, ops)]).unwrap()
}

pub fn outcome<E: Engine>(machine: &mut StateMachine<E>, op: Op) -> Outcome {
    apply(machine, vec![op]).entries[0].outcomes[0].1.clone()
}

pub fn compact(revision: u64) -> Op {
    Op::Compact(Compact { revision })
}

pub fn stored(reader: &impl Reader, family: Family) -> u64 {
    reader.count(family, (Bound::Unbounded, Bound::Unbounded)).unwrap()
}

/// Applies revisions 2 to 201: 40 changes of each of five keys, the last of which is a deletion.
pub fn filled<E: Engine>(machine: &mut StateMachine<E>) {
    for round in 0..40_u8 {
        let op = |key: u8| if round == 39 { delete(&[key]) } else { put(&[key], &[round]) };
        apply(machine, (b'a'..=b'e').map(op).collect());
    }
    assert_eq!(machine.revision(), 201);
}

pub fn range(revision: i64) -> RangeRequest {
    RangeRequest { key: "a".into(), range_end: "z".into(), revision, ..RangeRequest::default() }
}

pub fn read<E: Engine>(machine: &StateMachine<E>, revision: i64) -> Result<RangeResponse, Refused> {
    machine.view().range(&range(revision), u64::MAX).unwrap()
}
