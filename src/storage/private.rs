//! Restricts the permissions of stored files and directories to their owner.
//!
//! RocksDB creates files with mode 644, its lock file and info log among them, and directories with
//! 755 (`env/fs_posix.cc`: `GetDBFileMode`, `LockFile`, `CreateDir`). Its
//! `SetAllowNonOwnerAccess(false)` covers neither directories nor the lock file, and the C API does
//! not offer it. The umask of the process covers all of them, and also the files that Rust creates.

use std::{
    fs::{self, Metadata, Permissions},
    io::{self, ErrorKind},
    os::unix::fs::{MetadataExt as _, PermissionsExt as _},
    path::Path,
    sync::OnceLock,
};

use super::own_files;

/// Permission bits of the group and of all others.
const OTHERS: u32 = 0o077;

/// Umask of the process before [`create_for_owner_only`].
static INHERITED_UMASK: OnceLock<libc::mode_t> = OnceLock::new();

/// Sets the umask, so that the process creates files with mode 600 and directories with 700 from
/// now on. All threads share the umask, so call this before starting the first one.
pub fn create_for_owner_only() {
    let _first_counts = INHERITED_UMASK.set(set_umask(OTHERS as libc::mode_t));
}

/// Runs `create` with the umask that the process was started with, for files that other programs
/// read. Call this before starting the first thread that creates files.
pub fn with_inherited_umask<T>(create: impl FnOnce() -> T) -> T {
    let Some(inherited) = INHERITED_UMASK.get() else { return create() };
    let own = set_umask(*inherited);
    let created = create();
    set_umask(own);
    created
}

/// Sets the umask, and returns the previous one.
fn set_umask(mask: libc::mode_t) -> libc::mode_t {
    // SAFETY: it takes a number, cannot fail, and touches no memory.
    unsafe { libc::umask(mask) }
}

/// Removes the permissions of group and others from a member's directory and its own files, which
/// earlier versions created with them. Such a version has also made the parent directory, if that
/// holds only members. Other people's files keep their permissions.
///
/// Starts with the directory itself, which blocks access to everything below. The rest may take
/// seconds for a hundred thousand files, and may run while the node uses them.
///
/// # Errors
/// Returns the first failure, after trying all files. Files of other users are such a failure.
pub fn close_to_others(root: &Path) -> io::Result<()> {
    let metadata = match fs::metadata(root) {
        // The directory does not exist yet, or cannot: the start reports that.
        Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            return Ok(());
        }
        found => found?,
    };
    let mut closed = close(root, &metadata);
    if metadata.mode() & OTHERS != 0
        && let Some(parent) = root.parent().filter(|parent| holds_only_members(parent))
    {
        // Ignores errors, because the parent directory exposes only names, and may belong to an
        // administrator.
        let _stays_open = fs::metadata(parent).and_then(|metadata| close(parent, &metadata));
    }
    // Follows links here, because an administrator may have put a database on another disk.
    let snap = root.join(own_files::SNAP);
    closed = closed.and(unless_gone(fs::metadata(&snap).and_then(|found| close(&snap, &found))));
    for path in [own_files::lasting(root)?, own_files::snapshots(root)?].concat() {
        let tree = fs::metadata(&path).and_then(|metadata| close_tree(&path, &metadata));
        closed = closed.and(unless_gone(tree));
    }
    closed
}

/// Closes a file, or a directory with its content. Links in there lead to other people's files.
fn close_tree(path: &Path, metadata: &Metadata) -> io::Result<()> {
    if metadata.is_symlink() {
        return Ok(());
    }
    let mut closed = close(path, metadata);
    if metadata.is_dir() {
        for entry in fs::read_dir(path)? {
            let entry = entry?;
            let below = entry.metadata().and_then(|metadata| close_tree(&entry.path(), &metadata));
            closed = closed.and(unless_gone(below));
        }
    }
    closed
}

/// Ignores the error about a file that the node has deleted meanwhile.
fn unless_gone(outcome: io::Result<()>) -> io::Result<()> {
    match outcome {
        Err(cause) if cause.kind() == ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

fn close(path: &Path, metadata: &Metadata) -> io::Result<()> {
    let mode = metadata.mode() & 0o7777;
    if mode & OTHERS == 0 {
        return Ok(());
    }
    fs::set_permissions(path, Permissions::from_mode(mode & !OTHERS))
}

/// Returns whether a directory holds only directories of members that belong to its owner. These
/// are named by member id, so nobody else needs access.
fn holds_only_members(dir: &Path) -> bool {
    let Ok(owner) = fs::metadata(dir).map(|metadata| metadata.uid()) else { return false };
    let is_member = |entry: io::Result<fs::DirEntry>| {
        entry.is_ok_and(|entry| {
            entry.file_name().to_str().is_some_and(|name| name.parse::<u64>().is_ok())
                && entry.path().join(own_files::RAFT).is_dir()
                && entry.metadata().is_ok_and(|metadata| metadata.uid() == owner)
        })
    };
    fs::read_dir(dir).is_ok_and(|mut entries| entries.all(is_member))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn set(path: &Path, mode: u32) {
        fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    }

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().mode() & 0o7777
    }

    #[test]
    fn only_the_directory_of_the_member_is_made_private() {
        let home = tempfile::tempdir().unwrap();
        let (store, other_disk) = (home.path().join("store"), home.path().join("disk"));
        let root = store.join("2");
        for dir in [&root.join("raft"), &other_disk.join("deep")] {
            fs::create_dir_all(dir).unwrap();
        }
        let (log, linked) = (root.join("raft/000004.log"), other_disk.join("000001.sst"));
        for file in [&log, &linked] {
            fs::write(file, "data").unwrap();
            set(file, 0o644);
        }
        symlink(&other_disk, root.join("state-1")).unwrap();
        let foreign = home.path().join("foreign");
        fs::write(&foreign, "").unwrap();
        set(&foreign, 0o644);
        let output = root.join("member.log");
        fs::write(&output, "").unwrap();
        set(&output, 0o644);
        symlink(&foreign, root.join("notes")).unwrap();
        for dir in [&store, &root, &root.join("raft"), &other_disk] {
            set(dir, 0o2755);
        }
        set(home.path(), 0o755);

        close_to_others(&root).unwrap();
        for dir in [&store, &root, &root.join("raft"), &other_disk] {
            assert_eq!(mode(dir), 0o2700, "{}", dir.display());
        }
        assert_eq!((mode(&log), mode(&linked)), (0o600, 0o600));
        assert_eq!((mode(&foreign), mode(home.path())), (0o644, 0o755));
        assert_eq!(mode(&output), 0o644);

        // The administrator has made this one, or has opened it on purpose.
        set(&store, 0o755);
        close_to_others(&root).unwrap();
        assert_eq!(mode(&store), 0o755);
    }

    #[test]
    fn a_parent_directory_with_other_files_is_not_made_private() {
        for foreign in ["notes", "2024/notes"] {
            let home = tempfile::tempdir().unwrap();
            set(home.path(), 0o755);
            let root = home.path().join("1");
            close_to_others(&root).expect("there is none yet");
            fs::create_dir_all(root.join("raft")).unwrap();
            set(&root, 0o755);
            let file = home.path().join(foreign);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, "").unwrap();
            close_to_others(&root).unwrap();
            assert_eq!((mode(home.path()), mode(&root)), (0o755, 0o700), "{foreign}");
        }
    }
}
