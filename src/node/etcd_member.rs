//! Tasks of a member with etcd's command line: it publishes its name and client URLs, and writes
//! the log lines that scripts for etcd wait for.

use std::{path::Path, time::Duration};

use tokio::time::{sleep, timeout};

use super::{
    Handle, Parts,
    handle::{Phase, Running},
    markers::Marker,
};
use crate::{
    config::EtcdMember,
    error::Fatal,
    machine,
    proto::{BindIncarnation, Identity, PublishMember, command::Op},
};

/// Pause between attempts to publish.
const PAUSE: Duration = Duration::from_millis(200);

/// Returns the id of the member in a data directory, once the member needs no flags to find its
/// cluster.
///
/// # Errors
/// When the file cannot be read or is damaged.
pub fn stored_member_id(dir: &Path) -> Result<Option<u64>, Fatal> {
    Marker::MEMBER_ID.read_id(dir)
}

/// Stores the id of the member in a data directory, atomically and durably.
pub(super) fn store_member_id(dir: &Path, id: u64) -> Result<(), Fatal> {
    if stored_member_id(dir)? == Some(id) {
        return Ok(());
    }
    Marker::MEMBER_ID.write(dir, &format!("{id:x}"))
}

impl Handle {
    /// Returns the settings of etcd's command line, if this member was started with it.
    pub fn etcd_member(&self) -> Option<&EtcdMember> {
        self.shared.etcd_member.as_ref()
    }

    /// Returns for how long this member has been connected to a peer, or `None` if it is not.
    pub fn connected_for(&self, peer: u64) -> Option<Duration> {
        let Phase::Running(running) = &*self.shared.phase.borrow() else { return None };
        running.directory.connected_for(peer)
    }
}

impl Parts {
    /// Publishes this member, and logs its readiness.
    pub(super) async fn announce_as_etcd(&self, running: &Running, own: &EtcdMember) {
        let (published, is_published) = tokio::sync::oneshot::channel();
        let publishing = async {
            match self.publish(running, own).await {
                Ok(()) => published.send(()).unwrap_or_default(),
                Err(fatal) => self.handle.fail(fatal),
            }
        };
        let ready = async {
            self.await_readiness(running).await;
            // Scripts expect a ready member to be listed with its name. That has to wait, however,
            // while a member of an older version is in the cluster.
            let waited = timeout(self.config.request_timeout, is_published).await;
            if !matches!(waited, Ok(Err(_))) {
                self.log_readiness();
            }
        };
        tokio::join!(publishing, ready);
    }

    /// Has this member's incarnation, name and client URLs replicated.
    async fn publish(&self, running: &Running, own: &EtcdMember) -> Result<(), Fatal> {
        let Identity { member_id: id, incarnation, .. } = running.identity;
        store_member_id(&self.dir, id)?;
        loop {
            // The stored members may be older than an earlier start's name or URLs.
            if self.handle.catch_up().await.is_err() {
                sleep(PAUSE).await;
                continue;
            }
            let members = running.directory.applied();
            // A member that has just joined is listed once it has its first snapshot.
            let Some(listed) = machine::member(&members, id) else {
                sleep(PAUSE).await;
                continue;
            };
            let op = if listed.incarnation == 0 {
                Op::BindIncarnation(BindIncarnation { id, incarnation })
            } else if listed.name != own.name || listed.client_urls() != own.client_urls {
                let (name, client_urls) = (own.name.clone(), own.client_urls.clone());
                Op::PublishMember(PublishMember { id, name, client_urls })
            } else {
                slog::info!(self.logger, "published local member to cluster through raft";
                    "local-member-id" => format!("{id:x}"),
                    "cluster-id" => format!("{:x}", members.cluster_id));
                return Ok(());
            };
            if let Err(why) = self.handle.submit(op).await {
                slog::debug!(self.logger, "cannot publish this member yet: {why}");
                sleep(PAUSE).await;
            }
        }
    }

    /// Logs that this member was removed from its cluster.
    pub(super) fn log_removal(&self) {
        slog::info!(self.logger, "removed from the cluster");
        if self.config.etcd_member.is_some() && self.config.healing.is_none() {
            // In etcd's words, because start scripts wait for them.
            slog::warn!(self.logger, "server error";
                "error" => "the member has been permanently removed from the cluster");
            slog::warn!(self.logger, "data-dir used by this member must be removed";
                "exception" => "keep it if the cluster was forced while any member ran an earlier version of metastore");
        }
    }
}
