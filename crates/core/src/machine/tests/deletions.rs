//! Tests of deletions that are executed in several batches.

use std::{fs::File, sync::Arc};

use bytes::Bytes;
use proptest::{collection::vec, prelude::*};
use raft::eraftpb::{Entry, EntryType};
use tempfile::TempDir;

use super::{founded, put};
use crate::{
    machine::{
        AppliedBatch, SharedAuth, StateMachine, View, command,
        store::{cache::RecordCache, decode, seqlock::SeqLock},
    },
    proto::{
        Compact, ExpireLeases, GrantLease, LeaseRenewal, RevokeLease,
        command::Op,
        etcdserverpb::{
            DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
            request_op::Request,
        },
        mvccpb::KeyValue,
    },
    storage::{Family, Reader, keys, memory::MemoryEngine},
    version::{APART, POINTERS, STEPS},
};

type Machine = StateMachine<MemoryEngine>;

fn entry(machine: &Machine, version: u32, ops: Vec<Op>) -> Entry {
    let data = command::encode_payload_from(version, ops.into_iter().map(super::command).collect());
    super::entry(machine.position().index + 1, EntryType::EntryNormal, data, vec![])
}

fn apply(machine: &mut Machine, ops: Vec<Op>) -> AppliedBatch {
    apply_of(machine, STEPS, ops)
}

/// Applies an entry of this protocol version.
fn apply_of(machine: &mut Machine, version: u32, ops: Vec<Op>) -> AppliedBatch {
    machine.apply(&[entry(machine, version, ops)]).unwrap()
}

fn deletion(from: &Bytes, to: &Bytes, prev_kv: bool) -> DeleteRangeRequest {
    DeleteRangeRequest { key: from.clone(), range_end: to.clone(), prev_kv }
}

fn grant(id: i64) -> Op {
    Op::GrantLease(GrantLease { id, ttl_s: 60 })
}

/// Returns a range between two of ten keys, or a range without an end.
fn any_range() -> impl Strategy<Value = (Bytes, Bytes)> {
    let key = || (b'a'..=b'j').prop_map(|key| Bytes::from(vec![key]));
    (key(), key(), prop::bool::weighted(0.2)).prop_map(|(one, other, is_open)| {
        let to = if is_open { Bytes::from_static(b"\0") } else { one.clone().max(other.clone()) };
        (one.min(other), to)
    })
}

fn any_put() -> impl Strategy<Value = PutRequest> {
    let value = prop_oneof![4 => 0..9_usize, 1 => 40..90_usize];
    (b'a'..=b'j', value, 0..4_i64).prop_map(|(key, bytes, lease)| PutRequest {
        key: vec![key].into(),
        value: vec![key; bytes].into(),
        lease,
        ..PutRequest::default()
    })
}

fn any_txn() -> impl Strategy<Value = Op> {
    let request = prop_oneof![
        2 => any_put().prop_map(Request::RequestPut),
        2 => (any_range(), any::<bool>())
            .prop_map(|((from, to), prev)| Request::RequestDeleteRange(deletion(&from, &to, prev))),
        1 => (any_range(), 0..12_i64).prop_map(|((key, range_end), revision)| {
            let range = RangeRequest { key, range_end, revision, ..RangeRequest::default() };
            Request::RequestRange(range)
        }),
    ];
    vec(request, 1..5).prop_map(|requests| {
        let success = requests.into_iter().map(|it| RequestOp { request: Some(it) }).collect();
        Op::Txn(TxnRequest { success, ..TxnRequest::default() })
    })
}

