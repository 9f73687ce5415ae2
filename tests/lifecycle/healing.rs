//! Scenes of the model with `--auto-replace` on every machine.

use std::time::Duration;

use metastore::{
    lifecycle::Plan,
    machine,
    proto::{Application, Member},
};

use super::{
    Shape,
    actions::Action,
    admission::applicant,
    empty, grown,
    misplaced::apply,
    world::{World, url},
};

pub const SHAPES: [Shape; 5] =
    [(3, 3, true), (3, 3, false), (3, 1, true), (5, 3, true), (5, 3, false)];

pub fn healing(shape: Shape) -> World {
    empty(shape).with_healing()
}

fn whole_clusters() -> impl Iterator<Item = World> {
    SHAPES.into_iter().map(|shape| grown(healing(shape)))
}

fn ids(world: &World) -> Vec<u64> {
    world.machines.iter().map(|machine| machine.id()).collect()
}

#[test]
fn every_kind_of_loss_heals_and_leaves_one_copy_at_most() {
    for mut world in whole_clusters() {
        for action in [Action::PutBack, Action::Damage, Action::Accuse, Action::Wipe] {
            let before = ids(&world);
            assert!(world.act(action, 0), "{action:?}");
            world.heal();
            assert!(world.is_whole(), "{action:?}");
            assert_ne!(ids(&world)[0], before[0]);
            assert_eq!(ids(&world)[1..], before[1..]);
            assert_eq!(world.machines[0].disk.copies.len(), usize::from(action != Action::Wipe));
        }
    }
}

#[test]
fn three_copies_with_damaged_logs_stay_and_stop_the_next_healing() {
    let mut world = grown(healing((3, 3, true)));
    for heals in [true, true, true, false] {
        assert!(world.act(Action::Damage, 1));
        world.heal();
        assert_eq!(world.is_whole(), heals);
    }
    assert_eq!(world.machines[1].disk.copies.len(), 3);
    assert!(world.process_mut(1).warning.contains("has set 3 copies aside"));
    world.machines[1].disk.copies.pop_first();
    world.start(1);
    world.heal();
    assert!(world.is_whole());
}

#[test]
fn two_wiped_members_of_five_take_turns() {
    for mut world in whole_clusters().filter(|world| world.machines.len() == 5) {
        world.act(Action::Wipe, 0);
        world.act(Action::Start, 0);
        world.act(Action::Wipe, 1);
        world.heal();
        assert!(world.is_whole());
    }
}

#[test]
fn a_majority_under_the_corrupt_alarm_keeps_its_data() {
    let mut world = grown(healing((3, 3, true)));
    let before = ids(&world);
    assert!(world.act(Action::Accuse, 0) && world.act(Action::Accuse, 1));
    world.heal();
    assert_eq!(ids(&world), before);
    assert!(world.process_mut(0).warning.contains("no quorum runs without"));
}

#[test]
fn a_second_process_displaces_nobody() {
    for mut world in whole_clusters() {
        let application = Application {
            member_id: world.machines[1].id(),
            peer_urls: vec![url(1)],
            ticket: 77,
            ..Application::default()
        };
        // The leader finds the first process at the URL, or the second one beside an open stream.
        for ticket_at_url in [0, application.ticket] {
            assert!(world.admit(0, &application, ticket_at_url).is_err());
        }
        world.act(Action::Stop, 1);
        assert!(world.admit(0, &application, 0).is_err(), "the applicant is not at that URL");
        world.heal();
        assert!(world.is_whole() && world.machines[1].id() == application.member_id);
    }
}

#[test]
fn a_member_with_an_assigned_id_heals_after_the_id_in_its_flags_has_gone_to_another() {
    let mut world = grown(healing((3, 3, true)));
    apply(&mut world, Action::Wipe, 0);
    world.heal();
    let before = ids(&world);

    // `member add` hands out any id that the cluster has not had, as that of a member that added itself.
    let flags = &mut world.machines[0].flags;
    flags.listed.retain(|entry| entry.id != before[1]);
    flags.listed[0].id = before[1];
    flags.id = before[1];
    apply(&mut world, Action::Wipe, 0);
    world.heal();
    assert!(world.is_whole());
    assert_ne!(ids(&world)[0], before[0]);
    assert_eq!(ids(&world)[1..], before[1..]);
}

