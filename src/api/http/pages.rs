//! Serves etcd's HTTP endpoints: `/version`, `/health`, `/livez`, `/readyz` and `/metrics`.
//!
//! Many tools request these from an etcd before they do anything else. Here every path is a key,
//! and a key takes precedence: an endpoint is served only if no key has its name. Probes need an
//! answer even without a quorum. The check for a key that this node has not seen yet therefore has
//! a short timeout.
//!
//! A member that was started as etcd reserves the paths instead, and `/debug/vars`. They need no user.
//! A key of such a name is reached with a percent-encoded letter, as in `/%68ealth`.

use std::time::Duration;

use axum::{
    http::{Method, StatusCode, request::Parts},
    response::Response,
};
use bytes::Bytes;
use serde::Serialize;
use tokio::time::timeout;

use super::{
    Api, RouteLabel, keys,
    operations::text,
    refusal::{Refusal, json},
    scrape,
    target::decode,
};
use crate::{
    api::etcd::{ETCD_VERSION, cluster_version, status},
    error::Rejected,
    metrics::max_open_files,
    proto::etcdserverpb::{AlarmMember, AlarmType},
};

/// Timeout of the linearizable read that looks for a key which this node has not seen.
const TIMEOUT: Duration = Duration::from_millis(250);

const PLAIN_TEXT: &str = "text/plain; charset=utf-8";

/// Reason why a member that is joining is not healthy.
const JOINING: &str = "this member is still joining the cluster, and has no vote";

const VARIABLES: &str = "/debug/vars";

