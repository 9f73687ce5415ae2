//! Opens and serves the listeners for clients and for monitoring.

use std::time::Duration;

use slog::{Logger, info, warn};
use tokio::{runtime::Handle, task::JoinHandle};
use tokio_util::sync::CancellationToken;

use crate::{
    api::{Access, Api, Restricted},
    config::{ClientRules, Config, Purpose, Security, Side, http_url, url_like},
    error::Fatal,
    metrics::Metrics,
    net::{
        bind::bind_all,
        listener::{self, Capacity, ConnectionLimits, Reports, Sockets, Timeouts, serve_with},
        tls::Acceptor,
    },
};

/// Maximum number of connections for monitoring.
const MONITORING_CONNECTIONS: usize = 256;

/// Interval between pings that are turned off. A clock plus this duration cannot overflow.
const NEVER: Duration = Duration::from_hours(10 * 365 * 24);

/// Listeners that are open, but not served yet.
pub(super) struct Listeners {
    groups: Vec<Group>,
    /// Maximum number of connections of all listeners together.
    connections: usize,
    /// `None` with `--host` and `--port`.
    rules: Option<ClientRules>,
    logger: Logger,
}

/// Sockets with one purpose. They share a limit on connections.
struct Group {
    purpose: Purpose,
    sockets: Sockets,
    acceptor: Acceptor,
    access: Access,
    /// Line for the log. Sockets from URLs have one each instead.
    line: Option<String>,
}

impl Listeners {
    /// Opens all sockets. `acceptor` has the certificate for clients.
    pub(super) async fn open(
        config: &Config,
        acceptor: Acceptor,
        logger: &Logger,
    ) -> Result<Self, Fatal> {
        let (groups, rules) = match config.addresses.listeners.is_empty() {
            true => (open_ports(config, acceptor, logger).await?, None),
            false => (open_urls(config, &acceptor)?, Some(config.addresses.rules.clone())),
        };
        // Each connection needs an open file and memory, whichever listener accepts it.
        let connections = ConnectionLimits::allowed().clients.min(config.shares().connections);
        Ok(Self { groups, rules, connections, logger: logger.clone() })
    }

    /// Serves the API on the worker threads for `clients`. Returns the tasks.
    pub(super) fn serve(
        self,
        clients: &Handle,
        api: &Api,
        metrics: &Metrics,
        cancel: &CancellationToken,
    ) -> Result<Vec<JoinHandle<()>>, Fatal> {
        let _on_theirs = clients.enter();
        let connections = self.connections / self.groups.len().max(1);
        let serve = |group: Group| {
            group.announce(&self.logger);
            let Group { purpose, sockets, acceptor, access, .. } = group;
            let timeouts = Timeouts::default();
            let cancel = cancel.clone();
            let reports = Reports::new(self.logger.clone(), metrics.http2_stream_resets.clone());
            if purpose == Purpose::Monitoring {
                let (api, most) = (api.monitoring(access), MONITORING_CONNECTIONS);
                return serve_with(acceptor, sockets, api, most, timeouts, cancel, reports);
            }
            let api = api.with_access(access);
            let Some(rules) = &self.rules else {
                return serve_with(acceptor, sockets, api, connections, timeouts, cancel, reports);
            };
            let api = Restricted::new(api, purpose, rules.clone(), self.logger.clone());
            let capacity =
                Capacity { connections, streams: rules.max_streams, min_ping: rules.min_ping };
            let (ping, pong) = rules.keep_alive.unwrap_or((NEVER, NEVER));
            let timeouts = Timeouts { ping, pong, ..timeouts };
            serve_with(acceptor, sockets, api, capacity, timeouts, cancel, reports)
        };
        self.groups.into_iter().map(serve).collect()
    }
}

/// Opens the listeners of `--port` and `--metrics-port`.
async fn open_ports(
    config: &Config,
    acceptor: Acceptor,
    logger: &Logger,
) -> Result<Vec<Group>, Fatal> {
    let waiting =
        |why: &Fatal| warn!(logger, "waiting for the host name in --host to resolve: {why}");
    let sockets = listener::bind_when_named(&config.host, config.port, "--port", waiting).await?;
    let mut groups = Vec::new();
    if let Some((host, port)) = &config.addresses.metrics {
        groups.push(Group {
            purpose: Purpose::Monitoring,
            sockets: listener::bind(host, *port, "--metrics-port")?,
            acceptor: Acceptor::plain(Side::Client, logger.clone()),
            access: Access::new(config, host),
            line: Some(format!("listening for monitoring on {}", http_url(host, *port))),
        });
    }
    let scheme = if acceptor.has_tls() { "https://" } else { "http://" };
    let line = format!("listening for clients on {}", url_like(scheme, &config.host, config.port));
    // Access depends on whether the host is a loopback address, so its name must have resolved.
    let access = Access::new(config, &config.host);
    groups.push(Group { purpose: Purpose::Clients, sockets, acceptor, access, line: Some(line) });
    Ok(groups)
}

/// Opens the listeners that are given as URLs.
fn open_urls(config: &Config, acceptor: &Acceptor) -> Result<Vec<Group>, Fatal> {
    let mut groups = Vec::new();
    for (purpose, setting) in [
        (Purpose::Monitoring, "--metrics-port or address in --listen-metrics-urls"),
        (Purpose::Http, "address in --listen-client-http-urls"),
        (Purpose::Grpc, "address in --listen-client-urls"),
        (Purpose::Clients, "address in --listen-client-urls"),
    ] {
        let listeners = config.addresses.listeners_for(purpose);
        if !listeners.is_empty() {
            // Only `--host-whitelist` restricts host names here, also on loopback addresses.
            let access = Access::new(config, "0.0.0.0");
            let sockets = bind_all(&listeners, setting)?;
            groups.push(Group { purpose, sockets, acceptor: acceptor.clone(), access, line: None });
        }
    }
    Ok(groups)
}

impl Group {
    /// Logs the addresses. For URLs, the lines are etcd's, because tools wait for them.
    fn announce(&self, logger: &Logger) {
        if let Some(line) = &self.line {
            info!(logger, "{}", line);
            return;
        }
        let traffic = match self.purpose {
            Purpose::Grpc => "grpc",
            Purpose::Http => "http",
            _ => "grpc+http",
        };
        for (address, security) in self.sockets.addresses() {
            if self.purpose == Purpose::Monitoring {
                info!(logger, "serving metrics"; "address" => address);
                continue;
            }
            if security != Some(Security::Tls) {
                info!(logger, "serving client traffic insecurely; this is strongly discouraged!";
                    "traffic" => traffic, "address" => &address);
            }
            if security != Some(Security::Plain) {
                info!(logger, "serving client traffic securely";
                    "traffic" => traffic, "address" => &address);
            }
        }
    }
}
