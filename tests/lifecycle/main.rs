//! Model of the life of three to five members, which drives the real `Lifecycle`.
//!
//! One test tries every sequence of operators' actions up to a depth, and every crash between two
//! durable steps of each. Another takes long random walks, in which nothing settles between the
//! actions. `make lifecycle` goes deeper than `make test`.

mod actions;
mod admission;
mod beside_etcd;
mod certificates;
mod changed_flags;
mod disk;
mod healing;
mod listings;
mod losses;
mod misplaced;
mod mixed_flags;
mod older_copies;
mod one_way;
mod overlapping_forces;
mod raft;
mod restored_again;
mod reused_machines;
mod rules;
mod walks;
mod world;

use std::{
    cell::RefCell,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    thread,
};

use metastore::proto::{Member, Members};

use actions::Action;
use world::{Partition, World};

/// Machines, founders, and whether all founders must agree.
type Shape = (usize, usize, bool);

const SHAPES: [Shape; 6] =
    [(3, 3, false), (3, 1, false), (5, 3, false), (5, 5, false), (3, 3, true), (4, 2, true)];

fn setting(variable: &str, default: u64) -> u64 {
    std::env::var(variable).map_or(default, |text| text.parse().expect("a number"))
}

/// Returns a cluster that has grown to all machines. Each has a copy of its disk from before the
/// last writes.
fn grown(mut world: World) -> World {
    for at in 0..world.founders.members.len() {
        world.act(Action::Start, at);
    }
    world.settle();
    for at in world.founders.members.len()..world.machines.len() {
        assert!(world.act(if world.heals() { Action::Start } else { Action::Add }, at));
        world.settle();
    }
    let members = world.data_mut(0).members();
    let unbound = |member: &Member| Member { incarnation: 0, ..member.clone() };
    let members = members.members.iter().map(unbound).collect();
    world.imported = Members { members, ..world.founders.clone() };
    world.all().for_each(|at| world.copy_disk(at));
    world.settle();
    assert!(world.all().all(|at| world.serves(at)), "every member of a sound cluster serves");
    world
}

fn empty((machines, founders, is_unanimous): Shape) -> World {
    World::new(machines, founders, is_unanimous)
}

/// Returns the worlds to begin with: empty machines, a running cluster and a stopped one.
fn beginnings(empty: World) -> [World; 3] {
    let running = grown(empty.clone());
    let mut stopped = running.clone();
    stopped.stop_all();
    [empty, running, stopped]
}

/// Checks a settled world as it is, without its firewall, and after all its members have come together.
fn check(world: &World) {
    world.check();
    if world.machines.iter().any(|machine| machine.is_firewalled) {
        let mut world = world.clone();
        world.machines.iter_mut().for_each(|machine| machine.is_firewalled = false);
        world.settle();
        return check(&world);
    }
    let is_apart = |at: usize| {
        let machine = &world.machines[at];
        machine.is_cut_off || (machine.process.is_none() && world.data(at).is_some())
    };
    if world.all().any(is_apart) {
        let mut world = world.clone();
        world.reunite();
        world.settle();
        world.check();
    }
    if world.heals() {
        world.check_healing();
    }
}

/// Runs a part of the model, and prints the steps that led to a failure.
fn traced<T>(run: impl FnOnce(&RefCell<Vec<String>>) -> T) -> T {
    let trace = RefCell::default();
    catch_unwind(AssertUnwindSafe(|| run(&trace))).unwrap_or_else(|failure| {
        println!("after: {}", trace.borrow().join(", "));
        resume_unwind(failure)
    })
}

/// Tries every action, and so on to a depth. Returns the number of worlds that it has checked.
/// Leaves out the orders that lack a `required` action.
fn explore(
    before: &World,
    depth: u64,
    required: Option<Action>,
    trace: &RefCell<Vec<String>>,
) -> u64 {
    let mut checked = 0;
    let actions = before.actions();
    for (action, at) in before.all().flat_map(|at| actions.iter().map(move |action| (*action, at)))
    {
        let still_required = required.filter(|required| *required != action);
        if depth == 1 && still_required.is_some() {
            continue;
        }
        trace.borrow_mut().push(format!("{action:?} {at}"));
        let mut world = before.clone();
        if world.act(action, at) {
            world.settle();
            before.check_interruptions(action, at, &world);
            check(&world);
            checked += 1;
            if depth > 1 {
                checked += explore(&world, depth - 1, still_required, trace);
            }
        }
        trace.borrow_mut().pop();
    }
    checked
}

/// Has a test of its own, because this shape is enough to find the seeded bugs.
#[test]
fn the_rules_hold_in_every_order_of_actions_for_three_founders() {
    explore_all(&SHAPES[..1], empty);
}

#[test]
fn the_rules_hold_in_every_order_of_actions_for_other_shapes() {
    explore_all(&SHAPES[1..], empty);
}

#[test]
fn with_healing_the_rules_hold_in_every_order_on_three_machines() {
    explore_all(&healing::SHAPES[..3], healing::healing);
}

/// Has a test of its own, because `.ci/run` leaves it out for its duration.
#[test]
fn with_healing_the_rules_hold_in_every_order_on_five_machines() {
    explore_all(&healing::SHAPES[3..], healing::healing);
}

/// Explores each shape on a thread of its own. `make` returns the empty world of a shape.
fn explore_all(shapes: &[Shape], make: fn(Shape) -> World) {
    thread::scope(|scope| {
        for shape in shapes {
            scope.spawn(move || explore_beginnings(*shape, make(*shape)));
        }
    });
}

