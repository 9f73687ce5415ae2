//! The watch hub: turns applied changes into notices for watches.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{Range, RangeInclusive},
    ptr,
    sync::Arc,
};

use super::{
    Contents, Effect, Event, Events, EventsPage, Input, Notice, Options, PageRequest, Scope,
    WatchId,
    backlog::{Backlog, Start},
    event::events_of,
    index::{Index, Watches},
    matches::{Matches, runs},
    recent::RecentBatches,
    stream::{State, Stream, Watch},
};
use crate::machine::Changes;

/// The watches of a node. See the module's documentation.
#[derive(Debug)]
pub struct Hub {
    pub(super) options: Options,
    /// The store's revision, as far as the hub knows.
    pub(super) revision: u64,
    /// Revision up to which synced watches were sent everything. Equals `revision`, unless batches
    /// were missed.
    pub(super) told: u64,
    /// Revision of the last compaction, as far as the hub knows.
    pub(super) compacted: u64,
    /// Revision from which on pages can be read despite later compactions, if there is one.
    retained: Option<u64>,
    /// Number of ticks so far.
    pub(super) now: u64,
    pub(super) streams: BTreeMap<u64, Stream>,
    /// The synced watches.
    pub(super) index: Index,
    /// The watches that are behind, unless they are parked.
    pub(super) backlog: Backlog,
    pub(super) recent: RecentBatches,
    /// Streams that requested progress and have not been answered.
    pub(super) asking: BTreeSet<u64>,
    /// Watches with progress notifications, by the tick at which the next one may be due.
    pub(super) due: BTreeSet<(u64, WatchId)>,
    /// Bytes in all queues.
    pub(super) queued_bytes: usize,
    pub(super) watches: usize,
    pub(super) key_bytes: usize,
    /// Number of watches that requested `prev_kv`.
    pub(super) with_previous: usize,
    work: u64,
}

impl Hub {
    /// Creates a hub without streams, for a store at this revision and with this last compaction.
    pub fn new(options: Options, revision: u64, compacted: u64) -> Self {
        Self {
            options,
            revision,
            told: revision,
            compacted,
            retained: None,
            now: 0,
            streams: BTreeMap::new(),
            index: Index::default(),
            backlog: Backlog::default(),
            recent: RecentBatches::default(),
            asking: BTreeSet::new(),
            due: BTreeSet::new(),
            queued_bytes: 0,
            watches: 0,
            key_bytes: 0,
            with_previous: 0,
            work: 0,
        }
    }

    /// Handles one input. Appends the resulting effects, in order.
    pub fn handle(&mut self, input: Input, effects: &mut Vec<Effect>) {
        match input {
            Input::Applied(changes) => self.applied(changes, effects),
            Input::Jumped { revision, compacted } => self.jumped(revision, compacted),
            Input::Retained(from) => self.retained = self.retained.max(Some(from)),
            Input::OpenStream(stream) => {
                self.streams.entry(stream).or_default();
            }
            Input::CloseStream(stream) => self.close_stream(stream),
            Input::Open { stream, watch, spec } => self.open(stream, watch, spec, effects),
            Input::Cancel { stream, watch } => self.cancel(stream, watch, effects),
            Input::RequestProgress(stream) => {
                if self.streams.contains_key(&stream) {
                    self.asking.insert(stream);
                }
            }
            Input::Taken { stream, notices, bytes } => self.taken(stream, notices, bytes),
            Input::Page { request, page } => self.page(request, page, effects),
            Input::Tick => self.tick(effects),
        }
        self.read_on(effects);
        self.answer_progress(effects);
    }

    /// Returns the store's revision, as far as the hub knows.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the revision up to which synced watches were sent everything.
    pub fn told(&self) -> u64 {
        self.told
    }

    /// Returns whether no stream is open.
    pub fn is_idle(&self) -> bool {
        self.streams.is_empty()
    }

    /// Returns whether any watch requested `prev_kv`.
    pub fn wants_previous(&self) -> bool {
        self.with_previous > 0
    }

    /// Returns the number of open watches.
    pub fn watches(&self) -> usize {
        self.watches
    }

