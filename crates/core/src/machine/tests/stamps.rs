//! Times and users of revisions.

use raft::eraftpb::{Entry, EntryType};

use super::{command, entry, founded, put, support::history::compact};
use crate::{
    machine::{StateMachine, command::encode_payload_at},
    proto::{Caller, Command, command::Op},
    storage::{Family, Reader as _, keys, memory::MemoryEngine},
    version::STAMPS,
};

/// Returns an entry with a put of each of these users.
fn puts(index: u64, time_ms: u64, users: &[&str]) -> Entry {
    let of_user = |user: &&str| Command {
        caller: Some(Caller { user: (*user).to_owned(), auth_revision: 0 }),
        ..command(put(b"key", b"value"))
    };
    timed(index, time_ms, users.iter().map(of_user).collect())
}

fn timed(index: u64, time_ms: u64, commands: Vec<Command>) -> Entry {
    entry(index, EntryType::EntryNormal, encode_payload_at(STAMPS, time_ms, commands), Vec::new())
}

/// Returns entries for the revisions 2 to 6. The second leader's clock is behind.
fn history(first_index: u64) -> [Entry; 3] {
    [
        puts(first_index, 100, &["ada", "ada", "bob"]),
        puts(first_index + 1, 90, &["bob"]),
        puts(first_index + 2, 200, &["ada"]),
    ]
}

fn filled() -> StateMachine<MemoryEngine> {
    let mut machine = founded();
    machine.apply(&history(machine.position().index + 1)).unwrap();
    machine
}

fn apply(machine: &mut StateMachine<MemoryEngine>, op: Op) {
    machine.apply(&[timed(machine.position().index + 1, 300, vec![command(op)])]).unwrap();
}

fn stamp(machine: &StateMachine<MemoryEngine>, revision: u64) -> Option<String> {
    let mut stamps = machine.view().stamps().unwrap();
    stamps.get(revision).unwrap().map(|stamp| format!("{} {}", stamp.time_ms, stamp.user))
}

#[test]
fn the_time_never_runs_backwards() {
    let machine = filled();
    let stamps: Vec<_> =
        (1..=7).map(|revision| stamp(&machine, revision).unwrap_or_default()).collect();
    assert_eq!(stamps, ["", "100 ada", "100 ada", "100 bob", "100 bob", "200 ada", ""]);
    let revisions = [99, 100, 199, 200].map(|it| machine.view().revision_at(it).unwrap().revision);
    assert_eq!(revisions, [1, 5, 5, 6]);
}

#[test]
fn members_that_cut_their_batches_differently_agree() {
    let mut stepwise = founded();
    for entry in history(stepwise.position().index + 1) {
        stepwise.apply(&[entry]).unwrap();
    }
    assert_eq!(stepwise.view().hash().unwrap(), filled().view().hash().unwrap());
}

#[test]
fn stamps_are_compacted_with_the_history() {
    let mut machine = filled();
    apply(&mut machine, compact(6));
    assert_eq!((stamp(&machine, 5), stamp(&machine, 6)), (None, Some("200 ada".to_owned())));
    let early = machine.view().revision_at(199).unwrap();
    assert_eq!((early.revision, early.earliest_ms), (0, 200));

    let hash = machine.view().hash().unwrap();
    while machine.relocate(1 << 20).unwrap() {}
    machine.flush().unwrap();
    machine.engine().forget();
    assert_eq!(machine.engine().count(Family::History, keys::stamps_from(0)).unwrap(), 1);
    assert_eq!(machine.view().hash().unwrap(), hash);
}
