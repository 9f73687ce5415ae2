//! Refused ports, true and false, and the time that a cluster needs to replace its leader.
//!
//! The tests here run clusters without random faults, and count virtual time and terms.

use metastore_core::replica::Event;

use super::{
    plan::{ELECTION, MS, SECOND, TICK, Time},
    sim::{Action, Step},
    world::World,
};

/// First and longest pause of a stream between two attempts to connect.
const REDIAL_PAUSES: (Time, Time) = (50 * MS, SECOND);

/// Number of runs of each case.
const RUNS: u64 = 9;

impl World {
    /// Lets the others find, each within `longest`, that the port of member `of` refuses.
    pub fn close_port(&mut self, of: u64, longest: Time) {
        for by in self.running() {
            // The end of the stream, the new connection and its refusal each cross the network.
            let delay = 3 * self.sim.plan.distance + self.sim.dice.between(100, longest);
            self.sim.schedule(delay, Action::Redial { by, of, pause: REDIAL_PAUSES.0 });
        }
    }

    pub fn redial(&mut self, by: u64, of: u64, pause: Time) {
        if self.nodes[&of].process.is_some() || self.nodes[&of].removed {
            return;
        }
        if self.sim.net.is_open(by, of) && self.sim.net.is_open(of, by) {
            self.sim.tally.add("refusals of a port", 1);
            self.report_refusal(by, of, 0);
        }
        let next = Action::Redial { by, of, pause: (2 * pause).min(REDIAL_PAUSES.1) };
        self.sim.schedule(pause, next);
    }

    /// Tells some members, several times, that the port of a running member refuses.
    pub fn false_alarm(&mut self) {
        let Some(of) = self.leader().or_else(|| self.victim()) else { return };
        let share = self.sim.dice.pick(&[300, 600, 1_000]);
        let span = self.sim.dice.pick(&[MS, TICK, 2 * SECOND]);
        for by in self.running() {
            if by == of || !self.sim.dice.permille(share) {
                continue;
            }
            for _ in 0..self.sim.dice.between(1, 10) {
                self.sim.tally.add("false refusals", 1);
                let delay = self.sim.dice.between(0, span);
                self.report_refusal(by, of, delay);
            }
        }
    }

    fn report_refusal(&mut self, by: u64, of: u64, delay: Time) {
        let event = Box::new(Event::PortRefused(of));
        self.sim.step(by, self.nodes[&by].epoch, delay, Step::Inject(event));
    }

    /// Returns a cluster without faults that has a leader and a few writers.
    fn healthy(seed: u64, voters: u64, distance: Time) -> Self {
        let mut world = Self::with_plan(seed, None, |plan| {
            plan.founders = voters;
            plan.distance = distance;
            plan.clients = 2;
            plan.think = 100 * MS;
            plan.snapshot_count = 10_000;
            plan.max_waiting_bytes = 64 << 20;
            plan.users = false;
            plan.priorities = [1; 3];
            for share in [&mut plan.lost, &mut plan.doubled, &mut plan.held_up] {
                *share = 0;
            }
            for longest in [&mut plan.delay, &mut plan.disk, &mut plan.apply] {
                *longest = MS;
            }
        });
        world.chaos_is_over = true;
        world.run_until(20 * ELECTION, |world| world.working_leader().is_some());
        world.run_for(ELECTION);
        world
    }

    fn run_for(&mut self, time: Time) {
        self.run_until(self.sim.now + time, |_| false);
    }

    /// Returns the leader and its term, if it has applied its whole log.
    fn working_leader(&self) -> Option<(u64, u64)> {
        let id = self.leader()?;
        let status = self.nodes[&id].status()?;
        (status.applied_index == status.last_index).then_some((id, status.role.term))
    }

    fn leader_and_term(&self) -> (u64, u64) {
        let id = self.leader().expect("a leader");
        (id, self.nodes[&id].status().expect("a leader runs").role.term)
    }

    fn end_process(&mut self, id: u64) {
        let (sim, node) = self.with(id);
        node.crash(sim);
    }

