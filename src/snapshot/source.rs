//! Chooses the member that sends a snapshot.

use std::{cmp::Reverse, fmt, time::Duration};

use metastore_client::{Access, Client, Error, Mode};
use tonic::Streaming;

use super::Report;
use crate::{
    config::normalize_url,
    error::Fatal,
    proto::etcdserverpb::{
        RangeRequest, RangeResponse, SnapshotRequest, SnapshotResponse, StatusRequest,
        StatusResponse,
    },
};

/// Cluster to save.
#[derive(Debug, Clone)]
pub struct Source {
    /// Client URLs of its members.
    pub endpoints: Vec<String>,
    /// TLS settings and user of the command.
    pub access: Access,
    /// Time for a member to accept the connection and the user. The snapshot may take longer.
    pub timeout: Duration,
}

impl Source {
    /// Returns a client of the cluster, without connecting yet.
    pub(super) fn client(&self) -> Result<Client, Fatal> {
        let urls: Vec<_> = self.endpoints.iter().map(|url| with_default_port(url)).collect();
        let client = Client::new(&urls, self.access.clone(), self.timeout);
        client.map_err(|error| Fatal::new(error.what, error.remedy))
    }
}

/// Adds port 80 or 443 to a URL without one. Leaves a wrong URL to the client, which explains it.
fn with_default_port(url: &str) -> String {
    let implied = if url.contains("://") { "" } else { "http://" };
    let full = normalize_url(&format!("{implied}{url}")).ok();
    full.as_deref().and_then(|full| full.strip_prefix(implied)).unwrap_or(url).to_owned()
}

/// Members that may send a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Senders {
    /// Also a member in doubt, whose data an operator wants to rescue.
    Any,
    /// No member in doubt: its history must not take the place of good back-ups.
    Undoubted,
}

/// Member that is asked for a snapshot.
pub(super) struct Origin {
    pub endpoint: String,
    cluster_id: u64,
    applied_index: u64,
    doubt: Option<String>,
    /// Whether a quorum has confirmed that the member has all acknowledged writes.
    pub is_confirmed: bool,
}

impl Origin {
    /// Adds the member and its cluster to the object of a report.
    pub fn added_to(&self, mut report: Report) -> Report {
        report.json["endpoint"] = self.endpoint.as_str().into();
        if let Some(doubt) = &self.doubt {
            report.text += "\nthe member is in doubt, so its cluster may have other data";
            report.json["doubt"] = doubt.as_str().into();
        } else if !self.is_confirmed {
            report.text +=
                "\nno quorum has confirmed the data, so they may lack acknowledged writes";
        }
        report.json["confirmed"] = self.is_confirmed.into();
        report.with_cluster_id(self.cluster_id)
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "of cluster {} at {}", self.cluster_id, self.endpoint)
    }
}

/// Snapshot that has begun to arrive.
pub(super) struct Download {
    pub origin: Origin,
    pub first: SnapshotResponse,
    pub rest: Streaming<SnapshotResponse>,
}

impl Download {
    /// Asks the members in turn until one sends a snapshot. Those that no quorum confirms come last,
    /// because they may lack acknowledged writes: the newest first, and those in doubt last.
    pub async fn start(client: &Client, senders: Senders) -> Result<Self, Fatal> {
        let mut failures = Vec::new();
        let mut unconfirmed = Vec::new();
        let mut is_denied = false;
        for mut member in client.each() {
            member.repeats = false;
            let started = match examine(&mut member, senders).await {
                Ok(origin) if origin.is_confirmed => Self::request(&mut member, origin).await,
                Ok(origin) => {
                    unconfirmed.push((member, origin));
                    continue;
                }
                Err(error) => Err(error),
            };
            match started {
                Ok(download) => return Ok(download),
                Err(error) => {
                    is_denied |= is_denial(&error);
                    failures.push(explained(&member, error));
                }
            }
        }
        // A member that still admits the user has missed a change, and its old data would hide that.
        if is_denied {
            unconfirmed.clear();
        }
        unconfirmed.sort_by_key(|(_, it)| (it.doubt.is_some(), Reverse(it.applied_index)));
        for (mut member, origin) in unconfirmed {
            match Self::request(&mut member, origin).await {
                Ok(download) => return Ok(download),
                Err(error) => failures.push(explained(&member, error)),
            }
        }
        let causes: Vec<_> = failures.iter().map(|error| error.what.as_str()).collect();
        let remedy = failures.last().map_or("name a member with --endpoints", |it| &it.remedy);
        Err(Fatal::new(format!("cannot get a snapshot: {}", causes.join(", and ")), remedy))
    }

    async fn request(member: &mut Client, origin: Origin) -> Result<Self, Error> {
        let request = || futures_util::stream::iter([SnapshotRequest::default()]);
        let (first, rest) = member.stream(Mode::Patient, "Maintenance/Snapshot", request).await?;
        Ok(Self { origin, first, rest })
    }
}

/// Asks a member how current its data are. Fails if it is not among the `senders`.
async fn examine(member: &mut Client, senders: Senders) -> Result<Origin, Error> {
    let status = member.call(Mode::Local, "Maintenance/Status", StatusRequest::default()).await?;
    let doubt = doubt(&status).cloned();
    if senders == Senders::Undoubted && doubt.is_some() {
        return Err(Error::failed(
            format!("the member at {} is in doubt", member.endpoint()),
            "see `metastore status`; to save its data anyway, name a file instead of --dir",
        ));
    }
    Ok(Origin {
        endpoint: member.endpoint().to_string(),
        cluster_id: status.header.map_or(0, |header| header.cluster_id),
        applied_index: status.raft_applied_index,
        doubt,
        is_confirmed: status.leader != 0 && confirm(member).await?,
    })
}

/// Returns whether a member answers a linearizable read. To know a leader is not enough: the member
/// may lag by days, or may just have been cut off.
async fn confirm(member: &mut Client) -> Result<bool, Error> {
    let read = RangeRequest { key: "\0".into(), count_only: true, ..RangeRequest::default() };
    match member.call::<_, RangeResponse>(Mode::Read, "KV/Range", read).await {
        Err(error) if is_denial(&error) => Err(error),
        answer => Ok(answer.is_ok()),
    }
}

/// Returns whether a member has refused the user.
fn is_denial(error: &Error) -> bool {
    error.says("authentication failed") || error.says("permission denied")
}

/// Returns why a member is in doubt. The other errors in a status are etcd's: no leader, and alarms.
fn doubt(status: &StatusResponse) -> Option<&String> {
    let is_etcds = |error: &str| error.starts_with("etcdserver:") || error.contains("alarm:");
    status.errors.iter().find(|error| !is_etcds(error))
}

/// Makes an error name its member, and a remedy that suits a back-up.
fn explained(member: &Client, error: Error) -> Error {
    let endpoint = member.endpoint().to_string();
    if error.says(&endpoint) {
        return error;
    }
    let remedy = if error.says("permission denied") || error.says("requires a login") {
        "name a user with the role root with --user"
    } else {
        "ask another member with --endpoints, or save again later"
    };
    Error::failed(format!("{endpoint}: {}", error.what), remedy)
}
