//! Machines with etcd's command line whose flags differ and change: some have `--auto-replace`, and some
//! founders have `--initial-cluster-state=existing`.

use metastore::lifecycle::{Lineage, Options, Plan};

use super::{
    Action, Shape, World, empty, explore, explore_all, grown, healing::healing, misplaced::apply,
    one_way::with_firewalls, setting, traced, walks, world::url,
};

const SHAPES: [Shape; 3] = [(3, 3, false), (3, 1, false), (5, 3, false)];

/// Returns empty machines that all begin with `--auto-replace`.
fn mixed(shape: Shape) -> World {
    let mut world = healing(shape);
    world.has_mixed_flags = true;
    world
}

/// Returns three founders. The first two have written together and are down. The third runs, and has
/// never met the second. `with_healing` are the machines that have `--auto-replace`.
fn missed_founder(with_healing: &[usize]) -> World {
    let mut world = empty((3, 3, false));
    [0, 2].into_iter().for_each(|at| apply(&mut world, Action::Start, at));
    apply(&mut world, Action::Stop, 2);
    apply(&mut world, Action::Start, 1);
    assert!(world.serves(1));
    world.stop_all();
    let mut world = world.with_healing();
    world.has_mixed_flags = true;
    for at in world.all().filter(|at| !with_healing.contains(at)) {
        world.machines[at].flags.applicant = None;
    }
    apply(&mut world, Action::Start, 2);
    world
}

#[test]
fn the_rules_hold_in_every_order_on_three_machines() {
    explore_all(&SHAPES[..1], mixed);
}

#[test]
fn the_rules_hold_on_random_walks() {
    walks::walk_all(&SHAPES, mixed);
}

#[test]
fn the_rules_hold_on_walks_behind_firewalls() {
    walks::walk_all(&SHAPES, |shape| with_firewalls(mixed(shape)));
}

#[test]
fn the_rules_hold_beside_a_member_that_has_missed_a_founder() {
    for with_healing in [&[0][..], &[0, 1, 2]] {
        let checked = traced(|trace| {
            trace.borrow_mut().push(format!("healing on {with_healing:?}"));
            let depth = setting("LIFECYCLE_DEPTH", 2);
            explore(&missed_founder(with_healing), depth, Some(Action::Wipe), trace)
        });
        assert!(checked > 0);
    }
}

#[test]
fn a_wiped_founder_waits_for_damaged_data_that_knew_it_or_cannot_tell() {
    for is_lineage_readable in [true, false] {
        let mut world = missed_founder(&[0]);
        if !is_lineage_readable {
            world.machines[0].disk.stored.lineage = Lineage::default();
        }
        apply(&mut world, Action::Damage, 0);
        apply(&mut world, Action::Wipe, 1);
        apply(&mut world, Action::Stop, 0);
        assert!(world.data(1).is_none() && !world.serves(2));
        assert!(world.process_mut(1).warning.contains("has reported damaged data"), "rule 3");

        apply(&mut world, Action::Stop, 1);
        apply(&mut world, Action::Start, 1);
        assert!(world.serves(1), "rule 4: the advice does not work");
    }
}

#[test]
fn a_wiped_founder_that_heals_waits_for_the_voter_that_knew_it() {
    let mut waiting = missed_founder(&[0, 1, 2]);
    let written = waiting.data_mut(0).clone();
    apply(&mut waiting, Action::Wipe, 1);
    assert!(waiting.process_mut(1).warning.contains("all voters answer"), "rule 3");

    let mut world = waiting.clone();
    world.heal();
    assert!(world.is_whole() && written.is_prefix_of(&world.data_mut(1).log));

    apply(&mut waiting, Action::SwitchHealing, 1);
    assert!(waiting.serves(1), "rule 4: the advice does not work");
}

