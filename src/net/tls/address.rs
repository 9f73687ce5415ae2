//! Compares the address of a connecting peer with its certificate, as etcd does (`checkCertSAN` in
//! its `client/pkg/transport/listener_tls.go`).
//!
//! The comparison holds for the life of a connection, in etcd too. Meanwhile its result is reused
//! for the same names and address, so also for a renewed certificate. Each handshake still verifies
//! the certificate itself. Unlike etcd's members, these open new connections for each leader, and
//! would otherwise need DNS for a failover.
//!
//! A peer that fails the comparison can say nothing, but its certificate still shows that it runs. So
//! its claim is kept for `--force-new-cluster`, which must not take that peer for stopped.

use std::{
    collections::{HashMap, HashSet},
    fmt,
    future::ready,
    net::IpAddr,
    sync::{Arc, Weak},
    time::Instant,
};

use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;

use super::reverse_lookup::has_name;
use crate::net::resolver::Lookups;

/// Number of a certificate's names that are looked up at once, so that one that hangs delays no other.
const MAX_LOOKUPS: usize = 16;

/// Maximum number of unproven claims that are kept. One is enough to stop a force.
const MAX_UNPROVEN: usize = 32;

/// All inputs of the comparison.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Claim {
    /// Addresses in the certificate.
    pub addresses: Vec<IpAddr>,
    /// Host names in the certificate.
    pub dns_names: Vec<String>,
    /// Address from which the peer connects.
    pub from: IpAddr,
}

impl fmt::Display for Claim {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let addresses = self.addresses.iter().map(IpAddr::to_string);
        let hosts = Vec::from_iter(self.dns_names.iter().cloned().chain(addresses));
        write!(out, "{} with a certificate for {hosts:?}", self.from)
    }
}

/// Proof that a claim has passed the comparison. Each connection with that claim holds it.
pub(crate) struct AddressProof;

/// Proofs that open connections hold, and the claims that lack one.
#[derive(Default)]
pub(super) struct AddressProofs {
    // Both need a lock, because every connection has a task. Never held during a lookup.
    held: Mutex<HashMap<Claim, Weak<AddressProof>>>,
    unproven: Mutex<HashSet<Claim>>,
    lookups: Lookups,
}

impl AddressProofs {
    /// Returns the proof of an open connection, or else [`check`]s the claim.
    pub(super) async fn prove(&self, claim: Claim) -> Result<Arc<AddressProof>, String> {
        if let Some(proof) = self.held.lock().get(&claim).and_then(Weak::upgrade) {
            return Ok(proof);
        }
        // Noted first, because a lookup may hang for longer than a force waits.
        self.note_unproven(&claim);
        check(&self.lookups, &claim.addresses, &claim.dns_names, claim.from).await?;
        self.unproven.lock().remove(&claim);
        let mut proofs = self.held.lock();
        proofs.retain(|_, proof| proof.strong_count() > 0);
        // Another connection may have been checked meanwhile, and may last longer.
        let shared = proofs.entry(claim).or_default();
        let proof = shared.upgrade().unwrap_or_else(|| Arc::new(AddressProof));
        *shared = Arc::downgrade(&proof);
        Ok(proof)
    }

    /// Returns the claims whose last comparison has failed, or has not ended.
    pub(super) fn unproven(&self) -> HashSet<Claim> {
        self.unproven.lock().clone()
    }

    fn note_unproven(&self, claim: &Claim) {
        let mut unproven = self.unproven.lock();
        if unproven.len() < MAX_UNPROVEN {
            unproven.insert(claim.clone());
        }
    }
}

