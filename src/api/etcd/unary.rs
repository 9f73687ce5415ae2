//! Fast path for gRPC calls with one request and one response, which clients make by the thousand.
//! It takes fewer steps and copies than a generated tonic service.

use std::{
    convert::Infallible,
    pin::Pin,
    task::{Context, Poll},
    vec,
};

use axum::{
    body::{Body, HttpBody},
    extract::Request,
    http::{
        HeaderMap, HeaderValue,
        header::{CONTENT_TYPE, HeaderName},
    },
    response::Response,
};
use bytes::{BufMut, Bytes, BytesMut};
use futures_util::{Stream, StreamExt as _, stream};
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use hyper::body::Frame;
use prost::Message;
use tonic::{
    Status, Streaming,
    codec::{Codec as _, CompressionEncoding, EncodeBody},
    metadata::MetadataValue,
};
use tonic_prost::ProstCodec;

use crate::metrics::Trace;

/// Size of the header of a gRPC message: the compression flag and the length.
pub(in crate::api) const HEAD_BYTES: usize = 5;

/// Content type of every response.
pub(in crate::api) const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");

const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");

/// Maximum total size of the encoded parts that are copied into the first frame. For so few bytes,
/// a frame of their own costs more than the copy.
const MAX_COPIED_BYTES: usize = 16 << 10;

/// Reads the request message of a call, of at most `most` bytes.
pub(super) async fn question<Q: Message + Default + 'static>(
    request: Request,
    most: usize,
) -> Result<Q, Status> {
    let (encoding, mut body) = {
        let (head, body) = request.into_parts();
        (encoding(&head.headers)?, body)
    };
    let first = next(&mut body).await?;
    let Some(message) = first.as_deref().and_then(whole) else {
        // Boxed, so that its future takes no space when the message arrives in one piece.
        return Box::pin(gather(first, body, encoding, most)).await;
    };
    Trace::with(|trace| trace.request_bytes = Some(message.len() as u64));
    let question = Q::decode(message).map_err(|cause| Status::internal(cause.to_string()))?;
    // The body is read to its end, because HTTP/2 would reset a stream that is dropped before.
    while !body.is_end_stream() && next(&mut body).await?.is_some() {}
    Ok(question)
}

/// Returns the next piece of a body, or `None` at its end.
async fn next(body: &mut Body) -> Result<Option<Bytes>, Status> {
    match body.frame().await {
        Some(Ok(frame)) => Ok(frame.into_data().ok()),
        Some(Err(error)) => Err(Status::from_error(error.into())),
        None => Ok(None),
    }
}

/// Returns the message in a piece that holds exactly one uncompressed message.
fn whole(piece: &[u8]) -> Option<&[u8]> {
    let ([compressed, length @ ..], message) = piece.split_first_chunk::<HEAD_BYTES>()?;
    let is_whole = u32::from_be_bytes(*length) as usize == message.len();
    (*compressed == 0 && is_whole).then_some(message)
}

/// Reads a message that is compressed or arrives in several pieces.
async fn gather<Q: Message + Default + 'static>(
    first: Option<Bytes>,
    rest: Body,
    encoding: Option<CompressionEncoding>,
    most: usize,
) -> Result<Q, Status> {
    let first = stream::iter(first.map(|piece| Ok(Frame::data(piece))));
    let body = StreamBody::new(first.chain(BodyStream::new(rest)));
    let decoder = ProstCodec::<Q, Q>::default().decoder();
    let mut questions = Streaming::new_request(decoder, body, encoding, Some(most));
    let question = questions.message().await?;
    let question = question.ok_or_else(|| Status::internal("Missing request message."))?;
    Trace::with(|trace| trace.request_bytes = Some(question.encoded_len() as u64));
    questions.trailers().await?;
    Ok(question)
}

/// Returns the compression of a request's messages. Follows the rule of tonic's generated services,
/// which tonic does not export.
pub(super) fn encoding(headers: &HeaderMap) -> Result<Option<CompressionEncoding>, Status> {
    match headers.get("grpc-encoding").map(HeaderValue::as_bytes) {
        None | Some(b"identity") => Ok(None),
        Some(b"gzip") => Ok(Some(CompressionEncoding::Gzip)),
        Some(other) => {
            let mut status = Status::unimplemented(format!(
                "Content is compressed with `{}` which isn't supported",
                other.escape_ascii()
            ));
            let accepted = MetadataValue::from_static("gzip,identity");
            status.metadata_mut().insert("grpc-accept-encoding", accepted);
            Err(status)
        }
    }
}

