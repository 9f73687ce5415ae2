//! `--force-new-cluster`: choosing the member, and forcing it while host names do not resolve.

use std::{fs, time::Duration};

use axum::Router;
use metastore::version::PROTOCOL;
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
};

use crate::cluster::{
    addresses::{with_hosts, with_named_peers},
    process::{Cluster, DEADLINE, Node, eventually},
};

/// Returns the routes of a peer without a common protocol.
fn newer_peer(answer_delay: Duration) -> Router {
    let protocol = [("x-metastore-protocol", (PROTOCOL.newest() + 1).to_string())];
    Router::new().fallback(async move || {
        tokio::time::sleep(answer_delay).await;
        protocol
    })
}

async fn listen_at(url: &str) -> TcpListener {
    TcpListener::bind(url.replace("http://", "")).await.expect("a free port")
}

/// Serves a peer without a common protocol at a URL. It closes its first `lost_calls` connections.
pub async fn serve_newer_peer(url: &str, answer_delay: Duration, lost_calls: usize) {
    let listener = listen_at(url).await;
    tokio::spawn(async move {
        for _ in 0..lost_calls {
            drop(listener.accept().await?);
        }
        axum::serve(listener, newer_peer(answer_delay)).await
    });
}

/// Awaits the end of a process, which must refuse its force with a line that names this cause.
pub async fn assert_force_is_refused(node: &mut Node, cause: &str) {
    assert_eq!(node.wait_exit(DEADLINE).await, Some(1), "{}", node.log());
    let line = node.failure();
    assert!(line.contains("a majority of the cluster may run") && line.contains(cause), "{line}");
}

#[tokio::test]
async fn a_force_waits_for_a_slow_peer_also_if_its_own_host_name_resolves_late() {
    let mut cluster = Cluster::start(2).await;
    (1..=2).for_each(|id| cluster.node_mut(id).kill());
    serve_newer_peer(&cluster.node(2).peer_url(), Duration::from_millis(2500), 0).await;
    let dir = cluster.dir().to_owned();
    let node = cluster.node_mut(1);
    let Some(hosts) = with_hosts(node, &dir, "127.0.0.1 localhost\n") else { return };
    node.set("--peer-host", "store-1");
    node.set("--election-timeout", "5s");
    node.set("--force-new-cluster", "true");
    node.spawn();
    node.wait_log("host name to resolve").await;
    fs::write(hosts, "127.0.0.1 localhost store-1\n").expect("make the name known");
    assert_force_is_refused(node, "cannot be asked").await;
    // A script would have taken the flag off.
    assert!(!node.log().contains("listening for clients"), "{}", node.log());
}

#[tokio::test]
async fn a_force_is_refused_beside_callers_whose_names_do_not_resolve() {
    let mut cluster = Cluster::new(3);
    let url = |id| format!("http://store-{id}:{}", cluster.node(id).peer_port);
    let list = [1, 2, 3].map(url).join(",");
    let names = "127.0.0.1 store-1 store-2 store-3\n";
    let Some(hosts) = with_named_peers(&mut cluster, &list, names) else { return };
    cluster.start_all().await;
    cluster.node_mut(1).stop().await;
    cluster.http(2).put("key", "missed by member 1").await;

    fs::write(&hosts[0], "127.0.0.1 store-1\n").expect("take the names of the peers away");
    let node = cluster.node_mut(1);
    node.set("--force-new-cluster", "true");
    // Gives peers on a busy machine enough time to call.
    node.set("--election-timeout", "5s");
    node.spawn();
    assert_force_is_refused(node, "cannot be called back").await;
    cluster.http(2).put("key", "the majority goes on").await;

    (2..=3).for_each(|id| cluster.node_mut(id).kill());
    let node = cluster.node_mut(1);
    node.unset("--election-timeout");
    node.start().await;
    let log = node.log();
    let names_peer =
        |line: &str| line.contains("member 3 as stopped") && line.contains("http://store-3:");
    assert!(log.lines().any(names_peer), "{log}");
}

#[tokio::test]
async fn a_member_that_waits_for_its_host_name_shows_the_end_of_its_log() {
    let mut cluster = Cluster::start(1).await;
    cluster.http(1).put("key", "value").await;
    let dir = cluster.dir().to_owned();
    let node = cluster.node_mut(1);
    let last_term = node.http().status("last_term").await;
    let last_index = node.http().status("last_index").await;
    node.stop().await;
    if with_hosts(node, &dir, "127.0.0.1 localhost\n").is_none() {
        return;
    }
    node.set("--peer-host", "store-1");
    node.spawn();
    let waiting = eventually("a status", async || node.http().try_status().await).await;
    assert_eq!(waiting["role"], "forming");
    assert_eq!(waiting["last_term"], last_term);
    assert!(waiting["last_index"].as_u64() >= Some(last_index), "{waiting}");
}

