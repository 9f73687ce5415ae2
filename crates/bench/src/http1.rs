//! Minimal HTTP/1.1 client, with one keep-alive connection per client: a general client would use
//! more CPU time than the server needs to answer.

use std::{io::Write as _, str};

use bytes::{Buf, Bytes, BytesMut};
use http::{HeaderName, Method, StatusCode};
use httparse::{EMPTY_HEADER, Status};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::{
    answer::{Answer, REVISION, TAG, number},
    endpoint::Endpoint,
    failure::Trouble,
    login::Pass,
    socket::Socket,
    tls::Protocol,
};

/// Maximum number of headers in a response.
const MAX_FIELDS: usize = 32;

/// Maximum size of a response's status line and headers, or of a chunk's size line, in bytes.
const MAX_HEAD_BYTES: usize = 64 << 10;

/// Buffer space reserved before each read, in bytes: most responses then arrive in one read.
const ROOM_BYTES: usize = 4 << 10;

/// End of a line.
const LINE_END: &[u8] = b"\r\n";

/// HTTP/1.1 client of one member.
#[derive(Debug)]
pub struct Client {
    endpoint: Endpoint,
    /// `None` before the first request, and after the connection broke.
    connection: Option<Connection>,
    /// Proof of the client's login.
    pub pass: Pass,
}

impl Client {
    /// Creates a client of a member.
    pub fn new(endpoint: Endpoint) -> Self {
        Self { endpoint, connection: None, pass: Pass::http() }
    }

    /// Sends a request and returns the response.
    ///
    /// # Errors
    /// When the connection broke.
    pub async fn ask(
        &mut self,
        method: Method,
        path: &str,
        condition: Option<(HeaderName, String)>,
        content: Bytes,
    ) -> Result<Answer, Trouble> {
        if self.pass.is_missing(&self.endpoint) {
            // Boxed: it runs rarely, but would enlarge the future of every request.
            Box::pin(self.pass.log_in(&self.endpoint)).await?;
        }
        let authority = self.endpoint.authority();
        let mut request = Vec::with_capacity(256 + content.len());
        write!(request, "{method} {path} HTTP/1.1\r\nhost: {authority}\r\n")
            .map_err(Trouble::broken)?;
        if let Some((name, value)) = condition {
            write!(request, "{name}: {value}\r\n").map_err(Trouble::broken)?;
        }
        if let Some((name, value)) = self.pass.header() {
            write!(request, "{name}: ").map_err(Trouble::broken)?;
            request.extend_from_slice(value.as_bytes());
            request.extend_from_slice(LINE_END);
        }
        write!(request, "content-length: {}\r\n\r\n", content.len()).map_err(Trouble::broken)?;
        request.extend_from_slice(&content);

        // The connection is put back only after a complete response. If the caller stops waiting
        // for one, the next request must not receive it.
        let open = self.connection.take().and_then(Connection::if_open);
        let mut connection = match open {
            Some(connection) => connection,
            None => {
                let stream = self.endpoint.connect(Protocol::Http1).await;
                Connection { stream: stream.map_err(Trouble::broken)?, received: BytesMut::new() }
            }
        };
        connection.stream.write_all(&request).await.map_err(Trouble::broken)?;
        connection.stream.flush().await.map_err(Trouble::broken)?;
        let answer = connection.answer().await?;
        self.connection = Some(connection);
        Ok(answer)
    }
}

#[derive(Debug)]
struct Connection {
    stream: Socket,
    /// Received bytes that have not been parsed.
    received: BytesMut,
}

impl Connection {
    /// Returns the connection if it is still open. The member may have closed it while it was idle.
    fn if_open(mut self) -> Option<Self> {
        self.stream.is_open().then_some(self)
    }

    async fn answer(&mut self) -> Result<Answer, Trouble> {
        let Head { status, length, revision, tag } = self.parsed(head).await?;
        let content = match length {
            Length::Known(bytes) => self.take(bytes).await?,
            Length::Chunked => self.chunks().await?,
        };
        Ok(Answer { status, revision, tag, content })
    }

    async fn chunks(&mut self) -> Result<Bytes, Trouble> {
        let mut content = BytesMut::new();
        loop {
            let bytes = self.parsed(chunk_size).await?;
            content.extend_from_slice(&self.take(bytes).await?);
            if self.take(LINE_END.len()).await? != LINE_END {
                return Err(Trouble::broken("a chunk does not end where it should"));
            }
            if bytes == 0 {
                return Ok(content.freeze());
            }
        }
    }

    /// Receives until `parse` has enough bytes, and returns its result.
    async fn parsed<T>(
        &mut self,
        parse: impl Fn(&[u8]) -> Result<Status<(usize, T)>, Trouble>,
    ) -> Result<T, Trouble> {
        loop {
            if let Status::Complete((bytes, parsed)) = parse(&self.received)? {
                self.received.advance(bytes);
                return Ok(parsed);
            }
            if self.received.len() > MAX_HEAD_BYTES {
                return Err(Trouble::broken("an answer that does not come to its content"));
            }
            self.receive().await?;
        }
    }

    async fn take(&mut self, bytes: usize) -> Result<Bytes, Trouble> {
        while self.received.len() < bytes {
            self.receive().await?;
        }
        Ok(self.received.split_to(bytes).freeze())
    }