fn explore_beginnings(shape: Shape, empty: World) {
    let depth = setting("LIFECYCLE_DEPTH", 2);
    // A firewall exists only after a cut. The tests with partitions have all other orders.
    let required = (empty.partition == Partition::Firewall).then_some(Action::Cut);
    for (number, world) in beginnings(empty).iter().enumerate() {
        let checked = traced(|trace| {
            trace.borrow_mut().push(format!("beginning {number} of {shape:?}"));
            explore(world, depth, required, trace)
        });
        println!("{shape:?}, beginning {number}: {checked} worlds");
        assert!(checked > 0);
    }
}

#[test]
fn a_removal_before_the_first_start_advises_keeping_imported_data() {
    let mut world = grown(empty((3, 3, false)));
    world.all().for_each(|at| assert!(world.act(Action::Stop, at)));
    assert!(world.act(Action::Import, 2) && world.act(Action::Stop, 2));
    assert!(world.act(Action::Import, 0) && world.act(Action::Import, 1));
    world.settle();
    assert!(world.act(Action::Remove, 2));
    // The world checks the advice in the refusal against rule 4.
    assert!(world.act(Action::Start, 2));
    world.settle();
    assert!(world.machines[2].process.is_none() && world.data(2).is_some());
}

#[test]
fn an_interrupted_force_of_a_removed_member_does_not_end_it_for_good() {
    let mut removed = grown(empty((3, 3, false)));
    assert!(removed.act(Action::Remove, 2));
    for steps in 0..4 {
        let mut world = removed.clone();
        world.machines[2].fuse = Some(steps);
        assert!(world.act(Action::Force, 2));
        world.machines[2].fuse = None;
        // The world checks the start without the flag against rule 3.
        assert!(world.act(Action::Start, 2));
        world.act(Action::Force, 2);
        assert!(world.serves(2), "after {steps} steps");
    }
}

#[test]
fn a_late_founder_between_two_sides_follows_the_one_that_is_left() {
    let mut world = empty((3, 3, false));
    assert!(world.act(Action::Start, 0) && world.act(Action::Start, 1));
    world.settle();
    let written = world.data_mut(0).clone();
    // The late founder opens no stream before the wiped one and the one with the writes meet.
    assert!(world.act(Action::Stop, 0) && world.act(Action::Start, 2));
    assert!(world.act(Action::Wipe, 1) && world.act(Action::Start, 0));
    world.all().for_each(|at| world.survey(at));
    assert!(world.all().all(|at| !world.serves(at)));
    assert!(world.lifecycle(0).doubt().is_some() && world.lifecycle(1).doubt().is_some());

    // While both run, the first stream decides, although its sender is in doubt.
    for (first, second) in [(0, 1), (1, 0)] {
        let mut world = world.clone();
        world.open_streams(first);
        world.settle();
        world.check();
        assert!(world.serves(first) && world.lifecycle(second).doubt().is_some());
    }

    assert!(world.act(Action::Stop, 1));
    world.settle();
    assert!(world.serves(2) && written.is_prefix_of(&world.data_mut(2).log));
}

#[test]
fn wiped_founders_found_nothing_if_an_added_member_calls_in_time() {
    for (wiped, caller_wait) in [(2, 0), (2, 2), (3, 0), (3, 2)] {
        let mut world = grown(empty((5, 3, false)));
        world.caller_wait = caller_wait;
        (0..3).for_each(|at| assert!(world.act(Action::Stop, at)));
        (0..wiped).for_each(|at| assert!(world.act(Action::Wipe, at)));
        world.settle();
        let has_founded = (0..wiped).any(|at| world.data(at).is_some());
        assert_eq!(has_founded, caller_wait == 0, "{wiped} wiped founders");
        check(&world);
    }
}

#[test]
fn empty_founders_remember_a_restored_one_while_it_restarts() {
    let mut world = empty((3, 3, false));
    assert!(world.act(Action::Restore, 2));
    assert!(world.act(Action::Start, 0) && world.act(Action::Start, 1));
    assert!(world.act(Action::Stop, 2));
    world.settle();
    assert!(world.data(0).is_none() && world.data(1).is_none());

    assert!(world.act(Action::Start, 2) && world.act(Action::Restore, 0));
    world.settle();
    assert!(world.serves(0) && world.serves(2));
}

#[test]
fn a_founder_that_has_agreed_with_a_wiped_majority_names_the_way_out() {
    let mut world = empty((3, 3, true));
    world.all().for_each(|at| assert!(world.act(Action::Start, at)));
    assert!(world.machines[2].disk.stored.agreement.prepared.is_some());
    world.stop_all();
    assert!(world.act(Action::Wipe, 0) && world.act(Action::Wipe, 1));
    assert!(world.act(Action::Start, 2));
    world.settle();
    assert!(world.all().all(|at| world.data(at).is_none()));
    assert!(world.process_mut(2).warning.contains("to found an empty cluster instead"), "rule 3");

    assert!(world.act(Action::Wipe, 2));
    world.settle();
    assert!(world.all().all(|at| world.serves(at)), "rule 4: the advice does not work");
}

#[test]
fn the_rules_hold_on_random_walks() {
    walks::walk_all(&SHAPES, empty);
}

#[test]
fn with_healing_the_rules_hold_on_random_walks() {
    walks::walk_all(&healing::SHAPES, healing::healing);
}
