//! TCP proxy before the S3 server, which misbehaves on demand.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    select,
    sync::watch,
    task::JoinSet,
};

use crate::{Result, process::eventually};

const ERROR: &[u8] = b"HTTP/1.1 503 Slow Down\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";

/// Treatment of requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Behaviour {
    Sound,
    /// Holds them back, and delivers them later, even if their sender has died.
    Stalls,
    /// Answers with an error.
    Errs,
    /// Delivers them, and closes the connection instead of answering.
    LosesAnswers,
}

/// Running proxy. Dropping it closes all connections.
pub(super) struct Proxy {
    address: SocketAddr,
    behaviour: watch::Sender<Behaviour>,
    /// Number of reads from clients that had data.
    reads: Arc<AtomicU64>,
    _listener: JoinSet<()>,
}

impl Proxy {
    pub async fn start(server: SocketAddr) -> Result<Self> {
        let socket = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = socket.local_addr()?;
        let (behaviour, current) = watch::channel(Behaviour::Sound);
        let reads = Arc::new(AtomicU64::new(0));
        let counter = Arc::clone(&reads);
        let mut listener = JoinSet::new();
        listener.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = socket.accept().await {
                while connections.try_join_next().is_some() {}
                connections.spawn(relay(client, server, current.clone(), Arc::clone(&counter)));
            }
        });
        Ok(Self { address, behaviour, reads, _listener: listener })
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    pub fn behave(&self, behaviour: Behaviour) {
        self.reads.store(0, Ordering::SeqCst);
        self.behaviour.send_replace(behaviour);
    }

    /// Waits until a request has met the present behaviour.
    pub async fn wait_request(&self) -> Result<()> {
        let has_read = async || (self.reads.load(Ordering::SeqCst) > 0).then_some(());
        eventually("a request to the store", has_read).await
    }
}

async fn relay(
    mut client: TcpStream,
    server: SocketAddr,
    mut behaviour: watch::Receiver<Behaviour>,
    reads: Arc<AtomicU64>,
) -> io::Result<()> {
    let mut server = TcpStream::connect(server).await?;
    let mut request = vec![0; 64 << 10];
    let mut answer = vec![0; 64 << 10];
    let mut is_client_open = true;
    loop {
        select! {
            read = client.read(&mut request), if is_client_open => {
                let read = read.unwrap_or_default();
                // The server would cancel a request whose connection closes.
                is_client_open = read > 0;
                reads.fetch_add(u64::from(is_client_open), Ordering::SeqCst);
                let now = behaviour.wait_for(|it| *it != Behaviour::Stalls).await.map(|it| *it);
                if now.map_err(io::Error::other)? == Behaviour::Errs {
                    return client.write_all(ERROR).await;
                }
                server.write_all(&request[..read]).await?;
            }
            read = server.read(&mut answer) => {
                let read = read?;
                if read == 0 || *behaviour.borrow() == Behaviour::LosesAnswers {
                    return Ok(());
                }
                client.write_all(&answer[..read]).await?;
            }
        }
    }
}
