//! Pages of the history, which the hub requests for watches.

use std::{mem, sync::Arc};

use bytes::Bytes;

use super::{
    Event,
    event::events_of,
    spec::{End, KeyRange},
};
use crate::{
    machine::{Ruled, View},
    storage::Engine,
};

/// Maximum number of ranges that a [`KeySet`] keeps apart. More are not worth the search.
const MAX_RANGES: usize = 1000;

/// Request for a page of the history that watches wait for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PageRequest {
    /// Keys that the page covers.
    pub scope: Scope,
    /// First revision of the page.
    pub from: u64,
    /// Approximate maximum size of the page in bytes.
    pub max_bytes: usize,
    /// Changes that the page has to contain.
    pub contents: Contents,
}

/// Contents of a page: no more than the watches need, because one revision may have deleted
/// millions of keys.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Contents {
    /// Whether the page also serves synced watches, which have missed batches.
    pub is_for_synced: bool,
    /// Keys whose changes the page contains.
    pub changes: KeySet,
    /// Keys whose changes come with their previous values. All of them are also in `changes`.
    pub previous: KeySet,
}

impl Contents {
    /// Returns the contents of all changes without previous values.
    pub(super) fn without_previous() -> Self {
        Self { changes: KeySet::all(), ..Self::default() }
    }
}

impl PageRequest {
    /// Reads the page.
    ///
    /// # Errors
    /// As [`View::changes`].
    pub fn read<E: Engine>(&self, view: &View<E>) -> Ruled<EventsPage> {
        let mut events = Vec::new();
        let page = match &self.scope {
            Scope::All => {
                let previous = |key: &[u8]| self.contents.previous.contains(key);
                view.each_change(&previous, self.from, self.max_bytes, &mut |revision, change| {
                    if self.contents.changes.contains(&change.key) {
                        events.push(Arc::new(Event::new(revision, change)));
                    }
                })?
            }
            Scope::Key(key) => {
                let previous = self.contents.previous.contains(key);
                view.changes_of(key, previous, self.from, self.max_bytes)?
            }
        };
        Ok(page.map(|page| {
            events.extend(events_of(page.revisions));
            EventsPage { events, next: page.next, compacted: page.compacted }
        }))
    }
}

/// A page of the history, as the hub receives it.
#[derive(Debug, Clone)]
pub struct EventsPage {
    /// The requested events in ascending order. All events of a revision are in the same page.
    pub events: Vec<Arc<Event>>,
    /// Everything before this revision was delivered, by this page or the pages before it.
    pub next: u64,
    /// The compaction from which on the history could be read.
    pub compacted: u64,
}

/// Keys whose changes a page covers.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scope {
    /// All keys.
    #[default]
    All,
    /// One key.
    Key(Bytes),
}

/// A set of keys.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeySet {
    /// Ascending; no range overlaps or touches another.
    ranges: Arc<[(Bytes, End)]>,
}

impl KeySet {
    fn all() -> Self {
        Self { ranges: [(Bytes::new(), End::Never)].into() }
    }

    /// Returns whether the set contains all keys, as far as that is easy to tell.
    pub(super) fn is_all(&self) -> bool {
        matches!(&self.ranges[..], [(start, End::Never)] if start.is_empty())
    }

    /// Returns whether a key is in the set.
    pub fn contains(&self, key: &[u8]) -> bool {
        self.reaching_from(key).is_some_and(|end| end.is_after(key))
    }

    /// Returns whether all keys of a range are in the set.
    pub(super) fn contains_range(&self, range: &KeyRange) -> bool {
        match range {
            KeyRange::Key(key) => self.contains(key),
            KeyRange::Range(start, end) => self.reaching_from(start).is_some_and(|to| to >= end),
        }
    }

    /// Returns the end of the last range that starts at or before `key`.
    fn reaching_from(&self, key: &[u8]) -> Option<&End> {
        let after = self.ranges.partition_point(|(start, _)| start[..] <= *key);
        after.checked_sub(1).map(|place| &self.ranges[place].1)
    }
}

impl<'a> FromIterator<&'a KeyRange> for KeySet {
    /// Creates a set that contains these ranges, or all keys if there are very many ranges.
    fn from_iter<I: IntoIterator<Item = &'a KeyRange>>(ranges: I) -> Self {
        let half_open = |range: &KeyRange| match range {
            KeyRange::Key(key) => (key.clone(), End::Before([key, &[0][..]].concat().into())),
            KeyRange::Range(start, end) => (start.clone(), end.clone()),
        };
        let mut apart: Vec<_> = ranges.into_iter().map(half_open).take(MAX_RANGES + 1).collect();
        if apart.len() > MAX_RANGES {
            return Self::all();
        }
        apart.sort_unstable();
        apart.dedup_by(|(start, end), (_, last)| {
            let touches = *last >= End::Before(start.clone());
            if touches && end > last {
                mem::swap(end, last);
            }
            touches
        });
        Self { ranges: apart.into() }
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    fn key() -> impl Strategy<Value = Bytes> {
        vec(0_u8..3, 0..3).prop_map(Bytes::from)
    }

    fn range() -> impl Strategy<Value = KeyRange> {
        prop_oneof![
            key().prop_map(KeyRange::Key),
            key().prop_map(|start| KeyRange::Range(start, End::Never)),
            (key(), key()).prop_filter_map("empty", |(start, end)| {
                (start < end).then_some(KeyRange::Range(start, End::Before(end)))
            }),
        ]
    }

    fn holds(range: &KeyRange, key: &Bytes) -> bool {
        match range {
            KeyRange::Key(only) => only == key,
            KeyRange::Range(start, end) => start <= key && end.is_after(key),
        }
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn a_key_set_contains_the_keys_of_all_its_ranges(
            ranges in vec(range(), 0..5),
            key in key(),
            other in range(),
        ) {
            let set: KeySet = ranges.iter().collect();
            let expected = ranges.iter().any(|range| holds(range, &key));
            prop_assert_eq!(set.contains(&key), expected);
            if set.contains_range(&other) && holds(&other, &key) {
                prop_assert!(expected);
            }
            prop_assert!(ranges.iter().all(|range| set.contains_range(range)));
        }
    }

    #[test]
    fn a_set_of_very_many_ranges_becomes_all_keys() {
        let keys: Vec<_> =
            (0..=MAX_RANGES).map(|n| KeyRange::Key(n.to_be_bytes().to_vec().into())).collect();
        let fewer: KeySet = keys[1..].iter().collect();
        let all: KeySet = keys.iter().collect();
        assert_eq!((fewer.contains(b"x"), all.contains(b"x")), (false, true));
    }
}
