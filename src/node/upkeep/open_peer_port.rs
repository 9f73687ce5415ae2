//! Warns when users are on while the peer port admits everybody.

use std::time::Duration;

use tokio::time::sleep;

use crate::{
    config::{Config, Purpose, Security},
    net::tls::Acceptor,
    node::Handle,
};

/// Interval between two checks. Users and the port's schemes both change while a member runs.
const INTERVAL: Duration = Duration::from_secs(1);

/// Logs a warning each time that users are on and the peer port is open, after that was not so.
pub(super) async fn warn_of_open_peer_port(
    config: &Config,
    acceptor: &Acceptor,
    handle: &Handle,
    logger: &slog::Logger,
) {
    let mut was_exposed = false;
    loop {
        let is_exposed = handle.auth().is_enabled() && admits_everybody(config, acceptor);
        if is_exposed && !was_exposed {
            slog::warn!(
                logger,
                "users are on, but the peer port admits everybody: whoever reaches it can read and \
                 write all keys; use only https between members, with --peer-cert-file, \
                 --peer-key-file and --peer-trusted-ca-file"
            );
        }
        was_exposed = is_exposed;
        sleep(INTERVAL).await;
    }
}

fn admits_everybody(config: &Config, acceptor: &Acceptor) -> bool {
    // Listeners from URLs have their own schemes.
    let listeners = config.addresses.listeners_for(Purpose::Peers);
    let accepts_plain = match listeners.is_empty() {
        true => acceptor.accepts_plain(),
        false => listeners.iter().any(|listener| listener.security != Security::Tls),
    };
    // Everybody can get a certificate from the system's authorities.
    accepts_plain || !acceptor.has_tls() || config.tls.peer.trusted_ca_file.is_none()
}
