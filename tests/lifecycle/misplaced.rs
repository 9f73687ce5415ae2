//! Disks and flags on other machines than the lists of members say.

use super::{
    actions::Action,
    world::{World, url},
};

/// Returns six machines, of which the founders serve.
fn founded(founders: usize, is_unanimous: bool) -> World {
    let mut world = World::new(6, founders, is_unanimous);
    (0..founders).for_each(|at| world.start(at));
    world.settle();
    assert!((0..founders).all(|at| world.serves(at)));
    world
}

/// Carries out an action, and everything that follows from it.
pub fn apply(world: &mut World, action: Action, at: usize) {
    assert!(world.act(action, at), "{action:?} on {at}");
    world.settle();
}

#[test]
fn a_force_is_refused_beside_a_majority_that_has_moved() {
    for is_unanimous in [false, true] {
        let mut world = founded(3, is_unanimous);
        apply(&mut world, Action::Stop, 2);
        assert!(world.commit(0, |it| (0..2).for_each(|at| it.members[at].peer_url = url(at + 3))));
        (0..2).for_each(|at| world.machines.swap(at, at + 3));
        world.caller_wait = 2;
        apply(&mut world, Action::Force, 2);
        assert!(world.machines[2].process.is_none());
        assert!(world.serves(3) && world.serves(4), "rule 2");
    }
}

#[test]
fn a_forced_copy_counts_its_original_and_not_itself() {
    for is_unanimous in [false, true] {
        let mut world = founded(3, is_unanimous);
        apply(&mut world, Action::Stop, 2);
        world.machines[3] = world.machines[0].clone();
        apply(&mut world, Action::Force, 3);
        assert!(world.machines[3].process.is_none());
        assert!(world.serves(0) && world.serves(1), "rule 2");

        apply(&mut world, Action::Force, 0);
        assert!(world.serves(0) && !world.serves(1));
    }
}

#[test]
fn a_member_that_awaits_its_force_completes_no_quorum() {
    let mut world = founded(3, false);
    apply(&mut world, Action::Add, 3);
    apply(&mut world, Action::Remove, 0);
    (1..4).for_each(|at| apply(&mut world, Action::Stop, at));
    (0..2).for_each(|at| apply(&mut world, Action::Wipe, at));
    apply(&mut world, Action::Start, 2);
    assert!(world.serves(0) && world.serves(1));

    world.caller_wait = 2;
    apply(&mut world, Action::Force, 3);
    assert!(world.serves(0) && world.serves(1) && world.serves(3), "rule 2");
}

#[test]
fn the_flags_lead_to_a_removed_and_wiped_founder_once_a_member_is_down() {
    let mut world = founded(1, false);
    (1..3).for_each(|at| apply(&mut world, Action::Add, at));
    apply(&mut world, Action::Remove, 0);
    apply(&mut world, Action::Wipe, 0);
    assert!(world.serves(0), "a steady cluster calls nobody outside of its list");
    apply(&mut world, Action::Stop, 1);
    apply(&mut world, Action::Start, 1);
    assert!(!world.serves(0) && world.serves(1) && world.serves(2), "rule 1");
}

#[test]
fn founders_with_copied_or_swapped_flags_take_no_id() {
    let correct = World::new(3, 3, false);
    // Each machine has the flags of any founder.
    for number in 0..27 {
        let owners = [number % 3, number / 3 % 3, number / 9];
        let mut world = correct.clone();
        for (at, owner) in owners.into_iter().enumerate() {
            world.machines[at].flags = correct.machines[owner].flags.clone();
            apply(&mut world, Action::Start, at);
        }
        for at in world.all().filter(|at| owners[*at] != *at) {
            assert!(world.data(at).is_none(), "{at} has founded with {owners:?}");
            world.machines[at].flags = correct.machines[at].flags.clone();
            world.start(at);
        }
        world.settle();
        assert!(world.all().all(|at| world.serves(at)), "{owners:?}");
    }
}
