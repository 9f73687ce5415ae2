//! Task that runs the watch hub: it passes applied changes and requests to the hub, and carries out
//! the hub's effects.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tokio::{
    sync::{
        Semaphore,
        mpsc::{UnboundedReceiver, UnboundedSender},
    },
    task::{JoinError, JoinSet},
    time::{MissedTickBehavior, interval},
};
use tokio_util::sync::CancellationToken;

use super::{
    control::{Request, Requested, StreamPermit},
    feed::WatchFeed,
};
use crate::{
    error::Fatal,
    machine::View,
    metrics::Metrics,
    node::corruption::CorruptionMark,
    storage::Engine,
    watch::{Effect, EventsPage, Hub, Input, Notice, PageRequest, Retention},
};

/// Minimum number of ticks in the interval between progress notifications. After an event, the next
/// notification may come one tick early.
const MIN_TICKS: u32 = 4;

/// Maximum number of requests handled before looking for newly applied batches again.
const MAX_RUN: usize = 256;

/// Result of a read: a page of the history, or the revision of the last compaction if that removed
/// the requested revisions.
type Page = (PageRequest, Result<Result<EventsPage, u64>, Fatal>);

/// Divides the interval between progress notifications evenly into ticks of at most a second.
/// Returns the length of a tick and their number.
pub(in crate::node) fn ticks_of(progress: Duration) -> (Duration, u64) {
    let seconds = u32::try_from(progress.as_millis().div_ceil(1000)).unwrap_or(u32::MAX);
    let ticks = seconds.max(MIN_TICKS);
    (progress / ticks, ticks.into())
}

/// Owns the hub and carries out its decisions.
pub(in crate::node) struct WatchPump<E> {
    pub hub: Hub,
    pub feed: WatchFeed,
    pub requests: UnboundedReceiver<Requested>,
    /// Permits for requests. Closed when requests are no longer taken.
    pub permits: Arc<Semaphore>,
    /// Returns the present view. An installed snapshot replaces it.
    pub view: Arc<dyn Fn() -> View<E> + Send + Sync>,
    pub outlets: BTreeMap<u64, Outlet>,
    pub pages: JoinSet<Page>,
    /// The history that is kept for the watches. `None` while the feed is not followed.
    pub retention: Option<Retention>,
    /// While the CORRUPT alarm names this member, all streams end.
    pub corruption_mark: CorruptionMark,
    /// Returns whether writes go on elsewhere. The streams then end with the next tick.
    pub is_outdated: Box<dyn Fn() -> bool + Send + Sync>,
    pub metrics: Metrics,
    pub cancel: CancellationToken,
}

/// Sends notices to the holder of a stream.
pub(in crate::node) struct Outlet {
    pub notices: UnboundedSender<(Notice, usize)>,
    /// Permit that counts the stream towards the maximum number of streams.
    pub _place: StreamPermit,
}

impl<E: Engine> WatchPump<E> {
    /// Runs until the node stops, and then ends all streams. `tick` is the hub's unit of time.
    ///
    /// # Errors
    /// When the history cannot be read.
    pub async fn run(mut self, tick: Duration) -> Result<(), Fatal> {
        let cancel = self.cancel.clone();
        let ended = cancel.run_until_cancelled(self.pump(tick)).await;
        self.permits.close();
        ended.unwrap_or(Ok(()))
    }

    async fn pump(&mut self, tick: Duration) -> Result<(), Fatal> {
        let mut ticks = interval(tick);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut requests = Vec::new();
        loop {
            let is_marked_corrupt = self.corruption_mark.is_marked_corrupt();
            if is_marked_corrupt || (self.is_outdated)() {
                self.outlets.clear();
            }
            let (mut input, mut tick_delay) = (None, None);
            tokio::select! {
                received = self.requests.recv_many(&mut requests, MAX_RUN) => {
                    // Happens when the node and all streams are gone.
                    if received == 0 { return Ok(()) }
                }
                () = self.feed.arrived() => {}
                // `until` returns `false` when the apply thread is gone.
                changed = self.corruption_mark.until(!is_marked_corrupt) => if !changed { return Ok(()) },
                Some(page) = self.pages.join_next() => input = Some(to_input(page)?),
                due = ticks.tick() => tick_delay = Some(due.elapsed()),
            }
            // Before the requests: a new watch must not receive changes that were applied before it
            // was opened.
            for applied in self.feed.take() {
                if matches!(applied, Input::Jumped { .. }) {
                    self.retain_present_store()?;
                }
                self.handle(applied);
            }
            if let Some(input) = input {
                self.handle(input);
            }
            if let Some(delay) = tick_delay {
                self.tick(delay.as_nanos() / tick.as_nanos());
                // Missed ticks do not count: no watch could go on while this member was paused.
                if let Some(retention) = &mut self.retention {
                    retention.elapse(tick);
                }
            }
            for requested in requests.drain(..) {
                self.request(requested.request)?;
            }
            if self.hub.is_idle() && self.retention.take().is_some() {
                self.feed.unfollow();
            }
            self.release_history()?;
            self.feed.want_previous(self.hub.wants_previous());
            self.metrics.watches.set(self.hub.watches() as u64);
            self.metrics.watch_queued_bytes.set(self.hub.queued_bytes() as u64);
        }
    }

