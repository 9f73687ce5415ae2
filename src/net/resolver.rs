//! Resolves the host name of a connected peer without waiting for DNS.
//!
//! The address of the open stream comes first. But the name may have moved while that address keeps
//! its connections and takes no new ones, as a draining proxy does. So each attempt to connect starts
//! a lookup in the background, and later attempts fall back on its answer.

use std::{
    collections::HashMap,
    future::ready,
    io, iter,
    net::{SocketAddr, ToSocketAddrs as _},
    sync::Arc,
};

use parking_lot::Mutex;
use rand::seq::IteratorRandom as _;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use tokio::task::spawn_blocking;

/// Number of names from which on finished lookups are forgotten, far more than a cluster has members.
const MAX_NAMES: usize = 64;

/// Lookups by host name and port. Clones share them.
#[derive(Clone, Default)]
// Needs a lock, because each lookup has a thread. Never held during a lookup.
pub(super) struct Lookups(Arc<Mutex<HashMap<(String, u16), Lookup>>>);

#[derive(Default)]
struct Lookup {
    last_answer: Vec<SocketAddr>,
    is_running: bool,
}

impl Lookups {
    /// Returns the last answer for a host, and starts `look_up` unless a lookup of it runs. Nothing
    /// can cancel `getaddrinfo`, so with silent DNS further ones would take all threads from reads.
    fn refresh(
        &self,
        host: (String, u16),
        look_up: impl FnOnce(&(String, u16)) -> io::Result<Vec<SocketAddr>> + Send + 'static,
    ) -> Vec<SocketAddr> {
        let mut lookups = self.0.lock();
        if lookups.len() >= MAX_NAMES {
            lookups.retain(|_, lookup| lookup.is_running);
        }
        let lookup = lookups.entry(host.clone()).or_default();
        if !std::mem::replace(&mut lookup.is_running, true) {
            let shared = self.clone();
            spawn_blocking(move || {
                let last_answer = look_up(&host).unwrap_or_default();
                shared.0.lock().insert(host, Lookup { last_answer, is_running: false });
            });
        }
        lookup.last_answer.clone()
    }
}

/// Resolver that puts a known address before one from DNS.
pub(super) struct KnownAddressFirst {
    pub known: SocketAddr,
    pub lookups: Lookups,
}

impl Resolve for KnownAddressFirst {
    fn resolve(&self, name: Name) -> Resolving {
        let host = (name.as_str().to_owned(), self.known.port());
        let found = self.lookups.refresh(host, |host| host.to_socket_addrs().map(Vec::from_iter));
        // Takes only one, because hyper divides the timeout among all (`ConnectingTcpRemote`).
        let others = found.into_iter().filter(|address| *address != self.known);
        let fallback = others.choose(&mut rand::rng());
        Box::pin(ready(Ok(Box::new(iter::once(self.known).chain(fallback)) as Addrs)))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use metastore_harness::testing::eventually;

    use super::*;

    #[tokio::test]
    async fn a_slow_lookup_holds_one_thread_and_its_late_answer_counts() {
        let lookups = Lookups::default();
        let host = || ("store-1".to_owned(), 2380);
        let (answer, answered) = mpsc::channel();
        assert_eq!(lookups.refresh(host(), move |_| Ok(answered.recv().unwrap())), []);

        let (start, started) = mpsc::channel();
        lookups.refresh(host(), move |_| {
            start.send(()).unwrap();
            Ok(Vec::new())
        });
        assert!(started.recv().is_err(), "a second lookup has run");

        let address = SocketAddr::from(([127, 0, 0, 2], 2380));
        answer.send(vec![address]).unwrap();
        let last_answer = async || lookups.refresh(host(), |_| Ok(Vec::new())).pop();
        assert_eq!(eventually("the late answer", last_answer).await, address);
    }
}
