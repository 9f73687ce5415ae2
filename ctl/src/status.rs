//! `status` and `health`.

use futures_util::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use http_body_util::BodyExt as _;
use indicatif::HumanBytes;
use metastore_proto::etcdserverpb::{Member, StatusResponse};
use serde_json::{Value, json};
use tokio::time::{Duration, Instant, timeout};

use crate::{
    args::View,
    client::{Client, Mode},
    error::{Error, Result},
    maintenance::{alarm_name, alarms},
    members::{self, id_text},
    output::Output,
    scan::Span,
};

const COLUMNS: [&str; 9] =
    ["id", "name", "role", "behind", "size", "version", "uptime", "alarms", "url"];

/// Maximum time for a single member to report its state.
const PROBE: Duration = Duration::from_secs(3);

/// Returns the state of the member that answers.
pub async fn of(client: &mut Client) -> Result<StatusResponse> {
    client.call(Mode::Local, "Maintenance/Status", ()).await
}

/// Returns a client of one member, and its state. Also looks among the endpoints, because the URL
/// that a member advertises may be out of this machine's reach.
pub async fn of_member(client: &Client, member: &Member) -> Option<(Client, StatusResponse)> {
    let probe = async |mut client: Client| {
        let status = timeout(PROBE, of(&mut client)).await.ok()?.ok()?;
        (status.header?.member_id == member.id).then_some((client, status))
    };
    let candidates = client.each().into_iter().chain(client.at(&member.client_ur_ls));
    let probes: FuturesUnordered<_> = candidates.map(probe).collect();
    probes.filter_map(std::future::ready).next().await
}

pub async fn status(client: &mut Client, out: &mut Output) -> Result<()> {
    let members = members::list(client, Mode::Local).await?;
    // Members that answer may still be cut off from each other, so a read decides.
    let mut reader = client.fork();
    let majority = serves(&mut reader);
    let rows = async {
        match reported(client, &members).await {
            Some(rows) => Ok(rows),
            None => collected(client, &members).await,
        }
    };
    let mut rows = rows.await?;
    let is_up = |row: &Value| !row["version"].is_null();
    let is_led = rows.iter().any(|row| row["role"] == "leader");
    let has_alarm = rows.iter().any(|row| !row["alarms"][0].is_null());
    let up = format!(
        "{} of {} members answer",
        rows.iter().filter(|row| is_up(row)).count(),
        rows.len()
    );
    for row in rows.iter_mut().filter(|_| !out.is_json) {
        let size = row["db_size_bytes"].as_u64().map(|bytes| HumanBytes(bytes).to_string());
        row["size"] = size.map(|size| size.replace(' ', "")).into();
        row["uptime"] = row["uptime_s"].as_u64().map(uptime).into();
    }
    let printed = out.table(&COLUMNS, &rows).and_then(|()| out.flush());
    if has_alarm {
        let remedy = "remove its cause, then run `metastore alarm disarm`";
        return Err(Error::failed("an alarm is raised", remedy));
    }
    let patience = if is_led { client.timeout } else { PROBE };
    if !matches!(timeout(patience, majority).await, Ok(Ok(()))) {
        let remedy = "start the members that are down, or check the network between them";
        return Err(Error::failed(format!("there is no working majority ({up})"), remedy));
    }
    printed
}

/// Returns the rows from `GET /-/cluster`, which etcd lacks.
async fn reported(client: &mut Client, members: &[Member]) -> Option<Vec<Value>> {
    let body = client.page("/-/cluster").await?.into_body().collect();
    let body = timeout(client.timeout, body).await.ok()?.ok()?.to_bytes();
    let cluster: Value = serde_json::from_slice(&body).ok()?;
    let row = |member: &Value| {
        let id = member["id"].as_u64().or_else(|| member["id"].as_str()?.parse().ok())?;
        let name = members.iter().find(|known| known.id == id).map(|known| &known.name);
        Some(json!({
            "id": id_text(id), "name": name, "url": member["client_url"],
            "role": member[if member["state"] == "up" { "role" } else { "state" }],
            "behind": member["lag"], "db_size_bytes": member["db_size_bytes"],
            "version": member["version"], "uptime_s": member["uptime_s"],
            "revision": member["revision"], "alarms": member["alarms"],
        }))
    };
    cluster["members"].as_array()?.iter().map(row).collect()
}