#[test]
fn a_wiped_majority_founds_nothing_and_follows_a_force() {
    for mut world in whole_clusters().filter(|world| world.founders.members.len() > 1) {
        let survivor = world.machines.len() - 1;
        let wiped = 0..world.machines.len() / 2 + 1;
        wiped.clone().for_each(|at| assert!(world.act(Action::Stop, at)));
        let kept = world.data_mut(survivor).clone();
        wiped.clone().for_each(|at| assert!(world.act(Action::Wipe, at)));
        world.heal();
        assert!(wiped.clone().all(|at| world.data(at).is_none()));
        for at in world.all() {
            assert!(world.process_mut(at).warning.contains("--force-new-cluster"), "machine {at}");
        }

        // Other survivors would be rivals of the forced member.
        for at in wiped.end..survivor {
            world.act(Action::Wipe, at);
        }
        world.act(Action::Force, survivor);
        world.heal();
        assert!(world.is_whole() && kept.is_prefix_of(&world.data_mut(0).log));
    }
}

/// Returns two wiped founders without `--auto-replace` beside a damaged member that has it.
fn wiped_beside_damaged() -> World {
    let mut world = grown(healing((3, 3, false)));
    world.stop_all();
    apply(&mut world, Action::Damage, 0);
    for at in 1..3 {
        world.machines[at].flags.applicant = None;
        apply(&mut world, Action::Wipe, at);
    }
    world
}

#[test]
fn wiped_founders_wait_for_a_damaged_member_until_they_start_without_it() {
    let mut world = wiped_beside_damaged();
    for action in [Action::Stop, Action::Start, Action::Stop] {
        apply(&mut world, action, 0);
        for at in 1..3 {
            assert!(world.data(at).is_none(), "{at} founds an empty store beside the last copy");
            assert!(world.process_mut(at).warning.contains("has reported damaged data"), "rule 3");
        }
    }
    world.stop_all();
    (1..3).for_each(|at| apply(&mut world, Action::Start, at));
    assert!(world.serves(1) && world.serves(2), "rule 4: the advice does not work");
}

/// Checks that a unanimous founder waits for the damaged machine 0, and names the way out.
fn check_names_damage(world: &mut World, at: usize) {
    assert!(world.data(at).is_none());
    let warning = &world.process_mut(at).warning;
    assert!(warning.contains(&format!("{} has reported damaged data", url(0))), "{warning}");
    assert!(warning.ends_with("keep its directory aside, and start it with an empty one"));
}

#[test]
fn unanimous_founders_name_a_damaged_member_and_agree_to_no_record_with_it() {
    let mut world = grown(healing((3, 3, true)));
    world.stop_all();
    apply(&mut world, Action::Damage, 0);
    (1..3).for_each(|at| apply(&mut world, Action::Wipe, at));
    for at in 1..3 {
        assert_eq!(world.machines[at].disk.stored.agreement.prepared, None);
        check_names_damage(&mut world, at);
    }
    (0..2).for_each(|at| apply(&mut world, Action::Wipe, at));
    assert!(world.all().all(|at| world.serves(at)), "rule 5");
}

#[test]
fn a_newcomer_with_the_flags_of_a_founder_is_told_to_join_although_a_member_is_down_or_damaged() {
    for loss in [None, Some(Action::Stop), Some(Action::Damage)] {
        let mut world = empty((4, 3, true));
        (0..3).for_each(|at| apply(&mut world, Action::Start, at));
        world.machines[0].flags.applicant = Some(applicant(0));
        if let Some(loss) = loss {
            apply(&mut world, loss, 0);
        }
        world.machines[3].flags.plan = Plan::Unanimous;
        apply(&mut world, Action::Start, 3);
        assert!(world.serves(1) && world.serves(2));
        let warning = &world.process_mut(3).warning;
        assert!(warning.contains("add this member there"), "{loss:?}: {warning}");

        let running = if loss.is_some() { 1..3 } else { 0..3 };
        running.for_each(|at| apply(&mut world, Action::Stop, at));
        world.process_mut(3).warning.clear();
        world.survey(3);
        assert!(!world.process_mut(3).warning.contains("belongs to cluster"), "it has stopped");
    }
}

