//! Accepts connections and serves HTTP/1 and HTTP/2 on them.
//!
//! Both listeners, for peers and for clients, are opened by [`bind`] and run by [`serve_with`]. So
//! the rules for every connection (limits, timeouts and TLS) are in one place.

use std::{collections::BTreeSet, future::poll_fn, io, pin::pin, sync::Arc, time::Duration};

use futures_util::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    server::conn::auto::Builder,
};
use slog::{Logger, debug, warn};
use socket2::{SockRef, TcpKeepalive};
use tokio::{io::join, sync::watch, task::JoinHandle, time};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{
    authority_fix::Received,
    bind::{AsyncSockets, Connected},
    connection::{Answers, Connection},
    head_timeout::Noted,
    identity::Origin,
    ping_limit::PingLimited,
    read_quota::QuotaLimited,
    requests::{Arrivals, Requests},
    slots::{Slot, Slots},
    stream::Stream,
    throttle::{LOG_INTERVAL, Throttle},
    tls::{Accepted, Acceptor},
    upgrade::Successor,
    write_buffer::{gathering, giving_way},
};
use crate::{config::Side, error::Fatal};

pub use super::{
    bind::{Sockets, Unbound, bind, bind_peers, bind_when_named, try_bind},
    connection::{Expendable, GoAway, Held, RequestCount, Service},
    stream_resets::Reports,
};

/// Maximum number of client connections, if the limit on open files allows it.
pub const MAX_CLIENT_CONNECTIONS: usize = 16_384;

/// Maximum number of peer connections, if the limit on open files allows it. A member of a cluster
/// of nine has eight connections for each kind of stream, and the calls of eight followers.
pub const MAX_PEER_CONNECTIONS: usize = 2_048;

/// Number of open files reserved for other uses: table files and logs of both databases, snapshot
/// transfers, and connections to peers.
const OTHER_FILES: usize = 2_048;

/// Maximum size of HTTP/2 headers in bytes. As large as for HTTP/1, because a key is part of the
/// path.
const MAX_HTTP2_HEADER_BYTES: u32 = 128 << 10;

/// Size of the read buffer of an HTTP/1 connection in bytes, including the headers. The write
/// buffer has about the same size.
const HTTP1_BUFFER_BYTES: usize = 128 << 10;

/// HTTP/2 flow-control windows in bytes: how much a client may send for one request, and for all
/// requests of a connection, before the server has read it. Every connection can make this process
/// buffer the second amount, whatever the first is.
///
/// The first window is also how much one request can send per round trip, so it is most of the
/// second. The rest keeps other requests going beside one stream that the server does not read.
/// hyper's adaptive window would let any stranger make the server buffer 16 MiB.
///
/// h2 allows small pieces of unread bodies to take half of the second window, and counts each as
/// 256 bytes: see [`read_quota`](super::read_quota).
const HTTP2_STREAM_WINDOW: u32 = HTTP2_CONNECTION_WINDOW / 4 * 3;
const HTTP2_CONNECTION_WINDOW: u32 = 1 << 20;

/// Maximum number of concurrent HTTP/2 streams of one connection. A gRPC client opens one for every
/// watch and every lock that it waits for. With a low limit, the call that would end the waiting
/// could not be sent.
///
/// Also the maximum number of streams that a client may reset before the server has accepted them.
/// After a short stall, a client may reset all of its streams; h2's own limit of 20 would then end
/// the connection.
///
/// Also the maximum number of frames, in the life of a connection, for streams that this side has
/// reset and forgotten (`max_local_error_reset_streams` of h2 and hyper; 1,024 if it is not set).
/// Such frames are rare, because [bodies are read to their end](super::drain_body), but a
/// connection may last for months. Without any limit, a client that reads nothing could make this
/// side queue resets without end.
const MAX_HTTP2_STREAMS: u32 = 16_384;

/// Time without traffic after which the system sends a TCP keep-alive probe, and the interval
/// between probes. By default, the ninth unanswered probe ends the connection. As in etcd
/// (`client/pkg/transport/keepalive_listener.go`).
const TCP_KEEP_ALIVE: Duration = Duration::from_secs(30);

/// Time that a client has to receive its last answer when its connection makes room for another.
const LAST_ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// Time for requests in progress on plain connections once the listener accepts only TLS.
const PLAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Pause after the system refused to accept a connection. The usual reason is a lack of file
/// descriptors, which only time can solve.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Maximum numbers of connections. When all are in use, the connection that has been idle for
/// longest makes room for a new one. If none is idle, the new one waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConnectionLimits {
    /// Connections of clients.
    pub clients: usize,
    /// Connections of peers. Separate from those of clients, so that no number of clients can cut a
    /// member off from its peers.
    pub peers: usize,
}

