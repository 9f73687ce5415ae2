//! Tests of the listener.

use axum::{Router, routing::get};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time,
};

use super::*;

pub(super) const SHORT: Duration = Duration::from_millis(50);

pub(super) fn serve(
    router: Router,
    timeouts: Timeouts,
) -> (u16, CancellationToken, JoinHandle<()>) {
    serve_at(router, PLACES, timeouts)
}

fn serve_at(
    router: Router,
    places: usize,
    timeouts: Timeouts,
) -> (u16, CancellationToken, JoinHandle<()>) {
    let (listener, port, _) = free_port();
    let shutdown = CancellationToken::new();
    let server = listener::serve(listener, router, places, timeouts, shutdown.clone(), logger());
    (port, shutdown, server.expect("a runtime"))
}

pub(super) fn hello() -> Router {
    Router::new().route("/", get(|| async { "hello" }))
}

pub(super) async fn connect(port: u16) -> TcpStream {
    TcpStream::connect(("127.0.0.1", port)).await.expect("it listens")
}

pub(super) async fn read_to_end(mut socket: TcpStream) -> String {
    let mut text = String::new();
    let end = time::timeout(TIMEOUT, socket.read_to_string(&mut text)).await;
    end.expect("closed in time").expect("text");
    text
}

#[test]
fn a_port_in_use_is_a_clear_error() {
    let (_listener, port, _) = free_port();
    let error = listener::bind("127.0.0.1", port, "--port").expect_err("in use").to_string();
    assert_eq!(
        error,
        format!(
            "cannot listen on 127.0.0.1:{port}: address already in use; \
             stop the process that uses it or choose another --port"
        )
    );
}

#[test]
fn an_address_of_another_machine_is_a_clear_error() {
    let error = listener::bind("192.0.2.1", 0, "--port").expect_err("not ours").to_string();
    assert_eq!(
        error,
        "cannot listen on 192.0.2.1:0: it is not an address of this machine; \
         name an address of this machine"
    );
    let error = listener::bind("no such host", 1, "--port").expect_err("no host").to_string();
    assert!(error.starts_with("cannot listen on no such host:1: no such host has no address"));
}

#[tokio::test]
async fn both_versions_of_http_are_spoken_on_one_port() {
    let (port, shutdown, server) = serve(hello(), Timeouts::default());
    let mut socket = connect(port).await;
    socket
        .write_all(b"GET / HTTP/1.1\r\nhost: h\r\nconnection: close\r\n\r\n")
        .await
        .expect("sent");
    assert!(read_to_end(socket).await.ends_with("hello"));

    let mut socket = connect(port).await;
    socket.write_all(HTTP2_BEGINNING).await.expect("sent");
    let mut frame_head = [0; 9];
    socket.read_exact(&mut frame_head).await.expect("a frame");
    assert_eq!(frame_head[3], 4, "the server's SETTINGS come first");
    drop(socket);
    shutdown.cancel();
    server.await.expect("no panic");
}

#[tokio::test]
async fn requests_that_were_begun_time_out_but_idle_connections_do_not() {
    let timeouts = Timeouts { header: SHORT, answer: SHORT, ..Timeouts::default() };
    let (port, shutdown, server) = serve(hello(), timeouts);
    let mut silent = connect(port).await;
    let mut kept = connect(port).await;
    kept.write_all(b"GET / HTTP/1.1\r\nhost: h\r\n\r\n").await.expect("sent");
    let mut answer = Vec::new();
    while !answer.ends_with(b"hello") {
        assert!(kept.read_buf(&mut answer).await.expect("an answer") > 0);
    }
    // When these connections are closed, the timeouts of all earlier ones have passed.
    for beginning in [b"GET / HTTP/1.1\r\nhost".as_slice(), HTTP2_BEGINNING] {
        let mut slow = connect(port).await;
        slow.write_all(beginning).await.expect("sent");
        let mut rest = Vec::new();
        // The socket has unread data, so closing it may look like a reset.
        let cut = time::timeout(TIMEOUT, slow.read_to_end(&mut rest)).await;
        let _reset = cut.expect("cut in time");
        assert!(!rest.starts_with(b"HTTP/1.1 200"));
    }
    for socket in [&mut silent, &mut kept] {
        socket.write_all(GET).await.expect("it is there");
    }
    assert!(read_to_end(silent).await.ends_with("hello"));
    assert!(read_to_end(kept).await.ends_with("hello"));
    shutdown.cancel();
    server.await.expect("no panic");
}

pub(super) const GET: &[u8] = b"GET / HTTP/1.1\r\nhost: h\r\nconnection: close\r\n\r\n";

/// HTTP/2 connection preface and an empty SETTINGS frame.
pub(super) const HTTP2_BEGINNING: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// Returns a HEADERS frame for GET / on a stream.
pub(super) fn http2_get(stream: u32) -> Vec<u8> {
    let (head, block) = (b"\0\0\x06\x01\x05", b"\x82\x84\x86\x41\x01h");
    [head.as_slice(), &stream.to_be_bytes(), block].concat()
}

#[tokio::test]
async fn connections_without_a_complete_request_are_closed_for_new_ones() {
    let (port, shutdown, server) = serve_at(hello(), 8, Timeouts::default());
    let mut silent = Vec::new();
    for _ in 0..32 {
        let mut socket = connect(port).await;
        socket.write_all(b"GET / HT").await.expect("sent");
        silent.push(socket);
    }
    // No timeout closes these connections, because that would take half a minute.
    let mut socket = connect(port).await;
    socket.write_all(GET).await.expect("sent");
    assert!(read_to_end(socket).await.ends_with("hello"));
    drop(silent);
    shutdown.cancel();
    server.await.expect("no panic");
}

