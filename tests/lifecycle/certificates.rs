//! Members that run, but cannot ask each other because of their certificates.

use std::collections::BTreeSet;

use metastore::lifecycle::{Effect, Event, Presence, Survey, Unanswered};

use super::{
    SHAPES, Shape,
    actions::Action,
    empty, grown,
    misplaced::apply,
    walks::walk_all,
    world::{Partition, World, url},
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

#[test]
fn a_founder_passes_on_the_failure_of_a_call_with_a_refused_certificate() {
    let mut world = with_certificates((3, 3, true));
    apply(&mut world, Action::Cut, 2);
    world.all().for_each(|at| apply(&mut world, Action::Start, at));
    for at in world.all() {
        let warning = &world.process_mut(at).warning;
        assert!(warning.ends_with(": no report"), "rule 3: {at} says `{warning}`");
    }
}

/// Returns empty machines, of which those that are cut off have no DNS.
fn without_dns(shape: Shape) -> World {
    let mut world = empty(shape);
    world.partition = Partition::Dns;
    world
}

#[test]
fn the_rules_hold_on_walks_with_broken_dns() {
    walk_all(&SHAPES, without_dns);
}

#[test]
fn a_force_ends_no_majority_whose_addresses_it_cannot_confirm() {
    for cluster in SHAPES.map(without_dns).map(grown) {
        for forcer in cluster.all() {
            let mut world = cluster.clone();
            apply(&mut world, Action::Stop, forcer);
            apply(&mut world, Action::Cut, forcer);
            apply(&mut world, Action::Force, forcer);
            let mut mended = world.clone();
            mended.reunite();
            mended.settle();
            assert!(mended.all().all(|at| mended.serves(at)), "rule 2");

            world.stop_all();
            apply(&mut world, Action::Force, forcer);
            assert!(world.serves(forcer), "rule 4: the advice does not work");
        }
    }
}

/// Each peer of the forced member is down, hidden by a certificate, or in reach.
#[test]
fn a_force_is_refused_exactly_beside_a_majority_or_a_hidden_member() {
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
            let is_any_hidden = running.iter().any(|peer| world.machines[*peer].is_cut_off);
            if running.len() <= size / 2 && !is_any_hidden {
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

#[test]
fn a_force_ends_no_hidden_majority_that_has_replaced_a_member_since() {
    for is_unanimous in [false, true] {
        let mut world = with_certificates((4, 3, is_unanimous));
        (0..3).for_each(|at| apply(&mut world, Action::Start, at));
        apply(&mut world, Action::Stop, 2);
        apply(&mut world, Action::Add, 3);
        apply(&mut world, Action::Remove, 0);
        world.machines[0].process = None;
        apply(&mut world, Action::Cut, 2);
        apply(&mut world, Action::Force, 2);
        world.reunite();
        world.settle();
        assert!((1..4).all(|at| world.serves(at)), "rule 2, unanimous: {is_unanimous}");
    }
}

/// Members that have changed to TLS at other URLs still call a former peer without it.
#[test]
fn a_force_ends_no_hidden_majority_that_only_calls() {
    for is_unanimous in [false, true] {
        let mut world = with_certificates((5, 3, is_unanimous));
        (0..3).for_each(|at| apply(&mut world, Action::Start, at));
        apply(&mut world, Action::Stop, 2);
        (3..5).for_each(|at| apply(&mut world, Action::Add, at));
        for former in 0..2 {
            apply(&mut world, Action::Remove, former);
            world.machines[former].process = None;
        }
        apply(&mut world, Action::Cut, 2);

        world.machines[2].flags.force = true;
        world.launch(2);
        let cluster_id = world.data_mut(3).identity.cluster_id;
        world.deliver(2, Event::Called(cluster_id, url(3), None));
        world.settle();
        world.reunite();
        world.settle();
        assert!((2..5).all(|at| world.serves(at)), "rule 2, unanimous: {is_unanimous}");
    }
}

#[test]
fn a_force_blames_the_certificates_for_a_caller_that_refuses_its_own() {
    let mut world = grown(with_certificates((3, 3, false)));
    apply(&mut world, Action::Stop, 0);
    apply(&mut world, Action::Cut, 0);
    world.machines[0].flags.force = true;
    world.launch(0);
    world.announce_stream(1, 0, url(1));
    world.deliver(0, Event::CallersAwaited);

    let mut survey = Survey::default();
    (0..3).for_each(|at| world.ask(0, url(at), &mut survey));
    let mut effects = Vec::new();
    world.lifecycle(0).handle(Event::Surveyed(survey), &mut effects);
    let [Effect::Refuse(refusal)] = &effects[..] else { panic!("no refusal: {effects:?}") };
    assert!(refusal.to_string().contains("correct the peer certificates"), "{refusal}");
}

#[test]
fn a_force_ends_no_hidden_member_that_has_not_moved_to_its_listed_url() {
    for is_unanimous in [false, true] {
        let mut world = with_certificates((3, 3, is_unanimous));
        (0..3).for_each(|at| apply(&mut world, Action::Start, at));
        world.stop_all();
        world.machines[0].flags.force = true;
        world.launch(0);
        world.deliver(0, Event::CallersAwaited);

        // Nothing listens at the listed URLs yet.
        let reached_url = "http://1:2";
        let mut survey = Survey::new(BTreeSet::from([reached_url.to_owned()]));
        for url in world.lifecycle(0).to_ask(&survey) {
            let presence = if url == reached_url { Presence::Untrusted } else { Presence::Absent };
            survey.add(url, Err(Unanswered { why: "no report".to_owned(), presence }));
        }
        world.deliver(0, Event::Surveyed(survey));
        assert!(world.machines[0].process.is_none(), "rule 2, unanimous: {is_unanimous}");
    }
}

#[test]
fn a_machine_that_an_earlier_force_has_dropped_prevents_no_force() {
    for is_unanimous in [false, true] {
        let mut world = with_certificates((4, 3, is_unanimous));
        (0..3).for_each(|at| apply(&mut world, Action::Start, at));
        world.stop_all();
        apply(&mut world, Action::Force, 0);
        apply(&mut world, Action::Add, 3);
        apply(&mut world, Action::Stop, 3);

        // The machine has a new use, with certificates of another authority.
        apply(&mut world, Action::Cut, 1);
        apply(&mut world, Action::Wipe, 1);
        apply(&mut world, Action::Force, 0);
        assert!(world.serves(0), "rule 4, unanimous: {is_unanimous}");
    }
}
