//! Builds the threads and tasks of a member from its stored state, and starts them.

use std::{
    sync::{Arc, mpsc},
    thread,
};

use parking_lot::RwLock;
use tokio::{runtime, sync::watch};

use super::{
    Parts,
    applied::Applied,
    apply_thread::{ApplyTask, ApplyThread, Newest},
    archiving::{self, BackupReport},
    check::{
        task::CheckInputs,
        thread::{CheckThread, Wiring},
    },
    corruption::CorruptionMark,
    handle::{Databases, Phase, Running},
    lease::{feed::LeaseFeed, pump::KeeperQuery},
    log_thread::LogThread,
    raft_task::{RaftTask, SnapshotSender},
    read_only::ReplicationWatch,
    snapshot_thread::SnapshotThread,
    standby::{self, SourceClock},
    start::{disk::Opened, passwords::propose_own_hashes},
    users::warn_of_malformed_permissions,
    waiters::Waiters,
    watch::{
        control::{WatchStreams, check_current},
        feed::WatchFeed,
        pump::ticks_of,
    },
};
use crate::{
    config::HEARTBEAT_TICKS,
    error::Fatal,
    lease, lifecycle,
    machine::{self, StateMachine, View},
    proto::Identity,
    raftlog::{LogWriter, Persist, RaftLog, Recovered, Watermark},
    replica::{Options, Replica},
    storage::{Engine as _, rocks::RocksEngine},
    transport::{self, Directory, Inbox, Outboxes, inbox::Mailbox},
    watch::Options as WatchOptions,
};

/// The threads of a member, and the raft task.
type Threads = (LogThread, ApplyThread, SnapshotThread, RaftTask, CheckThread);

impl Parts {
    /// Starts the threads and tasks. From here on, this member takes part in the cluster.
    pub(super) fn run(self: &Arc<Self>, opened: Opened) -> Result<(), Fatal> {
        let Opened { identity, recovered, machine } = opened;
        let recovered = propose_own_hashes(&self.dir, &self.raft, recovered, &machine)?;
        let (inbox, mailbox) = transport::inbox::channel();
        let directory = self.directory(identity, &recovered, &machine);
        self.lifecycle.ask(|lifecycle| inbox.suspend(lifecycle.doubt()));
        let (databases, applied) = self.databases(&machine);
        self.handle.publish_users(&machine);
        warn_of_malformed_permissions(&machine.auth(), &self.logger);
        let (newest, leases, nonce) = (Newest::default(), LeaseFeed::default(), rand::random());
        let (lease_sender, lease_questions) = tokio::sync::mpsc::channel(lease::MAX_WAITING);
        let ((persist, persist_tasks), (apply, apply_tasks)) = (mpsc::channel(), mpsc::channel());
        let log_thread = self.log_thread(&recovered, persist_tasks, &inbox)?;
        let replica = self.replica(&recovered, &machine, nonce)?;
        let (alarms, corruption_mark) = CorruptionMark::new(self.config.id, machine.alarms());
        let (published, replication) = ReplicationWatch::new(&machine, &leases);
        let (watch_feed, watching) =
            self.watching(&machine, &databases, &corruption_mark, &replication, &inbox)?;
        let waiters = Waiters::new(self.config.id, nonce, self.config.shares().answers / 2);
        let check = self.check_wiring(&databases);
        let apply_thread = ApplyThread {
            machine,
            parts: Arc::clone(self),
            tasks: apply_tasks,
            inbox: inbox.clone(),
            directory: directory.clone(),
            databases: Arc::clone(&databases),
            applied: Arc::clone(&applied),
            last_at_start: recovered.last,
            waiters: waiters.clone(),
            newest,
            leases: leases.clone(),
            watch_feed,
            alarms,
            replication: published,
            relocated: watch::Sender::new(true),
            marks: check.marks,
        };
        let (wanted, snapshot_thread) = self.snapshot_thread(&databases, &apply);
        let raft_task = self.raft_task(replica, mailbox, (persist, apply), &apply_thread, wanted);
        let running = Running {
            identity,
            inbox,
            directory,
            waiters,
            tokens: self.tokens.clone(),
            leases: lease_sender,
            role: raft_task.role.subscribe(),
            status: raft_task.status.subscribe(),
            view: databases,
            applied,
            committed_at_start: recovered.hard_state.commit,
            relocated: apply_thread.relocated.subscribe(),
            watching,
            corruption_mark,
            replication,
            source_clock: SourceClock::new(),
            backup: BackupReport::default(),
            reports: check.reports,
        };
        let threads = (log_thread, apply_thread, snapshot_thread, raft_task, check.thread);
        self.start_all(threads, running, leases, lease_questions, check.checking)
    }

