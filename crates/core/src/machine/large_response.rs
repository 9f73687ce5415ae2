//! Encodes the response to a read without holding it in memory.
//!
//! An encoded message states its length before its content, and so does each message inside it. So
//! the ranges are read twice from one database snapshot: first to find their sizes, and then to
//! pass their pairs on, piece by piece.

use std::io;

use bytes::Bytes;
use prost::Message as _;

use super::{
    Ruled, Streamed,
    range::{self, header, is_in_key_order},
    sorted_range::{self, LongRead},
    stop::{Stop, Stopped},
    store::{encode::put_length, kv_ref::PairRef, page_counts::PageCounts, read_view::ReadView},
    txn::{self, Chosen, Op},
};
use crate::{
    error::Fatal,
    proto::{
        Refused,
        etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader, TxnRequest, TxnResponse},
    },
    storage::Reader,
};

/// Maximum size of a gRPC message that etcd sends and its clients receive, in bytes.
const MAX_MESSAGE_BYTES: u64 = i32::MAX as u64;

/// Size in bytes from which a piece is passed on.
const PIECE_BYTES: usize = 256 << 10;

/// Numbers of the fields in rpc.proto that enclose the pairs of a response.
pub mod response_field {
    /// `RangeResponse.kvs`
    pub const KVS: u32 = 2;
    /// `TxnResponse.responses`
    pub const RESPONSES: u32 = 3;
    /// `ResponseOp.response_range`
    pub const RESPONSE_RANGE: u32 = 1;
    /// `ResponseOp.response_txn`
    pub const RESPONSE_TXN: u32 = 4;
}

/// Request that only reads.
#[derive(Debug, Clone)]
pub enum Query {
    /// A Range request.
    Range(RangeRequest),
    /// A transaction without writes.
    Txn(TxnRequest),
}

impl Query {
    /// Returns whether the response may need a sort.
    pub fn sorts(&self) -> bool {
        match self {
            Self::Range(range) => !is_in_key_order(range),
            Self::Txn(txn) => txn::has_sort(txn),
        }
    }

    /// Returns the oldest revision that is requested explicitly, or 0 or less if there is none.
    pub(super) fn oldest_revision(&self) -> i64 {
        match self {
            Self::Range(range) => range.revision,
            Self::Txn(txn) => txn::oldest_revision(txn).map_or(0, u64::cast_signed),
        }
    }
}

/// Receiver of an encoded response.
pub trait Recipient {
    /// Returns the header for a response at this revision of the store.
    fn header(&self, revision: u64) -> ResponseHeader;

    /// Receives the size of the response in bytes, before the first piece.
    ///
    /// # Errors
    /// When the response is no longer wanted.
    fn begin(&mut self, bytes: u32) -> io::Result<()>;

    /// Receives the next piece.
    ///
    /// # Errors
    /// As [`Recipient::begin`].
    fn take(&mut self, piece: Bytes) -> io::Result<()>;
}

/// Reason for which a long read ends early.
pub(super) enum Interrupted {
    Stop(Stop),
    /// The files of a sort have failed, or the caller has ended the read.
    Io(io::Error),
}

impl From<Stop> for Interrupted {
    fn from(stop: Stop) -> Self {
        Self::Stop(stop)
    }
}

impl From<Fatal> for Interrupted {
    fn from(fatal: Fatal) -> Self {
        Self::Stop(fatal.into())
    }
}

impl From<Refused> for Interrupted {
    fn from(refused: Refused) -> Self {
        Self::Stop(refused.into())
    }
}

impl From<io::Error> for Interrupted {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

/// Result of a long read. The innermost error is a failure of the files of a sort, or comes from
/// the caller.
pub type LongResult<T> = Ruled<io::Result<T>>;

/// Separates the failures of the state machine from the others again.
pub(super) fn separated<T>(outcome: Result<T, Interrupted>) -> Stopped<io::Result<T>> {
    match outcome {
        Ok(value) => Ok(Ok(value)),
        Err(Interrupted::Io(error)) => Ok(Err(error)),
        Err(Interrupted::Stop(stop)) => Err(stop),
    }
}

/// Encoded message with gaps for its pairs.
struct Layout<'a> {
    parts: Vec<Part<'a>>,
    /// Size of the whole message.
    bytes: u64,
}

enum Part<'a> {
    Encoded(Vec<u8>),
    Pairs(&'a RangeRequest),
}

impl Layout<'_> {
    fn of(encoded: Vec<u8>) -> Self {
        Self { bytes: encoded.len() as u64, parts: vec![Part::Encoded(encoded)] }
    }

    fn append(&mut self, other: Self) {
        self.bytes += other.bytes;
        self.parts.extend(other.parts);
    }

    /// Returns this message as a field of another.
    fn into_field(self, field: u32) -> Self {
        let mut head = Vec::new();
        put_length(&mut head, field, self.bytes as usize);
        let mut outer = Self::of(head);
        outer.append(self);
        outer
    }
}

/// Encoder of one response.
pub(super) struct Encoder<'a, R> {
    pub moment: &'a ReadView<'a, R>,
    pub counts: &'a PageCounts,
    pub read: LongRead<'a>,
    /// Size in bytes that the pairs of the ranges not yet measured may have together.
    pub max_bytes: u64,
}

