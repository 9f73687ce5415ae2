//! Creates the data directory of a new cluster from a snapshot file.

use std::path::{Path, PathBuf};

use serde_json::json;

use super::{Report, check_file, contents, failed, import};
use crate::{
    config::{check_path, parse_cluster},
    error::Fatal,
    machine::{Contents, Imported, Revisions},
    node,
    storage::bolt::{Trailer, trailing_sha256},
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
        check_path("--data-dir", &self.data_dir)?;
        let peer_url = self.peer_url()?;
        let Revisions { bump, mark_compacted } = self.revisions;
        if (bump > 0) != mark_compacted {
            return Err(Fatal::new(
                "--bump-revision and --mark-compacted only work together: otherwise watches would \
                 wait for revisions that were seen before, or miss changes in between",
                "give both, or neither",
            ));
        }
        if !self.skip_hash_check {
            check_hash(&self.file)?;
        }
        if node::MemberDir::new(&self.data_dir)?.has_etcd_member() {
            let what =
                format!("{} holds a member that was started as etcd", self.data_dir.display());
            return Err(Fatal::new(what, "name another --data-dir, or move that member away"));
        }
        let (reader, contents) = contents(&self.file)?;
        let root = self.data_dir.join(self.id.to_string());
        let (identity, imported) = node::found_restored(&root, self.id, &peer_url, |engine| {
            import(&self.file, engine, &reader, &contents, self.revisions)
        })?;
        Ok(self.report(&contents, identity.cluster_id, imported, &peer_url))
    }

    /// Returns the peer URL from the only entry of `--cluster`.
    fn peer_url(&self) -> Result<String, Fatal> {
        if self.id == 0 {
            return Err(Fatal::new("--id is 0", "ids count from 1"));
        }
        let mut entries = parse_cluster(&self.cluster)?;
        let is_named = !self.cluster.trim_start().starts_with("http");
        match (entries.pop(), entries.is_empty()) {
            (Some(entry), true) if !is_named || entry.id == self.id => Ok(entry.url),
            (_, true) => Err(Fatal::new(
                format!("--cluster does not name member {}", self.id),
                "give the peer URL of the member that --id names",
            )),
            _ => Err(Fatal::new(
                "--cluster lists more than one member, but a restored cluster begins with one",
                "give the peer URL of the first, and add the others once it runs",
            )),
        }
    }

    fn report(
        &self,
        contents: &Contents,
        cluster_id: u64,
        imported: Imported,
        peer_url: &str,
    ) -> Report {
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
        lines.push(format!(
            "start it with: metastore --id {id} --data-dir {dir} --cluster {id}={peer_url}"
        ));
        let json = json!({
            "file": self.file.to_string_lossy(), "data_dir": dir.to_string(),
            "id": id, "id_text": id.to_string(), "peer_url": peer_url,
            "revision": revision, "keys": keys, "leases": leases,
            "alarms_left_out": contents.alarms, "keys_without_their_lease": detached,
        });
        Report { text: lines.join("\n"), json }.with_cluster_id(cluster_id)
    }
}

/// Refuses a file without the right checksum at its end.
pub(super) fn check_hash(path: &Path) -> Result<(), Fatal> {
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
