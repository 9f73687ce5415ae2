//! HTTP client for calls to peers.
//!
//! No request is ever sent twice: reqwest's own retries are off, and its connection pool repeats a
//! request only if no byte of it was written. Streams use HTTP/1.1, so that each has its own
//! connection and large transfers delay no other stream.
//!
//! A call that names its receiver first tries the address of the open stream to that member, if that has
//! the same URL. So connected members need no DNS, which in Kubernetes needs them to recover. Other
//! calls ask who is at a URL, and look its host name up.

use std::{
    collections::HashMap,
    error::Error,
    fmt, iter,
    net::SocketAddr,
    sync::{Arc, Weak},
    time::Duration,
};

use axum::http::{HeaderMap, Method, StatusCode, header::CONNECTION};
use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use prost::Message as _;
use reqwest::{Client, RequestBuilder, Response, redirect, retry};

use super::{
    directory::Directory,
    etcd_peer,
    headers::{self, CLUSTER},
};
use crate::{
    error::Fatal,
    net::{
        dialer::Dialer,
        tls::{self, Connector, Lapse},
    },
    proto::{
        Admission, Application, FoundingHello, FoundingRecord, Identity, JoinRequest, JoinResponse,
        Members, Progress,
    },
    raftlog::DurableState,
    version::Versions,
};

/// Timeout of calls that only ask a peer for information.
const QUESTION_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout of calls for which the peer has to write: binding an incarnation, or a durable promise.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Time after which the client closes an idle connection. The peer's listener waits much longer, so
/// a request rarely meets a connection that is just being closed.
const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum size of an answer to a call: the most that a transaction may read, with some room.
pub(super) const MAX_ANSWER_BYTES: usize = 64 << 20;

/// Maximum length of a refusal's text in the log.
const MAX_REFUSAL_BYTES: usize = 512;

/// Client for calls to peers. Clones share their connections.
#[derive(Debug, Clone)]
pub struct PeerClient {
    http: Dialer,
    // Needs a lock, because each stream has a task. Held for one pass over the peers.
    pins: Arc<Mutex<HashMap<u64, Weak<AddressPin>>>>,
    hello_timeout: Duration,
}

/// Address to which a peer's URL has led. Calls to that peer try it first until the pin is dropped.
#[derive(Debug)]
pub(super) struct AddressPin {
    url: String,
    address: SocketAddr,
}

/// Reason why a call got no answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CallError {
    /// No connection was established, so nothing was sent.
    NotConnected(String),
    /// A member of the same cluster reports that this member was removed.
    Removed,
    /// A member of the same cluster reports that this member has had this newer state on disk.
    Outdated(DurableState),
    /// The peer refused the call.
    Refused {
        /// HTTP status.
        status: u16,
        /// Id of the peer's cluster, if the answer contains it.
        cluster_id: Option<u64>,
        /// Explanation from the peer.
        why: String,
    },
    /// A process answered a hello with TLS, but one of the two does not accept the other's certificate.
    Untrusted(String),
    /// The call was sent, at least in part, but got no usable answer.
    Failed(String),
}

impl fmt::Display for CallError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotConnected(why) => write!(f, "cannot connect: {why}"),
            Self::Removed => f.write_str("this member was removed from the cluster"),
            Self::Outdated(known) => write!(f, "this member is known to have had {known}"),
            Self::Refused { why, .. } if self.is_stranger() => f.write_str(why),
            Self::Refused { status, why, .. } => write!(f, "refused with {status}: {why}"),
            Self::Untrusted(why) | Self::Failed(why) => f.write_str(why),
        }
    }
}

impl Error for CallError {}

impl CallError {
    /// Returns whether the two members have no protocol in common, so that one must be upgraded.
    pub fn is_stranger(&self) -> bool {
        matches!(self, Self::Refused { status, .. }
            if *status == StatusCode::UPGRADE_REQUIRED.as_u16())
    }
}

/// Reason why a forwarded request got no answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ForwardError {
    /// Too many other requests are being forwarded. No byte of this one was sent.
    Busy,
    /// Certainly no byte of the request was sent.
    NeverSent(String),
    /// The request may have been carried out.
    Unknown(String),
}

impl PeerClient {
    /// Returns a client without a certificate. It stops connecting after `connect_timeout`; an
    /// election timeout is a good value.
    ///
    /// # Errors
    /// Fails if the HTTP client cannot be set up.
    pub fn new(connect_timeout: Duration) -> Result<Self, Fatal> {
        Self::with_tls(connect_timeout, tls::plain_client_config()?)
    }

    /// Returns a client with these settings for `https://` URLs.
    ///
    /// # Errors
    /// Fails if the HTTP client cannot be set up.
    pub fn with_tls(connect_timeout: Duration, tls: rustls::ClientConfig) -> Result<Self, Fatal> {
        Self::with_connector(connect_timeout, tls.into())
    }

