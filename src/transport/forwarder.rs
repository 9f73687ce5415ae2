//! Forwards requests to the leader of one term.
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
use reqwest::{Body, Response};
use tokio::{
    sync::Semaphore,
    time::{self, Instant},
};
use tokio_util::sync::CancellationToken;

use super::{
    batches::Batches,
    client::{self, CallError, ForwardError, PeerClient},
    directory::Directory,
};
use crate::{
    proto::{ForwardRequest, ForwardResponse, forward_request::Request},
    version::BATCHES,
};

/// Maximum number of concurrent requests that are forwarded without a batch. Each has its own
/// connection, and eight followers must not use up the leader's connection limit for peers.
const MAX_FORWARDS: usize = 96;

/// The same for requests about leases. They have a limit of their own, so that writes cannot keep a
/// lease from being renewed.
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
    batches: Batches,
    /// Whether an answer of the leader has said that it supports batches.
    takes_batches: AtomicBool,
    forwards: Semaphore,
    lease_forwards: Semaphore,
}

/// Receiver of the calls.
#[derive(Debug)]
pub(super) struct Leader {
    id: u64,
    client: PeerClient,
    directory: Directory,
    election_timeout: Duration,
    // Needs a lock, because the raft task sets it and calls read it. Held for one copy.
    /// Time of the leader's last raft message of its term.
    heard: Mutex<Instant>,
    deposed: CancellationToken,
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
            deposed: CancellationToken::new(),
        });
        Arc::new(Self {
            batches: Batches::new(Arc::clone(&leader)),
            leader,
            takes_batches: AtomicBool::new(false),
            forwards: Semaphore::new(MAX_FORWARDS),
            lease_forwards: Semaphore::new(MAX_LEASE_FORWARDS),
        })
    }

    /// Returns the id of the leader.
    pub fn leader(&self) -> u64 {
        self.leader.id
    }

    /// Records that a raft message of the leader's term has arrived from it.
    pub fn note_message(&self) {
        *self.leader.heard.lock() = Instant::now();
    }

    /// Ends the waits for this leader, because a later one is known.
    pub fn depose(&self) {
        self.leader.deposed.cancel();
        self.batches.close();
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
        let result = if !matches!(request.request, Some(Request::Command(_))) {
            // Boxed, because this future is large and seldom needed.
            Box::pin(self.forward_alone(request, timeout)).await
        } else if self.takes_batches.load(Ordering::Relaxed) {
            self.batches.forward(request, timeout).await
        } else {
            // In a task of its own, because the caller may get its answer earlier and stop waiting.
            // The leader's answer is still needed: it shows whether the leader supports batches.
            let this = Arc::clone(self);
            let call = tokio::spawn(async move { this.forward_alone(request, timeout).await });
            let stopping = |_| Err(ForwardError::Unknown("this node is stopping".to_owned()));
            call.await.unwrap_or_else(stopping)
        };
        match result {
            Err(ForwardError::Busy) if self.leader.heard.lock().elapsed() > SILENCE => {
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
        let cluster_id = Some(self.leader.cluster_id());
        let read = |response| async move {
            let answer = client::versioned_answer(response, cluster_id).await;
            answer.map_err(|error| ForwardError::Unknown(error.to_string()))
        };
        let body = request.encode_to_vec();
        let (versions, answer) = self.leader.call("/raft/forward", body, timeout, read).await?;
        self.takes_batches.store(versions.newest() >= BATCHES, Ordering::Relaxed);
        Ok(answer)
    }
}

impl Leader {
    pub(super) fn cluster_id(&self) -> u64 {
        self.directory.identity().cluster_id
    }

    /// Sends `body` to where the leader is reached now, and passes the response to `read`. Gives up
    /// after `timeout`, or when the leader is deposed.
    pub(super) async fn call<T, Reading: Future<Output = Result<T, ForwardError>>>(
        &self,
        path: &str,
        body: Vec<u8>,
        timeout: Duration,
        read: impl FnOnce(Response) -> Reading,
    ) -> Result<T, ForwardError> {
        if self.deposed.is_cancelled() {
            return Err(deposed());
        }
        let Some(url) = self.directory.peer_url(self.id) else {
            return Err(ForwardError::NeverSent("its address is not known yet".to_owned()));
        };
        // Either the connection takes the body, or this call takes it back: never both. So a call
        // that still waits for its connection is known to have no effect.
        let length = body.len();
        let unsent = Arc::new(Mutex::new(Some(Bytes::from(body))));
        let to_send = Arc::clone(&unsent);
        let body = stream::once(async move {
            to_send.lock().take().ok_or_else(|| io::Error::other("the request was withdrawn"))
        });
        let request = self.client.stream(&url, path, self.directory.identity(), self.id);
        let request = request.header(CONTENT_LENGTH, length).body(Body::wrap_stream(body));
        let exchange = async {
            let sent = request.timeout(timeout).send().await;
            match sent.map_err(|error| client::call_error(&error)) {
                Ok(response) => read(response).await,
                Err(CallError::NotConnected(why)) => Err(ForwardError::NeverSent(why)),
                Err(other) => Err(ForwardError::Unknown(other.to_string())),
            }
        };
        let given_up = async {
            self.deposed.cancelled().await;
            let is_withdrawn = unsent.lock().take().is_some();
            if is_withdrawn {
                return deposed();
            }
            let heard = *self.heard.lock();
            time::sleep_until(heard + self.election_timeout).await;
            ForwardError::Unknown(format!("member {} lost its lead before it answered", self.id))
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