    /// Returns the bytes of notices that were sent but not taken yet.
    pub fn queued_bytes(&self) -> usize {
        self.queued_bytes
    }

    /// Returns the number of watches that are not synced, and the number of queued notices.
    pub fn lag(&self) -> (usize, usize) {
        self.streams.values().fold((0, 0), |sum, it| (sum.0 + it.behind, sum.1 + it.queued))
    }

    /// Returns how much work it took so far to match events with watches: the number of index
    /// entries and watches examined.
    pub fn work(&self) -> u64 {
        self.work
    }

    /// Returns the oldest revision from which a page can be read.
    pub(super) fn readable_from(&self) -> u64 {
        self.retained.map_or(self.compacted, |retained| retained.min(self.compacted))
    }

    fn applied(&mut self, changes: Changes, effects: &mut Vec<Effect>) {
        let Changes { revisions, revision, compacted, is_partial, is_cut, .. } = changes;
        if is_cut {
            return self.jumped(revision, compacted);
        }
        self.compacted = self.compacted.max(compacted);
        let first = revisions.first().map_or(revision + 1, |changes| changes.revision);
        let last = revisions.last().map_or(revision, |changes| changes.revision);
        let has_gap = first > self.revision + 1 || last < revision;
        let wants_more = self.wants_previous() && !mutant!(TakePartialChanges);
        let lacks_some = is_partial && last > self.told && wants_more;
        if has_gap || (lacks_some && self.told < self.revision) {
            return self.jumped(revision, compacted);
        }
        if lacks_some {
            // A page may already have delivered the first part of this batch, so this starts after
            // `told`.
            self.set_back(self.told + 1..=last, &Contents::without_previous());
        }
        if self.told < self.revision {
            let known = self.revision;
            let newer = revisions.into_iter().filter(|changes| changes.revision > known);
            self.recent.push(events_of(newer.collect()), self.options.recent_bytes);
            self.revision = known.max(revision);
        } else {
            self.revision = self.revision.max(revision);
            if !self.index.is_empty() {
                self.tell(events_of(revisions), effects);
            }
            self.told = self.revision;
        }
    }

    /// Sends synced watches back to catch-up for these revisions, if they need more than `known`,
    /// for example `prev_kv`.
    fn set_back(&mut self, revisions: RangeInclusive<u64>, known: &Contents) {
        let lacks = |watch: &Watch| watch.next <= *revisions.end() && !watch.is_content_with(known);
        for id in self.synced(lacks) {
            self.park(id, *revisions.start());
            self.unpark(id.stream);
        }
    }

    /// Returns the synced watches for which `is_sought` returns true.
    pub(super) fn synced(&self, is_sought: impl Fn(&Watch) -> bool) -> Vec<WatchId> {
        let mut found = Vec::new();
        for (stream, holder) in &self.streams {
            for (number, watch) in &holder.watches {
                if watch.state == State::Synced && is_sought(watch) {
                    found.push(WatchId { stream: *stream, watch: *number });
                }
            }
        }
        found
    }

    fn jumped(&mut self, revision: u64, compacted: u64) {
        self.compacted = self.compacted.max(compacted);
        if revision > self.revision {
            self.revision = revision;
            self.recent.clear();
        }
    }

    /// Sends synced watches the events that are newer than `told`.
    fn tell(&mut self, mut events: Vec<Arc<Event>>, effects: &mut Vec<Effect>) {
        events.retain(|event| event.revision > self.told);
        for run in runs(events, self.options.notice_bytes) {
            if self.index.is_empty() {
                return;
            }
            let mut wanting = WatchMatcher::new(&self.streams, &self.index, State::Synced);
            let matches = Matches::new(run, |event, found| wanting.find(event, found));
            self.work += wanting.work;
            for (id, events) in matches.each() {
                if let Some(next) = self.send_events(id, events, effects) {
                    self.park(id, next);
                }
            }
        }
    }

