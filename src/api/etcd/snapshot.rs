//! The Snapshot call of the Maintenance service: sends the whole store as one file, in chunks.
//!
//! The file is first written completely, as an unlinked file on the data disk, and then sent as
//! fast as the client takes it. A slow client therefore blocks neither writes nor the removal of
//! compacted history.

use std::{
    fs::File,
    io,
    os::unix::fs::FileExt,
    path::Path,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures_util::Stream;
use sha2::{Digest, Sha256};
use slog::{info, warn};
use tokio::{
    sync::{OwnedSemaphorePermit, mpsc},
    task::spawn_blocking,
    time::timeout,
};
use tonic::Status;

use super::{Etcd, cluster_version, status::Error};
use crate::{
    error::Rejected,
    machine::{BackupError, Exported, View},
    pinned_dir,
    proto::etcdserverpb::SnapshotResponse,
    storage::{
        DiskSpace, bolt,
        rocks::{RocksEngine, bulk_read},
    },
};

/// Maximum number of snapshots that are written and sent at once; others wait. Each takes disk
/// space for its file.
pub(super) const MAX_SNAPSHOTS: usize = 2;

/// Size of a chunk in bytes.
const CHUNK_BYTES: usize = 256 << 10;

/// Capacity of the channel between the reader and the connection, in chunks.
const WAITING_CHUNKS: usize = 2;

/// Time after which a snapshot is aborted and its file deleted, because its client takes no chunk.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);

/// Disk space in bytes that writing a snapshot leaves free, because a node with a full disk stops.
const RESERVED_BYTES: u64 = 64 << 20;

/// Oldest version of etcd whose tools can restore a file that names no version.
const FILE_VERSION: &str = "3.4.0";

type Chunk = Result<SnapshotResponse, Status>;

/// Chunks of a snapshot. The last one is the SHA-256 of all others.
#[derive(Debug)]
pub struct Chunks {
    chunks: mpsc::Receiver<Chunk>,
    /// Whether the last chunk or an error was received.
    ended: bool,
    /// Version of etcd's storage that the file names, if any.
    version: Option<String>,
}

impl Stream for Chunks {
    type Item = Chunk;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Chunk>> {
        if self.ended {
            return Poll::Ready(None);
        }
        let mut polled = self.chunks.poll_recv(cx).map(|chunk| {
            // An incomplete snapshot must end with an error, so that it does not look complete.
            chunk.unwrap_or_else(|| {
                Err(Status::aborted("etcdserver: the snapshot was read too slowly; start again"))
            })
        });
        if let Poll::Ready(chunk) = &polled {
            self.ended = !matches!(chunk, Ok(chunk) if chunk.blob.len() != size_of::<Hash>());
        }
        if let (Poll::Ready(Ok(chunk)), Some(version)) = (&mut polled, &self.version) {
            chunk.version.clone_from(version);
        }
        polled.map(Some)
    }
}

/// SHA-256 hash. The file consists of whole pages, whose size is a multiple of 4096 bytes, so no
/// other chunk is as short.
type Hash = [u8; 32];

/// Guard of a waiting client. Dropping it tells the thread that writes the file to stop.
struct CancelOnDrop(Arc<AtomicBool>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Etcd {
    /// Writes a snapshot and streams it. The snapshot includes everything acknowledged before the
    /// call. Without a quorum it shows this member's own state, which may be stale.
    pub(super) async fn snapshot_chunks(&self) -> Result<Chunks, Status> {
        // The semaphore is never closed.
        let turn = Arc::clone(&self.shared.snapshots).acquire_owned().await;
        let turn = turn.map_err(|_| Error::Stopped)?;
        let view = match self.handle().read().await {
            Ok(view) => view,
            Err(rejected @ Rejected::Corrupt(_)) => return Err(self.rejected(rejected)),
            // The leader has newer data, and a back-up without them would look complete.
            Err(_) if self.handle().hears_leader() => {
                return Err(super::status::not_ready(
                    "it is behind its leader; ask another member",
                ));
            }
            Err(rejected) => {
                warn!(self.shared.logger,
                    "taking the snapshot from this member's own state, which may be stale";
                    "cause" => %rejected);
                self.read_stale().await?
            }
        };
        self.check_admin()?;
        // A back-up of a standby without its first copy would look like one of an empty store.
        self.read_stale().await?;
        let is_abandoned = Arc::new(AtomicBool::new(false));
        let waiting = CancelOnDrop(Arc::clone(&is_abandoned));
        let scratch = self.handle().scratch_dir().to_path_buf();
        // Without a version, every release of etcd starts from the file.
        let version = self
            .handle()
            .etcd_member()
            .map(|_| cluster_version(&self.handle().members()).to_owned());
        let named = version.clone();
        let making =
            spawn_blocking(move || (make(&view, named.as_deref(), &scratch, &is_abandoned), turn));
        // When the runtime stops, it drops tasks that have not begun.
        let (made, turn) = making.await.map_err(|_| Error::Stopped)?;
        drop(waiting);
        let exported = made.map_err(|error| self.export_failed(error))?;
        // The snapshot may be newer than the users that were checked before it.
        self.check_admin()?;
        info!(self.shared.logger, "sending a snapshot";
            "revision" => exported.revision, "bytes" => exported.bytes);
        let (sender, chunks) = mpsc::channel(WAITING_CHUNKS);
        let (handle, last) = (self.handle().clone(), sender.clone());
        tokio::spawn(async move {
            tokio::select! {
                () = send(exported, sender, turn) => {}
                true = handle.until_marked_corrupt(true) => {
                    let is_marked_corrupt = Err(Error::Corrupt.into());
                    let _slow = timeout(STALL_TIMEOUT, last.send(is_marked_corrupt)).await;
                }
            }
        });
        Ok(Chunks { chunks, ended: false, version })
    }

    fn export_failed(&self, error: BackupError) -> Status {
        warn!(self.shared.logger, "cannot make a snapshot"; "cause" => %error);
        let text = format!("etcdserver: cannot make a snapshot: {error}");
        match error {
            BackupError::Database(fatal) => match self.sound::<()>(Err(fatal)) {
                Ok(()) => Error::Stopped.into(),
                Err(status) => status,
            },
            BackupError::File(bolt::Error::Io(_, cause))
                if cause.kind() == io::ErrorKind::StorageFull =>
            {
                Status::resource_exhausted(text)
            }
            BackupError::File(_) => Status::internal(text),
            BackupError::Unfit(_) | BackupError::Stopped(_) => Status::resource_exhausted(text),
        }
    }
}

/// Writes the file. Fails when the client is gone or the disk is nearly full.
fn make(
    view: &View<RocksEngine>,
    version: Option<&str>,
    scratch: &Path,
    is_abandoned: &AtomicBool,
) -> Result<Exported, BackupError> {
    let name = pinned_dir::with_names(&scratch.to_string_lossy());
    let file = tempfile::tempfile_in(scratch).map_err(|cause| {
        let what = format!("create a file in {name}");
        BackupError::File(bolt::Error::Io(what, cause))
    })?;
    let mut check = |_| {
        if is_abandoned.load(Ordering::Relaxed) {
            return Err("the client disconnected".to_owned());
        }
        match DiskSpace::of(scratch) {
            Some(space) if space.free < RESERVED_BYTES => Err(format!(
                "the disk of {name} has less than {} MiB left; free space on it, or ask another \
                     member",
                RESERVED_BYTES >> 20
            )),
            // If the free space is unknown, the write itself will fail on a full disk.
            _ => Ok(()),
        }
    };
    bulk_read(|| view.export_as(version, file, scratch, &mut check))
}

/// Sends a file chunk by chunk, for as long as the client takes them.
async fn send(exported: Exported, sender: mpsc::Sender<Chunk>, _turn: OwnedSemaphorePermit) {
    let mut file =
        SnapshotSender { file: exported.file, at: 0, len: exported.bytes, hash: Sha256::new() };
    loop {
        let read = spawn_blocking(move || {
            let chunk = file.next();
            (file, chunk)
        });
        let Ok((rest, chunk)) = read.await else { return };
        file = rest;
        let (chunk, is_last) = match chunk {
            Ok(Some(chunk)) => (Ok(chunk), false),
            Ok(None) => (Ok(file.last()), true),
            Err(cause) => {
                let text = format!("etcdserver: cannot read the snapshot again: {cause}");
                (Err(Status::internal(text)), true)
            }
        };
        let sent = timeout(STALL_TIMEOUT, sender.send(chunk)).await;
        if is_last || !matches!(sent, Ok(Ok(()))) {
            return;
        }
    }
}

struct SnapshotSender {
    file: File,
    at: u64,
    len: u64,
    hash: Sha256,
}

impl SnapshotSender {
    /// Returns the next chunk of the file, or `None` at its end.
    fn next(&mut self) -> io::Result<Option<SnapshotResponse>> {
        let rest = self.len.saturating_sub(self.at);
        if rest == 0 {
            return Ok(None);
        }
        // At most CHUNK_BYTES, so it fits.
        let mut blob = vec![0; rest.min(CHUNK_BYTES as u64) as usize];
        self.file.read_exact_at(&mut blob, self.at)?;
        self.at += blob.len() as u64;
        self.hash.update(&blob);
        let remaining_bytes = self.len.saturating_sub(self.at);
        Ok(Some(response(blob.into(), remaining_bytes)))
    }

    /// Returns the last chunk, which is the hash of all others.
    fn last(&self) -> SnapshotResponse {
        let hash: Hash = self.hash.clone().finalize().into();
        response(Bytes::copy_from_slice(&hash), 0)
    }
}

fn response(blob: Bytes, remaining_bytes: u64) -> SnapshotResponse {
    let version = FILE_VERSION.to_owned();
    SnapshotResponse { blob, remaining_bytes, version, ..SnapshotResponse::default() }
}

#[cfg(test)]
mod tests {
    use futures_util::StreamExt as _;
    use tokio::sync::Semaphore;

    use super::*;

    fn exported(bytes: usize) -> Exported {
        let file = tempfile::tempfile().expect("a temporary file");
        file.write_all_at(&vec![7; bytes], 0).expect("room for it");
        Exported { file, bytes: bytes as u64, revision: 1 }
    }

    async fn turn() -> (Arc<Semaphore>, OwnedSemaphorePermit) {
        let turns = Arc::new(Semaphore::new(1));
        let turn = Arc::clone(&turns).acquire_owned().await.expect("a turn");
        (turns, turn)
    }

    #[tokio::test]
    async fn a_file_comes_whole_with_its_checksum() {
        let (turns, turn) = turn().await;
        let bytes = CHUNK_BYTES + 4096;
        let (sender, chunks) = mpsc::channel(WAITING_CHUNKS);
        tokio::spawn(send(exported(bytes), sender, turn));
        let chunks: Vec<_> = Chunks { chunks, ended: false, version: None }.collect().await;
        let chunks: Vec<SnapshotResponse> =
            chunks.into_iter().map(|chunk| chunk.expect("a chunk")).collect();
        let lengths: Vec<_> = chunks.iter().map(|chunk| chunk.blob.len()).collect();
        assert_eq!(lengths, [CHUNK_BYTES, 4096, 32]);
        let remaining: Vec<_> = chunks.iter().map(|chunk| chunk.remaining_bytes).collect();
        assert_eq!(remaining, [4096, 0, 0]);
        let expected: Hash = Sha256::digest(vec![7; bytes]).into();
        assert_eq!(chunks[2].blob, expected[..]);
        drop(turns.acquire().await.expect("the turn is free again"));
    }

    #[tokio::test]
    async fn a_disconnected_client_frees_its_snapshot_slot() {
        let (turns, turn) = turn().await;
        let (sender, chunks) = mpsc::channel(WAITING_CHUNKS);
        tokio::spawn(send(exported(64 * CHUNK_BYTES), sender, turn));
        let mut chunks = Chunks { chunks, ended: false, version: None };
        assert!(chunks.next().await.is_some_and(|chunk| chunk.is_ok()));
        drop(chunks);
        drop(turns.acquire().await.expect("the turn is free again"));
    }

    #[tokio::test]
    async fn an_incomplete_snapshot_ends_with_an_error() {
        let (sender, chunks) = mpsc::channel(1);
        sender.send(Ok(response(Bytes::from_static(&[0; 64]), 64))).await.expect("room");
        drop(sender);
        let chunks: Vec<_> = Chunks { chunks, ended: false, version: None }.collect().await;
        assert_eq!(chunks.len(), 2);
        assert!(chunks[1].is_err());
    }
}
