//! Flips bits in the files of a stopped member.

use std::{
    fmt, fs,
    io::{Read, Seek, SeekFrom, Write},
    path::{Path, PathBuf},
};

use rand::{Rng, RngExt};

use crate::{Result, report::During};

/// Kind of file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Victim {
    /// The write-ahead log of the raft database, except for its last bytes.
    RaftWal,
    /// The last bytes of that log. Damage there looks like a torn write.
    RaftWalTail,
    /// An SST file of the raft database.
    RaftSst,
    /// An SST file of the state database.
    StateSst,
    /// A blob file of the state database, which holds large values.
    StateBlob,
    /// The manifest, which lists a database's SST files.
    Manifest,
    /// The file `CURRENT`, which names the manifest.
    Current,
    /// The options with which a database was last opened. Members do not read them.
    Options,
    /// A watermark file, which records how far the raft database was fsynced.
    Watermark,
    /// A file of a snapshot.
    Snapshot,
}

impl Victim {
    /// All kinds of files.
    pub const ALL: [Self; 10] = [
        Self::RaftWal,
        Self::RaftWalTail,
        Self::RaftSst,
        Self::StateSst,
        Self::StateBlob,
        Self::Manifest,
        Self::Current,
        Self::Options,
        Self::Watermark,
        Self::Snapshot,
    ];

    /// Returns whether a file is of this kind. `path` is relative to the member's directory.
    fn is(self, path: &Path) -> bool {
        let name = path.file_name().map(|name| name.to_string_lossy()).unwrap_or_default();
        let first = path.iter().next().map(|name| name.to_string_lossy()).unwrap_or_default();
        let (raft, state) = (first == "raft", first.starts_with("state-"));
        match self {
            Self::RaftWal | Self::RaftWalTail => raft && name.ends_with(".log"),
            Self::RaftSst => raft && name.ends_with(".sst"),
            Self::StateSst => state && name.ends_with(".sst"),
            Self::StateBlob => state && name.ends_with(".blob"),
            Self::Manifest => (raft || state) && name.starts_with("MANIFEST-"),
            Self::Current => (raft || state) && name == "CURRENT",
            Self::Options => (raft || state) && name.starts_with("OPTIONS-"),
            Self::Watermark => first.starts_with("watermark") && !name.ends_with(".next"),
            Self::Snapshot => first == "snap",
        }
    }

    /// Returns the number of bytes in which a flip may matter: the whole file, but for a log only
    /// the written part. The preallocated rest consists of zeros.
    fn length(self, file: &Path) -> std::io::Result<u64> {
        if !matches!(self, Self::RaftWal | Self::RaftWalTail) {
            return Ok(fs::metadata(file)?.len());
        }
        let last = fs::read(file)?.iter().rposition(|byte| *byte != 0);
        Ok(last.map_or(0, |last| last as u64 + 1))
    }

    /// Returns a random position for the flip. `length` must not be 0.
    fn place(self, length: u64, dice: &mut impl Rng) -> u64 {
        /// Number of bytes at the end of a log that count as its tail.
        const TAIL: u64 = 64;
        /// Number of bytes at both ends of a watermark file that are not empty.
        const NOTE: u64 = 56;
        match self {
            Self::RaftWal => dice.random_range(0..length.saturating_sub(TAIL).max(1)),
            Self::RaftWalTail => dice.random_range(length.saturating_sub(TAIL)..length),
            Self::Watermark if dice.random() => dice.random_range(0..NOTE.min(length)),
            Self::Watermark => dice.random_range(length.saturating_sub(NOTE)..length),
            _ => dice.random_range(0..length),
        }
    }
}

impl fmt::Display for Victim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::RaftWal => "raft log",
            Self::RaftWalTail => "tail of the raft log",
            Self::RaftSst => "raft table",
            Self::StateSst => "state table",
            Self::StateBlob => "large values",
            Self::Manifest => "MANIFEST",
            Self::Current => "CURRENT",
            Self::Options => "OPTIONS",
            Self::Watermark => "watermark",
            Self::Snapshot => "snapshot file",
        })
    }
}

/// A flipped bit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Flip {
    /// Path of the file, relative to the member's directory.
    pub file: PathBuf,
    /// Position of the byte.
    pub at: u64,
    /// Length of the file, without preallocated space.
    pub length: u64,
    /// Mask of the bit.
    pub mask: u8,
}

