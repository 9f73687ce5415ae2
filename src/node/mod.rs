//! Runtime of a node: the threads and tasks that carry out the decisions of the replica.
//!
//! [`Node::start`] opens the data directory and listens on the peer URL. Once this member belongs
//! to a cluster, it starts the raft task, the log thread, the apply thread and the tasks beside
//! them. The APIs reach the node through a [`Handle`].
//!
//! | module | job |
//! |---|---|
//! | `start` | drives the [`lifecycle`]; this member's own address |
//! | `running` | builds and starts the threads and tasks of a member |
//! | `raft_task` | owns the replica: feeds it events and carries out its effects |
//! | `log_thread` | only writer of the raft database |
//! | `apply_thread` | only writer of the state database |
//! | `snapshot_thread` | makes snapshots (checkpoints) of the state database |
//! | `handle` | [`Handle`]: writes, linearizable reads and status |
//! | `forwarding` | forwards requests to the leader, and serves forwarded ones |
//! | `waiters` | requests that wait for an answer of the replica |
//! | `applied` | applied index, and requests that wait until it reaches an entry |
//! | `role` | role, term and leader, cheap to read |
//! | `corruption` | stops serving while the CORRUPT alarm names this member |
//! | `read_only` | refuses what a frozen cluster or a standby must not serve |
//! | `standby` | runs the tasks of a standby, and connects them to its source |
//! | `archiving` | runs the tasks of the continuous back-up |
//! | `overview` | collects the members' reports about themselves |
//! | `service` | answers the calls of peers |
//! | `admission` | admits members that heal themselves |
//! | [`replacement`] | the files of a member that heals itself |
//! | `lease` | runs the lease keeper |
//! | `watch` | runs the watch hub |
//! | `check` | compares the members' state hashes |
//! | `upkeep` | auto-compaction, storage quota, freeing disk space |
//! | `etcd_member` | publishes the name and URLs of a member with etcd's command line |
//! | `markers` | small files with facts about this member alone |
//! | `data_dir` | layout of the data directory |
//! | `member_dir` | the directory `member` of etcd's command line, and the moves into it |
//! | `closing` | ends long-lived streams before a shutdown |

mod absence;
mod admission;
mod applied;
mod apply_thread;
mod archiving;
mod check;
mod closing;
mod corruption;
mod data_dir;
mod etcd_member;
mod forwarding;
mod handle;
mod lease;
mod log_thread;
mod markers;
mod member_dir;
mod overview;
mod poller;
mod raft_task;
mod read_only;
pub mod replacement;
mod role;
mod running;
mod service;
mod snapshot_thread;
mod standby;
mod start;
mod tokens;
mod upkeep;
mod users;
mod waiters;
mod watch;

use std::{
    path::PathBuf,
    sync::{Arc, OnceLock},
    thread::JoinHandle,
    time::Duration,
};

use parking_lot::Mutex;
use slog::Logger;
use tokio::{
    runtime,
    sync::{mpsc, watch as observed},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    config::Config,
    error::Fatal,
    lifecycle, machine,
    metrics::Metrics,
    net::{
        listener::{self, Sockets},
        tls::Acceptor,
    },
    pinned_dir,
    proto::{Identity, Members},
    raftlog::{Recovered, Watermark},
    replica::Event,
    storage::rocks::{Budget, RocksEngine},
    transport::{PeerClient, PeerService, ServerOptions, Timing, server},
};

pub use etcd_member::stored_member_id;
pub use handle::Handle;
pub use member_dir::MemberDir;
pub(crate) use member_dir::blank::Membership;
pub use overview::Overview;
pub use role::Leadership;
pub(crate) use start::import_source::ImportSource;
pub use start::{
    interfaces::main_address,
    new_member::{NewMember, REHEARSAL_URL},
    restored::{
        check_no_restore, check_not_restoring, create_complete, found_continued, found_imported,
        found_on_files, found_restored,
    },
};
pub use users::Enforcement;
pub use watch::control::{MAX_WATCH_STREAMS, WatchControl, WatchNotices};

use admission::AdmissionDesk;
use data_dir::DataDir;
use handle::Phase;
use markers::Marker;
use service::Service;
use start::{disk::Disk, driver::Driver, peer_port::PeerPort, surveys::Surveyor};
use tokens::Tokens;

/// Maximum time that a shutdown waits for the leadership transfer.
const HAND_OVER_TIMEOUT: Duration = Duration::from_millis(1500);

/// Maximum time that a shutdown waits for the threads to finish their writes.
const THREADS_TIMEOUT: Duration = Duration::from_millis(1500);

/// Reason that a node gives to clients while it [rests](Node::rest).
pub const REMOVED: &str =
    "this member was removed from the cluster; stop it, or start it again to let it join anew";

