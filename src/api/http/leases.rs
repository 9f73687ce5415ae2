//! Handles leases under `/-/leases`. Keys attached to a lease are deleted when it expires.

use axum::{
    body::Body,
    http::{StatusCode, request::Parts},
    response::Response,
};
use serde::{Deserialize, Deserializer, Serialize, de::Error as _};

use super::{
    Api, check_needs, options,
    pair::Key,
    refusal::{Refusal, from_json, json},
    response::bodiless,
    target::Needs,
};
use crate::{
    api::admission::Admission,
    machine::Right,
    proto::{
        Caller, GrantLease, LeaseTime, Refused, RevokeLease, command::Op, outcome::Result as Is,
    },
};

/// Maximum TTL of a lease in seconds, as in etcd.
pub(super) const MAX_TTL_S: i64 = 9_000_000_000;

/// Maximum lease id that this node chooses. Clients that parse JSON numbers as floating point still
/// read it exactly.
const MAX_RANDOM_ID: i64 = (1 << 53) - 1;

/// Maximum size of a grant request in bytes: two numbers, with room to spare.
const MAX_BODY_BYTES: u64 = 4 << 10;

/// Maximum number of random lease ids to try, in case an id is already taken.
const GRANT_TRIES: usize = 3;

const EXAMPLE: &str = "{\"ttl\":60}, with \"id\" to choose the lease's id";

#[derive(Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
struct NewLease {
    /// TTL in seconds.
    ttl: i64,
    #[serde(default, deserialize_with = "number_or_text")]
    id: Option<i64>,
}

/// Parses an id that is a number, or a number as a string.
fn number_or_text<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<i64>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Given {
        Number(i64),
        Text(String),
    }
    match Option::deserialize(deserializer)? {
        None => Ok(None),
        Some(Given::Number(id)) => Ok(Some(id)),
        Some(Given::Text(id)) => id.parse().map(Some).map_err(D::Error::custom),
    }
}

impl NewLease {
    fn parse(body: &[u8]) -> Result<Self, Refusal> {
        let new: Self = from_json(body, EXAMPLE)?;
        if !(1..=MAX_TTL_S).contains(&new.ttl) {
            return Err(Refusal::bad_request(
                "invalid_ttl",
                format!("ttl is {}; give seconds, from 1 to {MAX_TTL_S}", new.ttl),
            ));
        }
        if new.id == Some(0) {
            return Err(Refusal::bad_request(
                "invalid_lease_id",
                "a lease id cannot be 0; leave id out to get a random one",
            ));
        }
        Ok(new)
    }
}

#[derive(Serialize)]
struct LeaseView {
    id: i64,
    /// Granted TTL in seconds.
    ttl: i64,
}

#[derive(Serialize)]
struct LeaseTimeView<'a> {
    id: i64,
    ttl: i64,
    /// Remaining TTL in seconds.
    remaining: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    keys: Option<Vec<Key<'a>>>,
}

/// Returns a random lease id, which is unlikely to be taken.
pub(super) fn random_id() -> i64 {
    rand::random_range(1..=MAX_RANDOM_ID)
}

/// Returns the TTL to grant when a client asks for `ttl_s` seconds. It has a minimum, because a
/// shorter lease could expire during an election.
pub(super) fn at_least(api: &Api, ttl_s: i64) -> i64 {
    ttl_s.max(api.handle.min_lease_ttl_s())
}

/// POST /-/leases
pub(super) async fn grant(api: &Api, head: &Parts, body: Body) -> Result<Response, Refusal> {
    options::none(head.uri.query())?;
    let body = api.bodies.read(head, body, MAX_BODY_BYTES).await?;
    let new = NewLease::parse(&body.bytes)?;
    let ttl_s = at_least(api, new.ttl);
    let mut tries = if new.id.is_some() { 1 } else { GRANT_TRIES };
    loop {
        tries -= 1;
        let id = new.id.unwrap_or_else(random_id);
        let outcome = api.submit(Op::GrantLease(GrantLease { id, ttl_s })).await?;
        match outcome.result {
            Some(Is::Lease(lease)) => {
                let view = LeaseView { id: lease.id, ttl: lease.ttl_s };
                return Ok(json(StatusCode::CREATED, &view));
            }
            Some(Is::Refused(why)) if tries > 0 && why == i32::from(Refused::LeaseExists) => {}
            other => return Err(Refusal::unexpected(other)),
        }
    }
}

/// GET /-/leases
pub(super) async fn list(api: &Api, head: &Parts) -> Result<Response, Refusal> {
    #[derive(Serialize)]
    struct List {
        leases: Vec<LeaseView>,
    }
    options::none(head.uri.query())?;
    let view = api.handle.read().await?;
    let requester = api.requester.clone();
    let read = move |_| {
        Ok(requester.list_leases(&view)?.map(|leases| {
            let leases = leases.iter().map(|lease| LeaseView { id: lease.id, ttl: lease.ttl_s });
            json(StatusCode::OK, &List { leases: leases.collect() })
        }))
    };
    api.read_and_keep(read).await
}

