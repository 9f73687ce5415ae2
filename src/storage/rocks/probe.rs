//! Looks into a database that may be somebody else's, without changing or locking any file.

use std::path::Path;

use prost::Message as _;
use rocksdb::{DB, InfoLogger, LogLevel, Options};

use super::{Budget, Kind, RocksEngine, directory::fatal, log_files};
use crate::{
    error::Fatal,
    proto::{AppliedState, Identity},
    storage::{Family, Floor, keys},
};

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

fn read_value(dir: &Path, family: Family, key: &[u8]) -> Option<Vec<u8>> {
    let db = open_read_only(dir, &[family])?;
    db.get_cf(db.cf_handle(family.name())?, key).ok()?
}

fn open_read_only(dir: &Path, families: &[Family]) -> Option<DB> {
    // The `rocksdb` crate creates a missing directory, also to read it.
    if !dir.is_dir() || !log_files::are_readable(dir) {
        return None;
    }
    let mut options = Options::default();
    options.set_info_logger(InfoLogger::new_callback_logger(LogLevel::Fatal, |_, _| {}));
    let names = families.iter().map(|family| family.name());
    DB::open_cf_for_read_only(&options, dir, names, false).ok()
}
