//! Handle of a node: writes, linearizable reads and status for the APIs.

use std::{
    path::{Path, PathBuf},
    sync::{Arc, OnceLock, atomic::AtomicBool},
    time::{Duration, Instant as StdInstant},
};

use parking_lot::{Mutex, RwLock};
use raft::StateRole;
use tokio::{
    runtime,
    sync::{mpsc, watch},
    time::{Instant, timeout_at},
};

use super::{
    REMOVED, applied::Applied, archiving::BackupReport, closing::StreamShutdown,
    corruption::CorruptionMark, forwarding::Start, lease::pump::KeeperQuery,
    read_only::ReplicationWatch, standby::SourceClock, tokens::Tokens, waiters::Waiters,
    watch::control::WatchStreams,
};
use crate::{
    check::Report,
    config::{Config, EtcdMember},
    error::{Fatal, Rejected},
    machine::{self, SharedAuth, View, command},
    metrics::{LeaderWait, NodeStatus, PeerStatus},
    proto::{
        Caller, Command, Identity, LogPosition, Members, Outcome, Refused, RequestId, command::Op,
        forward_request, outcome::Result as Is,
    },
    replica::{self, Answer, Event, Role},
    storage::{
        Engine as _,
        rocks::{RocksEngine, RocksMetrics},
    },
    transport::{Directory, Forwarder, Inbox, PeerClient},
    version::{AUTH, PROTOCOL, REVISION},
    watch::CLIENT_GRACE,
};

/// Handle through which APIs use the node. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Handle {
    pub(super) shared: Arc<NodeState>,
}

#[derive(Debug)]
pub(super) struct NodeState {
    pub id: u64,
    pub request_timeout: Duration,
    pub election_timeout: Duration,
    pub started: StdInstant,
    /// Last answer of [`Lifecycle::is_outsider`](crate::lifecycle::Lifecycle::is_outsider).
    pub is_outsider: AtomicBool,
    /// End of the log on the disk, if this member had data at its start.
    pub last_at_start: OnceLock<LogPosition>,
    /// Whether the node was started with a source to follow.
    pub follows: bool,
    /// Whether the node was started with a continuous back-up.
    pub has_backup: bool,
    pub phase: watch::Sender<Phase>,
    /// Users and roles of the present state; `None` before the first.
    pub users: watch::Sender<Option<Arc<SharedAuth>>>,
    pub closing: StreamShutdown,
    /// Time at which this member last lost its leader, or started.
    pub leader_lost: watch::Sender<Instant>,
    /// Receives fatal errors; the first one stops the node.
    pub fatal: mpsc::UnboundedSender<Fatal>,
    pub scratch_dir: PathBuf,
    pub etcd_member: Option<EtcdMember>,
    /// Client that forwards client requests to the leader.
    pub client: PeerClient,
    // A lock because the raft task replaces it under the requests. Held only to clone.
    /// Forwards to the newest known leader, unless that is this member.
    pub forwarder: Mutex<Option<Arc<Forwarder>>>,
}

/// Phase of the node's life.
#[derive(Debug, Clone)]
pub(super) enum Phase {
    /// Not yet in a cluster. The text says what the start waits for.
    Forming(String),
    /// Running as a member of a cluster.
    Running(Arc<Running>),
    /// Removed from its cluster, but still up; see [`Node::rest`](super::Node::rest).
    Removed,
    /// Shutting down.
    Stopping,
}

/// State of a node that belongs to a cluster.
#[derive(Debug)]
pub(super) struct Running {
    pub identity: Identity,
    pub inbox: Inbox,
    pub directory: Directory,
    pub waiters: Waiters,
    /// Tokens of the users that have logged in.
    pub tokens: Tokens,
    /// Sends questions to the lease keeper.
    pub leases: mpsc::Sender<KeeperQuery>,
    pub role: watch::Receiver<Role>,
    pub status: watch::Receiver<Arc<replica::Status>>,
    // A lock because an installed snapshot replaces the database under the readers. Held only to
    // clone.
    pub view: Arc<RwLock<Databases>>,
    /// Applied index, as visible in the view.
    pub applied: Arc<Applied>,
    /// Commit index that the log held at the start. After a crash the state is behind it at first.
    pub committed_at_start: u64,
    /// Whether all compacted data can be deleted from the disk.
    pub relocated: watch::Receiver<bool>,
    pub watching: WatchStreams,
    pub corruption_mark: CorruptionMark,
    pub replication: ReplicationWatch,
    pub source_clock: SourceClock,
    pub backup: BackupReport,
    /// Sends the members' state hashes to the consistency check.
    pub reports: mpsc::Sender<Report>,
}

