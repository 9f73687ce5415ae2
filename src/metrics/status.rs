//! Status of a node: the one source for `/-/status`, etcd's Status call and the metrics.

use std::time::Duration;

use serde::{Serialize, Serializer};

use super::{BackupStatus, ReplicationStatus};

/// Status of a node and its view of the cluster. The names of the fields are part of the HTTP API.
#[derive(Debug, Clone, Default, Serialize)]
pub struct NodeStatus {
    /// This member's id.
    pub id: u64,
    /// The cluster's id, 0 while forming.
    pub cluster_id: u64,
    /// Version of metastore.
    pub version: &'static str,
    /// Revision of the source code.
    pub build: &'static str,
    /// `leader`, `follower`, `candidate`, `learner` or `forming`.
    pub role: &'static str,
    /// The leader's id, 0 when unknown.
    pub leader_id: u64,
    /// Raft's term.
    pub term: u64,
    /// Index of the last entry known to be committed.
    pub commit_index: u64,
    /// Index of the last applied entry.
    pub applied_index: u64,
    /// Index of the first entry in the log.
    pub first_index: u64,
    /// Index of the last entry in the log.
    pub last_index: u64,
    /// Term of the last entry in the log. Raft compares it before the index to find the newer log.
    pub last_term: u64,
    /// Index of the newest snapshot.
    pub snapshot_index: u64,
    /// The store's revision.
    pub revision: u64,
    /// Whether this member is a learner.
    pub learner: bool,
    /// Reason why this member takes no part in its cluster, with a remedy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub doubt: Option<String>,
    /// Role of the cluster, unless it is a primary that was never a standby.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replication: Option<ReplicationStatus>,
    /// State of the continuous back-up, if this member was started with one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupStatus>,
    /// Time since the process started.
    #[serde(rename = "uptime_s", serialize_with = "whole_seconds")]
    pub uptime: Duration,
    /// Bytes both databases occupy.
    pub db_size_bytes: u64,
    /// Number of commands that wait for their answer.
    #[serde(skip)]
    pub pending_proposals: u64,
    /// Progress of each member; known only on the leader.
    pub peers: Vec<PeerStatus>,
}

/// Replication progress of a member, as the leader sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PeerStatus {
    /// The member's id.
    pub id: u64,
    /// Highest index at which the member's log is known to match the leader's.
    pub matched: u64,
    /// Whether the leader heard from the member within the last election timeout.
    pub active: bool,
}

fn whole_seconds<S: Serializer>(time: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_u64(time.as_secs())
}
