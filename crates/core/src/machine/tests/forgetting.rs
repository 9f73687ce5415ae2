//! Tests of garbage collection after compactions: the remaining data on disk, and that members with
//! and without it behave the same.

use std::ops::Bound;

use bytes::Bytes;
use proptest::prelude::*;
use raft::eraftpb::EntryType;

use super::{
    delete, put, result,
    support::history::{apply, compact, filled, outcome, read, stored},
};
use crate::{
    machine::{AppliedBatch, StateMachine, command},
    proto::{Condition, Delete, Put, Refused, command::Op, etcdserverpb::PutRequest},
    storage::{Engine, Family, Reader, memory::MemoryEngine},
    version::APART,
};

/// Returns two members with the same state: the first has garbage-collected its disk, the second
/// has not.
fn members() -> [StateMachine<MemoryEngine>; 2] {
    let mut members = [super::founded(), super::founded()];
    for machine in &mut members {
        filled(machine);
        apply(machine, vec![compact(199)]);
        machine.flush().unwrap();
    }
    members[0].engine().forget();
    assert_eq!(stored(members[0].engine(), Family::Deleted), 2);
    assert_eq!(stored(members[1].engine(), Family::Deleted), 5);
    members
}

proptest! {
    #![proptest_config(crate::seeded())]

    #[test]
    fn members_agree_whether_or_not_they_dropped_compacted_history(
        ops in prop::collection::vec((b'a'..=b'f', any::<bool>()), 0..60),
    ) {
        let [mut forgetful, mut other] = members();
        for (key, exists) in ops {
            let op = || if exists { put(&[key], b"again") } else { delete(&[key]) };
            let outcomes = [outcome(&mut forgetful, op()), outcome(&mut other, op())];
            prop_assert_eq!(result(&outcomes[0]), result(&outcomes[1]));
        }
        let views = [forgetful.view(), other.view()];
        prop_assert_eq!(views[0].hash().unwrap(), views[1].hash().unwrap());
        for revision in 199..=forgetful.revision() {
            let [a, b] = [&views[0], &views[1]].map(|view| view.hash_kv(revision).unwrap());
            prop_assert_eq!(a, b);
            prop_assert_eq!(read(&forgetful, revision as i64), read(&other, revision as i64));
        }
    }
}

#[test]
fn the_kv_hash_differs_for_other_values_histories_and_revisions() {
    let [machine, mut other] = members();
    let hash = |machine: &StateMachine<MemoryEngine>, revision: u64| {
        machine.view().hash_kv(revision).unwrap().unwrap()
    };
    let present = hash(&machine, 0);
    assert_eq!(present, hash(&machine, 201));
    assert_eq!((present.hashed_revision, present.compacted), (201, 199));
    assert_ne!(present.hash, hash(&machine, 200).hash);
    assert_eq!(machine.view().hash_kv(198).unwrap(), Err(Refused::Compacted));
    assert_eq!(machine.view().hash_kv(202).unwrap(), Err(Refused::FutureRevision));
    assert_eq!(machine.view().hash_kv(u64::MAX).unwrap(), Err(Refused::FutureRevision));

    // The hash of a revision stays the same after later writes.
    apply(&mut other, vec![put(b"a", b"1")]);
    assert_eq!(hash(&other, 201).hash, present.hash);
    assert_ne!(hash(&other, 0).hash, present.hash);

    // Changes one byte, in the state or in the history.
    for family in [Family::Current, Family::Changes] {
        let [_, mut damaged] = members();
        apply(&mut damaged, vec![put(b"a", b"1")]);
        let everything = (Bound::Unbounded, Bound::Unbounded);
        let (key, value) = damaged.engine().scan(family, everything).last().unwrap().unwrap();
        let mut value = value.to_vec();
        let at = value.iter().rposition(|byte| *byte == b'1').unwrap();
        value[at] = b'2';
        let mut batch = crate::storage::Batch::default();
        batch.put(family, key, value);
        damaged.engine().write(batch, false).unwrap();
        assert_ne!(hash(&damaged, 0).hash, hash(&other, 0).hash, "{family:?}");
    }
}

