//! Tests that requests read no more from the database than they need.

use std::ops::ControlFlow;

use bytes::Bytes;
use raft::eraftpb::EntryType;
use tempfile::TempDir;

use super::support::{
    self, delete, founding,
    pointers::{apply, upgrade},
    put,
};
use crate::{
    machine::{EncodedRange, POINTED_BYTES, StateMachine, View, command},
    proto::{
        Compact, GrantLease,
        command::Op,
        etcdserverpb::{
            Compare, PutRequest, RangeRequest, RequestOp, TxnRequest,
            compare::{CompareResult, CompareTarget},
            range_request::{SortOrder, SortTarget},
            request_op::Request,
        },
    },
    storage::rocks::{
        Budget, Kind, RocksEngine,
        tests::effort::{Effort, effort_of},
    },
    version::KEY_INDEX,
};

fn machine(dir: &TempDir) -> StateMachine<RocksEngine> {
    let engine = RocksEngine::open(dir.path(), Kind::State, &Budget::new(4 << 20)).unwrap();
    StateMachine::bootstrap(&engine, &founding()).unwrap();
    let mut machine = StateMachine::open(engine).unwrap();
    upgrade(&mut machine);
    assert!(!machine.convert(usize::MAX).unwrap());
    machine
}

fn key(number: u32) -> Bytes {
    format!("k{number:06}").into()
}

fn all() -> RangeRequest {
    RangeRequest { key: "k".into(), range_end: "l".into(), ..RangeRequest::default() }
}

fn read(view: &View<RocksEngine>, request: &RangeRequest) -> (EncodedRange, Effort) {
    let mut answer = None;
    let effort = effort_of(|| answer = Some(view.encoded_range(request, u64::MAX)));
    (answer.unwrap().unwrap().unwrap(), effort)
}

/// Returns the number of values that a request reads. All values have the same size.
fn values_read(machine: &StateMachine<RocksEngine>, request: &RangeRequest) -> u64 {
    read(&machine.view(), request).1.bytes_got / POINTED_BYTES as u64
}

/// Returns requests for `count` keys, each with the number of values in its response.
fn requests(count: u32) -> [(u64, RangeRequest); 8] {
    let sorted = |target: SortTarget, order: SortOrder| RangeRequest {
        sort_target: target.into(),
        sort_order: order.into(),
        ..all()
    };
    let newest = RangeRequest { limit: 3, ..sorted(SortTarget::Mod, SortOrder::Descend) };
    [
        (0, RangeRequest { count_only: true, ..all() }),
        (0, RangeRequest { keys_only: true, ..all() }),
        (0, RangeRequest { keys_only: true, ..newest.clone() }),
        (0, RangeRequest { max_mod_revision: 1, ..all() }),
        (0, RangeRequest { max_mod_revision: 1, ..newest.clone() }),
        (3, RangeRequest { limit: 3, ..all() }),
        (3, newest),
        (count.into(), sorted(SortTarget::Version, SortOrder::Ascend)),
    ]
}

/// Puts large values, and compacts the history so that they move to blob files.
fn put_blobs(machine: &mut StateMachine<RocksEngine>, count: u32) {
    apply(machine, (0..count).map(|number| put(&key(number), &[7; POINTED_BYTES])).collect());
    apply(machine, vec![put(b"another", b"")]);
    let revision = machine.revision();
    apply(machine, vec![Op::Compact(Compact { revision })]);
    assert!(!machine.relocate(usize::MAX).unwrap());
    machine.flush().unwrap();
}

#[test]
fn range_requests_after_a_compaction_read_only_the_blobs_that_they_return() {
    let dir = TempDir::new().unwrap();
    let mut machine = machine(&dir);
    for count in [20, 40] {
        put_blobs(&mut machine, count);
        let past = machine.revision().cast_signed();
        apply(&mut machine, vec![put(b"another", b"")]);
        for (values, request) in requests(count) {
            for revision in [0, past] {
                let request = RangeRequest { revision, ..request.clone() };
                let (answer, effort) = read(&machine.view(), &request);
                // A scan that reads values looks up to two keys beyond its limit.
                let ahead = if request.limit > 0 && values > 0 { 2 } else { 0 };
                let is_expected = (values..=values + ahead).contains(&effort.values_apart);
                assert!(is_expected, "{count} keys, {request:?}, {effort:?}");
                let cold = StateMachine::open(machine.engine().clone()).unwrap();
                assert_eq!(read(&cold.view(), &request).0, answer, "{request:?}");
            }
        }
    }
}

/// Number of keys in [`with_leased_values`].
const LEASED_KEYS: u32 = 20;

