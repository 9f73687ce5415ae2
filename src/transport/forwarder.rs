//! Forwards requests to the leader of one term.
//!
//! Commands take one [stream](super::forward_stream), and requests about leases another, so that
//! writes cannot keep a lease from being renewed. The few other requests take one call each. So do
//! all requests to a leader whose version has no such streams.
//!
//! A dead machine closes no connections, so calls to it hang until their timeout. All queues and
//! limits therefore belong to one leader in one term, and the next leader starts with empty ones.
//! Once that leader is known, the former one is *deposed*:
//!
//! - A request that was not sent fails at once as [`ForwardError::NeverSent`], so that the caller
//!   can send it to the new leader.
//! - A request that was sent waits until an election timeout after the leader's last message. For a
//!   leader that fell silent, that time is over when its successor is elected. A leader that has
//!   transferred its leadership has time to say what became of the request.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use axum::http::header::CONTENT_LENGTH;
use bytes::Bytes;
use futures_util::stream;
use parking_lot::Mutex;
use prost::Message as _;
use reqwest::Body;
use tokio::{
    sync::{Notify, Semaphore},
    time::{self, Instant},
};
use tokio_util::sync::CancellationToken;

use super::{
    client::{self, CallError, ForwardError, PeerClient},
    directory::Directory,
    forward_stream::{ForwardStream, OnStall},
};
use crate::proto::{ForwardRequest, ForwardResponse, forward_request::Request};

/// Maximum number of concurrent requests that are forwarded without a stream. Each has its own
/// connection, and eight followers must not use up the leader's connection limit for peers.
const MAX_FORWARDS: usize = 96;

/// The same for requests about leases.
const MAX_LEASE_FORWARDS: usize = 32;

/// Maximum time for a request to wait until it can be forwarded.
pub(super) const FORWARD_TIMEOUT: Duration = Duration::from_secs(1);

/// Time without a message from the leader after which full queues are blamed on its silence, not on
/// the number of requests. A leader that is merely busy sends appends all the time.
const SILENCE: Duration = Duration::from_millis(500);

/// Answer to a request, or the reason why there is none.
pub(super) type ForwardResult = Result<ForwardResponse, ForwardError>;

/// Queues and limits for the requests to the leader of one term.
#[derive(Debug)]
pub struct Forwarder {
    leader: Arc<Leader>,
    commands: ForwardStream,
    leases: ForwardStream,
    forwards: Semaphore,
    lease_forwards: Semaphore,
}

/// Receiver of the requests.
#[derive(Debug)]
pub(super) struct Leader {
    pub id: u64,
    pub client: PeerClient,
    pub directory: Directory,
    pub election_timeout: Duration,
    pub deposed: CancellationToken,
    // Needs a lock, because the raft task sets it and calls read it. Held for one copy.
    /// Time of the leader's last raft message of its term.
    heard: Mutex<Instant>,
    /// Wakes the streams that hold requests back when such a message arrives.
    pub message_arrived: Notify,
    /// Whether the leader has refused a stream because its version has none.
    lacks_streams: AtomicBool,
}

impl Forwarder {
    /// Returns a forwarder to the member `leader`, which has just been heard of.
    pub fn new(
        leader: u64,
        client: PeerClient,
        directory: Directory,
        election_timeout: Duration,
    ) -> Arc<Self> {
        let leader = Arc::new(Leader {
            id: leader,
            client,
            directory,
            election_timeout,
            heard: Mutex::new(Instant::now()),
            message_arrived: Notify::new(),
            deposed: CancellationToken::new(),
            lacks_streams: AtomicBool::new(false),
        });
        Arc::new(Self {
            commands: ForwardStream::new(Arc::clone(&leader), OnStall::Wait),
            leases: ForwardStream::new(Arc::clone(&leader), OnStall::Fail),
            leader,
            forwards: Semaphore::new(MAX_FORWARDS),
            lease_forwards: Semaphore::new(MAX_LEASE_FORWARDS),
        })
    }

    /// Returns the id of the leader.
    pub fn leader(&self) -> u64 {
        self.leader.id
    }

    /// Returns why requests cannot be forwarded, if the last attempt to open either stream has failed.
    pub fn failure(&self) -> Option<String> {
        self.commands.failure().or_else(|| self.leases.failure())
    }

    /// Records that a raft message of the leader's term has arrived from it.
    pub fn note_message(&self) {
        *self.leader.heard.lock() = Instant::now();
        self.leader.message_arrived.notify_waiters();
    }

    /// Ends the waits for this leader, because a later one is known.
    pub fn depose(&self) {
        self.commands.close();
        self.leases.close();
        self.leader.deposed.cancel();
        self.forwards.close();
        self.lease_forwards.close();
    }

