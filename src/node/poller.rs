//! Carries out the [`Poll`]s that let reads go on while a long entry is being applied.

use std::time::Duration;

use futures_util::future::try_join_all;
use tokio::{
    task::{JoinSet, spawn_blocking},
    time::Instant,
};

use super::handle::Handle;
use crate::{
    proto::Progress,
    replica::{Poll, Replica},
    storage::rocks::RocksEngine,
};

/// Time for which reads wait at one applied index before the first poll, and the pause after a poll
/// that failed. Ordinary batches take far less, so they cause no polls.
const POLL_AFTER: Duration = Duration::from_millis(10);

/// Runs one poll at a time for the raft task.
pub(super) struct Poller {
    handle: Handle,
    running: JoinSet<Option<Poll>>,
    /// Applied index at which reads last waited.
    held_at: u64,
    due: Instant,
}

impl Poller {
    pub fn new(handle: Handle) -> Self {
        Self { handle, running: JoinSet::new(), held_at: 0, due: Instant::now() }
    }

    /// Begins a poll if one is due. Returns the time at which to call again, if one is due later.
    pub fn advance(&mut self, replica: &Replica<RocksEngine>, now: Instant) -> Option<Instant> {
        let index = replica.reads_held_at().filter(|_| self.running.is_empty())?;
        if index != self.held_at {
            (self.held_at, self.due) = (index, now + POLL_AFTER);
        }
        if now < self.due {
            return Some(self.due);
        }
        self.running.spawn(ask_members(self.handle.clone(), replica.poll()));
        None
    }

    /// Returns whether a poll is under way.
    pub fn is_busy(&self) -> bool {
        !self.running.is_empty()
    }

    /// Waits for the running poll, and returns it if it has passed. Cancel safe.
    pub async fn passed(&mut self) -> Option<Poll> {
        let passed = self.running.join_next().await?.ok().flatten();
        if passed.is_none() {
            self.due = Instant::now() + POLL_AFTER;
        }
        passed
    }
}

async fn ask_members(handle: Handle, poll: Poll) -> Option<Poll> {
    let running = handle.joined().ok()?;
    let (client, running) = (&handle.shared.client, &running);
    let ask = |id| async move {
        let url = running.directory.peer_url(id).ok_or(())?;
        client.progress(&url, &running.identity, id).await.map_err(drop)
    };
    let peers = try_join_all(poll.peers.clone().into_iter().map(ask)).await.ok()?;
    let own = spawn_blocking(move || handle.progress()).await.ok()??;
    poll.passes(&own, &peers).then_some(poll)
}

impl Handle {
    /// Returns this member's answer to a poll. May block on the disk.
    pub(super) fn progress(&self) -> Option<Progress> {
        let status = self.joined().ok()?.status.borrow().clone();
        self.report(status.progress(self.shared.id, &self.view().ok()?))
    }
}
