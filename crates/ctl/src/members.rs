//! `member` and `leader`.

mod replace;

use std::collections::BTreeSet;

use metastore_proto::etcdserverpb::{
    Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse,
    MemberPromoteRequest, MemberRemoveRequest, MemberUpdateRequest, MoveLeaderRequest,
    ResponseHeader,
};
pub use metastore_proto::id_text;
use metastore_proto::{is_small_id, urls};
use serde_json::{Value, json};

use crate::{
    client::{Client, Mode},
    error::{Error, Result},
    output::{Output, confirm, is_interactive, note},
    standby, status,
};

#[derive(Debug, Clone, clap::Subcommand)]
pub enum Membership {
    /// List the members, as the asked one knows them; works without a majority.
    #[command(visible_alias = "ls")]
    List,
    /// Add a member, and print the command that starts it.
    Add {
        /// URL at which the other members reach the new one; several are separated by commas.
        #[arg(value_name = "PEER_URL", value_parser = peer_url, value_delimiter = ',')]
        #[arg(required = true, num_args = 1, action = clap::ArgAction::Set)]
        peer_urls: Vec<String>,
        /// Keep the member without a vote until it is promoted.
        #[arg(long)]
        learner: bool,
    },
    /// Remove a member for good.
    #[command(visible_alias = "rm")]
    Remove {
        /// Id, name, peer URL or host of the member.
        member: String,
        /// Do not ask.
        #[arg(short, long)]
        yes: bool,
    },
    /// Give a learner a vote.
    Promote {
        /// Id, name, peer URL or host of the member.
        member: String,
    },
    /// Change the peer URL of a member.
    Update {
        /// Id, name, peer URL or host of the member.
        member: String,
        /// URL at which the other members reach it from now on.
        #[arg(value_parser = peer_url)]
        peer_url: String,
    },
    /// Replace a member that has lost its disk, and print the command that starts the new one.
    Replace {
        /// Id, name, peer URL or host of the member.
        member: String,
        /// Peer URL of the new member [default: that of the old one].
        #[arg(value_parser = peer_url)]
        peer_url: Option<String>,
        /// Do not ask.
        #[arg(short, long)]
        yes: bool,
    },
}

impl Membership {
    pub(crate) async fn run(self, client: &mut Client, out: &mut Output) -> Result<()> {
        let members = match self {
            Self::List => list(client, Mode::Local).await?,
            _ => list_for_change(client).await?,
        };
        let (done, id) = match self {
            Self::List => {
                let rows: Vec<_> = members.iter().map(describe).collect();
                return out.table(&["id", "name", "learner", "peer_urls", "client_urls"], &rows);
            }
            Self::Add { peer_urls, learner: is_learner } => {
                let new = Member { peer_ur_ls: peer_urls, is_learner, ..Member::default() };
                let follow =
                    standby::replication(client).await?.unwrap_or_default().follow_option();
                if let Some(added) = members.iter().find(|it| awaits_start(it, &new.peer_ur_ls)) {
                    note_earlier_addition(added, &members, &follow);
                }
                return add(client, out, new, &follow).await;
            }
            Self::Replace { member, peer_url, yes } => {
                return replace::run(client, out, &members, &member, peer_url, yes).await;
            }
            Self::Remove { member, yes } => {
                let member = find(&members, &member)?;
                confirm_removal(client, member, yes)?;
                remove(client, member).await?;
                ("removed", member.id)
            }
            Self::Promote { member } => {
                let request = MemberPromoteRequest { id: find(&members, &member)?.id };
                let () = client.call(Mode::Write, "Cluster/MemberPromote", request).await?;
                ("promoted", request.id)
            }
            Self::Update { member, peer_url } => {
                let id = find(&members, &member)?.id;
                let request = MemberUpdateRequest { id, peer_ur_ls: vec![peer_url] };
                let () = client.call(Mode::Write, "Cluster/MemberUpdate", request).await?;
                ("updated", id)
            }
        };
        out.report(&format!("{done} member {}", id_text(id)), &json!({"id": id_text(id)}))
    }
}

