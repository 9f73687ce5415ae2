//! Open connections end when their certificate is no longer valid, and only those.

use std::{fs, time::Duration};

use reqwest::Method;
use time::OffsetDateTime;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};
use tokio_rustls::client::TlsStream;

use super::{
    Server,
    authority::{Authority, Files, numbered},
    clients::connect,
    peers::certified_cluster,
    process::{DEADLINE, eventually},
};

const WATCH: &str = "GET /key?watch HTTP/1.1\r\nhost: a\r\n\r\n";
const WEBSOCKET: &str = "GET /v3/watch HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\n\
    upgrade: websocket\r\nsec-websocket-version: 13\r\n\
    sec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n";

/// Reads until a text has arrived.
async fn expect(stream: &mut TlsStream<TcpStream>, text: &str) {
    let mut received = Vec::new();
    while !String::from_utf8_lossy(&received).contains(text) {
        let read = timeout(DEADLINE, stream.read_buf(&mut received)).await.expect(text);
        assert!(read.is_ok_and(|count| count > 0), "no {text} in {received:?}");
    }
}

async fn open(server: &Server, files: &Files, request: &str) -> TlsStream<TcpStream> {
    let tls = server.authority.client(Some(files));
    let mut stream = connect(tls, server.node.client_port(), &["http/1.1"]).await;
    stream.write_all(request.as_bytes()).await.expect("sent");
    expect(&mut stream, if request == WATCH { "HTTP/1.1 200" } else { "HTTP/1.1 101" }).await;
    stream
}

async fn expect_end(mut stream: TlsStream<TcpStream>, what: &str) {
    let _closed_or_reset =
        timeout(DEADLINE, stream.read_to_end(&mut Vec::new())).await.expect(what);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_is_cut_off_by_revocation_expiry_and_the_removal_of_its_authority() {
    let mut server = Server::new();
    let bundle = server.dir.path().join("bundle.pem");
    let trust = |authorities: &[&Authority]| {
        let texts = authorities.iter().map(|it| fs::read_to_string(it.file()).expect("a file"));
        fs::write(&bundle, texts.collect::<String>()).expect("write a file");
    };
    trust(&[&server.authority]);
    let list = server.authority.revoke(&[], false);
    server.node.set("--trusted-ca-file", bundle.display().to_string());
    server.node.set("--client-crl-file", &list);
    server.node.use_tls(server.authority.client(Some(&server.files)));
    server.node.start().await;
    let mut valid = open(&server, &server.files, WATCH).await;

    // Authorities count as soon as they are in the file.
    let end = OffsetDateTime::now_utc() + Duration::from_secs(4);
    let removed = Authority::new(server.dir.path(), "removed");
    let ending = Authority::with(server.dir.path(), "ending", |params| params.not_after = end);
    trust(&[&server.authority, &removed, &ending]);
    let short = server.authority.issue("short", |params| params.not_after = end);
    let of_short = open(&server, &short, WATCH).await;
    let of_ending = open(&server, &ending.issue("of-ending", |_| {}), WATCH).await;
    let of_removed = open(&server, &removed.issue("of-removed", |_| {}), WATCH).await;
    let revoked = server.authority.issue("revoked", numbered(7));
    let watch = open(&server, &revoked, WATCH).await;
    let websocket = open(&server, &revoked, WEBSOCKET).await;

    server.authority.revoke(&[7], false);
    expect_end(watch, "the watch of a revoked certificate").await;
    expect_end(websocket, "the WebSocket of a revoked certificate").await;
    server.node.wait_log("certificate serial 7 revoked").await;
    trust(&[&server.authority, &ending]);
    expect_end(of_removed, "the watch under a removed authority").await;

    // Files that cannot be used cut nobody off, and expiry goes on.
    fs::write(&bundle, "").expect("write a file");
    fs::write(&list, "").expect("write a file");
    server.node.wait_log("the last good files stay in use").await;
    server.node.wait_log("new connections are refused until it is corrected").await;
    expect_end(of_short, "the watch of an expired certificate").await;
    expect_end(of_ending, "the watch under an expired authority").await;
    server.authority.revoke(&[7], false);
    server.node.http().put("key", "value").await;
    expect(&mut valid, "value").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_member_is_cut_off_in_both_directions() {
    let (mut cluster, authority) = certified_cluster();
    // The revoked member does not cooperate.
    for id in [1, 2] {
        cluster.node_mut(id).set("--peer-crl-file", authority.revoke(&[], false));
    }
    cluster.start_all().await;
    cluster.lead(1).await;
    let has_metric = async |id, peer, value| {
        let text = cluster.http(id).expect(200, Method::GET, "/-/metrics", "").await.text();
        let wanted = format!("metastore_peer_connected{{peer=\"{peer}\"}} {value}");
        text.contains(&wanted).then_some(())
    };
    let state = async || {
        let overview = cluster.http(1).expect(200, Method::GET, "/-/cluster", "").await.json();
        overview["members"][2]["state"].clone()
    };
    for (id, peer) in [(1, 2), (1, 3), (3, 1)] {
        eventually("a stream", async || has_metric(id, peer, 1).await).await;
    }
    assert_eq!(state().await, "up");

    authority.revoke(&[3], false);
    for (id, peer) in [(1, 3), (2, 3), (3, 1), (3, 2)] {
        eventually("the end of a stream", async || has_metric(id, peer, 0).await).await;
    }
    // Calls do not use the connections from before, either.
    assert_eq!(state().await, "unreachable");
    cluster.http(2).put("key", "value").await;
    assert_eq!(cluster.http(3).get_stale("key").await, None);
    assert!(!cluster.node(1).log().contains("member-2"), "the other member was cut off");

    authority.issue("member-3", numbered(4));
    eventually("the write", async || cluster.http(3).get_stale("key").await).await;
}
