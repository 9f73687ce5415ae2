//! Runs a node and its client API, from start to stop.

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
    config::{Config, Listener, Purpose, Side, url_like},
    error::Fatal,
    metrics::Metrics,
    net::{
        listener::{self, Service, Sockets},
        tls::Acceptor,
    },
    node::Node,
};

use signals::{Signals, Stop};
use workers::Workers;

/// Maximum number of connections to the port for monitoring.
const MONITORING_CONNECTIONS: usize = 256;

/// Maximum time for running requests to finish when the node stops.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(1000);

/// Runs a node until a signal stops it or the cluster removes it.
///
/// # Errors
/// Fails if the node cannot start or cannot continue.
pub fn run(config: Config, logger: Logger) -> Result<(), Fatal> {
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
            let outcome = members.block_on(serve(config, &clients, &stop, logger));
            // The receiver waits for this message, unless a signal has ended the start.
            let _given_up = ended.send(End::Served(outcome));
            members
        };
        thread::Builder::new().name("node".to_owned()).spawn(run_node).map_err(workers::refused)?
    };
    let outcome = match end.recv() {
        Ok(End::Served(outcome)) => outcome,
        Ok(End::WhileStarting(name)) => {
            // The data on disk are as after a crash, which the next start can handle.
            slog::info!(logger, "stopping on {name}, before the start has finished");
            supervisor::stopping(&logger);
            return Ok(());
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

/// Reason why a run ends.
enum End {
    /// The node was stopped or removed, or it failed.
    Served(Result<(), Fatal>),
    /// A signal arrived during the start. The start reads databases without a point at which it
    /// could be cancelled, so the process ends without waiting for it.
    WhileStarting(&'static str),
}

async fn serve(config: Config, clients: &Handle, stop: &Stop, logger: Logger) -> Result<(), Fatal> {
    let mut serving = Serving::start(config, clients, logger.clone()).await?;
    stop.has_started();
    supervisor::ready(&logger);
    let ended = tokio::select! {
        ended = serving.node.ended() => {
            supervisor::stopping(&logger);
            ended
        }
        name = stop.told() => {
            slog::info!(logger, "stopping on {name}");
            supervisor::stopping(&logger);
            serving.node.hand_over().await;
            Ok(())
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
    /// Fails if either cannot start: see [`Node::start`] and [`listener::bind`].
    pub async fn start(config: Config, clients: &Handle, logger: Logger) -> Result<Self, Fatal> {
        // Before anything is stored or listened on: a file that cannot be used ends the start.
        let acceptor = Acceptor::for_clients(&config, &logger)?;
        let metrics = Metrics::new();
        let limits = api::Limits {
            max_response_bytes: config.max_response_bytes,
            quota_backend_bytes: config.quota_backend_bytes,
            max_txn_ops: config.web.max_txn_ops,
            has_metrics_port: config.addresses.metrics.is_some(),
            pages_first: config.web.pages_first,
            ..api::Limits::new(config.max_request_bytes)
        };
        let authentication = api::Authentication::new(&config.users)?;
        let waiting = |why: &Fatal| {
            slog::warn!(logger, "waiting for the host name in --host to resolve: {why}");
        };
        let socket =
            listener::bind_when_named(&config.host, config.port, "--port", waiting).await?;
        // This needs the address of the host's name, because access depends on whether it is a
        // loopback address.
        let access = api::Access::new(&config, &config.host);
        let limits = api::Limits { access, authentication, ..limits };
        let others = Opened::all(&config, &logger)?;
        let scheme = if acceptor.has_tls() { "https://" } else { "http://" };
        let address = url_like(scheme, &config.host, config.port);
        let node = Node::start(config, clients, metrics.clone(), logger.clone()).await?;
        let api = Api::new(node.handle(), limits, metrics, logger.clone());
        let cancel = CancellationToken::new();
        let mut listeners = Vec::new();
        // Each connection needs an open file, whichever listener accepts it.
        let places = listener::ConnectionLimits::allowed().clients / (1 + others.len());
        for other in others {
            listeners.push(other.listen(clients, &api, places, &cancel, &logger)?);
        }
        listeners.push(listen(clients, acceptor, socket, api, places, &cancel, &logger)?);
        slog::info!(logger, "listening for clients on {address}");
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

/// Listener beside the first one, before the node has started.
struct Opened {
    config: Listener,
    socket: Sockets,
    acceptor: Acceptor,
    access: api::Access,
}

impl Opened {
    fn all(config: &Config, logger: &Logger) -> Result<Vec<Self>, Fatal> {
        let open = |other: Listener| {
            let acceptor = match other.is_secure {
                true => Acceptor::for_clients(config, logger)?,
                false => Acceptor::plain(Side::Client, logger.clone()),
            };
            let setting = match other.purpose {
                Purpose::Clients => "--listen-client-urls",
                Purpose::Monitoring => "--metrics-port",
            };
            let socket = listener::bind(&other.host, other.port, setting)?;
            let access = api::Access::new(config, &other.host);
            Ok(Self { config: other, socket, acceptor, access })
        };
        config.other_listeners().into_iter().map(open).collect()
    }

    fn listen(
        self,
        clients: &Handle,
        api: &Api,
        places: usize,
        cancel: &CancellationToken,
        logger: &Logger,
    ) -> Result<JoinHandle<()>, Fatal> {
        let Self { config, socket, acceptor, access } = self;
        let scheme = if config.is_secure { "https://" } else { "http://" };
        let address = url_like(scheme, &config.host, config.port);
        let listening = match config.purpose {
            Purpose::Clients => {
                listen(clients, acceptor, socket, api.with_access(access), places, cancel, logger)?
            }
            Purpose::Monitoring => {
                let (service, places) = (api.monitoring(access), MONITORING_CONNECTIONS);
                listen(clients, acceptor, socket, service, places, cancel, logger)?
            }
        };
        slog::info!(
            logger,
            "listening for {} on {address}",
            match config.purpose {
                Purpose::Clients => "clients",
                Purpose::Monitoring => "monitoring",
            }
        );
        Ok(listening)
    }
}

/// Serves a listener on the worker threads for clients.
fn listen(
    clients: &Handle,
    acceptor: Acceptor,
    socket: Sockets,
    service: impl Service,
    places: usize,
    cancel: &CancellationToken,
    logger: &Logger,
) -> Result<JoinHandle<()>, Fatal> {
    let _on_theirs = clients.enter();
    let timeouts = listener::Timeouts::default();
    let cancel = cancel.clone();
    listener::serve_with(acceptor, socket, service, places, timeouts, cancel, logger.clone())
}
