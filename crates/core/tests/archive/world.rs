//! The clusters, the store, the time and the faults.

use std::{cell::RefCell, collections::BTreeMap, future::poll_fn, rc::Rc, task::Poll};

use metastore_core::proto::{RenewLeases, command::Op};

use super::{cluster::Cluster, dice::Dice, store::Bucket};

/// Length of a tick in milliseconds.
pub const TICK_MS: u64 = 25;

/// Settings of the back-up, in milliseconds.
pub const MAX_LAG_MS: u64 = 400;
pub const KEEP_MS: u64 = 12_000;

/// Milliseconds by which a leader's clock may be ahead.
pub const MAX_SKEW_MS: u64 = 300;

/// Unix time at which each run begins.
const START_MS: u64 = 1_700_000_000_000;

pub type Shared = Rc<RefCell<World>>;

pub struct World {
    /// Unix time in milliseconds.
    pub now: u64,
    pub dice: Dice,
    /// The cluster, and perhaps one that was started from a copy of its disks.
    pub clusters: Vec<Cluster>,
    pub bucket: Bucket,
    pub has_faults: bool,
    /// Whether this run may drop log that the archive lacks, or copy the cluster.
    pub may_have_gaps: bool,
    /// How often each notable thing has happened.
    pub seen: BTreeMap<&'static str, u64>,
}

impl World {
    pub fn new(seed: u64) -> Shared {
        let mut dice = Dice::new(seed);
        Rc::new(RefCell::new(Self {
            now: START_MS,
            clusters: vec![Cluster::new()],
            bucket: Bucket::new(dice.permille(300)),
            has_faults: true,
            may_have_gaps: dice.permille(500),
            dice,
            seen: BTreeMap::new(),
        }))
    }

    pub fn note(&mut self, what: &'static str) {
        *self.seen.entry(what).or_default() += 1;
    }

    /// Returns true for this share of a thousand calls, while there are faults.
    pub fn fault(&mut self, permille: u64) -> bool {
        self.has_faults && self.dice.permille(permille)
    }

    /// Advances the time by a tick. Returns the cluster that has a new leader, if one has.
    pub fn tick(&mut self) -> Option<usize> {
        self.now += TICK_MS;
        if self.fault(2) {
            self.bucket.away_until = self.now + self.dice.between(100, 3_000);
        }
        for _ in 0..self.bucket.carry_out_late(self.now) {
            self.note("late request");
        }
        for cluster in 0..self.clusters.len() {
            self.serve(cluster);
        }
        if self.may_have_gaps
            && self.clusters.len() == 1
            && self.dice.permille(500)
            && self.fault(1)
        {
            self.note("copy of the cluster");
            self.clusters.push(self.clusters[0].copy());
            self.elect(1);
            return Some(1);
        }
        let cluster = self.dice.index(self.clusters.len());
        self.fault(5).then(|| self.elect(cluster))?;
        Some(cluster)
    }

    pub fn elect(&mut self, cluster: usize) {
        self.clusters[cluster].elect(&mut self.dice);
    }

    /// Lets a cluster apply requests, check its state and drop its log.
    fn serve(&mut self, cluster: usize) {
        let is_written = self.fault(150);
        let overflows = self.may_have_gaps && self.fault(2);
        let cluster = &mut self.clusters[cluster];
        if is_written {
            cluster.serve_clients(self.now, &mut self.dice);
        }
        // Leases are renewed and hashes are made in an idle cluster too.
        if self.dice.permille(20) {
            cluster.commit(self.now, vec![Op::RenewLeases(RenewLeases { ids: vec![1, 2] })]);
        }
        if self.dice.permille(10) {
            cluster.check_state();
        }
        if self.dice.permille(30) {
            cluster.drop_log(overflows);
        }
    }
}

/// Waits for a number of milliseconds.
pub async fn sleep(world: &Shared, time_ms: u64) {
    let end = world.borrow().now + time_ms;
    poll_fn(|_| if world.borrow().now >= end { Poll::Ready(()) } else { Poll::Pending }).await;
}