#[tokio::test]
async fn last_term_shows_the_newer_data_of_two_members_in_the_same_term() {
    let mut cluster = Cluster::start(5).await;
    cluster.lead(1).await;
    cluster.node_mut(1).kill();
    let successor = cluster.leader().await;
    cluster.http(successor).put("key", "missed by member 1").await;
    (2..=5).for_each(|id| cluster.node_mut(id).kill());

    // Two of five elect nobody, so member 1 learns the term and gets no entry.
    let survivors = [1, successor];
    survivors.into_iter().for_each(|id| cluster.node_mut(id).spawn());
    let [deposed, newest] = eventually("a common term", async || {
        let deposed = cluster.http(1).try_status().await?;
        let newest = cluster.http(successor).try_status().await?;
        let has_common_term = deposed["term"] == newest["term"] && newest["term"].as_u64()? > 0;
        has_common_term.then_some([deposed, newest])
    })
    .await;
    assert!(deposed["last_term"].as_u64() < newest["last_term"].as_u64(), "{deposed} {newest}");

    survivors.into_iter().for_each(|id| cluster.node_mut(id).kill());
    cluster.node_mut(successor).set("--force-new-cluster", "true");
    cluster.node_mut(successor).start().await;
    assert_eq!(cluster.http(successor).get("key").await.as_deref(), Some("missed by member 1"));
}

#[tokio::test]
async fn a_force_is_refused_beside_callers_whose_names_lead_to_the_forced_member() {
    let mut cluster = Cluster::new(3);
    // Members share a port, so each needs its own address.
    let port = cluster.node(1).peer_port;
    let list = [1, 2, 3].map(|id| format!("http://store-{id}:{port}")).join(",");
    let names = "127.0.0.1 store-1\n127.61.0.2 store-2\n127.61.0.3 store-3\n";
    let Some(hosts) = with_named_peers(&mut cluster, &list, names) else { return };
    cluster.start_all().await;
    cluster.node_mut(1).stop().await;

    fs::write(&hosts[0], "127.0.0.1 store-1 store-2 store-3\n").expect("mislead the names");
    let node = cluster.node_mut(1);
    node.set("--force-new-cluster", "true");
    // Gives peers on a busy machine enough time to call.
    node.set("--election-timeout", "5s");
    node.spawn();
    assert_force_is_refused(node, "that URL leads to this member").await;
    cluster.http(2).put("key", "the majority goes on").await;
}

#[tokio::test]
async fn a_force_asks_again_at_a_url_that_first_leads_to_the_forced_member() {
    let mut cluster = Cluster::start(2).await;
    (1..=2).for_each(|id| cluster.node_mut(id).kill());
    let listener = listen_at(&cluster.node(2).peer_url()).await;
    let forced_port = cluster.node(1).peer_port;
    tokio::spawn(async move {
        // A start also asks once before it listens.
        while let Ok((mut misled, _)) = listener.accept().await {
            if let Ok(mut forced) = TcpStream::connect(("127.0.0.1", forced_port)).await {
                tokio::spawn(async move { copy_bidirectional(&mut misled, &mut forced).await });
                break;
            }
        }
        axum::serve(listener, newer_peer(Duration::ZERO)).await
    });
    let node = cluster.node_mut(1);
    node.set("--force-new-cluster", "true");
    // Leaves a busy machine enough time for a second question.
    node.set("--election-timeout", "3s");
    node.spawn();
    assert_force_is_refused(node, "cannot be asked").await;
}

#[tokio::test]
async fn a_force_reports_the_first_failure_of_a_silent_peer() {
    let mut cluster = Cluster::start(2).await;
    (1..=2).for_each(|id| cluster.node_mut(id).kill());
    // The peer closes the first connections, and every later question runs out of time.
    serve_newer_peer(&cluster.node(2).peer_url(), DEADLINE, 3).await;
    let node = cluster.node_mut(1);
    node.set("--force-new-cluster", "true");
    node.start().await;
    let log = node.log();
    let warning = log.lines().find(|line| line.contains("member 2 as stopped")).expect("a warning");
    // The limit of the survey or that of the client ends a later question.
    assert!(!warning.contains("(no answer)") && !warning.contains("timed out"), "{warning}");
}
