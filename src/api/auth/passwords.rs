//! Hashes and checks passwords with bcrypt, away from the threads that answer requests.
//!
//! A password waits for four turns, each of which is given in the order of arrival: that of its
//! connection, of its user at its address, of its address, and of a processor. So many passwords
//! from one source delay another source by only one of them. After a wrong password the turn of that
//! user at that address stays taken for a moment. That slows guessing, and locks no account.
//!
//! Recent verdicts are remembered. So clients that repeat an outdated password take no turns from
//! those that have the new one.

use std::{
    fmt,
    net::IpAddr,
    sync::{Arc, OnceLock},
    thread::available_parallelism,
    time::{Duration, Instant},
};

use aws_lc_rs::hmac;
use bytes::Bytes;
use quick_cache::sync::Cache;
use tokio::{
    runtime,
    sync::{Mutex, OwnedMutexGuard, Semaphore},
    task::spawn_blocking,
    time::sleep,
};

use crate::api::{budget::Client, registry::Registry};

/// Maximum number of passwords whose last check is remembered.
const MAX_REMEMBERED: usize = 4_096;

/// Maximum length of a password in bytes. bcrypt ignores what follows.
const MAX_PASSWORD_BYTES: usize = 72;

/// Time after a wrong password until the next one for that user from that address is checked.
const PAUSE_AFTER_WRONG: Duration = Duration::from_millis(200);

/// Keyed hash of a user's name and an address, and perhaps of a password.
type Fingerprint = [u8; 32];

/// Hashes and checks passwords. Clones share their state.
#[derive(Clone)]
pub(super) struct Passwords(Arc<HasherState>);

struct HasherState {
    cost: u32,
    /// Limits the processors that are busy with passwords. A check takes about 50 ms of one.
    turns: Arc<Semaphore>,
    address_turns: Registry<Option<IpAddr>, Mutex<()>>,
    user_turns: Registry<Fingerprint, Mutex<()>>,
    /// Hash for names that no user has, so that the time of an answer does not reveal which exist.
    decoy: OnceLock<String>,
    /// Random key of the fingerprints below. Whoever reads the memory of this process still has to
    /// guess passwords, and needs this key for it.
    key: hmac::Key,
    /// Verdicts by the fingerprints of their passwords; curl sends the password with every request.
    /// They count only at the address that has sent them.
    verdicts: Cache<Fingerprint, Verdict>,
    /// Time of the last new password for a user from an address. For a moment after it even a right
    /// one waits for its turn, because a quick answer would confirm a guess that has waited for none.
    last_guesses: Cache<Fingerprint, Instant>,
    /// Time for which a verdict is remembered.
    ttl: Duration,
}

#[derive(Clone)]
struct Verdict {
    is_right: bool,
    /// Stored hash that the password was compared with.
    hash: Option<Bytes>,
    until: Instant,
}

/// Turn of a user at an address. Unless its password was right, it stays taken for a moment, also
/// when its client has left.
struct UserTurn(Option<OwnedMutexGuard<()>>);

impl UserTurn {
    fn release(mut self) {
        self.0 = None;
    }
}

impl Drop for UserTurn {
    fn drop(&mut self) {
        if let (Some(turn), Ok(runtime)) = (self.0.take(), runtime::Handle::try_current()) {
            runtime.spawn(async move {
                sleep(PAUSE_AFTER_WRONG).await;
                drop(turn);
            });
        }
    }
}

impl fmt::Debug for Passwords {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Passwords").field("cost", &self.0.cost).finish_non_exhaustive()
    }
}

/// Reason why a password has no hash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HashError {
    TooLong,
    /// The node is stopping.
    Stopped,
}

impl Passwords {
    pub(super) fn new(cost: u32, ttl: Duration) -> Self {
        let processors = available_parallelism().map_or(1, usize::from);
        Self(Arc::new(HasherState {
            cost,
            turns: Arc::new(Semaphore::new((processors / 2).max(1))),
            address_turns: Registry::default(),
            user_turns: Registry::default(),
            decoy: OnceLock::new(),
            key: hmac::Key::new(hmac::HMAC_SHA256, &rand::random::<[u8; 32]>()),
            verdicts: Cache::new(MAX_REMEMBERED),
            last_guesses: Cache::new(MAX_REMEMBERED),
            ttl,
        }))
    }

    /// Returns the bcrypt hash of a new password.
    pub(super) async fn hash(
        &self,
        client: &Client,
        password: String,
    ) -> Result<String, HashError> {
        if password.len() > MAX_PASSWORD_BYTES {
            return Err(HashError::TooLong);
        }
        let cost = self.0.cost;
        let _connection_turn = client.password_turn().lock_owned().await;
        let hashed = self.run(client, move || bcrypt::hash(password, cost)).await;
        hashed.and_then(Result::ok).ok_or(HashError::Stopped)
    }

