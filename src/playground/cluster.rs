//! Starts, inspects and stops the members together.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{
    MAX_MEMBERS, PATIENCE, POLL,
    etcd::Etcd,
    http::Http,
    layout::Layout,
    member::Member,
    port, refused,
    relay::{Cuts, Relay},
};
use crate::{
    config::{MIN_MEMORY_BYTES, Memory},
    error::Fatal,
    node::REMOVED,
};

/// Time that members get to stop in order, before they are killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

const SEE_LOGS: &str = "see the members' logs, which --data-dir keeps";

/// All members of the playground.
pub struct Cluster {
    pub dir: PathBuf,
    pub http: Http,
    pub members: BTreeMap<u16, Member>,
    /// The etcd that the cluster follows, until the move.
    pub etcd: Option<Etcd>,
    layout: Layout,
    cuts: Cuts,
    /// Path of this program, looked up once: after a rebuild the system reports a deleted file.
    program: PathBuf,
}

impl Cluster {
    /// Returns a cluster that does not run yet. Stores the layout only if all its ports are free.
    pub fn new(dir: &Path, layout: Layout) -> Result<Self, Fatal> {
        let mut members = BTreeMap::new();
        for &id in &layout.members {
            members.insert(id, Member::new(dir, id, layout.ports(id)?));
        }
        members.values().try_for_each(Member::check_ports)?;
        layout.save(dir)?;
        let http = Http::new().map_err(refused("create an HTTP client"))?;
        let program = std::env::current_exe().map_err(refused("find this program"))?;
        Ok(Self {
            dir: dir.to_owned(),
            http,
            members,
            etcd: None,
            layout,
            cuts: Cuts::default(),
            program,
        })
    }

    /// Starts all members, and waits until each is ready or has ended. Fails without a majority.
    pub async fn start(&mut self) -> Result<(), Fatal> {
        let ids = self.ids(|_| true);
        ids.iter().try_for_each(|&id| self.spawn(id))?;
        let (start, mut exits) = (Instant::now(), Vec::new());
        while !self.are_ready(&self.ids(Member::is_running)).await {
            exits.extend(self.members.values_mut().filter_map(Member::take_exit));
            self.forget_removed().await?;
            if !self.has_majority() || start.elapsed() > PATIENCE {
                let reason = exits.first().map_or("not all members became ready", String::as_str);
                return Err(Fatal::new(format!("the cluster did not start: {reason}"), SEE_LOGS));
            }
            sleep(POLL).await;
        }
        for exit in exits {
            say!("{exit}");
        }
        self.forget_removed().await
    }

    pub fn spawn(&mut self, id: u16) -> Result<(), Fatal> {
        let peers = self.members.values().map(|peer| format!("{}={}", peer.id, peer.peer_url));
        let mut command = Command::new(&self.program);
        command.arg("--cluster").arg(peers.collect::<Vec<_>>().join(","));
        command.arg("--data-dir").arg(Path::new(".").join(&self.dir));
        // Together the members take the memory that one member takes by default.
        let memory = Memory::derived().bytes() / self.members.len().max(1) as u64;
        command.arg(format!("--memory={}", memory.max(MIN_MEMORY_BYTES)));
        command.args((id > self.layout.founders).then_some("--join"));
        command.args(self.etcd.iter().flat_map(|etcd| ["--follow", &etcd.url]));
        // People erase a member more often here than any disk fails.
        command.args(["--auto-replace", "--auto-replace-limit=1000"]);
        let port = port::reserve().map_err(refused("find a free port"))?;
        command.arg(format!("--peer-host=127.0.0.1:{port}"));
        let cuts = self.cuts.clone();
        let member = self.member(id)?;
        member.spawn(command)?;
        let relay = Relay::open(id, member.ports[1], port, &cuts);
        member.relay = Some(relay.map_err(refused(format!("listen at {}", member.peer_url)))?);
        Ok(())
    }

    pub fn member(&mut self, id: u16) -> Result<&mut Member, Fatal> {
        let unknown = || Fatal::new(format!("there is no member {id}"), "`status` lists them");
        self.members.get_mut(&id).ok_or_else(unknown)
    }

    pub fn ids(&self, matches: impl Fn(&Member) -> bool) -> Vec<u16> {
        self.members.values().filter(|member| matches(member)).map(|member| member.id).collect()
    }

    pub fn urls(&self) -> Vec<String> {
        self.members.values().map(|member| member.url.clone()).collect()
    }

    pub fn running(&self) -> impl Iterator<Item = &Member> {
        self.members.values().filter(|member| member.is_running())
    }

    pub fn has_majority(&self) -> bool {
        self.ids(Member::takes_part).len() > self.members.len() / 2
    }

    /// Returns the id that a member has in the cluster. It gets another each time it heals itself.
    pub async fn present_id(&mut self, id: u16) -> Result<u64, Fatal> {
        let url = self.member(id)?.url.clone();
        let status = self.http.page(&url, "status").await.unwrap_or_default();
        let silent = || Fatal::new(format!("member {id} does not answer"), "see `status`");
        status["id"].as_u64().ok_or_else(silent)
    }

    /// Returns whether these members serve clients. Promotes those that still join as learners.
    async fn are_ready(&self, ids: &[u16]) -> bool {
        for Member { id, url, .. } in ids.iter().filter_map(|id| self.members.get(id)) {
            if self.http.page(url, "health").await.is_some() {
                continue;
            }
            if *id > self.layout.founders
                && self.http.page(url, "status").await.is_some_and(|own| own["role"] == "learner")
                && let Some(leader) = self.find_leader().await
            {
                let promote = format!("{}/-/members/{id}/promote", leader.url);
                let _refused_while_it_lags = self.http.post(promote, String::new()).await;
            }
            return false;
        }
        true
    }