impl ConnectionLimits {
    /// Returns the numbers that this process can have within its limit on open files.
    pub fn allowed() -> Self {
        Self::within(Self::max_files())
    }

    /// Returns the number of open files that these connections leave to other uses.
    pub fn spare_files() -> usize {
        let Self { clients, peers } = Self::allowed();
        Self::max_files().saturating_sub(clients + peers)
    }

    fn max_files() -> usize {
        let files = rlimit::Resource::NOFILE.get_soft().unwrap_or(0);
        usize::try_from(files).unwrap_or(usize::MAX)
    }

    /// Divides a limit of `files` open files, without those reserved for other uses. Returns at
    /// least 32 of each kind, even if that exceeds the limit.
    fn within(files: usize) -> Self {
        let left = files - OTHER_FILES.min(files / 2);
        let peers = (left / 4).clamp(32, MAX_PEER_CONNECTIONS);
        let clients = left.saturating_sub(peers).clamp(32, MAX_CLIENT_CONNECTIONS);
        Self { clients, peers }
    }
}

/// Limits on the load of one listener.
#[derive(Debug, Clone, Copy)]
pub struct Capacity {
    /// Maximum number of connections.
    pub connections: usize,
    /// Maximum number of HTTP/2 streams of a connection, if it is below the usual one.
    pub streams: Option<u32>,
    /// Minimum interval between the HTTP/2 pings of a client.
    pub min_ping: Option<Duration>,
}

impl From<usize> for Capacity {
    fn from(connections: usize) -> Self {
        Self { connections, streams: None, min_ping: None }
    }
}

/// Timeouts of a connection. A connection without a request may last forever.
#[derive(Debug, Clone, Copy)]
pub struct Timeouts {
    /// Time for the head of an HTTP/1 request, from its first byte on, and for the HTTP/2
    /// handshake.
    pub header: Duration,
    /// Time in which the client must receive a small piece of an answer, whatever else it receives.
    /// After that the answer is aborted, and over HTTP/1 the connection too.
    pub answer: Duration,
    /// Interval between HTTP/2 pings.
    pub ping: Duration,
    /// Time for the answer to a ping.
    pub pong: Duration,
    /// Time for requests in progress once the listener is told to stop.
    pub drain: Duration,
}

impl Default for Timeouts {
    /// Sends pings like etcd (`DefaultGRPCKeepAliveInterval` and `DefaultGRPCKeepAliveTimeout` in
    /// its `server/embed/config.go`). They are rare, because a client process or machine may be
    /// paused for longer than the time for an answer.
    fn default() -> Self {
        Self {
            header: Duration::from_secs(30),
            answer: Duration::from_secs(120),
            ping: Duration::from_hours(2),
            pong: Duration::from_secs(20),
            drain: Duration::from_secs(2),
        }
    }
}

/// Does the same as [`serve_with`], without TLS.
///
/// # Errors
/// When the runtime cannot register the socket.
pub fn serve(
    listener: impl Into<Sockets>,
    service: impl Service,
    places: usize,
    timeouts: Timeouts,
    shutdown: CancellationToken,
    logger: Logger,
) -> Result<JoinHandle<()>, Fatal> {
    let acceptor = Acceptor::plain(Side::Client, logger.clone());
    serve_with(acceptor, listener, service, places, timeouts, shutdown, logger)
}

/// Serves HTTP/1 and HTTP/2 within `capacity` until `shutdown`. Without TLS, HTTP/2
/// needs prior knowledge. After `shutdown` it accepts no more connections, lets each
/// connection finish its requests in progress, and closes the rest after [`Timeouts::drain`]. The
/// task ends when all connections have ended. Must be called within a tokio runtime.
///
/// # Errors
/// When the runtime cannot register the socket.
pub fn serve_with(
    acceptor: Acceptor,
    listener: impl Into<Sockets>,
    service: impl Service,
    capacity: impl Into<Capacity>,
    timeouts: Timeouts,
    shutdown: CancellationToken,
    reports: impl Into<Reports>,
) -> Result<JoinHandle<()>, Fatal> {
    let listener = AsyncSockets::new(listener.into()).map_err(|error| {
        Fatal::new(
            format!("cannot listen: {error}"),
            "raise the limit on open files, then start the node again",
        )
    })?;
    let capacity = capacity.into();
    let server = Server {
        acceptor,
        service,
        slots: Slots::new(capacity.connections),
        capacity,
        timeouts,
        shutdown,
        kill: CancellationToken::new(),
        connections: TaskTracker::new(),
        reports: reports.into(),
    };
    Ok(tokio::spawn(server.run(listener)))
}

