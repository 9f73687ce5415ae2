//! Checks that acknowledged writes are lost only in the cases that the manual lists, and that a founder
//! without data does not help to lose them.

use std::sync::Arc;

use metastore::{
    lifecycle::{Lineage, Plan},
    machine,
    proto::Identity,
};

use super::{
    actions::Action,
    disk::{Data, Entry},
    empty, grown,
    misplaced::apply,
    world::{World, machine_at, url},
};

/// Last acknowledged entry of a log that no other acknowledged log continues.
#[derive(Debug)]
pub struct Acknowledged {
    entry: Entry,
    /// Its position in the log, counted from 0.
    position: usize,
    cluster_id: u64,
    /// Lineage of the leader that has committed it.
    lineage: Lineage,
}

impl Acknowledged {
    fn is_in(&self, log: &[Entry]) -> bool {
        log.get(self.position).is_some_and(|entry| entry.serial == self.entry.serial)
    }
}

impl World {
    /// Records a log that a leader has committed, and checks it against those of the same cluster id.
    pub fn acknowledge(&mut self, leader: usize, log: &[Entry]) {
        let newest = Acknowledged {
            entry: log.last().expect("an entry").clone(),
            position: log.len() - 1,
            cluster_id: self.data_mut(leader).identity.cluster_id,
            lineage: self.lifecycle(leader).lineage().clone(),
        };
        self.acknowledged.retain(|earlier| !earlier.is_in(log));
        for lost in self.acknowledged.iter().filter(|it| it.cluster_id == newest.cluster_id) {
            self.check_loss(leader, lost, &newest);
        }
        self.acknowledged.push(Arc::new(newest));
    }

    /// Checks that a loss has a listed cause, and that the two sides know each other for rivals when
    /// they meet. After older copies only the term histories tell, which `older_copies.rs` checks.
    fn check_loss(&self, leader: usize, lost: &Acknowledged, newest: &Acknowledged) {
        if self.has_copy_gone_on {
            return;
        }
        // A restore, an import and a force each give the log another origin.
        let is_replaced = lost.entry.members.origin != newest.entry.members.origin;
        let has_cause = is_replaced || self.founded_twice.contains(&lost.cluster_id);
        assert!(has_cause, "{leader} has lost an acknowledged write without a listed cause");
        let is_unnoticed = lost.lineage.fits(&newest.lineage);
        assert!(!is_unnoticed, "{leader} has lost an acknowledged write, and no lineage shows it");
    }

    /// Records that a machine takes an id in a founding, or in a restore.
    pub fn note_founder(&mut self, own: &Identity) {
        if !self.founder_ids.insert((own.cluster_id, own.member_id)) {
            self.founded_twice.insert(own.cluster_id);
        }
    }

    /// Records a restored or forced founder that a waiting process without data has just asked.
    pub fn note_awaited_founder(&mut self, at: usize) {
        let process = self.machines[at].process.as_ref();
        if self.data(at).is_some() || process.is_none_or(|it| it.lifecycle.doubt().is_none()) {
            return;
        }
        let Plan::Majority(founders) = &self.machines[at].flags.plan else { return };
        let empty_origin = machine::with_origin(founders.clone(), &[]).origin;
        let has_other_data = |data: &Data| {
            data.identity.cluster_id == founders.cluster_id && data.origin() != empty_origin
        };
        let mut listed = founders.members.iter().map(|it| machine_at(&it.peer_url));
        let awaited = listed.find(|other| {
            self.reaches(at, *other) && self.data(*other).is_some_and(has_other_data)
        });
        let process = self.process_mut(at);
        process.awaited_founder = process.awaited_founder.or(awaited);
    }

    /// Checks that a process which has waited for other data gives its vote to no empty founding. That
    /// vote could keep a side acknowledging writes which a restore then discards.
    pub fn check_no_founder_is_awaited(&self, at: usize) {
        if let Some(other) = self.machines[at].process.as_ref().and_then(|it| it.awaited_founder) {
            panic!("{at} votes against the data of {other}, which it has waited for");
        }
    }
}

