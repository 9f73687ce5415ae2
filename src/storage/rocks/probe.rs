//! Looks into a database that may be somebody else's, without changing or locking any file.

use std::path::Path;

use prost::Message as _;
use rocksdb::{DB, InfoLogger, LogLevel, Options};

use super::{Budget, Kind, RocksEngine, directory::fatal, log_files, options::recovery_options};
use crate::{
    error::Fatal,
    proto::{AppliedState, Identity},
    storage::{Family, Floor, keys},
};

/// Maximum number of open files. A database may have more tables than the process may open.
const MAX_OPEN_FILES: i32 = 64;

/// Returns the names of a database's column families. Reads only the manifest.
///
/// # Errors
/// When the manifest is missing, damaged or cannot be read.
pub fn family_names(dir: &Path) -> Result<Vec<String>, Fatal> {
    log_files::check_manifest(dir)?;
    DB::list_cf(&Options::default(), dir).map_err(|cause| fatal("read", dir, cause.as_ref()))
}

/// Returns the id of the member whose raft database this is, if it has one and can be read.
pub fn member_id(dir: &Path) -> Option<u64> {
    // The entries of the log are in another family, so the replay keeps none of them in memory.
    let identity = read_value(dir, Family::State, keys::IDENTITY)?;
    Some(Identity::decode(identity.as_slice()).ok()?.member_id)
}

/// Returns the index of the last entry in a state database, if that can be read.
pub fn applied_index(dir: &Path) -> Option<u64> {
    let applied = read_value(dir, Family::Meta, keys::APPLIED)?;
    Some(AppliedState::decode(applied.as_slice()).ok()?.index)
}

/// Opens a raft database, if it can be read. Every write to it fails.
pub fn raft_database(dir: &Path) -> Option<RocksEngine> {
    let db = open_read_only(dir, Kind::Raft.families())?;
    Some(RocksEngine::new(db, dir, Kind::Raft, &Budget::default(), Floor::default()))
}

/// Opens a database with [prepared](log_files::prepare) logs read-only. Returns none if it lacks one of
/// the `needed` families, which a writable opening would create empty.
///
/// # Errors
/// When RocksDB refuses the database, or one of its tables is missing.
pub(crate) fn open_prepared(
    dir: &Path,
    kind: Kind,
    needed: &[Family],
) -> Result<Option<RocksEngine>, Fatal> {
    let refused = |cause: rocksdb::Error| fatal("open", dir, cause.as_ref());
    let names = DB::list_cf(&options(), dir).map_err(refused)?;
    let db = DB::open_cf_for_read_only(&options(), dir, names, false).map_err(refused)?;
    // A table is missing if the edit of a compaction is lost. RocksDB looks at only a few when it opens
    // a database (`VersionBuilder::Rep::LoadTableHandlers`), and deletes the compaction's output.
    for table in db.live_files().map_err(refused)? {
        // RocksDB returns the name with a leading slash.
        let path = dir.join(table.name.trim_start_matches('/'));
        path.metadata().map_err(|cause| fatal("open", &path, &cause.to_string()))?;
    }
    let has_needed = needed.iter().all(|family| db.cf_handle(family.name()).is_some());
    Ok(has_needed.then(|| RocksEngine::new(db, dir, kind, &Budget::default(), Floor::default())))
}

fn read_value(dir: &Path, family: Family, key: &[u8]) -> Option<Vec<u8>> {
    let db = open_read_only(dir, &[family])?;
    db.get_cf(db.cf_handle(family.name())?, key).ok()?
}

fn open_read_only(dir: &Path, families: &[Family]) -> Option<DB> {
    // The `rocksdb` crate creates a missing directory, also to read it.
    if !dir.is_dir() || !log_files::are_readable(dir) {
        return None;
    }
    let names = families.iter().map(|family| family.name());
    DB::open_cf_for_read_only(&options(), dir, names, false).ok()
}

fn options() -> Options {
    // Any database may list closed logs in its manifest. RocksDB 11.8 clears them unless it tracks them, as
    // it does for this kind. A read-only opening would clear through a null pointer (`DBImpl::Recover`).
    let mut options = recovery_options(Kind::Raft);
    options.set_info_logger(InfoLogger::new_callback_logger(LogLevel::Fatal, |_, _| {}));
    options.set_max_open_files(MAX_OPEN_FILES);
    options
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::RAFT_FAMILIES;

    #[test]
    fn a_closed_log_in_the_manifest_is_read_and_must_exist() {
        let dir = tempfile::tempdir().unwrap();
        let mut options = Options::default();
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        options.set_track_and_verify_wals_in_manifest(true);
        let names = RAFT_FAMILIES.iter().map(|family| family.name());
        let db = DB::open_cf(&options, dir.path(), names).unwrap();
        db.put_cf(db.cf_handle(Family::State.name()).unwrap(), "key", "value").unwrap();
        // A flush of another family closes the log, which is still needed.
        db.put("other", "value").unwrap();
        db.flush().unwrap();
        db.flush_wal(true).unwrap();
        drop(db);
        assert_eq!(read_value(dir.path(), Family::State, b"key"), Some(b"value".to_vec()));
        assert!(open_prepared(dir.path(), Kind::Raft, RAFT_FAMILIES).unwrap().is_some());

        let (_, closed) = super::super::directory::logs(dir.path()).min().unwrap();
        std::fs::remove_file(closed).unwrap();
        let refusal = open_prepared(dir.path(), Kind::Raft, RAFT_FAMILIES).unwrap_err();
        assert!(refusal.is_damage() && refusal.what.contains("Missing WAL"), "{refusal}");
    }
}
