//! Opens the sockets on which a member listens.

use std::{
    fs,
    future::poll_fn,
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, ToSocketAddrs as _},
    os::unix::{
        fs::FileTypeExt as _,
        net::{UnixListener, UnixStream},
    },
    path::{Path, PathBuf},
    sync::atomic::{AtomicUsize, Ordering},
    task::{Context, Poll},
    time::Duration,
};

use socket2::{Domain, Protocol, Socket, Type};
use tokio::time::sleep;

use super::stream::Stream;
use crate::{
    config::{
        Addresses, ListenAddress, Listener, Purpose, Security, is_unspecified, socket_path,
        url_like,
    },
    error::Fatal,
};

/// Maximum number of connections that the kernel queues until the process accepts them.
const BACKLOG: i32 = 1024;

/// Pause before the next DNS lookup of a name that has no address yet.
const LOOK_UP_PAUSE: Duration = Duration::from_secs(1);

/// Sockets of one listener: one for each of its addresses. A socket from a URL accepts the
/// connections that its scheme names; for the others, the listener's TLS settings decide.
#[derive(Debug)]
pub struct Sockets(Vec<(Bound, Option<Security>)>);

/// Listening socket, of the standard library or of tokio.
#[derive(Debug)]
enum Bound<T = TcpListener, U = UnixListener> {
    Tcp(T),
    /// The file comes first, so that it is removed before another process can take it for stale.
    Unix(SocketFile, U),
}

/// File of a unix socket. Dropping it removes the file.
#[derive(Debug)]
struct SocketFile(PathBuf);

impl Drop for SocketFile {
    fn drop(&mut self) {
        let _next_start_replaces_it = fs::remove_file(&self.0);
    }
}

/// Reason why a listener has no sockets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Unbound {
    /// The name has no address, or none yet.
    Nameless(Fatal),
    /// The address belongs to another machine.
    Elsewhere(Fatal),
    /// Anything else, such as a port in use.
    Refused(Fatal),
}

impl From<Unbound> for Fatal {
    fn from(unbound: Unbound) -> Self {
        match unbound {
            Unbound::Nameless(fatal) | Unbound::Elsewhere(fatal) | Unbound::Refused(fatal) => fatal,
        }
    }
}

/// Opens listening sockets on every address of `host`, which is a name or an address. `setting` is
/// the option that chooses the port, for the error message.
///
/// # Errors
/// When the name has no address, or this process cannot listen on the address.
pub fn bind(host: &str, port: u16, setting: &str) -> Result<Sockets, Fatal> {
    try_bind(host, port, setting).map_err(Fatal::from)
}

/// Like [`bind`], but waits while the name has no address: a new machine or container may appear in
/// DNS only after its start. Calls `waiting` once, with the reason.
///
/// # Errors
/// When this process cannot listen on the address.
pub async fn bind_when_named(
    host: &str,
    port: u16,
    setting: &str,
    waiting: impl FnOnce(&Fatal),
) -> Result<Sockets, Unbound> {
    let mut waiting = Some(waiting);
    loop {
        let (name, option) = (host.to_owned(), setting.to_owned());
        // On a blocking thread: a DNS lookup may take many seconds, and other tasks must continue.
        let bound = tokio::task::spawn_blocking(move || try_bind(&name, port, &option)).await;
        let stopping = |_| Fatal::new("the start was cancelled", "start the node again");
        match bound.map_err(|error| Unbound::Refused(stopping(error)))? {
            Err(Unbound::Nameless(why)) => {
                if let Some(waiting) = waiting.take() {
                    waiting(&why);
                }
            }
            settled => return settled,
        }
        sleep(LOOK_UP_PAUSE).await;
    }
}

