//! Tests of slow clients and slow answers.

use axum::{
    Router,
    body::Body,
    extract::Request,
    response::{IntoResponse as _, Response},
    routing::get,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    sync::Semaphore,
    time,
};

use super::{
    listening::{GET, SHORT, connect, read_to_end, serve},
    sharing::{DATA, GO_AWAY, HEADERS, RESET, any_frame, next_frame},
    *,
};
use crate::net::listener::{Held, RequestCount, Service as Answering};

/// Beginning of an HTTP/2 connection whose streams accept no data until a window update.
const TAKES_NOTHING: &[u8] =
    b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\x06\x04\0\0\0\0\0\0\x04\0\0\0\0";

/// Short timeouts for everything but pings, whose answers would be too late.
const IMPATIENT: Timeouts = Timeouts {
    header: SHORT,
    answer: SHORT,
    ping: Duration::from_hours(1),
    pong: SHORT,
    drain: SHORT,
};

/// Waits until these timeouts have passed for all earlier connections, by waiting for those of new
/// clients.
async fn until_they_are_over(port: u16) {
    for _ in 0..2 {
        let mut slow = connect(port).await;
        slow.write_all(b"GET").await.expect("sent");
        assert!(!read_to_end(slow).await.starts_with("HTTP/1.1 200"));
    }
}

#[test]
fn keepalive_times_are_those_of_etcd() {
    let Timeouts { ping, pong, .. } = Timeouts::default();
    assert_eq!((ping.as_secs(), pong.as_secs()), (7200, 20));
}

#[tokio::test]
async fn a_response_may_take_longer_than_all_client_timeouts() {
    let release = Arc::new(Semaphore::new(0));
    let (begun, mut begins) = mpsc::unbounded_channel();
    let works = Arc::clone(&release);
    let router = Router::new().route(
        "/",
        get(async move || {
            begun.send(()).expect("the test listens");
            works.acquire().await.expect("it is not closed").forget();
            "done"
        }),
    );
    let (port, shutdown, server) = serve(router, IMPATIENT);
    let mut socket = connect(port).await;
    socket.write_all(GET).await.expect("sent");
    begins.recv().await.expect("it is being worked on");
    until_they_are_over(port).await;
    release.add_permits(1);
    assert!(read_to_end(socket).await.ends_with("done"));
    shutdown.cancel();
    server.await.expect("no panic");
}

/// Service that answers at once. Only the answer to `/rests` may stay unread.
#[derive(Clone)]
struct Restful;

struct MayRest(bool);

impl Held for MayRest {
    fn may_rest(&self) -> bool {
        self.0
    }
}

impl Answering for Restful {
    type Held = MayRest;

    async fn answer(&self, request: Request, _: &RequestCount) -> (Response, MayRest) {
        let body = Body::from_stream(futures_util::stream::iter(
            ["some", "more"].map(std::io::Result::Ok),
        ));
        let body = body.into_response();
        (body, MayRest(request.uri().path() == "/rests"))
    }
}

/// Service that never greets by itself, and closes each connection that it answers.
#[derive(Clone, Default)]
struct Diverting {
    is_greeting_due: CancellationToken,
}

impl Answering for Diverting {
    type Held = ();

    async fn answer(&self, _: Request, _: &RequestCount) -> (Response, ()) {
        (axum::Extension(listener::GoAway).into_response(), ())
    }

    fn greeting_delay(&self) -> Option<futures_util::future::BoxFuture<'static, ()>> {
        let is_due = self.is_greeting_due.clone();
        Some(Box::pin(async move {
            is_due.cancel();
            std::future::pending().await
        }))
    }
}

#[tokio::test]
async fn a_request_ends_the_delay_of_a_greeting_and_its_answer_may_close_the_connection() {
    let (listener, port, _) = free_port();
    let shutdown = CancellationToken::new();
    let service = Diverting::default();
    listener::serve(
        listener,
        service.clone(),
        PLACES,
        Timeouts::default(),
        shutdown.clone(),
        logger(),
    )
    .expect("a runtime");
    let mut socket = connect(port).await;
    socket.write_all(TAKES_NOTHING).await.expect("sent");
    time::timeout(TIMEOUT, service.is_greeting_due.cancelled()).await.expect("a delay");
    // Asks the system, because tokio may not have noticed new bytes yet.
    let early = socket2::SockRef::from(&socket).peek(&mut [std::mem::MaybeUninit::uninit()]);
    assert!(early.is_err(), "the greeting has not waited");

    socket.write_all(&http2_get_path(1, "/")).await.expect("sent");
    let mut missing = vec![HEADERS, GO_AWAY];
    while !missing.is_empty() {
        let frame = any_frame(&mut socket).await;
        missing.retain(|kind| *kind != frame.kind);
    }
    assert!(!shutdown.is_cancelled(), "other connections go on");
}