/// A running node. Dropping it does not stop it; [`Node::shutdown`] does.
pub struct Node {
    handle: Handle,
    parts: Arc<Parts>,
    fatal: mpsc::UnboundedReceiver<Fatal>,
    removed: observed::Receiver<bool>,
}

/// State shared by the tasks that start and run the node.
pub(crate) struct Parts {
    config: Config,
    handle: Handle,
    /// Runtime for tasks that serve only clients.
    clients: runtime::Handle,
    /// Client for this member's own calls to its peers. Forwarded client requests use another one:
    /// a connection is driven by the runtime that opened it, and a heartbeat must not wait for
    /// clients.
    client: PeerClient,
    /// Directory of the markers, [pinned](pinned_dir). The path in `config` may lead to other data by now.
    dir: PathBuf,
    data_dir: DataDir,
    /// Tokens of users that have logged in.
    tokens: Tokens,
    raft: RocksEngine,
    metrics: Metrics,
    logger: Logger,
    lifecycle: Arc<Driver>,
    admissions: Arc<AdmissionDesk>,
    /// Accepts the connections of peers, with or without TLS.
    acceptor: Acceptor,
    /// Set once this member listens for peers.
    peer_port: OnceLock<PeerPort>,
    /// Stops the raft task, and after it the threads.
    stop: CancellationToken,
    /// Ends the network tasks.
    cancel: CancellationToken,
    /// Task that continues the start, and may start the threads.
    start_task: TaskTracker,
    // A lock because the threads start once the cluster is formed, and `Node::shutdown` joins them.
    threads: Mutex<Vec<JoinHandle<()>>>,
}

impl Node {
    /// Starts the node. It serves once its cluster is formed, which may be after this returns. Work
    /// between members runs on the caller's runtime, work that serves only clients on `clients`.
    ///
    /// # Errors
    /// When the data directory or the peer address cannot be used, or the
    /// stored data contradicts the flags or itself.
    pub async fn start(
        config: Config,
        clients: &runtime::Handle,
        metrics: Metrics,
        logger: Logger,
    ) -> Result<Self, Fatal> {
        // Before anything is stored: a file that cannot be used ends the start.
        let acceptor = Acceptor::for_peers(&config, &logger)?;
        let connector = acceptor.connector(&config)?;
        acceptor.start_monitor(&metrics)?;
        // `open_log` looks again, but a kill there would leave an empty member beside the restore.
        if !config.has_data() {
            check_not_overtaken(&config)?;
        }
        let data_dir = DataDir::open(replacement::databases_dir(&config)?)?;
        let data_dir = data_dir.pinned().with_budget(storage_budget(&config));
        let dir = pinned_dir::pin(&config.node_dir());
        let (raft, recovered) = open_log(&config, &data_dir)?;
        start::import_source::check_not_stale(&config.node_dir(), &recovered)?;
        slog::info!(logger, "Starting with RocksDB persistent storage";
            "data" => config.node_dir().display().to_string());

        let (fatal_sender, fatal) = mpsc::unbounded_channel();
        let connect_timeout = config.election_timeout.max(Duration::from_millis(500));
        let forwarding_client = PeerClient::with_connector(connect_timeout, connector.clone())?;
        let handle = Handle::new(&config, data_dir.snap(), forwarding_client, fatal_sender);
        let disk = Disk {
            dir: dir.clone(),
            id: config.id,
            data_dir: data_dir.clone(),
            raft: raft.clone(),
            opened: None,
        };
        let lifecycle = Driver::new(&config, disk, recovered, handle.clone(), logger.clone())?;
        let removed = lifecycle.removed.subscribe();
        let client = PeerClient::with_connector(connect_timeout, connector)?;
        let client = client.sharing_pins_with(&handle.shared.client);
        let cancel = CancellationToken::new();
        let desk = AdmissionDesk::new(&config, client.clone(), cancel.clone(), logger.clone());
        let parts = Arc::new(Parts {
            handle: handle.clone(),
            clients: clients.clone(),
            admissions: Arc::new(desk),
            client,
            dir,
            data_dir,
            tokens: Tokens::new(config.users.token_ttl),
            raft,
            metrics,
            logger,
            lifecycle: Arc::new(lifecycle),
            acceptor,
            peer_port: OnceLock::new(),
            stop: CancellationToken::new(),
            cancel,
            start_task: TaskTracker::new(),
            threads: Mutex::default(),
            config,
        });
        parts.clone().begin().await?;
        Ok(Self { handle, parts, fatal, removed })
    }

