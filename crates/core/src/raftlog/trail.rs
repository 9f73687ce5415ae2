//! Watermark file of the last synced log position, updated with every sync of the raft log.
//!
//! The file itself is not synced, because that would double the cost of a write. After a process
//! crash it is complete. After a power failure it may lag by the writes that the system had not yet
//! written out, but it is never ahead of the log. Records alternate between two slots, each in a
//! sector of its own, so a torn record leaves the previous one intact. The file's format is covered
//! by the format version of the raft database, which is checked first.

use std::{
    fs::{self, File},
    io::{ErrorKind, Write as _},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

use sha2::{Digest as _, Sha256};

use super::Recovered;
use crate::{
    error::Fatal,
    proto::LogPosition,
    storage::directory::{fatal, sync_directory},
};

/// Distance between the two slots in bytes: at least a sector of any disk.
const PLACE_BYTES: usize = 4096;

/// Numbers in a record: its sequence number, then term and index of an entry.
const NUMBERS: usize = 3;

/// Length of a record in bytes: its numbers and their SHA-256.
const NOTE_BYTES: usize = NUMBERS * 8 + 32;

/// Position of an entry, ordered like raft logs: by term, then by index.
type Position = (u64, u64);

/// The open watermark file.
#[derive(Debug)]
pub(super) struct LogEndMark {
    path: PathBuf,
    file: File,
    /// Sequence number of the newest record. The record with the highest number applies.
    number: u64,
    last: Position,
}

impl LogEndMark {
    /// Checks that the log is not behind the newest record, if there is one.
    pub(super) fn check(path: &Path, recovered: &Recovered) -> Result<(), Fatal> {
        newest(path, recovered).map(drop)
    }

    /// Checks that the log is not behind the newest record, and continues that record in a new file.
    /// The former file may be a hard link, whose other name belongs to a copy of the directory.
    pub(super) fn open(path: PathBuf, recovered: &Recovered) -> Result<Self, Fatal> {
        let (term, index) = newest(&path, recovered)?.unwrap_or(position(recovered.last));
        // Creates the file atomically, with a length that never changes.
        let mut bytes = encode([0, term, index]);
        bytes.resize(PLACE_BYTES, 0);
        bytes.extend(encode([1, term, index]));
        let next = path.with_extension("next");
        let created =
            create(&next, &bytes).and_then(|file| fs::rename(&next, &path).map(|()| file));
        let file = created.map_err(|e| fatal("write", &path, &e.to_string()))?;
        sync_directory(path.parent().unwrap_or_else(|| Path::new(".")))?;
        Ok(Self { path, file, number: 1, last: (term, index) })
    }

    /// Records that the log ends at `last` and is durable up to there.
    pub(super) fn follow(&mut self, last: LogPosition) -> Result<(), Fatal> {
        if position(last) == self.last { Ok(()) } else { self.note(position(last)) }
    }

    /// Allows the log to end at `last`, even if that is before the recorded position. Must be
    /// called before the log is written.
    pub(super) fn allow(&mut self, last: LogPosition) -> Result<(), Fatal> {
        if position(last) >= self.last {
            return Ok(());
        }
        self.note(position(last))?;
        self.sync()
    }

    fn note(&mut self, last: Position) -> Result<(), Fatal> {
        self.number += 1;
        self.last = last;
        let place = self.number % 2 * PLACE_BYTES as u64;
        let written = self.file.write_all_at(&encode([self.number, last.0, last.1]), place);
        written.map_err(|e| fatal("write", &self.path, &e.to_string()))
    }

    fn sync(&self) -> Result<(), Fatal> {
        let synced = self.file.sync_all();
        synced.map_err(|e| fatal("sync", &self.path, &e.to_string()))
    }
}

fn create(path: &Path, bytes: &[u8]) -> std::io::Result<File> {
    let mut file = File::create(path)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    Ok(file)
}

fn position(last: LogPosition) -> Position {
    (last.term, last.index)
}

fn encode(numbers: [u64; NUMBERS]) -> Vec<u8> {
    let mut bytes: Vec<u8> = numbers.iter().flat_map(|number| number.to_be_bytes()).collect();
    let digest: [u8; 32] = Sha256::digest(&bytes).into();
    bytes.extend(digest);
    bytes
}

fn decode(bytes: &[u8]) -> Option<[u64; NUMBERS]> {
    let mut numbers = [0; NUMBERS];
    for (number, chunk) in numbers.iter_mut().zip(bytes.as_chunks().0) {
        *number = u64::from_be_bytes(*chunk);
    }
    (bytes == encode(numbers)).then_some(numbers)
}

/// Returns the position of the newest record, or `None` if there is no file.
/// Fails if the log is behind it.
fn newest(path: &Path, recovered: &Recovered) -> Result<Option<Position>, Fatal> {
    let bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(e) if e.kind() == ErrorKind::NotFound => return Ok(None),
        Err(e) => return Err(fatal("read", path, &e.to_string())),
    };
    let places = [0, PLACE_BYTES].map(|at| bytes.get(at..at + NOTE_BYTES));
    let notes = places.into_iter().flatten().filter_map(decode);
    let Some([_, term, index]) = notes.max() else {
        return Err(Fatal::corrupt(format!("the watermark {} is damaged", path.display())));
    };
    let LogPosition { index: last_index, term: last_term } = recovered.last;
    if position(recovered.last) < (term, index) {
        return Err(Fatal::corrupt(format!(
            "the raft log is behind its own watermark {}: it ends at entry {last_index} of term \
             {last_term}, but entry {index} of term {term} was synced",
            path.display()
        )));
    }
    Ok(Some((term, index)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(term: u64, index: u64) -> LogPosition {
        LogPosition { index, term }
    }

    fn recovered(term: u64, index: u64) -> Recovered {
        Recovered { last: at(term, index), ..Recovered::default() }
    }

    #[test]
    fn a_log_that_ends_before_the_newest_note_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("watermark-log");
        LogEndMark::check(&path, &recovered(0, 0)).unwrap();
        let mut trail = LogEndMark::open(path.clone(), &recovered(2, 5)).unwrap();
        for index in 6..=9 {
            trail.follow(at(2, index)).unwrap();
        }
        drop(trail);
        for (term, index) in [(2, 8), (1, 20), (0, 0)] {
            let refused = LogEndMark::check(&path, &recovered(term, index)).unwrap_err();
            assert!(refused.to_string().contains("behind its own watermark"), "{refused}");
        }
        for (term, index) in [(2, 9), (2, 10), (3, 7)] {
            LogEndMark::open(path.clone(), &recovered(term, index)).unwrap();
        }
    }

    #[test]
    fn a_log_that_becomes_shorter_in_order_is_not_behind() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("watermark-log");
        let mut trail = LogEndMark::open(path.clone(), &recovered(5, 70)).unwrap();
        trail.allow(at(5, 71)).unwrap();
        LogEndMark::check(&path, &recovered(5, 70)).unwrap();
        trail.allow(at(4, 90)).unwrap();
        LogEndMark::check(&path, &recovered(4, 90)).unwrap();
        LogEndMark::check(&path, &recovered(4, 89)).unwrap_err();
    }

    #[test]
    fn one_damaged_note_leaves_the_other_and_two_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("watermark-log");
        let mut trail = LogEndMark::open(path.clone(), &recovered(2, 5)).unwrap();
        trail.follow(at(2, 6)).unwrap();
        trail.follow(at(2, 7)).unwrap();
        let mut bytes = fs::read(&path).unwrap();
        let newest = usize::try_from(trail.number % 2).unwrap() * PLACE_BYTES;
        bytes[newest + 9] ^= 1;
        fs::write(&path, &bytes).unwrap();
        LogEndMark::check(&path, &recovered(2, 6)).unwrap();
        LogEndMark::check(&path, &recovered(2, 5)).unwrap_err();
        bytes[PLACE_BYTES - newest + 9] ^= 1;
        fs::write(&path, &bytes).unwrap();
        let refused = LogEndMark::check(&path, &recovered(2, 7)).unwrap_err();
        assert!(refused.to_string().contains("is damaged"), "{refused}");
    }
}
