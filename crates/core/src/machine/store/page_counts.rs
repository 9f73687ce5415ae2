//! Cache of key counts for clients that read a large range in pages.
//!
//! A response that is cut off by its limit also tells how many keys the range has. Counting the
//! rest of a large range for each page would take longer than all else. So the number of keys after
//! a page is cached for the next page.
//!
//! The keys at a revision never change. A count at a revision therefore stays valid for all reads
//! at that revision, whether it is still the newest one or not.

use std::{collections::VecDeque, ops::Bound};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::{error::Fatal, storage::KeyBounds};

/// Maximum number of cached pages: one for each client that pages through a range.
const MOST_PAGES: usize = 64;

/// Minimum number of remaining keys to cache. Counting fewer takes little time.
const FEWEST_KEYS: u64 = 256;

/// Maximum bytes of a cached key.
const MOST_KEY_BYTES: usize = 4 << 10;

/// Cache of the number of keys after recent pages. All readers of a database share it.
#[derive(Debug, Default)]
pub(in crate::machine) struct PageCounts(Mutex<VecDeque<Left>>);

/// Number of keys after a page.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Left {
    revision: u64,
    end: Bound<Bytes>,
    /// Last key of the page.
    last: Bytes,
    /// Number of keys after `last` up to `end`, at the revision.
    keys: u64,
}

/// A page of a range that was cut off by its limit.
#[derive(Debug)]
pub(in crate::machine) struct Page {
    /// Revision of the read.
    pub revision: u64,
    /// The whole range of the request.
    pub range: KeyBounds,
    /// Last key in the page.
    pub last: Bytes,
    /// Number of keys in the range up to and including `last`.
    pub passed: u64,
}

impl PageCounts {
    /// Returns the number of keys in the range of a page. Uses `count` for the part that is not
    /// cached, which must count at the revision of the page.
    pub fn total(
        &self,
        page: Page,
        count: impl FnOnce(KeyBounds) -> Result<u64, Fatal>,
    ) -> Result<u64, Fatal> {
        let Page { revision, range: (from, end), last, passed } = page;
        let total = match self.nearest(revision, &from, &end) {
            Some(Known::AtOnce(keys)) => keys,
            Some(Known::After(last, keys)) => count((from, Bound::Included(last)))? + keys,
            None => passed + count((Bound::Excluded(last.clone()), end.clone()))?,
        };
        self.remember(Left { revision, end, last, keys: total.saturating_sub(passed) });
        Ok(total)
    }

    /// Returns the number of keys in a range, or the number after the nearest cached key in it.
    /// Removes the entry of the previous page, because the entry of the new page replaces it.
    fn nearest(&self, revision: u64, from: &Bound<Bytes>, end: &Bound<Bytes>) -> Option<Known> {
        let Bound::Included(from) = from else { return None };
        let mut pages = self.0.lock();
        let is_of_range = |left: &Left| left.revision == revision && left.end == *end;
        let before = from.strip_suffix(&[0]);
        let previous = before.and_then(|before| {
            pages.iter().position(|left| is_of_range(left) && left.last == before)
        });
        if let Some(left) = previous.and_then(|place| pages.remove(place)) {
            return Some(Known::AtOnce(left.keys));
        }
        let ahead = pages.iter().filter(|left| is_of_range(left) && left.last >= from);
        let nearest = ahead.min_by(|one, other| one.last.cmp(&other.last))?;
        Some(Known::After(nearest.last.clone(), nearest.keys))
    }

    fn remember(&self, left: Left) {
        let end_bytes = match &left.end {
            Bound::Included(end) | Bound::Excluded(end) => end.len(),
            Bound::Unbounded => 0,
        };
        if left.keys < FEWEST_KEYS || end_bytes.max(left.last.len()) > MOST_KEY_BYTES {
            return;
        }
        // Copies the key, because the memory of a request may be far larger.
        let end = left.end.map(|end| Bytes::copy_from_slice(&end));
        let left = Left { end, ..left };
        let mut pages = self.0.lock();
        pages.retain(|known| *known != left);
        if pages.len() == MOST_PAGES {
            pages.pop_front();
        }
        pages.push_back(left);
    }
}

/// A cached count that helps with a range.
#[derive(Debug)]
enum Known {
    /// Number of keys in the whole range.
    AtOnce(u64),
    /// Number of keys after this key, which is in the range.
    After(Bytes, u64),
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::{collection::vec, prelude::*};

    use super::*;

    const KEYS: u16 = 1_000;

    fn key(number: u16) -> Bytes {
        Bytes::copy_from_slice(&number.to_be_bytes())
    }

    /// One of the clients requests a page.
    #[derive(Debug, Clone)]
    struct Ask {
        reader: usize,
        limit: usize,
        /// Whether to restart at this key.
        again: Option<u16>,
        /// Whether to request the last key once more, as some clients do.
        overlaps: bool,
    }

    prop_compose! {
        fn any_ask()(
            reader in 0..6_usize,
            limit in 1..200_usize,
            again in prop::option::weighted(0.2, 0..KEYS),
            overlaps in prop::bool::weighted(0.3),
        ) -> Ask {
            Ask { reader, limit, again, overlaps }
        }
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        /// Clients of several ranges and revisions take turns and share the counts.
        #[test]
        fn totals_are_exact(asks in vec(any_ask(), 1..60)) {
            let counts = PageCounts::default();
            // Each revision has different keys.
            let keys = [2, 3].map(|step| (0..KEYS).step_by(step).map(key).collect::<BTreeSet<_>>());
            let mut next = [0; 6].map(|_| key(0));
            for Ask { reader, limit, again, overlaps } in asks {
                let (revision, end) = (reader % 2, [Bound::Unbounded, Bound::Excluded(key(900))]);
                let (keys, end) = (&keys[revision], end[reader / 2 % 2].clone());
                let from = again.map_or_else(|| next[reader].clone(), key);
                if matches!(&end, Bound::Excluded(end) if *end <= from) {
                    continue;
                }
                let range = (Bound::Included(from), end);
                let count = |range: KeyBounds| keys.range(range).count() as u64;
                let total = count(range.clone());
                // Only pages that are cut off ask for a count.
                let Some(last) = keys.range(range.clone()).nth(limit - 1).cloned() else { continue };
                if total == limit as u64 {
                    continue;
                }
                let revision = revision as u64;
                next[reader] = if overlaps { last.clone() } else { [&last[..], b"\0"].concat().into() };
                let page = Page { revision, range, last, passed: limit as u64 };
                prop_assert_eq!(counts.total(page, |range| Ok(count(range))), Ok(total));
                prop_assert!(counts.0.lock().len() <= MOST_PAGES);
            }
        }
    }

    #[test]
    fn pages_of_one_reader_share_an_entry_and_old_entries_are_evicted() {
        let counts = PageCounts::default();
        let ask = |revision, from: &'static str, last: &'static str| {
            let range = (Bound::Included(from.into()), Bound::Unbounded);
            let page = Page { revision, range, last: last.into(), passed: 1 };
            counts.total(page, |_| Ok(1_000)).unwrap()
        };
        assert_eq!(ask(1, "a", "a"), 1_001);
        assert_eq!([ask(1, "a\0", "b"), ask(1, "b\0", "c")], [1_000, 999]);
        assert_eq!(counts.0.lock().len(), 1);
        for revision in 2..=MOST_PAGES as u64 + 1 {
            ask(revision, "a", "a");
        }
        let pages = counts.0.lock();
        assert_eq!((pages.len(), pages[0].revision), (MOST_PAGES, 2));
    }
}
