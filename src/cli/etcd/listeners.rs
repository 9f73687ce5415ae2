//! Reads etcd's flags for listeners and for the connections of clients.

use std::net::IpAddr;

use super::given::Given;
use crate::{
    config::{ClientRules, ListenAddress, Listener, Purpose, Security, parse_names},
    error::Fatal,
};

/// Returns all listeners. Adds warnings to the flags.
pub(super) fn read(given: &mut Given) -> Result<Vec<Listener>, Fatal> {
    let is_split = !parse_names(given.value("listen-client-http-urls")).is_empty();
    let mut all: Vec<Listener> = Vec::new();
    for (flag, purpose) in [
        ("listen-client-urls", if is_split { Purpose::Grpc } else { Purpose::Clients }),
        ("listen-client-http-urls", Purpose::Http),
        ("listen-metrics-urls", Purpose::Monitoring),
        ("listen-peer-urls", Purpose::Peers),
    ] {
        let wrong = |what: String| Fatal::new(what, format!("correct --{flag}"));
        for url in parse_names(given.value(flag)) {
            let new = Listener::parse(&url, purpose).map_err(wrong)?;
            if new.host().is_some_and(|host| host != "localhost" && host.parse::<IpAddr>().is_err())
            {
                return Err(wrong(format!("expected IP in URL for binding ({url})")));
            }
            check_certificate(given, &new, &url)?;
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

/// Returns whether a listener needs the certificate for clients.
pub(super) fn has_client_tls(listeners: &[Listener]) -> bool {
    listeners.iter().any(|it| it.purpose != Purpose::Peers && it.security != Security::Plain)
}

/// Returns the rules for clients.
pub(super) fn rules(given: &Given) -> ClientRules {
    let hosts = parse_names(given.value("host-whitelist"));
    let is_open = hosts.is_empty() || hosts.iter().any(|host| host == "*");
    let unless_zero = |flag: &str| Some(given.duration(flag)).filter(|time| !time.is_zero());
    let streams = given.value("max-concurrent-streams").parse().ok();
    ClientRules {
        hosts: (!is_open).then_some(hosts),
        hides_gateway: !given.is_on("enable-grpc-gateway"),
        max_streams: streams.filter(|most| (1..u32::MAX).contains(most)),
        min_ping: unless_zero("grpc-keepalive-min-time"),
        keep_alive: unless_zero("grpc-keepalive-interval")
            .zip(unless_zero("grpc-keepalive-timeout")),
        slow_call: unless_zero("warning-unary-request-duration"),
        prints_headers: given.debugs_http2,
    }
}
