//! Sends requests and classifies the responses.

use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use h2::{
    SendStream,
    client::{Builder, ResponseFuture, SendRequest},
};
use metastore_proof::{Failure, Result, report::During};
use socket2::SockRef;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpSocket, TcpStream},
    sync::Mutex,
    time::{Instant, timeout, timeout_at},
};
use tonic::codegen::http::{HeaderMap, Method, Request, Response};

use super::{Port, Shot, handshake};
use crate::run::Verdict;

/// Maximum time for opening a connection.
const CONNECT_LIMIT: Duration = Duration::from_secs(10);

/// Maximum time for the member to read an input. It need not read one that it rejects.
const WRITE_LIMIT: Duration = Duration::from_secs(1);

/// Timeouts for a response.
#[derive(Debug, Clone, Copy)]
pub struct Waits {
    /// Time without data after which an input counts as unanswered.
    silence: Duration,
    /// Maximum duration of a response, since streams never end.
    patience: Duration,
}

impl Waits {
    /// Timeouts for one of many concurrent requests to a busy process.
    pub const AMONG_MANY: Self =
        Self { silence: Duration::from_millis(100), patience: Duration::from_millis(500) };

    /// Timeouts for single requests, most of which are answered in less than a millisecond.
    pub const ALONE: Self =
        Self { silence: Duration::from_millis(5), patience: Duration::from_millis(10) };
}

/// Maximum number of bytes of a response that are examined.
const SEEN_BYTES: usize = 1 << 20;

/// Number of connections that gRPC calls share.
const LANES: usize = 8;

/// Maximum number of connections that are tried for a call.
const CONNECTIONS: usize = 5;

/// Client side of a shared HTTP/2 connection.
type Lane = Arc<Mutex<Option<SendRequest<Bytes>>>>;

/// Sends requests to a member. Clones share their connections.
#[derive(Clone)]
pub struct Sender {
    client: SocketAddr,
    peer: SocketAddr,
    waits: Waits,
    // Locks because calls of many tasks share a few connections; held while a connection is opened.
    lanes: [Lane; LANES],
    next: Arc<AtomicUsize>,
}

impl Sender {
    /// Creates a sender for a member's client port and peer port.
    pub fn new(client: SocketAddr, peer: SocketAddr, waits: Waits) -> Self {
        let lanes = std::array::from_fn(|_| Lane::default());
        Self { client, peer, waits, lanes, next: Arc::default() }
    }

    /// Sends a request and waits for the response, up to the timeouts.
    ///
    /// # Errors
    /// When no connection can be opened.
    pub async fn send(&self, shot: Shot) -> Result<Verdict> {
        match shot {
            Shot::Raw { port, bytes } => {
                let address = if port == Port::Peer { self.peer } else { self.client };
                let source = (port == Port::ClientApart).then_some(APART);
                raw(connect(address, source).await?, &bytes, self.waits).await
            }
            Shot::Call { path, headers, body, may_last } => {
                let called = self.call(&path, &headers, body).await?;
                // A stream that continues was accepted.
                let status = called.unwrap_or(may_last.then_some(0));
                Ok(if status == Some(0) { Verdict::Accepted } else { Verdict::Refused })
            }
        }
    }

