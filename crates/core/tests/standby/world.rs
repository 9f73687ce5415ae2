//! The two sites, the time and the faults.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    future::poll_fn,
    rc::Rc,
    task::Poll,
};

use metastore_core::proto::{Outcome, command::Op};
use tempfile::TempDir;

use super::{dice::Dice, site::Site};

/// Length of a tick in milliseconds.
pub const TICK_MS: u64 = 25;

/// Milliseconds without a link after which an operator may give the standby up.
pub const MAX_FENCE_AGE_MS: u64 = 500;

pub type Shared = Rc<RefCell<World>>;

pub struct World {
    /// Time in milliseconds.
    pub now: u64,
    pub dice: Dice,
    /// Site 0 begins as the primary, and site 1 as its standby.
    pub sites: [Site; 2],
    pub has_faults: bool,
    /// Time at which the link works again.
    pub broken_until: u64,
    /// Time at which the link has last worked.
    pub linked_at: u64,
    /// Requests that are lost for their sender and still arrive: when, where and what.
    pub late: Vec<(u64, usize, Op)>,
    /// Whether the first source requires a login from its start.
    pub has_users: bool,
    /// Whether a promotion was forced, so that both sides may take writes.
    pub was_forced: bool,
    /// Whether the operator has lifted a fence at its source.
    pub was_disarmed: bool,
    /// Fences for which a standby has asked, except through a deposed leader.
    pub asked_fences: BTreeSet<u64>,
    /// How often each notable thing has happened.
    pub seen: BTreeMap<&'static str, u64>,
    pub scratch: TempDir,
}

impl World {
    pub fn new(seed: u64) -> Shared {
        let mut dice = Dice::new(seed);
        let is_etcd = dice.permille(500);
        let sites = [Site::new(1, is_etcd, &mut dice), Site::new(2, false, &mut dice)];
        let mut world = Self {
            now: 0,
            has_users: dice.permille(500),
            dice,
            sites,
            has_faults: true,
            broken_until: 0,
            linked_at: 0,
            late: Vec::new(),
            was_forced: false,
            was_disarmed: false,
            asked_fences: BTreeSet::new(),
            seen: BTreeMap::new(),
            scratch: TempDir::new().unwrap(),
        };
        world.fill();
        Rc::new(RefCell::new(world))
    }

    pub fn note(&mut self, what: &'static str) {
        *self.seen.entry(what).or_default() += 1;
    }

    /// Returns true for this share of a thousand calls, while there are faults.
    pub fn fault(&mut self, permille: u64) -> bool {
        self.has_faults && self.dice.permille(permille)
    }

    /// Commits a command at a site, and checks the result.
    pub fn commit(&mut self, site: usize, op: Op) -> Outcome {
        let before = self.sites[site].machine.replication();
        let revision = self.sites[site].machine.revision();
        let outcome = self.sites[site].commit(op.clone());
        self.check(site, &op, &before, revision);
        outcome
    }

    /// Advances the time by a tick. Returns the site whose leader has changed, if one has.
    pub fn tick(&mut self) -> Option<usize> {
        self.now += TICK_MS;
        if self.now > self.broken_until {
            self.linked_at = self.now;
        }
        if self.fault(3) {
            self.broken_until = self.now + self.dice.between(100, 2_500);
        }
        let now = self.now;
        let (due, later) = std::mem::take(&mut self.late).into_iter().partition(|it| it.0 <= now);
        self.late = later;
        for (_, site, op) in Vec::into_iter(due) {
            if !self.sites[site].is_stopped {
                self.commit(site, op);
            }
        }
        for site in 0..2 {
            self.commit_proposals(site);
            if self.fault(200) {
                self.act_as_client(site);
            }
            if self.fault(5) {
                self.sites[site].collect_garbage();
            }
        }
        self.act_as_operator();
        let site = self.dice.index(2);
        (!self.sites[site].is_etcd && self.fault(8)).then(|| self.change_leader(site))
    }

    fn commit_proposals(&mut self, site: usize) {
        while !self.fault(300)
            && let Some((op, slot)) = self.sites[site].proposals.pop_front()
        {
            *slot.borrow_mut() = Some(self.commit(site, op));
        }
    }

    /// Begins a new term, with some of the former leader's proposals and perhaps after a crash.
    fn change_leader(&mut self, site: usize) -> usize {
        self.commit_proposals(site);
        self.sites[site].proposals.clear();
        self.sites[site].term += 1;
        if self.dice.permille(400) {
            self.sites[site].crash(&mut self.dice);
        }
        site
    }
}

/// Waits until a condition holds. Returns false if `limit_ms` have passed first.
pub async fn until(world: &Shared, limit_ms: u64, condition: impl Fn() -> bool) -> bool {
    let end = world.borrow().now + limit_ms;
    poll_fn(|_| match condition() {
        true => Poll::Ready(true),
        false if world.borrow().now >= end => Poll::Ready(false),
        false => Poll::Pending,
    })
    .await
}
