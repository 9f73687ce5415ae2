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
use futures_util::{FutureExt as _, StreamExt as _, stream};
use prost::Message as _;
use protobuf::Message as _;
use raft::eraftpb::Message;
use reqwest::Body;
use tokio::{sync::mpsc, time};

use super::{
    BUFFER_BYTES, BUFFERS, Hash, KEPT_PATH, MAX_HEADER_BYTES, PATH, PROGRESS_TIMEOUT, REST_PATH,
    hashes::{self, FileId, Hashes, SentHashes},
};
use crate::{
    error::Fatal,
    pinned_dir,
    proto::{Identity, SnapshotFile, SnapshotHeader},
    storage::{
        rocks::{Image, Inspection},
        sums::FileHasher,
    },
    transport::client::{self, CallError, PeerClient},
};

/// Maximum delay that a late transfer may catch up at once.
const MADE_UP: Duration = Duration::from_millis(20);

/// Minimum bytes per second at which the files that a receiver has kept are verified. A low rate
/// limit means a slow link. If it slowed this down too, each attempt on a link that breaks often
/// would end before it has sent anything new.
const MIN_SKIP_RATE: u64 = 256 << 20;

/// Time without progress after which a transfer is aborted, once raft's stream has had to be reopened.
const REOPENED_TIMEOUT: Duration = Duration::from_secs(5);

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
    /// Hashes of the files that earlier transfers have sent. This one adds to them.
    pub sent: SentHashes,
    /// Rate limit in bytes per second; 0 means none. It leaves disks and networks enough capacity
    /// for the raft log, for which every write waits.
    pub rate: u64,
}

/// Reason why an image was not sent. Either the receiver has not taken it over, or its confirmation
/// was lost.
#[derive(Debug)]
pub enum SendError {
    /// The image on this member's disk is damaged.
    Damaged(Fatal),
    /// The receiver's disk is too full for the image. Holds its answer.
    NoRoom(String),
    /// Any other failure, in one line.
    Failed(String),
}

impl From<io::Error> for SendError {
    fn from(error: io::Error) -> Self {
        Self::Failed(error.to_string())
    }
}