    /// Makes a call. Returns its status; `None` if it has not ended in time.
    async fn call(
        &self,
        path: &str,
        headers: &[(&'static str, Vec<u8>)],
        body: Vec<u8>,
    ) -> Result<Option<Option<u16>>> {
        let mut request = Request::builder().method(Method::POST);
        request = request.uri(format!("http://member{path}")).header("te", "trailers");
        for (name, value) in headers {
            request = request.header(*name, &value[..]);
        }
        // Requests that HTTP/2 cannot represent are covered by the target that sends raw bytes.
        let Ok(request) = request.body(()) else { return Ok(Some(None)) };
        let lane = &self.lanes[self.next.fetch_add(1, Ordering::Relaxed) % LANES];
        let (answer, mut stream) = self.begin(lane, &request).await?;
        // The body fits into the flow-control window, or waits within this client.
        if stream.send_data(body.into(), true).is_err() {
            return Ok(Some(None));
        }
        Ok(timeout(self.waits.patience, grpc_status(answer)).await.ok())
    }

    /// Begins a call. Opens another connection if the member has closed this one, as it may after
    /// too many cancelled calls.
    async fn begin(
        &self,
        lane: &Lane,
        request: &Request<()>,
    ) -> Result<(ResponseFuture, SendStream<Bytes>)> {
        for _ in 0..CONNECTIONS {
            if let Ok(mut requests) = self.open(lane).await?.ready().await
                && let Ok(begun) = requests.send_request(request.clone(), false)
            {
                return Ok(begun);
            }
            *lane.lock().await = None;
        }
        Err(Failure::failed("each of several connections ended before a call could begin"))
    }

    async fn open(&self, lane: &Lane) -> Result<SendRequest<Bytes>> {
        let mut lane = lane.lock().await;
        if let Some(requests) = lane.as_ref() {
            return Ok(requests.clone());
        }
        let socket = connect(self.client, None).await?;
        let made = timeout(CONNECT_LIMIT, Builder::new().handshake::<_, Bytes>(socket)).await;
        let made = made.map_err(|_| Failure::failed("HTTP/2 does not begin"))?;
        let (requests, connection) = made.during("begin HTTP/2")?;
        tokio::spawn(async move {
            // The streams receive the connection's error themselves.
            let _ = connection.await;
        });
        *lane = Some(requests.clone());
        Ok(requests)
    }
}

/// Returns the status of a call; `None` when the call broke off or the status is not a number.
async fn grpc_status(answer: ResponseFuture) -> Option<u16> {
    let (head, mut body) = answer.await.ok().map(Response::into_parts)?;
    let status = |fields: &HeaderMap| fields.get("grpc-status")?.to_str().ok()?.parse().ok();
    if let Some(status) = status(&head.headers) {
        return Some(status);
    }
    while let Some(Ok(data)) = body.data().await {
        // Fails only if the stream has ended, which then needs no more window.
        let _ = body.flow_control().release_capacity(data.len());
    }
    status(&body.trailers().await.ok()??)
}

/// Source address of [`Port::ClientApart`].
const APART: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);

async fn connect(address: SocketAddr, source: Option<Ipv4Addr>) -> Result<TcpStream> {
    let socket = TcpSocket::new_v4().during("make a socket")?;
    if let Some(source) = source {
        socket.bind((source, 0).into()).during("bind a socket")?;
    }
    let connected = timeout(CONNECT_LIMIT, socket.connect(address)).await;
    let socket = connected.map_err(|_| Failure::failed(format!("{address} does not accept")))?;
    let socket = socket.during(format_args!("connect to {address}"))?;
    socket.set_nodelay(true).during("set up a socket")?;
    // Discards closed connections at once, because many connections per second would otherwise use
    // up the ports.
    SockRef::from(&socket).set_linger(Some(Duration::ZERO)).during("set up a socket")?;
    Ok(socket)
}

/// Sends bytes on a new connection. Reads until the response is complete, the connection ends, or
/// no more data arrives.
async fn raw(mut socket: TcpStream, bytes: &[u8], waits: Waits) -> Result<Verdict> {
    let (mut reader, mut writer) = socket.split();
    // A member that rejects an input need not read all of it.
    let writing = async { drop(timeout(WRITE_LIMIT, writer.write_all(bytes)).await) };
    let reading = async {
        let (end, mut seen) = (Instant::now() + waits.patience, Vec::new());
        let mut buffer = vec![0; 16 << 10];
        loop {
            let until = end.min(Instant::now() + waits.silence);
            match timeout_at(until, reader.read(&mut buffer)).await {
                Ok(Ok(read)) if read > 0 => seen.extend_from_slice(&buffer[..read]),
                _ => return seen,
            }
            if seen.len() > SEEN_BYTES || is_whole(&seen) {
                return seen;
            }
        }
    };
    let ((), seen) = tokio::join!(writing, reading);
    Ok(verdict(&seen))
}

/// Returns whether an HTTP/1.1 response is complete.
fn is_whole(seen: &[u8]) -> bool {
    let Some(head) = seen.windows(4).position(|window| window == b"\r\n\r\n") else { return false };
    let body = &seen[head + 4..];
    let text = String::from_utf8_lossy(&seen[..head]).to_ascii_lowercase();
    if text.contains("transfer-encoding: chunked") {
        return body.ends_with(b"0\r\n\r\n");
    }
    let length = text.lines().find_map(|line| line.strip_prefix("content-length: "));
    let length: usize = length.and_then(|length| length.trim().parse().ok()).unwrap_or(0);
    text.starts_with("http/1") && body.len() >= length
}

/// Classifies a response in HTTP/1.1, HTTP/2 or TLS.
fn verdict(seen: &[u8]) -> Verdict {
    let status = seen.strip_prefix(b"HTTP/1.1 ").or_else(|| seen.strip_prefix(b"HTTP/1.0 "));
    let is_good = match status {
        Some(status) => matches!(status.first(), Some(b'1'..=b'3')),
        None => has_headers(seen) || handshake::goes_on(seen),
    };
    if is_good { Verdict::Accepted } else { Verdict::Refused }
}

/// Returns whether HTTP/2 frames contain the headers of a response.
fn has_headers(mut seen: &[u8]) -> bool {
    const HEADERS: u8 = 1;
    while let Some((head, rest)) = seen.split_first_chunk::<9>() {
        let [a, b, c, kind, ..] = *head;
        if kind == HEADERS {
            return true;
        }
        let length = u32::from_be_bytes([0, a, b, c]) as usize;
        seen = rest.get(length..).unwrap_or_default();
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn http1_responses_are_read_until_complete() {
        assert!(is_whole(b"HTTP/1.1 204 No Content\r\n\r\n"));
        assert!(!is_whole(b"HTTP/1.1 200 OK\r\ncontent-length: 3\r\n\r\nab"));
        assert!(is_whole(b"HTTP/1.1 200 OK\r\ncontent-length: 3\r\n\r\nabc"));
        assert!(!is_whole(b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n1\r\na\r\n"));
        assert!(is_whole(b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n0\r\n\r\n"));
    }

    #[test]
    fn successful_responses_count_as_accepted() {
        assert_eq!(verdict(b"HTTP/1.1 304 Not Modified\r\n"), Verdict::Accepted);
        assert_eq!(verdict(b"HTTP/1.1 400 Bad Request\r\n"), Verdict::Refused);
        assert_eq!(verdict(b""), Verdict::Refused);
        let settings = [0, 0, 1, 4, 0, 0, 0, 0, 0, 9];
        assert_eq!(verdict(&settings), Verdict::Refused);
        let answered = [&settings[..], &[0, 0, 0, 1, 4, 0, 0, 0, 1]].concat();
        assert_eq!(verdict(&answered), Verdict::Accepted);
    }
}