/// Returns a HEADERS frame for GET of a path on a stream.
fn http2_get_path(stream: u32, path: &str) -> Vec<u8> {
    let path_bytes = u8::try_from(path.len()).expect("a short path");
    let block = [b"\x82\x86\x41\x01h\x04".as_slice(), &[path_bytes], path.as_bytes()].concat();
    let block_bytes = u8::try_from(block.len()).expect("a short head");
    [&[0, 0, block_bytes, 1, 5], &stream.to_be_bytes()[..], &block].concat()
}

#[tokio::test]
async fn an_unread_response_is_aborted_alone_unless_it_may_be_left_unread() {
    let (listener, port, _) = free_port();
    let shutdown = CancellationToken::new();
    let server = listener::serve(listener, Restful, PLACES, IMPATIENT, shutdown.clone(), logger());
    let mut socket = connect(port).await;
    let (rests, untaken) = (1, 3);
    let requests =
        [TAKES_NOTHING, &http2_get_path(rests, "/rests"), &http2_get_path(untaken, "/")].concat();
    socket.write_all(&requests).await.expect("sent");
    let mut begun = Vec::new();
    loop {
        let frame = next_frame(&mut socket).await;
        match frame.kind {
            HEADERS => begun.push(frame.stream),
            RESET => {
                assert_eq!(frame.stream, untaken);
                break;
            }
            other => assert_ne!(other, DATA, "nothing was to be sent"),
        }
    }
    begun.sort_unstable();
    assert_eq!(begun, [rests, untaken]);
    // The remaining stream continues as soon as its client reads again.
    let (stream, more) = (u32::to_be_bytes(rests), u32::to_be_bytes(1000));
    let window_update = [b"\0\0\x04\x08\0", &stream[..], &more].concat();
    socket.write_all(&window_update).await.expect("sent");
    let mut taken = Vec::new();
    while taken != b"somemore" {
        let frame = next_frame(&mut socket).await;
        assert_ne!(frame.kind, RESET, "{frame:?}");
        if frame.kind == DATA {
            taken.extend(frame.payload);
        }
    }
    drop(socket);
    shutdown.cancel();
    server.expect("a runtime").await.expect("no panic");
}

#[tokio::test]
async fn a_half_read_response_is_aborted_alone() {
    let large = async || vec![7; 3 * crate::net::connection::AWAITED_BYTES];
    let (port, shutdown, server) = serve(Router::new().route("/", get(large)), IMPATIENT);
    let mut socket = connect(port).await;
    let (half_read, later) = (1, 3);
    let window_update =
        [b"\0\0\x04\x08\0", &u32::to_be_bytes(half_read)[..], &u32::to_be_bytes(1000)].concat();
    let requests = [TAKES_NOTHING, &http2_get_path(half_read, "/"), &window_update].concat();
    socket.write_all(&requests).await.expect("sent");
    let mut taken = 0;
    loop {
        let frame = next_frame(&mut socket).await;
        taken += if frame.kind == DATA { frame.payload.len() } else { 0 };
        if frame.kind == RESET {
            break;
        }
    }
    assert_eq!(taken, 1000);
    // The connection stays open, even after the timeouts have passed once more.
    until_they_are_over(port).await;
    socket.write_all(&http2_get_path(later, "/")).await.expect("sent");
    while next_frame(&mut socket).await.stream != later {}
    drop(socket);
    shutdown.cancel();
    server.await.expect("no panic");
}

#[tokio::test]
async fn an_http2_client_that_does_not_answer_pings_is_disconnected() {
    let timeouts = Timeouts { ping: SHORT, pong: SHORT, ..Timeouts::default() };
    let (port, shutdown, server) = serve(super::listening::hello(), timeouts);
    let mut socket = connect(port).await;
    let acknowledgement = b"\0\0\0\x04\x01\0\0\0\0";
    let opening = [super::listening::HTTP2_BEGINNING, acknowledgement].concat();
    socket.write_all(&opening).await.expect("sent");
    let mut rest = Vec::new();
    let cut = time::timeout(TIMEOUT, socket.read_to_end(&mut rest)).await;
    let _reset = cut.expect("cut in time");
    shutdown.cancel();
    server.await.expect("no panic");
}