fn builder(timeouts: &Timeouts, streams: Option<u32>, arrivals: Arrivals) -> Builder<Arrivals> {
    let mut builder = Builder::new(arrivals);
    builder
        .http1()
        // hyper's timeout for headers also runs between requests, so `head_timeout` replaces it.
        .header_read_timeout(None)
        .max_buf_size(HTTP1_BUFFER_BYTES);
    builder
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(timeouts.ping)
        .keep_alive_timeout(timeouts.pong)
        .max_concurrent_streams(streams.unwrap_or(u32::MAX).min(MAX_HTTP2_STREAMS))
        .max_pending_accept_reset_streams(MAX_HTTP2_STREAMS as usize)
        .max_local_error_reset_streams(MAX_HTTP2_STREAMS as usize)
        .initial_stream_window_size(HTTP2_STREAM_WINDOW)
        .initial_connection_window_size(HTTP2_CONNECTION_WINDOW)
        .max_header_list_size(MAX_HTTP2_HEADER_BYTES);
    builder
}

struct Server<S> {
    acceptor: Acceptor,
    service: S,
    slots: Slots,
    capacity: Capacity,
    timeouts: Timeouts,
    shutdown: CancellationToken,
    /// Closes connections that did not finish in time.
    kill: CancellationToken,
    connections: TaskTracker,
    reports: Reports,
}

impl<S: Service> Server<S> {
    async fn run(self, listener: AsyncSockets) {
        self.shutdown.clone().run_until_cancelled(self.accept(&listener)).await;
        drop(listener);
        self.connections.close();
        if time::timeout(self.timeouts.drain, self.connections.wait()).await.is_err() {
            self.kill.cancel();
            self.connections.wait().await;
        }
    }