    /// Returns whether a password is the one of a stored hash; `None` stands for a user that does
    /// not exist. An empty password is never right, because it is what an unset variable yields.
    /// Returns `false` if the node is stopping.
    pub(super) async fn check(
        &self,
        client: &Client,
        user: &str,
        password: &str,
        stored: Option<Bytes>,
    ) -> bool {
        // bcrypt repeats a password with its final NUL, so NULs alone are the empty password too.
        let is_empty = password.bytes().all(|byte| byte == 0);
        let stored = stored.filter(|_| !is_empty || mutant!(EmptyPasswordLogsIn));
        let fingerprint = self.fingerprint(client, user, password);
        let source = self.fingerprint(client, user, "");
        match self.verdict(&fingerprint, &stored) {
            Some(true) if !self.is_guessed_at(&source) => return true,
            Some(_) => {}
            None => self.0.last_guesses.insert(source, Instant::now()),
        }
        // Boxed, so that it does not enlarge the future of every request.
        Box::pin(async {
            if self.verdict(&fingerprint, &stored) != Some(false) {
                let _connection_turn = client.password_turn().lock_owned().await;
                let user_turn = self.0.user_turns.get(source, Mutex::default).lock_owned().await;
                // A request before this one may have had the same password.
                match self.verdict(&fingerprint, &stored) {
                    Some(true) => return true,
                    Some(false) => {}
                    None => {
                        let turn = UserTurn(Some(user_turn));
                        let shared = Arc::clone(&self.0);
                        let password = password.to_owned();
                        let verify = move || shared.verify(&password, stored, fingerprint, turn);
                        return self.run(client, verify).await.unwrap_or(false);
                    }
                }
            }
            sleep(PAUSE_AFTER_WRONG).await;
            false
        })
        .await
    }

    /// Returns whether a password was right, if it was lately compared with this hash.
    fn verdict(&self, fingerprint: &Fingerprint, stored: &Option<Bytes>) -> Option<bool> {
        let verdict = self.0.verdicts.get(fingerprint)?;
        (verdict.hash == *stored && verdict.until > Instant::now()).then_some(verdict.is_right)
    }

    fn is_guessed_at(&self, source: &Fingerprint) -> bool {
        self.0.last_guesses.get(source).is_some_and(|at| at.elapsed() < PAUSE_AFTER_WRONG)
    }

    fn fingerprint(&self, client: &Client, user: &str, password: &str) -> Fingerprint {
        let address = match client.address() {
            Some(IpAddr::V4(address)) => address.to_ipv6_mapped().octets(),
            Some(IpAddr::V6(address)) => address.octets(),
            None => [0; 16],
        };
        let mut context = hmac::Context::with_key(&self.0.key);
        context.update(&address);
        context.update(&(user.len() as u64).to_be_bytes());
        context.update(user.as_bytes());
        context.update(password.as_bytes());
        context.sign().as_ref().try_into().unwrap_or_default()
    }

    /// Runs slow work on a blocking thread, in its turn. Returns `None` if the node is stopping.
    async fn run<T: Send + 'static>(
        &self,
        client: &Client,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let address_turn =
            self.0.address_turns.get(client.address(), Mutex::default).lock_owned().await;
        let processor_turn = Arc::clone(&self.0.turns).acquire_owned().await.ok()?;
        let work = move || {
            // Held by the work itself, which goes on if the client disconnects.
            let _turns = (address_turn, processor_turn);
            work()
        };
        spawn_blocking(work).await.ok()
    }
}

impl HasherState {
    /// Compares a password with a hash, and remembers the verdict.
    fn verify(
        &self,
        password: &str,
        stored: Option<Bytes>,
        fingerprint: Fingerprint,
        user_turn: UserTurn,
    ) -> bool {
        let hash = match &stored {
            Some(hash) => std::str::from_utf8(hash).unwrap_or_default(),
            None => self.decoy.get_or_init(|| bcrypt::hash("", self.cost).unwrap_or_default()),
        };
        let is_right = bcrypt::verify(password, hash).unwrap_or(false) && stored.is_some();
        let until = Instant::now() + self.ttl;
        self.verdicts.insert(fingerprint, Verdict { is_right, hash: stored, until });
        if is_right {
            user_turn.release();
        }
        is_right
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};

    use super::*;
    use crate::api::{Limits, budget::Budget};

    fn client_at(host: u8) -> Client {
        Budget::new(&Limits::new(1)).client_at(host)
    }