    /// Returns the handle through which an API uses this node.
    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// Waits until the node cannot go on. Returns `Ok` once it was removed from the cluster.
    ///
    /// # Errors
    /// When the node can no longer guarantee what it has acknowledged.
    pub async fn ended(&mut self) -> Result<(), Fatal> {
        tokio::select! {
            biased;
            Some(fatal) = self.fatal.recv() => Err(fatal),
            _ = self.removed.wait_for(|removed| *removed) => {
                self.parts.log_removal();
                Ok(())
            }
        }
    }

    /// Transfers leadership if this member leads, so that the cluster need not wait for an
    /// election.
    pub async fn hand_over(&self) {
        let phase = self.handle.shared.phase.borrow().clone();
        let Phase::Running(running) = phase else { return };
        let own = self.parts.config.id;
        let leads = running.role.borrow().leader_id == own;
        running.inbox.internal(Event::StepDown);
        let members = running.directory.applied();
        let alone = machine::conf_state(&members).voters.len() < 2;
        let mut role = running.role.clone();
        if leads && !alone {
            // Waiting only until this member no longer leads would be too short: clients that turn
            // to another member would find it without a leader.
            let moved = role.wait_for(|role| role.leader_id != own && role.leader_id != 0);
            let _gave_up = tokio::time::timeout(HAND_OVER_TIMEOUT, moved).await;
        }
    }

    /// Stops the node. Waits a limited time until its pending writes are on disk.
    pub async fn shutdown(self) {
        self.halt(Phase::Stopping).await;
    }

    /// Stops a node that was removed from its cluster. Its API goes on, and tells clients so.
    pub async fn rest(&self) {
        self.halt(Phase::Removed).await;
        slog::warn!(self.parts.logger, "{REMOVED}");
    }

    async fn halt(&self, phase: Phase) {
        self.close_streams();
        self.handle.shared.phase.send_replace(phase);
        self.parts.cancel.cancel();
        self.parts.stop.cancel();
        let joined = async {
            // The start sees the cancellation only when it waits, so it may still add threads.
            self.parts.start_task.close();
            self.parts.start_task.wait().await;
            let threads = std::mem::take(&mut *self.parts.threads.lock());
            let join_all = || threads.into_iter().for_each(|thread| drop(thread.join()));
            tokio::task::spawn_blocking(join_all).await
        };
        if tokio::time::timeout(THREADS_TIMEOUT, joined).await.is_err() {
            slog::warn!(self.parts.logger, "stopping although a disk write is still under way");
        }
    }
}

impl Parts {
    /// Listens for peers, and lets the lifecycle decide the rest. If the host name of this member
    /// has no address yet, a task waits for it after this returns, unless a force is due.
    async fn begin(self: Arc<Self>) -> Result<(), Fatal> {
        if self.lifecycle.handle(lifecycle::Event::Started)?.contains(&lifecycle::Effect::Leave) {
            return Ok(());
        }
        let stored = self.lifecycle.summary();
        let urls = match &stored {
            Some(stored) => self.own_urls(self.own_url(stored).await, &stored.members),
            None => {
                self.check_first_start()?;
                vec![self.config.peer_url().to_owned()]
            }
        };
        let members = stored.map(|stored| stored.members);
        let listening = if self.lifecycle.ask(lifecycle::Lifecycle::needs_force) {
            // Scripts take the flag off as soon as the member answers.
            Some(self.listen_when_named(&urls).await?)
        } else {
            self.try_listen(&urls).await?
        };
        let surveyor = Surveyor { parts: Arc::clone(&self) };
        let is_listening = listening.is_some();
        if let Some((sockets, url)) = listening {
            self.serve_peers(sockets, &url, members.as_deref())?;
            // A member with data normally runs when its start returns.
            if members.is_some() {
                surveyor.survey_at_start().await?;
            }
        }
        let parts = Arc::clone(&self);
        self.spawn_start(async move {
            if !is_listening {
                let (sockets, url) = parts.listen_when_named(&urls).await?;
                parts.serve_peers(sockets, &url, members.as_deref())?;
            }
            surveyor.keep_surveying().await
        });
        Ok(())
    }

    /// Refuses flags with which a member without data cannot start.
    fn check_first_start(&self) -> Result<(), Fatal> {
        match &self.config.etcd_member {
            None => self.config.check_first_start(),
            Some(own) if own.founders.is_some() || self.config.join => Ok(()),
            Some(own) => {
                Err(Fatal::corrupt(format!("the member in {} has no cluster", own.dir.display())))
            }
        }
    }

    /// Continues the start in a task. Until it ends, the API reports what the start waits for.
    fn spawn_start(
        self: &Arc<Self>,
        start: impl Future<Output = Result<(), Fatal>> + Send + 'static,
    ) {
        let parts = Arc::clone(self);
        self.start_task.spawn(async move {
            if let Some(Err(fatal)) = parts.cancel.run_until_cancelled(start).await {
                parts.handle.fail(fatal);
            }
        });
    }