/// Returns the rows by asking each member over gRPC.
async fn collected(client: &mut Client, members: &[Member]) -> Result<Vec<Value>> {
    let own = of(client).await?;
    let found = join_all(members.iter().map(|member| of_member(client, member))).await;
    let states: Vec<_> = found.into_iter().map(|found| found.map(|(_, state)| state)).collect();
    let raised = match own.leader {
        0 => Vec::new(),
        // The list needs a majority, whose absence the caller reports.
        _ => match alarms(client).await {
            Err(error) if !own.errors.is_empty() => return Err(error),
            raised => raised.unwrap_or_default(),
        },
    };
    let committed = states.iter().flatten().map(|state| state.raft_index).max().unwrap_or(0);
    let rows = members.iter().zip(&states).map(|(member, state)| {
        let role = match state {
            None if member.client_ur_ls.is_empty() => "unstarted",
            None => "unreachable",
            Some(state) if state.leader == member.id => "leader",
            Some(state) if state.is_learner => "learner",
            Some(_) => "follower",
        };
        // An alarm of a member that has left still holds for the whole cluster.
        let is_meant = |id| id == member.id || members.iter().all(|other| other.id != id);
        let alarms = raised.iter().filter(|alarm| is_meant(alarm.member_id)).map(alarm_name);
        let state = state.as_ref();
        json!({
            "id": id_text(member.id), "name": member.name, "url": member.client_ur_ls.first(),
            "role": role, "alarms": alarms.collect::<Vec<_>>(), "uptime_s": null,
            "behind": state.map(|state| committed.saturating_sub(state.raft_applied_index)),
            "db_size_bytes": state.map(|state| state.db_size),
            "version": state.map(|state| &state.version),
            "revision": state.and_then(|state| state.header).map(|header| header.revision),
        })
    });
    Ok(rows.collect())
}

fn uptime(seconds: u64) -> String {
    match seconds {
        ..60 => format!("{seconds}s"),
        60..3600 => format!("{}m{}s", seconds / 60, seconds % 60),
        3600..86_400 => format!("{}h{}m", seconds / 3600, seconds / 60 % 60),
        _ => format!("{}d{}h", seconds / 86_400, seconds / 3600 % 24),
    }
}

/// Checks that a linearizable read succeeds.
async fn serves(client: &mut Client) -> Result<()> {
    match client.revision(&Span::key("health".into()), View::default()).await {
        // Every user may read the members.
        Err(error) if error.says("permission denied") => {
            members::list(client, Mode::Read).await.map(drop)
        }
        outcome => outcome.map(drop),
    }
}

pub async fn health(client: &Client, out: &mut Output) -> Result<()> {
    let check = async |mut client: Client| {
        let start = Instant::now();
        let error = serves(&mut client).await.err();
        (client.endpoint().to_string(), start.elapsed().as_millis(), error)
    };
    let checks = join_all(client.each().into_iter().map(check)).await;
    let printed = checks.iter().try_for_each(|(url, took, error)| match error {
        None => out.report(
            &format!("{url} healthy {took}ms"),
            &json!({"url": url, "healthy": true, "took_ms": took}),
        ),
        Some(Error { what, .. }) => out.report(
            &format!("{url} unhealthy {what}"),
            &json!({"url": url, "healthy": false, "error": what}),
        ),
    });
    checks.into_iter().find_map(|(_, _, error)| error).map_or(printed, Err)
}