/// Returns stopped unanimous founders that have all agreed, and of which only the first has founded.
fn founded_by_one() -> World {
    let mut world = empty((3, 3, true));
    world.all().for_each(|at| assert!(world.act(Action::Start, at)));
    // The last to agree founds at once, before the others have heard that.
    [1, 0].into_iter().for_each(|at| world.survey(at));
    assert!(world.data(0).is_some() && world.data(1).is_none() && world.data(2).is_none());
    world.stop_all();
    world.with_healing()
}

#[test]
fn unanimous_founders_go_on_once_the_only_one_that_has_founded_is_repaired_or_wiped() {
    for remedy in [Action::Repair, Action::Wipe] {
        let mut world = founded_by_one();
        apply(&mut world, Action::Damage, 0);
        world.heal();
        (1..3).for_each(|at| check_names_damage(&mut world, at));
        apply(&mut world, remedy, 0);
        assert!(world.is_whole(), "{remedy:?}");
    }
}

#[test]
fn a_founder_that_must_drop_its_founding_names_a_damaged_member_first() {
    let mut world = founded_by_one();
    apply(&mut world, Action::Damage, 0);
    apply(&mut world, Action::Wipe, 1);
    apply(&mut world, Action::Start, 2);
    check_names_damage(&mut world, 2);

    let mut repaired = world.clone();
    apply(&mut repaired, Action::Repair, 0);
    repaired.heal();
    assert!(repaired.is_whole());

    apply(&mut world, Action::Wipe, 0);
    assert!(world.process_mut(2).warning.contains("keep this member's directory aside"));
    apply(&mut world, Action::Wipe, 2);
    assert!(world.is_whole(), "rule 4: the advice does not work");
}

#[test]
fn a_founder_that_must_drop_its_founding_names_another_cluster_before_a_damaged_member() {
    let mut world = founded_by_one();
    apply(&mut world, Action::Damage, 0);
    world.machines[1].flags.listed.retain(|entry| entry.id == 2);
    apply(&mut world, Action::Wipe, 1);
    assert!(world.serves(1));
    world.machines[2].flags.applicant = None;
    apply(&mut world, Action::Start, 2);
    let warning = &world.process_mut(2).warning;
    assert!(warning.contains("add this member there"), "{warning}");
}

#[test]
fn a_restore_may_begin_with_the_damaged_member_beside_wiped_founders() {
    let mut world = wiped_beside_damaged();
    apply(&mut world, Action::Stop, 0);
    apply(&mut world, Action::Restore, 0);
    assert!(world.data(1).is_none() && world.data(2).is_none());
    apply(&mut world, Action::Restore, 1);
    assert!(world.serves(0) && world.serves(1));
}

#[test]
fn wiped_founders_found_once_the_damaged_member_is_wiped_too() {
    let mut world = wiped_beside_damaged();
    apply(&mut world, Action::Wipe, 0);
    assert!(world.all().all(|at| world.serves(at)));
}

#[test]
fn an_applicant_without_data_does_not_block_a_founding() {
    let mut world = healing((3, 3, false));
    world.machines[0].flags.plan = Plan::Join;
    (1..3).for_each(|at| world.machines[at].flags.applicant = None);
    (0..3).for_each(|at| apply(&mut world, Action::Start, at));
    assert!(world.serves(1) && world.serves(2));
}

#[test]
fn a_late_founder_completes_a_quorum_beside_a_damaged_member() {
    for order in [[1, 2], [2, 1]] {
        let mut world = empty((3, 3, false));
        (0..2).for_each(|at| apply(&mut world, Action::Start, at));
        assert!(world.serves(0) && world.serves(1));
        world.stop_all();
        let mut world = world.with_healing();
        apply(&mut world, Action::Damage, 0);
        for at in order {
            apply(&mut world, Action::Start, at);
        }
        assert!(world.serves(1) && world.serves(2), "rule 2: {order:?}");
    }
}

#[test]
fn a_damaged_member_does_not_block_a_restored_majority() {
    let mut world = grown(healing((3, 3, false)));
    world.stop_all();
    apply(&mut world, Action::Damage, 0);
    (1..3).for_each(|at| apply(&mut world, Action::Restore, at));
    assert!(world.serves(1) && world.serves(2));
}

#[test]
fn founders_wait_for_all() {
    for shape in SHAPES.into_iter().filter(|(_, founders, _)| *founders == 3) {
        let mut world = healing(shape);
        assert!(world.act(Action::Start, 0) && world.act(Action::Start, 1));
        world.settle();
        assert!(world.all().all(|at| world.data(at).is_none()));
        world.heal();
        assert!(world.is_whole());
        assert_eq!(ids(&world)[..3], [1, 2, 3]);
    }
}

