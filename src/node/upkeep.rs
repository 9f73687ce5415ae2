//! Background tasks of a member: announcing its client URL, auto-compaction, the storage quota, and
//! freeing disk space.

mod compaction;
mod measuring;
mod open_peer_port;
mod quota;
mod trimming;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::future::join_all;
use tokio::time::sleep;

use super::{Parts, handle::Running};
use crate::{
    lifecycle::Replicated,
    machine,
    proto::{FoundingHello, Members},
    storage::Engine as _,
};

/// Pause between attempts of a background task.
const PAUSE: Duration = Duration::from_secs(1);

/// Bytes of files that are unlinked after each pause: about as much as is freed in that time.
const UNLINK_BYTES: usize = 128 << 20;

/// Time that a start may wait for peers to report this member's own URL.
const OWN_URL_TIMEOUT: Duration = Duration::from_millis(700);

impl Parts {
    /// Starts the background tasks of a running member.
    pub(super) fn start_upkeep(self: &Arc<Self>, running: Arc<Running>) {
        if self.config.etcd_member.is_none() {
            self.compare_flags(&running.directory.applied());
        }
        let parts = Arc::clone(self);
        let member = Arc::clone(&running);
        tokio::spawn(async move {
            let announced = async {
                if let Some(own) = &parts.config.etcd_member {
                    return parts.announce_as_etcd(&member, own).await;
                }
                let ready = async {
                    parts.await_readiness(&member).await;
                    parts.log_readiness();
                };
                tokio::join!(ready, parts.announce_client_url(&member));
            };
            parts.cancel.run_until_cancelled(announced).await;
        });
        let parts = Arc::clone(self);
        tokio::spawn(async move {
            let kept_up = async {
                tokio::join!(
                    parts.admissions.follow_members(&parts.handle, &running),
                    parts.compact_by_itself(),
                    parts.forget(&running),
                    parts.merge_small_files(&running),
                    parts.probe_peers(&running),
                    parts.trim_after_compactions(&running),
                    parts.watch_quota(&running),
                    open_peer_port::warn_of_open_peer_port(
                        &parts.config,
                        &parts.acceptor,
                        &parts.handle,
                        &parts.logger
                    )
                )
            };
            parts.cancel.run_until_cancelled(kept_up).await;
        });
    }

    /// Frees the disk space of compacted data. Done on this member alone, without a replicated
    /// command, because no reader can see whether that data is still on the disk.
    async fn forget(&self, running: &Running) {
        loop {
            sleep(PAUSE).await;
            // Read again each time, because an installed snapshot replaces the database.
            let state = running.view.read().state.clone();
            if !state.floor().is_behind() && !state.has_forgotten() {
                continue;
            }
            let forgetting = tokio::task::spawn_blocking(move || {
                if state.floor().is_behind() {
                    state.flush()?;
                }
                state.unlink_forgotten(UNLINK_BYTES)
            });
            match forgetting.await {
                Ok(Ok(())) => {}
                Ok(Err(fatal)) => return self.handle.fail(fatal),
                // The runtime is being stopped.
                Err(_) => return,
            }
        }
    }

    /// Keeps the number of table files in proportion to the data. It has a loop of its own, because
    /// a merge may wait for a long compaction.
    async fn merge_small_files(&self, running: &Running) {
        loop {
            sleep(PAUSE).await;
            let state = running.view.read().state.clone();
            if !state.has_new_files() {
                continue;
            }
            match tokio::task::spawn_blocking(move || state.merge_small_files()).await {
                Ok(Ok(())) => {}
                Ok(Err(fatal)) => return self.handle.fail(fatal),
                // The runtime is being stopped.
                Err(_) => return,
            }
        }
    }

    /// Logs if `--cluster` differs from the stored members, which take precedence.
    fn compare_flags(&self, members: &Members) {
        let stored: Vec<_> = members.members.iter().map(|m| (m.id, m.peer_url.as_str())).collect();
        let flags: Vec<_> =
            self.config.cluster.iter().map(|entry| (entry.id, entry.url.as_str())).collect();
        if !stored.is_empty() && stored != flags {
            let stored: Vec<_> = stored.iter().map(|(id, url)| format!("{id}={url}")).collect();
            slog::info!(
                self.logger,
                "ignoring --cluster, which differs from the stored members: {}",
                stored.join(",")
            );
        }
    }

    /// Waits until this member has the role that it was added for, and a linearizable read succeeds.
    pub(super) async fn await_readiness(&self, running: &Running) {
        loop {
            let members = running.directory.applied();
            let is_ready = match machine::member(&members, self.config.id) {
                Some(own) if own.stays_learner() => self.handle.read().await.is_ok(),
                _ => self.handle.is_ready().await.is_ok(),
            };
            if is_ready {
                return;
            }
            sleep(Duration::from_millis(20)).await;
        }
    }

    pub(super) fn log_readiness(&self) {
        slog::info!(self.logger, "ready to serve client requests");
    }

    /// Returns the answers that arrive in time. A silent peer costs only its own.
    async fn ask_all(&self, peers: impl Iterator<Item = (u64, String)>) -> Vec<FoundingHello> {
        let client = &self.client;
        let own = self.config.id;
        let questions = peers.filter(|(id, _)| *id != own).map(|(_, url)| async move {
            tokio::time::timeout(OWN_URL_TIMEOUT, client.hello(&url)).await.ok()?.ok()
        });
        join_all(questions).await.into_iter().flatten().collect()
    }

    /// Returns the URL at which this member listens: the stored one, unless peers know a newer one
    /// that was set while this member was away.
    pub(super) async fn own_url(&self, replicated: &Replicated) -> String {
        let members = &replicated.members;
        let id = self.config.id;
        let stored = machine::member(members, id).map(|member| member.peer_url.clone());
        let in_flags = Some(self.config.peer_url().to_owned()).filter(|url| !url.is_empty());
        // A member that has just joined has no members yet, and may have no flags any more.
        let joined_as = || self.lifecycle.ask(|lifecycle| lifecycle.contact_url(id));
        let stored = stored.or(in_flags).or_else(joined_as).or_else(|| self.unlisted_url());
        let stored = stored.unwrap_or_default();
        let listed = members.members.iter().map(|m| (m.id, m.peer_url.clone()));
        let peers: BTreeSet<_> = listed.chain(self.stored_reached_urls()).collect();
        let answers = self.ask_all(peers.into_iter()).await;
        let newest = answers
            .into_iter()
            .filter(|hello| hello.cluster_id == replicated.cluster_id)
            .filter(|hello| hello.applied_index > replicated.applied_index)
            .max_by_key(|hello| hello.applied_index);
        newest
            .and_then(|hello| hello.members)
            .and_then(|members| machine::member(&members, id).map(|m| m.peer_url.clone()))
            .unwrap_or(stored)
    }
}
