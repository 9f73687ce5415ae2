//! Lifetimes of leases, checked against the TTL that clients were promised.

use std::collections::BTreeMap;

use metastore_core::lease::SLACK_TICKS;

use super::plan::{SECOND, TICK, Time};

/// Returns the shortest real time in which any leader's clock counts this many seconds. Clocks are
/// off by up to a tenth.
fn shortest(seconds: i64) -> Time {
    seconds.unsigned_abs() * SECOND / 10 * 9
}

/// One lifetime of a lease, from its grant to its end.
#[derive(Debug)]
struct Life {
    born: Time,
    ttl_s: i64,
    /// The lease must not expire before this time.
    promised: Time,
    /// In this term, the lease must not expire before this time.
    durable_state_of: (u64, Time),
    /// A renewal is committed at or before this index, and may not be applied yet.
    renewed_by: u64,
    /// When the lease ended, and whether it expired.
    died: Option<(Time, bool)>,
}

impl Life {
    fn includes(&self, moment: Time) -> bool {
        self.born < moment && self.died.is_none_or(|(died, _)| died > moment)
    }
}

/// All lifetimes of all leases.
#[derive(Default)]
pub struct Lives(BTreeMap<i64, Vec<Life>>);

impl Lives {
    pub fn begin(&mut self, now: Time, id: i64, ttl_s: i64) {
        let promised = now + shortest(ttl_s);
        let life = Life {
            born: now,
            ttl_s,
            promised,
            durable_state_of: (0, 0),
            renewed_by: 0,
            died: None,
        };
        self.0.entry(id).or_default().push(life);
    }

    /// Ends a lease, which expired in the term `expired` or was revoked.
    pub fn end(&mut self, now: Time, id: i64, expired: Option<u64>) {
        let life = self.0.get_mut(&id).and_then(|lives| lives.last_mut());
        let life = life.expect("what ends has begun");
        if let Some(term) = expired {
            assert!(now >= life.promised, "lease {id} expired early, at {now}: {life:?}");
            let (promised_in, until) = life.durable_state_of;
            assert!(
                promised_in != term || now >= until,
                "lease {id} expired early in term {term}, at {now}: {life:?}"
            );
        }
        life.died = Some((now, expired.is_some()));
    }

    /// Records that a renewal of the lease is committed at or before the index `commit`.
    pub fn renewal_committed(&mut self, id: i64, commit: u64) {
        if let Some(life) = self.0.get_mut(&id).and_then(|lives| lives.last_mut()) {
            life.renewed_by = life.renewed_by.max(commit);
        }
    }

    /// Checks a checkpoint of a lease's remaining TTL, from which the next leader counts. The
    /// remaining TTL must cover what was promised, except for the extra ticks that every expiry
    /// waits. A checkpoint before a committed renewal need not: every later leader applies both
    /// before it counts.
    pub fn written_down(&self, now: Time, index: u64, id: i64, remaining_s: i64) {
        let life = self.0.get(&id).and_then(|lives| lives.last());
        let life = life.expect("what is written down has begun");
        let until = now + shortest(remaining_s) + SLACK_TICKS * TICK;
        let is_replaced = index < life.renewed_by;
        assert!(until >= life.promised || is_replaced, "lease {id} is to end at {until}: {life:?}");
    }

    /// Records that the leader of `term` answered a keep-alive now that had arrived at `arrived`.
    /// The leader's ticks have the length `tick`.
    pub fn promised(&mut self, (now, arrived): (Time, Time), (term, tick): (u64, Time), id: i64) {
        let lives = self.0.entry(id).or_default();
        // If the lease was granted again since, the later lifetime may be the one renewed.
        let granted_since = lives.iter().any(|life| life.born >= arrived);
        let Some(life) = lives.iter_mut().find(|life| life.includes(arrived)) else {
            assert!(granted_since, "lease {id} was gone at {arrived} and was said to exist");
            return;
        };
        let until = arrived + shortest(life.ttl_s);
        life.promised = life.promised.max(until);
        let ticks = life.ttl_s.unsigned_abs() * (SECOND / TICK);
        life.durable_state_of = (term, now + ticks * tick);
        if let Some((died, true)) = life.died
            && !granted_since
        {
            assert!(died >= until, "lease {id}, renewed at {arrived}, had expired: {life:?}");
        }
    }

    /// Checks an answer "no such lease" to a question that had arrived at `arrived`.
    pub fn said_absent(&mut self, id: i64, arrived: Time) {
        let lives = self.0.get(&id).into_iter().flatten();
        for life in lives.filter(|life| life.includes(arrived)) {
            assert!(life.died.is_some(), "lease {id} was said not to exist: {life:?}");
        }
    }
}
