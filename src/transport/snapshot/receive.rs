//! Receives snapshot images.

use std::{
    fmt,
    fs::{self, File},
    io::{self, Write as _},
    path::{Path, PathBuf},
};

use axum::{body::BodyDataStream, http::StatusCode};
use bytes::{Buf as _, Bytes};
use prost::Message as _;
use raft::eraftpb::{Message, MessageType};
use tokio::{sync::mpsc, task};

use super::{
    BUFFERS, HASH_BYTES, MAX_HEADER_BYTES, PROGRESS_TIMEOUT, VERSIONS,
    hashes::{self, Hashes},
    partial::{self, Partial},
};
use crate::{
    proto::{SnapshotFile, SnapshotHeader},
    storage::{
        DiskSpace, Paced,
        sums::{self, FileHasher},
    },
    transport::frame::{self, FrameReader},
    version,
};

/// Maximum length of a file name.
const MAX_NAME_BYTES: usize = 255;

/// Part of an image that a request carries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::transport) enum Extent {
    /// All files.
    Whole,
    /// The files that this member has not kept from an earlier transfer.
    Rest,
}

/// Reason why an image was not received.
#[derive(Debug)]
pub(in crate::transport) enum ReceiveError {
    /// The received data are not a complete and undamaged image for this member.
    Sent(String),
    /// The image is announced with more bytes than this member's disk has free.
    NoRoom { needed: u64, free: u64 },
    /// This member could not store the image.
    Local(io::Error),
}

impl ReceiveError {
    /// Returns the HTTP status for the sender.
    pub(in crate::transport) fn status(&self) -> StatusCode {
        match self {
            Self::Sent(_) => StatusCode::BAD_REQUEST,
            Self::NoRoom { .. } => StatusCode::INSUFFICIENT_STORAGE,
            Self::Local(error) => match error.kind() {
                io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                    StatusCode::INSUFFICIENT_STORAGE
                }
                _ => StatusCode::INTERNAL_SERVER_ERROR,
            },
        }
    }
}

impl fmt::Display for ReceiveError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Sent(why) => f.write_str(why),
            Self::NoRoom { needed, free } => write!(
                f,
                "the snapshot needs {} MiB, and the receiver's disk has {} MiB free; make room \
                 there, or replace the member",
                needed.div_ceil(1 << 20),
                free >> 20
            ),
            Self::Local(error) => write!(f, "cannot store the snapshot: {error}"),
        }
    }
}

/// Receives an image into a new directory under `parent`. On success the image is complete,
/// verified and durable, and the hashes of its files are stored beside them. A failure leaves
/// files behind only if the next transfer can resume from them.
pub(in crate::transport) async fn receive(
    body: BodyDataStream,
    extent: Extent,
    parent: &Path,
    from: u64,
    to: u64,
) -> Result<(Message, PathBuf), ReceiveError> {
    let mut body = FrameReader::new(body, MAX_HEADER_BYTES, PROGRESS_TIMEOUT);
    let (message, files) = read_header(&mut body, from, to).await?;
    let kept = match extent {
        Extent::Whole => Hashes::new(),
        Extent::Rest => read_kept(&mut body, &files).await?,
    };
    let metadata = message.get_snapshot().get_metadata();
    let dir =
        parent.join(format!("{}{}-{}-{from}", partial::PREFIX, metadata.index, metadata.term));
    let (chunks, waiting) = mpsc::channel(BUFFERS);
    let parent = parent.to_owned();
    let image = dir.clone();
    let storing = task::spawn_blocking(move || store(&parent, &image, &files, &kept, waiting));
    let passed = pass_on(&mut body, chunks).await;
    let stored =
        storing.await.unwrap_or_else(|failure| Err(ReceiveError::Local(io::Error::other(failure))));
    let failure = match (stored, passed) {
        (Ok(()), Ok(())) => return Ok((message, dir)),
        // A full disk is the reason why the rest of the body was not read, not the reverse.
        (Err(failure @ ReceiveError::Local(_)), _) | (Err(failure), Ok(())) => failure,
        (_, Err(failure)) => ReceiveError::Sent(format!("the snapshot was interrupted: {failure}")),
    };
    // A disk that is full or fails gets its space back at once.
    let is_local = matches!(failure, ReceiveError::Local(_));
    let clean_up = move || {
        if is_local || !partial::is_resumable(&dir) {
            remove(&dir);
        }
    };
    let _joined = task::spawn_blocking(clean_up).await;
    Err(failure)
}