impl Running {
    /// Returns whether this member, whose id is `id`, is a voter in the applied member list.
    fn votes(&self, id: u64) -> bool {
        machine::member(&self.directory.applied(), id).is_some_and(|member| !member.learner)
    }
}

/// The databases that readers use.
#[derive(Debug, Clone)]
pub(super) struct Databases {
    pub raft: RocksEngine,
    pub state: RocksEngine,
    pub view: View<RocksEngine>,
}

impl Handle {
    /// Returns the handle of a node that is starting.
    pub(super) fn new(
        config: &Config,
        scratch_dir: PathBuf,
        client: PeerClient,
        fatal: mpsc::UnboundedSender<Fatal>,
    ) -> Self {
        let state = NodeState {
            id: config.id,
            request_timeout: config.request_timeout,
            election_timeout: config.election_timeout,
            started: StdInstant::now(),
            is_outsider: AtomicBool::new(true),
            last_at_start: OnceLock::new(),
            follows: config.follow.is_some(),
            has_backup: config.backup.is_some(),
            phase: watch::Sender::new(Phase::Forming("this node is starting".to_owned())),
            users: watch::Sender::new(None),
            closing: StreamShutdown::default(),
            leader_lost: watch::Sender::new(Instant::now()),
            fatal,
            scratch_dir,
            etcd_member: config.etcd_member.clone(),
            client,
            forwarder: Mutex::default(),
        };
        Self { shared: Arc::new(state) }
    }

    /// Carries out a write or a membership change on the leader, and waits until it is applied. For
    /// a write, waits until this member has applied it; for a membership change, only until the
    /// leader has.
    ///
    /// # Errors
    /// When the command was not carried out, or its outcome is unknown; see [`Rejected`].
    pub async fn submit(&self, op: Op) -> Result<Outcome, Rejected> {
        self.submit_for(None, op).await
    }

    /// Submits a command like [`submit`](Self::submit), for a client with this identity. The
    /// identity is `None` for clients without credentials, and while authentication is disabled.
    ///
    /// # Errors
    /// As [`submit`](Self::submit).
    pub async fn submit_for(&self, caller: Option<Caller>, op: Op) -> Result<Outcome, Rejected> {
        // While authentication is enabled, every member supports the protocol that introduced it.
        let known_to_all = if caller.is_some() { AUTH } else { PROTOCOL.oldest() };
        let command = Command { id: None, op: Some(op), caller };
        let is_of_clients = command.op.as_ref().is_some_and(command::is_of_clients);
        if is_of_clients {
            self.check_sound()?;
        }
        let deadline = self.deadline();
        if is_of_clients
            && command.op.as_ref().is_some_and(command::is_write)
            && self.seems_read_only()
        {
            // Boxed, so that it does not enlarge the future of every write.
            Box::pin(self.check_writable(deadline)).await?;
        }
        // The replica decides about commands that only newer protocol versions understand.
        let start = match command::version_of(&command) <= known_to_all {
            true => Start::WithLeader,
            false => Start::Here,
        };
        let named = |id| Command { id: Some(id), ..command.clone() };
        let event = |id| Event::Propose(named(id));
        let forward = |id| forward_request::Request::Command(named(id));
        let answer = self.lead_or_forward(start, deadline, event, forward).await?;
        let Answer::Outcome(outcome) = answer else { return Err(unexpected(&answer)) };
        // A removed member may never learn of its own removal, so membership changes do not wait
        // here.
        if is_of_clients && !mutant!(AnswerBeforeApplied) {
            self.applied_here(outcome.index, deadline).await?;
        }
        if outcome.result == Some(Is::Refused(Refused::ReadOnly.into())) {
            return Err(self.refused_as_read_only());
        }
        Ok(outcome)
    }

