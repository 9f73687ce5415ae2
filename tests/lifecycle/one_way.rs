//! Rivals of which only the winner can call the other, because of a firewall or of TLS.

use super::{SHAPES, actions::Action, empty, grown, world::World};

/// Returns each grown cluster with each of its members forced, and all others stopped.
fn forced_worlds() -> impl Iterator<Item = (World, usize)> {
    SHAPES.into_iter().flat_map(|shape| {
        let mut stopped = grown(empty(shape));
        stopped.all().for_each(|at| assert!(stopped.act(Action::Stop, at)));
        stopped.all().map(move |survivor| {
            let mut world = stopped.clone();
            assert!(world.act(Action::Force, survivor));
            world.machines[survivor].is_firewalled = true;
            (world, survivor)
        })
    })
}

fn serving(world: &World) -> Vec<usize> {
    world.all().filter(|at| world.serves(*at)).collect()
}

#[test]
fn a_forced_member_stops_former_members_that_cannot_call_it() {
    for (forced, survivor) in forced_worlds() {
        // With https, the survivor takes no report from the plain URLs of the former members.
        for scheme in ["http", "https"] {
            // The former members crash before or after they store their defeat, or not at all.
            for fuse in [Some(0), Some(1), None] {
                let mut world = forced.clone();
                let url = format!("{scheme}://{survivor}:1");
                assert!(world.commit(survivor, |members| members.members[0].peer_url = url));
                world.reunite();
                for at in world.all().filter(|at| *at != survivor) {
                    world.machines[at].fuse = fuse;
                }
                world.settle();
                assert_eq!(serving(&world), [survivor], "rule 1: {scheme}, {fuse:?}");
            }
        }
    }
}

#[test]
fn a_forced_side_without_a_quorum_stops_nobody() {
    let five_machines = forced_worlds().filter(|(world, _)| world.machines.len() == 5);
    for (mut world, survivor) in five_machines {
        let added = (survivor + 1) % 5;
        world.machines[added].is_firewalled = true;
        assert!(world.act(Action::Add, added));
        world.settle();
        assert!(world.act(Action::Stop, added));
        let former: Vec<_> = world.all().filter(|at| ![survivor, added].contains(at)).collect();
        for at in &former {
            assert!(world.act(Action::Start, *at));
        }
        world.settle();
        assert_eq!(serving(&world), former, "rule 2");

        assert!(world.act(Action::Start, added));
        world.settle();
        assert!(world.serves(survivor) && former.iter().all(|at| !world.serves(*at)), "rule 1");
    }
}

#[test]
fn a_grown_cluster_stops_wiped_founders_that_cannot_call_it() {
    for (shape, wiped) in [((3, 1, false), 1), ((5, 3, false), 2)] {
        let mut world = grown(empty(shape));
        let others = wiped..world.machines.len();
        others.clone().for_each(|at| world.machines[at].is_firewalled = true);
        (0..wiped).for_each(|at| assert!(world.act(Action::Stop, at)));
        (0..wiped).for_each(|at| assert!(world.act(Action::Wipe, at)));
        world.settle();
        assert!(world.data(0).is_some(), "the wiped founders found a second cluster");
        assert_eq!(serving(&world), Vec::from_iter(others), "rule 1");
    }
}
