//! Converts a large response to a Range request or a transaction to JSON while it arrives, so that
//! only a few pairs are in memory at once.

use std::mem;

use axum::body::Body;
use bytes::{Buf as _, Bytes, BytesMut};
use futures_util::stream;
use prost::encoding::{WireType, decode_key, decode_varint};
use tokio::task::spawn_blocking;
use tonic::Status;

use super::{call::Answer, failure::malformed, messages::next_piece};
use crate::{
    api::etcd::{HEAD_BYTES, LargeAnswer, status::Error},
    machine::response_field::{KVS, RESPONSE_RANGE, RESPONSE_TXN, RESPONSES},
    proto::{
        etcdserverpb::{RangeResponse, TxnResponse},
        mvccpb::KeyValue,
    },
};

/// Returns the JSON for the body of a gRPC response. If the call fails halfway, so does this body.
pub(super) fn convert(kind: LargeAnswer, body: Body) -> Body {
    let start = Some((body, Converter::new(kind)));
    Body::from_stream(stream::try_unfold(start, |state| async move {
        let Some((mut body, mut converter)) = state else { return Ok(None) };
        match next_piece(&mut body).await? {
            Some(piece) => {
                // A piece takes long enough to delay the other requests of this thread.
                let converting = spawn_blocking(move || (converter.convert(&piece), converter));
                let (json, converter) = converting.await.map_err(|_| Error::Stopped)?;
                Ok(Some((json?, Some((body, converter)))))
            }
            None if converter.is_complete() => Ok(Some((Bytes::from_static(b"\n"), None))),
            None => Err(malformed()),
        }
    }))
}

/// Type of a message that may be large.
#[derive(Clone, Copy)]
enum Shape {
    Range,
    Txn,
    ResponseOp,
}

/// Message whose end has not arrived yet.
struct OpenMessage {
    shape: Shape,
    /// Position of its end in the response.
    end: u64,
    /// Whether its list has begun.
    has_list: bool,
    /// Its other fields, still encoded. They are few, and are written after the list.
    small_fields: Vec<u8>,
}

struct Converter {
    /// Type of the response, until its beginning has arrived.
    awaited: Option<Shape>,
    /// The response, and the messages inside it down to the innermost.
    open: Vec<OpenMessage>,
    /// Bytes that have arrived and are not converted yet.
    input: BytesMut,
    /// Position of `input` in the response.
    position: u64,
    output: Vec<u8>,
}

impl Converter {
    fn new(kind: LargeAnswer) -> Self {
        let awaited = Some(match kind {
            LargeAnswer::Range => Shape::Range,
            LargeAnswer::Txn => Shape::Txn,
        });
        Self { awaited, open: Vec::new(), input: BytesMut::new(), position: 0, output: Vec::new() }
    }

    fn is_complete(&self) -> bool {
        self.awaited.is_none() && self.open.is_empty()
    }

    /// Takes the next piece of the response. Returns the JSON that has become known.
    fn convert(&mut self, piece: &[u8]) -> Result<Bytes, Status> {
        self.input.extend_from_slice(piece);
        if let Some(shape) = self.awaited
            && let Some(&[_, length @ ..]) = self.input.first_chunk::<HEAD_BYTES>()
        {
            self.awaited = None;
            self.begin(shape, HEAD_BYTES, u32::from_be_bytes(length).into());
        }
        while self.step()? {}
        Ok(mem::take(&mut self.output).into())
    }