    /// Returns a client whose connections end when the certificate of their peer lapses.
    pub(crate) fn with_connector(
        connect_timeout: Duration,
        connector: Connector,
    ) -> Result<Self, Fatal> {
        let builder = move || {
            Client::builder()
                .no_proxy()
                .redirect(redirect::Policy::none())
                .retry(retry::never())
                .http1_only()
                .tcp_nodelay(true)
                .connect_timeout(connect_timeout)
                .default_headers(headers::said_always())
                .pool_idle_timeout(POOL_IDLE_TIMEOUT)
        };
        let http = Dialer::new(builder, connector).map_err(|error| {
            Fatal::new(
                format!("cannot set up the HTTP client: {}", causes(&error)),
                "check the limit on open files",
            )
        })?;
        Ok(Self { http, pins: Arc::default(), hello_timeout: QUESTION_TIMEOUT })
    }

    /// Returns a client whose hellos wait this long for their answer.
    pub(crate) fn with_hello_timeout(&self, hello_timeout: Duration) -> Self {
        Self { hello_timeout, ..self.clone() }
    }

    /// Returns this client with the pinned addresses of another. It keeps its own connections.
    pub(crate) fn sharing_pins_with(self, other: &Self) -> Self {
        Self { pins: Arc::clone(&other.pins), ..self }
    }

    /// Sends the calls for `peer` at `url` to `address` first, for as long as the result is kept.
    #[must_use]
    pub(super) fn pin_address(&self, peer: u64, url: &str, address: SocketAddr) -> Arc<AddressPin> {
        let pin = Arc::new(AddressPin { url: url.to_owned(), address });
        let mut pins = self.pins.lock();
        pins.retain(|_, pin| pin.strong_count() > 0);
        pins.insert(peer, Arc::downgrade(&pin));
        pin
    }

    pub(super) fn pinned_address(&self, peer: u64, url: &str) -> Option<SocketAddr> {
        let pin = self.pins.lock().get(&peer)?.upgrade()?;
        (pin.url == url).then_some(pin.address)
    }

    /// Returns the addresses to which a URL has led at its last call. It never waits for DNS.
    pub(crate) fn last_addresses(&self, url: &str) -> Vec<SocketAddr> {
        self.http.last_addresses(url)
    }

    /// Returns a request to the peer `to`, on a shared connection.
    fn request(&self, method: Method, url: &str, path: &str, to: u64) -> RequestBuilder {
        self.http.request(method, format!("{url}{path}"), self.pinned_address(to, url))
    }

    /// Makes one round trip to the peer `to`. Unlike a hello, it uses an open connection.
    pub(crate) async fn ping(&self, url: &str, to: u64) -> Result<(), CallError> {
        let request = self.request(Method::GET, url, "/raft/founding", to);
        answer(request.timeout(QUESTION_TIMEOUT), None).await
    }

    /// Returns what the peer knows about the bootstrap of its cluster.
    ///
    /// # Errors
    /// Fails if no usable answer arrives within two seconds.
    pub async fn hello(&self, url: &str) -> Result<FoundingHello, CallError> {
        hello_answer(self.hello_request(url)).await
    }

    /// Returns a request that closes its connection. A hello asks who is at a URL now, and is repeated
    /// so often that a pooled connection would outlive every change of the host name's address.
    fn hello_request(&self, url: &str) -> RequestBuilder {
        let request = self.http.get(format!("{url}/raft/founding"));
        request.timeout(self.hello_timeout).header(CONNECTION, "close")
    }

    /// Like [`hello`](Self::hello), and tells the peer this member's cluster, id and URLs.
    ///
    /// # Errors
    /// As [`hello`](Self::hello).
    pub async fn hello_from(&self, url: &str, own: &Directory) -> Result<FoundingHello, CallError> {
        let request = self.hello_request(url).header(CLUSTER, own.identity().cluster_id);
        let request = request.header(headers::FROM, own.identity().member_id);
        hello_answer(headers::with_urls(request, own.announced_urls())).await
    }

    /// Like [`hello_from`](Self::hello_from), for a founder that still waits. It names no id, so that the
    /// peer sends no messages for that id to these URLs.
    pub(crate) async fn hello_from_founder(
        &self,
        url: &str,
        cluster_id: u64,
        own_urls: Vec<String>,
    ) -> Result<FoundingHello, CallError> {
        let request = self.hello_request(url).header(CLUSTER, cluster_id);
        hello_answer(headers::with_urls(request, own_urls)).await
    }

