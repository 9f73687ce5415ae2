//! Users over HTTP with a real process: the log of denied requests, and the port for monitoring.

use std::{fs, path::Path};

use futures_util::SinkExt as _;
use metastore::proto::{
    authpb::Permission,
    etcdserverpb::{AuthRoleGrantPermissionRequest, auth_client::AuthClient},
};
use tonic::transport::Channel;

use super::{
    Server,
    gateway::{told, web_socket},
    process::{Cluster, DEADLINE, Endpoint, eventually, free_port, report},
    wire::Connection,
    wire::Port,
};

pub(super) const ROOT: &str = r#"{"name":"root","password":"secret"}"#;

/// Header of the administrator: `root:secret`.
pub(super) const LOGIN: (&str, &str) = ("Authorization", "Basic cm9vdDpzZWNyZXQ=");

pub(super) async fn enable_users(port: Port) {
    Endpoint::new(1, port.0).enable_users().await;
}

#[tokio::test]
async fn denied_requests_are_logged_with_user_and_address() {
    let server = Server::start().await;
    let port = server.port();
    enable_users(port).await;
    let is_logged = |request: &str, user: &str| {
        let parts = ["request denied", request, user, "from: 127.0.0.1:"];
        let has_all = |line: &str| parts.iter().all(|part| line.contains(part));
        server.node.log().lines().any(has_all).then_some(())
    };
    // `ann:x`. One line a second is logged, so later requests have to be repeated.
    let wrong = [("Authorization", "Basic YW5uOng=")];
    eventually("a wrong password over HTTP is logged", async || {
        port.send("GET", "/a", &wrong, b"").await.refused(401, "unauthenticated");
        is_logged("GET /{key}", "user: ann")
    })
    .await;
    eventually("a wrong password over the gateway is logged", async || {
        let login = r#"{"name":"bob","password":"x"}"#;
        port.post("/v3/auth/authenticate", login).await.is(400);
        is_logged("Auth/Authenticate", "user: bob")
    })
    .await;
    let metrics = port.get("/-/metrics").await.is(200).body;
    let metrics = String::from_utf8(metrics).expect("text");
    let denied = metrics.lines().find_map(|line| line.strip_prefix("metastore_auth_denied_total "));
    assert!(denied.is_some_and(|denied| denied != "0"), "{denied:?}");
}