    /// Transfers leadership to a member. Returns once that member leads.
    ///
    /// # Errors
    /// When the member cannot lead or did not take over.
    pub async fn transfer_leader(&self, id: u64) -> Result<(), Rejected> {
        let forward = |_| forward_request::Request::TransferLeader(id);
        let event = |request| Event::TransferLeader(request, id);
        match self.lead_or_forward(Start::Here, self.deadline(), event, forward).await? {
            Answer::Led => Ok(()),
            answer => Err(unexpected(&answer)),
        }
    }

    /// Returns a view for a linearizable read: it shows everything acknowledged before this call.
    ///
    /// # Errors
    /// When no quorum confirmed the read in time, or this member must not serve.
    pub async fn read(&self) -> Result<View<RocksEngine>, Rejected> {
        self.read_until(self.deadline(), Event::Read).await
    }

    /// Like [`read`](Self::read), for a view from which only keys are read. It need not wait for a
    /// long entry that no member has finished. On a standby it also shows everything that the source
    /// has acknowledged.
    ///
    /// # Errors
    /// As [`read`](Self::read).
    pub async fn read_keys(&self) -> Result<View<RocksEngine>, Rejected> {
        let deadline = self.deadline();
        let view = self.read_until(deadline, Event::ReadKeys).await?;
        if !self.seems_read_only() {
            return Ok(view);
        }
        // Boxed, so that it does not enlarge the future of every read.
        Box::pin(self.read_as_primary(deadline)).await
    }

    /// Returns this member's own view for a serializable read. It may be stale, but it shows all
    /// entries that this member knew to be committed when it started.
    ///
    /// # Errors
    /// As [`view`](Self::view), and when the replay of those entries takes too long.
    pub async fn read_stale(&self) -> Result<View<RocksEngine>, Rejected> {
        let running = self.joined()?;
        if !running.applied.has(running.committed_at_start) {
            let replayed = running.applied.reaches(running.committed_at_start);
            // Boxed, so that it does not enlarge the future of every read.
            Box::pin(timeout_at(self.deadline(), replayed)).await.map_err(|_| {
                Rejected::NotApplied("this member is replaying its log; retry".to_owned())
            })?;
        }
        self.check_copied(&running)?;
        self.view()
    }

    /// Returns this member's own view at once, even while it replays its log.
    ///
    /// # Errors
    /// When this node does not belong to a cluster yet, or must not serve.
    pub fn view(&self) -> Result<View<RocksEngine>, Rejected> {
        self.check_sound()?;
        self.examine()
    }

    /// Waits until this member has applied everything acknowledged before this call.
    ///
    /// # Errors
    /// When no quorum confirmed it in time.
    pub async fn catch_up(&self) -> Result<(), Rejected> {
        self.caught_up(self.deadline(), Event::Read).await.map(drop)
    }

    /// Returns the minimum TTL of a lease in seconds: one and a half election timeouts, rounded up.
    pub fn min_lease_ttl_s(&self) -> i64 {
        let shortest = self.shared.election_timeout.as_millis().saturating_mul(3).div_ceil(2_000);
        i64::try_from(shortest).unwrap_or(i64::MAX)
    }

    /// Checks that this member is a voter, that a linearizable read succeeds now, and that writes
    /// can reach the leader.
    ///
    /// # Errors
    /// The reason why this member is not ready, as text for people.
    pub async fn is_ready(&self) -> Result<(), String> {
        let time_limit = (2 * self.shared.election_timeout).min(self.shared.request_timeout);
        let phase = self.shared.phase.borrow().clone();
        match phase {
            Phase::Running(running) if !running.votes(self.shared.id) => {
                Err("this member is a learner: it is ready when it has become a voter".to_owned())
            }
            Phase::Running(_) => {
                match self.read_until(Instant::now() + time_limit, Event::Read).await {
                    Ok(_) => self.check_forwarding(),
                    Err(Rejected::NotApplied(why)) => Err(why),
                    Err(rejected) => Err(rejected.to_string()),
                }
            }
            phase => match not_running(&phase) {
                Rejected::NotApplied(why) => Err(why),
                rejected => Err(rejected.to_string()),
            },
        }
    }

