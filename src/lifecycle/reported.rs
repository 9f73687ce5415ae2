//! Upper limits of what this member has reported about its durable state to each peer.
//!
//! A peer recognizes an older copy because it knows a later state. But copies that form a quorum go
//! on, and soon have a later state than any peer knows. So a member does not present its present
//! state to a peer, but the one with which it first started after their last contact. On a sound disk
//! that is never behind the peer's knowledge, and on an older copy it stays behind for good.
//!
//! Invariant: a peer learns states only from streams, and a limit is lifted on disk before the first
//! message of a stream. So a peer never knows more than its limit, unless the disk went back.

use std::{collections::BTreeMap, fmt};

use crate::{
    proto::{self, LogPosition},
    raftlog::{DurableState, PeerStates},
};

/// Key of the limit for all peers without one of their own. No member has this id.
pub(super) const OTHER_PEERS: u64 = 0;

/// Maximum number of limits. Those of removed members stay, because such members may still call.
const MAX_LIMITS: usize = 256;

/// Newest state that each peer can know of this member, by the peer's id. `None` stands for the
/// present state: that peer has admitted a stream in this start.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReportedStates(BTreeMap<u64, Option<DurableState>>);

impl ReportedStates {
    /// Returns the limits for a start with the state `present`.
    pub(super) fn at_start(mut self, present: DurableState) -> Self {
        if self.0.len() > MAX_LIMITS || mutant!(ForgetReportedStates) {
            self.0.clear();
        }
        self.0.entry(OTHER_PEERS).or_default();
        self.0.values_mut().for_each(|limit| *limit = limit.or(Some(present)));
        self
    }

    /// Returns the newest state that a peer can know, or `None` if that is the present one.
    pub fn limit(&self, peer: u64) -> Option<DurableState> {
        self.0.get(&peer).or(self.0.get(&OTHER_PEERS)).copied().flatten()
    }

    /// Lets a peer learn all states of this start. Returns whether it had a limit.
    pub(super) fn lift(&mut self, peer: u64) -> bool {
        self.0.insert(peer, None) != Some(None)
    }

    /// Returns the limits for a report. The entry for the member `own` is its present state.
    pub(super) fn to_report(&self, own: u64, present: DurableState) -> proto::PeerStates {
        let mut states = PeerStates::default();
        for (peer, limit) in self.0.iter().chain([(&own, &None)]) {
            states.learn(*peer, &limit.unwrap_or(present));
        }
        (&states).into()
    }

    /// Parses lines with a peer's id and, if it has a limit, term, vote, last index and last term.
    pub fn parse(text: &str) -> Option<Self> {
        let entry = |line: &str| {
            let numbers = line.split_whitespace().map(|word| u64::from_str_radix(word, 16).ok());
            match *numbers.collect::<Option<Vec<_>>>()? {
                [peer] => Some((peer, None)),
                [peer, term, vote, index, last_term] => {
                    let last = LogPosition { index, term: last_term };
                    Some((peer, Some(DurableState { term, vote, last })))
                }
                _ => None,
            }
        };
        text.lines().map(entry).collect::<Option<_>>().map(Self)
    }
}

impl fmt::Display for ReportedStates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|(peer, limit)| match limit {
            Some(DurableState { term, vote, last }) => {
                writeln!(f, "{peer:x} {term:x} {vote:x} {:x} {:x}", last.index, last.term)
            }
            None => writeln!(f, "{peer:x}"),
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::btree_map, option, prelude::*};

    use super::*;

    fn state([term, vote, index, last_term]: [u64; 4]) -> DurableState {
        DurableState { term, vote, last: LogPosition { index, term: last_term } }
    }

    #[test]
    fn a_limit_is_the_state_of_the_first_start_after_the_last_contact() {
        let [first, second, third] = [1, 2, 3].map(|term| state([term, 0, 1, 1]));
        let mut reported = ReportedStates::default().at_start(first);
        assert!(reported.lift(7) && reported.lift(8) && !reported.lift(8));
        let mut reported = reported.at_start(second);
        assert!(reported.lift(8));
        assert_eq!(reported.limit(8), None);
        let reported = reported.at_start(third);
        assert_eq!([9, 7, 8].map(|peer| reported.limit(peer)), [first, second, third].map(Some));
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn printed_limits_are_read_back_whole_or_refused(
            limits in btree_map(any::<u64>(), option::of(any::<[u64; 4]>().prop_map(state)), 0..6),
            damage in "1 2|[g-z]",
        ) {
            let reported = ReportedStates(limits);
            let text = reported.to_string();
            prop_assert_eq!(ReportedStates::parse(&format!("{text}{damage}")), None);
            prop_assert_eq!(ReportedStates::parse(&text.replace('\n', "\r\n")), Some(reported));
        }
    }
}