fn any_op() -> impl Strategy<Value = Op> {
    let expire = vec(1..4_i64, 1..4).prop_map(|ids| {
        // The leases were granted by the first log entry.
        let leases =
            ids.into_iter().map(|id| LeaseRenewal { id, renewal: 2, ..Default::default() });
        Op::ExpireLeases(ExpireLeases { term: 1, leases: leases.collect() })
    });
    prop_oneof![
        12 => any_put().prop_map(Op::PutRequest),
        3 => (any_range(), any::<bool>())
            .prop_map(|((from, to), prev)| Op::DeleteRange(deletion(&from, &to, prev))),
        2 => any_txn(),
        1 => (1..4_i64).prop_map(|id| Op::RevokeLease(RevokeLease { id })),
        1 => expire,
        1 => (1..4_i64).prop_map(grant),
        1 => (2..40_u64).prop_map(|revision| Op::Compact(Compact { revision })),
    ]
}

fn all_keys(revision: i64) -> RangeRequest {
    RangeRequest { key: "\0".into(), range_end: "\0".into(), revision, ..RangeRequest::default() }
}

fn pairs(view: &View<MemoryEngine>, revision: i64) -> Vec<KeyValue> {
    view.range(&all_keys(revision), u64::MAX).unwrap().unwrap().kvs
}

/// Returns a view of a database with unfinished deletions.
fn view_of(engine: MemoryEngine) -> View<MemoryEngine> {
    let applied = decode::applied(&engine).unwrap();
    let epoch = SeqLock::new(applied.revision, applied.compacted);
    epoch.begin_steps();
    let auth = Arc::new(SharedAuth::new(Arc::default()));
    View::new(RecordCache::new(engine), Arc::new(epoch), auth)
}

fn exported(view: &View<MemoryEngine>) -> Vec<u8> {
    let dir = TempDir::new().unwrap();
    let path = dir.path().join("snapshot");
    let file = File::options().create_new(true).read(true).write(true).open(&path).unwrap();
    view.export(file, dir.path(), &mut |_| Ok(())).unwrap();
    std::fs::read(path).unwrap()
}

/// Compares a database between two steps of a deletion with the view of a state machine that has
/// finished it.
fn check_moment(engine: MemoryEngine, after: &View<MemoryEngine>) {
    let seen = view_of(engine);
    let revision = seen.revision().unwrap();
    let compacted = seen.compacted().unwrap();
    let expected = pairs(after, revision.cast_signed());
    assert_eq!(pairs(&seen, 0), expected, "at revision {revision}");
    let count = RangeRequest { count_only: true, ..all_keys(0) };
    assert_eq!(seen.range(&count, 0).unwrap().unwrap().count, expected.len() as i64);
    for key in b'a'..=b'j' {
        let expected = expected.iter().find(|pair| pair.key[..] == [key]);
        let found = seen.get(&[key]).unwrap();
        assert_eq!(found.map(|record| record.value), expected.map(|pair| pair.value.clone()));
    }
    for lease in 1..4 {
        let attached = expected.iter().filter(|pair| pair.lease == lease);
        let attached: Vec<_> = attached.map(|pair| pair.key.clone()).collect();
        assert_eq!(seen.lease_keys(lease).unwrap(), attached, "the keys of lease {lease}");
        assert!(attached.is_empty() || seen.lease(lease).unwrap().is_some(), "lease {lease}");
    }
    for past in compacted.max(1)..=revision {
        assert_eq!(pairs(&seen, past.cast_signed()), pairs(after, past.cast_signed()));
        let hashes = [&seen, after].map(|view| view.hash_kv(past).unwrap().unwrap().hash);
        assert_eq!(hashes[0], hashes[1], "the hash as of {past}");
    }
    let page = seen.changes(true, compacted, usize::MAX).unwrap().unwrap();
    let mut known = after.changes(true, compacted, usize::MAX).unwrap().unwrap().revisions;
    known.retain(|changes| changes.revision <= revision);
    for key in b'a'..=b'j' {
        let of_key = seen.changes_of(&[key], true, compacted, usize::MAX).unwrap().unwrap();
        let mut known = known.clone();
        known.iter_mut().for_each(|it| it.changes.retain(|change| change.key[..] == [key]));
        known.retain(|it| !it.changes.is_empty());
        assert_eq!((of_key.revisions, of_key.next), (known, revision + 1));
    }
    assert_eq!((page.revisions, page.next), (known, revision + 1));
}