/// Removes an image that was received but not taken over.
pub(in crate::transport) async fn discard(dir: PathBuf) {
    let _joined = task::spawn_blocking(move || remove(&dir)).await;
}

/// Ignores errors. Remaining files are removed at the next start, or by the next transfer into the
/// same directory, which reports an error if it cannot.
fn remove(dir: &Path) {
    let _leftover = fs::remove_dir_all(dir);
}

async fn read_header(
    body: &mut FrameReader,
    from: u64,
    to: u64,
) -> Result<(Message, Vec<SnapshotFile>), ReceiveError> {
    let broken = |why: &dyn fmt::Display| ReceiveError::Sent(format!("snapshot header: {why}"));
    let header = body.next().await.map_err(|error| broken(&error))?;
    let header = header.ok_or_else(|| broken(&"it is missing"))?;
    let header = SnapshotHeader::decode(header).map_err(|error| broken(&error))?;
    let older = if header.version > *VERSIONS.end() { "this member" } else { "the sender" };
    version::check_stored("the snapshot", header.version, VERSIONS)
        .map_err(|fatal| ReceiveError::Sent(format!("{}; upgrade {older}", fatal.what)))?;
    let message = frame::decode(&header.message).map_err(|error| broken(&error))?;
    let metadata = message.get_snapshot().get_metadata();
    if message.get_msg_type() != MessageType::MsgSnapshot
        || message.get_from() != from
        || message.get_to() != to
        || metadata.get_index() == 0
        || metadata.get_term() == 0
    {
        return Err(broken(&"the message is not a snapshot for this member"));
    }
    check_files(&header.files).map_err(|why| broken(&why))?;
    Ok((message, header.files))
}

/// Reads the list of the files whose content is left out.
async fn read_kept(body: &mut FrameReader, files: &[SnapshotFile]) -> Result<Hashes, ReceiveError> {
    let broken = |why: &dyn fmt::Display| ReceiveError::Sent(format!("list of kept files: {why}"));
    let list = body.next().await.map_err(|error| broken(&error))?;
    let kept = hashes::parse(&list.ok_or_else(|| broken(&"it is missing"))?);
    if files.iter().filter(|file| kept.contains_key(&file.name)).count() != kept.len() {
        return Err(broken(&"it names files that the header does not"));
    }
    Ok(kept)
}

/// Checks that the files have plain names in ascending order, so that none occurs twice, and that
/// their total size does not overflow.
fn check_files(files: &[SnapshotFile]) -> Result<(), String> {
    if files.is_empty() {
        return Err("it names no files".to_owned());
    }
    if files.iter().any(|file| file.name == sums::SUMS) {
        return Err(format!("{} is a reserved file name", sums::SUMS));
    }
    if let Some(file) = files.iter().find(|file| !is_plain(&file.name)) {
        return Err(format!("{:?} is not a plain file name", file.name));
    }
    if !files.is_sorted_by(|left, right| left.name < right.name) {
        return Err("its files are not sorted".to_owned());
    }
    let total = files
        .iter()
        .try_fold(0u64, |total, file| total.checked_add(file.size)?.checked_add(HASH_BYTES as u64));
    total.map(drop).ok_or_else(|| "its files are too large".to_owned())
}

pub(super) fn is_plain(name: &str) -> bool {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_');
    !name.is_empty()
        && name.len() <= MAX_NAME_BYTES
        && !name.starts_with('.')
        && name.bytes().all(plain)
}

/// Passes the bytes after the header to the thread that stores them.
async fn pass_on(body: &mut FrameReader, chunks: mpsc::Sender<Bytes>) -> io::Result<()> {
    while let Some(chunk) = body.content().await? {
        if chunks.send(chunk).await.is_err() {
            // The storing thread has failed, and reports the reason itself.
            return Ok(());
        }
    }
    Ok(())
}

