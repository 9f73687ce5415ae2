//! Tests of the key index, and of the conversion to format 6 that builds it.

use bytes::Bytes;

use super::{
    delete, founded, put,
    support::pointers::{all_keys, apply, apply_in, compact, large, upgrade},
};
use crate::{
    machine::{MAX_RESPONSE_BYTES, StateMachine, store::key_index, store_founders, stored_format},
    proto::{
        command::Op,
        etcdserverpb::{
            RangeRequest, RequestOp, TxnRequest,
            range_request::{SortOrder, SortTarget},
            request_op::Request,
        },
        mvccpb::KeyValue,
        outcome::Result as Is,
    },
    storage::{Batch, Engine, Family, Reader, keys, memory::MemoryEngine},
    version::KEY_INDEX,
};

type Machine = StateMachine<MemoryEngine>;

/// Returns a store of an earlier format with small, large, relocated and deleted keys.
fn filled() -> Machine {
    let mut machine = founded();
    apply(&mut machine, vec![put(b"a", &large(1)), put(b"a\0", b""), put(b"b", b"b")]);
    apply(&mut machine, vec![compact(4)]);
    assert!(!machine.relocate(usize::MAX).unwrap());
    apply(&mut machine, vec![put(b"c", &large(2)), put(b"d", b"d"), put(b"e", b"e"), delete(b"d")]);
    machine
}

/// Checks that the counts and lists of keys at all revisions agree with the lists of whole records.
fn check_reads(machine: &Machine) {
    let view = machine.view();
    let read = |request| view.range(&request, u64::MAX).unwrap().unwrap();
    for revision in view.compacted().unwrap()..=machine.revision() {
        let all = all_keys(revision.cast_signed());
        let whole = read(all.clone());
        let keys = whole.kvs.into_iter().map(|pair| KeyValue { value: Bytes::new(), ..pair });
        let listed = read(RangeRequest { keys_only: true, ..all.clone() });
        assert_eq!(listed.kvs, keys.collect::<Vec<_>>(), "at {revision}");
        let counted = read(RangeRequest { count_only: true, ..all });
        assert_eq!(counted.count, whole.count, "at {revision}");
    }
}

#[test]
fn nothing_is_indexed_before_the_cluster_has_switched() {
    let mut machine = filled();
    assert!(!machine.is_converting() && !machine.convert(usize::MAX).unwrap());
    apply(&mut machine, vec![put(b"f", b"f")]);
    for (family, key) in [(Family::Deleted, &b"f"[..]), (Family::Meta, keys::INDEXED)] {
        assert_eq!(machine.engine().get(family, key).unwrap(), None);
    }
    assert_eq!(key_index::tombstone(machine.engine(), b"d").unwrap().unwrap().version, 0);
}

#[test]
fn a_conversion_survives_a_crash_after_any_write() {
    let mut machine = filled();
    let mut unconverted = filled();
    machine.flush().unwrap();
    // Hash of the state after each write to the database.
    let mut hashes = vec![machine.view().hash().unwrap()];
    upgrade(&mut machine);
    upgrade(&mut unconverted);
    hashes.push(unconverted.view().hash().unwrap());
    // Keys change before, at and after the position of the conversion.
    let writes = [delete(b"a"), put(b"d", b"again"), put(b"0", b""), delete(b"e"), put(b"b", b"")];
    for write in writes {
        assert!(machine.is_converting());
        machine.convert(0).unwrap();
        hashes.push(unconverted.view().hash().unwrap());
        apply(&mut machine, vec![write.clone()]);
        apply(&mut unconverted, vec![write]);
        hashes.push(unconverted.view().hash().unwrap());
    }
    assert!(!machine.is_converting() && unconverted.is_converting());
    for (kept, hash) in hashes.iter().enumerate() {
        let mut restarted = StateMachine::open(machine.engine().crash(|_| kept)).unwrap();
        loop {
            check_reads(&restarted);
            assert_eq!(&restarted.view().hash().unwrap(), hash, "{kept} writes kept");
            if !restarted.is_converting() {
                break;
            }
            restarted.convert(0).unwrap();
        }
    }
}

