//! Streams over a WebSocket, as in etcd's gateway (grpc-websocket-proxy): each WebSocket message is
//! one JSON message, in both directions.

use std::{io, pin::pin, sync::Arc, time::Duration};

use axum::{
    body::Body,
    extract::Request,
    http::{
        HeaderMap, HeaderName, HeaderValue, Method as HttpMethod, StatusCode,
        header::{
            CONNECTION, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL,
            SEC_WEBSOCKET_VERSION, UPGRADE,
        },
    },
    response::Response,
};
use bytes::Bytes;
use futures_util::{Sink, SinkExt as _, Stream, StreamExt as _, stream};
use http_body_util::BodyExt as _;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::{
    io::{join, split},
    sync::mpsc,
    time::{interval, timeout},
};
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{
        Message, Utf8Bytes,
        handshake::derive_accept_key,
        protocol::{Role, WebSocketConfig},
    },
};
use tokio_util::io::{ReaderStream, StreamReader};
use tonic::{Code, Status};

use super::{Gateway, Route, failure, objects::MAX_OBJECT_BYTES};
use crate::{
    api::{
        admission::Admission,
        budget::{Exhausted, Reservation, Resource},
        etcd::Method,
    },
    net::upgrade::Takeover,
};

/// Only version of the WebSocket protocol (RFC 6455, section 4.1).
const VERSION: HeaderValue = HeaderValue::from_static("13");

/// Interval between pings. Browsers answer them automatically, and they keep proxies from closing
/// the connection as idle.
const PING_INTERVAL: Duration = Duration::from_secs(30);

/// Time that a client may take to confirm the end of the connection.
const CLOSING_TIMEOUT: Duration = Duration::from_secs(1);

/// Capacity of the channel between the client's messages and the call.
const WAITING_MESSAGES: usize = 1;

/// Size of the read and write buffers in bytes. They are small, because messages are small and
/// connections many.
const BUFFER_BYTES: usize = 4 << 10;

/// Protocol name with which browsers send a token, because they can't set an `Authorization`
/// header.
const BEARER: &str = "Bearer";

/// Returns whether a request asks for a WebSocket.
pub(super) fn is_asked_for(request: &Request) -> bool {
    request.method() == HttpMethod::GET
        && lists(request.headers(), &UPGRADE, "websocket")
        && lists(request.headers(), &CONNECTION, "upgrade")
}

/// Returns whether a header with a comma-separated list contains this element.
fn lists(headers: &HeaderMap, name: &HeaderName, element: &str) -> bool {
    let lines = headers.get_all(name).iter().filter_map(|line| line.to_str().ok());
    lines.flat_map(|line| line.split(',')).any(|item| item.trim().eq_ignore_ascii_case(element))
}

/// Accepts a WebSocket that carries the messages of this route in both directions.
pub(super) fn accept(gateway: Gateway, route: &'static Route, mut request: Request) -> Response {
    let headers = request.headers();
    if headers.get(SEC_WEBSOCKET_VERSION) != Some(&VERSION) {
        let mut refusal = failure::whole(&Status::new(Code::Unimplemented, "WebSocket version"));
        *refusal.status_mut() = StatusCode::UPGRADE_REQUIRED;
        refusal.headers_mut().insert(SEC_WEBSOCKET_VERSION, VERSION);
        return refusal;
    }
    let key = headers.get(SEC_WEBSOCKET_KEY).map(|key| derive_accept_key(key.as_bytes()));
    let Some(Ok(accepted)) = key.map(HeaderValue::try_from) else {
        return failure::whole(&Status::invalid_argument("Sec-WebSocket-Key is missing"));
    };
    let has_token = token(headers).is_some();
    let upgrade = hyper::upgrade::on(&mut request);
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let answer = response.headers_mut();
    answer.insert(CONNECTION, HeaderValue::from_static("upgrade"));
    answer.insert(UPGRADE, HeaderValue::from_static("websocket"));
    answer.insert(SEC_WEBSOCKET_ACCEPT, accepted);
    if has_token {
        answer.insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(BEARER));
    }
    let admission = Admission::of(request.extensions()).clone();
    let conversation = converse(gateway, route, upgrade, admission);
    response.extensions_mut().insert(Takeover::new(conversation));
    response
}

/// Returns the token that a browser has sent in the list of protocols.
pub(super) fn token(headers: &HeaderMap) -> Option<&str> {
    let protocols = headers.get(SEC_WEBSOCKET_PROTOCOL)?.to_str().ok()?;
    Some(protocols.strip_prefix(BEARER)?.trim().strip_prefix(',')?.trim())
}

/// Memory of a WebSocket's messages. tungstenite keeps a buffer of the size of the largest.
struct MessageMemory {
    reserved: Reservation,
    /// Bytes that have arrived since the last complete message.
    unfinished: usize,
}

