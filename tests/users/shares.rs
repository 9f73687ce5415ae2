//! Tests that neither strangers nor a single client can take what other clients need.

use std::{io, time::Duration};

use futures_util::{StreamExt as _, future::join_all, stream};
use metastore::proto::etcdserverpb::{
    WatchProgressRequest, WatchRequest, WatchResponse, watch_client::WatchClient,
    watch_request::RequestUnion,
};
use reqwest::Method;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};
use tonic::{
    Code, Status, Streaming,
    transport::{Channel, Endpoint},
};

use super::{
    in_process::{Member, PATIENCE},
    table::{Caller, ROOT, USER, log_in, set_up},
};

pub const WEBSOCKET: &str = "GET /v3/watch HTTP/1.1\r\nHost: localhost\r\nConnection: Upgrade\r\n\
    Upgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n";

async fn connect_from(member: &Member, host: u8) -> Channel {
    let endpoint = Endpoint::from_shared(member.url.clone()).expect("a URL");
    endpoint.local_address(Some([127, 0, 0, host].into())).connect().await.expect("a connection")
}

async fn open_stream(
    channel: &Channel,
    token: Option<&str>,
) -> Result<Streaming<WatchResponse>, Status> {
    let request = Caller::new(channel, token).of(stream::pending());
    Ok(WatchClient::new(channel.clone()).watch(request).await?.into_inner())
}

/// Opens streams of watches until one is refused.
async fn take_all(channel: &Channel, token: Option<&str>) -> Vec<Streaming<WatchResponse>> {
    let mut streams = Vec::new();
    loop {
        match open_stream(channel, token).await {
            Ok(stream) => streams.push(stream),
            Err(status) => {
                assert_eq!(status.code(), Code::ResourceExhausted, "{status}");
                return streams;
            }
        }
    }
}

pub async fn send(member: &Member, text: &str) -> TcpStream {
    let address = member.url.trim_start_matches("http://");
    let mut socket = TcpStream::connect(address).await.expect("a connection");
    socket.write_all(text.as_bytes()).await.expect("send a request");
    socket
}

