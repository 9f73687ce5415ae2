//! Writes large files without delaying the syncs of others.

use std::{
    fs::File,
    io::{self, Write},
    sync::mpsc::{Receiver, SyncSender, TryRecvError, sync_channel},
    thread,
};

/// Bytes written between two syncs, if the disk keeps up.
const PIECE_BYTES: usize = 256 << 10;

/// Maximum number of unsynced bytes while the disk is busy with the previous sync. A disk with slow
/// syncs thus gets larger pieces.
const MAX_WAITING_BYTES: usize = 1 << 20;

/// File writer that syncs in small pieces. The next piece is written while the previous one is
/// synced.
///
/// A disk processes its requests roughly in order. If the kernel decides when to write back,
/// hundreds of MiB reach the disk at once, and the next sync of the raft log has to wait for all of
/// them. A disk with a write cache of its own has the same problem, because the next sync of any
/// file has to empty that cache. So each piece is synced, not only written.
#[derive(Debug)]
pub struct Paced {
    file: File,
    /// Bytes written since the last sync began.
    unsynced: usize,
    syncing: Option<SyncThread>,
}

impl Paced {
    /// Continues at the current position of `file`.
    pub fn new(file: File) -> Self {
        Self { file, unsynced: 0, syncing: None }
    }

    /// Returns the file. Its last MiB may not be durable.
    ///
    /// # Errors
    /// When a sync has failed.
    pub fn into_inner(self) -> io::Result<File> {
        if let Some(mut syncing) = self.syncing {
            syncing.is_over(true)?;
        }
        Ok(self.file)
    }

    /// Starts a sync of the written bytes, unless the previous sync is still running. In that case,
    /// waits for it if `wait` is set, and otherwise leaves the new bytes for later.
    fn sync(&mut self, wait: bool) -> io::Result<()> {
        let syncing = match &mut self.syncing {
            Some(syncing) => syncing,
            none => none.insert(SyncThread::new(&self.file)?),
        };
        if syncing.is_over(wait)? {
            syncing.begin()?;
            self.unsynced = 0;
        }
        Ok(())
    }
}

impl Write for Paced {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.file.write(&bytes[..bytes.len().min(PIECE_BYTES)])?;
        self.unsynced += written;
        if self.unsynced >= PIECE_BYTES {
            // After an error the caller abandons the file, so the number of written bytes no longer
            // matters.
            self.sync(self.unsynced >= MAX_WAITING_BYTES)?;
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// Handle to a thread that syncs a file on request.
#[derive(Debug)]
struct SyncThread {
    wanted: SyncSender<()>,
    done: Receiver<io::Result<()>>,
    is_at_it: bool,
}

impl SyncThread {
    fn new(file: &File) -> io::Result<Self> {
        let file = file.try_clone()?;
        let ((wanted, asked), (answer, done)) = (sync_channel(1), sync_channel(1));
        let thread = thread::Builder::new().name("sync".to_owned());
        thread.spawn(
            move || {
                while asked.recv().is_ok() && answer.send(file.sync_data()).is_ok() {}
            },
        )?;
        Ok(Self { wanted, done, is_at_it: false })
    }

    fn begin(&mut self) -> io::Result<()> {
        self.is_at_it = true;
        self.wanted.send(()).map_err(|_| unfinished())
    }

    /// Returns whether the last sync has finished. Waits for it if `wait` is set.
    fn is_over(&mut self, wait: bool) -> io::Result<bool> {
        if !self.is_at_it {
            return Ok(true);
        }
        let outcome = match self.done.try_recv() {
            Err(TryRecvError::Empty) if !wait => return Ok(false),
            Err(TryRecvError::Empty) => self.done.recv().map_err(|_| unfinished())?,
            outcome => outcome.map_err(|_| unfinished())?,
        };
        self.is_at_it = false;
        outcome.map(|()| true)
    }
}

fn unfinished() -> io::Error {
    io::Error::other("a sync was not completed")
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Seek as _};

    use super::*;

    #[test]
    fn writes_of_any_size_end_up_in_the_file() {
        let mut file = Paced::new(tempfile::tempfile().unwrap());
        let mut expected = Vec::new();
        for (byte, len) in [(1, 10), (2, 9 * MAX_WAITING_BYTES + 7), (3, 0), (4, PIECE_BYTES - 17)]
        {
            let bytes = vec![byte; len];
            file.write_all(&bytes).unwrap();
            assert!(file.unsynced < MAX_WAITING_BYTES, "{} wait for the disk", file.unsynced);
            expected.extend(bytes);
        }
        let (mut file, mut written) = (file.into_inner().unwrap(), Vec::new());
        file.rewind().unwrap();
        file.read_to_end(&mut written).unwrap();
        assert!(written == expected, "{} bytes, not {}", written.len(), expected.len());
    }

    /// The null device takes everything and makes nothing durable.
    #[test]
    fn a_failed_sync_is_an_error() {
        let null = || Paced::new(File::options().write(true).open("/dev/null").unwrap());
        let mut file = null();
        file.write_all(&vec![0; PIECE_BYTES - 1]).unwrap();
        assert!(file.into_inner().is_ok(), "nobody asked for that to be durable");
        let mut file = null();
        file.write_all(&vec![0; PIECE_BYTES]).unwrap();
        assert!(file.into_inner().is_err());
        let mut file = null();
        let more_than_may_wait = vec![0; PIECE_BYTES + MAX_WAITING_BYTES];
        assert!(file.write_all(&more_than_may_wait).is_err(), "the piece before failed");
    }
}
