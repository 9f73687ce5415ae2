//! Creates the data directory of a new cluster from a snapshot file.

use std::path::{Path, PathBuf};

use serde_json::json;

use super::{Report, check_file, contents, failed, import};
use crate::{
    error::Fatal,
    machine::{Contents, Imported, ObsoleteRecords, Revisions},
    node::{self, NewMember},
    storage::{
        bolt::{Trailer, trailing_sha256},
        rocks::RocksEngine,
    },
};

/// Options of a restore.
#[derive(Debug, Clone)]
pub struct Restore {
    /// Snapshot file, of metastore or of etcd.
    pub file: PathBuf,
    /// Parent of the member's own directory, `{data_dir}/{id}`, which is created.
    pub data_dir: PathBuf,
    /// Id of the only member, 1 or higher.
    pub id: u64,
    /// Peer URL of the member, in the form of `--cluster`.
    pub cluster: String,
    /// Whether to accept a file without a checksum or with a wrong one.
    pub skip_hash_check: bool,
    /// How to change the revisions.
    pub revisions: Revisions,
}

impl Restore {
    /// Creates the data directory of a new cluster with one member and the content of the file.
    /// Leaves no files behind if it fails.
    ///
    /// # Errors
    /// Fails if the options contradict each other, if the file is damaged or from a cluster with
    /// users, if the directory exists, or if the disk refuses a write.
    pub fn run(self) -> Result<Report, Fatal> {
        check_file(&self.file)?;
        let member = NewMember::new(self.data_dir.clone(), self.id, &self.cluster)?;
        let Revisions { bump, mark_compacted } = self.revisions;
        if (bump > 0) != mark_compacted {
            return Err(Fatal::new(
                "--bump-revision and --mark-compacted only work together: otherwise watches would \
                 wait for revisions that were seen before, or miss changes in between",
                "give both, or neither",
            ));
        }
        let fill = |engine: &_, ()| {
            check_and_import(&self.file, self.skip_hash_check, self.revisions, engine)
        };
        let (identity, (contents, imported)) = member
            .create(|dir| node::found_on_files(dir, self.id, &member.peer_url, |_| Ok(()), fill))?;
        Ok(member.with_start(self.report(&contents, identity.cluster_id, imported)))
    }

    fn report(&self, contents: &Contents, cluster_id: u64, imported: Imported) -> Report {
        let (id, dir) = (self.id, self.data_dir.display());
        let Imported { revision, keys, leases, detached, .. } = imported;
        let mut lines = vec![format!(
            "restored {} to {dir}/{id}: revision {revision}, {keys} keys, {leases} leases, new \
             cluster {cluster_id}",
            self.file.display(),
        )];
        if contents.alarms > 0 {
            let alarms = contents.alarms;
            lines.push(format!("left out: {alarms} alarms of the members that were saved"));
        }
        if detached > 0 {
            lines.push(format!(
                "{detached} keys named leases that the snapshot does not have; they are kept \
                 without a lease"
            ));
        }
        let json = json!({
            "file": self.file.to_string_lossy(),
            "revision": revision, "keys": keys, "leases": leases,
            "alarms_left_out": contents.alarms, "keys_without_their_lease": detached,
        });
        Report { text: lines.join("\n"), json }.with_cluster_id(cluster_id)
    }
}

/// Checks a snapshot file, and fills an empty state database from it.
pub(super) fn check_and_import(
    file: &Path,
    skip_hash_check: bool,
    revisions: Revisions,
    engine: &RocksEngine,
) -> Result<(Contents, Imported), Fatal> {
    if !skip_hash_check {
        check_hash(file)?;
    }
    let (reader, contents) = contents(file)?;
    let imported = import(file, engine, &reader, &contents, revisions, ObsoleteRecords::Count)?;
    Ok((contents, imported))
}

/// Refuses a file without the right checksum at its end.
fn check_hash(path: &Path) -> Result<(), Fatal> {
    let file = path.display();
    match trailing_sha256(path).map_err(|error| failed("read", path, error.into()))? {
        Trailer::Right => Ok(()),
        Trailer::Wrong => Err(Fatal::new(
            format!(
                "the checksum of the snapshot {file} is wrong: the file was changed after it \
                 was saved"
            ),
            "take another snapshot file",
        )),
        Trailer::Absent => Err(Fatal::new(
            format!(
                "the snapshot {file} has no checksum: it is truncated, or was not saved as a \
                 snapshot"
            ),
            "take another snapshot file, or, for a file copied from a data directory of etcd, \
             give --skip-hash-check",
        )),
    }
}
