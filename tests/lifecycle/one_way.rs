//! Members of which only one can call the other, because of a firewall or of TLS.

use std::collections::BTreeSet;

use metastore::{
    lifecycle::{Event, Presence, Report, Survey, Unanswered},
    proto::FoundingHello,
};

use super::{
    SHAPES,
    actions::Action,
    empty, explore_all, grown, healing,
    misplaced::apply,
    walks::walk_all,
    world::{Partition, World, listed, machine_at, url},
};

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

/// Changes the scheme of all URLs on a leader's side.
fn list_with(world: &mut World, leader: usize, scheme: &str) {
    assert!(world.commit(leader, |members| {
        for member in &mut members.members {
            member.peer_url = format!("{scheme}://{}:1", machine_at(&member.peer_url));
        }
    }));
}

/// Returns whether a joiner serves after one round for its copy and one for its promotion.
fn becomes_voter(world: &mut World, joiner: usize, leader: usize) -> bool {
    for _ in 0..2 {
        world.all().for_each(|at| world.survey(at));
        assert!(world.write_through(leader));
    }
    world.serves(joiner)
}

fn serving(world: &World) -> Vec<usize> {
    world.all().filter(|at| world.serves(*at)).collect()
}

/// Makes each cut in a world a firewall instead of a partition.
pub fn with_firewalls(mut world: World) -> World {
    world.partition = Partition::Firewall;
    world
}

#[test]
fn the_rules_hold_in_every_order_behind_firewalls() {
    explore_all(&SHAPES, |shape| with_firewalls(empty(shape)));
}

#[test]
fn the_rules_hold_on_walks_behind_firewalls() {
    walk_all(&SHAPES, |shape| with_firewalls(empty(shape)));
}

#[test]
fn with_healing_the_rules_hold_on_walks_behind_firewalls() {
    walk_all(&healing::SHAPES, |shape| with_firewalls(healing::healing(shape)));
}

#[test]
fn the_rules_hold_on_walks_behind_firewalls_if_starts_await_callers() {
    walk_all(&SHAPES, |shape| {
        let mut world = with_firewalls(empty(shape));
        world.caller_wait = 2;
        world
    });
}

#[test]
fn a_force_ends_no_majority_that_calls_but_cannot_be_called() {
    for shape in SHAPES {
        let mut running = grown(empty(shape));
        running.caller_wait = 2;
        for stale in running.all() {
            let mut world = running.clone();
            apply(&mut world, Action::Stop, stale);
            world.machines[stale].barred = world.all().collect();
            let majority = serving(&world);
            assert_eq!(majority.len(), world.machines.len() - 1);
            apply(&mut world, Action::Force, stale);
            assert_eq!(serving(&world), majority, "rule 2");

            world.stop_all();
            apply(&mut world, Action::Force, stale);
            assert_eq!(serving(&world), [stale], "rule 4");
        }
    }
}

/// A catch-all record in DNS leads all names to the forced member, or to one of its peers.
#[test]
fn a_force_ends_no_calling_majority_whose_urls_lead_to_one_member() {
    for answerer in [0, 1] {
        let mut world = grown(empty((3, 3, false)));
        apply(&mut world, Action::Stop, 0);
        world.machines[0].flags.force = true;
        world.launch(0);
        let mut survey = Survey::default();
        for peer in [1, 2] {
            world.announce_stream(peer, 0, url(peer));
            survey.add(url(peer), Ok(Report::new(world.lifecycle(answerer).hello(), None)));
        }
        world.deliver(0, Event::CallersAwaited);
        world.deliver(0, Event::Surveyed(survey));
        assert!(world.machines[0].process.is_none(), "rule 2, all URLs lead to {answerer}");
    }
}

#[test]
fn a_force_keeps_asking_a_url_that_leads_to_itself() {
    let mut world = grown(empty((3, 3, false)));
    world.machines[0].flags.force = true;
    world.launch(0);
    let own = Ok(Report::new(world.lifecycle(0).hello(), None));
    let peer = Ok(Report::new(world.lifecycle(1).hello(), None));
    assert!(world.lifecycle(0).shows_no_peer(&url(1), &own));
    assert!(!world.lifecycle(0).shows_no_peer(&url(0), &own));
    assert!(!world.lifecycle(0).shows_no_peer(&url(1), &peer));
}

/// A real member keeps opening streams while it is in doubt.
#[test]
fn a_force_goes_ahead_beside_a_caller_that_answers_in_doubt() {
    let mut world = grown(empty((3, 3, false)));
    world.stop_all();
    apply(&mut world, Action::Force, 0);
    apply(&mut world, Action::Start, 1);
    apply(&mut world, Action::Stop, 0);
    assert!(world.lifecycle(1).doubt().is_some());

    world.machines[2].flags.force = true;
    world.launch(2);
    world.announce_stream(1, 2, url(1));
    world.settle();
    assert!(world.serves(2), "rule 4");
}

