//! Opens the sockets on which a member listens.

use std::{
    future::poll_fn,
    io,
    net::{SocketAddr, TcpListener, ToSocketAddrs as _},
    sync::atomic::{AtomicUsize, Ordering},
    task::Poll,
    time::Duration,
};

use socket2::{Domain, Protocol, Socket, Type};
use tokio::{net::TcpStream, time::sleep};

use crate::error::Fatal;

/// Maximum number of connections that the kernel queues until the process accepts them.
const BACKLOG: i32 = 1024;

/// Pause before the next DNS lookup of a name that has no address yet.
const LOOK_UP_PAUSE: Duration = Duration::from_secs(1);

/// Sockets of one listener: one for each address of its host name.
#[derive(Debug)]
pub struct Sockets(Vec<TcpListener>);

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
            Ok(socket) => sockets.push(socket),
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
        self.0.first().ok_or(io::ErrorKind::NotConnected)?.local_addr()
    }

    /// Returns whether only clients on this machine can connect.
    pub fn is_loopback(&self) -> bool {
        self.0.iter().all(|socket| {
            socket.local_addr().is_ok_and(|address| address.ip().to_canonical().is_loopback())
        })
    }
}

impl From<TcpListener> for Sockets {
    fn from(socket: TcpListener) -> Self {
        Self(vec![socket])
    }
}

/// Sockets registered with the tokio runtime.
pub(crate) struct AsyncSockets {
    sockets: Vec<tokio::net::TcpListener>,
    /// Counter that selects the socket to poll first, so that all get their turn.
    turn: AtomicUsize,
}

impl AsyncSockets {
    /// Registers the sockets with the runtime.
    ///
    /// # Errors
    /// When the runtime cannot register them.
    pub(crate) fn new(Sockets(sockets): Sockets) -> io::Result<Self> {
        let watched = sockets.into_iter().map(tokio::net::TcpListener::from_std);
        Ok(Self { sockets: watched.collect::<io::Result<_>>()?, turn: AtomicUsize::new(0) })
    }

    /// Accepts the next connection of any socket. Only one task may call this at a time:
    /// `TcpListener::poll_accept` wakes only the last caller.
    pub(crate) async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        let first = self.turn.fetch_add(1, Ordering::Relaxed) % self.sockets.len().max(1);
        let (before, after) = self.sockets.split_at(first);
        poll_fn(|cx| {
            let mut ready = after.iter().chain(before).map(|socket| socket.poll_accept(cx));
            ready.find(Poll::is_ready).unwrap_or(Poll::Pending)
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_name_is_listened_on_at_each_of_its_addresses() {
        let one = listen(([127, 0, 0, 1], 0).into()).expect("a free port");
        let other = listen(([127, 0, 0, 2], 0).into()).expect("a free port");
        let addresses = [one.local_addr().expect("bound"), other.local_addr().expect("bound")];
        let accepting = AsyncSockets::new(Sockets(vec![one, other])).expect("a runtime");
        for address in addresses.into_iter().cycle().take(6) {
            let connecting = TcpStream::connect(address);
            let (connected, accepted) = tokio::join!(connecting, accepting.accept());
            let (accepted, from) = accepted.expect("a connection");
            assert_eq!(accepted.local_addr().expect("connected"), address);
            assert_eq!(connected.expect("accepted").local_addr().expect("connected"), from);
        }
    }

    #[test]
    fn localhost_is_both_loopbacks_where_there_are_two() {
        let named: Vec<_> = ("localhost", 0).to_socket_addrs().expect("it has one").collect();
        let sockets = bind("localhost", 0, "--port").expect("a free port");
        let bound: Vec<_> = sockets.0.iter().map(|s| s.local_addr().expect("bound").ip()).collect();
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
