//! Older copies that form a quorum and go on, and the members with the original log that return.

use metastore::{
    lifecycle::{Event, Plan},
    raftlog::{DurableState, PeerStates},
};

use super::{
    actions::Action,
    disk::{Data, Disk},
    empty, grown, healing,
    misplaced::apply,
    world::{World, listed},
};

/// Rolls back the machines `copies` after the last machine has led three writes, and lets them go on
/// alone for longer than that, with a restart after each write. Returns the stopped machines. The
/// copy of each machine is then its disk from before the rollback.
fn parted(mut world: World, copies: &[usize]) -> World {
    let witness = world.machines.len() - 1;
    (0..3).for_each(|_| assert!(world.write_through(witness)));
    world.all().for_each(|at| assert!(world.act(Action::Stop, at)));
    for at in copies {
        let machine = &world.machines[*at];
        let original = Some((machine.flags.clone(), machine.disk.clone()));
        assert!(world.act(Action::PutBack, *at));
        world.machines[*at].copy = original;
    }
    while world.data_mut(0).log.len() <= world.data_mut(witness).log.len() {
        assert!(world.write_through(0));
        copies.iter().for_each(|at| world.start(*at));
    }
    assert!(world.has_copy_gone_on && copies.iter().all(|at| world.act(Action::Stop, *at)));
    world
}

/// Returns every order of the machines.
fn orders(machines: usize) -> Vec<Vec<usize>> {
    let Some(last) = machines.checked_sub(1) else { return vec![Vec::new()] };
    let insert = |order: Vec<usize>| {
        (0..machines).map(move |at| [&order[..at], &[last], &order[at..]].concat())
    };
    orders(last).into_iter().flat_map(insert).collect()
}

/// Returns the settled worlds after the machines have started in every order, at once and one by one.
fn reunions(parted: &World) -> impl Iterator<Item = World> {
    let ways = orders(parted.machines.len()).into_iter();
    ways.flat_map(|order| [(order.clone(), false), (order, true)]).map(|(order, settles)| {
        println!("starts: {order:?}, settling after each: {settles}");
        let mut world = parted.clone();
        for at in order {
            assert!(world.act(Action::Start, at));
            if settles {
                world.settle();
            }
        }
        // The calm after a doubt takes more surveys than one settling has.
        (0..2).for_each(|_| world.settle());
        world
    })
}

fn assert_keeps(world: &mut World, at: usize, original: &Data) {
    assert!(original.is_prefix_of(&world.data_mut(at).log), "rule 4: {at} has lost its log");
}

#[test]
fn a_minority_with_the_original_log_keeps_it_and_blocks_nobody() {
    let shape = (3, 3, false);
    for world in [empty(shape), empty((3, 3, true)), healing::healing(shape)] {
        let mut parted = parted(grown(world), &[0, 1]);
        let original = parted.data_mut(2).clone();
        for mut world in reunions(&parted) {
            assert_keeps(&mut world, 2, &original);
            assert!(world.serves(0), "rule 2: the copies have the only quorum");

            // Neither a restart nor a removal in the other log ends the doubt.
            assert!(world.act(Action::Remove, 2));
            world.start(2);
            world.settle();
            assert!(world.lifecycle(2).doubt().is_some(), "rule 3");

            assert!(world.act(Action::Force, 2));
            world.settle();
            assert_keeps(&mut world, 2, &original);
            assert!(world.serves(2) && world.serves(0), "rule 4: the force only reads the copy");
        }
    }
}

#[test]
fn data_that_are_set_aside_stay_if_the_copies_lack_their_writes() {
    let mut world = parted(grown(healing::healing((3, 3, true))), &[0, 1]);
    let original = world.data_mut(2).clone();
    for kept in [1, 2, 2] {
        assert!(world.act(Action::Damage, 2));
        world.heal();
        assert!(world.is_whole());
        let copies = &world.machines[2].disk.copies;
        assert!(copies.values().any(|copy| original.is_prefix_of(&copy.data.log)), "rule 8");
        assert_eq!(copies.len(), kept);
    }
}

