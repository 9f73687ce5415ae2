//! Looks into a database that may be somebody else's, without changing or locking any file.

use std::path::Path;

use prost::Message as _;
use rocksdb::{DB, InfoLogger, LogLevel, Options};

use super::{directory::fatal, log_files};
use crate::{
    error::Fatal,
    proto::Identity,
    storage::{Family, keys},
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
    // The `rocksdb` crate creates a missing directory, also to read it.
    if !dir.is_dir() || !log_files::are_readable(dir) {
        return None;
    }
    let mut options = Options::default();
    options.set_info_logger(InfoLogger::new_callback_logger(LogLevel::Fatal, |_, _| {}));
    // The entries of the log are in another family, so the replay keeps none of them in memory.
    let db = DB::open_cf_for_read_only(&options, dir, [Family::State.name()], false).ok()?;
    let identity = db.get_cf(db.cf_handle(Family::State.name())?, keys::IDENTITY).ok()??;
    Some(Identity::decode(identity.as_slice()).ok()?.member_id)
}
