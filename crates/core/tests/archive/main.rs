//! Simulator of a cluster, its continuous back-up and the object store.
//!
//! The cluster runs the real state machine and the real tasks of an archiver. Raft is reduced to what
//! the other simulator shows of it: a proposal is committed in its term or never, and a deposed leader
//! goes on for a while. The store stalls, errs, loses answers, and carries out requests long after
//! their senders have given up. The log drops entries that the archive lacks, and a copy of the
//! cluster's disks starts beside it with the same prefix. Some leaders lack the recipient.
//!
//! `ARCHIVE_SEED=x` repeats one run, and `ARCHIVE_SEEDS=n` sets their number.

// Helpers of a test may unwrap like the test itself.
#![allow(clippy::unwrap_used)]

mod checks;
mod cluster;
#[allow(dead_code)]
#[path = "../sim/dice.rs"]
mod dice;
mod files;
mod leader;
mod store;
mod world;

use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use metastore_core::{
    archive::{Archiver, Options},
    error::Fatal,
};

use leader::SimLeader;
use store::SimStore;
use world::{KEEP_MS, MAX_LAG_MS, Shared, TICK_MS, World};

/// ID of the cluster and its copy, and that of a cluster that was restored from their back-up.
const CLUSTER_ID: u64 = 7;
const RESTORED_CLUSTER_ID: u64 = 8;

/// Number of ticks with faults.
const FAULTY_TICKS: u64 = 1_600;

/// Number of ticks between two rounds of restores.
const CHECK_TICKS: u64 = 100;

/// Number of ticks after which the archive of an idle cluster must have come to rest.
const SETTLING_TICKS: u64 = 3 * KEEP_MS / TICK_MS;

/// Things that must happen in some run, so that the checks are not idle.
const EXPECTED: [&str; 10] = [
    "gap",
    "copy of the cluster",
    "late request",
    "deletion",
    "shared chunk",
    "restore to a revision",
    "restore to a time",
    "verified hash",
    "named object",
    "refusal of plain text",
];

/// A task of a leader, and the time at which the leader learns that it was deposed.
struct Task {
    cluster: usize,
    ends_at: Option<u64>,
    lacks_recipient: bool,
    future: Pin<Box<dyn Future<Output = Fatal>>>,
}

/// Starts the tasks of a cluster's leader for its present term.
fn lead(world: &Shared, cluster: usize, tasks: &mut Vec<Task>) {
    let options = {
        let world = &mut *world.borrow_mut();
        let dice = &mut world.dice;
        // Renewals of leases are uploaded once they fill an object.
        let small_object_bytes = if world.has_faults { 300 } else { 1 << 20 };
        Options {
            max_lag: Duration::from_millis(MAX_LAG_MS),
            keep: Duration::from_millis(KEEP_MS),
            nonce: dice.number() as u32,
            object_bytes: dice.pick(&[small_object_bytes, 3 * small_object_bytes, 1 << 20]),
            min_log_bytes: dice.pick(&[1_000, 1 << 20]),
        }
    };
    let is_encrypted = world.borrow().bucket.has_encrypted_segment();
    let lacks_recipient = is_encrypted && world.borrow_mut().fault(200);
    // To the back-up, a restored cluster is the same data under another ID.
    let is_restored = lacks_recipient && world.borrow_mut().fault(500);
    let cluster_id = if is_restored { RESTORED_CLUSTER_ID } else { CLUSTER_ID };
    let leader = SimLeader::new(world, cluster, cluster_id);
    let store = SimStore::faulty(world, lacks_recipient);
    let shipping = Rc::new(Archiver::new(store, leader, options));
    let keeping = Rc::clone(&shipping);
    let futures: [Pin<Box<dyn Future<Output = Fatal>>>; 2] = [
        Box::pin(async move { shipping.ship_log().await }),
        Box::pin(async move { keeping.keep_bases().await }),
    ];
    tasks.extend(futures.map(|future| Task { cluster, ends_at: None, lacks_recipient, future }));
}

