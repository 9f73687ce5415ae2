//! Size limits of requests and responses.

use metastore::proto::{
    etcdserverpb::{
        PutRequest, RangeRequest, SnapshotRequest, WatchCreateRequest, WatchRequest,
        maintenance_client::MaintenanceClient, range_request::SortOrder,
        watch_request::RequestUnion,
    },
    mvccpb::KeyValue,
};
use prost::Message as _;
use tokio::task::yield_now;
use tonic::{Code, codec::CompressionEncoding};

use super::{Server, everything, one, port::open, put};

const MAX_REQUEST_BYTES: usize = 100_000;

/// Number of bytes above the request limit from which a message is refused unread.
const OVERHEAD_BYTES: usize = 512 << 10;

async fn small() -> Server {
    let most = MAX_REQUEST_BYTES.to_string();
    Server::start(&[("--max-request-bytes", &most), ("--max-response-bytes", "1MiB")]).await
}

/// Returns a put whose encoded message has exactly this size.
fn of_size(bytes: usize) -> PutRequest {
    let mut request = put("key", vec![0_u8; bytes]);
    let over = request.encoded_len() - bytes;
    request.value.truncate(bytes - over);
    assert_eq!(request.encoded_len(), bytes);
    request
}

#[tokio::test]
async fn request_of_the_maximum_size_is_accepted() {
    let server = small().await;
    let mut kv = server.kv().await;
    kv.put(of_size(MAX_REQUEST_BYTES)).await.expect("a put of the greatest size");
    let status = kv.put(of_size(MAX_REQUEST_BYTES + 1)).await.expect_err("too large");
    assert_eq!(
        (status.code(), status.message()),
        (Code::InvalidArgument, "etcdserver: request is too large")
    );
    let unread = MAX_REQUEST_BYTES + OVERHEAD_BYTES;
    let status = kv.put(of_size(unread)).await.expect_err("too large");
    assert_eq!(status.code(), Code::InvalidArgument);
    for bytes in [unread + 1, 40 << 20] {
        let status = kv.put(of_size(bytes)).await.expect_err("too large to be read");
        assert_eq!(status.code(), Code::ResourceExhausted, "{status:?}");
        assert!(status.message().contains("--max-request-bytes"), "{status:?}");
    }
    // The same connection still works.
    kv.put(put("key", "small")).await.expect("the connection works");
}

#[tokio::test]
async fn many_small_requests_can_queue_on_one_connection() {
    const REQUESTS: usize = 2_000;
    let mut server = Server::start(&[]).await;
    let kv = server.kv().await;
    kv.clone().put(put("key", "value")).await.expect("a put");
    server.node.pause();
    let requests = (0..REQUESTS).map(|number| {
        let mut kv = kv.clone();
        tokio::spawn(async move { kv.put(put(&format!("key {number}"), "value")).await })
    });
    let requests: Vec<_> = requests.collect();
    // This test has a single thread. After this many turns of all tasks, every request is in the
    // socket, and the node finds them all at once.
    for _ in 0..REQUESTS {
        yield_now().await;
    }
    server.node.resume();
    for request in requests {
        request.await.expect("no panic").expect("a put");
    }
}

#[tokio::test]
async fn every_request_of_a_burst_on_one_connection_is_answered() {
    const PUTS: usize = 3_000;
    const GETS: usize = 10_000;
    let server = Server::start(&[]).await;
    let kv = server.kv().await;
    kv.clone().put(put("key", "value")).await.expect("a put");
    let puts = (0..PUTS).map(|number| {
        let mut kv = kv.clone();
        tokio::spawn(async move { kv.put(put(&format!("key {number}"), "value")).await.map(|_| 1) })
    });
    let mut burst: Vec<_> = puts.collect();
    burst.extend((0..GETS).map(|_| {
        let mut kv = kv.clone();
        tokio::spawn(async move { kv.range(one("key")).await.map(|found| found.get_ref().count) })
    }));
    for request in burst {
        assert_eq!(request.await.expect("no panic").expect("an answer"), 1);
    }
    let all = kv.clone().range(RangeRequest { count_only: true, ..everything() }).await;
    assert_eq!(all.expect("a count").get_ref().count, PUTS as i64 + 1);
}

#[tokio::test]
async fn concurrent_range_streams_and_snapshots_queue_and_complete() {
    const STREAMS: usize = 300;
    const SNAPSHOTS: usize = 6;
    let server = Server::start(&[]).await;
    let mut kv = server.kv().await;
    for n in 0..3 {
        kv.put(put(&format!("key-{n}"), vec![0_u8; 1 << 20])).await.expect("a put");
    }
    let mut streams = Vec::new();
    for _ in 0..STREAMS {
        let mut kv = kv.clone();
        streams.push(tokio::spawn(async move { streamed(&mut kv, everything()).await }));
    }
    let mut snapshots = Vec::new();
    for _ in 0..SNAPSHOTS {
        let mut maintenance = MaintenanceClient::new(server.channel().await);
        snapshots.push(tokio::spawn(async move {
            let chunks = maintenance.snapshot(SnapshotRequest::default()).await;
            let mut chunks = chunks.expect("a snapshot").into_inner();
            let mut last = None;
            while let Some(chunk) = chunks.message().await.expect("the snapshot goes on") {
                last = Some(chunk.blob.len());
            }
            last
        }));
    }
    for stream in streams {
        assert_eq!(stream.await.expect("no panic"), (3, true));
    }
    for snapshot in snapshots {
        assert_eq!(snapshot.await.expect("no panic"), Some(32), "it ends with its checksum");
    }
}