    /// Advances the hub's clock. Makes up for a few missed ticks, so that the delays of a busy member
    /// do not add up, and a long pause causes no burst of notifications.
    fn tick(&mut self, missed: u128) {
        for _ in 0..(1 + missed).min(MIN_TICKS.into()) {
            self.handle(Input::Tick);
        }
        let (behind, queued) = self.hub.lag();
        let activity = &self.metrics.activity;
        activity.watch_streams.set(self.outlets.len() as u64);
        activity.slow_watches.set(behind as u64);
        activity.queued_notices.set(queued as u64);
    }

    /// Starts to retain the history, unless that of the present store is retained already.
    fn retain_present_store(&mut self) -> Result<(), Fatal> {
        let view = (self.view)();
        if !self.retention.as_ref().is_some_and(|retention| retention.is_of(&view)) {
            let (retention, retained) = Retention::new(&view)?;
            self.retention = Some(retention);
            self.handle(retained);
        }
        Ok(())
    }

    /// Lets a compaction take effect once the watches are past it.
    fn release_history(&mut self) -> Result<(), Fatal> {
        let Some(retention) = &mut self.retention else { return Ok(()) };
        if let Some(retained) = retention.release(&self.hub, &*self.view)? {
            self.handle(retained);
        }
        Ok(())
    }

    fn request(&mut self, request: Request) -> Result<(), Fatal> {
        let input = match request {
            Request::OpenStream { stream, outlet } => {
                if self.retention.is_none() {
                    self.retain_present_store()?;
                    let missed = self.feed.follow();
                    self.handle(missed);
                }
                self.outlets.insert(stream, outlet);
                Input::OpenStream(stream)
            }
            Request::CloseStream(stream) => {
                self.outlets.remove(&stream);
                Input::CloseStream(stream)
            }
            Request::Open { stream, watch, spec } => Input::Open { stream, watch, spec },
            Request::Cancel { stream, watch } => Input::Cancel { stream, watch },
            Request::Progress(stream) => Input::RequestProgress(stream),
            Request::Taken { stream, notices, bytes } => Input::Taken { stream, notices, bytes },
        };
        self.handle(input);
        Ok(())
    }

    fn handle(&mut self, input: Input) {
        let mut effects = Vec::new();
        self.hub.handle(input, &mut effects);
        for effect in effects {
            match effect {
                Effect::Send { stream, notice, bytes } => {
                    if let Some(outlet) = self.outlets.get(&stream) {
                        // A holder that is gone has asked to close the stream.
                        let _gone = outlet.notices.send((notice, bytes));
                    }
                }
                Effect::End(stream) => drop(self.outlets.remove(&stream)),
                Effect::Read(request) => {
                    let view = match &self.retention {
                        Some(retention) => retention.extend((self.view)()),
                        None => (self.view)(),
                    };
                    self.pages.spawn_blocking(move || {
                        let page = read_page(&view, &request);
                        (request, page)
                    });
                }
            }
        }
    }
}

fn read_page<E: Engine>(
    view: &View<E>,
    request: &PageRequest,
) -> Result<Result<EventsPage, u64>, Fatal> {
    let why = match request.read(view)? {
        Ok(page) => return Ok(Ok(page)),
        Err(why) => why,
    };
    let from = request.from;
    let compacted = view.compacted()?;
    if compacted > from {
        return Ok(Err(compacted));
    }
    Err(Fatal::corrupt(format!(
        "the changes from revision {from} on cannot be read ({}), although the history is \
         compacted only up to revision {compacted}",
        why.as_str_name()
    )))
}

fn to_input(page: Result<Page, JoinError>) -> Result<Input, Fatal> {
    let (request, page) = page.map_err(|cause| {
        Fatal::new(format!("reading changes for watches failed: {cause}"), "report this as a bug")
    })?;
    Ok(Input::Page { request, page: page? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_add_up_to_the_progress_interval() {
        for (interval, tick, ticks) in
            [(100, 25, 4), (1100, 275, 4), (4500, 900, 5), (600_000, 1000, 600)]
        {
            assert_eq!(
                ticks_of(Duration::from_millis(interval)),
                (Duration::from_millis(tick), ticks)
            );
        }
    }
}