impl<R: Reader> Encoder<'_, R> {
    /// Passes the response to a query to `recipient`. Any refusal comes before its beginning.
    pub fn encode(
        mut self,
        query: &Query,
        recipient: &mut dyn Recipient,
    ) -> Result<(), Interrupted> {
        let header = recipient.header(self.moment.revision);
        let layout = match query {
            Query::Range(range) => self.measure_range(range, header)?,
            Query::Txn(txn) => self.measure_txn(&txn::choose_reads(self.moment, txn)?, header)?,
        };
        if layout.bytes > MAX_MESSAGE_BYTES {
            return Err(Refused::ResponseTooLarge.into());
        }
        recipient.begin(layout.bytes as u32)?;
        let mut pieces = Pieces { recipient, piece: Vec::new(), missing: layout.bytes };
        for part in layout.parts {
            match part {
                Part::Encoded(encoded) => pieces.with_room(encoded.len())?.extend(encoded),
                Part::Pairs(request) => {
                    self.each_pair(request, &mut |pair| {
                        pair.encode_field(pieces.with_room(pair.field_len())?);
                        Ok(())
                    })?;
                }
            }
        }
        Ok(pieces.finish()?)
    }

    fn measure_txn<'q>(
        &mut self,
        chosen: &Chosen<'q>,
        own_header: ResponseHeader,
    ) -> Result<Layout<'q>, Interrupted> {
        let head = TxnResponse {
            header: Some(own_header),
            succeeded: chosen.succeeded,
            responses: Vec::new(),
        };
        let mut layout = Layout::of(head.encode_to_vec());
        for op in &chosen.ops {
            let response = match op {
                Op::Range(range) => self
                    .measure_range(range, header(self.moment.revision))?
                    .into_field(response_field::RESPONSE_RANGE),
                // As in etcd, only the responses inside a nested transaction have a revision.
                Op::Txn(txn) => {
                    self.measure_txn(txn, header(0))?.into_field(response_field::RESPONSE_TXN)
                }
                Op::Put(_) | Op::DeleteRange(_) => return Err(Refused::InvalidOperation.into()),
            };
            layout.append(response.into_field(response_field::RESPONSES));
        }
        Ok(layout)
    }

    fn measure_range<'q>(
        &mut self,
        request: &'q RangeRequest,
        header: ResponseHeader,
    ) -> Result<Layout<'q>, Interrupted> {
        // Without a limit, the order changes nothing about the size.
        let measured = match range::limit(request) {
            u64::MAX => &RangeRequest { sort_order: 0, sort_target: 0, ..request.clone() },
            _ => request,
        };
        let mut max_bytes = self.max_bytes;
        let mut bytes = 0;
        let Streamed { count, more, .. } = self.each_pair(measured, &mut |pair| {
            let left = max_bytes.checked_sub(pair.encoded_len() as u64);
            max_bytes = left.ok_or(Refused::ResponseTooLarge)?;
            bytes += pair.field_len() as u64;
            Ok(())
        })?;
        self.max_bytes = max_bytes;
        let count = count.cast_signed();
        let head = RangeResponse { header: Some(header), kvs: Vec::new(), more, count };
        let mut layout = Layout::of(head.encode_to_vec());
        if bytes > 0 {
            layout.append(Layout { parts: vec![Part::Pairs(request)], bytes });
        }
        Ok(layout)
    }

    /// Passes the pairs of a range to `take` in the requested order.
    fn each_pair(
        &self,
        request: &RangeRequest,
        take: &mut dyn FnMut(PairRef<'_>) -> Result<(), Interrupted>,
    ) -> Result<Streamed, Interrupted> {
        if !is_in_key_order(request) {
            return sorted_range::stream(self.moment, request, self.read, take);
        }
        let mut taken = Ok(());
        let streamed = range::stream(self.moment, request, self.counts, &mut |pair| {
            taken = (self.read.check)().map_err(Interrupted::from).and_then(|()| take(pair));
            taken.is_ok()
        })?;
        taken.map(|()| streamed)
    }
}

/// Collects the bytes of a response into pieces, and passes on exactly as many as were announced.
struct Pieces<'a> {
    recipient: &'a mut dyn Recipient,
    piece: Vec<u8>,
    /// Announced bytes for which no room was requested yet.
    missing: u64,
}

impl Pieces<'_> {
    /// Returns the piece to which the caller must append `bytes` bytes.
    fn with_room(&mut self, bytes: usize) -> io::Result<&mut Vec<u8>> {
        self.missing = self.missing.checked_sub(bytes as u64).ok_or_else(size_changed)?;
        if self.piece.capacity() - self.piece.len() < bytes {
            let full = std::mem::take(&mut self.piece);
            if !full.is_empty() {
                self.recipient.take(full.into())?;
            }
            self.piece.reserve_exact(PIECE_BYTES.max(bytes));
        }
        Ok(&mut self.piece)
    }

    fn finish(self) -> io::Result<()> {
        if self.missing > 0 {
            return Err(size_changed());
        }
        self.recipient.take(self.piece.into())
    }
}

fn size_changed() -> io::Error {
    io::Error::other("two reads of one snapshot differ")
}