    /// Returns the cluster of the peer, if that is a real etcd and answers within two seconds.
    pub(crate) async fn etcd_members(&self, url: &str) -> Option<Members> {
        let request = self.http.get(format!("{url}/members")).timeout(QUESTION_TIMEOUT);
        let response = request.send().await.ok()?;
        let cluster_id = etcd_peer::cluster_id(response.headers())?;
        let json = read(response, etcd_peer::MAX_MEMBERS_BYTES).await.ok()?;
        etcd_peer::decode_members(cluster_id, &json)
    }

    /// Returns the peer's `--cluster` list.
    ///
    /// # Errors
    /// Fails if no usable answer arrives within two seconds, or if the peer's version does not
    /// support the call.
    pub async fn founders(&self, url: &str) -> Result<FoundingRecord, CallError> {
        let request = self.http.get(format!("{url}/raft/founders")).timeout(QUESTION_TIMEOUT);
        answer(request, None).await
    }

    /// Asks the peer for a durable promise never to take part in the cluster of a record. Then
    /// returns its answer to [`hello`](Self::hello).
    ///
    /// # Errors
    /// Fails if the peer refuses, or if no usable answer arrives within ten seconds.
    pub async fn decline(
        &self,
        url: &str,
        record: &FoundingRecord,
    ) -> Result<FoundingHello, CallError> {
        let body = record.encode_to_vec();
        let request = self.http.post(format!("{url}/raft/founding")).timeout(JOIN_TIMEOUT);
        answer(request.body(body), None).await
    }

    /// Sends this member's report to a member whose side it outranks.
    ///
    /// # Errors
    /// Fails if no answer arrives within two seconds, or if the peer's version does not support the call.
    pub async fn notify_rival(&self, url: &str, own: &FoundingHello) -> Result<(), CallError> {
        let request = self.http.post(format!("{url}/raft/rival")).timeout(QUESTION_TIMEOUT);
        answer(request.body(own.encode_to_vec()), None).await
    }

    /// Asks the peer to bind this member's incarnation to its id.
    ///
    /// # Errors
    /// Fails if no usable answer arrives within ten seconds.
    pub async fn join(&self, url: &str, request: &JoinRequest) -> Result<JoinResponse, CallError> {
        let body = request.encode_to_vec();
        let request = self.http.post(format!("{url}/raft/join")).timeout(JOIN_TIMEOUT).body(body);
        answer(request, None).await
    }

    /// Asks the leader for a place in its cluster.
    ///
    /// # Errors
    /// Fails if no usable answer arrives within ten seconds.
    pub async fn apply(
        &self,
        url: &str,
        application: &Application,
    ) -> Result<Admission, CallError> {
        let request = self.http.post(format!("{url}/raft/admission")).timeout(JOIN_TIMEOUT);
        answer(request.body(application.encode_to_vec()), None).await
    }

    /// Returns the members that the peer `to` has applied. `durable_state` is the durable state of this
    /// member. The peer refuses if it knows that this member has had more on disk.
    ///
    /// # Errors
    /// Fails if no usable answer arrives within two seconds.
    pub async fn members(
        &self,
        url: &str,
        identity: &Identity,
        durable_state: &DurableState,
        to: u64,
    ) -> Result<Members, CallError> {
        let request = self.request(Method::GET, url, "/raft/members", to).timeout(QUESTION_TIMEOUT);
        let request =
            headers::with_durable_state(headers::identify(request, identity, to), durable_state);
        answer(request, Some(identity.cluster_id)).await
    }

    /// Returns the report of the peer `to` about itself, as JSON.
    ///
    /// # Errors
    /// As [`founders`](Self::founders).
    pub async fn report(
        &self,
        url: &str,
        identity: &Identity,
        to: u64,
    ) -> Result<String, CallError> {
        let request = self.request(Method::GET, url, "/raft/report", to).timeout(QUESTION_TIMEOUT);
        answer(headers::identify(request, identity, to), Some(identity.cluster_id)).await
    }

    /// Returns how much of the log the peer `to` has shown to clients.
    ///
    /// # Errors
    /// As [`founders`](Self::founders).
    pub async fn progress(
        &self,
        url: &str,
        identity: &Identity,
        to: u64,
    ) -> Result<Progress, CallError> {
        let request =
            self.request(Method::GET, url, "/raft/progress", to).timeout(QUESTION_TIMEOUT);
        answer(headers::identify(request, identity, to), Some(identity.cluster_id)).await
    }

    /// Returns a request to the peer `to`, to which the caller adds a streamed body.
    pub(super) fn stream(
        &self,
        url: &str,
        path: &str,
        identity: &Identity,
        to: u64,
    ) -> RequestBuilder {
        headers::identify(self.request(Method::POST, url, path, to), identity, to)
    }

