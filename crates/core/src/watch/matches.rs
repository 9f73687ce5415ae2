//! Matches events with the watches that want them.

use std::{collections::BTreeMap, sync::Arc};

use super::{Event, Events, WatchId};

/// A list of events, and the watches that want them.
#[derive(Debug, Default)]
pub(super) struct Matches {
    /// Events that at least one watch wants, ascending.
    events: Vec<Arc<Event>>,
    /// Groups of watches that want the same events. The value is the group's number in `places`.
    groups: BTreeMap<Vec<WatchId>, usize>,
    /// For each group, the positions of its events in `events`, ascending.
    places: Vec<Vec<usize>>,
}

impl Matches {
    /// Calls `find` for each event. `find` adds the watches that want the event and returns true,
    /// or returns false if they are the same as for the previous event.
    pub fn new(
        events: Vec<Arc<Event>>,
        mut find: impl FnMut(&Event, &mut Vec<WatchId>) -> bool,
    ) -> Self {
        let mut matches = Self::default();
        let (mut found, mut group) = (Vec::new(), None);
        for event in events {
            found.clear();
            if find(&event, &mut found) {
                group = matches.group(&found);
            }
            let Some(group) = group else { continue };
            matches.places[group].push(matches.events.len());
            matches.events.push(event);
        }
        matches
    }

    /// Returns the number of the group with these watches, or `None` if there are no watches.
    fn group(&mut self, watches: &[WatchId]) -> Option<usize> {
        if watches.is_empty() {
            return None;
        }
        if let Some(group) = self.groups.get(watches) {
            return Some(*group);
        }
        let group = self.places.len();
        self.groups.insert(watches.to_vec(), group);
        self.places.push(Vec::new());
        Some(group)
    }

    /// Returns the events for each watch that wants any, ascending by watch. Watches that want the
    /// same events share them.
    pub fn each(self) -> Vec<(WatchId, Events)> {
        let Self { events, mut groups, places } = self;
        if groups.len() <= 1 {
            let mut watches = groups.pop_first().map(|(watches, _)| watches).unwrap_or_default();
            watches.sort_unstable();
            let all: Events = Arc::new(events.into_iter().collect());
            return watches.into_iter().map(|id| (id, Arc::clone(&all))).collect();
        }
        // Collects the numbers of groups, not positions: a group may have many positions, and many
        // watches.
        let mut wanted: BTreeMap<WatchId, Vec<usize>> = BTreeMap::new();
        for (watches, group) in groups {
            for id in watches {
                wanted.entry(id).or_default().push(group);
            }
        }
        let gather = |groups: &Vec<usize>| -> Events {
            let mut places: Vec<usize> =
                groups.iter().flat_map(|group| &places[*group]).copied().collect();
            places.sort_unstable();
            Arc::new(places.into_iter().map(|place| Arc::clone(&events[place])).collect())
        };
        let mut shared: BTreeMap<Vec<usize>, Events> = BTreeMap::new();
        let share = |(id, groups): (WatchId, Vec<usize>)| {
            (id, Arc::clone(shared.entry(groups).or_insert_with_key(gather)))
        };
        wanted.into_iter().map(share).collect()
    }
}

/// Splits events into runs of whole revisions of about `max_bytes` each, so that no notice becomes
/// larger.
pub(super) fn runs(mut events: Vec<Arc<Event>>, max_bytes: usize) -> Vec<Vec<Arc<Event>>> {
    let (mut ends, mut at, mut bytes) = (Vec::new(), 0, 0);
    for revision in events.chunk_by(|one, other| one.revision == other.revision) {
        let more = weight(revision);
        if at > 0 && bytes + more > max_bytes {
            ends.push(at);
            bytes = 0;
        }
        bytes += more;
        at += revision.len();
    }
    let mut runs: Vec<_> = ends.into_iter().rev().map(|end| events.split_off(end)).collect();
    if !events.is_empty() {
        runs.push(events);
    }
    runs.reverse();
    runs
}