/// Query options that only reads of keys have.
const OPTIONS_OF_KEYS: [&[u8]; 4] = [b"list", b"watch", b"revision", b"consistency"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Page {
    Version,
    Health,
    /// All checks of `/livez`, or a single one that has its own path.
    Livez(&'static [Check]),
    /// All checks of `/readyz`, or a single one that has its own path.
    Readyz(&'static [Check]),
    Metrics,
}

/// Check of `/livez` and `/readyz`, with its name from etcd.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Check {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
}

const LIVEZ: &[Check] = &[Check::SerializableRead];
const READYZ: &[Check] =
    &[Check::DataCorruption, Check::SerializableRead, Check::LinearizableRead, Check::NonLearner];

impl Page {
    /// Returns the endpoint with this name.
    fn of(key: &[u8]) -> Option<Self> {
        match key {
            b"version" => Some(Self::Version),
            b"health" => Some(Self::Health),
            b"metrics" => Some(Self::Metrics),
            _ => match (key.strip_prefix(b"livez"), key.strip_prefix(b"readyz")) {
                (Some(rest), _) => named(LIVEZ, rest).map(Self::Livez),
                (_, Some(rest)) => named(READYZ, rest).map(Self::Readyz),
                _ => None,
            },
        }
    }

    fn label(self) -> &'static str {
        match self {
            Self::Version => "/version",
            Self::Health => "/health",
            Self::Livez(_) => "/livez",
            Self::Readyz(_) => "/readyz",
            Self::Metrics => "/metrics",
        }
    }
}

/// Returns whether an endpoint has this name.
pub(super) fn is_page(key: &[u8]) -> bool {
    Page::of(key).is_some()
}

/// Returns the checks for the rest of a path: all if it is empty, or a single one for `/` and its
/// name.
fn named(checks: &'static [Check], rest: &[u8]) -> Option<&'static [Check]> {
    let Some(name) = rest.strip_prefix(b"/") else { return rest.is_empty().then_some(checks) };
    checks.chunks(1).find(|check| check[0].name().as_bytes() == name)
}

impl Check {
    fn name(self) -> &'static str {
        match self {
            Self::DataCorruption => "data_corruption",
            Self::SerializableRead => "serializable_read",
            Self::LinearizableRead => "linearizable_read",
            Self::NonLearner => "non_learner",
        }
    }

    async fn run(self, api: &Api) -> Result<(), String> {
        match self {
            // Unlike in etcd, members that the alarm doesn't name continue to serve.
            Self::DataCorruption if api.handle.is_marked_corrupt() => {
                Err("alarm activated: CORRUPT".into())
            }
            Self::SerializableRead => read_own_state(api),
            Self::LinearizableRead => read_linearizably(api).await,
            Self::NonLearner if api.handle.leadership().learner => {
                Err("etcdserver: rpc not supported for learner".into())
            }
            Self::NonLearner if api.handle.is_joining() => Err(JOINING.into()),
            Self::DataCorruption | Self::NonLearner => Ok(()),
        }
    }
}

/// Answers with the endpoint of this name, unless a key has the same name. Returns `None` if the
/// request is for a key.
pub(super) async fn answer(api: &Api, key: &Bytes, head: &Parts) -> Option<Response> {
    if !is_page(key) || Query::parse(head.uri.query()).is_for_a_key() {
        return None;
    }
    if api.is_etcd || is_key(api, key).await {
        return None;
    }
    answer_always(api, key, head).await
}

/// Answers with the endpoint of this name, if there is one, even if a key has the same name.
pub(super) async fn answer_always(api: &Api, key: &[u8], head: &Parts) -> Option<Response> {
    let query = Query::parse(head.uri.query());
    let page = Page::of(key)?;
    let mut answer = match page {
        Page::Version => version(api),
        Page::Health => health(api, &query).await,
        Page::Livez(checks) | Page::Readyz(checks) => run(api, checks, &query).await,
        Page::Metrics => Box::pin(scrape::answer_as_etcd(api, &head.headers)).await,
    };
    answer.extensions_mut().insert(RouteLabel(page.label()));
    Some(answer)
}

/// Returns whether a member that was started as etcd reserves a raw path.
pub(super) fn is_reserved(path: &str) -> bool {
    let name = path.strip_prefix('/').unwrap_or(path);
    is_page(name.as_bytes())
        || path == VARIABLES
        || name.starts_with("livez/")
        || name.starts_with("readyz/")
}

/// Answers a request for a reserved path.
pub(super) async fn answer_reserved(api: &Api, head: &Parts) -> Result<Response, Refusal> {
    if !matches!(head.method, Method::GET | Method::HEAD) {
        return Err(Refusal::method_not_allowed(&head.method, "GET, HEAD"));
    }
    let path = head.uri.path();
    if path == VARIABLES {
        return Ok(variables(api));
    }
    let page = answer_always(api, path.trim_start_matches('/').as_bytes(), head).await;
    page.ok_or_else(|| Refusal::not_found("unknown_path", "no such check; ?verbose lists them"))
}

/// Answers a request for a reserved path on a listener for monitoring.
pub(super) async fn monitor_reserved(api: &Api, head: &Parts) -> Result<Response, Refusal> {
    match head.uri.path() {
        "/version" | VARIABLES => {
            Err(Refusal::not_found("unknown_path", "this page is on the client port"))
        }
        _ => answer_reserved(api, head).await,
    }
}

/// Answers `/debug/vars`. Leaves out the command line, because the page needs no user.
fn variables(api: &Api) -> Response {
    let status = api.handle.status();
    let state = match status.role {
        "leader" => "StateLeader",
        "candidate" => "StateCandidate",
        _ => "StateFollower",
    };
    let variables = serde_json::json!({
        "file_descriptor_limit": max_open_files(),
        "raft.status": {
            "id": format!("{:x}", status.id),
            "term": status.term,
            "commit": status.commit_index,
            "lead": format!("{:x}", status.leader_id),
            "raftState": state,
            "applied": status.applied_index,
        },
    });
    let mut answer = json(StatusCode::OK, &variables);
    answer.extensions_mut().insert(RouteLabel(VARIABLES));
    answer
}

/// Returns whether a key exists, as far as this node can tell within a short time.
async fn is_key(api: &Api, key: &Bytes) -> bool {
    if let Ok(view) = api.handle.view()
        && keys::exists(api, view, key).await
    {
        return true;
    }
    if api.handle.leadership().leader_id == 0 {
        return false;
    }
    match timeout(TIMEOUT, api.handle.read()).await {
        Ok(Ok(view)) => keys::exists(api, view, key).await,
        Ok(Err(_)) | Err(_) => false,
    }
}

/// Query options of an endpoint. An option may occur several times.
#[derive(Debug)]
struct Query(Vec<(Vec<u8>, Vec<u8>)>);

impl Query {
    /// Parses the query. As in etcd, malformed options are ignored.
    fn parse(query: Option<&str>) -> Self {
        let pairs = query.unwrap_or_default().split('&').filter_map(|pair| {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            Some((decode(name).ok()?, decode(value).ok()?))
        });
        Self(pairs.collect())
    }

    fn has(&self, name: &str) -> bool {
        self.0.iter().any(|(other, _)| other == name.as_bytes())
    }

    fn has_value(&self, name: &str, value: &str) -> bool {
        let pair = (name.as_bytes(), value.as_bytes());
        self.0.iter().any(|(name, value)| (&name[..], &value[..]) == pair)
    }

    fn is_for_a_key(&self) -> bool {
        self.0.iter().any(|(name, _)| OPTIONS_OF_KEYS.contains(&&name[..]))
    }
}

fn version(api: &Api) -> Response {
    #[derive(Serialize)]
    struct Version<'a> {
        etcdserver: &'static str,
        etcdcluster: &'a str,
        storage: &'a str,
    }
    let has_joined = api.handle.leadership().cluster_id != 0;
    let members = api.handle.members();
    let storage = cluster_version(&members);
    let etcdcluster = if has_joined { storage } else { "not_decided" };
    json(StatusCode::OK, &Version { etcdserver: ETCD_VERSION, etcdcluster, storage })
}