/// Runs a check on stores whose keys have leases and values of several sizes, before and after the
/// history is compacted. The check also gets the size of a value.
fn with_leased_values(check: impl Fn(&mut StateMachine<RocksEngine>, u64)) {
    let cases = [(256, false), (2_048, false), (2_048, true), (15_000, false), (15_000, true)];
    for (bytes, is_compacted) in cases {
        let dir = TempDir::new().unwrap();
        let mut machine = machine(&dir);
        let lease = i64::MAX;
        apply(&mut machine, vec![Op::GrantLease(GrantLease { id: lease, ttl_s: 60 })]);
        let value = Bytes::from(vec![7; bytes]);
        let put_leased = |number| {
            let put = PutRequest {
                key: key(number),
                value: value.clone(),
                lease,
                ..PutRequest::default()
            };
            Op::PutRequest(put)
        };
        apply(&mut machine, (0..LEASED_KEYS).map(put_leased).collect());
        apply(&mut machine, vec![put(b"another", b"")]);
        if is_compacted {
            let revision = machine.revision();
            apply(&mut machine, vec![Op::Compact(Compact { revision })]);
            assert!(!machine.relocate(usize::MAX).unwrap());
        }
        machine.flush().unwrap();
        check(&mut restarted(&machine), bytes as u64);
    }
}

/// Returns a state machine with empty caches, as after a start.
fn restarted(machine: &StateMachine<RocksEngine>) -> StateMachine<RocksEngine> {
    StateMachine::open(machine.engine().clone()).unwrap()
}

/// Checks that the effort covers the metadata of the keys and at most `values` values of this size.
#[track_caller]
fn assert_reads_at_most(effort: Effort, values: u64, bytes: u64) {
    let metadata = u64::from(LEASED_KEYS) * 100;
    assert!(effort.values_apart <= values, "values of {bytes} bytes: {effort:?}");
    let read = effort.bytes_got + effort.bytes_scanned;
    assert!(read <= metadata + values * bytes, "values of {bytes} bytes: {effort:?}");
}

#[test]
fn counts_and_lists_of_keys_read_no_values_after_a_start() {
    with_leased_values(|machine, bytes| {
        let past = machine.revision().cast_signed();
        apply(machine, vec![put(b"another", b"")]);
        for (_, request) in requests(0).into_iter().take(5) {
            for revision in [0, past] {
                let request = RangeRequest { revision, ..request.clone() };
                assert_reads_at_most(read(&restarted(machine).view(), &request).1, 0, bytes);
            }
        }
    });
}

#[test]
fn a_count_walks_only_the_ends_of_its_range() {
    const KEYS: u32 = 30_000;
    let dir = TempDir::new().unwrap();
    let mut machine = machine(&dir);
    for first in (0..KEYS).step_by(500) {
        apply(&mut machine, (first..first + 500).map(|number| put(&key(number), b"")).collect());
        machine.relocate_for_written().unwrap();
    }
    let check = |machine: &StateMachine<RocksEngine>| {
        let page = RangeRequest { key: key(100), limit: 10, ..all() };
        let count = RangeRequest { count_only: true, ..page.clone() };
        for request in [page, count] {
            let (response, effort) = read(&machine.view(), &request);
            assert_eq!(response.head.count, i64::from(KEYS - 100));
            assert!(effort.steps <= 4 * 1_024, "{effort:?}");
        }
        let request = Some(Request::RequestRange(RangeRequest { count_only: true, ..all() }));
        let txn = TxnRequest { success: vec![RequestOp { request }], ..TxnRequest::default() };
        let effort = effort_of(|| drop(machine.view().txn(&txn, u64::MAX).unwrap().unwrap()));
        assert!(effort.steps <= 4 * 1_024, "in a transaction: {effort:?}");
    };
    check(&machine);

    let mut machine = restarted(&machine);
    assert!(machine.is_counting());
    machine.count_segments(u64::MAX).unwrap();
    check(&machine);
}

#[test]
fn the_count_of_a_first_page_reads_no_values_whatever_has_changed_since() {
    with_leased_values(|machine, bytes| {
        let past = machine.revision().cast_signed();
        let value = vec![8; bytes as usize];
        for number in 10..15 {
            let [changed, deleted, new, fleeting] = [0, 5, 10, 15].map(|add| key(number + add));
            apply(machine, vec![put(&changed, &value), delete(&deleted), put(&new, &value)]);
            apply(machine, vec![put(&fleeting, &value), delete(&fleeting)]);
        }
        for revision in [0, past] {
            let view = restarted(machine).view();
            let (count, effort) =
                read(&view, &RangeRequest { revision, count_only: true, ..all() });
            assert_eq!(count.head.count, i64::from(LEASED_KEYS));
            assert_reads_at_most(effort, 0, bytes);
            let (page, effort) = read(&view, &RangeRequest { revision, limit: 1, ..all() });
            assert_eq!(page.head.count, i64::from(LEASED_KEYS));
            // A scan that reads values looks up to two keys beyond its limit.
            assert_reads_at_most(effort, 3, bytes);
        }
    });
}

