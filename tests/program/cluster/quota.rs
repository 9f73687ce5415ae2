//! Storage quota: a store that fills up, and regains space.

use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};
use reqwest::Method;
use serde_json::json;

use crate::process::{Cluster, Endpoint, eventually};

const QUOTA_BYTES: u64 = 32 << 20;
const VALUE_BYTES: usize = 1 << 20;

/// Number of values that fill a quarter of the quota.
const QUARTER: u64 = QUOTA_BYTES / VALUE_BYTES as u64 / 4;

/// Puts a value that cannot be compressed. Returns the status code of the response.
async fn put(node: &Endpoint, key: &str) -> u16 {
    let mut value = vec![0; VALUE_BYTES];
    SmallRng::seed_from_u64(1).fill(&mut value[..]);
    node.request(Method::PUT, &format!("/{key}"), value).await.expect("an answer").status
}

/// Writes until the store refuses. Returns the number of accepted values.
async fn fill(node: &Endpoint, dir: &str) -> u64 {
    let mut written = 0;
    eventually("a refusal for lack of space", async || {
        let is_refused = put(node, &format!("{dir}/{written}")).await == 507;
        written += u64::from(!is_refused);
        is_refused.then_some(())
    })
    .await;
    written
}

/// Compacts the whole history, then immediately disarms the alarms of members 1 to `members`.
async fn compact_and_disarm(node: &Endpoint, members: u64) {
    let revision = node.status("revision").await;
    let compact = json!({ "revision": revision }).to_string();
    node.expect(200, Method::POST, "/v3/kv/compaction", &compact).await;
    for id in 1..=members {
        let id = id.to_string();
        let disarm = json!({ "action": "DEACTIVATE", "alarm": "NOSPACE", "memberID": id });
        node.expect(200, Method::POST, "/v3/maintenance/alarm", &disarm.to_string()).await;
    }
}

#[tokio::test]
async fn full_store_accepts_writes_immediately_after_deletion_and_compaction() {
    fill_and_free(1).await;
}

#[tokio::test]
async fn no_member_of_a_full_cluster_raises_the_alarm_again_after_space_is_freed() {
    fill_and_free(3).await;
}

#[tokio::test]
async fn a_physical_compaction_frees_the_space_that_a_stalled_watch_has_held() {
    let cluster = Cluster::start(1).await;
    let node = cluster.http(1);
    let client = reqwest::Client::builder().no_proxy().build().expect("a client");
    let _unread = client.get(format!("{}/key?watch", node.url())).send().await.expect("a watch");
    for _ in 0..4 * QUARTER {
        assert_eq!(put(node, "key").await, 204);
    }
    let compact = json!({ "revision": node.status("revision").await, "physical": true });
    node.expect(200, Method::POST, "/v3/kv/compaction", &compact.to_string()).await;
    let status = node.expect(200, Method::POST, "/v3/maintenance/status", "{}").await.json();
    let bytes: u64 = status["dbSize"].as_str().and_then(|it| it.parse().ok()).expect("a size");
    assert!(bytes < QUOTA_BYTES / 4, "{bytes} bytes are left");
}

async fn fill_and_free(members: u64) {
    let cluster = Cluster::start_with(members, &[("--quota-backend-bytes", "32MiB")]).await;
    let node = cluster.http(1);
    for round in 0..3 {
        let written = fill(node, &round.to_string()).await;
        assert!(written > 2 * QUARTER, "refused after {written}");
        node.expect(200, Method::DELETE, &format!("/{round}/?prefix"), "").await;
        compact_and_disarm(node, members).await;
        for key in 0..QUARTER {
            let status = put(node, &format!("{}/first/{key}", round + 1)).await;
            assert_eq!(status, 204, "key {key} in round {round}");
        }
        // The space becomes free without a defragmentation.
        eventually("free space", async || {
            let status = node.request(Method::POST, "/v3/maintenance/status", "{}").await.ok()?;
            let bytes: u64 = status.json()["dbSize"].as_str()?.parse().ok()?;
            (bytes < QUOTA_BYTES / 2).then_some(())
        })
        .await;
        let status = put(node, "after").await;
        assert_eq!(status, 204, "the alarm came back in round {round}");
    }
    fill(node, "kept").await;
    compact_and_disarm(node, members).await;
    fill(node, "more").await;
}
