//! Read-only clusters, standbys and promotions, with a metastore as the source. `etcd` has the same
//! with a real etcd.

mod etcd;

use std::process::Output;

use etcd_client::{
    Client, DeleteOptions, GetOptions, PutOptions, Txn, TxnOp, WatchOptions, WatchStream,
};
use reqwest::Method;
use serde_json::Value;
use tokio::time::timeout;

use crate::process::{Cluster, DEADLINE, eventually, metastore};

fn urls(cluster: &Cluster) -> String {
    cluster.endpoints().iter().map(|member| member.url()).collect::<Vec<_>>().join(",")
}

fn command(cluster: &Cluster, arguments: &[&str]) -> Output {
    metastore(&[arguments, &["--timeout", "60s", "--endpoints", &urls(cluster)]].concat())
}

/// Runs a command that must succeed, and returns its output.
fn run(cluster: &Cluster, arguments: &[&str]) -> String {
    let output = command(cluster, arguments);
    assert!(output.status.success(), "{arguments:?}: {output:?}");
    String::from_utf8(output.stdout).expect("UTF-8")
}

/// Runs a command that must fail without effect, and returns its message.
fn refused(cluster: &Cluster, arguments: &[&str]) -> String {
    let output = command(cluster, arguments);
    assert_eq!(output.status.code(), Some(1), "{arguments:?}: {output:?}");
    String::from_utf8(output.stderr).expect("UTF-8")
}

/// Waits until the role of the cluster, as all its live members know it, meets a condition.
async fn until_role(cluster: &Cluster, what: &str, condition: impl Fn(&Value) -> bool) {
    for member in cluster.endpoints() {
        let holds = async || condition(&member.try_status().await?["replication"]).then_some(());
        eventually(what, holds).await;
    }
}

/// Starts a standby that compares its hashes every second.
async fn start_standby(size: u64, source: &str, options: &[(&str, &str)]) -> Cluster {
    let options = [&[("--follow", source), ("--follow-check-interval", "1s")], options].concat();
    Cluster::start_with(size, &options).await
}

async fn until_equal_at(standby: &Cluster, revision: i64) {
    let is_equal = |role: &Value| role["equal_revision"].as_i64() >= Some(revision);
    until_role(standby, "equal hashes", is_equal).await;
}

async fn connect(url: &str) -> Client {
    Client::connect([url], None).await.expect("a connection")
}

/// Returns all keys with their revisions, versions and leases, as of a revision.
async fn keys(client: &mut Client, revision: i64) -> String {
    let all = GetOptions::new().with_all_keys().with_revision(revision).with_serializable();
    format!("{:?}", client.get("", Some(all)).await.expect("the keys").kvs())
}

/// Makes revisions of every kind, one of them too large for a command. Returns the last one.
async fn fill(client: &mut Client, prefix: &str) -> i64 {
    let lease = client.lease_grant(600, None).await.expect("a lease").id();
    let leased = PutOptions::new().with_lease(lease);
    client.put(format!("{prefix}/leased"), "x", Some(leased)).await.expect("a put");
    client.put(format!("{prefix}/large"), vec![7; 1 << 20], None).await.expect("a put");
    for batch in 0..12 {
        let put = |number| TxnOp::put(format!("{prefix}/many/{batch}/{number}"), "value", None);
        client.txn(Txn::new().and_then(Vec::from_iter((0..100).map(put)))).await.expect("a txn");
    }
    let many = DeleteOptions::new().with_prefix();
    client.delete(format!("{prefix}/many/"), Some(many)).await.expect("a deletion");
    client.put(format!("{prefix}/large"), "small", None).await.expect("a put");
    let last = client.put(format!("{prefix}/last"), "x", None).await.expect("a put");
    last.header().expect("a header").revision()
}

/// Waits for the refusal of a request by a read-only cluster, and returns its text.
async fn read_only(cluster: &Cluster, method: Method, path: &str) -> String {
    let member = &cluster.endpoints()[0];
    eventually("a refusal", async || {
        let reply = member.request(method.clone(), path, "").await.ok()?;
        assert!(reply.status >= 429, "{method} {path}: {}", reply.text());
        (reply.json()["error"]["code"] == "read_only").then(|| reply.text())
    })
    .await
}

