//! First start of a member: it bootstraps a cluster with the other founders, or joins an existing
//! one.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::future::join_all;
use tokio::time::sleep;

use super::{
    bootstrap::{self, Heard, Step},
    majority::already_bootstrapped,
};
use crate::{
    error::Fatal,
    machine::{self, StateMachine},
    node::{Parts, handle::Phase},
    proto::{FoundingRecord, Identity, JoinRequest, Members, join_response::Refusal},
    raftlog::{self, FOUNDING_POSITION, Recovered},
};

/// Pause between two rounds of asking the others.
const PAUSE: Duration = Duration::from_millis(200);

/// Number of times that this member calls a URL of its own before it concludes that nothing listens
/// there.
const ATTEMPTS: usize = 5;

impl Parts {
    /// Bootstraps or joins the cluster, then runs as its member.
    pub(in crate::node) async fn form(self: &Arc<Self>) -> Result<(), Fatal> {
        let joined = if self.config.join {
            Some(self.join().await?)
        } else {
            match self.config.etcd_member.as_ref().and_then(|own| own.founders.as_ref()) {
                Some(founders) => self.found_by_majority(founders).await?,
                None => self.found().await?,
            }
            None
        };
        let recovered = Recovered::read(&self.raft)?;
        let identity = recovered.identity.ok_or_else(|| {
            Fatal::corrupt("the identity that was just stored cannot be read back")
        })?;
        let machine = self.open_state(&identity, &recovered)?;
        self.run(identity, recovered, machine)?;
        if let (Some(members), Phase::Running(running)) =
            (joined, &*self.handle.shared.phase.borrow())
        {
            running.directory.learn_from_peer(members);
        }
        Ok(())
    }

    /// Runs the bootstrap with the other founders until the cluster is founded.
    async fn found(&self) -> Result<(), Fatal> {
        // Problem that only an operator can solve.
        let mut obstacle = self.hear_founders().await?;
        loop {
            match self.founder.step() {
                Step::Found(record) => return self.store_founding(&record),
                Step::Prepare(record) => {
                    let is_alone = record.founders.len() == 1;
                    self.founder.prepare(record)?;
                    // A single founder has nobody to wait for.
                    if is_alone {
                        continue;
                    }
                }
                Step::Renew => {
                    self.founder.renew()?;
                    continue;
                }
                Step::Leave(record) => {
                    let Some(why) = self.leave(&record).await? else { continue };
                    self.warn_waiting(obstacle.as_ref().unwrap_or(&why));
                    sleep(PAUSE).await;
                }
                Step::Stuck(why) => {
                    self.warn_waiting(obstacle.as_ref().unwrap_or(&why));
                    sleep(PAUSE).await;
                }
                Step::Wait(why) => {
                    match &obstacle {
                        Some(obstacle) => self.warn_waiting(obstacle),
                        None => self.wait_for(&why),
                    }
                    sleep(PAUSE).await;
                }
            }
            obstacle = self.hear_founders().await?;
        }
    }

    /// Asks the other founders for their state. Returns a problem that only an operator can solve,
    /// if there is one.
    async fn hear_founders(&self) -> Result<Option<String>, Fatal> {
        let questions = self.founder.others().into_iter().map(|(id, url)| async move {
            let hello = self.client.hello(&url).await;
            // Members of earlier versions do not report their list.
            let list = if hello.is_ok() { self.client.founders(&url).await.ok() } else { None };
            (id, url, hello, list)
        });
        let mut obstacle = None;
        for (id, url, hello, list) in join_all(questions).await {
            match hello {
                Ok(hello) if hello.member_id == id => {
                    self.founder.hear(id, &url, Heard { hello, list })?;
                }
                Ok(hello) => {
                    obstacle = Some(format!(
                        "{url} is member {}, but --cluster says {id}: correct --cluster",
                        hello.member_id
                    ));
                }
                Err(error) if error.is_stranger() => {
                    obstacle = Some(format!("member {id} at {url}: {error}"));
                }
                // The founder has not started yet, or has stopped.
                Err(_) => {}
            }
        }
        self.founder.note_asked();
        Ok(obstacle)
    }

    /// Leaves a record that was based on an earlier `--cluster` list, unless its cluster may still
    /// be founded. In that case, returns what this member waits for.
    async fn leave(&self, record: &FoundingRecord) -> Result<Option<String>, Fatal> {
        let others = record.founders.iter().filter(|founder| founder.id != self.config.id);
        let questions = others.map(|founder| async {
            let listed = self.config.cluster.iter().filter(|entry| entry.id == founder.id);
            let urls = listed.map(|entry| &entry.url).chain([&founder.peer_url]);
            for url in urls.collect::<BTreeSet<_>>() {
                let answer = self.client.decline(url, record).await;
                if answer.is_ok_and(|hello| hello.member_id == founder.id) {
                    return Some(founder.id);
                }
            }
            None
        });
        let declined = join_all(questions).await.into_iter().flatten().collect();
        self.founder.leave(record, &declined)
    }

    fn store_founding(&self, record: &FoundingRecord) -> Result<(), Fatal> {
        let name = raftlog::state_dir(FOUNDING_POSITION.index);
        let engine = self.data_dir.create_state(&name)?;
        StateMachine::bootstrap(&engine, record)?;
        drop(engine);
        let identity = self.identity(machine::cluster_id(record));
        raftlog::found(&self.raft, &identity, &name)?;
        let count = record.founders.len();
        slog::info!(self.logger, "founded cluster {} with {count} members", identity.cluster_id);
        Ok(())
    }