/// In a transaction that writes, a difference here would make the members diverge.
#[test]
fn the_size_limit_refuses_the_same_reads_whatever_a_member_has_cached_or_indexed() {
    let written = || {
        let mut machine = filled();
        upgrade(&mut machine);
        apply(&mut machine, vec![put(b"b", &[7; 2000]), put(b"c", &large(3))]);
        machine
    };
    let unconverted = written();
    let mut cached = written();
    cached.convert(usize::MAX).unwrap();
    cached.flush().unwrap();
    let restarted = || StateMachine::open(cached.engine().crash(|_| 0)).unwrap();
    let one_key = |key: &'static str| RangeRequest { key: key.into(), ..RangeRequest::default() };
    for keys in [one_key("a"), one_key("b"), one_key("c"), all_keys(0)] {
        for target in [SortTarget::Key, SortTarget::Mod, SortTarget::Value] {
            for (keys_only, max_bytes) in [(true, 1000), (false, 1000), (true, 3000), (false, 3000)]
            {
                let request = RangeRequest {
                    keys_only,
                    limit: 1,
                    sort_target: target.into(),
                    sort_order: SortOrder::Descend.into(),
                    ..keys.clone()
                };
                let read = |machine: &Machine| machine.view().range(&request, max_bytes).unwrap();
                let expected = read(&cached);
                assert_eq!(read(&restarted()), expected, "{request:?}");
                assert_eq!(read(&unconverted), expected, "{request:?}");
            }
        }
    }
}

/// A member before protocol 8 refuses this transaction: while it sorts, `b` is the best pair so far,
/// and its value counts. Later members must agree for as long as such a member may apply the entry.
#[test]
fn a_sort_at_the_size_limit_is_decided_by_the_protocol_of_its_entry() {
    let read = |request| RequestOp { request: Some(Request::RequestRange(request)) };
    let filler = RangeRequest { key: "a".into(), ..RangeRequest::default() };
    let last_key = RangeRequest {
        key: "b".into(),
        limit: 1,
        sort_order: SortOrder::Descend.into(),
        ..all_keys(0)
    };
    // These reads leave about 3,000 bytes of the limit.
    let filler_bytes = MAX_RESPONSE_BYTES as usize / 32 - 100;
    let mut success = vec![read(filler); 32];
    success.push(read(last_key));
    let txn = Op::Txn(TxnRequest { success, ..TxnRequest::default() });
    for (protocol, value_bytes, is_in_entry, is_refused) in [
        (KEY_INDEX - 1, 3500, false, true),
        (KEY_INDEX - 1, 5000, false, false),
        (KEY_INDEX - 1, 5000, true, true),
        (KEY_INDEX, 3500, false, false),
        (KEY_INDEX, 5000, true, false),
    ] {
        for is_indexed in [false, true] {
            let mut machine = founded();
            let values = [(b"a", filler_bytes), (b"b", value_bytes), (b"c", 1)];
            // The first protocol stores no pointers, so a large value lies in its row too.
            super::apply(&mut machine, values.map(|(key, bytes)| put(key, &vec![7; bytes])).into());
            if is_indexed {
                upgrade(&mut machine);
                machine.convert(usize::MAX).unwrap();
            }
            let rewrite = is_in_entry.then(|| put(b"b", &vec![8; value_bytes]));
            let ops = rewrite.into_iter().chain([txn.clone()]).collect();
            let outcome = apply_in(protocol, &mut machine, ops);
            let case = format!("{:?}", (protocol, value_bytes, is_in_entry, is_indexed));
            assert_eq!(matches!(outcome, Is::Refused(_)), is_refused, "{case}");
        }
    }
}

#[test]
fn a_busy_member_converts_in_bounded_steps() {
    let mut machine = founded();
    apply(&mut machine, (0..1_000_u16).map(|key| put(&key.to_be_bytes(), b"")).collect());
    upgrade(&mut machine);
    machine.flush().unwrap();
    for _ in 0..10 {
        machine.relocate_for_written().unwrap();
    }
    assert!(!machine.is_converting());
    assert!(machine.engine().largest_unsynced() < 200);
}

#[test]
fn a_wrong_index_changes_the_hash() {
    let mut machine = filled();
    upgrade(&mut machine);
    machine.convert(usize::MAX).unwrap();
    let row_of_b = machine.engine().get(Family::Deleted, b"b").unwrap().unwrap();
    for (key, row) in [("b", None), ("e", Some(&row_of_b)), ("absent", Some(&row_of_b))] {
        let mut batch = Batch::default();
        match row {
            Some(row) => batch.put(Family::Deleted, key, row.clone()),
            None => batch.delete(Family::Deleted, key),
        }
        let damaged = machine.engine().checkpoint();
        damaged.write(batch, false).unwrap();
        let hash = StateMachine::open(damaged).unwrap().view().hash().unwrap();
        assert_ne!(hash, machine.view().hash().unwrap(), "{key}");
    }
}

#[test]
fn a_new_cluster_from_converted_data_keeps_their_format() {
    let mut machine = filled();
    upgrade(&mut machine);
    store_founders(machine.engine(), &machine.members(), machine.position()).unwrap();
    assert_eq!(stored_format(machine.engine()).unwrap(), Some(6));
}
