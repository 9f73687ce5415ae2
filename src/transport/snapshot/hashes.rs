//! Hashes of the files of an image, by which both sides recognise a file that has arrived before.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    fs::Metadata,
    os::unix::fs::MetadataExt as _,
    sync::Arc,
};

use parking_lot::Mutex;

use super::{HASH_BYTES, Hash, receive::is_plain};
use crate::storage::sums;

/// Hashes by file name.
pub(super) type Hashes = BTreeMap<String, Hash>;

/// Returns the line of a file in a list of hashes, which has the format of `sha256sum`.
pub(super) fn line(name: &str, hash: &Hash) -> String {
    format!("{}  {name}\n", sums::hex(hash))
}

/// Parses a list of hashes. Skips damaged lines, and a last one without its end.
pub(super) fn parse(list: &[u8]) -> Hashes {
    list.split_inclusive(|byte| *byte == b'\n').filter_map(parse_line).collect()
}

fn parse_line(line: &[u8]) -> Option<(String, Hash)> {
    let (digits, name) = str::from_utf8(line).ok()?.strip_suffix('\n')?.split_once("  ")?;
    let mut hash = [0; HASH_BYTES];
    for (at, byte) in hash.iter_mut().enumerate() {
        *byte = u8::from_str_radix(digits.get(2 * at..2 * at + 2)?, 16).ok()?;
    }
    (is_plain(name) && sums::hex(&hash) == digits).then(|| (name.to_owned(), hash))
}

/// Identifies a file of this machine and its content. Checkpoints share their table files as hard
/// links, which have the same identity.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct FileId {
    pub name: String,
    pub size: u64,
    inode: (u64, u64),
    modified: (i64, i64),
}

impl FileId {
    pub fn new(name: String, metadata: &Metadata) -> Self {
        let inode = (metadata.dev(), metadata.ino());
        let modified = (metadata.mtime(), metadata.mtime_nsec());
        Self { name, size: metadata.len(), inode, modified }
    }
}

/// Hashes of the files that this member has sent, so that it need not read them again to tell
/// whether a receiver has them. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct SentHashes(Arc<Mutex<HashMap<FileId, Hash>>>);

impl SentHashes {
    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    pub(super) fn insert(&self, file: FileId, hash: Hash) {
        self.0.lock().insert(file, hash);
    }

    /// Returns those of the `files` that a receiver has `offered` with the same content. Forgets all
    /// files that are not among them, because no later checkpoint has those.
    pub(super) fn matching(&self, files: &[FileId], offered: &Hashes) -> Hashes {
        let mut known = self.0.lock();
        let present: HashSet<&FileId> = files.iter().collect();
        known.retain(|file, _| present.contains(file));
        let same = known.iter().filter(|(file, hash)| offered.get(&file.name) == Some(hash));
        same.map(|(file, hash)| (file.name.clone(), *hash)).collect()
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};

    use super::*;

    #[test]
    fn a_damaged_list_yields_only_lines_that_are_in_it() {
        let mut dice = SmallRng::seed_from_u64(1);
        for _ in 0..2000 {
            let all: Hashes = (0..3).map(|it| (format!("{it}.sst"), dice.random())).collect();
            let list: String = all.iter().map(|(name, hash)| line(name, hash)).collect();
            let mut list = list.into_bytes();
            assert_eq!(parse(&list), all);
            let at = dice.random_range(0..list.len());
            list[at] = dice.random();
            list.truncate(dice.random_range(0..=list.len()));
            for (name, hash) in parse(&list) {
                assert!(String::from_utf8_lossy(&list).contains(&line(&name, &hash)));
                assert!(!name.contains('/'));
            }
        }
    }
}
