//! Lineage: tells apart clusters that have the same ids and different logs.
//!
//! A majority without data can found a cluster a second time, and raft would take the two logs for
//! one. But two majorities share a member, and that member has another incarnation in each. So
//! every stream carries all incarnations that its sender has heard of. The receiver refuses a
//! lineage that contradicts its own, and stores any other before it reads a message. A sender that
//! has heard of more since then opens its stream again before the next message. The bindings in the
//! log would not do, because a write can be acknowledged before they are applied.
//!
//! Two further entries have keys that no member has: the cluster's origin, and its last force.
//! Earlier versions pass them on and compare them like any other entry.

use std::{collections::BTreeMap, fmt};

use bytes::Bytes;

use crate::proto::Members;

/// Key of the first bytes of the cluster's origin.
const ORIGIN: u64 = 0;

/// Key of the newest of the cluster's [`Forks`]. Its value is 0 if the cluster was never forced.
const FORK: u64 = u64::MAX;

/// Length of the hash in `Members::origin`. The forks follow it.
const ORIGIN_BYTES: usize = 32;

/// Maximum entries, to bound a header. The earliest stay, because only founders share ids.
const MAX_ENTRIES: usize = 128;

/// Maximum number of forks that a cluster remembers.
const MAX_FORKS: usize = 16;

/// Random numbers that name uses of `--force-new-cluster`: first the one that made a cluster, then
/// those that it knew of and so supersedes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Forks(Vec<u64>);

impl Forks {
    pub(super) fn of(members: &Members) -> Self {
        let (forks, _) = members.origin.get(ORIGIN_BYTES..).unwrap_or_default().as_chunks();
        Self(forks.iter().copied().map(u64::from_be_bytes).collect())
    }

    /// Returns the forks after the force `new`, which also supersedes the forks `seen`.
    pub(super) fn after(self, new: u64, seen: impl Iterator<Item = u64>) -> Self {
        let mut forks = vec![new];
        for fork in seen.chain(self.0) {
            if fork != 0 && !forks.contains(&fork) && forks.len() < MAX_FORKS {
                forks.push(fork);
            }
        }
        Self(forks)
    }

    /// Returns whether the newest force came after the fork `other`, and knew of it.
    pub(super) fn supersede(&self, other: u64) -> bool {
        self.0.split_first().is_some_and(|(_, known)| other == 0 || known.contains(&other))
    }

    /// Returns the origin of a cluster with these forks in place of its former ones.
    pub(super) fn append_to(&self, origin: &[u8]) -> Bytes {
        let mut origin = origin.to_vec();
        origin.resize(ORIGIN_BYTES, 0);
        origin.extend(self.0.iter().flat_map(|fork| fork.to_be_bytes()));
        origin.into()
    }
}

/// Incarnations by member id, with the origin and the fork of their cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Lineage(BTreeMap<u64, u64>);

impl Lineage {
    /// Parses hexadecimal `id=incarnation` pairs.
    pub fn parse(text: &str) -> Option<Self> {
        let pair = |pair: &str| {
            let (id, incarnation) = pair.split_once('=')?;
            u64::from_str_radix(id, 16).ok().zip(u64::from_str_radix(incarnation, 16).ok())
        };
        text.split_ascii_whitespace().map(pair).collect::<Option<_>>().map(Self)
    }

    pub(super) fn of_member(id: u64, incarnation: u64) -> Self {
        Self(BTreeMap::from([(id, incarnation)]))
    }

    /// Adds the bindings of these members, and takes their origin and their fork.
    pub(super) fn adopt(&mut self, members: &Members) {
        if members.cluster_id == 0 {
            return;
        }
        let number = |at: usize| {
            let bytes = members.origin.get(at..).and_then(<[u8]>::first_chunk);
            bytes.map_or(0, |bytes| u64::from_be_bytes(*bytes))
        };
        self.0.insert(FORK, number(ORIGIN_BYTES));
        // A unanimous founding has no origin, because its cluster id is unique.
        self.0.extend((number(0) != 0).then_some((ORIGIN, number(0))));
        let bound = members.members.iter().filter(|member| member.incarnation != 0);
        self.merge(&Self(bound.map(|member| (member.id, member.incarnation)).collect()));
    }

