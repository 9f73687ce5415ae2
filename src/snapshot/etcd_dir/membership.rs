//! Finds the members of an etcd cluster in the files of one of them.
//!
//! The bucket `members` is not enough. Before 3.6, etcd itself goes by its v2 store, and the bucket
//! can be stale: the restore of 3.4 leaves the members of the saved cluster in it. So raft's
//! configuration says who is a member and who a learner, and the bucket supplies names and URLs.

use std::{collections::BTreeMap, fs, path::Path};

use prost::Message;
use serde_json::Value;

use crate::{
    proto::Member,
    storage::{
        bolt::Pair,
        etcd_wal::{ConfState, Snapshot, Wal},
    },
    transport::JsonMember,
};

/// Content of a file `*.snap`.
#[derive(Message)]
struct SnapFile {
    #[prost(uint32, tag = "1")]
    crc: u32,
    #[prost(bytes = "vec", tag = "2")]
    snapshot: Vec<u8>,
}

#[derive(Message)]
struct RaftSnapshot {
    /// The v2 store, as JSON.
    #[prost(bytes = "vec", tag = "1")]
    store: Vec<u8>,
    #[prost(message, optional, tag = "2")]
    metadata: Option<SnapshotMetadata>,
}

#[derive(Message)]
struct SnapshotMetadata {
    #[prost(message, optional, tag = "1")]
    conf_state: Option<ConfState>,
}

/// Returns the ids in raft's configuration, which etcd stores in the bucket `meta` since 3.5, after
/// every change that it accepts (`applyConfChange` in `etcdserver/server.go`).
pub(super) fn accepted_ids(meta: &[Pair]) -> Vec<u64> {
    let stored = meta.iter().find(|(key, _)| key == "confState");
    let json: Value =
        stored.and_then(|(_, json)| serde_json::from_slice(json).ok()).unwrap_or_default();
    let lists = ["voters", "learners"].into_iter().filter_map(|role| json[role].as_array());
    lists.flatten().filter_map(Value::as_u64).collect()
}

/// Returns the present members. `listed` are those of the bucket, `accepted` are the [`accepted_ids`],
/// and `snap_dir` has etcd's files `*.snap`.
pub(super) fn present(
    listed: Vec<Member>,
    accepted: &[u64],
    wal: &Wal,
    snap_dir: &Path,
) -> Result<Vec<Member>, String> {
    let newest = wal.snapshots_without_gap().find_map(|snapshot| {
        let file = read_snap_file(snap_dir, snapshot);
        let in_file = file.as_ref().and_then(|file| file.metadata.as_ref()?.conf_state.clone());
        // The log of 3.4 has no configuration. A log that begins at index 0 needs none.
        let conf_state = snapshot.conf_state.clone().or(in_file);
        let conf_state = conf_state.or_else(|| (snapshot.index == 0).then(ConfState::default))?;
        Some((snapshot.index, conf_state, file))
    });
    let Some((index, conf_state, file)) = newest else { return Ok(listed) };
    let store = file.and_then(|file| serde_json::from_slice(&file.store).ok()).unwrap_or_default();
    let mut listed: BTreeMap<_, _> = listed.into_iter().map(|member| (member.id, member)).collect();
    let mut members = Vec::new();
    for (id, learner) in wal.configuration(index, &conf_state) {
        let member = match listed.remove(&id) {
            Some(member) => member,
            // A member of a restore that has never started is not in the bucket.
            None if conf_state.voters.contains(&id) || conf_state.learners.contains(&id) => {
                from_v2_store(&store, id)?
            }
            // A force can cut the log of 3.5 below the applied index. Up to that index, etcd then
            // writes no entry to the bucket.
            None if accepted.contains(&id) => decode(wal.added(id).unwrap_or_default())?,
            // etcd has refused this addition when it applied the entry.
            None => continue,
        };
        members.push(Member { learner, ..member });
    }
    Ok(members)
}

/// Returns the file of a snapshot, unless it is missing or damaged. etcd skips such files too.
fn read_snap_file(dir: &Path, Snapshot { term, index, .. }: &Snapshot) -> Option<RaftSnapshot> {
    decode_snap_file(&fs::read(dir.join(format!("{term:016x}-{index:016x}.snap"))).ok()?)
}

fn decode_snap_file(bytes: &[u8]) -> Option<RaftSnapshot> {
    let file = SnapFile::decode(bytes).ok()?;
    RaftSnapshot::decode(&file.snapshot[..])
        .ok()
        .filter(|_| crc32c::crc32c(&file.snapshot) == file.crc)
}

fn from_v2_store(store: &Value, id: u64) -> Result<Member, String> {
    let node =
        &store["Root"]["Children"]["0"]["Children"]["members"]["Children"][format!("{id:x}")];
    let json = node["Children"]["raftAttributes"]["Value"].as_str();
    let json = json.ok_or_else(|| format!("member {id:x} has no peer URL"))?;
    Ok(Member { id, ..decode(json.as_bytes())? })
}

/// Decodes a member from etcd's JSON.
pub(super) fn decode(json: &[u8]) -> Result<Member, String> {
    serde_json::from_slice::<JsonMember>(json).map_err(|cause| cause.to_string())?.into_member()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_addition_that_the_bucket_lacks_counts_only_if_raft_has_accepted_it() {
        let wal = Wal::with_additions(&[(1, false), (2, false), (3, true)]);
        let meta = [("confState".into(), r#"{"voters":[1],"learners":[3]}"#.into())];
        let snap_dir = tempfile::tempdir().unwrap();
        let members = present(Vec::new(), &accepted_ids(&meta), &wal, snap_dir.path()).unwrap();
        let found = Vec::from_iter(members.iter().map(|it| (it.peer_url.as_str(), it.learner)));
        assert_eq!(found, [("http://m:1", false), ("http://m:3", true)]);
    }

    proptest::proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn a_snap_file_counts_only_with_its_checksum(store: Vec<u8>, error in 0..3_u32) {
            drop((decode_snap_file(&store), decode(&store)));
            drop(accepted_ids(&[("confState".into(), store.clone().into())]));
            let snapshot = RaftSnapshot { store: store.clone(), metadata: None }.encode_to_vec();
            let file = SnapFile { crc: crc32c::crc32c(&snapshot) ^ error, snapshot };
            let read = decode_snap_file(&file.encode_to_vec()).map(|file| file.store);
            proptest::prop_assert_eq!(read, (error == 0).then_some(store));
        }
    }
}
