//! Runs a node and its client API, from start to stop.

mod listeners;
mod restart;
mod root_password;
mod signals;
mod supervisor;
mod workers;

use std::{
    sync::mpsc::{self, RecvError},
    thread::{self, available_parallelism},
    time::Duration,
};

use futures_util::future::join_all;
use slog::Logger;
use tokio::{runtime::Handle, task::JoinHandle, time::timeout};
use tokio_util::sync::CancellationToken;

use crate::{
    api::{self, Api},
    config::Config,
    error::Fatal,
    metrics::Metrics,
    net::tls::Acceptor,
    node::{Node, replacement},
    pinned_dir,
};

pub use restart::restart_if_asked;
pub use root_password::RootPassword;
pub(crate) use root_password::read_password;

use listeners::Listeners;
use signals::{Signals, Stop};
use workers::Workers;

/// Maximum time for running requests to finish when the node stops.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(1000);

/// Runs a node until a signal stops it or the cluster removes it.
///
/// # Errors
/// Fails if the node cannot start or cannot continue. A member that heals itself may ask for a
/// [restart](restart_if_asked) in this way.
pub fn run(config: Config, logger: Logger) -> Result<(), Fatal> {
    run_until_set(config, None, logger)
}

/// Runs a node like [`run`]. With a new password for root, stops it once that is set.
///
/// # Errors
/// Fails like [`run`], and if the password cannot be set.
pub fn run_until_set(
    config: Config,
    password: Option<RootPassword>,
    logger: Logger,
) -> Result<(), Fatal> {
    // Exit code 0 tells a script that the password is set.
    let when_stopped = match password {
        Some(_) => Err(Fatal::new(
            "the member has ended before it could confirm a new password for root",
            "start it again with --reset-root-password-file, while a quorum runs",
        )),
        None => Ok(()),
    };
    // There are two runtimes, so that messages between members never wait behind client requests. A
    // heartbeat that waits there can cost a leader its leadership.
    let processors = available_parallelism().map_or(1, usize::from);
    // Messages between members need little processing. Another thread would often be woken and find
    // no work.
    let members = workers::runtime("members", processors.div_ceil(4))?;
    // One processor is left to the log thread and the apply thread. On small machines another
    // thread for clients would cost more than it achieves: when it wakes up, the other threads have
    // already done its work.
    let clients = Workers::start("clients", processors.saturating_sub(1).max(1))?;
    let (ended, end) = mpsc::channel();
    let stop = Stop::new(ended.clone());
    clients.handle().spawn(Signals::listen(clients.handle())?.tell(stop.clone()));
    let node = {
        let (clients, logger) = (clients.handle().clone(), logger.clone());
        let run_node = move || {
            let serving = serve(config.clone(), password, &clients, &stop, logger.clone());
            let outcome = members
                .block_on(serving)
                .or_else(|fatal| heal(&config, fatal, &stop, &logger).map(|()| Ending::Stopped));
            // The receiver waits for this message, unless a signal has ended the start.
            let _given_up = ended.send(End::Served(outcome));
            members
        };
        thread::Builder::new().name("node".to_owned()).spawn(run_node).map_err(workers::refused)?
    };
    let outcome = match end.recv() {
        Ok(End::Served(Ok(Ending::PasswordSet))) => Ok(()),
        Ok(End::Served(outcome)) => outcome.and(when_stopped),
        Ok(End::WhileStarting(name)) => {
            // The data on disk are as after a crash, which the next start can handle.
            slog::info!(logger, "stopping on {name}, before the start has finished");
            supervisor::stopping(&logger);
            return when_stopped;
        }
        Err(RecvError) => {
            let remedy = "this is a defect, please report it; start the node again";
            return Err(Fatal::new("the node's thread ended without a result", remedy));
        }
    };
    // Requests that still run now have used up their time.
    clients.stop();
    if let Ok(members) = node.join() {
        members.shutdown_timeout(workers::TIMEOUT);
    }
    outcome
}

/// Turns damage into a restart, if this member heals itself. Returns `Ok` instead of a restart if
/// the member was told to stop meanwhile.
fn heal(config: &Config, fatal: Fatal, stop: &Stop, logger: &Logger) -> Result<(), Fatal> {
    let dir = config.node_dir();
    // The failure says nothing about the data that are at this path now.
    if pinned_dir::has_left(&dir) {
        return Err(Fatal::new(
            format!("{} was moved or deleted while in use: {}", dir.display(), fatal.what),
            "put the right data there, and start again",
        ));
    }
    let fatal = replacement::note_damage(config, fatal);
    if fatal.is_restart() {
        if stop.leave_to_the_system() {
            return Ok(());
        }
        slog::warn!(logger, "starting again: {}", fatal.what);
    }
    Err(fatal)
}

