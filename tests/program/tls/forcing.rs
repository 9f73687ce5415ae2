//! `--force-new-cluster` on a member that only a certificate keeps from its cluster.

use super::{
    authority::{Authority, expired},
    peers::{certified_cluster, certify, list},
    process::{Cluster, DEADLINE},
};

/// Starts member 3 with the flag, which it must refuse because of this failure.
async fn assert_force_is_refused(cluster: &mut Cluster, failure: &str) {
    let node = cluster.node_mut(3);
    node.set("--force-new-cluster", "true");
    node.spawn();
    assert_eq!(node.wait_exit(DEADLINE).await, Some(1), "{}", node.log());
    let line = node.failure();
    assert!(line.contains("a majority of the cluster may run") && line.contains(failure), "{line}");
    node.unset("--force-new-cluster");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_force_is_refused_beside_a_majority_that_a_certificate_hides() {
    let (mut cluster, authority) = certified_cluster();
    cluster.start_all().await;
    cluster.node_mut(3).stop().await;
    cluster.http(1).put("key", "missed by member 3").await;

    // The peers refuse this certificate in the handshake.
    authority.issue("member-3", expired);
    assert_force_is_refused(&mut cluster, "expired certificate").await;

    // They close the connection after the handshake, without an alert.
    authority.issue("member-3", |params| {
        params.subject_alt_names = vec![rcgen::SanType::IpAddress([10, 0, 0, 9].into())];
    });
    assert_force_is_refused(&mut cluster, "https://127.0.0.1").await;

    // Member 3 refuses their certificates, as if it had missed a change of the authority.
    let elsewhere = tempfile::tempdir().expect("a temporary directory");
    let former = Authority::new(elsewhere.path(), "former");
    certify(&mut cluster, 3, &former, &former.issue("member-3", |_| {}));
    assert_force_is_refused(&mut cluster, "unknown authority").await;

    certify(&mut cluster, 3, &authority, &authority.issue("member-3", |_| {}));
    cluster.node_mut(3).start().await;
    assert_eq!(cluster.http(3).get("key").await.as_deref(), Some("missed by member 3"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_a_certificate_hides_prevents_a_force_until_it_is_stopped() {
    let (mut cluster, authority) = certified_cluster();
    cluster.start_all().await;
    (2..=3).for_each(|id| cluster.node_mut(id).kill());
    authority.issue("member-3", expired);
    assert_force_is_refused(&mut cluster, "expired certificate").await;

    cluster.node_mut(1).kill();
    cluster.node_mut(3).set("--force-new-cluster", "true");
    cluster.node_mut(3).start().await;
    cluster.http(3).put("key", "forced").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_on_the_port_of_a_dead_peer_does_not_prevent_its_own_force() {
    let hosts = [("127.0.0.1", "127.0.0.1"), ("0.0.0.0", "127.0.0.1"), ("127.0.0.1", "localhost")];
    for (host, listed_host) in hosts {
        let (mut cluster, authority) = certified_cluster();
        let list = list(&cluster, "https").replace("127.0.0.1", listed_host);
        (1..=3).for_each(|id| cluster.node_mut(id).set("--cluster", list.clone()));
        cluster.start_all().await;
        (1..=3).for_each(|id| cluster.node_mut(id).kill());
        authority.issue("member-3", expired);
        let listener = format!("{host}:{}", cluster.node(2).peer_port);
        let node = cluster.node_mut(3);
        node.set("--peer-host", listener);
        node.set("--force-new-cluster", "true");
        node.start().await;
        cluster.http(3).put("key", "forced").await;
    }
}