/// Like [`bind`], but distinguishes the kinds of failure.
///
/// # Errors
/// See [`Unbound`].
pub fn try_bind(host: &str, port: u16, setting: &str) -> Result<Sockets, Unbound> {
    let bare_host = host.trim_start_matches('[').trim_end_matches(']');
    let addresses = (bare_host, port).to_socket_addrs().map_err(|error| {
        Unbound::Nameless(Fatal::new(
            format!("cannot listen on {host}:{port}: {host} has no address ({error})"),
            "name an address of this machine",
        ))
    })?;
    let mut addresses: Vec<SocketAddr> = addresses.collect();
    // The hosts file may contain an address twice.
    addresses.sort_unstable();
    addresses.dedup();
    let mut sockets = Vec::new();
    let mut elsewhere = io::Error::from(io::ErrorKind::AddrNotAvailable);
    for address in addresses {
        match listen(address) {
            Ok(socket) => sockets.push((Bound::Tcp(socket), None)),
            // `localhost` also resolves to ::1 on machines without IPv6.
            Err(error) if is_absent(&error) => elsewhere = error,
            // Fails even if other addresses work: otherwise the process that uses this port would
            // receive some of this member's connections.
            Err(error) => return Err(Unbound::Refused(cannot_listen(host, port, setting, &error))),
        }
    }
    if sockets.is_empty() {
        return Err(Unbound::Elsewhere(cannot_listen(host, port, setting, &elsewhere)));
    }
    Ok(Sockets(sockets))
}

/// Opens the sockets of listeners that are given as URLs.
///
/// # Errors
/// When this process cannot listen on one of them.
pub fn bind_all(listeners: &[Listener], setting: &str) -> Result<Sockets, Fatal> {
    let mut all = Vec::new();
    for listener in listeners {
        let Sockets(sockets) = match &listener.address {
            ListenAddress::Unix(path) => bind_unix(path, setting)?,
            // In Go, both 0.0.0.0 and :: mean IPv4 and IPv6. Charts for IPv6 rely on it.
            ListenAddress::Tcp(host, port) if is_unspecified(host) => {
                let both = listen((Ipv6Addr::UNSPECIFIED, *port).into()).map(Sockets::from);
                both.or_else(|_| bind("0.0.0.0", *port, setting))?
            }
            ListenAddress::Tcp(host, port) => bind(host, *port, setting)?,
        };
        all.extend(sockets.into_iter().map(|(socket, _)| (socket, Some(listener.security))));
    }
    Ok(Sockets(all))
}

/// Opens the sockets for the peers of a member with this peer URL.
///
/// # Errors
/// See [`Unbound`].
pub fn bind_peers(addresses: &Addresses, url: &str) -> Result<Sockets, Unbound> {
    let listeners = addresses.listeners_for(Purpose::Peers);
    if !listeners.is_empty() {
        return bind_all(&listeners, "address in --listen-peer-urls").map_err(Unbound::Refused);
    }
    if let Some(path) = socket_path(url) {
        return bind_unix(Path::new(path), "path in --cluster").map_err(Unbound::Refused);
    }
    let (host, port) = addresses.listener(url);
    try_bind(&host, port, "port in --cluster")
}

/// Opens a unix socket. Replaces one that a killed process has left, but no other file.
fn bind_unix(path: &Path, setting: &str) -> Result<Sockets, Fatal> {
    let open = || {
        let is_socket = fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket());
        let is_refusal = |error: io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
        if is_socket && UnixStream::connect(path).is_err_and(is_refusal) {
            fs::remove_file(path)?;
        }
        let (socket, file) = (UnixListener::bind(path)?, SocketFile(path.to_owned()));
        socket.set_nonblocking(true)?;
        Ok(Sockets(vec![(Bound::Unix(file, socket), None)]))
    };
    open().map_err(|error: io::Error| {
        let what = format!("cannot listen on {}: {error}", path.display());
        Fatal::new(what, format!("choose another {setting}"))
    })
}

/// Returns whether this machine lacks the address, or its whole address family.
fn is_absent(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::AddrNotAvailable
        // `EINVAL` is the error for a link-local address without its interface.
        || matches!(error.raw_os_error(), Some(libc::EAFNOSUPPORT | libc::EINVAL))
}

fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    // Without this option, a restart would have to wait until old connections time out.
    #[cfg(unix)]
    socket.set_reuse_address(true)?;
    if address.ip() == Ipv6Addr::UNSPECIFIED {
        // The default depends on the system.
        socket.set_only_v6(false)?;
    }
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

fn cannot_listen(host: &str, port: u16, setting: &str, error: &io::Error) -> Fatal {
    let (why, remedy) = match error.kind() {
        io::ErrorKind::AddrInUse => (
            "address already in use".to_owned(),
            format!("stop the process that uses it or choose another {setting}"),
        ),
        io::ErrorKind::PermissionDenied => (
            "permission denied".to_owned(),
            format!("choose another {setting}, from 1024 up, or run with the right to use it"),
        ),
        io::ErrorKind::AddrNotAvailable => (
            "it is not an address of this machine".to_owned(),
            "name an address of this machine".to_owned(),
        ),
        _ => (error.to_string(), format!("choose another {setting}")),
    };
    Fatal::new(format!("cannot listen on {host}:{port}: {why}"), remedy)
}

impl Sockets {
    /// Returns the address of the first socket.
    ///
    /// # Errors
    /// When the system call fails.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.tcp().next().ok_or(io::ErrorKind::NotConnected)?.local_addr()
    }

    fn tcp(&self) -> impl Iterator<Item = &TcpListener> {
        self.0.iter().filter_map(|(socket, _)| match socket {
            Bound::Tcp(socket) => Some(socket),
            Bound::Unix(..) => None,
        })
    }

    /// Returns the address of each socket, and the connections that its URL allows.
    pub fn addresses(&self) -> impl Iterator<Item = (String, Option<Security>)> {
        self.0.iter().filter_map(|(socket, security)| match socket {
            Bound::Tcp(socket) => Some((socket.local_addr().ok()?.to_string(), *security)),
            Bound::Unix(file, _) => Some((file.0.display().to_string(), *security)),
        })
    }

    /// Makes all sockets refuse plain connections, whatever their acceptor allows.
    pub(crate) fn require_tls(&mut self) {
        self.0.iter_mut().for_each(|(_, security)| *security = Some(Security::Tls));
    }

    /// Returns the URL of each TCP socket. One that is not for a single scheme gets that of `url`.
    pub fn tcp_urls(&self, url: &str) -> Vec<String> {
        let url_of = |(socket, security): &(Bound, Option<Security>)| {
            let Bound::Tcp(socket) = socket else { return None };
            let scheme = match security {
                Some(Security::Plain) => "http://",
                Some(Security::Tls) => "https://",
                Some(Security::Both) | None => url,
            };
            let address = socket.local_addr().ok()?;
            Some(url_like(scheme, &address.ip().to_string(), address.port()))
        };
        self.0.iter().filter_map(url_of).collect()
    }

    /// Returns whether there are TCP sockets, and all have loopback addresses.
    pub fn is_loopback(&self) -> bool {
        self.tcp().next().is_some()
            && self.tcp().all(|socket| {
                socket.local_addr().is_ok_and(|address| address.ip().to_canonical().is_loopback())
            })
    }
}

impl From<TcpListener> for Sockets {
    fn from(socket: TcpListener) -> Self {
        Self(vec![(Bound::Tcp(socket), None)])
    }
}

/// Accepted connection.
pub(crate) struct Connected {
    pub(crate) stream: Stream,
    /// Address of the client. For a unix socket, the loopback address with port 0.
    pub(crate) from: SocketAddr,
    /// Kinds of connections that the URL of the socket allows.
    pub(crate) security: Option<Security>,
}

type Registered = Bound<tokio::net::TcpListener, tokio::net::UnixListener>;