    async fn receive(&mut self) -> Result<(), Trouble> {
        self.received.reserve(ROOM_BYTES);
        match self.stream.read_buf(&mut self.received).await {
            Ok(0) => Err(Trouble::broken("the member closed it")),
            Ok(_) => Ok(()),
            Err(cause) => Err(Trouble::broken(cause)),
        }
    }
}

/// Status and headers of a response, as far as they are used.
#[derive(Debug, PartialEq, Eq)]
struct Head {
    status: StatusCode,
    length: Length,
    revision: Option<u64>,
    tag: Option<u64>,
}

/// Length of a response's body.
#[derive(Debug, PartialEq, Eq)]
enum Length {
    Known(usize),
    Chunked,
}

fn head(received: &[u8]) -> Result<Status<(usize, Head)>, Trouble> {
    let mut fields = [EMPTY_HEADER; MAX_FIELDS];
    let mut answer = httparse::Response::new(&mut fields);
    let Status::Complete(bytes) = answer.parse(received).map_err(Trouble::broken)? else {
        return Ok(Status::Partial);
    };
    let status = StatusCode::from_u16(answer.code.unwrap_or(0)).map_err(Trouble::broken)?;
    let field = |name: &str| {
        let field = answer.headers.iter().find(|field| field.name.eq_ignore_ascii_case(name));
        field.and_then(|field| str::from_utf8(field.value).ok())
    };
    let length = match (number(field("content-length")), field("transfer-encoding")) {
        _ if status == StatusCode::NO_CONTENT => Length::Known(0),
        (_, Some("chunked")) => Length::Chunked,
        (Some(bytes), None) => Length::Known(usize::try_from(bytes).map_err(Trouble::broken)?),
        _ => return Err(Trouble::broken("an answer that does not tell its length")),
    };
    let (revision, tag) = (number(field(REVISION)), number(field(TAG)));
    Ok(Status::Complete((bytes, Head { status, length, revision, tag })))
}

fn chunk_size(received: &[u8]) -> Result<Status<(usize, usize)>, Trouble> {
    let parsed = httparse::parse_chunk_size(received);
    match parsed.map_err(|_| Trouble::broken("a chunk without a size"))? {
        Status::Complete((bytes, size)) => {
            Ok(Status::Complete((bytes, usize::try_from(size).map_err(Trouble::broken)?)))
        }
        Status::Partial => Ok(Status::Partial),
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;
    use crate::endpoint::Access;

    /// Sends requests to a server that returns these responses, each in two parts, and then closes
    /// the connection.
    async fn ask(answers: &'static [&'static str]) -> Vec<Result<Answer, Trouble>> {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let url = listener.local_addr().expect("an address").to_string();
        let member = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.expect("a connection");
            let mut requests = Vec::new();
            for answer in answers {
                let before = requests.len();
                while !requests[before..].ends_with(b"value") {
                    stream.read_buf(&mut requests).await.expect("a request");
                }
                let (first, second) = answer.split_at(answer.len() / 2);
                stream.write_all(first.as_bytes()).await.expect("an answer");
                stream.flush().await.expect("an answer");
                tokio::task::yield_now().await;
                stream.write_all(second.as_bytes()).await.expect("an answer");
            }
            requests
        });
        let mut client =
            Client::new(Endpoint::parse(&url, &Access::default()).expect("an endpoint"));
        let mut given = Vec::new();
        for _ in answers {
            let tag = Some((http::header::IF_MATCH, "\"4\"".to_owned()));
            given.push(client.ask(Method::PUT, "/key", tag, Bytes::from_static(b"value")).await);
        }
        let request = format!(
            "PUT /key HTTP/1.1\r\nhost: {url}\r\nif-match: \"4\"\r\ncontent-length: 5\r\n\r\nvalue"
        );
        let requests = member.await.expect("it ends");
        assert_eq!(String::from_utf8_lossy(&requests), request.repeat(answers.len()));
        given
    }

    #[tokio::test]
    async fn responses_are_read_in_order_on_one_connection() {
        let answers = ask(&[
            "HTTP/1.1 204 No Content\r\nX-Metastore-Revision: 7\r\n\r\n",
            "HTTP/1.1 412 Precondition Failed\r\netag: \"5\"\r\ncontent-length: 3\r\n\r\nno\n",
            "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n3\r\nabc\r\n2\r\nde\r\n0\r\n\r\n",
        ]);
        let answer = |status, revision, tag, content: &'static str| {
            let content = Bytes::from_static(content.as_bytes());
            Ok(Answer { status, revision, tag, content })
        };
        assert_eq!(
            answers.await,
            [
                answer(StatusCode::NO_CONTENT, Some(7), None, ""),
                answer(StatusCode::PRECONDITION_FAILED, None, Some(5), "no\n"),
                answer(StatusCode::OK, None, None, "abcde"),
            ]
        );
    }

    #[tokio::test]
    async fn malformed_http_responses_are_errors() {
        for wrong in [
            &["HTTP/1.1 200 OK\r\n\r\nof any length"],
            &["HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nabc\r\n"],
            &["HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nshort"],
            &["\u{1}\u{2}\u{3}\u{4}"],
        ] {
            let answers = ask(wrong).await;
            assert!(matches!(answers[..], [Err(Trouble::Broken(_))]), "{wrong:?}: {answers:?}");
        }
    }
}
