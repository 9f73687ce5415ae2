//! Reads request bodies within limits on size, time and memory.
//!
//! A body that exceeds a limit is read no further. The [listener](crate::net::listener) discards
//! the rest of it.

use std::time::Duration;

use axum::{
    body::{Body, HttpBody},
    http::{StatusCode, request::Parts},
};
use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt;
use tokio::time::{Instant, timeout};

use super::refusal::Refusal;
use crate::api::{
    admission::Admission,
    body_timeout,
    budget::{Reservation, Resource},
};

/// Reads bodies into memory, within the budget of their clients.
#[derive(Debug, Clone)]
pub(crate) struct BodyReader {
    idle_timeout: Duration,
}

/// Complete body. Its memory counts against the total until this is dropped.
#[derive(Debug)]
pub(crate) struct Held {
    pub(crate) bytes: Bytes,
    _memory: Reservation,
}

impl BodyReader {
    pub(crate) fn new(idle_timeout: Duration) -> Self {
        Self { idle_timeout }
    }

    /// Reads the complete body of a request, of at most `limit` bytes.
    pub(crate) async fn read(
        &self,
        head: &Parts,
        mut body: Body,
        limit: u64,
    ) -> Result<Held, Refusal> {
        if body.size_hint().lower() > limit {
            return Err(too_large(limit));
        }
        let mut first = Bytes::new();
        let mut joined = BytesMut::new();
        let mut memory =
            Admission::of(&head.extensions).client().reservation(Resource::HttpBodyBytes);
        let begun = Instant::now();
        loop {
            let received = first.len() + joined.len();
            let late = begun + body_timeout(self.idle_timeout, received);
            let Some(data) = self.next_data(&mut body, late).await? else { break };
            let length = first.len() + joined.len() + data.len();
            if length as u64 > limit {
                return Err(too_large(limit));
            }
            memory.grow(data.len()).map_err(|_| Refusal::no_body_memory())?;
            // Most bodies arrive in one piece, which needs no copy.
            if length == data.len() {
                first = data;
            } else {
                joined.extend_from_slice(&std::mem::take(&mut first));
                joined.extend_from_slice(&data);
            }
            if body.is_end_stream() {
                break;
            }
        }
        let bytes = if joined.is_empty() { first } else { joined.freeze() };
        Ok(Held { bytes, _memory: memory })
    }

    /// Returns the next piece of a body, or `None` at its end.
    async fn next_data(&self, body: &mut Body, late: Instant) -> Result<Option<Bytes>, Refusal> {
        loop {
            let time_limit = self.idle_timeout.min(late.saturating_duration_since(Instant::now()));
            let frame = timeout(time_limit, body.frame()).await.map_err(|_| {
                Refusal::new(
                    StatusCode::REQUEST_TIMEOUT,
                    "body_timeout",
                    "timed out while reading the body; nothing was changed, send the request again",
                )
            })?;
            match frame {
                None => return Ok(None),
                Some(Ok(frame)) => {
                    // Trailers are ignored.
                    if let Ok(data) = frame.into_data() {
                        return Ok(Some(data));
                    }
                }
                Some(Err(error)) => {
                    return Err(Refusal::bad_request(
                        "incomplete_body",
                        format!(
                            "the body ended early or is malformed ({error}); nothing was changed"
                        ),
                    ));
                }
            }
        }
    }
}

impl Refusal {
    pub(crate) fn no_body_memory() -> Self {
        Self::overloaded(
            "too many request bodies are in flight; nothing was changed, retry in a moment",
        )
    }
}

fn too_large(limit: u64) -> Refusal {
    Refusal::new(
        StatusCode::PAYLOAD_TOO_LARGE,
        "body_too_large",
        format!("the body is over {limit} bytes; send less, or see --max-request-bytes"),
    )
}

#[cfg(test)]
mod tests {
    use std::io;

    use axum::http::Request;
    use futures_util::stream;

    use super::*;
    use crate::api::{
        Limits,
        budget::{Budget, Client},
    };

    const IDLE: Duration = Duration::from_millis(50);

    async fn read(client: &Client, body: Body, limit: u64) -> Result<Held, Refusal> {
        let (head, body) = Admission::request(client, Request::new(body)).into_parts();
        BodyReader::new(IDLE).read(&head, body, limit).await
    }

    fn streamed(pieces: &[usize]) -> Body {
        let pieces: Vec<_> = pieces.iter().map(|n| io::Result::Ok(vec![b'x'; *n])).collect();
        Body::from_stream(stream::iter(pieces))
    }

    fn client_with(body_memory_bytes: usize) -> Client {
        Budget::new(&Limits { body_memory_bytes, ..Limits::new(1) }).client_at(1)
    }

    fn client() -> Client {
        client_with(1 << 20)
    }

    #[tokio::test]
    async fn a_body_may_have_exactly_the_maximum_size() {
        for body in [Body::from("0123456789"), streamed(&[4, 6]), streamed(&[10])] {
            let held = read(&client(), body, 10).await.expect("within the limit");
            assert_eq!(held.bytes.len(), 10);
        }
        for body in [Body::from("0123456789a"), streamed(&[4, 7]), streamed(&[11])] {
            let refusal = read(&client(), body, 10).await.expect_err("over the limit");
            assert_eq!(refusal.status(), 413);
        }
    }

    #[tokio::test]
    async fn pieces_are_joined_in_order() {
        let pieces = ["", "ab", "", "c", "def"].map(|piece| io::Result::Ok(piece.to_owned()));
        let body = Body::from_stream(stream::iter(pieces));
        assert_eq!(read(&client(), body, 100).await.expect("a body").bytes, "abcdef");
        assert_eq!(read(&client(), Body::empty(), 0).await.expect("no body").bytes, "");
    }

    #[tokio::test]
    async fn an_incomplete_body_is_refused() {
        let pieces = [Ok("half"), Err(io::Error::other("connection reset"))];
        let body = Body::from_stream(stream::iter(pieces));
        let refusal = read(&client(), body, 100).await.expect_err("broken off");
        assert_eq!((refusal.status().as_u16(), refusal.code()), (400, "incomplete_body"));
    }

    #[tokio::test]
    async fn a_stalled_body_times_out() {
        let body = Body::from_stream(stream::pending::<io::Result<Bytes>>());
        let refusal = read(&client(), body, 100).await.expect_err("nothing came");
        assert_eq!((refusal.status().as_u16(), refusal.code()), (408, "body_timeout"));
    }

    #[tokio::test]
    async fn a_body_that_arrives_too_slowly_times_out() {
        let trickle = stream::unfold((), async |()| {
            tokio::time::sleep(IDLE / 10).await;
            Some((io::Result::Ok(Bytes::from_static(b"x")), ()))
        });
        let client = client();
        let read = read(&client, Body::from_stream(trickle), 1 << 20);
        let refusal = timeout(IDLE * 100, read).await.expect("given up").expect_err("too slow");
        assert_eq!((refusal.status().as_u16(), refusal.code()), (408, "body_timeout"));
    }

    #[tokio::test]
    async fn memory_is_bounded_and_given_back() {
        let client = client_with(4_000);
        let three = read(&client, streamed(&[1, 2_999]), 1 << 20).await.expect("fits");
        let refusal = read(&client, streamed(&[1_001]), 1 << 20).await.expect_err("full");
        assert_eq!((refusal.status().as_u16(), refusal.code()), (429, "overloaded"));
        drop(three);
        assert!(read(&client, streamed(&[4_000]), 1 << 20).await.is_ok());
    }
}
