//! Sends snapshot images.

use std::{
    fs::{self, File},
    io::{self, Read},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use axum::http::StatusCode;
use bytes::Bytes;
use futures_util::stream;
use prost::Message as _;
use protobuf::Message as _;
use raft::eraftpb::Message;
use reqwest::Body;
use sha2::{Digest as _, Sha256};
use tokio::{sync::mpsc, time};

use super::{BUFFER_BYTES, BUFFERS, MAX_HEADER_BYTES, PATH, PROGRESS_TIMEOUT};
use crate::{
    error::Fatal,
    proto::{Identity, SnapshotFile, SnapshotHeader},
    storage::rocks::{Image, Inspection},
    transport::client::{self, PeerClient},
};

/// Rate limit for reading an image, in bytes per second. It leaves disks and networks enough
/// capacity for the raft log, for which every write waits.
const MAX_RATE: f64 = (130 << 20) as f64;

/// Maximum delay that a late transfer may catch up at once.
const MADE_UP: Duration = Duration::from_millis(20);

/// Image to send, and its receiver.
#[derive(Debug, Clone)]
pub struct Transfer {
    /// Peer URL of the receiver.
    pub url: String,
    /// Identity of the sender.
    pub identity: Identity,
    /// `MsgSnapshot` of the image, which names the receiver.
    pub message: Message,
    /// Format of the state database in the image.
    pub format: u32,
    /// Directory of the image. It contains only files, and they no longer change.
    pub dir: PathBuf,
    /// Whether an earlier transfer has already verified the whole image. The first complete
    /// transfer sets it.
    pub sound: Arc<AtomicBool>,
}

/// Reason why an image was not sent. Either the receiver has not taken it over, or its confirmation
/// was lost.
#[derive(Debug)]
pub enum SendError {
    /// The image on this member's disk is damaged.
    Damaged(Fatal),
    /// Any other failure, in one line.
    Failed(String),
}

impl From<io::Error> for SendError {
    fn from(error: io::Error) -> Self {
        Self::Failed(error.to_string())
    }
}

impl From<Fatal> for SendError {
    fn from(damage: Fatal) -> Self {
        Self::Damaged(damage)
    }
}

/// Sends an image, and returns once the receiver has made it durable and told its raft. There is no
/// limit on the total time, but the transfer is aborted after [`PROGRESS_TIMEOUT`] without
/// progress.
///
/// # Errors
/// Fails if the image is damaged, or if the receiver did not confirm it.
pub async fn send(client: &PeerClient, transfer: Transfer) -> Result<(), SendError> {
    send_within(client, transfer, PROGRESS_TIMEOUT).await
}

async fn send_within(
    client: &PeerClient,
    transfer: Transfer,
    progress_timeout: Duration,
) -> Result<(), SendError> {
    let Transfer { url, identity, message, format, dir, sound } = transfer;
    let to = message.get_to();
    let (request, lapse) = client
        .lasting_stream(&url, PATH, &identity, to)
        .map_err(|failure| SendError::Failed(failure.to_string()))?;
    let (buffers, body) = mpsc::channel::<io::Result<Bytes>>(BUFFERS);
    let reading = tokio::task::spawn_blocking(move || {
        let read = read_image(&message, format, &dir, &sound, &buffers);
        if read.is_err() {
            // This aborts the request. The request may already be over, which is no problem.
            let _over = buffers.blocking_send(Err(io::Error::other("the snapshot cannot be read")));
        }
        read
    });
    let taken = Arc::new(AtomicU64::new(0));
    let progress = Arc::clone(&taken);
    let body = stream::unfold((body, progress), |(mut body, progress)| async move {
        let buffer = body.recv().await?;
        progress.fetch_add(1, Ordering::Relaxed);
        Some((buffer, (body, progress)))
    });
    let request = request.body(Body::wrap_stream(body));
    let exchange = async {
        let response = request.send().await.map_err(|error| client::call_error(&error))?;
        client::understood(&response)?;
        if response.status() != StatusCode::OK {
            return Err(client::refusal(response, Some(identity.cluster_id)).await);
        }
        Ok(())
    };
    let result = tokio::select! {
        done = exchange => done.map_err(|failure| failure.to_string()),
        why = lapse.occurred() => Err(why),
        () = stalled(&taken, progress_timeout) => {
            Err(format!("no progress for {progress_timeout:?}"))
        }
    };
    // The request is over, so the reader finds its channel closed and ends, unless it waits for a
    // disk that does not answer. If the reader has aborted the request, its error has the actual
    // reason.
    match time::timeout(progress_timeout, reading).await {
        Ok(Ok(Err(unread))) => Err(unread),
        _ => result.map_err(SendError::Failed),
    }
}

/// Returns once the counter has not changed for `timeout`.
async fn stalled(count: &AtomicU64, timeout: Duration) {
    let mut before = count.load(Ordering::Relaxed);
    loop {
        time::sleep(timeout).await;
        let now = count.load(Ordering::Relaxed);
        if now == before {
            return;
        }
        before = now;
    }
}

/// Reads the header and the files into the channel. Ends early if the channel is closed.
fn read_image(
    message: &Message,
    version: u32,
    dir: &Path,
    sound: &AtomicBool,
    buffers: &mpsc::Sender<io::Result<Bytes>>,
) -> Result<(), SendError> {
    let files = list(dir)?;
    let message = message.write_to_bytes().map_err(io::Error::other)?;
    let header = SnapshotHeader { version, message: message.into(), files };
    let header_bytes = header.encode_to_vec();
    let length = u32::try_from(header_bytes.len())
        .ok()
        .filter(|length| *length as usize <= MAX_HEADER_BYTES)
        .ok_or_else(|| io::Error::other("the snapshot has too many files"))?;
    let mut first = length.to_be_bytes().to_vec();
    first.extend_from_slice(&header_bytes);
    if buffers.blocking_send(Ok(first.into())).is_err() {
        return Ok(());
    }
    let image = if sound.load(Ordering::Relaxed) { None } else { Some(Image::open(dir)?) };
    let inspection = image.as_ref().map(Image::inspect).transpose()?;
    let pace = RateLimiter { due: Instant::now() };
    let mut reading = ImageReader { buffers, inspection, bytes: 0, pace };
    for (file, to_come) in header.files.iter().zip((0..header.files.len()).rev()) {
        let Some(hash) = reading.read_file(&dir.join(&file.name), file.size)? else {
            return Ok(());
        };
        if to_come == 0 {
            // This must happen before the receiver has the last hash. Otherwise the hashes would
            // confirm damaged data.
            reading.inspection.as_mut().map_or(Ok(()), Inspection::finish)?;
        }
        if buffers.blocking_send(Ok(hash)).is_err() {
            return Ok(());
        }
    }
    sound.store(true, Ordering::Relaxed);
    Ok(())
}

/// Returns the files of an image, sorted by name.
fn list(dir: &Path) -> io::Result<Vec<SnapshotFile>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        let name = entry.file_name().into_string().ok().filter(|_| metadata.is_file());
        let Some(name) = name else {
            let path = entry.path();
            return Err(io::Error::other(format!("{} is not a plain file", path.display())));
        };
        files.push(SnapshotFile { name, size: metadata.len() });
    }
    files.sort_by(|left, right| left.name.cmp(&right.name));
    Ok(files)
}