/// Advances the time, and lets everybody act.
fn tick(world: &Shared, tasks: &mut Vec<Task>) {
    let elected = world.borrow_mut().tick();
    let now = world.borrow().now;
    if let Some(cluster) = elected {
        let ends_at = now + world.borrow_mut().dice.pick(&[0, 10, 100, 600]) * TICK_MS;
        for task in tasks.iter_mut().filter(|task| task.cluster == cluster) {
            task.ends_at.get_or_insert(ends_at);
        }
        lead(world, cluster, tasks);
    }
    tasks.retain(|task| task.ends_at.is_none_or(|end| now < end));
    for task in tasks {
        let mut context = Context::from_waker(Waker::noop());
        if let Poll::Ready(fatal) = task.future.as_mut().poll(&mut context) {
            panic!("a member stops: {fatal}");
        }
    }
}

/// Ends all faults, and restarts the leaders that lack the recipient with it.
fn end_faults(world: &Shared, tasks: &mut Vec<Task>) {
    world.borrow_mut().has_faults = false;
    let stopped = tasks.extract_if(.., |task| task.lacks_recipient && task.ends_at.is_none());
    let clusters: BTreeSet<_> = stopped.map(|task| task.cluster).collect();
    for cluster in clusters {
        world.borrow_mut().elect(cluster);
        lead(world, cluster, tasks);
    }
}

/// Runs one seed. Returns how often each notable thing has happened.
fn run(seed: u64) -> BTreeMap<&'static str, u64> {
    let world = World::new(seed);
    let mut tasks = Vec::new();
    lead(&world, 0, &mut tasks);
    for _ in 0..FAULTY_TICKS / CHECK_TICKS {
        (0..CHECK_TICKS).for_each(|_| tick(&world, &mut tasks));
        checks::kept_moments_are_restored(&world);
    }
    checks::damage_is_named(&world);

    end_faults(&world, &mut tasks);
    (0..SETTLING_TICKS).for_each(|_| tick(&world, &mut tasks));
    if world.borrow().clusters.len() == 1 {
        assert!(checks::has_present(&world, 0), "the archive lacks the last writes");
        checks::only_one_base_is_left(&world);
        // A new leader uploads nothing either.
        world.borrow_mut().elect(0);
        tasks.clear();
        lead(&world, 0, &mut tasks);
        let uploads = world.borrow().bucket.uploads;
        (0..KEEP_MS / TICK_MS).for_each(|_| tick(&world, &mut tasks));
        assert_eq!(world.borrow().bucket.uploads, uploads, "an idle cluster uploads");
    } else {
        // A copy may take the span of an idle original for its own past, and delete it in the end. The
        // original then uploads a new base.
        for cluster in 0..2 {
            let is_restorable = (0..KEEP_MS / TICK_MS / CHECK_TICKS).any(|_| {
                (0..CHECK_TICKS).for_each(|_| tick(&world, &mut tasks));
                checks::has_present(&world, cluster)
            });
            assert!(is_restorable, "the archive lacks the last writes of cluster {cluster}");
        }
    }
    world.borrow().seen.clone()
}

#[test]
fn every_kept_moment_is_restored_exactly() {
    let number = |name| env::var(name).ok().map(|text| text.parse::<u64>().expect("a number"));
    if let Some(seed) = number("ARCHIVE_SEED") {
        println!("{:?}", run(seed));
        return;
    }
    let mut seen = BTreeMap::<_, u64>::new();
    for seed in 0..number("ARCHIVE_SEEDS").unwrap_or(60) {
        println!("seed {seed}");
        run(seed).into_iter().for_each(|(what, count)| *seen.entry(what).or_default() += count);
    }
    println!("{seen:?}");
    assert!(EXPECTED.iter().all(|what| seen.contains_key(what)), "{seen:?}");
}