/// Reason why a run ends.
enum End {
    /// The node was stopped or removed, or it failed.
    Served(Result<Ending, Fatal>),
    /// A signal arrived during the start. The start reads databases without a point at which it
    /// could be cancelled, so the process ends without waiting for it.
    WhileStarting(&'static str),
}

/// Reason why a node has ended without an error.
enum Ending {
    /// It was told to stop, or was removed.
    Stopped,
    PasswordSet,
}

async fn serve(
    config: Config,
    password: Option<RootPassword>,
    clients: &Handle,
    stop: &Stop,
    logger: Logger,
) -> Result<Ending, Fatal> {
    let heals = config.healing.is_some();
    let mut serving = Serving::start(config, clients, logger.clone()).await?;
    stop.has_started();
    let handle = serving.node.handle();
    let after_joining = async {
        if handle.until_joined().await {
            supervisor::ready(&logger);
        }
        match &password {
            Some(password) => password.set(&handle, &logger).await,
            None => std::future::pending().await,
        }
    };
    let ended = tokio::select! {
        biased;
        set = after_joining => {
            supervisor::stopping(&logger);
            serving.node.hand_over().await;
            set.map(|()| Ending::PasswordSet)
        }
        ended = serving.node.ended() => {
            if heals && ended.is_ok() {
                // A supervisor would start it again, and it would join again.
                serving.node.rest().await;
                slog::info!(logger, "stopping on {}", stop.told().await);
            }
            // A supervisor kills a process that goes on after this notice.
            if !(heals && ended.as_ref().is_err_and(|it| it.is_restart() || it.is_damage())) {
                supervisor::stopping(&logger);
            }
            ended.map(|()| Ending::Stopped)
        }
        name = stop.told() => {
            slog::info!(logger, "stopping on {name}");
            supervisor::stopping(&logger);
            serving.node.hand_over().await;
            Ok(Ending::Stopped)
        }
    };
    if ended.is_err() {
        // The remaining requests would wait for answers that no longer come.
        serving.listeners.iter().for_each(JoinHandle::abort);
    }
    serving.stop().await;
    ended
}

/// Node that serves clients.
pub struct Serving {
    node: Node,
    /// Tasks of the listeners for clients and for monitoring.
    listeners: Vec<JoinHandle<()>>,
    cancel: CancellationToken,
    logger: Logger,
}

impl Serving {
    /// Starts a node, and its API on the worker threads for `clients`.
    ///
    /// # Errors
    /// Fails if either cannot start: see [`Node::start`] and [`crate::net::bind::bind`].
    pub async fn start(config: Config, clients: &Handle, logger: Logger) -> Result<Self, Fatal> {
        // Before anything is stored or listened on: a file that cannot be used ends the start.
        let acceptor = Acceptor::for_clients(&config, &logger)?;
        let metrics = Metrics::new();
        acceptor.start_monitor(&metrics)?;
        metrics.memory_budget_bytes.set(i64::try_from(config.memory.bytes()).unwrap_or(i64::MAX));
        let limits = api::Limits {
            max_response_bytes: config.max_response_bytes,
            quota_backend_bytes: config.quota_backend_bytes,
            max_txn_ops: config.web.max_txn_ops,
            has_metrics_port: config.addresses.metrics.is_some(),
            is_etcd: config.web.is_etcd,
            slow_request: config.web.slow_request,
            ..api::Limits::within(&config.shares(), config.max_request_bytes)
        };
        let authentication = api::Authentication::new(&config.users)?;
        let limits = api::Limits { authentication, ..limits };
        let listeners = Listeners::open(&config, acceptor, &logger).await?;
        let node = Node::start(config, clients, metrics.clone(), logger.clone()).await?;
        let api = Api::new(node.handle(), limits, metrics.clone(), logger.clone());
        let cancel = CancellationToken::new();
        let listeners = listeners.serve(clients, &api, &metrics, &cancel)?;
        Ok(Self { node, listeners, cancel, logger })
    }

    /// Returns the node.
    pub fn node(&mut self) -> &mut Node {
        &mut self.node
    }

    /// Lets running requests finish for a moment, then stops the node.
    pub async fn stop(mut self) {
        self.cancel.cancel();
        self.node.close_streams();
        self.drain().await;
        self.node.shutdown().await;
    }

    async fn drain(&mut self) {
        if timeout(DRAIN_TIMEOUT, join_all(&mut self.listeners)).await.is_err() {
            slog::warn!(self.logger, "stopping although requests are still under way");
        }
    }
}
