//! Tests of the state machine that depend on RocksDB: what it reads, keeps and drops.

mod effort;
mod forgetting;
mod space;
#[path = "../../../../../crates/core/src/machine/tests/support/mod.rs"]
#[allow(dead_code, reason = "the core's own tests use the rest")]
mod support;

use raft::eraftpb::Entry;
use tempfile::TempDir;

use crate::{
    machine::{StateHash, StateMachine},
    proto::{RemoveMember, command::Op},
    storage::{
        Engine, Family,
        rocks::{Budget, Kind, RocksEngine},
    },
};
use support::{
    add, conf_change, delete, founded, founding, normal,
    pointers::{all_keys, apply, compact, large, stored, values},
    put,
};

#[test]
fn a_reader_keeps_the_changes_that_hold_its_values() {
    let dir = TempDir::new().unwrap();
    let engine = RocksEngine::open(dir.path(), Kind::State, &Budget::new(4 << 20)).unwrap();
    StateMachine::bootstrap(&engine, &founding()).unwrap();
    let mut machine = StateMachine::open(engine).unwrap();
    let keys = || b'a'..=b'e';
    apply(&mut machine, keys().map(|key| put(&[key], &large(key))).collect());
    apply(&mut machine, vec![put(b"f", b"f")]);
    let (before, view) = (values(&machine, 0), machine.view());
    let mut seen = Vec::new();
    let streamed = view.stream(&all_keys(0), &mut |pair| {
        if seen.is_empty() {
            apply(&mut machine, vec![compact(7)]);
            assert!(!machine.relocate(usize::MAX).unwrap());
            machine.flush().unwrap();
            machine.engine().compact();
        }
        seen.push((String::from_utf8(pair.key.to_vec()).unwrap(), pair.value[0], pair.value.len()));
        true
    });
    assert_eq!(streamed.unwrap().unwrap().count, 6);
    assert_eq!(seen, before);
    machine.engine().compact();
    assert_eq!(stored(machine.engine(), Family::Changes).0, 1);
    assert_eq!(values(&machine, 0), before);
}

/// Applies the log in batches of this size. Returns the hash of the state.
fn hash_in_batches<E: Engine>(
    machine: &mut StateMachine<E>,
    entries: &[Entry],
    size: usize,
) -> StateHash {
    for batch in entries.chunks(size) {
        machine.apply(batch).unwrap();
    }
    machine.view().hash().unwrap()
}

#[test]
fn rocksdb_and_memory_hold_the_same_state() {
    let first = founded().position().index + 1;
    let entry = |step: u8| {
        let index = first + u64::from(step);
        let key = [step % 7, 0, 0xff];
        let op = if step % 5 == 4 { delete(&key) } else { put(&key, &[step; 300]) };
        match step {
            50 => conf_change(index, add(4)),
            51 => conf_change(index, Op::RemoveMember(RemoveMember { id: 2 })),
            _ => normal(index, vec![op, put(b"every time", &[])]),
        }
    };
    let entries: Vec<Entry> = (0..100).map(entry).collect();
    let expected = hash_in_batches(&mut founded(), &entries, 2);

    let dir = tempfile::tempdir().unwrap();
    let budget = Budget::default();
    let engine = RocksEngine::open(dir.path(), Kind::State, &budget).unwrap();
    StateMachine::bootstrap(&engine, &founding()).unwrap();
    let mut machine = StateMachine::open(engine).unwrap();
    assert_eq!(hash_in_batches(&mut machine, &entries, 7), expected);

    // The same data in another physical form: in table files instead of the write-ahead log.
    machine.flush().unwrap();
    assert_eq!(machine.view().hash().unwrap(), expected);
    drop(machine);
    let engine = RocksEngine::open(dir.path(), Kind::State, &budget).unwrap();
    let machine = StateMachine::open(engine).unwrap();
    assert_eq!(machine.view().hash().unwrap(), expected);
}
