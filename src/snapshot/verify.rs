//! Rehearses a restore in a temporary directory.

use std::path::PathBuf;

use serde_json::json;

use super::{Report, check_file, restore::check_and_import};
use crate::{
    error::Fatal,
    machine::{Imported, Revisions, StateMachine},
    node,
    proto::etcdserverpb::RangeRequest,
    scratch,
    storage::rocks::RocksEngine,
};

/// Options of `snapshot verify`.
#[derive(Debug, Clone)]
pub struct Verify {
    /// Snapshot file, of metastore or of etcd.
    pub file: PathBuf,
    /// Directory for the copy; `None` is the system's directory for temporary files.
    pub temp_dir: Option<PathBuf>,
    /// Whether to accept a file without a checksum or with a wrong one.
    pub skip_hash_check: bool,
}

impl Verify {
    /// Restores the file, reads the whole copy, counts its keys and leases, and deletes it.
    ///
    /// # Errors
    /// Fails if a restore would fail, or if the copy differs from the file.
    pub fn run(self) -> Result<Report, Fatal> {
        check_file(&self.file)?;
        let dir = scratch::directory("metastore-verify-", self.temp_dir)?;
        let unchanged = Revisions { bump: 0, mark_compacted: false };
        let (_, imported) =
            node::found_restored(&dir.path().join("1"), 1, node::REHEARSAL_URL, |engine| {
                let (_, imported) =
                    check_and_import(&self.file, self.skip_hash_check, unchanged, engine)?;
                compare(engine, &imported).map(|()| imported)
            })?;
        let (file, Imported { revision, keys, leases, .. }) = (self.file.display(), imported);
        Ok(Report {
            text: format!(
                "{file} can be restored: revision {revision}, {keys} keys, {leases} leases"
            ),
            json: json!({
                "file": file.to_string(), "revision": revision, "keys": keys, "leases": leases,
            }),
        })
    }
}

/// Opens the copy as a member does, and compares its counts with those of the file.
fn compare(engine: &RocksEngine, imported: &Imported) -> Result<(), Fatal> {
    let machine = StateMachine::open(engine.clone())?;
    let view = machine.view();
    // Reads every record, the history included.
    view.hash()?;
    let all = RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        count_only: true,
        ..RangeRequest::default()
    };
    let remedy = "check the disk of --temp-dir, or take another snapshot file";
    let counted = view.range(&all, u64::MAX)?;
    let counted = counted.map_err(|_| Fatal::new("the restored copy refuses a read", remedy))?;
    let found = (view.revision()?, counted.count.unsigned_abs(), view.leases()?.len() as u64);
    let expected = (imported.revision, imported.keys, imported.leases);
    if found == expected {
        return Ok(());
    }
    let what = format!(
        "revision, keys and leases are {expected:?} in the file, but {found:?} in the copy"
    );
    Err(Fatal::new(what, remedy))
}
