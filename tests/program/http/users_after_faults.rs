//! Tokens and passwords after a crash, after a restore, and on a member without a leader.

use std::fs;

use metastore::proto::{
    PASSWORD_METADATA,
    etcdserverpb::{PutRequest, RangeRequest, kv_client::KvClient},
};
use tonic::{Request, metadata::MetadataMap, transport::Channel};

use super::{
    Server,
    process::{Cluster, eventually, metastore, refusal, report},
    users::{LOGIN, ROOT, enable_users, log_in},
    wire::Port,
};
use crate::cluster::doubt::with_early_copy;

/// Runs a command of the client as root, against the member at `url`.
fn as_root(url: &str, command: &[&str]) -> String {
    report(&[command, &["--endpoints", url, "--user", "root:secret"]].concat())
}

/// Leaves member 1 of two with users and without a leader.
async fn enable_users_and_lose_quorum(cluster: &mut Cluster) {
    let port = Port(cluster.node(1).client_port());
    enable_users(port).await;
    port.send("GET", "/missing", &[LOGIN], b"").await.is(404);
    cluster.node_mut(2).kill();
    eventually("the leader is lost", async || {
        let status = port.send("GET", "/-/status", &[LOGIN], b"").await.json();
        (status["leader_id"] == 0).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_replay_of_the_log_brings_no_token_back() {
    let mut server = Server::start().await;
    let port = server.port();
    enable_users(port).await;
    // The commit index on disk may end before the last login.
    let tokens = [log_in(port, ROOT).await, log_in(port, ROOT).await];
    server.node.kill();
    server.node.start().await;
    let new = log_in(port, ROOT).await;
    port.send("PUT", "/a", &[("Authorization", &new)], b"1").await.is(204);
    for token in tokens {
        port.send("GET", "/a", &[("Authorization", &token)], b"").await.is(401);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_password_ends_a_signed_token_from_before_a_restore() {
    let mut cluster = Cluster::new(1);
    let [key, file, data] =
        ["key", "backup.db", "data"].map(|name| cluster.dir().join(name).display().to_string());
    fs::write(&key, "the secret of all members").expect("a key");
    let node = cluster.node_mut(1);
    node.set("--auth-token", format!("jwt,sign-method=HS256,priv-key={key}"));
    node.start().await;
    let port = Port(node.client_port());
    let url = node.http().url().to_owned();
    enable_users(port).await;
    as_root(&url, &["snapshot", "save", &file]);
    for role in ["a", "b"] {
        as_root(&url, &["role", "add", role]);
    }
    let token = log_in(port, ROOT).await;
    let root = [("Authorization", token.as_str())];
    node.stop().await;
    node.wipe();
    report(&["snapshot", "restore", &file, "--data-dir", &data, "--cluster", &node.peer_url()]);
    node.start().await;
    port.send("PUT", "/a", &root, b"1").await.is(204);

    // The auth revision stays below the token's, then reaches it, and then passes it.
    let new_password = r#"{"name":"root","password":"new"}"#;
    let mut newest = log_in(port, ROOT).await;
    for _ in 0..3 {
        let admin = [("Authorization", newest.as_str())];
        port.send("POST", "/v3/auth/user/changepw", &admin, new_password.as_bytes()).await.is(200);
        port.send("GET", "/a", &root, b"").await.is(401);
        let put = port.send("POST", "/v3/kv/put", &root, br#"{"key":"YQ=="}"#).await;
        assert_eq!(put.json()["message"], "etcdserver: revision of auth store is old");
        newest = log_in(port, new_password).await;
        port.send("GET", "/a", &[("Authorization", &newest)], b"").await.is(200);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_password_is_enough_to_examine_read_and_save_a_member_in_doubt() {
    let mut cluster = with_early_copy().await;
    let port = Port(cluster.node(2).client_port());
    enable_users(port).await;
    port.send("GET", "/key", &[LOGIN], b"").await.is(200);
    cluster.node_mut(1).spawn();
    eventually("member 2 is in doubt", async || {
        let status = port.send("GET", "/-/status", &[LOGIN], b"").await.json();
        (status["doubt"].is_string() && status["leader_id"] == 0).then_some(())
    })
    .await;

    let url = cluster.http(2).url();
    let status = metastore(&["status", "--endpoints", url, "--user", "root:secret"]);
    let notes = String::from_utf8_lossy(&status.stderr);
    assert!(!status.status.success() && notes.contains("member 2 is in doubt"), "{notes}");
    assert_eq!(as_root(url, &["get", "key", "--stale"]).trim(), "value");
    assert!(as_root(url, &["export", "--stale"]).contains("\"key\""));
    let file = cluster.dir().join("last.db").display().to_string();
    assert!(as_root(url, &["snapshot", "save", &file]).contains("1 records of keys"));

    let why = refusal(&["get", "key", "--stale", "--endpoints", url, "--user", "root:wrong"]);
    assert!(why.contains("check --user and the password"), "{why}");
    let parts = ["request denied", "user: root", "KV/Range"];
    let is_denial = |line: &str| parts.iter().all(|part| line.contains(part));
    cluster.node(2).wait_log_line("the denial", is_denial).await;
}

#[tokio::test]
async fn a_password_in_a_call_counts_only_for_reading() {
    let server = Server::start().await;
    enable_users(server.port()).await;
    let url = Channel::from_shared(server.node.http().url().to_owned()).expect("a URL");
    let mut client = KvClient::new(url.connect().await.expect("a connection"));
    let mut metadata = MetadataMap::new();
    metadata.insert(PASSWORD_METADATA, LOGIN.1.parse().expect("a value"));

    let mut put = Request::new(PutRequest { key: "a".into(), ..PutRequest::default() });
    put.metadata_mut().clone_from(&metadata);
    let refused = client.put(put).await.expect_err("a write needs a login");
    assert_eq!(refused.message(), "etcdserver: user name is empty");
    let mut range = Request::new(RangeRequest { key: "a".into(), ..RangeRequest::default() });
    *range.metadata_mut() = metadata;
    assert_eq!(client.range(range).await.expect("a read").into_inner().count, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_without_a_leader_is_the_last_to_judge_a_password() {
    // A login that waited for a leader would outlast the client.
    let mut former = Cluster::start_with(2, &[("--request-timeout", "60s")]).await;
    former.http(1).put("key", "old").await;
    enable_users_and_lose_quorum(&mut former).await;
    let leaderless = former.http(1).url();
    assert_eq!(as_root(leaderless, &["get", "key", "--stale"]).trim(), "old");

    // This server stands for the other members, which have gone on with a new password.
    let server = Server::start().await;
    let port = server.port();
    port.put("/key", "new").await.is(204);
    enable_users(port).await;
    let token = log_in(port, ROOT).await;
    let change = br#"{"name":"root","password":"new"}"#;
    port.send("POST", "/v3/auth/user/changepw", &[("Authorization", &token)], change).await.is(200);

    let both = format!("--endpoints={leaderless},{}", server.node.http().url());
    assert_eq!(report(&["get", "key", "--stale", &both, "--user=root:new"]).trim(), "new");
    let file = former.dir().join("backup.db").display().to_string();
    for command in [["get", "key", "--stale"], ["snapshot", "save", &file]] {
        let why = refusal(&[&command[..], &[&both, "--user=root:secret"]].concat());
        assert!(why.contains("authentication failed"), "{why}");
    }
    report(&["snapshot", "save", &file, &both, "--user=root:new"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn of_members_without_a_leader_the_newest_is_saved() {
    // Each cluster stands for a member that is cut off from the other.
    let mut clusters = [Cluster::start(2).await, Cluster::start(2).await];
    for number in 0..20 {
        clusters[1].http(1).put(&format!("key-{number}"), "value").await;
    }
    for cluster in &mut clusters {
        enable_users_and_lose_quorum(cluster).await;
    }
    let both = format!("{},{}", clusters[0].http(1).url(), clusters[1].http(1).url());
    let file = clusters[0].dir().join("backup.db").display().to_string();
    let saved = as_root(&both, &["snapshot", "save", &file]);
    assert!(saved.contains("20 records of keys"), "{saved}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_password_is_enough_to_read_and_save_a_learner() {
    let mut cluster = Cluster::start(1).await;
    let peer_url = cluster.prepare_joiner(2).peer_url();
    cluster.http(1).add_member(2, &peer_url, true).await;
    cluster.node_mut(2).spawn();
    cluster.http(1).put("key", "value").await;
    assert_eq!(cluster.http(2).get("key").await.as_deref(), Some("value"));
    enable_users(Port(cluster.node(1).client_port())).await;
    // A member ignores passwords until it has applied that, which this read awaits.
    let port = Port(cluster.node(2).client_port());
    port.get("/key").await.is(401);
    port.send("GET", "/key", &[LOGIN], b"").await.is(200);

    let learner = cluster.http(2).url();
    assert_eq!(as_root(learner, &["get", "key", "--stale"]).trim(), "value");
    let dir = cluster.dir().join("back-ups").display().to_string();
    let save = ["snapshot", "save", "--dir", &dir];
    assert!(as_root(learner, &save).contains("1 records of keys"));
    let voter = cluster.http(1).url();
    let saved = as_root(&format!("{learner},{voter}"), &save);
    assert!(saved.contains(voter) && !saved.contains("may lack"), "{saved}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_password_is_enough_to_read_a_member_that_is_losing_its_leader() {
    // A login that waited for a leader would outlast the client.
    let mut cluster = Cluster::start_with(2, &[("--request-timeout", "60s")]).await;
    cluster.http(1).put("key", "value").await;
    let port = Port(cluster.node(1).client_port());
    enable_users(port).await;
    port.send("GET", "/key", &[LOGIN], b"").await.is(200);
    // Its connections stay open, so member 1 still knows a leader when the login comes.
    cluster.node_mut(2).pause();
    let read = as_root(cluster.http(1).url(), &["get", "key", "--stale", "--timeout=30s"]);
    assert_eq!(read.trim(), "value");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_login_passes_over_members_without_a_leader() {
    // This cluster stands for members that are cut off. Logins that waited there would outlast the client.
    let mut cut_off = Cluster::start_with(2, &[("--request-timeout", "60s")]).await;
    enable_users_and_lose_quorum(&mut cut_off).await;
    let working = Cluster::start(1).await;
    enable_users(Port(working.node(1).client_port())).await;
    let leaderless = [cut_off.http(1).url(); 4].join(",");
    as_root(
        &format!("{leaderless},{}", working.http(1).url()),
        &["put", "k", "v", "--timeout=20s"],
    );

    let put = ["put", "k", "v", "--user=root:secret", "--timeout=3s", "--endpoints", &leaderless];
    let why = refusal(&put);
    assert!(why.contains("no leader"), "{why}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_login_outlasts_an_election() {
    let mut cluster = Cluster::start(2).await;
    enable_users_and_lose_quorum(&mut cluster).await;
    let urls = [1, 2].map(|id| cluster.http(id).url()).join(",");
    cluster.node_mut(2).spawn();
    as_root(&urls, &["put", "k", "v", "--timeout=60s"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_without_a_leader_does_not_say_whether_users_are_on() {
    let mut cluster = Cluster::start(2).await;
    enable_users_and_lose_quorum(&mut cluster).await;
    Port(cluster.node(1).client_port()).post("/v3/auth/status", "{}").await.is(503);
}
