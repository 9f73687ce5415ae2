//! Tests that the term history and a leader's first entry keep their encoding.

use std::fs;

use metastore::raftlog::{FOUNDING_POSITION, TermHistory};
use protobuf::Message as _;
use raft::eraftpb::Entry;

use super::{
    messages::{hex, unhex},
    root,
};

#[test]
fn the_term_history_is_encoded_as_in_the_fixture_of_its_version() {
    let fixture = fs::read_to_string(root().join("term-history-1.txt")).expect("the fixture");
    let stored = |name: &str| fixture.lines().find_map(|line| line.strip_prefix(name)).expect(name);

    // The leader of term 2 wrote no nonce.
    let unsigned = Entry { index: 2, term: 2, ..Entry::default() };
    let mut signed = Entry { index: 3, term: 6, ..Entry::default() };
    TermHistory::sign(&mut signed, 0x0102_0304_0506_0708);
    assert_eq!(hex(&signed.write_to_bytes().expect("encodable")), stored("first entry: "));

    let mut history = TermHistory::default().up_to(FOUNDING_POSITION);
    history.append(&[unsigned, signed]);
    history.commit_to(500);
    assert_eq!(hex(&history.encode(0)), stored("history: "));
    assert_eq!(TermHistory::decode(&unhex(stored("history: "))), Some(history));
}
