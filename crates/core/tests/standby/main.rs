//! Simulator of two clusters and the link between them.
//!
//! Both clusters run the real state machine and the real tasks of a standby. Raft is reduced to
//! what the other simulator shows of it: a proposal is committed late or never, in the order of its
//! term, and a deposed leader goes on for a while. The link delays, loses and repeats requests.
//! Clients write to both sides, and an operator promotes, aborts and forces at any moment.
//!
//! `STANDBY_SEED=x` repeats one run, and `STANDBY_SEEDS=n` sets their number.

// Helpers of a test may unwrap like the test itself.
#![allow(clippy::unwrap_used)]

mod checks;
mod clients;
#[allow(dead_code)]
#[path = "../sim/dice.rs"]
mod dice;
mod leader;
mod link;
mod permissions;
mod site;
mod world;

use std::{
    collections::BTreeMap,
    env,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use metastore_core::{
    error::Fatal,
    standby::{Options, Standby},
};

use leader::Leader;
use link::Remote;
use world::{MAX_FENCE_AGE_MS, Shared, TICK_MS, World};

/// Number of ticks with faults.
const FAULTY_TICKS: u64 = 1_200;

/// Number of ticks within which the clusters must then settle.
const SETTLING_TICKS: u64 = 8_000;

/// Things that must happen in some run, so that the checks are not idle.
const EXPECTED: [&str; 10] = [
    "lost standby",
    "new copy",
    "staged revision",
    "promotion from etcd",
    "promotion from metastore",
    "abort",
    "abort after a lifted fence",
    "forced promotion",
    "swap",
    "superseded",
];

/// A task of a leader, and the time at which the leader learns that it was deposed.
struct Task {
    site: usize,
    ends_at: Option<u64>,
    future: Pin<Box<dyn Future<Output = Fatal>>>,
}

/// Starts the tasks of a site's leader for its present term.
fn lead(world: &Shared, site: usize, tasks: &mut Vec<Task>) {
    let max_part_changes = world.borrow_mut().dice.pick(&[1, 2, 5, 1024]);
    let options = Options::new(format!("site {}", 1 - site), Duration::from_secs(7));
    let options = Options {
        max_part_changes,
        max_fence_age: Duration::from_millis(MAX_FENCE_AGE_MS),
        ..options
    };
    let remote = Remote::new(world, 1 - site);
    let standby = Rc::new(Standby::new(remote, Leader::new(world, site), options));
    let [copying, upkeep, comparing] = [(); 3].map(|()| Rc::clone(&standby));
    let futures: [Pin<Box<dyn Future<Output = Fatal>>>; 3] = [
        Box::pin(async move { copying.copy_keys().await }),
        Box::pin(async move { upkeep.keep_up().await }),
        Box::pin(async move { comparing.compare_hashes().await }),
    ];
    tasks.extend(futures.map(|future| Task { site, ends_at: None, future }));
}

/// Advances the time, and lets everybody act.
fn tick(world: &Shared, tasks: &mut Vec<Task>) {
    let deposed = world.borrow_mut().tick();
    let now = world.borrow().now;
    if let Some(site) = deposed {
        let ends_at = now + world.borrow_mut().dice.pick(&[0, 10, 100]) * TICK_MS;
        for task in tasks.iter_mut().filter(|task| task.site == site) {
            task.ends_at.get_or_insert(ends_at);
        }
        lead(world, site, tasks);
    }
    tasks.retain(|task| task.ends_at.is_none_or(|end| now < end));
    for task in tasks {
        if let Poll::Ready(fatal) =
            task.future.as_mut().poll(&mut Context::from_waker(Waker::noop()))
        {
            panic!("a member stops: {fatal}");
        }
    }
}

/// Runs one seed. Returns how often each notable thing has happened.
fn run(seed: u64) -> BTreeMap<&'static str, u64> {
    let world = World::new(seed);
    let mut tasks = Vec::new();
    lead(&world, 1, &mut tasks);
    if !world.borrow().sites[0].is_etcd {
        lead(&world, 0, &mut tasks);
    }
    (0..FAULTY_TICKS).for_each(|_| tick(&world, &mut tasks));
    world.borrow_mut().has_faults = false;
    let has_settled = (0..SETTLING_TICKS).any(|_| {
        tick(&world, &mut tasks);
        world.borrow().unsettled().is_none()
    });
    let world = world.borrow();
    assert!(has_settled, "the clusters do not settle: {:?}", world.unsettled());
    world.seen.clone()
}

#[test]
fn a_standby_loses_nothing_and_never_serves_beside_its_source() {
    let number = |name| env::var(name).ok().map(|text| text.parse::<u64>().expect("a number"));
    if let Some(seed) = number("STANDBY_SEED") {
        println!("{:?}", run(seed));
        return;
    }
    let mut seen = BTreeMap::<_, u64>::new();
    for seed in 0..number("STANDBY_SEEDS").unwrap_or(150) {
        println!("seed {seed}");
        run(seed).into_iter().for_each(|(what, count)| *seen.entry(what).or_default() += count);
    }
    println!("{seen:?}");
    assert!(EXPECTED.iter().all(|what| seen.contains_key(what)), "{seen:?}");
}