/// Returns the response to a call: a message, followed by parts of it that are already encoded.
pub(super) fn answer<M: Message + Unpin + 'static>(message: M, parts: Vec<Bytes>) -> Response {
    let bytes = message.encoded_len() + parts.iter().map(Bytes::len).sum::<usize>();
    Trace::with(|trace| trace.response_bytes = Some(bytes as u64));
    let parts = parts.into_iter();
    grpc(Body::new(Answer { message: Some(message), parts, ended: false }))
}

/// Returns the response to a call with any number of messages.
pub(super) fn answers<M: Message + Default + 'static>(
    messages: impl Stream<Item = Result<M, Status>> + Send + 'static,
) -> Response {
    let encoder = ProstCodec::<M, M>::default().encoder();
    let encoded = EncodeBody::new_server(encoder, messages, None, Default::default(), None);
    grpc(Body::new(encoded))
}

/// Returns the header of an uncompressed message of `bytes` bytes.
pub(in crate::api) fn message_head(bytes: u32) -> [u8; HEAD_BYTES] {
    let [a, b, c, d] = bytes.to_be_bytes();
    [0, a, b, c, d]
}

/// Returns a response with this body of messages and trailers.
pub(super) fn grpc(body: Body) -> Response {
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, GRPC);
    response
}

/// Body of a response.
struct Answer<M> {
    /// Message to send, `None` once it was sent.
    message: Option<M>,
    parts: vec::IntoIter<Bytes>,
    ended: bool,
}

impl<M: Message> Answer<M> {
    /// Encodes the first frame, which often is the whole response.
    fn begin(&mut self, message: &M) -> Result<Bytes, Status> {
        let parts_bytes: usize = self.parts.as_slice().iter().map(Bytes::len).sum();
        let message_bytes = message.encoded_len();
        let Ok(length) = u32::try_from(message_bytes + parts_bytes) else {
            return Err(Status::resource_exhausted("the response is too large for one message"));
        };
        let copied = if parts_bytes <= MAX_COPIED_BYTES { parts_bytes } else { 0 };
        let mut piece = BytesMut::with_capacity(HEAD_BYTES + message_bytes + copied);
        piece.put_slice(&message_head(length));
        // Cannot fail: the buffer has enough capacity.
        let _ = message.encode(&mut piece);
        if copied > 0 {
            self.parts.by_ref().for_each(|part| piece.put_slice(&part));
        }
        Ok(piece.freeze())
    }
}

impl<M: Message + Unpin> HttpBody for Answer<M> {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let this = &mut *self;
        let piece = match this.message.take() {
            Some(message) => Some(this.begin(&message)),
            None => this.parts.next().map(Ok),
        };
        let frame = match piece {
            Some(Ok(piece)) => Frame::data(piece),
            Some(Err(status)) => {
                this.ended = true;
                Frame::trailers(trailers(&status))
            }
            None if this.ended => return Poll::Ready(None),
            None => {
                this.ended = true;
                let mut trailers = HeaderMap::with_capacity(1);
                trailers.insert(GRPC_STATUS, HeaderValue::from_static("0"));
                Frame::trailers(trailers)
            }
        };
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        self.ended
    }
}

/// Returns the trailers with the status of a call.
pub(super) fn trailers(status: &Status) -> HeaderMap {
    let mut trailers = HeaderMap::new();
    if let Err(unfit) = status.add_header(&mut trailers) {
        // Only the text can be invalid in a header, so it is left out.
        let _ = Status::new(unfit.code(), "").add_header(&mut trailers);
    }
    trailers
}

#[cfg(test)]
mod tests {
    use std::io;

    use tonic::Code;

    use super::*;
    use crate::proto::{
        etcdserverpb::{PutRequest, RangeResponse, ResponseHeader},
        mvccpb::KeyValue,
    };

    fn put() -> PutRequest {
        PutRequest { key: "key".into(), value: vec![b'v'; 300].into(), ..PutRequest::default() }
    }