    /// Returns the raft task, which shares the queues and tables of the apply thread.
    fn raft_task(
        &self,
        replica: Replica<RocksEngine>,
        mailbox: Mailbox,
        (persist, apply): (mpsc::Sender<Persist>, mpsc::Sender<ApplyTask>),
        apply_thread: &ApplyThread,
        wanted: mpsc::Sender<()>,
    ) -> RaftTask {
        let ApplyThread { directory, inbox, newest, waiters, leases, .. } = apply_thread;
        RaftTask {
            role: watch::Sender::new(replica.status().role),
            status: watch::Sender::new(Arc::new(replica.status())),
            replica,
            mailbox,
            tick: self.config.heartbeat_interval,
            stop: self.stop.clone(),
            persist,
            apply,
            directory: directory.clone(),
            outboxes: self.outboxes(directory, inbox),
            snapshots: self.snapshot_sender(directory, inbox, Arc::clone(newest), wanted),
            waiters: waiters.clone(),
            leases: leases.clone(),
            metrics: self.metrics.clone(),
            removed: self.on_removed(),
        }
    }

    /// Returns the directory of the peers, with everything that a stream presents when it opens.
    fn directory(
        &self,
        identity: Identity,
        recovered: &Recovered,
        machine: &StateMachine<RocksEngine>,
    ) -> Directory {
        let directory = Directory::new(identity, machine.members());
        if let Some(url) = self.lifecycle.own_url.get() {
            directory.set_own_url(url.clone());
        }
        let peer_states = Arc::new(recovered.peer_states.clone());
        directory.set_durable_states(recovered.durable_state(), peer_states);
        directory.set_lineage(self.lifecycle.ask(|lifecycle| lifecycle.lineage().to_string()));
        directory
    }

    /// Starts the threads, lets requests in, and then starts the background tasks.
    fn start_all(
        self: &Arc<Self>,
        threads: Threads,
        running: Running,
        leases: LeaseFeed,
        lease_questions: tokio::sync::mpsc::Receiver<KeeperQuery>,
        checking: CheckInputs,
    ) -> Result<(), Fatal> {
        self.spawn_all(threads)?;
        let running = Arc::new(running);
        self.handle.shared.phase.send_modify(|phase| {
            // A shutdown may have begun during the start.
            if !matches!(phase, Phase::Stopping) {
                *phase = Phase::Running(Arc::clone(&running));
            }
        });
        self.start_lease_keeper(Arc::clone(&running), leases, lease_questions);
        if let Some(backup) = self.config.backup.clone() {
            let thread = archiving::Thread {
                backup,
                parts: Arc::clone(self),
                running: Arc::clone(&running),
                checked: checking.own.clone(),
            };
            self.spawn("backup", move || thread.run())?;
        }
        self.start_checking(Arc::clone(&running), checking);
        self.start_addresses(Arc::clone(&running));
        if let Some(follow) = self.config.follow.clone() {
            let thread = standby::Thread {
                follow,
                handle: self.handle.clone(),
                running: Arc::clone(&running),
                cancel: self.cancel.clone(),
                logger: self.logger.clone(),
            };
            self.spawn("standby", move || thread.run())?;
        }
        self.start_upkeep(running);
        Ok(())
    }