#[test]
fn a_founder_that_has_withdrawn_follows_the_quorum_of_the_others_after_a_restart() {
    let mut world = healing((3, 3, false));
    world.machines[0].is_firewalled = true;
    world.all().for_each(|at| assert!(world.act(Action::Start, at)));
    world.settle();
    assert!(world.data(0).is_some() && world.act(Action::Restore, 2));
    world.settle();
    world.machines[0].is_firewalled = false;
    world.settle();
    assert!(
        world.data(1).is_none(),
        "its vote would let the empty store displace the restored one"
    );

    apply(&mut world, Action::Wipe, 2);
    assert!(world.asks_for_restart(1), "rule 3");
    world.heal();
    assert!(world.is_whole());
}

#[test]
fn the_limit_raises_an_alarm_until_an_hour_has_passed() {
    let mut world = healing((3, 3, true));
    world.replacement_limit = 2;
    let mut world = grown(world);
    for is_within_limit in [true, true, false] {
        world.act(Action::Wipe, 0);
        world.heal();
        assert_eq!(world.is_whole(), is_within_limit);
    }
    assert!(world.process_mut(0).warning.contains("joined 2 times within an hour"));
    assert_eq!(world.data_mut(1).alarms().alarms.len(), 1);
    world.now += Duration::from_hours(1);
    world.heal();
    assert!(world.is_whole());
}

#[test]
fn a_member_that_is_removed_while_it_serves_stays_out_until_its_next_start() {
    for mut world in whole_clusters() {
        assert!(world.act(Action::Remove, 2));
        world.settle();
        assert!(world.listed_by(0, 2).is_none() && world.machines[2].process.is_none());
        world.heal();
        assert!(world.is_whole());
    }
}

#[test]
fn a_lone_founder_that_was_wiped_stops_when_its_cluster_returns() {
    let first = grown(healing((3, 1, true)));
    // Its cluster then lists it under another id than that of its flags.
    let mut healed = first.clone();
    assert!(healed.act(Action::Damage, 0));
    healed.heal();
    assert!(healed.is_whole() && ids(&healed)[0] != ids(&first)[0]);

    for mut world in [first, healed] {
        world.all().for_each(|at| assert!(world.act(Action::Stop, at)));
        world.act(Action::Wipe, 0);
        (0..3).for_each(|_| world.survey(0));
        assert!(world.serves(0), "it lists only itself, and nobody calls");
        world.heal();
        world.check();
        assert!(!world.serves(0) && world.process_mut(0).warning.contains("founded twice"));

        assert!(world.act(Action::Stop, 2));
        (0..5).for_each(|_| world.survey(0));
        assert!(!world.serves(0), "it serves while its cluster lacks a quorum");
        assert!(world.act(Action::Stop, 0) && world.act(Action::Start, 0));
        assert!(!world.serves(0), "it serves after a restart");

        assert!(world.act(Action::Start, 2) && world.act(Action::Wipe, 0));
        world.heal();
        assert!(world.is_whole());
    }
}

#[test]
fn a_lone_founder_that_crashes_during_its_admission_still_heals() {
    for is_unanimous in [true, false] {
        let mut stopped = grown(healing((3, 1, is_unanimous)));
        apply(&mut stopped, Action::Stop, 0);
        let mut healed = stopped.clone();
        apply(&mut healed, Action::Wipe, 0);
        assert!(healed.is_whole());
        stopped.check_interruptions(Action::Wipe, 0, &healed);
    }
}

#[test]
fn an_applicant_that_restarts_alone_waits_for_the_members_that_it_has_asked() {
    let mut world = grown(healing((3, 1, false)));
    (1..3).for_each(|at| apply(&mut world, Action::SwitchHealing, at));
    apply(&mut world, Action::Wipe, 0);
    assert!(world.process_mut(0).warning.contains("without --auto-replace"));
    world.stop_all();
    apply(&mut world, Action::Start, 0);
    assert!(world.data(0).is_none(), "rule 9");
    let reason = &world.process_mut(0).wait_reason;
    assert!(reason.contains(&url(1)) && !reason.contains(&url(0)), "rule 3: {reason}");
    assert!(reason.ends_with("start it with an empty one"), "rule 3: {reason}");
    apply(&mut world, Action::Wipe, 0);
    assert!(world.serves(0), "rule 4: the advice does not work");
}