impl fmt::Display for Flip {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { file, at, length, mask } = self;
        write!(f, "bit {mask:#04x} of byte {at} of {length} of {}", file.display())
    }
}

/// Flips a random bit in a random file of this kind below `root`, the member's own directory.
/// Returns `None` when there is no such file.
///
/// # Errors
/// When the directory cannot be read or the file cannot be changed.
pub fn flip(root: &Path, victim: Victim, dice: &mut impl Rng) -> Result<Option<Flip>> {
    let mut files = Vec::new();
    list(root, &mut files).during("list a member's files")?;
    let relative = |file: &PathBuf| file.strip_prefix(root).map(Path::to_owned).ok();
    let mut files: Vec<_> = files.iter().filter_map(relative).filter(|f| victim.is(f)).collect();
    files.sort();
    let mut candidates = Vec::new();
    for file in files {
        let length = victim.length(&root.join(&file)).during("the length of a file")?;
        if length > 0 {
            candidates.push((file, length));
        }
    }
    if candidates.is_empty() {
        return Ok(None);
    }
    let (file, length) = candidates.swap_remove(dice.random_range(0..candidates.len()));
    let at = victim.place(length, dice);
    let mask = 1 << dice.random_range(0..8);
    turn(&root.join(&file), at, mask).during("turn a bit over")?;
    Ok(Some(Flip { file, at, length, mask }))
}

fn turn(path: &Path, at: u64, mask: u8) -> std::io::Result<()> {
    let mut file = fs::File::options().read(true).write(true).open(path)?;
    let mut byte = [0];
    file.seek(SeekFrom::Start(at))?;
    file.read_exact(&mut byte)?;
    byte[0] ^= mask;
    file.seek(SeekFrom::Start(at))?;
    file.write_all(&byte)
}

/// Returns whether a member's directory has a file of this kind. The member may be running.
pub fn exists(root: &Path, victim: Victim) -> bool {
    let mut files = Vec::new();
    // A directory may vanish meanwhile. The files that were listed until then still count.
    let _incomplete = list(root, &mut files);
    files.iter().any(|file| file.strip_prefix(root).is_ok_and(|file| victim.is(file)))
}

/// Lists all files below a directory.
fn list(dir: &Path, files: &mut Vec<PathBuf>) -> std::io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            list(&entry.path(), files)?;
        } else {
            files.push(entry.path());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand_chacha::ChaCha8Rng;

    use super::*;

    #[test]
    fn flip_changes_one_bit_of_a_file_of_the_kind() {
        let root = tempfile::tempdir().expect("a directory");
        let raft = root.path().join("raft");
        fs::create_dir_all(&raft).expect("a directory");
        let log = [[0x80; 1000], [0; 1000]].concat();
        fs::write(raft.join("000004.log"), &log).expect("a file");
        fs::write(raft.join("000005.log"), [0; 1000]).expect("a file");
        fs::write(raft.join("000006.sst"), [0; 1000]).expect("a file");
        let mut dice = ChaCha8Rng::seed_from_u64(1);
        for number in 1..=20 {
            let turned = flip(root.path(), Victim::RaftWalTail, &mut dice).expect("a flip");
            let turned = turned.expect("a log");
            assert_eq!(turned.file, Path::new("raft/000004.log"));
            assert!((936..1000).contains(&turned.at), "{turned}");
            let bytes = fs::read(raft.join("000004.log")).expect("the file");
            let turned = bytes.iter().zip(&log).map(|(is, was)| (is ^ was).count_ones());
            assert!(turned.sum::<u32>() <= number);
        }
        assert_eq!(fs::read(raft.join("000006.sst")).expect("the file"), [0; 1000]);
        assert_eq!(flip(root.path(), Victim::Snapshot, &mut dice), Ok(None));
    }

    #[test]
    fn each_path_has_one_kind_of_file() {
        for (path, kind) in [
            ("raft/MANIFEST-000001", Victim::Manifest),
            ("state-1/CURRENT", Victim::Current),
            ("state-77/000012.sst", Victim::StateSst),
            ("state-77/000013.blob", Victim::StateBlob),
            ("raft/OPTIONS-000007", Victim::Options),
            ("watermark", Victim::Watermark),
            ("snap/made-70/000012.sst", Victim::Snapshot),
        ] {
            let kinds: Vec<_> = Victim::ALL.into_iter().filter(|v| v.is(Path::new(path))).collect();
            assert_eq!(kinds, [kind], "{path}");
        }
    }
}
