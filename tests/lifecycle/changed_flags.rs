//! Wiped founders whose flags derive another cluster id than their cluster has: the flags have followed
//! a move or a replacement, or have another token.

use metastore::{
    lifecycle::Plan,
    proto::{Member, Members},
};

use super::{
    Action, World,
    disk::Disk,
    empty, grown,
    healing::healing,
    misplaced::apply,
    traced,
    world::{listed, url},
};

/// Stops and wipes `machines`, and gives them the flags of a new cluster on `listed_machines`. Those derive
/// the former member ids only for the machines in `unchanged`.
fn change_flags(
    world: &mut World,
    machines: &[usize],
    listed_machines: &[usize],
    unchanged: &[usize],
) {
    let id = |at: usize| at as u64 + if unchanged.contains(&at) { 1 } else { 10 };
    let founder = |at: &usize| Member { id: id(*at), peer_url: url(*at), ..Member::default() };
    let members = listed_machines.iter().map(founder).collect();
    let cluster_id = 10 + listed_machines.len() as u64;
    let founders = Members { cluster_id, members, ..Members::default() };
    for at in machines {
        let machine = &mut world.machines[*at];
        machine.process = None;
        machine.disk = Disk::default();
        machine.flags.id = id(*at);
        machine.flags.listed = listed(&founders);
        machine.flags.plan = Plan::Majority(founders.clone());
    }
}

/// Wipes founders and stops other members. The wiped ones must found a cluster only without any witness.
fn try_loss(mut world: World, wiped: &[usize], down: &[usize], unchanged: &[usize]) {
    change_flags(&mut world, wiped, &[0, 1, 2], unchanged);
    down.iter().for_each(|at| assert!(world.act(Action::Stop, *at)));
    let witnesses = Vec::from_iter(world.all().filter(|at| world.takes_part(*at)));
    let served = Vec::from_iter(world.all().filter(|at| world.serves(*at)));
    wiped.iter().for_each(|at| assert!(world.act(Action::Start, *at)));
    world.settle();
    assert!(served.iter().all(|at| world.serves(*at)), "rule 2: wiped members block a quorum");

    // The members remember a witness until their next start, which the message advises.
    if !witnesses.is_empty() {
        witnesses.iter().for_each(|at| apply(&mut world, Action::Stop, *at));
        for at in wiped {
            assert!(world.data(*at).is_none(), "{at} founds an empty store beside its cluster");
        }
        assert!(wiped.iter().all(|at| world.lifecycle(*at).doubt().is_some()), "rule 3: no cause");
        world.stop_all();
        wiped.iter().for_each(|at| apply(&mut world, Action::Start, *at));
    }
    assert!(wiped.iter().all(|at| world.serves(*at)), "rule 4: the advice does not work");
}

/// Wipes each majority of the first three machines, with each set of the other machines down.
fn try_every_loss(mut whole: World, name: &str, unchanged: &[usize]) {
    whole.caller_wait = 2;
    for wiped in [&[0, 1][..], &[0, 2], &[1, 2], &[0, 1, 2]] {
        // Each bit of the number says whether a machine is down.
        for number in 0..1 << whole.machines.len() {
            let down = Vec::from_iter(whole.all().filter(|at| (number >> at) & 1 == 1));
            if down.iter().all(|at| !wiped.contains(at)) {
                traced(|trace| {
                    trace.borrow_mut().push(format!("{name} wiped {wiped:?} down {down:?}"));
                    try_loss(whole.clone(), wiped, &down, unchanged);
                });
            }
        }
    }
}

#[test]
fn wiped_founders_found_nothing_while_any_member_of_their_cluster_runs() {
    for shape in [(3, 3, false), (3, 1, false), (5, 1, false), (5, 3, false)] {
        // The third founder has moved.
        try_every_loss(grown(empty(shape)), &format!("{shape:?}"), &[0, 1]);
    }
}

#[test]
fn wiped_members_know_a_cluster_without_a_token_by_its_urls() {
    for shape in [(3, 1, true), (5, 1, true)] {
        try_every_loss(grown(empty(shape)), &format!("{shape:?}"), &[]);
    }
}

#[test]
fn wiped_members_know_their_cluster_after_its_only_founder_was_replaced() {
    let mut world = grown(empty((3, 1, false)));
    apply(&mut world, Action::Remove, 0);
    apply(&mut world, Action::Add, 0);
    try_every_loss(world, "replaced", &[0]);
}

#[test]
fn removed_founders_can_found_another_cluster_while_their_former_one_calls() {
    let mut world = grown(empty((5, 5, false)));
    world.caller_wait = 2;
    (3..5).for_each(|at| apply(&mut world, Action::Remove, at));
    change_flags(&mut world, &[3, 4], &[3, 4], &[3, 4]);
    (3..5).for_each(|at| apply(&mut world, Action::Start, at));
    assert!(world.all().all(|at| world.serves(at)));
}

#[test]
fn a_cluster_of_one_at_a_founders_url_blocks_the_others_unless_it_was_founded_empty() {
    for is_restored in [true, false] {
        let mut world = empty((3, 1, false));
        apply(&mut world, if is_restored { Action::Restore } else { Action::Start }, 0);
        change_flags(&mut world, &[1, 2], &[0, 1, 2], &[0]);
        (1..3).for_each(|at| apply(&mut world, Action::Start, at));
        assert!(world.serves(0));
        assert_eq!(world.serves(1), !is_restored);
    }
}

