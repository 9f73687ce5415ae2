//! State of a stream and its watches in the hub.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Weak,
};

use super::{Contents, Event, EventRun, Options, Scope, Spec, backlog::Start, spec::KeyRange};

/// One watch.
#[derive(Debug)]
pub(super) struct Watch {
    pub spec: Spec,
    pub range: KeyRange,
    pub state: State,
    /// The watch needs nothing from before this revision: it did not ask for that, or has been sent
    /// it. A synced watch may have been sent later revisions as well.
    pub next: u64,
    /// The last compaction when the watch was opened.
    pub compacted: u64,
    /// Scope of the pages that the watch waits for while it is behind.
    pub scope: Scope,
    /// Tick at which the watch was last sent a notice.
    pub told_at: u64,
    /// Tick at which a progress notification may be due, if the watch requested them.
    pub due: u64,
}

impl Watch {
    /// Chooses the pages that the watch waits for, now that it is behind in a store at `revision`.
    /// Returns their start.
    pub fn wait(&mut self, revision: u64, options: &Options) -> Start {
        let is_near = revision < self.next.saturating_add(options.near_revisions);
        self.scope = match &self.range {
            KeyRange::Key(key) if !is_near => Scope::Key(key.clone()),
            _ => Scope::All,
        };
        self.start()
    }

    /// Returns whether changes with only these contents have everything that the watch needs.
    pub fn is_content_with(&self, contents: &Contents) -> bool {
        let wants_previous = self.spec.prev_kv && !mutant!(TakePartialChanges);
        contents.changes.contains_range(&self.range)
            && (!wants_previous || contents.previous.contains_range(&self.range))
    }

    /// Returns the start of the pages that the watch waits for.
    pub fn start(&self) -> Start {
        (self.scope.clone(), self.next)
    }

    /// Returns whether the watch is in this state and wants this event.
    pub fn wants(&self, state: State, event: &Event) -> bool {
        self.state == state && event.revision >= self.next && self.spec.wants(event.is_delete())
    }

    /// Returns the revision from which on the watch wants every change. Returns `None` if it is in
    /// another state, or leaves out puts or deletions.
    pub fn wants_all_from(&self, state: State) -> Option<u64> {
        let wants_all = self.state == state && !self.spec.no_put && !self.spec.no_delete;
        wants_all.then_some(self.next)
    }
}

/// Source of a watch's events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    /// Each batch, as it is applied.
    Synced,
    /// Pages of the history.
    Behind,
    /// None, until the queue of the stream has room.
    Parked,
}

/// One stream.
#[derive(Debug, Default)]
pub(super) struct Stream {
    pub watches: BTreeMap<i64, Watch>,
    /// Number of notices in the queue.
    pub queued: usize,
    /// Bytes in the queue.
    pub queued_bytes: usize,
    /// The events that were queued last.
    pub newest: Weak<EventRun>,
    /// Number of watches that are not synced.
    pub behind: usize,
    /// Watches that wait for room in the queue.
    pub parked: BTreeSet<i64>,
    /// Watches that were opened with a start revision in the future, by that revision.
    pub ahead: BTreeSet<(u64, i64)>,
}

impl Stream {
    /// Returns whether a notice may be queued while all queues together hold `total` bytes.
    pub fn has_room(&self, total: usize, options: &Options) -> bool {
        self.queued < options.queue_notices
            && self.queued_bytes < options.queue_bytes
            && (total < options.total_bytes || self.queued_bytes < options.share_bytes)
    }

    /// Returns whether the queue has enough room to make reading a page worthwhile.
    pub fn has_much_room(&self, total: usize, options: &Options) -> bool {
        self.has_room(total, options)
            && self.queued <= options.queue_notices / 2
            && self.queued_bytes <= options.queue_bytes / 2
    }

    /// Returns whether every watch has been sent everything up to `told` that it wants, and no
    /// watch still waits for its start revision.
    pub fn is_synced(&self, told: u64) -> bool {
        self.behind == 0 && self.ahead.last().is_none_or(|(start, _)| *start <= told)
    }
}
