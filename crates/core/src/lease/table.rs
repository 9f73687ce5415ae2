//! Table of all leases and their deadlines, as the leader knows them.

use std::collections::BTreeMap;

use super::{
    SLACK_TICKS,
    schedule::{NEVER, Schedule},
    time::Scale,
};
use crate::{
    machine::LeaseChange,
    proto::{LeaseRecord, LeaseRenewal, LeaseTime},
};

/// Maximum time between two checkpoints of a lease that is not renewed, in seconds.
const CHECKPOINT_S: i64 = 60;

/// One lease.
#[derive(Debug)]
pub(super) struct Lease {
    /// The replicated record.
    record: LeaseRecord,
    /// Tick at which the lease's time is over.
    due: u64,
    /// Number of the proposal in flight that names the current `renewal`.
    in_flight: Option<u64>,
    /// Whether a proposal that named the current `renewal` had an unknown outcome.
    in_doubt: bool,
    /// Turns in the schedules. They are never later than they should be.
    expiry_turn: u64,
    checkpoint_turn: u64,
}

impl Lease {
    /// Returns whether the next leader would also give the lease its full TTL. Only then can the
    /// lease be renewed without an entry in the log.
    fn is_whole(&self) -> bool {
        let contested = self.in_flight.is_some() || self.in_doubt;
        let is_full = self.record.remaining_s >= self.record.ttl_s;
        (is_full || mutant!(RenewAfterCheckpoint)) && (!contested || mutant!(RenewDespiteExpiry))
    }

    fn expires_at(&self) -> u64 {
        self.due.saturating_add(SLACK_TICKS)
    }

    /// Returns the tick at which a checkpoint of the remaining time is due.
    fn checkpoint_at(&self, scale: Scale) -> u64 {
        let LeaseRecord { ttl_s, remaining_s, .. } = self.record;
        let step = if remaining_s >= ttl_s {
            (scale.ticks(ttl_s) / 2).min(scale.ticks(CHECKPOINT_S)).max(scale.ticks(1))
        } else {
            scale.ticks((ttl_s / 8).clamp(1, CHECKPOINT_S))
        };
        let written_until = self.due.saturating_sub(scale.ticks(remaining_s));
        let at = written_until.saturating_add(step);
        if at < self.due { at } else { NEVER }
    }
}

/// Returns the time of a lease right after its renewal. A lease without a record does not exist.
pub(super) fn full_time(record: Option<&LeaseRecord>) -> LeaseTime {
    record.map_or_else(LeaseTime::default, |record| LeaseTime {
        exists: true,
        granted_ttl_s: record.ttl_s,
        remaining_s: record.ttl_s,
    })
}

/// All leases, each with a deadline.
#[derive(Debug)]
pub(super) struct Table {
    scale: Scale,
    leases: BTreeMap<i64, Lease>,
    expiries: Schedule,
    checkpoints: Schedule,
}

impl Table {
    pub fn new(scale: Scale) -> Self {
        let leases = BTreeMap::new();
        Self { scale, leases, expiries: Schedule::default(), checkpoints: Schedule::default() }
    }

    pub fn clear(&mut self) {
        self.leases.clear();
        self.expiries.clear();
        self.checkpoints.clear();
    }

    /// Replaces the table with a new read of all leases. A lease with an unchanged `renewal` keeps
    /// its deadline.
    pub fn load(&mut self, records: Vec<LeaseRecord>, now: u64) {
        let mut before: BTreeMap<i64, u64> =
            self.leases.iter().map(|(id, lease)| (*id, lease.record.renewal)).collect();
        for record in records {
            before.remove(&record.id);
            self.set(record, now);
        }
        for id in before.into_keys() {
            self.remove(id);
        }
    }

    pub fn change(&mut self, change: LeaseChange, now: u64) {
        match change {
            LeaseChange::Set(record) => self.set(record, now),
            LeaseChange::Gone(id) => self.remove(id),
        }
    }

    /// Inserts or updates a lease. A new `renewal` starts its clock again; a checkpoint does not.
    fn set(&mut self, record: LeaseRecord, now: u64) {
        let id = record.id;
        let known = self.leases.get_mut(&id);
        if let Some(lease) = known
            && lease.record.renewal == record.renewal
        {
            lease.record = record;
        } else {
            let due = now.saturating_add(self.scale.ticks(record.remaining_s));
            self.remove(id);
            let lease = Lease {
                record,
                due,
                in_flight: None,
                in_doubt: false,
                expiry_turn: NEVER,
                checkpoint_turn: NEVER,
            };
            self.leases.insert(id, lease);
        }
        self.plan(id);
    }

    fn remove(&mut self, id: i64) {
        if let Some(mut lease) = self.leases.remove(&id) {
            self.expiries.put(&mut lease.expiry_turn, NEVER, id);
            self.checkpoints.put(&mut lease.checkpoint_turn, NEVER, id);
        }
    }

    /// Makes the lease's turns no later than they should be. A turn that is too early is corrected
    /// when it comes.
    fn plan(&mut self, id: i64) {
        let Some(lease) = self.leases.get_mut(&id) else { return };
        let (expiry, checkpoint) = (lease.expires_at(), lease.checkpoint_at(self.scale));
        if expiry < lease.expiry_turn {
            self.expiries.put(&mut lease.expiry_turn, expiry, id);
        }
        if checkpoint < lease.checkpoint_turn {
            self.checkpoints.put(&mut lease.checkpoint_turn, checkpoint, id);
        }
    }

