//! Headers and bodies that the responses of several routes share.

use std::{
    convert::Infallible,
    pin::Pin,
    task::{Context, Poll},
};

use axum::{
    body::{Body, HttpBody},
    http::{HeaderName, HeaderValue, StatusCode},
    response::Response,
};
use bytes::Bytes;
use hyper::body::Frame;

/// Revision of a write, or revision of the state that a response shows.
pub(super) const REVISION: HeaderName = HeaderName::from_static("x-metastore-revision");

/// Content type of a stream of JSON lines.
pub(super) const JSON_LINES: HeaderValue = HeaderValue::from_static("application/x-ndjson");

/// Returns a response with a status that has no body. It has no Content-Length either: a 204 must
/// not have one, and in a 304 it would be the length of the value.
pub(super) fn bodiless(status: StatusCode) -> Response {
    let mut response = Response::new(Body::new(NoBody));
    *response.status_mut() = status;
    response
}

/// Body that ends at once without a length. An empty body would set a Content-Length of zero.
struct NoBody;

impl HttpBody for NoBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        Poll::Ready(None)
    }

    fn is_end_stream(&self) -> bool {
        true
    }
}
