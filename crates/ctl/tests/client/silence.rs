//! Members that fall silent without closing their connections, and slow links that resemble them.

use std::{io, time::Duration};

use metastore_client::{Access, Client, Mode};
use metastore_harness::testing::{Cluster, eventually};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    time::sleep,
};

use crate::Shell;

/// Returns the address of a slow link to member 1, on which only the first connection gets answers,
/// up to `max_bytes`.
async fn slow_link(cluster: &Cluster, max_bytes: u64) -> String {
    let port = cluster.node(1).client_port();
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    tokio::spawn(async move {
        let (client, _) = listener.accept().await.expect("a connection");
        tokio::spawn(relay_slowly(client, port, max_bytes));
        // The open listener leaves further connections in its backlog.
        std::future::pending::<()>().await;
    });
    address
}

/// Relays a connection, and its answers at 10 kB a second.
async fn relay_slowly(client: TcpStream, port: u16, max_bytes: u64) -> io::Result<()> {
    let (mut requests, mut back) = client.into_split();
    let (answers, mut forth) = TcpStream::connect(("127.0.0.1", port)).await?.into_split();
    tokio::spawn(async move { tokio::io::copy(&mut requests, &mut forth).await });
    let mut answers = answers.take(max_bytes);
    let mut buffer = [0; 500];
    while let count @ 1.. = answers.read(&mut buffer).await? {
        back.write_all(&buffer[..count]).await?;
        sleep(Duration::from_millis(50)).await;
    }
    if answers.limit() == 0 {
        std::future::pending::<()>().await;
    }
    Ok(())
}

/// Compacts the history beyond the revision of every stream that is open.
fn compact_further_writes(sh: &Shell) {
    sh.ok("$M put other 1; $M put other 2");
    sh.ok(&format!("$M compact {}", sh.json("$M get other")["mod_revision"]));
}

/// Returns the sum of a member's counters of this name for one gRPC method.
fn counted(cluster: &Cluster, id: u64, counter: &str, method: &str) -> u64 {
    let metrics = Shell::of(cluster, &[id]).ok("curl -s $METASTORE_ENDPOINTS/metrics");
    let label = format!("\"{method}\"");
    let lines = metrics.lines().filter(|line| line.contains(counter) && line.contains(&label));
    lines.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum()
}

/// Returns the number of Range calls that a member has ended.
fn ended_reads(cluster: &Cluster, id: u64) -> u64 {
    counted(cluster, id, "handled_total", "Range")
}

#[tokio::test]
async fn an_idle_watch_outlasts_a_compaction_and_its_member() {
    let mut cluster = Cluster::start(1).await;
    cluster.http(1).put("k", "a").await;
    let sh = Shell::of(&cluster, &[1]);
    let mut watch = sh.start("exec $M watch k --rev 2 -n 2");
    watch.read_until("put k a\n");
    compact_further_writes(&sh);
    let sent = || counted(&cluster, 1, "msg_sent_total", "Watch");
    let before = sent();
    // A message is counted before it is written, so only the next one proves that it has left.
    eventually("progress notifications", async || (sent() >= before + 2).then_some(())).await;
    cluster.node_mut(1).kill();
    cluster.node_mut(1).start().await;
    cluster.http(1).put("k", "b").await;
    assert_eq!(watch.ends(0).0, "5 put k b\n");
}

#[tokio::test]
async fn a_waiting_lock_leaves_a_frozen_leader() {
    let mut cluster = Cluster::start(3).await;
    cluster.lead(1).await;
    let followers = Shell::of(&cluster, &[2, 3]);
    followers.ok("$M put l/holder x");
    // Pings alone would notice the silence only after the wait has ended.
    let waiter =
        Shell::of(&cluster, &[1, 2, 3]).start("exec $M lock l --ttl 300 --wait 18s -- true");
    let metrics = format!("curl -s {}/metrics", cluster.http(1).url());
    followers.until(&format!("{metrics} | grep -x 'metastore_watches 1'")).await;
    compact_further_writes(&followers);
    cluster.node_mut(1).pause();
    cluster.leader().await;
    followers.ok("$M del l/holder");
    waiter.ends(0);
}

#[tokio::test]
async fn a_read_leaves_a_member_that_has_frozen_since_the_last_one() {
    let mut cluster = Cluster::start(2).await;
    let urls = [1, 2].map(|id| cluster.http(id).url().to_owned());
    // Pings alone would notice the silence only after this timeout.
    let mut client = Client::new(&urls, Access::default(), Duration::from_secs(18)).unwrap();
    client.call::<(), ()>(Mode::Local, "Maintenance/Status", ()).await.unwrap();
    let asked = urls.iter().position(|url| *url == client.endpoint().to_string()).unwrap();
    cluster.node_mut(asked as u64 + 1).pause();
    client.call::<(), ()>(Mode::Local, "Maintenance/Status", ()).await.unwrap();
    assert_eq!(client.endpoint().to_string(), urls[1 - asked]);
}