    /// Gives a lease its full TTL from now on, if that needs no entry in the log. Returns false if
    /// it does, and `None` if there is no such lease.
    pub fn renew(&mut self, id: i64, now: u64) -> Option<bool> {
        let is_whole = self.leases.get(&id)?.is_whole();
        if is_whole {
            self.prolong(id, now);
        }
        Some(is_whole)
    }

    /// Gives a lease its full TTL from now on. The caller knows that the next leader would, too.
    pub fn prolong(&mut self, id: i64, now: u64) {
        let Some(lease) = self.leases.get_mut(&id) else { return };
        let due = now.saturating_add(self.scale.ticks(lease.record.ttl_s));
        lease.due = due.max(lease.due);
        self.plan(id);
    }

    /// Gives every lease its full TTL from now on.
    pub fn prolong_all(&mut self, now: u64) {
        for id in Vec::from_iter(self.leases.keys().copied()) {
            self.prolong(id, now);
        }
    }

    /// Returns the current `renewal` of a lease.
    pub fn renewal(&self, id: i64) -> Option<u64> {
        self.leases.get(&id).map(|lease| lease.record.renewal)
    }

    /// Returns the time of a lease right after its renewal.
    pub fn full_time(&self, id: i64) -> LeaseTime {
        full_time(self.leases.get(&id).map(|lease| &lease.record))
    }

    /// Returns the remaining time of a lease at `now`.
    pub fn time_left(&self, id: i64, now: u64) -> LeaseTime {
        self.leases.get(&id).map_or_else(LeaseTime::default, |lease| LeaseTime {
            exists: true,
            granted_ttl_s: lease.record.ttl_s,
            remaining_s: self.scale.seconds(lease.due.saturating_sub(now)),
        })
    }

    /// Returns whether any lease is due to expire that is not `spared`.
    pub fn any_due(&mut self, now: u64, spared: impl Fn(i64) -> bool) -> bool {
        self.next_due(now, now, &spared).is_some()
    }

    /// Marks leases as in flight in a proposal to expire them, and returns them. Takes at most
    /// `limit` leases that were due at tick `by` and are not `spared`.
    pub fn take_due(
        &mut self,
        by: u64,
        now: u64,
        proposal: u64,
        limit: usize,
        spared: impl Fn(i64) -> bool,
    ) -> Vec<LeaseRenewal> {
        let mut taken = Vec::new();
        while taken.len() < limit
            && let Some(id) = self.next_due(by, now, &spared)
            && let Some(lease) = self.leases.get_mut(&id)
        {
            lease.in_flight = Some(proposal);
            self.expiries.put(&mut lease.expiry_turn, now + 1, id);
            taken.push(LeaseRenewal { id, renewal: lease.record.renewal, remaining_s: 0 });
        }
        taken
    }

    /// Returns the next lease to expire. Corrects the turns of the leases before it that do not
    /// expire now.
    fn next_due(&mut self, by: u64, now: u64, spared: &impl Fn(i64) -> bool) -> Option<i64> {
        while let Some(id) = self.expiries.first(now) {
            let lease = self.leases.get_mut(&id)?;
            let at = lease.expires_at();
            if at <= by && lease.in_flight.is_none() && !spared(id) {
                return Some(id);
            }
            self.expiries.put(&mut lease.expiry_turn, at.max(now + 1), id);
        }
        None
    }

    /// Marks leases as in flight in a checkpoint, and returns them with their remaining time.
    pub fn take_checkpoints(
        &mut self,
        now: u64,
        proposal: u64,
        limit: usize,
        spared: impl Fn(i64) -> bool,
    ) -> Vec<LeaseRenewal> {
        let mut taken = Vec::new();
        while taken.len() < limit
            && let Some(id) = self.checkpoints.first(now)
            && let Some(lease) = self.leases.get_mut(&id)
        {
            let at = lease.checkpoint_at(self.scale);
            let remaining_s = self.scale.seconds_up(lease.due.saturating_sub(now)).max(1);
            let worth_it = remaining_s < lease.record.remaining_s && lease.due > now;
            let next = if at > now {
                at
            } else if lease.in_flight.is_some() || spared(id) || !worth_it {
                now + 1
            } else {
                lease.in_flight = Some(proposal);
                taken.push(LeaseRenewal { id, renewal: lease.record.renewal, remaining_s });
                now + 1
            };
            let next = if next < lease.expires_at() { next } else { NEVER };
            self.checkpoints.put(&mut lease.checkpoint_turn, next, id);
        }
        taken
    }

    /// Records that a proposal with these leases is no longer in flight. If its outcome is unknown
    /// (`in_doubt`), it may still be applied.
    pub fn settle(&mut self, proposal: u64, leases: &[LeaseRenewal], in_doubt: bool) {
        for LeaseRenewal { id, .. } in leases {
            if let Some(lease) = self.leases.get_mut(id)
                && lease.in_flight == Some(proposal)
            {
                lease.in_flight = None;
                lease.in_doubt |= in_doubt;
            }
        }
    }

    /// Returns the number of leases.
    pub fn leases(&self) -> usize {
        self.leases.len()
    }

    #[cfg(test)]
    pub fn len(&self) -> (usize, usize, usize) {
        (self.leases.len(), self.expiries.len(), self.checkpoints.len())
    }
}
