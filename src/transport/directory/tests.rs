//! Tests of single calls of the directory.

use super::*;

fn member(id: u64, incarnation: u64) -> Member {
    Member { id, peer_url: format!("http://h:{id}"), incarnation, ..Member::default() }
}

fn members(list: Vec<Member>, removed_ids: Vec<u64>) -> Members {
    Members { cluster_id: 7, members: list, removed_ids, ..Members::default() }
}

fn directory() -> Directory {
    let identity = Identity { cluster_id: 7, member_id: 1, incarnation: 11 };
    let applied = members(vec![member(1, 11), member(2, 22), member(3, 0)], vec![9]);
    Directory::new(identity, Arc::new(applied))
}

#[test]
fn a_sender_is_known_by_id_and_bound_incarnation() {
    let directory = directory();
    assert_eq!(directory.check(2, 22), Verdict::Known);
    assert_eq!(directory.check(2, 23), Verdict::WrongIncarnation);
    assert_eq!(directory.check(3, 5), Verdict::Known, "nothing is bound yet");
    assert_eq!(directory.check(4, 5), Verdict::Unknown);
    assert_eq!(directory.check(9, 5), Verdict::Removed);
}

#[test]
fn vouched_members_are_added_but_never_against_the_applied_state() {
    let directory = directory();
    let mut follow = directory.subscribe();
    follow.mark_unchanged();
    directory.learn_from_peer(Members {
        cluster_id: 8,
        members: vec![member(4, 44)],
        ..members(vec![], vec![])
    });
    assert_eq!(directory.check(4, 44), Verdict::Unknown, "another cluster's member");
    directory.learn_from_peer(members(vec![member(2, 99), member(4, 44), member(9, 1)], vec![]));
    assert!(follow.has_changed().expect("the directory lives"));
    assert_eq!(directory.check(4, 44), Verdict::Known);
    assert_eq!(directory.peer_url(4).as_deref(), Some("http://h:4"));
    assert_eq!(directory.check(2, 22), Verdict::Known, "the applied entry wins");
    assert_eq!(directory.check(9, 1), Verdict::Removed, "a removed id stays removed");
}

#[test]
fn the_applied_state_replaces_what_was_vouched() {
    let directory = directory();
    directory.learn_from_peer(members(vec![member(4, 44), member(5, 55)], vec![]));
    directory.set(Arc::new(members(vec![member(1, 11), member(4, 45)], vec![5, 9])));
    assert_eq!(directory.check(4, 44), Verdict::WrongIncarnation);
    assert_eq!(directory.check(5, 55), Verdict::Removed);
    assert_eq!(directory.peers(), [(4, "http://h:4".to_owned())]);
}

#[test]
fn another_url_of_a_known_member_is_tried_second() {
    let directory = directory();
    directory.claim(2, "http://h:2");
    assert_eq!(directory.peer_urls(2), ["http://h:2"]);
    directory.claim(2, "http://new:2");
    directory.claim(4, "http://new:4");
    assert_eq!(directory.peer_urls(2), ["http://h:2", "http://new:2"]);
    assert_eq!(directory.peer_url(2).as_deref(), Some("http://h:2"));
    assert!(directory.peer_urls(4).is_empty(), "a stranger has no say");
}

#[test]
fn the_own_url_is_not_replaced_by_the_applied_members() {
    let directory = directory();
    assert_eq!(directory.own_url().as_deref(), Some("http://h:1"));
    directory.set_own_url("http://new:1".to_owned());
    directory.set(Arc::new(members(vec![member(1, 11), member(2, 22)], vec![9])));
    assert_eq!(directory.own_url().as_deref(), Some("http://new:1"));
}

#[test]
fn plain_connections_are_needed_until_all_connected_members_use_tls() {
    let directory = directory();
    directory.note_stream_from(2, None, true);
    assert!(!directory.has_quorum_with_tls(), "member 2 is not reached");
    directory.set_link(2, Some("http://h:2"));
    assert!(!directory.has_quorum_with_tls(), "this member's certificate is untried");
    directory.set_link(2, Some("https://h:2"));
    assert!(directory.has_quorum_with_tls(), "member 3 is down");
    directory.set_link(3, Some("https://h:3"));
    directory.note_stream_from(3, None, false);
    assert!(!directory.has_quorum_with_tls(), "member 3 would be cut off");
    directory.note_stream_from(3, None, true);
    assert!(directory.has_quorum_with_tls());
}

#[test]
fn setting_the_same_members_notifies_no_subscriber() {
    let directory = directory();
    let mut follow = directory.subscribe();
    follow.mark_unchanged();
    directory.set(directory.applied());
    assert!(!follow.has_changed().expect("the directory lives"));
}

