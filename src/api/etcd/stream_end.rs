//! Ends a stream of responses when its rights end, or the time of a stranger.

use axum::body::{Body, HttpBody as _};
use bytes::Bytes;
use futures_util::stream;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use super::{Etcd, unary::trailers};
use crate::api::{STRANGER_TOO_LONG, auth::Recheck};

/// Returns a body that ends with the error that its call would get now, once there is one.
pub(super) fn while_permitted(body: Body, recheck: Recheck, etcd: Etcd) -> Body {
    // An error without any message must stay in the head of the response.
    if body.is_end_stream() {
        return body;
    }
    let frames = stream::unfold(Some((body, recheck, etcd)), async |state| {
        let (mut body, mut recheck, etcd) = state?;
        match recheck.during(body.frame()).await {
            Ok(frame) => Some((frame?, Some((body, recheck, etcd)))),
            Err(lapse) => Some((error_frame(&etcd.lapsed(lapse)), None)),
        }
    });
    Body::new(StreamBody::new(frames))
}

/// Returns a body that ends at a stranger's deadline, with a code after which clients call again.
pub(super) fn until(body: Body, deadline: Instant) -> Body {
    if body.is_end_stream() {
        return body;
    }
    let frames = stream::unfold(Some(body), move |body| async move {
        let mut body = body?;
        // `timeout_at` polls the body first, so a stream that always has a frame would never end.
        match timeout_at(deadline, body.frame()).await.ok().filter(|_| Instant::now() < deadline) {
            Some(frame) => Some((frame?, Some(body))),
            None => Some((error_frame(&Status::unavailable(STRANGER_TOO_LONG)), None)),
        }
    });
    Body::new(StreamBody::new(frames))
}

/// Returns the frame that ends a stream with an error.
pub(super) fn error_frame(status: &Status) -> Result<Frame<Bytes>, axum::Error> {
    Ok(Frame::trailers(trailers(status)))
}
