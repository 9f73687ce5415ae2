//! Starts with `--force-new-cluster` that overlap. Other members act between any two questions of a survey.

use metastore::lifecycle::{Event, Survey};
use rand::{RngExt as _, SeedableRng as _, seq::IndexedRandom as _};
use rand_chacha::ChaCha8Rng;

use super::{
    SHAPES, actions::Action, empty, grown, healing, misplaced::apply, setting, world::World,
};

/// More turns than overlapping forces need to end.
const MAX_TURNS: usize = 1_000;

/// Lets a machine ask one URL, or decide once it has asked all.
fn step(world: &mut World, at: usize, survey: &mut Survey) {
    match world.lifecycle(at).to_ask(survey).pop_first() {
        Some(url) => world.ask(at, url, survey),
        None => world.deliver(at, Event::Surveyed(std::mem::take(survey))),
    }
}

fn launch_with_flag(world: &mut World, at: usize) {
    world.machines[at].flags.force = true;
    world.launch(at);
    world.deliver(at, Event::CallersAwaited);
}

/// Launches those of the `forcers` that are down, and interleaves all until no force is pending.
fn interleave(world: &mut World, forcers: &[usize], dice: &mut ChaCha8Rng) {
    let mut surveys = vec![Survey::default(); world.machines.len()];
    let mut pending = forcers.to_vec();
    for _ in 0..MAX_TURNS {
        let Some(&at) = pending.choose(dice) else { return };
        if world.machines[at].process.is_none() {
            launch_with_flag(world, at);
        }
        for _ in 0..dice.random_range(0..6) {
            step(world, at, &mut surveys[at]);
            if !world.lifecycle(at).needs_force() {
                pending.retain(|other| *other != at);
                break;
            }
        }
    }
    panic!("{pending:?} wait for each other");
}

/// Returns the machines that acknowledge writes under a cluster id.
fn serving(world: &World, cluster_id: u64) -> Vec<usize> {
    let has_id =
        |at: &usize| world.data(*at).is_some_and(|it| it.identity.cluster_id == cluster_id);
    world.all().filter(has_id).filter(|at| world.serves(*at)).collect()
}

#[test]
fn one_force_keeps_the_cluster_id_in_any_order() {
    let shapes = SHAPES.map(empty).into_iter().chain(healing::SHAPES.map(healing::healing));
    let clusters: Vec<_> = shapes.map(grown).collect();
    for seed in 0..setting("LIFECYCLE_WALKS", 2_000) {
        let mut dice = ChaCha8Rng::seed_from_u64(seed);
        let mut world = clusters.choose(&mut dice).expect("a cluster").clone();
        let cluster_id = world.data_mut(0).identity.cluster_id;
        // The log of one member ends earlier.
        world.act(Action::Stop, dice.random_range(world.all()));
        world.settle();
        world.stop_all();

        let forcers = Vec::from_iter(0..dice.random_range(2..=world.machines.len()));
        interleave(&mut world, &forcers, &mut dice);
        let winners = serving(&world, cluster_id);
        assert_eq!(winners.len(), 1, "rule 1, seed {seed}: {winners:?} acknowledge writes");
        world.settle();
        assert!(forcers.iter().all(|at| world.serves(*at)), "rule 4, seed {seed}");
        world.check();
    }
}

#[test]
fn a_force_that_still_awaits_callers_delays_no_other() {
    for (first, second) in [(0, 1), (1, 0)] {
        let mut world = grown(empty((3, 3, false)));
        world.stop_all();
        world.machines[second].flags.force = true;
        world.launch(second);
        world.act(Action::Force, first);
        assert!(world.serves(first));
        world.settle();
        assert_eq!(serving(&world, world.founders.cluster_id), [first]);
    }
}

#[test]
fn a_joiner_names_the_doubt_of_two_forced_sides() {
    let joiner = 3;
    let mut world = empty((4, 3, false));
    (0..joiner).for_each(|at| apply(&mut world, Action::Start, at));
    world.stop_all();
    apply(&mut world, Action::Force, 0);
    apply(&mut world, Action::Cut, joiner);
    apply(&mut world, Action::Add, joiner);
    world.stop_all();
    apply(&mut world, Action::Force, 1);
    apply(&mut world, Action::Start, 0);
    apply(&mut world, Action::Cut, joiner);
    apply(&mut world, Action::Start, joiner);
    assert!((0..2).all(|at| world.lifecycle(at).doubt().is_some()));
    assert!(world.process_mut(joiner).wait_reason.contains("in doubt"), "rule 3");

    apply(&mut world, Action::Stop, 1);
    assert!(world.serves(joiner), "rule 4: the advice does not work");
}
