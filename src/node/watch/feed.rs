//! Feed of the watch hub: bounded queue of applied changes from the apply thread.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::{
    machine::Changes,
    watch::{Input, batch_weight},
};

/// Maximum bytes of queued changes. Changes beyond it are dropped, and the hub reads them from the
/// history. So slow watches put no backpressure on the apply thread.
const MAX_WAITING_BYTES: usize = 16 << 20;

/// Bounded queue that never blocks the apply thread. Clones share it.
#[derive(Debug, Clone)]
pub(in crate::node) struct WatchFeed {
    shared: Arc<FeedState>,
}

#[derive(Debug)]
struct FeedState {
    // A lock because the apply thread fills the queue and the pump empties it. Held only to move a
    // few values.
    waiting: Mutex<QueuedBatches>,
    arrived: Notify,
    max_bytes: AtomicUsize,
}

#[derive(Debug, Default)]
struct QueuedBatches {
    /// Whether the hub wants the changes.
    followed: bool,
    /// Whether the changes must contain previous values (`prev_kv`).
    previous: bool,
    revision: u64,
    compacted: u64,
    /// Revision of the store after the last dropped batch.
    missed: Option<u64>,
    /// Batches after the dropped ones. Batches that wait together are merged, so that each watcher
    /// gets their events in one message, unless they differ in more than their revisions.
    batches: Vec<Changes>,
    bytes: usize,
}

/// Guard that wakes the hub when dropped. It is dropped only after the writers have their answers.
/// Otherwise they would have to wait until all events are sent before they can write again.
#[must_use = "events wait for it"]
pub(in crate::node) struct News<'a>(Option<&'a Notify>);

impl Drop for News<'_> {
    fn drop(&mut self) {
        if let Some(arrived) = self.0 {
            arrived.notify_one();
        }
    }
}

impl WatchFeed {
    /// Creates the feed of a store with this revision and last compaction.
    pub fn new(revision: u64, compacted: u64) -> Self {
        let waiting = QueuedBatches { revision, compacted, ..QueuedBatches::default() };
        Self {
            shared: Arc::new(FeedState {
                waiting: Mutex::new(waiting),
                arrived: Notify::new(),
                max_bytes: AtomicUsize::new(MAX_WAITING_BYTES),
            }),
        }
    }

    /// Lowers the maximum bytes of queued changes.
    pub fn limit(&self, max_bytes: usize) {
        self.shared.max_bytes.fetch_min(max_bytes, Ordering::Relaxed);
    }

    /// Returns whether any watch wants previous values (`prev_kv`).
    pub fn wants_previous(&self) -> bool {
        self.shared.waiting.lock().previous
    }

    /// Sets whether changes must contain previous values from now on.
    pub fn want_previous(&self, previous: bool) {
        self.shared.waiting.lock().previous = previous;
    }

    /// Queues the changes of an applied batch. Must be called before anyone learns of the batch's
    /// outcomes: a watch that is opened after that must not receive these changes.
    pub fn applied(&self, changes: Changes) -> News<'_> {
        let mut waiting = self.shared.waiting.lock();
        let (revision, compacted) = (changes.revision, changes.compacted);
        let is_news = revision != waiting.revision || compacted != waiting.compacted;
        (waiting.revision, waiting.compacted) = (revision, compacted);
        if !waiting.followed || !is_news {
            return News(None);
        }
        let bytes = batch_weight(&changes);
        if waiting.bytes + bytes > self.shared.max_bytes.load(Ordering::Relaxed) {
            waiting.drop_batches();
        } else {
            waiting.bytes += bytes;
            waiting.add(changes);
        }
        News(Some(&self.shared.arrived))
    }

    /// Records that the state was replaced by a later one.
    pub fn jumped(&self, revision: u64, compacted: u64) {
        let mut waiting = self.shared.waiting.lock();
        (waiting.revision, waiting.compacted) = (revision, compacted);
        if waiting.followed {
            waiting.drop_batches();
            drop(waiting);
            self.shared.arrived.notify_one();
        }
    }

    /// Starts to queue applied changes. Returns the present revision, up to which changes were
    /// missed.
    pub fn follow(&self) -> Input {
        let mut waiting = self.shared.waiting.lock();
        waiting.followed = true;
        Input::Jumped { revision: waiting.revision, compacted: waiting.compacted }
    }

    /// Stops queuing changes, because no watch is open.
    pub fn unfollow(&self) {
        let mut waiting = self.shared.waiting.lock();
        let QueuedBatches { revision, compacted, .. } = *waiting;
        *waiting = QueuedBatches { revision, compacted, ..QueuedBatches::default() };
    }

    /// Waits until something has arrived since the last call.
    pub async fn arrived(&self) {
        self.shared.arrived.notified().await;
    }

    /// Takes all queued changes, in order.
    pub fn take(&self) -> Vec<Input> {
        let mut waiting = self.shared.waiting.lock();
        waiting.bytes = 0;
        let compacted = waiting.compacted;
        let missed = waiting.missed.take();
        let batches = std::mem::take(&mut waiting.batches);
        drop(waiting);
        let jump = missed.map(|revision| Input::Jumped { revision, compacted });
        jump.into_iter().chain(batches.into_iter().map(Input::Applied)).collect()
    }
}

