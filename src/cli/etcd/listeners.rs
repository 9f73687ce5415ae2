//! Reads etcd's flags for listeners and for the connections of clients.

use std::{net::IpAddr, time::Duration};

use super::{given::Given, options::nearest};
use crate::{
    cli::TlsArgs,
    config::{Addresses, ClientRules, ListenAddress, Listener, Purpose, Security, parse_names},
    error::Fatal,
};

/// Minimum interval between pings to a client, as in gRPC for Go.
const MIN_PING_INTERVAL: Duration = Duration::from_secs(1);

/// Returns all listeners. Adds warnings to the flags.
pub(super) fn read(given: &mut Given, tls: &TlsArgs) -> Result<Vec<Listener>, Fatal> {
    let is_split = !parse_names(given.value("listen-client-http-urls")).is_empty();
    let mut all: Vec<Listener> = Vec::new();
    for (flag, purpose) in [
        ("listen-client-urls", if is_split { Purpose::Grpc } else { Purpose::Clients }),
        ("listen-client-http-urls", Purpose::Http),
        ("listen-metrics-urls", Purpose::Monitoring),
        ("listen-peer-urls", Purpose::Peers),
    ] {
        let wrong = |what: String| Fatal::new(what, format!("correct --{flag}"));
        let allows_plain = if purpose == Purpose::Peers {
            tls.peer_allow_plain_http
        } else {
            tls.allow_plain_http
        };
        for url in parse_names(given.value(flag)) {
            let mut new = Listener::parse(&url, purpose).map_err(wrong)?;
            if new.host().is_some_and(|host| host != "localhost" && host.parse::<IpAddr>().is_err())
            {
                return Err(wrong(format!("expected IP in URL for binding ({url})")));
            }
            check_certificate(given, &new, &url)?;
            if allows_plain && new.security == Security::Tls {
                new.security = Security::Both;
            }
            let has_any_port = matches!(new.address, ListenAddress::Tcp(_, 0));
            match all.iter_mut().find(|old| old.address == new.address && !has_any_port) {
                None => all.push(new),
                Some(old) if old.purpose != purpose => {
                    return Err(wrong(format!("{url} has the address of another listener")));
                }
                Some(old) if old.security != new.security => old.security = Security::Both,
                Some(_) => {}
            }
        }
    }
    Ok(all)
}

/// Refuses a listener with TLS but no certificate, and warns of the reverse.
fn check_certificate(given: &mut Given, listener: &Listener, url: &str) -> Result<(), Fatal> {
    let (side, prefix) =
        if listener.purpose == Purpose::Peers { ("peer", "peer-") } else { ("client", "") };
    let has_certificate = !given.value(&format!("{prefix}cert-file")).is_empty()
        || given.is_on(&format!("{prefix}auto-tls"));
    let is_monitoring = listener.purpose == Purpose::Monitoring;
    if listener.security == Security::Tls && !has_certificate {
        let kind = if is_monitoring { "metrics" } else { side };
        let what = format!(
            "{side} TLS key/cert (--{prefix}cert-file, --{prefix}key-file) must be provided for \
             {kind} secure url {url}"
        );
        return Err(Fatal::new(what, format!("give both, or --{prefix}auto-tls")));
    }
    let wants_tls = has_certificate || given.is_on(&format!("{prefix}client-cert-auth"));
    if listener.security == Security::Plain && wants_tls && !is_monitoring {
        given
            .warnings
            .push(format!("{url} has no TLS, so that a {side} needs no certificate there"));
    }
    Ok(())
}

/// Adds the listener of `--metrics-port`, unless a URL has that port: scripts set
/// `ETCD_METRICS_PORT` to build such a URL.
pub(super) fn add_metrics_port(given: &mut Given, addresses: &mut Addresses) {
    let Some((host, port)) = addresses.metrics.clone() else { return };
    let has_port = |it: &Listener| matches!(it.address, ListenAddress::Tcp(_, own) if own == port);
    if addresses.listeners.iter().any(has_port) {
        addresses.metrics = None;
        given.ignore(&["metrics-port"], "beside a URL with the same port");
        return;
    }
    let address = ListenAddress::Tcp(host, port);
    let listener = Listener { purpose: Purpose::Monitoring, security: Security::Plain, address };
    addresses.listeners.push(listener);
}

/// Returns the rules for clients.
pub(super) fn rules(given: &mut Given) -> ClientRules {
    let ping = Some(given.duration("grpc-keepalive-interval")).filter(|time| !time.is_zero());
    let range = MIN_PING_INTERVAL..=Duration::MAX;
    let ping = ping.map(|ping| nearest(given, "grpc-keepalive-interval", ping, range));
    let hosts = parse_names(given.value("host-whitelist"));
    let is_open = hosts.is_empty() || hosts.iter().any(|host| host == "*");
    let unless_zero = |flag: &str| Some(given.duration(flag)).filter(|time| !time.is_zero());
    let streams = given.value("max-concurrent-streams").parse().ok();
    ClientRules {
        hosts: (!is_open).then_some(hosts),
        hides_gateway: !given.is_on("enable-grpc-gateway"),
        max_streams: streams.filter(|most| (1..u32::MAX).contains(most)),
        min_ping: unless_zero("grpc-keepalive-min-time"),
        keep_alive: ping.zip(unless_zero("grpc-keepalive-timeout")),
        slow_call: unless_zero("warning-unary-request-duration"),
        prints_headers: given.debugs_http2,
    }
}