async fn health(api: &Api, query: &Query) -> Response {
    #[derive(Serialize)]
    struct Health {
        health: &'static str,
        reason: String,
    }
    let (status, health, reason) = match check_health(api, query).await {
        Ok(()) => (StatusCode::OK, "true", String::new()),
        Err(reason) => (StatusCode::SERVICE_UNAVAILABLE, "false", reason),
    };
    let activity = &api.metrics.activity;
    let counter = if status.is_success() { &activity.healthy } else { &activity.unhealthy };
    counter.inc();
    json(status, &Health { health, reason })
}

/// Checks the health of this node.
///
/// # Errors
/// The problem, worded as in etcd.
async fn check_health(api: &Api, query: &Query) -> Result<(), String> {
    let leadership = api.handle.leadership();
    let concerns = |alarm: &&AlarmMember| {
        // Unlike in etcd, members that the CORRUPT alarm doesn't name continue to serve.
        (alarm.alarm() != AlarmType::Corrupt || alarm.member_id == leadership.member_id)
            && !query.has_value("exclude", alarm.alarm().as_str_name())
    };
    if let Some(alarm) = api.handle.alarms().alarms.iter().find(concerns) {
        return Err(format!("ALARM {}", alarm.alarm().as_str_name()));
    }
    if api.handle.is_joining() {
        return Err(JOINING.into());
    }
    let read = if query.has_value("serializable", "true") {
        read_own_state(api)
    } else if leadership.leader_id == 0 {
        return Err("RAFT NO LEADER".into());
    } else {
        read_linearizably(api).await
    };
    read.map_err(|why| format!("RANGE ERROR:{why}"))
}

/// Checks that a linearizable read succeeds, and that writes can reach the leader. Started as etcd, a
/// member that was added as a learner passes too, and errors have etcd's texts.
async fn read_linearizably(api: &Api) -> Result<(), String> {
    if !api.is_etcd || api.handle.leadership().cluster_id == 0 || api.handle.is_joining() {
        return api.handle.is_ready().await;
    }
    let read = api.handle.read().await.map(drop);
    read.map_err(|why| status::rejected(why, api.handle.leadership()).message().to_owned())?;
    api.handle.check_forwarding()
}

/// Checks that this node can read its own state. A node that belongs to no cluster yet passes: it
/// has nothing to read, and a restart would not help it.
fn read_own_state(api: &Api) -> Result<(), String> {
    match api.handle.examine() {
        Ok(view) => match view.revision() {
            Ok(_) => Ok(()),
            Err(fatal) => {
                let why = fatal.to_string();
                api.fail(fatal);
                Err(why)
            }
        },
        Err(Rejected::NotApplied(_)) => Ok(()),
        Err(rejected) => Err(rejected.to_string()),
    }
}

/// Runs checks. Lists their results if one fails or the client asks for them.
async fn run(api: &Api, checks: &[Check], query: &Query) -> Response {
    let (mut list, mut has_failed) = (String::new(), false);
    for check in checks.iter().filter(|check| !query.has_value("exclude", check.name())) {
        list += &match check.run(api).await {
            Ok(()) => format!("[+]{} ok\n", check.name()),
            Err(why) => {
                has_failed = true;
                format!("[-]{} failed: {why}\n", check.name())
            }
        };
    }
    if has_failed {
        let mut answer = text(PLAIN_TEXT, list);
        *answer.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
        return answer;
    }
    if !query.has("verbose") {
        list.clear();
    }
    text(PLAIN_TEXT, list + "ok\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_have_etcds_names() {
        for (key, page) in [
            (&b"version"[..], Some(Page::Version)),
            (b"livez", Some(Page::Livez(LIVEZ))),
            (b"readyz", Some(Page::Readyz(READYZ))),
            (b"readyz/non_learner", Some(Page::Readyz(&[Check::NonLearner]))),
            (b"livezz", None),
            (b"livez/non_learner", None),
            (b"readyz/", None),
            (b"health/", None),
            (b"/health", None),
            (b"Health", None),
            (b"debug/vars", None),
        ] {
            assert_eq!(Page::of(key), page, "{key:?}");
        }
    }

    #[test]
    fn options_are_ignored_like_etcd_does() {
        let query = Query::parse(Some("verbose&exclude=a&exclude=b%5Fc&x=%zz&serializable=True"));
        assert!(query.has("verbose") && query.has_value("exclude", "b_c"));
        assert!(!query.has("x") && !query.has_value("serializable", "true"));
        assert!(!query.is_for_a_key());
        assert!(Query::parse(Some("verbose&watch")).is_for_a_key());
        assert!(!Query::parse(None).is_for_a_key());
    }
}
