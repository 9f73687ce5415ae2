//! Handles cluster membership under `/-/members`, and leadership transfer under `/-/leader`.

use axum::{
    body::Body,
    http::{StatusCode, request::Parts},
    response::Response,
};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    Api, options,
    refusal::{Refusal, from_json, json},
    response::bodiless,
    target::member_id,
};
use crate::{
    config::{normalize_peer_url, start_command},
    proto::{
        AddMember, Member, Members, Outcome, PromoteMember, RemoveMember, SetPeerUrl, command::Op,
        outcome::Result as Is,
    },
};

/// Maximum size of a membership request in bytes: an id and a URL, with room to spare.
const MAX_BODY_BYTES: u64 = 64 << 10;

#[derive(Serialize)]
struct MemberList<'a> {
    cluster_id: u64,
    members: Vec<MemberView<'a>>,
}

/// Member as shown to clients.
#[derive(Serialize)]
struct MemberView<'a> {
    id: u64,
    peer_url: &'a str,
    client_url: &'a str,
    learner: bool,
    #[serde(skip_serializing_if = "str::is_empty")]
    name: &'a str,
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    more_peer_urls: &'a [String],
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    more_client_urls: &'a [String],
}

impl<'a> From<&'a Member> for MemberView<'a> {
    fn from(member: &'a Member) -> Self {
        Self {
            id: member.id,
            peer_url: &member.peer_url,
            client_url: &member.client_url,
            learner: member.learner,
            name: &member.name,
            more_peer_urls: &member.more_peer_urls,
            more_client_urls: &member.more_client_urls,
        }
    }
}

/// Response to the addition of a member.
#[derive(Serialize)]
struct AddedMember<'a> {
    #[serde(flatten)]
    member: MemberView<'a>,
    /// Command that starts the new member.
    start: String,
}

#[derive(Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
struct NewMember {
    id: u64,
    peer_url: String,
    /// Whether the member stays a learner until it is promoted manually.
    #[serde(default)]
    learner: bool,
}

#[derive(Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
struct NewPeerUrl {
    peer_url: String,
}

/// GET /-/members: lists the members from this node's own state, so that it works without a quorum.
pub(super) fn list(api: &Api, head: &Parts) -> Result<Response, Refusal> {
    options::none(head.uri.query())?;
    let members = api.handle.members();
    let list = MemberList {
        cluster_id: members.cluster_id,
        members: members.members.iter().map(MemberView::from).collect(),
    };
    Ok(json(StatusCode::OK, &list))
}

/// POST /-/members
pub(super) async fn add(api: &Api, head: &Parts, body: Body) -> Result<Response, Refusal> {
    options::none(head.uri.query())?;
    let body = api.bodies.read(head, body, MAX_BODY_BYTES).await?;
    let new: NewMember = from_json(&body.bytes, "{\"id\":4,\"peer_url\":\"http://host:port\"}")?;
    let member = submit_new(api, new).await?;
    // The member is added, so a node that has begun to stop must not answer with a refusal.
    let replication = api.handle.standby_status().unwrap_or_default().replication;
    let follow = replication.unwrap_or_default().follow_option();
    let start = start_command(member.id, &with(&api.handle.members(), &member)) + &follow;
    Ok(json(StatusCode::CREATED, &AddedMember { member: MemberView::from(&member), start }))
}

/// POST /{member id}: adds a member, with its peer URL as body, as in etcd's raftexample.
pub(super) async fn add_by_url(
    api: &Api,
    key: &Bytes,
    head: &Parts,
    body: Body,
) -> Result<Response, Refusal> {
    options::none(head.uri.query())?;
    let id = member_id(&String::from_utf8_lossy(key))?;
    let body = api.bodies.read(head, body, MAX_BODY_BYTES).await?;
    let peer_url = String::from_utf8_lossy(body.bytes.trim_ascii()).into_owned();
    if !peer_url.contains("://") {
        return Err(Refusal::bad_request(
            "invalid_peer_url",
            format!("POST /{id} adds a member, by its peer URL as body; write a key with PUT"),
        ));
    }
    submit_new(api, NewMember { id, peer_url, learner: false }).await?;
    Ok(bodiless(StatusCode::NO_CONTENT))
}

/// PUT /-/members/{id}
pub(super) async fn set_peer_url(
    api: &Api,
    id: u64,
    head: &Parts,
    body: Body,
) -> Result<Response, Refusal> {
    options::none(head.uri.query())?;
    let body = api.bodies.read(head, body, MAX_BODY_BYTES).await?;
    let NewPeerUrl { peer_url } = from_json(&body.bytes, "{\"peer_url\":\"http://host:port\"}")?;
    let peer_url = normalized(&peer_url)?;
    changed(
        api.submit_as_admin(Op::SetPeerUrl(SetPeerUrl {
            id,
            peer_url,
            more_peer_urls: Vec::new(),
        }))
        .await?,
    )?;
    Ok(bodiless(StatusCode::NO_CONTENT))
}

