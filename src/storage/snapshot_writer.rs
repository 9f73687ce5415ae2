//! Writes a snapshot file as it arrives from a member, and verifies its checksum.

use std::io::{self, BufWriter, Write};

use sha2::{Digest, Sha256};

/// Length of the SHA-256 checksum at the end of a snapshot.
const CHECKSUM_LEN: usize = 32;

/// Size of the write buffer.
const BUFFER_LEN: usize = 1 << 20;

/// Writer for a snapshot whose last bytes are the checksum of all bytes before them.
pub(crate) struct SnapshotWriter<W: Write> {
    file: BufWriter<W>,
    hash: Sha256,
    /// Newest bytes, which may be the checksum.
    held: Vec<u8>,
    received: u64,
}

impl<W: Write> SnapshotWriter<W> {
    pub fn new(file: W) -> Self {
        let file = BufWriter::with_capacity(BUFFER_LEN, file);
        Self { file, hash: Sha256::new(), held: Vec::new(), received: 0 }
    }

    /// Returns the number of bytes taken so far.
    pub fn received(&self) -> u64 {
        self.received
    }

    /// Takes the next piece.
    pub fn take(&mut self, blob: &[u8]) -> io::Result<()> {
        self.received += blob.len() as u64;
        self.held.extend_from_slice(blob);
        let certain = self.held.len().saturating_sub(CHECKSUM_LEN);
        self.hash.update(&self.held[..certain]);
        self.file.write_all(&self.held[..certain])?;
        self.held.drain(..certain);
        Ok(())
    }

    /// Returns whether the last bytes are the checksum of all bytes before them.
    pub fn is_right(&self) -> bool {
        self.hash.clone().finalize()[..] == self.held[..]
    }

    /// Writes the checksum and flushes the buffer.
    pub fn finish(mut self) -> io::Result<()> {
        self.file.write_all(&self.held)?;
        self.file.flush()
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Seek};

    use super::*;

    fn received(blobs: &[&[u8]]) -> (bool, Vec<u8>) {
        let mut file = tempfile::tempfile().unwrap();
        let mut output = SnapshotWriter::new(&file);
        blobs.iter().for_each(|blob| output.take(blob).unwrap());
        let is_right = output.is_right();
        output.finish().unwrap();
        let mut content = Vec::new();
        file.rewind().unwrap();
        file.read_to_end(&mut content).unwrap();
        (is_right, content)
    }

    #[test]
    fn the_checksum_is_found_wherever_the_pieces_end() {
        let data = b"some pages of a snapshot";
        let whole = [&data[..], &Sha256::digest(data)].concat();
        for piece in 1..=whole.len() {
            let blobs: Vec<&[u8]> = whole.chunks(piece).collect();
            assert_eq!(received(&blobs), (true, whole.clone()), "pieces of {piece}");
        }
        let mut damaged = whole.clone();
        damaged[3] ^= 1;
        for blobs in [&damaged[..], &whole[1..], &whole[..whole.len() - 1], b""] {
            assert!(!received(&[blobs]).0);
        }
    }
}