    /// Adds the entries that this lineage lacks. Returns whether there were any.
    pub(super) fn merge(&mut self, more: &Self) -> bool {
        let before = self.0.len();
        for (id, incarnation) in &more.0 {
            if self.0.len() < MAX_ENTRIES {
                self.0.entry(*id).or_insert(*incarnation);
            }
        }
        self.0.len() > before
    }

    /// Returns the members with the known incarnations of those that are not bound yet.
    pub fn complete(&self, members: &Members) -> Members {
        let mut members = members.clone();
        for member in members.members.iter_mut().filter(|member| member.incarnation == 0) {
            member.incarnation = self.incarnation(member.id).unwrap_or_default();
        }
        members
    }

    pub(super) fn incarnation(&self, id: u64) -> Option<u64> {
        self.0.get(&id).copied()
    }

    /// Returns whether the cluster was founded by a majority, with ids that follow from the flags.
    pub(super) fn has_origin(&self) -> bool {
        self.0.contains_key(&ORIGIN)
    }

    pub(super) fn fork(&self) -> u64 {
        self.0.get(&FORK).copied().unwrap_or_default()
    }

    pub(super) fn includes(&self, other: &Self) -> bool {
        other.0.iter().all(|(id, incarnation)| self.0.get(id) == Some(incarnation))
    }

    /// Returns whether nothing shows that the two have different logs.
    pub fn fits(&self, other: &Self) -> bool {
        self.disputes(other).next().is_none()
    }

    /// Returns whether no entry can be missing. A file that was cut short lacks the fork, which is its
    /// last entry.
    pub(super) fn is_complete(&self) -> bool {
        self.0.contains_key(&FORK)
    }

    /// Returns whether this lineage surely has the founding and the force of an earlier one. Lineages of
    /// unrelated clusters may fit too, but have no incarnation in common.
    pub(super) fn continues(&self, earlier: &Self) -> bool {
        let is_shared = |key: &u64| ![ORIGIN, FORK].contains(key) && self.0.contains_key(key);
        self.fits(earlier) && earlier.is_complete() && earlier.0.keys().any(is_shared)
    }

    /// Returns whether the two have the same origin.
    pub(super) fn shares_origin(&self, other: &Self) -> bool {
        self.disputes(other).all(|key| key != ORIGIN)
    }

    /// Returns whether the two had one log, at least until a force.
    pub(super) fn shares_founding(&self, other: &Self) -> bool {
        self.disputes(other).all(|key| key == FORK)
    }

    /// Returns the keys for which the two have different values.
    fn disputes(&self, other: &Self) -> impl Iterator<Item = u64> {
        let differs = |key: &u64, value| other.0.get(key).is_some_and(|theirs| theirs != value);
        self.0.iter().filter(move |(key, value)| differs(key, *value)).map(|(key, _)| *key)
    }
}

impl fmt::Display for Lineage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut separator = "";
        for (id, incarnation) in &self.0 {
            write!(f, "{separator}{id:x}={incarnation:x}")?;
            separator = " ";
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::btree_map, prelude::*};

    use super::*;

    #[test]
    fn no_cluster_continues_a_lineage_that_was_cut_short() {
        let whole = Lineage(BTreeMap::from([(1, 0xa), (2, 0xb), (FORK, 0xcd)]));
        let text = whole.to_string();
        assert!(whole.continues(&whole));
        let cut = (0..text.len()).filter_map(|end| Lineage::parse(&text[..end]));
        assert_eq!(cut.filter(|cut| whole.continues(cut)).count(), 0);
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn a_printed_lineage_is_read_back_whole_or_refused(
            known in btree_map(any::<u64>(), any::<u64>(), 0..9),
            damage in "[g-z=é]{1,4}",
        ) {
            let lineage = Lineage(known);
            prop_assert_eq!(Lineage::parse(&format!("{lineage}{damage}")), None);
            prop_assert_eq!(Lineage::parse(&format!("{lineage}\r\n")), Some(lineage));
        }
    }
}
