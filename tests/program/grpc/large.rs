//! Responses that are too large to be built in memory, and are encoded while they are sent.

use axum::body::Body;
use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::{Method, Request};
use metastore::proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest,
    range_request::{SortOrder, SortTarget},
    request_op, response_op,
};
use prost::Message as _;
use tonic::{Code, Status, codec::CompressionEncoding};
use tower::ServiceExt as _;

use super::{Server, everything, process::eventually, put};

/// Number of keys. Their values together are over the 32 MiB that a member builds in memory.
const KEYS: u8 = 36;
const VALUE_BYTES: usize = 1 << 20;

/// Starts a member whose values descend as their keys ascend.
async fn filled(options: &[(&str, &str)]) -> Server {
    let server = Server::start(options).await;
    let mut kv = server.kv().await;
    for n in 0..KEYS {
        kv.put(put(&format!("key-{n:02}"), vec![KEYS - n; VALUE_BYTES])).await.expect("a put");
    }
    server
}

/// Checks that a response has the pairs with these numbers, whole and in this order.
#[track_caller]
fn assert_pairs(response: &RangeResponse, numbers: impl Iterator<Item = u8>) {
    let numbers: Vec<u8> = numbers.collect();
    let keys: Vec<_> = response.kvs.iter().map(|kv| kv.key.clone()).collect();
    assert_eq!(keys, numbers.iter().map(|n| format!("key-{n:02}")).collect::<Vec<_>>());
    for (kv, n) in response.kvs.iter().zip(numbers) {
        assert!(kv.value == vec![KEYS - n; VALUE_BYTES], "the value of {n}");
    }
    assert_eq!(response.count, i64::from(KEYS));
}

fn by_value() -> RangeRequest {
    RangeRequest {
        sort_target: SortTarget::Value.into(),
        sort_order: SortOrder::Ascend.into(),
        ..everything()
    }
}

fn txn_of(ranges: &[RangeRequest]) -> TxnRequest {
    let op = |range: &RangeRequest| RequestOp {
        request: Some(request_op::Request::RequestRange(range.clone())),
    };
    TxnRequest { success: ranges.iter().map(op).collect(), ..TxnRequest::default() }
}

/// Begins a Range call for all keys, and returns its body unread.
async fn unread_range(server: &Server) -> Body {
    let message = everything().encode_to_vec();
    let length = u32::try_from(message.len()).expect("a small request").to_be_bytes();
    let body = Body::from([&[0][..], &length, &message].concat());
    let request = Request::post("/etcdserverpb.KV/Range")
        .header("content-type", "application/grpc")
        .body(tonic::body::Body::new(body));
    let response = server.channel().await.oneshot(request.expect("a request")).await;
    Body::new(response.expect("a response").into_body())
}

/// Reads the rest of a call. Returns its code and its bytes.
async fn finish(body: Body) -> (Code, Bytes) {
    let collected = body.collect().await.expect("a body");
    let status = collected.trailers().and_then(Status::from_header_map).expect("a status");
    (status.code(), collected.to_bytes())
}

#[tokio::test]
async fn a_large_range_is_whole_in_every_order() {
    let server = filled(&[]).await;
    let mut kv = server.kv().await.send_compressed(CompressionEncoding::Gzip);
    let all = kv.range(everything()).await.expect("all keys").into_inner();
    assert_pairs(&all, 0..KEYS);
    let small = kv.range(RangeRequest { limit: 1, ..everything() }).await.expect("one key");
    assert_eq!((all.header, all.more), (small.get_ref().header, false));

    let most = RangeRequest { limit: i64::from(KEYS) - 1, ..by_value() };
    let sorted = kv.range(most).await.expect("a sorted range").into_inner();
    assert_pairs(&sorted, (1..KEYS).rev());
    assert!(sorted.more);

    let descending = RangeRequest { sort_order: SortOrder::Descend.into(), ..everything() };
    let mut pieces = kv.range_stream(descending).await.expect("a stream").into_inner();
    let mut streamed = RangeResponse::default();
    while let Some(piece) = pieces.message().await.expect("the stream goes on") {
        let piece = piece.range_response.expect("a piece");
        streamed = RangeResponse { kvs: [streamed.kvs, piece.kvs].concat(), ..piece };
    }
    assert_pairs(&streamed, (0..KEYS).rev());

    let reply = server.node.http().expect(200, Method::POST, "/v3/kv/range", ALL_AS_JSON).await;
    let converted: RangeResponse = serde_json::from_slice(&reply.body).expect("JSON");
    assert!(converted == all, "the gateway's response differs");
}

const ALL_AS_JSON: &str = r#"{"key":"AA==","range_end":"AA=="}"#;

/// No test stores so much, so the transaction reads the same keys again and again.
#[tokio::test]
async fn a_response_may_have_over_256_mib_but_not_over_2_gib() {
    let server = filled(&[]).await;
    let mut kv = server.kv().await;
    let done = kv.txn(txn_of(&vec![everything(); 8])).await.expect("a transaction").into_inner();
    assert!(done.succeeded && done.responses.len() == 8);
    for op in done.responses {
        let Some(response_op::Response::ResponseRange(range)) = op.response else {
            panic!("another kind of response");
        };
        assert_pairs(&range, 0..KEYS);
    }
    let refused = kv.txn(txn_of(&vec![everything(); 57])).await.map(drop);
    assert_eq!(refused.expect_err("over 2 GiB").code(), Code::ResourceExhausted);
}

#[tokio::test]
async fn the_cap_applies_to_large_responses() {
    let server = filled(&[("--max-response-bytes", "35MiB")]).await;
    let mut kv = server.kv().await;
    let refused = kv.range(everything()).await.map(drop).expect_err("over the cap");
    assert_eq!(refused.code(), Code::ResourceExhausted);
    assert!(refused.message().contains("36700160 bytes"), "{refused}");
    let reply = server.node.http().request(Method::POST, "/v3/kv/range", ALL_AS_JSON).await;
    assert_eq!(reply.expect("an answer").status, 429);
    let page = kv.range(RangeRequest { limit: 34, ..everything() }).await.expect("below the cap");
    assert_pairs(page.get_ref(), 0..34);
}

#[tokio::test]
async fn a_slow_client_gets_the_keys_of_one_moment_while_it_has_the_right() {
    let server = filled(&[]).await;
    let mut kv = server.kv().await;
    let slow = unread_range(&server).await;
    let leaving = unread_range(&server).await;
    let losing_its_right = unread_range(&server).await;

    let RangeRequest { key, range_end, .. } = everything();
    let deleted = kv.delete_range(DeleteRangeRequest { key, range_end, prev_kv: false }).await;
    let revision = deleted.expect("a deletion").into_inner().header.expect("a header").revision;
    kv.compact(CompactionRequest { revision, physical: true }).await.expect("a compaction");
    let (code, bytes) = finish(slow).await;
    assert_eq!(code, Code::Ok);
    assert_pairs(&RangeResponse::decode(bytes.slice(5..)).expect("a response"), 0..KEYS);

    drop(leaving);
    eventually("one call is left", async || (server.in_flight().await == 1.0).then_some(())).await;

    server.node.http().enable_users().await;
    let (code, bytes) = finish(losing_its_right).await;
    assert_eq!(code, Code::InvalidArgument, "the call has no user");
    assert!(bytes.len() < usize::from(KEYS) * VALUE_BYTES);
}
