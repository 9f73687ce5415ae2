//! HTTP client that sends exactly the given bytes: it normalises, escapes, adds and retries
//! nothing.

use std::time::Duration;

use serde_json::Value;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};

/// Deadline that turns a hang into a failure.
const DEADLINE: Duration = Duration::from_secs(20);

/// HTTP response as received.
#[derive(Debug)]
pub struct Answer {
    pub status: u16,
    headers: Vec<(String, String)>,
    pub body: Vec<u8>,
}

impl Answer {
    /// Returns the value of a header, which must not occur twice.
    pub fn header(&self, name: &str) -> Option<&str> {
        let mut values = self.headers.iter().filter(|(n, _)| n.eq_ignore_ascii_case(name));
        let value = values.next().map(|(_, value)| value.as_str());
        assert!(values.next().is_none(), "{name} is there twice: {self:?}");
        value
    }

    /// Returns the value of a numeric header.
    pub fn number(&self, name: &str) -> u64 {
        let value = self.header(name).unwrap_or_else(|| panic!("no {name}: {self:?}"));
        value.parse().unwrap_or_else(|_| panic!("{name} is no number: {self:?}"))
    }

    /// Returns the body as lines of JSON, each of which must end with a newline.
    pub fn lines(&self) -> Vec<Value> {
        let text = std::str::from_utf8(&self.body).expect("JSON is UTF-8");
        assert!(text.is_empty() || text.ends_with('\n'), "the last line has no end: {text:?}");
        let parse = |line| serde_json::from_str(line).unwrap_or_else(|e| panic!("{e}: {line}"));
        text.lines().map(parse).collect()
    }

    pub fn json(&self) -> Value {
        assert_eq!(self.header("content-type"), Some("application/json"), "{self:?}");
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    /// Checks the status.
    #[track_caller]
    pub fn is(self, status: u16) -> Self {
        let text = String::from_utf8_lossy(&self.body);
        assert_eq!(self.status, status, "{:?} {text}", self.headers);
        self
    }

    /// Checks that the response is an error in the documented format.
    #[track_caller]
    pub fn refused(self, status: u16, code: &str) -> Self {
        let answer = self.is(status);
        let text = String::from_utf8_lossy(&answer.body).into_owned();
        assert_eq!(text.find('\n'), Some(text.len() - 1), "not one line: {text:?}");
        let json = answer.json();
        assert_eq!(json["error"]["code"], code, "{text}");
        assert!(json["error"]["message"].as_str().is_some_and(|m| m.len() > 10), "{text}");
        assert_eq!(json["error"].as_object().map(serde_json::Map::len), Some(2), "{text}");
        assert_eq!(json.as_object().map(serde_json::Map::len), Some(1), "{text}");
        answer
    }
}

/// Client port of a node.
#[derive(Debug, Clone, Copy)]
pub struct Port(pub u16);

impl Port {
    pub async fn connect(self) -> Connection {
        let stream = TcpStream::connect(("127.0.0.1", self.0)).await.expect("connect");
        stream.set_nodelay(true).expect("send at once");
        Connection { stream, read: Vec::new() }
    }

    /// Sends one request on a new connection. The target appears unchanged in the request line.
    pub async fn send(
        self,
        method: &str,
        target: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> Answer {
        let mut connection = self.connect().await;
        let mut head =
            format!("{method} {target} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n");
        for (name, value) in headers {
            head += &format!("{name}: {value}\r\n");
        }
        if !body.is_empty() || matches!(method, "PUT" | "POST") {
            head += &format!("Content-Length: {}\r\n", body.len());
        }
        connection.write(head.as_bytes()).await;
        connection.write(b"\r\n").await;
        connection.write(body).await;
        let answer = connection.answer(method == "HEAD").await;
        let rest = connection.rest().await;
        assert!(rest.is_empty(), "after the answer {answer:?} came {rest:?}");
        answer
    }

    pub async fn get(self, target: &str) -> Answer {
        self.send("GET", target, &[], b"").await
    }

    pub async fn put(self, target: &str, value: impl AsRef<[u8]>) -> Answer {
        self.send("PUT", target, &[], value.as_ref()).await
    }

    pub async fn post(self, target: &str, body: &str) -> Answer {
        self.send("POST", target, &[], body.as_bytes()).await
    }

    pub async fn delete(self, target: &str) -> Answer {
        self.send("DELETE", target, &[], b"").await
    }

    /// Sends bytes that need not be HTTP. Returns everything received until the connection closes.
    pub async fn exchange(self, bytes: &[u8]) -> String {
        let mut connection = self.connect().await;
        connection.write(bytes).await;
        String::from_utf8_lossy(&connection.rest().await).into_owned()
    }
}

/// Parses the head of a response, without its body.
fn head(bytes: &[u8]) -> Answer {
    let head = std::str::from_utf8(bytes).expect("the answer's head is text");
    let mut lines = head.lines();
    let status_line = lines.next().expect("a status line");
    let status = status_line
        .strip_prefix("HTTP/1.1 ")
        .and_then(|rest| rest.get(..3)?.parse().ok())
        .unwrap_or_else(|| panic!("not a status line: {status_line}"));
    let headers = lines
        .filter_map(|line| line.split_once(':'))
        .map(|(name, value)| (name.to_owned(), value.trim().to_owned()))
        .collect();
    Answer { status, headers, body: Vec::new() }
}

pub struct Connection {
    stream: TcpStream,
    /// Bytes received but not consumed yet.
    read: Vec<u8>,
}

impl Connection {
    pub async fn write(&mut self, bytes: &[u8]) {
        timeout(DEADLINE, self.stream.write_all(bytes)).await.expect("in time").expect("write");
    }

