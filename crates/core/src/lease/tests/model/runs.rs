//! Runs of the model: random schedules, and a long entry.

use super::*;

#[test]
fn no_lease_expires_before_the_time_promised_to_its_client() {
    let mut total = Seen::default();
    for seed in 0..SEEDS {
        // Some clusters are calm, some are not.
        let trouble = [0.002, 0.01, 0.03, 0.1][(seed % 4) as usize];
        let run = std::panic::catch_unwind(|| {
            let mut world = World::new(seed);
            world.elect(0);
            (0..STEPS).for_each(|_| world.step(trouble, true));
            world.settle();
            world.seen
        });
        let Ok(seen) = run else { panic!("seed {seed}") };
        total.durable_state += seen.durable_state;
        total.expiries += seen.expiries;
        total.renewals += seen.renewals;
        total.checkpoints += seen.checkpoints;
        total.elections += seen.elections;
        total.absent += seen.absent;
        total.void += seen.void;
        total.shortcuts += seen.shortcuts;
    }
    let Seen { durable_state, expiries, renewals, checkpoints, elections, absent, void, .. } =
        total;
    let all =
        [durable_state, expiries, renewals, checkpoints, elections, absent, void, total.shortcuts];
    assert!(all.iter().all(|count| *count > 20), "the model is too calm: {total:?}");
}

#[test]
fn a_lease_is_kept_alive_behind_a_long_entry_and_across_a_change_of_the_leader() {
    const TTL: u64 = MAX_TTL_S as u64 * TICKS_A_SECOND;
    for seed in 0..50 {
        let mut world = World::new(seed);
        world.elect(0);
        let grant = Op::GrantLease(GrantLease { id: 1, ttl_s: MAX_TTL_S });
        world.members[0].tail.push((world.term, None, Some(grant)));
        // So long that a checkpoint may have shortened the lease.
        (0..TTL / 2 + seed % 4).for_each(|_| world.calm_step(0));
        (0..MEMBERS).for_each(|at| world.apply(at, 10));
        world.busy_until = world.tick + 10 * TTL;
        let mut leader = 0;
        // Like etcd's clients, the owner gives up after a TTL without an answer.
        let mut answered_at = world.tick;
        for step in 0..12 * TTL {
            if step == 5 * TTL {
                leader = 1;
                world.elect(leader);
                world.learn(0);
            }
            if step % 2 == 0 {
                world.keep_alive(leader, 1);
            }
            let answers = world.seen.durable_state;
            world.calm_step(leader);
            if world.seen.durable_state > answers {
                answered_at = world.tick;
            }
            assert!(world.tick - answered_at < TTL, "seed {seed}: no answer at step {step}");
        }
        assert_eq!(world.seen.expiries, 0, "seed {seed}");
        world.settle();
    }
}
