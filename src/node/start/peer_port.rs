//! Listeners of the peer port: the one at this member's URL, and during a move the one at its former
//! URL.

use std::{
    mem,
    net::{IpAddr, SocketAddr, UdpSocket},
    time::Duration,
};

use axum::Router;
use slog::{Logger, info, warn};
use tokio::{sync::watch, task::spawn_blocking, time::timeout};
use tokio_util::sync::CancellationToken;

use crate::{
    config::{Addresses, is_https, split_url},
    error::Fatal,
    net::{
        listener::{self, ConnectionLimits, Reports, Sockets, Timeouts},
        tls::Acceptor,
    },
};

/// Time for the peers to call at the new URL before the former one is opened again. They retry at
/// least this often, so after an ordinary move it stays closed.
const GRACE: Duration = Duration::from_secs(1);

/// Maximum number of connections at the former URL. They use files that are reserved for other uses.
const MAX_FORMER_CONNECTIONS: usize = 128;

/// Time for calls and snapshots in progress when the former URL is closed.
const FORMER_DRAIN: Duration = Duration::from_secs(60);

/// Everything that the listeners for peers share.
pub(in crate::node) struct PeerPort {
    pub router: Router,
    pub acceptor: Acceptor,
    pub reports: Reports,
    /// URLs of the sockets that were opened for this member's URL. A host may be unspecified.
    pub socket_urls: Vec<String>,
    pub logger: Logger,
}

impl PeerPort {
    /// Serves the peers on the sockets for this member's URL.
    ///
    /// # Errors
    /// When the runtime cannot register the sockets.
    pub fn serve(&self, sockets: Sockets, shutdown: CancellationToken) -> Result<(), Fatal> {
        self.serve_with(sockets, ConnectionLimits::allowed().peers, Timeouts::default(), shutdown)
    }

    /// Returns whether an address is that of one of the sockets for this member's URL.
    pub fn listens_at(&self, target: SocketAddr) -> bool {
        let sockets = self.socket_urls.iter().map(|url| split_url(url));
        let on_port = sockets.filter(|(_, port)| *port == Some(target.port()));
        let mut hosts = on_port.filter_map(|(host, _)| host.parse::<IpAddr>().ok());
        hosts.any(|host| host == target.ip() || (host.is_unspecified() && is_local(target)))
    }

    /// Serves the peers at this member's former URL whenever that is needed for longer than [`GRACE`].
    pub async fn serve_former_url(
        &self,
        url: &str,
        mut is_needed: watch::Receiver<bool>,
        addresses: &Addresses,
    ) {
        let mut has_complained = false;
        while is_needed.wait_for(|is_needed| *is_needed).await.is_ok() {
            if timeout(GRACE, until_needless(&mut is_needed)).await.is_ok() {
                continue;
            }
            let shutdown = CancellationToken::new();
            let _closes_when_dropped = shutdown.clone().drop_guard();
            match self.open_former_url(url, addresses, shutdown).await {
                Ok(()) => {
                    warn!(
                        self.logger,
                        "not all members have reached this one at its new URL, so it also listens \
                        at {url}; if all are running, check the new URL and the firewalls"
                    );
                    until_needless(&mut is_needed).await;
                    info!(self.logger, "no running member needs {url} any more; closing it");
                }
                // No warning, because the usual cause is a machine with a new address.
                Err(Fatal { what, .. }) if !mem::replace(&mut has_complained, true) => {
                    info!(self.logger, "this member is not at its former URL for now: {what}");
                }
                Err(_) => {}
            }
        }
    }

    async fn open_former_url(
        &self,
        url: &str,
        addresses: &Addresses,
        shutdown: CancellationToken,
    ) -> Result<(), Fatal> {
        let mut sockets = bind_peers(addresses, url).await?;
        // The acceptor follows the new URL, which may be a plain one in a private network.
        if is_https(url) {
            sockets.require_tls();
        }
        let connections = MAX_FORMER_CONNECTIONS.min(ConnectionLimits::allowed().peers);
        let timeouts = Timeouts { drain: FORMER_DRAIN, ..Timeouts::default() };
        self.serve_with(sockets, connections, timeouts, shutdown)
    }

    fn serve_with(
        &self,
        sockets: Sockets,
        connections: usize,
        timeouts: Timeouts,
        shutdown: CancellationToken,
    ) -> Result<(), Fatal> {
        let acceptor = self.acceptor.clone();
        let router = self.router.clone();
        let reports = self.reports.clone();
        listener::serve_with(acceptor, sockets, router, connections, timeouts, shutdown, reports)
            .map(drop)
    }
}

/// Returns whether an address is this machine's: the route to it then has it as its source. A bind would
/// not tell, because `ip_nonlocal_bind` permits any. Connecting a UDP socket sends nothing.
fn is_local(target: SocketAddr) -> bool {
    let any = if target.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let source =
        UdpSocket::bind(any).and_then(|it| it.connect(target).and_then(|()| it.local_addr()));
    target.ip().is_loopback() || source.is_ok_and(|source| source.ip() == target.ip())
}

async fn until_needless(is_needed: &mut watch::Receiver<bool>) {
    let _directory_lives = is_needed.wait_for(|is_needed| !is_needed).await;
}

/// Opens the sockets for a peer URL on a blocking thread: a DNS lookup may take many seconds, and
/// other tasks must continue.
pub(super) async fn bind_peers(
    addresses: &Addresses,
    url: &str,
) -> Result<Sockets, listener::Unbound> {
    let addresses = addresses.clone();
    let url = url.to_owned();
    spawn_blocking(move || listener::bind_peers(&addresses, &url)).await.unwrap_or_else(|_| {
        let cancelled = Fatal::new("the start was cancelled", "start the node again");
        Err(listener::Unbound::Refused(cancelled))
    })
}
