//! The rule of `revert` and `import` for keys with a lease. Such keys are locks and registrations:
//! deleting one admits a second holder, and one that comes back without its lease stays for ever.
//!
//! Attaching a lease changes a key's revision, on which a `Plan` makes its write conditional. So a
//! decision still holds when the key is written.

use std::collections::HashMap;

use crate::{
    client::Client,
    error::Result,
    lease,
    output::{keys, note},
};

/// Maximum number of leases whose state is remembered.
const KNOWN_LEASES: usize = 10_000;

/// Options that let a command change keys with a lease.
#[derive(Debug, Clone, Copy, clap::Args)]
pub struct LeaseRule {
    /// Also change and delete keys with a lease, which can break a held lock. A key keeps its
    /// present lease, or else gets its old one if that lives.
    #[arg(long)]
    with_leased: bool,
    /// Also put back keys whose lease has ended. They come back without a lease, for good.
    #[arg(long)]
    expired: bool,
}

/// Applies the rule to one key after another, and counts those that it leaves alone.
pub struct LeaseGuard {
    rule: LeaseRule,
    /// Whether each lease that was looked up is alive.
    known: HashMap<i64, bool>,
    leased: u64,
    expired: u64,
}

impl LeaseGuard {
    pub fn new(rule: LeaseRule) -> Self {
        Self { rule, known: HashMap::new(), leased: 0, expired: 0 }
    }

    /// Returns the lease that a changed key gets, or `None` if the key is left alone. `present` is
    /// its lease in the cluster, and `old` that of the version that comes back; 0 means none.
    pub async fn decide(
        &mut self,
        client: &mut Client,
        present: i64,
        old: i64,
    ) -> Result<Option<i64>> {
        if present == 0 && old == 0 {
            return Ok(Some(0));
        }
        if present == 0 && !self.is_alive(client, old).await? {
            self.expired += u64::from(!self.rule.expired);
            return Ok(self.rule.expired.then_some(0));
        }
        self.leased += u64::from(!self.rule.with_leased);
        Ok(self.rule.with_leased.then_some(if present == 0 { old } else { present }))
    }

    async fn is_alive(&mut self, client: &mut Client, id: i64) -> Result<bool> {
        if let Some(is_alive) = self.known.get(&id) {
            return Ok(*is_alive);
        }
        if self.known.len() == KNOWN_LEASES {
            self.known.clear();
        }
        let is_alive = lease::inspect(client, id, false).await?.is_some();
        self.known.insert(id, is_alive);
        Ok(is_alive)
    }

    /// Says how many keys were left alone, and why.
    pub fn note_skipped(&self) {
        for (count, reason) in [
            (self.leased, "with a lease; see --with-leased"),
            (self.expired, "whose lease has ended; see --expired"),
        ] {
            if count > 0 {
                note(&format!("left alone {} {reason}", keys(count)));
            }
        }
    }
}
