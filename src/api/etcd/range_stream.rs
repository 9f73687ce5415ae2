//! The RangeStream call: sends a range of any size as several messages, of which only one at a time
//! is built in memory. The last one has the header and the count.

use std::{io, mem, sync::Arc};

use axum::response::Response;
use prost::Message;
use tonic::Status;

use super::{
    Etcd,
    long_read::{self, PieceSender},
    unary,
};
use crate::{
    api::reads::{AnswerMemory, StreamSlot},
    machine::{LongRead, LongResult, Query, Ruled, Streamed, View, is_in_key_order},
    proto::{
        Refused,
        etcdserverpb::{RangeRequest, RangeResponse, RangeStreamResponse},
        mvccpb::KeyValue,
    },
    storage::rocks::RocksEngine,
};

/// Size in bytes at which a piece is sent.
const PIECE_BYTES: usize = 1 << 20;

/// Starts a thread that reads a range. Returns the response.
pub(super) fn start(
    etcd: &Etcd,
    slot: StreamSlot,
    view: View<RocksEngine>,
    request: RangeRequest,
) -> Result<Response, Status> {
    let query = Arc::new(Query::Range(request.clone()));
    let pieces = long_read::start(etcd, slot, view, query, move |sender, view, read| {
        let mut gatherer = Gatherer { sender, kvs: Vec::new(), bytes: 0, memory: None };
        let streamed = if is_in_key_order(&request) {
            gatherer.read_in_key_order(view, &request)?
        } else {
            gatherer.read_sorted(view, &request, read)?
        };
        Ok(streamed.map(|streamed| streamed.and_then(|streamed| gatherer.finish(streamed))))
    })?;
    Ok(unary::answers(pieces))
}

/// Collects key-values into pieces.
struct Gatherer<'a> {
    sender: &'a mut PieceSender<RangeStreamResponse>,
    kvs: Vec<KeyValue>,
    bytes: usize,
    /// Memory of a sort, which is in use until the last piece is sent.
    memory: Option<AnswerMemory>,
}

impl Gatherer<'_> {
    fn read_in_key_order(
        &mut self,
        view: &View<RocksEngine>,
        request: &RangeRequest,
    ) -> LongResult<Streamed> {
        let mut taken = Ok(());
        let streamed = view.stream(request, &mut |pair| {
            taken = self.take(pair.into());
            taken.is_ok()
        })?;
        Ok(streamed.map(|streamed| taken.map(|()| streamed)))
    }

    /// Sorts in memory if the range fits there, and otherwise in files.
    fn read_sorted(
        &mut self,
        view: &View<RocksEngine>,
        request: &RangeRequest,
        read: LongRead<'_>,
    ) -> LongResult<Streamed> {
        let etcd = self.sender.etcd.clone();
        let max_bytes = etcd.shared.limits.max_response_bytes;
        match self.sort_in_memory(view, request)? {
            Ok(RangeResponse { header, kvs, more, count }) => {
                let revision = header.map_or(0, |header| header.revision).cast_unsigned();
                let streamed = Streamed { revision, count: count.cast_unsigned(), more };
                Ok(Ok(kvs.into_iter().try_for_each(|kv| self.take(kv)).map(|()| streamed)))
            }
            Err(Refused::ResponseTooLarge) if max_bytes > etcd.max_buffered_bytes() => {
                self.memory = Some(self.sender.reserve_for_sort());
                view.stream_sorted(request, max_bytes, read, &mut |pair| self.take(pair.into()))
            }
            Err(refused) => Ok(Err(refused)),
        }
    }

    fn sort_in_memory(
        &mut self,
        view: &View<RocksEngine>,
        request: &RangeRequest,
    ) -> Ruled<RangeResponse> {
        let etcd = self.sender.etcd.clone();
        let reads = etcd.reads();
        let mut reserved = None;
        loop {
            let scanning = self.sender.wait(reads.scan_slot());
            let range = view.range(request, self.sender.etcd.max_buffered_bytes())?;
            drop(scanning);
            let bytes = range.as_ref().map_or(0, Message::encoded_len);
            if let Ok(memory) = reads.memory_after(reserved.take(), bytes) {
                self.memory = memory;
                return Ok(range);
            }
            drop(range);
            reserved = Some(self.sender.wait(reads.memory_later(bytes)));
        }
    }

    fn take(&mut self, kv: KeyValue) -> io::Result<()> {
        // A full piece is sent before the next key-value is added. This way the last piece is empty
        // only if the whole range is.
        if self.bytes >= PIECE_BYTES {
            let kvs = mem::take(&mut self.kvs);
            self.bytes = 0;
            self.sender.send(piece(RangeResponse { kvs, ..RangeResponse::default() }))?;
        }
        self.bytes += kv.encoded_len();
        self.kvs.push(kv);
        Ok(())
    }

    /// Sends the last piece.
    fn finish(self, Streamed { revision, count, more }: Streamed) -> io::Result<()> {
        let header = Some(self.sender.etcd.header(revision));
        let count = super::to_wire(count);
        self.sender.send(piece(RangeResponse { header, kvs: self.kvs, more, count }))
    }
}

fn piece(range: RangeResponse) -> RangeStreamResponse {
    RangeStreamResponse { range_response: Some(range) }
}
