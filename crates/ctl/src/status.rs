//! `status`, and etcdctl's names for it and for `health`.

use std::time::{SystemTime, UNIX_EPOCH};

use futures_util::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use http_body_util::BodyExt as _;
use indicatif::HumanBytes;
use metastore_proto::etcdserverpb::{Member, StatusResponse};
use serde_json::{Value, json};
use tokio::time::{Duration, timeout};

use crate::{
    client::{Client, Mode},
    error::{Error, Result},
    health,
    maintenance::{alarm_name, alarms},
    members::{self, cluster_id, id_text},
    monitor,
    output::{Output, note},
};

const COLUMNS: [&str; 9] =
    ["id", "name", "role", "behind", "size", "version", "uptime", "alarms", "url"];

const DAY_SECONDS: i64 = 24 * 60 * 60;

/// Time before the end of a certificate from which `status` warns, as the member's log does.
const EXPIRY_WARNING_SECONDS: i64 = 30 * DAY_SECONDS;

/// Maximum time for a single member to report its state.
pub const PROBE: Duration = Duration::from_secs(3);

/// Maximum time for a member to say why it waits. The time of the command may be over by then.
const CAUSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum time for each answer of a further endpoint. A frozen one delays `status` for so long.
const OTHER_ENDPOINT_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, clap::Args)]
pub struct Status {
    /// Keep showing it: as a live screen on a terminal, else as a line every second.
    #[arg(long)]
    watch: bool,
}

impl Status {
    pub(crate) async fn run(self, client: &mut Client, out: &mut Output) -> Result<()> {
        if self.watch { monitor::watch(client, out).await } else { status(client, out).await }
    }
}

#[derive(Debug, Clone, clap::Subcommand)]
pub enum Endpoint {
    /// Check that every endpoint serves linearizable reads.
    Health {
        /// Check the client URLs of all members instead.
        #[arg(long)]
        cluster: bool,
    },
    /// Show all members; fails without a majority or with an alarm.
    Status {
        /// Has no effect: all members are always shown.
        #[arg(long)]
        cluster: bool,
    },
}

impl Endpoint {
    pub(crate) async fn run(self, client: &mut Client, out: &mut Output) -> Result<()> {
        match self {
            Self::Health { cluster: false } => health::of_endpoints(client, out).await,
            Self::Health { cluster: true } => health::of_members(client, out).await,
            Self::Status { .. } => status(client, out).await,
        }
    }
}

/// Returns the state of the member that answers.
pub async fn of(client: &mut Client) -> Result<StatusResponse> {
    client.call(Mode::Local, "Maintenance/Status", ()).await
}

/// Returns a client of one member, and its state. Also looks among the endpoints, because the URL
/// that a member advertises may be out of this machine's reach.
pub async fn of_member(
    client: &Client,
    member: &Member,
    cluster_id: u64,
) -> Option<(Client, StatusResponse)> {
    let probe = async |mut client: Client| {
        let status = timeout(PROBE, of(&mut client)).await.ok()?.ok()?;
        members::is_sender(member, cluster_id, &status.header?).then_some((client, status))
    };
    let candidates = client.each().into_iter().chain(client.at(&member.client_ur_ls));
    let probes: FuturesUnordered<_> = candidates.map(probe).collect();
    probes.filter_map(std::future::ready).next().await
}

