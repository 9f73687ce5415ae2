//! Disk space of a store after most of its data was deleted.

use std::{collections::BTreeMap, fs, os::unix::fs::MetadataExt as _, path::Path};

use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};
use reqwest::Method;
use serde_json::json;

use crate::process::{Cluster, eventually};

const VALUE_BYTES: usize = 1 << 20;

/// Number of applied entries between snapshots.
const SNAPSHOT_COUNT: usize = 30;

/// Number of values written. The last snapshot holds most of them.
const WRITTEN: usize = SNAPSHOT_COUNT + 10;

/// Adds the bytes on disk of all files below a directory, by inode.
fn add_files(dir: &Path, bytes: &mut BTreeMap<u64, u64>) {
    // Files may appear and disappear during the walk.
    for path in fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()) {
        let Ok(metadata) = path.symlink_metadata() else { continue };
        if metadata.is_dir() {
            add_files(&path, bytes);
        } else {
            bytes.insert(metadata.ino(), metadata.blocks() * 512);
        }
    }
}

/// Returns the bytes on disk of a member's state and snapshots. Excludes the raft log, which takes
/// space of its own, however little is stored.
fn state_bytes(data: &Path) -> u64 {
    let mut bytes = BTreeMap::new();
    for entry in fs::read_dir(data).expect("list the data directory").flatten() {
        if entry.file_name() != "raft" {
            add_files(&entry.path(), &mut bytes);
        }
    }
    bytes.values().sum()
}

#[tokio::test]
async fn snapshot_does_not_retain_the_space_of_deleted_values() {
    let count = SNAPSHOT_COUNT.to_string();
    let mut cluster = Cluster::start_with(1, &[("--snapshot-count", &count)]).await;
    let node = cluster.http(1).clone();
    let mut value = vec![0; VALUE_BYTES];
    SmallRng::seed_from_u64(1).fill(&mut value[..]);
    for key in 0..WRITTEN {
        let path = if key == 0 { "/kept".to_owned() } else { format!("/gone/{key}") };
        let reply = node.request(Method::PUT, &path, value.clone()).await.expect("an answer");
        assert_eq!(reply.status, 204);
    }
    eventually("a snapshot", async || (node.status("snapshot_index").await > 0).then_some(()))
        .await;
    let data = cluster.node(1).data();
    assert!(state_bytes(&data) > (SNAPSHOT_COUNT * VALUE_BYTES) as u64);

    node.expect(200, Method::DELETE, "/gone/?prefix", "").await;
    let compact = json!({ "revision": node.status("revision").await }).to_string();
    node.expect(200, Method::POST, "/v3/kv/compaction", &compact).await;
    node.expect(200, Method::POST, "/v3/maintenance/defragment", "{}").await;
    eventually("free space", async || {
        (state_bytes(&data) < (SNAPSHOT_COUNT * VALUE_BYTES / 3) as u64).then_some(())
    })
    .await;
    // The log does not reach back far enough for a new member, so that it needs a new snapshot.
    cluster.join(2, 1).await;
    cluster.assert_same_state().await;
}
