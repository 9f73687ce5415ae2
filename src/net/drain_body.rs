//! Reads request bodies to their end when the service answers early.
//!
//! A service may answer before the whole body has arrived: the request is invalid, or there is no
//! room for it. Many clients read the answer only after they have sent everything. If the server
//! stopped reading, the answer would be lost, or worse:
//!
//! * hyper closes an HTTP/1 connection when a body is dropped early
//!   (`Conn::poll_drain_or_close_read` in `src/proto/h1/conn.rs`). The system resets a connection
//!   that is closed with unread bytes, so the client loses the answer.
//! * h2 resets the stream, and some clients then give up on it. h2 remembers such a stream for five
//!   seconds (`DEFAULT_RESET_STREAM_SECS` in `src/proto/mod.rs`). Each later frame for any other
//!   reset stream counts as an error of this side (`Inner::recv_data` in
//!   `src/proto/streams/streams.rs`). After a maximum number of them in the connection's life, h2
//!   ends the connection with all its other requests. Each small frame for a remembered stream uses
//!   up part of a budget that is never refilled, with the same result.
//!
//! So the connection's own task reads the rest of every body and discards it, for both protocols
//! and all services.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use axum::{
    body::{Body, HttpBody},
    extract::Request,
    http::{Version, header::EXPECT},
};
use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::{Frame, Incoming, SizeHint};
use tokio::time::{sleep, timeout};

use super::connection::{Connection, UnderWay};

/// Maximum number of bytes to discard of one body: many times the largest request that is accepted
/// by default.
const MOST_BYTES: usize = 64 << 20;

/// Maximum time for discarding a body, and maximum pause in which no data arrives.
const MOST_TIME: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_secs(5);

/// Maximum time for discarding a body once the listener is told to stop, because it waits for this.
const LAST_TIME: Duration = Duration::from_millis(500);

/// Number of open requests from which on no further body of a stranger is read to its end. Each costs
/// about a kilobyte, so that together they take less than the headers of one request may.
const MAX_STRANGER_REQUESTS: usize = 64;

/// Returns the request with a body that is read to its end after it was dropped.
pub(crate) fn with_leftover(request: Request<Incoming>, connection: &Arc<Connection>) -> Request {
    if request.body().is_end_stream() {
        return request.map(Body::new);
    }
    // A client that sent `Expect: 100-continue` sends no body before the server asks for it, and
    // reading the body would ask for it.
    let is_held_back =
        request.version() < Version::HTTP_2 && request.headers().contains_key(EXPECT);
    request.map(|body| {
        let connection = Arc::clone(connection);
        Body::new(RequestBody { body: Some(body), is_held_back, connection })
    })
}

struct RequestBody {
    /// `None` once the body has ended.
    body: Option<Incoming>,
    /// Whether the client waits for `100 Continue` before it sends the body.
    is_held_back: bool,
    connection: Arc<Connection>,
}

impl HttpBody for RequestBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        self.is_held_back = false;
        let Some(body) = &mut self.body else { return Poll::Ready(None) };
        let polled = Pin::new(body).poll_frame(cx);
        if matches!(polled, Poll::Ready(None | Some(Err(_)))) {
            self.body = None;
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(HttpBody::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or_else(|| SizeHint::with_exact(0), HttpBody::size_hint)
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        let is_crowded = self.connection.tally().requests_of_stranger() >= MAX_STRANGER_REQUESTS;
        if self.is_held_back || self.is_end_stream() || is_crowded {
            return;
        }
        if let Some(body) = self.body.take() {
            let under_way = UnderWay::begin(&self.connection);
            // The answer is on its way, so the rest of the body must not keep others out.
            let expendable = self.connection.tally().expendable();
            let closing = self.connection.closing().clone();
            self.connection.arrivals().add(async move {
                // Dropped in this order, so that the request ends as an expendable one.
                let _guards = (under_way, expendable);
                // Longer or slower bodies are cut off.
                tokio::select! {
                    _ = timeout(MOST_TIME, throw_away(body)) => {}
                    () = async { closing.cancelled().await; sleep(LAST_TIME).await } => {}
                }
            });
        }
    }
}

async fn throw_away(mut body: Incoming) {
    let mut thrown = 0;
    while thrown < MOST_BYTES
        && let Ok(Some(Ok(frame))) = timeout(PAUSE, body.frame()).await
    {
        thrown += frame.data_ref().map_or(0, Bytes::len);
    }
}
