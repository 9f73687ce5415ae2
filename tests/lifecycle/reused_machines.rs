//! Machines that were removed and now serve another cluster, while old flags still name them.

use metastore::{
    lifecycle::{Lineage, Plan},
    proto::{Member, Members},
};

use super::{
    actions::Action,
    disk::Disk,
    healing::healing,
    misplaced::apply,
    world::{World, listed, url},
};

/// Machines of the first cluster, whose flags name the machines 0 to 2.
const FIRST: [usize; 3] = [0, 1, 3];

/// Machines of the second cluster.
const SECOND: [usize; 3] = [2, 4, 5];

/// Returns the first cluster, and empty machines with the flags of the second.
fn before_second_founding(is_unanimous: bool) -> World {
    let mut world = healing((6, 3, is_unanimous));
    (0..4).for_each(|at| apply(&mut world, Action::Start, at));
    apply(&mut world, Action::Remove, 2);
    let founder = |at| Member { id: 10 + at as u64, peer_url: url(at), ..Member::default() };
    let founders =
        Members { cluster_id: 8, members: SECOND.map(founder).into(), ..Members::default() };
    for at in SECOND {
        let machine = &mut world.machines[at];
        machine.disk = Disk::default();
        machine.flags.id = founder(at).id;
        machine.flags.listed = listed(&founders);
        machine.flags.plan =
            if is_unanimous { Plan::Unanimous } else { Plan::Majority(founders.clone()) };
    }
    world
}

/// Returns both clusters with each command line. The second was founded while the first was down.
fn two_clusters() -> [World; 2] {
    [true, false].map(|is_unanimous| {
        let mut world = before_second_founding(is_unanimous);
        world.stop_all();
        SECOND.into_iter().for_each(|at| apply(&mut world, Action::Start, at));
        assert_each_serves_its_own(&mut world);
        world
    })
}

/// Starts all machines, and checks that each ends up in its own cluster.
fn assert_each_serves_its_own(world: &mut World) {
    for at in world.all() {
        world.act(Action::Start, at);
        world.settle();
    }
    for cluster in [FIRST, SECOND] {
        // Settling writes to only one cluster. A joiner needs one write for its copy, and one for its vote.
        for _ in 0..2 {
            assert!(cluster.into_iter().any(|at| world.write_through(at)));
        }
        for at in cluster {
            let members = world.all().filter(|peer| world.listed_by(at, *peer).is_some());
            assert_eq!(Vec::from_iter(members), cluster, "the list of machine {at}");
            assert!(world.serves(at), "machine {at}");
        }
    }
}

#[test]
fn a_member_heals_in_its_own_cluster_whoever_is_down() {
    for whole in two_clusters() {
        let pairs = whole.all().flat_map(|lost| whole.all().map(move |down| (lost, down)));
        // Machine 3 is in nobody's flags, so it alone would not speak for the first cluster.
        for (lost, down) in pairs.filter(|pair| ![(0, 1), (1, 0)].contains(pair)) {
            for loss in [Action::Wipe, Action::Damage] {
                let mut world = whole.clone();
                apply(&mut world, Action::Stop, down);
                apply(&mut world, loss, lost);
                assert_each_serves_its_own(&mut world);
            }
        }
    }
}

#[test]
fn a_wiped_member_remembers_its_cluster_when_the_last_witness_stops() {
    for mut world in two_clusters() {
        apply(&mut world, Action::Stop, 3);
        apply(&mut world, Action::Wipe, 1);
        apply(&mut world, Action::Stop, 0);
        assert_each_serves_its_own(&mut world);
    }
}

#[test]
fn a_newcomer_between_two_clusters_joins_only_the_one_that_is_left() {
    let newcomer = 3;
    for mut undecided in two_clusters() {
        apply(&mut undecided, Action::Stop, newcomer);
        apply(&mut undecided, Action::Remove, newcomer);
        apply(&mut undecided, Action::Wipe, newcomer);
        assert!(undecided.process_mut(newcomer).warning.contains("different clusters"), "rule 3");
        assert!(undecided.all().all(|at| undecided.listed_by(at, newcomer).is_none()));

        for (wrong, right) in [(&FIRST[..2], SECOND[0]), (&SECOND[..], FIRST[0])] {
            let mut world = undecided.clone();
            wrong.iter().for_each(|at| apply(&mut world, Action::Stop, *at));
            assert!(world.listed_by(right, newcomer).is_some(), "the advice does not work");
        }
    }
}

#[test]
fn a_damaged_member_without_a_lineage_waits_for_the_members_that_it_knew() {
    for mut world in two_clusters() {
        FIRST.into_iter().for_each(|at| apply(&mut world, Action::Stop, at));
        world.machines[1].disk.stored.lineage = Lineage::default();
        apply(&mut world, Action::Damage, 1);
        assert_each_serves_its_own(&mut world);
    }
}

#[test]
fn a_cluster_that_lists_no_known_machine_any_more_takes_its_member_back() {
    for loss in [Action::Wipe, Action::Damage] {
        let mut world = healing((5, 3, true));
        (0..3).for_each(|at| apply(&mut world, Action::Start, at));
        apply(&mut world, Action::Stop, 0);
        apply(&mut world, Action::Remove, 0);
        (3..5).for_each(|at| apply(&mut world, Action::Start, at));
        (1..3).for_each(|at| apply(&mut world, Action::Remove, at));
        apply(&mut world, loss, 0);
        world.settle();
        assert!(world.listed_by(3, 0).is_some() && world.serves(0), "rule 5, after {loss:?}");
    }
}

#[test]
fn a_leftover_keeps_no_member_from_a_new_machine_in_its_flags() {
    let mut world = healing((4, 3, true));
    (0..3).for_each(|at| apply(&mut world, Action::Start, at));
    (0..2).for_each(|at| apply(&mut world, Action::Stop, at));
    // A sole founder stands for a restore, which has a new cluster id too.
    world.machines[1].flags.listed = world.machines[3].flags.listed.clone();
    world.machines[3].flags.listed.retain(|entry| entry.url == url(3));
    world.machines[3].flags.plan = Plan::Unanimous;
    apply(&mut world, Action::Start, 3);
    apply(&mut world, Action::Wipe, 1);
    assert!(world.listed_by(3, 1).is_some(), "rule 2");
}
