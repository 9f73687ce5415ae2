//! Watches, status and snapshots of a member that is in doubt.

use std::fs;

use etcd_client::Client;
use reqwest::Method;
use tokio::time::timeout;
use tonic::Code;

use crate::cluster::{
    older_copies::{assert_doubts, back_up, put_back},
    process::{Cluster, DEADLINE, json_lines, metastore, refusal, report},
};

/// Returns a cluster that has grown from one member to three. Member 1 is stopped, and has the data
/// of its first start again, so that starting it puts all three in doubt.
pub async fn with_early_copy() -> Cluster {
    let mut cluster = Cluster::start(1).await;
    back_up(&mut cluster, &[1]).await;
    cluster.start_all().await;
    cluster.join(2, 1).await;
    cluster.join(3, 1).await;
    cluster.node_mut(1).stop().await;
    cluster.http(2).put("key", "value").await;
    put_back(&mut cluster, 1);
    cluster
}

pub async fn start_copy(cluster: &mut Cluster) {
    cluster.node_mut(1).spawn();
    for id in 1..=3 {
        assert_doubts(cluster, id, "split by older copies").await;
    }
}

#[tokio::test]
async fn watches_end_and_are_refused() {
    let mut cluster = with_early_copy().await;
    let url = format!("{}/key?watch", cluster.http(2).url());
    let watch = reqwest::Client::new().get(url).send().await.expect("an answer");
    assert_eq!(watch.status(), 200);
    let mut client = Client::connect([cluster.http(2).url()], None).await.expect("a client");
    let mut stream = client.watch("key", None).await.expect("a stream");
    assert!(stream.message().await.expect("an answer").is_some_and(|first| first.created()));
    start_copy(&mut cluster).await;

    let lines = timeout(DEADLINE, watch.text()).await.expect("the watch ends").expect("its lines");
    assert!(lines.contains("split by older copies"), "{lines}");
    // Go's client would give up after "no leader".
    let end = timeout(DEADLINE, stream.message()).await.expect("the stream ends");
    let Err(etcd_client::Error::GRpcStatus(end)) = end else { panic!("{end:?}") };
    assert_eq!((end.code(), end.message()), (Code::Unavailable, "etcdserver: member is in doubt"));
    let replay = cluster.http(1).request(Method::GET, "/key?watch&revision=1", "").await;
    assert_eq!(replay.expect("an answer").status, 503);
}

#[tokio::test]
async fn status_names_the_doubt_and_fails() {
    let mut cluster = with_early_copy().await;
    start_copy(&mut cluster).await;
    let status = metastore(&["status", "--endpoints", cluster.http(1).url()]);
    let notes = String::from_utf8_lossy(&status.stderr);
    assert_eq!(status.status.code(), Some(1), "{notes}");
    assert!(notes.contains("member 1 is in doubt: the cluster was split"), "{notes}");
    assert!(!notes.contains("start the members that are down"), "{notes}");
    assert!(!notes.contains("--force-new-cluster"), "it does nothing to a cluster of one: {notes}");

    let status = metastore(&["status", "--endpoints", cluster.http(2).url()]);
    let notes = String::from_utf8_lossy(&status.stderr);
    assert!(notes.contains("it is in doubt") && !notes.contains("member replace"), "{notes}");
    let why = refusal(&["get", "key", "--timeout=1s", "--endpoints", cluster.http(2).url()]);
    assert!(why.contains("`metastore status`") && !why.contains("start"), "{why}");
}

#[tokio::test]
async fn a_scheduled_snapshot_keeps_the_good_files_and_a_single_one_rescues_the_data() {
    let mut cluster = with_early_copy().await;
    let dir = cluster.dir().join("snapshots");
    let scheduled = ["snapshot", "save", "--keep=1", "--dir", dir.to_str().expect("UTF-8")];
    let names = || -> Vec<_> {
        fs::read_dir(&dir).expect("list").map(|file| file.expect("a file").file_name()).collect()
    };
    report(&[&scheduled[..], &["--endpoints", cluster.http(2).url()]].concat());
    let good = names();
    start_copy(&mut cluster).await;

    let at_copy = ["--endpoints", cluster.http(1).url()];
    let why = refusal(&[&scheduled[..], &at_copy].concat());
    assert!(why.contains("is in doubt") && why.contains("name a file"), "{why}");
    assert_eq!(names(), good);

    let file = cluster.dir().join("rescued.db");
    let single = ["snapshot", "save", "-o=json", file.to_str().expect("UTF-8")];
    let saved = json_lines(&report(&[&single[..], &at_copy].concat()));
    assert!(saved[0]["doubt"].is_string(), "{saved:?}");
}