    /// Binds this member's incarnation to its id in the cluster. Returns the members of the
    /// cluster.
    async fn join(&self) -> Result<Members, Fatal> {
        self.founder.renew_before_joining()?;
        let id = self.config.id;
        let request = JoinRequest { member_id: id, incarnation: self.founder.incarnation() };
        let others: Vec<_> = self.config.cluster.iter().filter(|entry| entry.id != id).collect();
        self.wait_for("joining: asking the members in --cluster");
        loop {
            for other in &others {
                // Checked before the incarnation is bound, so that a wrong start leaves no trace.
                let known = self.client.hello(&other.url).await.ok().and_then(|h| h.members);
                self.check_added_as(known.as_ref()).await?;
                let response = match self.client.join(&other.url, &request).await {
                    Ok(response) => response,
                    Err(cause) => {
                        self.wait_for(&format!(
                            "joining: waiting for member {} at {}: {cause}",
                            other.id, other.url
                        ));
                        continue;
                    }
                };
                match response.refusal() {
                    Refusal::None => {
                        let members = response.members.unwrap_or_default();
                        self.check_added_as(Some(&members)).await?;
                        self.store_joining(members.cluster_id)?;
                        return Ok(members);
                    }
                    Refusal::Bound if self.config.etcd_member.is_some() => {
                        return Err(already_bootstrapped(id));
                    }
                    Refusal::Bound => return Err(bootstrap::bound_elsewhere(id)),
                    Refusal::Removed => return Err(bootstrap::removed_before(id)),
                    Refusal::UnknownMember => self.wait_for(&format!(
                        "joining: waiting to be added: the cluster at {} has no member {id} yet \
                         (POST /-/members){}",
                        other.url,
                        newcomers(known.as_ref())
                    )),
                    Refusal::Unavailable => self.wait_for(&format!(
                        "joining: the cluster at {} has no quorum at the moment",
                        other.url
                    )),
                }
            }
            sleep(PAUSE).await;
        }
    }

    /// Compares the URL under which this member was added, and at which the others look for it,
    /// with its own URL in `--cluster`.
    ///
    /// # Errors
    /// When the URLs differ and the first one does not lead to this member.
    async fn check_added_as(&self, members: Option<&Members>) -> Result<(), Fatal> {
        let (id, listed) = (self.config.id, self.config.peer_url());
        let added = members.and_then(|members| machine::member(members, id));
        let Some(added) = added.map(|member| &member.peer_url) else { return Ok(()) };
        if added == listed {
            return Ok(());
        }
        let incarnation = self.founder.incarnation();
        for _ in 0..ATTEMPTS {
            match self.client.hello(added).await {
                // Two names of one address, such as localhost and 127.0.0.1.
                Ok(hello) if (hello.member_id, hello.incarnation) == (id, incarnation) => {
                    return Ok(());
                }
                Ok(_) => break,
                // A single answer may be lost.
                Err(_) => sleep(PAUSE).await,
            }
        }
        Err(Fatal::new(
            format!("member {id} was added as {added}, but --cluster says {listed}"),
            format!(
                "start it with {id}={added} in --cluster, and with --peer-host if it listens \
                 elsewhere; or correct the cluster: PUT /-/members/{id} with \
                 {{\"peer_url\":\"{listed}\"}}"
            ),
        ))
    }

    fn store_joining(&self, cluster_id: u64) -> Result<(), Fatal> {
        if cluster_id == 0 {
            return Err(Fatal::new(
                "the cluster's answer does not name the cluster",
                "start this node with the same version of metastore as the others",
            ));
        }
        let name = raftlog::state_dir(0);
        drop(self.data_dir.create_state(&name)?);
        raftlog::join(&self.raft, &self.identity(cluster_id), &name)?;
        slog::info!(self.logger, "joined cluster {cluster_id}");
        Ok(())
    }

    pub(super) fn identity(&self, cluster_id: u64) -> Identity {
        Identity { cluster_id, member_id: self.config.id, incarnation: self.founder.incarnation() }
    }

    /// Publishes what the start waits for, and logs it once.
    pub(in crate::node) fn wait_for(&self, why: &str) {
        if self.is_news(why) {
            slog::info!(self.logger, "{why}");
        }
    }

    /// Like [`wait_for`](Self::wait_for), but logs a warning, because an operator may have to act.
    pub(in crate::node) fn warn_waiting(&self, why: &str) {
        if self.is_news(why) {
            slog::warn!(self.logger, "{why}");
        }
    }

    /// Publishes what the start waits for. Returns whether that has changed.
    fn is_news(&self, why: &str) -> bool {
        self.handle.shared.phase.send_if_modified(|phase| match phase {
            Phase::Forming(present) if present != why => {
                why.clone_into(present);
                true
            }
            _ => false,
        })
    }
}

/// Returns the members that were added but have not started, as a hint for a member that uses the
/// wrong id: `etcdctl` prints ids in hexadecimal.
fn newcomers(members: Option<&Members>) -> String {
    let members = members.map_or(&[][..], |members| &members.members);
    let new: Vec<_> = members
        .iter()
        .filter(|member| member.incarnation == 0)
        .map(|member| format!("{0} (0x{0:x}) at {1}", member.id, member.peer_url))
        .collect();
    if new.is_empty() {
        String::new()
    } else {
        format!("; members added but not yet started: {}", new.join(", "))
    }
}
