//! Authentication at the client port: which user sent a request, and whether that user may read.
//!
//! A user is identified by a password (plain HTTP and a few calls), a token or a client certificate,
//! in this order. Permissions of writes are checked when the log entry is applied; see
//! [`machine::Auth`](crate::machine::Auth). Permissions of reads are checked here, before and after
//! the read.
//!
//! Requests that last are checked again when users or roles change; see [`Recheck`].

mod credentials;
mod denials;
mod jwt;
mod passwords;
mod recheck;

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use sha2::{Digest as _, Sha256};

use super::budget::Client;
use crate::{
    config::{TokenKind, Users},
    error::{Fatal, Rejected},
    machine::{Auth, ROOT, Right, Ruled, SharedAuth, View},
    node::{Enforcement, Handle},
    proto::{
        Caller, GrantToken, LeaseRecord, Refused, command::Op, etcdserverpb::TxnRequest,
        outcome::Result as Is,
    },
    storage::rocks::RocksEngine,
};

pub(super) use credentials::Credentials;
pub(super) use denials::Denials;
pub(super) use recheck::{Lapse, Recheck};

use jwt::{Claims, Jwt};
use passwords::{HashError, Passwords};

/// Default of `--auth-token-ttl`, as in etcd.
const DEFAULT_TOKEN_TTL: Duration = Duration::from_secs(300);

/// Length of the secret part of a simple token, in letters, as in etcd.
const SECRET_LETTERS: usize = 16;

/// Maximum number of attempts to log in while users and roles are being changed.
const MAX_LOGINS: usize = 16;

/// User that has proved its name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct User {
    pub name: Arc<str>,
    /// Auth revision at which the user was identified.
    revision: u64,
    /// Proof of the name, for [`Identities::refreshed`].
    credentials: Arc<Credentials>,
    /// Whether the proof is a signed token, which counts only at its own auth revision.
    is_signed: bool,
}

impl User {
    /// Returns the auth revision of `auth` if the proof still holds there, and otherwise the user's own.
    fn revision_in(&self, auth: &Auth) -> u64 {
        let may_advance = self.revision < auth.revision()
            && !self.is_signed
            && auth.keeps_login(&self.name, self.revision);
        if may_advance { auth.revision() } else { self.revision }
    }
}

/// Sender of a request, on whose behalf the API acts.
#[derive(Debug, Clone)]
pub(super) struct Requester {
    /// `None` for a client without credentials, and for every client while authentication is
    /// disabled.
    user: Option<User>,
    /// Account for everything that the request takes.
    client: Client,
    /// Receives the first range that a lasting request reads, for its [`Recheck`].
    first_read: Option<Arc<OnceLock<(Bytes, Bytes)>>>,
}

impl Requester {
    pub(super) fn new(user: Option<User>, client: Client) -> Self {
        Self { user, client, first_read: None }
    }

    /// Returns the name of the user.
    pub(super) fn name(&self) -> Option<&str> {
        self.user.as_ref().map(|user| &*user.name)
    }

    pub(super) fn client(&self) -> &Client {
        &self.client
    }

    /// Returns the identity for a command or a check.
    pub(super) fn caller(&self) -> Option<Caller> {
        let User { name, revision, .. } = self.user.as_ref()?;
        Some(Caller { user: (**name).to_owned(), auth_revision: *revision })
    }

    /// Returns the identity for a check against `auth`. A read may have waited for changes of users and
    /// roles, and only those that end its login make it outdated.
    fn caller_in(&self, auth: &Auth) -> Option<Caller> {
        let user = self.user.as_ref()?;
        Some(Caller { user: (*user.name).to_owned(), auth_revision: user.revision_in(auth) })
    }

    /// Returns the same user as of the present auth revision, for the end of work that began with
    /// permission.
    pub(super) fn renewed(&self, handle: &Handle) -> Self {
        let renew = |user: User| User { revision: user.revision.max(handle.auth_stamp()), ..user };
        Self { user: self.user.clone().map(renew), ..self.clone() }
    }

    /// Returns the administrator, for removing what the member has created for this requester. The
    /// user `root` has its role whenever permissions are enforced.
    pub(super) fn for_cleanup(&self, handle: &Handle) -> Self {
        let root = match handle.enforcement() {
            Enforcement::On(revision) => {
                let credentials = Arc::new(Credentials::None);
                Some(User { name: ROOT.into(), revision, credentials, is_signed: false })
            }
            Enforcement::Unknown | Enforcement::Off => None,
        };
        Self::new(root, self.client.clone())
    }

