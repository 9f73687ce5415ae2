//! `--initial-cluster-state=existing`: asks the running cluster for this member's id.

use std::time::Duration;

use slog::{Discard, Logger};

use super::initial::{Initial, first_missing};
use crate::{
    config::Config,
    error::Fatal,
    net::tls,
    proto::{FoundingHello, Member, Members},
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

async fn ask(client: &PeerClient, listed: &Initial) -> Result<Initial, Fatal> {
    let others = listed.members.members.iter().filter(|member| member.id != listed.own.id);
    let mut failures = Vec::new();
    let mut mismatch = None;
    let mut bound = None;
    let mut remedy = "mend that cause, and list the running members in --initial-cluster; \
        --initial-cluster-state=new is only for a cluster that has never run";
    for url in others.flat_map(Member::peer_urls) {
        let answer = client.hello(&url).await;
        match answer.map(|hello| running_members(hello, &url)) {
            Ok(Some(members)) => match compare(listed, members) {
                Ok(found) if found.own.incarnation == 0 => return Ok(found),
                // This start is a repeated one, or the answer is of a leftover or a lagging member.
                Ok(found) => bound = bound.or(Some(found)),
                Err(why) => mismatch = Some(format!("error validating peerURLs of {url}: {why}")),
            },
            Ok(None) => failures.push(format!("{url} belongs to no cluster yet")),
            Err(CallError::Refused { status: 404, .. })
                if client.etcd_members(&url).await.is_some() =>
            {
                failures.push(format!("{url} is a real etcd, which cannot be a peer"));
                remedy = "stop all members, and import each with `metastore snapshot import`";
            }
            Err(error) => failures.push(format!("{url}: {error}")),
        }
    }
    bound.ok_or_else(|| match mismatch {
        Some(what) => Fatal::new(what, "run `etcdctl member add`, and use the variables it prints"),
        None => Fatal::new(
            format!("cannot fetch cluster info from peer urls [{}]", failures.join("; ")),
            remedy,
        ),
    })
}

/// Returns the members in the answer of a running member. Adds `url` to that member's URLs, because
/// it may not listen at the listed ones yet.
fn running_members(hello: FoundingHello, url: &String) -> Option<Members> {
    let mut members = hello.members.filter(|_| hello.cluster_id != 0)?;
    let sender = members.members.iter_mut().find(|member| member.id == hello.member_id);
    if let Some(sender) = sender.filter(|sender| !sender.peer_urls().contains(url)) {
        sender.more_peer_urls.push(url.clone());
    }
    Some(members)
}

/// Finds this member among those of the cluster. Unlike in etcd, the others may differ from the
/// flags, so that an interrupted start can be repeated after a change of the members.
fn compare(listed: &Initial, members: Members) -> Result<Initial, String> {
    match counterpart(&listed.own, &members).cloned() {
        Ok(own) => Ok(Initial { own, members }),
        Err(_) if listed.members.members.len() != members.members.len() => {
            Err("member count is unequal".to_owned())
        }
        Err(why) => Err(why),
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