/// Returns the approximate memory of some events in bytes.
pub(super) fn weight(events: &[Arc<Event>]) -> usize {
    events.iter().map(|event| event.weight()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::Change;

    fn revision(revision: u64, keys: &[&str]) -> Vec<Arc<Event>> {
        let change = |key: &&str| Change { key: (*key).to_owned().into(), ..Change::default() };
        keys.iter().map(|key| Arc::new(Event::new(revision, change(key)))).collect()
    }

    fn watch(stream: u64) -> WatchId {
        WatchId { stream, watch: 0 }
    }

    /// Returns the keys that each watch receives. `wants` returns the watches of a key, in any
    /// order.
    fn told(
        revisions: Vec<Vec<Arc<Event>>>,
        wants: fn(&[u8]) -> &[u64],
    ) -> Vec<(u64, Vec<String>)> {
        let find = |event: &Event, found: &mut Vec<WatchId>| {
            found.extend(wants(event.key()).iter().copied().map(watch));
            true
        };
        let key = |event: &Arc<Event>| String::from_utf8_lossy(event.key()).into_owned();
        let each = Matches::new(revisions.concat(), find).each();
        each.iter().map(|(id, events)| (id.stream, events.iter().map(key).collect())).collect()
    }

    fn expected(told: &[(u64, &[&str])]) -> Vec<(u64, Vec<String>)> {
        let owned = |keys: &[&str]| keys.iter().map(ToString::to_string).collect();
        told.iter().map(|(id, keys)| (*id, owned(keys))).collect()
    }

    #[test]
    fn interleaved_events_reach_each_watch_in_order() {
        let revisions = vec![revision(5, &["a1", "b1", "c1"]), revision(6, &["a2", "b2", "a3"])];
        let told = told(revisions, |key| match key {
            [b'a', ..] => &[9, 1],
            [b'b', ..] => &[9, 2],
            _ => &[9],
        });
        let all: &[_] = &["a1", "b1", "c1", "a2", "b2", "a3"];
        assert_eq!(told, expected(&[(1, &["a1", "a2", "a3"]), (2, &["b1", "b2"]), (9, all)]));
    }

    #[test]
    fn watches_of_the_same_events_share_them() {
        let both = |_: &[u8]| -> &[u64] { &[7, 3] };
        let same = told(vec![revision(5, &["x"]), revision(6, &["x"])], both);
        assert_eq!(same, expected(&[(3, &["x", "x"]), (7, &["x", "x"])]));
        let find = |_: &Event, found: &mut Vec<WatchId>| {
            found.extend([watch(7), watch(3)]);
            true
        };
        let shared = Matches::new([revision(5, &["x"]), revision(6, &["y"])].concat(), find).each();
        assert!(Arc::ptr_eq(&shared[0].1, &shared[1].1), "and share it");
    }

    #[test]
    fn watches_in_the_same_groups_share_their_events() {
        let find = |event: &Event, found: &mut Vec<WatchId>| {
            found.extend([1, 2, 3].map(watch));
            if event.key()[0] == b'x' {
                found.push(watch(0));
                found.push(watch(9));
            }
            true
        };
        let each = Matches::new(revision(5, &["x", "y", "x"]), find).each();
        let of = |place: usize| &each[place].1;
        assert_eq!(
            each.iter().map(|(_, events)| events.len()).collect::<Vec<_>>(),
            [2, 3, 3, 3, 2]
        );
        assert!(Arc::ptr_eq(of(1), of(2)) && Arc::ptr_eq(of(2), of(3)));
        assert!(Arc::ptr_eq(of(0), of(4)), "also with others in between");
    }

    #[test]
    fn equal_lists_of_watches_are_stored_once() {
        let find = |event: &Event, found: &mut Vec<WatchId>| {
            found.extend([watch(1), watch(u64::from(event.key()[0]))]);
            true
        };
        let keys = ["a", "b"].repeat(50);
        let matches = Matches::new(revision(5, &keys), find);
        assert_eq!((matches.events.len(), matches.groups.len()), (100, 2));
    }

    #[test]
    fn a_run_has_whole_revisions_and_a_size_limit() {
        let events = [revision(3, &["x"]), revision(4, &["x", "y", "z"]), revision(5, &["x"])];
        let lengths = |max_bytes| {
            let runs = runs(events.concat(), max_bytes);
            runs.iter().map(Vec::len).collect::<Vec<_>>()
        };
        let one = weight(&events[0]);
        assert_eq!(lengths(1), [1, 3, 1]);
        assert_eq!(lengths(4 * one), [4, 1]);
        assert_eq!(lengths(5 * one), [5]);
        assert!(runs(Vec::new(), 1).is_empty());
    }

    #[test]
    fn an_event_that_nobody_watches_reaches_no_watch() {
        assert_eq!(told(vec![revision(5, &["x"])], |_| &[]), expected(&[]));
    }
}