/// Checks that a peer may connect from this address: its certificate names the address, or a host
/// name of it, or neither addresses nor host names.
///
/// # Errors
/// Returns the reason, as Go words it.
async fn check(
    lookups: &Lookups,
    addresses: &[IpAddr],
    dns_names: &[String],
    address: IpAddr,
) -> Result<(), String> {
    if (addresses.is_empty() && dns_names.is_empty()) || addresses.contains(&address) {
        return Ok(());
    }
    if dns_names.is_empty() {
        let valid: Vec<_> = addresses.iter().map(IpAddr::to_string).collect();
        let valid = valid.join(", ");
        return Err(format!("x509: certificate is valid for {valid}, not {address}"));
    }
    // A wildcard has no address, so only the name of the address can match it.
    let hosts = dns_names.iter().filter(|name| !name.starts_with("*."));
    let hosts: Vec<_> = hosts.map(|name| leads_to(lookups, name, address)).collect();
    if stream::iter(hosts).buffer_unordered(MAX_LOOKUPS).any(ready).await {
        return Ok(());
    }
    if has_name(address, |name| dns_names.iter().any(|pattern| matches(pattern, name))).await {
        return Ok(());
    }
    Err(format!("tls: {address:?} does not match any of DNSNames {dns_names:?}"))
}

async fn leads_to(lookups: &Lookups, name: &str, address: IpAddr) -> bool {
    let found = lookups.addresses(name, Instant::now()).await;
    found.is_ok_and(|found| found.iter().any(|found| found.ip().to_canonical() == address))
}

fn matches(pattern: &str, name: &str) -> bool {
    let pattern = pattern.to_ascii_lowercase();
    match pattern.strip_prefix('*') {
        Some(suffix) if suffix.starts_with('.') => name.ends_with(suffix),
        _ => name == pattern,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_certificate_must_name_the_address_or_a_host_name_of_it() {
        let lookups = Lookups::default();
        let here = IpAddr::from([127, 0, 0, 1]);
        let elsewhere = IpAddr::from([10, 0, 0, 1]);
        assert_eq!(check(&lookups, &[], &[], here).await, Ok(()));
        assert_eq!(check(&lookups, &[elsewhere, here], &[], here).await, Ok(()));
        assert_eq!(check(&lookups, &[elsewhere], &["localhost".to_owned()], here).await, Ok(()));
        let other = check(&lookups, &[elsewhere], &[], here).await;
        let told = "x509: certificate is valid for 10.0.0.1, not 127.0.0.1";
        assert_eq!(other, Err(told.to_owned()));
    }

    #[tokio::test]
    async fn a_proof_covers_one_claim_while_it_is_held() {
        let here = IpAddr::from([127, 0, 0, 1]);
        let elsewhere = IpAddr::from([10, 0, 0, 1]);
        let claim = |named, from| Claim { addresses: vec![named], dns_names: Vec::new(), from };
        let proofs = AddressProofs::default();
        let proof = proofs.prove(claim(here, here)).await.unwrap();
        assert!(Arc::ptr_eq(&proof, &proofs.prove(claim(here, here)).await.unwrap()));
        assert!(proofs.prove(claim(here, elsewhere)).await.is_err());
        assert!(proofs.prove(claim(elsewhere, here)).await.is_err());
        drop(proof);
        proofs.prove(claim(elsewhere, elsewhere)).await.unwrap();
        assert!(!proofs.held.lock().contains_key(&claim(here, here)));
    }

    #[tokio::test]
    async fn a_bounded_number_of_failed_claims_is_kept() {
        let named = IpAddr::from([10, 0, 0, 0]);
        let claim = |last_byte| Claim {
            addresses: vec![named],
            dns_names: Vec::new(),
            from: IpAddr::from([10, 0, 0, last_byte]),
        };
        let proofs = AddressProofs::default();
        proofs.prove(claim(0)).await.unwrap();
        assert!(proofs.prove(claim(1)).await.is_err());
        assert_eq!(proofs.unproven(), HashSet::from([claim(1)]));
        for last_byte in 2..100 {
            assert!(proofs.prove(claim(last_byte)).await.is_err());
        }
        assert_eq!(proofs.unproven().len(), MAX_UNPROVEN);
    }

    #[test]
    fn a_wildcard_matches_by_its_suffix() {
        assert!(matches("*.Example.com", "a.b.example.com"));
        assert!(!matches("*.example.com", "example.com"));
        assert!(!matches("*example.com", "my-example.com"));
        assert!(matches("Store-1", "store-1"));
    }
}
