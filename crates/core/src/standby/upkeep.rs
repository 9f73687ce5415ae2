//! Copies what no watch shows: leases, users and compactions. Also chooses the source.

use std::{collections::BTreeSet, time::Duration};

use prost::Message as _;

use super::{
    Cluster, Description, Link, Source, Standby, Worked, check_source, lineage::succession,
};
use crate::{
    error::Fatal,
    machine::{is_placeholder, is_well_formed},
    proto::{
        Follow, Replication, SyncLeases, SyncUsers, problem::Task, promotion::Step,
        replicate::Change,
    },
};

/// Interval between two polls of the source.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Maximum size of all users and roles in bytes. They have to fit into one log entry.
const MAX_USERS_BYTES: usize = 16 << 20;

/// Leases whose TTL is fetched from the source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Leases {
    /// Those whose TTL is not known.
    New,
    /// All: a client may have revoked a lease, and granted its ID again with another TTL.
    All,
    /// All if that takes no time, and otherwise the new ones.
    AllIfFew,
}

/// Number of leases up to which [`Leases::AllIfFew`] means all.
const FEW_LEASES: usize = 256;

impl<S: Source, C: Cluster> Standby<S, C> {
    /// Makes the cluster a standby if it should be one, keeps leases, users and compactions
    /// current, and runs promotions. These share a task, so that an old poll cannot undo what a
    /// promotion has settled. Returns only if this member must stop.
    pub async fn keep_up(&self) -> Fatal {
        let mut link = None;
        self.repeat(Task::Upkeep, async || {
            let state = self.cluster.replication();
            let result = match state.step() {
                _ if state.following.is_none() => self.begin_following(&state).await,
                Step::None => self.poll(&mut link).await,
                _ => self.promote(&state, &mut link).await,
            };
            result.inspect_err(|_| {
                link = None;
                self.has_users.set(false);
            })
        })
        .await
    }

