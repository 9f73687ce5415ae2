//! Samples of members, with their names and further URLs, and of a downgrade.

use metastore::{
    machine::{self, command},
    proto::{
        AddMember, Command, Member, Members, PublishMember, SetDowngrade, SetPeerUrl, command::Op,
    },
};

use super::samples::{Sample, message};

fn more() -> Vec<String> {
    vec!["http://b:1".to_owned(), "unix://c:1".to_owned()]
}

/// Returns members with only the fields of the first format.
pub fn members() -> Members {
    let first = Member {
        id: 1,
        peer_url: "http://127.0.0.1:12379".to_owned(),
        client_url: "http://127.0.0.1:12380".to_owned(),
        incarnation: 99,
        ..Member::default()
    };
    let second = Member {
        id: 2,
        peer_url: "http://127.0.0.1:22379".to_owned(),
        learner: true,
        promote_when_caught_up: true,
        ..Member::default()
    };
    Members {
        cluster_id: 7,
        members: vec![first, second],
        removed_ids: vec![3, 400],
        ..Members::default()
    }
}

pub fn commands() -> Vec<(&'static str, Op)> {
    let (id, url) = (u64::MAX, || "http://a:1".to_owned());
    let add = AddMember { id, peer_url: url(), more_peer_urls: more(), ..AddMember::default() };
    let set = SetPeerUrl { id, peer_url: url(), more_peer_urls: more() };
    let publish = PublishMember { id, name: "m1".to_owned(), client_urls: more() };
    vec![
        ("add_member with several URLs", Op::AddMember(add)),
        ("set_peer_url with several URLs", Op::SetPeerUrl(set)),
        ("publish_member", Op::PublishMember(publish)),
        ("set_downgrade", Op::SetDowngrade(SetDowngrade { target: "3.6.0".to_owned() })),
    ]
}

pub fn record() -> Sample {
    let members = vec![Member {
        name: "m1".to_owned(),
        more_peer_urls: more(),
        more_client_urls: vec!["http://b:2".to_owned()],
        ..Member::default()
    }];
    let members = Members { members, downgrade_to: "3.6.0".to_owned(), ..Members::default() };
    message("Members with names", machine::with_origin(members, b"hash"))
}

#[test]
fn members_of_protocol_6_never_get_these_commands() {
    for (name, op) in commands() {
        assert_eq!(
            command::version_of(&Command { op: Some(op), ..Command::default() }),
            7,
            "{name}"
        );
    }
}
