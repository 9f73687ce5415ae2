//! Runs the member that receives the requests, and monitors it.

use std::{
    net::SocketAddr,
    path::Path,
    time::{Duration, Instant},
};

use metastore::proto::{SetRole, set_role};
use metastore_proof::{
    Failure, Result,
    process::{Endpoint, Member, POLL, Place, Usage},
};
use reqwest::Method;
use serde_json::Value;
use tempfile::TempDir;

use super::{
    Requests, Sender, Shot, Waits,
    credentials::{ADMINISTRATOR, SET_UP},
};

/// Maximum time until a member answers health checks. It includes elections, which forged messages
/// of peers cause.
const HEALTH_LIMIT: Duration = Duration::from_secs(20);

/// Maximum time for a member to end after SIGTERM.
const STOP_LIMIT: Duration = Duration::from_secs(10);

/// Maximum growth of a member's memory since its start, in KiB. The documented limits for bodies
/// and responses allow several times as much, but the requests sent here are small.
const MEMORY_KIB: u64 = 512 << 10;

/// Number of log lines that a failure shows.
const SHOWN_LINES: usize = 12;

/// Values that inputs must contain to be accepted.
#[derive(Debug, Clone, Copy)]
pub struct Known {
    /// The cluster's ID.
    pub cluster_id: u64,
}

/// ID of the peer in whose name requests are sent. The peer never runs.
pub const PEER: u64 = 2;
/// Incarnation of [`PEER`].
pub const PEER_INCARNATION: u64 = 22;

/// Member in a temporary directory.
pub struct Site {
    member: Member,
    watch: Watch,
    sender: Sender,
    // Dropped after the member, which is killed before its directory is removed.
    _directory: TempDir,
}

/// Monitors a member's health and memory. Clones monitor the same member.
#[derive(Debug, Clone)]
pub struct Watch {
    endpoint: Endpoint,
    pid: u32,
    known: Known,
    /// Memory at the start, in KiB.
    memory_kib: u64,
}

impl Site {
    /// Starts a member for these requests.
    pub async fn start(requests: Requests, binary: &Path) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let mut member = Member::new(1, binary, Place::on_loopback()?, directory.path())?;
        // Forged messages depose the leader repeatedly. Short timeouts make it leader again soon.
        member.set("--heartbeat-interval", "20ms");
        member.set("--election-timeout", "200ms");
        member.set("--log-level", "warn");
        for (name, value) in requests.options().iter().filter_map(|option| option.split_once('=')) {
            let name = name.trim_start_matches('-').replace('-', "_").to_uppercase();
            member.set_variable(&format!("METASTORE_{name}"), value);
        }
        member.start()?;
        member.wait_ready().await?;
        let pid = member.pid().ok_or_else(down)?;
        let watch = Watch::begin(member.endpoint().clone(), pid).await?;
        let place = member.place();
        let client = SocketAddr::new(place.host, place.client_port);
        let peer = SocketAddr::new(place.host, place.peer_port);
        if requests == Requests::Peer {
            watch.add_peer(peer).await?;
        }
        if requests == Requests::Credentials {
            watch.enable_users().await?;
        }
        let sender = Sender::new(client, peer, Waits::AMONG_MANY);
        Ok(Self { member, watch, sender, _directory: directory })
    }

    /// Returns the monitor of the member.
    pub fn watch(&self) -> Watch {
        self.watch.clone()
    }

    /// Returns the sender of requests to the member.
    pub fn sender(&self) -> Sender {
        self.sender.clone()
    }

    /// Describes a failure, with the state of the process and the end of its log.
    pub fn fate(&mut self, failure: &Failure) -> String {
        let ended = match self.member.ended() {
            Ok(Some(status)) => format!("the process ended ({status})"),
            Ok(None) => "the process runs".to_owned(),
            Err(unknown) => unknown.to_string(),
        };
        let log = self.member.log();
        let lines: Vec<&str> = log.lines().collect();
        let shown = lines[lines.len().saturating_sub(SHOWN_LINES)..].join(" | ");
        format!("{failure}; {ended}; {shown}")
    }

    /// Runs the last health check, and stops the member gracefully.
    pub async fn end(mut self) -> std::result::Result<(), String> {
        let checked = self.last_check().await;
        checked.map_err(|failure| self.fate(&failure))
    }

    async fn last_check(&mut self) -> Result<()> {
        self.watch.check().await?;
        let endpoint = &self.watch.endpoint;
        let ask = async |method, body| {
            let (name, password) = ADMINISTRATOR;
            let request = endpoint.build(method, "/the-end").basic_auth(name, Some(password));
            endpoint.send(request.body(body)).await
        };
        let (put, got) = (ask(Method::PUT, "reached").await?, ask(Method::GET, "").await?);
        if put.status != 204 || got.status != 200 || got.body != b"reached" {
            return Err(Failure::failed(format!("put {}: got {}", put.status, got.text())));
        }
        match self.member.stop(STOP_LIMIT).await? {
            Some(0) => Ok(()),
            code => Err(Failure::failed(format!("it ended with {code:?} on SIGTERM"))),
        }
    }
}