    /// Ends the leader, and returns the time until the next one has applied an entry of its own.
    /// Checks that the votes did not split.
    fn lose_leader(&mut self, noticed_within: Option<Time>) -> Time {
        let (leader, term) = self.leader_and_term();
        let begun = self.sim.now;
        self.end_process(leader);
        if let Some(longest) = noticed_within {
            self.close_port(leader, longest);
        }
        self.run_until(begun + 10 * ELECTION, |world| world.leader().is_some());
        let (successor, next_term) = self.leader_and_term();
        assert_eq!(next_term, term + 1, "the votes split: {:?}", self.sim.plan);
        let index = self.nodes[&successor].status().expect("a leader runs").last_index;
        self.run_until(begun + 10 * ELECTION, |world| {
            world.nodes[&successor].status().is_some_and(|it| it.applied_index >= index)
        });
        self.sim.now - begun
    }
}

/// Returns the shortest, the median and the longest result of all runs of a case.
fn spread(case: &str, run: impl Fn(u64) -> Time) -> [Time; 3] {
    let mut times: Vec<Time> = (0..RUNS).map(run).collect();
    times.sort_unstable();
    let spread = [times[0], times[times.len() / 2], times[times.len() - 1]];
    println!("{case}: {:?} ms", spread.map(|time| time / MS));
    spread
}

#[test]
fn a_killed_leader_is_replaced_within_a_few_round_trips() {
    for voters in [3, 5, 7] {
        for distance in [0, 25 * MS, 75 * MS] {
            let case = format!("{voters} voters, {} ms apart", distance / MS);
            let [_, median, longest] = spread(&case, |seed| {
                World::healthy(seed, voters, distance).lose_leader(Some(30 * MS))
            });
            // The refusal takes three trips. Pre-vote, vote and first entry take two each.
            assert!(median < 9 * distance + TICK, "{case}");
            assert!(longest < 11 * distance + 3 * TICK, "{case}");
        }
    }
}

#[test]
fn a_member_that_is_down_costs_a_tick_and_a_learner_nothing() {
    let [_, _, longest] = spread("the first in line is down", |seed| {
        let mut world = World::healthy(seed, 5, 0);
        world.add_learner();
        world.run_for(ELECTION);
        world.end_process(world.leader_and_term().0 % 5 + 1);
        world.lose_leader(Some(5 * MS))
    });
    assert!(longest < 3 * TICK);
}

#[test]
fn a_silent_leader_is_replaced_after_one_election_timeout() {
    for voters in [3, 5] {
        let case = format!("{voters} voters, silence");
        let [shortest, median, longest] =
            spread(&case, |seed| World::healthy(seed, voters, 0).lose_leader(None));
        // The last heartbeat may be a tick old, the first tick may come at once, and a clock may be
        // fast by a tenth.
        assert!(shortest > ELECTION - 3 * TICK, "{case}");
        assert!(median < ELECTION + TICK / 2, "{case}");
        assert!(longest < ELECTION + 3 * TICK, "{case}");
    }
}

#[test]
fn a_minority_that_has_lost_the_leader_changes_nothing() {
    for voters in [3, 5, 7] {
        let mut world = World::healthy(voters, voters, 0);
        let (leader, term) = world.leader_and_term();
        let has_changed = |world: &World| {
            let mut roles = world.nodes.values().filter_map(|node| node.status());
            roles.any(|it| (it.role.leader_id, it.role.term) != (leader, term))
        };
        for _ in 0..100 {
            for place in 0..voters / 2 {
                world.report_refusal((leader + place) % voters + 1, leader, 0);
            }
            world.run_until(world.sim.now + 30 * MS, has_changed);
            assert!(!has_changed(&world), "{voters} voters");
        }
    }
}

#[test]
fn a_leader_hands_over_for_its_slow_disk_but_not_for_distance() {
    for distance in [0, 50 * MS] {
        let mut world = World::healthy(1, 3, distance);
        let (leader, term) = world.leader_and_term();
        world.run_for(13 * ELECTION);
        assert_eq!(world.leader_and_term(), (leader, term));
        world.with(leader).1.disk_delay = 20 * MS;
        world.run_for(8 * ELECTION);
        assert_eq!(world.leader_and_term(), (leader, term));
        world.run_for(10 * ELECTION);
        let (successor, next_term) = world.leader_and_term();
        assert_ne!(successor, leader);
        assert_eq!(next_term, term + 1);
    }
}