proptest! {
    #![proptest_config(crate::seeded())]

    /// Members may delete in steps of different sizes, or in one batch, with the same result.
    /// Between two steps readers see the store before the deletion, and a restart finishes the
    /// remaining steps.
    #[test]
    fn a_stepwise_deletion_equals_one_in_a_single_batch(
        entries in vec(vec(any_op(), 1..5), 1..14),
        keys in 1..4_usize,
        point_from in prop::sample::select(vec![usize::MAX, 0, 40]),
        former in prop::sample::select(vec![1, APART, POINTERS, STEPS]),
        upgraded_at in 0..8_usize,
    ) {
        let mut whole = founded().deleting_at_once(usize::MAX);
        let mut stepped = founded().deleting_at_once(keys).pointing_from(point_from);
        for machine in [&mut whole, &mut stepped] {
            apply_of(machine, 1, (1..4).map(grant).collect());
        }
        for (number, ops) in entries.into_iter().enumerate() {
            let version = if number < upgraded_at { former } else { STEPS };
            stepped.flush().unwrap();
            let before = whole.view().hash().unwrap();
            let expected = apply_of(&mut whole, version, ops.clone());
            let found = apply_of(&mut stepped, version, ops);
            prop_assert_eq!(&found.entries[0].outcomes, &expected.entries[0].outcomes);
            prop_assert_eq!(found.changes.leases, expected.changes.leases);
            let after = whole.view().hash().unwrap();
            prop_assert_eq!(&stepped.view().hash().unwrap(), &after);
            let mut batches = 0;
            stepped.engine().crash(|count| { batches = count; count });
            for kept in 0..=batches {
                let crashed = stepped.engine().crash(|_| kept);
                if decode::applied(&crashed).unwrap().deleting {
                    check_moment(crashed.checkpoint(), &whole.view());
                }
                let opened = StateMachine::open(crashed).unwrap().view().hash().unwrap();
                prop_assert_eq!(&opened, if kept == 0 { &before } else { &after });
            }
        }
    }
}

/// Returns a store after the first `kept` writes of a deletion. The last log entry deletes all its
/// keys, "0000" and on.
fn half_deleted(keys: usize, kept: usize) -> (MemoryEngine, Machine) {
    let mut machine = founded().deleting_at_once(2);
    let puts = (0..keys).map(|key| put(format!("{key:04}").as_bytes(), b"value")).collect();
    apply(&mut machine, puts);
    machine.flush().unwrap();
    let all = deletion(&Bytes::from_static(b"\0"), &Bytes::from_static(b"\0"), false);
    apply(&mut machine, vec![Op::DeleteRange(all)]);
    (machine.engine().crash(|_| kept), machine)
}

#[test]
fn a_snapshot_file_made_during_a_stepwise_deletion_has_the_state_before_it() {
    let (before, _) = half_deleted(7, 0);
    let (between, _) = half_deleted(7, 3);
    assert!(decode::applied(&between).unwrap().deleting);
    assert_eq!(between.count(Family::Current, keys_all()).unwrap(), 3);
    let (before, between) = (exported(&view_of(before)), exported(&view_of(between)));
    // Only the index of the last applied entry differs.
    let differing = before.iter().zip(&between).filter(|(one, other)| one != other).count();
    assert_eq!((before.len(), differing <= 1), (between.len(), true));
}

fn keys_all() -> crate::storage::KeyBounds {
    (std::ops::Bound::Unbounded, std::ops::Bound::Unbounded)
}

#[test]
fn large_deletions_are_split_into_bounded_batches() {
    for count in [100, 1_000] {
        let (engine, machine) = half_deleted(count, 0);
        drop(engine);
        let largest = machine.engine().largest_unsynced();
        assert!(largest < 20, "{largest} operations in one batch, of {count} deletions");
        assert_eq!(machine.engine().get(Family::Meta, keys::DELETIONS).unwrap(), None);
        assert_eq!(machine.engine().count(Family::Current, keys_all()).unwrap(), 0);
    }
}