#[test]
fn a_second_founding_is_known_for_one_although_the_first_has_bound_no_founder() {
    let mut world = empty((3, 3, false));
    assert!(world.act(Action::Start, 0) && world.act(Action::Start, 1));
    world.survey(0);
    assert!(world.write_through(0));
    assert!(world.data_mut(0).members().members.iter().all(|member| member.incarnation == 0));
    world.stop_all();
    apply(&mut world, Action::Wipe, 1);
    apply(&mut world, Action::Start, 2);
    assert_eq!(world.acknowledged.len(), 2, "the manual lists this loss");
    apply(&mut world, Action::Start, 0);
    assert!(world.serves(1) && !world.serves(0));
}

#[test]
fn a_wiped_founder_follows_no_lagging_member_if_an_added_one_calls_in_time() {
    for caller_wait in [0, 2] {
        // Machine 2 misses the whole life of machine 1, and the addition of machine 3.
        let mut world = empty((4, 3, false));
        [0, 2].into_iter().for_each(|at| apply(&mut world, Action::Start, at));
        apply(&mut world, Action::Stop, 2);
        apply(&mut world, Action::Start, 1);
        apply(&mut world, Action::Add, 3);
        let written = world.data_mut(3).clone();
        (0..2).for_each(|at| world.machines[at].process = None);

        world.caller_wait = caller_wait;
        world.machines[3].barred.insert(2);
        apply(&mut world, Action::Start, 2);
        assert!(world.act(Action::Wipe, 1));
        world.settle();
        let hides_writes = world.serves(1) && !written.is_prefix_of(&world.data_mut(1).log);
        assert_eq!(hides_writes, caller_wait == 0, "after {caller_wait} surveys");
    }
}

#[test]
fn a_force_is_refused_beside_a_leader_that_sends_a_late_founder_its_first_snapshot() {
    let mut world = empty((3, 3, false));
    (0..2).for_each(|at| apply(&mut world, Action::Start, at));
    assert!(world.act(Action::SwitchPlan, 2));
    assert!(world.takes_part(2) && !world.has_state(2));

    assert!(world.act(Action::Force, 1));
    assert!(world.machines[1].process.is_none(), "it supersedes a cluster that is about to serve");
}

#[test]
fn a_superseded_member_without_a_state_advises_no_force() {
    let mut world = empty((3, 3, false));
    (0..2).for_each(|at| apply(&mut world, Action::Start, at));
    assert!(world.act(Action::SwitchPlan, 2));
    world.machines[0].process = None;
    apply(&mut world, Action::Force, 1);

    assert!(world.serves(1) && !world.has_state(2));
    let warning = &world.process_mut(2).warning;
    assert!(warning.contains("cannot be read or forced"), "rule 3: {warning}");
}

/// Returns a stopped cluster whose first machine is restored and runs, beside the second, which has
/// never run and waits. The first machine has a copy of its former disk.
fn late_founder_beside_restore(machines: usize, heals: bool) -> World {
    let mut world = empty((machines, machines, false));
    world.all().filter(|at| *at != 1).for_each(|at| apply(&mut world, Action::Start, at));
    world.stop_all();
    let mut world = if heals { world.with_healing() } else { world };
    world.copy_disk(0);
    apply(&mut world, Action::Restore, 0);
    apply(&mut world, Action::Start, 1);
    assert!(world.process_mut(1).warning.contains("restore or import this member too"), "rule 3");
    world
}

#[test]
fn a_late_founder_keeps_no_cluster_alive_that_a_restore_is_replacing() {
    for heals in [false, true] {
        let mut world = late_founder_beside_restore(5, heals);
        (2..5).for_each(|at| apply(&mut world, Action::Start, at));
        assert!(world.serves(3), "rule 2");
        apply(&mut world, Action::Restore, 2);
        assert!(!world.serves(3), "the restore will discard this write; healing: {heals}");

        apply(&mut world, Action::Restore, 3);
        [0, 2].into_iter().for_each(|at| _ = world.act(Action::Start, at));
        world.settle();
        assert!([0, 2, 3].iter().all(|at| world.serves(*at)));
    }
}