    /// Forwards a request and waits for its answer. The wait takes at most `timeout`, and a little
    /// longer if other requests are being forwarded.
    ///
    /// # Errors
    /// Returns [`ForwardError::Busy`] if too many other requests were being forwarded, and
    /// [`ForwardError::NeverSent`] if the request did not leave for another reason. Every other
    /// failure is [`ForwardError::Unknown`], including a refusal.
    pub async fn forward(
        self: &Arc<Self>,
        request: ForwardRequest,
        timeout: Duration,
    ) -> ForwardResult {
        let stream = match request.request {
            _ if self.leader.lacks_streams.load(Ordering::Relaxed) => None,
            Some(Request::Command(_)) => Some(&self.commands),
            Some(Request::KeepAlive(_) | Request::TimeToLive(_)) => Some(&self.leases),
            _ => None,
        };
        let result = if let Some(stream) = stream {
            stream.forward(request, timeout).await
        } else {
            // In a task of its own, because the caller may get its answer earlier and stop waiting.
            // Dropping the call would close its connection.
            let this = Arc::clone(self);
            let call = tokio::spawn(async move { this.forward_alone(request, timeout).await });
            let stopping = |_| Err(ForwardError::Unknown("this node is stopping".to_owned()));
            call.await.unwrap_or_else(stopping)
        };
        match result {
            Err(ForwardError::Busy) if self.leader.heard().elapsed() > SILENCE => {
                Err(ForwardError::NeverSent("it does not answer".to_owned()))
            }
            result => result,
        }
    }

    async fn forward_alone(&self, request: ForwardRequest, timeout: Duration) -> ForwardResult {
        let permits = match request.request {
            Some(Request::KeepAlive(_) | Request::TimeToLive(_)) => &self.lease_forwards,
            _ => &self.forwards,
        };
        let _permit = match time::timeout(FORWARD_TIMEOUT.min(timeout), permits.acquire()).await {
            Ok(Ok(permit)) => permit,
            Ok(Err(_closed)) => return Err(deposed()),
            Err(_elapsed) => return Err(ForwardError::Busy),
        };
        self.leader.call(request.encode_to_vec(), timeout).await
    }
}

impl Drop for Forwarder {
    /// Ends the streams.
    fn drop(&mut self) {
        self.depose();
    }
}

impl Leader {
    /// Returns the URL at which the leader is reached now, or why there is none.
    pub fn url(&self) -> Result<String, String> {
        self.directory.peer_url(self.id).ok_or_else(|| "its address is not known yet".to_owned())
    }

    /// Returns the time of the leader's last raft message of its term.
    pub fn heard(&self) -> Instant {
        *self.heard.lock()
    }

    /// Returns when the stream of raft messages to the leader was opened, if it is open.
    pub fn raft_stream_since(&self) -> Option<Instant> {
        self.directory.connected_since(self.id).map(Instant::from_std)
    }

    /// Makes all later requests take one call each.
    pub fn note_lack_of_streams(&self) {
        self.lacks_streams.store(true, Ordering::Relaxed);
    }

    /// Waits as long as a deposed leader may still answer. Returns the error for what it has not.
    pub async fn last_chance(&self) -> ForwardError {
        time::sleep_until(self.heard() + self.election_timeout).await;
        ForwardError::Unknown(format!("member {} lost its lead before it answered", self.id))
    }

    /// Sends one encoded request and returns its answer. Gives up after `timeout`, or when the
    /// leader is deposed.
    async fn call(&self, body: Vec<u8>, timeout: Duration) -> ForwardResult {
        if self.deposed.is_cancelled() {
            return Err(deposed());
        }
        let url = self.url().map_err(ForwardError::NeverSent)?;
        // Either the connection takes the body, or this call takes it back: never both. So a call
        // that still waits for its connection is known to have no effect.
        let length = body.len();
        let unsent = Arc::new(Mutex::new(Some(Bytes::from(body))));
        let to_send = Arc::clone(&unsent);
        let body = stream::once(async move {
            to_send.lock().take().ok_or_else(|| io::Error::other("the request was withdrawn"))
        });
        let identity = self.directory.identity();
        let request = self.client.stream(&url, "/raft/forward", identity, self.id);
        let request = request.header(CONTENT_LENGTH, length).body(Body::wrap_stream(body));
        let exchange = async {
            let answer = client::answer(request.timeout(timeout), Some(identity.cluster_id)).await;
            answer.map_err(|error| match error {
                CallError::NotConnected(why) => ForwardError::NeverSent(why),
                other => ForwardError::Unknown(other.to_string()),
            })
        };
        let given_up = async {
            self.deposed.cancelled().await;
            let is_withdrawn = unsent.lock().take().is_some();
            if is_withdrawn { deposed() } else { self.last_chance().await }
        };
        tokio::select! {
            biased;
            result = exchange => result,
            error = given_up => Err(error),
        }
    }
}

/// Returns the error for a request that was still unsent when its leader was deposed.
pub(super) fn deposed() -> ForwardError {
    ForwardError::NeverSent("a new leader was elected".to_owned())
}
