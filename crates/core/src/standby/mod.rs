//! A standby: a cluster that copies a live etcd or metastore, stays current, and can take over.
//!
//! The leader runs three tasks of a [`Standby`]. They reach the source and their own cluster through
//! the traits [`Source`] and [`Cluster`], and have no clock, socket or randomness of their own. So
//! the simulator in `tests/standby` drives them as a member does.
//!
//! | task | module | job |
//! |---|---|---|
//! | [`Standby::copy_keys`] | `copying`, `assembler` | turns a watch of all keys, or a snapshot, into commands |
//! | [`Standby::keep_up`] | `upkeep`, `promotion` | polls leases, users and compactions; runs a promotion |
//! | [`Standby::compare_hashes`] | `comparison` | proves that both sides have the same keys |
//!
//! No task has anything to lose. It starts from the replicated state after every error, and so does
//! the next leader.
//!
//! # The history is a prefix of the source's
//!
//! Each command with changes names the revision that it continues, and has no effect at any other.
//! Nothing else makes a revision on a standby: it refuses writes, and ends no lease. A source is
//! [accepted](check_source) only if its history continues the standby's.
//!
//! # A planned promotion loses nothing
//!
//! 1. The step `Fencing` is stored before the fence is raised. So a fence is never forgotten.
//! 2. The source's last revision is read, linearizably, after the fence is known to hold.
//! 3. The state machine promotes only at that revision.
//! 4. A fenced source still renews leases and serves reads. So the promotion waits until a
//!    metastore has handed over, or until an etcd is stopped.
//! 5. An operator who has lost the standby lifts an etcd's fence. So the stop of an etcd counts only
//!    soon after the fence was seen.
//!
//! Each attempt has a fence with an ID of its own. So a late request of an aborted attempt, or of a
//! former leader, cannot lift the fence of the next. Of two standbys that raise their fences at
//! once, at least one sees the other's, and aborts.

mod assembler;
mod comparison;
mod copying;
mod interface;
mod lineage;
mod promotion;
mod upkeep;

use std::{
    cell::{Cell, RefCell},
    time::Duration,
};

pub use interface::{Cluster, Description, Kind, Link, Source, Watch, WatchMessage};
pub use lineage::check_source;

pub use crate::error::{Trouble, Worked};

use crate::{
    error::Fatal,
    proto::{Following, Problem, Replication, problem::Task, replicate::Change},
};

/// Pause after a task has failed.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// Settings of a standby.
#[derive(Debug, Clone)]
pub struct Options {
    /// Client URLs of the source, for people.
    pub source_urls: String,
    /// Interval between comparisons of the hashes; zero = only for a promotion.
    pub comparison_interval: Duration,
    /// Maximum number of changes in one command.
    pub max_part_changes: usize,
    /// Bytes of keys and values after which a command takes no further change.
    pub max_part_bytes: usize,
    /// Time after the last sight of its fence within which the stop of an etcd needs no confirmation.
    /// Once it lacks a quorum, an etcd does not show its fence.
    pub max_fence_age: Duration,
}

impl Options {
    /// Returns the settings with which a command costs as much as an entry of ordinary writes.
    pub fn new(source_urls: String, comparison_interval: Duration) -> Self {
        Self {
            source_urls,
            comparison_interval,
            max_part_changes: 1024,
            max_part_bytes: 1 << 20,
            max_fence_age: Duration::from_secs(30),
        }
    }
}

/// The tasks of the leader for one term. They run on one thread.
pub struct Standby<S, C> {
    source: S,
    cluster: C,
    options: Options,
    /// Number of comparisons in progress. They need both sides at one compaction, so the standby
    /// follows no other meanwhile.
    comparisons: Cell<u32>,
    /// Revision to which a restore has bumped the source, once different hashes have made this
    /// member look for it.
    bumped_revision: Cell<Option<u64>>,
    /// Whether the next poll copies the users even if they seem unchanged.
    doubts_users: Cell<bool>,
    /// Whether the users were copied since the last error of the upkeep. Until then no keys are, or
    /// somebody whom the source has locked out could go on reading them here.
    has_users: Cell<bool>,
    /// Peer URLs of the source that this member has reached. That any other refuses connections
    /// may be the work of a firewall.
    reached_peer_urls: RefCell<Vec<String>>,
    /// [Time](Cluster::elapsed) at which this member has last seen the fence hold.
    fence_seen_at: Cell<Option<Duration>>,
    /// Attempt at a promotion that this member has checked, until it asks for its fence.
    checked_attempt: Cell<Option<u64>>,
}

