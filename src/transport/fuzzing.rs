//! Entry points for fuzzing the code that parses bytes from peers. Not part of the API.

use std::{
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use axum::body::{Body, BodyDataStream};
use bytes::BytesMut;
use futures_util::stream;
use raft::eraftpb::Message;

use super::{
    frame::FrameReader,
    snapshot::{self, ReceiveError},
};

/// Timeout that never expires, because the whole body is already in memory.
const SILENCE: Duration = Duration::from_secs(60);

/// Reason why a transfer was not received.
#[derive(Debug)]
pub struct NotReceived {
    /// Whether the received data are the reason, and not this member.
    pub is_of_sender: bool,
    /// Description of the failure.
    pub why: String,
}

/// Returns the contents of all frames in a body that arrives in these chunks.
///
/// # Errors
/// Fails if the body does not consist of frames of at most `max_bytes`.
pub async fn frames(chunks: Vec<Vec<u8>>, max_bytes: usize) -> io::Result<Vec<BytesMut>> {
    let mut reader = FrameReader::new(body(chunks), max_bytes, SILENCE);
    let mut frames = Vec::new();
    while let Some(frame) = reader.next().await? {
        frames.push(frame);
    }
    Ok(frames)
}

/// Receives a snapshot that arrives in these chunks, from member `from` to member `to`, into a new
/// directory under `parent`.
///
/// # Errors
/// Fails if the snapshot is incomplete, is meant for another member or cannot be stored. Leaves no
/// files behind then, unless more than 1 MiB has arrived.
pub async fn receive(
    chunks: Vec<Vec<u8>>,
    parent: &Path,
    from: u64,
    to: u64,
) -> Result<(Message, PathBuf), NotReceived> {
    let received = snapshot::receive(body(chunks), snapshot::Extent::Whole, parent, from, to).await;
    received.map_err(|failure| NotReceived {
        is_of_sender: !matches!(failure, ReceiveError::Local(_)),
        why: failure.to_string(),
    })
}

fn body(chunks: Vec<Vec<u8>>) -> BodyDataStream {
    let chunks = chunks.into_iter().map(Ok::<_, io::Error>);
    Body::from_stream(stream::iter(chunks)).into_data_stream()
}
