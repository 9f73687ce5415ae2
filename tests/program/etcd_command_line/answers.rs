//! Answers of the Maintenance, Health and Watch services and of the JSON gateway.

use etcd_client::{Client, DeleteOptions, WatchOptions};
use metastore::proto::grpc::health::v1::{
    HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient,
};
use reqwest::Method;
use serde_json::{Value, json};
use tonic::{Code, client::Grpc, codegen::http::uri::PathAndQuery, transport::Channel};
use tonic_prost::ProstCodec;

use crate::etcd_command_line::{
    Place, Running,
    authority::Authority,
    member,
    process::{DEADLINE, Endpoint, eventually, free_port},
    url, wait_for,
};

/// Running member, with clients for HTTP and gRPC.
pub struct Served {
    pub http: Endpoint,
    pub client: Client,
    process: Running,
    place: Place,
    flags: String,
}

impl Served {
    /// Starts a cluster, and waits until it serves.
    pub async fn cluster(size: usize, flags: &str) -> Vec<Self> {
        let peers: Vec<_> = (0..size).map(|_| member::free_url()).collect();
        let list: Vec<_> = peers.iter().enumerate().map(|(n, url)| format!("m{n}={url}")).collect();
        let start = async |(number, peer): (usize, &String)| {
            let (place, port, list) = (Place::new(), free_port(), list.join(","));
            let own = url("http", port);
            let flags = format!(
                "--name=m{number} --listen-client-urls={own} --advertise-client-urls={own} \
                 --listen-peer-urls={peer} --initial-advertise-peer-urls={peer} \
                 --initial-cluster={list} {flags}"
            );
            let process = place.start("log", place.with_flags(&flags));
            let http = Endpoint::new(1, port);
            wait_for(&http, "/readyz").await;
            let client = Client::connect([own], None).await.expect("a client");
            Self { http, client, process, place, flags }
        };
        futures_util::future::join_all(peers.iter().enumerate().map(start)).await
    }

    pub async fn alone(flags: &str) -> Self {
        Self::cluster(1, flags).await.remove(0)
    }

    /// Calls the JSON gateway.
    pub async fn call(&self, path: &str, request: Value) -> Value {
        let (path, body) = (format!("/v3/{path}"), request.to_string());
        self.http.expect(200, Method::POST, &path, &body).await.json()
    }

    /// Calls the JSON gateway with a header. Returns the status and the last line.
    async fn call_with(&self, header: (&str, &str), path: &str, request: Value) -> (u16, Value) {
        let client = member::client().build().expect("a client");
        let post = client.post(format!("{}/v3/{path}", self.http.url())).header(header.0, header.1);
        let answer = post.body(request.to_string()).send().await.expect("an answer");
        let (status, text) = (answer.status().as_u16(), answer.text().await.expect("a body"));
        (status, serde_json::from_str(text.lines().last().expect("a line")).expect("JSON"))
    }

    async fn channel(&self) -> Channel {
        let endpoint = Channel::from_shared(self.http.url().to_owned()).expect("a URL");
        endpoint.connect().await.expect("a connection")
    }

    async fn hash(&mut self, revision: i64) -> (u32, i64) {
        let answer = self.client.hash_kv(revision).await.expect("a hash");
        (answer.hash(), answer.compact_version())
    }
}

/// The expected hashes are etcd's answers after the same requests.
#[tokio::test]
async fn hash_kv_is_the_hash_of_etcd() {
    let mut member = Served::alone("").await;
    assert_eq!(member.hash(0).await, (1_084_519_789, -1));
    for key in ["c", "b", "a", "b"] {
        member.http.put(key, "v").await;
    }
    member.client.delete("a", None).await.expect("a deletion");
    assert_eq!(member.hash(0).await, (785_596_077, -1));
    assert_eq!(member.hash(4).await, (1_817_850_800, -1));
    member.client.compact(4, None).await.expect("a compaction");
    member.client.defragment().await.expect("a defragmentation");
    assert_eq!(member.hash(4).await, (1_817_850_800, -1));
    assert_eq!(member.hash(5).await, (3_279_633_739, 4));
    assert_eq!(member.hash(6).await, (802_949_299, 4));
    let all = DeleteOptions::new().with_range("z");
    member.client.delete("a", Some(all)).await.expect("a deletion");
    assert_eq!(member.hash(0).await, (1_088_977_449, 4));
    for unreadable in [3, 8] {
        assert!(member.client.hash_kv(unreadable).await.is_err(), "{unreadable}");
    }
}

