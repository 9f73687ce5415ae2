//! Splits the body of a gRPC response into its messages.
//!
//! tonic's decoder would copy each message into a buffer that keeps its size. The events of a large
//! revision would then be in memory once for each watch, instead of once for all.

use std::mem;

use axum::body::Body;
use bytes::{Buf as _, Bytes, BytesMut};
use futures_util::{Stream, stream};
use http_body_util::BodyExt as _;
use tonic::{Code, Status};

use super::{call::Answer, failure::malformed};
use crate::api::etcd::HEAD_BYTES;

/// Message that is not decoded yet.
#[derive(Debug, Clone)]
pub(super) struct EncodedMessage {
    /// Copy of what came before the last piece.
    pub(super) start: Bytes,
    /// The rest, in the memory of the last piece. A watch sends large events as a piece of their own.
    pub(super) end: Bytes,
}

impl EncodedMessage {
    pub(super) fn len(&self) -> usize {
        self.start.len() + self.end.len()
    }

    /// Decodes the message. Its keys and values stay where they are.
    pub(super) fn decode<A: Answer>(self) -> Result<A, Status> {
        A::decode(self.start.chain(self.end)).map_err(|_| malformed())
    }
}

/// Returns the messages of a body, and then the error of its call, if there is one.
pub(super) fn split(body: Body) -> impl Stream<Item = Result<EncodedMessage, Status>> {
    stream::try_unfold(Reader { body, unread: Bytes::new() }, async |mut reader| {
        if !reader.has_more().await? {
            return Ok(None);
        }
        let head = reader.take(HEAD_BYTES).await?;
        let mut head = head.start.chain(head.end);
        // The gateway accepts no compression, so the flag for that is not set.
        head.advance(1);
        let message = reader.take(head.get_u32() as usize).await?;
        Ok(Some((message, reader)))
    })
}

struct Reader {
    body: Body,
    /// Rest of the last piece.
    unread: Bytes,
}

impl Reader {
    /// Waits for unread bytes. Returns `false` if the call has ended without an error instead.
    async fn has_more(&mut self) -> Result<bool, Status> {
        while self.unread.is_empty() {
            match next_piece(&mut self.body).await? {
                Some(piece) => self.unread = piece,
                None => return Ok(false),
            }
        }
        Ok(true)
    }

    /// Returns the next `length` bytes.
    async fn take(&mut self, length: usize) -> Result<EncodedMessage, Status> {
        let mut start = BytesMut::new();
        while start.len() + self.unread.len() < length {
            start.extend_from_slice(&mem::take(&mut self.unread));
            if !self.has_more().await? {
                return Err(malformed());
            }
        }
        let end = self.unread.split_to(length - start.len());
        Ok(EncodedMessage { start: start.freeze(), end })
    }
}

/// Returns the next piece of a body, or `None` if its call has ended without an error.
pub(super) async fn next_piece(body: &mut Body) -> Result<Option<Bytes>, Status> {
    let frame = body.frame().await.ok_or_else(malformed)?;
    match frame.map_err(|error| Status::from_error(error.into()))?.into_data() {
        Ok(piece) => Ok(Some(piece)),
        Err(end) => match end.trailers_ref().and_then(Status::from_header_map) {
            Some(status) if status.code() != Code::Ok => Err(status),
            _ => Ok(None),
        },
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use axum::http::HeaderMap;
    use futures_util::{FutureExt as _, StreamExt as _};
    use http_body_util::StreamBody;
    use hyper::body::Frame;
    use proptest::{collection::vec, prelude::*};

    use super::*;
    use crate::api::etcd::message_head;

    /// Returns what [`split`] finds in a body of these pieces that ends with this code.
    fn found(pieces: Vec<Bytes>, code: Code) -> Vec<Result<EncodedMessage, Code>> {
        let mut trailers = HeaderMap::new();
        Status::new(code, "").add_header(&mut trailers).expect("a valid status");
        let frames = pieces.into_iter().map(Frame::data).chain([Frame::trailers(trailers)]);
        let body = Body::new(StreamBody::new(stream::iter(frames).map(Ok::<_, Infallible>)));
        let messages = split(body).map(|message| message.map_err(|status| status.code()));
        messages.collect().now_or_never().expect("the body is complete")
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn whole_messages_come_before_the_end_however_the_body_is_split_or_cut(
            messages in vec(vec(any::<u8>(), 0..40), 0..5),
            piece_bytes in 1..60_usize,
            cut_at in 0..200_usize,
            code in prop_oneof![Just(Code::Ok), Just(Code::Unavailable)],
        ) {
            let mut body = Vec::new();
            let mut expected = Vec::new();
            let mut is_cut_inside = false;
            for message in messages {
                let begin = body.len();
                body.extend(message_head(message.len() as u32));
                body.extend(&message);
                is_cut_inside |= begin < cut_at && cut_at < body.len();
                expected.extend((body.len() <= cut_at).then_some(Ok(message)));
            }
            body.truncate(cut_at);
            match code {
                Code::Ok => expected.extend(is_cut_inside.then_some(Err(Code::Internal))),
                failure => expected.push(Err(failure)),
            }
            let pieces = body.chunks(piece_bytes).map(Bytes::copy_from_slice).collect();
            let joined = |message: EncodedMessage| [message.start, message.end].concat();
            let found: Vec<_> = found(pieces, code).into_iter().map(|it| it.map(joined)).collect();
            prop_assert_eq!(found, expected);
        }
    }

    #[test]
    fn the_last_piece_of_a_message_is_not_copied() {
        let events = Bytes::from(vec![7; 100]);
        let head = [&message_head(103)[..], b"abc"].concat();
        let found = found(vec![head.into(), events.clone()], Code::Ok);
        let [Ok(message)] = found.as_slice() else { panic!("{found:?}") };
        assert_eq!(message.start, "abc");
        assert_eq!(message.end.as_ptr_range(), events.as_ptr_range());
    }
}