    /// Waits until a member serves clients. Returns at once if it cannot for lack of a majority.
    pub async fn wait_ready(&mut self, id: u16) -> Result<(), Fatal> {
        let start = Instant::now();
        while self.has_majority() && !self.are_ready(&[id]).await {
            if let Some(exit) = self.member(id)?.take_exit() {
                return Err(Fatal::new(exit, SEE_LOGS));
            }
            if start.elapsed() > PATIENCE {
                return Err(Fatal::new(format!("member {id} did not become ready"), SEE_LOGS));
            }
            sleep(POLL).await;
        }
        Ok(())
    }

    /// Returns each member with its status page, which is null if the member does not answer.
    async fn statuses(&self) -> Vec<(&Member, Value)> {
        join_all(self.members.values().map(|member| async move {
            if !member.is_running() {
                return (member, Value::Null);
            }
            (member, self.http.page(&member.url, "status").await.unwrap_or_default())
        }))
        .await
    }

    /// Returns the leader. The term decides, because a thawed member may still believe it leads.
    pub async fn find_leader(&self) -> Option<&Member> {
        let leaders = self
            .statuses()
            .await
            .into_iter()
            .filter(|(member, own)| own["role"] == "leader" && !member.is_cut());
        leaders.max_by_key(|(_, own)| own["term"].as_u64()).map(|(member, _)| member)
    }

    /// Returns the leader, after an election if one is under way.
    pub async fn leader(&self) -> Result<&Member, Fatal> {
        let start = Instant::now();
        while self.has_majority() && start.elapsed() < PATIENCE {
            if let Some(leader) = self.find_leader().await {
                return Ok(leader);
            }
            sleep(POLL).await;
        }
        Err(Fatal::new("no member leads", "`restart` brings back a majority"))
    }

    /// Adds a member and starts it. It joins as a learner, so that a failed start costs no quorum.
    pub async fn add(&mut self, id: Option<u16>) -> Result<u16, Fatal> {
        let last_id = self.layout.last_id;
        let id = id.unwrap_or(last_id + 1);
        if id <= last_id || id > MAX_MEMBERS {
            let remedy = format!("ids up to {last_id} are used, and {MAX_MEMBERS} is the highest");
            return Err(Fatal::new(format!("cannot add member {id}"), remedy));
        }
        let member = Member::new(&self.dir, id, self.layout.ports(id)?);
        member.check_ports()?;
        let body = json!({ "id": id, "peer_url": member.peer_url, "learner": true });
        let url = format!("{}/-/members", self.leader().await?.url);
        self.http.post(url, body.to_string()).await.map_err(|cause| {
            Fatal::new(format!("cannot add member {id}: {cause}"), "try again, or name another id")
        })?;
        self.members.insert(id, member);
        self.layout.members.insert(id);
        self.layout.last_id = id;
        self.layout.save(&self.dir)?;
        self.spawn(id).map(|()| id)
    }

    /// Ends and forgets the members that a client has removed from the cluster.
    pub async fn forget_removed(&mut self) -> Result<(), Fatal> {
        let resting = self.statuses().await.into_iter().filter(|(_, own)| own["doubt"] == REMOVED);
        for id in Vec::from_iter(resting.map(|(member, _)| member.id)) {
            self.member(id)?.kill();
            say!("member {id} ended (removed)");
        }
        for id in self.ids(|member| member.pid().is_none()) {
            let Some(leader) = self.find_leader().await else { break };
            // The health check is a linearizable read, so the list after it is current.
            let Some(_) = self.http.page(&leader.url, "health").await else { break };
            let page = self.http.page(&leader.url, "members").await.unwrap_or_default();
            let url = self.member(id)?.peer_url.clone();
            let is_other = |listed: &Value| listed["peer_url"] != url;
            if page["members"].as_array().is_some_and(|all| all.iter().all(is_other)) {
                say!("member {id} was removed from the cluster");
                self.members.remove(&id);
                self.layout.members.remove(&id);
                self.layout.save(&self.dir)?;
            }
        }
        Ok(())
    }

    pub async fn print_status(&self) {
        for (member, status) in self.statuses().await {
            let state = member.fault().or(status["role"].as_str()).unwrap_or("unknown");
            let pid = member.pid().map_or("-".to_owned(), |pid| pid.to_string());
            say!("member {}  {}  pid {pid:<7}  {state}", member.id, member.url);
        }
    }

    /// Prints the members that have ended by themselves, or by another program's signal.
    pub fn report_exits(&mut self) {
        for exit in self.members.values_mut().filter_map(Member::take_exit) {
            say!("{exit}");
        }
    }

    /// Thaws or starts all members, as far as that is possible.
    pub fn revive(&mut self) {
        self.report_exits();
        self.members.values_mut().for_each(|member| member.set_frozen(false));
        self.cuts.send_modify(BTreeMap::clear);
        for id in self.ids(|member| member.pid().is_none()) {
            if let Err(error) = self.spawn(id) {
                say!("error: {error}");
            }
        }
    }

    /// Stops all members.
    pub async fn stop(mut self) {
        for member in self.members.values_mut() {
            member.signal(libc::SIGTERM);
            member.set_frozen(false);
        }
        let start = Instant::now();
        while !self.members.is_empty() && start.elapsed() < STOP_TIMEOUT {
            sleep(POLL).await;
            self.members.retain(|_, member| member.is_running() && member.take_exit().is_none());
        }
    }
}
