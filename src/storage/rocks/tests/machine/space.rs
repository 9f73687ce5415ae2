//! Tests that the files shrink to the live data once the history is compacted.

use rand::{Rng as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use tempfile::TempDir;

use super::support::{
    delete, founding,
    pointers::{apply, compact, upgrade},
    put,
};
use crate::{
    machine::StateMachine,
    storage::rocks::{Budget, Kind, RocksEngine},
};

/// Bytes of the values that a test begins with.
const FILLED_BYTES: usize = 2 << 20;

/// Compacts the history, and does what a member then does in the background. Returns whether files
/// were rewritten.
fn compact_and_trim(machine: &mut StateMachine<RocksEngine>) -> bool {
    apply(machine, vec![put(b"another", b"")]);
    let revision = machine.revision();
    apply(machine, vec![compact(revision)]);
    assert!(!machine.relocate(usize::MAX).unwrap());
    machine.flush().unwrap();
    machine.engine().unlink_forgotten(usize::MAX).unwrap();
    machine.engine().trim(0).unwrap()
}

#[test]
fn overwritten_and_deleted_values_leave_the_disk_after_a_compaction() {
    let mut random = ChaCha8Rng::seed_from_u64(1);
    for value_bytes in [2_048, 15_000] {
        let dir = TempDir::new().unwrap();
        let engine = RocksEngine::open(dir.path(), Kind::State, &Budget::default()).unwrap();
        StateMachine::bootstrap(&engine, &founding()).unwrap();
        let mut machine = StateMachine::open(engine.clone()).unwrap();
        upgrade(&mut machine);
        let check = |keys: usize| {
            let (stored, live) = (engine.metrics().sst_bytes, (keys * value_bytes) as u64);
            assert!(
                (live..=live * 13 / 10).contains(&stored),
                "{stored} for {keys} x {value_bytes}"
            );
        };
        let mut put_random = |key: usize| {
            // Random bytes do not compress.
            let mut value = vec![0; value_bytes];
            random.fill_bytes(&mut value);
            put(&key.to_be_bytes(), &value)
        };
        let keys = FILLED_BYTES / value_bytes;
        for step in [1, 1, 2] {
            for _ in 0..2 {
                apply(&mut machine, (0..keys).step_by(step).map(&mut put_random).collect());
                machine.flush().unwrap();
            }
            assert!(compact_and_trim(&mut machine));
            check(keys);
        }
        apply(&mut machine, vec![put_random(0)]);
        assert!(!compact_and_trim(&mut machine), "one value is not worth a rewrite");
        apply(&mut machine, (keys / 2..keys).map(|key| delete(&key.to_be_bytes())).collect());
        assert!(compact_and_trim(&mut machine));
        check(keys / 2);
        // A member that stops in the middle of a trim must still be able to flush.
        engine.stop_rewrites();
        apply(&mut machine, (0..keys / 2).map(&mut put_random).collect());
        assert!(compact_and_trim(&mut machine));
        apply(&mut machine, vec![put_random(0)]);
        machine.flush().unwrap();
        assert_eq!(engine.metrics().background_errors, 0);
    }
}

#[test]
fn a_trim_rewrites_nothing_that_the_disk_has_no_room_for() {
    let dir = TempDir::new().unwrap();
    let engine = RocksEngine::open(dir.path(), Kind::State, &Budget::default()).unwrap();
    StateMachine::bootstrap(&engine, &founding()).unwrap();
    let mut machine = StateMachine::open(engine.clone()).unwrap();
    for _ in 0..3 {
        apply(&mut machine, (0..100_u8).map(|key| put(&[key], &[key; 2048])).collect());
        machine.flush().unwrap();
    }
    let before = engine.metrics().sst_bytes;
    engine.trim_within(0, || 0).unwrap();
    assert_eq!(engine.metrics().sst_bytes, before);
    engine.trim_within(0, || 2 * before).unwrap();
    assert!(engine.metrics().sst_bytes < before / 2);
}