fn store(
    parent: &Path,
    dir: &Path,
    files: &[SnapshotFile],
    kept: &Hashes,
    waiting: mpsc::Receiver<Bytes>,
) -> Result<(), ReceiveError> {
    let gone = || ReceiveError::Sent("files of the earlier transfer are gone".to_owned());
    let begun = Partial::begin(parent, dir, kept).map_err(ReceiveError::Local)?;
    let mut partial = begun.ok_or_else(gone)?;
    let missing = files.iter().filter(|file| !kept.contains_key(&file.name));
    check_room(dir, missing.map(|file| file.size).sum())?;
    let mut content = Content { waiting, present: Bytes::new() };
    let mut hashes = Vec::with_capacity(files.len());
    for file in files {
        let path = dir.join(&file.name);
        let hash = match kept.get(&file.name) {
            Some(hash) if fs::metadata(&path).is_ok_and(|found| found.len() == file.size) => *hash,
            Some(_) => return Err(gone()),
            None => {
                let hash = content.store_file(&path, file)?;
                partial.add(&file.name, &hash).map_err(ReceiveError::Local)?;
                hash
            }
        };
        hashes.push((file.name.as_str(), hash));
    }
    if content.fill() {
        return Err(ReceiveError::Sent("there is more data than the header announced".to_owned()));
    }
    sums::store_sums(dir, hashes)
        .and_then(|()| sync_dir(dir))
        .and_then(|()| sync_dir(parent))
        .map_err(ReceiveError::Local)
}

/// Refuses files that do not fit beside the member's present state. They would fill the disk at each
/// attempt, and a write to the raft log at that moment would stop the member.
fn check_room(dir: &Path, bytes: u64) -> Result<(), ReceiveError> {
    let needed = bytes.saturating_add(DiskSpace::MIN_FREE);
    match DiskSpace::of(dir) {
        Some(DiskSpace { free, .. }) if free < needed => Err(ReceiveError::NoRoom { needed, free }),
        _ => Ok(()),
    }
}

/// Makes the file names in a directory durable (fsync).
fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// Bytes after the header.
struct Content {
    waiting: mpsc::Receiver<Bytes>,
    present: Bytes,
}

impl Content {
    /// Stores a file and verifies its hash. Returns the hash.
    fn store_file(
        &mut self,
        path: &Path,
        expected: &SnapshotFile,
    ) -> Result<[u8; HASH_BYTES], ReceiveError> {
        let file = File::create_new(path).map_err(ReceiveError::Local)?;
        let mut file = Paced::new(file);
        let mut hash = FileHasher::new();
        let mut rest = expected.size;
        while rest > 0 {
            let part = self.take(rest, &expected.name)?;
            hash.update(&part);
            file.write_all(&part).map_err(ReceiveError::Local)?;
            rest -= part.len() as u64;
        }
        let mut sent_hash = Vec::with_capacity(HASH_BYTES);
        while sent_hash.len() < HASH_BYTES {
            let rest = HASH_BYTES - sent_hash.len();
            sent_hash.extend_from_slice(&self.take(rest as u64, &expected.name)?);
        }
        let hash = hash.finish();
        if sent_hash != hash {
            let why = format!("{} was damaged in transit", expected.name);
            return Err(ReceiveError::Sent(why));
        }
        file.into_inner().and_then(|file| file.sync_all()).map_err(ReceiveError::Local)?;
        Ok(hash)
    }

    /// Returns at least one byte and at most `limit` bytes.
    fn take(&mut self, limit: u64, name: &str) -> Result<Bytes, ReceiveError> {
        if !self.fill() {
            return Err(ReceiveError::Sent(format!("the snapshot ended within {name}")));
        }
        let length = usize::try_from(limit).unwrap_or(usize::MAX).min(self.present.remaining());
        Ok(self.present.split_to(length))
    }

    /// Waits for more bytes. Returns false at the end.
    fn fill(&mut self) -> bool {
        while self.present.is_empty() {
            match self.waiting.blocking_recv() {
                Some(chunk) => self.present = chunk,
                None => return false,
            }
        }
        true
    }
}
