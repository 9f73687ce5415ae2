//! Minimal gRPC client on top of `h2`: a general client would use more CPU time than the server
//! that is measured.

use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use h2::{RecvStream, SendStream, client::ResponseFuture};
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode,
    header::{CONTENT_TYPE, TE},
};
use percent_encoding::percent_decode_str;
use prost::Message;

use crate::{
    failure::Trouble,
    http2::{self, Connection},
    login::Pass,
};

/// Length of the header before each message: a compression flag and the message's length.
const HEAD_BYTES: usize = 5;
/// Maximum number of bytes that are reserved before they have arrived.
const MAX_RESERVED_BYTES: usize = 4 << 20;
/// Maximum size of a message; a larger one is treated as not gRPC.
const MAX_MESSAGE_BYTES: usize = 1 << 30;

/// Path of a gRPC method.
pub type Path = &'static str;

/// Client of a shared connection.
#[derive(Debug)]
pub struct Client(http2::Client);

impl Client {
    /// Creates a client of a connection.
    pub fn new(connection: &Arc<Connection>) -> Self {
        Self(http2::Client::new(connection, Pass::grpc()))
    }

    /// Calls a unary method. Returns the response message, encoded. Logs in again if the member no
    /// longer knows the client's token.
    ///
    /// # Errors
    /// When the call was refused, or the connection broke.
    pub async fn unary(&mut self, path: Path, message: &impl Message) -> Result<Bytes, Trouble> {
        let answered = self.call(path, message).await;
        match &answered {
            Err(Trouble::Refused(why)) if self.0.pass.is_stale_after(why) => {
                // Boxed: this is rare, but would double the future of every request.
                Box::pin(self.call(path, message)).await
            }
            _ => answered,
        }
    }

    async fn call(&mut self, path: Path, message: &impl Message) -> Result<Bytes, Trouble> {
        let (answer, mut stream) = self.open(path).await?;
        let answered = async {
            stream.send_data(framed(message), true).map_err(Trouble::broken)?;
            whole(answer).await
        };
        let answered = answered.await;
        self.0.forget_if_broken(&answered);
        answered
    }

    /// Calls a method with bidirectional streaming.
    ///
    /// # Errors
    /// When the connection broke.
    pub async fn stream(&mut self, path: Path) -> Result<Stream, Trouble> {
        let (answer, requests) = self.open(path).await?;
        Ok(Stream { requests, answer: Some(answer), messages: None })
    }

    async fn open(&mut self, path: Path) -> Result<(ResponseFuture, SendStream<Bytes>), Trouble> {
        let request = Request::builder()
            .method(Method::POST)
            .header(CONTENT_TYPE, const { HeaderValue::from_static("application/grpc") })
            .header(TE, const { HeaderValue::from_static("trailers") });
        self.0.open(request, path, false).await
    }
}

/// Streaming call.
#[derive(Debug)]
pub struct Stream {
    requests: SendStream<Bytes>,
    answer: Option<ResponseFuture>,
    messages: Option<Messages>,
}

impl Stream {
    /// Sends one message.
    ///
    /// # Errors
    /// When the connection broke, or the call has ended.
    pub fn send(&mut self, message: &impl Message) -> Result<(), Trouble> {
        self.requests.send_data(framed(message), false).map_err(Trouble::broken)
    }

    /// Receives the next message.
    ///
    /// # Errors
    /// When the connection broke, or the call has ended.
    pub async fn next(&mut self) -> Result<Bytes, Trouble> {
        let messages = match (&mut self.messages, self.answer.take()) {
            (Some(messages), _) => messages,
            (none, Some(answer)) => none.insert(Messages::of(answer).await?),
            (None, None) => return Err(Trouble::broken("the call failed before")),
        };
        let ended = || Trouble::broken("the server ended the stream");
        messages.next().await?.ok_or_else(ended)
    }
}

/// Messages of a response.
#[derive(Debug)]
struct Messages {
    body: RecvStream,
    received: Received,
}

impl Messages {
    async fn of(answer: ResponseFuture) -> Result<Self, Trouble> {
        let (head, body) = answer.await.map_err(Trouble::broken)?.into_parts();
        if head.status != StatusCode::OK {
            return Err(Trouble::Refused(format!("HTTP status {}", head.status.as_u16())));
        }
        if head.headers.contains_key(STATUS) {
            check(&head.headers)?;
        }
        Ok(Self { body, received: Received::default() })
    }

    /// Receives the next message. Returns `None` after the last one if the call succeeded.
    async fn next(&mut self) -> Result<Option<Bytes>, Trouble> {
        loop {
            if let Some(message) = self.received.take()? {
                return Ok(Some(message));
            }
            match self.body.data().await {
                Some(piece) => {
                    let piece = piece.map_err(Trouble::broken)?;
                    // Fails only if the stream has ended, which then needs no more window.
                    let _ = self.body.flow_control().release_capacity(piece.len());
                    self.received.piece = piece;
                }
                None => {
                    let trailers = self.body.trailers().await.map_err(Trouble::broken)?;
                    return trailers.map_or(Ok(()), |trailers| check(&trailers)).map(|()| None);
                }
            }
        }
    }
}