    /// Starts the peer listener. The other members reach this one at `url`.
    fn serve_peers(
        &self,
        sockets: Sockets,
        url: &str,
        members: Option<&Members>,
    ) -> Result<(), Fatal> {
        let own = members.and_then(|members| machine::member(members, self.config.id));
        let known = own.map_or(url, |own| &own.peer_url);
        self.choose_tls(url, known)?;
        self.warn_of_loopback(&sockets, url);
        let _first_counts = self.lifecycle.own_url.set(url.to_owned());
        let timing = self.timing();
        let service: Arc<dyn PeerService> = Arc::new(Service {
            handle: self.handle.clone(),
            data_dir: self.data_dir.clone(),
            lifecycle: Arc::clone(&self.lifecycle),
            admissions: Arc::clone(&self.admissions),
            metrics: self.metrics.clone(),
        });
        let options = ServerOptions {
            timing,
            snapshot_dir: self.data_dir.snap(),
            shutdown: self.cancel.clone(),
            logger: self.logger.clone(),
        };
        let resets = self.metrics.http2_stream_resets.clone();
        let port = PeerPort {
            router: server::router(service, self.client.clone(), options),
            acceptor: self.acceptor.clone(),
            reports: listener::Reports::new(self.logger.clone(), resets),
            socket_urls: sockets.tcp_urls(&self.url_in_use(url, known)),
            logger: self.logger.clone(),
        };
        let addresses = Vec::from_iter(sockets.addresses().map(|(address, _)| address)).join(", ");
        self.peer_port.get_or_init(|| port).serve(sockets, self.cancel.clone())?;
        slog::info!(self.logger, "listening for members on {addresses}; peer URL: {url}");
        Ok(())
    }

    fn timing(&self) -> Timing {
        Timing { heartbeat: self.config.heartbeat_interval, election: self.config.election_timeout }
    }
}

/// Opens the raft database, and deletes the leftovers of a crash.
fn open_log(config: &Config, data_dir: &DataDir) -> Result<(RocksEngine, Recovered), Fatal> {
    let is_log_new = !data_dir.has_log_dir();
    let raft = data_dir.open_raft()?;
    let recovered = Recovered::read(&raft)?;
    // Before anything is deleted: a log that lost its beginning would look
    // like that of a member that was never started.
    Watermark::check(&data_dir.watermark(), &recovered)?;
    data_dir.check_log_present(&recovered)?;
    check_identity(config, &recovered)?;
    let is_blank = recovered.incarnation.is_none() && recovered.identity.is_none();
    if is_blank && let Err(overtaken) = check_not_overtaken(config) {
        // The empty log would pass for a member, and fail that command and the next start.
        if is_log_new {
            data_dir.delete_new_log(raft)?;
        }
        return Err(overtaken);
    }
    data_dir.sweep(recovered.live_state.as_deref())?;
    Ok((raft, recovered))
}

/// Refuses a founding if an import or restore has begun since this start has chosen its directory.
fn check_not_overtaken(config: &Config) -> Result<(), Fatal> {
    if config.join || !MemberDir::new(&config.data_dir)?.has_restore_beside(&config.node_dir()) {
        return Ok(());
    }
    let dir = config.data_dir.display();
    Err(Fatal::new(
        format!("an import or restore has begun to write to {dir} during this start"),
        "start again once that has ended with exit code 0",
    ))
}

/// Returns the memory, open files and disk space that the databases may use.
fn storage_budget(config: &Config) -> Budget {
    let spare_files = listener::ConnectionLimits::spare_files();
    Budget::of_member(&config.shares(), spare_files).with_quota(config.quota_backend_bytes)
}

fn check_identity(config: &Config, recovered: &Recovered) -> Result<(), Fatal> {
    // An older copy, written over a member that has healed since, has the id of the flags.
    let was_own = |id| lifecycle::ASSIGNED_IDS.contains(id) || config.directory_id == Some(*id);
    match &recovered.identity {
        Some(Identity { member_id: id, .. }) if *id != config.id && was_own(id) => {
            let file = Marker::ASSIGNED_ID.path(&config.node_dir());
            Err(Fatal::corrupt(format!("{} does not hold this member's id {id:x}", file.display())))
        }
        Some(identity) if identity.member_id != config.id => Err(Fatal::new(
            format!(
                "the data directory {} belongs to member {}, not to member {}",
                config.node_dir().display(),
                identity.member_id,
                config.id
            ),
            format!(
                "start it with --id {} (as etcd: with the flags of its first start), or name the right \
                 --data-dir; if that member was removed, keep its directory aside",
                identity.member_id
            ),
        )),
        _ => Ok(()),
    }
}