    /// Like [`stream`](Self::stream), for a request without a time limit. The caller drops it when
    /// the peer's certificate lapses.
    pub(super) fn lasting_stream(
        &self,
        url: &str,
        path: &str,
        identity: &Identity,
        to: u64,
    ) -> Result<(RequestBuilder, Lapse), CallError> {
        let (request, lapse) = self
            .http
            .post_lasting(format!("{url}{path}"), self.pinned_address(to, url))
            .map_err(|error| CallError::NotConnected(causes(&error)))?;
        Ok((headers::identify(request, identity, to), lapse))
    }
}

/// Sends a request and decodes the answer.
pub(super) async fn answer<M: prost::Message + Default>(
    request: RequestBuilder,
    own_cluster: Option<u64>,
) -> Result<M, CallError> {
    let response = request.send().await.map_err(|error| call_error(&error))?;
    decode(response, own_cluster).await
}

/// Sends a hello, and tells a peer that a certificate hides from one that is down.
async fn hello_answer(request: RequestBuilder) -> Result<FoundingHello, CallError> {
    let response = request.send().await.map_err(|error| match is_distrust(&error) {
        true => CallError::Untrusted(causes(&error)),
        false => call_error(&error),
    })?;
    decode(response, None).await
}

/// Returns whether a certificate has failed a request on a new connection.
///
/// A peer checks addresses and revocations after the handshake, and then closes without an alert. A
/// TCP proxy in front of a dead peer closes too, but before the handshake has ended.
fn is_distrust(error: &reqwest::Error) -> bool {
    let mut sources = iter::successors(error.source(), |cause| Error::source(*cause));
    let has_tls_error =
        sources.any(|cause| cause.downcast_ref().and_then(tls::tls_error).is_some());
    let has_tls = error.url().is_some_and(|url| url.scheme() == "https");
    has_tls_error || (has_tls && !error.is_connect() && !error.is_timeout())
}

/// Returns the message in a response, or the refusal.
async fn decode<M: prost::Message + Default>(
    response: Response,
    own_cluster: Option<u64>,
) -> Result<M, CallError> {
    understood(&response)?;
    if response.status() != StatusCode::OK {
        return Err(refusal(response, own_cluster).await);
    }
    let body = read(response, MAX_ANSWER_BYTES).await?;
    M::decode(body).map_err(|error| CallError::Failed(format!("invalid response: {error}")))
}

/// Returns the protocols that the answering peer supports.
///
/// # Errors
/// Fails if this member supports none of them, whatever the answer is.
pub(super) fn understood(response: &Response) -> Result<Versions, CallError> {
    headers::speaks(response.headers()).map_err(|incompatible_peers| CallError::Refused {
        status: StatusCode::UPGRADE_REQUIRED.as_u16(),
        cluster_id: None,
        why: incompatible_peers.complaint("this member", "the peer"),
    })
}

/// Returns the error for a refusal. A report that this member must stop counts only if it comes
/// from the same cluster.
pub(super) async fn refusal(response: Response, own_cluster: Option<u64>) -> CallError {
    let status = response.status();
    let cluster_id = cluster_id(response.headers());
    let is_own = own_cluster.is_some() && cluster_id == own_cluster;
    match status {
        StatusCode::GONE if is_own => return CallError::Removed,
        StatusCode::PRECONDITION_FAILED if is_own => {
            if let Ok(Some(known)) = headers::durable_state(response.headers()) {
                return CallError::Outdated(known);
            }
        }
        _ => {}
    }
    let text = read(response, MAX_REFUSAL_BYTES).await.unwrap_or_default();
    let why = String::from_utf8_lossy(&text).trim().to_owned();
    CallError::Refused { status: status.as_u16(), cluster_id, why }
}

/// Returns the error for a request that could not be sent or got no complete answer.
pub(super) fn call_error(error: &reqwest::Error) -> CallError {
    let why = causes(error);
    if error.is_connect() { CallError::NotConnected(why) } else { CallError::Failed(why) }
}

async fn read(mut response: Response, limit: usize) -> Result<Bytes, CallError> {
    let mut body = BytesMut::new();
    while let Some(chunk) = response.chunk().await.map_err(|error| call_error(&error))? {
        if body.len() + chunk.len() > limit {
            return Err(CallError::Failed(format!("the answer is longer than {limit} bytes")));
        }
        body.extend_from_slice(&chunk);
    }
    Ok(body.freeze())
}

fn cluster_id(headers: &HeaderMap) -> Option<u64> {
    headers::number(headers, CLUSTER).ok()
}

/// Returns the text of an error with all its causes, because the outermost error alone says little.
fn causes(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let tls_text = cause.downcast_ref().and_then(tls::explain);
        let cause_text = tls_text.unwrap_or_else(|| cause.to_string());
        if !text.ends_with(&cause_text) {
            text.push_str(": ");
            text.push_str(&cause_text);
        }
        source = cause.source();
    }
    text
}