/// DELETE /-/members/{id}
pub(super) async fn remove(api: &Api, id: u64, head: &Parts) -> Result<Response, Refusal> {
    options::none(head.uri.query())?;
    changed(api.submit_as_admin(Op::RemoveMember(RemoveMember { id })).await?)?;
    Ok(bodiless(StatusCode::NO_CONTENT))
}

/// POST /-/members/{id}/promote
pub(super) async fn promote(api: &Api, id: u64, head: &Parts) -> Result<Response, Refusal> {
    options::none(head.uri.query())?;
    changed(api.submit_as_admin(Op::PromoteMember(PromoteMember { id })).await?)?;
    Ok(bodiless(StatusCode::NO_CONTENT))
}

/// POST /-/leader/{id}: transfers leadership. Answers once that member is the leader.
pub(super) async fn transfer_leader(api: &Api, id: u64, head: &Parts) -> Result<Response, Refusal> {
    options::none(head.uri.query())?;
    api.confirm_admin().await?;
    api.handle.transfer_leader(id).await?;
    Ok(bodiless(StatusCode::NO_CONTENT))
}

async fn submit_new(api: &Api, new: NewMember) -> Result<Member, Refusal> {
    if new.id == 0 {
        return Err(Refusal::bad_request("invalid_member_id", "member ids start at 1"));
    }
    let add = AddMember {
        id: new.id,
        peer_url: normalized(&new.peer_url)?,
        promote_when_caught_up: !new.learner,
        more_peer_urls: Vec::new(),
    };
    changed(api.submit_as_admin(Op::AddMember(add)).await?)
}

/// Returns the members including `added`, which this node may not have applied yet.
fn with(members: &Members, added: &Member) -> Members {
    let mut members = members.clone();
    members.members.retain(|member| member.id != added.id);
    members.members.push(added.clone());
    members.members.sort_by_key(|member| member.id);
    members
}

fn normalized(peer_url: &str) -> Result<String, Refusal> {
    normalize_peer_url(peer_url).map_err(|why| Refusal::bad_request("invalid_peer_url", why))
}

/// Returns the member that a successful change was about.
fn changed(outcome: Outcome) -> Result<Member, Refusal> {
    match outcome.result {
        Some(Is::Member(member)) => Ok(member),
        Some(Is::MemberNotFound(id)) => Err(Refusal::member_not_found(id)),
        Some(Is::Conflict(why)) => Err(Refusal::conflict(why)),
        other => Err(Refusal::unexpected(other)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn new_member(body: &str) -> Result<NewMember, Refusal> {
        from_json(body.as_bytes(), "an example")
    }

    #[test]
    fn a_new_member_becomes_a_voter_unless_added_as_a_learner() {
        assert_eq!(
            new_member(r#"{"peer_url":"http://h:1","id":4}"#),
            Ok(NewMember { id: 4, peer_url: "http://h:1".into(), learner: false })
        );
        let learner = new_member(r#"{"id":4,"peer_url":"http://h:1","learner":true}"#);
        assert!(learner.expect("well-formed").learner);
    }

    #[test]
    fn malformed_json_is_refused() {
        for body in [
            "",
            "null",
            "[]",
            "{}",
            "{",
            r#"{"id":4}"#,
            r#"{"id":"4","peer_url":"http://h:1"}"#,
            r#"{"id":-4,"peer_url":"http://h:1"}"#,
            r#"{"id":4.5,"peer_url":"http://h:1"}"#,
            r#"{"id":18446744073709551616,"peer_url":"http://h:1"}"#,
            r#"{"id":4,"peer_url":"http://h:1","voter":true}"#,
            r#"{"id":4,"id":4,"peer_url":"http://h:1"}"#,
            r#"{"id":4,"peer_url":"http://h:1","learner":"no"}"#,
            r#"{"id":4,"peer_url":"http://h:1"} x"#,
            "{\"id\":4,\"peer_url\":\"http://h:1\u{0}",
        ] {
            let refusal = new_member(body).expect_err(body);
            assert_eq!(
                (refusal.status().as_u16(), refusal.code()),
                (400, "invalid_json"),
                "{body}"
            );
        }
    }

    #[test]
    fn outcomes_map_to_http_statuses() {
        let status = |result| {
            changed(Outcome { result: Some(result), ..Outcome::default() })
                .map_err(|refusal| refusal.status().as_u16())
        };
        let member = Member { id: 4, ..Member::default() };
        assert_eq!(status(Is::Member(member.clone())), Ok(member));
        assert_eq!(status(Is::MemberNotFound(4)), Err(404));
        assert_eq!(status(Is::Conflict("it lags".into())), Err(409));
        assert_eq!(status(Is::Revision(4)), Err(500));
    }
}