fn down() -> Failure {
    Failure::failed("the member ended at once")
}

impl Watch {
    /// Starts to monitor a member that is ready, and the memory of its process.
    pub async fn begin(endpoint: Endpoint, pid: u32) -> Result<Self> {
        let status = endpoint.status().await.ok_or_else(down)?;
        let known = Known { cluster_id: status["cluster_id"].as_u64().ok_or_else(down)? };
        let memory_kib = Usage::of(pid).ok_or_else(down)?.memory_kib;
        Ok(Self { endpoint, pid, known, memory_kib })
    }

    /// Returns the values that inputs must contain.
    pub fn known(&self) -> Known {
        self.known
    }

    /// Checks that the member is healthy and within its memory limit. Undoes the alarms and fences
    /// of inputs, so that it accepts writes again.
    pub async fn check(&self) -> Result<()> {
        let start = Instant::now();
        while !self.is_healthy().await {
            if start.elapsed() >= HEALTH_LIMIT {
                let what = format!("it is not healthy after {HEALTH_LIMIT:?}");
                return Err(Failure::failed(what));
            }
            // A member that a client has marked as corrupt is healthy again without that alarm. Any
            // other problem persists in the next iteration.
            let _disarmed = self.disarm().await;
            tokio::time::sleep(POLL).await;
        }
        self.disarm().await?;
        self.unfreeze().await?;
        let usage = Usage::of(self.pid).ok_or_else(|| Failure::failed("the process is gone"))?;
        let most = self.memory_kib + MEMORY_KIB;
        if usage.memory_kib > most {
            let memory = usage.memory_kib;
            return Err(Failure::failed(format!("it takes {memory} KiB, more than {most}")));
        }
        Ok(())
    }

    /// Disarms all raised alarms, which block writes.
    async fn disarm(&self) -> Result<()> {
        let alarm = "/v3/maintenance/alarm";
        let raised = self.endpoint.request(Method::POST, alarm, r#"{"action":"GET"}"#).await?;
        // Without a response, the leader was deposed meanwhile. The next check tries again.
        let raised: Value = serde_json::from_slice(&raised.body).unwrap_or_default();
        for mut raised in raised["alarms"].as_array().cloned().unwrap_or_default() {
            raised["action"] = "DEACTIVATE".into();
            let _answer = self.endpoint.request(Method::POST, alarm, raised.to_string()).await?;
        }
        Ok(())
    }

    /// Makes the cluster writable, if it is read-only.
    async fn unfreeze(&self) -> Result<()> {
        if self.endpoint.status().await.is_none_or(|status| status["replication"].is_null()) {
            return Ok(());
        }
        let request = SetRole { request: Some(set_role::Request::ForceUnfreeze(true)) };
        let message = prost::Message::encode_to_vec(&request);
        let call = Shot::Call {
            path: "/metastore.v1.Standby/Change".to_owned(),
            headers: vec![("content-type", b"application/grpc".to_vec())],
            body: [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat(),
            may_last: false,
        };
        let address = self.endpoint.address();
        Sender::new(address, address, Waits::AMONG_MANY).send(call).await.map(drop)
    }

    async fn is_healthy(&self) -> bool {
        let answer = self.endpoint.request(Method::GET, "/-/health", "").await;
        answer.is_ok_and(|answer| answer.status == 200)
    }

    /// Creates an administrator, without whose password the member then refuses requests.
    pub async fn enable_users(&self) -> Result<()> {
        for (path, body) in SET_UP {
            let answer = self.endpoint.request(Method::POST, path, body).await?;
            if answer.status != 200 {
                return Err(Failure::failed(format!("{path}: {}", answer.text())));
            }
        }
        Ok(())
    }

    /// Adds the peer in whose name requests are sent, and binds its incarnation.
    async fn add_peer(&self, peer_port: SocketAddr) -> Result<()> {
        let body = format!(r#"{{"id":{PEER},"peer_url":"http://[::1]:7002","learner":true}}"#);
        let request = self.endpoint.build(Method::POST, "/-/members");
        let request = request.header("content-type", "application/json").body(body);
        let added = self.endpoint.send(request).await?;
        if added.status != 201 {
            return Err(Failure::failed(format!("add a member: {}", added.text())));
        }
        let join = prost::Message::encode_to_vec(&metastore::proto::JoinRequest {
            member_id: PEER,
            incarnation: PEER_INCARNATION,
        });
        let limit = Duration::from_secs(10);
        let endpoint = Endpoint::new(1, peer_port, limit)?;
        let joined = endpoint.request(Method::POST, "/raft/join", join).await?;
        if joined.status != 200 {
            return Err(Failure::failed(format!("bind an incarnation: {}", joined.text())));
        }
        Ok(())
    }
}
