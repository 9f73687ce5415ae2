//! Follows a gRPC call to its end for the metrics.
//!
//! Dashboards show open streams as started minus ended calls. So every call must end exactly once,
//! also when its client disconnects.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Instant,
};

use axum::{
    body::{Body, HttpBody},
    http::HeaderMap,
    response::Response,
};
use bytes::Bytes;
use hyper::body::{Frame, SizeHint};
use tonic::Code;

use super::{
    methods::{Duration, METHODS, Method},
    unary::HEAD_BYTES,
};
use crate::metrics::{MethodCounters, Metrics};

/// Counters of all methods. Clones share them.
#[derive(Debug, Clone)]
pub(super) struct Meters(Arc<[(&'static str, Arc<MethodCounters>)]>);

impl Meters {
    pub(super) fn new(metrics: &Metrics) -> Self {
        let counters = METHODS.iter().map(|method| {
            let kind = match method.duration {
                Duration::Stream if method.client_streams => "bidi_stream",
                Duration::Stream => "server_stream",
                Duration::Brief | Duration::Waiting => "unary",
            };
            (method.path, metrics.calls.method(method.path, kind))
        });
        Self(counters.collect())
    }

    /// Counts the start of a call. Returns `None` for an unknown method.
    pub(super) fn start(&self, method: Method) -> Option<Meter> {
        // The frequent methods come first.
        let (_, counters) = self.0.iter().find(|(path, _)| *path == method.path)?;
        counters.start();
        Some(Meter { counters: Arc::clone(counters), begun: Instant::now(), code: Code::Cancelled })
    }
}

/// Call in progress. Dropping it counts the end.
pub(super) struct Meter {
    pub(super) counters: Arc<MethodCounters>,
    begun: Instant,
    /// `Cancelled` until the call has a status.
    code: Code,
}

impl Meter {
    /// Returns the same response, which counts its messages and its status as they are sent.
    pub(super) fn follow(mut self, response: Response) -> Response {
        if let Some(code) = code(response.headers()) {
            self.code = code;
            return response;
        }
        response.map(|body| Body::new(Metered { body, meter: self, framing: Framing::default() }))
    }
}

impl Drop for Meter {
    fn drop(&mut self) {
        self.counters.end(self.code, self.begun.elapsed());
    }
}

/// Returns the code in headers or trailers.
pub(super) fn code(headers: &HeaderMap) -> Option<Code> {
    headers.get(tonic::Status::GRPC_STATUS).map(|code| Code::from_bytes(code.as_bytes()))
}

struct Metered {
    body: Body,
    meter: Meter,
    framing: Framing,
}

impl HttpBody for Metered {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let Self { body, meter, framing } = &mut *self;
        let polled = ready!(Pin::new(body).poll_frame(cx));
        if let Some(Ok(frame)) = &polled {
            if let Some(data) = frame.data_ref() {
                framing.pass(data, |bytes| meter.counters.sent.add(bytes));
            } else if let Some(code) = frame.trailers_ref().and_then(code) {
                meter.code = code;
            }
        }
        Poll::Ready(polled)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Finds the messages in the pieces of a body. Reads only their headers.
#[derive(Default)]
struct Framing {
    /// Bytes of the next header that have passed.
    in_head: usize,
    /// The last four of those bytes.
    length: u32,
    /// Bytes of the current message that are still to pass.
    missing: usize,
}

impl Framing {
    /// Calls `found` with the size of each message whose header ends in this piece.
    fn pass(&mut self, mut piece: &[u8], mut found: impl FnMut(usize)) {
        loop {
            let skipped = self.missing.min(piece.len());
            self.missing -= skipped;
            let Some((&byte, rest)) = piece[skipped..].split_first() else { return };
            piece = rest;
            self.length = (self.length << 8) | u32::from(byte);
            self.in_head = (self.in_head + 1) % HEAD_BYTES;
            if self.in_head == 0 {
                self.missing = self.length as usize;
                found(self.missing);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_found_however_the_body_is_split() {
        let sizes = [3_u16, 0, 300, 0];
        let framed =
            |size: u16| [&[1, 0, 0][..], &size.to_be_bytes(), &vec![9; size.into()]].concat();
        let body = sizes.map(framed).concat();
        for piece_bytes in 1..=body.len() {
            let (mut framing, mut found) = (Framing::default(), Vec::new());
            for piece in body.chunks(piece_bytes) {
                framing.pass(piece, |bytes| found.push(bytes));
            }
            assert_eq!(found, sizes.map(usize::from), "{piece_bytes}");
        }
    }
}