/// Reads from a connection until it has a text, or else until it ends.
pub async fn read_until(socket: &mut TcpStream, text: &str) -> String {
    let mut read = Vec::new();
    while !String::from_utf8_lossy(&read).contains(text) {
        match timeout(PATIENCE, socket.read_buf(&mut read)).await.expect("an answer in time") {
            Ok(0) | Err(_) => break,
            Ok(_) => {}
        }
    }
    String::from_utf8_lossy(&read).into_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_and_an_address_leave_streams_for_others_while_users_are_off() {
    let member = Member::start_with(|_, limits| limits.max_lasting = 90).await;
    let first = take_all(&connect_from(&member, 1).await, None).await;
    let second = take_all(&connect_from(&member, 1).await, None).await;
    let other = take_all(&connect_from(&member, 2).await, None).await;
    assert_eq!([first.len(), second.len(), other.len()], [72, 8, 8]);
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn strangers_and_one_user_leave_streams_for_another_user() {
    let member = Member::start_with(|_, limits| limits.max_lasting = 90).await;
    set_up(&member.channel).await;
    let strangers = take_all(&connect_from(&member, 1).await, None).await;
    let token = log_in(&member.channel, USER).await.expect("a login");
    let mut ann = Vec::new();
    for host in 1..=3 {
        ann.extend(take_all(&connect_from(&member, host).await, Some(&token)).await);
    }
    let token = log_in(&member.channel, ROOT).await.expect("a login");
    let root = take_all(&member.channel, Some(&token)).await;
    assert_eq!([strangers.len(), ann.len(), root.len()], [205, 80, 8]);
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn whatever_a_stranger_begins_ends_at_a_deadline() {
    let member = Member::start_with(|config, limits| {
        config.request_timeout = Duration::from_secs(2);
        limits.stranger_timeout = Duration::ZERO;
    })
    .await;
    set_up(&member.channel).await;
    let token = log_in(&member.channel, USER).await.expect("a login");
    let mut of_user = open_stream(&member.channel, Some(&token)).await.expect("a stream");
    let mut of_stranger = open_stream(&member.channel, None).await.expect("a stream");
    let post = |path: &str, body: &str| {
        format!("POST /v3/{path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 99\r\n\r\n{body}")
    };
    let mut login = send(&member, &post("auth/authenticate", "{")).await;
    let mut objects = send(&member, &post("watch", r#"{"progress_request":{}}{"#)).await;
    let mut websocket = send(&member, WEBSOCKET).await;
    let deaf = Endpoint::from_shared(member.url.clone()).expect("a URL");
    let deaf = deaf.initial_stream_window_size(0).connect().await.expect("a connection");
    let progress = Some(RequestUnion::ProgressRequest(WatchProgressRequest {}));
    let requests = stream::iter([WatchRequest { request_union: progress }]);
    let _unread = WatchClient::new(deaf).watch(requests.chain(stream::pending())).await;

    for socket in [&mut login, &mut objects] {
        assert!(read_until(socket, "log in first").await.contains("log in first"));
    }
    assert!(read_until(&mut websocket, "its end").await.starts_with("HTTP/1.1 101"));
    let end = timeout(PATIENCE, of_stranger.message()).await.expect("in time");
    assert_eq!(end.expect_err("an end").code(), Code::Unavailable);
    // The user's stream and the question itself are left.
    let in_flight = async || member.ask(Method::GET, "/-/metrics", "").await.1;
    member
        .until(async || in_flight().await.contains("metastore_http_requests_in_flight 2\n"))
        .await;
    assert!(timeout(Duration::ZERO, of_user.next()).await.is_err(), "the older stream goes on");
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unfinished_requests_of_strangers_take_no_memory_from_users() {
    const MEMORY: usize = 1 << 20;
    const PIECE: usize = 200 << 10;
    let member = Member::start_with(|_, limits| limits.body_memory_bytes = MEMORY).await;
    set_up(&member.channel).await;
    let head = "POST /v3/watch HTTP/1.1\r\nHost: localhost\r\nContent-Length: 300000\r\n\r\n";
    let request = format!(r#"{head}{{"progress_request":{{}}}}{{"x":"{}"#, "a".repeat(PIECE));
    let sockets = join_all((0..2 * MEMORY / PIECE).map(|_| send(&member, &request))).await;
    let answers = stream::iter(sockets)
        .map(async |mut socket| (read_until(&mut socket, "too many requests").await, socket));
    let mut answers = answers.buffer_unordered(usize::MAX);
    let (first, _socket) = answers.next().await.expect("an answer");
    assert!(first.contains("too many requests"), "{first}");

    let token = log_in(&member.channel, USER).await.expect("a login");
    let put =
        member.http.put(format!("{}/a", member.url)).bearer_auth(token).body(vec![0; 3 * PIECE]);
    assert_eq!(put.send().await.expect("an answer").status(), 204);
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn large_headers_of_strangers_count_against_their_own_budget() {
    const MEMORY: usize = 1 << 20;
    let member = Member::start_with(|_, limits| limits.body_memory_bytes = MEMORY).await;
    set_up(&member.channel).await;
    let padding = "a".repeat(100 << 10);
    let request = format!(
        "POST /v3/auth/authenticate HTTP/1.1\r\nHost: localhost\r\nPadding: {padding}\r\n\
         Expect: 100-continue\r\nContent-Length: 9\r\n\r\n"
    );
    let mut held = Vec::new();
    let refusal = loop {
        let mut socket = send(&member, &request).await;
        let answer = read_until(&mut socket, "\r\n\r\n").await;
        if !answer.contains("100 Continue") {
            break answer;
        }
        held.push(socket);
        assert!(held.len() * padding.len() < MEMORY, "{} requests wait", held.len());
    };
    assert!(refusal.starts_with("HTTP/1.1 429"), "{refusal}");

    let token = log_in(&member.channel, USER).await.expect("a login");
    let get = member.http.get(format!("{}/a", member.url)).bearer_auth(token);
    assert_eq!(get.header("padding", padding).send().await.expect("an answer").status(), 200);
    member.stop().await;
}

/// Sends PUTs over HTTP/2 that are refused, and whose bodies never come. Returns how many of them the
/// member has reset instead of waiting for the body, or an error if it ends the connection.
async fn count_resets(member: &Member, requests: u32, token: Option<&str>) -> io::Result<u32> {
    // Types of frames, and their flags (RFC 9113, section 6).
    const HEADERS: u8 = 1;
    const RST_STREAM: u8 = 3;
    const END_STREAM: u8 = 0x1;
    const END_HEADERS: u8 = 0x4;
    let mut socket = send(member, "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await;
    // Widens the connection's window by 16 MiB, or the answers would stall until their deadline.
    socket.write_all(b"\0\0\x04\x08\0\0\0\0\0\x01\0\0\0").await?;
    let literal = |name: &str, value: &str| {
        [&[0, name.len() as u8], name.as_bytes(), &[value.len() as u8], value.as_bytes()].concat()
    };
    let mut block = [(":method", "PUT"), (":scheme", "http"), (":path", "/-/status")]
        .map(|(name, value)| literal(name, value))
        .concat();
    block.extend(
        token.iter().flat_map(|token| literal("authorization", &format!("Bearer {token}"))),
    );
    let mut resets = 0;
    // The answer to one more request, which is complete, comes after all resets.
    for request in 0..=requests {
        let stream = (2 * request + 1).to_be_bytes();
        let flags = END_HEADERS | if request == requests { END_STREAM } else { 0 };
        let frame = [&[0, 0, block.len() as u8, HEADERS, flags], &stream[..], &block].concat();
        socket.write_all(&frame).await?;
        loop {
            let mut head = [0; 9];
            socket.read_exact(&mut head).await?;
            let [high, middle, low, kind, flags, answered @ ..] = head;
            let mut payload = vec![0; u32::from_be_bytes([0, high, middle, low]) as usize];
            socket.read_exact(&mut payload).await?;
            resets += u32::from(kind == RST_STREAM);
            if answered == stream && flags & END_STREAM != 0 {
                break;
            }
        }
    }
    Ok(resets)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_waits_for_few_bodies_of_a_stranger_s_refused_requests() {
    let member = Member::start().await;
    set_up(&member.channel).await;
    let token = log_in(&member.channel, ROOT).await.expect("a login");
    assert_eq!(count_resets(&member, 100, Some(&token)).await.expect("answers"), 0);
    let resets = count_resets(&member, 100, None).await.expect("answers");
    assert!((30..50).contains(&resets), "{resets}");
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stranger_loses_its_connection_after_many_reset_streams() {
    let member = Member::start().await;
    set_up(&member.channel).await;
    // A client with an outdated token may open this many streams before it logs in again.
    let resets = count_resets(&member, 2_000, None).await.expect("answers");
    assert!(resets > 1_000, "{resets}");
    count_resets(&member, 20_000, None).await.expect_err("the end of the connection");
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_without_a_user_does_not_reach_the_log() {
    let member = Member::start().await;
    set_up(&member.channel).await;
    let before = member.handle.status().last_index;
    let stranger = Caller::new(&member.channel, None);
    for _ in 0..20 {
        assert!(stranger.put(super::table::put("a")).await.is_err());
    }
    assert!(member.handle.status().last_index < before + 20);
    member.stop().await;
}
