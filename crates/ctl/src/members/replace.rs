//! `member replace`: a removal and an addition. The removal is final, so every check comes before it.

use metastore_proto::{HEALTH_INTERVAL, etcdserverpb::Member, urls};
use serde_json::Value;
use tokio::time::{Duration, Instant, sleep};

use super::{add, cluster_id, confirm_removal, find, id_text, is_small_id, list, remove};
use crate::{
    client::{Client, Mode, PAUSE},
    error::{Error, Result},
    output::{Output, note},
    standby, status,
};

/// Time for which no member must have heard the one that is replaced.
const MIN_SILENCE: Duration = Duration::from_secs(3);

pub(super) async fn run(
    client: &mut Client,
    out: &mut Output,
    members: &[Member],
    typed: &str,
    peer_url: Option<String>,
    yes: bool,
) -> Result<()> {
    let old = find(members, typed)?;
    let id = id_text(old.id);
    let mut new = old.clone();
    let peer_url = peer_url.as_deref().map(urls::normalize).transpose().map_err(|reason| {
        Error::failed(format!("the new peer URL is invalid: {reason}"), "correct it")
    })?;
    if let Some(url) = peer_url.filter(|url| !old.peer_ur_ls.contains(url)) {
        if members.iter().any(|other| other.peer_ur_ls.contains(&url)) {
            return Err(Error::failed(format!("another member has {url}"), "name a free peer URL"));
        }
        new.peer_ur_ls = vec![url];
        new.client_ur_ls.clear();
    }
    // The overview of the cluster waits for frozen members.
    client.timeout = client.timeout.max(status::PROBE);
    let replication = standby::replication(client).await?;
    let may_be_etcd = replication.is_none() && !is_small_id(old.id);
    check_stopped(client, old, may_be_etcd).await?;
    if confirm_removal(client, old, yes)? {
        // The member may have returned while the question waited.
        check_stopped(client, old, may_be_etcd).await?;
    }
    // The operator may interrupt at any moment, and a repetition would not find the member.
    note(&format!("removing member {id}, then running `{}`", add_command(&new)));
    remove(client, old).await?;
    add_replacement(client, out, &id, &new, &replication.unwrap_or_default().follow_option()).await
}

/// Fails if a member runs, or if that is unknown.
async fn check_stopped(client: &mut Client, member: &Member, may_be_etcd: bool) -> Result<()> {
    let id = id_text(member.id);
    match is_running(client, member, may_be_etcd).await {
        Ok(false) => Ok(()),
        Ok(true) => {
            Err(Error::failed(format!("member {id} is running"), "check the id, or stop it"))
        }
        Err(error) => Err(Error::failed(
            format!("cannot tell whether member {id} runs: {}", error.what),
            "try again, or use `metastore member remove` and `metastore member add`",
        )),
    }
}

/// Returns whether a member runs. Also asks the cluster, because the member may advertise no URL
/// that leads to it from this machine.
async fn is_running(client: &mut Client, member: &Member, may_be_etcd: bool) -> Result<bool> {
    let cluster_id = cluster_id(status::of(client).await?.header);
    if status::of_member(client, member, cluster_id).await.is_some() {
        return Ok(true);
    }
    let id = id_text(member.id);
    let mut has_waited = false;
    loop {
        // The read renews the login, and leaves an endpoint that is cut off: that one takes all others
        // for dead.
        list(client, Mode::Read).await?;
        let rows = match status::reported(client, &[]).await {
            // etcd may close the connection in place of an answer, which a proxy reports as 502.
            Err(error) if may_be_etcd && !error.says("did not answer") => None,
            rows => rows?,
        };
        // etcd's status shows that the leader runs, and says nothing about followers.
        let Some(rows) = rows else {
            return Ok(status::of(client).await?.leader == member.id);
        };
        let row = rows.iter().find(|row| row["id"] == id).unwrap_or(&Value::Null);
        if status::is_up(row) || row["role"] == "older" {
            return Ok(true);
        }
        // A member that has just died was heard too, but only a running one is heard again.
        let is_heard = row["silent_s"].as_u64().is_some_and(|it| it < MIN_SILENCE.as_secs());
        if !is_heard || has_waited {
            return Ok(is_heard);
        }
        sleep(MIN_SILENCE).await;
        has_waited = true;
    }
}

/// Returns the command for the step that is left after the removal.
fn add_command(new: &Member) -> String {
    let role = if new.is_learner { " --learner" } else { "" };
    format!("metastore member add {}{role}", new.peer_ur_ls.join(","))
}

/// Adds a member in place of a removed one. Waits for voters that have connected too recently to count
/// as healthy.
async fn add_replacement(
    client: &mut Client,
    out: &mut Output,
    removed_id: &str,
    new: &Member,
    follow: &str,
) -> Result<()> {
    let command = add_command(new);
    let is_unhealthy = |error: &Error| error.says("unhealthy cluster");
    let deadline = Instant::now() + HEALTH_INTERVAL + client.timeout;
    let mut added = add(client, out, new.clone(), follow).await;
    if added.as_ref().is_err_and(is_unhealthy) {
        note(&format!("removed member {removed_id}; waiting until the voters allow `{command}`"));
    }
    while added.as_ref().is_err_and(is_unhealthy) && Instant::now() < deadline {
        sleep(PAUSE).await;
        added = add(client, out, new.clone(), follow).await;
    }
    added.map_err(|error| {
        let cause = &error.what;
        let what =
            format!("member {removed_id} is removed, but adding the new one failed: {cause}");
        let first = if is_unhealthy(&error) {
            "start or remove the voters that are down, then "
        } else {
            ""
        };
        Error::new(error.exit, what, format!("{first}run `{command}`"))
    })
}