fn any_command() -> impl Strategy<Value = Op> {
    let key = || (b'a'..=b'z').prop_map(|key| Bytes::from(vec![key]));
    let bit = any::<bool>;
    let condition = (bit(), bit()).prop_map(|(exists, absent)| {
        (exists || absent).then(|| Condition { exists, absent: !exists, ..Condition::default() })
    });
    let value = || (b'0'..=b'9').prop_map(|value| Bytes::from(vec![value]));
    let put = (key(), value(), condition.clone()).prop_map(|(key, value, condition)| {
        Op::Put(Put { key, value, condition, ..Put::default() })
    });
    let put_request = (key(), value(), bit(), bit()).prop_map(|(key, value, prev_kv, ignore)| {
        let value = if ignore { Bytes::new() } else { value };
        Op::PutRequest(PutRequest {
            key,
            value,
            prev_kv,
            ignore_value: ignore,
            ..PutRequest::default()
        })
    });
    prop_oneof![
        8 => put,
        3 => put_request,
        2 => (key(), condition).prop_map(|(key, condition)| Op::Delete(Delete { key, condition })),
        1 => (2..60_u64).prop_map(compact),
    ]
}

proptest! {
    #![proptest_config(crate::seeded())]

    /// A member that uses cached metadata must produce the same state as one that reads the
    /// records.
    #[test]
    fn members_with_a_tiny_record_cache_agree_with_others(
        batches in prop::collection::vec(prop::collection::vec(any_command(), 1..30), 1..12),
    ) {
        let (mut other, mut forgetful) = (super::founded(), super::founded().forgetful());
        for ops in batches {
            let commands = ops.into_iter().map(super::command).collect();
            let data = command::encode_payload_from(APART, commands);
            let next = other.position().index + 1;
            let entries = [super::entry(next, EntryType::EntryNormal, data, vec![])];
            let outcomes = |batch: AppliedBatch| batch.entries[0].outcomes.clone();
            let expected = outcomes(other.apply(&entries).unwrap());
            prop_assert_eq!(outcomes(forgetful.apply_for(false, &entries).unwrap()), expected);
        }
        let views = [forgetful.view(), other.view()];
        prop_assert_eq!(views[0].hash().unwrap(), views[1].hash().unwrap());
        let pages = views.map(|view| view.changes(true, other.revision() / 2, usize::MAX).unwrap());
        prop_assert_eq!(&pages[0], &pages[1]);
    }
}

fn apply_apart(machine: &mut StateMachine<MemoryEngine>, ops: Vec<Op>) {
    let data = command::encode_payload_from(APART, ops.into_iter().map(super::command).collect());
    let next = machine.position().index + 1;
    machine.apply(&[super::entry(next, EntryType::EntryNormal, data, vec![])]).unwrap();
}

/// Returns the number of changes on disk after garbage collection.
fn left(machine: &StateMachine<MemoryEngine>) -> u64 {
    machine.flush().unwrap();
    machine.engine().forget();
    stored(machine.engine(), Family::Changes)
}

#[test]
fn compacted_changes_are_deleted_at_once_only_if_few_changes_follow() {
    let mut machine = super::founded();
    let puts = |count: usize| (0..count).map(|n| put(&[(n % 50) as u8], b"value")).collect();
    // Revisions 2 to 301.
    apply_apart(&mut machine, puts(300));
    apply_apart(&mut machine, vec![compact(281)]);
    assert_eq!(left(&machine), 21);

    // The revisions now go up to 601. More changes follow the compacted revision than a compaction
    // reads.
    apply_apart(&mut machine, puts(300));
    apply_apart(&mut machine, vec![compact(401)]);
    assert_eq!(left(&machine), 321);
    apply_apart(&mut machine, puts(300));
    apply_apart(&mut machine, vec![compact(701)]);
    assert_eq!(left(&machine), 501);
    let page = machine.view().changes(true, 702, usize::MAX).unwrap().unwrap();
    assert!(page.revisions.iter().all(|revision| revision.changes[0].previous.is_some()));
}

#[test]
fn the_size_limit_of_a_page_includes_previous_values() {
    let mut machine = super::founded();
    let keys = || (b'a'..=b'z').map(|key| [key]);
    apply_apart(&mut machine, keys().map(|key| put(&key, &[7; 1_000])).collect());
    apply_apart(&mut machine, keys().map(|key| delete(&key)).collect());
    let page = machine.view().changes(true, 28, 5_000).unwrap().unwrap();
    assert_eq!(page.revisions.len(), 5);
    assert_eq!(page.revisions[0].changes[0].previous.as_ref().unwrap().value.len(), 1_000);
}
