//! Consistency check: compares the hashes of the members' states on the leader.
//!
//! The leader proposes a mark from time to time ([`CheckState`](crate::proto::CheckState)). Every
//! member hashes its state right after the mark's entry, so all hash the state at the same log
//! position. Each reports its hash to the leader. Members that applied the same log have the same
//! hash. A member with another hash has lost or changed data by itself, through a fault of its
//! disk, its memory or the program.
//!
//! Like the replica, a [`Comparison`] is deterministic: it takes plain data and returns plain data.

use std::collections::{BTreeMap, BTreeSet};

use crate::proto::{LogPosition, Members};

/// SHA-256 hash of the replicated state.
pub type Hash = [u8; 32];

/// Hash of a member's state at a mark.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Report {
    /// Member that reports.
    pub member: u64,
    /// Log position of the entry that holds the mark.
    pub position: LogPosition,
    /// Hash of the state.
    pub hash: Hash,
}

/// Result of a comparison. Each is returned once per mark.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// A majority of all voters has the same state at the mark with this index.
    Agreed(u64),
    /// No majority of the voters has reported the same state for the mark with this index, so it is
    /// unknown which state is right.
    Undecided(u64),
    /// The state of this member differs from that of a majority of all voters.
    MarkedCorrupt(u64),
}

/// Reports for the newest mark, and the verdicts on them. A new leader begins with an empty
/// comparison.
#[derive(Debug, Default)]
pub struct Comparison {
    mark: Option<Mark>,
    /// Newest report of each member. Some may be for a mark that this member has not applied yet.
    reports: BTreeMap<u64, Report>,
}

/// Mark, and the members at its log position.
#[derive(Debug)]
struct Mark {
    position: LogPosition,
    voters: BTreeSet<u64>,
    learners: BTreeSet<u64>,
    /// Hash of a majority of the voters, once it is known.
    agreed: Option<Hash>,
    diverged: BTreeSet<u64>,
    undecided: bool,
}

impl Mark {
    fn new(position: LogPosition, members: &Members) -> Self {
        let ids = |learner: bool| {
            let of_kind = members.members.iter().filter(move |member| member.learner == learner);
            of_kind.map(|member| member.id).collect()
        };
        Self {
            position,
            voters: ids(false),
            learners: ids(true),
            agreed: None,
            diverged: BTreeSet::new(),
            undecided: false,
        }
    }

    /// Returns the number of voters that must have the same hash.
    fn majority(&self) -> usize {
        mutant!(CorruptWithoutMajority, self.voters.len() / 2 + 1, 1)
    }

    /// Returns [`Verdict::Undecided`] if there is no verdict for this mark yet.
    fn give_up(&mut self) -> Option<Verdict> {
        let is_news = self.agreed.is_none() && !self.undecided;
        self.undecided |= is_news;
        is_news.then_some(Verdict::Undecided(self.position.index))
    }
}

impl Comparison {
    /// Begins the comparison for a mark that the leader has applied. `members` are the members at
    /// the mark. Reports for older marks are dropped.
    pub fn begin(&mut self, position: LogPosition, members: &Members) -> Vec<Verdict> {
        if self.mark.as_ref().is_some_and(|mark| position.index <= mark.position.index) {
            return Vec::new();
        }
        let mut verdicts: Vec<_> = self.mark.as_mut().and_then(Mark::give_up).into_iter().collect();
        self.reports.retain(|_, report| report.position.index >= position.index);
        self.mark = Some(Mark::new(position, members));
        verdicts.extend(self.judge());
        verdicts
    }

    /// Adds a member's report and returns new verdicts. The member may be ahead of the leader and
    /// report a mark that the leader applies a little later.
    pub fn report(&mut self, report: Report) -> Vec<Verdict> {
        let newest = self.mark.as_ref().map_or(0, |mark| mark.position.index);
        if report.position.index < newest {
            return Vec::new();
        }
        self.reports.insert(report.member, report);
        self.judge()
    }

    /// Returns whether a member has not reported for the newest mark yet.
    pub fn awaits_reports(&self) -> bool {
        let Some(mark) = &self.mark else { return false };
        let has_reported = |id| self.reports.get(id).is_some_and(|it| it.position == mark.position);
        !mark.voters.iter().chain(&mark.learners).all(has_reported)
    }

    /// Returns the verdicts that follow from the reports and were not returned before.
    fn judge(&mut self) -> Vec<Verdict> {
        let Some(mark) = &mut self.mark else { return Vec::new() };
        let mut verdicts = Vec::new();
        let of_mark = self.reports.values().filter(|report| report.position == mark.position);
        let voters = of_mark.clone().filter(|report| mark.voters.contains(&report.member));
        if mark.agreed.is_none() {
            let mut supporters: BTreeMap<Hash, usize> = BTreeMap::new();
            voters.clone().for_each(|report| *supporters.entry(report.hash).or_default() += 1);
            let most = supporters.into_iter().find(|(_, count)| *count >= mark.majority());
            mark.agreed = most.map(|(hash, _)| hash);
            verdicts.extend(mark.agreed.map(|_| Verdict::Agreed(mark.position.index)));
        }
        let Some(agreed) = mark.agreed else {
            if voters.count() == mark.voters.len() {
                verdicts.extend(mark.give_up());
            }
            return verdicts;
        };
        for Report { member, hash, .. } in of_mark {
            let counts = mark.voters.contains(member) || mark.learners.contains(member);
            if counts && *hash != agreed && mark.diverged.insert(*member) {
                verdicts.push(Verdict::MarkedCorrupt(*member));
            }
        }
        verdicts
    }
}
