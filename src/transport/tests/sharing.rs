//! Tests of many requests on one connection, and of bodies that the service does not read.

use axum::{
    Router,
    http::{Method, StatusCode},
    routing::any,
};
use bytes::Bytes;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time,
};

use super::{
    listening::{HTTP2_BEGINNING, connect, http2_get, read_to_end, serve},
    *,
};

pub(super) const DATA: u8 = 0;
pub(super) const HEADERS: u8 = 1;
pub(super) const RESET: u8 = 3;
pub(super) const GO_AWAY: u8 = 7;

/// Flag of an HTTP/2 frame that ends its stream (END_STREAM).
pub(super) const END: u8 = 1;

/// Received HTTP/2 frame.
#[derive(Debug)]
pub(super) struct Frame {
    pub(super) kind: u8,
    pub(super) flags: u8,
    pub(super) stream: u32,
    pub(super) payload: Vec<u8>,
}

/// Returns the next frame of an HTTP/2 connection, which must still be open.
pub(super) async fn next_frame(reading: &mut (impl tokio::io::AsyncRead + Unpin)) -> Frame {
    let frame = any_frame(reading).await;
    assert_ne!(frame.kind, GO_AWAY, "the connection is ended: {frame:?}");
    frame
}

pub(super) async fn any_frame(reading: &mut (impl tokio::io::AsyncRead + Unpin)) -> Frame {
    let mut head = [0; 9];
    let read = time::timeout(TIMEOUT, reading.read_exact(&mut head)).await;
    read.expect("a frame in time").expect("the connection stands");
    let [a, b, c, kind, flags, stream @ ..] = head;
    let mut payload = vec![0; u32::from_be_bytes([0, a, b, c]) as usize];
    reading.read_exact(&mut payload).await.expect("a payload");
    Frame { kind, flags, stream: u32::from_be_bytes(stream), payload }
}

/// Returns a HEADERS frame for POST / on a stream. The body follows.
fn http2_post(stream: u32) -> Vec<u8> {
    let (head, block) = (b"\0\0\x06\x01\x04", b"\x83\x84\x86\x41\x01h");
    [head.as_slice(), &stream.to_be_bytes(), block].concat()
}

/// Returns a DATA frame that ends a stream.
fn http2_data(stream: u32, data: &[u8]) -> Vec<u8> {
    let length = u32::try_from(data.len()).expect("a short body").to_be_bytes();
    [&length[1..], &[DATA, END], &stream.to_be_bytes(), data].concat()
}

/// Counts answers until the expected number has arrived.
async fn answers(reading: &mut (impl tokio::io::AsyncRead + Unpin), count: usize) {
    let mut ended = 0;
    while ended < count {
        let frame = next_frame(reading).await;
        assert_ne!(frame.kind, RESET, "{frame:?}");
        ended += usize::from(matches!(frame.kind, DATA | HEADERS) && frame.flags & END != 0);
    }
}

/// Returns a service that echoes the body of POST requests. It refuses other methods without
/// reading the body.
fn echo_or_refuse() -> Router {
    let answer = async |method: Method, body: axum::body::Body| match method {
        Method::POST => {
            let body = axum::body::to_bytes(body, 1 << 20).await;
            (StatusCode::OK, body.unwrap_or_else(|error| error.to_string().into()))
        }
        _ => (StatusCode::BAD_REQUEST, Bytes::from_static(b"no")),
    };
    Router::new().route("/", any(answer))
}

#[tokio::test]
async fn a_burst_of_small_requests_is_read_whole() {
    const REQUESTS: u32 = 8_000;
    let (port, shutdown, server) = serve(echo_or_refuse(), Timeouts::default());
    let mut sent = HTTP2_BEGINNING.to_vec();
    for stream in (1..2 * REQUESTS).step_by(2) {
        sent.extend(http2_post(stream));
        sent.extend(http2_data(stream, b"small"));
    }
    let socket = connect(port).await;
    let (mut reading, mut writing) = socket.into_split();
    let sending = async { writing.write_all(&sent).await.expect("it is taken") };
    tokio::join!(sending, answers(&mut reading, REQUESTS as usize));
    drop((reading, writing));
    shutdown.cancel();
    server.await.expect("no panic");
}

