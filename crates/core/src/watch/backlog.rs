//! Queue of the pages of history that watches wait for.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use super::{Scope, WatchId};

/// Start of a page: the keys that it covers, and its first revision.
pub(super) type Start = (Scope, u64);

/// Watches that wait for pages, grouped by the start from which they continue. One page serves all
/// watches of a group, and also those that continue from a revision within the page. The group that
/// has waited longest is next.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    groups: BTreeMap<Start, Group>,
    /// Groups for which no page is being read, by their tickets.
    queue: BTreeMap<u64, Start>,
    /// Starts of the pages that are being read.
    reading: BTreeSet<Start>,
    last_ticket: u64,
}

#[derive(Debug, Default)]
struct Group {
    /// `None` while a page is being read for the group.
    ticket: Option<u64>,
    watches: BTreeSet<WatchId>,
}

impl Backlog {
    pub fn add(&mut self, next: Start, id: WatchId) {
        let group = self.groups.entry(next.clone()).or_default();
        group.watches.insert(id);
        if group.ticket.is_none() && !self.reading.contains(&next) {
            self.queue_group(&next);
        }
    }

    pub fn remove(&mut self, next: &Start, id: WatchId) {
        let Some(group) = self.groups.get_mut(next) else { return };
        group.watches.remove(&id);
        if group.watches.is_empty() {
            self.take(&next.0, next.1..next.1 + 1);
        }
    }

    /// Returns the start of the next page to read.
    pub fn first(&self) -> Option<&Start> {
        self.queue.first_key_value().map(|(_, next)| next)
    }

    /// Returns the number of pages that are being read.
    pub fn reads(&self) -> usize {
        self.reading.len()
    }

    pub fn is_reading(&self, from: &Start) -> bool {
        self.reading.contains(from)
    }

    /// Records that a page is being read.
    pub fn begin(&mut self, from: &Start) {
        self.reading.insert(from.clone());
        if let Some(ticket) = self.groups.get_mut(from).and_then(|group| group.ticket.take()) {
            self.queue.remove(&ticket);
        }
    }

    /// Records that a page was read. Its watches wait for another one until they are taken.
    pub fn end(&mut self, from: &Start) {
        self.reading.remove(from);
        if self.groups.get(from).is_some_and(|group| group.ticket.is_none()) {
            self.queue_group(from);
        }
    }

    /// Returns the watches that a page with this start may serve.
    pub fn waiting(&self, from: &Start) -> impl Iterator<Item = WatchId> {
        let last = (from.0.clone(), u64::MAX);
        self.groups.range(from.clone()..=last).flat_map(|(_, group)| &group.watches).copied()
    }

    /// Removes and returns all watches that wait for pages of this scope and continue from one of
    /// these revisions.
    pub fn take(&mut self, scope: &Scope, revisions: Range<u64>) -> Vec<WatchId> {
        if revisions.is_empty() {
            return Vec::new();
        }
        let bounds = (scope.clone(), revisions.start)..(scope.clone(), revisions.end);
        let starts: Vec<Start> = self.groups.range(bounds).map(|(next, _)| next.clone()).collect();
        let mut taken = Vec::new();
        for next in starts {
            let Some(group) = self.groups.remove(&next) else { continue };
            if let Some(ticket) = group.ticket {
                self.queue.remove(&ticket);
            }
            taken.extend(group.watches);
        }
        taken
    }

    fn queue_group(&mut self, next: &Start) {
        let Some(group) = self.groups.get_mut(next) else { return };
        self.last_ticket += 1;
        group.ticket = Some(self.last_ticket);
        self.queue.insert(self.last_ticket, next.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(watch: i64) -> WatchId {
        WatchId { stream: 1, watch }
    }

    fn all(next: u64) -> Start {
        (Scope::All, next)
    }

    #[test]
    fn watches_at_one_revision_share_a_page() {
        let mut backlog = Backlog::default();
        (0..3).for_each(|watch| backlog.add(all(7), id(watch)));
        backlog.add(all(9), id(3));
        backlog.add(all(20), id(4));
        assert_eq!(backlog.first(), Some(&all(7)));
        backlog.begin(&all(7));
        backlog.add(all(7), id(5));
        assert_eq!(backlog.first(), Some(&all(9)), "7 is being read");
        backlog.end(&all(7));
        assert_eq!(backlog.take(&Scope::All, 7..20), [0, 1, 2, 5, 3].map(id));
        assert_eq!(backlog.first(), Some(&all(20)));
    }

    #[test]
    fn the_watch_that_waits_longest_is_next() {
        let mut backlog = Backlog::default();
        backlog.add(all(9), id(1));
        backlog.add(all(5), id(2));
        backlog.begin(&all(9));
        backlog.end(&all(9));
        assert_eq!(backlog.take(&Scope::All, 9..10), [id(1)]);
        backlog.add(all(1), id(1));
        assert_eq!(backlog.first(), Some(&all(5)));
        backlog.remove(&all(5), id(2));
        assert_eq!(backlog.first(), Some(&all(1)));
        backlog.remove(&all(1), id(1));
        assert_eq!(backlog.first(), None);
    }

    #[test]
    fn a_page_of_one_key_serves_the_watches_of_that_key() {
        let key = |key: &'static str| Scope::Key(key.into());
        let mut backlog = Backlog::default();
        backlog.add((key("b"), 7), id(1));
        backlog.add((key("a"), 7), id(2));
        backlog.add((key("b"), 9), id(3));
        backlog.add(all(8), id(4));
        assert_eq!(backlog.waiting(&(key("b"), 7)).collect::<Vec<_>>(), [1, 3].map(id));
        assert_eq!(backlog.waiting(&(key("b"), 8)).collect::<Vec<_>>(), [id(3)]);
        assert_eq!(backlog.take(&key("b"), 0..10), [1, 3].map(id));
        assert_eq!(backlog.take(&Scope::All, 0..10), [id(4)]);
        assert_eq!(backlog.first(), Some(&(key("a"), 7)));
    }
}
