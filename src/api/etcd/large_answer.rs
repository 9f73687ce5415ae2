//! Answers a Range call or a read-only transaction whose response is too large to build in memory.
//! The client receives one ordinary message, which is encoded while it is sent.

use std::{convert::Infallible, io, sync::Arc};

use axum::{body::Body, response::Response};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http_body_util::StreamBody;
use hyper::body::Frame;
use tonic::Status;

use super::{
    Etcd,
    long_read::{self, PieceSender},
    status::Error,
    unary,
};
use crate::{
    machine::{Query, Recipient, Ruled, View},
    metrics::Trace,
    proto::{Refused, etcdserverpb::ResponseHeader},
    storage::rocks::RocksEngine,
};

/// Extension of a response whose message must not be collected in memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::api) enum LargeAnswer {
    Range,
    Txn,
}

impl Etcd {
    /// Returns the limit for a read that builds its response in memory, in bytes.
    pub(super) fn max_buffered_bytes(&self) -> u64 {
        self.shared.limits.max_response_bytes.min(self.reads().max_buffered_bytes())
    }

    /// Returns the result of a read within [`Etcd::max_buffered_bytes`], or `None` if the response
    /// has to be sent in pieces.
    pub(super) fn buffered<T>(&self, read: Ruled<T>) -> Result<Option<T>, Status> {
        let may_be_larger =
            self.shared.limits.max_response_bytes > self.reads().max_buffered_bytes();
        match read {
            Ok(Err(Refused::ResponseTooLarge)) if may_be_larger => Ok(None),
            read => self.ruled(read).map(Some),
        }
    }

    /// Answers a query in bounded memory.
    pub(super) async fn large_answer(
        &self,
        view: View<RocksEngine>,
        query: Query,
    ) -> Result<Response, Status> {
        let kind = match query {
            Query::Range(_) => LargeAnswer::Range,
            Query::Txn(_) => LargeAnswer::Txn,
        };
        let query = Arc::new(query);
        let max_bytes = self.shared.limits.max_response_bytes;
        let slot = self.reads().stream_slot().await;
        let pieces =
            long_read::start(self, slot, view, Arc::clone(&query), move |sender, view, read| {
                let _memory = query.sorts().then(|| sender.reserve_for_sort());
                view.encode_response(&query, max_bytes, read, sender)
            })?;
        // Until the size is known, a refusal can still be the whole response.
        let mut pieces = Box::pin(pieces);
        let head: Bytes = pieces.next().await.ok_or(Error::Stopped)??;
        let bytes = head.last_chunk().map(|&length| u32::from_be_bytes(length).into());
        Trace::with(|trace| trace.response_bytes = bytes);

        let pieces = stream::iter([Ok(head)]).chain(pieces);
        let frames = stream::unfold(Some(pieces), |pieces| async move {
            let mut pieces = pieces?;
            let (frame, rest) = match pieces.next().await {
                Some(Ok(piece)) => (Frame::data(piece), Some(pieces)),
                Some(Err(status)) => (Frame::trailers(unary::trailers(&status)), None),
                None => (Frame::trailers(unary::trailers(&Status::ok(""))), None),
            };
            Some((Ok::<_, Infallible>(frame), rest))
        });
        let mut response = unary::grpc(Body::new(StreamBody::new(frames.fuse())));
        response.extensions_mut().insert(kind);
        Ok(response)
    }
}

impl Recipient for PieceSender<Bytes> {
    fn header(&self, revision: u64) -> ResponseHeader {
        self.etcd.header(revision)
    }

    fn begin(&mut self, bytes: u32) -> io::Result<()> {
        self.send(Bytes::copy_from_slice(&unary::message_head(bytes)))
    }

    fn take(&mut self, piece: Bytes) -> io::Result<()> {
        self.send(piece)
    }
}
