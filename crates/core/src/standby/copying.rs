//! Copies the keys of the source: by a watch, and by a snapshot when the watch cannot continue.

use std::{
    collections::BTreeSet, future::poll_fn, pin::pin, sync::Arc, task::Poll, time::Duration,
};

use super::{
    Cluster, Link, RETRY_PAUSE, Source, Standby, Watch, WatchMessage, Worked,
    assembler::{Assembler, Gap, Stager},
};
use crate::{
    error::Fatal,
    machine::{Delta, read_users},
    proto::{
        Following, Replication, SyncUsers,
        mvccpb::{Event, KeyValue, event::EventType},
        problem::Task,
        replicate::Change,
    },
};

/// Interval at which waiting keys check whether the users are current.
const USERS_POLL_INTERVAL: Duration = Duration::from_millis(20);

impl<S: Source, C: Cluster> Standby<S, C> {
    /// Copies the source's keys whenever the cluster is a standby. Returns only if this member must
    /// stop.
    pub async fn copy_keys(&self) -> Fatal {
        self.repeat(Task::Copying, async || {
            self.until_following(|following| following.source_id != 0).await;
            let source_id = self.following()?.source_id;
            let is_outdated = |state: &Replication, _| {
                state.following.as_ref().is_none_or(|now| now.source_id != source_id)
            };
            // A former source may keep its watch open, without ever sending anything.
            let outdated = async {
                while !self.cluster.wait(Duration::from_hours(1), &is_outdated).await {}
                Ok(())
            };
            race(outdated, self.follow_keys(source_id)).await
        })
        .await
    }

    async fn follow_keys(&self, source_id: u64) -> Worked<()> {
        let (link, source) = self.connect().await?;
        let following = self.following()?;
        if source.cluster_id != source_id {
            // The upkeep is about to store the new source.
            self.pause(RETRY_PAUSE).await;
            return Ok(());
        }
        if following.has_copy {
            // Begins at the last applied revision. After a compaction at the next one, etcd before
            // 3.5.18 would answer a watch from there without its deletions, and without an error.
            let revision = self.cluster.view().revision()?;
            let mut watch = link.watch(mutant!(ResumeAtNext, revision, revision + 1)).await?;
            self.replay(&link, &mut watch).await?;
        }
        loop {
            // Opened first: the source may compact the snapshot's revision before the copy ends.
            let mut watch = link.watch(0).await?;
            self.copy_snapshot(&link).await?;
            self.replay(&link, &mut watch).await?;
        }
    }

    /// Applies the revisions of a watch. Returns when it lacks the next one.
    async fn replay(&self, link: &S::Link, watch: &mut impl Watch) -> Worked<()> {
        let source_id = link.cluster_id();
        let resumed_at = self.cluster.view().revision()?;
        let mut assembler = Assembler::new(resumed_at, &self.options);
        loop {
            let WatchMessage::Events { events, is_fragment } = watch.next().await? else {
                return Ok(());
            };
            if !self.has_applied(&events, is_fragment, resumed_at)? {
                return Err(self.diverge(source_id).await);
            }
            if let Err(Gap) = events.into_iter().try_for_each(|event| assembler.push(event)) {
                return Ok(());
            }
            if !is_fragment {
                assembler.end_revision();
            }
            // Revisions that have arrived during the last commit share the next one.
            if !watch.has_next() {
                assembler.flush();
            }
            self.propose_keys(source_id, assembler.take_commands()).await?;
            self.report(Task::Copying, "").await;
        }
    }

    /// Returns whether the keys are as the last events of the store's own revision have left them. A
    /// source that was restored, and has passed that revision again, has other events. A compaction
    /// at the revision may remove events, but never the last of a key without the earlier ones.
    fn has_applied(&self, events: &[Event], is_fragment: bool, revision: u64) -> Worked<bool> {
        let view = self.cluster.view();
        let mut seen = BTreeSet::new();
        let mut agrees = true;
        for (later_events, event) in events.iter().rev().enumerate() {
            let is_own = |pair: &&KeyValue| pair.mod_revision.cast_unsigned() == revision;
            let Some(pair) = event.kv.as_ref().filter(is_own) else { continue };
            // A revision may change a key twice, so only its end tells.
            if is_fragment && later_events == 0 {
                break;
            }
            if seen.insert(&pair.key) {
                let own = view.get(&pair.key)?.map(|record| (record.mod_revision, record.value));
                let is_put = event.r#type() == EventType::Put;
                agrees &= own == is_put.then(|| (revision, pair.value.clone()));
            }
        }
        // A command that had timed out may have moved the store on.
        Ok(agrees || view.revision()? != revision)
    }

    /// Proposes commands that make keys readable, once it is known who may read them. A promotion
    /// settles the users itself.
    async fn propose_keys(
        &self,
        source_id: u64,
        commands: impl IntoIterator<Item = Change>,
    ) -> Worked<()> {
        let needs_users = |it: Following| it.has_copy && it.promotion.is_none();
        for command in commands {
            while !self.has_users.get() && needs_users(self.following()?) {
                self.pause(USERS_POLL_INTERVAL).await;
            }
            self.cluster.propose(source_id, command).await?;
        }
        Ok(())
    }

    /// Brings the store to the revision of a snapshot.
    async fn copy_snapshot(&self, link: &S::Link) -> Worked<()> {
        let source_id = link.cluster_id();
        let is_first = !self.following()?.has_copy;
        let users_version = match is_first {
            true => Some(link.users_version(false).await?),
            false => None,
        };
        let reader = Arc::new(link.snapshot().await?);
        self.report(Task::Copying, "").await;
        // The users come first: otherwise everybody could read the keys for a moment.
        if let Some(version) = users_version.filter(|_| !mutant!(CopyBeforeUsers)) {
            let users = Some(read_users(&reader)?);
            self.cluster.propose(source_id, Change::Users(SyncUsers { users, version })).await?;
        }
        let file = Arc::clone(&reader);
        let view = self.cluster.view();
        let scratch = self.cluster.scratch_dir();
        let delta = self.cluster.run_blocking(move || Ok(Delta::new(&file, &view, &scratch)?));
        let delta = delta.await?;
        let Delta { after, revision, compacted, has_diverged, .. } = delta;
        if has_diverged {
            return Err(self.diverge(source_id).await);
        }
        let mut stager = Stager::new(after);
        for change in delta.changes(&reader)? {
            if let Some(stage) = stager.push(change?, &self.options) {
                self.cluster.propose(source_id, stage).await?;
            }
        }
        self.propose_keys(source_id, stager.install(revision, compacted)).await
    }
}

/// Returns the result of whichever future ends first, and drops the other.
async fn race<T>(preferred: impl Future<Output = T>, other: impl Future<Output = T>) -> T {
    let mut preferred = pin!(preferred);
    let mut other = pin!(other);
    poll_fn(|context| match preferred.as_mut().poll(context) {
        Poll::Pending => other.as_mut().poll(context),
        ready => ready,
    })
    .await
}