    /// Returns the members as applied on this node; none while forming.
    pub fn members(&self) -> Arc<Members> {
        match &*self.shared.phase.borrow() {
            Phase::Running(running) => running.directory.applied(),
            _ => Arc::default(),
        }
    }

    /// Returns the status of this node.
    pub fn status(&self) -> NodeStatus {
        let forming = NodeStatus {
            id: self.shared.id,
            version: env!("CARGO_PKG_VERSION"),
            build: REVISION,
            role: "forming",
            uptime: self.shared.started.elapsed(),
            ..NodeStatus::default()
        };
        let without_raft = |why: String, forming: NodeStatus| {
            // An operator picks the member to force by these, so a 0 would hide its writes.
            let last = self.shared.last_at_start.get().copied().unwrap_or_default();
            NodeStatus { doubt: Some(why), last_index: last.index, last_term: last.term, ..forming }
        };
        let phase = self.shared.phase.borrow().clone();
        let running = match phase {
            Phase::Running(running) => running,
            Phase::Forming(why) => return without_raft(why, forming),
            Phase::Removed => return without_raft(REMOVED.to_owned(), forming),
            Phase::Stopping => return forming,
        };
        let status = running.status.borrow().clone();
        let learner = !running.votes(self.shared.id);
        let databases = running.view.read().clone();
        NodeStatus {
            cluster_id: running.identity.cluster_id,
            role: role_name(status.role.role, learner),
            leader_id: status.role.leader_id,
            term: status.role.term,
            commit_index: status.commit_index,
            applied_index: status.applied_index,
            first_index: status.first_index,
            last_index: status.last_index,
            last_term: status.term_history.last_term(),
            snapshot_index: status.snapshot_index,
            revision: self.report(databases.view.revision()).unwrap_or_default(),
            learner,
            doubt: running.inbox.suspension(),
            replication: self.replication_status(&running),
            backup: self.shared.has_backup.then(|| running.backup.status()),
            db_size_bytes: databases.raft.size_bytes() + databases.state.size_bytes(),
            pending_proposals: status.pending_proposals as u64,
            peers: status
                .peers
                .iter()
                .map(|&(id, matched, active)| PeerStatus { id, matched, active })
                .collect(),
            ..forming
        }
    }

    /// Returns the RocksDB metrics of each database, by name; none while forming.
    pub fn storage_metrics(&self) -> Vec<(&'static str, RocksMetrics)> {
        match &*self.shared.phase.borrow() {
            Phase::Running(running) => {
                let databases = running.view.read().clone();
                vec![("raft", databases.raft.metrics()), ("state", databases.state.metrics())]
            }
            _ => Vec::new(),
        }
    }

    /// Returns a directory on the disk of the data for temporary files of this process. The next
    /// start deletes the files that are left there.
    pub fn scratch_dir(&self) -> &Path {
        &self.shared.scratch_dir
    }

    /// Returns the approximate size of the state database on disk and in write buffers.
    ///
    /// # Errors
    /// When this node does not belong to a cluster yet.
    pub fn state_size_bytes(&self) -> Result<u64, Rejected> {
        Ok(self.joined()?.view.read().state.size_bytes())
    }

