//! Tests of the corruption check: the leader compares the members' state hashes at a mark and
//! decides which members are corrupt.

use Verdict::{Agreed, MarkedCorrupt, Undecided};
use metastore_core::{
    check::{Comparison, Hash, Report, Verdict},
    proto::{LogPosition, Member, Members},
};

const RIGHT: Hash = [1; 32];
const WRONG: Hash = [2; 32];
const WORSE: Hash = [3; 32];

fn at(index: u64) -> LogPosition {
    LogPosition { index, term: 4 }
}

/// Returns this many voters, with ids from 1 on, followed by the learners.
fn members(voters: u64, learners: u64) -> Members {
    let member = |id| Member { id, learner: id > voters, ..Member::default() };
    Members { members: (1..=voters + learners).map(member).collect(), ..Members::default() }
}

fn report(member: u64, index: u64, hash: Hash) -> Report {
    Report { member, position: at(index), hash }
}

/// Returns the verdicts on a mark at index 10 after these reports.
fn said(members: &Members, reports: &[(u64, Hash)]) -> Vec<Verdict> {
    let mut comparison = Comparison::default();
    let mut verdicts = comparison.begin(at(10), members);
    for (member, hash) in reports {
        verdicts.extend(comparison.report(report(*member, 10, *hash)));
    }
    verdicts
}

#[test]
fn only_a_majority_of_all_voters_marks_a_member_corrupt() {
    let three = members(3, 0);
    for (who, members, reports, expected) in [
        ("nobody has reported", &three, vec![], vec![]),
        ("one of three alone", &three, vec![(1, RIGHT)], vec![]),
        ("all are equal", &three, vec![(1, RIGHT), (2, RIGHT), (3, RIGHT)], vec![Agreed(10)]),
        (
            "one of three differs",
            &three,
            vec![(1, RIGHT), (2, RIGHT), (3, WRONG)],
            vec![Agreed(10), MarkedCorrupt(3)],
        ),
        (
            "the first to report differs",
            &three,
            vec![(1, WRONG), (2, RIGHT), (3, RIGHT)],
            vec![Agreed(10), MarkedCorrupt(1)],
        ),
        (
            "two of three differ, and the third says nothing",
            &three,
            vec![(1, RIGHT), (2, WRONG)],
            vec![],
        ),
        ("all three differ", &three, vec![(1, RIGHT), (2, WRONG), (3, WORSE)], vec![Undecided(10)]),
        ("one of two differs", &members(2, 0), vec![(1, RIGHT), (2, WRONG)], vec![Undecided(10)]),
        ("a voter alone", &members(1, 0), vec![(1, RIGHT)], vec![Agreed(10)]),
        (
            "five, of which two are equally wrong",
            &members(5, 0),
            vec![(1, WRONG), (2, WRONG), (3, RIGHT), (4, RIGHT), (5, RIGHT)],
            vec![Agreed(10), MarkedCorrupt(1), MarkedCorrupt(2)],
        ),
        (
            "five, of which two are equally wrong, and one says nothing",
            &members(5, 0),
            vec![(1, WRONG), (2, WRONG), (3, RIGHT), (4, RIGHT)],
            vec![],
        ),
        (
            "a learner differs",
            &members(3, 1),
            vec![(4, WRONG), (1, RIGHT), (2, RIGHT), (3, RIGHT)],
            vec![Agreed(10), MarkedCorrupt(4)],
        ),
        (
            "learners are no majority",
            &members(3, 2),
            vec![(4, WRONG), (5, WRONG), (1, WRONG), (2, RIGHT)],
            vec![],
        ),
        ("a stranger", &three, vec![(9, WRONG), (1, RIGHT), (2, RIGHT)], vec![Agreed(10)]),
        (
            "the same again",
            &three,
            vec![(1, RIGHT), (2, RIGHT), (3, WRONG), (3, WRONG), (1, RIGHT)],
            vec![Agreed(10), MarkedCorrupt(3)],
        ),
    ] {
        assert_eq!(said(members, &reports), expected, "{who}");
    }
}

#[test]
fn an_undecided_comparison_is_reported_once() {
    let three = members(3, 0);
    let mut comparison = Comparison::default();
    assert_eq!(comparison.begin(at(10), &three), []);
    assert_eq!(comparison.report(report(1, 10, RIGHT)), []);
    assert_eq!(comparison.report(report(2, 10, WRONG)), []);
    assert_eq!(comparison.begin(at(20), &three), [Undecided(10)]);
    // The third report would have decided the comparison, but it is late.
    assert_eq!(comparison.report(report(3, 10, RIGHT)), []);
    assert_eq!(comparison.report(report(1, 20, RIGHT)), []);
    assert_eq!(comparison.report(report(3, 20, RIGHT)), [Agreed(20)]);
    assert_eq!(comparison.report(report(2, 20, WRONG)), [MarkedCorrupt(2)]);
    // A mark that was decided is not reported as undecided.
    assert_eq!(comparison.begin(at(30), &three), []);

    let two = members(2, 0);
    let mut comparison = Comparison::default();
    comparison.begin(at(10), &two);
    comparison.report(report(1, 10, RIGHT));
    assert_eq!(comparison.report(report(2, 10, WRONG)), [Undecided(10)]);
    assert_eq!(comparison.begin(at(20), &two), []);
}

#[test]
fn only_reports_for_the_newest_mark_count() {
    let three = members(3, 0);
    let mut comparison = Comparison::default();
    comparison.begin(at(20), &three);
    // These are for an older mark, for another term, and for a mark that is yet to come.
    assert_eq!(comparison.report(report(1, 10, WRONG)), []);
    let elsewhere = Report { position: LogPosition { index: 20, term: 3 }, ..report(1, 20, WRONG) };
    assert_eq!(comparison.report(elsewhere), []);
    assert_eq!(comparison.report(report(3, 30, WRONG)), []);
    assert_eq!(comparison.report(report(1, 20, RIGHT)), []);
    assert_eq!(comparison.report(report(2, 20, RIGHT)), [Agreed(20)]);
    // A mark that is the current one or older does not start a comparison.
    assert_eq!(comparison.begin(at(20), &three), []);
    assert_eq!(comparison.begin(at(10), &three), []);
    // The early report of the member that was ahead of the leader counts now.
    assert_eq!(comparison.begin(at(30), &three), []);
    assert_eq!(comparison.report(report(1, 30, RIGHT)), []);
    assert_eq!(comparison.report(report(2, 30, RIGHT)), [Agreed(30), MarkedCorrupt(3)]);
}

#[test]
fn reports_of_nonmembers_at_the_mark_are_ignored() {
    let mut comparison = Comparison::default();
    comparison.begin(at(10), &members(3, 0));
    comparison.report(report(1, 10, RIGHT));
    comparison.report(report(2, 10, RIGHT));
    assert_eq!(comparison.report(report(4, 10, WRONG)), []);
    comparison.begin(at(20), &members(3, 1));
    comparison.report(report(1, 20, RIGHT));
    assert_eq!(comparison.report(report(2, 20, RIGHT)), [Agreed(20)]);
    assert_eq!(comparison.report(report(4, 20, WRONG)), [MarkedCorrupt(4)]);
}

#[test]
fn reports_are_awaited_until_every_member_has_sent_one_for_the_newest_mark() {
    let mut comparison = Comparison::default();
    assert!(!comparison.awaits_reports());
    for index in [10, 20] {
        comparison.begin(at(index), &members(2, 1));
        for member in 1..=3 {
            assert!(comparison.awaits_reports());
            comparison.report(report(member, index, RIGHT));
        }
        assert!(!comparison.awaits_reports());
    }
}
