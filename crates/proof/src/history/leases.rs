//! Checks that no lease expires early.

use super::{Store, Time, order::Sightings};
use crate::Figures;

const NANOS_PER_SECOND: u64 = 1_000_000_000;

/// Lease with one key. It is never revoked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaseLife {
    /// The lease's ID.
    pub id: i64,
    /// The lease's key, which no other lease ever had.
    pub key: String,
    /// Whether the put that attached the key was acknowledged.
    pub attached: bool,
    /// For each acknowledged grant and renewal: the time of the request, and the TTL in seconds
    /// that counts from then on.
    pub renewals: Vec<(Time, u64)>,
    /// Time at which a client learned that the lease no longer exists.
    pub gone: Option<Time>,
}

/// Checks all leases.
pub fn check(leases: &[LeaseLife], store: &Store, sightings: &Sightings, figures: &Figures) {
    for life in leases {
        let deletion = store.deletion(&life.key);
        let deleted = deletion.and_then(|revision| sightings.first(revision));
        let seen = deleted.into_iter().chain(life.gone).min();
        let until = |(from, seconds): &(Time, u64)| from + seconds * NANOS_PER_SECOND;
        let promised = life.renewals.iter().map(until).max();
        if let (Some(seen), Some(promised)) = (seen, promised)
            && seen < promised
        {
            let early = (promised - seen) as f64 / NANOS_PER_SECOND as f64;
            figures.violation(format!("a lease ended {early:.3} s early: {life:?}"));
        }
        if life.attached && deletion.is_none() {
            figures.violation(format!("a lease that nobody renews has not ended: {life:?}"));
        }
        figures.count("leases", 1);
    }
}