#[tokio::test]
async fn a_connection_survives_bodies_that_arrive_after_the_response() {
    const REFUSED: u32 = 3_000;
    // A GET request needs no body. This one has a body that arrives late.
    fn get_with_body(stream: u32) -> Vec<u8> {
        let mut head = http2_get(stream);
        head[4] = 4;
        head
    }
    let (port, shutdown, server) = serve(echo_or_refuse(), Timeouts::default());
    let mut socket = connect(port).await;
    socket.write_all(HTTP2_BEGINNING).await.expect("sent");
    let streams = || (1..2 * REFUSED).step_by(2);
    let heads: Vec<u8> = streams().flat_map(get_with_body).collect();
    socket.write_all(&heads).await.expect("sent");
    answers(&mut socket, REFUSED as usize).await;
    let mut bodies: Vec<u8> = streams().flat_map(|stream| http2_data(stream, b"late")).collect();
    let last = 2 * REFUSED + 1;
    bodies.extend(http2_get(last));
    socket.write_all(&bodies).await.expect("sent");
    loop {
        let frame = next_frame(&mut socket).await;
        if frame.stream == last && frame.kind == DATA {
            assert_eq!(frame.payload, b"no");
            break;
        }
    }
    drop(socket);
    shutdown.cancel();
    server.await.expect("no panic");
}

#[tokio::test]
async fn a_client_that_sends_its_whole_body_first_can_read_the_refusal() {
    let (port, shutdown, server) = serve(echo_or_refuse(), Timeouts::default());
    let body = vec![b'x'; 3 << 20];
    let head = |rest: &str| {
        let length = body.len();
        format!("PUT / HTTP/1.1\r\nhost: h\r\ncontent-length: {length}\r\n{rest}\r\n")
    };
    async fn refused(socket: &mut TcpStream) {
        let mut answer = Vec::new();
        while !answer.ends_with(b"\r\n\r\nno") {
            let read = time::timeout(TIMEOUT, socket.read_buf(&mut answer)).await;
            assert!(read.expect("in time").expect("no reset") > 0, "{}", answer.escape_ascii());
        }
        assert!(answer.starts_with(b"HTTP/1.1 400 "));
    }
    // Sends one request after the other on the same connection, which must stay usable.
    let mut socket = connect(port).await;
    for _ in 0..5 {
        socket.write_all(head("").as_bytes()).await.expect("sent");
        socket.write_all(&body).await.expect("all of it is taken");
        refused(&mut socket).await;
    }
    socket.write_all(head("connection: close\r\n").as_bytes()).await.expect("sent");
    socket.write_all(&body).await.expect("all of it is taken");
    assert!(read_to_end(socket).await.ends_with("\r\n\r\nno"));
    shutdown.cancel();
    server.await.expect("no panic");
}

#[tokio::test]
async fn a_refused_request_gets_no_100_continue() {
    let (port, shutdown, server) = serve(echo_or_refuse(), Timeouts::default());
    let mut socket = connect(port).await;
    let head = "PUT / HTTP/1.1\r\nhost: h\r\nexpect: 100-continue\r\ncontent-length: 9\r\n\r\n";
    socket.write_all(head.as_bytes()).await.expect("sent");
    assert!(read_to_end(socket).await.starts_with("HTTP/1.1 400 "));
    shutdown.cancel();
    server.await.expect("no panic");
}

#[tokio::test]
async fn a_mebibyte_takes_two_round_trips_and_a_connection_buffers_no_more() {
    const SETTINGS: u8 = 4;
    const WINDOW_UPDATE: u8 = 8;
    const INITIAL_WINDOW_SIZE: [u8; 2] = [0, 4];

    let (port, _shutdown, _server) = serve(echo_or_refuse(), Timeouts::default());
    let mut socket = connect(port).await;
    socket.write_all(HTTP2_BEGINNING).await.expect("sent");
    let number = |bytes: &[u8]| u32::from_be_bytes(bytes.try_into().expect("four bytes"));
    let mut stream_window = 65_535;
    let connection_window = loop {
        let frame = next_frame(&mut socket).await;
        match frame.kind {
            SETTINGS => {
                let setting = frame.payload.chunks(6).find(|it| it[..2] == INITIAL_WINDOW_SIZE);
                stream_window = setting.map_or(stream_window, |it| number(&it[2..]));
            }
            WINDOW_UPDATE => break 65_535 + number(&frame.payload),
            _ => {}
        }
    };
    assert!((1_u32 << 20).div_ceil(stream_window) <= 2, "{stream_window}");
    assert!(stream_window < connection_window && connection_window <= 1 << 20);
}