    fn recording(&self) -> Self {
        Self { first_read: Some(Arc::default()), ..self.clone() }
    }

    /// Checks that the user may read a key or a range, in etcd's convention.
    pub(super) fn may_read(
        &self,
        auth: &SharedAuth,
        key: &[u8],
        range_end: &[u8],
    ) -> Result<ReadGrant, Refused> {
        // Recorded before the check, so that no change of the users falls between the two.
        if let Some(first_read) = &self.first_read {
            first_read.get_or_init(|| (key.to_vec().into(), range_end.to_vec().into()));
        }
        self.reading(auth, |auth, caller| auth.check(caller, Right::Read, key, range_end))
    }

    /// Checks that the user may read keys that were just found. A check before the read would miss
    /// keys that are attached to a lease in between.
    pub(super) fn may_see(&self, auth: &SharedAuth, keys: &[Bytes]) -> Result<(), Refused> {
        let auth = auth.get();
        let caller = self.caller_in(&auth);
        keys.iter().try_for_each(|key| auth.check(caller.as_ref(), Right::Read, key, b""))
    }

    /// Checks that the user may access all keys that are attached to a lease.
    pub(super) fn check_lease(
        &self,
        view: &View<RocksEngine>,
        right: Right,
        lease: i64,
    ) -> Ruled<()> {
        if view.auth().stamp() == 0 {
            return Ok(Ok(()));
        }
        view.check_lease(self.caller_in(&view.auth().get()).as_ref(), right, lease)
    }

    /// Returns all leases, if the user may read all their keys. As in etcd, the list is refused as a whole.
    pub(super) fn list_leases(&self, view: &View<RocksEngine>) -> Ruled<Vec<LeaseRecord>> {
        // Leases without keys would pass the check below for anybody.
        let auth = view.auth().get();
        if let Err(refused) = auth.check_caller(self.caller_in(&auth).as_ref()) {
            return Ok(Err(refused));
        }
        let leases = view.leases()?;
        for lease in &leases {
            if let Err(refused) = self.check_lease(view, Right::Read, lease.id)? {
                return Ok(Err(refused));
            }
        }
        Ok(Ok(leases))
    }

    /// Checks that the user may execute a transaction that only reads.
    pub(super) fn may_read_txn(
        &self,
        auth: &SharedAuth,
        txn: &TxnRequest,
    ) -> Result<ReadGrant, Refused> {
        self.reading(auth, |auth, caller| auth.check_read_txn(caller, txn))
    }

    fn reading(
        &self,
        auth: &SharedAuth,
        check: impl FnOnce(&Auth, Option<&Caller>) -> Result<(), Refused>,
    ) -> Result<ReadGrant, Refused> {
        let stamp = auth.stamp();
        if stamp != 0 {
            let auth = auth.get();
            check(&auth, self.caller_in(&auth).as_ref())?;
        }
        Ok(ReadGrant { stamp })
    }
}

/// Permission for a read, which must be checked again when the data was read.
#[derive(Debug, Clone, Copy)]
#[must_use]
pub(super) struct ReadGrant {
    stamp: u64,
}

impl ReadGrant {
    /// Checks that the permissions are still the same. Otherwise the data may be newer than the
    /// permission.
    pub(super) fn confirm(self, auth: &SharedAuth) -> Result<(), Refused> {
        if auth.stamp() == self.stamp { Ok(()) } else { Err(Refused::AuthOldRevision) }
    }
}

/// Reason why a client was not identified or could not log in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Unidentified {
    InvalidToken,
    /// The user does not exist, or the password is wrong.
    WrongPassword,
    /// The user has no password.
    NoPassword,
    AuthNotEnabled,
    /// This member has no key to sign tokens with.
    VerifyOnly,
    /// Logins have no effect, because there are no tokens.
    NoTokens,
    Rejected(Rejected),
}

impl From<Rejected> for Unidentified {
    fn from(rejected: Rejected) -> Self {
        Self::Rejected(rejected)
    }
}

/// Keys for tokens, and the state for passwords. Clones share them.
#[derive(Debug, Clone)]
pub struct Authentication {
    tokens: Arc<Tokens>,
    passwords: Passwords,
}

