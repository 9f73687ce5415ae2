//! Finds out who has sent a request, before the request takes anything that users share.

use std::{pin::pin, task::Poll, time::Duration};

use axum::{extract::Request, http::Extensions};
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

/// Memory of one header besides its name and its value, as HTTP/2 counts it (RFC 9113, 6.5.2).
const HEADER_OVERHEAD_BYTES: usize = 32;

/// Facts about a request that are known before its sender is.
#[derive(Debug, Clone, Copy)]
pub(super) struct Arrival {
    origin: Option<Origin>,
    /// Size of the target and the headers.
    head_bytes: usize,
}

impl Arrival {
    pub(super) fn of(request: &Request) -> Self {
        let target = request.uri().path_and_query().map_or(0, |target| target.as_str().len());
        let headers = request.headers().iter();
        let sizes =
            headers.map(|(name, value)| name.as_str().len() + value.len() + HEADER_OVERHEAD_BYTES);
        let origin = request.extensions().get().copied();
        Self { origin, head_bytes: target + sizes.sum::<usize>() }
    }
}

/// Sender of a request. Every request has this in its extensions once it reaches a protocol.
#[derive(Debug, Clone)]
pub(super) struct Admission {
    pub requester: Requester,
    /// Kept for streams and for requests that wait, which are checked again.
    pub credentials: Credentials,
    /// Reason why the credentials name no user. A request that needs none ignores it.
    pub failure: Option<Unidentified>,
    /// Time at which the request of a stranger ends.
    pub deadline: Option<Instant>,
    /// Size of the request's target and headers.
    pub head_bytes: usize,
}

impl Admission {
    /// Returns the admission of a request.
    pub(super) fn of(extensions: &Extensions) -> &Self {
        extensions.get().expect("`Api::answer` admits every request")
    }

    pub(super) fn client(&self) -> &Client {
        self.requester.client()
    }

    /// Returns whether the request came with credentials before this member knew that users are on.
    fn has_unchecked_credentials(&self, identities: &Identities) -> bool {
        self.credentials != Credentials::None
            && self.requester.name().is_none()
            && self.failure.is_none()
            && identities.handle().auth_stamp() != 0
    }

    /// Identifies the sender of a request again if users were turned on or changed while it waited, or
    /// while the gateway read its body.
    pub(super) async fn refresh(&mut self, identities: &Identities) {
        if identities.is_stale(&self.requester) || self.has_unchecked_credentials(identities) {
            let client = self.client().clone();
            // Boxed, so that it does not enlarge the future of every request.
            let identified = Box::pin(identities.identify(&self.credentials, &client)).await;
            self.failure = identified.as_ref().err().cloned();
            self.requester = Requester::new(identified.unwrap_or_default(), client);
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
        arrival: Arrival,
        connection: &RequestCount,
    ) -> Admission {
        let identified = match self.identities.handle().enforcement() {
            Enforcement::Off => Ok(None),
            Enforcement::Unknown if subject == Subject::Member => {
                return Admission { credentials, ..self.stranger(arrival, connection) };
            }
            // Boxed, so that it does not enlarge the future of every request.
            _ => Box::pin(self.identify(&credentials, arrival, connection)).await,
        };
        match identified {
            Ok(user) if user.is_some() || self.is_open() => {
                let name = user.as_ref().map(|user| &user.name);
                let client = self.budget.client(name, arrival.origin, connection);
                let requester = Requester::new(user, client);
                let head_bytes = arrival.head_bytes;
                Admission { requester, credentials, failure: None, deadline: None, head_bytes }
            }
            anonymous => {
                let failure = anonymous.err();
                Admission { credentials, failure, ..self.stranger(arrival, connection) }
            }
        }
    }

    /// Admits a request without looking at its credentials.
    pub(super) fn stranger(&self, arrival: Arrival, connection: &RequestCount) -> Admission {
        Admission {
            requester: Requester::new(None, self.budget.stranger(arrival.origin, connection)),
            credentials: Credentials::None,
            failure: None,
            deadline: Some(Instant::now() + self.stranger_timeout),
            head_bytes: arrival.head_bytes,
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
        arrival: Arrival,
        connection: &RequestCount,
    ) -> Result<Option<User>, Unidentified> {
        let stranger = self.budget.stranger(arrival.origin, connection);
        let mut identifying = pin!(self.identities.identify(credentials, &stranger));
        if let Poll::Ready(identified) = poll!(&mut identifying) {
            return identified;
        }
        let crowded = || {
            let why = "too many requests wait to be identified; retry in a moment";
            Rejected::Overloaded(why.to_owned())
        };
        let waiting = self.stranger(arrival, connection);
        let place = Permit::take(Kind::Ordinary, &waiting, connection, &self.metrics);
        let _place = place.ok_or_else(crowded)?;
        timeout(self.stranger_timeout, identifying).await.map_err(|_| crowded())?
    }
}

#[cfg(test)]
impl Admission {
    /// Returns the admission of a client while users are off.
    pub(super) fn open(client: &Client) -> Self {
        let requester = Requester::new(None, client.clone());
        let credentials = Credentials::None;
        Self { requester, credentials, failure: None, deadline: None, head_bytes: 0 }
    }

    /// Returns a request that this client has sent while users are off.
    pub(super) fn request(client: &Client, mut request: Request) -> Request {
        request.extensions_mut().insert(Self::open(client));
        request
    }
}