async fn status(client: &mut Client, out: &mut Output) -> Result<()> {
    let mut rows = rows(client).await?;
    let is_led = rows.iter().any(|row| row["role"] == "leader" && row["doubt"].is_null());
    let has_alarm = rows.iter().any(|row| !row["alarms"][0].is_null());
    let up = format!(
        "{} of {} members answer",
        rows.iter().filter(|row| is_up(row)).count(),
        rows.len()
    );
    rows.iter_mut().filter(|_| !out.is_json).for_each(add_readable_cells);
    let has_tls = rows.iter().any(|row| certificates(row).next().is_some());
    let columns: Vec<_> = COLUMNS.into_iter().chain(has_tls.then_some("expires")).collect();
    let printed = out.table(&columns, &rows).and_then(|()| out.flush());
    rows.iter().filter_map(absence).for_each(|absence| note(&absence));
    rows.iter().for_each(warn_of_expiry);
    for Error { what, remedy, .. } in foreign_endpoints(client).await {
        note(&format!("{what}; {remedy}"));
    }
    if has_alarm {
        let remedy = "remove its cause, then run `metastore alarm disarm`";
        return Err(Error::failed("an alarm is raised", remedy));
    }
    // A read could succeed at another endpoint, which belongs to the other side.
    if !is_led && rows.iter().any(|row| row["doubt"].is_string()) {
        let remedy = "follow its advice; another endpoint may show members that serve";
        return Err(Error::failed("a member is in doubt, and none of these leads", remedy));
    }
    let patience = if is_led { client.timeout } else { PROBE };
    // Members that answer may still be cut off from each other, so a read decides.
    if !serves_within(&mut client.fork(), patience).await {
        if leader_serves(client, &rows).await {
            let what =
                format!("the cluster works, but {} serves no current data", client.endpoint());
            let remedy = "read its log if it does not catch up, or name another with --endpoints";
            return Err(Error::failed(what, remedy));
        }
        let remedy = "start the members that are down, or check their logs and their network";
        return Err(Error::failed(format!("there is no working majority ({up})"), remedy));
    }
    printed
}

/// Returns whether the leader serves a linearizable read, which proves a majority.
async fn leader_serves(client: &Client, rows: &[Value]) -> bool {
    let leaders = rows.iter().filter(|row| row["role"] == "leader");
    let urls: Vec<_> = leaders.filter_map(|row| row["url"].as_str().map(str::to_owned)).collect();
    let Some(mut leader) = client.at(&urls) else { return false };
    serves_within(&mut leader, PROBE).await
}

/// Returns an error for each endpoint that is not of the first one's cluster, because any command may
/// fail over to it.
pub async fn foreign_endpoints(client: &Client) -> Vec<Error> {
    let clients = client.each();
    if clients.len() == 1 {
        return Vec::new();
    }
    let identify = async |mut client: Client| {
        let header = timeout(OTHER_ENDPOINT_TIMEOUT, of(&mut client)).await.ok()?.ok()?.header?;
        (header.cluster_id != 0).then(|| (client.endpoint().to_string(), header.cluster_id))
    };
    let mut answers = join_all(clients.into_iter().map(identify)).await.into_iter().flatten();
    let Some((first, first_id)) = answers.next() else { return Vec::new() };
    let error = |(other, _)| {
        Error::failed(
            format!(
                "{first} and {other} belong to different clusters, and a write may go to either"
            ),
            "correct --endpoints",
        )
    };
    answers.filter(|(_, cluster_id)| *cluster_id != first_id).map(error).collect()
}

/// Returns the state of each member, from an endpoint with a leader if there is one. A member that is
/// cut off takes all others for dead, and knows none of their alarms.
pub async fn rows(client: &mut Client) -> Result<Vec<Value>> {
    let rows = rows_at_endpoint(client).await?;
    let is_led = rows.iter().any(|row| row["role"] == "leader");
    let is_most_up = 2 * rows.iter().filter(|row| is_up(row)).count() > rows.len();
    // A doubt has to be shown, and the other side may not know of it.
    if (is_led && is_most_up) || rows.iter().any(|row| row["doubt"].is_string()) {
        return Ok(rows);
    }
    let Some(position) = serving_endpoint(client).await else { return Ok(rows) };
    (0..position).for_each(|_| client.fail_over());
    rows_at_endpoint(client).await
}