#[tokio::test]
async fn each_administrative_change_is_one_line_with_user_and_address() {
    let server = Server::start().await;
    let port = server.port();
    enable_users(port).await;
    let token = log_in(port, ROOT).await;
    port.post("/v3/auth/role/add", r#"{"name":"denied"}"#).await.is(400);
    let changes = [
        ("/v3/auth/role/add", r#"{"name":"app"}"#, "role add 'app'"),
        ("/v3/auth/user/add", r#"{"name":"ann","password":"hidden"}"#, "user add 'ann'"),
        (
            "/v3/maintenance/alarm",
            r#"{"action":"ACTIVATE","alarm":"NOSPACE"}"#,
            "alarm raise NOSPACE",
        ),
        (
            "/-/members",
            r#"{"id":7,"peer_url":"http://127.0.0.1:1"}"#,
            "member add 'http://127.0.0.1:1'",
        ),
        ("/v3/cluster/member/remove", r#"{"ID":7}"#, "member remove 7"),
        ("/v3/auth/disable", "{}", "auth disable"),
    ];
    for (path, body, _) in changes {
        let answer = port.send("POST", path, &[("Authorization", &token)], body.as_bytes()).await;
        assert!(answer.status < 300, "{path}: {}", answer.status);
    }
    let has_last = async || Some(server.node.log()).filter(|log| log.contains("auth disable"));
    let log = eventually("the last line", has_last).await;
    for (_, _, change) in changes {
        let parts = ["administrative change", change, "user: root", "from: 127.0.0.1:", "applied"];
        let lines = log.lines().filter(|line| parts.iter().all(|part| line.contains(part)));
        assert_eq!(lines.count(), 1, "{change}: {log}");
    }
    assert!(!log.contains("'denied'") && !log.contains("hidden"), "{log}");
}

#[tokio::test]
async fn monitoring_port_has_pages_without_a_user_and_nothing_else() {
    let mut server = Server::new();
    let monitoring = free_port();
    server.node.set("--metrics-port", monitoring.to_string());
    server.node.set("--metrics-host", "127.0.0.1");
    server.node.start().await;
    let (port, monitoring) = (server.port(), Port(monitoring));
    // A key with the name of a page hides the page on the client port only.
    port.put("/metrics", "a key").await.is(204);
    enable_users(port).await;
    for page in [
        "/-/metrics",
        "/-/health",
        "/-/livez",
        "/-/readyz",
        "/metrics",
        "/health",
        "/livez",
        "/readyz",
    ] {
        assert_ne!(monitoring.get(page).await.is(200).body, b"a key", "{page}");
        port.get(page).await.refused(401, "unauthenticated");
        port.send("GET", page, &[LOGIN], b"").await.is(200);
    }
    for path in ["/a", "/-/status", "/-/members", "/-/hash", "/?list", "/v3/kv/range"] {
        monitoring.get(path).await.refused(404, "unknown_path");
    }
    monitoring.send("PUT", "/metrics", &[], b"v").await.refused(404, "unknown_path");
    monitoring.post("/-/compact", r#"{"revision":1}"#).await.refused(404, "unknown_path");
}

const ANN: &str = r#"{"name":"ann","password":"unguessable"}"#;

/// Adds a user without permissions. Returns a token.
async fn add_ann(port: Port) -> String {
    let root = log_in(port, ROOT).await;
    port.send("POST", "/v3/auth/user/add", &[("Authorization", &root)], ANN.as_bytes())
        .await
        .is(200);
    log_in(port, ANN).await
}

pub(super) async fn log_in(port: Port, user: &str) -> String {
    let answer = port.post("/v3/auth/authenticate", user).await.is(200).json();
    answer["token"].as_str().expect("a token").to_owned()
}

/// Sends a request without credentials, and does not wait for the answer.
async fn begin(port: Port, request: &str, body: &str) -> Connection {
    let mut connection = port.connect().await;
    let head = format!("{request} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}", body.len());
    connection.write(format!("{head}\r\n\r\n{body}").as_bytes()).await;
    connection
}

async fn metric(port: Port, name: &str) -> usize {
    let metrics = String::from_utf8(port.get("/-/metrics").await.is(200).body).expect("text");
    let value = metrics.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok());
    value.expect("the metric")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_joining_member_takes_nobody_for_an_administrator() {
    let mut cluster = Cluster::start(1).await;
    let first = Port(cluster.node(1).client_port());
    first.put("/a", "1").await.is(204);
    enable_users(first).await;
    let url = cluster.prepare_joiner(2).peer_url();
    first.send("POST", "/2", &[LOGIN], url.as_bytes()).await.is(204);
    cluster.node_mut(1).pause();
    cluster.node_mut(2).set("--request-timeout", "30s");
    cluster.node_mut(2).spawn();
    eventually("the client port", async || cluster.http(2).readyz().await).await;
    let joining = Port(cluster.node(2).client_port());
    let mut waiting = Vec::new();
    for (request, body) in [
        ("POST /v3/maintenance/snapshot", "{}"),
        ("POST /v3/kv/compaction", r#"{"revision":2}"#),
        ("POST /v3/maintenance/alarm", r#"{"action":"DEACTIVATE","alarm":"NOSPACE"}"#),
        ("POST /v3/cluster/member/remove", r#"{"ID":9}"#),
        ("POST /v3/cluster/member/list", r#"{"linearizable":true}"#),
        ("POST /-/compact", r#"{"revision":2}"#),
        ("POST /3", "http://127.0.0.1:1"),
        ("POST /-/leader/1", ""),
    ] {
        waiting.push((request, begin(joining, request, body).await));
    }
    eventually("all requests wait", async || {
        (metric(joining, "metastore_http_requests_in_flight").await > waiting.len()).then_some(())
    })
    .await;
    cluster.node_mut(1).resume();
    for (request, mut connection) in waiting {
        let answer = connection.answer(false).await;
        // The member is a learner for a moment after its first state, and then refuses most calls.
        let body = String::from_utf8_lossy(&answer.body);
        let is_refused = ["user name is empty", "not joined"].iter().any(|it| body.contains(it));
        assert!(answer.status == 401 || is_refused, "{request}: {} {body}", answer.status);
    }
}

#[tokio::test]
async fn a_watch_without_a_user_ends_when_users_are_enforced() {
    let server = Server::start().await;
    let port = server.port();
    let mut watch = begin(port, "GET /a?watch", "").await;
    watch.streamed().await.is(200);
    enable_users(port).await;
    port.send("PUT", "/a", &[LOGIN], b"private").await.is(204);
    let mut sent = String::new();
    while let Some(chunk) = watch.chunk().await.filter(|chunk| !chunk.is_empty()) {
        sent += &String::from_utf8_lossy(&chunk);
        assert!(!sent.contains("private"), "{sent}");
    }
    assert!(sent.contains("unauthenticated"), "{sent}");
}

#[tokio::test]
async fn denials_of_streams_locks_and_administration_are_counted() {
    let server = Server::start().await;
    let port = server.port();
    enable_users(port).await;
    let token = add_ann(port).await;
    let ann = [("Authorization", token.as_str())];
    port.send("POST", "/v3/maintenance/defragment", &ann, b"{}").await.is(403);
    server.node.wait_log("user: ann, request: /etcdserverpb.Maintenance/Defragment").await;
    port.send("POST", "/v3/lock/lock", &ann, br#"{"name":"YQ=="}"#).await;
    port.post("/v3/lease/keepalive", r#"{"ID":1}"#).await;
    assert!(watch_over_web_socket(port, ann[0]).await.contains("permission denied"));
    assert_eq!(metric(port, "metastore_auth_denied_total").await, 4);
    let refusal = port.send("GET", "/-/hash", &ann, b"").await.is(403).json().to_string();
    assert!(refusal.contains("the role root"), "{refusal}");
}

/// Creates a watch. Returns the first response.
async fn watch_over_web_socket(port: Port, header: (&'static str, &str)) -> String {
    let mut socket = web_socket(port, "/v3/watch", &[header]).await.expect("a WebSocket");
    socket.send(r#"{"create_request":{"key":"YQ=="}}"#.into()).await.expect("sent");
    told(&mut socket).await.to_string()
}

#[tokio::test]
async fn a_web_socket_takes_the_token_from_either_header() {
    let server = Server::start().await;
    enable_users(server.port()).await;
    let token = log_in(server.port(), ROOT).await;
    for (name, prefix) in [("Sec-WebSocket-Protocol", "Bearer,"), ("Authorization", "Bearer")] {
        let first =
            watch_over_web_socket(server.port(), (name, &format!("{prefix} {token}"))).await;
        assert!(first.contains("created") && !first.contains("cancel"), "{name}: {first}");
    }
}

#[tokio::test]
async fn a_claimed_name_stays_within_one_short_log_line() {
    let server = Server::start().await;
    enable_users(server.port()).await;
    let login = format!(r#"{{"name":"a\nb{}"}}"#, "c".repeat(10_000));
    server.port().post("/v3/auth/authenticate", &login).await.is(400);
    server.node.wait_log("left_out").await;
    assert!(
        server.node.log().lines().any(|line| line.contains(r"user: a\nbc") && line.len() < 1_000)
    );
}

/// Returns whether a file at or below this path contains a text.
fn is_stored(path: &Path, text: &str) -> bool {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().any(|entry| is_stored(&entry.path(), text)),
        Err(_) => String::from_utf8_lossy(&fs::read(path).expect("a file")).contains(text),
    }
}

#[tokio::test]
async fn passwords_and_tokens_reach_neither_the_log_nor_the_disk() {
    let mut server = Server::new();
    server.node.set("--log-level", "debug");
    server.node.set("--bcrypt-cost", "5");
    server.node.start().await;
    let port = server.port();
    enable_users(port).await;
    let token = add_ann(port).await;
    let root = log_in(port, ROOT).await;
    port.send("POST", "/v3/auth/user/changepw", &[("Authorization", &root)], ANN.as_bytes())
        .await
        .is(200);
    let refusal = port.send("GET", "/a", &[("Authorization", &token)], b"").await.is(401).json();
    server.node.wait_log("request denied").await;
    // An orderly stop would compress the data.
    server.node.kill();
    assert!(is_stored(&server.node.data(), "JDJiJDA1"), "a hash of cost 5, in base64");
    for secret in ["unguessable", &token[..16]] {
        assert!(!is_stored(&server.node.data(), secret), "{secret}");
        assert!(!format!("{refusal}{}", server.node.log()).contains(secret), "{secret}");
    }
}

#[tokio::test]
async fn a_signed_token_survives_a_restart_but_no_change_of_users() {
    let mut server = Server::new();
    let key = tempfile::NamedTempFile::new().expect("a file");
    fs::write(&key, "the secret of all members").expect("a key");
    let option = format!("jwt,sign-method=HS256,priv-key={}", key.path().display());
    server.node.set("--auth-token", option);
    server.node.start().await;
    let port = server.port();
    enable_users(port).await;
    let token = format!("Bearer {}", log_in(port, ROOT).await);
    let root = [("Authorization", token.as_str())];
    server.node.stop().await;
    server.node.start().await;
    port.send("PUT", "/a", &root, b"1").await.is(204);
    add_ann(port).await;
    // A 503 would make the client repeat the request with the same token.
    port.send("GET", "/a", &root, b"").await.refused(401, "unauthenticated");
    port.send("GET", "/-/hash", &root, b"").await.refused(401, "unauthenticated");
}

#[tokio::test]
async fn an_empty_or_public_secret_for_tokens_is_refused() {
    let key = tempfile::NamedTempFile::new().expect("a file");
    for (option, content, reason) in
        [("priv-key", "\n", "is empty"), ("pub-key", "a", "no public key")]
    {
        let mut server = Server::new();
        fs::write(&key, content).expect("a key");
        let option = format!("jwt,sign-method=HS256,{option}={}", key.path().display());
        server.node.set("--auth-token", option);
        server.node.spawn();
        assert_eq!(server.node.wait_exit(DEADLINE).await, Some(1));
        assert!(server.node.failure().contains(reason), "{}", server.node.failure());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_restored_with_an_https_peer_url_asks_for_the_old_password() {
    let server = Server::start().await;
    server.port().put("/a", "1").await.is(204);
    enable_users(server.port()).await;
    let mut restored = Cluster::new(1);
    let [file, data] =
        ["backup.db", "data"].map(|name| restored.dir().join(name).display().to_string());
    report(&[
        "snapshot",
        "save",
        &file,
        "--endpoint",
        server.node.http().url(),
        "--user",
        "root:secret",
    ]);
    let node = restored.node_mut(1);
    let url = node.peer_url().replace("http:", "https:");
    report(&["snapshot", "restore", &file, "--data-dir", &data, "--cluster", &url]);
    node.set("--cluster", url.clone());
    node.set("--peer-auto-tls", "true");
    node.start().await;
    let port = Port(node.client_port());
    port.get("/a").await.is(401);
    assert_eq!(port.send("GET", "/a", &[LOGIN], b"").await.is(200).body, b"1");
    let members = port.send("GET", "/-/members", &[LOGIN], b"").await.json();
    assert_eq!(members["members"][0]["peer_url"], url);
}

#[tokio::test]
async fn a_permission_of_an_unknown_type_is_not_granted() {
    let server = Server::start().await;
    server.port().post("/v3/auth/role/add", r#"{"name":"app"}"#).await.is(200);
    let url = Channel::from_shared(server.node.http().url().to_owned()).expect("a URL");
    let mut client = AuthClient::new(url.connect().await.expect("a connection"));
    let perm = Some(Permission { perm_type: 7, key: "a".into(), ..Permission::default() });
    let grant = AuthRoleGrantPermissionRequest { name: "app".to_owned(), perm };
    let refused = client.role_grant_permission(grant).await.expect_err("no such type");
    assert_eq!(refused.message(), "etcdserver: invalid auth management");
    let role = server.port().post("/v3/auth/role/get", r#"{"role":"app"}"#).await.is(200).json();
    assert_eq!(role.get("perm"), None);
}
