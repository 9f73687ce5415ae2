//! What operators are told: the end of certificates, and a peer port that admits everybody.

use std::{process::Command, time::Duration};

use reqwest::Method;
use time::OffsetDateTime;

use super::{
    Server,
    authority::Authority,
    peers::{certify, list},
    process::{Cluster, eventually},
};

const DAY: Duration = Duration::from_hours(24);

#[tokio::test(flavor = "multi_thread")]
async fn the_end_of_each_certificate_is_in_the_log_the_metrics_and_the_status() {
    let mut server = Server::new();
    let soon = OffsetDateTime::now_utc() + 10 * DAY + DAY / 2;
    let later = soon + 100 * DAY;
    server.authority.issue("server", |params| params.not_after = soon);
    let peers = Authority::with(server.dir.path(), "peers", |params| params.not_after = later);
    server.node.set("--peer-trusted-ca-file", peers.file());
    server.node.start().await;
    server.node.wait_log("the certificate \"server\" expires soon").await;
    let has_metric = async |port: &str, kind: &str, end: OffsetDateTime| {
        let text = server.node.http().expect(200, Method::GET, "/-/metrics", "").await.text();
        let labels = format!("port=\"{port}\",kind=\"{kind}\",position=\"1\"");
        let end = end.unix_timestamp();
        text.contains(&format!("metastore_certificate_expiry_timestamp_seconds{{{labels}}} {end}"))
    };
    assert!(has_metric("client", "certificate", soon).await);
    assert!(has_metric("peer", "authority", later).await);
    let status = || {
        let output = Command::new(env!("CARGO_BIN_EXE_metastore"))
            .env_clear()
            .args(["status", "--endpoints", server.node.http().url()])
            .args(["--cacert", &server.authority.file()])
            .output()
            .expect("metastore runs");
        assert!(output.status.success(), "{output:?}");
        [output.stdout, output.stderr].map(|text| String::from_utf8(text).expect("text"))
    };
    let [table, notes] = status();
    assert!(table.contains("EXPIRES\n") && table.ends_with(" 10d\n"), "{table}");
    assert!(notes.contains("\"server\" of the client port expires in 10d"), "{notes}");

    server.authority.issue("server", |params| params.not_after = later);
    eventually("the new end", async || {
        has_metric("client", "certificate", later).await.then_some(())
    })
    .await;
    let [table, notes] = status();
    assert!(table.ends_with(" 110d\n") && notes.is_empty(), "{table}{notes}");
    assert!(!server.node.log().contains("\"peers\" expires"));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_authority_that_may_issue_nothing_gets_a_warning_at_the_start() {
    let mut server = Server::new();
    let unfit =
        Authority::with(server.dir.path(), "unfit", |params| params.is_ca = rcgen::IsCa::NoCa);
    unfit.issue("server", |_| {});
    server.node.set("--trusted-ca-file", unfit.file());
    server.node.spawn();
    server.node.wait_log("the authority admits nobody else").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn users_behind_an_open_peer_port_get_a_warning() {
    const WARNING: &str = "users are on, but the peer port admits everybody";
    let mut cluster = Cluster::new(3);
    let authority = Authority::new(cluster.dir(), "ca");
    let files = authority.issue("member", |_| {});
    let list = list(&cluster, "https");
    for id in 1..=3 {
        certify(&mut cluster, id, &authority, &files);
        cluster.node_mut(id).set("--cluster", list.clone());
    }
    cluster.node_mut(1).set("--peer-allow-plain-http", "true");
    cluster.start_all().await;
    assert!(!cluster.node(1).log().contains(WARNING), "users are off");
    for (path, body) in [
        ("user/add", r#"{"name":"root","password":"secret"}"#),
        ("user/grant", r#"{"user":"root","role":"root"}"#),
        ("enable", "{}"),
    ] {
        cluster.http(1).expect(200, Method::POST, &format!("/v3/auth/{path}"), body).await;
    }
    cluster.node(1).wait_log(WARNING).await;

    // At a start, too.
    cluster.node_mut(2).kill();
    cluster.node_mut(2).unset("--peer-trusted-ca-file");
    cluster.node_mut(2).spawn();
    cluster.node(2).wait_log(WARNING).await;
    assert!(!cluster.node(3).log().contains(WARNING), "its port is closed");
}
