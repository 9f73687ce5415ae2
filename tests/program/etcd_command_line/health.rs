//! Tests of the pages and calls that scripts wait for while a member joins.

use std::{
    io::{Read as _, Write as _},
    net::TcpStream,
    os::unix::net::UnixDatagram,
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use metastore::proto::grpc::health::v1::{
    HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient,
};
use rand::distr::{Alphanumeric, SampleString as _};
use reqwest::Method;
use serde_json::json;
use tonic::transport::Channel;

use crate::etcd_command_line::{
    Running,
    member::READY,
    process::{DEADLINE, eventually, json_lines, metastore},
    site::Site,
    wait_for,
};

/// The leader promotes a member with a heartbeat, so this leaves time to see the learner.
const SLOW: [&str; 2] = ["--heartbeat-interval=600", "--election-timeout=3000"];

/// Sign from which a script concludes that a member is healthy.
#[derive(Debug, Clone, Copy)]
enum Sign {
    Page(&'static str),
    /// The read of `etcdctl endpoint health`.
    Read,
    GrpcCheck,
    GrpcWatch,
    ListedAsStarted,
    LogLine,
    Systemd,
}

/// Cluster of `m0`, and `m1` that was added to it and has just been started.
struct Joining {
    site: Site,
    systemd: UnixDatagram,
    _members: [Running; 2],
}

impl Joining {
    async fn start(is_learner: bool, cluster_state: &str) -> Self {
        let site = Site::new();
        let first = site.serve(0, &SLOW).await;
        let request = json!({"peerURLs": [site.peer_url(1)], "isLearner": is_learner});
        site.call(0, "cluster/member/add", request).await;
        let socket = site.place.path("notify");
        let systemd = UnixDatagram::bind(&socket).expect("a socket");
        systemd.set_nonblocking(true).expect("a socket");
        let mut command = site.place.etcd(&site.flags(1));
        command.args(SLOW).arg(site.cluster(2)).args(["--initial-cluster-state", cluster_state]);
        command.env("NOTIFY_SOCKET", socket);
        let second = site.place.start("log-1", command);
        Self { site, systemd, _members: [first, second] }
    }

    async fn grpc(&self) -> Option<HealthClient<Channel>> {
        let channel = Channel::from_shared(self.site.client_url(1)).ok()?.connect().await.ok()?;
        Some(HealthClient::new(channel))
    }

    async fn shows(&self, sign: Sign) -> Option<()> {
        let endpoint = self.site.endpoint(1);
        let is_shown = match sign {
            Sign::Page(path) => endpoint.request(Method::GET, path, "").await.ok()?.status == 200,
            Sign::Read => {
                let read = endpoint.request(Method::POST, "/v3/kv/range", r#"{"key":"YQ=="}"#);
                read.await.ok()?.status == 200
            }
            Sign::GrpcCheck => {
                let answer = self.grpc().await?.check(HealthCheckRequest::default()).await.ok()?;
                answer.get_ref().status() == ServingStatus::Serving
            }
            Sign::GrpcWatch => {
                let answers = self.grpc().await?.watch(HealthCheckRequest::default()).await;
                let mut answers = answers.ok()?.into_inner();
                while answers.message().await.ok()??.status() != ServingStatus::Serving {}
                true
            }
            Sign::ListedAsStarted => {
                let list = self.site.call(0, "cluster/member/list", json!({})).await;
                list["members"].as_array()?.iter().any(|member| member["name"] == "m1")
            }
            Sign::LogLine => self.site.log(1).contains(READY),
            Sign::Systemd => self.systemd.recv(&mut [0; 64]).is_ok(),
        };
        is_shown.then_some(())
    }

    /// Waits for a sign. Returns whether the member that gave it then knows of a learner.
    async fn has_learner_at(&self, sign: Sign) -> bool {
        eventually(&format!("{sign:?}"), async || self.shows(sign).await).await;
        let witness = usize::from(!matches!(sign, Sign::ListedAsStarted));
        let list = self.site.endpoint(witness).expect(200, Method::GET, "/-/members", "").await;
        let members = list.json()["members"].as_array().expect("members").clone();
        assert_eq!(members.len(), 2, "{sign:?} came before the data");
        members.iter().any(|member| member["learner"] == true)
    }
}

/// Signs that a learner gives too, if it was added as one.
const OF_LEARNERS: [Sign; 8] = [
    Sign::Page("/health"),
    Sign::Page("/health?serializable=true&exclude=NOSPACE"),
    Sign::Page("/readyz?exclude=non_learner"),
    Sign::GrpcCheck,
    Sign::GrpcWatch,
    Sign::ListedAsStarted,
    Sign::LogLine,
    Sign::Systemd,
];

const OF_VOTERS: [Sign; 5] = [
    Sign::Page("/readyz"),
    Sign::Page("/readyz/non_learner"),
    Sign::Page("/-/health"),
    Sign::Page("/-/readyz"),
    Sign::Read,
];

#[tokio::test]
async fn a_member_that_was_added_as_a_voter_is_healthy_only_with_its_vote() {
    let joining = &Joining::start(false, "existing").await;
    let signs = OF_LEARNERS.into_iter().chain(OF_VOTERS);
    let seen = join_all(signs.map(async |sign| (sign, joining.has_learner_at(sign).await))).await;
    let early: Vec<_> = seen.into_iter().filter(|(_, has_learner)| *has_learner).collect();
    assert!(early.is_empty(), "{early:?}");
}

/// The error of a learner would end a client's watches for good.
#[tokio::test]
async fn a_member_that_was_added_as_a_voter_refuses_calls_only_as_unavailable() {
    let joining = Joining::start(false, "existing").await;
    let endpoint = joining.site.endpoint(1);
    eventually("a write", async || {
        let reply = endpoint.request(Method::POST, "/v3/kv/put", r#"{"key":"YQ=="}"#).await.ok()?;
        assert!(reply.status == 200 || reply.status == 503, "{}", reply.text());
        (reply.status == 200).then_some(())
    })
    .await;
}

#[tokio::test]
async fn an_added_member_with_the_flags_of_a_founder_gives_no_sign() {
    let joining = Joining::start(false, "new").await;
    joining.site.place.logged("log-1", "cluster ID mismatch").await;
    wait_for(&joining.site.endpoint(1), "/livez").await;
    for sign in [Sign::Page("/health?serializable=true"), Sign::GrpcCheck, Sign::Systemd] {
        assert_eq!(joining.shows(sign).await, None, "{sign:?}");
    }
}

#[tokio::test]
async fn a_member_that_cannot_join_greets_late() {
    let joining = Joining::start(false, "new").await;
    wait_for(&joining.site.endpoint(1), "/livez").await;
    joining.site.place.logged("log-1", "cluster ID mismatch").await;
    let url = joining.site.client_url(1);
    let started = Instant::now();
    let mut socket = TcpStream::connect(url.trim_start_matches("http://")).expect("a connection");
    socket.set_read_timeout(Some(DEADLINE)).expect("a socket");
    socket.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").expect("send the preface");
    socket.read_exact(&mut [0]).expect("a greeting");
    // A lower bound holds on a machine of any speed.
    assert!(started.elapsed() > Duration::from_millis(500));
}

#[tokio::test]
async fn a_member_that_was_added_as_a_learner_is_healthy_but_not_ready() {
    let joining = Joining::start(true, "existing").await;
    wait_for(&joining.site.endpoint(1), "/livez").await;
    for sign in OF_LEARNERS {
        assert!(joining.has_learner_at(sign).await, "{sign:?}");
    }
    for sign in OF_VOTERS {
        assert_eq!(joining.shows(sign).await, None, "{sign:?}");
    }
}

/// Starts two of three founders, which need half a minute to send a snapshot. Tests end long before.
async fn founders_with_slow_snapshots(site: &Site) -> [Running; 2] {
    let flags = [
        &site.cluster(3),
        "--snapshot-send-rate=1MiB",
        "--snapshot-count=5",
        "--snapshot-catchup-entries=2",
    ];
    let founders = [0, 1].map(|member| site.start(member, &flags));
    wait_for(&site.endpoint(0), "/health").await;
    for number in 0..30 {
        let value = Alphanumeric.sample_string(&mut rand::rng(), 1 << 20);
        site.endpoint(0).put(&number.to_string(), &value).await;
    }
    for member in 0..2 {
        let is_truncated = async || {
            let status = site.endpoint(member).try_status().await?;
            (status["first_index"].as_u64()? > 2).then_some(())
        };
        eventually("a truncated log", is_truncated).await;
    }
    founders
}

#[tokio::test(flavor = "multi_thread")]
async fn status_names_a_voter_that_has_not_received_the_data() {
    let site = Site::new();
    let _founders = founders_with_slow_snapshots(&site).await;
    let _late = site.start(2, &[&site.cluster(3), "--initial-cluster-state=existing"]);

    let notes = eventually("the late founder's row", async || {
        let output = metastore(&["status", "-o", "json", "--endpoints", &site.client_url(0)]);
        let mut rows = json_lines(&String::from_utf8_lossy(&output.stdout));
        rows.retain(|row| row["awaits_data"] == true);
        (rows.len() == 1 && rows[0]["name"] == "m2").then_some(output.stderr)
    })
    .await;
    let notes = String::from_utf8_lossy(&notes);
    assert!(notes.contains("has not received the data yet, so it gives no vote"), "{notes}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_founder_is_not_healthy_while_it_copies_the_data() {
    let site = Site::new();
    let _founders = founders_with_slow_snapshots(&site).await;
    let _late = site.start(2, &[&site.cluster(3)]);

    let late = site.endpoint(2);
    site.logged(2, "following member").await;
    for page in ["/health?serializable=true", "/readyz?exclude=linearizable_read"] {
        let reply = late.request(Method::GET, page, "").await.expect("an answer");
        assert_eq!(reply.status, 503, "{page}");
    }
    assert!(!site.log(2).contains(READY), "{}", site.log(2));
}

#[tokio::test]
async fn a_removed_member_that_stays_up_is_not_serving_and_says_why() {
    let site = Site::new();
    let _first = site.serve(0, &["--auto-replace", &site.cluster(1)]).await;
    let joining = ["--auto-replace", &site.cluster(2), "--initial-cluster-state=existing"];
    let _second = site.serve(1, &joining).await;
    let id = site.endpoint(1).try_status().await.expect("a status")["id"].to_string();
    let removal = json!({"ID": id.trim_matches('"')});
    let remove = async || site.call(0, "cluster/member/remove", removal.clone()).await;
    eventually("the removal", async || remove().await["header"].is_object().then_some(())).await;
    site.logged(1, "stop it, or start it again").await;

    let channel = Channel::from_shared(site.client_url(1)).expect("a URL").connect_lazy();
    let answer = HealthClient::new(channel).check(HealthCheckRequest::default()).await;
    assert_eq!(answer.expect("an answer").get_ref().status(), ServingStatus::NotServing);
    let refusal = site.call(1, "kv/put", json!({"key": "a2V5"})).await.to_string();
    assert!(refusal.contains("was removed"), "{refusal}");
    for line in ["get key", "snapshot save backup.db --user root:secret"] {
        let line = format!("{line} --endpoints {}", site.client_url(1));
        let advice = site.tool(env!("CARGO_BIN_EXE_metastore"), &line).expect_err("a refusal");
        assert!(advice.contains("was removed") && !advice.contains("wait for it"), "{advice}");
    }
}