/// Returns the single message of a unary response, once the call's status says that it succeeded.
async fn whole(answer: ResponseFuture) -> Result<Bytes, Trouble> {
    let mut messages = Messages::of(answer).await?;
    let missing = || Trouble::broken("an answer without a message");
    let message = messages.next().await?.ok_or_else(missing)?;
    match messages.next().await? {
        None => Ok(message),
        Some(_) => Err(Trouble::broken("a second message in an answer that has one")),
    }
}

/// Received bytes that have not been decoded.
#[derive(Debug, Default)]
struct Received {
    /// The last piece received. Messages that are complete in it are not copied.
    piece: Bytes,
    /// The beginning of a message that continues in `piece`.
    begun: BytesMut,
}

impl Received {
    /// Returns the next message if it is complete. Otherwise moves all of `piece` to `begun`.
    fn take(&mut self) -> Result<Option<Bytes>, Trouble> {
        if self.begun.is_empty()
            && let Some(bytes) = framed_bytes(&self.piece)?
            && bytes <= self.piece.len()
        {
            return Ok(Some(self.piece.split_to(bytes).slice(HEAD_BYTES..)));
        }
        loop {
            let bytes = framed_bytes(&self.begun)?;
            // The header comes first; it has the message's length.
            let missing = bytes.unwrap_or(HEAD_BYTES) - self.begun.len();
            if missing == 0 {
                return Ok(Some(self.begun.split().freeze().slice(HEAD_BYTES..)));
            }
            if self.piece.is_empty() {
                return Ok(None);
            }
            self.begun.reserve(missing.min(MAX_RESERVED_BYTES));
            let more = self.piece.split_to(missing.min(self.piece.len()));
            self.begun.extend_from_slice(&more);
        }
    }
}

/// Returns the length of the message at the beginning of `bytes`, including its header. Returns
/// `None` until the header is complete.
fn framed_bytes(bytes: &[u8]) -> Result<Option<usize>, Trouble> {
    let Some(mut head) = bytes.get(..HEAD_BYTES) else { return Ok(None) };
    let (compressed, length) = (head.get_u8(), head.get_u32() as usize);
    if compressed != 0 || length > MAX_MESSAGE_BYTES {
        return Err(Trouble::broken("an answer that is not gRPC"));
    }
    Ok(Some(HEAD_BYTES + length))
}

fn framed(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut frame = BytesMut::with_capacity(HEAD_BYTES + length);
    frame.put_u8(0);
    // The server rejects messages longer than that, which also breaks the connection.
    frame.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
    // Cannot fail: the buffer has room for the whole message.
    let _ = message.encode(&mut frame);
    frame.freeze()
}

const STATUS: HeaderName = HeaderName::from_static("grpc-status");
const MESSAGE: HeaderName = HeaderName::from_static("grpc-message");

/// Checks the gRPC status in the headers or trailers of a response.
fn check(fields: &HeaderMap) -> Result<(), Trouble> {
    let text = |name: HeaderName| fields.get(name).and_then(|value| value.to_str().ok());
    match text(STATUS) {
        Some("0") => Ok(()),
        Some(code) => {
            // Some servers escape even spaces.
            let message = percent_decode_str(text(MESSAGE).unwrap_or("no message"));
            let message = message.decode_utf8_lossy();
            Err(Trouble::Refused(format!("gRPC status {code}: {message}")))
        }
        None => Err(Trouble::broken("an answer without a status")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grpc_messages_are_returned_once_complete() {
        let messages = ["one", "", "another", "", "the last"];
        let all = messages.map(|message| framed(&message.to_owned())).concat();
        for piece_bytes in 1..=all.len() {
            let mut received = Received::default();
            let mut taken = Vec::new();
            for piece in all.chunks(piece_bytes) {
                received.piece = Bytes::copy_from_slice(piece);
                while let Some(message) = received.take().expect("sound frames") {
                    taken.push(String::decode(message).expect("a string"));
                }
            }
            assert_eq!(taken, messages, "in pieces of {piece_bytes} bytes");
            assert!(received.begun.is_empty());
        }
    }

    #[test]
    fn responses_that_are_not_grpc_are_rejected() {
        let piece = Bytes::from_static(b"HTTP/1.1 400 Bad Request");
        assert!(Received { piece, ..Received::default() }.take().is_err());
    }

    #[test]
    fn grpc_status_decides_whether_a_call_succeeded() {
        let mut fields = HeaderMap::new();
        assert!(matches!(check(&fields), Err(Trouble::Broken(_))));
        fields.insert(STATUS, "14".parse().expect("a value"));
        fields.insert("grpc-message", "no%20leader".parse().expect("a value"));
        let refused = Trouble::Refused("gRPC status 14: no leader".into());
        assert_eq!(check(&fields), Err(refused));
        fields.insert(STATUS, "0".parse().expect("a value"));
        assert_eq!(check(&fields), Ok(()));
    }
}