    /// Rewrites the state database without deleted and compacted data, while other work goes on.
    /// This takes as long as reading and writing all data, so call it on a blocking thread of the
    /// runtime.
    ///
    /// # Errors
    /// When this node does not belong to a cluster yet.
    pub fn reclaim_space(&self) -> Result<(), Rejected> {
        let running = self.joined()?;
        // Large records must first move out of the compacted data. The wait also ends if the thread
        // that moves them ends.
        let mut relocated = running.relocated.clone();
        drop(runtime::Handle::current().block_on(relocated.wait_for(|relocated| *relocated)));
        let engine = running.view.read().state.clone();
        // A watch whose client has stopped reading holds the compacted history for a moment.
        let deadline = StdInstant::now() + 2 * CLIENT_GRACE;
        while engine.floor().is_held() && StdInstant::now() < deadline {
            std::thread::sleep(CLIENT_GRACE / 100);
        }
        if self.report(engine.flush()).is_some() {
            engine.compact();
        }
        Ok(())
    }

    pub(super) fn joined(&self) -> Result<Arc<Running>, Rejected> {
        match &*self.shared.phase.borrow() {
            Phase::Running(running) => Ok(Arc::clone(running)),
            phase => Err(not_running(phase)),
        }
    }

    /// Stops the node with a fatal error, because it can no longer guarantee what it acknowledged.
    pub fn fail(&self, fatal: Fatal) {
        // The receiver is gone only if the node is already stopping.
        let _stopping = self.shared.fatal.send(fatal);
    }

    /// Returns the value, or stops the node with the error.
    pub(super) fn report<T>(&self, result: Result<T, Fatal>) -> Option<T> {
        result.map_err(|fatal| self.fail(fatal)).ok()
    }

    pub(super) fn deadline(&self) -> Instant {
        Instant::now() + self.shared.request_timeout
    }

    async fn read_until(
        &self,
        deadline: Instant,
        read: fn(RequestId) -> Event,
    ) -> Result<View<RocksEngine>, Rejected> {
        self.check_sound()?;
        let running = self.caught_up(deadline, read).await?;
        // Check again: this member may have learned of the alarm only while it caught up.
        running.corruption_mark.check()?;
        Ok(running.view.read().view.clone())
    }

    pub(super) async fn caught_up(
        &self,
        deadline: Instant,
        read: fn(RequestId) -> Event,
    ) -> Result<Arc<Running>, Rejected> {
        let _wait = LeaderWait::begin();
        let running = self.running(deadline).await?;
        match running.waiters.ask(&running.inbox, deadline, read).await {
            Answer::Readable => Ok(running),
            answer => Err(unexpected(&answer)),
        }
    }

    /// Waits until this node belongs to a cluster.
    pub(super) async fn running(&self, deadline: Instant) -> Result<Arc<Running>, Rejected> {
        if let Phase::Running(running) = &*self.shared.phase.borrow() {
            return Ok(Arc::clone(running));
        }
        // Boxed, so that it does not enlarge the future of every request.
        Box::pin(self.formed(deadline)).await
    }

    async fn formed(&self, deadline: Instant) -> Result<Arc<Running>, Rejected> {
        let mut phase = self.shared.phase.subscribe();
        let forming = |phase: &Phase| matches!(phase, Phase::Forming(_));
        let arrived = timeout_at(deadline, phase.wait_for(|phase| !forming(phase))).await;
        if let Ok(Ok(phase)) = arrived
            && let Phase::Running(running) = &*phase
        {
            return Ok(Arc::clone(running));
        }
        Err(not_running(&self.shared.phase.borrow()))
    }
}

fn unexpected(answer: &Answer) -> Rejected {
    match answer {
        Answer::Rejected(rejected) => rejected.clone(),
        other => Rejected::Unknown(format!("unexpected response: {other:?}")),
    }
}

pub(super) fn not_running(phase: &Phase) -> Rejected {
    Rejected::NotApplied(match phase {
        Phase::Forming(waiting) => waiting.clone(),
        Phase::Running(_) => "this node is starting".to_owned(),
        Phase::Removed => REMOVED.to_owned(),
        Phase::Stopping => "this node is stopping; ask another".to_owned(),
    })
}

fn role_name(role: StateRole, learner: bool) -> &'static str {
    match role {
        StateRole::Leader => "leader",
        StateRole::Follower if learner => "learner",
        StateRole::Follower => "follower",
        StateRole::Candidate | StateRole::PreCandidate => "candidate",
    }
}