    /// Closes the sending side of the connection.
    pub async fn end(&mut self) {
        self.stream.shutdown().await.expect("end the stream");
    }

    /// Reads the next response. A response to HEAD has no body, whatever its length says.
    pub async fn answer(&mut self, to_head: bool) -> Answer {
        let end = loop {
            if let Some(at) = self.read.windows(4).position(|window| window == b"\r\n\r\n") {
                break at + 4;
            }
            assert!(self.more().await, "no answer but {:?}", String::from_utf8_lossy(&self.read));
        };
        let mut answer = head(&self.read[..end]);
        self.read.drain(..end);
        if matches!(answer.status, 100..200 | 204 | 304) {
            assert_eq!(answer.header("content-length"), None, "{answer:?}");
        } else if !to_head {
            if answer.header("transfer-encoding") == Some("chunked") {
                answer.body = self.chunks().await.expect("a body that ends");
                return answer;
            }
            let length = usize::try_from(answer.number("content-length")).expect("fits");
            while self.read.len() < length {
                assert!(self.more().await, "the body ends early: {answer:?} {:?}", self.read);
            }
            answer.body = self.read.drain(..length).collect();
        }
        answer
    }

    /// Reads the head of a response with a chunked body. Reads the whole body if it is not chunked.
    pub async fn streamed(&mut self) -> Answer {
        let end = loop {
            if let Some(at) = self.read.windows(4).position(|window| window == b"\r\n\r\n") {
                break at + 4;
            }
            assert!(self.more().await, "no answer but {:?}", String::from_utf8_lossy(&self.read));
        };
        let mut answer = head(&self.read[..end]);
        self.read.drain(..end);
        if answer.header("transfer-encoding") != Some("chunked") {
            let length = usize::try_from(answer.number("content-length")).expect("fits");
            while self.read.len() < length {
                assert!(self.more().await, "the body ends early: {answer:?}");
            }
            answer.body = self.read.drain(..length).collect();
        }
        answer
    }

    /// Reads the next chunk. Returns an empty chunk at the end of the body, and `None` if the
    /// connection closes first.
    pub async fn chunk(&mut self) -> Option<Vec<u8>> {
        let end = loop {
            if let Some(at) = self.read.windows(2).position(|window| window == b"\r\n") {
                break at;
            }
            if !self.more().await {
                return None;
            }
        };
        let length = std::str::from_utf8(&self.read[..end]).expect("a chunk's length is text");
        let length = usize::from_str_radix(length, 16).expect("a chunk's length is a number");
        while self.read.len() < end + 2 + length + 2 {
            if !self.more().await {
                return None;
            }
        }
        let chunk = self.read[end + 2..end + 2 + length].to_vec();
        self.read.drain(..end + 2 + length + 2);
        Some(chunk)
    }

    async fn chunks(&mut self) -> Option<Vec<u8>> {
        let mut body = Vec::new();
        loop {
            match self.chunk().await? {
                chunk if chunk.is_empty() => return Some(body),
                chunk => body.extend_from_slice(&chunk),
            }
        }
    }

    /// Returns whether nothing arrives for this time and the connection stays open.
    pub async fn silent_for(&mut self, time: Duration) -> bool {
        self.read.is_empty() && timeout(time, self.stream.read_buf(&mut self.read)).await.is_err()
    }

    /// Reads everything until the server closes the connection.
    pub async fn rest(&mut self) -> Vec<u8> {
        while self.more().await {}
        std::mem::take(&mut self.read)
    }

    async fn more(&mut self) -> bool {
        let read = timeout(DEADLINE, self.stream.read_buf(&mut self.read)).await;
        // A connection reset also counts as the end.
        read.expect("the server answers or closes in time").unwrap_or(0) > 0
    }
}

/// Returns an object without its `time`, which it must have.
#[track_caller]
pub fn untimed(object: &Value) -> Value {
    let mut object = object.clone();
    let time = object.as_object_mut().and_then(|fields| fields.remove("time"));
    assert!(time.is_some_and(|time| time.is_string()), "no time in {object}");
    object
}