#[test]
fn a_late_founder_asks_for_a_restart_once_the_restore_is_taken_back() {
    for heals in [false, true] {
        let mut world = late_founder_beside_restore(3, heals);
        apply(&mut world, Action::PutBack, 0);
        assert!(!world.asks_for_restart(1), "the former cluster has no quorum");
        apply(&mut world, Action::Start, 2);
        assert!(world.serves(0) && world.data(1).is_none(), "healing: {heals}");
        assert!(world.asks_for_restart(1), "rule 3");
        let cause = format!("restored or imported data at {}", url(0));
        assert!(world.lifecycle(1).doubt().is_some_and(|why| why.contains(&cause)), "rule 3");
        apply(&mut world, Action::Stop, 2);
        assert!(world.asks_for_restart(1), "rule 4: it advises going on without the last copy");
        apply(&mut world, Action::Start, 2);
        world.restart_as_advised(1);
        (0..2).for_each(|_| world.settle());
        assert!(world.all().all(|at| world.serves(at)), "rule 4: the advice does not work");
    }
}

#[test]
fn a_late_founder_names_the_force_of_the_last_copy_once_the_restore_is_taken_back() {
    let mut world = late_founder_beside_restore(3, false);
    apply(&mut world, Action::PutBack, 0);
    apply(&mut world, Action::Wipe, 2);
    world.restart_as_advised(1);
    world.settle();
    assert!(world.process_mut(1).wait_reason.contains("--force-new-cluster"), "rule 3");

    let last_copy = world.data_mut(0).clone();
    apply(&mut world, Action::Force, 0);
    assert!(world.serves(0) && last_copy.is_prefix_of(&world.data_mut(0).log));
}

/// Returns five machines whose last `wiped` have lost their data, and have met a restore of the first.
/// That restore was taken back, and the members with data run.
fn wiped_after_restore_was_taken_back(wiped: usize, heals: bool) -> World {
    let mut world = grown(empty((5, 5, false)));
    world.stop_all();
    let mut world = if heals { world.with_healing() } else { world };
    world.copy_disk(0);
    apply(&mut world, Action::Restore, 0);
    (5 - wiped..5).for_each(|at| apply(&mut world, Action::Wipe, at));
    assert!(world.process_mut(4).warning.contains("if that was taken back"), "rule 3");
    apply(&mut world, Action::PutBack, 0);
    (1..5 - wiped).for_each(|at| apply(&mut world, Action::Start, at));
    world
}

#[test]
fn a_wiped_majority_that_follows_the_advice_founds_nothing_even_while_the_data_are_down() {
    for (wiped, heals) in [(3, false), (3, true), (4, false), (4, true)] {
        let mut world = wiped_after_restore_was_taken_back(wiped, heals);
        let last_copy = world.data_mut(0).clone();
        (0..5 - wiped).for_each(|at| apply(&mut world, Action::Stop, at));
        for at in 5 - wiped..5 {
            world.restart_as_advised(at);
            world.settle();
        }
        let has_founded = (5 - wiped..5).any(|at| world.data(at).is_some());
        assert!(!has_founded, "rule 4; wiped: {wiped}, healing: {heals}");

        apply(&mut world, Action::Force, 0);
        for at in 5 - wiped..5 {
            if !heals {
                apply(&mut world, Action::Add, at);
            }
            (0..2).for_each(|_| world.settle());
        }
        for at in 5 - wiped..5 {
            let has_writes = world.serves(at) && last_copy.is_prefix_of(&world.data_mut(at).log);
            assert!(has_writes, "{at} does not return; wiped: {wiped}, healing: {heals}");
        }
    }
}

#[test]
fn a_founder_keeps_no_empty_store_alive_that_began_while_a_volume_was_not_mounted() {
    for is_restored in [false, true] {
        let mut world = grown(empty((3, 3, false)));
        world.stop_all();
        apply(&mut world, if is_restored { Action::Restore } else { Action::Start }, 0);
        apply(&mut world, Action::Wipe, 1);
        let volume = world.machines[0].disk.clone();
        [0, 2].into_iter().for_each(|at| apply(&mut world, Action::Wipe, at));
        assert!(world.serves(2), "the manual lists this loss");

        world.machines[0].disk = volume;
        world.start(0);
        world.settle();
        assert!(world.all().all(|at| !world.serves(at)), "restored: {is_restored}");
    }
}