/// Returns the position of another endpoint that is of the first one's cluster and serves current data.
async fn serving_endpoint(client: &Client) -> Option<usize> {
    let ask = async |(position, mut other): (usize, Client)| {
        let status = timeout(OTHER_ENDPOINT_TIMEOUT, of(&mut other)).await.ok()?.ok()?;
        // A member that cannot send knows a leader too.
        let is_serving =
            status.leader != 0 && serves_within(&mut other, OTHER_ENDPOINT_TIMEOUT).await;
        is_serving.then_some((position, status.header?.cluster_id))
    };
    let answers = join_all(client.each().into_iter().enumerate().skip(1).map(ask)).await;
    let mut serving = answers.into_iter().flatten().peekable();
    serving.peek()?;
    let own = of(&mut client.fork()).await.ok()?.header?.cluster_id;
    serving.find(|(_, cluster_id)| *cluster_id == own).map(|(position, _)| position)
}

/// Returns the state of each member, as the first endpoint that answers knows it.
async fn rows_at_endpoint(client: &mut Client) -> Result<Vec<Value>> {
    let members = match members::list(client, Mode::Local).await {
        Err(error)
            if ["no leader", "not ready", "did not answer"].iter().any(|it| error.says(it)) =>
        {
            return Err(waiting(client).await.unwrap_or(error));
        }
        listed => listed?,
    };
    match reported(client, &members).await.unwrap_or_default() {
        Some(rows) => Ok(rows),
        None => collected(client, &members).await,
    }
}

/// Returns why the asked member waits. One that belongs to no cluster yet says so only over HTTP.
async fn waiting(client: &mut Client) -> Option<Error> {
    let status = timeout(CAUSE_TIMEOUT, json_page(client, "/-/status")).await.ok()?.ok()??;
    let what = format!("{} has no leader", client.endpoint());
    Some(Error::failed(what, status["doubt"].as_str()?))
}

async fn json_page(client: &mut Client, path: &str) -> Result<Option<Value>> {
    let Some(page) = client.page(path).await? else { return Ok(None) };
    let body = timeout(client.timeout, page.into_body().collect()).await;
    let body = body.map_err(|_| client.late())??.to_bytes();
    serde_json::from_slice(&body).map_err(|cause| Error::refused(&format!("{path}: {cause}")))
}

pub fn is_up(row: &Value) -> bool {
    !row["version"].is_null()
}

/// Adds the columns that show bytes and seconds with their units.
pub fn add_readable_cells(row: &mut Value) {
    let size = row["db_size_bytes"].as_u64().map(|bytes| HumanBytes(bytes).to_string());
    row["size"] = size.map(|size| size.replace(' ', "")).into();
    row["uptime"] = row["uptime_s"].as_u64().map(uptime).into();
    row["expires"] = certificates(row).filter_map(seconds_left).min().map(time_left).into();
}

/// Returns why a member is in doubt or since when it is silent, with the likely cause and the remedy,
/// if the server names them. Also names a voter that does not count yet.
pub fn absence(row: &Value) -> Option<String> {
    if let Some(doubt) = row["doubt"].as_str() {
        return Some(format!("member {} is in doubt: {doubt}", row["id"].as_str()?));
    }
    if row["awaits_data"] == true {
        return Some(format!(
            "member {} has not received the data yet, so it gives no vote; stop no other member until it has",
            row["id"].as_str()?
        ));
    }
    let [id, cause, remedy] = ["id", "cause", "remedy"].map(|field| row[field].as_str());
    let since = row["silent_s"].as_u64().map(|seconds| format!(" for {}", uptime(seconds)));
    Some(format!("member {} is silent{}: {}; {}", id?, since.unwrap_or_default(), cause?, remedy?))
}

