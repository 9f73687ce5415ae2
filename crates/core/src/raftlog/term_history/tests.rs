//! Tests of [`TermHistory`], against whole logs.

use proptest::{collection::vec, prelude::*};

use super::*;
use crate::raftlog::FOUNDING_POSITION;

/// Term, nonce of its leader, and number of entries.
type Reign = (u64, u64, u64);

/// Returns the entries after the founding position.
fn entries(reigns: &[Reign]) -> Vec<Entry> {
    let mut entries = Vec::new();
    for &(term, nonce, count) in reigns {
        for number in 0..count {
            let index = FOUNDING_POSITION.index + 1 + entries.len() as u64;
            let mut entry = Entry { index, term, ..Entry::default() };
            if number == 0 && nonce != 0 {
                TermHistory::sign(&mut entry, nonce);
            }
            entries.push(entry);
        }
    }
    entries
}

fn history_of(entries: &[Entry], commit: u64) -> TermHistory {
    let mut history = TermHistory::default().up_to(FOUNDING_POSITION);
    history.append(entries);
    history.commit_to(commit);
    history
}

fn history(reigns: &[Reign], commit: u64) -> TermHistory {
    history_of(&entries(reigns), commit)
}

fn diverge(one: &TermHistory, other: &TermHistory) -> bool {
    assert_eq!(one.diverges_from(other), other.diverges_from(one));
    one.diverges_from(other)
}

#[test]
fn a_term_with_two_leaders_parts_the_logs_whatever_is_committed() {
    let original = history(&[(2, 7, 3), (3, 8, 2)], 1);
    assert!(diverge(&original, &history(&[(2, 7, 3), (3, 9, 2)], 1)), "another process");
    assert!(diverge(&original, &history(&[(2, 7, 2), (3, 0, 3)], 1)), "another first index");
    assert!(diverge(&original, &history(&[(2, 9, 3), (3, 0, 2)], 1)), "another earlier term");
    assert!(!diverge(&original, &history(&[(2, 7, 3), (3, 0, 1)], 1)), "a leader without a nonce");
}

#[test]
fn different_terms_part_the_logs_once_both_are_committed() {
    let original = history(&[(2, 7, 5)], 6);
    let copy = [(2, 7, 2), (3, 8, 9)];
    assert!(diverge(&original, &history(&copy, 4)) && diverge(&original, &history(&copy, 12)));
    // Raft replaces such a tail, whose term may well be the later one (figure 8 of its paper).
    assert!(!diverge(&original, &history(&copy, 3)));
    assert!(!original.may_follow(&history(&copy, 3)));
    assert!(history(&[(2, 7, 5)], 3).may_follow(&history(&copy, 12)));
}

#[test]
fn a_history_is_checked_back_to_the_maximum_number_of_terms() {
    let original = history(&[(2, 7, 5)], 6);
    for (terms, is_checked) in [(MAX_TERMS as u64, true), (MAX_TERMS as u64 + 9, false)] {
        let later = (3..3 + terms).map(|term| (term, term, 1));
        let reigns: Vec<Reign> = [(2, 7, 2)].into_iter().chain(later).collect();
        let sent = |commit| TermHistory::decode(&history(&reigns, commit).encode(0)).unwrap();
        assert_eq!(history(&reigns, 3 + terms).starts.len(), MAX_TERMS);
        assert_eq!(diverge(&original, &sent(3 + terms)), is_checked);
        assert_eq!(original.may_follow(&sent(1)), !is_checked);
    }
}

#[test]
fn a_history_that_contradicts_a_snapshot_is_not_installed_with_it() {
    let position = LogPosition { index: 4, term: 3 };
    assert_eq!(history(&[(2, 7, 5)], 6).up_to(position), TermHistory::default().up_to(position));
}

