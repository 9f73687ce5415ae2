//! Lists that the member cannot complete.

use std::time::Duration;

use nix::sys::signal::Signal;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::{sleep, timeout},
};

use crate::http::{
    Server,
    process::{DEADLINE, STOP_LIMIT},
};

/// Number of keys. Their list is far larger than all buffers between the member and a client.
const KEYS: usize = 60;

/// Maximum number of attempts to stop a member during a list. An attempt can fail when this machine
/// stalls.
const ATTEMPTS: usize = 5;

async fn filled() -> Server {
    let server = Server::start().await;
    // Each byte takes six bytes in JSON.
    let value = vec![1; 90_000];
    for n in 0..KEYS {
        server.port().put(&format!("/{n}"), &value).await.is(204);
    }
    server
}

/// Starts to read a list of all keys.
async fn begin(server: &Server) -> TcpStream {
    let mut stream = TcpStream::connect(("127.0.0.1", server.port().0)).await.expect("connect");
    stream.write_all(b"GET /?list HTTP/1.1\r\nHost: localhost\r\n\r\n").await.expect("a request");
    let mut first = [0; 1000];
    stream.read_exact(&mut first).await.expect("the beginning");
    assert!(first.starts_with(b"HTTP/1.1 200 OK\r\n"), "{}", first.escape_ascii());
    stream
}

/// Reads the rest of the list, with a pause after each piece. Returns the last 1,000 bytes.
async fn end(mut stream: TcpStream, pause: Duration) -> String {
    let mut rest = Vec::new();
    let reading = async {
        let mut piece = [0; 16 << 10];
        // A connection reset also ends the list.
        while let Ok(bytes @ 1..) = stream.read(&mut piece).await {
            rest.extend_from_slice(&piece[..bytes]);
            if !pause.is_zero() {
                sleep(pause).await;
            }
        }
    };
    timeout(DEADLINE, reading).await.expect("the list ends");
    String::from_utf8_lossy(&rest[rest.len().saturating_sub(1000)..]).into_owned()
}

/// Returns whether the last line of a truncated body is this error. In a truncated body, the final
/// chunk of length zero is missing.
fn ends_with_error(end: &str, code: &str) -> bool {
    let last = end.rfind("\n{\"error\":").map(|at| &end[at + 1..]);
    let begins = |last: &str| last.starts_with(&format!("{{\"error\":{{\"code\":\"{code}\","));
    last.is_some_and(|last| begins(last) && last.ends_with("}}\n\r\n"))
}

#[tokio::test]
async fn list_interrupted_by_a_shutdown_ends_with_an_error_line() {
    let mut server = filled().await;
    for _ in 0..ATTEMPTS {
        let stream = begin(&server).await;
        server.node.signal(Signal::SIGTERM);
        let end = end(stream, Duration::from_millis(1)).await;
        assert_eq!(server.node.wait_exit(STOP_LIMIT).await, Some(0));
        if ends_with_error(&end, "unavailable") {
            return;
        }
        server.node.start().await;
    }
    panic!("no list of {ATTEMPTS} said why it broke off");
}

#[tokio::test]
async fn list_interrupted_by_a_corrupt_alarm_ends_with_an_error_line() {
    let server = filled().await;
    let stream = begin(&server).await;
    let alarm = r#"{"action":"ACTIVATE","memberID":"1","alarm":"CORRUPT"}"#;
    server.port().post("/v3/maintenance/alarm", alarm).await.is(200);
    server.node.wait_log("the CORRUPT alarm names this member").await;
    let end = end(stream, Duration::ZERO).await;
    assert!(ends_with_error(&end, "corrupt"), "{end}");
}
