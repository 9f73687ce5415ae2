//! A move from etcd that is half done: each machine runs etcd, nothing, an import or an empty member.

use super::{Action, World, empty, grown, healing::healing, setting, traced};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    Etcd,
    Down,
    Imported,
    Empty,
}

/// Returns every way to give each machine a role.
fn assignments(machines: usize) -> impl Iterator<Item = Vec<Role>> {
    let roles = [Role::Etcd, Role::Down, Role::Imported, Role::Empty];
    // Two bits of the number choose the role of each machine.
    let assign =
        move |number: usize| (0..machines).map(|at| roles[(number >> (2 * at)) & 3]).collect();
    (0..1 << (2 * machines)).map(assign)
}

/// Starts or stops the etcds.
fn run_etcds(world: &mut World, roles: &[Role], runs: bool) {
    for (machine, role) in world.machines.iter_mut().zip(roles) {
        machine.runs_etcd = runs && *role == Role::Etcd;
    }
    world.settle();
}

fn try_roles(mut world: World, roles: &[Role], is_etcd_first: bool) {
    let with = |role: Role| (0..roles.len()).filter(move |at| roles[*at] == role);
    let has_majority = |role: Role| with(role).count() > roles.len() / 2;
    run_etcds(&mut world, roles, is_etcd_first);
    with(Role::Empty).for_each(|at| assert!(world.act(Action::Start, at)));
    with(Role::Imported).for_each(|at| assert!(world.act(Action::Import, at)));
    world.settle();
    let served: Vec<_> = world.all().filter(|at| world.serves(*at)).collect();

    run_etcds(&mut world, roles, true);
    if has_majority(Role::Etcd) {
        assert!(world.all().all(|at| !world.serves(at)), "rule 1: both sides acknowledge writes");
    } else {
        assert!(served.iter().all(|at| world.serves(*at)), "rule 2: a leftover etcd blocks");
    }

    // Members that have met an etcd must remember it. Only an empty store can have served beside their quorum.
    run_etcds(&mut world, roles, false);
    for at in served {
        assert_eq!(
            world.serves(at),
            !has_majority(Role::Etcd),
            "{at} after the etcds have stopped"
        );
    }
    // A sole founder asks nobody, so the manual lists its empty store as a loss.
    if world.founders.members.len() == 1 && roles[0] == Role::Empty && !world.heals() {
        return;
    }
    if has_majority(Role::Imported) {
        assert!(with(Role::Imported).any(|at| world.takes_part(at)), "the import does not start");
        for at in with(Role::Empty) {
            let is_stuck = world.heals() && !world.takes_part(at);
            assert!(!is_stuck, "{at} does not heal");
        }
    } else if is_etcd_first && roles.contains(&Role::Etcd) {
        assert!(with(Role::Empty).all(|at| world.data(at).is_none()), "an empty store is founded");
    }
}

#[test]
fn the_rules_hold_for_every_mix_with_members_of_etcd() {
    let shapes = [(3, 3, false), (3, 1, false), (5, 3, false)];
    for (shape, heals) in shapes.into_iter().flat_map(|shape| [(shape, false), (shape, true)]) {
        let mut world = if heals { healing(shape) } else { empty(shape) };
        world.imported = grown(empty(shape)).imported;
        world.caller_wait = 2;
        for roles in assignments(world.machines.len()) {
            for is_etcd_first in [true, false] {
                traced(|trace| {
                    let case =
                        format!("{shape:?} {roles:?} heals {heals} etcd first {is_etcd_first}");
                    trace.borrow_mut().push(case);
                    try_roles(world.clone(), &roles, is_etcd_first);
                });
            }
        }
    }
}

#[test]
fn a_lone_etcd_stops_a_cluster_only_while_it_runs_at_a_listed_url() {
    let roles = [Role::Etcd, Role::Down, Role::Down];
    let mut world = grown(empty((3, 1, false)));
    world.imported = world.founders.clone();
    assert!(world.act(Action::Stop, 0));
    run_etcds(&mut world, &roles, true);
    assert!(!world.serves(1) && !world.serves(2));
    run_etcds(&mut world, &roles, false);
    assert!(world.act(Action::Remove, 0));
    run_etcds(&mut world, &roles, true);
    assert!(world.serves(1) && world.serves(2));
}

#[test]
fn an_etcd_of_another_cluster_at_a_founders_url_does_not_block_the_others() {
    let mut world = empty((3, 3, false));
    world.imported.cluster_id += 1;
    world.imported.members.truncate(1);
    run_etcds(&mut world, &[Role::Etcd], true);
    assert!(world.act(Action::Start, 1) && world.act(Action::Start, 2));
    world.settle();
    assert!(world.serves(1) && world.serves(2));
}

/// Starts the machines in their order, with those of the bit mask `cut_off` behind a partition, and
/// then ends the partition.
fn try_partition(mut world: World, roles: &[Role], cut_off: usize) {
    for (at, machine) in world.machines.iter_mut().enumerate() {
        machine.is_cut_off = (cut_off >> at) & 1 == 1;
    }
    for (at, role) in roles.iter().enumerate() {
        match role {
            Role::Etcd => world.machines[at].runs_etcd = true,
            Role::Down => {}
            Role::Imported => assert!(world.act(Action::Import, at)),
            Role::Empty => assert!(world.act(Action::Start, at)),
        }
        world.settle();
    }
    world.machines.iter_mut().for_each(|machine| machine.is_cut_off = false);
    world.settle();

    let count = |role: Role| roles.iter().filter(|it| **it == role).count();
    let serves = world.all().any(|at| world.serves(at));
    if count(Role::Etcd) > roles.len() / 2 {
        assert!(!serves, "rule 1: both sides acknowledge writes");
    } else if count(Role::Imported) > roles.len() / 2 && count(Role::Empty) == 0 {
        assert!(serves, "rule 2: a leftover etcd blocks");
    }
    run_etcds(&mut world, roles, false);
    world.check();
}

#[test]
fn the_rules_hold_for_every_mix_after_every_partition() {
    // Five machines have 12,496 cases, which are left to `make lifecycle`.
    let five = (setting("LIFECYCLE_DEPTH", 2) > 2).then_some((5, 3, false));
    for shape in [(3, 3, false), (3, 1, false)].into_iter().chain(five) {
        let mut world = empty(shape);
        world.imported = grown(empty(shape)).imported;
        world.caller_wait = 2;
        let machines = world.machines.len();
        for roles in assignments(machines).filter(|roles| roles.contains(&Role::Etcd)) {
            // The sides of a partition can be swapped, so the last machine is never cut off.
            for cut_off in 0..1 << (machines - 1) {
                traced(|trace| {
                    trace.borrow_mut().push(format!("{shape:?} {roles:?} cut off {cut_off:b}"));
                    try_partition(world.clone(), &roles, cut_off);
                });
            }
        }
    }
}
