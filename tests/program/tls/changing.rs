//! Change from http to https, member by member and under load.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use reqwest::Method;
use tokio::task::JoinHandle;

use super::{
    authority::Authority,
    peers::{certify, list},
    process::{Cluster, DEADLINE, Endpoint, eventually},
};
use crate::cluster::older_copies::assert_doubts;

/// Pause after a failed attempt to write.
const PAUSE: Duration = Duration::from_millis(10);

/// Writes keys one after another until `stop`, each to any member that takes it. Returns the number
/// of written keys.
async fn write(endpoints: Vec<Endpoint>, name: usize, stop: Arc<AtomicBool>) -> usize {
    let (mut written, mut attempts, mut since) = (0, name, Instant::now());
    while !stop.load(Ordering::Relaxed) {
        let endpoint = &endpoints[attempts % endpoints.len()];
        attempts += 1;
        let path = format!("/{name}/{written}");
        let reply = endpoint.request(Method::PUT, &path, "value").await;
        if reply.is_ok_and(|reply| reply.status == 204) {
            (written, since) = (written + 1, Instant::now());
        } else {
            assert!(since.elapsed() < DEADLINE, "no member takes key {written}");
            tokio::time::sleep(PAUSE).await;
        }
    }
    written
}

#[tokio::test(flavor = "multi_thread")]
async fn members_change_to_https_one_by_one_under_load() {
    let mut cluster = Cluster::start(3).await;
    let authority = Authority::new(cluster.dir(), "ca");
    let endpoints: Vec<_> =
        (1..=3).map(|id| Endpoint::new(id, cluster.node(id).client_port())).collect();
    let stop = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> = (0..4)
        .map(|name| tokio::spawn(write(endpoints.clone(), name, Arc::clone(&stop))))
        .collect();

    // First, each member gets its certificate. Then each gets the new URLs.
    for id in 1..=3 {
        let files = authority.issue(&format!("member-{id}"), |_| {});
        certify(&mut cluster, id, &authority, &files);
        cluster.node_mut(id).stop().await;
        cluster.node_mut(id).start().await;
    }
    let urls = list(&cluster, "https");
    for id in 1..=3 {
        cluster.node_mut(id).set("--cluster", urls.clone());
        cluster.node_mut(id).stop().await;
        cluster.node_mut(id).start().await;
    }
    eventually("https URLs", async || {
        let members = cluster.http(1).members().await;
        members.iter().all(|(_, url, _)| url.starts_with("https://")).then_some(())
    })
    .await;
    for id in 1..=3 {
        let plain = Endpoint::new(id, cluster.node(id).peer_port);
        eventually("the end of plain connections", async || {
            let reply = plain.request(Method::GET, "/raft/founding", "").await.ok()?;
            (reply.status == 400).then_some(())
        })
        .await;
    }
    finish(&cluster, writers, &stop).await;
}

/// Lists all members with this scheme, and checks after each change that all take writes.
async fn list_with(cluster: &Cluster, scheme: &str) {
    for (id, url) in (1..).zip(list(cluster, scheme).split(',')) {
        let body = format!("{{\"peer_url\":\"{url}\"}}");
        cluster.http(id).expect(204, Method::PUT, &format!("/-/members/{id}"), &body).await;
        for endpoint in cluster.endpoints() {
            endpoint.put("key", scheme).await;
        }
    }
}