#[tokio::test]
async fn a_raised_alarm_is_named_again_and_listed_for_any_member() {
    let member = Served::alone("").await;
    for (action, id) in [("ACTIVATE", 5), ("ACTIVATE", 5), ("GET", 6), ("DEACTIVATE", 5)] {
        let request = json!({"action": action, "memberID": id, "alarm": "NOSPACE"});
        let answer = member.call("maintenance/alarm", request).await;
        assert_eq!(answer["alarms"], json!([{"memberID": "5", "alarm": "NOSPACE"}]), "{action}");
        let status = member.call("maintenance/status", json!({})).await;
        assert_eq!(status["errors"][0] == "memberID:5 alarm:NOSPACE", action != "DEACTIVATE");
    }
    for action in ["ACTIVATE", "GET"] {
        let answer = member.call("maintenance/alarm", json!({"action": action})).await;
        assert_eq!(answer["alarms"], Value::Null, "{action}");
    }
}

#[tokio::test]
async fn an_idle_watch_gets_progress_at_the_shortest_interval() {
    let mut member = Served::alone("--watch-progress-notify-interval=100ms").await;
    let options = WatchOptions::new().with_progress_notify();
    let mut watch = member.client.watch("quiet", Some(options)).await.expect("a watch");
    for _ in 0..5 {
        let answer = tokio::time::timeout(DEADLINE, watch.message()).await.expect("an answer");
        let answer = answer.expect("no error").expect("no end");
        assert!(answer.events().is_empty() && !answer.canceled(), "{answer:?}");
    }
}

#[tokio::test]
async fn grpc_timeout_ends_a_call_through_the_gateway() {
    let member = Served::alone("").await;
    let (lock, timeout) = (json!({"name": "YQ=="}), ("Grpc-Timeout", "200m"));
    member.call("lock/lock", lock.clone()).await;
    assert_eq!(member.call_with(timeout, "lock/lock", lock.clone()).await.0, 504);
    assert_eq!(member.call_with(("Grpc-Timeout", "soon"), "lock/lock", lock).await.0, 400);
    let watch = json!({"create_request": {"key": "YQ=="}});
    let (status, last) = member.call_with(timeout, "watch", watch).await;
    // On a busy machine, the time may be over before the stream begins.
    let error = if status == 200 { &last["error"] } else { &last };
    assert_eq!(error["code"], Code::DeadlineExceeded as i32, "{last}");
}

#[tokio::test]
async fn an_unknown_method_is_named() {
    let member = Served::alone("").await;
    let mut grpc = Grpc::new(member.channel().await);
    grpc.ready().await.expect("a connection");
    let path = PathAndQuery::from_static("/etcdserverpb.KV/Nothing");
    let answer = grpc.unary(tonic::Request::new(()), path, ProstCodec::<(), ()>::default()).await;
    let status = answer.expect_err("there is no such method");
    assert_eq!(status.code(), Code::Unimplemented);
    assert_eq!(status.message(), "unknown method /etcdserverpb.KV/Nothing");
}

