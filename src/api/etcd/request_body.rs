//! Limits the size, the duration and the total memory of gRPC request bodies.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use axum::body::{Body, HttpBody};
use bytes::Bytes;
use hyper::body::Frame;
use parking_lot::Mutex;
use tokio::time::{Instant, Sleep, sleep_until};
use tonic::Status;

use super::status::Error;
use crate::{
    api::{
        Limits, body_timeout,
        budget::{Client, Reservation, Resource},
    },
    metrics::MethodCounters,
};

/// Size of the header of a gRPC message: the compression flag and the length.
const MESSAGE_HEAD_BYTES: usize = 5;

/// Maximum expansion of gzip: the number of bytes that one compressed byte can become.
const MAX_GZIP_RATIO: usize = 1032;

/// Limits on the body of each call.
#[derive(Debug, Clone)]
pub(super) struct Bodies {
    max_message_bytes: usize,
    idle_timeout: Duration,
}

impl Bodies {
    pub(super) fn new(limits: &Limits, max_message_bytes: usize) -> Self {
        Self { max_message_bytes, idle_timeout: limits.body_idle_timeout }
    }

    /// Returns a body that enforces the limits, and its share of the memory, which is held until
    /// both are dropped. The body has one message, unless the client `streams`. A stream may pause
    /// for any time between messages, and the memory of each message is released when the next one
    /// is read.
    pub(super) fn bound(
        &self,
        body: Body,
        client: &Client,
        streams: bool,
        counters: Arc<MethodCounters>,
    ) -> (Body, BodyMemory) {
        let held = Arc::new(Mutex::new(client.reservation(Resource::GrpcBodyBytes)));
        let body = Body::new(Bounded {
            body,
            counters,
            memory: Arc::clone(&held),
            releases: streams && !client.is_stranger(),
            max_message_bytes: self.max_message_bytes,
            idle_timeout: self.idle_timeout,
            streams,
            idle: None,
            waits: None,
            waited: Duration::ZERO,
            head: [0; MESSAGE_HEAD_BYTES],
            in_head: 0,
            missing: 0,
            received: 0,
        });
        (body, held)
    }
}

/// Memory that a body has reserved. A lock, because the body changes it while its call holds it.
pub(super) type BodyMemory = Arc<Mutex<Reservation>>;

/// Body that enforces the limits while it is read.
struct Bounded {
    body: Body,
    /// Counts the messages for the metrics.
    counters: Arc<MethodCounters>,
    memory: BodyMemory,
    /// Whether consumed messages stop counting. tonic's decoder keeps a buffer of the size of the
    /// largest, so those of a stranger count until the stream ends.
    releases: bool,
    max_message_bytes: usize,
    idle_timeout: Duration,
    /// Whether the client may send any number of messages, with any time between them.
    streams: bool,
    /// Timer that fires when the client sends nothing while the call waits for it. It is created on
    /// the first wait, because most bodies arrive together with their request.
    idle: Option<Pin<Box<Sleep>>>,
    /// Start of the current wait; `None` when the call is not waiting.
    waits: Option<Instant>,
    /// Total time of the earlier waits for the current message.
    waited: Duration,
    /// Header of the current message.
    head: [u8; MESSAGE_HEAD_BYTES],
    /// Received bytes of the header; 0 between messages.
    in_head: usize,
    /// Missing bytes of the current message, without its header.
    missing: usize,
    /// Received bytes of the current message.
    received: usize,
}

impl Bounded {
    fn take(&mut self, mut data: &[u8]) -> Result<(), Status> {
        let mut more = data.len();
        while !data.is_empty() {
            let is_head = self.in_head < MESSAGE_HEAD_BYTES;
            let most = if is_head { MESSAGE_HEAD_BYTES - self.in_head } else { self.missing };
            let (taken, rest) = data.split_at(most.min(data.len()));
            data = rest;
            self.received = self.received.saturating_add(taken.len());
            if is_head {
                self.head[self.in_head..][..taken.len()].copy_from_slice(taken);
                self.in_head += taken.len();
            } else {
                self.missing -= taken.len();
            }
            if is_head && self.in_head == MESSAGE_HEAD_BYTES {
                self.begin()?;
            }
            if self.in_head == MESSAGE_HEAD_BYTES && self.missing == 0 {
                more = more.saturating_add(self.unpacked_bytes());
                self.in_head = 0;
                self.received = 0;
                self.waited = Duration::ZERO;
            }
        }
        self.memory.lock().grow(more).map_err(|_| Error::TooManyRequests.into())
    }

