//! Tests that RocksDB drops compacted history, and only that.

use std::{
    fs,
    ops::Bound,
    path::{Path, PathBuf},
};

use rand::{Rng as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use tempfile::TempDir;

use super::support::{
    history::{apply, compact, filled, outcome, range, read, stored},
    *,
};
use crate::{
    machine::StateMachine,
    proto::{Refused, mvccpb::KeyValue, outcome::Result as Is},
    storage::{
        Engine, Family, Reader,
        removal::tests::wait_until_gone,
        rocks::{Budget, Image, Kind, RocksEngine},
    },
};

type Rocks = StateMachine<RocksEngine>;

fn open(dir: &Path) -> Rocks {
    let engine = RocksEngine::open(dir, Kind::State, &Budget::new(4 << 20)).unwrap();
    StateMachine::bootstrap(&engine, &founding()).unwrap();
    StateMachine::open(engine).unwrap()
}

#[test]
fn compacted_history_is_dropped_once_the_compaction_is_durable() {
    let dir = TempDir::new().unwrap();
    let mut machine = open(dir.path());
    filled(&mut machine);
    machine.flush().unwrap();
    let counts = |machine: &Rocks| {
        let engine = machine.engine();
        engine.compact();
        [Family::Deleted, Family::History, Family::Changes].map(|family| stored(engine, family))
    };
    assert_eq!(counts(&machine), [5, 10, 200]);

    // Samples are at changes 16 and 32 of each key: revisions 77 to 81 and 157 to 161.
    apply(&mut machine, vec![compact(100)]);
    assert_eq!(counts(&machine), [5, 10, 200], "the compaction is not durable yet");
    machine.flush().unwrap();
    assert_eq!(counts(&machine), [5, 5, 102]);

    apply(&mut machine, vec![compact(199)]);
    machine.flush().unwrap();
    assert_eq!(counts(&machine), [2, 0, 3]);
    assert_eq!(read(&machine, 198), Err(Refused::Compacted));
    assert_eq!(read(&machine, 199).unwrap().kvs.len(), 2);
    assert_eq!(read(&machine, 200).unwrap().kvs.len(), 1);

    apply(&mut machine, vec![compact(201)]);
    machine.flush().unwrap();
    assert_eq!(counts(&machine), [0, 0, 1]);
}

#[test]
fn a_checkpoint_makes_a_compaction_durable_too() {
    let dir = TempDir::new().unwrap();
    let mut machine = open(&dir.path().join("live"));
    filled(&mut machine);
    apply(&mut machine, vec![compact(201)]);
    machine.engine().checkpoint(&dir.path().join("copy")).unwrap();
    machine.engine().compact();
    assert_eq!(stored(machine.engine(), Family::Deleted), 0);
}

#[test]
fn a_reader_at_a_past_revision_keeps_its_history() {
    let dir = TempDir::new().unwrap();
    let mut machine = open(dir.path());
    filled(&mut machine);
    let (before, view) = (read(&machine, 150).unwrap(), machine.view());
    let mut pairs = Vec::new();
    let streamed = view.stream(&range(150), &mut |pair| {
        if pairs.is_empty() {
            apply(&mut machine, vec![compact(190)]);
            machine.flush().unwrap();
            machine.engine().compact();
        }
        pairs.push(KeyValue::from(pair));
        true
    });
    assert_eq!(streamed.unwrap().unwrap().count, 5);
    assert_eq!(pairs, before.kvs);
    assert_eq!(read(&machine, 150), Err(Refused::Compacted));

    // The reader is gone, so the same compaction of the database drops the rest.
    assert_eq!(stored(machine.engine(), Family::History), 5);
    machine.engine().compact();
    assert_eq!(stored(machine.engine(), Family::History), 0);
}

#[test]
fn compaction_reads_no_changes() {
    let dir = TempDir::new().unwrap();
    let mut machine = open(dir.path());
    for round in 0..200_u32 {
        let op = |n: u32| put(&(round * 100 + n).to_be_bytes(), b"value");
        apply(&mut machine, (0..100).map(op).collect());
    }
    let done = outcome(&mut machine, compact(20_001));
    assert!(matches!(done.result, Some(Is::Done(_))), "{done:?}");
    // The compaction reads no changes, whatever their number; all of them are still on disk.
    assert_eq!(stored(machine.engine(), Family::Changes), 20_000);
    let view = machine.view();
    assert_eq!(view.changes(true, 20_000, 0).unwrap(), Err(Refused::Compacted));
    let page = view.changes(true, 20_001, usize::MAX).unwrap().unwrap();
    assert_eq!(page.revisions.len(), 1);
    let hash = view.hash().unwrap();
    machine.flush().unwrap();
    machine.engine().compact();
    assert_eq!(stored(machine.engine(), Family::Changes), 1);
    assert_eq!(view.hash().unwrap(), hash);
}

#[test]
fn files_of_compacted_changes_are_deleted_without_reading_them() {
    let dir = TempDir::new().unwrap();
    let mut machine = open(dir.path());
    // One table file has revisions 2 to 201, and two more have a hundred revisions each.
    filled(&mut machine);
    machine.engine().compact();
    for _ in 0..2 {
        apply(&mut machine, (0..100).map(|n| put(&[n], b"value")).collect());
        machine.flush().unwrap();
    }
    let reading = machine.engine().floor().keep(2);
    let changes = |machine: &Rocks| {
        machine.engine().unlink_forgotten(usize::MAX).unwrap();
        stored(machine.engine(), Family::Changes)
    };
    apply(&mut machine, vec![compact(250)]);
    assert_eq!(changes(&machine), 400, "the compaction is not durable yet");
    machine.flush().unwrap();
    assert_eq!(changes(&machine), 400, "somebody reads");
    drop(reading);
    assert!(machine.engine().has_forgotten());
    assert!((152..=200).contains(&changes(&machine)), "{}", changes(&machine));
    changes(&machine);
    assert!(!machine.engine().has_forgotten(), "nothing was left");
    let page = machine.view().changes(true, 250, usize::MAX).unwrap().unwrap();
    assert_eq!(page.revisions.len(), 152);
}

#[test]
fn a_snapshot_keeps_the_files_of_compacted_changes() {
    let dir = TempDir::new().unwrap();
    let state = dir.path().join("state");
    let mut machine = open(&state);
    let mut value = vec![0; 5 << 20];
    ChaCha8Rng::seed_from_u64(1).fill_bytes(&mut value);
    for key in [b"a", b"b"] {
        apply(&mut machine, vec![put(key, &value)]);
    }
    machine.flush().unwrap();
    machine.engine().compact();
    let snapshot = dir.path().join("snapshot");
    machine.engine().checkpoint(&snapshot).unwrap();
    apply(&mut machine, vec![put(b"b", b"new"), compact(4)]);
    machine.flush().unwrap();
    let mut reading = machine.engine().scan(Family::Changes, (Bound::Unbounded, Bound::Unbounded));
    reading.next().unwrap().unwrap();
    machine.engine().unlink_forgotten(usize::MAX).unwrap();
    assert_eq!(stored(machine.engine(), Family::Changes), 1);
    let files = fs::read_dir(&state).unwrap().map(|file| file.unwrap().path());
    let leaving = |path: &PathBuf| path.extension().is_some_and(|it| it == "leaving");
    let leaving: Vec<_> = files.filter(leaving).collect();
    assert!(!leaving.is_empty(), "a reader needs them");
    drop(reading);
    leaving.iter().for_each(|path| wait_until_gone(path));
    Image::open(&snapshot).unwrap().inspect().unwrap().finish().unwrap();
}

#[test]
fn a_page_that_is_being_read_keeps_its_changes_during_a_compaction() {
    let dir = TempDir::new().unwrap();
    let mut machine = open(dir.path());
    filled(&mut machine);
    let kept = machine.engine().floor().keep(100);
    apply(&mut machine, vec![compact(190)]);
    machine.flush().unwrap();
    // A page that began before the compaction holds the floor down in the same way.
    machine.engine().compact();
    assert_eq!(stored(machine.engine(), Family::Changes), 200);
    drop(kept);
    machine.engine().compact();
    assert_eq!(stored(machine.engine(), Family::Changes), 12);
}