/// Checks the form of a peer URL. The server judges its host, so that a bad one exits with 1, as released.
fn peer_url(text: &str) -> Result<String, String> {
    let url = text.trim().trim_end_matches('/').to_ascii_lowercase();
    let is_valid = url.parse().is_ok_and(|uri: http::Uri| {
        let is_bare = uri.path() == "/" && !url.contains(['?', '#', '@', ',']);
        is_bare && matches!((uri.scheme_str(), uri.port_u16()), (Some("http" | "https"), Some(1..)))
    });
    if is_valid {
        Ok(url)
    } else {
        Err("write one URL, as http://host:port or https://host:port".into())
    }
}

pub fn cluster_id(header: Option<ResponseHeader>) -> u64 {
    header.unwrap_or_default().cluster_id
}

/// Returns whether an answer comes from a member. Its id alone does not show that: after a wipe, the
/// same flags give it the same id in another cluster.
pub fn is_sender(member: &Member, cluster_id: u64, header: &ResponseHeader) -> bool {
    header.cluster_id == cluster_id && header.member_id == member.id
}

pub fn describe(member: &Member) -> Value {
    json!({
        "id": id_text(member.id), "name": member.name, "learner": member.is_learner,
        "peer_urls": member.peer_ur_ls, "client_urls": member.client_ur_ls,
    })
}

pub async fn list(client: &mut Client, mode: Mode) -> Result<Vec<Member>> {
    Ok(list_with_header(client, mode).await?.members)
}

/// Returns the current members. Fails for endpoints of different clusters: ids and names recur, so a
/// change could hit a member of the wrong one.
async fn list_for_change(client: &mut Client) -> Result<Vec<Member>> {
    match status::foreign_endpoints(client).await.pop() {
        Some(error) => Err(error),
        None => list(client, Mode::Read).await,
    }
}

pub async fn list_with_header(client: &mut Client, mode: Mode) -> Result<MemberListResponse> {
    let request = MemberListRequest { linearizable: mode != Mode::Local };
    client.call(mode, "Cluster/MemberList", request).await
}

fn find<'a>(members: &'a [Member], typed: &str) -> Result<&'a Member> {
    let is_meant = |name: &str| !typed.is_empty() && name.eq_ignore_ascii_case(typed);
    let is_named = |Member { id, name, .. }: &Member| {
        let names = [id_text(*id), id.to_string(), format!("{id:#x}"), name.clone()];
        names.iter().any(|name| is_meant(name))
    };
    // A member that has replaced itself has a new id, but the same URL.
    let is_located = |member: &Member| {
        member.peer_ur_ls.iter().any(|url| is_meant(url) || host_label(url).is_some_and(is_meant))
    };
    let by_name = members.iter().any(is_named);
    let mut meant = members.iter().filter(|it| if by_name { is_named(it) } else { is_located(it) });
    let what = match (meant.next(), meant.next()) {
        (Some(member), None) => return Ok(member),
        (None, _) if members.iter().any(|member| format!("{:x}", member.id) == typed) => {
            let remedy = format!("etcdctl prints ids in hexadecimal: write 0x{typed} for that one");
            return Err(Error::failed(format!("there is no member `{typed}`"), remedy));
        }
        (None, _) => format!("there is no member `{typed}`"),
        _ => format!("several members are called `{typed}`"),
    };
    Err(Error::failed(what, "name an id from `metastore member list`"))
}

/// Returns the first label of a URL's host name, such as the name of a pod. An address has none.
fn host_label(url: &str) -> Option<&str> {
    let label = url.split_once("://")?.1.split(['.', ':']).next()?;
    label.starts_with(|first: char| first.is_ascii_alphabetic()).then_some(label)
}

/// Asks on a terminal whether to remove a member, and fails on a no. Returns whether it has asked.
fn confirm_removal(client: &mut Client, member: &Member, yes: bool) -> Result<bool> {
    if yes || !is_interactive() {
        return Ok(false);
    }
    let urls = member.peer_ur_ls.join(",");
    let id = id_text(member.id);
    let cluster = client.endpoint();
    confirm(&format!("Remove member {id} at {urls} from the cluster at {cluster} for good?"))?;
    client.disconnect();
    Ok(true)
}

async fn remove(client: &mut Client, member: &Member) -> Result<()> {
    client.call(Mode::Write, "Cluster/MemberRemove", MemberRemoveRequest { id: member.id }).await
}

