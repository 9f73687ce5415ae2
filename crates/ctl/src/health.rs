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
    let check = async |member: &Member| match client_of(member, members, client) {
        Ok(at_member) => check_endpoints(&at_member).await,
        Err(error) => {
            let url = member.client_ur_ls.first().map_or(NO_URL, String::as_str);
            vec![Check { url: url.to_owned(), outcome: Err(error) }]
        }
    };
    join_all(members.iter().map(check)).await.into_iter().flatten().collect()
}

async fn check_endpoints(client: &Client) -> Vec<Check> {
    let check = async |mut client: Client| {
        let start = Instant::now();
        let outcome = serves(&mut client).await.map(|()| start.elapsed());
        Check { url: client.endpoint().to_string(), outcome }
    };
    join_all(client.each().into_iter().map(check)).await
}

/// Returns a client for the URLs of a member. Fails unless one of them leads to this member alone.
fn client_of(member: &Member, members: &[Member], client: &Client) -> Result<Client> {
    let id = id_text(member.id);
    if member.client_ur_ls.is_empty() {
        let remedy = "start it and let it become a voter, or remove it";
        return Err(Error::failed(format!("member {id} has not joined yet"), remedy));
    }
    let others = members.iter().filter(|other| other.id != member.id);
    let mut own_urls = member.client_ur_ls.clone();
    own_urls.retain(|url| !others.clone().any(|other| other.client_ur_ls.contains(url)));
    client.at(&own_urls).and(client.at(&member.client_ur_ls)).ok_or_else(|| {
        let scheme = client.endpoint().scheme();
        Error::failed(
            format!("member {id} advertises no {scheme} URL of its own"),
            "name the members with --endpoints, and leave out --cluster",
        )
    })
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

#[cfg(test)]
mod tests {
    use metastore_client::Access;

    use super::*;

    #[test]
    fn a_member_is_checked_only_with_a_usable_url_of_its_own() {
        let shared = "http://localhost:2379";
        let endpoints = [shared.to_owned()];
        let client = metastore_client::Client::new(&endpoints, Access::default(), Duration::ZERO);
        let client = Client(client.unwrap());
        let member = |id, urls: &[&str]| Member {
            id,
            client_ur_ls: urls.iter().map(ToString::to_string).collect(),
            ..Member::default()
        };
        for (urls, checked) in [
            (&[shared, "http://a:2379"][..], Some(2)),
            (&[shared, "https://a:2379"], None),
            (&[shared], None),
        ] {
            let members = [member(1, urls), member(2, &[shared])];
            let at_member = client_of(&members[0], &members, &client).ok();
            assert_eq!(at_member.map(|client| client.each().len()), checked, "{urls:?}");
        }
    }
}