impl From<CallError> for SendError {
    fn from(failure: CallError) -> Self {
        match failure {
            CallError::Refused { status, .. } if status == StatusCode::INSUFFICIENT_STORAGE => {
                Self::NoRoom(failure.to_string())
            }
            _ => Self::Failed(failure.to_string()),
        }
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
    send_beside_stream(client, transfer, std::future::pending()).await
}

/// Like [`send`], but waits less for progress once `stream_reopened` has completed. The transfer may
/// then hang on an address that the stream has left, and a dead machine closes no connections.
///
/// # Errors
/// As [`send`].
pub(crate) async fn send_beside_stream(
    client: &PeerClient,
    transfer: Transfer,
    stream_reopened: impl Future<Output = ()>,
) -> Result<(), SendError> {
    let steps = Arc::default();
    tokio::select! {
        outcome = send_within(client, transfer, &steps, PROGRESS_TIMEOUT) => outcome,
        () = stream_reopened.then(|()| stalled(&steps, REOPENED_TIMEOUT)) => {
            Err(SendError::Failed("no progress, although raft's messages get through".to_owned()))
        }
    }
}

async fn send_within(
    client: &PeerClient,
    transfer: Transfer,
    steps: &Arc<AtomicU64>,
    progress_timeout: Duration,
) -> Result<(), SendError> {
    let offered = ask_kept(client, &transfer, steps, progress_timeout).await?;
    let identity = transfer.identity;
    let url = transfer.url.clone();
    let to = transfer.message.get_to();
    let planning = tokio::task::spawn_blocking(move || Plan::new(transfer, &offered));
    let plan = planning.await.map_err(io::Error::other)??;
    let path = if plan.kept.is_empty() { PATH } else { REST_PATH };
    let (request, lapse) = client.lasting_stream(&url, path, &identity, to)?;
    let (buffers, mut body) = mpsc::channel::<io::Result<Bytes>>(BUFFERS);
    let progress = Arc::clone(steps);
    let reading = tokio::task::spawn_blocking(move || {
        let read = read_image(&plan, &buffers, &progress);
        if read.is_err() {
            // This aborts the request. The request may already be over, which is no problem.
            let _over = buffers.blocking_send(Err(io::Error::other("the snapshot cannot be read")));
        }
        read
    });
    let exchange = async move {
        // The request begins only with the header, because the receiver would not wait for it while
        // the kept files are inspected.
        let header = body.recv().await;
        let body = stream::iter(header).chain(stream::poll_fn(move |cx| body.poll_recv(cx)));
        let response = request.body(Body::wrap_stream(body)).send().await;
        let response = response.map_err(|error| client::call_error(&error))?;
        client::understood(&response)?;
        if response.status() != StatusCode::OK {
            return Err(client::refusal(response, Some(identity.cluster_id)).await.into());
        }
        Ok(())
    };
    let result = tokio::select! {
        done = exchange => done,
        why = lapse.occurred() => Err(SendError::Failed(why)),
        () = stalled(steps, progress_timeout) => {
            Err(SendError::Failed(format!("no progress for {progress_timeout:?}")))
        }
    };
    // The request is over, so the reader finds its channel closed and ends, unless it waits for a
    // disk that does not answer. If the reader has aborted the request, its error has the actual
    // reason.
    match time::timeout(progress_timeout, reading).await {
        Ok(Ok(Err(unread))) => Err(unread),
        _ => result,
    }
}

/// Returns the files that the receiver has kept from a failed transfer. It reads each of them before
/// it names it, so the time limit is for each file.
async fn ask_kept(
    client: &PeerClient,
    transfer: &Transfer,
    steps: &AtomicU64,
    timeout: Duration,
) -> Result<Hashes, CallError> {
    let Transfer { url, identity, message, sent, .. } = transfer;
    if sent.is_empty() {
        return Ok(Hashes::new());
    }
    let silent = |_| CallError::Failed(format!("no progress for {timeout:?}"));
    let broken = |error| client::call_error(&error);
    let asked = client.stream(url, KEPT_PATH, identity, message.get_to()).send();
    let mut response = time::timeout(timeout, asked).await.map_err(silent)?.map_err(broken)?;
    match response.status() {
        StatusCode::OK => {}
        // The receiver is of an earlier version.
        StatusCode::NOT_FOUND => return Ok(Hashes::new()),
        _ => {
            let refusal = client::refusal(response, Some(identity.cluster_id));
            return Err(time::timeout(timeout, refusal).await.map_err(silent)?);
        }
    }
    let mut list = Vec::new();
    while list.len() < MAX_HEADER_BYTES / 2
        && let Some(lines) =
            time::timeout(timeout, response.chunk()).await.map_err(silent)?.map_err(broken)?
    {
        list.extend_from_slice(&lines);
        steps.fetch_add(1, Ordering::Relaxed);
    }
    Ok(hashes::parse(&list))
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

/// A transfer, with the files that it sends and leaves out.
struct Plan {
    transfer: Transfer,
    files: Vec<FileId>,
    /// The files that the receiver has.
    kept: Hashes,
}

impl Plan {
    fn new(transfer: Transfer, offered: &Hashes) -> io::Result<Self> {
        let files = list(&transfer.dir)?;
        let mut kept = transfer.sent.matching(&files, offered);
        // The last file is always sent, because its hash confirms the whole image.
        if let Some(last) = files.last() {
            kept.remove(&last.name);
        }
        Ok(Self { transfer, files, kept })
    }

    /// Returns the frames that go before the files.
    fn frames(&self) -> io::Result<Vec<u8>> {
        let message = self.transfer.message.write_to_bytes().map_err(io::Error::other)?;
        let listed = |file: &FileId| SnapshotFile { name: file.name.clone(), size: file.size };
        let files = self.files.iter().map(listed).collect();
        let header =
            SnapshotHeader { version: self.transfer.format, message: message.into(), files };
        let mut frames = framed(&header.encode_to_vec())?;
        if !self.kept.is_empty() {
            let lines = self.kept.iter().map(|(name, hash)| hashes::line(name, hash));
            frames.extend(framed(lines.collect::<String>().as_bytes())?);
        }
        Ok(frames)
    }
}

fn framed(content: &[u8]) -> io::Result<Vec<u8>> {
    let length = u32::try_from(content.len())
        .ok()
        .filter(|length| *length as usize <= MAX_HEADER_BYTES)
        .ok_or_else(|| io::Error::other("the snapshot has too many files"))?;
    Ok([&length.to_be_bytes(), content].concat())
}

/// Reads the header and the files into the channel. Ends early if the channel is closed.
fn read_image(
    plan: &Plan,
    buffers: &mpsc::Sender<io::Result<Bytes>>,
    progress: &AtomicU64,
) -> Result<(), SendError> {
    let Transfer { dir, sound, sent, rate, .. } = &plan.transfer;
    let image = if sound.load(Ordering::Relaxed) { None } else { Some(Image::open(dir)?) };
    let inspection = image.as_ref().map(Image::inspect).transpose()?;
    let pace = RateLimiter { rate: *rate, due: Instant::now() };
    let mut reading = ImageReader { buffers, progress, inspection, bytes: 0, pace };
    let (kept, missing): (Vec<_>, Vec<_>) =
        plan.files.iter().partition(|file| plan.kept.contains_key(&file.name));
    reading.skip(kept.iter().map(|file| file.size).sum())?;
    if !reading.pass_on(plan.frames()?) {
        return Ok(());
    }
    for (file, to_come) in missing.iter().zip((0..missing.len()).rev()) {
        let Some(hash) = reading.read_file(&dir.join(&file.name), file.size)? else {
            return Ok(());
        };
        sent.insert(FileId::clone(file), hash);
        if to_come == 0 {
            // This must happen before the receiver has the last hash. Otherwise the hashes would
            // confirm damaged data.
            reading.inspection.as_mut().map_or(Ok(()), Inspection::finish)?;
        }
        if !reading.pass_on(hash.to_vec()) {
            return Ok(());
        }
    }
    sound.store(true, Ordering::Relaxed);
    Ok(())
}

/// Returns the files of an image, sorted by name.
fn list(dir: &Path) -> io::Result<Vec<FileId>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        let name = entry.file_name().into_string().ok().filter(|_| metadata.is_file());
        let Some(name) = name else {
            let path = entry.path();
            let name = pinned_dir::with_names(&path.to_string_lossy());
            return Err(io::Error::other(format!("{name} is not a plain file")));
        };
        files.push(FileId::new(name, &metadata));
    }
    files.sort_by(|left, right| left.name.cmp(&right.name));
    Ok(files)
}

