//! Rules for membership changes, as pure functions over [`Members`].
//!
//! Each function takes the current members. It returns the outcome of the command, which is
//! deterministic, and the new members if anything changes.

use prost::Message;
use raft::eraftpb::ConfState;
use sha2::{Digest, Sha256};

use crate::proto::{
    AddMember, BindIncarnation, FoundingRecord, Member, Members, Outcome, PublishMember,
    SetClientUrl, SetDowngrade, SetPeerUrl, Unit, command::Op, outcome, split_urls,
};

/// Outcome of a command, and the new members if they change.
pub(super) type Decision = (Outcome, Option<Members>);

/// Number of bits in a cluster id. Every JSON reader can represent 53 bits without rounding.
const CLUSTER_ID_BITS: u32 = 53;

/// Returns the cluster id: the first bits of the SHA-256 of the founding record, with its founders
/// sorted by id. It is never 0, which means "no cluster".
pub fn cluster_id(founding: &FoundingRecord) -> u64 {
    let mut sorted = founding.clone();
    sorted.founders.sort_by_key(|founder| founder.id);
    let digest: [u8; 32] = Sha256::digest(sorted.encode_to_vec()).into();
    let [a, b, c, d, e, f, g, h, ..] = digest;
    let first = u64::from_be_bytes([a, b, c, d, e, f, g, h]);
    (first >> (u64::BITS - CLUSTER_ID_BITS)).max(1)
}

/// Returns the members of a newly bootstrapped cluster: all are voters, and all have their
/// incarnation bound.
pub fn founding_members(founding: &FoundingRecord) -> Members {
    let mut members: Vec<Member> = founding
        .founders
        .iter()
        .map(|founder| Member {
            id: founder.id,
            peer_url: founder.peer_url.clone(),
            incarnation: founder.incarnation,
            ..Member::default()
        })
        .collect();
    members.sort_by_key(|member| member.id);
    Members { cluster_id: cluster_id(founding), members, ..Members::default() }
}

/// Returns the raft configuration of these members, sorted by id.
pub fn conf_state(members: &Members) -> ConfState {
    let ids = |learner: bool| -> Vec<u64> {
        let of_kind = members.members.iter().filter(|member| member.learner == learner);
        of_kind.map(|member| member.id).collect()
    };
    ConfState::from((ids(false), ids(true)))
}

/// Returns the member with this id.
pub fn member(members: &Members, id: u64) -> Option<&Member> {
    members.members.iter().find(|member| member.id == id)
}

/// Returns the voters after a change, or `None` if the voters stay the same.
pub fn voters_after(members: &Members, change: &Op) -> Option<Vec<u64>> {
    let (_, after) = match change {
        Op::PromoteMember(change) => promote(members, change.id),
        Op::RemoveMember(change) => remove(members, change.id),
        // A new member starts as a learner.
        _ => return None,
    };
    let after = conf_state(&after?).voters;
    (after != conf_state(members).voters).then_some(after)
}

/// Adds a learner. The call is idempotent for the same id and URL.
pub(super) fn add(members: &Members, add: &AddMember) -> Decision {
    let AddMember { id, peer_url, promote_when_caught_up, more_peer_urls } = add;
    if *id == 0 {
        return conflict("a member's id is at least 1");
    }
    if let Some(present) = member(members, *id) {
        return if present.peer_url == *peer_url && present.more_peer_urls == *more_peer_urls {
            unchanged(present)
        } else {
            conflict(format!("id {id} is in use by the member at {}", present.peer_url))
        };
    }
    if members.removed_ids.binary_search(id).is_ok() {
        return conflict(format!("id {id} was used before; ids are never reused"));
    }
    if let Some(why) = url_in_use(members, *id, peer_url, more_peer_urls) {
        return conflict(why);
    }
    let added = Member {
        id: *id,
        peer_url: peer_url.clone(),
        more_peer_urls: more_peer_urls.clone(),
        learner: true,
        promote_when_caught_up: *promote_when_caught_up,
        ..Member::default()
    };
    let mut after = members.clone();
    let place = after.members.partition_point(|member| member.id < *id);
    after.members.insert(place, added.clone());
    (took_effect(added), Some(after))
}

/// Promotes a learner that has started to a voter. Only the leader knows whether the learner has
/// caught up, and checks it before it proposes the promotion.
pub(super) fn promote(members: &Members, id: u64) -> Decision {
    let Some(present) = member(members, id) else { return not_found(id) };
    if !present.learner {
        return unchanged(present);
    }
    if present.incarnation == 0 {
        return conflict(format!("member {id} has not started yet"));
    }
    update(members, id, |member| {
        member.learner = false;
        member.promote_when_caught_up = false;
    })
}