/// Waits until a compaction ends a watch, which must get no event before. Returns its revision.
async fn cancelled_at(watch: &mut WatchStream) -> i64 {
    loop {
        let answer = timeout(DEADLINE, watch.message()).await.expect("the end of the watch");
        let answer = answer.expect("an answer").expect("an answer");
        assert!(answer.events().is_empty(), "it goes on as if it had missed nothing: {answer:?}");
        if answer.canceled() {
            return answer.compact_revision();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_frozen_cluster_refuses_writes_and_ends_no_lease() {
    let mut cluster = Cluster::start(1).await;
    let member = cluster.http(1).clone();
    member.expect(201, Method::POST, "/-/leases", r#"{"id":7,"ttl":4}"#).await;
    member.expect(204, Method::PUT, "/leased?lease=7", "x").await;
    run(&cluster, &["freeze"]);
    // This lease begins later and lasts longer, on a cluster that is not frozen.
    let clock = Cluster::start(1).await;
    cluster.node_mut(1).kill();
    cluster.start_all().await;
    let member = cluster.http(1);
    assert!(read_only(&cluster, Method::PUT, "/key").await.contains("metastore unfreeze"));
    assert!(refused(&cluster, &["role", "add", "app"]).contains("read-only"));
    clock.http(1).expect(204, Method::PUT, "/timer?ttl=6", "x").await;
    eventually("six seconds", async || clock.http(1).get("timer").await.is_none().then_some(()))
        .await;
    assert_eq!(member.get("leased").await.as_deref(), Some("x"));
    member.expect(200, Method::POST, "/-/leases/7/keepalive", "").await;
    run(&cluster, &["unfreeze"]);
    member.put("key", "value").await;
    eventually("the expiry", async || member.get("leased").await.is_none().then_some(())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_follows_through_restarts_and_the_roles_swap() {
    let mut first = Cluster::start(1).await;
    let mut source = connect(first.http(1).url()).await;
    let copied = fill(&mut source, "copied").await;
    let mut second = start_standby(3, &urls(&first), &[]).await;
    until_equal_at(&second, copied).await;
    assert!(read_only(&second, Method::PUT, "/key").await.contains(&urls(&first)));

    // A lost leader on this side, and a restart on the other.
    let leader = second.leader().await;
    second.node_mut(leader).kill();
    let streamed = fill(&mut source, "streamed").await;
    first.node_mut(1).kill();
    first.start_all().await;
    second.start_all().await;
    first.http(1).put("newest", "x").await;
    assert_eq!(second.http(leader).get("newest").await.as_deref(), Some("x"), "linearizable");
    until_equal_at(&second, streamed).await;
    let mut source = connect(first.http(1).url()).await;
    let mut copy = connect(second.http(leader).url()).await;
    assert_eq!(keys(&mut copy, streamed - 4).await, keys(&mut source, streamed - 4).await);
    let lease = source.leases().await.expect("the leases").leases()[0].id();
    let renewal = format!("/-/leases/{lease}/keepalive");
    read_only(&second, Method::POST, &renewal).await;
    read_only(&second, Method::GET, &format!("/-/leases/{lease}")).await;

    assert!(refused(&second, &["promote", "--force"]).contains("still answers"));
    let mut left_behind = source.watch("key", None).await.expect("a watch");
    let steps = run(&second, &["promote"]);
    let ended = async {
        loop {
            if let Err(error) = left_behind.message().await.map(|it| it.expect("an error")) {
                break error.to_string();
            }
        }
    };
    assert!(timeout(DEADLINE, ended).await.expect("the watch's end").contains("has taken over"));
    run(&first, &["status"]);
    assert!(steps.contains("draining: ") && steps.contains("promoted after"), "{steps}");
    assert!(run(&second, &["promote"]).contains("promoted after"), "it can be repeated");
    assert!(refused(&second, &["promote", "--abort"]).contains("cannot be aborted"));
    assert_eq!(second.http(1).expect(200, Method::POST, &renewal, "").await.json()["ttl"], 600);
    second.http(1).put("promoted", "x").await;
    for (method, path) in
        [(Method::PUT, "/key"), (Method::GET, "/newest"), (Method::POST, &renewal)]
    {
        assert!(read_only(&first, method, path).await.contains("has taken over"));
    }
    assert!(refused(&first, &["unfreeze"]).contains("stays read-only"));
    second.assert_same_state().await;

    first.node_mut(1).stop().await;
    first.node_mut(1).set("--follow", urls(&second));
    first.start_all().await;
    assert_eq!(first.http(1).get("promoted").await.as_deref(), Some("x"));
    assert!(!first.node(1).log().contains("copied the source"), "the swap needs no copy");
    run(&first, &["promote"]);
    first.http(1).put("back", "x").await;
    assert_eq!(second.http(2).get("back").await.as_deref(), Some("x"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_that_has_compacted_past_the_standby_is_copied_again() {
    let mut primary = Cluster::start(1).await;
    let mut source = connect(primary.http(1).url()).await;
    let before = fill(&mut source, "before").await;
    let mut standby = start_standby(1, &urls(&primary), &[]).await;
    until_equal_at(&standby, before).await;
    let mut copy = connect(standby.http(1).url()).await;
    let mut watch =
        copy.watch("", Some(WatchOptions::new().with_all_keys())).await.expect("a watch");
    standby.node_mut(1).pause();
    // The restart ends the standby's watch, which would otherwise outlast the compaction.
    primary.node_mut(1).kill();
    primary.start_all().await;
    let mut source = connect(primary.http(1).url()).await;
    source.delete("before/last", None).await.expect("a deletion");
    let after = fill(&mut source, "after").await;
    source.compact(after - 1, None).await.expect("a compaction");
    standby.node_mut(1).resume();
    until_equal_at(&standby, after).await;
    assert_eq!(keys(&mut copy, 0).await, keys(&mut source, 0).await);
    assert_eq!(cancelled_at(&mut watch).await, after - 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forced_promotion_skips_revisions_and_supersedes_the_former_primary() {
    let mut first = Cluster::start(1).await;
    first.http(1).put("kept", "x").await;
    let mut second = start_standby(1, &urls(&first), &[]).await;
    until_equal_at(&second, 2).await;
    second.node_mut(1).kill();
    first.http(1).put("lost", "x").await;
    first.node_mut(1).kill();
    second.start_all().await;
    assert_eq!(second.http(1).get_stale("kept").await.as_deref(), Some("x"));
    assert!(read_only(&second, Method::GET, "/kept").await.contains("may lack the last writes"));
    assert!(refused(&second, &["follow", "status"]).contains("the source at"));
    assert!(refused(&second, &["promote"]).contains("was aborted"));

    // A client of the lost primary waits for the revision after the one that it has seen.
    let mut client = connect(second.http(1).url()).await;
    let from_lost = WatchOptions::new().with_all_keys().with_start_revision(4);
    let mut watch = client.watch("", Some(from_lost)).await.expect("a watch");
    assert!(run(&second, &["promote", "--force"]).contains("after revision 2 are lost"));
    second.http(1).put("new", "x").await;
    assert_eq!(second.http(1).status("revision").await, 1_000_000_003);
    assert_eq!(cancelled_at(&mut watch).await, 1_000_000_002);

    first.node_mut(1).set("--follow", urls(&second));
    first.start_all().await;
    until_role(&first, "its successor", |role| role["role"] == "superseded").await;
    assert_eq!(first.http(1).get_stale("lost").await.as_deref(), Some("x"), "it keeps its data");
    assert!(refused(&first, &["unfreeze", "--force"]).contains("without --follow"));
    let third = start_standby(1, &urls(&first), &[]).await;
    until_role(&third, "a refusal", |role| role["problems"].to_string().contains("former primary"))
        .await;
    assert!(read_only(&third, Method::GET, "/kept?consistency=stale").await.contains("first copy"));
    assert!(read_only(&third, Method::GET, "/kept?watch").await.contains("first copy"));

    first.node_mut(1).kill();
    first.node_mut(1).wipe();
    first.start_all().await;
    assert_eq!(first.http(1).get("new").await.as_deref(), Some("x"));
    assert_eq!(first.http(1).get("lost").await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_with_data_of_its_own_does_not_follow() {
    let source = Cluster::start(1).await;
    source.http(1).put("theirs", "x").await;
    let mut cluster = Cluster::start(1).await;
    cluster.http(1).put("own", "x").await;
    cluster.node_mut(1).stop().await;
    cluster.node_mut(1).set("--follow", urls(&source));
    cluster.start_all().await;
    cluster.node(1).wait_log("ignoring --follow").await;
    cluster.http(1).put("own", "y").await;
    assert!(refused(&cluster, &["promote", "--force"]).contains("no standby"));
}