/// GET /-/leases/{id}
pub(super) async fn get(api: &Api, id: i64, head: &Parts) -> Result<Response, Refusal> {
    options::none(head.uri.query())?;
    let time = known(id, api.handle.lease_time(id).await?)?;
    let view = api.handle.read().await?;
    let requester = api.requester.clone();
    let read = move |_| {
        let keys = view.lease_keys(id)?;
        if let Err(refused) = requester.may_see(view.auth(), &keys) {
            return Ok(Err(refused));
        }
        let keys = keys.iter().map(|key| Key(key)).collect();
        Ok(Ok(json(StatusCode::OK, &time_view(id, &time, Some(keys)))))
    };
    let answer = api.read_and_keep(read).await?;
    // The lease may have ended, with its keys, since the leader told its time.
    match api.handle.view()?.lease(id).map_err(|fatal| api.fail(fatal))? {
        Some(_) => Ok(answer),
        None => Err(Refusal::lease_not_found(id)),
    }
}

/// POST /-/leases/{id}/keepalive
pub(super) async fn keep_alive(api: &Api, id: i64, head: &Parts) -> Result<Response, Refusal> {
    options::none(head.uri.query())?;
    let permit = || check_renewer(api, id, head);
    let time = known(id, api.handle.keep_lease_alive_for(id, permit).await??)?;
    Ok(json(StatusCode::OK, &time_view(id, &time, None)))
}

/// Returns the user of a renewal, by the users that this member knows now.
async fn check_renewer(api: &Api, id: i64, head: &Parts) -> Result<Option<Caller>, Refusal> {
    let mut admission = Admission::of(&head.extensions).clone();
    admission.refresh(&api.identities).await;
    let view = api.handle.view()?;
    check_needs(api, Needs::User, &admission)?;
    let requester = admission.requester;
    requester.check_lease(&view, Right::Write, id).map_err(|fatal| api.fail(fatal))??;
    Ok(requester.caller())
}

/// DELETE /-/leases/{id}
pub(super) async fn revoke(api: &Api, id: i64, head: &Parts) -> Result<Response, Refusal> {
    options::none(head.uri.query())?;
    let outcome = api.submit(Op::RevokeLease(RevokeLease { id })).await?;
    match outcome.result {
        Some(Is::Done(_)) => Ok(bodiless(StatusCode::NO_CONTENT)),
        Some(Is::Refused(why)) if why == i32::from(Refused::LeaseNotFound) => {
            Err(Refusal::lease_not_found(id))
        }
        other => Err(Refusal::unexpected(other)),
    }
}

fn known(id: i64, time: LeaseTime) -> Result<LeaseTime, Refusal> {
    if time.exists { Ok(time) } else { Err(Refusal::lease_not_found(id)) }
}

fn time_view<'a>(id: i64, time: &LeaseTime, keys: Option<Vec<Key<'a>>>) -> LeaseTimeView<'a> {
    LeaseTimeView { id, ttl: time.granted_ttl_s, remaining: time.remaining_s, keys }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_grants_are_refused() {
        let parse = |body: &str| NewLease::parse(body.as_bytes()).map_err(|refusal| refusal.code());
        assert_eq!(parse(r#"{"ttl":60}"#), Ok(NewLease { ttl: 60, id: None }));
        let chosen = r#"{"id":-9223372036854775808,"ttl":9000000000}"#;
        assert_eq!(parse(chosen), Ok(NewLease { ttl: MAX_TTL_S, id: Some(i64::MIN) }));
        let text = r#"{"ttl":60,"id":"7587861023298500123"}"#;
        assert_eq!(parse(text), Ok(NewLease { ttl: 60, id: Some(7_587_861_023_298_500_123) }));
        for (body, code) in [
            ("", "invalid_json"),
            ("{}", "invalid_json"),
            (r#"{"ttl":"60"}"#, "invalid_json"),
            (r#"{"ttl":1.5}"#, "invalid_json"),
            (r#"{"TTL":60}"#, "invalid_json"),
            (r#"{"ttl":60,"id":9223372036854775808}"#, "invalid_json"),
            (r#"{"ttl":0}"#, "invalid_ttl"),
            (r#"{"ttl":-1}"#, "invalid_ttl"),
            (r#"{"ttl":9000000001}"#, "invalid_ttl"),
            (r#"{"ttl":60,"id":0}"#, "invalid_lease_id"),
            (r#"{"ttl":60,"id":"0"}"#, "invalid_lease_id"),
            (r#"{"ttl":60,"id":"x"}"#, "invalid_json"),
            (r#"{"ttl":60,"id":1.5}"#, "invalid_json"),
        ] {
            assert_eq!(parse(body), Err(code), "{body}");
        }
    }

    #[test]
    fn random_ids_are_positive_and_exact_as_floating_point() {
        for _ in 0..1_000 {
            let id = random_id();
            assert!((1..1 << 53).contains(&id), "{id}");
        }
    }
}
