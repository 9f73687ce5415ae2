//! Tests of the changes of a single key, compared with the changes of all keys.

use std::cell::Cell;

use bytes::Bytes;
use proptest::{collection::vec, prelude::*, sample::select};
use raft::eraftpb::EntryType;

use super::{delete, put};
use crate::{
    error::Fatal,
    machine::{
        ChangesPage, RevisionChanges, StateMachine, command,
        store::{key_history::changes_of, read_view::ReadView},
    },
    proto::{
        Compact,
        command::Op,
        etcdserverpb::{
            DeleteRangeRequest, PutRequest, RequestOp, TxnRequest, request_op::Request,
        },
    },
    storage::{Family, KeyBounds, Pair, Reader, memory::MemoryEngine},
};

type Machine = StateMachine<MemoryEngine>;

fn apply(machine: &mut Machine, version: u32, ops: Vec<Op>) {
    let commands = ops.into_iter().map(super::command).collect();
    let data = command::encode_payload_from(version, commands);
    let next = machine.position().index + 1;
    machine.apply(&[super::entry(next, EntryType::EntryNormal, data, vec![])]).unwrap();
}

fn key() -> impl Strategy<Value = Bytes> {
    select(vec!["a", "a\0", "b", "c"]).prop_map(Bytes::from)
}

/// Deletes all keys and puts one, in one revision.
fn replace(key: Bytes) -> Op {
    let delete = DeleteRangeRequest {
        key: Bytes::from_static(b"\0"),
        range_end: Bytes::from_static(b"\0"),
        ..DeleteRangeRequest::default()
    };
    let put = PutRequest { key, value: "replaced".into(), ..PutRequest::default() };
    let requests = [Request::RequestDeleteRange(delete), Request::RequestPut(put)];
    let success = requests.map(|request| RequestOp { request: Some(request) }).into();
    Op::Txn(TxnRequest { success, ..TxnRequest::default() })
}

fn op() -> impl Strategy<Value = Op> {
    prop_oneof![
        30 => (key(), 0_usize..50).prop_map(|(key, length)| put(&key, &vec![b'v'; length])),
        6 => key().prop_map(|key| delete(&key)),
        2 => key().prop_map(replace),
        1 => (2..300_u64).prop_map(|revision| Op::Compact(Compact { revision })),
    ]
}

/// Returns the changes of all pages from a revision on. Each page must make progress and contain
/// whole revisions.
fn read(mut page: impl FnMut(u64) -> ChangesPage, from: u64) -> Vec<RevisionChanges> {
    let (mut next, mut revisions) = (from, Vec::new());
    loop {
        let page = page(next);
        assert!(page.next > next || next > page.revision, "it stands still at {next}");
        assert!(page.revisions.iter().all(|it| (next..page.next).contains(&it.revision)));
        revisions.extend(page.revisions);
        next = page.next;
        if next > page.revision {
            return revisions;
        }
    }
}

proptest! {
    #![proptest_config(crate::seeded())]

    #[test]
    fn the_changes_of_one_key_equal_the_filtered_changes_of_all_keys(
        batches in vec(vec(op(), 1..60), 1..8),
        version in select(vec![1, crate::version::APART]),
        forgets: bool,
        key in key(),
        back in 0_u64..400,
        max_bytes in select(vec![0, 100, 1000, usize::MAX]),
        previous: bool,
    ) {
        let mut machine = super::founded();
        for ops in batches {
            apply(&mut machine, version, ops);
            machine.flush().unwrap();
            if forgets {
                machine.engine().forget();
            }
        }
        let view = machine.view();
        let compacted = view.compacted().unwrap();
        let from = machine.revision().saturating_sub(back).max(compacted).max(1);
        let all = view.changes(previous, from, usize::MAX).unwrap().unwrap();
        let mut expected = all.revisions;
        for revision in &mut expected {
            revision.changes.retain(|change| change.key == key);
        }
        expected.retain(|revision| !revision.changes.is_empty());
        let page = |from| view.changes_of(&key, previous, from, max_bytes).unwrap().unwrap();
        prop_assert_eq!(read(page, from), expected);
        prop_assert!(compacted == 0 || view.changes_of(&key, true, compacted - 1, 1).unwrap().is_err());
    }
}

/// Reader that counts the accesses to a database.
struct Counted<'a>(&'a MemoryEngine, Cell<u64>);

impl Reader for Counted<'_> {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, Fatal> {
        self.1.set(self.1.get() + 1);
        self.0.get(family, key)
    }

    fn scan(
        &self,
        family: Family,
        range: KeyBounds,
    ) -> Box<dyn Iterator<Item = Result<Pair, Fatal>> + Send + '_> {
        // Each scan is only for the first row of a range.
        self.1.set(self.1.get() + 1);
        Box::new(self.0.scan(family, range).take(1))
    }

    fn count(&self, family: Family, range: KeyBounds) -> Result<u64, Fatal> {
        self.0.count(family, range)
    }
}

/// Puts a key 100 times, with `others` puts of another key before each. Returns the number of
/// database accesses that read the changes of the first key.
fn cost(others: usize) -> u64 {
    let mut machine = super::founded();
    for _ in 0..100 {
        let mut puts = vec![put(b"other", b"value"); others];
        puts.push(put(b"key", b"value"));
        apply(&mut machine, 1, puts);
    }
    let moment = ReadView {
        reader: &Counted(machine.engine(), Cell::new(0)),
        revision: machine.revision(),
        compacted: 0,
        is_deleting: false,
    };
    let Ok(page) = changes_of(&moment, b"key", true, 2, usize::MAX) else { panic!("refused") };
    assert_eq!(page.revisions.len(), 100);
    moment.reader.1.get()
}

#[test]
fn changes_of_other_keys_do_not_add_to_the_cost() {
    let costs = [10, 100].map(cost);
    assert_eq!(costs[0], costs[1]);
    assert!(costs[0] < 150, "{costs:?} reads for 100 changes");
}

#[test]
fn a_page_of_large_values_respects_its_size_limit() {
    let mut machine = super::founded();
    apply(&mut machine, 1, vec![put(b"key", &[7; 10_000]); 15]);
    let page = machine.view().changes_of(b"key", true, 3, 30_000).unwrap().unwrap();
    // Each change has the previous value of the key.
    let revisions: Vec<u64> = page.revisions.iter().map(|it| it.revision).collect();
    assert_eq!((revisions, page.next), (vec![3, 4], 5));
}

#[test]
fn a_deletion_at_the_compacted_revision_is_found_without_its_history() {
    let mut machine = super::founded();
    apply(&mut machine, 1, vec![put(b"key", b"1"), put(b"other", b"1"), delete(b"key")]);
    apply(&mut machine, 1, vec![Op::Compact(Compact { revision: 4 })]);
    machine.flush().unwrap();
    machine.engine().forget();
    let told = |machine: &Machine| {
        let page = machine.view().changes_of(b"key", true, 4, usize::MAX).unwrap().unwrap();
        page.revisions.iter().map(|it| it.revision).collect::<Vec<_>>()
    };
    assert_eq!(told(&machine), [4]);
    apply(&mut machine, 1, vec![put(b"key", b"2")]);
    assert_eq!(told(&machine), [4, 5]);
}