fn list_at(directory: &Directory, url: &str) {
    let moved = Member { peer_url: url.to_owned(), ..member(2, 22) };
    directory.set(Arc::new(members(vec![member(1, 11), moved], vec![9])));
}

#[test]
fn a_member_is_reached_at_its_old_url_until_it_answers_at_another() {
    let directory = directory();
    directory.set_link(2, Some("http://h:2"));
    for wrong in ["http://wrong:2", "https://h:2", "http://moved:2"] {
        list_at(&directory, wrong);
        directory.claim(2, wrong);
        directory.hear_of(2, &["http://hearsay:2".to_owned()]);
        assert_eq!(directory.peer_urls(2), ["http://h:2", wrong]);
        assert_eq!(directory.peers(), [(2, "http://h:2".to_owned())]);
        assert_eq!(directory.better_urls(2, "http://h:2"), [wrong]);
    }
    directory.suggest(2, "http://flags:2");
    directory.set_link(2, Some("http://moved:2"));
    assert_eq!(directory.peer_urls(2), ["http://moved:2"]);
    assert!(directory.better_urls(2, "http://moved:2").is_empty());
    assert!(directory.better_urls(2, "https://h:2").is_empty(), "TLS is kept");
}

#[test]
fn a_stored_url_counts_unless_a_stream_is_open() {
    let directory = directory();
    directory.set_link(3, Some("http://h:3"));
    for id in [2, 3] {
        directory.set_reached_url(id, "http://stored:1".to_owned());
    }
    assert_eq!(directory.peer_urls(2), ["http://stored:1", "http://h:2"]);
    assert_eq!(directory.reached_urls()[&3], "http://h:3");
    directory.set(Arc::new(members(vec![member(1, 11)], vec![2, 3, 9])));
    assert_eq!(directory.reached_urls().into_keys().collect::<Vec<_>>(), [1]);
}

#[test]
fn hints_are_bounded_and_kept_only_for_peers_until_they_are_reached() {
    let directory = directory();
    let hints = Vec::from_iter((1..100).map(|port| format!("http://hint:{port}")));
    for itself_stranger_removed_and_peer in [1, 4, 9, 2] {
        directory.hear_of(itself_stranger_removed_and_peer, &hints);
    }
    assert_eq!(directory.announced_urls(), ["http://h:1"]);
    assert_eq!(directory.known_urls().suggested.len(), MAX_SUGGESTED);

    let restarted = self::directory();
    restarted.recall(&directory.known_urls());
    assert_eq!(restarted.peer_urls(2)[1..], hints[..MAX_SUGGESTED]);
    restarted.set_link(2, Some(&hints[3]));
    assert_eq!(restarted.known_urls().suggested, []);

    restarted.set(Arc::new(members(vec![member(1, 11)], vec![2, 3, 9])));
    restarted.set_link(2, None);
    restarted.recall(&directory.known_urls());
    assert_eq!(restarted.known_urls().suggested, [], "member 2 was removed");
}

#[test]
fn flags_are_announced_only_while_peers_call_at_an_unlisted_url() {
    let directory = directory();
    directory.suggest(1, "http://flags:1");
    assert_eq!(directory.announced_urls(), ["http://h:1"], "a disk of an earlier version");
    directory.note_stream_from(3, Some("http://former:1".to_owned()), false);
    assert_eq!(directory.announced_urls(), ["http://h:1", "http://former:1", "http://flags:1"]);
    let stored = directory.known_urls();
    directory.note_stream_from(2, Some("http://h:1".to_owned()), false);
    directory.recall(&stored);
    assert_eq!(directory.announced_urls(), ["http://h:1"]);
}

#[test]
fn a_member_that_has_missed_the_change_of_its_url_learns_of_its_move_from_a_peer() {
    let directory = directory();
    directory.note_stream_from(2, Some("http://h:1".to_owned()), false);
    directory.suggest(1, "http://socket:1");
    directory.learn_from_peer(Members::clone(&directory.applied()));
    assert_eq!(directory.announced_urls(), ["http://h:1"]);
    let mistyped = Member { peer_url: "http://typo:1".to_owned(), ..member(1, 11) };
    directory.learn_from_peer(members(vec![mistyped], vec![]));
    assert_eq!(directory.announced_urls(), ["http://h:1", "http://socket:1"]);
    directory.note_stream_from(2, Some("http://h:1".to_owned()), false);
    assert_eq!(directory.announced_urls(), ["http://h:1"], "it has not moved");
}

const FORMER: &str = "http://former:1";

