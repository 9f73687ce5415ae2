//! Paths that keep leading to one directory, also after somebody has moved or replaced it.
//!
//! Scripts swap a data directory first, and restart the member afterwards. RocksDB appends to its open
//! manifest, but creates and deletes tables by path, also while it closes. So the former directory
//! would lack new tables, and the new one would lose its own.
//!
//! Linux resolves `/proc/self/fd/N` to the open directory itself, whatever its name (symlink(7):
//! "magic links"). A member reaches its files by that path, and messages [show the name](with_names).

use std::{
    fs::File,
    os::{fd::AsRawFd as _, unix::fs::MetadataExt as _},
    path::{Path, PathBuf},
};

use parking_lot::Mutex;

/// Beginning of a pinned path. The number of a descriptor follows.
const DESCRIPTORS: &str = "/proc/self/fd/";

/// Pinned directories, oldest first. None is ever closed: deletions in the background outlive their
/// node, and their paths would lead to the next directory that gets the same descriptor.
static PINNED: Mutex<Vec<&PinnedDir>> = Mutex::new(Vec::new());

/// Open directory.
struct PinnedDir {
    /// Path by which it was opened.
    name: PathBuf,
    file: File,
}

impl PinnedDir {
    fn path(&self) -> PathBuf {
        format!("{DESCRIPTORS}{}", self.file.as_raw_fd()).into()
    }

    fn is_at(&self, path: &Path) -> bool {
        let Ok(own) = self.file.metadata() else { return false };
        path.metadata().is_ok_and(|found| found.dev() == own.dev() && found.ino() == own.ino())
    }
}

/// Returns a path that leads to this directory until the process ends. Returns `name` itself on a
/// system without `/proc`, or if the directory cannot be opened.
pub fn pin(name: &Path) -> PathBuf {
    if let Some(dir) = newest(name).filter(|dir| dir.is_at(name)) {
        return dir.path();
    }
    let opened = File::open(name).map(|file| PinnedDir { name: name.to_owned(), file });
    let Some(dir) = opened.ok().filter(|dir| dir.is_at(&dir.path())) else {
        return name.to_owned();
    };
    let dir = &*Box::leak(Box::new(dir));
    PINNED.lock().push(dir);
    dir.path()
}

/// Returns whether the directory that was last pinned under this name has been moved or deleted.
pub fn has_left(name: &Path) -> bool {
    newest(name).is_some_and(|dir| !dir.is_at(name))
}

fn newest(name: &Path) -> Option<&'static PinnedDir> {
    PINNED.lock().iter().copied().rfind(|dir| dir.name == name)
}

/// Replaces each pinned path in a message by the name that the operator knows.
pub fn with_names(message: &str) -> String {
    let mut parts = message.split(DESCRIPTORS);
    let mut named = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (number, rest) = part.split_at(part.bytes().take_while(u8::is_ascii_digit).count());
        match PINNED.lock().iter().find(|dir| number.parse() == Ok(dir.file.as_raw_fd())) {
            Some(dir) => named.extend([&dir.name.to_string_lossy(), rest]),
            None => named.extend([DESCRIPTORS, part]),
        }
    }
    named
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::error::Fatal;

    #[test]
    fn a_pinned_path_follows_its_directory() {
        let home = tempfile::tempdir().unwrap();
        let name = home.path().join("data");
        fs::create_dir(&name).unwrap();
        let pinned = pin(&name);
        assert_eq!(pin(&name), pinned);
        assert!(!has_left(&name));

        let moved = home.path().join("moved");
        fs::rename(&name, &moved).unwrap();
        fs::create_dir(&name).unwrap();
        fs::write(pinned.join("file"), "").unwrap();
        assert!(has_left(&name) && moved.join("file").exists());
        fs::remove_dir_all(&moved).unwrap();
        fs::create_dir_all(pinned.join("raft")).expect_err("a deleted directory stays deleted");

        assert_eq!(fs::read_dir(pin(&name)).unwrap().count(), 0);
        assert!(!has_left(&name));
    }

    #[test]
    fn errors_show_the_name_and_leave_other_descriptors_alone() {
        let dir = tempfile::tempdir().unwrap();
        let pinned = pin(dir.path());
        let others = format!("{}00000 and {DESCRIPTORS}ä", pinned.display());
        let message = |path: &Path| format!("{0}: {0}/raft, not {others}", path.display());
        assert_eq!(Fatal::corrupt(message(&pinned)).what, message(dir.path()));
    }
}