#[test]
fn founders_that_heal_name_the_one_that_only_joins() {
    let mut world = mixed((3, 3, false));
    apply(&mut world, Action::SwitchPlan, 0);
    (1..3).for_each(|at| apply(&mut world, Action::Start, at));
    assert!(world.process_mut(1).warning.contains("--initial-cluster-state=new"), "rule 3");
    apply(&mut world, Action::SwitchPlan, 0);
    assert!(world.is_whole(), "rule 4: the advice does not work");
}

#[test]
fn an_empty_founder_completes_no_quorum_against_a_restored_one() {
    for with_healing in [&[][..], &[0, 1, 2]] {
        let mut world = missed_founder(with_healing);
        apply(&mut world, Action::Restore, 0);
        apply(&mut world, Action::Wipe, 1);
        assert!(world.data(1).is_none(), "an empty store displaces the restored one");
        assert!(
            world.process_mut(1).warning.contains("restore or import this member too"),
            "rule 3"
        );
        apply(&mut world, Action::Restore, 1);
        assert!(world.serves(0) && world.serves(1), "rule 4: the advice does not work");
    }
}

#[test]
fn a_restored_founder_advises_a_restore_of_those_that_only_join() {
    let mut world = mixed((3, 3, false));
    (1..3).for_each(|at| apply(&mut world, Action::SwitchPlan, at));
    apply(&mut world, Action::Restore, 0);
    assert!(world.process_mut(0).warning.contains("restore or import that member"), "rule 3");
    apply(&mut world, Action::Restore, 1);
    world.heal();
    assert!(world.is_whole(), "rule 4: the advice does not work");
}

#[test]
fn a_founder_with_tls_says_that_it_has_not_asked_a_plain_voter() {
    let mut world = missed_founder(&[0, 1, 2]);
    let secure_url = url(1).replace("http", "https");
    world.machines[1].flags.applicant.as_mut().expect("the flag").peer_urls = vec![secure_url];
    apply(&mut world, Action::Wipe, 1);
    assert!(world.process_mut(1).warning.contains("asks none at http://"), "rule 3");
}

#[test]
fn a_voter_in_another_cluster_ends_no_wait_of_a_founder_that_heals() {
    let mut world = missed_founder(&[0, 1, 2]);
    apply(&mut world, Action::Stop, 2);
    let former_flags = world.machines[1].flags.clone();
    // The import stands for a restore with another token, which changes all ids.
    world.imported.cluster_id += 10;
    world.imported.members.iter_mut().for_each(|member| member.id += 10);
    (0..2).for_each(|at| apply(&mut world, Action::Import, at));
    assert!(world.serves(0));
    world.stop_all();
    [0, 2].into_iter().for_each(|at| apply(&mut world, Action::Start, at));
    world.machines[1].flags = former_flags;
    apply(&mut world, Action::Wipe, 1);
    assert!(world.data(1).is_none(), "an empty store serves beside the last copy");
    assert!(world.process_mut(1).warning.contains("another cluster"), "rule 3");
}

#[test]
fn a_leader_without_the_flag_admits_only_a_member_that_was_added_by_hand() {
    let mut world = grown(empty((3, 3, false)));
    let refusal = "the leader runs without --auto-replace";
    apply(&mut world, Action::SwitchHealing, 2);
    apply(&mut world, Action::Wipe, 2);
    assert!(world.process_mut(2).warning.contains(refusal), "its former id is listed");
    apply(&mut world, Action::Remove, 2);
    assert!(world.process_mut(2).warning.contains(refusal), "its URL is not listed");

    apply(&mut world, Action::Stop, 2);
    let flags = world.machines[2].flags.clone();
    assert!(world.add(2));
    let added_id = world.machines[2].id();
    // With `--auto-replace`, etcd's command line derives an id from the flags, and does not ask for one.
    world.machines[2].flags = Options { plan: Plan::Join, ..flags };
    world.heal();
    assert!(world.is_whole());
    assert_eq!(world.machines[2].id(), added_id);
}
