//! Ends open connections whose certificate would now be refused.
//!
//! A handshake registers the chain of the other side, and that is all that a connection pays. The
//! port's monitor verifies each distinct chain again when the authorities or the revocation list
//! have changed, and when its time is over.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
};

use metastore_x509::{Chain, Usage};
use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;
use tokio::sync::watch;

type Signal = watch::Sender<Option<String>>;

/// Signal that the certificate at the other end of a connection is no longer valid. Clones share
/// it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Lapse(Arc<Signal>);

impl Lapse {
    /// Returns whether a certificate has lapsed.
    pub(crate) fn has_occurred(&self) -> bool {
        self.0.borrow().is_some()
    }

    /// Waits until a certificate has lapsed, and returns the reason.
    pub(crate) async fn occurred(self) -> String {
        let mut reason = self.0.subscribe();
        // The wait cannot fail, because `self` is a sender.
        let reason = reason.wait_for(Option::is_some).await;
        reason.ok().and_then(|reason| reason.clone()).unwrap_or_default()
    }
}

/// Chain as it was presented, and the usage for which it was accepted.
type Presented = (Usage, Vec<CertificateDer<'static>>);

/// Chains of the other sides of open connections.
#[derive(Debug, Default)]
// A lock because every connection has a task. Never held during a verification.
pub(super) struct OpenChains(Mutex<HashMap<Arc<Presented>, Holders>>);

#[derive(Debug, Default)]
struct Holders {
    /// Signals of the connections, by their addresses in memory.
    signals: HashMap<usize, Weak<Signal>>,
    standing: Standing,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Standing {
    /// Only the handshake has verified it, perhaps with files that have changed since.
    #[default]
    New,
    /// Valid up to this Unix time, unless the files change.
    ValidUntil(i64),
    /// Refused once. A file that was just being written may have lacked its authority.
    Doubted,
}

/// Chain whose connections were told to end.
#[derive(Debug)]
pub(super) struct Lapsed {
    pub(super) chain: Chain,
    pub(super) reason: String,
}

impl OpenChains {
    /// Registers a chain until all clones of `lapse` are dropped.
    pub(super) fn register(
        &self,
        usage: Usage,
        chain: Vec<CertificateDer<'static>>,
        lapse: &Lapse,
    ) {
        let mut open = self.0.lock();
        let signals = &mut open.entry(Arc::new((usage, chain))).or_default().signals;
        // Also here, so that the memory is bounded without a monitor.
        if signals.len() == signals.capacity() {
            signals.retain(|_, signal| signal.strong_count() > 0);
        }
        signals.insert(Arc::as_ptr(&lapse.0).addr(), Arc::downgrade(&lapse.0));
    }

    /// Verifies the chains whose standing may have changed, and ends the connections of those that
    /// fail for the second time in a row. `verify` returns the last second in which one is valid.
    pub(super) fn review(
        &self,
        now: i64,
        have_files_changed: bool,
        verify: impl Fn(&Chain, Usage) -> Result<i64, String>,
    ) -> Vec<Lapsed> {
        let mut lapsed = Vec::new();
        for presented in self.due(now, have_files_changed) {
            let (usage, certificates) = &*presented;
            let Some((leaf, intermediates)) = certificates.split_first() else { continue };
            // The handshake has parsed the same bytes.
            let Ok(chain) = Chain::parse(leaf, intermediates) else { continue };
            let verdict = verify(&chain, *usage);
            let mut open = self.0.lock();
            let Some(holders) = open.get_mut(&presented) else { continue };
            match verdict {
                Ok(last_second) => holders.standing = Standing::ValidUntil(last_second),
                Err(_) if holders.standing != Standing::Doubted => {
                    holders.standing = Standing::Doubted;
                }
                Err(reason) => {
                    for signal in holders.signals.values().filter_map(Weak::upgrade) {
                        signal.send_replace(Some(reason.clone()));
                    }
                    open.remove(&presented);
                    lapsed.push(Lapsed { chain, reason });
                }
            }
        }
        lapsed
    }

    /// Forgets the chains without connections, and returns those that need a verification.
    fn due(&self, now: i64, have_files_changed: bool) -> Vec<Arc<Presented>> {
        let mut open = self.0.lock();
        open.retain(|_, holders| holders.signals.values().any(|signal| signal.strong_count() > 0));
        let due = open.iter().filter(|(_, holders)| match holders.standing {
            Standing::ValidUntil(last_second) => {
                (have_files_changed && !mutant!(KeepRevokedConnections)) || now > last_second
            }
            Standing::New | Standing::Doubted => true,
        });
        due.map(|(presented, _)| Arc::clone(presented)).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    fn chain() -> Vec<CertificateDer<'static>> {
        let made = rcgen::generate_simple_self_signed(["store".to_owned()]);
        vec![made.expect("a certificate").cert.der().clone()]
    }

    #[test]
    fn a_chain_is_verified_only_when_its_standing_may_have_changed() {
        let open = OpenChains::default();
        let chain = chain();
        let connections = [Lapse::default(), Lapse::default()];
        connections.iter().for_each(|lapse| open.register(Usage::Client, chain.clone(), lapse));
        let verifications = |now, have_files_changed| {
            let count = Cell::new(0);
            open.review(now, have_files_changed, |_, _| {
                count.set(count.get() + 1);
                Ok(100)
            });
            count.get()
        };
        assert_eq!(verifications(1, false), 1, "once for both connections");
        assert_eq!(verifications(100, false), 0);
        assert_eq!(verifications(100, true), 1);
        assert_eq!(verifications(101, false), 1);
        drop(connections);
        assert_eq!(verifications(101, true), 0);
    }

    #[test]
    fn connections_end_after_two_refusals_in_a_row() {
        let open = OpenChains::default();
        let lapse = Lapse::default();
        open.register(Usage::Client, chain(), &lapse);
        for (is_valid, has_ended) in [(false, false), (true, false), (false, false), (false, true)]
        {
            open.review(1, true, |_, _| if is_valid { Ok(100) } else { Err("revoked".to_owned()) });
            assert_eq!(lapse.has_occurred(), has_ended);
        }
    }
}
