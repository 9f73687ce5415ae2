//! Handles the endpoints for operators and probes: status, health, metrics, hash and compaction.

use std::fmt::Write;

use axum::{
    body::Body,
    http::{HeaderValue, StatusCode, header::CONTENT_TYPE, request::Parts},
    response::Response,
};
use serde::{Deserialize, Serialize};

use super::{
    Api, options,
    refusal::{Refusal, from_json, json},
    response::{REVISION, bodiless},
    scrape::{self, Form},
    target::Operation,
    times, ui, user,
};
use crate::{
    metrics::NodeStatus,
    node::Overview,
    proto::{Compact, command::Op, etcdserverpb::AlarmMember, outcome::Result as Is},
    storage::rocks::bulk_read,
};

/// Maximum size of a compaction request in bytes: a number, with room to spare.
const MAX_COMPACT_BYTES: u64 = 4 << 10;

pub(super) async fn answer(
    api: &Api,
    operation: Operation,
    head: &Parts,
) -> Result<Response, Refusal> {
    options::none(head.uri.query())?;
    match operation {
        Operation::Status => Ok(status(api)),
        // Boxed, so that it does not enlarge the future of every request.
        Operation::Cluster => Box::pin(cluster(api)).await,
        Operation::OpenApi => Ok(text("application/json", include_str!("openapi.json"))),
        Operation::User => Ok(user::answer(api)),
        Operation::Ui => Ok(ui::page()),
        Operation::Health => Ok(health(api).await),
        // Any response proves that the process is alive.
        Operation::Livez => Ok(text("text/plain; charset=utf-8", "ok\n")),
        Operation::Readyz => match api.handle.is_ready().await {
            Ok(()) => Ok(text("text/plain; charset=utf-8", "ok\n")),
            Err(why) => Err(Refusal::unavailable(format!("not ready: {why}"))),
        },
        Operation::Metrics => Ok(scrape::answer(api, &head.headers, Form::OpenMetrics)),
        Operation::Hash => hash(api).await,
    }
}

pub(super) fn text(content_type: &'static str, body: impl Into<Body>) -> Response {
    let mut response = Response::new(body.into());
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

#[derive(Serialize)]
struct StatusView {
    #[serde(flatten)]
    status: NodeStatus,
    alarms: Vec<AlarmView>,
}

#[derive(Serialize)]
struct AlarmView {
    member: u64,
    /// `corrupt` or `nospace`.
    alarm: String,
}

fn status(api: &Api) -> Response {
    let status = api.handle.status();
    let alarm = |raised: &AlarmMember| AlarmView {
        member: raised.member_id,
        alarm: raised.alarm().as_str_name().to_ascii_lowercase(),
    };
    let view =
        StatusView { status, alarms: api.handle.alarms().alarms.iter().map(alarm).collect() };
    json(StatusCode::OK, &view)
}

/// Returns the state of all members, and the size of the store as this one has it.
async fn cluster(api: &Api) -> Result<Response, Refusal> {
    #[derive(Serialize)]
    struct ClusterView {
        #[serde(flatten)]
        overview: Overview,
        keys: Option<u64>,
        store_bytes: Option<u64>,
        quota_bytes: Option<u64>,
    }
    let (overview, keys) = tokio::join!(api.handle.overview(&api.metrics), scrape::key_count(api));
    let store_bytes = api.handle.state_size_bytes().ok();
    let quota_bytes = Some(api.quota_bytes).filter(|&quota| quota > 0);
    Ok(json(StatusCode::OK, &ClusterView { overview: overview?, keys, store_bytes, quota_bytes }))
}

/// Returns the health in the form that probes for etcd expect, with `health` as a string.
async fn health(api: &Api) -> Response {
    #[derive(Serialize)]
    struct Health {
        health: &'static str,
        #[serde(skip_serializing_if = "Option::is_none")]
        reason: Option<String>,
    }
    match api.handle.is_ready().await {
        Ok(()) => json(StatusCode::OK, &Health { health: "true", reason: None }),
        Err(why) => {
            json(StatusCode::SERVICE_UNAVAILABLE, &Health { health: "false", reason: Some(why) })
        }
    }
}

/// Hashes the state that this node has applied. Members at the same applied index have the same
/// hash.
async fn hash(api: &Api) -> Result<Response, Refusal> {
    #[derive(Serialize)]
    struct HashView {
        applied_index: u64,
        revision: u64,
        hash: String,
    }
    let permit = api.hashing.clone().try_acquire_owned().map_err(|_| {
        Refusal::overloaded("another hash is being computed; retry when it is done")
    })?;
    // Also works on a member that must not serve, because operators use the hash to examine it.
    let view = api.handle.examine()?;
    let hashing = move || {
        // Held by the hashing itself, not by the request, which the client may abandon.
        let _permit = permit;
        bulk_read(|| view.hash())
    };
    let hash = api.read_aside(hashing).await?;
    let view = HashView {
        applied_index: hash.position.index,
        revision: hash.revision,
        hash: hash.hash.iter().fold(String::with_capacity(64), |mut hex, byte| {
            let _ = write!(hex, "{byte:02x}");
            hex
        }),
    };
    Ok(json(StatusCode::OK, &view))
}

#[derive(Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
struct Compaction {
    revision: Option<u64>,
    at: Option<String>,
}

/// POST /-/compact: compacts the history before a revision.
pub(super) async fn compact(api: &Api, head: &Parts, body: Body) -> Result<Response, Refusal> {
    options::none(head.uri.query())?;
    let body = api.bodies.read(head, body, MAX_COMPACT_BYTES).await?;
    let revision = match from_json(&body.bytes, "{\"revision\":1000}")? {
        Compaction { revision: Some(revision), at: None } => revision,
        Compaction { revision: None, at: Some(text) } => {
            let time = times::parse("at", &text)?;
            api.confirm_admin().await?;
            times::revision_at(api, &api.handle.read_keys().await?, time).await?.unsigned_abs()
        }
        _ => {
            let message = r#"give revision or at, like {"revision":1000} or {"at":"1h"}"#;
            return Err(Refusal::bad_request("invalid_json", message));
        }
    };
    if revision == 0 {
        return Err(Refusal::bad_request(
            "invalid_revision",
            "revisions start at 1; GET /-/status names the newest",
        ));
    }
    let outcome = api.submit_as_admin(Op::Compact(Compact { revision })).await?;
    match outcome.result {
        Some(Is::Done(_)) => {
            let mut response = bodiless(StatusCode::NO_CONTENT);
            response.headers_mut().insert(REVISION, HeaderValue::from(outcome.store_revision));
            Ok(response)
        }
        other => Err(Refusal::unexpected(other)),
    }
}