    /// Handles a page of the history. The page serves all waiting watches that continue from a
    /// revision within it, and all synced watches if these have missed batches.
    fn page(
        &mut self,
        request: PageRequest,
        page: Result<EventsPage, u64>,
        effects: &mut Vec<Effect>,
    ) {
        let PageRequest { scope, from, contents, .. } = request;
        let start = (scope, from);
        self.backlog.end(&start);
        // The page may come from an installed snapshot, whose older history was never retained.
        let compacted = page.as_ref().map_or_else(|compacted| *compacted, |page| page.compacted);
        self.compacted = self.compacted.max(compacted);
        self.retained = self.retained.map(|retained| retained.max(compacted));
        let Ok(page) = page else {
            // A compaction at this revision means that the store has reached it.
            return self.jumped(compacted, compacted);
        };
        // Newer events arrive with their batch.
        let next = page.next.min(self.revision + 1);
        let mut events = page.events;
        events.retain(|event| (from..next).contains(&event.revision));
        let watches = self.take_served(&start.0, from..next, &contents);
        let is_for_all = contents.is_for_synced && (from..next).contains(&(self.told + 1));
        if !watches.is_empty() {
            let events = if is_for_all { events.clone() } else { std::mem::take(&mut events) };
            self.catch_up(&watches, events, next, effects);
        }
        if is_for_all {
            if self.wants_previous() || !contents.changes.is_all() {
                self.set_back(self.told + 1..=next - 1, &contents);
            }
            self.tell(events, effects);
            self.told = next - 1;
            let recent = self.recent.take_after(self.told);
            if !recent.is_empty() {
                self.tell(recent, effects);
                self.told = self.revision;
            }
        }
    }

    /// Removes and returns the watches in the backlog that a page serves. Watches that need more
    /// than the page contains, because they came after its request, keep waiting.
    fn take_served(
        &mut self,
        scope: &Scope,
        page: Range<u64>,
        contents: &Contents,
    ) -> Vec<WatchId> {
        let mut watches = self.backlog.take(scope, page);
        watches.retain(|id| {
            let watch = self.streams.get(&id.stream).and_then(|it| it.watches.get(&id.watch));
            let Some(watch) = watch else { return false };
            let is_served = watch.is_content_with(contents);
            if !is_served {
                self.backlog.add(watch.start(), *id);
            }
            is_served
        });
        watches
    }

    /// Sends watches that are behind the events before `next`.
    fn catch_up(
        &mut self,
        watches: &[WatchId],
        events: Vec<Arc<Event>>,
        next: u64,
        effects: &mut Vec<Effect>,
    ) {
        let mut index = Index::default();
        for id in watches {
            let stream = self.streams.get(&id.stream);
            if let Some(watch) = stream.and_then(|stream| stream.watches.get(&id.watch)) {
                index.add(&watch.range, *id);
            }
        }
        for run in runs(events, self.options.notice_bytes) {
            let mut wanting = WatchMatcher::new(&self.streams, &index, State::Behind);
            let matches = Matches::new(run, |event, found| wanting.find(event, found));
            self.work += wanting.work;
            for (id, events) in matches.each() {
                if let Some(next) = self.send_events(id, events, effects) {
                    self.park(id, next);
                }
            }
        }
        for id in watches {
            self.go_on(*id, next);
        }
    }

    /// Moves on a watch that was behind and has now been sent everything before `next`, unless it
    /// was parked meanwhile. The watch becomes synced, or waits for another page, or is parked.
    fn go_on(&mut self, id: WatchId, next: u64) {
        let Some(stream) = self.streams.get_mut(&id.stream) else { return };
        let has_room = stream.has_room(self.queued_bytes, &self.options);
        let Some(watch) = stream.watches.get_mut(&id.watch) else { return };
        if watch.state != State::Behind {
            return;
        }
        if !mutant!(EventsTwice) || next <= self.told {
            watch.next = watch.next.max(next);
        }
        if watch.next > self.told || (mutant!(EventsTwice) && next > self.told) {
            watch.state = State::Synced;
            stream.behind -= 1;
            self.index.add(&watch.range, id);
        } else if has_room {
            self.backlog.add(watch.wait(self.revision, &self.options), id);
        } else {
            let next = watch.next;
            self.park(id, next);
        }
    }