#[test]
fn comparisons_of_revisions_versions_and_leases_read_no_values() {
    let targets =
        [CompareTarget::Create, CompareTarget::Mod, CompareTarget::Version, CompareTarget::Lease];
    let is_positive = |target: CompareTarget, range_end: &'static str| Compare {
        key: key(0),
        range_end: range_end.into(),
        target: target.into(),
        result: CompareResult::Greater.into(),
        ..Compare::default()
    };
    with_leased_values(|machine, bytes| {
        for (target, range_end) in targets.into_iter().flat_map(|it| [(it, ""), (it, "l")]) {
            let request = Some(Request::RequestRange(RangeRequest {
                key: key(0),
                ..RangeRequest::default()
            }));
            let txn = TxnRequest {
                compare: vec![is_positive(target, range_end)],
                success: Vec::new(),
                failure: vec![RequestOp { request }],
            };
            *machine = restarted(machine);
            let view = machine.view();
            let effort =
                effort_of(|| assert!(view.txn(&txn, u64::MAX).unwrap().unwrap().succeeded));
            assert_reads_at_most(effort, 0, bytes);
            let data =
                command::encode_payload_from(KEY_INDEX, vec![support::command(Op::Txn(txn))]);
            let entry =
                support::entry(machine.position().index + 1, EntryType::EntryNormal, data, vec![]);
            assert_reads_at_most(effort_of(|| machine.apply(&[entry]).unwrap()), 0, bytes);
        }
    });
}

#[test]
fn a_list_of_blobs_shows_no_write_that_came_after_its_snapshot() {
    for (is_cached, keys_only) in [(true, true), (true, false), (false, true), (false, false)] {
        let dir = TempDir::new().unwrap();
        let mut machine = machine(&dir);
        put_blobs(&mut machine, 5);
        if !is_cached {
            machine = StateMachine::open(machine.engine().clone()).unwrap();
        }
        let request = RangeRequest { keys_only, min_mod_revision: 1, ..all() };
        let mut seen = Vec::new();
        let streamed = machine.view().stream(&request, &mut |pair| {
            if seen.is_empty() {
                apply(&mut machine, vec![put(&key(1), b""), delete(&key(2)), delete(&key(3))]);
                apply(&mut machine, vec![put(&key(3), &[8; POINTED_BYTES])]);
            }
            seen.push((pair.mod_revision, pair.version, pair.value.first().copied()));
            true
        });
        streamed.unwrap().unwrap();
        let expected = (2..7).map(|revision| (revision, 1, (!keys_only).then_some(7)));
        assert_eq!(seen, expected.collect::<Vec<_>>(), "cached: {is_cached}");
    }
}

#[test]
fn range_requests_read_only_the_values_that_they_return() {
    let dir = TempDir::new().unwrap();
    let mut machine = machine(&dir);
    for count in [20, 40] {
        let puts = (0..count).map(|number| put(&key(number), &[7; POINTED_BYTES]));
        apply(&mut machine, puts.collect());
        let past = machine.revision().cast_signed();
        apply(&mut machine, vec![put(b"another", b"")]);
        for (values, request) in requests(count) {
            for revision in [0, past] {
                let request = RangeRequest { revision, ..request.clone() };
                assert_eq!(values_read(&machine, &request), values, "{count} keys, {request:?}");
            }
        }
        // This state machine starts with an empty cache.
        let again = StateMachine::open(machine.engine().clone()).unwrap();
        let one = RangeRequest { key: key(0), ..RangeRequest::default() };
        for revision in [0, past] {
            let one = RangeRequest { revision, ..one.clone() };
            let count_only = RangeRequest { count_only: true, ..one.clone() };
            assert_eq!(values_read(&again, &count_only), 0);
            let keys_only = RangeRequest { keys_only: true, ..one.clone() };
            assert_eq!(values_read(&again, &keys_only), 0);
        }
    }
}

#[test]
fn transactions_read_only_the_values_that_they_return() {
    let dir = TempDir::new().unwrap();
    let mut machine = machine(&dir);
    for count in [20, 40] {
        let puts = (0..count).map(|number| put(&key(number), &[7; POINTED_BYTES]));
        apply(&mut machine, puts.collect());
        for (values, range) in [
            (0, RangeRequest { keys_only: true, ..all() }),
            (0, RangeRequest { max_mod_revision: 1, ..all() }),
            (u64::from(count), all()),
        ] {
            let request = Some(Request::RequestRange(range));
            let txn = TxnRequest { success: vec![RequestOp { request }], ..Default::default() };
            let view = machine.view();
            let effort = effort_of(|| view.txn(&txn, u64::MAX).unwrap().unwrap());
            assert_eq!(effort.bytes_got / POINTED_BYTES as u64, values, "{count} keys, {txn:?}");
        }
    }
}

