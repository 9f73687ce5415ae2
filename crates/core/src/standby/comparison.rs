//! Compares the keys and their history with the source's, by etcd's hash.

use std::time::Duration;

use super::{Cluster, Description, Kind, Link, Source, Standby, Trouble, Worked};
use crate::{
    error::Fatal,
    machine::read_bumped_revision,
    proto::{Comparison, Replication, problem::Task, replicate::Change},
};

/// Maximum time for the standby to reach the revision that the source has hashed.
const CATCH_UP_TIME: Duration = Duration::from_secs(60);

/// Pause after a comparison that had no result. Each reads all data of both sides.
const FAILURE_PAUSE: Duration = Duration::from_secs(60);

/// Number of times that the source is asked for one result.
const MAX_TRIES: usize = 6;

impl<S: Source, C: Cluster> Standby<S, C> {
    /// Compares the hashes after each copy, and then at intervals. Returns only if this member
    /// must stop.
    pub async fn compare_hashes(&self) -> Fatal {
        let interval = self.options.comparison_interval;
        let mut has_failed = false;
        self.repeat(Task::Comparing, async || {
            self.until_following(|following| following.has_copy && !interval.is_zero()).await;
            if std::mem::replace(&mut has_failed, true) {
                self.pause(FAILURE_PAUSE.min(interval)).await;
            } else {
                let is_unproven = |state: &Replication, _| {
                    let following = state.following.as_ref();
                    following.is_some_and(|it| it.equal_at == 0 && it.differs_at == 0)
                };
                self.cluster.wait(interval, is_unproven).await;
            }
            // A promotion compares by itself, and needs the source's compaction followed.
            self.until_following(|following| following.promotion.is_none()).await;
            let (link, source) = self.connect().await?;
            self.compare(&link, &source).await?;
            has_failed = false;
            // Makes the upkeep copy the users if their passwords may have changed unseen.
            self.doubts_users.set(!link.has_auth_revision());
            Ok(())
        })
        .await
    }

    /// Compares the hashes, and stores the result.
    pub(super) async fn compare(&self, link: &S::Link, source: &Description) -> Worked<Comparison> {
        if source.kind == Kind::EarlierMetastore {
            return Err("the source's version has no hash to compare with; upgrade it".into());
        }
        let mut has_differed = false;
        for _ in 0..MAX_TRIES {
            let bumped = self.bumped_revision.get();
            self.comparisons.set(self.comparisons.get() + 1);
            let result = self.compare_once(link, bumped).await;
            self.comparisons.set(self.comparisons.get() - 1);
            let Some(comparison) = result? else { continue };
            // etcd's hash can include records that a running compaction has not removed yet. So a
            // difference counts only if it shows twice.
            if !comparison.is_equal && !std::mem::replace(&mut has_differed, true) {
                continue;
            }
            if !comparison.is_equal && self.update_bumped_revision(link, source).await != bumped {
                has_differed = false;
                continue;
            }
            self.cluster.propose(source.cluster_id, Change::Comparison(comparison)).await?;
            return Ok(comparison);
        }
        Err("cannot compare the hashes: both sides were never at the same compaction".into())
    }

    /// Looks for the record that a restore with `--bump-revision` has added to the hash of an etcd, and
    /// returns its revision. Only a snapshot shows it. A failure changes nothing, so that it cannot
    /// hide a real difference.
    async fn update_bumped_revision(&self, link: &S::Link, source: &Description) -> Option<u64> {
        let read = async {
            if source.kind != Kind::Etcd {
                return Ok(None);
            }
            let file = link.snapshot().await?;
            self.cluster.run_blocking(move || Ok(read_bumped_revision(&file)?)).await
        };
        match read.await {
            Ok(bumped) => self.bumped_revision.set(bumped),
            Err(Trouble::Passing(why) | Trouble::Fatal(Fatal { what: why, .. })) => {
                self.cluster
                    .warn(&format!("cannot tell whether a restore explains the hash: {why}"));
            }
        }
        self.bumped_revision.get()
    }

    /// Returns `None` if the standby has compacted beyond the source's hash.
    async fn compare_once(
        &self,
        link: &S::Link,
        bumped: Option<u64>,
    ) -> Worked<Option<Comparison>> {
        let theirs = link.checksum().await?;
        let revision = theirs.revision;
        if !self.cluster.wait(CATCH_UP_TIME, |_, own| own >= revision).await {
            return Err(format!("cannot compare the hashes: revision {revision} is late").into());
        }
        self.compact(link, theirs.compacted).await?;
        let view = self.cluster.view();
        let scratch = self.cluster.scratch_dir();
        let hash = move || {
            let hashed = view.checksum_with_bump(revision, bumped, &scratch)?.ok().transpose();
            hashed.map_err(|cause| Trouble::from(format!("cannot sort keys in a file: {cause}")))
        };
        let ours = self.cluster.run_blocking(hash).await?;
        let ours = ours.filter(|ours| ours.compacted == theirs.compacted);
        Ok(ours.map(|ours| Comparison { revision, is_equal: ours.hash == theirs.hash }))
    }
}