    /// Queues events for a watch. If the stream's queue has no room, returns the revision from
    /// which the watch has to continue.
    fn send_events(
        &mut self,
        id: WatchId,
        events: Events,
        effects: &mut Vec<Effect>,
    ) -> Option<u64> {
        let readable_from = self.readable_from();
        let stream = self.streams.get_mut(&id.stream)?;
        if !stream.has_room(self.queued_bytes, &self.options) {
            return mutant!(
                ParkSkipsEvents,
                events.first().map(|event| event.revision),
                events.last().map(|event| event.revision + 1)
            );
        }
        let watch = stream.watches.get_mut(&id.watch)?;
        watch.told_at = self.now;
        let revision = self.revision;
        let compacted = readable_from.max(watch.compacted);
        self.send(
            id.stream,
            Notice::Events { watch: id.watch, revision, compacted, events },
            effects,
        );
        None
    }

    pub(super) fn send(&mut self, stream: u64, notice: Notice, effects: &mut Vec<Effect>) {
        let Some(queue) = self.streams.get_mut(&stream) else { return };
        let bytes = notice.weight(&queue.newest);
        if let Notice::Events { events, .. } = &notice {
            queue.newest = Arc::downgrade(events);
        }
        queue.queued += 1;
        queue.queued_bytes += bytes;
        self.queued_bytes += bytes;
        effects.push(Effect::Send { stream, notice, bytes });
    }

    /// Parks a watch until its stream has room. The watch has been sent everything before `next`,
    /// and is not in the backlog.
    fn park(&mut self, id: WatchId, next: u64) {
        let Some(stream) = self.streams.get_mut(&id.stream) else { return };
        let Some(watch) = stream.watches.get_mut(&id.watch) else { return };
        match watch.state {
            State::Synced => {
                self.index.remove(&watch.range, id);
                stream.behind += 1;
            }
            State::Behind => {}
            State::Parked => return,
        }
        watch.state = State::Parked;
        watch.next = watch.next.max(next);
        stream.parked.insert(id.watch);
    }

    fn taken(&mut self, stream: u64, notices: usize, bytes: usize) {
        let Some(queue) = self.streams.get_mut(&stream) else { return };
        let bytes = bytes.min(queue.queued_bytes);
        queue.queued = queue.queued.saturating_sub(notices);
        queue.queued_bytes -= bytes;
        self.queued_bytes -= bytes;
        self.unpark(stream);
    }

    /// Lets a stream's parked watches continue if its queue has much room. That moment always
    /// comes: the queue of a stream with parked watches is full, or holds more than its share, and
    /// the holder of the stream reports when it has taken that.
    fn unpark(&mut self, id: u64) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        if !stream.has_much_room(self.queued_bytes, &self.options) {
            return;
        }
        for number in std::mem::take(&mut stream.parked) {
            if let Some(watch) = stream.watches.get_mut(&number) {
                watch.state = State::Behind;
                let start = watch.wait(self.revision, &self.options);
                self.backlog.add(start, WatchId { stream: id, watch: number });
            }
        }
    }

    /// Requests pages as long as watches need them.
    fn read_on(&mut self, effects: &mut Vec<Effect>) {
        if self.told < self.revision && (self.index.is_empty() || mutant!(MissedCountsAsTold)) {
            self.told = self.revision;
            self.recent.clear();
        }
        let readable_from = self.readable_from();
        if self.told < self.revision && self.told + 1 < readable_from {
            self.end_synced_compacted(effects);
        }
        let of_all = (Scope::All, self.told + 1);
        let may_read = self.backlog.reads() <= self.options.reads;
        if of_all.1 <= self.revision && may_read && !self.backlog.is_reading(&of_all) {
            self.read(of_all, effects);
        }
        while self.backlog.reads() < self.options.reads {
            let Some(start) = self.backlog.first().cloned() else { return };
            let (scope, next) = &start;
            if *next < readable_from + u64::from(mutant!(CompactionEndsWatch)) {
                for id in self
                    .backlog
                    .take(scope, *next..mutant!(CompactionEndsWatch, readable_from, next + 1))
                {
                    self.end_compacted(id, effects);
                }
            } else {
                self.read(start, effects);
            }
        }
    }

    fn read(&mut self, start: Start, effects: &mut Vec<Effect>) {
        let contents = self.contents_wanted(&start);
        self.backlog.begin(&start);
        let ((scope, from), max_bytes) = (start, self.options.page_bytes);
        effects.push(Effect::Read(PageRequest { scope, from, max_bytes, contents }));
    }

    /// Returns what a page has to contain for the watches that it may serve.
    fn contents_wanted(&self, start: &Start) -> Contents {
        let is_for_synced = self.told < self.revision && *start <= (Scope::All, self.told + 1);
        // This is lazy because `KeySet` stops after a maximum number of watches, and then contains
        // all keys.
        let watches = || {
            let waiting = self.backlog.waiting(start);
            let waiting =
                waiting.filter_map(|id| self.streams.get(&id.stream)?.watches.get(&id.watch));
            let holders = if is_for_synced { Some(self.streams.values()) } else { None };
            let others = holders.into_iter().flatten().flat_map(|holder| holder.watches.values());
            waiting.chain(others.filter(|watch| watch.state == State::Synced))
        };
        let previous = self.wants_previous().then(watches).into_iter().flatten();
        Contents {
            is_for_synced,
            changes: watches().map(|watch| &watch.range).collect(),
            previous: previous
                .filter(|watch| watch.spec.prev_kv)
                .map(|watch| &watch.range)
                .collect(),
        }
    }
}