async fn restart_all(cluster: &mut Cluster) {
    for id in 1..=3 {
        cluster.node_mut(id).kill();
    }
    cluster.start_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn https_urls_before_certificates_keep_the_quorum_and_can_be_taken_back() {
    let mut cluster = Cluster::start(3).await;
    list_with(&cluster, "https").await;
    cluster.node(1).wait_log("but it does not listen with TLS").await;
    list_with(&cluster, "http").await;
    list_with(&cluster, "https").await;
    restart_all(&mut cluster).await;
    cluster.http(2).put("key", "restarted").await;
    cluster.assert_same_state().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_joins_while_the_others_have_https_urls_but_no_certificates() {
    let mut cluster = Cluster::start(3).await;
    list_with(&cluster, "https").await;
    // The new member gets the list with its snapshot, before it has reached member 3.
    cluster.node_mut(3).kill();
    cluster.join(4, 1).await;
    cluster.node_mut(2).kill();
    cluster.node_mut(3).unset("--cluster");
    cluster.node_mut(3).set("--peer-host", "127.0.0.1");
    cluster.node_mut(3).start().await;
    cluster.lead(4).await;
    cluster.http(3).put("key", "joined").await;
    cluster.assert_same_state().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn plain_connections_end_only_once_tls_works_and_then_for_good() {
    let mut cluster = Cluster::start(3).await;
    list_with(&cluster, "https").await;
    // No member trusts another's certificate.
    for id in 1..=3 {
        let authority = Authority::new(cluster.dir(), &format!("ca-{id}"));
        let files = authority.issue(&format!("alone-{id}"), |_| {});
        certify(&mut cluster, id, &authority, &files);
    }
    restart_all(&mut cluster).await;
    cluster.http(2).put("key", "wrong certificates").await;

    let authority = Authority::new(cluster.dir(), "ca");
    let files = authority.issue("member", |_| {});
    for id in 1..=3 {
        certify(&mut cluster, id, &authority, &files);
    }
    restart_all(&mut cluster).await;
    for id in 1..=3 {
        let stored = cluster.node(id).data().join("reached-urls");
        eventually("the change is complete", async || {
            (!std::fs::read_to_string(&stored).ok()?.contains("http:")).then_some(())
        })
        .await;
    }
    restart_all(&mut cluster).await;
    let plain = Endpoint::new(1, cluster.node(1).peer_port);
    plain.expect(400, Method::GET, "/raft/founding", "").await;

    // The flags still name http URLs, but a member that has used TLS does not start without.
    let node = cluster.node_mut(1);
    node.kill();
    for option in ["--peer-cert-file", "--peer-key-file", "--peer-trusted-ca-file"] {
        node.unset(option);
    }
    node.spawn();
    assert_eq!(node.wait_exit(DEADLINE).await, Some(1));
    assert!(node.failure().contains("it has no certificate"), "{}", node.failure());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_former_https_url_never_accepts_plain_connections() {
    let mut cluster = Cluster::new(3);
    let authority = Authority::new(cluster.dir(), "ca");
    let files = authority.issue("member", |_| {});
    let urls = list(&cluster, "https");
    for id in 1..=3 {
        certify(&mut cluster, id, &authority, &files);
        cluster.node_mut(id).set("--cluster", urls.clone());
    }
    cluster.start_all().await;
    // The others do not find this plain socket, so they need the former URL.
    cluster.node_mut(2).set_prelude("mkdir -p hidden && cd hidden");
    cluster
        .http(2)
        .expect(204, Method::PUT, "/-/members/2", r#"{"peer_url":"unix://peers"}"#)
        .await;
    cluster.node_mut(2).stop().await;
    cluster.node_mut(2).start().await;
    cluster.node(2).wait_log("so it also listens at https://").await;
    let plain = Endpoint::new(2, cluster.node(2).peer_port);
    plain.expect(400, Method::GET, "/raft/founding", "").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forced_member_with_another_scheme_stops_the_former_members() {
    for (before, after) in [("http", "https"), ("https", "http")] {
        let mut cluster = Cluster::new(3);
        let authority = Authority::new(cluster.dir(), "ca");
        let files = authority.issue("member", |_| {});
        let urls = list(&cluster, before);
        for id in 1..=3 {
            if id == 1 || before == "https" {
                certify(&mut cluster, id, &authority, &files);
            }
            cluster.node_mut(id).set("--cluster", urls.clone());
        }
        cluster.start_all().await;
        (1..=3).for_each(|id| cluster.node_mut(id).kill());
        cluster.node_mut(1).set("--force-new-cluster", "true");
        cluster.node_mut(1).start().await;
        let moved = cluster.prepare_joiner(4).peer_url().replace("http", after);
        let body = format!("{{\"peer_url\":\"{moved}\"}}");
        cluster.http(1).expect(204, Method::PUT, "/-/members/1", &body).await;
        let survivor = cluster.node_mut(1);
        survivor.stop().await;
        survivor.set("--cluster", moved);
        survivor.start().await;

        (2..=3).for_each(|id| cluster.node_mut(id).spawn());
        for id in 2..=3 {
            assert_doubts(&cluster, id, "calls from 127.0.0.1").await;
        }
        cluster.http(1).put("key", "forced").await;
        // One case is enough for the wait until the last notice has expired.
        if after == "http" {
            cluster.node_mut(1).kill();
            cluster.http(2).put("key", "former").await;
        }
    }
}

/// Stops the writers, and checks that every acknowledged key is there.
async fn finish(cluster: &Cluster, writers: Vec<JoinHandle<usize>>, stop: &AtomicBool) {
    stop.store(true, Ordering::Relaxed);
    for (writer, name) in writers.into_iter().zip(0..) {
        let written = writer.await.expect("the writer goes on");
        assert!(written > 0, "writer {name}");
        for number in 0..written {
            let found = cluster.http(1 + number as u64 % 3).get(&format!("{name}/{number}")).await;
            assert_eq!(found.as_deref(), Some("value"), "key {number} of writer {name}");
        }
    }
    cluster.assert_same_state().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_change_to_https_under_load() {
    let mut cluster = Cluster::start(3).await;
    let authority = Authority::new(cluster.dir(), "ca");
    let files = authority.issue("member", |_| {});
    let plain: Vec<_> =
        (1..=3).map(|id| Endpoint::new(id, cluster.node(id).client_port())).collect();
    let stop = Arc::new(AtomicBool::new(false));
    let before = tokio::spawn(write(plain.clone(), 0, Arc::clone(&stop)));
    for id in 1..=3 {
        let node = cluster.node_mut(id);
        node.stop().await;
        node.set("--cert-file", files.cert());
        node.set("--key-file", files.key());
        node.set("--allow-plain-http", "true");
        node.use_tls(authority.client(None));
        node.start().await;
    }
    plain[0].put("still", "served").await;
    stop.store(true, Ordering::Relaxed);
    let stop = Arc::new(AtomicBool::new(false));
    let after = tokio::spawn(write(cluster.endpoints(), 1, Arc::clone(&stop)));
    for (id, plain) in (1..).zip(plain) {
        let node = cluster.node_mut(id);
        node.stop().await;
        node.unset("--allow-plain-http");
        node.start().await;
        plain.expect(400, Method::GET, "/still", "").await;
    }
    finish(&cluster, vec![before, after], &stop).await;
}