    async fn accept(&self, listener: &AsyncSockets) {
        let complaints = Throttle::new(LOG_INTERVAL);
        let mut next = None;
        loop {
            let accepted = match next.take() {
                Some(accepted) => accepted,
                None => listener.accept().await,
            };
            match accepted {
                Ok(connected) => tokio::select! {
                    biased;
                    slot = self.slots.take(connected.from.ip()) => {
                        self.connections.spawn(self.connection(connected, slot));
                    }
                    // The waiting connection is closed, because room may be made for the one behind
                    // it, which may come from another address.
                    later = self.slots.stalled(connected.from.ip()).then(|()| listener.accept()) => next = Some(later),
                },
                Err(error) if belongs_to_the_peer(&error) => {}
                Err(error) => {
                    if complaints.pass() {
                        warn!(self.reports.logger, "cannot accept connections"; "error" => %error);
                    }
                    time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    fn connection(&self, client: Connected, slot: Slot) -> impl Future<Output = ()> + use<S> {
        let mut requests = Requests::default();
        let builder = builder(&self.timeouts, self.capacity.streams, requests.arrivals());
        let (service, min_ping) = (self.service.clone(), self.capacity.min_ping);
        let kill = self.kill.child_token();
        let header = self.timeouts.header;
        let reports = self.reports.clone();
        let (time_limit, arrivals) = (self.timeouts.answer, requests.arrivals());
        let connection = Connection::new(slot, time_limit, self.shutdown.child_token(), arrivals);
        let (busy, acceptor) = (Arc::clone(&connection), self.acceptor.clone());
        giving_way(move || busy.is_shared(), async move {
            let from = client.from;
            let accepted = accept(&acceptor, client, &connection, &reports.logger).await;
            let Some(accepted) = accepted else { return };
            let Accepted { socket, identity, plain, lapse, address_proof: _held } = accepted;
            let socket = Noted::new(socket, Arc::clone(&connection), service.greeting_delay());
            let successor = Successor::default();
            let (kept, next) = (Arc::clone(&connection), successor.clone());
            let service = Answers::new(kept, service, next, Origin(from), identity);
            let (socket, outgoing) = gathering(socket);
            let incoming = Received::new(QuotaLimited::new(socket.clone(), requests.read_quota()));
            let on_reset = reports.on_reset(from, Arc::clone(&connection), kill.clone());
            let socket = TokioIo::new(PingLimited::new(join(incoming, socket), min_ping, on_reset));
            let mut served = pin!(builder.serve_connection_with_upgrades(socket, service));
            let mut events = events(&connection, header, &kill);
            events.extend(plain.into_iter().flat_map(until_only_tls));
            events.extend(lapse.map(|lapse| lapse.occurred().map(|_| Event::Over).boxed()));
            let (mut ended, mut after_http) = (None, None::<BoxFuture<'_, ()>>);
            loop {
                tokio::select! {
                    result = poll_fn(|cx| outgoing.poll_with(cx, &mut ended, |cx| {
                        match &mut after_http {
                            Some(successor) => successor.poll_unpin(cx).map(Ok),
                            None => requests.poll_with(cx, |cx| served.as_mut().poll(cx)),
                        }
                    })) => {
                        let result = result.map_err(Into::into).and_then(|ended| ended);
                        if let Err(error) = result {
                            debug!(reports.logger, "connection ended"; "error" => %error);
                        }
                        if connection.opening().is_tls() {
                            acceptor.report_tls(from);
                        }
                        after_http = successor.take();
                        if after_http.is_none() {
                            return;
                        }
                        requests.read_quota().lift();
                    }
                    Some(event) = events.next() => match event {
                        Event::Closing if ended.is_none() => served.as_mut().graceful_shutdown(),
                        Event::Closing => {}
                        Event::PushedOut => {
                            // The client may not have received its last answer yet.
                            let sent = poll_fn(|cx| outgoing.poll_send(cx));
                            let _in_time = time::timeout(LAST_ANSWER_TIMEOUT, sent).await;
                            return;
                        }
                        // If possible, aborts only these requests, so that the others on the
                        // connection continue.
                        Event::Untaken(answers) if requests.give_up(&answers) => {
                            events.push(untaken(&connection));
                        }
                        Event::Untaken(_) | Event::Over => return,
                    }
                }
            }
        })
    }
}

/// Does the TLS handshake, if the listener has TLS. Returns `None` if the connection must end.
async fn accept(
    acceptor: &Acceptor,
    client: Connected,
    connection: &Connection,
    logger: &Logger,
) -> Option<Accepted> {
    if let Err(error) = prepare(&client.stream) {
        debug!(logger, "connection without its options"; "error" => %error);
    }
    tokio::select! {
        biased;
        accepted = acceptor.accept(client) => accepted,
        () = connection.closing().cancelled() => None,
        () = connection.pushed_out() => None,
    }
}

/// Returns the events of a connection. They are in a `FuturesUnordered`, which polls an event only
/// when it was woken, not with every request.
fn events<'a>(
    connection: &'a Connection,
    header: Duration,
    kill: &'a CancellationToken,
) -> FuturesUnordered<BoxFuture<'a, Event>> {
    FuturesUnordered::from_iter([
        connection.closing().cancelled().map(|()| Event::Closing).boxed(),
        connection.pushed_out().map(|()| Event::PushedOut).boxed(),
        untaken(connection),
        connection.opening().overdue(header).map(|()| Event::Over).boxed(),
        kill.cancelled().map(|()| Event::Over).boxed(),
    ])
}

fn untaken(connection: &Connection) -> BoxFuture<'_, Event> {
    connection.overdue().map(Event::Untaken).boxed()
}

/// Returns the events that end a plain connection when its listener accepts only TLS any more.
fn until_only_tls<'a>(plain: watch::Receiver<bool>) -> [BoxFuture<'a, Event>; 2] {
    let refused = |mut plain: watch::Receiver<bool>| async move {
        if plain.wait_for(|is_accepted| !is_accepted).await.is_err() {
            // The listener has ended, and its own events end the connection.
            std::future::pending::<()>().await;
        }
    };
    let late = refused(plain.clone()).then(|()| time::sleep(PLAIN_TIMEOUT));
    [refused(plain).map(|()| Event::Closing).boxed(), late.map(|()| Event::Over).boxed()]
}

/// Sets the socket options of a connection.
fn prepare(stream: &Stream) -> io::Result<()> {
    let Stream::Tcp(socket) = stream else { return Ok(()) };
    socket.set_nodelay(true)?;
    let probes = TcpKeepalive::new().with_time(TCP_KEEP_ALIVE).with_interval(TCP_KEEP_ALIVE);
    SockRef::from(socket).set_tcp_keepalive(&probes)
}

/// Events of a connection other than those of its requests.
enum Event {
    /// The connection must end after its requests in progress.
    Closing,
    /// The connection must make room for another one.
    PushedOut,
    /// The client does not receive the answers to these requests.
    Untaken(BTreeSet<u64>),
    /// A timeout has passed, the client's certificate has lapsed, or the listener has stopped.
    Over,
}

/// Returns whether accepting failed because the peer closed the connection in the meantime.
fn belongs_to_the_peer(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ConnectionAborted
            | io::ErrorKind::ConnectionReset
            | io::ErrorKind::ConnectionRefused
            | io::ErrorKind::Interrupted
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_open_file_limit_is_shared_between_clients_and_peers() {
        for (files, clients, peers) in [
            (1_048_576, 16_384, 2_048),
            (20_000, 15_904, 2_048),
            (4_096, 1_536, 512),
            (1_024, 384, 128),
            (256, 96, 32),
            (0, 32, 32),
        ] {
            assert_eq!(
                ConnectionLimits::within(files),
                ConnectionLimits { clients, peers },
                "{files}"
            );
        }
    }
}
