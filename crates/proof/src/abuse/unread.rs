//! Clients that request much data and never read the responses.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use metastore_proto::etcdserverpb::{
    PutRequest, RangeRequest, RequestOp, TxnRequest, request_op::Request,
};
use reqwest::Method;
use serde_json::json;
use tokio::{
    io::AsyncWriteExt,
    task::JoinSet,
    time::{sleep, timeout},
};

use super::{
    BIG_VALUE_BYTES,
    scene::{BIG, Ready, Scene, Site},
    wire::{Http2, connect, framed, send},
};
use crate::{Result, report::During};

/// Number of requests in a pipeline, or of streams on a connection.
const AT_ONCE: usize = 100;

/// Fraction of the large values that a transaction over HTTP returns. With the default data this is
/// 8 MiB: more than the system's socket buffers take off the member.
const TXN_FRACTION: u64 = 12;

/// Maximum time for sending the requests; some can never be sent completely.
const SENDING: Duration = Duration::from_secs(3);

/// Size of the values written to watched keys, in bytes, and the pause between writes.
const HOT_BYTES: usize = 16 << 10;
const HOT_PAUSE: Duration = Duration::from_millis(50);

/// Kind of request.
#[derive(Debug, Clone, Copy)]
enum Way {
    List,
    Watch,
    Pipeline,
    /// HTTP/2 streams with this flow-control window, in bytes.
    Streams(u32),
    Range(u32),
    RangeStream,
    /// Transactions over gRPC that write, and return a large value.
    WritingTxn,
    /// Transactions over HTTP that return large values, and write if this is `true`.
    HttpTxn(bool),
}

/// Number of kinds of requests.
pub const WAY_COUNT: u64 = WAYS.len() as u64;

const WAYS: [Way; 10] = [
    Way::List,
    Way::Watch,
    Way::Pipeline,
    Way::Streams(0),
    Way::Streams(1),
    Way::Range(1),
    Way::RangeStream,
    Way::WritingTxn,
    Way::HttpTxn(false),
    Way::HttpTxn(true),
];

/// Open connections whose responses are not read.
enum Held {
    Socket(#[expect(dead_code, reason = "held for its drop")] tokio::net::TcpStream),
    Streams(
        #[expect(dead_code, reason = "held for its drop")] Arc<Http2>,
        #[expect(dead_code, reason = "held for its drop")] Vec<h2::client::ResponseFuture>,
        #[expect(dead_code, reason = "held for its drop")] Vec<h2::SendStream<Bytes>>,
    ),
}

/// Sends requests of every kind, and keeps the connections open until the abuse ends.
pub async fn run(scene: Scene, ready: Ready) -> Result<()> {
    let txn_values = (scene.size.big_bytes / BIG_VALUE_BYTES as u64 / TXN_FRACTION).max(1);
    let mut asking = JoinSet::new();
    for number in 0..scene.size.unread {
        for way in WAYS {
            let site = scene.site(number).clone();
            asking.spawn(async move { ask(way, &site, txn_values).await });
        }
    }
    let mut held = Vec::new();
    while let Some(asked) = asking.join_next().await {
        held.push(asked??);
        scene.figures.count("clients that never read", 1);
    }
    let _ = ready.send(());
    // Changes a watched key, so that the unread watches fall behind.
    while !scene.stop.is_cancelled() {
        let value = "x".repeat(HOT_BYTES);
        // The outcome of this write does not matter.
        let _ = scene.site(0).endpoint.request(Method::PUT, "/hot/key", value).await;
        sleep(HOT_PAUSE).await;
    }
    drop(held);
    Ok(())
}

async fn ask(way: Way, site: &Site, txn_values: u64) -> Result<Held> {
    let get = |path: &str| format!("GET /{path} HTTP/1.1\r\nhost: localhost\r\n\r\n");
    let text = match way {
        Way::List => get(&format!("{BIG}?list")),
        Way::Watch => get("hot/?watch&prefix&revision=2"),
        Way::Pipeline => get(&format!("{BIG}0")).repeat(AT_ONCE),
        Way::Streams(window) => return streams(site, window).await,
        Way::Range(window) => return calls(site, "Range", &whole_range(), window, 2).await,
        Way::RangeStream => return calls(site, "RangeStream", &whole_range(), 0, 4).await,
        Way::WritingTxn => return calls(site, "Txn", &writing_txn(), 0, 2 * txn_values).await,
        Way::HttpTxn(writes) => http_txn(txn_values, writes),
    };
    let mut socket = connect(site.client).await?;
    // The member stops reading before the end of a pipeline.
    if let Ok(written) = timeout(SENDING, socket.write_all(text.as_bytes())).await {
        written.during("ask without reading")?;
    }
    Ok(Held::Socket(socket))
}

async fn streams(site: &Site, window: u32) -> Result<Held> {
    let http2 = Arc::new(Http2::connect(site.client, window).await?);
    let mut answers = Vec::new();
    for _ in 0..AT_ONCE {
        answers.push(http2.get(&format!("/{BIG}0")).await?);
    }
    Ok(Held::Streams(http2, answers, Vec::new()))
}

/// Returns a request for everything below [`BIG`].
fn whole_range() -> Bytes {
    let end = BIG.replace('/', "0");
    framed(&RangeRequest { key: BIG.into(), range_end: end.into(), ..RangeRequest::default() })
}

fn writing_txn() -> Bytes {
    let put = PutRequest { key: "unread".into(), ..PutRequest::default() };
    let get = RangeRequest { key: format!("{BIG}0").into(), ..RangeRequest::default() };
    let success = [Request::RequestPut(put), Request::RequestRange(get)];
    let success = success.map(|request| RequestOp { request: Some(request) }).into();
    framed(&TxnRequest { success, ..TxnRequest::default() })
}

fn http_txn(values: u64, writes: bool) -> String {
    let mut then = vec![json!({ "get": { "key": BIG, "prefix": true, "limit": values } })];
    then.extend(writes.then(|| json!({ "put": { "key": "unread", "value": "" } })));
    let body = json!({ "then": then }).to_string();
    let length = body.len();
    format!("POST /-/txn HTTP/1.1\r\nhost: localhost\r\ncontent-length: {length}\r\n\r\n{body}")
}

/// Calls a method of the KV service `count` times on one connection.
async fn calls(
    site: &Site,
    method: &str,
    request: &Bytes,
    window: u32,
    count: u64,
) -> Result<Held> {
    let http2 = Arc::new(Http2::connect(site.client, window).await?);
    let mut answers = Vec::new();
    let mut requests = Vec::new();
    for _ in 0..count {
        let (answer, mut stream) = http2.call(&format!("/etcdserverpb.KV/{method}"), false).await?;
        // A member may reject the request at once.
        let _ = send(&mut stream, request.clone(), true).await;
        answers.push(answer);
        requests.push(stream);
    }
    Ok(Held::Streams(http2, answers, requests))
}