    async fn stored(passwords: &Passwords, password: &str) -> Option<Bytes> {
        Some(passwords.hash(&client_at(1), password.to_owned()).await.expect("a hash").into())
    }

    #[tokio::test]
    async fn a_right_password_is_remembered_at_its_address_until_the_stored_hash_changes() {
        let passwords = Passwords::new(4, Duration::from_secs(300));
        let client = client_at(1);
        let secret = stored(&passwords, "secret").await;
        assert!(passwords.check(&client, "ann", "secret", secret.clone()).await);
        assert!(!passwords.check(&client, "ann", "other", secret.clone()).await);
        let is_remembered = |host, password| {
            let fingerprint = passwords.fingerprint(&client_at(host), "ann", password);
            passwords.verdict(&fingerprint, &secret) == Some(true)
        };
        assert!(is_remembered(1, "secret"));
        assert!(!is_remembered(1, "other") && !is_remembered(2, "secret"));
        let changed = stored(&passwords, "changed").await;
        assert!(!passwords.check(&client, "ann", "secret", changed).await);
        assert!(!passwords.check(&client, "bob", "", None).await, "the decoy is no password");
    }

    #[tokio::test]
    async fn hashes_of_all_bcrypt_versions_are_checked() {
        let passwords = Passwords::new(4, Duration::ZERO);
        let client = client_at(1);
        let hash = passwords.hash(&client, "secret".to_owned()).await.expect("a hash");
        for version in ["$2a$", "$2b$", "$2y$"] {
            let stored = Bytes::from(format!("{version}{}", &hash[4..]));
            assert!(passwords.check(&client, "ann", "secret", Some(stored)).await, "{version}");
        }
        assert_eq!(passwords.hash(&client, "x".repeat(73)).await, Err(HashError::TooLong));
    }

    #[tokio::test]
    async fn a_right_password_overtakes_the_wrong_ones_of_others() {
        let passwords = Passwords::new(4, Duration::ZERO);
        let secret = stored(&passwords, "secret").await;
        let shared = client_at(1);
        // Each returns the client and the user of a guess.
        let guessers: [&dyn Fn(usize) -> (Client, String); 4] = [
            &|guess| (shared.clone(), guess.to_string()),
            &|_| (client_at(1), "ann".to_owned()),
            &|guess| (client_at(2), guess.to_string()),
            &|_| (client_at(2), "root".to_owned()),
        ];
        for guesser in guessers {
            let check = async |(client, user): (Client, String), password| {
                passwords.check(&client, &user, password, secret.clone()).await
            };
            let wrong = (0..100).map(|guess| check(guesser(guess), "wrong"));
            let right = check((client_at(1), "root".to_owned()), "secret");
            let checks: FuturesUnordered<_> = wrong.chain([right]).collect();
            let before = checks.take_while(|is_right| std::future::ready(!is_right)).count().await;
            assert!(before < 10, "{before} wrong passwords came first");
        }
    }

    #[tokio::test]
    async fn repetitions_of_an_outdated_password_do_not_delay_the_new_one() {
        let passwords = Passwords::new(4, Duration::from_secs(300));
        let secret = stored(&passwords, "new").await;
        let check =
            async |password| passwords.check(&client_at(1), "ann", password, secret.clone()).await;
        assert!(!check("outdated").await);
        let checks = ["outdated"; 100].into_iter().chain(["new"]).map(check);
        let checks = FuturesUnordered::from_iter(checks);
        assert_eq!(checks.filter(|is_right| std::future::ready(*is_right)).count().await, 1);
        let turn = passwords.fingerprint(&client_at(1), "ann", "");
        assert!(passwords.0.user_turns.get(turn, Mutex::default).try_lock().is_ok(), "no queue");
    }

    #[tokio::test]
    async fn a_quick_answer_does_not_confirm_a_guess() {
        let passwords = Passwords::new(4, Duration::from_secs(300));
        let secret = stored(&passwords, "secret").await;
        let check =
            async |password| passwords.check(&client_at(1), "ann", password, secret.clone()).await;
        assert!(check("secret").await);
        let begun = Instant::now();
        let _mostly_abandoned = check("wrong").now_or_never();
        assert!(check("secret").await && begun.elapsed() >= PAUSE_AFTER_WRONG);
    }

    #[tokio::test]
    async fn a_wrong_password_keeps_the_turn_of_its_user_at_its_address() {
        let passwords = Passwords::new(4, Duration::ZERO);
        let client = client_at(1);
        let begun = Instant::now();
        for _ in 0..2 {
            assert!(!passwords.check(&client, "ann", "wrong", None).await);
        }
        assert!(begun.elapsed() >= PAUSE_AFTER_WRONG);
    }
}
