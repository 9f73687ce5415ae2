//! Directory in which an import or a restore builds a member's data, until they are complete.
//!
//! The command holds the lock of a marker file in it. The system releases that lock when the process
//! dies, so the next attempt can tell a killed one from one that runs. The name of the directory proves
//! nothing: an operator may have moved a member's data there.

use std::{
    fs::{self, File},
    io::{self, ErrorKind},
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use rustix::{
    fs::{FlockOperation, flock},
    io::Errno,
};

use super::passwords::OWN_SALTS;
use crate::{
    error::Fatal,
    raftlog::{self, FOUNDING_POSITION},
    storage::{
        directory,
        own_files::{IMPORTED_FROM, LISTED_URL, LOG_END_MARK, MEMBER_ID, RAFT, SNAP, WATERMARK},
        rocks::{create_directory, sync_directory},
    },
};

/// Name of the marker file.
const UNFINISHED: &str = "unfinished";

/// Directory under construction, whose files are deleted on drop unless it is finished.
pub(super) struct PartialDir {
    pub path: PathBuf,
    /// Locked marker file, until it is deleted.
    marker: Option<File>,
    on_drop: Cleanup,
}

/// Cleanup that a [`PartialDir`] does when it is dropped.
enum Cleanup {
    /// This attempt has made the directory, and deletes it.
    Delete,
    /// A killed attempt has made it. It stays with its marker, to keep a member from starting empty.
    Clear,
    /// It is finished.
    Nothing,
}

impl PartialDir {
    /// Returns the path at which the data for `root` are built.
    pub fn path_for(root: &Path) -> PathBuf {
        let mut name = root.components().as_path().as_os_str().to_owned();
        name.push(".restoring");
        PathBuf::from(name)
    }

    /// Creates the directory for `root`, or empties the one that a killed attempt has left.
    pub fn begin(root: &Path) -> Result<Self, Fatal> {
        let path = Self::path_for(root);
        if let Some(parent) = path.parent() {
            create_directory(parent).map_err(|cause| unusable(parent, cause))?;
        }
        let (marker, on_drop) = match fs::create_dir(&path) {
            Ok(()) => (create_marker(&path)?, Cleanup::Delete),
            Err(cause) if cause.kind() == ErrorKind::AlreadyExists => {
                (take_over(&path)?, Cleanup::Clear)
            }
            Err(cause) => return Err(unusable(&path, cause)),
        };
        Ok(Self { path, marker: Some(marker), on_drop })
    }

    /// Moves the directory to `root`, durably.
    pub fn finish(mut self, root: &Path) -> Result<(), Fatal> {
        sync_directory(&self.path)?;
        // A member's data must not carry the marker, which permits their deletion. A kill between
        // these two calls leaves a directory that the operator has to move away.
        self.delete_marker().map_err(|cause| unusable(&self.path, cause))?;
        fs::rename(&self.path, root).map_err(|cause| match cause.kind() {
            // A bind mount within one file system has the device of its parent.
            ErrorKind::ResourceBusy => irreplaceable(root),
            _ => unusable(root, cause),
        })?;
        self.on_drop = Cleanup::Nothing;
        sync_directory(root)?;
        match root.parent() {
            Some(parent) if parent.as_os_str().is_empty() => sync_directory(Path::new(".")),
            Some(parent) => sync_directory(parent),
            None => Ok(()),
        }
    }

    /// Deletes the marker before it releases the lock, so that no other attempt can take over.
    fn delete_marker(&mut self) -> io::Result<()> {
        fs::remove_file(self.path.join(UNFINISHED))?;
        self.marker = None;
        Ok(())
    }
}

impl Drop for PartialDir {
    fn drop(&mut self) {
        // If anything is left, the next attempt says how to remove it.
        match self.on_drop {
            Cleanup::Delete => {
                let _left = self.delete_marker();
                let _left = fs::remove_dir_all(&self.path);
            }
            Cleanup::Clear => drop(clear(&self.path)),
            Cleanup::Nothing => {}
        }
    }
}

/// Returns the locked marker of a new directory.
fn create_marker(dir: &Path) -> Result<File, Fatal> {
    let marker = File::create_new(dir.join(UNFINISHED)).map_err(|cause| {
        let _left = fs::remove_dir(dir);
        unusable(dir, cause)
    })?;
    match flock(&marker, FlockOperation::NonBlockingLockExclusive) {
        Err(Errno::WOULDBLOCK) => Err(under_way(dir)),
        // A file system without locks lets no other attempt take over either.
        _ => Ok(marker),
    }
}

/// Deletes the files of a killed attempt, and returns its marker, locked. The directory stays,
/// because it keeps a member from starting empty.
fn take_over(dir: &Path) -> Result<File, Fatal> {
    let unproven = || {
        Fatal::new(
            format!("{} exists: another restore is under way or was killed", dir.display()),
            "move it away if no restore is under way",
        )
    };
    let path = dir.join(UNFINISHED);
    if dir.is_symlink() || !path.is_file() {
        return Err(unproven());
    }
    let marker = File::options().write(true).open(&path).map_err(|cause| unusable(dir, cause))?;
    match flock(&marker, FlockOperation::NonBlockingLockExclusive) {
        Err(Errno::WOULDBLOCK) => return Err(under_way(dir)),
        // The other attempt may have ended since the marker was opened.
        Ok(()) if marker.metadata().is_ok_and(|marker| marker.nlink() > 0) => {}
        _ => return Err(unproven()),
    }
    clear(dir)?;
    Ok(marker)
}

/// Returns all files of a killed attempt but its marker. Fails if a foreign one is among them.
pub(in crate::node) fn leftovers(dir: &Path) -> Result<Vec<PathBuf>, Fatal> {
    let listed = fs::read_dir(dir).and_then(|entries| entries.map(|it| Ok(it?.path())).collect());
    let mut files: Vec<PathBuf> =
        listed.map_err(|cause| directory::fatal("list", dir, &cause.to_string()))?;
    files.retain(|file| !file.ends_with(UNFINISHED));
    // Only a running member makes snapshots.
    let in_snap = fs::read_dir(dir.join(SNAP)).into_iter().flatten().flatten().map(|it| it.path());
    if let Some(foreign) = files.iter().filter(|file| !is_own(file)).cloned().chain(in_snap).next()
    {
        let what = format!("{} lies among the files of a killed restore", foreign.display());
        return Err(Fatal::new(what, "move it away, and repeat the command"));
    }
    Ok(files)
}

/// Deletes the [`leftovers`].
fn clear(dir: &Path) -> Result<(), Fatal> {
    for file in leftovers(dir)? {
        let deleted = if file.is_dir() { fs::remove_dir_all(file) } else { fs::remove_file(file) };
        deleted.map_err(|cause| unusable(dir, cause))?;
    }
    Ok(())
}

/// Returns whether an import or a restore makes a file of this name.
fn is_own(file: &Path) -> bool {
    let name = file.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    let state = raftlog::state_dir(FOUNDING_POSITION.index);
    let own = [
        RAFT,
        SNAP,
        WATERMARK,
        LOG_END_MARK,
        OWN_SALTS,
        MEMBER_ID,
        LISTED_URL,
        IMPORTED_FROM,
        &state,
    ];
    own.contains(&name.strip_suffix(".next").unwrap_or(name))
}

fn under_way(dir: &Path) -> Fatal {
    Fatal::new(
        format!("another import or restore is writing to {}", dir.display()),
        "wait for it, or name another --data-dir",
    )
}

pub(super) fn irreplaceable(root: &Path) -> Fatal {
    Fatal::new(
        format!("{} is a mount point or a link, and cannot be replaced", root.display()),
        "mount or link the volume at the --data-dir itself, or name another --data-dir",
    )
}

pub(super) fn unusable(dir: &Path, cause: io::Error) -> Fatal {
    Fatal::new(
        format!("cannot create the data directory {}: {cause}", dir.display()),
        "check that it can be written, or name another with --data-dir",
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::found_restored;

    fn restore(root: &Path) -> Result<u64, Fatal> {
        found_restored(root, 1, "http://a:1", |_| Ok(())).map(|(identity, ())| identity.cluster_id)
    }

    /// Puts complete data at the path of the partial directory, and returns that path.
    fn moved_aside(root: &Path) -> PathBuf {
        restore(root).unwrap();
        let partial = PartialDir::path_for(root);
        fs::rename(root, &partial).unwrap();
        partial
    }

    #[test]
    fn a_killed_attempt_is_repeated_from_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("1");
        File::create(moved_aside(&root).join(UNFINISHED)).unwrap();
        PartialDir::begin(&root).unwrap().finish(&root).unwrap();
        assert_eq!(fs::read_dir(&root).unwrap().count(), 0);
        assert!(!PartialDir::path_for(&root).exists());
    }

    #[test]
    fn a_running_attempt_is_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("1");
        let running = PartialDir::begin(&root).unwrap();
        File::create(running.path.join(WATERMARK)).unwrap();
        let fatal = restore(&root).unwrap_err();
        assert!(fatal.what.contains("is writing to"), "{fatal}");
        running.finish(&root).unwrap();
        assert!(root.join(WATERMARK).exists());
    }

    #[test]
    fn moved_data_and_foreign_files_are_kept() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("1");
        let partial = moved_aside(&root);
        let fatal = restore(&root).unwrap_err();
        assert!(fatal.remedy.starts_with("move it away"), "{fatal}");

        File::create(partial.join(UNFINISHED)).unwrap();
        for name in ["notes", "snap/backup.db"] {
            File::create(partial.join(name)).unwrap();
            let fatal = restore(&root).unwrap_err();
            assert!(fatal.what.contains(&format!("{name} lies among")), "{fatal}");
            fs::remove_file(partial.join(name)).expect("the file was kept");
        }
        assert!(partial.join(RAFT).exists());
    }
}