/// Finds the watches in an index that want an event and are in a given state.
struct WatchMatcher<'a> {
    streams: &'a BTreeMap<u64, Stream>,
    index: &'a Index,
    state: State,
    /// Index entries for the last key, and the watches in them. Consecutive keys mostly have the
    /// same entries, so the watches are not looked up again.
    lists: Vec<&'a Watches>,
    watches: Vec<(WatchId, &'a Watch)>,
    /// Revision from which on all of these watches want every change. `None` if some do not.
    all_from: Option<u64>,
    /// Whether all of these watches wanted the last event.
    all_wanted: bool,
    /// Buffer for the index entries of the next key.
    next_lists: Vec<&'a Watches>,
    /// Number of index entries and watches examined.
    work: u64,
}

impl<'a> WatchMatcher<'a> {
    fn new(streams: &'a BTreeMap<u64, Stream>, index: &'a Index, state: State) -> Self {
        let (lists, watches, next_lists) = Default::default();
        let (all_from, all_wanted, work) = (Some(0), false, 0);
        Self { streams, index, state, lists, watches, all_from, all_wanted, next_lists, work }
    }

    /// Adds the watches that want an event to `found` and returns true. Returns false if they are
    /// the same as for the previous event.
    fn find(&mut self, event: &Event, found: &mut Vec<WatchId>) -> bool {
        let lists = &mut self.next_lists;
        lists.clear();
        self.work += self.index.find(event.key(), &mut |watches| lists.push(watches));
        let are_same = lists.len() == self.lists.len()
            && lists.iter().zip(&self.lists).all(|(list, last)| ptr::eq(*list, *last));
        if !are_same {
            std::mem::swap(&mut self.lists, &mut self.next_lists);
            self.take_watches();
        }
        let all_want = self.all_from.is_some_and(|from| event.revision >= from);
        if are_same && all_want && self.all_wanted {
            return false;
        }
        self.all_wanted = all_want;
        self.work += self.watches.len() as u64;
        let wants = |(_, watch): &&(WatchId, &Watch)| watch.wants(self.state, event);
        found.extend(self.watches.iter().filter(wants).map(|(id, _)| *id));
        true
    }

    /// Looks up the watches of the lists.
    fn take_watches(&mut self) {
        let watch = |id: &WatchId| self.streams.get(&id.stream)?.watches.get(&id.watch);
        let ids = self.lists.iter().copied().flatten();
        self.watches = ids.filter_map(|id| Some((*id, watch(id)?))).collect();
        self.all_from = self
            .watches
            .iter()
            .try_fold(0, |from: u64, (_, watch)| Some(from.max(watch.wants_all_from(self.state)?)));
    }
}
