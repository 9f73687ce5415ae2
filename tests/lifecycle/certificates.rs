//! Members that run, but cannot ask each other because of their certificates.

use super::{
    SHAPES, Shape,
    actions::Action,
    empty, grown,
    misplaced::apply,
    walks::walk_all,
    world::{Partition, World},
};

/// Returns empty machines, between which each cut is a refused certificate.
fn with_certificates(shape: Shape) -> World {
    let mut world = empty(shape);
    world.partition = Partition::Certificates;
    world
}

#[test]
fn the_rules_hold_on_walks_between_refused_certificates() {
    walk_all(&SHAPES, with_certificates);
}

/// Each peer of the forced member is down, hidden by a certificate, or in reach.
#[test]
fn a_force_is_refused_exactly_while_a_majority_runs() {
    for cluster in SHAPES.map(with_certificates).map(grown) {
        let size = cluster.machines.len();
        let mixes = (1..size).map(|_| 3).product::<u32>();
        for (forcer, mix) in cluster.all().flat_map(|at| (0..mixes).map(move |mix| (at, mix))) {
            let mut world = cluster.clone();
            apply(&mut world, Action::Stop, forcer);
            let mut running = Vec::new();
            for (digit, peer) in (0..).zip(world.all().filter(|peer| *peer != forcer)) {
                match mix / 3_u32.pow(digit) % 3 {
                    0 => world.machines[peer].process = None,
                    state => {
                        world.machines[peer].is_cut_off = state == 1;
                        running.push(peer);
                    }
                }
            }
            apply(&mut world, Action::Force, forcer);
            let scene = format!("{forcer} of {size} is forced in mix {mix}");
            if running.len() <= size / 2 {
                assert!(world.serves(forcer), "rule 4: {scene}");
                continue;
            }

            let mut mended = world.clone();
            mended.reunite();
            mended.settle();
            assert!(mended.all().all(|at| mended.serves(at)), "rule 2: {scene}");

            running.into_iter().for_each(|peer| apply(&mut world, Action::Stop, peer));
            apply(&mut world, Action::Force, forcer);
            assert!(world.serves(forcer), "rule 4: the advice does not work; {scene}");
        }
    }
}
