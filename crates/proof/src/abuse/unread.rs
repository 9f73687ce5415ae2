//! Clients that request much data and never read the responses.

use std::{sync::Arc, time::Duration};

use metastore_proto::etcdserverpb::RangeRequest;
use reqwest::Method;
use tokio::{
    io::AsyncWriteExt,
    task::JoinSet,
    time::{sleep, timeout},
};

use super::{
    scene::{BIG, Ready, Scene, Site},
    wire::{Http2, connect, framed, send},
};
use crate::{Result, report::During};

/// Number of requests in a pipeline, or of streams on a connection.
const AT_ONCE: usize = 100;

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
}

const WAYS: [Way; 7] = [
    Way::List,
    Way::Watch,
    Way::Pipeline,
    Way::Streams(0),
    Way::Streams(1),
    Way::Range(1),
    Way::RangeStream,
];

/// Open connections whose responses are not read.
enum Held {
    Socket(#[expect(dead_code, reason = "held for its drop")] tokio::net::TcpStream),
    Streams(
        #[expect(dead_code, reason = "held for its drop")] Arc<Http2>,
        #[expect(dead_code, reason = "held for its drop")] Vec<h2::client::ResponseFuture>,
        #[expect(dead_code, reason = "held for its drop")] Vec<h2::SendStream<bytes::Bytes>>,
    ),
}

/// Sends requests of every kind, and keeps the connections open until the abuse ends.
pub async fn run(scene: Scene, ready: Ready) -> Result<()> {
    let mut asking = JoinSet::new();
    for number in 0..scene.size.unread {
        for way in WAYS {
            let site = scene.site(number).clone();
            asking.spawn(async move { ask(way, &site).await });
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

async fn ask(way: Way, site: &Site) -> Result<Held> {
    let get = |path: &str| format!("GET /{path} HTTP/1.1\r\nhost: localhost\r\n\r\n");
    let text = match way {
        Way::List => get(&format!("{BIG}?list")),
        Way::Watch => get("hot/?watch&prefix&revision=2"),
        Way::Pipeline => get(&format!("{BIG}0")).repeat(AT_ONCE),
        Way::Streams(window) => return streams(site, window).await,
        Way::Range(window) => return ranges(site, "/etcdserverpb.KV/Range", window, 2).await,
        Way::RangeStream => return ranges(site, "/etcdserverpb.KV/RangeStream", 0, 4).await,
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

/// Requests everything below [`BIG`], as one message or as a stream.
async fn ranges(site: &Site, path: &str, window: u32, count: usize) -> Result<Held> {
    let http2 = Arc::new(Http2::connect(site.client, window).await?);
    let end = BIG.replace('/', "0");
    let request =
        RangeRequest { key: BIG.into(), range_end: end.into(), ..RangeRequest::default() };
    let (mut answers, mut requests) = (Vec::new(), Vec::new());
    for _ in 0..count {
        let (answer, mut stream) = http2.call(path, false).await?;
        // A member may reject the request at once.
        let _ = send(&mut stream, framed(&request), true).await;
        answers.push(answer);
        requests.push(stream);
    }
    Ok(Held::Streams(http2, answers, requests))
}
