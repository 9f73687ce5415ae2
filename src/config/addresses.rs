//! Addresses on which a node listens for its peers and for monitoring, and the URL at which peers
//! find it.

use super::{
    ClientRules, Config, Listener, Purpose,
    urls::{self, ClusterEntry, http_url, is_unspecified, split_url},
};
use crate::error::Fatal;

/// Default of `--cluster`.
pub const DEFAULT_CLUSTER: &str = "http://127.0.0.1:12379";

/// Addresses of the peer listener and of listeners beside the first one for clients.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Addresses {
    /// Name or address on which to listen for peers. `None` means the host of the peer URL.
    pub peer_host: Option<String>,
    /// Port on which to listen for peers. `None` means the port of the peer URL.
    pub peer_port: Option<u16>,
    /// Further URLs that may lead to the listener for peers, which this member announces.
    pub advertised_peer_urls: Vec<String>,
    /// Host and port of the listener for monitoring, if there is one.
    pub metrics: Option<(String, u16)>,
    /// Listeners of etcd's command line. If there are any, they replace all others.
    pub listeners: Vec<Listener>,
    /// Rules for the clients of `listeners`.
    pub rules: ClientRules,
}

impl Addresses {
    /// Parses the value of `--peer-host`.
    ///
    /// # Errors
    /// Fails if the value is neither a host nor `host:port`.
    pub fn parse(peer_host: Option<&str>) -> Result<Self, Fatal> {
        let Some(text) = peer_host else { return Ok(Self::default()) };
        let (host, peer_port) = urls::parse_listener(text).map_err(|reason| {
            let what = format!("--peer-host `{}` cannot be used: {reason}", text.escape_debug());
            Fatal::new(what, "write an address of this machine, such as 0.0.0.0 or 0.0.0.0:12379")
        })?;
        Ok(Self { peer_host: Some(host), peer_port, ..Self::default() })
    }

    /// Returns the listeners with this purpose that are given as URLs.
    pub fn listeners_for(&self, purpose: Purpose) -> Vec<Listener> {
        self.listeners.iter().filter(|listener| listener.purpose == purpose).cloned().collect()
    }

    /// Returns whether a member listens at the same address for both of these peer URLs.
    pub fn is_same_listener(&self, peer_url: &str, other_url: &str) -> bool {
        !self.listeners_for(Purpose::Peers).is_empty()
            || self.listener(peer_url) == self.listener(other_url)
    }

    /// Returns the host and the port on which a member with this peer URL listens.
    pub fn listener(&self, peer_url: &str) -> (String, u16) {
        let (host, port) = split_url(peer_url);
        let host = self.peer_host.clone().unwrap_or_else(|| host.to_owned());
        (host, self.peer_port.or(port).unwrap_or(80))
    }
}

impl Config {
    /// Returns this member's own peer URL for the first start. Returns an empty text if `--cluster`
    /// does not list this member; [`check_first_start`](Self::check_first_start) refuses that.
    pub fn peer_url(&self) -> &str {
        self.cluster.iter().find(|entry| entry.id == self.id).map_or("", |entry| entry.url.as_str())
    }

    /// Returns whether `--cluster` has its default value. Then it says nothing about the members of
    /// a node with data.
    pub fn lists_nobody(&self) -> bool {
        matches!(self.cluster.as_slice(), [ClusterEntry { id: 1, url }] if url == DEFAULT_CLUSTER)
    }

    /// Refuses options with which a node without data cannot start. A node with data no longer
    /// reads them.
    pub fn check_first_start(&self) -> Result<(), Fatal> {
        urls::check_peer_urls(&self.cluster)?;
        let own = self.peer_url();
        if own.is_empty() {
            let ids: Vec<_> = self.cluster.iter().map(|entry| entry.id.to_string()).collect();
            let typed = self.id.to_string();
            let remedy = match self.cluster.iter().any(|entry| format!("{:x}", entry.id) == typed) {
                true => format!("etcdctl prints ids in hexadecimal: write --id 0x{typed}"),
                false => {
                    "use one of these ids, or add this member's own URL to the list".to_owned()
                }
            };
            return Err(Fatal::new(
                format!("--id {typed} is not in --cluster, which lists {}", ids.join(", ")),
                remedy,
            ));
        }
        // A member that was admitted has stored whom to ask.
        if self.join && self.cluster.len() == 1 && self.directory_id.is_none() {
            return Err(Fatal::new(
                "--join is given, but --cluster lists no other member",
                "list the running members and this one, as id=url",
            ));
        }
        self.check_peer_certificate(own)?;
        let (host, port) = self.addresses.listener(own);
        let is_same_host = host == self.host || is_unspecified(&host) || is_unspecified(&self.host);
        if port == self.port && is_same_host && self.addresses.listeners.is_empty() {
            return Err(Fatal::new(
                format!("{} is both the peer URL and the client listener", http_url(&host, port)),
                "choose another --port, or another port in --cluster",
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_listens_at_its_url_unless_peer_host_is_given() {
        let listener = |peer_host, url| Addresses::parse(peer_host).expect("valid").listener(url);
        let url = "http://store-2:12379";
        assert_eq!(listener(None, url), ("store-2".to_owned(), 12379));
        assert_eq!(listener(None, "http://[::1]:5"), ("::1".to_owned(), 5));
        assert_eq!(listener(Some("0.0.0.0"), url), ("0.0.0.0".to_owned(), 12379));
        assert_eq!(listener(Some("[::]:7"), url), ("::".to_owned(), 7));
        let refused = Addresses::parse(Some("http://0.0.0.0:5")).expect_err("a URL").to_string();
        assert!(refused.contains("--peer-host `http://0.0.0.0:5`"), "{refused}");
    }
}