/// State of reading an image into the channel.
struct ImageReader<'a> {
    buffers: &'a mpsc::Sender<io::Result<Bytes>>,
    /// `None` if an earlier transfer has already verified the image.
    inspection: Option<Inspection<'a>>,
    /// Number of bytes read so far.
    bytes: u64,
    pace: RateLimiter,
}

impl ImageReader<'_> {
    /// Reads a file into the channel and returns its hash. Returns `None` if the channel is closed.
    fn read_file(&mut self, path: &Path, size: u64) -> Result<Option<Bytes>, SendError> {
        let mut file = File::open(path)?;
        let mut hash = Sha256::new();
        let mut rest = size;
        while rest > 0 {
            let length = rest.min(BUFFER_BYTES as u64);
            thread::sleep(self.pace.wait(length, Instant::now()));
            // The buffer is not zeroed, because for zeroed memory the allocator requests new pages
            // from the system each time.
            let mut buffer = Vec::with_capacity(BUFFER_BYTES);
            let read = Read::take(&mut file, length).read_to_end(&mut buffer);
            if read.map_err(|cause| unread(path, cause))? as u64 != length {
                return Err(SendError::Failed(format!("{} has become shorter", path.display())));
            }
            hash.update(&buffer);
            rest -= length;
            self.bytes += length;
            if self.buffers.blocking_send(Ok(buffer.into())).is_err() {
                return Ok(None);
            }
            // Verifies as much as was sent, so that the load on the disk stays even.
            if let Some(inspection) = &mut self.inspection {
                inspection.read_to(self.bytes)?;
            }
        }
        Ok(Some(Bytes::copy_from_slice(&hash.finalize())))
    }
}

/// Returns the error for a failed read. An I/O error of the disk counts as damage. Any other error
/// may be temporary.
fn unread(path: &Path, cause: io::Error) -> SendError {
    match cause.raw_os_error() {
        Some(libc::EIO) => Fatal::storage(format!("cannot read {}", path.display()), cause).into(),
        _ => cause.into(),
    }
}

/// Rate limiter that keeps a transfer to [`MAX_RATE`].
struct RateLimiter {
    /// Time at which the next bytes may be read.
    due: Instant,
}

impl RateLimiter {
    /// Returns the time to wait before reading these bytes.
    fn wait(&mut self, bytes: u64, now: Instant) -> Duration {
        let from = self.due.max(now.checked_sub(MADE_UP).unwrap_or(now));
        self.due = from + Duration::from_secs_f64(bytes as f64 / MAX_RATE);
        from.saturating_duration_since(now)
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn snapshots_are_sent_at_a_limited_rate() {
        let begun = Instant::now();
        let mut pace = RateLimiter { due: begun };
        let send = |pace: &mut RateLimiter, mut now: Instant| {
            for _ in 0..=100 {
                now += pace.wait(MAX_RATE as u64 / 100, now);
            }
            now
        };
        let after = (send(&mut pace, begun) - begun).as_secs_f64();
        assert!((after - 1.0).abs() < 1e-3, "{after} s");
        // A transfer that was delayed for long catches up only a part of the delay.
        let resumed = begun + Duration::from_secs(60);
        let after = (send(&mut pace, resumed) - resumed).as_secs_f64();
        assert!((after - 0.98).abs() < 1e-3, "{after} s");
    }

    #[tokio::test]
    async fn a_stalled_receiver_times_out() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let url = format!("http://{}", listener.local_addr().expect("bound"));
        let dir = tempfile::tempdir().expect("a directory");
        fs::write(dir.path().join("CURRENT"), b"x").expect("writable");
        let client = PeerClient::new(Duration::from_secs(5)).expect("a client");
        let transfer = Transfer {
            url,
            identity: Identity { cluster_id: 7, member_id: 1, incarnation: 11 },
            message: Message::default(),
            format: 1,
            dir: dir.path().to_owned(),
            sound: Arc::new(AtomicBool::new(true)),
        };
        let failure = send_within(&client, transfer, Duration::from_millis(50)).await.unwrap_err();
        let SendError::Failed(why) = failure else { panic!("{failure:?}") };
        assert!(why.contains("no progress"), "{why}");
    }
}
