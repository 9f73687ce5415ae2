//! Hashes and checks passwords with bcrypt, away from the threads that answer requests.

use std::{
    fmt,
    sync::{Arc, OnceLock},
    thread::available_parallelism,
    time::{Duration, Instant},
};

use aws_lc_rs::hmac;
use bytes::Bytes;
use quick_cache::sync::Cache;
use tokio::{sync::Semaphore, task::spawn_blocking};

/// Maximum number of passwords whose last check is remembered.
const MAX_REMEMBERED: usize = 4_096;

/// Maximum length of a password in bytes. bcrypt ignores what follows.
const MAX_PASSWORD_BYTES: usize = 72;

/// Hashes and checks passwords. Clones share their state.
#[derive(Clone)]
pub(super) struct Passwords(Arc<HasherState>);

struct HasherState {
    cost: u32,
    /// Limits the processors that are busy with passwords. A check takes about 50 ms of one.
    turns: Arc<Semaphore>,
    /// Hash for names that no user has, so that the time of an answer does not reveal which exist.
    decoy: OnceLock<String>,
    /// Random key of the fingerprints below. Whoever reads the memory of this process still has to
    /// guess passwords, and needs this key for it.
    key: hmac::Key,
    /// Passwords that were right, by their fingerprints. curl sends the password with every
    /// request.
    right: Cache<[u8; 32], Right>,
    /// Time for which a right password is remembered.
    ttl: Duration,
}

#[derive(Clone)]
struct Right {
    /// Stored hash that the password belongs to.
    hash: Bytes,
    until: Instant,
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
            decoy: OnceLock::new(),
            key: hmac::Key::new(hmac::HMAC_SHA256, &rand::random::<[u8; 32]>()),
            right: Cache::new(MAX_REMEMBERED),
            ttl,
        }))
    }

    /// Returns the bcrypt hash of a new password.
    pub(super) async fn hash(&self, password: String) -> Result<String, HashError> {
        if password.len() > MAX_PASSWORD_BYTES {
            return Err(HashError::TooLong);
        }
        let cost = self.0.cost;
        let hashed = self.run(move || bcrypt::hash(password, cost)).await;
        hashed.and_then(Result::ok).ok_or(HashError::Stopped)
    }

    /// Returns whether a password is the one of a stored hash; `None` stands for a user that does
    /// not exist. Returns `false` if the node is stopping.
    pub(super) async fn check(&self, user: &str, password: String, stored: Option<Bytes>) -> bool {
        let fingerprint = self.fingerprint(user, &password);
        if let (Some(stored), Some(right)) = (&stored, self.0.right.get(&fingerprint))
            && right.hash == *stored
            && right.until > Instant::now()
        {
            return true;
        }
        let (shared, hash) = (Arc::clone(&self.0), stored.clone());
        let checked = self.run(move || match hash {
            Some(hash) => {
                let hash = std::str::from_utf8(&hash).unwrap_or_default();
                bcrypt::verify(password, hash).unwrap_or(false)
            }
            None => {
                let decoy =
                    shared.decoy.get_or_init(|| bcrypt::hash("", shared.cost).unwrap_or_default());
                let _takes_as_long = bcrypt::verify(password, decoy);
                false
            }
        });
        let is_right = checked.await.unwrap_or(false);
        if let (true, Some(hash)) = (is_right, stored) {
            self.0.right.insert(fingerprint, Right { hash, until: Instant::now() + self.0.ttl });
        }
        is_right
    }

    fn fingerprint(&self, user: &str, password: &str) -> [u8; 32] {
        let mut context = hmac::Context::with_key(&self.0.key);
        context.update(&(user.len() as u64).to_be_bytes());
        context.update(user.as_bytes());
        context.update(password.as_bytes());
        context.sign().as_ref().try_into().unwrap_or_default()
    }

    /// Runs slow work on a blocking thread, in its turn. Returns `None` if the node is stopping.
    async fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let turn = Arc::clone(&self.0.turns).acquire_owned().await.ok()?;
        let work = move || {
            // Held by the work itself, which goes on if the client disconnects.
            let _turn = turn;
            work()
        };
        spawn_blocking(work).await.ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_right_password_is_remembered_until_the_stored_hash_changes() {
        let passwords = Passwords::new(4, Duration::from_secs(300));
        let stored = Bytes::from(passwords.hash("secret".to_owned()).await.expect("a hash"));
        let check = async |password: &str, stored: &Bytes| {
            passwords.check("ann", password.to_owned(), Some(stored.clone())).await
        };
        assert!(check("secret", &stored).await && !check("other", &stored).await);
        let fingerprint = passwords.fingerprint("ann", "secret");
        assert!(passwords.0.right.get(&fingerprint).is_some());
        assert!(passwords.0.right.get(&passwords.fingerprint("ann", "other")).is_none());
        let changed = Bytes::from(passwords.hash("changed".to_owned()).await.expect("a hash"));
        assert!(!check("secret", &changed).await);
        assert!(!passwords.check("bob", "secret".to_owned(), None).await);
    }

    #[tokio::test]
    async fn hashes_of_all_bcrypt_versions_are_checked() {
        let passwords = Passwords::new(4, Duration::ZERO);
        let hash = passwords.hash("secret".to_owned()).await.expect("a hash");
        for version in ["$2a$", "$2b$", "$2y$"] {
            let stored = Bytes::from(format!("{version}{}", &hash[4..]));
            assert!(passwords.check("ann", "secret".to_owned(), Some(stored)).await, "{version}");
        }
        assert_eq!(passwords.hash("x".repeat(73)).await, Err(HashError::TooLong));
    }
}
