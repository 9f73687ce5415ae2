//! The RangeStream call: sends a range of any size in pieces. The store is read only as fast as the
//! client takes the pieces (backpressure), and only one piece at a time is built in memory. Only a
//! sort order other than the key order needs the whole range in memory.

use std::{
    mem,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use futures_util::Stream;
use prost::Message;
use tokio::{runtime, sync::mpsc, time};
use tonic::Status;

use super::{Etcd, status::Error};
use crate::{
    api::{
        auth::ReadGrant,
        reads::{AnswerMemory, StreamSlot},
    },
    machine::{PairRef, Streamed, View, is_in_key_order},
    proto::{
        etcdserverpb::{RangeRequest, RangeResponse, RangeStreamResponse},
        mvccpb::KeyValue,
    },
    storage::rocks::RocksEngine,
};

/// Size in bytes at which a piece is sent.
const PIECE_BYTES: usize = 1 << 20;

/// Capacity of the channel between the reading thread and the connection, in pieces.
const WAITING_PIECES: usize = 1;

/// Time after which a stream is aborted because its client takes no piece. An open stream holds a
/// snapshot of the store, which keeps the store from removing the data in it.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);

type Piece = Result<RangeStreamResponse, Status>;

/// Pieces of a response.
#[derive(Debug)]
pub struct Pieces {
    pieces: mpsc::Receiver<Piece>,
    /// Whether the last piece or an error was received.
    ended: bool,
}

impl Stream for Pieces {
    type Item = Piece;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Piece>> {
        if self.ended {
            return Poll::Ready(None);
        }
        let polled = self.pieces.poll_recv(cx).map(|piece| {
            // An incomplete response must end with an error, so that it does not look complete.
            piece.unwrap_or_else(|| {
                Err(Status::aborted("etcdserver: the range was read too slowly; start again"))
            })
        });
        if let Poll::Ready(piece) = &polled {
            self.ended = match piece {
                Ok(RangeStreamResponse { range_response }) => {
                    range_response.as_ref().is_some_and(|range| range.header.is_some())
                }
                Err(_) => true,
            };
        }
        polled.map(Some)
    }
}

/// Starts a thread that reads a range. Returns the pieces of the response.
pub(super) fn start(
    etcd: &Etcd,
    slot: StreamSlot,
    view: View<RocksEngine>,
    request: RangeRequest,
    reading: ReadGrant,
) -> Pieces {
    let (sender, pieces) = mpsc::channel(WAITING_PIECES);
    let permit = Some((view.clone(), reading));
    let mut sending = RangeSender {
        etcd: etcd.clone(),
        sender,
        slot,
        runtime: runtime::Handle::current(),
        permit,
    };
    tokio::task::spawn_blocking(move || sending.run(&view, &request));
    Pieces { pieces, ended: false }
}

/// State of the reading thread.
struct RangeSender {
    etcd: Etcd,
    sender: mpsc::Sender<Piece>,
    slot: StreamSlot,
    runtime: runtime::Handle,
    /// Permission for the read, until the first piece shows that the store is being read at a fixed
    /// revision.
    permit: Option<(View<RocksEngine>, ReadGrant)>,
}

impl RangeSender {
    fn run(&mut self, view: &View<RocksEngine>, request: &RangeRequest) {
        let mut kvs = Vec::new();
        // The memory is in use until the last piece is sent.
        let (last, _memory) = if is_in_key_order(request) {
            (self.read(view, request, &mut kvs), None)
        } else {
            match self.sort(view, request) {
                Ok((sorted, memory)) => (Ok(self.cut(sorted, &mut kvs)), memory),
                Err(status) => (Err(status), None),
            }
        };
        match last {
            Ok(Some(last)) => {
                let Streamed { revision, count, more } = last;
                let header = Some(self.etcd.header(revision));
                let count = super::to_wire(count);
                self.send(Ok(piece(RangeResponse { header, kvs, more, count })));
            }
            // The client takes no more pieces.
            Ok(None) => {}
            Err(status) => {
                self.send(Err(status));
            }
        }
    }

    /// Sends all pieces but the last, whose key-values are left in `kvs`. Returns `None` when the
    /// client takes no more pieces.
    fn read(
        &mut self,
        view: &View<RocksEngine>,
        request: &RangeRequest,
        kvs: &mut Vec<KeyValue>,
    ) -> Result<Option<Streamed>, Status> {
        let mut gatherer = Gatherer { sending: self, kvs, bytes: 0, taken: true };
        let streamed = view.stream(request, &mut |pair: PairRef<'_>| gatherer.take(pair.into()));
        let taken = gatherer.taken;
        let streamed = self.etcd.ruled(streamed)?;
        Ok(taken.then_some(streamed))
    }

    /// Reads the whole range into memory, for a sort order that needs all key-values at once.
    fn sort(
        &mut self,
        view: &View<RocksEngine>,
        request: &RangeRequest,
    ) -> Result<(RangeResponse, Option<AnswerMemory>), Status> {
        let Self { etcd, slot, runtime, .. } = self;
        let (reads, limits) = (&etcd.shared.reads, &etcd.shared.limits);
        let mut memory = None;
        loop {
            let scanning = slot.wait(runtime, reads.scan_slot());
            let range = etcd.ruled(view.range(request, limits.max_response_bytes))?;
            drop(scanning);
            let bytes = range.encoded_len();
            if let Ok(memory) = reads.memory_after(memory.take(), bytes) {
                return Ok((range, memory));
            }
            drop(range);
            memory = Some(slot.wait(runtime, reads.memory_later(bytes)));
        }
    }

    /// Sends a range that is in memory, as [`RangeSender::read`] does.
    fn cut(&mut self, range: RangeResponse, kvs: &mut Vec<KeyValue>) -> Option<Streamed> {
        let revision = range.header.map_or(0, |header| header.revision);
        let streamed = Streamed {
            revision: u64::try_from(revision).unwrap_or_default(),
            count: u64::try_from(range.count).unwrap_or_default(),
            more: range.more,
        };
        let mut gatherer = Gatherer { sending: self, kvs, bytes: 0, taken: true };
        let all_taken = range.kvs.into_iter().all(|kv| gatherer.take(kv));
        all_taken.then_some(streamed)
    }

    /// Sends a piece, waiting for the client. Returns whether the stream continues.
    fn send(&mut self, piece: Piece) -> bool {
        let is_marked_corrupt = self.etcd.handle().is_marked_corrupt();
        let is_permitted = match self.permit.take() {
            Some((view, reading)) => self.etcd.confirm(&view, reading),
            None => Ok(()),
        };
        let piece = match is_permitted {
            _ if is_marked_corrupt => Err(Error::Corrupt.into()),
            Ok(()) => piece,
            Err(status) => Err(status),
        };
        let goes_on = piece.is_ok();
        let sending = time::timeout(STALL_TIMEOUT, self.sender.send(piece));
        matches!(self.slot.wait(&self.runtime, sending), Ok(Ok(()))) && goes_on
    }
}

/// Collects key-values into pieces.
struct Gatherer<'a> {
    sending: &'a mut RangeSender,
    kvs: &'a mut Vec<KeyValue>,
    bytes: usize,
    /// Whether the client still takes pieces.
    taken: bool,
}

impl Gatherer<'_> {
    fn take(&mut self, kv: KeyValue) -> bool {
        // A full piece is sent before the next key-value is added. This way the last piece is empty
        // only if the whole range is.
        if self.bytes >= PIECE_BYTES {
            let kvs = mem::take(self.kvs);
            self.bytes = 0;
            let response = piece(RangeResponse { kvs, ..RangeResponse::default() });
            self.taken = self.sending.send(Ok(response));
        }
        self.bytes += kv.encoded_len();
        self.kvs.push(kv);
        self.taken
    }
}

