//! Finds out who has sent a request, before the request takes anything that users share.

use std::{pin::pin, task::Poll, time::Duration};

use axum::http::Extensions;
use futures_util::poll;
use tokio::time::{Instant, timeout};

use super::{
    auth::{Credentials, Identities, Requester, Unidentified, User},
    budget::{Budget, Client},
    classify::Kind,
    gate::Permit,
};
use crate::{
    error::Rejected,
    metrics::Metrics,
    net::{identity::Origin, listener::RequestCount},
    node::Enforcement,
};

/// Sender of a request. Every request has this in its extensions once it reaches a protocol.
#[derive(Debug, Clone)]
pub(super) struct Admission {
    pub requester: Requester,
    /// Kept for streams, which are checked again.
    pub credentials: Credentials,
    /// Reason why the credentials name no user. A request that needs none ignores it.
    pub failure: Option<Unidentified>,
    /// Time at which the request of a stranger ends.
    pub deadline: Option<Instant>,
}

impl Admission {
    /// Returns the admission of a request.
    pub(super) fn of(extensions: &Extensions) -> &Self {
        extensions.get().expect("`Api::answer` admits every request")
    }

    pub(super) fn client(&self) -> &Client {
        self.requester.client()
    }

    /// Identifies the sender of a request again if users or roles have changed while it was queued, or
    /// while the gateway read its body.
    pub(super) async fn refresh(extensions: &mut Extensions, identities: &Identities) {
        let Some(admission) = extensions.get_mut::<Self>() else { return };
        if identities.is_stale(&admission.requester) {
            // Boxed, so that it does not enlarge the future of every request.
            match Box::pin(identities.refreshed(&admission.requester)).await {
                Ok(requester) => admission.requester = requester,
                Err(why) => {
                    admission.requester = Requester::new(None, admission.client().clone());
                    admission.failure = Some(why);
                }
            }
        }
    }
}

/// The data with which a request is answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Subject {
    /// Data of the cluster. A member without its first state cannot know who may see them.
    Cluster,
    /// Only the member's own condition, which operators need most while it has no state.
    Member,
}

/// Admits requests. Clones share their state.
#[derive(Debug, Clone)]
pub(super) struct Reception {
    identities: Identities,
    budget: Budget,
    /// Time for one request of a stranger.
    stranger_timeout: Duration,
    metrics: Metrics,
}

impl Reception {
    pub(super) fn new(
        identities: Identities,
        budget: Budget,
        stranger_timeout: Duration,
        metrics: Metrics,
    ) -> Self {
        Self { identities, budget, stranger_timeout, metrics }
    }

    /// Identifies the sender of a request.
    pub(super) async fn admit(
        &self,
        credentials: Credentials,
        subject: Subject,
        origin: Option<Origin>,
        connection: &RequestCount,
    ) -> Admission {
        let identified = match self.identities.handle().enforcement() {
            Enforcement::Off => Ok(None),
            Enforcement::Unknown if subject == Subject::Member => {
                return self.stranger(origin, connection);
            }
            // Boxed, so that it does not enlarge the future of every request.
            _ => Box::pin(self.identify(&credentials, origin, connection)).await,
        };
        match identified {
            Ok(user) if user.is_some() || self.is_open() => {
                let name = user.as_ref().map(|user| &user.name);
                let client = self.budget.client(name, origin, connection);
                let requester = Requester::new(user, client);
                Admission { requester, credentials, failure: None, deadline: None }
            }
            anonymous => {
                let failure = anonymous.err();
                Admission { credentials, failure, ..self.stranger(origin, connection) }
            }
        }
    }

    /// Admits a request without looking at its credentials.
    pub(super) fn stranger(&self, origin: Option<Origin>, connection: &RequestCount) -> Admission {
        Admission {
            requester: Requester::new(None, self.budget.stranger(origin, connection)),
            credentials: Credentials::None,
            failure: None,
            deadline: Some(Instant::now() + self.stranger_timeout),
        }
    }

    fn is_open(&self) -> bool {
        self.identities.handle().enforcement() == Enforcement::Off
    }

    /// Returns the user with these credentials. If that takes time, as for a password, the request
    /// counts as a stranger's meanwhile.
    async fn identify(
        &self,
        credentials: &Credentials,
        origin: Option<Origin>,
        connection: &RequestCount,
    ) -> Result<Option<User>, Unidentified> {
        let stranger = self.budget.stranger(origin, connection);
        let mut identifying = pin!(self.identities.identify(credentials, &stranger));
        if let Poll::Ready(identified) = poll!(&mut identifying) {
            return identified;
        }
        let crowded = || {
            let why = "too many requests wait to be identified; retry in a moment";
            Rejected::Overloaded(why.to_owned())
        };
        let place = Permit::take(Kind::Ordinary, &stranger, connection, &self.metrics);
        let _place = place.ok_or_else(crowded)?;
        timeout(self.stranger_timeout, identifying).await.map_err(|_| crowded())?
    }
}

#[cfg(test)]
impl Admission {
    /// Returns a request that this client has sent while users are off.
    pub(super) fn request(
        client: &Client,
        mut request: axum::extract::Request,
    ) -> axum::extract::Request {
        let requester = Requester::new(None, client.clone());
        let credentials = Credentials::None;
        request.extensions_mut().insert(Self {
            requester,
            credentials,
            failure: None,
            deadline: None,
        });
        request
    }
}
