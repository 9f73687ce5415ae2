//! HTTP/2 connections that several clients share.

use std::{
    future::poll_fn,
    io, mem,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use h2::{
    SendStream,
    client::{Builder, ResponseFuture, SendRequest},
};
use http::{Request, Uri, request};
use tokio::{
    io::{AsyncRead, AsyncWrite, BufReader, ReadBuf},
    sync::Mutex,
};

use crate::{endpoint::Endpoint, failure::Trouble, login::Pass, socket::Socket, tls::Protocol};

/// Flow-control window of a stream, in bytes.
const STREAM_WINDOW: u32 = 4 << 20;
/// Flow-control window of a connection, in bytes.
const CONNECTION_WINDOW: u32 = 64 << 20;
/// Size of the receive buffer, in bytes.
const RECEIVED_BYTES: usize = 256 << 10;
/// Number of bytes received at once after which the socket yields before it receives more. The
/// clients then process these bytes while they are in the CPU caches.
const GIVING_WAY_BYTES: usize = 64 << 10;

/// Connection that several clients share. It is opened when first needed, and again after it broke.
#[derive(Debug)]
pub struct Connection {
    endpoint: Endpoint,
    current: Mutex<Current>,
}

#[derive(Debug, Default)]
struct Current {
    /// How often the connection has been opened.
    generation: u64,
    requests: Option<SendRequest<Bytes>>,
}

impl Connection {
    /// Creates a connection to a member, without opening it.
    pub fn new(endpoint: Endpoint) -> Arc<Self> {
        Arc::new(Self { endpoint, current: Mutex::default() })
    }

    /// Returns a connection newer than generation `broken`, and opens it if there is none.
    async fn after(&self, broken: u64) -> Result<(u64, SendRequest<Bytes>), Trouble> {
        let mut current = self.current.lock().await;
        if let Some(requests) = current.requests.as_ref().filter(|_| current.generation > broken) {
            return Ok((current.generation, requests.clone()));
        }
        current.requests = None;
        let stream = self.endpoint.connect(Protocol::Http2).await.map_err(Trouble::broken)?;
        let mut builder = Builder::new();
        builder.initial_window_size(STREAM_WINDOW);
        builder.initial_connection_window_size(CONNECTION_WINDOW);
        let (requests, connection) =
            builder.handshake::<_, Bytes>(Buffered::new(stream)).await.map_err(Trouble::broken)?;
        // Requests in flight receive the connection's error themselves.
        tokio::spawn(connection);
        current.generation += 1;
        current.requests = Some(requests.clone());
        Ok((current.generation, requests))
    }
}

/// Client of a shared connection.
#[derive(Debug)]
pub struct Client {
    connection: Arc<Connection>,
    generation: u64,
    requests: Option<SendRequest<Bytes>>,
    /// Proof of the client's login.
    pub pass: Pass,
}

impl Client {
    /// Creates a client of a connection, which proves its login with `pass`.
    pub fn new(connection: &Arc<Connection>, pass: Pass) -> Self {
        Self { connection: Arc::clone(connection), generation: 0, requests: None, pass }
    }

    /// Begins a request to a path. Unless `is_empty`, the body follows on the returned stream. If
    /// sending the body or receiving the response fails, the caller must pass the error to
    /// [`Self::forget_if_broken`].
    ///
    /// # Errors
    /// When the connection broke.
    pub async fn open(
        &mut self,
        request: request::Builder,
        path: &str,
        is_empty: bool,
    ) -> Result<(ResponseFuture, SendStream<Bytes>), Trouble> {
        let opened = self.try_open(request, path, is_empty).await;
        self.forget_if_broken(&opened);
        opened
    }

    async fn try_open(
        &mut self,
        mut request: request::Builder,
        path: &str,
        is_empty: bool,
    ) -> Result<(ResponseFuture, SendStream<Bytes>), Trouble> {
        let endpoint = &self.connection.endpoint;
        if self.pass.is_missing(endpoint) {
            // Boxed for the same reason as below.
            Box::pin(self.pass.log_in(endpoint)).await?;
        }
        if let Some((name, value)) = self.pass.header() {
            request = request.header(name, value);
        }
        let uri = Uri::builder()
            .scheme(endpoint.scheme())
            .authority(endpoint.authority().clone())
            .path_and_query(path)
            .build();
        let request = request.uri(uri.map_err(Trouble::broken)?).body(());
        let request: Request<()> = request.map_err(Trouble::broken)?;
        let requests = match &mut self.requests {
            Some(requests) => requests,
            None => {
                // Boxed: this runs once per connection, but would enlarge the future of every
                // request.
                let newer = Box::pin(self.connection.after(self.generation));
                let (generation, requests) = newer.await?;
                self.generation = generation;
                self.requests.insert(requests)
            }
        };
        poll_fn(|cx| requests.poll_ready(cx)).await.map_err(Trouble::broken)?;
        requests.send_request(request, is_empty).map_err(Trouble::broken)
    }

    /// Drops the connection if this outcome says that it broke. The next request opens a new one.
    pub fn forget_if_broken<T>(&mut self, outcome: &Result<T, Trouble>) {
        if matches!(outcome, Err(Trouble::Broken(_))) {
            self.requests = None;
        }
    }
}

/// Socket that combines small writes. `h2` would otherwise pass each body of 256 bytes or more as a
/// buffer of its own, in a system call of its own. Bodies below a kilobyte now leave together, as
/// they do from etcd's clients.
struct Buffered {
    stream: BufReader<Socket>,
    /// Whether other tasks run before more is received.
    gives_way: bool,
}

impl Buffered {
    fn new(stream: Socket) -> Self {
        Self { stream: BufReader::with_capacity(RECEIVED_BYTES, stream), gives_way: false }
    }
}

impl AsyncRead for Buffered {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.stream.buffer().is_empty() {
            return Pin::new(&mut self.stream).poll_read(cx, buffer);
        }
        if mem::take(&mut self.gives_way) {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(cx, buffer);
        let received = buffer.filled().len() - before + self.stream.buffer().len();
        self.gives_way = received >= GIVING_WAY_BYTES;
        read
    }
}

impl AsyncWrite for Buffered {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