#[test]
fn a_witness_stops_copies_only_until_they_serve() {
    for have_served in [false, true] {
        let mut world = grown(empty((3, 3, false)));
        (0..3).for_each(|_| assert!(world.write_through(2)));
        let original = world.data_mut(2).clone();
        (0..2).for_each(|at| assert!(world.act(Action::Stop, at)));
        assert!(world.act(Action::Cut, 2));
        (0..2).for_each(|at| assert!(world.act(Action::PutBack, at)));
        assert!(!have_served || world.write_through(0));
        assert!(world.act(Action::Cut, 2));
        assert!(!world.write_through(2));
        // A refused stream calls for a survey.
        (0..2).for_each(|at| world.survey(at));
        assert_eq!(world.write_through(0), have_served);
        world.settle();
        assert_eq!(world.serves(0), have_served);
        assert_eq!(world.lifecycle(2).doubt().is_some(), have_served);
        assert_keeps(&mut world, 2, &original);
    }
}

#[test]
fn one_copy_that_has_not_gone_on_is_the_only_member_to_stop() {
    let mut world = grown(empty((3, 3, false)));
    // The copy is taken after a restart that the witness has missed.
    assert!(world.act(Action::Stop, 2));
    world.start(0);
    assert!(world.write_through(0));
    world.copy_disk(0);
    assert!(world.act(Action::Start, 2) && world.write_through(0));
    // The witness knows no entry beyond the copy's last. The third member does.
    let copied = world.machines[0].copy.as_ref().and_then(|(_, disk)| disk.data.as_ref());
    let mut known = PeerStates::default();
    known.learn(1, &copied.expect("a copy").durable_state());
    world.data_mut(2).peer_states = known;

    assert!(world.act(Action::PutBack, 0));
    world.settle();
    assert!(!world.takes_part(0) && world.serves(1) && world.serves(2));
}

#[test]
fn a_member_that_remembers_no_copy_keeps_its_log_all_the_same() {
    let mut parted = parted(grown(empty((3, 3, false))), &[0, 1]);
    parted.data_mut(2).peer_states = PeerStates::default();
    let original = parted.data_mut(2).clone();
    for mut world in reunions(&parted) {
        assert_keeps(&mut world, 2, &original);
        assert!(world.serves(0), "rule 2: the copies have the only quorum");
        let doubt = world.lifecycle(2).doubt();
        assert!(doubt.is_some_and(|why| why.contains("split by older copies")), "rule 3");
    }
}

/// Lets `voter` and the second machine make a write that `lagging` misses, and stops all. The voter's
/// disk then goes back to its first start, when it held only the incarnation.
fn back_to_first_start(mut world: World, voter: usize, lagging: usize) -> World {
    assert!(world.act(Action::Stop, lagging) && world.write_through(1));
    world.stop_all();
    // Followers send each other nothing to remember.
    world.data_mut(lagging).peer_states = PeerStates::default();
    let copy = &mut world.machines[voter].disk;
    let incarnation = copy.stored.agreement.incarnation;
    *copy = Disk::default();
    copy.stored.agreement.incarnation = incarnation;
    world
}

#[test]
fn a_copy_from_before_a_voter_had_data_completes_no_quorum() {
    let plain = grown(empty((3, 2, true)));
    let founder = (0, 2);
    let added = (2, 0);
    for (voter, lagging) in [founder, added] {
        for plan in [Plan::Join, Plan::Unanimous] {
            for world in [plain.clone(), plain.clone().with_healing()] {
                println!("voter {voter}, {plan:?}, healing: {}", world.heals());
                let mut world = back_to_first_start(world, voter, lagging);
                let newest = world.data_mut(1).clone();
                world.machines[voter].flags.plan = plan.clone();
                world.machines[voter].flags.listed = listed(&newest.members());
                apply(&mut world, Action::Start, lagging);
                apply(&mut world, Action::Start, voter);
                assert!(
                    world.data(voter).is_none(),
                    "it votes without the write that it has stored"
                );
                let warning = &world.process_mut(voter).warning;
                assert!(warning.contains("quorum"), "rule 3: {warning}");

                apply(&mut world, Action::Start, 1);
                assert!(world.serves(lagging), "rule 2");
                assert_keeps(&mut world, lagging, &newest);
                assert_eq!(world.serves(voter), world.heals());
            }
        }
    }
}