    /// Returns the databases for readers, and the applied index.
    fn databases(
        &self,
        machine: &StateMachine<RocksEngine>,
    ) -> (Arc<RwLock<Databases>>, Arc<Applied>) {
        let databases = Databases {
            raft: self.raft.clone(),
            state: machine.engine().clone(),
            view: machine.view(),
        };
        (Arc::new(RwLock::new(databases)), Arc::new(Applied::new(machine.position().index)))
    }

    fn replica(
        &self,
        recovered: &Recovered,
        machine: &StateMachine<RocksEngine>,
        nonce: u64,
    ) -> Result<Replica<RocksEngine>, Fatal> {
        let (members, alarms) = (machine.members(), machine.alarms());
        let applied = machine.position();
        let conf_state = machine::conf_state(&members);
        let queue_bytes = self.config.shares().entries;
        let mut log = RaftLog::open(self.raft.clone(), recovered, conf_state, &applied)?;
        log.limit_cache(queue_bytes);
        let options = Options {
            election_ticks: self.config.election_ticks(),
            heartbeat_ticks: HEARTBEAT_TICKS,
            snapshot_count: self.config.snapshot_count,
            max_persist_bytes: queue_bytes,
            max_apply_bytes: queue_bytes,
            max_replication_bytes: queue_bytes,
            catchup_entries: self.config.snapshot_catchup_entries,
            protocol: machine.protocol(),
            leader_priority: self.config.leader_priority,
            has_archive: self.config.backup.is_some(),
            guards_removals: self
                .config
                .etcd_member
                .as_ref()
                .is_none_or(|own| own.strict_reconfig_check),
            ..Options::new(self.config.id, nonce, rand::random())
        };
        Replica::new(options, log, applied, members, alarms, self.logger.clone())
    }

    /// Creates the log thread. Must run before the replica is created, because it compares the log
    /// with its watermark.
    fn log_thread(
        &self,
        recovered: &Recovered,
        tasks: mpsc::Receiver<Persist>,
        inbox: &Inbox,
    ) -> Result<LogThread, Fatal> {
        Ok(LogThread {
            writer: LogWriter::new(self.raft.clone(), recovered),
            watermark: Watermark::open(self.data_dir.watermark(), recovered)?,
            data_dir: self.data_dir.clone(),
            tasks,
            inbox: inbox.clone(),
            metrics: self.metrics.clone(),
            last: recovered.last,
        })
    }

    /// Returns the snapshot thread, and a sender that requests snapshots from it.
    fn snapshot_thread(
        &self,
        databases: &Arc<RwLock<Databases>>,
        apply: &mpsc::Sender<ApplyTask>,
    ) -> (mpsc::Sender<()>, SnapshotThread) {
        let (want, wanted) = mpsc::channel();
        let thread = SnapshotThread {
            wanted,
            databases: Arc::clone(databases),
            data_dir: self.data_dir.clone(),
            quota: self.config.quota_backend_bytes,
            apply: apply.clone(),
            metrics: self.metrics.clone(),
            logger: self.logger.clone(),
        };
        (want, thread)
    }

    /// Starts the task that runs the watch hub.
    fn watching(
        &self,
        machine: &StateMachine<RocksEngine>,
        databases: &Arc<RwLock<Databases>>,
        corruption_mark: &CorruptionMark,
        replication: &ReplicationWatch,
        inbox: &Inbox,
    ) -> Result<(WatchFeed, WatchStreams), Fatal> {
        let shares = self.config.shares();
        let feed = WatchFeed::new(machine.revision(), machine.view().compacted()?);
        feed.limit(shares.events / 2);
        let databases = Arc::clone(databases);
        let view: Arc<dyn Fn() -> View<RocksEngine> + Send + Sync> =
            Arc::new(move || databases.read().view.clone());
        let (tick, progress_ticks) = ticks_of(self.config.watch_progress_notify_interval);
        let options = WatchOptions {
            total_bytes: shares.events,
            total_watches: shares.watches,
            total_key_bytes: shares.events / 2,
            progress_ticks,
            ..WatchOptions::default()
        };
        let (metrics, cancel) = (self.metrics.clone(), self.handle.shared.closing.token());
        let replication = replication.clone();
        let inbox = inbox.clone();
        let (watching, pump) = WatchStreams::new(
            options,
            feed.clone(),
            view,
            corruption_mark.clone(),
            Box::new(move || check_current(&replication, &inbox).is_err()),
            metrics,
            cancel,
        );
        // On the runtime for clients: notifying thousands of watchers takes a while, and no
        // heartbeat may wait for it.
        self.spawn_task(&self.clients, pump.run(tick));
        Ok((feed, watching))
    }

