//! Tests of large records that are stored only in their changes.

use proptest::prelude::*;

use super::{
    founded, put,
    support::pointers::{apply, compact, large, stored, values},
};
use crate::{
    machine::{
        StateMachine,
        store::{
            encode::{self, tests::any_record},
            large_values::{POINTED_BYTES, ValueResolver, point},
        },
    },
    proto::{
        Change,
        command::Op,
        etcdserverpb::{PutRequest, RangeRequest},
        outcome::Result as Is,
    },
    storage::{Batch, Engine, Family, Reader, keys, memory::MemoryEngine},
};

#[test]
fn a_large_value_is_stored_once_and_outlives_its_change() {
    let mut machine = founded();
    let puts = [(b"a", 1), (b"b", 2), (b"b", 3)].map(|(key, byte)| put(key, &large(byte)));
    apply(&mut machine, puts.into());
    apply(&mut machine, vec![put(b"c", b"small")]);
    let all = [("a", 1, POINTED_BYTES), ("b", 3, POINTED_BYTES), ("c", b's', 5)];
    let all = all.map(|(key, byte, bytes)| (key.to_owned(), byte, bytes));
    let check = |machine: &StateMachine<MemoryEngine>| {
        let view = machine.view();
        assert_eq!(values(machine, 0), all);
        assert_eq!(view.get(b"b").unwrap().unwrap().value, large(3));
        let bytes = [&b"b"[..], b"c", b"d"].map(|key| view.stored_bytes(key).unwrap());
        assert!(bytes[0] >= POINTED_BYTES && (1..100).contains(&bytes[1]) && bytes[2] == 0);
    };
    check(&machine);
    let bytes = |machine: &StateMachine<_>, family| stored(machine.engine(), family).1;
    assert!(bytes(&machine, Family::Current) < 200);
    assert!((3..4).contains(&(bytes(&machine, Family::Changes) / POINTED_BYTES)));

    // Two of the changes before the last one hold the newest records of their keys.
    apply(&mut machine, vec![compact(5)]);
    let left = |machine: &StateMachine<MemoryEngine>| {
        machine.flush().unwrap();
        machine.engine().forget();
        check(machine);
        let count = |family| stored(machine.engine(), family).0;
        (count(Family::Changes), bytes(machine, Family::Current) / POINTED_BYTES)
    };
    assert_eq!(left(&machine), (4, 0));
    assert!(machine.relocate(1).unwrap());
    assert_eq!(left(&machine), (4, 1), "it is not worth a flush yet");
    // A restarted state machine continues from here.
    let mut machine = StateMachine::open(machine.engine().clone()).unwrap();
    assert_eq!(left(&machine), (2, 1));
    assert!(!machine.is_relocated() && !machine.relocate(usize::MAX).unwrap());
    assert_eq!(left(&machine), (1, 2));
    assert!(machine.is_relocated());
}

#[test]
fn writes_relocate_a_proportional_share_of_large_values() {
    let mut machine = founded();
    let puts = |from: u8| (from..from + 50).map(|key| put(&[key], &large(key))).collect();
    apply(&mut machine, puts(0));
    apply(&mut machine, vec![compact(51)]);
    assert!(!machine.is_relocated());
    for from in [50, 100] {
        apply(&mut machine, puts(from));
        machine.relocate_for_written().unwrap();
    }
    assert!(machine.is_relocated());
}

#[test]
fn a_small_value_does_not_keep_the_large_one_that_it_replaced() {
    let mut machine = founded();
    apply(&mut machine, vec![put(b"a", &vec![1; 100 * POINTED_BYTES]), put(b"b", b"b")]);
    apply(&mut machine, vec![compact(3), put(b"a", &large(2))]);
    // The change contains both values.
    assert!(stored(machine.engine(), Family::Changes).1 > 100 * POINTED_BYTES);
    let whole = ValueResolver(machine.engine().clone());
    let record = whole.get(Family::Current, b"a").unwrap().unwrap();
    assert!(record.try_into_mut().is_ok_and(|own| own.capacity() < 2 * POINTED_BYTES));
}

#[test]
fn a_write_reads_the_large_value_that_it_replaces() {
    let mut machine = founded();
    apply(&mut machine, vec![put(b"a", &large(1))]);
    let mut again = StateMachine::open(machine.engine().clone()).unwrap();
    let put = PutRequest { key: "a".into(), prev_kv: true, ..PutRequest::default() };
    let Is::Put(answer) = apply(&mut again, vec![Op::PutRequest(put)]) else {
        panic!("the put was refused");
    };
    assert_eq!(answer.prev_kv.unwrap().value, large(1));
    assert_eq!(values_of_a(&again, 2), large(1));
}

fn values_of_a<E: Engine>(machine: &StateMachine<E>, revision: i64) -> Vec<u8> {
    let request = RangeRequest { key: "a".into(), revision, ..RangeRequest::default() };
    let found = machine.view().range(&request, u64::MAX).unwrap().unwrap();
    found.kvs[0].value.to_vec()
}

#[test]
fn a_value_whose_change_is_lost_is_an_error_that_names_both() {
    let mut machine = founded();
    apply(&mut machine, vec![put(b"a", &large(1))]);
    let mut batch = Batch::default();
    batch.delete(Family::Changes, keys::change(2, 0).to_vec());
    machine.engine().write(batch, false).unwrap();
    // The new state machine does not have the value in its cache.
    let machine = StateMachine::open(machine.engine().clone()).unwrap();
    let fatal = machine.view().get(b"a").unwrap_err().to_string();
    assert!(fatal.contains("record \"a\"") && fatal.contains("change 2.0"), "{fatal}");
}

proptest! {
    #![proptest_config(crate::seeded())]

    /// Every record that is replaced by a pointer is read as it was written.
    #[test]
    fn a_pointer_reads_as_the_record_it_refers_to(
        record in any_record(),
        previous in prop::option::of(any_record()),
        from_bytes in 0..20_000_usize,
    ) {
        let place = keys::change(record.mod_revision, record.sub).to_vec();
        let mut change =
            Change { key: "a".into(), record: Some(record), previous, ..Change::default() };
        let rows = encode::change(&mut change);
        let mut batch = Batch::default();
        batch.put(Family::Current, "a", rows.record.clone());
        batch.put(Family::Changes, place, rows.change);
        point(&mut batch, from_bytes);
        let engine = MemoryEngine::new();
        engine.write(batch, false).unwrap();
        let is_pointed = engine.get(Family::Current, b"a").unwrap().unwrap() != rows.record;
        prop_assert_eq!(is_pointed, rows.record.len() >= from_bytes);
        let whole = ValueResolver(engine);
        prop_assert_eq!(whole.get(Family::Current, b"a").unwrap(), Some(rows.record));
    }
}