#[test]
fn a_copy_from_the_time_of_a_join_completes_no_quorum() {
    let worlds = [empty((3, 2, true)), empty((3, 2, false))].map(grown);
    let healing = worlds.clone().map(World::with_healing);
    for (number, world) in worlds.into_iter().chain(healing).enumerate() {
        for has_identity in [false, true] {
            println!("world {number}, copied after storing its identity: {has_identity}");
            let mut world = world.clone();
            let identity = world.data_mut(2).identity;
            let mut world = back_to_first_start(world, 2, 0);
            let newest = world.data_mut(1).clone();
            let copy = &mut world.machines[2].disk;
            copy.copied_incarnation = Some(identity.incarnation);
            copy.data =
                has_identity.then(|| Data { is_older_copy: true, ..Data::new(identity, None) });
            apply(&mut world, Action::Start, 0);
            apply(&mut world, Action::Start, 2);
            assert!(!world.serves(0), "it serves without an acknowledged write");
            let warning = &world.process_mut(2).warning;
            assert!(warning.contains("quorum"), "rule 3: {warning}");

            apply(&mut world, Action::Start, 1);
            world.settle();
            assert!(world.serves(0), "rule 2");
            assert_keeps(&mut world, 0, &newest);
            assert_eq!(world.serves(2), world.heals());
        }
    }
}

#[test]
fn a_copy_that_has_caught_up_without_a_loss_is_no_rival() {
    let mut world = grown(empty((3, 3, false)));
    (0..3).for_each(|_| assert!(world.write_through(2)));
    assert!(world.act(Action::Stop, 2));
    world.data_mut(1).peer_states = PeerStates::default();
    assert!(world.act(Action::PutBack, 0) && world.write_through(1) && world.has_copy_gone_on);
    assert!(world.act(Action::Start, 2));
    world.settle();
    assert!(world.all().all(|at| world.serves(at)));
}

/// Returns a cluster that has grown, with copies of its founders' disks from before that.
fn with_early_copies(machines: usize, founders: usize) -> World {
    let mut small = empty((machines, founders, false));
    (0..founders).for_each(|at| assert!(small.act(Action::Start, at)));
    small.settle();
    (0..founders).for_each(|at| small.copy_disk(at));
    let earliest: Vec<_> = small.machines.iter().map(|it| it.copy.clone()).collect();
    let mut world = grown(small);
    world.machines.iter_mut().zip(earliest).for_each(|(machine, copy)| machine.copy = copy);
    world
}

#[test]
fn the_operator_chooses_between_a_former_cluster_of_one_and_the_grown_one() {
    for (wrong, wanted) in [(&[0][..], 1), (&[1, 2], 0)] {
        let mut world = parted(with_early_copies(3, 1), &[0]);
        let written = world.data_mut(wanted).clone();
        assert!(world.all().all(|at| world.act(Action::Start, at)));
        world.settle();
        assert!(world.all().all(|at| !world.serves(at)), "rule 1: a side acknowledges writes");

        assert!(wrong.iter().all(|at| world.act(Action::Stop, *at)));
        world.settle();
        assert!(world.serves(wanted), "rule 2: member {wanted} has the only quorum");
        assert_keeps(&mut world, wanted, &written);
    }
}

#[test]
fn copies_from_before_the_cluster_shrank_do_not_outrank_its_last_member() {
    let mut world = grown(empty((3, 3, false)));
    for at in 1..3 {
        assert!(world.act(Action::Remove, at) && world.act(Action::Cut, at));
    }
    assert!((1..3).all(|at| world.act(Action::PutBack, at)) && world.write_through(1));
    assert!((1..3).all(|at| world.act(Action::Cut, at)));
    world.settle();
    assert!(world.all().all(|at| !world.serves(at)), "rule 1: a side acknowledges writes");

    assert!((1..3).all(|at| world.act(Action::Stop, at)));
    world.settle();
    assert!(world.serves(0));
}