impl<S: Source, C: Cluster> Standby<S, C> {
    /// Creates the tasks for a term in which this member leads.
    pub fn new(source: S, cluster: C, options: Options) -> Self {
        Self {
            source,
            cluster,
            options,
            comparisons: Cell::new(0),
            bumped_revision: Cell::new(None),
            doubts_users: Cell::new(false),
            has_users: Cell::new(false),
            reached_peer_urls: RefCell::default(),
            fence_seen_at: Cell::new(None),
            checked_attempt: Cell::new(None),
        }
    }

    /// Repeats the round of a task, and reports its errors. Returns only if this member must stop.
    async fn repeat(&self, task: Task, mut round: impl AsyncFnMut() -> Worked<()>) -> Fatal {
        // Until then the state may lack the last commands of former leaders.
        while self.cluster.confirm().await.is_err() {
            self.pause(RETRY_PAUSE).await;
        }
        loop {
            match round().await {
                Ok(()) => self.report(task, "").await,
                Err(Trouble::Fatal(fatal)) => return fatal,
                Err(Trouble::Passing(problem)) => {
                    self.report(task, &problem).await;
                    self.pause(RETRY_PAUSE).await;
                }
            }
        }
    }

    /// Tells all members the problem of a task, or with an empty text that it has none.
    async fn report(&self, task: Task, text: &str) {
        let state = self.cluster.replication();
        let mut problems = state.following.iter().flat_map(|following| &following.problems);
        let known = problems.find(|problem| problem.task() == task);
        if known.map_or("", |problem| &problem.text) == text {
            return;
        }
        if !text.is_empty() {
            self.cluster.warn(text);
        }
        if let Some(following) = &state.following {
            let problem = Problem { task: task.into(), text: text.to_owned() };
            let _repeated_next_time =
                self.cluster.propose(following.source_id, Change::Problem(problem)).await;
        }
    }

    async fn pause(&self, time: Duration) {
        self.cluster.wait(time, |_, _| false).await;
    }

    /// Returns the state of the standby.
    fn following(&self) -> Worked<Following> {
        let following = self.cluster.replication().following.clone();
        following.ok_or_else(|| "the cluster is no standby".into())
    }

    /// Waits until the cluster is a standby that meets a condition.
    async fn until_following(&self, condition: impl Fn(&Following) -> bool) {
        let holds = |state: &Replication, _| state.following.as_ref().is_some_and(&condition);
        while !self.cluster.wait(Duration::from_hours(1), &holds).await {}
    }

    /// Connects to a member of the source that this standby may follow.
    async fn connect(&self) -> Worked<(S::Link, Description)> {
        let state = self.cluster.replication();
        let own_id = self.cluster.id();
        let revision = self.cluster.view().revision()?;
        let rewound_id = Cell::new(None);
        let check = |source: &Description| {
            if lineage::is_copied_source(&state, source) && source.revision < revision {
                rewound_id.set(Some(source.cluster_id));
            }
            check_source(&state, own_id, revision, source)
        };
        let connected = self.source.connect(check).await;
        match rewound_id.get() {
            Some(source_id) => Err(self.diverge(source_id).await),
            None => connected,
        }
    }

    /// Refuses the source for good: its revision will soon pass the standby's again.
    async fn diverge(&self, source_id: u64) -> Trouble {
        if self.following().is_ok_and(|following| !following.has_diverged)
            && let Err(trouble) = self.cluster.propose(source_id, Change::Diverged(true)).await
        {
            return trouble;
        }
        lineage::diverged().into()
    }
}
