//! Images that have arrived in part, from which the next transfer resumes.
//!
//! The directory of a transfer lists each file with its hash, once that file is verified and
//! durable. The list is only a hint: a file is read and hashed again before it is first offered
//! to a sender. A transfer takes over the files that its sender names, and deletes all others. So
//! there is at most one such directory.

use std::{
    collections::HashMap,
    fs::{self, File},
    io::{self, Write as _},
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use parking_lot::Mutex;

use super::{
    Hash,
    hashes::{self, FileId, Hashes},
};
use crate::storage::{
    own_files, removal,
    sums::{self, SUMS},
};

/// Beginning of the name of a transfer's directory. Numbers follow.
pub(super) const PREFIX: &str = "recv-";

/// Minimum bytes of complete files for which the directory of a failed transfer is kept.
const MIN_KEPT_BYTES: u64 = 1 << 20;

/// Time without a write after which a partial image is deleted. By then the member has caught up in
/// another way, or has no leader.
const LIFETIME: Duration = Duration::from_hours(1);

/// Directory into which an image is being received.
pub(super) struct Partial {
    list: File,
}

impl Partial {
    /// Makes `dir` a directory with only the `kept` files of an earlier transfer under `parent`.
    /// Returns `None` if some of them are not there.
    pub fn begin(parent: &Path, dir: &Path, kept: &Hashes) -> io::Result<Option<Self>> {
        let has_all = |earlier: &PathBuf| {
            let listed = listed(earlier);
            !kept.is_empty() && kept.iter().all(|(name, hash)| listed.get(name) == Some(hash))
        };
        let earlier = find(parent);
        let resumed = earlier.iter().find(|earlier| has_all(earlier));
        for other in earlier.iter().map(PathBuf::as_path).chain([dir]) {
            if resumed.is_none_or(|resumed| resumed != other) && other.exists() {
                fs::remove_dir_all(other)?;
            }
        }
        match resumed {
            Some(resumed) => fs::rename(resumed, dir)?,
            None if kept.is_empty() => fs::create_dir(dir)?,
            None => return Ok(None),
        }
        let mut partial = Self { list: File::create(dir.join(SUMS))? };
        kept.iter().try_for_each(|(name, hash)| partial.add(name, hash))?;
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            let is_needed = |name: &str| name == SUMS || kept.contains_key(name);
            if !entry.file_name().to_str().is_some_and(is_needed) {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(Some(partial))
    }

    /// Lists a file that is verified and durable.
    pub fn add(&mut self, name: &str, hash: &Hash) -> io::Result<()> {
        self.list.write_all(hashes::line(name, hash).as_bytes())
    }
}

/// Returns whether enough of an image has arrived in `dir` to resume from it.
pub fn is_resumable(dir: &Path) -> bool {
    let size = |name: String| fs::metadata(dir.join(name)).map_or(0, |file| file.len());
    is_partial(dir) && listed(dir).into_keys().map(size).sum::<u64>() >= MIN_KEPT_BYTES
}

/// Kept files that this process has read again, with the hashes that it found. If each attempt read
/// them all, none would get further on a link that breaks in less time than that takes.
#[derive(Debug, Default)]
pub(in crate::transport) struct KeptFiles(Mutex<HashMap<FileId, Hash>>);

impl KeptFiles {
    /// Passes the undamaged files of a partial image under `parent` to `offer`, each as a line of a
    /// list of hashes, until it returns false.
    pub fn offer(&self, parent: &Path, mut offer: impl FnMut(String) -> bool) {
        let Some(dir) = find(parent).pop() else { return };
        let listed = listed(&dir);
        self.0.lock().retain(|file, _| listed.contains_key(&file.name));
        for (name, hash) in listed {
            let is_sound = self.hash_of(&dir, &name).is_ok_and(|found| found == hash);
            if is_sound && !offer(hashes::line(&name, &hash)) {
                return;
            }
        }
    }

    /// Returns the hash of a file. Reads it only if it is new or has changed.
    fn hash_of(&self, dir: &Path, name: &str) -> io::Result<Hash> {
        let file = File::open(dir.join(name))?;
        let id = FileId::new(name.to_owned(), &file.metadata()?);
        if let Some(hash) = self.0.lock().get(&id) {
            return Ok(*hash);
        }
        let hash = sums::hash_of(file)?;
        self.0.lock().insert(id, hash);
        Ok(hash)
    }
}

/// Deletes the partial images under `parent` to which nothing was written for long before `now`. A
/// transfer that takes one over at this very moment fails, and is repeated.
pub fn expire_partial(parent: &Path, now: SystemTime) {
    for dir in find(parent) {
        let files = fs::read_dir(&dir).into_iter().flatten().flatten();
        let written = files.filter_map(|file| file.metadata().ok()?.modified().ok()).max();
        // A time far in the future counts as old, since the clock may have been set back.
        let age = |at| now.duration_since(at).unwrap_or_else(|ahead| ahead.duration());
        if written.is_some_and(|at| age(at) >= LIFETIME) {
            let _tried_again_later = removal::delete(&dir);
        }
    }
}

fn find(parent: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(parent).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).filter(|dir| is_partial(dir)).collect()
}

fn is_partial(dir: &Path) -> bool {
    let numbers = dir.file_name().and_then(|name| name.to_str()?.strip_prefix(PREFIX));
    numbers.is_some_and(|numbers| numbers.split('-').all(|number| number.parse::<u64>().is_ok()))
        && dir.join(SUMS).is_file()
        && own_files::is_part_of_database(dir)
}

fn listed(dir: &Path) -> Hashes {
    hashes::parse(&fs::read(dir.join(SUMS)).unwrap_or_default())
}
