//! Members that form a cluster.

use std::{
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use reqwest::Method;
use serde_json::json;
use tempfile::TempDir;
use tokio::time::timeout;

use super::{Endpoint, Member, Place, eventually};
use crate::{Failure, Result, report::During};

/// Maximum time for a member to report whether it leads: far longer than a reachable member needs.
const STATUS_LIMIT: Duration = Duration::from_secs(2);

/// Members, and the directory of their data and logs. Dropping it ends the processes and removes
/// the directory.
#[derive(Debug)]
pub struct Group {
    // Dropped in this order: processes first, then their directory.
    members: Vec<Member>,
    dir: TempDir,
}

impl Group {
    /// Creates the initial members 1, 2 and so on at these places, without starting them.
    ///
    /// # Errors
    /// When the directory cannot be created.
    pub fn new(binary: &Path, places: Vec<Place>) -> Result<Self> {
        let dir = TempDir::with_prefix("metastore-proof-").during("make a temporary directory")?;
        let mut members = Vec::new();
        for (id, place) in (1..).zip(places) {
            members.push(Member::new(id, binary, place, dir.path())?);
        }
        let urls: Vec<String> = members.iter().map(Member::peer_url).collect();
        for member in &mut members {
            member.set("--cluster", urls.join(","));
        }
        Ok(Self { members, dir })
    }

    /// Creates the initial members 1 to `size` on 127.0.0.1, without starting them.
    ///
    /// # Errors
    /// As [`new`](Self::new), and when there are no free ports.
    pub fn on_loopback(binary: &Path, size: u64) -> Result<Self> {
        let places = (0..size).map(|_| Place::on_loopback()).collect::<io::Result<_>>()?;
        Self::new(binary, places)
    }

    /// Gives the initial members etcd's command line.
    pub fn use_etcd_flags(&mut self) {
        let entries: Vec<String> = self.members.iter().map(Member::etcd_entry).collect();
        for member in &mut self.members {
            member.use_etcd_flags(&entries.join(","));
        }
    }

    /// Takes the IDs that the running members report.
    ///
    /// # Errors
    /// When a member does not answer.
    pub async fn learn_ids(&mut self) -> Result<()> {
        for member in &mut self.members {
            member.learn_id().await?;
        }
        self.members.sort_by_key(|member| member.id);
        Ok(())
    }

    /// Sets an option of every member for its next start.
    pub fn set(&mut self, option: &str, value: &str) {
        for member in &mut self.members {
            member.set(option, value);
        }
    }

    /// Returns the directory of data and logs.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Keeps the directory when the group is dropped, for inspection.
    pub fn keep_dir(&mut self) -> PathBuf {
        self.dir.disable_cleanup(true);
        self.dir.path().to_owned()
    }

    /// Returns all members, ascending by ID.
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// Returns all members, ascending by ID.
    pub fn members_mut(&mut self) -> &mut [Member] {
        &mut self.members
    }

    /// Returns the IDs of all members.
    pub fn ids(&self) -> Vec<u64> {
        self.members.iter().map(|member| member.id).collect()
    }

    /// Adds a member to the running cluster, as a learner first. The returned member is not
    /// started, and is not part of the group until it is adopted.
    ///
    /// # Errors
    /// When the member cannot be created, or the addition does not succeed in time.
    pub async fn add_member(&self, binary: &Path, id: u64) -> Result<Member> {
        let mut member = Member::new(id, binary, Place::on_loopback()?, self.dir())?;
        let live = self.members.iter().filter(|member| member.is_live()).chain([&member]);
        if self.members.iter().any(Member::is_etcd) {
            let entries: Vec<String> = live.map(Member::etcd_entry).collect();
            member.use_etcd_flags(&entries.join(","));
            member.set("--initial-cluster-state", "existing");
        } else {
            let list: Vec<String> = live.map(|m| format!("{}={}", m.id, m.peer_url())).collect();
            member.set("--cluster", list.join(","));
            member.set_join(true);
        }
        let body = serde_json::json!({ "id": id, "peer_url": member.peer_url() }).to_string();
        let added = async || self.ask(Method::POST, "/-/members", &body, &[201]).await;
        eventually("the addition of a member", added).await?;
        if member.is_etcd() {
            // The new member compares its list with that of any other.
            let is_listed = async || {
                for endpoint in self.endpoints() {
                    let list = endpoint.request(Method::GET, "/-/members", "").await.ok()?;
                    list.text().contains(&format!("{}\"", member.peer_url())).then_some(())?;
                }
                Some(())
            };
            eventually("every member lists the new one", is_listed).await?;
        }
        Ok(member)
    }

    /// Removes a member from the cluster. The member may be down.
    ///
    /// # Errors
    /// When the removal does not succeed in time.
    pub async fn remove_member(&self, id: u64) -> Result<()> {
        let path = format!("/-/members/{id}");
        let removed = async || self.ask(Method::DELETE, &path, "", &[204, 404]).await;
        eventually("the removal of a member", removed).await
    }

    /// Transfers leadership to a member.
    ///
    /// # Errors
    /// When the transfer does not succeed in time.
    pub async fn lead(&self, id: u64) -> Result<()> {
        let path = format!("/-/leader/{id}");
        let led = async || {
            self.ask(Method::POST, &path, "", &[204]).await?;
            (self.current_leader().await == Some(id)).then_some(())
        };
        eventually("a transfer of leadership", led).await
    }

    /// Compacts the store at its current revision.
    ///
    /// # Errors
    /// When the compaction does not succeed in time.
    pub async fn compact(&self) -> Result<()> {
        let compacted = async || {
            let revision = self.endpoints().first()?.state().await?.revision;
            let body = json!({ "revision": revision }).to_string();
            // 410 means that an earlier attempt succeeded, although its response was lost.
            self.ask(Method::POST, "/-/compact", &body, &[204, 410]).await
        };
        eventually("a compaction", compacted).await
    }

    /// Sends a request to one live member after another until a response has one of the `good`
    /// status codes.
    async fn ask(&self, method: Method, path: &str, body: &str, good: &[u16]) -> Option<()> {
        for endpoint in self.endpoints() {
            let reply = endpoint.request(method.clone(), path, body.to_owned()).await;
            if reply.is_ok_and(|reply| good.contains(&reply.status)) {
                return Some(());
            }
        }
        None
    }

    /// Adds a member to the group. Its log must be in the group's directory.
    pub fn adopt(&mut self, member: Member) {
        self.members.push(member);
    }

    /// Drops a member, which ends its process.
    pub fn dismiss(&mut self, id: u64) {
        self.members.retain(|member| member.id != id);
    }

    /// Returns the member with this ID.
    ///
    /// # Errors
    /// When there is none.
    pub fn member(&self, id: u64) -> Result<&Member> {
        let member = self.members.iter().find(|member| member.id == id);
        member.ok_or_else(|| Failure::failed(format!("there is no member {id}")))
    }

    /// Returns the member with this ID.
    ///
    /// # Errors
    /// When there is none.
    pub fn member_mut(&mut self, id: u64) -> Result<&mut Member> {
        let member = self.members.iter_mut().find(|member| member.id == id);
        member.ok_or_else(|| Failure::failed(format!("there is no member {id}")))
    }

    /// Returns the IDs of the members that run and are not paused.
    pub fn live(&self) -> Vec<u64> {
        self.members.iter().filter(|member| member.is_live()).map(|member| member.id).collect()
    }

    /// Returns the HTTP clients of the live members.
    pub fn endpoints(&self) -> Vec<Endpoint> {
        let live = self.members.iter().filter(|member| member.is_live());
        live.map(|member| member.endpoint().clone()).collect()
    }

    /// Starts every member that is down, then waits until each is ready.
    ///
    /// # Errors
    /// When a member cannot be started or does not become ready.
    pub async fn start_all(&mut self) -> Result<()> {
        self.spawn_all()?;
        for member in self.members.iter_mut().filter(|member| member.is_live()) {
            member.wait_ready().await?;
        }
        Ok(())
    }

    /// Starts every member that is down, without waiting.
    ///
    /// # Errors
    /// When a member cannot be started.
    pub fn spawn_all(&mut self) -> Result<()> {
        let mut down = self.members.iter_mut().filter(|member| member.pid().is_none());
        Ok(down.try_for_each(Member::start)?)
    }

    /// Checks that no process has exited that should run.
    ///
    /// # Errors
    /// When a process has exited; the error has the end of its log.
    pub fn check_running(&mut self) -> Result<()> {
        for member in &mut self.members {
            if let Some(status) = member.ended()? {
                let (id, log) = (member.id, member.log_tail());
                return Err(Failure::failed(format!(
                    "member {id} ended by itself ({status}):\n{log}"
                )));
            }
        }
        Ok(())
    }

    /// Returns the current leader: of the live members that report themselves as leader, the one
    /// with the highest term. Members that clients cannot reach are ignored.
    pub async fn current_leader(&self) -> Option<u64> {
        let mut newest = None;
        for endpoint in self.endpoints() {
            let Ok(Some(status)) = timeout(STATUS_LIMIT, endpoint.status()).await else { continue };
            if status["role"] == "leader" {
                newest = newest.max(status["term"].as_u64().map(|term| (term, endpoint.id)));
            }
        }
        newest.map(|(_, id)| id)
    }

    /// Waits until every live member follows the same live leader. Returns its ID.
    ///
    /// # Errors
    /// When that does not happen in time.
    pub async fn leader(&self) -> Result<u64> {
        eventually("one leader whom every live member follows", async || {
            let mut agreed = None;
            for endpoint in self.endpoints() {
                let status = endpoint.status().await?;
                let view = (status["leader_id"].as_u64()?, status["term"].as_u64()?);
                let leads = status["role"] == "leader";
                if *agreed.get_or_insert(view) != view || leads != (view.0 == endpoint.id) {
                    return None;
                }
            }
            agreed.map(|(leader, _)| leader).filter(|leader| self.live().contains(leader))
        })
        .await
    }

    /// Waits until all live members have the same state: applied index, revision and hash. There
    /// must be no writes meanwhile.
    ///
    /// # Errors
    /// When the states still differ at the deadline; the error lists them.
    pub async fn check_same_state(&self) -> Result<()> {
        let mut seen = Vec::new();
        let same = eventually("equal states of all live members", async || {
            seen.clear();
            for endpoint in self.endpoints() {
                seen.push((endpoint.id, endpoint.state().await));
            }
            let first = seen.first().and_then(|(_, state)| state.as_ref());
            let same = first.is_some() && seen.iter().all(|(_, state)| state.as_ref() == first);
            same.then_some(())
        });
        same.await.during(format_args!("members of {:?}", self.live())).map_err(|failure| {
            match failure {
                Failure::Failed(why) => Failure::Failed(format!("{why}; they are {seen:?}")),
                other => other,
            }
        })
    }
}