#[tokio::test]
async fn a_lock_is_released_although_the_leader_freezes() {
    let mut cluster = Cluster::start(3).await;
    cluster.lead(1).await;
    let followers = Shell::of(&cluster, &[2, 3]);
    let mut holder = followers.start("exec $M lock l --ttl 300 -- sh -c 'echo held; read line'");
    holder.read_until("held\n");
    cluster.node_mut(1).pause();
    holder.answer("done");
    assert_eq!(holder.ends(0).1, "");
    followers.ok("$M lock l --wait 0 -- true");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_login_leaves_a_member_that_falls_silent_after_its_greeting() {
    let cluster = Cluster::start(1).await;
    let sh = Shell(format!("{},{}", slow_link(&cluster, 1).await, cluster.http(1).url()));
    sh.ok("$M put k v --user root:secret --timeout 10s");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_stays_with_a_member_whose_answer_is_arriving() {
    let cluster = Cluster::start(1).await;
    cluster.http(1).put("k", &"x".repeat(50_000)).await;
    let without_key = Cluster::start(1).await;
    // A busy machine may delay the first greeting.
    eventually("the whole value", async || {
        let sh =
            Shell(format!("{},{}", slow_link(&cluster, u64::MAX).await, without_key.http(1).url()));
        (sh.start("$M get k").output().stdout.len() == 50_000).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_waits_for_a_paused_member_if_no_other_has_a_leader() {
    let mut leaderless = Cluster::start(2).await;
    leaderless.node_mut(2).kill();
    Shell::of(&leaderless, &[1]).until("$M get k --timeout 1s 2>&1 | grep 'has no leader'").await;
    let mut cluster = Cluster::start(1).await;
    cluster.http(1).put("k", "a").await;
    let other = leaderless.http(1).url();
    let sh = Shell(format!("{},{other}", slow_link(&cluster, u64::MAX).await));
    let mut watch = sh.start("exec $M watch k --rev 2 -n 2 --timeout 5s");
    watch.read_until("2 put k a\n");

    let reads = ended_reads(&leaderless, 1);
    cluster.node_mut(1).pause();
    eventually("the watch asks", async || (ended_reads(&leaderless, 1) > reads).then_some(()))
        .await;
    cluster.node_mut(1).resume();
    cluster.http(1).put("k", "b").await;
    assert_eq!(watch.ends(0).0, "3 put k b\n");
}

/// Returns a cluster whose export of `big/` exceeds all buffers, and so stalls while nobody reads it.
async fn cluster_with_big_values() -> Cluster {
    let cluster = Cluster::start(3).await;
    cluster.lead(3).await;
    for number in 0..24 {
        cluster.http(3).put(&format!("big/{number}"), &"x".repeat(1_000_000)).await;
    }
    cluster
}

#[tokio::test]
async fn an_export_goes_on_at_its_revision_when_its_member_freezes() {
    let mut cluster = cluster_with_big_values().await;
    let mut export = Shell::of(&cluster, &[1, 2]).start("exec $M export big/");
    export.read_until("{");
    cluster.node_mut(1).pause();
    cluster.http(3).put("big/later", "x").await;
    assert_eq!(export.ends(0).0.matches("big/").count(), 24);
}

#[tokio::test]
async fn streams_wait_for_a_paused_member_if_their_revision_is_compacted() {
    let mut cluster = cluster_with_big_values().await;
    cluster.http(3).put("k", "a").await;
    let sh = Shell::of(&cluster, &[1, 2]);
    let mut watch = sh.start("exec $M watch k --rev 2 -n 2");
    watch.read_until("put k a\n");
    let mut export = sh.start("exec $M export big/");
    export.read_until("{");
    compact_further_writes(&Shell::of(&cluster, &[3]));

    cluster.node_mut(1).pause();
    let export = std::thread::spawn(|| export.ends(0).0);
    eventually("both ask", async || (ended_reads(&cluster, 2) >= 2).then_some(())).await;
    cluster.node_mut(1).resume();
    cluster.http(3).put("k", "b").await;
    assert!(watch.ends(0).0.ends_with("put k b\n"));
    assert_eq!(export.join().unwrap().matches("big/").count(), 24);
}
