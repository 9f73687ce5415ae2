//! Tells a place without data from one that this user cannot look into.

use std::{fs, io, path::Path};

use rustix::fs::{Mode, OFlags, open};

use crate::{error::Fatal, storage::own_files::RAFT};

/// Refuses a raft database that cannot be read. Without a state beside it, it is somebody else's.
pub(super) fn check_log_readable(dir: &Path) -> Result<(), Fatal> {
    let mut entries = fs::read_dir(dir).into_iter().flatten().flatten();
    if !entries.any(|entry| entry.file_name().as_encoded_bytes().starts_with(b"state-")) {
        return Ok(());
    }
    let raft = dir.join(RAFT);
    check_readable(&raft)?;
    check_file_readable(&raft.join("CURRENT"))
}

/// Refuses a file that this user may not read. It need not exist.
pub(super) fn check_file_readable(file: &Path) -> Result<(), Fatal> {
    // A blocking call would wait for a writer if the file is a pipe.
    match open(file, OFlags::RDONLY | OFlags::NONBLOCK, Mode::empty()).map_err(io::Error::from) {
        Err(cause) if cause.kind() == io::ErrorKind::PermissionDenied => Err(hidden(file, &cause)),
        _ => Ok(()),
    }
}

/// Refuses a directory that cannot be listed or entered, and a link that leads nowhere, as one to a disk
/// that is not mounted does.
pub(super) fn check_readable(dir: &Path) -> Result<(), Fatal> {
    let is_there = dir.is_dir() || leads_nowhere(dir);
    // The dot needs the right to enter, which `chmod -R a+r` does not give.
    match fs::read_dir(dir.join(".")) {
        Err(cause) if is_there => Err(hidden(dir, &cause)),
        _ => Ok(()),
    }
}

/// Refuses a directory that cannot be entered. It need not exist, and need not be listable.
pub(super) fn check_enterable(dir: &Path) -> Result<(), Fatal> {
    match fs::metadata(dir.join(".")) {
        // Other errors prove nothing: a member that shares the directory may have just created it.
        Err(cause) if cause.kind() == io::ErrorKind::PermissionDenied && dir.is_dir() => {
            Err(hidden(dir, &cause))
        }
        _ => Ok(()),
    }
}

/// Refuses a path that goes through a link to a disk that is not mounted. It need not exist.
pub(in crate::node) fn check_mounted(path: &Path) -> Result<(), Fatal> {
    path.ancestors().filter(|above| leads_nowhere(above)).try_for_each(check_readable)
}

/// Returns whether a path is a link whose target is missing.
pub(in crate::node) fn leads_nowhere(path: &Path) -> bool {
    path.is_symlink() && !path.exists()
}

fn hidden(place: &Path, cause: &io::Error) -> Fatal {
    Fatal::new(
        format!("{} may hold the data of a member, and cannot be read: {cause}", place.display()),
        "if it does, give it to this user with chown -R, or mount its disk; if not, rename it or name \
         another --data-dir",
    )
}
