//! Queue of a watch's answers, in memory and beyond that in a temporary file.

use std::{collections::VecDeque, fs::File, io, os::unix::fs::FileExt as _, path::PathBuf};

use bytes::Bytes;
use prost::Message as _;

use crate::{proto::etcdserverpb::WatchResponse, storage::DiskSpace};

/// Bytes of answers that are kept in memory.
const MAX_MEMORY_BYTES: usize = 8 << 20;

/// Bytes of the length before each answer in the file.
const LENGTH_BYTES: u64 = 8;

/// First in, first out. Invariant: all answers in memory are older than those in the file.
pub(super) struct Spool {
    directory: PathBuf,
    /// Encoded, because a decoded event with a small value takes several times its size.
    memory: VecDeque<Bytes>,
    memory_bytes: usize,
    /// The file, unlinked, while it has answers; and the positions of the first and after the last.
    file: Option<File>,
    head: u64,
    tail: u64,
}

impl Spool {
    pub fn new(directory: PathBuf) -> Self {
        Self { directory, memory: VecDeque::new(), memory_bytes: 0, file: None, head: 0, tail: 0 }
    }

    pub fn is_empty(&self) -> bool {
        self.memory.is_empty() && self.file.is_none()
    }

    /// Returns whether to take a further answer. The file leaves most of the disk to the copy.
    pub fn has_room(&self) -> bool {
        let needed = 4 * self.tail + DiskSpace::MIN_FREE;
        self.file.is_none() || DiskSpace::of(&self.directory).is_none_or(|disk| disk.free > needed)
    }

    pub fn push(&mut self, answer: &WatchResponse) -> io::Result<()> {
        let encoded = answer.encode_to_vec();
        let file = match &mut self.file {
            Some(file) => file,
            None if self.memory_bytes < MAX_MEMORY_BYTES => {
                self.memory_bytes += encoded.len();
                self.memory.push_back(encoded.into());
                return Ok(());
            }
            none => none.insert(tempfile::tempfile_in(&self.directory)?),
        };
        let length = encoded.len() as u64;
        file.write_all_at(&length.to_be_bytes(), self.tail)?;
        file.write_all_at(&encoded, self.tail + LENGTH_BYTES)?;
        self.tail += LENGTH_BYTES + length;
        Ok(())
    }

    pub fn pop(&mut self) -> io::Result<Option<WatchResponse>> {
        let encoded = match (self.memory.pop_front(), &self.file) {
            (Some(encoded), _) => {
                self.memory_bytes -= encoded.len();
                encoded
            }
            (None, Some(file)) => {
                let mut length = [0; LENGTH_BYTES as usize];
                file.read_exact_at(&mut length, self.head)?;
                let length = u64::from_be_bytes(length).min(self.tail - self.head);
                let mut encoded = vec![0; length as usize];
                file.read_exact_at(&mut encoded, self.head + LENGTH_BYTES)?;
                self.head += LENGTH_BYTES + length;
                if self.head >= self.tail {
                    *self = Self::new(self.directory.clone());
                }
                encoded.into()
            }
            (None, None) => return Ok(None),
        };
        WatchResponse::decode(encoded).map(Some).map_err(io::Error::other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_keep_their_order_through_memory_and_file() {
        let directory = tempfile::tempdir().unwrap();
        let mut spool = Spool::new(directory.path().to_owned());
        let mut expected = 0..;
        let mut ids = 0..;
        // The second round begins while the file has answers, and memory has room again.
        for (pushes, pops) in [(12, 9), (3, 6), (1, 1)] {
            for watch_id in ids.by_ref().take(pushes) {
                let cancel_reason = "x".repeat(1 << 20);
                spool
                    .push(&WatchResponse { watch_id, cancel_reason, ..Default::default() })
                    .unwrap();
                assert!(spool.memory_bytes < MAX_MEMORY_BYTES + (2 << 20));
            }
            assert_eq!(spool.file.is_some(), pushes > 1);
            for watch_id in expected.by_ref().take(pops) {
                assert_eq!(spool.pop().unwrap().map(|answer| answer.watch_id), Some(watch_id));
            }
        }
        assert!(spool.is_empty() && spool.pop().unwrap().is_none());
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0);
    }
}
