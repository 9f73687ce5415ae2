//! Requests that are written frame by frame, as no client library here writes them.

use metastore::proto::{
    etcdserverpb::DeleteRangeRequest,
    v3electionpb::{LeaderRequest, election_client::ElectionClient},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};

use super::{
    Server,
    process::{DEADLINE, eventually},
    put,
};

/// Types of frames, and their flags (RFC 9113, section 6).
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const CONTINUATION: u8 = 9;
const END_STREAM: u8 = 0x1;
const END_HEADERS: u8 = 0x4;
const PADDED: u8 = 0x8;

/// In HPACK: the method GET, the scheme http and the path of the readiness probe.
const PROBE: &[u8] = b"\x82\x86\x04\x09/-/readyz";

/// In HPACK: the method POST, the scheme http, the path of Observe and gRPC's content type.
const OBSERVE: &[u8] =
    b"\x83\x86\x04\x1e/v3electionpb.Election/Observe\x0f\x10\x10application/grpc";

/// The setting that gives each stream a flow-control window of 0.
const NO_WINDOW: &[u8] = &[0, 4, 0, 0, 0, 0];

/// In HPACK: the status 200.
const OK: u8 = 0x88;

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).expect("a short payload").to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

struct Connection {
    socket: TcpStream,
    next_stream: u32,
}

