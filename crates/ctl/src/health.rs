//! `health`: a linearizable read at each endpoint, or at each member.

use futures_util::future::join_all;
use metastore_proto::etcdserverpb::Member;
use serde_json::json;
use tokio::time::{Duration, Instant};

use crate::{
    args::View,
    client::{Client, Mode},
    error::{Error, Result},
    members::{self, id_text},
    output::Output,
    scan::Span,
};

/// Stands for the URL of a member that advertises none.
const NO_URL: &str = "-";

/// Result of the check of one URL.
struct Check {
    url: String,
    /// Duration of the read.
    outcome: Result<Duration>,
}

/// Checks that a linearizable read succeeds.
pub async fn serves(client: &mut Client) -> Result<()> {
    match client.revision(&Span::key("health".into()), View::default()).await {
        // Every user may read the members, also where the keys are those of another cluster.
        Err(error) if error.says("permission denied") || error.says("read-only") => {
            members::list(client, Mode::Read).await.map(drop)
        }
        outcome => outcome.map(drop),
    }
}

/// Reports the health of each endpoint.
pub async fn of_endpoints(client: &Client, out: &mut Output) -> Result<()> {
    report(check_endpoints(client).await, out)
}

/// Reports the health of each member. One that cannot be asked fails, because scripts stop the next
/// member when this passes.
pub async fn of_members(client: &mut Client, out: &mut Output) -> Result<()> {
    let members = members::list(client, Mode::Local).await?;
    let check = async |member: &Member| match client.at(&member.client_ur_ls) {
        Some(at_member) => check_endpoints(&at_member).await,
        None => vec![without_usable_url(member)],
    };
    report(join_all(members.iter().map(check)).await.into_iter().flatten().collect(), out)
}

async fn check_endpoints(client: &Client) -> Vec<Check> {
    let check = async |mut client: Client| {
        let start = Instant::now();
        let outcome = serves(&mut client).await.map(|()| start.elapsed());
        Check { url: client.endpoint().to_string(), outcome }
    };
    join_all(client.each().into_iter().map(check)).await
}

/// Returns the failed check of a member for which [`Client::at`] finds no URL.
fn without_usable_url(member: &Member) -> Check {
    let id = id_text(member.id);
    let url = member.client_ur_ls.first();
    let error = match url {
        None => Error::failed(
            format!("member {id} has not joined yet"),
            "start it and let it catch up, or remove it",
        ),
        Some(_) => Error::failed(
            format!("member {id} advertises no URL with the scheme of --endpoints"),
            "name the members with --endpoints, and leave out --cluster",
        ),
    };
    Check { url: url.map_or(NO_URL, String::as_str).to_owned(), outcome: Err(error) }
}

/// Prints all checks. Fails with the first error among them.
fn report(checks: Vec<Check>, out: &mut Output) -> Result<()> {
    let printed = checks.iter().try_for_each(|Check { url, outcome }| match outcome {
        Ok(took) => out.report(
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