/// Returns the rows from `GET /-/cluster`, which etcd lacks.
pub async fn reported(client: &mut Client, members: &[Member]) -> Result<Option<Vec<Value>>> {
    let Some(cluster) = json_page(client, "/-/cluster").await? else { return Ok(None) };
    let row = |member: &Value| {
        let id = member["id"].as_u64().or_else(|| member["id"].as_str()?.parse().ok())?;
        let name = members.iter().find(|known| known.id == id).map(|known| &known.name);
        let mut row = json!({
            "id": id_text(id), "name": name, "url": member["client_url"],
            "role": member[if member["state"] == "up" { "role" } else { "state" }],
            "behind": member["lag"], "db_size_bytes": member["db_size_bytes"],
            "version": member["version"], "uptime_s": member["uptime_s"],
            "revision": member["revision"], "alarms": member["alarms"],
            "certificates": member["certificates"],
        });
        // A leader that was frozen or cut off does not know of its successor at once.
        let has_successor = cluster["leader_id"] != 0 && cluster["leader_id"] != member["id"];
        if row["role"] == "leader" && has_successor {
            row["role"] = "deposed".into();
        }
        if member["learner"] == false && member["applied_index"] == 0 {
            row["awaits_data"] = true.into();
        }
        let optional = ["silent_s", "cause", "remedy", "doubt"];
        for field in optional.into_iter().filter(|it| !member[it].is_null()) {
            row[field] = member[field].clone();
        }
        Some(row)
    };
    Ok(cluster["members"].as_array().and_then(|members| members.iter().map(row).collect()))
}

/// Returns the rows by asking each member over gRPC.
async fn collected(client: &mut Client, members: &[Member]) -> Result<Vec<Value>> {
    let own = of(client).await?;
    let cluster_id = cluster_id(own.header);
    let found = join_all(members.iter().map(|member| of_member(client, member, cluster_id))).await;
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
            "certificates": null,
            "behind": state.map(|state| committed.saturating_sub(state.raft_applied_index)),
            "db_size_bytes": state.map(|state| state.db_size),
            "version": state.map(|state| &state.version),
            "revision": state.and_then(|state| state.header).map(|header| header.revision),
        })
    });
    Ok(rows.collect())
}

/// Returns the certificates and authorities that a member uses.
fn certificates(row: &Value) -> impl Iterator<Item = &Value> {
    row["certificates"].as_array().into_iter().flatten()
}

fn seconds_left(certificate: &Value) -> Option<i64> {
    let now = i64::try_from(SystemTime::now().duration_since(UNIX_EPOCH).ok()?.as_secs()).ok()?;
    certificate["not_after"].as_i64()?.checked_sub(now)
}

fn time_left(seconds: i64) -> String {
    match seconds {
        ..0 => "expired".to_owned(),
        0..DAY_SECONDS => uptime(seconds.unsigned_abs()),
        _ => format!("{}d", seconds / DAY_SECONDS),
    }
}

/// Names each certificate of a member that has expired or will soon.
fn warn_of_expiry(row: &Value) {
    for certificate in certificates(row) {
        let event = match seconds_left(certificate) {
            Some(..0) => "has expired".to_owned(),
            Some(left @ 0..=EXPIRY_WARNING_SECONDS) => format!("expires in {}", time_left(left)),
            _ => continue,
        };
        let text = |field: &str| certificate[field].as_str().unwrap_or_default();
        note(&format!(
            "member {}: the {} {:?} of the {} port {event}; replace it in its file",
            row["id"].as_str().unwrap_or_default(),
            text("kind").replace('_', " "),
            text("common_name"),
            text("port"),
        ));
    }
}

fn uptime(seconds: u64) -> String {
    match seconds {
        ..60 => format!("{seconds}s"),
        60..3600 => format!("{}m{}s", seconds / 60, seconds % 60),
        3600..86_400 => format!("{}h{}m", seconds / 3600, seconds / 60 % 60),
        _ => format!("{}d{}h", seconds / 86_400, seconds / 3600 % 24),
    }
}

/// Returns whether a linearizable read succeeds in time.
async fn serves_within(client: &mut Client, time_limit: Duration) -> bool {
    matches!(timeout(time_limit, health::read(client)).await, Ok(Ok(_)))
}