#[test]
fn a_log_continues_another_only_with_proof() {
    let earlier = history(&[(2, 7, 5)], 6);
    let later = history(&[(2, 7, 5), (3, 8, 4)], 10);
    assert!(earlier.continues(&earlier) && later.continues(&earlier));
    assert!(later.continues(&history(&[], 1)) && later.continues(&TermHistory::default()));

    assert!(!history(&[(2, 7, 5)], 5).continues(&earlier), "the last entry is not committed");
    assert!(!history(&[(2, 7, 4), (3, 8, 5)], 10).continues(&earlier), "it is missing");
    assert!(!history(&[(2, 9, 5)], 6).continues(&earlier), "another leader wrote it");
    let recent = TermHistory::decode(&later.encode(10)).unwrap();
    assert!(!recent.continues(&earlier), "its term is forgotten");
    let unsigned = history(&[(2, 0, 5)], 6);
    assert!(!unsigned.continues(&unsigned), "its leader is unknown");
}

/// Returns reigns with rising terms. Few nonces and lengths make two of them agree often.
fn reigns() -> impl Strategy<Value = Vec<Reign>> {
    vec((1..3u64, 1..3u64, 1..3u64), 0..5).prop_map(|steps| {
        let rise = |term: &mut u64, (step, nonce, count)| {
            *term += step;
            Some((*term, nonce, count))
        };
        steps.into_iter().scan(FOUNDING_POSITION.term, rise).collect()
    })
}

/// Returns a log, and the number of its committed entries.
fn log() -> impl Strategy<Value = (Vec<Entry>, usize)> {
    (reigns(), any::<prop::sample::Index>()).prop_map(|(reigns, committed)| {
        let entries = entries(&reigns);
        let committed = committed.index(entries.len() + 1);
        (entries, committed)
    })
}

fn history_of_log((entries, committed): &(Vec<Entry>, usize)) -> TermHistory {
    history_of(entries, FOUNDING_POSITION.index + *committed as u64)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2_000, ..crate::seeded() })]

    #[test]
    fn histories_diverge_exactly_if_the_logs_break_a_guarantee_of_raft(a in log(), b in log()) {
        let same = a.0.iter().zip(&b.0).take_while(|(a, b)| a == b).count();
        let start = |log: &[Entry], term: u64| log.iter().position(|entry| entry.term == term);
        let has_two_leaders = a.0.iter().any(|entry| {
            let starts = start(&a.0, entry.term).zip(start(&b.0, entry.term));
            starts.is_some_and(|(a, b)| a.max(b) >= same)
        });
        let is_broken = has_two_leaders || a.1.min(b.1) > same;
        prop_assert_eq!(diverge(&history_of_log(&a), &history_of_log(&b)), is_broken);
    }

    #[test]
    fn no_part_of_a_history_accuses_a_log_that_fits_the_whole(
        a in log(),
        b in log(),
        since in 0..12u64,
    ) {
        let own = history_of_log(&a);
        let whole = history_of_log(&b);
        let part = TermHistory::decode(&whole.encode(since)).unwrap();
        prop_assert!(diverge(&own, &whole) || !diverge(&own, &part));
        prop_assert!(!own.may_follow(&whole) || own.may_follow(&part));
    }

    #[test]
    fn replacing_a_tail_or_truncating_gives_the_history_of_the_whole_log(
        former in log(),
        (entries, committed) in log(),
    ) {
        let whole = history_of_log(&(entries.clone(), committed));
        let same = former.0.iter().zip(&entries).take_while(|(a, b)| a == b).count();
        if same < entries.len() {
            let mut replaced = history_of(&former.0, 0);
            replaced.append(&entries[same..]);
            replaced.commit_to(whole.commit.index);
            prop_assert_eq!(&replaced, &whole);
        }
        let mut recovered = TermHistory::decode(&whole.up_to(whole.commit).encode(0)).unwrap();
        entries[committed..].chunks(1).for_each(|entry| recovered.append(entry));
        prop_assert_eq!(recovered, whole);
    }

    #[test]
    fn bytes_are_decoded_whole_or_refused(
        log in log(),
        place in any::<prop::sample::Index>(),
        byte in any::<u8>(),
        rest in vec(any::<u8>(), 0..30),
    ) {
        let history = history_of_log(&log);
        let mut bytes = history.encode(0).to_vec();
        prop_assert_eq!(TermHistory::decode(&bytes), Some(history.clone()));
        *place.get_mut(&mut bytes) = byte;
        bytes.extend(rest);
        if let Some(damaged) = TermHistory::decode(&bytes) {
            prop_assert_eq!(&damaged.encode(0)[..], &bytes[..]);
            diverge(&history, &damaged.up_to(history.commit));
        }
    }
}
