//! HTTP client for peer URLs of all schemes: http, https, unix and unixs.

use std::{collections::HashMap, fmt, net::SocketAddr, sync::Arc};

use parking_lot::Mutex;
use reqwest::{Client, ClientBuilder, Method, RequestBuilder, Url};

use super::tls::{Connector, Lapse};
use crate::config::{is_https, socket_path, split_url, url_like};

/// Start of all paths on the peer port. It separates them from the path of a unix socket.
const ROUTES: &str = "/raft/";

/// Maximum number of cached clients for unix sockets, far more than a cluster has members.
const MAX_SOCKETS: usize = 64;

/// HTTP client for peers. Clones share their connections.
#[derive(Clone)]
pub(crate) struct Dialer(Arc<DialerState>);

struct DialerState {
    builder: Box<dyn Fn() -> ClientBuilder + Send + Sync>,
    connector: Connector,
    // Locks because several tasks call peers. Held while a pool is replaced, which does no I/O.
    tcp: Mutex<Pool>,
    /// Pools by the path of their socket, because a client of reqwest has only one.
    unix: Mutex<HashMap<String, Pool>>,
}

/// Connections that calls share. reqwest cannot close a single one, so the whole pool is replaced
/// when one of its certificates lapses. Calls in progress finish.
struct Pool {
    client: Client,
    lapse: Lapse,
}

impl Pool {
    fn new(builder: ClientBuilder, connector: &Connector) -> reqwest::Result<Self> {
        let (settings, lapse) = connector.settings();
        Ok(Self { client: builder.tls_backend_preconfigured(settings).build()?, lapse })
    }
}

impl fmt::Debug for Dialer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Dialer").finish_non_exhaustive()
    }
}

impl Dialer {
    /// Returns a dialer whose connections have the settings of `builder` and `connector`.
    pub(crate) fn new(
        builder: impl Fn() -> ClientBuilder + Send + Sync + 'static,
        connector: Connector,
    ) -> reqwest::Result<Self> {
        let tcp = Mutex::new(Pool::new(builder(), &connector)?);
        let builder = Box::new(builder);
        Ok(Self(Arc::new(DialerState { builder, connector, tcp, unix: Mutex::default() })))
    }

    pub(crate) fn get(&self, url: String) -> RequestBuilder {
        self.request(Method::GET, url)
    }

    pub(crate) fn post(&self, url: String) -> RequestBuilder {
        self.request(Method::POST, url)
    }

    /// Returns a POST that may last long, on a connection of its own. The caller drops it when the
    /// peer's certificate lapses. An `address` replaces the lookup of the host name; the certificate
    /// must still be valid for the name.
    pub(crate) fn post_lasting(
        &self,
        url: String,
        address: Option<SocketAddr>,
    ) -> reqwest::Result<(RequestBuilder, Lapse)> {
        let (pool, url) = match over_socket(&url) {
            Some((path, url)) => (self.new_pool(Some(path))?, url),
            None => {
                let mut builder = (self.0.builder)();
                if let Some(address) = address
                    && let Ok(parsed) = Url::parse(&url)
                    && let Some(name) = parsed.domain()
                {
                    builder = builder.resolve(name, address);
                }
                (Pool::new(builder, &self.0.connector)?, url)
            }
        };
        Ok((pool.client.post(url), pool.lapse))
    }

    fn request(&self, method: Method, url: String) -> RequestBuilder {
        // If there is no client for a socket, the other one fails the request for its scheme.
        if let Some((path, url)) = over_socket(&url)
            && let Some(client) = self.unix_client(path)
        {
            return client.request(method, url);
        }
        let client = self.usable_client(&mut self.0.tcp.lock(), None);
        client.request(method, url)
    }

    fn unix_client(&self, path: &str) -> Option<Client> {
        let mut pools = self.0.unix.lock();
        if !pools.contains_key(path) {
            if pools.len() >= MAX_SOCKETS {
                pools.clear();
            }
            pools.insert(path.to_owned(), self.new_pool(Some(path)).ok()?);
        }
        Some(self.usable_client(pools.get_mut(path)?, Some(path)))
    }

    /// Returns the client of a pool, after replacing the pool if a certificate has lapsed.
    fn usable_client(&self, pool: &mut Pool, socket: Option<&str>) -> Client {
        // Building fails only for its settings, and the same ones have built the old pool.
        if pool.lapse.has_occurred()
            && let Ok(new) = self.new_pool(socket)
        {
            *pool = new;
        }
        pool.client.clone()
    }

    fn new_pool(&self, socket: Option<&str>) -> reqwest::Result<Pool> {
        let builder = match socket {
            Some(path) => (self.0.builder)().unix_socket(path),
            None => (self.0.builder)(),
        };
        Pool::new(builder, &self.0.connector)
    }
}

/// Returns the path of the socket and the http or https URL for a request to a unix socket.
fn over_socket(url: &str) -> Option<(&str, String)> {
    let (peer, route) = url.split_at(url.rfind(ROUTES)?);
    let path = socket_path(peer)?;
    // As in etcd, the certificate at `unixs://name:port` must be valid for the name.
    let host = match split_url(peer) {
        (host, Some(_)) if is_https(peer) && !host.contains('/') => host,
        _ => "localhost",
    };
    Some((path, url_like(peer, host, 1) + route))
}
