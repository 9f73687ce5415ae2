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
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Instant, Sleep, sleep_until},
};
use tonic::Status;

use super::status::Error;
use crate::{
    api::{Limits, body_timeout},
    metrics::MethodCounters,
};

/// Unit in which the memory of bodies is counted, in bytes.
const UNIT_BYTES: usize = 1 << 10;

/// Size of the header of a gRPC message: the compression flag and the length.
const MESSAGE_HEAD_BYTES: usize = 5;

/// Maximum expansion of gzip: the number of bytes that one compressed byte can become.
const MAX_GZIP_RATIO: usize = 1032;

/// Limits on the bodies of all calls together. Clones share them.
#[derive(Debug, Clone)]
pub(super) struct Bodies {
    memory: Arc<Semaphore>,
    max_message_bytes: usize,
    idle_timeout: Duration,
}

impl Bodies {
    pub(super) fn new(limits: &Limits, max_message_bytes: usize) -> Self {
        let units = (limits.body_memory_bytes / UNIT_BYTES).clamp(1, Semaphore::MAX_PERMITS);
        let memory = Arc::new(Semaphore::new(units));
        Self { memory, max_message_bytes, idle_timeout: limits.body_idle_timeout }
    }

    /// Returns a body that enforces the limits, and its share of the memory, which is held until
    /// both are dropped. The body has one message, unless the client `streams`. A stream may pause
    /// for any time between messages, and the memory of each message is released when the next one
    /// is read.
    pub(super) fn bound(
        &self,
        body: Body,
        streams: bool,
        counters: Arc<MethodCounters>,
    ) -> (Body, BodyMemory) {
        let held = BodyMemory { pool: Arc::clone(&self.memory), held: Arc::default() };
        let body = Body::new(Bounded {
            body,
            counters,
            memory: held.clone(),
            max_message_bytes: self.max_message_bytes,
            idle_timeout: self.idle_timeout,
            streams,
            idle: None,
            waits: None,
            waited: Duration::ZERO,
            head: [0; MESSAGE_HEAD_BYTES],
            in_head: 0,
            missing: 0,
            counted: 0,
            received: 0,
        });
        (body, held)
    }
}

/// Memory that a body has reserved.
#[derive(Debug, Clone)]
pub(super) struct BodyMemory {
    pool: Arc<Semaphore>,
    // A lock, because the body changes the reservation while its call holds it.
    held: Arc<Mutex<Held>>,
}

#[derive(Debug, Default)]
struct Held {
    bytes: usize,
    permit: Option<OwnedSemaphorePermit>,
}

impl BodyMemory {
    /// Reduces the reservation to `bytes`, after earlier messages were consumed.
    fn shrink(&self, bytes: usize) {
        let mut held = self.held.lock();
        held.bytes = held.bytes.min(bytes);
        let needs = held.bytes.div_ceil(UNIT_BYTES);
        if let Some(permit) = &mut held.permit {
            drop(permit.split(permit.num_permits().saturating_sub(needs)));
        }
    }

    fn grow(&self, bytes: usize) -> Result<(), Status> {
        let mut held = self.held.lock();
        held.bytes = held.bytes.saturating_add(bytes);
        let has = held.permit.as_ref().map_or(0, OwnedSemaphorePermit::num_permits);
        let needs = held.bytes.div_ceil(UNIT_BYTES).saturating_sub(has);
        let more = Arc::clone(&self.pool)
            .try_acquire_many_owned(u32::try_from(needs).unwrap_or(u32::MAX))
            .map_err(|_| Error::TooManyRequests)?;
        match &mut held.permit {
            Some(permit) => permit.merge(more),
            none => *none = Some(more),
        }
        Ok(())
    }
}

