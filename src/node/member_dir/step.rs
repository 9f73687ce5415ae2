//! Single changes of a data directory. Each is durable before the next begins, and can be repeated.

use std::{
    fs::{self, File},
    io::{self, ErrorKind},
    os::unix::fs::symlink,
    path::{Component, Path, PathBuf},
};

use crate::{
    error::Fatal,
    node::etcd_member::store_member_id,
    storage::{
        directory::fatal,
        rocks::{create_directory, sync_directory},
    },
};

/// Change of a data directory.
#[derive(Debug, Clone)]
pub(in crate::node) enum Step {
    /// Creates a directory with its parents.
    CreateDir(PathBuf),
    /// Creates an empty file.
    CreateFile(PathBuf),
    /// Stores the id of the member in a directory.
    StoreId(PathBuf, u64),
    /// Renames the first path to the second.
    Rename(PathBuf, PathBuf),
    /// Makes the second path a symbolic link to where the first one leads.
    CopyLink(PathBuf, PathBuf),
    /// Deletes a file, a link, or a directory with its content.
    Delete(PathBuf),
    /// Deletes a directory unless other people have put files there.
    DeleteIfEmpty(PathBuf),
}

impl Step {
    /// Returns the steps that move a file or a directory. A symbolic link to another disk is first
    /// made absolute, because a relative one would lead elsewhere from its new place.
    pub fn moves(from: PathBuf, to: PathBuf) -> Vec<Self> {
        let mut steps = Vec::new();
        if fs::read_link(&from).is_ok_and(|target| target.is_relative()) {
            steps.extend(Self::make_absolute(from.clone(), to.with_extension("link")));
        }
        steps.push(Self::Rename(from, to));
        steps
    }

    /// Returns the steps that replace a symbolic link by an absolute one, which is made at `next`.
    pub fn make_absolute(link: PathBuf, next: PathBuf) -> [Self; 2] {
        [Self::CopyLink(link.clone(), next.clone()), Self::Rename(next, link)]
    }

    pub fn run(&self) -> Result<(), Fatal> {
        let (action, path, outcome) = match self {
            Self::StoreId(dir, id) => return store_member_id(dir, *id),
            Self::Rename(from, to) => return rename(from, to),
            Self::CreateDir(dir) if dir.is_dir() => return Ok(()),
            Self::CreateDir(dir) => ("create", dir, create_directory(dir)),
            Self::CreateFile(file) => ("create", file, File::create(file).map(drop)),
            Self::CopyLink(from, to) => ("create", to, copy_link(from, to)),
            Self::Delete(path) => ("delete", path, delete(path)),
            Self::DeleteIfEmpty(dir) if fs::remove_dir(dir).is_err() => return Ok(()),
            Self::DeleteIfEmpty(dir) => ("delete", dir, Ok(())),
        };
        outcome.map_err(|cause| fatal(action, path, &cause.to_string()))?;
        sync_directory(parent(path))
    }
}

fn rename(from: &Path, to: &Path) -> Result<(), Fatal> {
    fs::rename(from, to).map_err(|cause| {
        let what = format!("cannot move {} to {}", from.display(), to.display());
        match cause.kind() {
            // Without `redirect_dir`, overlayfs renames no directory of a lower layer.
            ErrorKind::CrossesDevices => Fatal::new(
                format!(
                    "{what}, because a mount point or a layer of an image is in the way: {cause}"
                ),
                "move it there with mv, then start again",
            ),
            // No command can move a mount point itself.
            ErrorKind::ResourceBusy => Fatal::new(
                format!("{what}, because a mount point is in the way: {cause}"),
                "mount it elsewhere and link to it, then start again",
            ),
            _ => Fatal::storage(what, cause),
        }
    })?;
    // The new name first: a power cut must not leave the file without any.
    sync_directory(parent(to))?;
    sync_directory(parent(from))
}

fn copy_link(from: &Path, to: &Path) -> io::Result<()> {
    let mut target = fs::canonicalize(parent(from))?;
    for part in fs::read_link(from)?.components() {
        // The way must not lead through the link's own directory, because that may move too.
        match part {
            Component::CurDir => {}
            Component::ParentDir => target = fs::canonicalize(target.join(part))?,
            _ => target.push(part),
        }
    }
    // An interrupted move leaves a link there. Anything else is somebody's file.
    if to.is_symlink() {
        fs::remove_file(to)?;
    }
    symlink(target, to)
}

fn delete(path: &Path) -> io::Result<()> {
    match path.symlink_metadata() {
        Ok(metadata) if metadata.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(cause) if cause.kind() == ErrorKind::NotFound => Ok(()),
        Err(cause) => Err(cause),
    }
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}
