//! Members whose URLs and certificates name only hosts, while these names have no addresses.

use std::{fs, path::PathBuf};

use rcgen::SanType;
use reqwest::Method;

use super::{
    authority::{Authority, Files},
    peers::certify,
    process::{Cluster, eventually},
};
use crate::cluster::addresses::{with_hosts, with_named_peers};

const HOSTS: &str = "127.0.0.1 localhost store-1 store-2 store-3\n";

/// Three connected members that can no longer look each other up.
struct Outage {
    cluster: Cluster,
    authority: Authority,
    list: String,
    hosts_files: Vec<PathBuf>,
}

impl Outage {
    /// Returns `None` if members cannot have host names of their own here.
    async fn begin() -> Option<Self> {
        let mut cluster = Cluster::new(3);
        let authority = Authority::new(cluster.dir(), "ca");
        let url = |id| format!("https://store-{id}:{}", cluster.node(id).peer_port);
        let list = [1, 2, 3].map(url).join(",");
        (1..=3).for_each(|id| certify(&mut cluster, id, &authority, &issue(&authority, id)));
        let hosts_files = with_named_peers(&mut cluster, &list, HOSTS)?;
        cluster.start_all().await;
        for id in 1..=3 {
            let is_connected = async || (streams_opened(&cluster, id) >= 4).then_some(());
            eventually("two streams to each peer", is_connected).await;
        }
        for file in &hosts_files {
            fs::write(file, "127.0.0.1 localhost\n").expect("take the names away");
        }
        Some(Self { cluster, authority, list, hosts_files })
    }
}

/// Writes or renews the certificate of a member.
fn issue(authority: &Authority, id: u64) -> Files {
    let name = format!("store-{id}");
    let host = SanType::DnsName(name.as_str().try_into().expect("a host name"));
    authority.issue(&name, |params| params.subject_alt_names = vec![host])
}

fn streams_opened(cluster: &Cluster, id: u64) -> usize {
    cluster.node(id).log().matches("established TCP streaming connection").count()
}

async fn write_through_all(cluster: &Cluster) {
    for id in cluster.live() {
        eventually(&format!("a write through member {id}"), async || {
            let reply = cluster.http(id).request(Method::PUT, "/key", "value").await.ok()?;
            (reply.status == 204).then_some(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn connected_members_renew_certificates_take_a_joiner_and_change_their_leader() {
    let Some(Outage { mut cluster, authority, list, .. }) = Outage::begin().await else { return };
    for id in 1..=3 {
        issue(&authority, id);
    }
    let dir = cluster.dir().to_owned();
    with_hosts(cluster.prepare_joiner(4), &dir, HOSTS);
    certify(&mut cluster, 4, &authority, &authority.issue("member-4", |_| {}));
    let url = format!("https://127.0.0.1:{}", cluster.node(4).peer_port);
    cluster.node_mut(4).set("--cluster", format!("{list},{url}"));
    let follower = cluster.others(cluster.leader().await)[0];
    cluster.http(follower).add_member(4, &url, false).await;
    // All streams are opened again, to present the joiner's incarnation.
    cluster.node_mut(4).start().await;
    write_through_all(&cluster).await;

    let leader = cluster.leader().await;
    cluster.node_mut(leader).kill();
    write_through_all(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_without_a_connection_is_checked_again() {
    let Some(Outage { mut cluster, hosts_files, .. }) = Outage::begin().await else { return };
    cluster.node_mut(3).kill();
    cluster.node(1).wait_log("failed to lookup address").await;
    fs::write(&hosts_files[2], HOSTS).expect("give the names back to member 3");
    cluster.node_mut(3).spawn();
    // Member 2 is still connected from the same address.
    let is_refusal = |line: &str| line.contains("any of DNSNames") && line.contains("store-3");
    cluster.node(1).wait_log_line("the refusal of member 3", is_refusal).await;

    for file in hosts_files {
        fs::write(file, HOSTS).expect("give the names back");
    }
    write_through_all(&cluster).await;
}
