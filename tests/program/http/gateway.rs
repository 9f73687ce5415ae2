//! JSON gateway of etcd.

use std::{future::ready, time::Duration};

use futures_util::{SinkExt as _, StreamExt as _};
use serde_json::{Value, json};
use tokio::{io::AsyncReadExt as _, net::TcpStream, time::timeout};
use tokio_tungstenite::{
    WebSocketStream, client_async,
    tungstenite::{Error, Message, client::IntoClientRequest as _},
};

use crate::http::{
    Server,
    process::eventually,
    wire::{Connection, Port},
};

/// Deadline that turns a hang into a failure.
const DEADLINE: Duration = Duration::from_secs(20);

async fn call(port: Port, path: &str, body: &str) -> Value {
    port.post(path, body).await.is(200).json()
}

async fn failure(port: Port, path: &str, body: &str, status: u16, code: u64) -> String {
    let failure = port.post(path, body).await.is(status).json();
    assert_eq!(failure["code"], code, "{failure}");
    assert_eq!(failure["error"], failure["message"], "{failure}");
    failure["error"].as_str().expect("a message").to_owned()
}

#[tokio::test]
async fn kv_calls_through_json_answer_like_etcd() {
    let server = Server::start().await;
    let port = server.port();
    let put = call(port, "/v3/kv/put", r#"{"key":"Zm9v","value":"YmFy"}"#).await;
    assert_eq!(put["header"]["revision"], "2", "{put}");
    assert!(put["header"]["cluster_id"].is_string() && put["header"]["raft_term"].is_string());
    let range = call(port, "/v3/kv/range", r#"{"key":"Zm9v","unknown":[1]}"#).await;
    assert_eq!(range["count"], "1");
    assert_eq!(
        range["kvs"],
        json!([{"key": "Zm9v", "value": "YmFy", "create_revision": "2", "mod_revision": "2",
                "version": "1"}])
    );
    assert!(range.get("more").is_none(), "{range}");
    assert_eq!(port.get("/foo").await.is(200).body, b"bar");
    let sorted =
        r#"{"key":"AA==","range_end":"AA==","sort_order":"DESCEND","sort_target":3,"limit":"1"}"#;
    assert_eq!(call(port, "/v3/kv/range", sorted).await["kvs"][0]["key"], "Zm9v");
    let txn = r#"{"compare":[{"key":"Zm9v","target":"VERSION","result":"EQUAL","version":1}],
        "success":[{"requestPut":{"key":"Zm9v","value":"YmF6"}},{"request_range":{"key":"Zm9v"}}]}"#;
    let done = call(port, "/v3/kv/txn", txn).await;
    assert_eq!(done["succeeded"], true);
    assert_eq!(done["responses"][1]["response_range"]["kvs"][0]["value"], "YmF6");
    assert_eq!(call(port, "/v3/kv/deleterange", r#"{"key":"Zm9v"}"#).await["deleted"], "1");
    call(port, "/v3/kv/compaction", r#"{"revision":4}"#).await;
    let compacted = failure(port, "/v3/kv/range", r#"{"key":"Zm9v","revision":2}"#, 400, 11).await;
    assert_eq!(compacted, "etcdserver: mvcc: required revision has been compacted");
}

#[tokio::test]
async fn gateway_errors_have_the_format_of_etcd() {
    let server = Server::start().await;
    let port = server.port();
    let empty = failure(port, "/v3/kv/range", "", 400, 3).await;
    assert_eq!(empty, "etcdserver: key is not provided");
    for body in ["x", "{", "[]x", r#"{"key":"?"}"#, r#"{"key":5}"#] {
        failure(port, "/v3/kv/range", body, 400, 3).await;
    }
    for path in ["/v3/", "/v3/kv", "/v3/kv/range/", "/v3/no/such"] {
        assert_eq!(failure(port, path, "{}", 404, 5).await, "Not Found");
    }
    let large = format!(
        "{{\"key\":\"YQ==\",\"value\":\"{}\"}}",
        "AAAA".repeat(crate::http::MAX_REQUEST_BYTES / 3 + 1)
    );
    assert_eq!(
        failure(port, "/v3/kv/put", &large, 400, 3).await,
        "etcdserver: request is too large"
    );
    let huge = "x".repeat(crate::http::MAX_REQUEST_BYTES * 2 + (512 << 10));
    failure(port, "/v3/kv/put", &huge, 413, 8).await;
}

#[tokio::test]
async fn gateway_methods_accept_only_post_and_other_paths_are_keys() {
    let server = Server::start().await;
    let port = server.port();
    for target in ["/v3/kv/put", "/v3beta/kv/range", "/v3/watch", "/v3/lease/keepalive"] {
        for method in ["GET", "PUT", "DELETE", "PATCH"] {
            let failure = port.send(method, target, &[], b"").await.is(501).json();
            assert_eq!(
                (&failure["code"], &failure["message"]),
                (&json!(12), &json!("Method Not Allowed"))
            );
        }
    }
    port.get("/%763/kv/put").await.refused(404, "key_not_found");
    port.put("/v3/config", "a key").await.is(204);
    assert_eq!(port.get("/v3/config").await.is(200).body, b"a key");
    port.delete("/v3/config").await.is(204);
}

#[tokio::test]
async fn gateway_accepts_older_path_prefixes_and_json_variants() {
    let server = Server::start().await;
    let port = server.port();
    for (prefix, revision) in [("/v3", 2), ("/v3beta", 3), ("/v3alpha", 4)] {
        let put = call(port, &format!("{prefix}/kv/put"), r#"{"key":"Zm9v","value":"YmFy"}"#).await;
        assert_eq!(put["header"]["revision"], revision.to_string(), "{prefix}");
    }
    let range =
        r#"{"key":"Zm9v","range_end":null,"limit":1e0,"revision":3.0,"sort_order":"descend"}"#;
    for body in [range.to_owned(), format!("\u{feff}{range}")] {
        let found = call(port, "/v3/kv/range", &body).await;
        assert_eq!(found["kvs"][0]["mod_revision"], "3", "{found}");
    }
    let utf16: Vec<u8> = range.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let refused = port.send("POST", "/v3/kv/range", &[], &utf16).await.is(400).json();
    assert!(refused["message"].as_str().is_some_and(|why| why.contains("UTF-16")), "{refused}");
}

#[tokio::test]
async fn gateway_reports_members_status_hash_and_alarms() {
    let server = Server::start().await;
    let port = server.port();
    let members = call(port, "/v3/cluster/member/list", "{}").await;
    assert_eq!(members["members"][0]["ID"], "1", "{members}");
    let status = call(port, "/v3/maintenance/status", "").await;
    assert_eq!(status["leader"], "1", "{status}");
    assert!(call(port, "/v3/maintenance/hashkv", "{}").await["hash"].is_number());
    assert!(call(port, "/v3/maintenance/alarm", "{}").await.get("alarms").is_none());
}

#[tokio::test]
async fn lease_calls_through_json_answer_like_etcd() {
    let server = Server::start().await;
    let port = server.port();
    let granted = call(port, "/v3/lease/grant", r#"{"TTL":600,"ID":"77"}"#).await;
    assert_eq!((&granted["ID"], &granted["TTL"]), (&json!("77"), &json!("600")));
    call(port, "/v3/kv/put", r#"{"key":"Zm9v","value":"YmFy","lease":"77"}"#).await;
    let kept = port.post("/v3/lease/keepalive", r#"{"ID":"77"}{"ID":78}"#).await.is(200).lines();
    assert_eq!(
        (&kept[0]["result"]["ID"], &kept[0]["result"]["TTL"]),
        (&json!("77"), &json!("600"))
    );
    assert!(kept[1]["result"].get("TTL").is_none() && kept.len() == 2, "{kept:?}");
    for path in ["/v3/lease/timetolive", "/v3/kv/lease/timetolive"] {
        let left = call(port, path, r#"{"ID":"77","keys":true}"#).await;
        assert_eq!((&left["grantedTTL"], &left["keys"]), (&json!("600"), &json!(["Zm9v"])));
    }
    assert_eq!(call(port, "/v3/kv/lease/leases", "{}").await["leases"], json!([{"ID": "77"}]));
    call(port, "/v3/kv/lease/revoke", r#"{"ID":"77"}"#).await;
    port.get("/foo").await.refused(404, "key_not_found");
    let gone = failure(port, "/v3/lease/revoke", r#"{"ID":"77"}"#, 404, 5).await;
    assert_eq!(gone, "etcdserver: requested lease not found");
}

#[tokio::test]
async fn watch_through_json_continues_after_the_request_ends() {
    let server = Server::start().await;
    let port = server.port();
    let mut connection = port.connect().await;
    let body = r#"{"create_request":{"key":"Zm9v","start_revision":"1"}}"#;
    let head = format!(
        "POST /v3/watch HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n",
        body.len()
    );
    connection.write(head.as_bytes()).await;
    connection.write(body.as_bytes()).await;
    let head = connection.streamed().await.is(200);
    assert_eq!(head.header("x-accel-buffering"), Some("no"));
    let next = async |connection: &mut Connection| -> Value {
        let chunk = connection.chunk().await.expect("the watch goes on");
        serde_json::from_slice(&chunk).expect("a line of JSON")
    };
    assert_eq!(next(&mut connection).await["result"]["created"], true);
    port.put("/foo", "bar").await.is(204);
    let told = next(&mut connection).await;
    assert_eq!(told["result"]["events"][0]["kv"]["value"], "YmFy", "{told}");
    port.delete("/foo").await.is(204);
    let told = next(&mut connection).await;
    assert_eq!(told["result"]["events"][0]["type"], "DELETE", "{told}");
    failure(port, "/v3/watch", "x", 400, 3).await;
    failure(port, "/v3/watch", "", 400, 3).await;
}

/// Returns the connection of a watch over HTTP, once that is created.
pub async fn begin_watch(port: Port, body: &str) -> Connection {
    let mut connection = port.connect().await;
    let length = body.len();
    let request = format!(
        "POST /v3/watch HTTP/1.1\r\nHost: localhost\r\nContent-Length: {length}\r\n\r\n{body}"
    );
    connection.write(request.as_bytes()).await;
    connection.streamed().await.is(200);
    let created = connection.chunk().await.expect("the watch goes on");
    assert!(created.starts_with(b"{\"result\":"), "{created:?}");
    connection
}

/// An empty line would end the watches of etcd's clients. Earlier versions sent one after 30
/// seconds.
#[tokio::test]
async fn idle_watch_through_json_sends_no_keepalive_lines() {
    let server = Server::start().await;
    let port = server.port();
    let mut connection = begin_watch(port, r#"{"create_request":{"key":"Zm9v"}}"#).await;
    let silence = connection.silent_for(Duration::from_secs(31)).await;
    assert!(silence, "something came that is no event");
    port.put("/foo", "bar").await.is(204);
    let event = connection.chunk().await.expect("the watch goes on");
    assert!(event.starts_with(b"{\"result\":") && event.ends_with(b"}\n"), "{event:?}");
}

/// Opens a WebSocket to a path. Returns an error if the node refuses the upgrade.
pub async fn web_socket(
    port: Port,
    path: &str,
    headers: &[(&'static str, &str)],
) -> Result<WebSocketStream<TcpStream>, Error> {
    let mut request = format!("ws://localhost:{}{path}", port.0).into_client_request()?;
    for (name, value) in headers {
        request.headers_mut().insert(*name, value.parse().expect("header text"));
    }
    let stream = TcpStream::connect(("127.0.0.1", port.0)).await.expect("connect");
    Ok(client_async(request, stream).await?.0)
}

/// Returns the next message of a WebSocket. Skips pings, which may come at any time.
async fn next_message(socket: &mut WebSocketStream<TcpStream>) -> Message {
    let mut messages = socket.filter(|message| ready(!matches!(message, Ok(Message::Ping(_)))));
    let message = timeout(DEADLINE, messages.next()).await.expect("in time");
    message.expect("the connection is open").expect("a message")
}

/// Returns the next JSON message of a WebSocket.
pub async fn told(socket: &mut WebSocketStream<TcpStream>) -> Value {
    match next_message(socket).await {
        Message::Text(text) => serde_json::from_str(&text).expect("JSON"),
        other => panic!("not a message of JSON: {other:?}"),
    }
}

#[tokio::test]
async fn watches_work_over_a_websocket() {
    let server = Server::start().await;
    let port = server.port();
    let mut socket = web_socket(port, "/v3/watch", &[]).await.expect("a WebSocket");
    for (key, id) in [("Zm9v", 7), ("YmFy", 8)] {
        let create = format!(r#"{{"create_request":{{"key":"{key}","watch_id":{id}}}}}"#);
        socket.send(Message::text(create)).await.expect("send");
        let created = told(&mut socket).await;
        assert_eq!(created["result"]["watch_id"], id.to_string(), "{created}");
        assert_eq!(created["result"]["created"], true, "{created}");
    }
    for (key, id, value) in [("/bar", "8", "MQ=="), ("/foo", "7", "MQ==")] {
        port.put(key, "1").await.is(204);
        let event = told(&mut socket).await;
        assert_eq!(event["result"]["watch_id"], id, "{event}");
        assert_eq!(event["result"]["events"][0]["kv"]["value"], value, "{event}");
    }
    // These messages exceed what the server reads from an HTTP connection at once.
    for id in 9..12 {
        let key = "YmFy".repeat(8 << 10);
        let create = format!(r#"{{"create_request":{{"key":"{key}","watch_id":{id}}}}}"#);
        socket.send(Message::text(create)).await.expect("send");
        assert_eq!(told(&mut socket).await["result"]["watch_id"], id.to_string());
    }
    socket.close(None).await.expect("close");
    let end = next_message(&mut socket).await;
    assert!(end.is_close(), "the node agrees: {end:?}");
    eventually("the end of its watches", async || {
        let metrics = String::from_utf8(port.get("/metrics").await.body).expect("text");
        metrics.contains("\nmetastore_watches 0\n").then_some(())
    })
    .await;
}

/// Go's `x/net/websocket` takes each frame for a whole message.
#[tokio::test]
async fn a_large_answer_over_a_websocket_is_one_frame() {
    const VALUE_BYTES: usize = 1 << 20;
    /// First bytes of a final frame of text whose length takes eight bytes (RFC 6455, section 5.2).
    const LONG_FINAL_TEXT: u16 = 0x817f;
    let mut server = Server::new();
    server.node.set("--max-request-bytes", "2MiB");
    server.node.start().await;
    let mut socket = web_socket(server.port(), "/v3/watch", &[]).await.expect("a WebSocket");
    socket.send(Message::text(r#"{"create_request":{"key":"Zm9v"}}"#)).await.expect("send");
    assert_eq!(told(&mut socket).await["result"]["created"], true);
    server.port().put("/foo", vec![7; VALUE_BYTES]).await.is(204);
    let stream = socket.get_mut();
    let start = timeout(DEADLINE, stream.read_u16()).await.expect("in time").expect("a frame");
    assert_eq!(start, LONG_FINAL_TEXT);
    assert!(stream.read_u64().await.expect("a length") > VALUE_BYTES as u64);
}

#[tokio::test]
async fn websocket_reports_errors_and_refuses_foreign_origins() {
    let server = Server::start().await;
    let port = server.port();
    let mut socket = web_socket(port, "/v3/watch", &[]).await.expect("a WebSocket");
    socket.send(Message::text("nonsense")).await.expect("send");
    assert_eq!(told(&mut socket).await["code"], 3);
    let end = next_message(&mut socket).await;
    assert!(end.is_close(), "{end:?}");

    let status = |refused: Result<_, Error>| match refused {
        Err(Error::Http(answer)) => answer.status().as_u16(),
        other => panic!("not refused: {other:?}"),
    };
    let foreign = [("origin", "http://evil.example")];
    assert_eq!(status(web_socket(port, "/v3/watch", &foreign).await), 403);
    assert_eq!(status(web_socket(port, "/v3/kv/range", &[]).await), 501);
    let bearer = [("sec-websocket-protocol", "Bearer, a-token")];
    web_socket(port, "/v3/watch", &bearer).await.expect("the protocol that was asked for");
}
