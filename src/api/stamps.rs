//! Reads stamps and the revision at a time, for all protocols.

use metastore_client::time::{self, Time};

use crate::{
    error::Fatal,
    machine::{StampReader, View},
    proto::{Stamp, TimedRevision},
    storage::rocks::RocksEngine,
    watch::Event,
};

/// Maximum number of revisions whose stamps are read on the thread that answers.
const MAX_READ_HERE: usize = 16;

/// Milliseconds by which a client's clock may be ahead of this member's.
const MAX_AHEAD_MS: u64 = 1_000;

/// Returns the stamps of ascending revisions, each once.
///
/// Takes no [slot](super::reads::ReadSlot), because response bodies call this. Each request or
/// stream has one such read at a time.
pub(super) async fn read(
    mut reader: StampReader<RocksEngine>,
    revisions: Vec<u64>,
) -> Result<Vec<Stamp>, Fatal> {
    if revisions.len() <= MAX_READ_HERE && !reader.waits() {
        return reader.all_of(&revisions);
    }
    match tokio::task::spawn_blocking(move || reader.all_of(&revisions)).await {
        Ok(stamps) => stamps,
        // The runtime is stopping. Going on would show changes without their author.
        Err(_) => std::future::pending().await,
    }
}

/// Returns the stamps of a watch's events, ascending.
pub(super) async fn of_events(
    view: &View<RocksEngine>,
    events: &[std::sync::Arc<Event>],
) -> Result<Vec<Stamp>, Fatal> {
    let runs = events.chunk_by(|one, next| one.revision == next.revision);
    read(view.retained_stamps(), runs.map(|run| run[0].revision).collect()).await
}

/// Returns the revision at a time. The inner error is the message for a time in the future, whose
/// revision would change from one request to the next.
pub(super) fn revision_at(
    view: &View<RocksEngine>,
    time: Time,
) -> Result<Result<TimedRevision, String>, Fatal> {
    // The leader's clock may be ahead, and the times that clients are shown come from that.
    let now_ms = time::now_ms().max(view.applied_state()?.time_ms);
    let time_ms = time.resolve(now_ms);
    if time_ms > now_ms.saturating_add(MAX_AHEAD_MS) {
        let [asked, now] = [time_ms, now_ms].map(time::utc);
        return Ok(Err(format!("the time {asked} is in the future: it is {now}")));
    }
    view.revision_at(time_ms).map(Ok)
}
