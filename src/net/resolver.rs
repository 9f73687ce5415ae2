//! Resolves the host names of peers, also while DNS is slow or silent.
//!
//! Nothing can cancel `getaddrinfo`, and it waits 5 s for each dead name server, which is longer than
//! an attempt to connect lasts. So attempts share their lookups, and an answer that came
//! too late for one attempt serves the next.
//!
//! Calls to a connected peer never wait: the address of the open stream comes first. But the name may
//! have moved while that address keeps its connections and takes no new ones, as a draining proxy
//! does. So they start lookups too, and fall back on the last answer.

use std::{
    collections::HashMap,
    io, iter,
    net::{SocketAddr, ToSocketAddrs as _},
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use rand::seq::IteratorRandom as _;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use tokio::{sync::watch, task::spawn_blocking};

/// Number of names from which on finished lookups are forgotten, far more than a cluster has members.
const MAX_NAMES: usize = 64;

/// Time before another lookup of a name, for each one that hangs. So a lost packet costs little, and
/// lookups that hang for a minute hold about eleven threads.
const RETRY_AFTER: Duration = Duration::from_millis(500);

/// Minimum time for which an answer is used. It covers the calls of one step, such as a join, which
/// would otherwise all have to be lucky while DNS loses packets.
const MIN_FRESH: Duration = Duration::from_secs(2);

/// Blocking function that returns the addresses of a name, with port 0.
type LookUp = dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync;

/// Lookups by host name. Clones share them.
#[derive(Clone)]
pub(super) struct Lookups {
    look_up: Arc<LookUp>,
    // Needs a lock, because each connection has a task. Never held during a lookup.
    hosts: Arc<Mutex<HashMap<String, Host>>>,
}

/// Lookups of one name.
#[derive(Default)]
struct Host {
    /// Start of the newest lookup.
    asked: Option<Instant>,
    answer: watch::Sender<Option<Answer>>,
}

/// Result of the newest lookup that has finished.
struct Answer {
    /// Start of that lookup.
    asked: Instant,
    found: Result<Vec<SocketAddr>, String>,
    /// Time until which callers may use the addresses, instead of waiting for the next answer.
    fresh_until: Instant,
}

impl Host {
    /// Returns whether a lookup runs that is recent enough to be shared.
    fn is_pending(&self, now: Instant) -> bool {
        let answered = self.answer.borrow().as_ref().map(|answer| answer.asked);
        // Each thread holds a clone of the sender.
        let running = self.answer.sender_count() as u32 - 1;
        answered < self.asked && self.asked.is_some_and(|asked| now < asked + RETRY_AFTER * running)
    }
}

impl Default for Lookups {
    fn default() -> Self {
        let look_up = |name: &str| (name, 0).to_socket_addrs().map(Vec::from_iter);
        Self { look_up: Arc::new(look_up), hosts: Arc::default() }
    }
}

impl Lookups {
    /// Returns the addresses of a name, with port 0.
    ///
    /// # Errors
    /// Returns the system's reason if the lookup fails.
    pub(super) async fn addresses(
        &self,
        name: &str,
        now: Instant,
    ) -> Result<Vec<SocketAddr>, String> {
        let mut answers = self.refresh(name, now);
        let is_usable = |answer: &Answer| answer.found.is_ok() && now < answer.fresh_until;
        if !answers.borrow().as_ref().is_some_and(is_usable) {
            answers.changed().await.map_err(|_| "the lookup was cancelled")?;
        }
        last_found(&answers)
    }

    /// Returns the addresses that the last finished lookup of a name has found, and starts none.
    pub(super) fn last_addresses(&self, name: &str) -> Vec<SocketAddr> {
        let answers = self.hosts.lock().get(name).map(|host| host.answer.subscribe());
        answers.and_then(|answers| last_found(&answers).ok()).unwrap_or_default()
    }

    /// Starts a lookup of a name unless one is pending. Returns a receiver that sees its answer as a change.
    fn refresh(&self, name: &str, now: Instant) -> watch::Receiver<Option<Answer>> {
        let mut hosts = self.hosts.lock();
        if hosts.len() >= MAX_NAMES && !hosts.contains_key(name) {
            hosts.retain(|_, host| host.is_pending(now));
        }
        let host = hosts.entry(name.to_owned()).or_default();
        // Subscribes before the check, so that no answer slips in between.
        let answers = host.answer.subscribe();
        if host.is_pending(now) {
            return answers;
        }
        // Callers read the clock before they take the lock, and answers are ordered by this time.
        let asked = host.asked.map_or(now, |earlier| earlier.max(now));
        host.asked = Some(asked);
        let sender = host.answer.clone();
        let look_up = Arc::clone(&self.look_up);
        let name = name.to_owned();
        spawn_blocking(move || {
            let found = look_up(&name).map_err(|error| error.to_string());
            // Outlasts the next lookup if that is as slow.
            let fresh_until = Instant::now() + MIN_FRESH.max(2 * asked.elapsed());
            sender.send_if_modified(|last| {
                let is_newest = last.as_ref().is_none_or(|last| last.asked <= asked);
                if is_newest {
                    *last = Some(Answer { asked, found, fresh_until });
                }
                is_newest
            })
        });
        answers
    }
}

/// Returns the last result for a name, however old it is; no addresses before the first one.
fn last_found(answers: &watch::Receiver<Option<Answer>>) -> Result<Vec<SocketAddr>, String> {
    answers.borrow().as_ref().map_or(Ok(Vec::new()), |answer| answer.found.clone())
}

/// Resolver for the calls of one pool of connections.
pub(super) struct Resolver {
    /// Address of the open stream to the peer, if the pool belongs to one.
    pub known: Option<SocketAddr>,
    pub lookups: Lookups,
}

impl Resolve for Resolver {
    /// Returns the addresses to try, in order. hyper replaces port 0 with that of the URL (`set_port`).
    fn resolve(&self, name: Name) -> Resolving {
        let known = self.known;
        let lookups = self.lookups.clone();
        Box::pin(async move {
            let Some(known) = known else {
                let found = lookups.addresses(name.as_str(), Instant::now()).await?;
                return Ok(Box::new(found.into_iter()) as Addrs);
            };
            let answers = lookups.refresh(name.as_str(), Instant::now());
            let found = last_found(&answers).into_iter().flatten();
            // Takes only one, because hyper divides the timeout among all (`ConnectingTcpRemote`).
            let fallback = found.filter(|other| other.ip() != known.ip()).choose(&mut rand::rng());
            Ok(Box::new(iter::once(known).chain(fallback)) as Addrs)
        })
    }
}

#[cfg(test)]
mod tests {
    use std::{pin::pin, sync::mpsc};

    use futures_util::{FutureExt as _, poll};
    use metastore_harness::testing::eventually;

    use super::*;

    const NAME: &str = "store-1";

    /// Duration of a slow lookup, far longer than a test runs.
    const DELAY: Duration = Duration::from_secs(1000);

    fn address(host: u8) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, host], 0))
    }

    /// Returns lookups that each wait for one answer, and fail once the sender is dropped.
    fn scripted() -> (Lookups, mpsc::Sender<SocketAddr>) {
        let (dns, answers) = mpsc::channel();
        let answers = Mutex::new(answers);
        let look_up = move |_: &str| {
            answers.lock().recv().map(|found| vec![found]).map_err(|_| io::Error::other("no host"))
        };
        (Lookups { look_up: Arc::new(look_up), hosts: Arc::default() }, dns)
    }

    #[tokio::test]
    async fn attempts_share_one_lookup() {
        let (lookups, dns) = scripted();
        let now = Instant::now();
        let mut first = pin!(lookups.addresses(NAME, now));
        let mut second = pin!(lookups.addresses(NAME, now));
        assert!(poll!(&mut first).is_pending() && poll!(&mut second).is_pending());
        assert_eq!(lookups.hosts.lock()[NAME].answer.sender_count(), 2, "the host and one thread");
        dns.send(address(2)).unwrap();
        drop(dns);
        assert_eq!(first.await, Ok(vec![address(2)]));
        assert_eq!(second.await, Ok(vec![address(2)]));
        assert_eq!(lookups.addresses(NAME, now + DELAY).await, Err("no host".to_owned()));
    }

    #[tokio::test]
    async fn a_late_answer_serves_later_attempts_for_a_while() {
        let (lookups, dns) = scripted();
        let attempt = |at| lookups.addresses(NAME, at).now_or_never();
        let now = Instant::now();
        assert_eq!(attempt(now.checked_sub(DELAY).unwrap()), None);
        let mut answers = lookups.hosts.lock()[NAME].answer.subscribe();
        dns.send(address(2)).unwrap();
        answers.changed().await.unwrap();
        assert_eq!(attempt(now + DELAY), Some(Ok(vec![address(2)])));
        assert_eq!(attempt(now + 3 * DELAY), None);
    }

    #[tokio::test]
    async fn a_known_address_comes_first_and_waits_for_no_lookup() {
        let (lookups, dns) = scripted();
        let resolver = Resolver { known: Some(address(1)), lookups: lookups.clone() };
        let attempt = || resolver.resolve(NAME.parse().unwrap()).now_or_never().unwrap().unwrap();
        assert!(attempt().eq([address(1)]));
        let mut answers = lookups.hosts.lock()[NAME].answer.subscribe();
        dns.send(address(2)).unwrap();
        answers.changed().await.unwrap();
        assert!(attempt().eq([address(1), address(2)]));
    }

    #[tokio::test]
    async fn a_hanging_lookup_is_overtaken_and_its_answer_ignored() {
        let (broken, dns) = scripted();
        let repaired = Lookups { look_up: Arc::new(|_| Ok(vec![address(2)])), ..broken.clone() };
        let now = Instant::now();
        let answers = broken.refresh(NAME, now);
        repaired.refresh(NAME, now + RETRY_AFTER);
        eventually("the second answer", async || last_found(&answers).ok()?.pop()).await;
        drop(dns);
        let senders = || broken.hosts.lock()[NAME].answer.sender_count();
        eventually("the end of both threads", async || (senders() == 1).then_some(())).await;
        assert_eq!(last_found(&answers), Ok(vec![address(2)]));
    }

    #[tokio::test]
    async fn each_hanging_lookup_lengthens_the_pause_before_the_next() {
        let (lookups, _silent_dns) = scripted();
        let now = Instant::now();
        let threads_after = |pauses| {
            lookups.refresh(NAME, now + RETRY_AFTER * pauses);
            lookups.hosts.lock()[NAME].answer.sender_count() - 1
        };
        assert_eq!([0, 1, 2, 3, 4, 5, 6].map(threads_after), [1, 2, 2, 3, 3, 3, 4]);
    }

    #[tokio::test]
    async fn a_quick_answer_outlasts_a_lost_one() {
        let (lookups, dns) = scripted();
        let now = Instant::now();
        dns.send(address(2)).unwrap();
        let first = lookups.addresses(NAME, now).await;
        let a_second_later = lookups.addresses(NAME, now + Duration::from_secs(1));
        assert_eq!(a_second_later.now_or_never(), Some(first));
    }

    #[tokio::test]
    async fn the_last_addresses_cost_no_lookup() {
        let (lookups, dns) = scripted();
        assert_eq!(lookups.last_addresses(NAME), []);
        assert!(lookups.hosts.lock().is_empty());
        dns.send(address(2)).unwrap();
        lookups.addresses(NAME, Instant::now()).await.unwrap();
        // This lookup hangs.
        lookups.refresh(NAME, Instant::now());
        assert_eq!(lookups.last_addresses(NAME), [address(2)]);
    }

    #[tokio::test]
    async fn finished_lookups_do_not_pile_up() {
        let (lookups, dns) = scripted();
        for number in 0..2 * MAX_NAMES {
            dns.send(address(2)).unwrap();
            lookups.addresses(&format!("store-{number}"), Instant::now()).await.unwrap();
        }
        assert!(lookups.hosts.lock().len() <= MAX_NAMES);
    }
}
