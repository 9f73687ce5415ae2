//! Syncing of a directory, and error messages about one for the operator.

use std::{fs::File, path::Path};

use crate::error::Fatal;

/// End of each remedy for a data directory that cannot be used. With the same flags and an empty
/// directory, a member that has data could found an empty cluster under the same ids.
const ONLY_NEW_MEMBER: &str = "only a new member may take another --data-dir";

/// Syncs a directory, so that the names in it are durable.
///
/// # Errors
/// When the disk refuses.
pub fn sync_directory(dir: &Path) -> Result<(), Fatal> {
    let synced = File::open(dir).and_then(|opened| opened.sync_all());
    synced.map_err(|cause| fatal("sync", dir, &cause.to_string()))
}

/// Creates the error for the operator, with a remedy. Searches the text of `cause`, because RocksDB
/// and the system give their reasons only as text.
pub fn fatal(action: &str, dir: &Path, cause: &str) -> Fatal {
    let has = |texts: &[&str]| texts.iter().any(|text| cause.contains(text));
    if has(&["lock hold by current process", "While lock file"]) {
        return in_use(dir);
    }
    let dir = dir.display();
    let what = format!("cannot {action} {dir}: {cause}");
    // The database lacks one of its files.
    let incomplete = action == "open" && has(&["No such file or directory"]);
    if cause.starts_with("Corruption") || incomplete {
        Fatal::corrupt(what)
    } else if has(&["No space left", "quota exceeded"]) {
        Fatal::new(what, "free space on that disk, then try again")
    } else if has(&["Permission denied", "Operation not permitted"]) {
        Fatal::new(what, format!("let this user write there, as with chown -R; {ONLY_NEW_MEMBER}"))
    } else if has(&["Read-only file system"]) {
        Fatal::new(what, format!("check that disk, and mount it for writing; {ONLY_NEW_MEMBER}"))
    } else if has(&["Not a directory", "is not directory", "File exists"]) {
        Fatal::new(what, format!("move the file away; {ONLY_NEW_MEMBER}"))
    } else if has(&["Column families not opened"]) {
        Fatal::new(what, "start it with the version of metastore that wrote it")
    } else {
        Fatal::storage(format!("cannot {action} {dir}"), cause)
    }
}

/// Creates the error for a data directory that another process has locked.
pub fn in_use(dir: &Path) -> Fatal {
    let what = format!("data directory {} is in use by another process", dir.display());
    Fatal::new(what, format!("stop it; {ONLY_NEW_MEMBER}"))
}
