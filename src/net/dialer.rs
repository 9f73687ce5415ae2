//! HTTP client for peer URLs of all schemes: http, https, unix and unixs.

use std::{
    collections::HashMap,
    fmt,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use reqwest::{Client, ClientBuilder, Method, RequestBuilder};
use tower::{BoxError, util::MapFutureLayer};

use super::{
    resolver::{Lookups, Resolver},
    tls::{Connector, Lapse},
};
use crate::config::{is_https, socket_path, split_url, url_like};

/// Start of all paths on the peer port. It separates them from the path of a unix socket.
const ROUTES: &str = "/raft/";

/// Maximum number of cached pools, far more than a cluster has members.
const MAX_POOLS: usize = 64;

/// Time for a connection to return to its pool after the end of an answer.
const RETURN_WAIT: Duration = Duration::from_millis(50);

/// HTTP client for peers. Clones share their connections.
#[derive(Clone)]
pub(crate) struct Dialer(Arc<DialerState>);

struct DialerState {
    builder: Box<dyn Fn() -> ClientBuilder + Send + Sync>,
    connector: Connector,
    // Locks because several tasks call peers. Held while a pool is replaced, which does no I/O.
    /// Pool for requests that depend on DNS alone.
    by_name: Mutex<Pool>,
    /// A pool for each fixed destination, because that is a setting of a whole reqwest client.
    by_destination: Mutex<HashMap<Destination, Pool>>,
    lookups: Lookups,
}

/// Place that a request reaches even without DNS.
#[derive(Clone, PartialEq, Eq, Hash)]
enum Destination {
    UnixSocket(String),
    Address(SocketAddr),
}

/// Connections that calls share. reqwest cannot close a single one, so the whole pool is replaced
/// when one of its certificates lapses. Calls in progress finish.
struct Pool {
    client: Client,
    lapse: Lapse,
}

impl Pool {
    fn new(
        builder: ClientBuilder,
        connector: &Connector,
        lookups: &Lookups,
        destination: Option<&Destination>,
    ) -> reqwest::Result<Self> {
        let resolver = |known| Resolver { known, lookups: lookups.clone() };
        let builder = match destination {
            Some(Destination::UnixSocket(path)) => builder.unix_socket(path.as_str()),
            Some(Destination::Address(address)) => builder.dns_resolver(resolver(Some(*address))),
            None => builder.dns_resolver(resolver(None)),
        };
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
        let lookups = Lookups::default();
        let by_name = Mutex::new(Pool::new(builder(), &connector, &lookups, None)?);
        let builder = Box::new(builder);
        let by_destination = Mutex::default();
        Ok(Self(Arc::new(DialerState { builder, connector, by_name, by_destination, lookups })))
    }

    pub(crate) fn get(&self, url: String) -> RequestBuilder {
        self.request(Method::GET, url, None)
    }

    pub(crate) fn post(&self, url: String) -> RequestBuilder {
        self.request(Method::POST, url, None)
    }

    /// Returns a request on a shared connection. An `address` is tried before those from DNS;
    /// the certificate must still be valid for the name.
    pub(crate) fn request(
        &self,
        method: Method,
        url: String,
        address: Option<SocketAddr>,
    ) -> RequestBuilder {
        // If there is no client for a unix socket, the other one fails the request for its scheme.
        if let Some((destination, url)) = destination(&url, address)
            && let Some(client) = self.client_for(&destination)
        {
            return client.request(method, url);
        }
        let client = self.usable_client(&mut self.0.by_name.lock(), None);
        client.request(method, url)
    }

    /// Like [`request`](Self::request), for a POST that may last long, on a connection of its own.
    /// The caller drops it when the peer's certificate lapses. The request's client can send a later
    /// request on that connection, and never opens another.
    pub(crate) fn post_lasting(
        &self,
        url: String,
        address: Option<SocketAddr>,
    ) -> reqwest::Result<(RequestBuilder, Lapse)> {
        let (destination, url_there) = destination(&url, address).unzip();
        let has_dialed = Arc::new(AtomicBool::new(false));
        let layer = MapFutureLayer::new(move |dial| dial_once(dial, Arc::clone(&has_dialed)));
        let builder = (self.0.builder)().connector_layer(layer);
        let pool = Pool::new(builder, &self.0.connector, &self.0.lookups, destination.as_ref())?;
        Ok((pool.client.post(url_there.unwrap_or(url)), pool.lapse))
    }

    /// Returns the addresses to which a URL has led at its last call. It never waits for DNS.
    pub(crate) fn last_addresses(&self, url: &str) -> Vec<SocketAddr> {
        let (host, Some(port)) = split_url(url) else { return Vec::new() };
        if socket_path(url).is_some() {
            return Vec::new();
        }
        // hyper asks no resolver for an IP address (`SocketAddrs::try_parse`).
        if let Ok(ip) = host.parse() {
            return vec![SocketAddr::new(ip, port)];
        }
        let found = self.0.lookups.last_addresses(host);
        found.into_iter().map(|address| SocketAddr::new(address.ip(), port)).collect()
    }

    fn client_for(&self, destination: &Destination) -> Option<Client> {
        let mut pools = self.0.by_destination.lock();
        if !pools.contains_key(destination) {
            if pools.len() >= MAX_POOLS {
                pools.clear();
            }
            pools.insert(destination.clone(), self.new_pool(Some(destination)).ok()?);
        }
        Some(self.usable_client(pools.get_mut(destination)?, Some(destination)))
    }

    /// Returns the client of a pool, after replacing the pool if a certificate has lapsed.
    fn usable_client(&self, pool: &mut Pool, destination: Option<&Destination>) -> Client {
        // Building fails only for its settings, and the same ones have built the old pool.
        if pool.lapse.has_occurred()
            && let Ok(new) = self.new_pool(destination)
        {
            *pool = new;
        }
        pool.client.clone()
    }

    fn new_pool(&self, destination: Option<&Destination>) -> reqwest::Result<Pool> {
        Pool::new((self.0.builder)(), &self.0.connector, &self.0.lookups, destination)
    }
}

/// Lets only the first dial of a pool connect, because the host name may lead elsewhere later.
///
/// hyper dials whenever its pool is empty, and takes a connection that returns before the dial ends. It
/// would keep the new one for the next request (`Client::one_connection_for` in hyper-util).
async fn dial_once<C>(
    dial: impl Future<Output = Result<C, BoxError>>,
    has_dialed: Arc<AtomicBool>,
) -> Result<C, BoxError> {
    if !has_dialed.swap(true, Ordering::Relaxed) {
        return dial.await;
    }
    tokio::time::sleep(RETURN_WAIT).await;
    Err("the connection is closed".into())
}

/// Returns the fixed destination of a request, if it has one, and the URL to request there.
fn destination(url: &str, address: Option<SocketAddr>) -> Option<(Destination, String)> {
    if let Some((path, url)) = over_socket(url) {
        return Some((Destination::UnixSocket(path.to_owned()), url));
    }
    Some((Destination::Address(address?), url.to_owned()))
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

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;
    use crate::net::tls::plain_client_config;

    #[tokio::test]
    async fn the_client_of_a_lasting_request_opens_no_second_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap());
        let closing = axum::Router::new().fallback(async || [("connection", "close")]);
        tokio::spawn(axum::serve(listener, closing).into_future());

        let connector = plain_client_config().unwrap().into();
        let dialer = Dialer::new(|| Client::builder().no_proxy(), connector).unwrap();
        let (request, _lapse) = dialer.post_lasting(url.clone(), None).unwrap();
        let (client, request) = request.build_split();
        client.execute(request.unwrap()).await.unwrap();
        assert!(client.post(url).send().await.unwrap_err().is_connect());
    }
}