async fn add(client: &mut Client, out: &mut Output, mut new: Member, follow: &str) -> Result<()> {
    let request =
        MemberAddRequest { peer_ur_ls: new.peer_ur_ls.clone(), is_learner: new.is_learner };
    let answer: MemberAddResponse = client.call(Mode::Write, "Cluster/MemberAdd", request).await?;
    new.id = answer.member.map_or(0, |member| member.id);
    let id = id_text(new.id);
    let start = start_command(&new, &answer.members) + follow;
    if !out.is_json {
        note(&format!(
            "added member {id}; start it with an empty data directory, adding its address for \
             clients and the other members' options, such as those for TLS and back-ups:"
        ));
    }
    out.report(&start, &json!({"id": id, "peer_urls": new.peer_ur_ls, "start": start}))
}

/// Returns whether a member was added at exactly these URLs, and has not started.
fn awaits_start(member: &Member, peer_urls: &[String]) -> bool {
    let typed = peer_urls.iter().filter_map(|url| urls::normalize(url).ok());
    member.client_ur_ls.is_empty()
        && BTreeSet::from_iter(typed) == member.peer_ur_ls.iter().cloned().collect()
}

/// Shows the start command again. The first addition may have been interrupted before it printed that,
/// and the refusal of the second need not name the cause.
fn note_earlier_addition(added: &Member, members: &[Member], follow: &str) {
    let role = if added.is_learner { "learner" } else { "member" };
    note(&format!(
        "{role} {} is added at that URL already; unless it is joining, start it with an empty data \
         directory, adding its options for clients and those of the other members:",
        id_text(added.id)
    ));
    note(&(start_command(added, members) + follow));
}

/// Returns the line of shell that starts a new member, in the kind of options that its cluster has.
fn start_command(new: &Member, members: &[Member]) -> String {
    let quoted = |text: &str| shlex::try_quote(text).unwrap_or_default().into_owned();
    let name = |member: &Member| match if member.id == new.id { &new.name } else { &member.name } {
        _ if is_small_id(new.id) => member.id.to_string(),
        name if name.is_empty() => format!("member-{:x}", member.id),
        name => name.clone(),
    };
    // `--cluster` takes one URL for each member, and `--initial-cluster` needs all.
    let max_urls = if is_small_id(new.id) { 1 } else { usize::MAX };
    let entries = members.iter().flat_map(|member| {
        member.peer_ur_ls.iter().take(max_urls).map(move |url| format!("{}={url}", name(member)))
    });
    let own = quoted(&name(new));
    let cluster = quoted(&entries.collect::<Vec<_>>().join(","));
    if is_small_id(new.id) {
        let port =
            new.client_ur_ls.first().and_then(|url| url.parse::<http::Uri>().ok()?.port_u16());
        let port = port.map(|port| format!(" --port {port}")).unwrap_or_default();
        return format!("metastore --id {own} --join --cluster {cluster}{port}");
    }
    let urls = quoted(&new.peer_ur_ls.join(","));
    format!(
        "etcd --name {own} --initial-cluster-state existing --initial-cluster {cluster} \
         --initial-advertise-peer-urls {urls} --listen-peer-urls {urls}"
    )
}

#[derive(Debug, Clone, clap::Args)]
pub struct Leader {
    /// Id or name of the member that is to lead.
    member: Option<String>,
}

impl Leader {
    pub(crate) async fn run(self, client: &mut Client, out: &mut Output) -> Result<()> {
        let members = match self.member {
            None => list(client, Mode::Read).await?,
            Some(_) => list_for_change(client).await?,
        };
        let status = status::of(client).await?;
        let leader = members.iter().find(|member| member.id == status.leader);
        let leader = leader.ok_or_else(|| Error::refused("no leader"))?;
        let target = self.member.map_or(Ok(leader), |typed| find(&members, &typed))?;
        if target.id != leader.id {
            // Only the leader takes this request.
            let found = status::of_member(client, leader, cluster_id(status.header)).await;
            let (mut at_leader, _) = found.ok_or_else(|| {
                Error::failed("the leader cannot be reached", "add its URL to --endpoints")
            })?;
            let request = MoveLeaderRequest { target_id: target.id };
            let () = at_leader.call(Mode::Write, "Maintenance/MoveLeader", request).await?;
            client.has_written = true;
        }
        let text = format!("{} {}", id_text(target.id), target.client_ur_ls.join(","));
        out.report(&text, &describe(target))
    }
}