impl QueuedBatches {
    fn add(&mut self, changes: Changes) {
        let last = self.batches.last_mut().filter(|last| {
            (last.compacted, last.is_partial, last.is_cut)
                == (changes.compacted, changes.is_partial, changes.is_cut)
        });
        match last {
            Some(last) => {
                last.revisions.extend(changes.revisions);
                last.revision = changes.revision;
            }
            None => self.batches.push(changes),
        }
    }

    fn drop_batches(&mut self) {
        self.batches.clear();
        self.bytes = 0;
        self.missed = Some(self.revision);
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::{
        machine::RevisionChanges,
        proto::{Change, KeyRecord},
    };

    fn batch(revision: u64, value_bytes: usize) -> Changes {
        let record = KeyRecord { value: vec![b'v'; value_bytes].into(), ..KeyRecord::default() };
        let change = Change { key: Bytes::from("k"), record: Some(record), ..Change::default() };
        let revisions = vec![RevisionChanges { revision, changes: vec![change] }];
        Changes { revisions, revision, ..Changes::default() }
    }

    /// Returns the revisions of all batches, or the store's revision for a batch without changes.
    /// Jumps are negative numbers.
    fn taken(feed: &WatchFeed) -> Vec<i64> {
        let revisions = |input: Input| match input {
            Input::Applied(Changes { revisions, revision, .. }) if revisions.is_empty() => {
                vec![revision as i64]
            }
            Input::Applied(changes) => {
                assert_eq!(
                    changes.revisions.last().map(|last| last.revision),
                    Some(changes.revision)
                );
                changes.revisions.iter().map(|changes| changes.revision as i64).collect()
            }
            Input::Jumped { revision, .. } => vec![-(revision as i64)],
            other => panic!("{other:?}"),
        };
        feed.take().into_iter().flat_map(revisions).collect()
    }

    #[test]
    fn queued_batches_are_merged_unless_a_compaction_is_between() {
        let feed = WatchFeed::new(1, 0);
        feed.follow();
        (2..=4).for_each(|revision| drop(feed.applied(batch(revision, 1))));
        drop(feed.applied(Changes { revision: 4, compacted: 3, ..Changes::default() }));
        (5..=6).for_each(|revision| {
            drop(feed.applied(Changes { compacted: 3, ..batch(revision, 1) }));
        });
        let inputs = feed.take();
        let counts = inputs.iter().map(|input| match input {
            Input::Applied(changes) => (changes.revisions.len(), changes.compacted),
            other => panic!("{other:?}"),
        });
        assert_eq!(counts.collect::<Vec<_>>(), [(3, 0), (2, 3)]);
    }

    #[test]
    fn batches_are_queued_only_while_somebody_follows() {
        let feed = WatchFeed::new(1, 0);
        drop(feed.applied(batch(2, 1)));
        assert!(taken(&feed).is_empty());
        let Input::Jumped { revision, .. } = feed.follow() else { panic!("not a jump") };
        assert_eq!(revision, 2);
        drop(feed.applied(batch(3, 1)));
        drop(feed.applied(batch(4, 1)));
        assert_eq!(taken(&feed), [3, 4]);
        drop(feed.applied(batch(5, 1)));
        feed.unfollow();
        assert!(taken(&feed).is_empty());
        let Input::Jumped { revision, .. } = feed.follow() else { panic!("not a jump") };
        assert_eq!(revision, 5);
    }

    #[test]
    fn batches_that_overflow_the_queue_become_a_jump() {
        let feed = WatchFeed::new(1, 0);
        feed.follow();
        let third = MAX_WAITING_BYTES / 3 / 3;
        (2..=4).for_each(|revision| drop(feed.applied(batch(revision, third))));
        drop(feed.applied(batch(5, 1)));
        assert_eq!(taken(&feed), [-4, 5]);
        drop(feed.applied(batch(6, 1)));
        feed.jumped(9, 3);
        drop(feed.applied(batch(10, 1)));
        assert_eq!(taken(&feed), [-9, 10]);
    }

    #[tokio::test]
    async fn an_arrival_is_remembered_until_it_is_awaited() {
        let feed = WatchFeed::new(1, 0);
        feed.follow();
        drop(feed.applied(batch(2, 1)));
        feed.arrived().await;
        assert_eq!(taken(&feed), [2]);
        let mut compaction = Changes { revision: 2, compacted: 2, ..Changes::default() };
        drop(feed.applied(compaction.clone()));
        feed.arrived().await;
        assert_eq!(taken(&feed), [2]);
        compaction.revisions.clear();
        drop(feed.applied(compaction));
        assert!(taken(&feed).is_empty(), "the same again is no news");
    }
}
