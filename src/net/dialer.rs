//! HTTP client for peer URLs of all schemes: http, https, unix and unixs.

use std::{collections::HashMap, fmt, sync::Arc};

use parking_lot::Mutex;
use reqwest::{Client, ClientBuilder, Method, RequestBuilder};

use crate::config::{is_https, socket_path, split_url, url_like};

/// Start of all paths on the peer port. It separates them from the path of a unix socket.
const ROUTES: &str = "/raft/";

/// Maximum number of cached clients for unix sockets, far more than a cluster has members.
const MAX_SOCKETS: usize = 64;

/// HTTP client for peers. Clones share their connections.
#[derive(Clone)]
pub(crate) struct Dialer {
    tcp: Client,
    builder: Arc<dyn Fn() -> ClientBuilder + Send + Sync>,
    /// Clients by the path of their socket, because a client of reqwest has only one.
    unix: Arc<Mutex<HashMap<String, Client>>>,
}

impl fmt::Debug for Dialer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Dialer").finish_non_exhaustive()
    }
}

impl Dialer {
    /// Returns a dialer whose connections have the settings of `builder`.
    pub(crate) fn new(
        builder: impl Fn() -> ClientBuilder + Send + Sync + 'static,
    ) -> reqwest::Result<Self> {
        Ok(Self { tcp: builder().build()?, builder: Arc::new(builder), unix: Arc::default() })
    }

    pub(crate) fn get(&self, url: String) -> RequestBuilder {
        self.request(Method::GET, url)
    }

    pub(crate) fn post(&self, url: String) -> RequestBuilder {
        self.request(Method::POST, url)
    }

    fn request(&self, method: Method, url: String) -> RequestBuilder {
        // If there is no client for a socket, the other one fails the request for its scheme.
        match self.over_socket(&url) {
            Some((client, url)) => client.request(method, url),
            None => self.tcp.request(method, url),
        }
    }

    /// Returns the client and the http or https URL for a request to a unix socket.
    fn over_socket(&self, url: &str) -> Option<(Client, String)> {
        let (peer, route) = url.split_at(url.rfind(ROUTES)?);
        let path = socket_path(peer)?;
        let mut clients = self.unix.lock();
        if !clients.contains_key(path) {
            if clients.len() >= MAX_SOCKETS {
                clients.clear();
            }
            clients.insert(path.to_owned(), (self.builder)().unix_socket(path).build().ok()?);
        }
        // As in etcd, the certificate at `unixs://name:port` must be valid for the name.
        let host = match split_url(peer) {
            (host, Some(_)) if is_https(peer) && !host.contains('/') => host,
            _ => "localhost",
        };
        Some((clients.get(path)?.clone(), url_like(peer, host, 1) + route))
    }
}
