//! User of the clients, and the token that the cluster gives for its password.

use std::{error::Error as _, fmt};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use http::{HeaderName, HeaderValue, header::AUTHORIZATION};
use metastore_proto::{
    FAILOVER_METADATA,
    etcdserverpb::{AuthenticateRequest, AuthenticateResponse},
};
use tokio::{sync::Mutex, time::Instant};
use tonic::metadata::{MetadataMap, MetadataValue};

use crate::{
    client::{Mode, channel, unary},
    endpoint::Endpoint,
    failure::Trouble,
};

const AUTHENTICATE: &str = "Auth/Authenticate";

/// Metadata of a gRPC call that holds the token.
const TOKEN: HeaderName = HeaderName::from_static("token");

/// Error of a cluster that has no users. Its clients go on without a token, as etcd's own do.
const WITHOUT_USERS: &str = "authentication is not enabled";

/// Error of a request whose token the member does not know. Members forget tokens that were unused
/// for some minutes.
pub const INVALID_TOKEN: &str = "invalid auth token";

/// Error of a request in which the member has found no credentials.
pub(crate) const NO_USER: &str = "user name is empty";

/// Errors of a request after which a new token helps. Each change of a user or role may make tokens
/// old. The last error is the answer to a client that logged in before the cluster had users.
const STALE: [&str; 3] = [INVALID_TOKEN, "revision of auth store is old", NO_USER];

/// User and password, with the newest token. All clients share it, because a member takes a
/// twentieth of a second of processor time to check a password.
pub struct Login {
    user: String,
    password: String,
    newest: Mutex<Given>,
    /// Start of the first login since `newest` that has failed for want of a leader.
    failing_since: Mutex<Option<Instant>>,
}

/// Token that the cluster has given.
#[derive(Clone, Default)]
struct Given {
    /// Number of this login; 0 before the first.
    number: u64,
    /// `None` if the cluster has no users.
    token: Option<String>,
}

impl Login {
    /// Creates a login, without asking a member yet.
    pub fn new(user: impl Into<String>, password: impl Into<String>) -> Self {
        Self {
            user: user.into(),
            password: password.into(),
            newest: Mutex::default(),
            failing_since: Mutex::default(),
        }
    }

    /// Returns the user's name.
    pub fn user(&self) -> &str {
        &self.user
    }

    /// Returns the user and the password in HTTP's scheme `Basic`, which has no names with a colon.
    pub(crate) fn basic(&self) -> Option<HeaderValue> {
        let pair = STANDARD.encode(format!("{}:{}", self.user, self.password));
        let mut value = HeaderValue::try_from(format!("Basic {pair}")).ok()?;
        value.set_sensitive(true);
        (!self.user.contains(':')).then_some(value)
    }

    /// Notes a login that has found no leader. Returns since when logins fail so.
    pub(crate) async fn note_no_leader(&self, asked: Instant) -> Instant {
        *self.failing_since.lock().await.get_or_insert(asked)
    }

    /// Returns a newer token than the one that `pass` has. Asks the member unless another client
    /// has done so.
    async fn after(&self, pass: &Pass, member: &Endpoint) -> Result<Given, Trouble> {
        let refused = pass.number;
        let asking = self.authenticate(member, pass);
        let mut newest = match self.newest.try_lock() {
            Ok(newest) => newest,
            Err(_) if pass.waits_for_others => self.newest.lock().await,
            // The other client may be waiting for a leader, so this one gets a token of its own.
            Err(_) => return Ok(Given { number: refused, token: asking.await? }),
        };
        if newest.number <= refused {
            *newest = Given { number: refused + 1, token: asking.await? };
            *self.failing_since.lock().await = None;
        }
        Ok(newest.clone())
    }

    /// Asks a member for a token. Returns `None` if the cluster has no users.
    async fn authenticate(
        &self,
        member: &Endpoint,
        pass: &Pass,
    ) -> Result<Option<String>, Trouble> {
        let mut metadata = MetadataMap::new();
        if !pass.waits_for_leader {
            metadata.insert("hasleader", MetadataValue::from_static("true"));
        }
        if pass.fails_over {
            metadata.insert(FAILOVER_METADATA, MetadataValue::from_static("true"));
        }
        let channel = channel(member.clone()).await.map_err(Trouble::Broken)?;
        let request =
            AuthenticateRequest { name: self.user.clone(), password: self.password.clone() };
        match unary(channel, metadata, Mode::Read, AUTHENTICATE, request).await {
            Ok(AuthenticateResponse { token, .. }) => Ok(Some(token)),
            Err(status) if status.message().contains(WITHOUT_USERS) => Ok(None),
            // Only errors of the transport have a source.
            Err(status) if status.source().is_some() => Err(Trouble::broken(status.message())),
            Err(status) => Err(Trouble::Refused(status.message().to_owned())),
        }
    }
}

impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Login").field("user", &self.user).finish_non_exhaustive()
    }
}

/// Header with which a client proves its login.
#[derive(Debug)]
pub struct Pass {
    name: HeaderName,
    /// Text before the token.
    scheme: &'static str,
    /// Number of the login that the header is of; 0 for none.
    number: u64,
    is_valid: bool,
    value: Option<HeaderValue>,
    /// Whether a login waits for an election to end. Otherwise it fails at once.
    pub(crate) waits_for_leader: bool,
    /// Whether a member that is not ready may refuse a login at once.
    pub(crate) fails_over: bool,
    /// Whether a login waits for those of other clients, to share their token.
    pub(crate) waits_for_others: bool,
}

impl Pass {
    /// Creates the header for etcd's API: metadata `token`.
    pub fn grpc() -> Self {
        Self {
            name: TOKEN,
            scheme: "",
            number: 0,
            is_valid: false,
            value: None,
            waits_for_leader: true,
            fails_over: false,
            waits_for_others: true,
        }
    }

    /// Creates the header for metastore's own API: `Authorization: Bearer`.
    pub fn http() -> Self {
        Self { name: AUTHORIZATION, scheme: "Bearer ", ..Self::grpc() }
    }

    /// Returns whether the client has to [log in](Self::log_in) before its next request.
    pub fn is_missing(&self, member: &Endpoint) -> bool {
        !self.is_valid && member.login().is_some()
    }

    /// Gets a token, unless the member needs none.
    ///
    /// # Errors
    /// When the member refuses the user, or does not answer.
    pub async fn log_in(&mut self, member: &Endpoint) -> Result<(), Trouble> {
        let Some(login) = member.login() else { return Ok(()) };
        let given = login.after(self, member).await?;
        let value = given.token.map(|token| format!("{}{token}", self.scheme).try_into());
        self.value = value.transpose().map_err(Trouble::broken)?;
        (self.number, self.is_valid) = (given.number, true);
        Ok(())
    }

    /// Returns how often the user has logged in to get this header.
    pub fn logins(&self) -> u64 {
        self.number
    }

    /// Returns the header, if the client needs one.
    pub fn header(&self) -> Option<(&HeaderName, &HeaderValue)> {
        Some((&self.name, self.value.as_ref()?))
    }

    /// Returns whether this error means that the client has to log in again, and then repeat the
    /// request. Such a request had no effect.
    pub fn is_stale_after(&mut self, error: &str) -> bool {
        let is_stale = self.is_valid && STALE.iter().any(|stale| error.contains(stale));
        self.is_valid &= !is_stale;
        is_stale
    }
}