/// The member has moved since, and an older copy of its disk runs at its listed URL.
#[test]
fn a_copy_of_a_caller_does_not_answer_for_it() {
    let mut world = grown(empty((3, 3, false)));
    [0, 2].into_iter().for_each(|at| apply(&mut world, Action::Stop, at));
    world.machines[0].flags.force = true;
    world.launch(0);
    let moved_url = "http://1:2".to_owned();
    world.announce_stream(1, 0, url(1));
    world.announce_stream(1, 0, moved_url.clone());
    world.deliver(0, Event::CallersAwaited);

    let mut survey = Survey::default();
    let failure = Unanswered { why: "no report".to_owned(), presence: Presence::Absent };
    survey.add(moved_url, Err(failure));
    (0..3).for_each(|at| world.ask(0, url(at), &mut survey));
    world.deliver(0, Event::Surveyed(survey));
    assert!(world.machines[0].process.is_none(), "rule 2");
}

#[test]
fn other_callers_hide_no_calling_majority_from_a_force() {
    let mut world = grown(empty((3, 3, false)));
    world.caller_wait = 2;
    apply(&mut world, Action::Stop, 0);
    world.machines[0].barred = world.all().collect();
    world.machines[0].flags.force = true;
    world.launch(0);
    let cluster_id = world.data_mut(1).identity.cluster_id;
    for port in 100..200 {
        world.deliver(0, Event::Called(cluster_id, format!("http://1:{port}"), None));
    }
    world.settle();
    assert_eq!(serving(&world), [1, 2], "rule 2");
}

#[test]
fn a_force_notes_a_bounded_number_of_calling_allies() {
    let mut world = grown(empty((3, 3, false)));
    world.stop_all();
    world.machines[0].flags.force = true;
    world.launch(0);
    let known = world.lifecycle(0).to_ask(&Survey::default());
    let cluster_id = world.data_mut(0).identity.cluster_id;
    let lineage = world.lifecycle(0).lineage().clone();
    for port in 100..200 {
        let call =
            Event::Called(cluster_id, format!("http://1:{port}"), Some((port, lineage.clone())));
        world.deliver(0, call);
    }
    assert_eq!((&world.lifecycle(0).to_ask(&Survey::default()) - &known).len(), 32);
}

#[test]
fn a_force_goes_ahead_beside_a_minority_that_answers_at_another_of_its_urls() {
    assert!(force_beside_answer_at_other_url(false).serves(0), "rule 4");
}

#[test]
fn a_copy_that_awaits_its_force_does_not_answer_for_a_caller() {
    assert!(force_beside_answer_at_other_url(true).machines[0].process.is_none(), "rule 2");
}

/// Forces machine 0 after a call from a blocked URL, which machine 1 lists as its second one.
fn force_beside_answer_at_other_url(is_forced_too: bool) -> World {
    let blocked_url = "http://1:2";
    let mut world = grown(empty((3, 3, false)));
    assert!(world.commit(0, |members| {
        let member = members.members.iter_mut().find(|it| it.peer_url == url(1)).expect("a member");
        member.more_peer_urls.push(blocked_url.to_owned());
    }));
    world.settle();
    [0, 2].into_iter().for_each(|at| apply(&mut world, Action::Stop, at));
    world.machines[0].flags.force = true;
    world.launch(0);
    world.announce_stream(1, 0, blocked_url.to_owned());
    if is_forced_too {
        world.machines[1].flags.force = true;
        world.launch(1);
    }
    world.deliver(0, Event::CallersAwaited);

    let mut survey = Survey::default();
    let failure = Unanswered { why: "no report".to_owned(), presence: Presence::Absent };
    survey.add(blocked_url.to_owned(), Err(failure));
    (0..3).for_each(|at| world.ask(0, url(at), &mut survey));
    world.deliver(0, Event::Surveyed(survey));
    world
}

#[test]
fn a_forced_member_stops_former_members_that_cannot_call_it() {
    for (forced, survivor) in forced_worlds() {
        // With https, the survivor takes no report from the plain URLs of the former members.
        for scheme in ["http", "https"] {
            let mut world = forced.clone();
            list_with(&mut world, survivor, scheme);
            world.reunite();
            world.settle();
            for at in world.all() {
                world.survey(at);
                assert_eq!(serving(&world), [survivor], "rule 1, with {scheme}");
            }

            // The forced member may have been a copy for a drill.
            assert!(world.act(Action::Stop, survivor));
            world.settle();
            assert!(world.all().all(|at| at == survivor || world.serves(at)), "rule 2");
        }
    }
}