#[tokio::test]
async fn a_member_without_a_leader_serves_clients_that_need_none() {
    let member = Served::cluster(2, "").await.remove(0);
    eventually("no leader", async || (member.http.status("leader_id").await == 0).then_some(()))
        .await;
    let mut health = HealthClient::new(member.channel().await);
    let checked = health.check(HealthCheckRequest::default()).await.expect("an answer");
    assert_eq!(checked.into_inner().status(), ServingStatus::Serving);
    let read = json!({"key": "YQ==", "serializable": true});
    member.call("kv/range", read.clone()).await;
    let refused = member.call_with(("Grpc-Metadata-hasleader", "true"), "kv/range", read).await;
    assert_eq!((refused.0, &refused.1["message"]), (503, &json!("etcdserver: no leader")));
    for (page, status) in [("/health", 503), ("/health?serializable=true", 200), ("/livez", 200)] {
        let answer = member.http.request(Method::GET, page, "").await.expect("an answer");
        assert_eq!(answer.status, status, "{page}");
    }
}

#[tokio::test]
async fn a_disarmed_alarm_returns_only_after_a_write() {
    let mut member = Served::alone("--quota-backend-bytes=1").await;
    let is_raised = async |member: &Served| {
        member.call("maintenance/alarm", json!({})).await["alarms"].is_array()
    };
    eventually("the alarm", async || is_raised(&member).await.then_some(())).await;
    let id = member.http.status("id").await.to_string();
    let disarm = json!({"action": "DEACTIVATE", "memberID": id, "alarm": "NOSPACE"});
    member.call("maintenance/alarm", disarm).await;
    // Nothing is to happen, so there is no condition to wait for. This spans several measurements.
    tokio::time::sleep(std::time::Duration::from_millis(1500)).await;
    assert!(!is_raised(&member).await);
    let refused =
        eventually("a refusal", async || member.client.put("k", "v", None).await.err()).await;
    assert!(refused.to_string().contains("database space exceeded"), "{refused}");
}

#[tokio::test]
async fn no_call_after_a_crash_is_answered_before_the_log_is_replayed() {
    let mut members = Served::cluster(2, "").await;
    members[0].http.put("a", "v").await;
    // The write is then in the log only, not in the state database.
    for member in &mut members {
        member.process.0.kill().expect("a kill");
        member.process.0.wait().expect("the end");
    }
    for member in &mut members {
        member.process = member.place.start("log", member.place.with_flags(&member.flags));
    }
    let first_answer = async |path: &str, body: &'static str| {
        let answer = eventually("an answer", async || {
            let answer = members[0].http.request(Method::POST, path, body).await.ok()?;
            (answer.status == 200).then(|| answer.json())
        });
        assert_eq!(answer.await["header"]["revision"], "2", "{path}");
    };
    tokio::join!(
        first_answer("/v3/kv/range", r#"{"key":"YQ==","serializable":true}"#),
        first_answer("/v3/maintenance/status", "{}"),
        first_answer("/v3/maintenance/hashkv", "{}"),
    );
}

#[tokio::test]
async fn a_certificate_serves_as_the_public_key_for_tokens() {
    let place = Place::new();
    let authority = Authority::new(place.0.path(), "ca");
    let files = authority.issue("tokens", |_| {});
    let flag = format!("--auth-token=jwt,sign-method=ES384,priv-key={},pub-key=", files.key());
    let unrelated = format!("{} {flag}{}", member::alone(&member::free_url()), authority.file());
    member::assert_refused(place.with_flags(&unrelated), 1, "do not belong together");
    let mut member = Served::alone(&format!("--bcrypt-cost=4 {flag}{}", files.cert())).await;
    member.client.user_add("root", "secret", None).await.expect("a user");
    member.client.user_grant_role("root", "root").await.expect("a role");
    member.client.auth_enable().await.expect("users are on");
    let login =
        member.call("auth/authenticate", json!({"name": "root", "password": "secret"})).await;
    for (token, status) in [(login["token"].as_str().expect("a token"), 200), ("a.b.c", 401)] {
        let answer =
            member.call_with(("Grpc-Metadata-token", token), "kv/put", json!({"key": "YQ=="}));
        assert_eq!(answer.await.0, status, "{token}");
    }
}
