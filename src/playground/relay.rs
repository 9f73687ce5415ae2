//! Network between the members, which can be cut without privileges.
//!
//! A relay listens at each member's peer URL, and passes all bytes on to the member. All connections
//! come from 127.0.0.1, so it tells their senders by the header with the member's id.

use std::{
    collections::BTreeMap,
    future::poll_fn,
    io,
    net::Ipv4Addr,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    task::Poll,
};

use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    sync::watch,
    task::JoinSet,
    time::sleep,
};
use tokio_util::task::AbortOnDropHandle;

use super::POLL;

/// Beginning of the header that names the sender of a request.
const SENDER_HEADER: &[u8] = b"\r\nx-metastore-from: ";

const BUFFER_BYTES: usize = 64 << 10;

/// Members that are cut off: their numbers in the playground, and their ids in the cluster.
pub type Cuts = watch::Sender<BTreeMap<u16, u64>>;

/// Relay of one member's process. Dropping it closes the port and ends the member's cut.
pub struct Relay {
    number: u16,
    cuts: Cuts,
    // A lock so that the port is free as soon as this is dropped. An aborted task ends later.
    listener: Arc<Mutex<Option<TcpListener>>>,
    _accepting: AbortOnDropHandle<()>,
}

impl Relay {
    /// Listens at `port` for the member that listens at `member_port`.
    pub fn open(number: u16, port: u16, member_port: u16, cuts: &Cuts) -> io::Result<Self> {
        let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, port))?;
        listener.set_nonblocking(true)?;
        let listener = Arc::new(Mutex::new(Some(TcpListener::from_std(listener)?)));
        let accepting = accept(Arc::clone(&listener), number, member_port, cuts.clone());
        let _accepting = AbortOnDropHandle::new(tokio::spawn(accepting));
        Ok(Self { number, cuts: cuts.clone(), listener, _accepting })
    }

    pub fn is_cut(&self) -> bool {
        self.cuts.borrow().contains_key(&self.number)
    }

    /// Cuts the member off from the others. `id` is its present id in the cluster.
    pub fn cut(&self, id: u64) {
        self.cuts.send_if_modified(|cuts| cuts.insert(self.number, id).is_none());
    }

    pub fn reconnect(&self) {
        self.cuts.send_if_modified(|cuts| cuts.remove(&self.number).is_some());
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.listener.lock().take();
        self.reconnect();
    }
}

async fn accept(listener: Arc<Mutex<Option<TcpListener>>>, number: u16, port: u16, cuts: Cuts) {
    let mut connections = JoinSet::new();
    loop {
        let accepted = poll_fn(|context| match &*listener.lock() {
            Some(listener) => listener.poll_accept(context),
            None => Poll::Pending,
        });
        let Ok((caller, _)) = accepted.await else {
            // The process lacks file descriptors until other connections end.
            sleep(POLL).await;
            continue;
        };
        while connections.try_join_next().is_some() {}
        let connection = Connection {
            receiver: number,
            sender: OnceLock::new(),
            has_lost_bytes: AtomicBool::new(false),
            cuts: cuts.clone(),
        };
        connections.spawn(connection.relay(caller, port));
    }
}

/// Connection from one member to another.
struct Connection {
    /// Number of the member that was called.
    receiver: u16,
    /// Id of the calling member, once a request has named it.
    sender: OnceLock<u64>,
    has_lost_bytes: AtomicBool,
    cuts: Cuts,
}

impl Connection {
    async fn relay(self, mut caller: TcpStream, port: u16) -> io::Result<()> {
        let mut member = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?;
        caller.set_nodelay(true)?;
        member.set_nodelay(true)?;
        let (from_caller, to_caller) = caller.split();
        let (from_member, to_member) = member.split();
        let mut cuts = self.cuts.subscribe();
        let is_broken = |cuts: &BTreeMap<u16, u64>| {
            self.has_lost_bytes.load(Ordering::Relaxed) && !self.crosses(cuts)
        };
        tokio::select! {
            ended = self.pass(from_caller, to_member) => ended,
            ended = self.pass(from_member, to_caller) => ended,
            // The connection ends with the cut, because the bytes that it has lost are not sent again.
            _ = cuts.wait_for(is_broken) => Ok(()),
        }
    }

    fn crosses(&self, cuts: &BTreeMap<u16, u64>) -> bool {
        cuts.contains_key(&self.receiver) || cuts.values().any(|id| self.sender.get() == Some(id))
    }

    /// Passes bytes on, or drops them silently, as a broken network does.
    async fn pass(
        &self,
        mut from: impl AsyncRead + Unpin,
        mut to: impl AsyncWrite + Unpin,
    ) -> io::Result<()> {
        let mut buffer = vec![0; BUFFER_BYTES];
        loop {
            let count = from.read(&mut buffer).await?;
            let bytes = &buffer[..count];
            if bytes.is_empty() {
                return Ok(());
            }
            if self.sender.get().is_none()
                && let Some(sender) = sender_in(bytes)
            {
                self.sender.get_or_init(|| sender);
            }
            let is_cut = self.crosses(&self.cuts.borrow());
            let had_lost_bytes = self.has_lost_bytes.fetch_or(is_cut, Ordering::Relaxed);
            if !is_cut && !had_lost_bytes {
                to.write_all(bytes).await?;
            }
        }
    }
}

/// Returns the id of the sender, if these bytes have the head of a member's request.
fn sender_in(bytes: &[u8]) -> Option<u64> {
    let at = bytes.windows(SENDER_HEADER.len()).position(|window| window == SENDER_HEADER)?;
    let value = bytes[at + SENDER_HEADER.len()..].split(|byte| *byte == b'\r').next()?;
    str::from_utf8(value).ok()?.parse().ok()
}