#[test]
fn copies_from_before_the_cluster_grew_and_the_original_quorum_both_stop() {
    let mut world = parted(with_early_copies(5, 3), &[0, 1]);
    let original = world.data_mut(4).clone();
    // The originals run already, and meet the copies when those start.
    (2..5).for_each(|at| assert!(world.act(Action::Start, at)));
    world.settle();
    assert!(world.serves(4));
    (0..2).for_each(|at| assert!(world.act(Action::Start, at)));
    world.settle();
    assert!(world.all().all(|at| !world.serves(at)), "rule 1: a side acknowledges writes");
    assert!(world.all().all(|at| world.lifecycle(at).doubt().is_some()), "rule 3");

    (0..2).for_each(|at| assert!(world.act(Action::Stop, at)));
    world.settle();
    assert!(world.serves(4), "rule 2: the originals have the only quorum");
    assert_keeps(&mut world, 4, &original);
}

#[test]
fn a_leftover_copy_does_not_stop_the_members_that_got_their_disks_back() {
    // The leftover's log is the shorter one in the end, and then the longer one.
    for more_writes in [0, 9] {
        let mut world = parted(grown(empty((3, 3, false))), &[0, 1]);
        assert!(world.act(Action::Start, 0) && world.act(Action::Start, 1));
        (0..more_writes).for_each(|_| assert!(world.write_through(0)));
        assert!(world.act(Action::Stop, 0));
        assert!(world.act(Action::PutBack, 1) && world.act(Action::Start, 2));
        (0..3).for_each(|_| assert!(world.write_through(2)));
        let original = world.data_mut(2).clone();

        assert!(world.act(Action::Start, 0));
        world.settle();
        assert!(world.serves(1) && world.lifecycle(0).doubt().is_some(), "rule 2: {more_writes}");
        assert_keeps(&mut world, 1, &original);
    }
}

#[test]
fn a_member_that_fits_both_sides_leads_no_applicant_to_the_other() {
    let mut world = grown(healing::healing((5, 5, false)));
    assert!(world.act(Action::Stop, 3));
    (0..3).for_each(|at| world.copy_disk(at));
    assert!(world.write_through(4) && world.act(Action::Accuse, 4));
    let original = world.data_mut(4).clone();
    [0, 1, 2, 4].into_iter().for_each(|at| assert!(world.act(Action::Stop, at)));
    (0..3).for_each(|at| assert!(world.act(Action::PutBack, at)));
    assert!(world.write_through(0));

    // The survey of the applicant comes before the lagging member has caught up.
    assert!(world.act(Action::Start, 3) && world.act(Action::Start, 4));
    world.settle();
    assert_keeps(&mut world, 4, &original);
}

#[test]
fn a_refusal_counts_only_in_the_next_survey() {
    let mut world = grown(empty((3, 3, false)));
    let known = DurableState { term: 99, ..DurableState::default() };
    assert!(world.act(Action::Stop, 1));
    world.deliver(0, Event::Outdated(2, known));
    world.survey(0);
    // The peer may come back with another disk than the one that has refused.
    world.data_mut(1).peer_states = PeerStates::default();
    assert!(world.act(Action::Start, 1));
    world.settle();
    assert!(world.serves(0));

    // The report of an earlier version lacks the known states, so its refusal is the evidence.
    world.data_mut(1).peer_states = PeerStates::default();
    world.deliver(0, Event::Outdated(2, known));
    world.survey(0);
    assert!(!world.takes_part(0));
}

#[test]
fn an_older_copy_names_the_remedy_that_holds_after_the_advised_force() {
    let shape = (3, 3, false);
    for mut world in [empty(shape), healing::healing(shape)].map(grown) {
        (0..3).for_each(|_| assert!(world.write_through(2)));
        (0..2).for_each(|at| assert!(world.act(Action::Stop, at)));
        assert!(world.act(Action::PutBack, 0));
        assert!(world.lifecycle(0).doubt().is_some_and(|why| why.contains("older copy")));

        assert!(world.act(Action::Force, 2));
        world.settle();
        let doubt = world.lifecycle(0).doubt().expect("a doubt").to_owned();
        world.start(0);
        assert_eq!(world.lifecycle(0).doubt(), Some(&*doubt), "rule 3");
    }
}