impl Default for Authentication {
    fn default() -> Self {
        let passwords = Passwords::new(bcrypt::DEFAULT_COST, DEFAULT_TOKEN_TTL);
        Self { tokens: Arc::new(Tokens::Simple), passwords }
    }
}

impl Authentication {
    /// Reads the keys for signed tokens, if users get these.
    ///
    /// # Errors
    /// When the keys cannot be used.
    pub fn new(users: &Users) -> Result<Self, Fatal> {
        let tokens = Arc::new(match &users.tokens {
            TokenKind::Simple => Tokens::Simple,
            TokenKind::Jwt(options) => Tokens::Jwt(Jwt::new(options)?),
            TokenKind::None => Tokens::None,
        });
        Ok(Self { tokens, passwords: Passwords::new(users.bcrypt_cost, users.token_ttl) })
    }
}

/// Identifies clients, and logs users in. Clones share their state.
#[derive(Debug, Clone)]
pub(super) struct Identities {
    handle: Handle,
    tokens: Arc<Tokens>,
    passwords: Passwords,
}

#[derive(Debug)]
enum Tokens {
    Simple,
    Jwt(Jwt),
    None,
}

impl Identities {
    pub(super) fn new(handle: Handle, authentication: Authentication) -> Self {
        let Authentication { tokens, passwords } = authentication;
        Self { handle, tokens, passwords }
    }

    pub(super) fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Returns the user with these credentials. While authentication is disabled, they are ignored.
    /// A member without its first state waits for it.
    pub(super) async fn identify(
        &self,
        credentials: &Credentials,
        client: &Client,
    ) -> Result<Option<User>, Unidentified> {
        let revision = loop {
            match self.handle.enforcement() {
                Enforcement::Unknown => Box::pin(self.handle.until_first_state()).await?,
                Enforcement::Off => return Ok(None),
                Enforcement::On(revision) => break revision,
            }
        };
        let (name, revision) = match credentials {
            Credentials::None => return Ok(None),
            Credentials::Certificate(name) => (Arc::clone(name), revision),
            Credentials::Token(token) => match &*self.tokens {
                Tokens::Simple => self.user_of(token).await?,
                Tokens::Jwt(jwt) => {
                    let claims = jwt.verify(token).ok_or(Unidentified::InvalidToken)?;
                    (claims.username.as_str().into(), self.revision_of(&claims).await?)
                }
                Tokens::None => return Err(Unidentified::InvalidToken),
            },
            Credentials::Password { user, password } => {
                let auth = self.handle.auth();
                let stored = auth.user(user).and_then(|user| user.password_hash().cloned());
                if !self.passwords.check(client, user, password, stored).await {
                    return Err(Unidentified::WrongPassword);
                }
                (user.as_str().into(), revision)
            }
        };
        let is_signed =
            matches!((credentials, &*self.tokens), (Credentials::Token(_), Tokens::Jwt(_)));
        let user = User { name, revision, credentials: Arc::new(credentials.clone()), is_signed };
        // The table of tokens learns of a change only once that is on disk.
        Ok(Some(User { revision: user.revision_in(&self.handle.auth()), ..user }))
    }

    /// Identifies a requester again if users or roles have changed since. Its client can delay a
    /// request for long after that, and the rights of an administrator depend on no revision.
    pub(super) async fn refreshed(&self, requester: &Requester) -> Result<Requester, Unidentified> {
        let user = match &requester.user {
            Some(user) if self.is_stale(requester) => {
                self.identify(&user.credentials, &requester.client).await?
            }
            user => user.clone(),
        };
        Ok(Requester { user, ..requester.clone() })
    }

    /// Returns whether users or roles have changed since a requester was identified.
    pub(super) fn is_stale(&self, requester: &Requester) -> bool {
        requester.user.as_ref().is_some_and(|user| user.revision < self.handle.auth_stamp())
    }

    /// Returns whether a signed token is older than the last change of users or roles. Repeating the
    /// request would not help then.
    pub(super) fn is_outdated(&self, requester: &Requester) -> bool {
        requester.user.as_ref().is_some_and(|user| user.is_signed) && self.is_stale(requester)
    }