#[tokio::test]
async fn a_connection_that_ends_during_requests_frees_its_slot() {
    let begun = CancellationToken::new();
    let begin = begun.clone();
    let never = get(async move || {
        begin.cancel();
        std::future::pending::<&str>().await
    });
    let (port, shutdown, server) =
        serve_at(Router::new().route("/", never), 1, Timeouts::default());
    let mut socket = connect(port).await;
    socket.write_all(&[HTTP2_BEGINNING, &http2_get(1)].concat()).await.expect("sent");
    time::timeout(TIMEOUT, begun.cancelled()).await.expect("the request begins");
    // DATA on stream 0 is an error of the connection (RFC 9113, section 6.1), so the server ends it.
    socket.write_all(&[0; 9]).await.expect("sent");
    let mut next = connect(port).await;
    next.write_all(b"GET /no HTTP/1.1\r\nhost: h\r\nconnection: close\r\n\r\n")
        .await
        .expect("sent");
    assert!(read_to_end(next).await.starts_with("HTTP/1.1 404"));
    shutdown.cancel();
    server.await.expect("no panic");
}

#[tokio::test]
async fn a_client_may_cancel_many_requests_at_once() {
    let (port, shutdown, server) = serve(hello(), Timeouts::default());
    let mut sent = HTTP2_BEGINNING.to_vec();
    for stream in (1..2_000).step_by(2) {
        sent.extend(http2_get(stream));
        let cancel = 8_u32;
        sent.extend(b"\0\0\x04\x03\0");
        sent.extend([stream.to_be_bytes(), cancel.to_be_bytes()].concat());
    }
    let last = 2_001_u32;
    sent.extend(http2_get(last));
    let mut socket = connect(port).await;
    socket.write_all(&sent).await.expect("sent");
    // End of the DATA frame's header, and its content.
    let answer = [last.to_be_bytes().as_slice(), b"hello"].concat();
    let mut answers = Vec::new();
    let answered = async {
        while !answers.windows(answer.len()).any(|bytes| bytes == answer) {
            let read = socket.read_buf(&mut answers).await.expect("the connection stands");
            assert!(read > 0, "it was closed: {}", answers.escape_ascii());
        }
    };
    time::timeout(TIMEOUT, answered).await.expect("an answer in time");
    drop(socket);
    shutdown.cancel();
    server.await.expect("no panic");
}

#[tokio::test]
async fn a_client_that_reads_none_of_its_response_is_disconnected() {
    let router = Router::new().route("/", get(|| async { "more than a byte" }));
    // Pings and other bytes do not count as reading the answer.
    let timeouts = Timeouts { answer: SHORT * 4, ..Timeouts::default() };
    let (port, shutdown, server) = serve(router, timeouts);
    let mut socket = connect(port).await;
    // SETTINGS with a window of one byte for each stream, then HEADERS for GET /.
    let settings = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\x06\x04\0\0\0\0\0\0\x04\0\0\0\x01";
    let request = b"\0\0\x06\x01\x05\0\0\0\x01\x82\x84\x86\x41\x01h";
    socket.write_all(&[settings.as_slice(), request].concat()).await.expect("sent");
    let ping = b"\0\0\x08\x06\0\0\0\0\0........";
    let cut = async {
        let mut answer = [0; 4096];
        loop {
            tokio::select! {
                read = socket.read(&mut answer) => match read {
                    Ok(0) | Err(_) => return,
                    Ok(_) => {}
                },
                () = time::sleep(SHORT) => if socket.write_all(ping).await.is_err() { return },
            }
        }
    };
    time::timeout(TIMEOUT, cut).await.expect("it is cut in time");
    shutdown.cancel();
    server.await.expect("no panic");
}

#[tokio::test]
async fn a_shutdown_finishes_requests_and_aborts_slow_ones() {
    let release = Arc::new(Notify::new());
    let (started, mut starts) = mpsc::unbounded_channel();
    let gate = Arc::clone(&release);
    let stuck = started.clone();
    let router = Router::new()
        .route(
            "/waits",
            get(move || async move {
                started.send(()).expect("the test listens");
                gate.notified().await;
                "done"
            }),
        )
        .route(
            "/never",
            get(move || async move {
                stuck.send(()).expect("the test listens");
                std::future::pending::<&str>().await
            }),
        );
    let timeouts = Timeouts { drain: SHORT * 6, ..Timeouts::default() };
    let (port, shutdown, server) = serve(router, timeouts);
    let mut sockets = Vec::new();
    for path in ["/waits", "/never"] {
        let mut socket = connect(port).await;
        let request = format!("GET {path} HTTP/1.1\r\nhost: h\r\n\r\n");
        socket.write_all(request.as_bytes()).await.expect("sent");
        starts.recv().await.expect("the request has started");
        sockets.push(socket);
    }
    shutdown.cancel();
    release.notify_one();
    let never = sockets.pop().expect("two sockets");
    let waits = sockets.pop().expect("two sockets");
    assert!(read_to_end(waits).await.ends_with("done"));
    assert_eq!(read_to_end(never).await, "");
    time::timeout(TIMEOUT, server).await.expect("ends in time").expect("no panic");
    assert!(TcpStream::connect(("127.0.0.1", port)).await.is_err(), "it no longer listens");
}
