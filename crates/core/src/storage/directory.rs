//! Syncing of a directory, and error messages about one for the operator.

use std::{fs::File, path::Path};

use crate::error::Fatal;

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
    let dir = dir.display();
    if has(&["lock hold by current process", "While lock file"]) {
        return Fatal::new(
            format!("data directory {dir} is in use by another process"),
            "stop it or give this node another --data-dir",
        );
    }
    let what = format!("cannot {action} {dir}: {cause}");
    // The database lacks one of its files.
    let incomplete = action == "open" && has(&["No such file or directory"]);
    if cause.starts_with("Corruption") || incomplete {
        Fatal::corrupt(what)
    } else if has(&["No space left", "quota exceeded"]) {
        Fatal::new(what, "free space on that disk, then try again")
    } else if has(&["Permission denied", "Read-only file system", "Operation not permitted"]) {
        Fatal::new(what, "let this user write there or give this node another --data-dir")
    } else if has(&["Not a directory", "is not directory", "File exists"]) {
        Fatal::new(what, "move the file away or give this node another --data-dir")
    } else if has(&["Column families not opened"]) {
        Fatal::new(what, "start it with the version of metastore that wrote it")
    } else {
        Fatal::storage(format!("cannot {action} {dir}"), cause)
    }
}
