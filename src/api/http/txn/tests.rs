//! Transactions as clients write them, and their answers.

use bytes::Bytes;

use super::*;
use crate::proto::{
    etcdserverpb::{
        Compare, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest,
        RangeResponse, ResponseHeader,
        compare::{CompareResult, CompareTarget, TargetUnion},
    },
    mvccpb::KeyValue,
};

const MAX_OPERATIONS: usize = 128;

fn parse(body: &[u8]) -> Result<TxnRequest, Refusal> {
    super::parse(body, MAX_OPERATIONS).map(|(request, _)| request)
}

fn code(body: &str) -> &'static str {
    parse(body.as_bytes()).expect_err(body).code()
}

fn compare(body: &str) -> Compare {
    let body = format!("{{\"compare\":[{body}]}}");
    let request = parse(body.as_bytes()).unwrap_or_else(|why| panic!("{body}: {why:?}"));
    request.compare.into_iter().next().expect("one comparison")
}

#[test]
fn comparisons_are_parsed_with_their_target_and_operator() {
    use CompareResult as Is;
    for (body, target, result, value) in [
        (r#""value":"1""#, CompareTarget::Value, Is::Equal, TargetUnion::Value("1".into())),
        (
            r#""is":"!=","value_base64":"/w==""#,
            CompareTarget::Value,
            Is::NotEqual,
            TargetUnion::Value(Bytes::from_static(b"\xff")),
        ),
        (r#""version":0"#, CompareTarget::Version, Is::Equal, TargetUnion::Version(0)),
        (
            r#""is":"<","create_revision":5"#,
            CompareTarget::Create,
            Is::Less,
            TargetUnion::CreateRevision(5),
        ),
        (
            r#""is":">","mod_revision":5"#,
            CompareTarget::Mod,
            Is::Greater,
            TargetUnion::ModRevision(5),
        ),
        (r#""is":"=","lease":-5"#, CompareTarget::Lease, Is::Equal, TargetUnion::Lease(-5)),
        (r#""exists":true"#, CompareTarget::Create, Is::Greater, TargetUnion::CreateRevision(0)),
        (r#""exists":false"#, CompareTarget::Create, Is::Equal, TargetUnion::CreateRevision(0)),
    ] {
        let compare = compare(&format!("{{\"key\":\"a\",{body}}}"));
        assert_eq!((&compare.key[..], &compare.range_end[..]), (&b"a"[..], &b""[..]));
        assert_eq!((compare.target(), compare.result()), (target, result), "{body}");
        assert_eq!(compare.target_union, Some(value), "{body}");
    }
    let range = compare(r#"{"key_base64":"/w==","range_end":"\u0000","exists":false}"#);
    assert_eq!((&range.key[..], &range.range_end[..]), (&b"\xff"[..], &b"\0"[..]));
    assert_eq!(compare(r#"{"key":"a","prefix":true,"exists":false}"#).range_end, "b");
}

#[test]
fn both_branches_become_requests_in_order() {
    let body = r#"{"then":[
        {"put":{"key":"a","value":"","lease":7,"prev":true}},
        {"get":{"key":"b","prefix":true,"limit":3,"revision":9,"keys_only":true}},
        {"delete":{"key":"c","range_end":"e","prev":true}}
    ],"else":[{"get":{"key_base64":"YQ==","count_only":true}}]}"#;
    let request = parse(body.as_bytes()).expect("well-formed");
    assert_eq!(
        request.success.into_iter().filter_map(|op| op.request).collect::<Vec<_>>(),
        [
            Request::RequestPut(PutRequest {
                key: "a".into(),
                lease: 7,
                prev_kv: true,
                ..PutRequest::default()
            }),
            Request::RequestRange(RangeRequest {
                key: "b".into(),
                range_end: "c".into(),
                limit: 3,
                revision: 9,
                keys_only: true,
                ..RangeRequest::default()
            }),
            Request::RequestDeleteRange(DeleteRangeRequest {
                key: "c".into(),
                range_end: "e".into(),
                prev_kv: true,
            }),
        ]
    );
    let [RequestOp { request: Some(Request::RequestRange(range)) }] = &request.failure[..] else {
        panic!("{:?}", request.failure);
    };
    assert_eq!((&range.key[..], range.count_only), (&b"a"[..], true));
    assert_eq!(parse(b"{}"), Ok(TxnRequest::default()));
}

#[test]
fn malformed_transactions_are_refused_with_an_error_code() {
    for (body, expected) in [
        ("", "invalid_json"),
        ("[]", "invalid_json"),
        (r#"{"if":[]}"#, "invalid_json"),
        (r#"{"then":[{"put":{"key":"a","value":1}}]}"#, "invalid_json"),
        (r#"{"then":[{"put":{"key":"a","value":"1","ttl":5}}]}"#, "invalid_json"),
        (r#"{"then":[{"put":{"key":"a","value":"1"},"get":{"key":"a"}}]}"#, "invalid_json"),
        (r#"{"then":[{"txn":{}}]}"#, "invalid_json"),
        (r#"{"compare":[{"key":"a","is":"==","value":"1"}]}"#, "invalid_json"),
        (r#"{"then":[{"get":{"key":"a","key_base64":"YQ=="}}]}"#, "invalid_json"),
        (r#"{"then":[{"get":{"key_base64":"?"}}]}"#, "invalid_base64"),
        (r#"{"then":[{"get":{"key_base64":"/w"}}]}"#, "invalid_base64"),
        (r#"{"then":[{"get":{"key_base64":"_w=="}}]}"#, "invalid_base64"),
        (r#"{"then":[{"get":{"key_base64":"/x=="}}]}"#, "invalid_base64"),
        (r#"{"then":[{"get":{"key_base64":"/w==\n"}}]}"#, "invalid_base64"),
        (r#"{"compare":[],"compare":[]}"#, "invalid_json"),
        (r#"{"then":[{"get":{}}]}"#, "invalid_txn"),
        (r#"{"then":[{"get":{"key":""}}]}"#, "empty_key"),
        (r#"{"then":[{"delete":{"key":"","prefix":true}}]}"#, "empty_key"),
        (r#"{"then":[{"put":{"key":"a"}}]}"#, "invalid_txn"),
        (r#"{"then":[{"get":{"key":"a","limit":0}}]}"#, "invalid_txn"),
        (r#"{"then":[{"get":{"key":"a","revision":-1}}]}"#, "invalid_txn"),
        (r#"{"then":[{"get":{"key":"a","range_end":""}}]}"#, "invalid_txn"),
        (r#"{"then":[{"get":{"key":"a","prefix":true,"range_end":"b"}}]}"#, "invalid_txn"),
        (r#"{"compare":[{"key":"a"}]}"#, "invalid_txn"),
        (r#"{"compare":[{"key":"a","value":"1","version":1}]}"#, "invalid_txn"),
        (r#"{"compare":[{"key":"a","exists":true,"is":"="}]}"#, "invalid_txn"),
    ] {
        assert_eq!(code(body), expected, "{body}");
    }
}

#[test]
fn operations_are_bounded() {
    let many = |n| {
        let gets = vec![r#"{"get":{"key":"a"}}"#; n].join(",");
        format!("{{\"else\":[{gets}]}}")
    };
    assert!(parse(many(MAX_OPERATIONS).as_bytes()).is_ok());
    assert_eq!(code(&many(MAX_OPERATIONS + 1)), "too_many_operations");
}

#[test]
fn a_branch_changes_a_key_once() {
    let put = |key: &str| format!(r#"{{"put":{{"key":"{key}","value":""}}}}"#);
    let delete = |rest: &str| format!(r#"{{"delete":{{{rest}}}}}"#);
    let then = |operations: &[String]| format!("{{\"then\":[{}]}}", operations.join(","));
    for twice in [
        [put("a"), put("a")],
        [put("a"), delete(r#""key":"a""#)],
        [delete(r#""key":"a","prefix":true"#), put("ab")],
        [put("z"), delete(r#""key":"a","range_end":"\u0000""#)],
        [put("b"), delete(r#""key":"a","range_end":"c""#)],
    ] {
        assert_eq!(code(&then(&twice)), "duplicate_key", "{twice:?}");
    }
    for once in [
        [put("a"), put("b")],
        [put("a"), delete(r#""key":"b""#)],
        [put("c"), delete(r#""key":"a","range_end":"c""#)],
        [put("a"), delete(r#""key":"b","range_end":"\u0000""#)],
        [delete(r#""key":"a""#), delete(r#""key":"a","prefix":true"#)],
    ] {
        assert!(parse(then(&once).as_bytes()).is_ok(), "{once:?}");
    }
    let branches = format!("{{\"then\":[{}],\"else\":[{}]}}", put("a"), put("a"));
    assert!(parse(branches.as_bytes()).is_ok());
}

#[tokio::test]
async fn results_stand_in_the_order_of_the_operations() {
    use http_body_util::BodyExt;
    let kv = KeyValue { key: "a".into(), value: "1".into(), version: 1, ..KeyValue::default() };
    let answers = [
        Answer::ResponsePut(PutResponse::default()),
        Answer::ResponsePut(PutResponse { prev_kv: Some(kv.clone()), ..PutResponse::default() }),
        Answer::ResponseRange(RangeResponse {
            kvs: vec![kv.clone()],
            more: true,
            count: 2,
            ..RangeResponse::default()
        }),
        Answer::ResponseDeleteRange(DeleteRangeResponse {
            deleted: 3,
            ..DeleteRangeResponse::default()
        }),
    ];
    let response = |answer| ResponseOp { response: Some(answer) };
    let done = TxnResponse {
        header: Some(ResponseHeader { revision: 9, ..ResponseHeader::default() }),
        succeeded: true,
        responses: answers.into_iter().map(response).collect(),
    };
    let rendered = render(&done, &[vec![false, false, true, false], Vec::new()]);
    assert_eq!(rendered.headers()["x-metastore-revision"], "9");
    let body = rendered.into_body().collect().await.expect("in memory").to_bytes();
    let numbers = "\"create_revision\":0,\"mod_revision\":0,\"version\":1,\"lease\":0";
    let expected = format!(
        "{{\"succeeded\":true,\"revision\":9,\"results\":[{{\"put\":{{}}}},\
         {{\"put\":{{\"prev\":{{\"key\":\"a\",\"value\":\"1\",{numbers}}}}}}},\
         {{\"get\":{{\"count\":2,\"more\":true,\"kvs\":[{{\"key\":\"a\",{numbers}}}]}}}},\
         {{\"delete\":{{\"deleted\":3}}}}]}}\n"
    );
    assert_eq!(body, expected.as_bytes());
}