fn piece(range: RangeResponse) -> RangeStreamResponse {
    RangeStreamResponse { range_response: Some(range) }
}

#[cfg(test)]
mod tests {
    use futures_util::StreamExt as _;

    use super::*;
    use crate::proto::etcdserverpb::ResponseHeader;

    #[tokio::test]
    async fn an_incomplete_response_ends_with_an_error() {
        let (sender, pieces) = mpsc::channel(4);
        let whole = Pieces { pieces, ended: false };
        let last = || RangeResponse {
            header: Some(ResponseHeader::default()),
            ..RangeResponse::default()
        };
        sender.send(Ok(piece(RangeResponse::default()))).await.expect("room");
        sender.send(Ok(piece(last()))).await.expect("room");
        drop(sender);
        let pieces: Vec<_> = whole.collect().await;
        assert!(pieces.len() == 2 && pieces.iter().all(Result::is_ok), "{pieces:?}");

        let (sender, pieces) = mpsc::channel(4);
        let broken = Pieces { pieces, ended: false };
        sender.send(Ok(piece(RangeResponse::default()))).await.expect("room");
        drop(sender);
        let pieces: Vec<_> = broken.collect().await;
        assert_eq!(pieces.len(), 2);
        let status = pieces[1].as_ref().expect_err("an error at the end");
        assert_eq!(status.code(), tonic::Code::Aborted);
    }
}
