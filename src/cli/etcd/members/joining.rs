//! `--initial-cluster-state=existing`: asks the running cluster for this member's id.

use std::{collections::BTreeMap, time::Duration};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use slog::{Discard, Logger};

use super::initial::{Initial, first_missing};
use crate::{
    config::Config,
    error::Fatal,
    lifecycle::{DAMAGED_PEER, ETCD_PEER, IdSearch, Listing, Report},
    net::tls,
    proto::{Member, Members},
    transport::{CallError, PeerClient},
};

/// Maximum time to connect to a member of the running cluster.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Number of times that each member is asked, because it may not have applied the addition yet.
const ROUNDS: usize = 4;

/// Pause between two rounds.
const PAUSE: Duration = Duration::from_millis(250);

/// Returns the members as the cluster has them. `config` has the certificates for the connections.
pub(super) fn find(listed: &Initial, config: &Config) -> Result<Initial, Fatal> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|cause| {
        Fatal::new(format!("cannot start a runtime: {cause}"), "check the limit on threads")
    })?;
    runtime.block_on(async {
        let logger = Logger::root(Discard, slog::o!());
        let client = PeerClient::with_tls(CONNECT_TIMEOUT, tls::client_config(config, &logger)?)?;
        for _ in 1..ROUNDS {
            if let Ok(found) = ask(&client, listed).await {
                return Ok(found);
            }
            tokio::time::sleep(PAUSE).await;
        }
        ask(&client, listed).await
    })
}

/// Asks all other members at once, so that a silent one delays no answer of a quorum.
async fn ask(client: &PeerClient, listed: &Initial) -> Result<Initial, Fatal> {
    let others = listed.members.members.iter().filter(|member| member.id != listed.own.id);
    let greet = |url: String| async move { (client.hello(&url).await, url) };
    let mut search =
        IdSearch::new(others.flat_map(Member::peer_urls).collect(), listed.own.peer_urls());
    let mut answers: FuturesUnordered<_> = search.take_unasked().into_iter().map(greet).collect();
    let mut failures = Vec::new();
    // Each list is compared only once, because that may resolve host names.
    let mut comparisons = BTreeMap::new();
    let mut found = None;
    let mut remedy = "mend that cause, and list the running members in --initial-cluster; \
        --initial-cluster-state=new is only for a cluster that has never run";
    while !found.as_ref().is_some_and(Listing::is_awaited)
        && let Some((answer, url)) = answers.next().await
    {
        match answer {
            Ok(hello) if hello.has_damaged_data => failures.push(format!("{url}: {DAMAGED_PEER}")),
            Ok(hello) if hello.cluster_id == 0 || hello.members.is_none() => {
                failures.push(format!("{url} belongs to no cluster yet"));
            }
            Ok(hello) => {
                // This shows only if no list counts.
                failures.push(format!("{url} takes no part in the cluster; see its log"));
                search.add(url, Report::new(hello, None));
                answers.extend(search.take_unasked().into_iter().map(greet));
                found = Listing::find(&search.related(), |url, members| {
                    let comparison = comparisons.entry(url.to_owned());
                    comparison.or_insert_with(|| compare(listed, members)).clone().ok()
                });
            }
            Err(CallError::Refused { status: 404, .. })
                if client.etcd_members(&url).await.is_some() =>
            {
                failures.push(format!("{url} does not run metastore"));
                remedy = ETCD_PEER;
            }
            Err(error) => failures.push(format!("{url}: {error}")),
        }
    }
    failures.sort_unstable();
    let mismatch = comparisons.into_iter().find_map(|(url, comparison)| {
        Some(format!("error validating peerURLs of {url}: {}", comparison.err()?))
    });
    let found = found.map(|Listing { own, members, .. }| Initial { own, members });
    found.ok_or_else(|| match mismatch {
        Some(what) => Fatal::new(what, "run `etcdctl member add`, and use the variables it prints"),
        None => Fatal::new(
            format!("cannot fetch cluster info from peer urls [{}]", failures.join("; ")),
            remedy,
        ),
    })
}

/// Finds this member among those of the cluster. Unlike in etcd, the others may differ from the
/// flags, so that an interrupted start can be repeated after a change of the members.
fn compare(listed: &Initial, members: &Members) -> Result<Member, String> {
    match counterpart(&listed.own, members).cloned() {
        Err(_) if listed.members.members.len() != members.members.len() => {
            Err("member count is unequal".to_owned())
        }
        result => result,
    }
}

/// Returns the cluster's member with the same peer URLs. Resolves host names only if it must.
fn counterpart<'a>(listed: &Member, members: &'a Members) -> Result<&'a Member, String> {
    let urls = listed.peer_urls();
    let is_alias = |member: &&Member| {
        let theirs = member.peer_urls();
        theirs.len() == urls.len() && first_missing(&urls, &theirs).is_none()
    };
    let same = members.members.iter().find(|member| member.peer_urls() == urls);
    same.or_else(|| members.members.iter().find(is_alias))
        .ok_or_else(|| format!("no match found for {}", urls.join(",")))
}