/// State of reading an image into the channel.
struct ImageReader<'a> {
    buffers: &'a mpsc::Sender<io::Result<Bytes>>,
    /// Counts the steps that show that the transfer has not stalled.
    progress: &'a AtomicU64,
    /// `None` if an earlier transfer has already verified the image.
    inspection: Option<Inspection<'a>>,
    /// Number of bytes read or skipped so far.
    bytes: u64,
    pace: RateLimiter,
}

impl ImageReader<'_> {
    /// Puts bytes into the channel. Returns false if it is closed.
    fn pass_on(&self, bytes: Vec<u8>) -> bool {
        let is_open = self.buffers.blocking_send(Ok(bytes.into())).is_ok();
        self.progress.fetch_add(1, Ordering::Relaxed);
        is_open
    }

    /// Verifies as much of the image as the receiver has kept. An equal hash shows only that its
    /// files are those of this member, not that they are undamaged.
    fn skip(&mut self, bytes: u64) -> Result<(), SendError> {
        let Some(inspection) = &mut self.inspection else { return Ok(()) };
        // A byte that is sent is read twice, so twice the rate is the same load on the disk.
        let rate = match self.pace.rate {
            0 => 0,
            rate => rate.saturating_mul(2).max(MIN_SKIP_RATE),
        };
        let mut pace = RateLimiter { rate, due: Instant::now() };
        while self.bytes < bytes && !self.buffers.is_closed() {
            let length = (bytes - self.bytes).min(BUFFER_BYTES as u64);
            thread::sleep(pace.wait(length, Instant::now()));
            self.bytes += length;
            inspection.read_to(self.bytes)?;
            self.progress.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Reads a file into the channel and returns its hash. Returns `None` if the channel is closed.
    fn read_file(&mut self, path: &Path, size: u64) -> Result<Option<Hash>, SendError> {
        let mut file = File::open(path)?;
        let mut hash = FileHasher::new();
        let mut rest = size;
        while rest > 0 {
            let length = rest.min(BUFFER_BYTES as u64);
            thread::sleep(self.pace.wait(length, Instant::now()));
            // The buffer is not zeroed, because for zeroed memory the allocator requests new pages
            // from the system each time.
            let mut buffer = Vec::with_capacity(BUFFER_BYTES);
            let read = Read::take(&mut file, length).read_to_end(&mut buffer);
            if read.map_err(|cause| unread(path, cause))? as u64 != length {
                let name = pinned_dir::with_names(&path.to_string_lossy());
                return Err(SendError::Failed(format!("{name} has become shorter")));
            }
            hash.update(&buffer);
            rest -= length;
            self.bytes += length;
            if !self.pass_on(buffer) {
                return Ok(None);
            }
            // Verifies as much as was sent, so that the load on the disk stays even.
            if let Some(inspection) = &mut self.inspection {
                inspection.read_to(self.bytes)?;
            }
        }
        Ok(Some(hash.finish()))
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

/// Rate limiter of a transfer.
struct RateLimiter {
    /// Bytes per second; 0 means no limit.
    rate: u64,
    /// Time at which the next bytes may be read.
    due: Instant,
}

impl RateLimiter {
    /// Returns the time to wait before reading these bytes.
    fn wait(&mut self, bytes: u64, now: Instant) -> Duration {
        if self.rate == 0 {
            return Duration::ZERO;
        }
        let from = self.due.max(now.checked_sub(MADE_UP).unwrap_or(now));
        self.due = from + Duration::from_secs_f64(bytes as f64 / self.rate as f64);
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
        let mut pace = RateLimiter { rate: 7_000_000, due: begun };
        let send = |pace: &mut RateLimiter, mut now: Instant| {
            for _ in 0..=100 {
                now += pace.wait(70_000, now);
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
            sent: SentHashes::default(),
            rate: 0,
        };
        let limit = Duration::from_millis(50);
        let failure = send_within(&client, transfer, &Arc::default(), limit).await.unwrap_err();
        let SendError::Failed(why) = failure else { panic!("{failure:?}") };
        assert!(why.contains("no progress"), "{why}");
    }
}
