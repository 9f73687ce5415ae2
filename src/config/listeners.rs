//! Listeners that are given as URLs, and the rules for their clients.

use std::{fmt, path::PathBuf, time::Duration};

use crate::config::urls::{is_https, normalize_url, socket_path, split_url};

/// Requests that a listener serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// All requests of clients.
    Clients,
    /// gRPC calls only.
    Grpc,
    /// Requests of clients other than gRPC calls.
    Http,
    /// Metrics and probes only.
    Monitoring,
    /// Requests of the other members.
    Peers,
}

/// Kinds of connections that a listener accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Security {
    /// Only those without TLS.
    Plain,
    /// Only those with TLS.
    Tls,
    /// Both, because the address was given with both schemes.
    Both,
}

/// Address of a listening socket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ListenAddress {
    /// Host and port. Port 0 stands for any free one.
    Tcp(String, u16),
    /// File of a unix socket.
    Unix(PathBuf),
}

impl fmt::Display for ListenAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(host, port) if host.contains(':') => write!(f, "[{host}]:{port}"),
            Self::Tcp(host, port) => write!(f, "{host}:{port}"),
            Self::Unix(path) => write!(f, "{}", path.display()),
        }
    }
}

/// Listener that is given as a URL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listener {
    /// Requests that it serves.
    pub purpose: Purpose,
    /// Kinds of connections that it accepts.
    pub security: Security,
    /// Address on which it listens.
    pub address: ListenAddress,
}

impl Listener {
    /// Refuses what etcd refuses in any list of URLs, whatever the host is.
    ///
    /// # Errors
    /// Returns the reason, in etcd's words.
    pub fn check_form(text: &str) -> Result<(), String> {
        let (scheme, rest) = text.split_once("://").unwrap_or_default();
        let authority = rest.strip_suffix('/').unwrap_or(rest);
        let is_number = |port: &str| port.bytes().all(|byte| byte.is_ascii_digit());
        let has_port = authority.rsplit_once(':').is_some_and(|(_, port)| is_number(port));
        let reason = match scheme.to_ascii_lowercase().as_str() {
            "http" | "https" if authority.contains('/') => "URL must not contain a path",
            "http" | "https" if !has_port => "URL address does not have the form \"host:port\"",
            "http" | "https" | "unix" | "unixs" => return Ok(()),
            _ => "URL scheme must be http, https, unix, or unixs",
        };
        Err(format!("{reason}: {text}"))
    }

    /// Parses a URL with the scheme http, https, unix or unixs.
    ///
    /// # Errors
    /// Returns the reason, in etcd's words where it has some.
    pub fn parse(text: &str, purpose: Purpose) -> Result<Self, String> {
        let text = text.trim();
        Self::check_form(text)?;
        let normal = |url: &str| normalize_url(url).map_err(|why| format!("{why}: {text}"));
        let (url, port) = match text.trim_end_matches('/').rsplit_once(':') {
            Some((start, port)) if text.starts_with(['h', 'H']) => {
                let port = port.parse().map_err(|_| format!("invalid port: {text}"))?;
                let any_host = if start.ends_with("://") { "0.0.0.0" } else { "" };
                // Other URLs may not have port 0, so the port is kept apart.
                (normal(&format!("{start}{any_host}:1"))?, port)
            }
            _ => (normal(text)?, 0),
        };
        let address = match socket_path(&url) {
            Some(path) => ListenAddress::Unix(path.into()),
            None => ListenAddress::Tcp(split_url(&url).0.to_owned(), port),
        };
        let security = if is_https(&url) { Security::Tls } else { Security::Plain };
        Ok(Self { purpose, security, address })
    }

    /// Returns the host, or `None` for a unix socket.
    pub fn host(&self) -> Option<&str> {
        match &self.address {
            ListenAddress::Tcp(host, _) => Some(host),
            ListenAddress::Unix(_) => None,
        }
    }
}

/// Rules for the clients of listeners that are given as URLs. `None` turns a rule off.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClientRules {
    /// Host names for which plain HTTP is answered.
    pub hosts: Option<Vec<String>>,
    /// Whether the JSON gateway is off.
    pub hides_gateway: bool,
    /// Maximum number of HTTP/2 streams of a connection, and of requests to the JSON gateway.
    pub max_streams: Option<u32>,
    /// Minimum interval between the pings of a client.
    pub min_ping: Option<Duration>,
    /// Interval between pings to a client, and the time for its answer.
    pub keep_alive: Option<(Duration, Duration)>,
    /// Duration beyond which a gRPC call causes a warning.
    pub slow_call: Option<Duration>,
    /// Whether the headers of HTTP/2 requests are printed, for debugging.
    pub prints_headers: bool,
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, SocketAddr};

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn an_address_survives_any_spelling(
            ip: IpAddr, port: u16, scheme in "(http|HTTP|https|Https)", end in "/?[ \r]?",
        ) {
            let url = format!("{scheme}://{}{end}", SocketAddr::new(ip, port));
            let listener = Listener::parse(&url, Purpose::Clients).expect("a URL");
            prop_assert_eq!(listener.address, ListenAddress::Tcp(ip.to_string(), port));
            prop_assert_eq!(listener.security == Security::Tls, scheme.len() == 5);
        }

        #[test]
        fn a_refusal_names_the_url(url in "(http|unixs?|é)?(://)?[a0:/\\[\\]é@]{0,8}") {
            if let Err(why) = Listener::parse(&url, Purpose::Peers) {
                prop_assert!(why.ends_with(&url));
            }
        }
    }
}