#[test]
fn a_force_to_read_a_former_member_does_not_end_the_winner() {
    for (forced, survivor) in forced_worlds() {
        for has_moved in [false, true] {
            let mut world = forced.clone();
            let reader = (survivor + 1) % world.machines.len();
            let mut winner = survivor;
            if has_moved {
                // The former members list no URL of this machine.
                winner = world.machines.len();
                assert!(world.commit(survivor, |it| it.members[0].peer_url = url(winner)));
                world.machines.push(world.machines[survivor].clone());
                world.machines[winner].is_firewalled = false;
                assert!(world.act(Action::Stop, survivor));
            }
            assert!(world.act(Action::Start, reader));
            world.settle();
            assert!(world.lifecycle(reader).doubt().is_some());
            assert!(world.act(Action::Force, reader));
            world.settle();
            assert!(world.act(Action::Stop, reader));
            world.settle();
            assert_eq!(serving(&world), [winner], "moved: {has_moved}");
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
fn a_forced_side_stops_whole_although_only_its_survivor_knows_the_rival() {
    let five_machines = forced_worlds().filter(|(world, _)| world.machines.len() == 5);
    for (mut grown_again, survivor) in five_machines {
        let [rival, added @ ..] = [1, 2, 3].map(|offset| (survivor + offset) % 5);
        let mut knows_survivor = grown_again.clone();
        assert!(knows_survivor.act(Action::Start, rival));
        knows_survivor.machines[survivor].is_firewalled = false;
        knows_survivor.settle();
        for at in added {
            grown_again.machines[at].is_firewalled = true;
            assert!(grown_again.act(Action::Add, at));
            grown_again.settle();
        }
        // A force that knew of the survivor's outranks it. Otherwise neither side wins.
        for is_outranked in [false, true] {
            let mut world = grown_again.clone();
            if is_outranked {
                world.machines[rival].disk = knows_survivor.machines[rival].disk.clone();
            }
            assert!(world.act(Action::Force, rival));
            world.settle();
            world.check();
            assert_eq!(serving(&world), [rival], "rule 1, outranked: {is_outranked}");

            // The rival may have been a copy for a drill.
            assert!(world.act(Action::Stop, rival));
            world.settle();
            assert!(added.iter().all(|at| world.serves(*at)), "rule 2, outranked: {is_outranked}");
        }
    }
}

#[test]
fn a_forced_side_stops_whole_although_only_its_survivor_can_call_the_rival() {
    let five_machines = forced_worlds().filter(|(world, _)| world.machines.len() == 5);
    for (mut grown_again, survivor) in five_machines {
        let [rival, added @ ..] = [1, 2, 3].map(|offset| (survivor + offset) % 5);
        grown_again.machines[survivor].is_firewalled = false;
        for at in added {
            assert!(grown_again.act(Action::Add, at));
            grown_again.settle();
        }
        // Each added member can or cannot call the rival, which itself calls nobody.
        grown_again.machines[rival].barred = grown_again.all().collect();
        for cannot_call in [&added[..], &added[..1], &added[1..], &[]] {
            let mut world = grown_again.clone();
            cannot_call.iter().for_each(|at| _ = world.machines[*at].barred.insert(rival));
            assert!(world.act(Action::Force, rival));
            world.settle();
            let doubts = |at: &usize| world.lifecycle(*at).doubt().is_some();
            assert!(added.iter().all(doubts), "rule 1, with {cannot_call:?} barred");
            assert_eq!(serving(&world), [rival], "rule 1, with {cannot_call:?} barred");

            // The doubt must not outlast its cause, nor the only member that sees the cause.
            for stopped in [rival, survivor] {
                let mut world = world.clone();
                assert!(world.act(Action::Stop, stopped));
                world.settle();
                let must_serve = stopped == rival || cannot_call == added;
                assert_eq!(added.iter().all(|at| world.serves(*at)), must_serve, "rule 2");
            }
        }
    }
}

#[test]
fn a_removed_member_reports_no_rival_that_has_stopped() {
    let (mut world, survivor) =
        forced_worlds().find(|(it, _)| it.machines.len() == 5).expect("five");
    let [rival, added @ ..] = [1, 2, 3].map(|offset| (survivor + offset) % 5);
    world.machines[survivor].is_firewalled = false;
    world.machines[rival].barred = world.all().collect();
    for at in added {
        world.machines[at].barred.insert(rival);
        apply(&mut world, Action::Add, at);
    }
    apply(&mut world, Action::Force, rival);
    // With `--auto-replace`, a member that has not served in its start outlasts its removal.
    let mut world = world.with_healing();
    [Action::Stop, Action::Start].into_iter().for_each(|it| apply(&mut world, it, survivor));

    let paused = world.machines[survivor].process.take();
    world.settle();
    apply(&mut world, Action::Remove, survivor);
    world.machines[survivor].process = paused;
    // The doubt of its peers keeps it from a new place, so it goes on answering.
    added.into_iter().for_each(|at| world.survey(at));
    assert!(added.iter().all(|at| !world.takes_part(*at)), "rule 1");
    world.survey(survivor);
    apply(&mut world, Action::Stop, rival);
    world.settle();
    assert!(added.iter().all(|at| world.serves(*at)), "rule 2");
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

#[test]
fn a_notice_adds_only_a_bounded_number_of_urls_of_its_cluster_to_a_survey() {
    let mut world = grown(empty(SHAPES[0]));
    let lifecycle = world.lifecycle(0);
    let own_cluster = lifecycle.hello().cluster_id;
    let known = lifecycle.to_ask(&Survey::default());
    let mut added_by = |cluster_id: u64, rival_urls: Vec<String>| {
        let notice = FoundingHello { cluster_id, rival_urls, ..FoundingHello::default() };
        let event = Event::Notified(Box::new(Report::new(notice, None)), url(1));
        lifecycle.handle(event, &mut Vec::new());
        &lifecycle.to_ask(&Survey::default()) - &known
    };
    let rivals = Vec::from_iter((0..100).map(|number| format!("http://rival-{number}:2380")));
    assert_eq!(added_by(own_cluster + 1, rivals.clone()), BTreeSet::new());
    let added = added_by(own_cluster, rivals).len();
    // Peers that have called count towards the same limit.
    assert!((32 - known.len()..=32).contains(&added), "{added}");
}

#[test]
fn a_forced_member_with_tls_stops_a_plain_one_that_was_forced_beside_it() {
    for (mut world, survivor) in forced_worlds() {
        let other = (survivor + 1) % world.machines.len();
        list_with(&mut world, survivor, "https");
        assert!(world.act(Action::Force, other));
        world.settle();
        assert_eq!(serving(&world), [survivor], "rule 1");
    }
}

#[test]
fn a_member_with_tls_at_a_former_plain_address_gets_no_notice() {
    for (mut world, survivor) in forced_worlds() {
        let added = (survivor + 1) % world.machines.len();
        world.machines[survivor].is_firewalled = false;
        assert!(world.act(Action::Add, added));
        list_with(&mut world, survivor, "https");
        world.settle();
        let contacts = &world.machines[survivor].disk.stored.contacts;
        assert!(contacts.iter().any(|contact| contact.url == url(added)));
        assert_eq!(world.process_mut(added).notices, 0);
    }
}

#[test]
fn a_superseded_member_with_tls_stops_no_joiner_of_the_winner() {
    for (mut world, wrong) in forced_worlds() {
        let right = (wrong + 1) % world.machines.len();
        let joiner = (wrong + 2) % world.machines.len();
        world.machines[wrong].is_firewalled = false;
        assert!(world.act(Action::Start, right));
        world.settle();
        list_with(&mut world, wrong, "https");
        assert!(world.act(Action::Stop, wrong));
        assert!(world.act(Action::Force, right));
        world.machines[wrong].is_firewalled = true;
        assert!(world.act(Action::Add, joiner));
        assert!(world.act(Action::Start, wrong));
        assert!(world.data_mut(joiner).log.is_empty() && world.process_mut(joiner).notices > 0);
        assert!(becomes_voter(&mut world, joiner, right));
    }
}

#[test]
fn a_former_majority_stops_no_joiner_that_still_lists_it() {
    let five_machines = forced_worlds().filter(|(world, _)| world.machines.len() == 5);
    for (mut world, survivor) in five_machines {
        let joiner = (survivor + 1) % 5;
        let mut former = listed(&world.data_mut(joiner).members());
        former.retain(|entry| ![survivor, joiner].contains(&machine_at(&entry.url)));
        world.machines[joiner].is_firewalled = true;
        assert!(world.act(Action::Add, joiner));
        assert!(world.act(Action::Stop, joiner));
        world.machines[joiner].flags.listed.extend(former);
        world.reunite();
        assert!(becomes_voter(&mut world, joiner, survivor));
        world.settle();
        assert!(world.all().all(|at| world.serves(at) == [survivor, joiner].contains(&at)));
    }
}