#[test]
fn counting_at_a_past_revision_reads_no_values_that_were_put_since() {
    let dir = TempDir::new().unwrap();
    let mut machine = machine(&dir);
    for count in [20, 40] {
        let puts = |count| (0..count).map(|number| put(&key(number), &[7; POINTED_BYTES]));
        apply(&mut machine, puts(count).collect());
        let past = machine.revision().cast_signed();
        // Half of the keys are new.
        apply(&mut machine, puts(2 * count).collect());
        let request = RangeRequest { revision: past, count_only: true, ..all() };
        let (answer, effort) = read(&machine.view(), &request);
        assert_eq!(answer.head.count, i64::from(count));
        assert_eq!(effort.bytes_got / POINTED_BYTES as u64, 0);
        // The read needs the change that replaced the old value, and that change contains the new
        // value too.
        let one = RangeRequest { key: key(0), revision: past, ..RangeRequest::default() };
        assert_eq!(values_read(&machine, &one), 2);
        let deletes = (0..2 * count).map(|number| delete(&key(number)));
        apply(&mut machine, deletes.collect());
        let (answer, _) = read(&machine.view(), &request);
        assert_eq!(answer.head.count, i64::from(count));
    }
}

/// Returns the number of database steps for reading all keys in pages, as etcd's clients do.
fn steps_of_pages(view: &View<RocksEngine>, count: u32, revision: i64) -> u64 {
    let (mut seen, mut steps) = (0, 0);
    let mut request = RangeRequest { limit: 50, revision, ..all() };
    loop {
        let (answer, effort) = read(view, &request);
        steps += effort.steps;
        assert_eq!(answer.head.count, i64::from(count - seen));
        seen += 50;
        if !answer.head.more {
            assert_eq!(seen, count);
            return steps;
        }
        request.key = [&key(seen - 1)[..], b"\0"].concat().into();
    }
}

#[test]
fn the_cost_of_reading_all_pages_is_linear() {
    let dir = TempDir::new().unwrap();
    let mut machine = machine(&dir);
    let (view, mut all_steps) = (machine.view(), Vec::new());
    for count in [2_000, 4_000] {
        apply(&mut machine, (0..count).map(|number| put(&key(number), b"value")).collect());
        let past = machine.revision().cast_signed();
        let newest = steps_of_pages(&view, count, 0);
        apply(&mut machine, vec![put(b"another", b"")]);
        all_steps.push([newest, steps_of_pages(&view, count, past)]);
    }
    for (fewer, more) in all_steps[0].into_iter().zip(all_steps[1]) {
        assert!(more < 3 * fewer, "{all_steps:?} steps");
    }
}

#[test]
fn seeking_over_a_folder_costs_the_same_at_any_size() {
    let [small, large] = [1_000, 4_000].map(|count| {
        let dir = TempDir::new().unwrap();
        let mut machine = machine(&dir);
        let keys = (0..count).map(key).chain(["kz".into()]);
        apply(&mut machine, keys.map(|key| put(&key, b"")).collect());
        let past = machine.revision().cast_signed();
        apply(&mut machine, vec![put(b"another", b"")]);
        [0, past].map(|revision| {
            let (request, mut seen) = (RangeRequest { revision, limit: 9, ..all() }, Vec::new());
            let effort = effort_of(|| {
                machine.view().stream_seeking(&request, &mut |pair| {
                    seen.push(Bytes::copy_from_slice(pair.key));
                    ControlFlow::Break((seen.len() == 1).then(|| "k1".into()))
                })
            });
            assert_eq!(seen, [key(0), "kz".into()]);
            effort.steps
        })
    });
    assert_eq!(small, large);
}

#[test]
fn seeking_in_the_past_steps_over_removed_rows_only_once() {
    let dir = TempDir::new().unwrap();
    let mut machine = machine(&dir);
    let puts = || (0..1_000).map(|number| put(&key(number), b"")).collect();
    apply(&mut machine, puts());
    let before = machine.revision().cast_signed();
    let check = |machine: &StateMachine<RocksEngine>| {
        let (request, mut seen) = (RangeRequest { revision: before, ..all() }, 0);
        let effort = effort_of(|| {
            machine.view().stream_seeking(&request, &mut |pair| {
                assert_eq!(pair.key, &key(10 * seen)[..]);
                seen += 1;
                ControlFlow::Break(Some(key(10 * seen)))
            })
        });
        assert_eq!(seen, 100);
        assert!(effort.removed_rows < 5_000, "{effort:?}");
    };
    // Deleting removes rows from `current`; writing again removes them from `deleted`.
    apply(&mut machine, (0..1_000).map(|number| delete(&key(number))).collect());
    check(&machine);
    apply(&mut machine, puts());
    check(&machine);
}
