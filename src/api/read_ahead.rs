//! Buffers the bodies of requests that are queued by admission control.
//!
//! Bodies are read before their requests are processed, because unread data blocks the other
//! requests on its connection: HTTP/2 flow control lets the client send only a limited amount more.
//! A request that is already being processed might then wait for a body that is stuck behind the
//! unread one.

use std::{
    collections::VecDeque,
    mem,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use axum::{
    body::{Body, HttpBody},
    extract::Request,
};
use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::{Frame, SizeHint};
use tokio::time::{Instant, timeout};

use super::{
    Limits,
    admission::Admission,
    body_timeout,
    budget::{Reservation, Resource},
    http::Refusal,
};

/// Maximum overhead of a request around its content, in bytes, over all protocols.
const OVERHEAD_BYTES: u64 = 512 << 10;

/// Reads bodies ahead.
#[derive(Debug, Clone)]
pub(super) struct ReadAhead {
    /// Maximum size of a body that is read ahead. The handler refuses larger ones.
    max_bytes: u64,
    idle_timeout: Duration,
}

/// Piece of a body, and its memory reservation until the piece is consumed.
type Piece = (Result<Frame<Bytes>, axum::Error>, Reservation);

impl ReadAhead {
    pub(super) fn new(limits: &Limits) -> Self {
        // The JSON gateway's Base64 takes four bytes for three.
        let encoded = limits.max_request_bytes.saturating_mul(4).div_ceil(3);
        let max_bytes = encoded.saturating_add(OVERHEAD_BYTES);
        Self { max_bytes, idle_timeout: limits.body_idle_timeout }
    }

    /// Reads the body of a request into memory and leaves it in the request. Stops reading a body
    /// that is too large, too slow or broken: the handler detects and reports this.
    ///
    /// # Errors
    /// When there is no memory for the body.
    pub(super) async fn read(&self, request: &mut Request) -> Result<(), Refusal> {
        if request.body().is_end_stream() {
            return Ok(());
        }
        let client = Admission::of(request.extensions()).client().clone();
        let mut body = mem::take(request.body_mut());
        let mut pieces = VecDeque::new();
        let mut received = 0_usize;
        let begun = Instant::now();
        let rest = loop {
            if body.is_end_stream() {
                break None;
            }
            if received as u64 + body.size_hint().lower() > self.max_bytes {
                break Some(body);
            }
            let late = begun + body_timeout(self.idle_timeout, received);
            let time_limit = self.idle_timeout.min(late.saturating_duration_since(Instant::now()));
            match timeout(time_limit, body.frame()).await {
                Err(_) => break Some(body),
                Ok(None) => break None,
                Ok(Some(frame)) => {
                    let is_broken = frame.is_err();
                    let bytes = frame.as_ref().ok().and_then(Frame::data_ref).map_or(0, Bytes::len);
                    received += bytes;
                    let memory =
                        client.reserve(Resource::HttpBodyBytes, bytes + size_of::<Piece>());
                    pieces.push_back((frame, memory.map_err(|_| Refusal::no_body_memory())?));
                    if is_broken {
                        break None;
                    }
                }
            }
        };
        *request.body_mut() = Body::new(BufferedBody { pieces, rest });
        Ok(())
    }
}

/// Body that was read ahead, in part or whole.
struct BufferedBody {
    pieces: VecDeque<Piece>,
    rest: Option<Body>,
}

impl HttpBody for BufferedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        if let Some((frame, _memory)) = self.pieces.pop_front() {
            return Poll::Ready(Some(frame));
        }
        match &mut self.rest {
            Some(rest) => Pin::new(rest).poll_frame(cx),
            None => Poll::Ready(None),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.pieces.is_empty() && self.rest.as_ref().is_none_or(HttpBody::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        let rest = self.rest.as_ref().map_or_else(|| SizeHint::with_exact(0), HttpBody::size_hint);
        let data = |(frame, _): &Piece| frame.as_ref().ok()?.data_ref().map(Bytes::len);
        let ahead: usize = self.pieces.iter().filter_map(data).sum();
        let mut hint = SizeHint::new();
        hint.set_lower(rest.lower() + ahead as u64);
        if let Some(upper) = rest.upper() {
            hint.set_upper(upper + ahead as u64);
        }
        hint
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use axum::response::IntoResponse as _;
    use futures_util::{FutureExt as _, StreamExt as _, stream};

    use super::*;
    use crate::api::budget::Budget;

    const PIECE: &[u8] = &[b'x'; 1000];

    /// Returns a reader, and a function that makes the requests of one client.
    fn reader(body_memory_bytes: usize) -> (ReadAhead, impl Fn(Body) -> Request) {
        let body_idle_timeout = Duration::from_millis(20);
        let limits = Limits { body_memory_bytes, body_idle_timeout, ..Limits::new(1) };
        let client = Budget::new(&limits).client_at(1);
        (ReadAhead::new(&limits), move |body| Admission::request(&client, Request::new(body)))
    }

    fn pieces(count: usize) -> impl stream::Stream<Item = io::Result<&'static [u8]>> {
        stream::iter((0..count).map(|_| Ok(PIECE)))
    }

    #[tokio::test]
    async fn a_body_that_was_read_ahead_is_unchanged_and_releases_its_memory() {
        let (reader, request_of) = reader(5 << 10);
        let mut request = request_of(Body::from_stream(pieces(4)));
        reader.read(&mut request).await.expect("there is memory");
        assert_eq!(request.body().size_hint().exact(), Some(4_000));
        let mut other = request_of(Body::from_stream(pieces(1)));
        let refusal = reader.read(&mut other).await.expect_err("there is none left");
        assert_eq!(refusal.into_response().status().as_u16(), 429);
        let read = request.into_body().collect().now_or_never().expect("it is there");
        assert_eq!(read.expect("it is sound").to_bytes(), PIECE.repeat(4));
        let mut again = request_of(Body::from_stream(pieces(4)));
        assert!(reader.read(&mut again).await.is_ok());
    }

    #[tokio::test]
    async fn an_incomplete_body_is_left_to_the_handler() {
        let (reader, request_of) = reader(1 << 20);
        let broken = pieces(1).chain(stream::iter([Err(io::Error::other("reset"))]));
        let mut request = request_of(Body::from_stream(broken));
        reader.read(&mut request).await.expect("there is memory");
        let mut body = request.into_body();
        assert!(body.frame().await.is_some_and(|frame| frame.is_ok()));
        assert!(body.frame().await.is_some_and(|frame| frame.is_err()));

        let silent = pieces(1).chain(stream::pending());
        let mut request = request_of(Body::from_stream(silent));
        reader.read(&mut request).await.expect("there is memory");
        body = request.into_body();
        assert!(body.frame().await.is_some_and(|frame| frame.is_ok()));
        assert!(!body.is_end_stream() && body.frame().now_or_never().is_none());

        let mut huge = request_of(Body::from(vec![0; 600 << 10]));
        reader.read(&mut huge).await.expect("it is not read");
        assert_eq!(huge.body().size_hint().exact(), Some(600 << 10));
        drop(body);
        let client = Admission::of(huge.extensions()).client();
        assert!(client.reserve(Resource::HttpBodyBytes, 1 << 20).is_ok(), "it takes no memory");
    }
}