    /// Returns the bytes that the complete message may take in addition to its received size. tonic
    /// decompresses nothing before a message is complete (`decode_chunk` in `codec/decode.rs`).
    fn unpacked_bytes(&self) -> usize {
        let is_compressed = self.head[0] != 0;
        let packed = if is_compressed { self.received - MESSAGE_HEAD_BYTES } else { 0 };
        packed.saturating_mul(MAX_GZIP_RATIO).min(self.max_message_bytes)
    }

    /// Begins a message whose header is complete.
    ///
    /// # Errors
    /// When the message is too large.
    fn begin(&mut self) -> Result<(), Status> {
        let [_, length @ ..] = self.head;
        let bytes = u32::from_be_bytes(length) as usize;
        let most = self.max_message_bytes;
        if bytes > most {
            return Err(Status::resource_exhausted(format!(
                "the message is {bytes} bytes, over the limit of {most}; send less at once, or \
                 see --max-request-bytes"
            )));
        }
        self.counters.received.add(bytes);
        self.missing = bytes;
        Ok(())
    }

    /// Returns whether the client has sent nothing for too long, or sends too slowly. Call this
    /// only when no data is available.
    fn stands_still(&mut self, cx: &mut Context<'_>) -> bool {
        if self.streams && self.in_head == 0 {
            return false;
        }
        // Only the time in which the call waits for data counts against the client.
        if self.waits.is_none() {
            let now = Instant::now();
            self.waits = Some(now);
            let left = body_timeout(self.idle_timeout, self.received).saturating_sub(self.waited);
            let until = now + left.min(self.idle_timeout);
            match &mut self.idle {
                Some(idle) => idle.as_mut().reset(until),
                none => *none = Some(Box::pin(sleep_until(until))),
            }
        }
        self.idle.as_mut().is_some_and(|idle| idle.as_mut().poll(cx).is_ready())
    }
}

