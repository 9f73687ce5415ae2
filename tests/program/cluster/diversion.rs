//! Calls of clients that fail over, at a member that joins, catches up or was removed.

use futures_util::stream;
use metastore::proto::etcdserverpb::{
    PutRequest, RangeRequest, SnapshotRequest, kv_client::KvClient, lease_client::LeaseClient,
    maintenance_client::MaintenanceClient, watch_client::WatchClient,
};
use reqwest::Method;
use tonic::{Code, Request, Status, transport::Channel};

use super::{
    durability::write_past,
    process::{Cluster, eventually, metastore},
};
use crate::disk_full::incompressible;

/// Opens a connection for one call, because a diverted call closes it.
fn channel(cluster: &Cluster, id: u64) -> Channel {
    let url = cluster.http(id).url().to_owned();
    Channel::from_shared(url).expect("a URL").connect_lazy()
}

fn of_go_client<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("client-api-version", "3.7".parse().expect("a value"));
    request
}

fn range(serializable: bool) -> RangeRequest {
    RangeRequest { key: "key".into(), serializable, ..RangeRequest::default() }
}

#[track_caller]
fn assert_unavailable<T>(answer: Result<T, Status>, text: &str) {
    let status = answer.err().expect("a refusal");
    assert!(status.code() == Code::Unavailable && status.message().contains(text), "{status}");
}

/// Checks that a member refuses a write, a linearizable read and a watch so that the Go client repeats them.
async fn assert_diverts(cluster: &Cluster, id: u64, cause: &str) {
    let kv = || KvClient::new(channel(cluster, id));
    let put = PutRequest { key: "key".into(), ..PutRequest::default() };
    assert_unavailable(kv().put(of_go_client(put)).await, "there is no connection available");
    assert_unavailable(kv().range(of_go_client(range(false))).await, cause);
    let mut watches = WatchClient::new(channel(cluster, id));
    assert_unavailable(watches.watch(of_go_client(stream::empty())).await, cause);
    let mut with_token = of_go_client(range(true));
    with_token.metadata_mut().insert("token", "newer.99".parse().expect("a value"));
    assert_unavailable(kv().range(with_token).await, cause);
}

#[tokio::test]
async fn a_joining_member_diverts_calls_until_it_has_joined() {
    let mut cluster = Cluster::start(1).await;
    let url = cluster.prepare_joiner(2).peer_url();
    cluster.http(1).expect(204, Method::POST, "/2", &url).await;
    cluster.node_mut(1).pause();
    cluster.node_mut(2).spawn();
    eventually("the client port", async || cluster.http(2).readyz().await).await;

    assert_diverts(&cluster, 2, "has not joined").await;
    let mut leases = LeaseClient::new(channel(&cluster, 2));
    let keep_alives = leases.lease_keep_alive(of_go_client(stream::empty())).await;
    assert_unavailable(keep_alives, "has not joined");
    // The member would hold the read for longer than this timeout.
    let stale = ["get", "key", "--stale", "--timeout=2s", "--endpoints", cluster.http(2).url()];
    eventually("the cause", async || {
        String::from_utf8_lossy(&metastore(&stale).stderr).contains("has not joined").then_some(())
    })
    .await;
    // Other clients wait, and are not told that the cluster has no leader.
    let mut kv = KvClient::new(channel(&cluster, 2));
    assert_unavailable(kv.range(range(true)).await, "this member is not ready");

    cluster.node_mut(1).resume();
    cluster.node_mut(2).wait_ready().await;
    let read = async || kv.range(of_go_client(range(false))).await.ok();
    assert_eq!(eventually("a read", read).await.get_ref().count, 0, "the write had no effect");
}

#[tokio::test]
async fn a_removed_member_that_stays_up_diverts_calls() {
    let cluster = Cluster::start_with(3, &[("--auto-replace", "true")]).await;
    let remaining = cluster.http(1);
    cluster.lead(1).await;
    remaining.remove_member(3).await;
    cluster.node(3).wait_log("stop it, or start it again").await;

    assert_diverts(&cluster, 3, "it was removed").await;
    let stale = KvClient::new(channel(&cluster, 3)).range(of_go_client(range(true))).await;
    assert_unavailable(stale, "it was removed");
    let endpoints = format!("--endpoints={},{}", cluster.http(3).url(), remaining.url());
    let put = metastore(&["put", "key", "value", &endpoints]);
    assert!(put.status.success(), "{put:?}");

    remaining.enable_users().await;
    let put = metastore(&["put", "key", "value", "--user=root:secret", &endpoints]);
    assert!(put.status.success(), "{put:?}");
}

/// Returns a cluster whose member 3 is copying a snapshot from member 1.
async fn with_copying_member() -> Cluster {
    let options = [("--snapshot-count", "50"), ("--snapshot-send-rate", "1MiB")];
    let mut cluster = Cluster::start_with(3, &options).await;
    cluster.lead(1).await;
    let last_index = cluster.http(1).status("last_index").await;
    cluster.node_mut(3).kill();
    // The snapshot takes far longer than the rest of a test.
    let mut kv = KvClient::new(channel(&cluster, 1));
    for (number, value) in incompressible(30 << 20).chunks(1 << 20).enumerate() {
        let key = number.to_string().into();
        let put = PutRequest { key, value: value.to_vec().into(), ..PutRequest::default() };
        kv.put(put).await.expect("a write");
    }
    write_past(&cluster, last_index + 10).await;
    cluster.node_mut(3).spawn();
    eventually("member 3 knows its leader", async || {
        cluster.http(3).try_status().await?["leader_id"].as_u64().filter(|leader| *leader != 0)
    })
    .await;
    cluster
}

#[tokio::test]
async fn a_member_that_copies_gives_no_back_up_and_renews_no_lease_without_a_user() {
    let cluster = with_copying_member().await;
    let leader = cluster.http(1);
    let copying = cluster.http(3);
    leader.expect(200, Method::POST, "/v3/lease/grant", r#"{"ID":8,"TTL":600}"#).await;
    copying.expect(200, Method::POST, "/-/leases/8/keepalive", "").await;

    let mut maintenance = MaintenanceClient::new(channel(&cluster, 3));
    assert_unavailable(maintenance.snapshot(SnapshotRequest {}).await, "behind its leader");

    leader.enable_users().await;
    let refusal =
        copying.request(Method::POST, "/-/leases/8/keepalive", "").await.expect("an answer");
    assert_eq!(refusal.status, 503);
    assert!(refusal.text().contains("cannot check permissions"), "{}", refusal.text());
}

#[tokio::test]
async fn a_member_that_catches_up_diverts_calls_and_serves_stale_reads() {
    let cluster = with_copying_member().await;
    assert_diverts(&cluster, 3, "it is catching up").await;
    let stale = KvClient::new(channel(&cluster, 3)).range(of_go_client(range(true))).await;
    stale.expect("the member's own state");
    assert_eq!(cluster.http(1).get("key").await, None);

    // Member 3 would forward the write, and leave its outcome unknown.
    let endpoints = format!("--endpoints={},{}", cluster.http(3).url(), cluster.http(1).url());
    let put = metastore(&["put", "key", "value", &endpoints]);
    assert!(put.status.success(), "{put:?}");

    let status = metastore(&["status", "--timeout=3s", "--endpoints", cluster.http(3).url()]);
    let notes = String::from_utf8_lossy(&status.stderr);
    assert!(!status.status.success() && notes.contains("the cluster works, but"), "{notes}");
}
