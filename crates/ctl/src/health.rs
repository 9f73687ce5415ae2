//! `health`: a linearizable read at each endpoint, or at each member.

use futures_util::future::join_all;
use metastore_proto::etcdserverpb::{Member, RangeRequest};
use serde_json::json;
use tokio::time::{Duration, Instant};

use crate::{
    client::{Client, Mode},
    error::{Error, Result},
    members::{self, id_text},
    output::Output,
};

/// Stands for the URL of a member that advertises none.
const NO_URL: &str = "-";

/// Remedy for a member that its advertised URLs do not lead to.
const NAME_THE_MEMBERS: &str = "name the members with --endpoints, and leave out --cluster";

/// Id under which etcd's gRPC proxy lists itself. Any member may answer for it.
const PROXY_ID: u64 = 0;

/// Result of the check of one URL.
struct Check {
    url: String,
    took: Duration,
    /// Id of the member that has answered.
    outcome: Result<u64>,
}

/// Makes a linearizable read. Returns the id of the member that has answered.
pub async fn read(client: &mut Client) -> Result<u64> {
    let count = RangeRequest { key: "health".into(), count_only: true, ..RangeRequest::default() };
    let header = match client.range(count).await {
        // Every user may read the members, also where the keys are those of another cluster.
        Err(error) if error.says("permission denied") || error.says("read-only") => {
            members::list_with_header(client, Mode::Read).await?.header
        }
        outcome => outcome?.header,
    };
    Ok(header.unwrap_or_default().member_id)
}

/// Reports the health of each endpoint.
pub async fn of_endpoints(client: &Client, out: &mut Output) -> Result<()> {
    report(check_endpoints(client).await, out)
}

/// Reports the health of each member. One that cannot be asked fails, because scripts stop the next
/// member when this passes.
pub async fn of_members(client: &mut Client, out: &mut Output) -> Result<()> {
    let members = members::list(client, Mode::Local).await?;
    let mut checks = check_members(client, &members).await;
    // That list needed no quorum, so it may lack a new member.
    if checks.iter().all(|check| check.outcome.is_ok()) {
        let current = members::list(client, Mode::Read).await?;
        if current != members {
            checks = check_members(client, &current).await;
        }
    }
    report(checks, out)
}

async fn check_members(client: &Client, members: &[Member]) -> Vec<Check> {
    let checks = members.iter().map(|member| check_member(client, member));
    join_all(checks).await.into_iter().flatten().collect()
}

/// Checks the URLs of a member. It has to answer at one of them itself, because a URL such as
/// `localhost` or that of a load balancer may lead to another member.
async fn check_member(client: &Client, member: &Member) -> Vec<Check> {
    let Some(at_member) = client.at(&member.client_ur_ls) else {
        let url = member.client_ur_ls.first().map_or(NO_URL, String::as_str).to_owned();
        let outcome = Err(no_usable_url(member, client));
        return vec![Check { url, took: Duration::ZERO, outcome }];
    };
    let mut checks = check_endpoints(&at_member).await;
    let is_own = |check: &Check| check.outcome.as_ref().is_ok_and(|id| *id == member.id);
    if member.id == PROXY_ID || checks.iter().any(is_own) {
        return checks;
    }
    let id = id_text(member.id);
    for Check { url, outcome, .. } in &mut checks {
        *outcome = Err(match outcome {
            Ok(other) => Error::failed(
                format!("member {} answers at {url} in place of member {id}", id_text(*other)),
                NAME_THE_MEMBERS,
            ),
            Err(error) if member.is_learner && error.says("learner") => Error::failed(
                format!("member {id} is a learner"),
                format!("run `metastore member promote {id}`, or remove it"),
            ),
            Err(_) => continue,
        });
    }
    checks
}

async fn check_endpoints(client: &Client) -> Vec<Check> {
    let check = async |mut client: Client| {
        let start = Instant::now();
        let outcome = read(&mut client).await;
        Check { url: client.endpoint().to_string(), took: start.elapsed(), outcome }
    };
    join_all(client.each().into_iter().map(check)).await
}

/// Returns the error for a member that advertises no URL which the client can use.
fn no_usable_url(member: &Member, client: &Client) -> Error {
    let id = id_text(member.id);
    if member.client_ur_ls.is_empty() {
        let remedy = "start it and let it become a voter, or remove it";
        return Error::failed(format!("member {id} has not joined yet"), remedy);
    }
    let scheme = client.endpoint().scheme();
    Error::failed(format!("member {id} advertises no {scheme} URL"), NAME_THE_MEMBERS)
}

/// Prints all checks. Fails with the first error among them.
fn report(checks: Vec<Check>, out: &mut Output) -> Result<()> {
    let printed = checks.iter().try_for_each(|Check { url, took, outcome }| match outcome {
        Ok(_) => out.report(
            &format!("{url} healthy {}ms", took.as_millis()),
            &json!({"url": url, "healthy": true, "took_ms": took.as_millis()}),
        ),
        Err(Error { what, .. }) => out.report(
            &format!("{url} unhealthy {what}"),
            &json!({"url": url, "healthy": false, "error": what}),
        ),
    });
    let is_any_healthy = checks.iter().any(|check| check.outcome.is_ok());
    match checks.into_iter().find_map(|check| Some((check.url, check.outcome.err()?))) {
        Some((url, error)) if is_any_healthy && error.says("no leader") => Err(Error::failed(
            format!("{url} has no leader, but other endpoints have one"),
            "see why with `metastore status`",
        )),
        Some((_, error)) => Err(error),
        None => printed,
    }
}
