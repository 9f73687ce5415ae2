//! Temporary storage: lists that move from memory to a file when they grow, and the places for
//! such files. Containers often have no writable `/tmp`.

use std::{
    env,
    fs::File,
    io::{self, Write as _},
    marker::PhantomData,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use prost::Message;

use crate::error::{Error, Result};

/// Size of the length that stands before and behind each message.
const LENGTH: u64 = size_of::<usize>() as u64;

/// Bytes that a spool collects in memory before it moves them to its file.
const MAX_MEMORY_BYTES: usize = 16 << 20;

/// Queue of any length, which can be read from either end. A short one needs no file.
pub struct Spool<M> {
    /// The first `file_bytes` of the queue. The file has no name, so it ends with the process.
    file: Option<File>,
    file_bytes: u64,
    /// The bytes behind those of the file. No message lies partly in both.
    memory: Vec<u8>,
    /// Offsets between which the unread messages lie.
    front: u64,
    back: u64,
    messages: PhantomData<M>,
}

impl<M: Message + Default> Spool<M> {
    pub fn new() -> Self {
        let memory = Vec::new();
        Self { file: None, file_bytes: 0, memory, front: 0, back: 0, messages: PhantomData }
    }

    /// Appends a message. Must not follow [`Self::pop_back`].
    pub fn push(&mut self, message: &M) -> Result<()> {
        let encoded = message.encode_to_vec();
        let length = encoded.len().to_le_bytes();
        self.back += encoded.len() as u64 + 2 * LENGTH;
        for part in [&length[..], &encoded, &length] {
            self.memory.extend_from_slice(part);
        }
        if self.memory.len() > MAX_MEMORY_BYTES {
            self.move_to_file()?;
        }
        Ok(())
    }

    fn move_to_file(&mut self) -> Result<()> {
        if let Some(file) = &mut self.file {
            file.write_all(&self.memory).map_err(unusable)?;
        } else {
            self.file = Some(in_temporary_directory(|directory| {
                let mut file = tempfile::tempfile_in(directory)?;
                file.write_all(&self.memory)?;
                Ok(file)
            })?);
        }
        self.file_bytes += self.memory.len() as u64;
        self.memory.clear();
        Ok(())
    }

    pub fn pop_front(&mut self) -> Result<Option<M>> {
        self.pop(true).map_err(unusable)
    }

    pub fn pop_back(&mut self) -> Result<Option<M>> {
        self.pop(false).map_err(unusable)
    }

    fn pop(&mut self, is_front: bool) -> io::Result<Option<M>> {
        if self.front == self.back {
            return Ok(None);
        }
        let mut length = [0; LENGTH as usize];
        self.read_at(&mut length, if is_front { self.front } else { self.back - LENGTH })?;
        let mut encoded = vec![0; usize::from_le_bytes(length)];
        let size = encoded.len() as u64 + 2 * LENGTH;
        let start = if is_front {
            self.front += size;
            self.front - size
        } else {
            self.back -= size;
            self.back
        };
        self.read_at(&mut encoded, start + LENGTH)?;
        Ok(Some(M::decode(Bytes::from(encoded))?))
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        if let Some(file) = self.file.as_ref().filter(|_| offset < self.file_bytes) {
            return file.read_exact_at(buffer, offset);
        }
        let start = usize::try_from(offset - self.file_bytes).map_err(io::Error::other)?;
        buffer.copy_from_slice(&self.memory[start..start + buffer.len()]);
        Ok(())
    }
}

/// Calls `create` with each directory for temporary files until it succeeds.
pub fn in_temporary_directory<T>(create: impl Fn(&Path) -> io::Result<T>) -> Result<T> {
    let variable = |name| env::var_os(name).filter(|path| !path.is_empty()).map(PathBuf::from);
    let directories = [
        variable("TMPDIR"),
        Some("/tmp".into()),
        Some("/var/tmp".into()),
        variable("XDG_RUNTIME_DIR"),
        variable("HOME"),
        Some("/dev/shm".into()),
    ];
    first_usable(directories.into_iter().flatten(), create)
}

fn first_usable<T>(
    directories: impl IntoIterator<Item = PathBuf>,
    create: impl Fn(&Path) -> io::Result<T>,
) -> Result<T> {
    let mut causes = Vec::new();
    for directory in directories {
        match create(&directory) {
            Ok(created) => return Ok(created),
            Err(cause) => causes.push(format!("{}: {}", directory.display(), cause.kind())),
        }
    }
    Err(unusable(io::Error::other(causes.join(", "))))
}

/// Returns the error for a temporary file that failed.
pub fn unusable(cause: io::Error) -> Error {
    let remedy = "set TMPDIR to a writable directory with free space";
    Error::failed(format!("cannot use a temporary file: {cause}"), remedy)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_keep_their_order_across_file_and_memory() {
        let message = |number: u8| vec![number; MAX_MEMORY_BYTES / 2];
        let mut spool = Spool::new();
        for number in 0..5 {
            spool.push(&message(number)).unwrap();
            assert_eq!(spool.file.is_some(), number > 0);
        }
        assert!(!spool.memory.is_empty());
        assert!(spool.pop_front().unwrap() == Some(message(0)));
        for number in (1..5).rev() {
            assert!(spool.pop_back().unwrap() == Some(message(number)), "{number}");
        }
        assert!(spool.pop_front().unwrap().is_none());
    }

    #[test]
    fn the_error_names_each_directory_and_the_remedy() {
        let directories = ["/dev/null/a", "/dev/null/b"].map(PathBuf::from);
        let error = first_usable(directories, |path| tempfile::tempfile_in(path)).unwrap_err();
        assert!(error.says("/dev/null/a: not a directory, /dev/null/b"), "{error}");
        assert!(error.remedy.contains("TMPDIR"));
    }
}
