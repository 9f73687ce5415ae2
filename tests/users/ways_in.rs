//! Tests of the edges at which a client could get what it has no right to.

use std::{
    convert::Infallible,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use aws_lc_rs::hmac;
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use futures_util::{StreamExt as _, stream};
use metastore::{
    config::{ClusterEntry, JwtOptions, TokenKind, http_url},
    proto::{
        etcdserverpb::{
            lease_client::LeaseClient, watch_client::WatchClient, watch_request::RequestUnion, *,
        },
        grpc::health::v1::{HealthCheckRequest, health_client::HealthClient},
        v3electionpb::{LeaderRequest, election_client::ElectionClient},
        v3lockpb::{LockRequest, lock_client::LockClient},
    },
};
use reqwest::Method;
use serde_json::{Value, json};
use tokio::{io::AsyncWriteExt as _, time::timeout};
use tonic::{Code, Status, Streaming};

use super::{
    INVALID_TOKEN, as_root,
    in_process::{Member, PATIENCE, free_port},
    shares::{WEBSOCKET, read_until, send},
    table::{Caller, ROOT, USER, log_in, put, refused, set_up, text},
};

const NO_USER: &str = "etcdserver: user name is empty";

async fn caller(member: &Member, user: (&str, &str)) -> Caller {
    Caller::new(&member.channel, Some(&log_in(&member.channel, user).await.expect("a login")))
}

/// Opens a stream with a watch for each key, whose ids count from 0.
async fn watch(member: &Member, caller: &Caller, keys: &[&str]) -> Streaming<WatchResponse> {
    let create = |key: &&str| {
        let create = WatchCreateRequest { key: text(key), ..WatchCreateRequest::default() };
        WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
    };
    let requests = stream::iter(Vec::from_iter(keys.iter().map(create))).chain(stream::pending());
    let opened = WatchClient::new(member.channel.clone()).watch(caller.of(requests)).await;
    let mut responses = opened.expect("a stream").into_inner();
    for _ in keys {
        let created = next(&mut responses).await.expect("a response");
        assert!(created.created && !created.canceled, "{created:?}");
    }
    responses
}

async fn next<T>(responses: &mut Streaming<T>) -> Result<T, Status> {
    let next = timeout(PATIENCE, responses.message()).await.expect("a response or an end in time");
    Ok(next?.expect("no end without an error"))
}

/// Makes a call of the JSON gateway as root.
async fn administer(member: &Member, call: &str, request: Value) {
    let token = log_in(&member.channel, ROOT).await.unwrap_or_default();
    let request = member.http.post(format!("{}/v3/{call}", member.url)).body(request.to_string());
    let answer = request.header("authorization", token).send().await.expect("an answer");
    assert_eq!(answer.status(), 200, "{call}: {:?}", answer.text().await);
}

/// Adds a member at this host, and starts it. It listens on 127.0.0.1, so with another host it never
/// gets its first state.
async fn join(first: &Member, host: &str) -> Member {
    let url = http_url(host, free_port());
    let add = first.http.post(format!("{}/-/members", first.url)).basic_auth(ROOT.0, Some(ROOT.1));
    let added = add.body(json!({"id": 2, "peer_url": url}).to_string()).send().await;
    assert_eq!(added.expect("an answer").status(), 201);
    let founder = ClusterEntry { id: 1, url: first.handle.members().members[0].peer_url.clone() };
    Member::spawn(|config, _| {
        config.id = 2;
        config.join = true;
        config.cluster = vec![founder, ClusterEntry { id: 2, url }];
        config.addresses.peer_host = Some("127.0.0.1".to_owned());
        if host != "127.0.0.1" {
            config.request_timeout = Duration::from_millis(300);
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_without_its_first_state_serves_no_data() {
    let first = Member::start().await;
    set_up(&first.channel).await;
    let joining = join(&first, "127.0.0.2").await;
    joining.until(async || joining.handle.view().is_ok()).await;
    for (method, path, body) in [
        (Method::GET, "/x?consistency=stale", ""),
        (Method::GET, "/?watch&prefix&revision=1", ""),
        (Method::GET, "/health?list&consistency=stale", ""),
        (Method::POST, "/v3/watch", r#"{"create_request":{"key":"eA=="}}"#),
        (Method::POST, "/v3/lease/keepalive", r#"{"ID":13}"#),
        (Method::POST, "/v3/lease/timetolive", r#"{"ID":13}"#),
        (Method::POST, "/v3/election/observe", r#"{"name":"eA=="}"#),
    ] {
        let request = joining.http.request(method, format!("{}{path}", joining.url));
        assert_eq!(request.body(body).send().await.expect("an answer").status(), 503, "{path}");
    }
    assert_eq!(joining.get_json("/-/status").await.1["id"], 2, "it still tells its condition");
    joining.stop().await;
    first.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_that_come_before_the_first_state_are_checked_against_it() {
    let first = Member::start().await;
    set_up(&first.channel).await;
    let joining = join(&first, "127.0.0.1").await;
    let ask = async |(name, password): (&str, &str)| {
        let request = joining.http.get(format!("{}/x?watch&revision=1", joining.url));
        request.basic_auth(name, Some(password)).send().await.expect("an answer").status().as_u16()
    };
    assert_eq!(tokio::join!(ask(ROOT), ask(USER), ask(("root", "wrong"))), (200, 403, 401));
    joining.stop().await;
    first.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_permission_ends_only_the_watch_that_needs_it() {
    let member = Member::start().await;
    set_up(&member.channel).await;
    let grant = json!({"name": "ab", "perm": {"permType": "READ", "key": "eA=="}});
    administer(&member, "auth/role/grant", grant).await;
    let mut watches = watch(&member, &caller(&member, USER).await, &["x", "a"]).await;
    administer(&member, "auth/role/revoke", json!({"role": "ab", "key": "eA=="})).await;
    let ended = next(&mut watches).await.expect("the stream goes on");
    assert!(ended.canceled && ended.watch_id == 0, "{ended:?}");
    assert!(ended.cancel_reason.ends_with("permission denied"), "{ended:?}");
    let root = caller(&member, ROOT).await;
    for key in ["x", "a"] {
        root.put(put(key)).await.expect("a put");
    }
    let told = next(&mut watches).await.expect("an event");
    assert_eq!((told.watch_id, told.events.len()), (1, 1));
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_kind_of_stream_ends_with_its_user_or_its_password() {
    for (call, request) in [
        ("auth/user/delete", json!({"name": USER.0})),
        ("auth/user/changepw", json!({"name": USER.0, "password": "changed"})),
    ] {
        let member = Member::start().await;
        set_up(&member.channel).await;
        let ann = caller(&member, USER).await;
        let mut watches = watch(&member, &ann, &["a"]).await;
        let mut leases = LeaseClient::new(member.channel.clone());
        let renewals = leases.lease_keep_alive(ann.of(stream::pending())).await.expect("a stream");
        let mut elections = ElectionClient::new(member.channel.clone());
        let leaders = elections.observe(ann.of(LeaderRequest { name: text("b") })).await;
        let plain = member.http.get(format!("{}/a?watch", member.url));
        let plain = plain.basic_auth(USER.0, Some(USER.1)).send().await.expect("a stream");

        let lock = ann.of(LockRequest { name: text("a-lock"), lease: 0 });
        let mut locks = LockClient::new(member.channel.clone());
        locks.lock(ann.of(lock.get_ref().clone())).await.expect("a free lock");
        let waiting = tokio::spawn(async move { locks.lock(lock).await });
        let queue = async || ann.get("a-lock/", "a-lock0").await.expect("the queue").count;
        member.until(async || queue().await == 2).await;

        administer(&member, call, request).await;
        refused(next(&mut watches).await, Code::Unauthenticated, INVALID_TOKEN);
        refused(next(&mut renewals.into_inner()).await, Code::Unauthenticated, INVALID_TOKEN);
        let mut leaders = leaders.expect("a stream").into_inner();
        refused(next(&mut leaders).await, Code::Unauthenticated, INVALID_TOKEN);
        let waited = timeout(PATIENCE, waiting).await.expect("in time").expect("no panic");
        refused(waited, Code::Unknown, INVALID_TOKEN);
        let root = caller(&member, ROOT).await;
        let queue = async || root.get("a-lock/", "a-lock0").await.expect("the queue").count;
        member.until(async || queue().await == 1).await;
        let lines = plain.text().await.expect("the stream ends");
        assert!(
            lines.lines().last().is_some_and(|last| last.contains("unauthenticated")),
            "{lines}"
        );
        member.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn turning_users_on_ends_the_streams_that_have_none() {
    let member = Member::start().await;
    let mut anonymous = watch(&member, &Caller::new(&member.channel, None), &["x"]).await;
    let plain = member.http.get(format!("{}/later?watch", member.url));
    let plain = plain.basic_auth(ROOT.0, Some(ROOT.1)).send().await.expect("a stream");
    let mut silent = send(&member, WEBSOCKET).await;
    assert!(read_until(&mut silent, "\r\n\r\n").await.starts_with("HTTP/1.1 101"));
    let mut health = HealthClient::new(member.channel.clone());
    let health = health.watch(HealthCheckRequest::default()).await.expect("a stream");
    let mut health = health.into_inner();
    next(&mut health).await.expect("a status");
    set_up(&member.channel).await;
    refused(next(&mut health).await, Code::Unavailable, NO_USER);
    read_until(&mut silent, "its end").await;
    let root = caller(&member, ROOT).await;
    root.put(PutRequest { value: text("secret"), ..put("x") }).await.expect("a put");
    let end = loop {
        match next(&mut anonymous).await {
            Ok(told) => assert!(!format!("{told:?}").contains("secret"), "{told:?}"),
            end => break end,
        }
    };
    refused(end, Code::Unavailable, NO_USER);

    // A stream that brought a password along goes on.
    root.put(put("later")).await.expect("a put");
    let mut lines = plain.bytes_stream().map(|piece| Ok::<_, Infallible>(piece.expect("a piece")));
    let mut seen = String::new();
    while !seen.contains("later") {
        let Ok(piece) = lines.next().await.unwrap_or_else(|| panic!("it has ended: {seen}"));
        seen += &String::from_utf8_lossy(&piece);
    }
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_whose_body_comes_late_has_the_rights_of_that_time() {
    let member = Member::start().await;
    set_up(&member.channel).await;
    let root = log_in(&member.channel, ROOT).await.expect("a login");
    let ann = log_in(&member.channel, USER).await.expect("a login");
    let mut held = Vec::new();
    for (path, token, body, expected) in [
        ("/v3/auth/user/changepw", &root, r#"{"name":"root","password":"stolen"}"#, "401"),
        ("/v3/maintenance/snapshot", &root, "{}", "401"),
        ("/-/compact", &root, r#"{"revision":2}"#, "401"),
        ("/v3/kv/put", &ann, r#"{"key":"YQ=="}"#, "200"),
    ] {
        let head = format!(
            "POST {path} HTTP/1.1\r\nHost: localhost\r\nAuthorization: {token}\r\n\
             Expect: 100-continue\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        let mut socket = send(&member, &head).await;
        // The member asks for the body once it has identified the sender.
        assert!(read_until(&mut socket, "\r\n\r\n").await.contains("100 Continue"));
        held.push((path, socket, body, expected));
    }
    administer(&member, "auth/user/changepw", json!({"name": "root", "password": "new"})).await;
    for (path, mut socket, body, expected) in held {
        socket.write_all(body.as_bytes()).await.expect("send the body");
        let answer = read_until(&mut socket, "\r\n").await;
        assert!(answer.starts_with(&format!("HTTP/1.1 {expected}")), "{path}: {answer:.200}");
    }
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_whose_rights_hold_outlasts_its_token() {
    let ttl = Duration::from_secs(1);
    let member = Member::start_with(|config, _| config.users.token_ttl = ttl).await;
    set_up(&member.channel).await;
    let ann = caller(&member, USER).await;
    let mut watches = watch(&member, &ann, &["a"]).await;
    // Asking whether the token has expired would renew it.
    tokio::time::sleep(ttl).await;
    refused(ann.get("a", "").await, Code::Unauthenticated, INVALID_TOKEN);
    administer(&member, "auth/role/add", json!({"name": "other"})).await;
    administer(&member, "kv/put", json!({"key": "YQ=="})).await;
    assert_eq!(next(&mut watches).await.expect("an event").events.len(), 1);
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn any_origin_does_not_cover_the_password_that_a_browser_remembers() {
    let origins = ["*", "https://listed.example"].map(str::to_owned).into();
    let member = Member::start_with(|config, _| config.web.origins = origins).await;
    set_up(&member.channel).await;
    let token = log_in(&member.channel, USER).await.expect("a login");
    let from = |origin: &str| {
        let request = member.http.post(format!("{}/-/txn", member.url)).header("origin", origin);
        request.header("sec-fetch-site", "cross-site").body(r#"{"then":[{"get":{"key":"a"}}]}"#)
    };
    for (request, expected) in [
        (from("https://other.example").basic_auth(USER.0, Some(USER.1)), 403),
        (from("https://other.example").bearer_auth(token), 200),
        (from("https://listed.example").basic_auth(USER.0, Some(USER.1)), 200),
    ] {
        let answer = request.send().await.expect("an answer");
        assert_eq!(answer.status(), expected);
        assert_eq!(answer.headers().contains_key("access-control-allow-origin"), expected == 200);
    }
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_password_is_not_set_and_never_logs_in() {
    let member = Member::start().await;
    set_up(&member.channel).await;
    let change = AuthUserChangePasswordRequest { name: ROOT.0.to_owned(), ..Default::default() };
    let mut auth = Caller::new(&member.channel, None).auth();
    let changed = auth.user_change_password(as_root(&member, change).await).await;
    assert_eq!(changed.expect_err("a refusal").code(), Code::InvalidArgument);

    // etcd adds such a user, and its clients rely on that.
    administer(&member, "auth/user/add", json!({"name": "blank"})).await;
    for password in ["", "\0"] {
        assert!(log_in(&member.channel, ("blank", password)).await.is_err(), "{password:?}");
    }
    let request = member.http.get(format!("{}/-/status", member.url)).basic_auth("blank", Some(""));
    assert_eq!(request.send().await.expect("an answer").status(), 401);
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_signed_token_counts_between_its_two_times() {
    const SECRET: &[u8] = b"a secret that is long enough for HS256";
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&file, SECRET).expect("write the secret");
    let private_key = Some(file.path().to_owned());
    let jwt =
        JwtOptions { method: "HS256".to_owned(), private_key, public_key: None, ttl: PATIENCE };
    let member = Member::start_with(|config, _| config.users.tokens = TokenKind::Jwt(jwt)).await;
    set_up(&member.channel).await;
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("a clock").as_secs_f64();
    for (nbf, exp, is_valid) in [(-60.5, 600.5, true), (600.0, 900.0, false), (-60.0, -0.5, false)]
    {
        let claims = json!({"username": "ann", "revision": 99, "nbf": now + nbf, "exp": now + exp});
        let parts = [json!({"alg": "HS256"}), claims];
        let signed = parts.map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
        let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, SECRET), signed.as_bytes());
        let token = format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature));
        let read = Caller::new(&member.channel, Some(&token)).get("a", "").await;
        assert_eq!(read.is_ok(), is_valid, "from {nbf} to {exp}: {read:?}");
    }
    member.stop().await;
}