    /// Returns the auth revision with which a signed token acts. A token for a former password gets an
    /// old one, even if a restore or a force has taken the cluster back behind the token's.
    async fn revision_of(&self, claims: &Claims) -> Result<u64, Rejected> {
        let fits = |auth: &Auth| {
            let hash = auth.user(&claims.username).and_then(|user| user.password_hash());
            claims.fits(hash.map(AsRef::as_ref))
        };
        let mut auth = self.handle.auth();
        // This member may not have applied the new password yet.
        if claims.revision > auth.revision() && !fits(&auth) {
            Box::pin(self.handle.catch_up()).await?;
            auth = self.handle.auth();
        }
        let old = claims.revision.min(auth.revision().saturating_sub(1));
        Ok(if fits(&auth) { claims.revision } else { old })
    }

    /// Returns the user of a simple token: secret letters, a dot, and the index of the log entry
    /// that granted it.
    async fn user_of(&self, token: &str) -> Result<(Arc<str>, u64), Unidentified> {
        let (secret, index) = token.rsplit_once('.').ok_or(Unidentified::InvalidToken)?;
        let is_decimal = !index.is_empty() && index.bytes().all(|byte| byte.is_ascii_digit());
        let index = index.parse().ok().filter(|_| is_decimal).ok_or(Unidentified::InvalidToken)?;
        let user = self.handle.token_user(&hash(secret), index).await?;
        user.ok_or(Unidentified::InvalidToken)
    }

    /// Checks a password and returns a new token. The password is checked against the state after
    /// everything that was acknowledged before this call.
    pub(super) async fn log_in(
        &self,
        client: &Client,
        user: &str,
        password: &str,
    ) -> Result<String, Unidentified> {
        for _ in 0..MAX_LOGINS {
            self.handle.catch_up().await?;
            let auth = self.handle.auth();
            if !auth.is_enabled() {
                return Err(Unidentified::AuthNotEnabled);
            }
            let stored = match auth.user(user) {
                Some(known) => Some(known.password_hash().ok_or(Unidentified::NoPassword)?.clone()),
                None => None,
            };
            if !self.passwords.check(client, user, password, stored).await {
                return Err(Unidentified::WrongPassword);
            }
            if let Some(token) = self.grant(user, &auth).await? {
                return Ok(token);
            }
        }
        let why = "users and roles are changed all the time";
        Err(Rejected::NotApplied(why.to_owned()).into())
    }

    /// Returns a new token, or `None` if users or roles have changed since `auth`, against which
    /// the password was checked.
    async fn grant(&self, user: &str, auth: &Auth) -> Result<Option<String>, Unidentified> {
        let auth_revision = auth.revision();
        match &*self.tokens {
            Tokens::None => Err(Unidentified::NoTokens),
            Tokens::Jwt(jwt) => {
                let is_current = self.handle.auth_stamp() == auth_revision;
                let hash = auth.user(user).and_then(|user| user.password_hash());
                let hash = hash.ok_or(Unidentified::NoPassword)?;
                let token =
                    jwt.sign(user, auth_revision, hash).map_err(|_| Unidentified::VerifyOnly)?;
                Ok(is_current.then_some(token))
            }
            Tokens::Simple => {
                let secret = new_secret();
                let hash = hash(&secret).to_vec().into();
                let op = Op::GrantToken(GrantToken { user: user.to_owned(), auth_revision, hash });
                let outcome = self.handle.submit(op).await?;
                match outcome.result {
                    Some(Is::Done(_)) => Ok(Some(format!("{secret}.{}", outcome.index))),
                    Some(Is::Refused(why)) if why == i32::from(Refused::AuthNotEnabled) => {
                        Err(Unidentified::AuthNotEnabled)
                    }
                    _ => Ok(None),
                }
            }
        }
    }

    /// Returns the hash of a new password, in the form of etcd's messages.
    pub(super) async fn hash_password(
        &self,
        client: &Client,
        password: String,
    ) -> Result<String, HashFailure> {
        match self.passwords.hash(client, password).await {
            Ok(hash) => Ok(STANDARD.encode(hash)),
            Err(HashError::TooLong) => Err(HashFailure::TooLong),
            Err(HashError::Stopped) => Err(HashFailure::Stopped),
        }
    }
}

/// Reason why a new password was not accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HashFailure {
    TooLong,
    Stopped,
}

fn new_secret() -> String {
    let letter = || {
        let at = rand::random_range(0..52_u8);
        char::from(if at < 26 { b'A' + at } else { b'a' + at - 26 })
    };
    std::iter::repeat_with(letter).take(SECRET_LETTERS).collect()
}

fn hash(secret: &str) -> [u8; 32] {
    Sha256::digest(secret.as_bytes()).into()
}