/// Removes a member; its id can never be used again.
pub(super) fn remove(members: &Members, id: u64) -> Decision {
    let Some(present) = member(members, id) else { return not_found(id) };
    let voters = members.voters().count();
    if !present.learner && voters == 1 {
        return conflict(format!("member {id} is the last voter"));
    }
    let mut after = members.clone();
    after.members.retain(|member| member.id != id);
    let place = after.removed_ids.partition_point(|removed| *removed < id);
    after.removed_ids.insert(place, id);
    (took_effect(present.clone()), Some(after))
}

/// Binds an incarnation to a member that has none.
pub(super) fn bind_incarnation(members: &Members, bind: &BindIncarnation) -> Decision {
    let BindIncarnation { id, incarnation } = *bind;
    let Some(present) = member(members, id) else { return not_found(id) };
    if incarnation == 0 {
        return conflict("an incarnation is at least 1");
    }
    if present.incarnation == incarnation {
        return unchanged(present);
    }
    if present.incarnation != 0 {
        return conflict(format!(
            "id {id} is bound to another incarnation: its data is gone; \
             remove member {id} and add it again under a new id"
        ));
    }
    update(members, id, |member| member.incarnation = incarnation)
}

/// Sets the address at which clients reach a member.
pub(super) fn set_client_url(members: &Members, set: &SetClientUrl) -> Decision {
    let Some(present) = member(members, set.id) else { return not_found(set.id) };
    if present.client_url == set.client_url {
        return unchanged(present);
    }
    update(members, set.id, |member| {
        member.client_url.clone_from(&set.client_url);
        member.more_client_urls.clear();
    })
}

/// Sets the name of a member and all its client URLs.
pub(super) fn publish(members: &Members, publish: &PublishMember) -> Decision {
    update(members, publish.id, |member| {
        member.name.clone_from(&publish.name);
        (member.client_url, member.more_client_urls) = split_urls(&publish.client_urls);
    })
}

/// Enables or cancels a downgrade.
pub(super) fn set_downgrade(members: &Members, set: &SetDowngrade) -> Decision {
    let after = Members { downgrade_to: set.target.clone(), ..members.clone() };
    (super::answer(outcome::Result::Done(Unit {})), Some(after))
}

/// Sets the addresses at which other members reach a member.
pub(super) fn set_peer_url(members: &Members, set: &SetPeerUrl) -> Decision {
    let Some(present) = member(members, set.id) else { return not_found(set.id) };
    if present.peer_url == set.peer_url && present.more_peer_urls == set.more_peer_urls {
        return unchanged(present);
    }
    if let Some(why) = url_in_use(members, set.id, &set.peer_url, &set.more_peer_urls) {
        return conflict(why);
    }
    update(members, set.id, |member| {
        member.peer_url.clone_from(&set.peer_url);
        member.more_peer_urls.clone_from(&set.more_peer_urls);
    })
}

/// Refuses a command that conflicts with the current members.
pub(super) fn conflict(why: impl Into<String>) -> Decision {
    (Outcome { result: Some(outcome::Result::Conflict(why.into())), ..Outcome::default() }, None)
}

fn not_found(id: u64) -> Decision {
    (Outcome { result: Some(outcome::Result::MemberNotFound(id)), ..Outcome::default() }, None)
}

fn unchanged(member: &Member) -> Decision {
    (took_effect(member.clone()), None)
}

fn took_effect(member: Member) -> Outcome {
    Outcome { result: Some(outcome::Result::Member(member)), ..Outcome::default() }
}

/// Returns the conflict if a member other than `id` has one of these peer URLs.
fn url_in_use(members: &Members, id: u64, first: &String, more: &[String]) -> Option<String> {
    [first].into_iter().chain(more).find_map(|url| {
        let mut others = members.members.iter().filter(|member| member.id != id);
        let owner = others.find(|it| it.peer_url == *url || it.more_peer_urls.contains(url))?;
        Some(format!("{url} is in use by member {}", owner.id))
    })
}

/// Changes one member, which must exist.
fn update(members: &Members, id: u64, change: impl FnOnce(&mut Member)) -> Decision {
    let mut after = members.clone();
    let Some(member) = after.members.iter_mut().find(|member| member.id == id) else {
        return not_found(id);
    };
    change(member);
    let changed = member.clone();
    (took_effect(changed), Some(after))
}
