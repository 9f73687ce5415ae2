//! Parses a request body as a stream of concatenated JSON objects.

use std::{marker::PhantomData, pin::Pin, time::Duration};

use axum::body::Body;
use bytes::{Buf, BytesMut};
use futures_util::{FutureExt as _, Stream, StreamExt as _, stream};
use http_body_util::BodyExt as _;
use serde::de::DeserializeOwned;
use tokio::{
    sync::oneshot,
    time::{Instant, timeout_at},
};
use tonic::Status;

use crate::api::{
    body_timeout,
    budget::{Client, Reservation, Resource},
    json,
};

/// Maximum size of an object in bytes. Watch and keep-alive requests are small.
pub(super) const MAX_OBJECT_BYTES: usize = 256 << 10;

/// Rest of a body, which is read object by object.
pub(super) struct Objects<Q> {
    body: Body,
    read: BytesMut,
    /// Memory for the bytes in `read`.
    memory: Reservation,
    /// Longest pause within an object. Between objects, the client may pause for any time.
    idle_timeout: Duration,
    scan: Scan,
    ended: bool,
    kind: PhantomData<fn() -> Q>,
}

impl<Q: DeserializeOwned + Send + 'static> Objects<Q> {
    pub(super) fn new(body: Body, client: &Client, idle_timeout: Duration) -> Self {
        Self {
            body,
            read: BytesMut::new(),
            memory: client.reservation(Resource::HttpBodyBytes),
            idle_timeout,
            scan: Scan::default(),
            ended: false,
            kind: PhantomData,
        }
    }

    /// Returns the next object, or `None` at the end of the body.
    pub(super) async fn next(&mut self) -> Result<Option<Q>, Status> {
        let mut begun = None;
        loop {
            let object = self.parse()?;
            if self.read.len() < self.memory.amount() / 2 {
                // A copy lets go of the buffer that the parsed objects have taken.
                self.read = BytesMut::from(&self.read[..]);
                self.memory.shrink_to(self.read.len());
            }
            if object.is_some() || self.ended {
                return Ok(object);
            }
            let frame = if self.read.is_empty() {
                self.body.frame().await
            } else {
                let begun = *begun.get_or_insert_with(Instant::now);
                let late = begun + body_timeout(self.idle_timeout, self.read.len());
                let waited =
                    timeout_at(late.min(Instant::now() + self.idle_timeout), self.body.frame());
                waited
                    .await
                    .map_err(|_| Status::deadline_exceeded("timed out while reading the body"))?
            };
            match frame {
                None => self.ended = true,
                Some(Ok(frame)) => {
                    let data = frame.into_data().unwrap_or_default();
                    if self.read.len() + data.len() > MAX_OBJECT_BYTES {
                        return Err(Status::resource_exhausted("request is too large"));
                    }
                    self.memory.grow(data.len())?;
                    self.read.extend_from_slice(&data);
                }
                Some(Err(error)) => {
                    return Err(Status::cancelled(format!("cannot read the body: {error}")));
                }
            }
        }
    }

    /// Parses the first object in the buffer, if it is complete.
    fn parse(&mut self) -> Result<Option<Q>, Status> {
        if self.scan.seen == 0 {
            let text = json::text(&self.read).map_err(Status::invalid_argument)?;
            self.read.advance(self.read.len() - text.len());
        }
        let Some(end) = self.scan.end(&self.read) else {
            if self.read.trim_ascii().is_empty() {
                self.read.clear();
                self.scan = Scan::default();
            } else if self.ended {
                return Err(Status::invalid_argument(
                    "the body ends in the middle of a JSON object",
                ));
            }
            return Ok(None);
        };
        let object = json::message(&self.read[..end])
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        self.read.advance(end);
        self.scan = Scan::default();
        Ok(Some(object))
    }

    /// Returns the objects from `first` on, and a receiver for the error that ends them. With
    /// `stays_open`, the stream does not end with the body.
    pub(super) fn into_stream(
        self,
        first: Q,
        stays_open: bool,
    ) -> (Pin<Box<dyn Stream<Item = Q> + Send>>, oneshot::Receiver<Status>) {
        let (report, unreadable) = oneshot::channel();
        let rest = stream::unfold((self, report), move |(mut objects, report)| async move {
            match objects.next().await {
                Ok(Some(object)) => Some((object, (objects, report))),
                Ok(None) if stays_open => std::future::pending().await,
                Ok(None) => None,
                Err(status) => {
                    let _call_has_ended = report.send(status);
                    None
                }
            }
        });
        (Box::pin(stream::iter([first]).chain(rest)), unreadable)
    }
}