#[test]
fn the_former_url_is_needed_until_every_peer_calls_at_another() {
    let directory = directory();
    let is_needed = directory.set_former_url(FORMER.to_owned(), false);
    let listed = "http://h:1";
    for (peer, url, stored) in [(2, listed, listed), (3, FORMER, FORMER), (2, listed, FORMER)] {
        directory.note_stream_from(peer, Some(url.to_owned()), false);
        assert!(*is_needed.borrow());
        assert_eq!(directory.known_urls().called_at.as_deref(), Some(stored));
    }
    directory.note_stream_from(3, Some(listed.to_owned()), false);
    assert!(!*is_needed.borrow());
    assert_eq!(directory.known_urls().called_at.as_deref(), Some(listed));
}

#[test]
fn a_peer_of_an_earlier_version_does_not_need_the_former_url() {
    let directory = directory();
    let is_needed = directory.set_former_url(FORMER.to_owned(), false);
    for peer in [2, 3] {
        assert!(*is_needed.borrow());
        directory.note_stream_from(peer, None, false);
    }
    assert!(!*is_needed.borrow());
}

#[test]
fn on_a_shared_machine_only_a_running_peer_needs_the_former_url() {
    let directory = directory();
    let is_needed = directory.set_former_url(FORMER.to_owned(), true);
    assert!(!*is_needed.borrow());
    directory.set_link(2, Some("http://h:2"));
    assert!(*is_needed.borrow());
    directory.set_link(2, None);
    assert!(!*is_needed.borrow());
}

#[test]
fn the_former_url_is_left_to_a_member_that_is_listed_there_unless_a_running_peer_needs_it() {
    let directory = directory();
    let is_needed = directory.set_former_url(FORMER.to_owned(), false);
    assert!(*is_needed.borrow());
    list_at(&directory, FORMER);
    assert!(!*is_needed.borrow());
    directory.set_link(2, Some("http://h:2"));
    assert!(*is_needed.borrow());
}

#[test]
fn a_member_that_is_added_after_a_move_does_not_need_the_former_url() {
    let directory = directory();
    directory.recall(&KnownUrls { called_at: Some(FORMER.to_owned()), ..KnownUrls::default() });
    directory.set(Arc::new(members(vec![member(1, 11)], vec![2, 3, 9])));
    let is_needed = directory.set_former_url(FORMER.to_owned(), false);
    directory.set(Arc::new(members(vec![member(1, 11), member(4, 0)], vec![2, 3, 9])));
    assert!(!*is_needed.borrow());
    assert_eq!(directory.known_urls().called_at, None, "the next start would open it");
}

#[test]
fn a_caller_is_looked_for_at_its_last_url_and_its_claim_before_any_guess() {
    let [last, claim, guess] = ["http://h:2", "http://claim:2", "http://guess:2"];
    let directory = directory();
    list_at(&directory, guess);
    directory.claim(2, claim);
    assert_eq!(directory.urls_of_caller(2, last), [claim, last, guess]);
    for failed in [claim, guess] {
        assert_eq!(directory.urls_of_caller(2, failed), [last, claim, guess]);
    }
}

#[test]
fn on_a_shared_machine_the_former_url_outlasts_the_restart_of_a_peer_that_calls_there() {
    let directory = directory();
    let is_needed = directory.set_former_url(FORMER.to_owned(), true);
    directory.note_stream_from(2, Some(FORMER.to_owned()), false);
    directory.set_link(2, None);
    assert!(*is_needed.borrow());
    list_at(&directory, FORMER);
    assert!(!*is_needed.borrow(), "the peer is to start there");
}

#[test]
fn a_joining_member_keeps_its_former_url_for_peers_that_it_learns_of_later() {
    let directory = directory();
    let list = Members::clone(&directory.applied());
    directory.set(Arc::default());
    let is_needed = directory.set_former_url(FORMER.to_owned(), false);
    directory.learn_from_peer(list);
    directory.set_link(2, Some("http://h:2"));
    assert!(*is_needed.borrow());
}

#[test]
fn the_next_start_keeps_the_former_url_until_every_peer_has_followed() {
    let directory = directory();
    let listed = "http://h:1";
    let former_at = |own: &str| directory.known_urls().former_url(|url| url != own);
    directory.set_former_url(FORMER.to_owned(), false);
    directory.note_stream_from(2, Some(listed.to_owned()), false);
    assert_eq!(former_at(listed).as_deref(), Some(FORMER));
    assert_eq!(former_at("http://next:1").as_deref(), Some(listed));
    directory.note_stream_from(3, Some(listed.to_owned()), false);
    assert_eq!(former_at(listed), None);
}