#[test]
fn the_machine_of_one_dead_member_can_found_another_cluster() {
    let mut world = grown(empty((3, 3, false)));
    world.caller_wait = 2;
    world.machines.push(world.machines[2].clone());
    change_flags(&mut world, &[2, 3], &[2, 3], &[2]);
    (2..4).for_each(|at| apply(&mut world, Action::Start, at));
    assert!(world.all().all(|at| world.serves(at)));
}

#[test]
fn another_token_founds_a_new_cluster_machine_by_machine() {
    let mut world = grown(empty((3, 3, false)));
    world.caller_wait = 2;
    for at in world.all() {
        change_flags(&mut world, &[at], &[0, 1, 2], &[]);
        apply(&mut world, Action::Start, at);
        assert_eq!(world.serves(at), at > 0, "rule 2: a leftover blocks {at}");
    }
    assert!(world.all().all(|at| world.serves(at)));
}

#[test]
fn a_cluster_of_one_blocks_another_token_until_it_is_wiped() {
    let mut world = grown(empty((3, 3, false)));
    world.stop_all();
    apply(&mut world, Action::Force, 0);
    change_flags(&mut world, &[1, 2], &[0, 1, 2], &[]);
    (1..3).for_each(|at| apply(&mut world, Action::Start, at));
    assert!(world.serves(0) && world.data(1).is_none());

    change_flags(&mut world, &[0], &[0, 1, 2], &[]);
    apply(&mut world, Action::Start, 0);
    assert!(world.all().all(|at| world.serves(at)));
}

#[test]
fn a_survivor_that_answers_without_data_ends_the_wait_only_as_a_founder() {
    let mut world = grown(empty((3, 3, false)));
    change_flags(&mut world, &[1, 2], &[0, 1, 2], &[0, 1]);
    (1..3).for_each(|at| apply(&mut world, Action::Start, at));
    // A member that heals its damaged data answers in the same way.
    world.machines[0].flags.plan = Plan::Join;
    apply(&mut world, Action::Wipe, 0);
    assert!(world.machines[0].process.is_some());
    assert!(world.all().all(|at| world.data(at).is_none()));
}

#[test]
fn a_founder_that_has_moved_counts_by_its_id_unless_all_have_moved() {
    for (freed, founds) in [(&[0][..], false), (&[0, 1], true)] {
        let mut world = grown(empty((3, 3, false)));
        world.caller_wait = 2;
        change_flags(&mut world, &[0, 1], &[0, 1], &[0, 1]);
        // The flags have the URLs from before a move, which the cluster no longer lists.
        for machine in &mut world.machines[..2] {
            let Plan::Majority(founders) = &mut machine.flags.plan else { panic!("no founders") };
            freed.iter().for_each(|at| founders.members[*at].peer_url.push('0'));
            machine.flags.listed = listed(founders);
        }
        (0..2).for_each(|at| apply(&mut world, Action::Start, at));
        assert_eq!(world.serves(0), founds, "{freed:?}");
    }
}

#[test]
fn members_that_are_wiped_one_by_one_found_a_cluster_after_the_last() {
    for shape in [(3, 3, false), (5, 3, false), (3, 3, true)] {
        let mut world = grown(empty(shape));
        world.caller_wait = 2;
        let machines = Vec::from_iter(world.all());
        for at in world.all().rev() {
            change_flags(&mut world, &[at], &machines, &[0, 1]);
            apply(&mut world, Action::Start, at);
            assert_eq!(world.serves(at), at == 0, "{shape:?}: machine {at}");
        }
        assert!(world.all().all(|at| world.serves(at)), "{shape:?}");
    }
}

#[test]
fn advice_that_ends_in_an_empty_store_says_so() {
    for (action, outcome) in [
        (Action::Restore, "to found an empty cluster instead, stop that member"),
        (Action::Damage, "perhaps with an empty store, stop that member"),
    ] {
        let mut world = grown(healing((3, 3, false)));
        let written = world.data_mut(0).clone();
        world.stop_all();
        apply(&mut world, action, 0);
        for at in 1..3 {
            world.machines[at].flags.applicant = None;
            apply(&mut world, Action::Wipe, at);
            assert!(world.process_mut(at).warning.contains(outcome), "rule 4: {action:?}");
        }
        world.stop_all();
        (1..3).for_each(|at| apply(&mut world, Action::Start, at));
        assert!(world.serves(1) && !written.is_prefix_of(&world.data_mut(1).log), "{action:?}");
    }
}

#[test]
fn founders_that_have_met_a_restore_found_nothing_by_the_advised_restart() {
    for has_founded in [false, true] {
        let mut world = grown(empty((3, 3, false)));
        world.stop_all();
        world.copy_disk(0);
        // The cluster's token is not that of the flags, so a new start would not know the survivor.
        change_flags(&mut world, &[1, 2], &[0, 1, 2], &[]);
        if has_founded {
            // They stop before their first election.
            (1..3).for_each(|at| assert!(world.act(Action::Start, at)));
            world.survey(1);
            assert!((1..3).all(|at| world.data(at).is_some()));
            world.stop_all();
        }
        apply(&mut world, Action::Restore, 0);
        (1..3).for_each(|at| apply(&mut world, Action::Start, at));
        apply(&mut world, Action::PutBack, 0);
        for at in 1..3 {
            assert!(world.process_mut(at).warning.contains("if that was taken back"));
            world.restart_as_advised(at);
            world.settle();
        }
        let serves_empty_store = (1..3).any(|at| world.serves(at));
        assert!(!serves_empty_store, "rule 4; founded before: {has_founded}");
    }
}
