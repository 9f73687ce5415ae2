//! Directory of a database, and error messages for the operator.

use std::{
    ffi::OsStr,
    fs::{self, File, Metadata},
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use super::log_files;
use crate::error::Fatal;

pub(super) use crate::storage::directory::fatal;
pub use crate::storage::directory::sync_directory;

/// Creates a directory and its missing parents, and syncs the parent directory of each.
///
/// # Errors
/// When the disk refuses.
pub fn create_directory(dir: &Path) -> io::Result<()> {
    let missing: Vec<_> =
        dir.ancestors().take_while(|path| !path.as_os_str().is_empty() && !path.exists()).collect();
    fs::create_dir_all(dir)?;
    missing.into_iter().try_for_each(sync_parent)
}

/// Refuses a directory that holds data but no `CURRENT` file: RocksDB would treat a database that
/// lost this file as a new, empty one.
pub(super) fn refuse_without_manifest(dir: &Path) -> Result<(), Fatal> {
    let unreadable = |cause: io::Error| fatal("read", dir, &cause.to_string());
    if dir.join("CURRENT").try_exists().map_err(unreadable)? {
        return Ok(());
    }
    for file in fs::read_dir(dir).map_err(unreadable)? {
        let path = file.map_err(unreadable)?.path();
        let holds_data = |kind: &OsStr| ["sst", "blob", "log"].iter().any(|known| kind == *known);
        if path.extension().is_some_and(holds_data) {
            return Err(Fatal::corrupt(format!(
                "data directory {} holds {} but no CURRENT file",
                dir.display(),
                path.file_name().unwrap_or_default().display(),
            )));
        }
    }
    Ok(())
}

/// Refuses a raft database whose `CURRENT` is older than its last opening. RocksDB would replay the
/// newer write-ahead logs on the older tables, and delete the newer tables.
///
/// A crash can leave a manifest that is newer than the current one, but no options file after that
/// manifest. `DBImpl::Open` numbers a new manifest above all files, makes it current, and only then
/// writes the options. Those of a raft database never change while it is open.
pub(super) fn refuse_overwritten(dir: &Path) -> Result<(), Fatal> {
    let Some((current, _)) = log_files::manifest(dir)? else { return Ok(()) };
    let opened = file_numbers(dir, "OPTIONS-").max().unwrap_or_default();
    let manifests = Vec::from_iter(file_numbers(dir, "MANIFEST-"));
    let has_newer = manifests.iter().any(|number| current < *number && *number < opened);
    if has_newer && manifests.contains(&current) {
        return Err(Fatal::corrupt(format!(
            "a copy was written over other data in {} (to restore the copy, move the data directory \
             away and copy again)",
            dir.display()
        )));
    }
    Ok(())
}

/// Returns the numbers of the files whose name is this prefix and a number.
fn file_numbers(dir: &Path, prefix: &str) -> impl Iterator<Item = u64> {
    let files = fs::read_dir(dir).into_iter().flatten().flatten();
    files.filter_map(move |file| file.file_name().to_str()?.strip_prefix(prefix)?.parse().ok())
}

fn sync_parent(path: &Path) -> io::Result<()> {
    match path.parent() {
        Some(parent) if parent.as_os_str().is_empty() => sync(Path::new(".")),
        Some(parent) => sync(parent),
        None => Ok(()),
    }
}

fn sync(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Returns the write-ahead log files, each with its number. Newer files have higher numbers.
pub(super) fn logs(dir: &Path) -> impl Iterator<Item = (u64, PathBuf)> {
    fs::read_dir(dir).into_iter().flatten().flatten().filter_map(|file| {
        let number = file.file_name().to_str()?.strip_suffix(".log")?.parse().ok()?;
        Some((number, file.path()))
    })
}

/// Returns the bytes on disk of the write-ahead log, preallocated space included. Files that vanish
/// meanwhile count zero.
pub(super) fn wal_bytes(dir: &Path) -> u64 {
    logs(dir).filter_map(|(_, path)| Some(reserved_bytes(&path.metadata().ok()?))).sum()
}

/// Returns the bytes on disk of the files in a directory that have no other hard link. Files that
/// vanish meanwhile count zero.
pub fn unshared_bytes(dir: &Path) -> u64 {
    let files = fs::read_dir(dir).into_iter().flatten().flatten();
    let unshared = files.filter_map(|file| file.metadata().ok()).filter(|it| it.nlink() == 1);
    unshared.map(|metadata| reserved_bytes(&metadata)).sum()
}

/// Returns the bytes that a file takes on disk, whatever its length.
pub(super) fn reserved_bytes(metadata: &Metadata) -> u64 {
    /// Unit of `st_blocks`, regardless of the filesystem's block size.
    const BLOCK_BYTES: u64 = 512;
    metadata.blocks() * BLOCK_BYTES
}