impl HttpBody for Bounded {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        if self.releases {
            // The call reads on only after it has consumed all complete messages.
            self.memory.lock().shrink_to(self.received);
        }
        let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(cx) else {
            if self.stands_still(cx) {
                let status =
                    Status::deadline_exceeded("timed out while reading the request; send it again");
                return Poll::Ready(Some(Err(axum::Error::new(status))));
            }
            return Poll::Pending;
        };
        if let Some(since) = self.waits.take() {
            self.waited += since.elapsed();
        }
        if let Some(Ok(frame)) = &frame
            && let Some(data) = frame.data_ref()
            && let Err(status) = self.take(data)
        {
            return Poll::Ready(Some(Err(axum::Error::new(status))));
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

#[cfg(test)]
mod tests {
    use std::{error::Error as _, io};

    use futures_util::stream;
    use tonic::Code;

    use http_body_util::BodyExt as _;

    use super::*;
    use crate::api::budget::Budget;

    /// Bodies of one client.
    struct ClientBodies(Bodies, Client);

    impl ClientBodies {
        fn bound(&self, body: Body, streams: bool) -> (Body, BodyMemory) {
            let counters = crate::metrics::CallCounters::default().method("/a/B", "unary");
            self.0.bound(body, &self.1, streams, counters)
        }
    }

    fn bodies(body_memory_bytes: usize) -> ClientBodies {
        let body_idle_timeout = Duration::from_millis(50);
        let limits = Limits { body_memory_bytes, body_idle_timeout, ..Limits::new(1) };
        ClientBodies(Bodies::new(&limits, 1000), Budget::new(&limits).client_at(1))
    }

    /// Returns a message of `bytes` bytes, in pieces.
    fn message(bytes: u32, pieces: usize) -> Body {
        let mut whole = vec![0];
        whole.extend_from_slice(&bytes.to_be_bytes());
        whole.resize(MESSAGE_HEAD_BYTES + bytes as usize, b'x');
        let pieces: Vec<_> = whole
            .chunks(whole.len().div_ceil(pieces))
            .map(|piece| io::Result::Ok(piece.to_vec()))
            .collect();
        Body::from_stream(stream::iter(pieces))
    }

    async fn code_of(body: Body) -> Option<Code> {
        let error = body.collect().await.err()?;
        let mut source = error.source();
        while let Some(inner) = source {
            if let Some(status) = inner.downcast_ref::<Status>() {
                return Some(status.code());
            }
            source = inner.source();
        }
        panic!("no status in {error:?}");
    }

    #[tokio::test]
    async fn a_message_over_the_size_limit_is_refused() {
        let bodies = bodies(1 << 20);
        for pieces in [1, 3, 500] {
            let (body, _held) = bodies.bound(message(1000, pieces), false);
            assert_eq!(code_of(body).await, None);
            let (body, _held) = bodies.bound(message(1001, pieces), false);
            assert_eq!(code_of(body).await, Some(Code::ResourceExhausted));
        }
    }

    #[tokio::test]
    async fn memory_is_bounded_and_given_back() {
        let bodies = bodies(2_048);
        let (first, held) = bodies.bound(message(1000, 4), false);
        assert_eq!(code_of(first).await, None);
        let (second, _) = bodies.bound(message(1000, 1), false);
        assert_eq!(code_of(second).await, None);
        let (third, other) = bodies.bound(message(1000, 1), false);
        let (fourth, _) = bodies.bound(message(1000, 1), false);
        assert_eq!(code_of(third).await, None);
        assert_eq!(code_of(fourth).await, Some(Code::ResourceExhausted));
        drop((held, other));
        let (again, _) = bodies.bound(message(1000, 1), false);
        assert_eq!(code_of(again).await, None);
    }

    #[tokio::test]
    async fn a_stalled_message_times_out() {
        let silent = || Body::from_stream(stream::pending::<io::Result<Bytes>>());
        let (body, _held) = bodies(1 << 20).bound(silent(), false);
        assert_eq!(code_of(body).await, Some(Code::DeadlineExceeded));
        let (body, _held) = bodies(1 << 20).bound(silent(), true);
        let waited = tokio::time::timeout(Duration::from_millis(200), code_of(body)).await;
        assert!(waited.is_err(), "a stream may be silent");
    }

    #[tokio::test]
    async fn a_message_that_arrives_too_slowly_times_out() {
        for streams in [false, true] {
            let head = stream::iter([io::Result::Ok(Bytes::from_static(&[0, 0, 0, 3, 0]))]);
            let trickle = stream::unfold((), async |()| {
                tokio::time::sleep(Duration::from_millis(5)).await;
                Some((io::Result::Ok(Bytes::from_static(b"x")), ()))
            });
            let slow = futures_util::StreamExt::chain(head, trickle);
            let (body, _held) = bodies(1 << 20).bound(Body::from_stream(Box::pin(slow)), streams);
            let given_up = tokio::time::timeout(Duration::from_secs(3), code_of(body)).await;
            assert_eq!(given_up, Ok(Some(Code::DeadlineExceeded)));
        }
    }

    #[tokio::test]
    async fn a_stream_that_stalls_within_a_message_times_out() {
        let half = stream::iter([io::Result::Ok(Bytes::from_static(&[0, 0, 0, 0, 9, b'x']))]);
        let half = futures_util::StreamExt::chain(half, stream::pending());
        let (body, _held) = bodies(1 << 20).bound(Body::from_stream(half), true);
        assert_eq!(code_of(body).await, Some(Code::DeadlineExceeded));
    }

    #[tokio::test]
    async fn a_stream_holds_memory_for_the_message_in_progress() {
        let bodies = bodies(2_048);
        let mut frames = Vec::new();
        for _ in 0..10 {
            let mut body = message(1000, 2);
            while let Some(frame) = body.frame().await {
                frames.push(frame.map(|frame| frame.into_data().expect("data")));
            }
        }
        let (body, held) = bodies.bound(Body::from_stream(stream::iter(frames)), true);
        assert_eq!(code_of(body).await, None);
        assert_eq!(held.lock().amount(), 0);
    }

    #[tokio::test]
    async fn an_incomplete_compressed_message_holds_only_what_has_arrived() {
        let (body, held) = bodies(1 << 20).bound(Body::from(vec![1, 0, 0, 0, 99, b'x']), false);
        assert_eq!(code_of(body).await, None);
        assert_eq!(held.lock().amount(), 6);
    }

    #[tokio::test]
    async fn a_compressed_message_reserves_memory_for_its_largest_uncompressed_size() {
        let bodies = bodies(2_048);
        let small = || Body::from(vec![1, 0, 0, 0, 1, b'x']);
        let (first, _first) = bodies.bound(small(), false);
        let (second, _second) = bodies.bound(small(), false);
        let (third, _third) = bodies.bound(small(), false);
        assert_eq!(code_of(first).await, None);
        assert_eq!(code_of(second).await, None);
        assert_eq!(code_of(third).await, Some(Code::ResourceExhausted));
    }
}