impl MessageMemory {
    fn count(&mut self, arrived: usize) -> Result<(), Exhausted> {
        self.unfinished += arrived;
        self.reserved.grow(self.unfinished.saturating_sub(self.reserved.amount()))
    }
}

/// Forwards the client's messages to a call, and the responses back, until either side ends.
async fn converse(
    gateway: Gateway,
    route: &'static Route,
    upgrade: OnUpgrade,
    admission: Admission,
) {
    // The client may disconnect before the response is sent.
    let Ok(upgraded) = upgrade.await else { return };
    let config = WebSocketConfig::default()
        .read_buffer_size(BUFFER_BYTES)
        .write_buffer_size(BUFFER_BYTES)
        .max_message_size(Some(MAX_OBJECT_BYTES))
        .max_frame_size(Some(MAX_OBJECT_BYTES));
    let reserved = admission.client().reservation(Resource::HttpBodyBytes);
    // A lock only because the future must be `Send`.
    let memory = Arc::new(Mutex::new(MessageMemory { reserved, unfinished: 0 }));
    let counter = Arc::clone(&memory);
    let (reader, writer) = split(TokioIo::new(upgraded));
    let counted = ReaderStream::with_capacity(reader, BUFFER_BYTES).map(move |piece| {
        let piece = piece?;
        counter.lock().count(piece.len()).map_err(|Exhausted| io::ErrorKind::OutOfMemory)?;
        io::Result::Ok(piece)
    });
    let socket = join(StreamReader::new(counted), writer);
    let socket = WebSocketStream::from_raw_socket(socket, Role::Server, Some(config)).await;
    let (outgoing, incoming) = socket.split();
    let incoming = incoming.inspect(move |message| {
        // A ping may come between the fragments of a message.
        if matches!(message, Ok(Message::Text(_) | Message::Binary(_))) {
            memory.lock().unfinished = 0;
        }
    });
    let (questions, asked) = mpsc::channel(WAITING_MESSAGES);
    let mut reading = pin!(read(incoming, questions));
    let answering = async {
        let call = (gateway, route, admission);
        let mut outgoing = outgoing;
        // If sending fails, nobody is left to receive the rest.
        let _sent = answer(call, asked, &mut outgoing).await;
        let _closed = outgoing.close().await;
    };
    tokio::select! {
        () = &mut reading => {}
        () = answering => drop(timeout(CLOSING_TIMEOUT, reading).await),
    }
}

/// Reads messages until the client has disconnected. Forwards each as a line.
async fn read(
    mut incoming: impl Stream<Item = Result<Message, tokio_tungstenite::tungstenite::Error>> + Unpin,
    questions: mpsc::Sender<Bytes>,
) {
    while let Some(Ok(message)) = incoming.next().await {
        let text = match message {
            Message::Text(text) => Bytes::from(text),
            Message::Binary(text) => text,
            // Reading on also answers pings and confirms the end of the connection.
            _ => continue,
        };
        // The call may have ended before the client confirms the end.
        let _taken = questions.send([&text[..], b"\n"].concat().into()).await;
    }
}

/// Starts the call with the first message. Sends each line of the response as a message.
async fn answer<S: Sink<Message> + Unpin>(
    (gateway, route, admission): (Gateway, &'static Route, Admission),
    mut asked: mpsc::Receiver<Bytes>,
    outgoing: &mut S,
) -> Result<(), S::Error> {
    let mut pings = interval(PING_INTERVAL);
    // Skips the first tick, which is due at once and would race with the first answers.
    pings.reset();
    let mut recheck = gateway.calls.recheck(Method::at(route.method), &admission);
    let mut arrival = pin!(recheck.during(async { (asked.recv().await, asked) }));
    let (first, asked) = loop {
        tokio::select! {
            arrived = &mut arrival => match arrived {
                Ok((Some(first), asked)) => break (first, asked),
                Ok((None, _)) | Err(_) => return Ok(()),
            },
            _ = pings.tick() => outgoing.send(Message::Ping(Bytes::new())).await?,
        }
    };
    let rest = stream::unfold(asked, async |mut asked| Some((asked.recv().await?, asked)));
    let body = stream::iter([first]).chain(rest).map(Ok::<_, std::convert::Infallible>);
    let mut request = Request::new(Body::from_stream(body));
    request.extensions_mut().insert(admission);
    let mut answers = (route.call)(gateway, route, request).await.into_body();
    loop {
        tokio::select! {
            frame = answers.frame() => {
                let Some(Ok(frame)) = frame else { return Ok(()) };
                // Each piece is a line of JSON. Fragments would spare tungstenite's copy of it, but
                // Go's `x/net/websocket` takes each frame for a whole message.
                let line = frame.into_data().unwrap_or_default();
                let line = line.slice(..line.trim_ascii_end().len());
                if let Ok(text) = Utf8Bytes::try_from(line) {
                    outgoing.send(Message::Text(text)).await?;
                }
            }
            _ = pings.tick() => outgoing.send(Message::Ping(Bytes::new())).await?,
        }
    }
}
