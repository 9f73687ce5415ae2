//! The HashKV call of the Maintenance service.

use std::collections::VecDeque;

use parking_lot::Mutex;
use tonic::Status;

use super::{Etcd, status::Error, to_wire};
use crate::{machine::KvHash, proto::etcdserverpb::HashKvResponse, storage::rocks::bulk_read};

/// Number of hashes that a member remembers.
const REMEMBERED: usize = 10;

/// The last hashes that clients got, newest first. A compaction at a revision removes records that
/// its hash covers. etcd's clients still expect the same hash of that revision afterwards.
#[derive(Debug, Default)]
pub(super) struct RecentHashes(Mutex<VecDeque<KvHash>>);

impl RecentHashes {
    fn remember(&self, hash: KvHash) {
        let mut recent = self.0.lock();
        recent.retain(|other| other.hashed_revision != hash.hashed_revision);
        recent.push_front(hash);
        recent.truncate(REMEMBERED);
    }

    fn at(&self, revision: u64) -> Option<KvHash> {
        self.0.lock().iter().find(|hash| hash.hashed_revision == revision).copied()
    }
}

impl Etcd {
    /// Hashes the keys up to a revision, 0 for the newest.
    pub(super) async fn hash_keys(&self, revision: i64) -> Result<HashKvResponse, Status> {
        // Negative revisions are treated like future ones.
        let revision = u64::try_from(revision).map_err(|_| Error::FutureRevision)?;
        let as_etcd = self.is_started_as_etcd();
        let hash = if as_etcd {
            self.etcd_hash(revision).await?
        } else {
            // metastore's own hash stays, so that members of different versions can be compared.
            let view = self.examine()?;
            self.scan(move || bulk_read(|| view.hash_kv(revision)))
                .await?
                .map_err(|why| self.refused(why))?
        };
        Ok(HashKvResponse {
            header: Some(self.header(hash.revision)),
            hash: hash.hash,
            compact_revision: if as_etcd && hash.compacted == 0 {
                -1
            } else {
                to_wire(hash.compacted)
            },
            hash_revision: to_wire(hash.hashed_revision),
        })
    }

    /// Returns etcd's hash.
    pub(super) async fn etcd_hash(&self, revision: u64) -> Result<KvHash, Status> {
        let view = self.examine()?;
        if let Some(known) = self.shared.hashes.at(revision)
            && revision == self.sound(view.compacted())?
            && revision > known.compacted
        {
            return Ok(KvHash { revision: self.sound(view.revision())?, ..known });
        }
        let scratch = self.handle().scratch_dir().to_path_buf();
        let ruled = self.scan(move || bulk_read(|| view.checksum(revision, &scratch))).await?;
        let hash = ruled.map_err(|refused| self.refused(refused))?.map_err(|cause| {
            Status::internal(format!("etcdserver: cannot sort keys in a temporary file: {cause}"))
        })?;
        self.shared.hashes.remember(hash);
        Ok(hash)
    }
}