/// Body that enforces the limits while it is read.
struct Bounded {
    body: Body,
    /// Counts the messages for the metrics.
    counters: Arc<MethodCounters>,
    memory: BodyMemory,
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
    /// Memory that the current message takes so far, in bytes.
    counted: usize,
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
            self.counted = self.counted.saturating_add(taken.len());
            self.received = self.received.saturating_add(taken.len());
            if is_head {
                self.head[self.in_head..][..taken.len()].copy_from_slice(taken);
                self.in_head += taken.len();
            } else {
                self.missing -= taken.len();
            }
            if is_head && self.in_head == MESSAGE_HEAD_BYTES {
                let unpacked = self.begin()?;
                self.counted = self.counted.saturating_add(unpacked);
                more = more.saturating_add(unpacked);
            }
            if self.in_head == MESSAGE_HEAD_BYTES && self.missing == 0 {
                self.in_head = 0;
                (self.counted, self.received) = (0, 0);
                self.waited = Duration::ZERO;
            }
        }
        self.memory.grow(more)
    }

    /// Begins a message whose header is complete. Returns the bytes that it may take in addition to
    /// its received size, because it is compressed.
    ///
    /// # Errors
    /// When the message is too large.
    fn begin(&mut self) -> Result<usize, Status> {
        let [flag, length @ ..] = self.head;
        let (bytes, most) = (u32::from_be_bytes(length) as usize, self.max_message_bytes);
        if bytes > most {
            return Err(Status::resource_exhausted(format!(
                "the message is {bytes} bytes, over the limit of {most}; send less at once, or \
                 see --max-request-bytes"
            )));
        }
        self.counters.received.add(bytes);
        self.missing = bytes;
        let compressed = flag != 0;
        Ok(if compressed { bytes.saturating_mul(MAX_GZIP_RATIO).min(most) } else { 0 })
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
        if self.streams {
            // The call reads on only after it has consumed all complete messages.
            self.memory.shrink(self.counted);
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

    fn counters() -> Arc<MethodCounters> {
        crate::metrics::CallCounters::default().method("/a/B", "unary")
    }

    fn bodies(memory_bytes: usize) -> Bodies {
        let idle = Duration::from_millis(50);
        let limits =
            Limits { body_memory_bytes: memory_bytes, body_idle_timeout: idle, ..Limits::new(1) };
        Bodies::new(&limits, 1000)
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
            let (body, _held) = bodies.bound(message(1000, pieces), false, counters());
            assert_eq!(code_of(body).await, None);
            let (body, _held) = bodies.bound(message(1001, pieces), false, counters());
            assert_eq!(code_of(body).await, Some(Code::ResourceExhausted));
        }
    }

    #[tokio::test]
    async fn memory_is_bounded_and_given_back() {
        let bodies = bodies(2 * UNIT_BYTES);
        let (first, held) = bodies.bound(message(1000, 4), false, counters());
        assert_eq!(code_of(first).await, None);
        let (second, _) = bodies.bound(message(1000, 1), false, counters());
        assert_eq!(code_of(second).await, None);
        let (third, other) = bodies.bound(message(1000, 1), false, counters());
        let (fourth, _) = bodies.bound(message(1000, 1), false, counters());
        assert_eq!(code_of(third).await, None);
        assert_eq!(code_of(fourth).await, Some(Code::ResourceExhausted));
        drop((held, other));
        let (again, _) = bodies.bound(message(1000, 1), false, counters());
        assert_eq!(code_of(again).await, None);
    }

    #[tokio::test]
    async fn a_stalled_message_times_out() {
        let silent = || Body::from_stream(stream::pending::<io::Result<Bytes>>());
        let (body, _held) = bodies(1 << 20).bound(silent(), false, counters());
        assert_eq!(code_of(body).await, Some(Code::DeadlineExceeded));
        let (body, _held) = bodies(1 << 20).bound(silent(), true, counters());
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
            let (body, _held) =
                bodies(1 << 20).bound(Body::from_stream(Box::pin(slow)), streams, counters());
            let given_up = tokio::time::timeout(Duration::from_secs(3), code_of(body)).await;
            assert_eq!(given_up, Ok(Some(Code::DeadlineExceeded)));
        }
    }

    #[tokio::test]
    async fn a_stream_that_stalls_within_a_message_times_out() {
        let half = stream::iter([io::Result::Ok(Bytes::from_static(&[0, 0, 0, 0, 9, b'x']))]);
        let half = futures_util::StreamExt::chain(half, stream::pending());
        let (body, _held) = bodies(1 << 20).bound(Body::from_stream(half), true, counters());
        assert_eq!(code_of(body).await, Some(Code::DeadlineExceeded));
    }

    #[tokio::test]
    async fn a_stream_holds_memory_for_the_message_in_progress() {
        let bodies = bodies(2 * UNIT_BYTES);
        let mut frames = Vec::new();
        for _ in 0..10 {
            let mut body = message(1000, 2);
            while let Some(frame) = body.frame().await {
                frames.push(frame.map(|frame| frame.into_data().expect("data")));
            }
        }
        let (body, held) = bodies.bound(Body::from_stream(stream::iter(frames)), true, counters());
        assert_eq!(code_of(body).await, None);
        assert_eq!(held.held.lock().bytes, 0);
    }

    #[tokio::test]
    async fn a_compressed_message_reserves_memory_for_its_largest_uncompressed_size() {
        let bodies = bodies(2 * UNIT_BYTES);
        let small = || Body::from(vec![1, 0, 0, 0, 1, b'x']);
        let (first, _first) = bodies.bound(small(), false, counters());
        let (second, _second) = bodies.bound(small(), false, counters());
        let (third, _third) = bodies.bound(small(), false, counters());
        assert_eq!(code_of(first).await, None);
        assert_eq!(code_of(second).await, None);
        assert_eq!(code_of(third).await, Some(Code::ResourceExhausted));
    }
}
