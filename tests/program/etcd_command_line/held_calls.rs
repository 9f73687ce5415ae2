//! Calls that a starting member holds back until it has caught up.

use serde_json::json;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use crate::etcd_command_line::{site::Site, wait_for};

/// Sends a call to the gateway. Returns its connection once the member has admitted the call.
async fn begin_call(url: &str, method: &str, token: &str) -> TcpStream {
    const CONTINUE: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\n";
    let body = r#"{"key":"YQ=="}"#;
    let head = format!(
        "POST /v3/{method} HTTP/1.1\r\nHost: localhost\r\nAuthorization: {token}\r\n\
         Connection: close\r\nExpect: 100-continue\r\nContent-Length: {}\r\n\r\n",
        body.len()
    );
    let address = url.trim_start_matches("http://");
    let mut connection = TcpStream::connect(address).await.expect("a connection");
    connection.write_all(head.as_bytes()).await.expect("send the head");
    let mut interim = [0; CONTINUE.len()];
    connection.read_exact(&mut interim).await.expect("an interim answer");
    assert_eq!(interim, CONTINUE);
    connection.write_all(body.as_bytes()).await.expect("send the body");
    connection
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_has_missed_auth_enable_checks_the_tokens_of_held_calls() {
    let site = Site::new();
    let start = |member| site.start(member, &[site.cluster(3).as_str(), "--request-timeout=60s"]);
    let mut members: Vec<_> = (0..3).map(start).collect();
    for member in 0..3 {
        wait_for(&site.endpoint(member), "/readyz").await;
    }
    members.pop().expect("a member").terminate().await;
    wait_for(&site.endpoint(0), "/readyz").await;
    let root = json!({"name": "root", "password": "secret"});
    site.call(0, "auth/user/add", root.clone()).await;
    site.call(0, "auth/user/grant", json!({"user": "root", "role": "root"})).await;
    site.call(0, "auth/enable", json!({})).await;
    let login = site.call(0, "auth/authenticate", root).await;
    let token = login["token"].as_str().expect("a token");
    drop(members);

    let _late = start(2);
    wait_for(&site.endpoint(2), "/-/livez").await;
    let mut held = Vec::new();
    for method in ["kv/range", "kv/put"] {
        for (token, status) in [(token, 200), ("wrong.1", 401)] {
            held.push((begin_call(&site.client_url(2), method, token).await, status));
        }
    }
    let _other = start(0);
    for (mut connection, status) in held {
        let mut answer = String::new();
        connection.read_to_string(&mut answer).await.expect("an answer");
        assert!(answer.starts_with(&format!("HTTP/1.1 {status}")), "{answer}");
    }
}