    /// Returns a request with these messages, in pieces of `piece_bytes` bytes.
    fn request(messages: &[PutRequest], piece_bytes: usize) -> Request {
        let framed = |message: &PutRequest| {
            let length = u32::try_from(message.encoded_len()).expect("a small message");
            [&[0][..], &length.to_be_bytes(), &message.encode_to_vec()].concat()
        };
        let whole: Vec<u8> = messages.iter().flat_map(framed).collect();
        let pieces: Vec<_> =
            whole.chunks(piece_bytes).map(|piece| io::Result::Ok(piece.to_vec())).collect();
        Request::new(Body::from_stream(stream::iter(pieces)))
    }

    #[tokio::test]
    async fn a_request_is_read_however_it_is_split() {
        for piece_bytes in [1, 4, 5, 6, 100, 1_000] {
            let question = question::<PutRequest>(request(&[put()], piece_bytes), 1_000).await;
            assert_eq!(question.expect("a question"), put(), "{piece_bytes}");
        }
        let empty = question::<PutRequest>(request(&[PutRequest::default()], 5), 1_000).await;
        assert_eq!(empty.expect("a question"), PutRequest::default());
    }

    #[tokio::test]
    async fn malformed_requests_are_refused() {
        let code = async |request| {
            question::<PutRequest>(request, 200).await.map_err(|status| status.code())
        };
        assert_eq!(code(request(&[], 1)).await, Err(Code::Internal));
        assert_eq!(code(request(&[put()], 100)).await, Err(Code::OutOfRange));
        let broken = Request::new(Body::from(vec![0, 0, 0, 0, 1, 0xff]));
        assert_eq!(code(broken).await, Err(Code::Internal));
        let short = Request::new(Body::from(vec![0, 0, 0, 0, 9, 0xff]));
        assert_eq!(code(short).await, Err(Code::Internal));
    }

    #[tokio::test]
    async fn a_response_is_one_message_of_all_its_parts() {
        let kvs = |bytes| {
            let kv = KeyValue { value: vec![b'v'; bytes].into(), ..KeyValue::default() };
            RangeResponse { kvs: vec![kv], ..RangeResponse::default() }
        };
        let head = RangeResponse { header: Some(ResponseHeader::default()), count: 7, ..kvs(3) };
        for (sizes, pieces) in [
            (vec![], 1),
            (vec![10, 20], 1),
            (vec![MAX_COPIED_BYTES], 2),
            (vec![10, 100_000, 20], 4),
        ] {
            let parts = sizes.iter().map(|&bytes| kvs(bytes).encode_to_vec().into()).collect();
            let mut body = answer(head.clone(), parts).into_body();
            let (mut sent, mut count) = (Vec::new(), 0);
            let end = loop {
                assert!(!body.is_end_stream());
                match body.frame().await.expect("an end").expect("sound").into_data() {
                    Ok(data) => {
                        sent.extend(data);
                        count += 1;
                    }
                    Err(end) => break end.into_trailers().expect("trailers"),
                }
            };
            assert!(body.is_end_stream() && body.frame().await.is_none());
            assert_eq!((count, end["grpc-status"].as_bytes()), (pieces, &b"0"[..]));
            let message = whole(&sent).expect("one message");
            let mut expected = head.clone();
            expected.kvs.extend(sizes.iter().flat_map(|&bytes| kvs(bytes).kvs));
            assert_eq!(RangeResponse::decode(message).expect("an answer"), expected);
        }
    }

    #[test]
    fn an_unsupported_encoding_is_refused_with_the_supported_ones() {
        let of = |name: &'static str| {
            encoding(&HeaderMap::from_iter([(
                HeaderName::from_static("grpc-encoding"),
                HeaderValue::from_static(name),
            )]))
        };
        assert_eq!(encoding(&HeaderMap::new()).expect("none is fine"), None);
        assert_eq!(of("identity").expect("none is fine"), None);
        assert_eq!(of("gzip").expect("can be read"), Some(CompressionEncoding::Gzip));
        let refused = of("zstd").expect_err("not built in");
        assert_eq!(refused.code(), Code::Unimplemented);
        assert!(refused.message().contains("`zstd`"), "{refused}");
        let accepted = refused.metadata().get("grpc-accept-encoding").expect("a hint");
        assert_eq!(accepted, "gzip,identity");
    }
}