#[tokio::test]
async fn size_limit_applies_to_the_decompressed_request() {
    let server = small().await;
    let mut kv = server.kv().await.send_compressed(CompressionEncoding::Gzip);
    kv.put(of_size(MAX_REQUEST_BYTES)).await.expect("a put of the greatest size");
    let status = kv.put(of_size(MAX_REQUEST_BYTES + 1)).await.expect_err("too large");
    assert_eq!(status.code(), Code::InvalidArgument);
    // This request compresses to a few kilobytes.
    let status = kv.put(of_size(40 << 20)).await.expect_err("too large to be unpacked");
    assert_eq!(status.code(), Code::ResourceExhausted, "{status:?}");
}

#[tokio::test]
async fn oversized_watch_request_ends_only_its_own_stream() {
    let server = small().await;
    let key = vec![b'k'; MAX_REQUEST_BYTES + OVERHEAD_BYTES].into();
    let create = WatchCreateRequest { key, ..WatchCreateRequest::default() };
    let large = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let (_sender, mut answers) = open(&server, vec![large]).await;
    let status = answers.message().await.expect_err("too large");
    assert_eq!(status.code(), Code::ResourceExhausted, "{status:?}");
    server.kv().await.put(put("key", "value")).await.expect("the server works");
}

#[tokio::test]
async fn range_over_the_response_limit_succeeds_as_a_stream() {
    let server = small().await;
    let mut kv = server.kv().await;
    for n in 0..30 {
        kv.put(put(&format!("key-{n:02}"), vec![0_u8; 50_000])).await.expect("a put");
    }
    let status = kv.range(everything()).await.expect_err("too large");
    assert_eq!(status.code(), Code::ResourceExhausted);
    for part in ["1048576 bytes", "`limit`", "RangeStream"] {
        assert!(status.message().contains(part), "{status:?}");
    }
    let few = kv.range(RangeRequest { limit: 3, ..everything() }).await.expect("a few of them");
    assert!(few.get_ref().more && few.get_ref().count == 30);
    assert_eq!(streamed(&mut kv, everything()).await, (30, true));

    // A sort order that needs all keys at once is subject to the limit of an ordinary range.
    let sorted = RangeRequest { sort_order: SortOrder::Descend.into(), ..everything() };
    let mut pieces = kv.range_stream(sorted.clone()).await.expect("a stream").into_inner();
    let status = pieces.message().await.expect_err("too large");
    assert_eq!(status.code(), Code::ResourceExhausted);
    let some = RangeRequest { limit: 15, ..sorted };
    assert_eq!(streamed(&mut kv, some).await, (15, false));
}

/// Reads a range stream. Returns the number of keys, and whether they are in ascending order.
async fn streamed(
    kv: &mut metastore::proto::etcdserverpb::kv_client::KvClient<tonic::transport::Channel>,
    request: RangeRequest,
) -> (usize, bool) {
    let mut pieces = kv.range_stream(request).await.expect("a stream").into_inner();
    let mut kvs: Vec<KeyValue> = Vec::new();
    let mut ended = false;
    while let Some(piece) = pieces.message().await.expect("the stream goes on") {
        assert!(!ended, "a piece after the last");
        let range = piece.range_response.expect("a piece of the range");
        ended = range.header.is_some();
        kvs.extend(range.kvs);
    }
    assert!(ended, "the last piece has the header");
    (kvs.len(), kvs.is_sorted_by(|one, other| one.key < other.key))
}

#[tokio::test]
async fn unread_range_streams_do_not_block_other_readers() {
    let server = Server::start(&[]).await;
    let mut kv = server.kv().await;
    for n in 0..40 {
        kv.put(put(&format!("key-{n:02}"), vec![0_u8; 1 << 20])).await.expect("a put");
    }
    // These are more streams than may be read at once. Half of them are dropped after their first
    // piece, and the others stay open unread without blocking new ones.
    let mut unread = Vec::new();
    for number in 0..200 {
        let mut reader = server.kv().await;
        let pieces = reader.range_stream(everything()).await;
        let mut pieces = pieces.expect("a stream").into_inner();
        let first = pieces.message().await.expect("a piece").expect("a piece");
        assert!(first.range_response.expect("a piece").header.is_none());
        if number % 2 == 0 {
            unread.push((reader, pieces));
        }
    }
    assert_eq!(streamed(&mut kv, everything()).await, (40, true));
    assert_eq!(kv.range(one("key-07")).await.expect("a range").get_ref().count, 1);
}
