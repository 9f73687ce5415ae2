//! Clusters whose members speak TLS to each other.

use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use reqwest::Method;

use super::{
    authority::{Authority, Files, numbered},
    process::{Cluster, DEADLINE, Endpoint, eventually},
};

/// Returns the peer URLs of a cluster of three, with this scheme.
pub fn list(cluster: &Cluster, scheme: &str) -> String {
    let urls = (1..=3).map(|id| format!("{scheme}://127.0.0.1:{}", cluster.node(id).peer_port));
    urls.collect::<Vec<_>>().join(",")
}

/// Gives a member its certificate for the next start.
pub fn certify(cluster: &mut Cluster, id: u64, authority: &Authority, files: &Files) {
    let node = cluster.node_mut(id);
    node.set("--peer-cert-file", files.cert());
    node.set("--peer-key-file", files.key());
    node.set("--peer-trusted-ca-file", authority.file());
}

/// Returns three members with TLS, not started, and their authority. The serial number of each
/// certificate is the id of its member.
pub fn certified_cluster() -> (Cluster, Authority) {
    let mut cluster = Cluster::new(3);
    let authority = Authority::new(cluster.dir(), "ca");
    let list = list(&cluster, "https");
    for id in 1..=3 {
        let files = authority.issue(&format!("member-{id}"), numbered(id));
        certify(&mut cluster, id.into(), &authority, &files);
        cluster.node_mut(id.into()).set("--cluster", list.clone());
    }
    (cluster, authority)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_without_a_valid_certificate_reaches_nothing() {
    let (mut cluster, authority) = certified_cluster();
    let list = list(&cluster, "https");
    cluster.start_all().await;
    cluster.http(1).put("key", "value").await;
    assert_eq!(cluster.http(3).get("key").await.as_deref(), Some("value"));

    let port = cluster.node(1).peer_port;
    let own = authority.issue("own", |_| {});
    let elsewhere = authority.issue("elsewhere", |params| {
        params.subject_alt_names = vec![rcgen::SanType::IpAddress([10, 0, 0, 9].into())];
    });
    let other = tempfile::tempdir().expect("a temporary directory");
    let stranger = Authority::new(other.path(), "ca").issue("member-2", |_| {});
    let hello = async |files: Option<&Files>| {
        let endpoint = Endpoint::secure(1, port, authority.client(files));
        endpoint.request(Method::GET, "/raft/founding", "").await.map(|reply| reply.status).ok()
    };
    assert_eq!(hello(Some(&own)).await, Some(200));
    for (files, reason) in [
        (None, "tls: client didn't provide a certificate"),
        (Some(&stranger), "certificate signed by unknown authority"),
        (Some(&elsewhere), "x509: certificate is valid for 10.0.0.9, not 127.0.0.1"),
    ] {
        assert_eq!(hello(files).await, None, "{reason}");
        cluster
            .node(1)
            .wait_log_line(reason, |line| {
                line.contains("rejected connection on peer endpoint") && line.contains(reason)
            })
            .await;
    }
    let plain = Endpoint::new(1, port).request(Method::GET, "/raft/founding", "").await;
    assert_eq!(plain.expect("an answer").status, 400);

    // A member that joins, with an https URL that is added at run time.
    let files = authority.issue("member-4", |_| {});
    cluster.prepare_joiner(4);
    certify(&mut cluster, 4, &authority, &files);
    let url = format!("https://127.0.0.1:{}", cluster.node(4).peer_port);
    cluster.node_mut(4).set("--cluster", format!("{list},{url}"));
    cluster.http(2).add_member(4, &url, false).await;
    cluster.node_mut(4).start().await;
    assert_eq!(cluster.http(4).get("key").await.as_deref(), Some("value"));
}

#[tokio::test(flavor = "multi_thread")]
async fn members_with_another_common_name_are_refused_on_both_sides() {
    let mut cluster = Cluster::new(3);
    let authority = Authority::new(cluster.dir(), "ca");
    let list = list(&cluster, "https");
    for id in 1..=3 {
        let name = if id == 3 { "other".to_owned() } else { format!("member-{id}") };
        let files = authority.issue(&name, |_| {});
        certify(&mut cluster, id, &authority, &files);
        let node = cluster.node_mut(id);
        node.set("--cluster", list.clone());
        node.set("--peer-cert-allowed-cn", "member-1,member-2");
    }
    cluster.spawn_all();
    let refused = "client certificate authentication failed";
    cluster.node(1).wait_log(refused).await;
    // With the right name, the same member founds the cluster with the others.
    cluster.node_mut(3).kill();
    for id in 1..=3 {
        cluster.node_mut(id).kill();
        cluster.node_mut(id).set("--peer-cert-allowed-cn", "member-1,member-2,other");
    }
    cluster.start_all().await;
    eventually("a write", async || {
        let reply = cluster.http(3).request(Method::PUT, "/key", "value").await.ok()?;
        (reply.status == 204).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn members_connect_with_a_separate_client_certificate() {
    let mut cluster = Cluster::new(3);
    let authority = Authority::new(cluster.dir(), "ca");
    let list = list(&cluster, "https");
    let server = authority.issue("server", |params| params.extended_key_usages = vec![ServerAuth]);
    let client = authority.issue("client", |params| params.extended_key_usages = vec![ClientAuth]);
    for id in 1..=3 {
        certify(&mut cluster, id, &authority, &server);
        let node = cluster.node_mut(id);
        node.set("--cluster", list.clone());
        node.set("--peer-client-cert-file", client.cert());
        node.set("--peer-client-key-file", client.key());
    }
    cluster.start_all().await;
    cluster.http(1).put("key", "value").await;
    assert_eq!(cluster.http(3).get("key").await.as_deref(), Some("value"));

    let node = cluster.node_mut(1);
    node.kill();
    node.set("--peer-client-key-file", server.key());
    for reason in ["correct --peer-client-cert-file", "without --peer-client-key-file"] {
        node.spawn();
        assert_ne!(node.wait_exit(DEADLINE).await, Some(0));
        assert!(node.failure().contains(reason), "{}", node.failure());
        node.unset("--peer-client-key-file");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_that_cannot_forward_is_unhealthy_until_it_can() {
    let (mut cluster, authority) = certified_cluster();
    cluster.start_all().await;
    // Member 3 has a working stream to each member that has led.
    for leader in [2, 1] {
        cluster.lead(leader).await;
        cluster.http(3).put("key", "value").await;
    }
    // Its open connections stay, and its new ones are refused.
    authority.issue("member-3", |params| {
        params.subject_alt_names = vec![rcgen::SanType::IpAddress([10, 0, 0, 9].into())];
    });
    cluster.lead(2).await;
    // The read shows that member 3 knows the new leader.
    assert_eq!(cluster.http(3).get("key").await.as_deref(), Some("value"));
    let write = cluster.http(3).request(Method::PUT, "/key", "other").await.expect("an answer");
    assert_eq!(write.status, 503);
    for page in ["/-/readyz", "/health", "/readyz"] {
        eventually(page, async || {
            let reply = cluster.http(3).request(Method::GET, page, "").await.ok()?;
            (reply.status == 503 && reply.text().contains("cannot be forwarded")).then_some(())
        })
        .await;
    }
    for page in ["/-/livez", "/livez", "/health?serializable=true"] {
        cluster.http(3).expect(200, Method::GET, page, "").await;
    }
    cluster.node_mut(3).wait_log("cannot be forwarded to the leader, member 2").await;

    // No write arrives to make it try again.
    authority.issue("member-3", |_| {});
    cluster.node_mut(3).wait_ready().await;
    cluster.node_mut(3).wait_log("forwarding no longer fails").await;
}
