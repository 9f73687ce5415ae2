//! Users and roles, for the APIs: who may do what, and logins.

use std::sync::Arc;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use slog::{Logger, warn};
use tokio::time::timeout_at;

use super::{
    Handle,
    handle::{Phase, not_running},
    tokens::TokenHash,
};
use crate::{
    config::printable,
    error::Rejected,
    machine::{Auth, SharedAuth, StateMachine},
    replica::Event,
    storage::rocks::RocksEngine,
};

/// Whether a member enforces permissions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Enforcement {
    /// The member has no state yet, so it cannot tell. It must show no client's data.
    Unknown,
    /// Authentication is disabled.
    Off,
    /// Authentication is enabled, with this auth revision.
    On(u64),
}

impl Enforcement {
    fn of(users: Option<&Arc<SharedAuth>>) -> Self {
        match users.map(|users| users.stamp()) {
            None => mutant!(OpenWithoutState, Self::Unknown, Self::Off),
            Some(0) => Self::Off,
            Some(revision) => Self::On(revision),
        }
    }
}

impl Handle {
    /// Returns whether permissions are enforced, as applied on this member.
    pub fn enforcement(&self) -> Enforcement {
        Enforcement::of(self.shared.users.borrow().as_ref())
    }

    /// Returns the auth revision while permissions are known to be enforced, and otherwise 0. Only
    /// [`enforcement`](Self::enforcement) tells whether a client needs no user.
    pub fn auth_stamp(&self) -> u64 {
        match self.enforcement() {
            Enforcement::On(revision) => revision,
            Enforcement::Unknown | Enforcement::Off => 0,
        }
    }

    /// Waits until [`enforcement`](Self::enforcement) returns something else than `known`. Cancel safe.
    pub async fn until_enforcement_leaves(&self, known: Enforcement) {
        let mut users = self.shared.users.subscribe();
        // This handle keeps the sender alive.
        let _changed = users.wait_for(|users| Enforcement::of(users.as_ref()) != known).await;
    }

    /// Waits until this member has its first state, and so knows its users.
    ///
    /// # Errors
    /// When the request timeout passes first, or the node stops.
    pub async fn until_first_state(&self) -> Result<(), Rejected> {
        let mut phase = self.shared.phase.subscribe();
        let has_state = tokio::select! {
            known = timeout_at(self.deadline(), self.until_enforcement_leaves(Enforcement::Unknown)) => {
                known.is_ok()
            }
            _ = phase.wait_for(|phase| matches!(phase, Phase::Stopping)) => false,
        };
        match &*self.shared.phase.borrow() {
            _ if has_state => Ok(()),
            Phase::Running(_) => Err(Rejected::NotApplied(
                "this member has not received the cluster's data yet; ask another".to_owned(),
            )),
            phase => Err(not_running(phase)),
        }
    }

    /// Returns the users and roles as applied on this member; none before its first state.
    pub fn auth(&self) -> Arc<Auth> {
        self.shared.users.borrow().as_ref().map(|users| users.get()).unwrap_or_default()
    }

    /// Makes the users of this state the ones that count, and wakes those who wait for a change. The
    /// empty state of a joining member belongs to no cluster yet.
    pub(super) fn publish_users(&self, machine: &StateMachine<RocksEngine>) {
        let has_state = machine.members().cluster_id != 0;
        self.shared.users.send_replace(has_state.then(|| Arc::clone(machine.view().auth())));
    }

    /// Returns the user of a token with its auth revision, or `None` if the token is not valid.
    /// `index` is its public part: the log entry that granted it. If this member has not applied
    /// that entry yet, waits for it.
    ///
    /// # Errors
    /// When this member cannot find out in time.
    pub async fn token_user(
        &self,
        hash: &TokenHash,
        index: u64,
    ) -> Result<Option<(Arc<str>, u64)>, Rejected> {
        let deadline = self.deadline();
        let running = self.running(deadline).await?;
        if let Some(user) = running.tokens.user_of(hash, index) {
            return Ok(Some(user));
        }
        if running.applied.has(index) {
            return Ok(None);
        }
        // An invented index may be far ahead of the log. Once this member has caught up, every real
        // token is known.
        self.caught_up(deadline, Event::Read).await?;
        Ok(running.tokens.user_of(hash, index))
    }
}

/// Warns of the permissions that grant more than they did in etcd. No command can name an empty key,
/// so the fields are those of the gateway's request.
pub(super) fn warn_of_malformed_permissions(auth: &Auth, logger: &Logger) {
    for (role, permission) in auth.malformed_permissions() {
        warn!(logger, "a permission without a key or of an unknown type grants keys, unlike in etcd; \
            revoke it with /v3/auth/role/revoke";
            "role" => printable(role), "key" => STANDARD.encode(&permission.key),
            "range_end" => STANDARD.encode(&permission.range_end));
    }
}
