//! Requests that are under way while their member applies a change of users or roles.

use serde_json::json;

use super::{
    Server,
    process::Cluster,
    users::{ROOT, enable_users, log_in},
    wire::{Answer, Connection, Port},
};
use crate::disk_full::incompressible;

/// Makes a change after a read has been identified, and before it is checked. Returns the read's answer.
async fn read_across(port: Port, call: &str, change: &str) -> Answer {
    let token = log_in(port, ROOT).await;
    let read = r#"{"then":[{"get":{"key":"a"}}]}"#;
    let head = format!(
        "POST /-/txn HTTP/1.1\r\nHost: localhost\r\nAuthorization: {token}\r\n\
         Expect: 100-continue\r\nContent-Length: {}\r\n\r\n",
        read.len()
    );
    let mut connection = port.connect().await;
    connection.write(head.as_bytes()).await;
    connection.answer(true).await.is(100);
    port.send("POST", call, &[("Authorization", &token)], change.as_bytes()).await.is(200);
    connection.write(read.as_bytes()).await;
    connection.answer(false).await
}

#[tokio::test]
async fn a_read_fails_only_for_a_change_that_ends_its_login() {
    let server = Server::start().await;
    let port = server.port();
    enable_users(port).await;
    read_across(port, "/v3/auth/role/add", r#"{"name":"app"}"#).await.is(200);
    read_across(port, "/v3/auth/user/changepw", ROOT).await.refused(503, "permissions_changed");
}

/// Returns a file with a key, and the value of `--auth-token` that signs with it.
fn signing_key() -> (tempfile::NamedTempFile, String) {
    let key = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&key, "the secret of all members").expect("a key");
    let option = format!("jwt,sign-method=HS256,priv-key={}", key.path().display());
    (key, option)
}

/// Starts a server whose users get signed tokens.
async fn with_signed_tokens() -> Server {
    let mut server = Server::new();
    let (_key, option) = signing_key();
    server.node.set("--auth-token", option);
    server.node.set("--max-request-bytes", "2000000");
    server.node.start().await;
    enable_users(server.port()).await;
    server
}