#[test]
fn a_leftover_in_the_flags_does_not_stand_in_for_contacts() {
    let mut world = grown(healing((5, 2, true)));
    apply(&mut world, Action::Stop, 1);
    apply(&mut world, Action::Remove, 1);
    // The leftover can call nobody, and so does not learn of its removal.
    world.machines[1].barred.extend(0..5);
    apply(&mut world, Action::Start, 1);
    (2..5).for_each(|at| apply(&mut world, Action::SwitchHealing, at));
    apply(&mut world, Action::Wipe, 0);
    assert!(world.process_mut(0).warning.contains("without --auto-replace"));
    assert!(world.machines[0].disk.stored.contacts.iter().any(|it| it.url == url(2)));
}

#[test]
fn a_refusal_does_not_bind_an_applicant_whose_flags_name_the_cluster() {
    for is_unanimous in [true, false] {
        let mut world = grown(healing((3, 3, is_unanimous)));
        (1..3).for_each(|at| apply(&mut world, Action::SwitchHealing, at));
        apply(&mut world, Action::Wipe, 0);
        assert!(world.process_mut(0).warning.contains("without --auto-replace"));
        assert_eq!(world.machines[0].disk.stored.contacts, []);

        world.stop_all();
        let mut world = world.with_healing();
        (1..3).for_each(|at| apply(&mut world, Action::Wipe, at));
        apply(&mut world, Action::Start, 0);
        assert!(world.is_whole(), "the three found a new cluster");
    }
}

#[test]
fn members_that_have_joined_a_wiped_founder_stop_with_it() {
    let mut world = grown(healing((5, 1, true)));
    assert!(world.act(Action::Remove, 3) && world.act(Action::Remove, 4));
    world.settle();
    world.stop_all();
    for at in [0, 3, 4] {
        assert!(world.act(Action::Wipe, at));
        world.settle();
    }
    assert!([0, 3, 4].iter().all(|at| world.serves(*at)), "nobody else runs");
    world.heal();
    world.check();
    assert_eq!(Vec::from_iter(world.all().filter(|at| world.serves(*at))), [1, 2]);
}

/// Returns the member that the cluster lists for a wiped machine, before it could be promoted.
fn admitted(world: &mut World, at: usize) -> Member {
    world.act(Action::Wipe, at);
    (0..3).for_each(|_| world.survey(at));
    let id = world.listed_by(0, at).expect("an admission");
    machine::member(&world.data_mut(0).members(), id).expect("a member").clone()
}

#[test]
fn a_learner_stays_one_although_another_leader_has_removed_it() {
    let mut world = grown(healing((3, 3, true)));
    assert!(world.commit(0, |members| members.members[2].learner = true));
    assert!(world.act(Action::Stop, 2));
    // The leader that admits it has only seen this removal in its log.
    assert!(world.act(Action::Remove, 2));
    assert!(admitted(&mut world, 2).stays_learner());

    // The role ends with a promotion, which the model's next write is.
    world.heal();
    assert!(world.is_whole());
    assert!(!admitted(&mut world, 2).stays_learner());
}

#[test]
fn the_role_of_a_removed_learner_ends_after_an_hour() {
    let mut world = grown(healing((3, 3, true)));
    assert!(world.commit(0, |members| members.members[2].learner = true));
    assert!(world.act(Action::Stop, 2) && world.act(Action::Remove, 2));
    world.now += Duration::from_hours(1);
    assert!(!admitted(&mut world, 2).stays_learner());
}

#[test]
fn damage_after_an_interrupted_force_gives_up_no_forced_data() {
    let mut stopped = grown(healing((3, 3, true)));
    stopped.all().for_each(|at| assert!(stopped.act(Action::Stop, at)));
    let mut forced = 0;
    for steps in 0..6 {
        let mut world = stopped.clone();
        world.machines[0].fuse = Some(steps);
        assert!(world.act(Action::Force, 0));
        world.machines[0].fuse = None;
        let is_forced = world.data_mut(0).members().members.len() == 1;
        assert!(world.act(Action::Damage, 0));
        world.heal();
        assert!(!is_forced || world.machines[0].disk.damaged.is_some(), "after {steps} steps");
        forced += usize::from(is_forced);
    }
    assert!(forced > 0);
}
