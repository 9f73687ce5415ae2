//! `health`: a linearizable read at each endpoint, or at each member.

use futures_util::future::join_all;
use metastore_proto::etcdserverpb::{Member, MemberListResponse, RangeRequest, ResponseHeader};
use serde_json::json;
use tokio::time::{Duration, Instant};

use crate::{
    client::{Client, Mode},
    error::{Error, Result},
    members::{self, id_text},
    output::Output,
    status,
};

/// Stands for the URL of a member that advertises none.
const NO_URL: &str = "-";

/// Id under which etcd's gRPC proxy lists itself. Any member may answer for it.
const PROXY_ID: u64 = 0;

/// Result of the check of one URL.
struct Check {
    url: String,
    took: Duration,
    /// Header of the answer, which names its sender.
    outcome: Result<ResponseHeader>,
}

/// Makes a linearizable read. Returns the header of the answer.
pub async fn read(client: &mut Client) -> Result<ResponseHeader> {
    let count = RangeRequest { key: "health".into(), count_only: true, ..RangeRequest::default() };
    let header = match client.range(count).await {
        // Every user may read the members, also where the keys are those of another cluster.
        Err(error) if error.says("permission denied") || error.says("read-only") => {
            members::list_with_header(client, Mode::Read).await?.header
        }
        outcome => outcome?.header,
    };
    Ok(header.unwrap_or_default())
}

/// Reports the health of each endpoint.
pub async fn of_endpoints(client: &Client, out: &mut Output) -> Result<()> {
    report(check_endpoints(client).await, out)
}

/// Reports the health of each member. One that cannot be asked fails, because scripts stop the next
/// member when this passes.
pub async fn of_members(client: &mut Client, out: &mut Output) -> Result<()> {
    let local = members::list_with_header(client, Mode::Local).await?;
    let mut checks = check_members(client, &local).await;
    // That list needed no quorum, so it may lack a new member.
    if checks.iter().all(|check| check.outcome.is_ok()) {
        let current = members::list_with_header(client, Mode::Read).await?;
        if current.members != local.members {
            checks = check_members(client, &current).await;
        }
    }
    // A wiped founder lists only itself, and is healthy by that list.
    let foreign = status::foreign_endpoints(client).await.pop();
    let reported = report(checks, out);
    foreign.map_or(reported, Err)
}

async fn check_members(client: &Client, list: &MemberListResponse) -> Vec<Check> {
    let cluster_id = members::cluster_id(list.header);
    let checks = list.members.iter().map(|member| check_member(client, member, cluster_id));
    join_all(checks).await.into_iter().flatten().collect()
}

/// Checks the URLs of a member. It has to answer at one of them itself, because a URL such as
/// `localhost` or that of a load balancer may lead to another member.
async fn check_member(client: &Client, member: &Member, cluster_id: u64) -> Vec<Check> {
    let Some(at_member) = client.at(&member.client_ur_ls) else {
        let url = member.client_ur_ls.first().map_or(NO_URL, String::as_str).to_owned();
        let outcome = Err(no_usable_url(member, client));
        return vec![Check { url, took: Duration::ZERO, outcome }];
    };
    let mut checks = check_endpoints(&at_member).await;
    let mut headers = checks.iter().flat_map(|check| &check.outcome);
    if member.id == PROXY_ID || headers.any(|it| members::is_sender(member, cluster_id, it)) {
        return checks;
    }
    let id = id_text(member.id);
    for Check { url, outcome, .. } in &mut checks {
        *outcome = Err(match outcome {
            Ok(other) if other.cluster_id != cluster_id => Error::failed(
                format!("another cluster answers at {url} in place of member {id}"),
                "check the options and the data directory of the process there",
            ),
            Ok(other) => Error::failed(
                format!(
                    "member {} answers at {url} in place of member {id}",
                    id_text(other.member_id)
                ),
                "see with `metastore status` whether it runs, and give it a client URL of its own",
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
    let remedy = "name the members with --endpoints, and leave out --cluster";
    Error::failed(format!("member {id} advertises no {scheme} URL"), remedy)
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
