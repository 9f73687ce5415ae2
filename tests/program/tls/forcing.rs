//! `--force-new-cluster` on a member that only a certificate keeps from its cluster.

use std::{fs, path::PathBuf};

use rcgen::SanType;

use super::{
    authority::{Authority, Files, expired, numbered},
    peers::{certified_cluster, certify, list},
    process::Cluster,
};
use crate::cluster::{addresses::with_named_peers, forcing::assert_force_is_refused};

/// Starts member 3 with the flag, which it must refuse because of this failure.
async fn force_in_vain(cluster: &mut Cluster, failure: &str) {
    let node = cluster.node_mut(3);
    node.set("--force-new-cluster", "true");
    node.spawn();
    assert_force_is_refused(node, failure).await;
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
    force_in_vain(&mut cluster, "expired certificate").await;

    // They close the connection after the handshake, without an alert.
    authority.issue("member-3", |params| {
        params.subject_alt_names = vec![SanType::IpAddress([10, 0, 0, 9].into())];
    });
    force_in_vain(&mut cluster, "https://127.0.0.1").await;

    // Member 3 refuses their certificates, as if it had missed a change of the authority.
    let elsewhere = tempfile::tempdir().expect("a temporary directory");
    let former = Authority::new(elsewhere.path(), "former");
    certify(&mut cluster, 3, &former, &former.issue("member-3", |_| {}));
    force_in_vain(&mut cluster, "unknown authority").await;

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
    force_in_vain(&mut cluster, "expired certificate").await;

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

/// Issues a certificate with this serial number, and with only the host names of three members.
fn issue_for_hosts(authority: &Authority, serial: u8) -> Files {
    let host = |id| SanType::DnsName(format!("store-{id}").try_into().expect("a host name"));
    authority.issue(&format!("store-{serial}"), |params| {
        params.subject_alt_names = [1, 2, 3].map(host).into();
        numbered(serial)(params);
    })
}

/// Starts three members that share the certificate 7. Returns them with their authority and the hosts file
/// of member 3, or `None` if members cannot have host names of their own here.
async fn cluster_with_host_names() -> Option<(Cluster, Authority, PathBuf)> {
    let mut cluster = Cluster::new(3);
    let authority = Authority::new(cluster.dir(), "ca");
    let files = issue_for_hosts(&authority, 7);
    let url = |id| format!("https://store-{id}:{}", cluster.node(id).peer_port);
    let list = [1, 2, 3].map(url).join(",");
    (1..=3).for_each(|id| certify(&mut cluster, id, &authority, &files));
    let hosts =
        with_named_peers(&mut cluster, &list, "127.0.0.1 store-1 store-2 store-3\n")?.pop()?;
    cluster.start_all().await;
    Some((cluster, authority, hosts))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_force_is_refused_beside_callers_whose_addresses_dns_does_not_confirm() {
    let Some((mut cluster, _, hosts)) = cluster_with_host_names().await else { return };
    cluster.node_mut(3).stop().await;
    cluster.http(1).put("key", "missed by member 3").await;

    // Calls come from 127.0.0.1, which is no longer the address of any name in the certificate.
    fs::write(&hosts, "127.0.0.2 store-3\n").expect("take the names of the peers away");
    cluster.node_mut(3).set("--peer-host", "0.0.0.0");
    // Gives peers on a busy machine enough time to call.
    cluster.node_mut(3).set("--election-timeout", "5s");
    force_in_vain(&mut cluster, r#"from 127.0.0.1 with a certificate for ["store-1""#).await;
    cluster.node_mut(3).unset("--election-timeout");
    cluster.http(1).put("key", "the majority goes on").await;

    // Member 3 still refuses the call with which it asks its own URL.
    (1..=2).for_each(|id| cluster.node_mut(id).kill());
    cluster.node_mut(3).set("--force-new-cluster", "true");
    cluster.node_mut(3).start().await;
    cluster.http(3).put("key", "forced").await;
    cluster.node(3).wait_log("does not match any of DNSNames").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_caller_with_a_revoked_certificate_prevents_no_force() {
    let Some((mut cluster, authority, hosts)) = cluster_with_host_names().await else { return };
    (2..=3).for_each(|id| cluster.node_mut(id).kill());

    // The address of member 1 would not be confirmed either.
    fs::write(&hosts, "127.0.0.2 store-3\n").expect("take the names of the peers away");
    certify(&mut cluster, 3, &authority, &issue_for_hosts(&authority, 3));
    let node = cluster.node_mut(3);
    node.set("--peer-crl-file", authority.revoke(&[7], false));
    node.set("--peer-host", "0.0.0.0");
    node.set("--force-new-cluster", "true");
    node.start().await;
    node.wait_log("certificate serial 7 revoked").await;
    cluster.http(3).put("key", "forced").await;
}