    /// Returns the present connection, or a new one.
    pub(super) async fn link<'a>(&self, link: &'a mut Option<S::Link>) -> Worked<&'a S::Link> {
        match link {
            Some(link) => Ok(link),
            None => Ok(link.insert(self.connect().await?.0)),
        }
    }

    /// Makes an empty cluster a standby, or one that the source has taken over from.
    async fn begin_following(&self, state: &Replication) -> Worked<()> {
        let view = self.cluster.view();
        let urls = self.options.source_urls.clone();
        if state.is_empty_cluster(view.revision()?, view.auth().get().is_used()) {
            // At once, so that the cluster is read-only even if the source never answers.
            return self
                .cluster
                .propose(0, Change::Follow(Follow { urls, ..Follow::default() }))
                .await;
        }
        let own_id = self.cluster.id();
        let is_superseded = state.successor.as_ref().is_some_and(|it| it.fence == 0);
        match self.source.connect(|_| Ok(())).await {
            Ok((_, source)) if succession(state, own_id, &source).is_some() && !is_superseded => {
                return self.adopt(state, own_id, &source).await;
            }
            Ok((_, source)) => self.warn_of_other_primary(state, &source),
            // After a promotion the source is expected to be gone.
            Err(_) => {}
        }
        self.pause(POLL_INTERVAL).await;
        Ok(())
    }

    fn warn_of_other_primary(&self, state: &Replication, source: &Description) {
        let urls = &self.options.source_urls;
        if !source.replication.renews_leases() || state.successor.is_some() {
            return;
        }
        self.cluster.warn(&match &state.predecessor {
            Some(predecessor) if predecessor.cluster_id == source.cluster_id => format!(
                "the former source {urls} serves again, with data that are out of date; stop it"
            ),
            _ => format!(
                "ignoring --follow {urls}, because this cluster has data of its own; a standby \
                 starts with empty data directories"
            ),
        });
    }

    /// Stores a source that has taken over from `primary`, or the first source of an empty standby.
    async fn adopt(&self, state: &Replication, primary: u64, source: &Description) -> Worked<()> {
        let predecessor = succession(state, primary, source);
        let follow = Follow {
            source_id: source.cluster_id,
            urls: self.options.source_urls.clone(),
            promotions: source.replication.promotions,
            common_revision: match predecessor {
                Some(predecessor) => predecessor.revision,
                None if source.cluster_id == primary => u64::MAX,
                None => 0,
            },
        };
        self.cluster.propose(source.cluster_id, Change::Follow(follow)).await
    }

    /// Polls the source once, and waits for the next time.
    async fn poll(&self, link: &mut Option<S::Link>) -> Worked<()> {
        let state = self.cluster.replication();
        let following = self.following()?;
        let revision = self.cluster.view().revision()?;
        let link = self.link(link).await?;
        let source = link.describe().await?;
        check_source(&state, self.cluster.id(), revision, &source)?;
        if source.cluster_id != following.source_id || self.options.source_urls != following.urls {
            self.adopt(&state, following.source_id, &source).await?;
        }
        if state.attempts > 0 {
            // A request of an aborted promotion may have raised its fence late.
            self.lift_fences(link, state.attempts).await?;
        }
        if following.has_copy {
            let is_in_doubt = self.doubts_users.take();
            let synced = self.sync_users(link, is_in_doubt).await;
            synced.inspect_err(|_| self.doubts_users.update(|now| now || is_in_doubt))?;
            self.has_users.set(true);
            self.sync_leases(link, Leases::New).await?;
            self.sync_compaction(link).await?;
        }
        self.report(Task::Upkeep, "").await;
        let has_news = |state: &Replication, _| match &state.following {
            Some(now) => now.promotion.is_some() || now.has_copy != following.has_copy,
            None => true,
        };
        self.cluster.wait(POLL_INTERVAL, has_news).await;
        Ok(())
    }

    /// Makes the leases those of the source.
    pub(super) async fn sync_leases(&self, link: &S::Link, which: Leases) -> Worked<()> {
        let view = self.cluster.view();
        let own = self.cluster.run_blocking(move || Ok(view.leases()?)).await?;
        let theirs = BTreeSet::from_iter(link.leases().await?);
        let known_ttl = |id: i64| {
            let lease = &own[own.binary_search_by_key(&id, |lease| lease.id).ok()?];
            (!is_placeholder(lease)).then_some(lease.ttl_s)
        };
        let wants_all =
            which == Leases::All || (which == Leases::AllIfFew && theirs.len() <= FEW_LEASES);
        let wanted = theirs.iter().copied().filter(|id| wants_all || known_ttl(*id).is_none());
        for ids in Vec::from_iter(wanted).chunks(self.options.max_part_changes) {
            let mut granted = link.granted_ttls(ids).await?;
            granted.retain(|lease| known_ttl(lease.id) != Some(lease.ttl_s));
            if !granted.is_empty() {
                let sync = SyncLeases { granted, ended: Vec::new() };
                self.cluster.propose(link.cluster_id(), Change::Leases(sync)).await?;
            }
        }
        let ended = own.iter().map(|lease| lease.id).filter(|id| !theirs.contains(id));
        for ids in Vec::from_iter(ended).chunks(self.options.max_part_changes) {
            let sync = SyncLeases { granted: Vec::new(), ended: ids.to_vec() };
            self.cluster.propose(link.cluster_id(), Change::Leases(sync)).await?;
        }
        Ok(())
    }

    /// Makes the users those of the source, if they have changed or if that cannot be told. Leaves out
    /// malformed permissions, also those that an earlier version has copied.
    pub(super) async fn sync_users(&self, link: &S::Link, is_in_doubt: bool) -> Worked<()> {
        let own = self.cluster.view().auth().get();
        let is_due = is_in_doubt || own.malformed_permissions().next().is_some();
        // Asked first, so that a change during the copy leads to another one.
        let version = link.users_version(own.is_enabled()).await?;
        if version == self.following()?.users_version && !is_due {
            return Ok(());
        }
        let mut users = link.users().await?;
        users.roles.iter_mut().for_each(|role| role.key_permission.retain(is_well_formed));
        if users.encoded_len() > MAX_USERS_BYTES {
            return Err("the source's users and roles have more than 16 MiB; delete some".into());
        }
        self.cluster
            .propose(link.cluster_id(), Change::Users(SyncUsers { users: Some(users), version }))
            .await
    }

    /// Compacts where the source has.
    async fn sync_compaction(&self, link: &S::Link) -> Worked<()> {
        let compacted = link.compacted(self.cluster.view().compacted()?).await?;
        // A source may compact at its newest revision, which has not arrived yet.
        let has_arrived = self.cluster.wait(POLL_INTERVAL, |_, own| own >= compacted).await;
        if has_arrived && self.comparisons.get() == 0 {
            self.compact(link, compacted).await?;
        }
        Ok(())
    }

    /// Compacts at a revision, unless the store is compacted there or later.
    pub(super) async fn compact(&self, link: &S::Link, revision: u64) -> Worked<()> {
        if self.cluster.view().compacted()? >= revision {
            return Ok(());
        }
        let proposed = self.cluster.propose(link.cluster_id(), Change::Compact(revision)).await;
        // Another task may have been faster.
        if self.cluster.view().compacted()? >= revision { Ok(()) } else { proposed }
    }
}