    fn on_removed(&self) -> Arc<dyn Fn() + Send + Sync> {
        let lifecycle = Arc::clone(&self.lifecycle);
        Arc::new(move || lifecycle.notify(lifecycle::Event::Removed))
    }

    fn outboxes(&self, directory: &Directory, inbox: &Inbox) -> Outboxes {
        let lifecycle = Arc::clone(&self.lifecycle);
        Outboxes::start(
            directory.clone(),
            inbox.clone(),
            self.client.clone(),
            self.timing(),
            Arc::new(move |why| lifecycle.dismissed(why)),
            self.cancel.clone(),
            self.logger.clone(),
        )
    }

    fn snapshot_sender(
        &self,
        directory: &Directory,
        inbox: &Inbox,
        newest: Newest,
        wanted: mpsc::Sender<()>,
    ) -> SnapshotSender {
        SnapshotSender {
            identity: *directory.identity(),
            directory: directory.clone(),
            client: self.client.clone(),
            wanted,
            newest,
            sent: transport::snapshot::SentHashes::default(),
            reopenings: transport::snapshot::Reopenings::default(),
            rate: self.config.snapshot_send_rate,
            handle: self.handle.clone(),
            inbox: inbox.clone(),
            runtime: runtime::Handle::current(),
            logger: self.logger.clone(),
        }
    }

    fn check_wiring(&self, databases: &Arc<RwLock<Databases>>) -> Wiring {
        let databases = Arc::clone(databases);
        let data_dir = self.data_dir.clone();
        let quota = self.config.quota_backend_bytes;
        let room = move || match quota {
            0 => data_dir.free_bytes(),
            _ => {
                quota.saturating_sub(databases.read().state.size_bytes()).min(data_dir.free_bytes())
            }
        };
        let (stop, metrics) = (self.stop.clone(), self.metrics.clone());
        Wiring::new(self.config.id, Box::new(room), stop, metrics, self.logger.clone())
    }

    fn spawn_all(&self, (log, apply, snapshot, raft, check): Threads) -> Result<(), Fatal> {
        self.spawn("log", move || log.run())?;
        self.spawn("check", move || check.run())?;
        self.spawn("apply", move || apply.run())?;
        self.spawn("snapshot", move || snapshot.run())?;
        self.spawn_task(&runtime::Handle::current(), raft.run());
        Ok(())
    }

    /// Starts a task. Its error stops the node.
    fn spawn_task(
        &self,
        runtime: &runtime::Handle,
        run: impl Future<Output = Result<(), Fatal>> + Send + 'static,
    ) {
        let handle = self.handle.clone();
        runtime.spawn(async move {
            if let Err(fatal) = run.await {
                handle.fail(fatal);
            }
        });
    }

    /// Starts a thread. Its error stops the node.
    fn spawn(
        &self,
        name: &str,
        run: impl FnOnce() -> Result<(), Fatal> + Send + 'static,
    ) -> Result<(), Fatal> {
        let handle = self.handle.clone();
        let body = move || {
            if let Err(fatal) = run() {
                handle.fail(fatal);
            }
        };
        let thread = thread::Builder::new().name(name.to_owned()).spawn(body).map_err(|e| {
            Fatal::new(
                format!("cannot start the {name} thread: {e}"),
                "raise the limits on threads and memory of this user",
            )
        })?;
        self.threads.lock().push(thread);
        Ok(())
    }
}
