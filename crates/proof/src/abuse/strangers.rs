//! Sends, without a user, whatever could take something that users need: heads of compressed
//! messages, streams of watches, silent WebSockets, unfinished JSON objects and wrong passwords.

use std::{net::SocketAddr, time::Duration};

use bytes::Bytes;
use h2::{SendStream, client::ResponseFuture};
use metastore_proto::etcdserverpb::AuthenticateRequest;
use reqwest::Method;
use serde_json::{Value, json};
use tokio::{io::AsyncWriteExt as _, net::TcpStream, time::timeout};

use super::{
    scene::{Ready, Scene},
    wire::{Http2, connect, framed},
};
use crate::{Failure, Result, process::Endpoint, report::During};

/// Name and password of the well-behaved client.
pub const LOGIN: (&str, &str) = ("root", "well-behaved");

/// Number of calls of each kind in a wave.
pub const CALLS: u64 = 400;

/// Size of an unfinished object: just below the limit.
const OBJECT_BYTES: usize = 250_000;

/// Time after which the strangers begin again, because the members end what they have begun.
const WAVE: Duration = Duration::from_secs(20);

const WATCH: &str = "/etcdserverpb.Watch/Watch";

const WEBSOCKET: &str = "GET /v3/watch HTTP/1.1\r\nhost: localhost\r\nconnection: upgrade\r\n\
    upgrade: websocket\r\nsec-websocket-version: 13\r\n\
    sec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n";

/// Creates the administrator, who has no effect while users are off.
pub async fn add_administrator(endpoint: &Endpoint) -> Result<()> {
    call(endpoint, "user/add", json!({"name": LOGIN.0, "password": LOGIN.1}), "").await?;
    call(endpoint, "user/grant", json!({"user": LOGIN.0, "role": "root"}), "").await.map(drop)
}

/// Turns users on. Returns a token of the administrator.
pub async fn turn_users_on(endpoint: &Endpoint) -> Result<String> {
    call(endpoint, "enable", json!({}), "").await?;
    let login = json!({"name": LOGIN.0, "password": LOGIN.1});
    let answer = call(endpoint, "authenticate", login, "").await?;
    let token = answer["token"].as_str().map(str::to_owned);
    token.ok_or_else(|| Failure::failed(format!("a login has no token: {answer}")))
}

/// Turns users off again.
pub async fn turn_users_off(endpoint: &Endpoint, token: &str) -> Result<()> {
    call(endpoint, "disable", json!({}), token).await.map(drop)
}

async fn call(endpoint: &Endpoint, method: &str, request: Value, token: &str) -> Result<Value> {
    let path = format!("/v3/auth/{method}");
    let request = endpoint.build(Method::POST, &path).body(request.to_string());
    let reply = endpoint.send(request.header("authorization", token)).await.during(&path)?;
    match reply.status {
        200 => Ok(reply.json()),
        status => Err(Failure::failed(format!("{path}: {status} {}", reply.text()))),
    }
}

/// Sends waves of such requests to one member after the other, until the abuse ends.
pub async fn run(scene: Scene, ready: Ready) -> Result<()> {
    let mut ready = Some(ready);
    for wave in 0.. {
        let address = scene.site(wave).client;
        let wrong = AuthenticateRequest { name: "nobody".to_owned(), password: "wrong".to_owned() };
        let object = format!(
            "POST /v3/watch HTTP/1.1\r\nhost: localhost\r\ncontent-length: 300000\r\n\r\n\
             {{\"progress_request\":{{}}}}{{\"x\":\"{}",
            "x".repeat(OBJECT_BYTES)
        );
        let _held = tokio::try_join!(
            begin_calls(address, WATCH, Bytes::from_static(&[1, 0, 0, 16, 0]), false),
            begin_calls(address, WATCH, Bytes::new(), false),
            begin_calls(
                address,
                "/etcdserverpb.KV/Put",
                Bytes::from_static(&[0, 0, 0, 1, 0]),
                false
            ),
            begin_calls(address, "/etcdserverpb.Auth/Authenticate", framed(&wrong), true),
            begin_requests(address, WEBSOCKET),
            begin_requests(address, &object),
        )?;
        scene.figures.count("requests of strangers", 6 * CALLS);
        if let Some(ready) = ready.take() {
            let _nobody_waits = ready.send(());
        }
        if timeout(WAVE, scene.stop.cancelled()).await.is_ok() {
            break;
        }
    }
    Ok(())
}

/// Calls that stay open as long as this is kept.
type Calls = (Http2, Vec<(ResponseFuture, SendStream<Bytes>)>);

/// Begins calls on one connection, each with these bytes.
async fn begin_calls(address: SocketAddr, path: &str, data: Bytes, ends: bool) -> Result<Calls> {
    let connection = Http2::connect(address, 64 << 10).await?;
    let mut calls = Vec::new();
    for _ in 0..CALLS {
        let (answer, mut request) = connection.call(path, data.first() == Some(&1)).await?;
        if !data.is_empty() {
            // The member may have refused the call already.
            let _refused = request.send_data(data.clone(), ends);
        }
        calls.push((answer, request));
    }
    Ok((connection, calls))
}

/// Sends a text on each of many connections.
async fn begin_requests(address: SocketAddr, text: &str) -> Result<Vec<TcpStream>> {
    let mut sockets = Vec::new();
    for _ in 0..CALLS {
        let mut socket = connect(address).await?;
        // The member may refuse the request before it has read all of it.
        let _refused = timeout(WAVE, socket.write_all(text.as_bytes())).await;
        sockets.push(socket);
    }
    Ok(sockets)
}
