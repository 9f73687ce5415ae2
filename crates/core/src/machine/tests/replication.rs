//! Commands of a standby that only a third cluster can cause, which the simulator does not have.

use super::support::{history::outcome, normal};
use crate::{
    machine::StateMachine,
    proto::{
        CopiedChange, CopiedChanges, Fence, Follow, Install, Replicate, SetRole, Stage, Successor,
        command::Op, outcome::Result as Is, replicate::Change, set_role::Request,
    },
    storage::memory::MemoryEngine,
};

type Machine = StateMachine<MemoryEngine>;

/// Returns the conflict of a command, or `None` if it was applied.
fn conflict(machine: &mut Machine, op: Op) -> Option<String> {
    match outcome(machine, op).result {
        Some(Is::Done(_)) => None,
        Some(Is::Conflict(why)) => Some(why),
        other => panic!("{other:?}"),
    }
}

fn replicate(machine: &mut Machine, source_id: u64, change: Change) -> Option<String> {
    let term = normal(1, Vec::new()).term;
    conflict(machine, Op::Replicate(Replicate { term, source_id, change: Some(change) }))
}

fn follow(source_id: u64, common_revision: u64) -> Change {
    Change::Follow(Follow { source_id, common_revision, ..Follow::default() })
}

fn put_after(after: u64) -> CopiedChanges {
    let (key, revision) = ("key".into(), after + 1);
    let put =
        CopiedChange { key, revision, version: after, create_revision: 2, ..Default::default() };
    CopiedChanges { after, changes: vec![put] }
}

#[test]
fn nothing_of_a_former_source_is_applied_after_a_new_one_was_adopted() {
    let machine = &mut Machine::open(MemoryEngine::new()).unwrap();
    let stage = Stage { part: 0, changes: Some(put_after(1)) };
    let install = Install { after: 1, parts: 1, revision: 2, compacted: 0 };
    for change in [follow(1, 0), Change::Stage(stage), Change::Install(install)] {
        assert_eq!(replicate(machine, 1, change), None);
    }
    assert!(replicate(machine, 2, follow(2, 1)).unwrap().contains("ahead of the source"));
    assert_eq!(replicate(machine, 2, follow(2, 2)), None);
    let late = replicate(machine, 1, Change::Append(put_after(2)));
    assert!(late.unwrap().contains("the source has changed"));
    assert_eq!(replicate(machine, 2, Change::Append(put_after(2))), None);
    assert_eq!(machine.revision(), 3);
}

#[test]
fn a_source_hands_over_to_one_standby_and_stays_fenced_for_the_other() {
    let machine = &mut Machine::open(MemoryEngine::new()).unwrap();
    let mut ask = |request| conflict(machine, Op::SetRole(SetRole { request: Some(request) }));
    let hand_over =
        |fence| Request::HandOver(Successor { fence, revision: 1, ..Default::default() });
    let raise = |id| Request::RaiseFence(Fence { id, promotions: 0 });
    for request in [raise(7), raise(8), hand_over(7)] {
        assert_eq!(ask(request), None);
    }
    assert!(ask(hand_over(8)).unwrap().contains("another standby"));
    assert_eq!(ask(Request::LiftFence(8)), None);
    assert!(ask(Request::Freeze(false)).unwrap().contains("has taken over"));
    assert_eq!(ask(Request::LiftFence(7)), None);
    assert!(ask(hand_over(7)).unwrap().contains("was lifted"));
    assert!(!machine.replication().is_read_only());
}
