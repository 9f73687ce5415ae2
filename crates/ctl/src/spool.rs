//! List of messages in a temporary file, which can be read from either end.

use std::{
    fs::File,
    io::{self, BufWriter, Write as _},
    marker::PhantomData,
    os::unix::fs::FileExt as _,
};

use bytes::Bytes;
use prost::Message;

use crate::error::{Error, Result};

/// Size of the length that stands before and behind each message.
const LENGTH: u64 = size_of::<usize>() as u64;

/// Queue on disk. Its file has no name, so it ends with the process.
pub struct Spool<M> {
    file: BufWriter<File>,
    /// Offsets between which the unread messages lie.
    front: u64,
    back: u64,
    messages: PhantomData<M>,
}

impl<M: Message + Default> Spool<M> {
    pub fn new() -> Result<Self> {
        let file = BufWriter::new(tempfile::tempfile().map_err(unusable)?);
        Ok(Self { file, front: 0, back: 0, messages: PhantomData })
    }

    /// Appends a message. Must not follow [`Self::pop_back`].
    pub fn push(&mut self, message: &M) -> Result<()> {
        let encoded = message.encode_to_vec();
        let length = encoded.len().to_le_bytes();
        self.back += encoded.len() as u64 + 2 * LENGTH;
        self.file.write_all(&[&length[..], &encoded, &length].concat()).map_err(unusable)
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
        self.file.flush()?;
        let (file, mut length) = (self.file.get_ref(), [0; LENGTH as usize]);
        file.read_exact_at(&mut length, if is_front { self.front } else { self.back - LENGTH })?;
        let mut encoded = vec![0; usize::from_le_bytes(length)];
        let size = encoded.len() as u64 + 2 * LENGTH;
        let start = if is_front {
            self.front += size;
            self.front - size
        } else {
            self.back -= size;
            self.back
        };
        file.read_exact_at(&mut encoded, start + LENGTH)?;
        Ok(Some(M::decode(Bytes::from(encoded))?))
    }
}

/// Returns the error for a temporary file that failed.
pub fn unusable(cause: io::Error) -> Error {
    let remedy = "set TMPDIR to a directory with free space";
    Error::failed(format!("cannot use a temporary file: {cause}"), remedy)
}
