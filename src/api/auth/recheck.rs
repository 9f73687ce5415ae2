//! Checks a lasting request again whenever users or roles change.
//!
//! The state machine publishes such a change before it writes any later data. So a request that
//! [confirms](Recheck::confirm) its rights after it has got an item never passes on one from after
//! their end.

use std::{pin::pin, sync::Arc};

use bytes::Bytes;

use super::{Credentials, Identities, Requester, Unidentified, User};
use crate::{
    api::admission::Admission,
    machine::{Auth, Right},
    node::Enforcement,
    proto::Refused,
};

/// Reason why a lasting request must end: the answer that it would get now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::api) enum Lapse {
    Unidentified(Unidentified),
    Refused(Refused),
}

/// Rights on which a lasting request relies.
#[derive(Debug)]
pub(in crate::api) struct Recheck {
    identities: Identities,
    credentials: Credentials,
    requester: Requester,
    /// Users and roles at which the credentials were last valid. They count for as long as the
    /// user's password stays the same, so a stream outlasts its token.
    valid_at: Option<Arc<Auth>>,
    needs_admin: bool,
    /// State of the users at the last check.
    checked: Enforcement,
}

impl Recheck {
    /// Follows the rights of a request: those of its user, and that to read the first range for which
    /// [`requester`](Self::requester) is checked. Must precede the first checks of the request.
    pub(in crate::api) fn new(
        identities: Identities,
        admission: &Admission,
        needs_admin: bool,
    ) -> Self {
        // A change since the user was identified may have ended its login. As in etcd, a signed token
        // begins an administrator's request all the same.
        let checked = match &admission.requester.user {
            Some(user) if !user.is_signed => Enforcement::On(user.revision),
            _ => identities.handle().enforcement(),
        };
        let auth = identities.handle().auth();
        let requester = admission.requester.recording();
        let is_valid =
            |user: &User| user.revision >= auth.revision() || (user.is_signed && needs_admin);
        let credentials = admission.credentials.clone();
        let valid_at = requester.user.as_ref().is_some_and(is_valid).then_some(auth);
        Self { identities, credentials, requester, valid_at, needs_admin, checked }
    }

    /// Returns the user as of the last check.
    pub(in crate::api) fn requester(&self) -> &Requester {
        &self.requester
    }

    /// Waits for `work`, unless the rights end first.
    pub(in crate::api) async fn during<T>(
        &mut self,
        work: impl Future<Output = T>,
    ) -> Result<T, Lapse> {
        let mut work = pin!(work);
        loop {
            let done = tokio::select! {
                biased;
                done = &mut work => Some(done),
                () = self.until_due() => None,
            };
            self.confirm().await?;
            if let Some(done) = done {
                return Ok(done);
            }
        }
    }

    /// Waits until users or roles have changed since the last check. Cancel safe.
    pub(in crate::api) async fn until_due(&self) {
        self.identities.handle().until_enforcement_leaves(self.checked).await;
    }

    /// Checks the rights if users or roles have changed. Returns the users that it has checked against.
    pub(in crate::api) async fn confirm(&mut self) -> Result<Option<Arc<Auth>>, Lapse> {
        let mut checked_against = None;
        loop {
            let present = self.identities.handle().enforcement();
            if present == self.checked {
                return Ok(checked_against);
            }
            let auth = self.identities.handle().auth();
            if auth.is_enabled() && !mutant!(StreamOutlivesRights) {
                // Boxed, so that every stream need not carry the size of this future.
                Box::pin(self.identify_again(&auth)).await?;
                self.check(&auth).map_err(Lapse::Refused)?;
                checked_against = Some(auth);
            }
            self.checked = present;
        }
    }

    async fn identify_again(&mut self, auth: &Arc<Auth>) -> Result<(), Lapse> {
        let revision = auth.revision();
        let user = match self.requester.user.take().filter(|user| self.keeps_password(user, auth)) {
            Some(user) => Some(User { revision, ..user }),
            None => {
                let identified =
                    self.identities.identify(&self.credentials, &self.requester.client);
                identified.await.map_err(Lapse::Unidentified)?
            }
        };
        let is_outdated = user.as_ref().is_some_and(|user| user.revision < revision);
        self.requester.user = user;
        self.valid_at = Some(Arc::clone(auth));
        // A signed token cannot be withdrawn, and a simple one is withdrawn a moment later.
        if is_outdated { Err(Lapse::Unidentified(Unidentified::InvalidToken)) } else { Ok(()) }
    }

    /// Returns whether a user still exists with the password that it had. A user that was deleted and
    /// added again has another salt.
    fn keeps_password(&self, user: &User, auth: &Auth) -> bool {
        let hash = |auth: &Auth| -> Option<Option<Bytes>> {
            Some(auth.user(&user.name)?.password_hash().cloned())
        };
        self.valid_at.as_deref().and_then(hash).is_some_and(|known| hash(auth) == Some(known))
    }

    fn check(&self, auth: &Auth) -> Result<(), Refused> {
        let caller = self.requester.caller();
        auth.check_caller(caller.as_ref())?;
        if self.needs_admin {
            auth.check_admin(caller.as_ref())?;
        }
        match self.requester.first_read.as_ref().and_then(|range| range.get()) {
            Some((key, range_end)) => auth.check(caller.as_ref(), Right::Read, key, range_end),
            None => Ok(()),
        }
    }
}
