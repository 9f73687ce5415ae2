//! TCP proxy that delays a connection. Unlike netem, it works on any kernel.

use std::{io, net::SocketAddr, time::Duration};

use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::mpsc,
    time::{Instant, sleep_until},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{Result, report::During};

/// Maximum number of bytes read from a connection at once.
const PIECE_BYTES: usize = 16 << 10;

/// Maximum number of pieces in transit in one direction. Further ones wait in the kernel, as on any
/// slow link.
const PIECES: usize = 256;

/// Proxy of one slow link. Dropping it closes its connections.
#[derive(Debug)]
pub struct DelayProxy {
    stop: CancellationToken,
}

impl DelayProxy {
    /// Accepts connections at `listen` and forwards them to `target`. All data arrives `delay`
    /// later.
    ///
    /// # Errors
    /// When the proxy cannot listen.
    pub async fn start(listen: SocketAddr, target: SocketAddr, delay: Duration) -> Result<Self> {
        let what = format!("listen on {listen} for a slow link");
        let listener = TcpListener::bind(listen).await.during(what)?;
        let stop = CancellationToken::new();
        tokio::spawn(accept(listener, target, delay, stop.clone()));
        Ok(Self { stop })
    }
}

impl Drop for DelayProxy {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

async fn accept(
    listener: TcpListener,
    target: SocketAddr,
    delay: Duration,
    stop: CancellationToken,
) {
    let connections = TaskTracker::new();
    while let Some(Ok((connection, _))) = stop.run_until_cancelled(listener.accept()).await {
        let stop = stop.clone();
        connections.spawn(async move {
            // An error ends the connection, and needs no other handling.
            let _ = stop.run_until_cancelled(pass(connection, target, delay)).await;
        });
    }
}

async fn pass(connection: TcpStream, target: SocketAddr, delay: Duration) -> io::Result<()> {
    let onward = TcpStream::connect(target).await?;
    connection.set_nodelay(true)?;
    onward.set_nodelay(true)?;
    let (from_client, to_client) = connection.into_split();
    let (from_target, to_target) = onward.into_split();
    tokio::try_join!(carry(from_client, to_target, delay), carry(from_target, to_client, delay))?;
    Ok(())
}

/// Forwards bytes in one direction until the connection ends.
async fn carry(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    delay: Duration,
) -> io::Result<()> {
    let (sender, mut underway) = mpsc::channel::<(Instant, Vec<u8>)>(PIECES);
    let take = async move {
        loop {
            let mut piece = vec![0; PIECE_BYTES];
            let length = from.read(&mut piece).await?;
            piece.truncate(length);
            if length == 0 || sender.send((Instant::now() + delay, piece)).await.is_err() {
                return io::Result::Ok(());
            }
        }
    };
    let bring = async move {
        while let Some((at, piece)) = underway.recv().await {
            sleep_until(at).await;
            to.write_all(&piece).await?;
        }
        to.shutdown().await
    };
    tokio::try_join!(take, bring)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn delayed_bytes_arrive_late_and_complete() {
        let target = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let listen = SocketAddr::from(([127, 0, 0, 1], metastore_harness::testing::free_port()));
        let delay = Duration::from_millis(50);
        let to = target.local_addr().expect("an address");
        let proxy = DelayProxy::start(listen, to, delay).await.expect("a proxy");
        let start = Instant::now();
        let mut client = TcpStream::connect(listen).await.expect("a connection");
        client.write_all(b"ping").await.expect("sent");
        let (mut server, _) = target.accept().await.expect("passed on");
        let mut received = [0; 4];
        server.read_exact(&mut received).await.expect("four bytes");
        assert_eq!(&received, b"ping");
        assert!(start.elapsed() >= delay);
        server.write_all(b"pong").await.expect("sent");
        client.read_exact(&mut received).await.expect("four bytes");
        assert!(start.elapsed() >= 2 * delay);
        drop(proxy);
        assert_eq!(client.read(&mut received).await.unwrap_or(0), 0, "closed with the proxy");
    }
}