    /// Converts one field, or begins or ends one message. Returns `false` if more input is needed.
    fn step(&mut self) -> Result<bool, Status> {
        if let Some(message) = self.open.pop_if(|message| message.end <= self.position) {
            self.end(&message)?;
            return Ok(true);
        }
        let Some(message) = self.open.last_mut() else { return Ok(false) };
        let Some((field, head_bytes, bytes)) = field_head(&self.input) else { return Ok(false) };
        let mut begin_element = |first: &'static str| {
            if mem::replace(&mut message.has_list, true) { "," } else { first }
        };
        let inner = match (message.shape, field) {
            (Shape::Txn, RESPONSES) => Some((begin_element("\"responses\":["), Shape::ResponseOp)),
            (Shape::ResponseOp, RESPONSE_RANGE) => Some(("\"response_range\":", Shape::Range)),
            (Shape::ResponseOp, RESPONSE_TXN) => Some(("\"response_txn\":", Shape::Txn)),
            _ => None,
        };
        if let Some((before, shape)) = inner {
            self.output.extend_from_slice(before.as_bytes());
            self.begin(shape, head_bytes, bytes);
            return Ok(true);
        }
        if ((self.input.len() - head_bytes) as u64) < bytes {
            return Ok(false);
        }
        let whole = self.input.split_to(head_bytes + bytes as usize).freeze();
        self.position += whole.len() as u64;
        if let (Shape::Range, KVS) = (message.shape, field) {
            self.output.extend_from_slice(begin_element("\"kvs\":[").as_bytes());
            write_json::<KeyValue>(whole.slice(head_bytes..), &mut self.output)?;
        } else {
            message.small_fields.extend_from_slice(&whole);
        }
        Ok(true)
    }

    /// Begins a message of `bytes` bytes, which follows the next `head_bytes` of the input.
    fn begin(&mut self, shape: Shape, head_bytes: usize, bytes: u64) {
        self.input.advance(head_bytes);
        self.position += head_bytes as u64;
        let end = self.position.saturating_add(bytes);
        self.open.push(OpenMessage { shape, end, has_list: false, small_fields: Vec::new() });
        self.output.push(b'{');
    }

    fn end(&mut self, message: &OpenMessage) -> Result<(), Status> {
        let fields = Bytes::copy_from_slice(&message.small_fields);
        let mut object = Vec::new();
        match message.shape {
            Shape::Range => write_json::<RangeResponse>(fields, &mut object)?,
            Shape::Txn => write_json::<TxnResponse>(fields, &mut object)?,
            Shape::ResponseOp if fields.is_empty() => object.extend_from_slice(b"{}"),
            Shape::ResponseOp => return Err(malformed()),
        }
        let rest = object.strip_prefix(b"{").ok_or_else(malformed)?;
        if message.has_list {
            self.output.extend_from_slice(if rest == b"}" { b"]" } else { b"]," });
        }
        self.output.extend_from_slice(rest);
        Ok(())
    }
}

/// Returns the number of the first field, the size of its head, and the size of what follows that.
/// A field with a number consists of its head. Returns `None` if the head is incomplete.
fn field_head(input: &[u8]) -> Option<(u32, usize, u64)> {
    let mut rest = input;
    let (field, wire_type) = decode_key(&mut rest).ok()?;
    let number = decode_varint(&mut rest).ok()?;
    let bytes = if wire_type == WireType::LengthDelimited { number } else { 0 };
    Some((field, input.len() - rest.len(), bytes))
}

fn write_json<A: Answer>(encoded: Bytes, output: &mut Vec<u8>) -> Result<(), Status> {
    let message = A::decode(encoded).map_err(|_| malformed())?;
    serde_json::to_writer(output, &message).map_err(|_| malformed())
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, option, prelude::*};
    use prost::Message as _;
    use serde_json::Value;

    use super::*;
    use crate::proto::etcdserverpb::{ResponseHeader, ResponseOp, response_op::Response};

    fn header() -> impl Strategy<Value = Option<ResponseHeader>> {
        option::of(
            (0..300_i64).prop_map(|revision| ResponseHeader { revision, ..Default::default() }),
        )
    }

    fn range() -> impl Strategy<Value = RangeResponse> {
        let pair = vec(any::<u8>(), 0..200)
            .prop_map(|value| KeyValue { value: value.into(), ..KeyValue::default() });
        (header(), vec(pair, 0..3), any::<bool>(), 0..300_i64)
            .prop_map(|(header, kvs, more, count)| RangeResponse { header, kvs, more, count })
    }

    fn txn(inner: impl Strategy<Value = Response>) -> impl Strategy<Value = TxnResponse> {
        let responses = vec(inner.prop_map(|inner| ResponseOp { response: Some(inner) }), 0..3);
        (header(), any::<bool>(), responses)
            .prop_map(|(header, succeeded, responses)| TxnResponse { header, succeeded, responses })
    }

    fn response() -> impl Strategy<Value = Response> {
        let ranges = range().prop_map(Response::ResponseRange);
        ranges.prop_recursive(3, 8, 3, |inner| txn(inner).prop_map(Response::ResponseTxn))
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn the_json_is_that_of_the_whole_message(response in response(), piece_bytes in 1..300_usize) {
            let (kind, encoded, expected) = match response {
                Response::ResponseRange(it) => (LargeAnswer::Range, it.encode_to_vec(), serde_json::to_value(it)),
                Response::ResponseTxn(it) => (LargeAnswer::Txn, it.encode_to_vec(), serde_json::to_value(it)),
                other => unreachable!("{other:?}"),
            };
            let body = [&[0][..], &(encoded.len() as u32).to_be_bytes(), &encoded].concat();
            let mut converter = Converter::new(kind);
            let mut json = Vec::new();
            for piece in body.chunks(piece_bytes) {
                prop_assert!(!converter.is_complete());
                json.extend(converter.convert(piece).unwrap());
            }
            prop_assert!(converter.is_complete());
            prop_assert_eq!(serde_json::from_slice::<Value>(&json).unwrap(), expected.unwrap());
        }
    }
}