/// Returns the answers of a call, and then the error in its requests, if there is one. A watch would
/// otherwise go on without reading any further request.
pub(super) fn until_unreadable<A>(
    answers: impl Stream<Item = Result<A, Status>> + Unpin,
    unreadable: oneshot::Receiver<Status>,
) -> impl Stream<Item = Result<A, Status>> {
    stream::unfold((answers, unreadable.fuse()), async |(mut answers, mut unreadable)| {
        let next = tokio::select! {
            biased;
            answer = answers.next() => match answer {
                Some(answer) => answer,
                None => Err((&mut unreadable).now_or_never()?.ok()?),
            },
            Ok(status) = &mut unreadable => Err(status),
        };
        Some((next, (answers, unreadable)))
    })
}

/// Finds the end of an object. Looks at each byte only once, however the body is split.
#[derive(Debug, Default)]
struct Scan {
    /// Number of scanned bytes.
    seen: usize,
    depth: usize,
    in_string: bool,
    escaped: bool,
}

impl Scan {
    /// Returns the end of the object at the beginning of `bytes`, or `None` if it is incomplete. If
    /// there is no object, returns a position at which parsing will fail.
    fn end(&mut self, bytes: &[u8]) -> Option<usize> {
        while let Some(byte) = bytes.get(self.seen) {
            self.seen += 1;
            match byte {
                _ if self.escaped => self.escaped = false,
                b'\\' if self.in_string => self.escaped = true,
                b'"' if self.depth > 0 => self.in_string = !self.in_string,
                _ if self.in_string => {}
                b'{' | b'[' => self.depth += 1,
                b'}' | b']' if self.depth > 1 => self.depth -= 1,
                b'}' | b']' => return Some(self.seen),
                other if self.depth == 0 && !other.is_ascii_whitespace() => return Some(self.seen),
                _ => {}
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;
    use crate::api::{Limits, budget::Budget};
    use crate::proto::etcdserverpb::LeaseKeepAliveRequest;

    fn objects(pieces: &[&str]) -> Objects<LeaseKeepAliveRequest> {
        let pieces: Vec<_> =
            pieces.iter().map(|piece| io::Result::Ok((*piece).to_owned())).collect();
        Objects::new(Body::from_stream(stream::iter(pieces)), &client(), Duration::from_secs(60))
    }

    fn client() -> Client {
        Budget::new(&Limits::new(1)).client_at(1)
    }

    #[tokio::test]
    async fn an_unfinished_object_holds_memory_and_times_out() {
        let half = stream::iter([io::Result::Ok(format!("{{}}{{\"x\":\"{}", "a".repeat(999)))]);
        let body = Body::from_stream(half.chain(stream::pending()));
        let mut objects =
            Objects::<LeaseKeepAliveRequest>::new(body, &client(), Duration::from_millis(20));
        assert!(objects.next().await.is_ok_and(|first| first.is_some()));
        assert!(objects.memory.amount() > 999);
        let late = objects.next().await.expect_err("nothing more comes");
        assert_eq!(late.code(), tonic::Code::DeadlineExceeded);
    }

    async fn ids(pieces: &[&str]) -> Result<Vec<i64>, tonic::Code> {
        let mut objects = objects(pieces);
        let mut ids = Vec::new();
        while let Some(object) = objects.next().await.map_err(|status| status.code())? {
            ids.push(object.id);
        }
        Ok(ids)
    }

    #[tokio::test]
    async fn concatenated_json_objects_are_read_one_by_one() {
        assert_eq!(ids(&[]).await, Ok(vec![]));
        assert_eq!(ids(&[" \n"]).await, Ok(vec![]));
        assert_eq!(
            ids(&[r#"{"ID":1}{"ID":"2"}"#, "\n", r#"{"I"#, r#"D":3}"#]).await,
            Ok(vec![1, 2, 3])
        );
        assert_eq!(ids(&["{}", "{\"x\":[1,{}]}"]).await, Ok(vec![0, 0]));
        let braces = "{\"x\":\"}\\\"}{\\\\\",\"ID\":4}{\"ID\":5}";
        let single: Vec<_> = braces.split_inclusive(|_: char| true).collect();
        assert_eq!(ids(&[braces]).await, Ok(vec![4, 5]));
        assert_eq!(ids(&single).await, Ok(vec![4, 5]));
    }

    #[tokio::test]
    async fn malformed_and_oversized_json_is_refused() {
        let invalid = Err(tonic::Code::InvalidArgument);
        for pieces in [&["x"][..], &["{\"ID\":1"], &["{}", "}"], &["{\"ID\":\"x\"}"]] {
            assert_eq!(ids(pieces).await, invalid, "{pieces:?}");
        }
        let long = "\"".repeat(2) + &" ".repeat(MAX_OBJECT_BYTES);
        assert_eq!(ids(&["{\"a\":", &long]).await, Err(tonic::Code::ResourceExhausted));
    }
}
