//! Ends calls that require a leader when their member loses it. Clients request this with the
//! metadata `hasleader: true`.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use axum::{
    body::{Body, HttpBody},
    http::HeaderMap,
};
use bytes::Bytes;
use hyper::body::Frame;

use super::{status::Error, stream_end::error_frame};
use crate::node::Handle;

/// Metadata key with which a client requires a leader.
const METADATA: &str = "hasleader";

/// Returns whether a call must fail when there is no leader.
pub(super) fn is_required(headers: &HeaderMap) -> bool {
    headers.get(METADATA).is_some_and(|value| value.as_bytes() == b"true")
}

/// Returns the body of a stream that ends once there has been no leader for three election
/// timeouts.
pub(super) fn while_led(body: Body, handle: Handle) -> Body {
    let lost = Box::pin(async move { handle.until_leader_lost().await });
    Body::new(Led { body, state: State::Led(lost) })
}

struct Led<F> {
    body: Body,
    state: State<F>,
}

enum State<F> {
    /// There is a leader. The future returns `true` when there has been none for too long, and
    /// `false` when the member stops.
    Led(Pin<Box<F>>),
    /// The member is stopping. The stream reports this itself, between two messages: clients treat
    /// "no leader" as final, and go to another member on any other error.
    Stopping,
    Ended,
}

impl<F: Future<Output = bool> + Send> HttpBody for Led<F> {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let is_lost = match &mut self.state {
            State::Led(lost) => lost.as_mut().poll(cx),
            State::Stopping => Poll::Pending,
            State::Ended => return Poll::Ready(None),
        };
        match is_lost {
            Poll::Pending => {}
            Poll::Ready(false) => self.state = State::Stopping,
            Poll::Ready(true) => {
                self.state = State::Ended;
                // Dropping the body also ends its source.
                self.body = Body::empty();
                return Poll::Ready(Some(error_frame(&Error::NoLeader.into())));
            }
        }
        Pin::new(&mut self.body).poll_frame(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use futures_util::{StreamExt as _, stream};
    use tokio::sync::{mpsc, oneshot};
    use tonic::Status;

    use http_body_util::BodyExt as _;

    use super::*;

    /// Returns a stream that has sent "first", a sender for its further messages, and a sender for
    /// the result of the wait for a lost leader.
    async fn begun() -> (Body, mpsc::UnboundedSender<&'static str>, oneshot::Sender<bool>) {
        let (lose, lost) = oneshot::channel();
        let (send, mut rest) = mpsc::unbounded_channel();
        let rest = stream::poll_fn(move |cx| rest.poll_recv(cx));
        let lost = Box::pin(async move { lost.await.expect("it is said") });
        let body = Body::from_stream(rest.map(io::Result::Ok));
        let mut body = Body::new(Led { body, state: State::Led(lost) });
        send.send("first").expect("the body listens");
        assert_eq!(data(&mut body).await, "first");
        (body, send, lose)
    }

    async fn data(body: &mut Body) -> Bytes {
        let frame = body.frame().await.expect("a frame").expect("a frame");
        frame.into_data().expect("data")
    }

    #[tokio::test]
    async fn a_stream_ends_with_an_error_when_the_leader_is_lost() {
        let (mut body, _send, lose) = begun().await;
        lose.send(true).expect("the body listens");
        let last = body.frame().await.expect("a frame").expect("a frame");
        let trailers = last.into_trailers().expect("trailers");
        let status = Status::from_header_map(&trailers).expect("a status");
        assert_eq!(status.message(), Error::NoLeader.text());
        assert!(body.frame().await.is_none());
    }

    #[tokio::test]
    async fn a_stream_ends_normally_when_its_member_stops() {
        let (mut body, send, lose) = begun().await;
        lose.send(false).expect("the body listens");
        send.send("last").expect("the body listens");
        assert_eq!(data(&mut body).await, "last");
        drop(send);
        assert!(body.frame().await.is_none());
    }

    #[test]
    fn a_leader_is_required_only_if_the_metadata_says_true() {
        let headers = |value: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(METADATA, value.parse().expect("a header"));
            headers
        };
        assert!(is_required(&headers("true")));
        assert!(!is_required(&headers("false")));
        assert!(!is_required(&HeaderMap::new()));
    }
}