impl Connection {
    async fn open(server: &Server) -> Self {
        let address = ("127.0.0.1", server.node.client_port());
        let mut socket = TcpStream::connect(address).await.expect("a connection");
        let opening = [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", &*frame(SETTINGS, 0, 0, &[])].concat();
        socket.write_all(&opening).await.expect("it is taken");
        Self { socket, next_stream: 1 }
    }

    async fn send(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        self.socket.write_all(&frame(kind, flags, stream, payload)).await.expect("it is taken");
    }

    /// Sends a header block in padded frames with so many of its bytes each. Returns whether the
    /// answer is 200, and not a reset.
    async fn ask(&mut self, block: &[u8], frame_bytes: usize) -> bool {
        let stream = self.next_stream;
        self.next_stream += 2;
        let parts: Vec<_> = block.chunks(frame_bytes).collect();
        let mut frames = Vec::new();
        for (number, part) in parts.iter().enumerate() {
            let end = if number + 1 == parts.len() { END_HEADERS } else { 0 };
            frames.extend(match number {
                0 => {
                    let padded = [&[2], *part, &[0, 0]].concat();
                    frame(HEADERS, END_STREAM | PADDED | end, stream, &padded)
                }
                _ => frame(CONTINUATION, end, stream, part),
            });
        }
        self.socket.write_all(&frames).await.expect("it is taken");
        loop {
            let mut head = [0; 9];
            self.socket.read_exact(&mut head).await.expect("a frame");
            let [a, b, c, kind, _, answered @ ..] = head;
            let mut payload = vec![0; u32::from_be_bytes([0, a, b, c]) as usize];
            self.socket.read_exact(&mut payload).await.expect("a payload");
            assert_ne!(kind, GOAWAY, "{payload:?}");
            if u32::from_be_bytes(answered) == stream && matches!(kind, HEADERS | RST_STREAM) {
                return kind == HEADERS && payload[0] == OK;
            }
        }
    }
}

#[tokio::test]
async fn any_authority_is_accepted() {
    let plain = |text: &[u8]| [&[u8::try_from(text.len()).expect("a short text")], text].concat();
    let values = [
        plain(b"127.0.0.1:2379"),
        plain(b"http://127.0.0.1:2379"),
        plain(b"#initially=[http://127.0.0.1:2379]"),
        plain(b"a:2379,b:2379"),
        plain(b"/run/etcd.sock"),
        plain(b"run%2Fetcd.sock"),
        plain(b"not text: \xff"),
        plain(b""),
        // "a:2379,b:2379" in Huffman code.
        b"\x8a\x1d\xc1\x32\xeb\xff\x51\xdc\x13\x2e\xbf".to_vec(),
    ];
    // The name from the static table, spelled out, and in Huffman code. All add a table entry.
    let names: [&[u8]; 3] =
        [b"\x41", b"\x40\x0a:authority", b"\x40\x88\xb8\x3b\x53\x39\xec\x32\x7d\x7f"];
    let server = Server::start(&[]).await;
    for frame_bytes in [1, 1000] {
        let mut connection = Connection::open(&server).await;
        for name in names {
            for value in &values {
                // The path enters the table before the authority, so its index depends on that.
                let first = [b"\x82\x86\x44\x09/-/readyz", name, value].concat();
                let from_table = b"\x82\x86\xbf\xbe";
                let with_name_from_table = [PROBE, b"\x0f\x2f", value].concat();
                let as_host = [PROBE, b"\x0f\x17", value].concat();
                for block in [&first[..], from_table, &with_name_from_table, &as_host] {
                    assert!(connection.ask(block, frame_bytes).await, "{}", block.escape_ascii());
                }
            }
        }
    }
    assert_eq!(server.metric("metastore_http2_stream_resets_total").await, Some(0.0));
}

#[tokio::test]
async fn a_reset_stream_is_counted_and_logged() {
    const RESETS: usize = 200;

    let server = Server::start(&[]).await;
    let mut connection = Connection::open(&server).await;
    let without_method = &PROBE[1..];
    for _ in 0..RESETS {
        assert!(!connection.ask(without_method, 1000).await);
    }
    assert!(connection.ask(PROBE, 1000).await);
    assert_eq!(server.metric("metastore_http2_stream_resets_total").await, Some(RESETS as f64));
    let from = connection.socket.local_addr().expect("an address").to_string();
    let parts = ["reset an HTTP/2 stream", "PROTOCOL_ERROR", &from];
    server.node.wait_log_line("the reset", |line| parts.iter().all(|it| line.contains(it))).await;
    assert!(server.node.log().matches(parts[0]).count() < RESETS / 2, "the log is limited");
}

#[tokio::test]
async fn observers_that_stop_reading_do_not_hold_up_other_elections() {
    const OBSERVERS: u32 = 100;
    /// A gRPC message that names the election `e`.
    const REQUEST: &[u8] = b"\0\0\0\0\x03\x0a\x01e";
    let server = Server::start(&[]).await;
    let mut kv = server.kv().await;
    for key in ["e/a", "other/a"] {
        kv.put(put(key, vec![0; 100])).await.expect("a put");
    }
    let mut deaf = Connection::open(&server).await;
    deaf.socket.set_nodelay(true).expect("an open socket");
    deaf.send(SETTINGS, 0, 0, NO_WINDOW).await;
    let streams = (0..OBSERVERS).map(|number| 2 * number + 1);
    for stream in streams.clone() {
        deaf.send(HEADERS, END_HEADERS, stream, OBSERVE).await;
        deaf.send(DATA, END_STREAM, stream, REQUEST).await;
    }
    eventually("all observe", async || {
        (server.metric("metastore_watches").await == Some(OBSERVERS.into())).then_some(())
    })
    .await;
    kv.put(put("e/a", vec![0; 1000])).await.expect("a put");
    let deletion = DeleteRangeRequest { key: "e/a".into(), ..DeleteRangeRequest::default() };
    kv.delete_range(deletion).await.expect("a deletion");

    let mut elections = ElectionClient::new(server.channel().await);
    for stream in streams {
        // The observer goes on until it looks for the next leader, and then has no window again.
        deaf.send(WINDOW_UPDATE, 0, stream, &50_u32.to_be_bytes()).await;
        let leader = elections.leader(LeaderRequest { name: "other".into() });
        timeout(DEADLINE, leader).await.expect("an answer in time").expect("a leader");
    }
}