#[tokio::test]
async fn a_snapshot_with_an_outdated_signed_token_ends_only_for_a_new_password() {
    let server = with_signed_tokens().await;
    let port = server.port();
    let token = log_in(port, ROOT).await;
    let root = [("Authorization", token.as_str())];
    // The snapshot must not fit into the buffers of its connection.
    for key in 0..24 {
        port.send("PUT", &format!("/{key}"), &root, &vec![7; 1 << 20]).await.is(204);
    }
    port.send("POST", "/v3/auth/role/add", &root, br#"{"name":"app"}"#).await.is(200);
    let request = format!(
        "POST /v3/maintenance/snapshot HTTP/1.1\r\nHost: localhost\r\nAuthorization: {token}\r\n\
         Connection: close\r\nContent-Length: 2\r\n\r\n{{}}"
    );
    for (change, ends_login) in [("/v3/auth/role/add", false), ("/v3/auth/user/changepw", true)] {
        let mut connection = port.connect().await;
        connection.write(request.as_bytes()).await;
        connection.streamed().await.is(200);
        port.send("POST", change, &root, ROOT.as_bytes()).await.is(200);
        let rest = String::from_utf8(connection.rest().await).expect("JSON");
        assert_eq!(rest.contains(r#""error""#), ends_login, "{change}");
    }
}

#[tokio::test]
async fn a_read_with_a_signed_token_fails_for_any_change() {
    let server = with_signed_tokens().await;
    let answer = read_across(server.port(), "/v3/auth/role/add", r#"{"name":"app"}"#).await;
    answer.refused(503, "permissions_changed");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_reads_at_another_member_right_after_a_change_of_roles() {
    let cluster = Cluster::start(2).await;
    let ports = [1, 2].map(|id| Port(cluster.node(id).client_port()));
    enable_users(ports[0]).await;
    let token = log_in(ports[1], ROOT).await;
    let root = [("Authorization", token.as_str())];
    for round in 0..40 {
        let role = json!({ "name": round.to_string() }).to_string();
        ports[round % 2].send("POST", "/v3/auth/role/add", &root, role.as_bytes()).await.is(200);
        ports[1 - round % 2]
            .send("POST", "/v3/kv/range", &root, br#"{"key":"YQ=="}"#)
            .await
            .is(200);
    }
}

/// The leader of three members, and one of its followers.
struct Roles {
    leader: Port,
    follower: Port,
    follower_id: u64,
}

impl Roles {
    async fn of(cluster: &Cluster) -> Self {
        let leader_id = cluster.leader().await;
        let follower_id = leader_id % 3 + 1;
        let port = |id| Port(cluster.node(id).client_port());
        Self { leader: port(leader_id), follower: port(follower_id), follower_id }
    }
}

/// Writes values that a paused follower has to apply before it learns of any later change.
async fn write_backlog(leader: Port, headers: &[(&str, &str)]) {
    for (number, value) in incompressible(8 << 20).chunks(1 << 20).enumerate() {
        leader.send("PUT", &format!("/{number}"), headers, value).await.is(204);
    }
}

/// Sends a POST without waiting for its answer, so that the member may be paused.
async fn begin_post(port: Port, path: &str, token: Option<&str>, body: &str) -> Connection {
    let authorization =
        token.map(|token| format!("Authorization: {token}\r\n")).unwrap_or_default();
    let length = body.len();
    let request = format!(
        "POST {path} HTTP/1.1\r\nHost: localhost\r\n{authorization}Content-Length: {length}\r\n\r\n{body}"
    );
    let mut connection = port.connect().await;
    connection.write(request.as_bytes()).await;
    connection
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_token_administers_nothing_at_a_member_that_lags() {
    let mut cluster = Cluster::start_with(3, &[("--bcrypt-cost", "4")]).await;
    let Roles { leader, follower, follower_id } = Roles::of(&cluster).await;
    enable_users(leader).await;
    // The calls race with the follower's log, so one round may show nothing.
    for round in 0..5 {
        let token = log_in(follower, ROOT).await;
        let root = [("Authorization", token.as_str())];
        cluster.node_mut(follower_id).pause();
        leader.send("POST", "/v3/auth/user/changepw", &root, ROOT.as_bytes()).await.is(200);

        let body = json!({ "name": round.to_string(), "linearizable": true }).to_string();
        let mut calls = Vec::new();
        for method in
            ["auth/role/add", "maintenance/snapshot", "cluster/member/list", "maintenance/alarm"]
        {
            calls.push(begin_post(follower, &format!("/v3/{method}"), Some(&token), &body).await);
        }
        cluster.node_mut(follower_id).resume();
        for mut connection in calls {
            connection.answer(false).await.is(401);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_lags_renews_no_lease_without_a_user() {
    let mut cluster = Cluster::start_with(3, &[("--bcrypt-cost", "4")]).await;
    let Roles { leader, follower, follower_id } = Roles::of(&cluster).await;
    leader.post("/v3/lease/grant", r#"{"ID":8,"TTL":600}"#).await.is(200);
    follower.post("/-/leases/8/keepalive", "").await.is(200);

    cluster.node_mut(follower_id).pause();
    write_backlog(leader, &[]).await;
    enable_users(leader).await;
    let token = log_in(leader, ROOT).await;
    let root = Some(token.as_str());
    let mut plain_stranger = begin_post(follower, "/-/leases/8/keepalive", None, "").await;
    let mut plain_user = begin_post(follower, "/-/leases/8/keepalive", root, "").await;
    let mut stranger = begin_post(follower, "/v3/lease/keepalive", None, r#"{"ID":8}"#).await;
    let mut user = begin_post(follower, "/v3/lease/keepalive", root, r#"{"ID":8}"#).await;
    cluster.node_mut(follower_id).resume();

    plain_stranger.answer(false).await.is(401);
    plain_user.answer(false).await.is(200);
    let refusal = stranger.answer(false).await.json();
    assert!(refusal["result"].is_null(), "{refusal}");
    let renewed = user.answer(false).await.json();
    assert_eq!(renewed["result"]["TTL"], "600", "{renewed}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_lags_advises_no_retry_of_a_renewal_with_a_revoked_signed_token() {
    let (_key, option) = signing_key();
    let flags = [("--bcrypt-cost", "4"), ("--auth-token", option.as_str())];
    let mut cluster = Cluster::start_with(3, &flags).await;
    let Roles { leader, follower, follower_id } = Roles::of(&cluster).await;
    leader.post("/v3/lease/grant", r#"{"ID":8,"TTL":600}"#).await.is(200);
    leader.post("/v3/kv/put", r#"{"key":"YQ==","lease":8}"#).await.is(200);
    enable_users(leader).await;
    let token = log_in(follower, ROOT).await;
    let root = [("Authorization", token.as_str())];

    cluster.node_mut(follower_id).pause();
    write_backlog(leader, &root).await;
    leader.send("POST", "/v3/auth/user/changepw", &root, ROOT.as_bytes()).await.is(200);
    let mut connection = begin_post(follower, "/-/leases/8/keepalive", Some(&token), "").await;
    cluster.node_mut(follower_id).resume();
    connection.answer(false).await.is(401);
}
