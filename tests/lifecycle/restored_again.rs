//! Members that are restored or imported a second time, as by a script that does so whenever `member` is
//! missing. The new data have the origin of the running cluster, and lack its writes.

use super::{actions::Action, empty, misplaced::apply, world::World};

const RESTORES: [Action; 2] = [Action::Restore, Action::Import];

/// Restores the machines of all founders, and lets none of them run.
fn restore_founders(world: &mut World, restore: Action) {
    for at in 0..world.founders.members.len() {
        assert!(world.act(restore, at) && world.act(Action::Stop, at));
    }
}

/// Returns restored machines that are stopped. The first `started` have run and acknowledged writes.
fn restored(machines: usize, started: usize, restore: Action) -> World {
    let mut world = empty((machines, machines, false));
    restore_founders(&mut world, restore);
    (0..started).for_each(|at| apply(&mut world, Action::Start, at));
    assert!(world.serves(0));
    world.stop_all();
    world
}

#[test]
fn a_minority_that_is_restored_again_hides_no_writes_with_late_founders() {
    for (machines, restore) in [3, 5].into_iter().flat_map(|size| RESTORES.map(|it| (size, it))) {
        let started = machines / 2 + 1;
        for (again, is_silent) in (1..started).flat_map(|count| [(count, false), (count, true)]) {
            let mut world = restored(machines, started, restore);
            let written = world.data_mut(0).clone();
            apply(&mut world, Action::Start, 0);
            (1..=again).for_each(|at| apply(&mut world, restore, at));

            world.machines[0].is_cut_off = is_silent;
            for late in started..machines {
                assert!(world.act(Action::Start, late));
                // Those that were restored again are the first to notice a late founder.
                (1..=again).for_each(|at| world.survey(at));
                (1..=again).for_each(|at| _ = world.write_through(at));
            }
            world.settle();
            world.reunite();
            world.settle();
            let has_writes = world.serves(0) && written.is_prefix_of(&world.data_mut(0).log);
            assert!(has_writes, "{again} of {machines} after {restore:?}, silent: {is_silent}");
        }
    }
}

/// Restores machine 1 again beside machine 0, and starts machine 2 for the first time while 0 is down.
fn assert_no_second_founding(mut world: World) {
    apply(&mut world, Action::Restore, 1);
    apply(&mut world, Action::Stop, 0);
    apply(&mut world, Action::Start, 2);
    assert!(!world.serves(1) && !world.serves(2));
}

#[test]
fn a_late_founder_that_was_removed_does_not_count() {
    let mut world = restored(3, 2, Action::Restore);
    (0..2).for_each(|at| apply(&mut world, Action::Start, at));
    apply(&mut world, Action::Remove, 2);
    apply(&mut world, Action::Stop, 1);
    assert_no_second_founding(world);
}

#[test]
fn a_witness_that_was_forced_counts() {
    let mut world = restored(3, 2, Action::Restore);
    apply(&mut world, Action::Force, 0);
    // A cluster of one would have a quorum, and refuse the others.
    apply(&mut world, Action::Add, 1);
    apply(&mut world, Action::Stop, 1);
    assert_no_second_founding(world);
}

#[test]
fn a_witness_that_no_founder_lists_has_time_to_call() {
    for is_late_founder_removed in [false, true] {
        let mut world = empty((4, 3, false));
        restore_founders(&mut world, Action::Restore);
        (0..2).for_each(|at| apply(&mut world, Action::Start, at));
        apply(&mut world, Action::Add, 3);
        apply(&mut world, Action::Remove, 1);
        if is_late_founder_removed {
            apply(&mut world, Action::Remove, 2);
        }
        let written = world.data_mut(3).clone();
        (0..2).for_each(|at| world.machines[at].process = None);

        world.caller_wait = 3;
        assert!(world.act(Action::Start, 2));
        // A removed founder gets no calls, so its own wait is over when the other one starts.
        if is_late_founder_removed {
            world.settle();
        }
        assert!(world.act(Action::Restore, 0));
        [2, 0].into_iter().for_each(|at| world.survey(at));
        world.write_through(0);
        world.settle();
        let hides_writes = world.serves(2) && !written.is_prefix_of(&world.data_mut(2).log);
        assert!(!hides_writes, "removed: {is_late_founder_removed}");
    }
}

#[test]
fn a_witness_with_damaged_data_counts() {
    let mut world = restored(3, 2, Action::Restore).with_healing();
    apply(&mut world, Action::Damage, 0);
    assert_no_second_founding(world);
}

#[test]
fn a_leftover_of_a_still_earlier_restore_displaces_no_witness() {
    // The leftover has known all founders, and has the longest log.
    let mut world = empty((4, 3, false));
    (0..3).for_each(|at| apply(&mut world, Action::Restore, at));
    apply(&mut world, Action::Add, 3);
    (0..20).for_each(|_| assert!(world.write_through(0)));
    world.stop_all();

    restore_founders(&mut world, Action::Restore);
    (0..2).for_each(|at| apply(&mut world, Action::Start, at));
    assert!(world.serves(0));
    apply(&mut world, Action::Stop, 1);
    apply(&mut world, Action::Start, 3);
    assert_no_second_founding(world);
}

#[test]
fn a_majority_that_is_restored_again_starts_beside_a_leftover() {
    for (machines, started) in [(3, 3), (5, 4), (5, 5)] {
        let mut world = restored(machines, started, Action::Restore);
        apply(&mut world, Action::Start, 0);
        let majority = 1..=machines / 2 + 1;
        majority.clone().for_each(|at| apply(&mut world, Action::Restore, at));
        assert!(majority.into_iter().all(|at| world.serves(at)), "rule 2, {started} of {machines}");
    }
}

/// Returns a world in which machine 1 was restored again, and waits beside machine 0.
fn beside_witness() -> World {
    let mut world = restored(3, 2, Action::Restore);
    apply(&mut world, Action::Start, 0);
    apply(&mut world, Action::Restore, 1);
    world
}

#[test]
fn both_remedies_for_a_member_that_is_restored_again_work() {
    let mut waiting = beside_witness();
    let written = waiting.data_mut(0).clone();
    assert!(waiting.process_mut(1).warning.contains("has run before"), "rule 3");

    let mut world = waiting.clone();
    apply(&mut world, Action::Start, 2);
    assert!(world.serves(2) && written.is_prefix_of(&world.data_mut(2).log));

    let mut world = waiting;
    world.stop_all();
    apply(&mut world, Action::Start, 1);
    [2, 0].into_iter().for_each(|at| apply(&mut world, Action::Restore, at));
    assert!(
        world.all().all(|at| world.serves(at)) && !written.is_prefix_of(&world.data_mut(0).log)
    );
}

#[test]
fn only_a_restart_forgets_a_witness() {
    let mut world = beside_witness();
    apply(&mut world, Action::Stop, 0);
    apply(&mut world, Action::Start, 2);
    assert!(!world.serves(1), "the witness may only be restarting");
    apply(&mut world, Action::Stop, 1);
    apply(&mut world, Action::Start, 1);
    assert!(world.serves(1) && world.serves(2));
}

#[test]
fn a_restore_of_the_witness_ends_the_wait() {
    let mut world = beside_witness();
    apply(&mut world, Action::Restore, 0);
    assert!(world.serves(0) && world.serves(1));
}