impl Registered {
    fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<io::Result<(Stream, SocketAddr)>> {
        let local = (Ipv4Addr::LOCALHOST, 0).into();
        match self {
            Self::Tcp(socket) => {
                socket.poll_accept(cx).map_ok(|(it, from)| (Stream::Tcp(it), from))
            }
            Self::Unix(_, socket) => {
                socket.poll_accept(cx).map_ok(|(it, _)| (Stream::Unix(it, None), local))
            }
        }
    }
}

/// Sockets registered with the tokio runtime.
pub(crate) struct AsyncSockets {
    sockets: Vec<(Registered, Option<Security>)>,
    /// Counter that selects the socket to poll first, so that all get their turn.
    turn: AtomicUsize,
}

impl AsyncSockets {
    /// Registers the sockets with the runtime.
    ///
    /// # Errors
    /// When the runtime cannot register them.
    pub(crate) fn new(Sockets(sockets): Sockets) -> io::Result<Self> {
        let watched = sockets.into_iter().map(|(socket, security)| {
            let socket: Registered = match socket {
                Bound::Tcp(socket) => Bound::Tcp(socket.try_into()?),
                Bound::Unix(file, socket) => Bound::Unix(file, socket.try_into()?),
            };
            Ok((socket, security))
        });
        Ok(Self { sockets: watched.collect::<io::Result<_>>()?, turn: AtomicUsize::new(0) })
    }

    /// Accepts the next connection of any socket. Only one task may call this at a time:
    /// `TcpListener::poll_accept` wakes only the last caller.
    pub(crate) async fn accept(&self) -> io::Result<Connected> {
        let first = self.turn.fetch_add(1, Ordering::Relaxed) % self.sockets.len().max(1);
        let (before, after) = self.sockets.split_at(first);
        poll_fn(|cx| {
            let mut ready = after.iter().chain(before).map(|(socket, security)| {
                let security = *security;
                socket.poll_accept(cx).map_ok(|(stream, from)| Connected { stream, from, security })
            });
            ready.find(Poll::is_ready).unwrap_or(Poll::Pending)
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpStream;

    use super::*;

    #[tokio::test]
    async fn a_name_is_listened_on_at_each_of_its_addresses() {
        let one = listen(([127, 0, 0, 1], 0).into()).expect("a free port");
        let other = listen(([127, 0, 0, 2], 0).into()).expect("a free port");
        let addresses = [one.local_addr().expect("bound"), other.local_addr().expect("bound")];
        let sockets = Sockets(vec![(Bound::Tcp(one), None), (Bound::Tcp(other), None)]);
        let accepting = AsyncSockets::new(sockets).expect("a runtime");
        for address in addresses.into_iter().cycle().take(6) {
            let connecting = TcpStream::connect(address);
            let (connected, accepted) = tokio::join!(connecting, accepting.accept());
            let Ok(Connected { stream: Stream::Tcp(accepted), from, .. }) = accepted else {
                panic!("no TCP connection")
            };
            assert_eq!(accepted.local_addr().expect("connected"), address);
            assert_eq!(connected.expect("accepted").local_addr().expect("connected"), from);
        }
    }

    #[test]
    fn localhost_is_both_loopbacks_where_there_are_two() {
        let named: Vec<_> = ("localhost", 0).to_socket_addrs().expect("it has one").collect();
        let sockets = bind("localhost", 0, "--port").expect("a free port");
        let bound: Vec<_> = sockets.tcp().map(|s| s.local_addr().expect("bound").ip()).collect();
        for address in named {
            let is_here = listen(SocketAddr::new(address.ip(), 0)).is_ok();
            assert_eq!(bound.contains(&address.ip()), is_here, "{address}");
        }
        assert!(sockets.is_loopback());
    }

    #[test]
    fn a_port_that_another_has_on_one_address_of_the_name_is_refused() {
        let held = listen(([127, 0, 0, 1], 0).into()).expect("a free port");
        let port = held.local_addr().expect("bound").port();
        let refused = try_bind("localhost", port, "--port").expect_err("in use");
        assert!(matches!(refused, Unbound::Refused(_)), "{refused:?}");
    }
}
