//! Sets of key ranges, in which permissions are merged.

use bytes::Bytes;

use crate::{proto::KeyRange, storage::successor};

/// A range of keys: its first key, and the first key after it. Without an end, it holds all keys
/// from the first one on.
pub(super) type Range = (Bytes, Option<Bytes>);

/// Returns the range that a key and a `range_end` mean in etcd's convention, or `None` if it is
/// empty.
pub(super) fn range(key: &[u8], range_end: &[u8]) -> Option<Range> {
    let (key, range_end) = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(range_end));
    Some(match KeyRange::from_etcd(&key, &range_end)? {
        KeyRange::Key(first) => (first, Some(successor(&key))),
        KeyRange::Range(first, end) => (first, end.into_key()),
    })
}

/// Set of keys as disjoint ranges, ascending. Adjacent ranges are merged, so a range of keys is in
/// the set only if a single one of these holds all of it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Ranges(Vec<Range>);

impl FromIterator<Range> for Ranges {
    fn from_iter<I: IntoIterator<Item = Range>>(ranges: I) -> Self {
        let mut sorted: Vec<Range> = ranges.into_iter().collect();
        sorted.sort_unstable_by(|one, other| one.0.cmp(&other.0));
        let mut merged: Vec<Range> = Vec::new();
        for (first, end) in sorted {
            match merged.last_mut() {
                Some((_, None)) => break,
                Some((_, Some(last))) if *last >= first => match end {
                    Some(end) if end <= *last => {}
                    end => merged.last_mut().expect("it was just matched").1 = end,
                },
                _ => merged.push((first, end)),
            }
        }
        Self(merged)
    }
}

impl Ranges {
    /// Returns whether the set contains every possible key of a range.
    pub fn cover(&self, (first, end): &Range) -> bool {
        match (self.end_around(first), end) {
            (Some(None), _) => true,
            (Some(Some(last)), Some(end)) => end <= last,
            _ => false,
        }
    }

    /// Returns the end of the range that holds a key, or `None` if the key is not in the set. The
    /// inner `None` stands for a range without an end.
    pub fn end_around(&self, key: &[u8]) -> Option<Option<&Bytes>> {
        let after = self.0.partition_point(|(first, _)| &first[..] <= key);
        let (_, end) = self.0.get(after.checked_sub(1)?)?;
        let is_inside = end.as_ref().is_none_or(|end| key < &end[..]);
        is_inside.then_some(end.as_ref())
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    fn ranges(given: &[(&str, &str)]) -> Ranges {
        given.iter().filter_map(|(key, end)| range(key.as_bytes(), end.as_bytes())).collect()
    }

    #[test]
    fn adjacent_ranges_cover_what_neither_covers_alone() {
        let set = ranges(&[("a", "c"), ("c", "e"), ("x", ""), ("x\0", "z")]);
        let covers = |key: &str, end: &str| {
            range(key.as_bytes(), end.as_bytes()).is_some_and(|range| set.cover(&range))
        };
        assert!(covers("a", "e") && covers("b", "d") && covers("x", "z") && covers("d", ""));
        for (key, end) in [("a", "f"), ("e", ""), ("d", "y"), ("a", "\0"), ("0", "b")] {
            assert!(!covers(key, end), "{key} {end}");
        }
    }

    #[test]
    fn only_a_range_without_an_end_covers_one() {
        let covers = |set: &Ranges, key: &str| set.cover(&range(key.as_bytes(), b"\0").unwrap());
        assert!(!covers(&ranges(&[("a", "\u{7f}")]), "a"));
        let open = ranges(&[("m", "\0"), ("a", "n"), ("z", "zz")]);
        assert!(covers(&open, "a") && covers(&open, "zzz") && !covers(&open, "0"));
        assert!(covers(&ranges(&[("\0", "\0")]), "\0"));
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn a_set_covers_exactly_the_keys_of_its_ranges(
            given in vec((0_u8..20, 0_u8..20), 0..8),
            asked in (0_u8..20, 0_u8..20),
        ) {
            let set: Ranges = given.iter().filter_map(|(a, b)| range(&[*a], &[*b + 1])).collect();
            let holds = |key: u8| given.iter().any(|(a, b)| *a <= key && key <= *b);
            let (from, to) = asked;
            if let Some(range) = range(&[from], &[to + 1]) {
                prop_assert_eq!(set.cover(&range), (from..=to).all(holds));
            }
            for key in 0..20 {
                prop_assert_eq!(set.end_around(&[key]).is_some(), holds(key));
            }
        }
    }
}
