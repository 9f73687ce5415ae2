//! Handles `POST /-/txn`: transactions in a JSON format that people can write by hand.

use std::sync::Arc;

use axum::{
    body::Body,
    http::{HeaderValue, StatusCode, request::Parts},
    response::Response,
};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    Api, options,
    pair::{JsonPair, given},
    prefix::prefix_range,
    refusal::{Refusal, from_json, json},
    response::REVISION,
};
use crate::{
    machine::txn::{DuplicateKey, check_duplicates, has_write},
    proto::{
        command::Op,
        etcdserverpb::{
            Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, ResponseOp,
            TxnRequest, TxnResponse,
            compare::{CompareResult, CompareTarget, TargetUnion},
            request_op::Request,
            response_op::Response as Answer,
        },
        outcome::Result as Is,
    },
};

/// Maximum size in bytes of the response to a read-only transaction.
const MAX_RESPONSE_BYTES: u64 = 64 << 20;

const EXAMPLE: &str = r#"{"compare":[{"key":"a","value":"1"}],"then":[{"put":{"key":"a","value":"2"}}],"else":[{"get":{"key":"a"}}]}"#;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Form {
    #[serde(default)]
    compare: Vec<CompareForm>,
    #[serde(default)]
    then: Vec<OperationForm>,
    #[serde(default, rename = "else")]
    otherwise: Vec<OperationForm>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct CompareForm {
    key: Option<String>,
    key_base64: Option<String>,
    #[serde(default)]
    prefix: bool,
    range_end: Option<String>,
    range_end_base64: Option<String>,
    is: Option<Relation>,
    value: Option<String>,
    value_base64: Option<String>,
    version: Option<i64>,
    create_revision: Option<i64>,
    mod_revision: Option<i64>,
    lease: Option<i64>,
    exists: Option<bool>,
}

#[derive(Debug, Clone, Copy, Deserialize)]
enum Relation {
    #[serde(rename = "=")]
    Equal,
    #[serde(rename = "!=")]
    NotEqual,
    #[serde(rename = "<")]
    Less,
    #[serde(rename = ">")]
    Greater,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
enum OperationForm {
    Put(PutForm),
    Get(GetForm),
    Delete(DeleteForm),
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct PutForm {
    key: Option<String>,
    key_base64: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
    #[serde(default)]
    lease: i64,
    #[serde(default)]
    prev: bool,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct GetForm {
    key: Option<String>,
    key_base64: Option<String>,
    #[serde(default)]
    prefix: bool,
    range_end: Option<String>,
    range_end_base64: Option<String>,
    limit: Option<i64>,
    revision: Option<i64>,
    #[serde(default)]
    keys_only: bool,
    #[serde(default)]
    count_only: bool,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct DeleteForm {
    key: Option<String>,
    key_base64: Option<String>,
    #[serde(default)]
    prefix: bool,
    range_end: Option<String>,
    range_end_base64: Option<String>,
    #[serde(default)]
    prev: bool,
}

/// Returns the key of a comparison or an operation, which must not be empty.
fn key(text: Option<String>, base64: Option<String>) -> Result<Bytes, Refusal> {
    let key = given("key", text, base64)?.ok_or_else(|| malformed("a key is missing"))?;
    if key.is_empty() {
        return Err(Refusal::bad_request(
            "empty_key",
            "a key is empty; name one, even with a prefix",
        ));
    }
    Ok(key)
}

/// Returns the end of the range that begins with `key`, in etcd's `range_end` convention; empty for
/// the key alone.
fn range_end(
    key: &Bytes,
    prefix: bool,
    text: Option<String>,
    base64: Option<String>,
) -> Result<Bytes, Refusal> {
    match (prefix, given("range_end", text, base64)?) {
        (true, None) => Ok(prefix_range(key).1),
        (false, None) => Ok(Bytes::new()),
        (false, Some(end)) if !end.is_empty() => Ok(end),
        (false, Some(_)) => Err(malformed("range_end is empty; leave it out")),
        (true, Some(_)) => Err(malformed("both prefix and range_end are given; give one")),
    }
}

fn malformed(why: &str) -> Refusal {
    Refusal::bad_request("invalid_txn", format!("{why}; send a transaction like {EXAMPLE}"))
}

/// Returns a number that must be at least 1, or 0 if it is not given.
fn from_one(name: &str, number: Option<i64>) -> Result<i64, Refusal> {
    match number {
        None => Ok(0),
        Some(number) if number >= 1 => Ok(number),
        Some(number) => Err(malformed(&format!("{name} is {number}, but must be at least 1"))),
    }
}

impl CompareForm {
    fn into_request(self) -> Result<Compare, Refusal> {
        let key = key(self.key, self.key_base64)?;
        let range_end = range_end(&key, self.prefix, self.range_end, self.range_end_base64)?;
        let value = given("value", self.value, self.value_base64)?;
        let mut targets = [
            value.map(|value| (CompareTarget::Value, TargetUnion::Value(value))),
            self.version.map(|n| (CompareTarget::Version, TargetUnion::Version(n))),
            self.create_revision.map(|n| (CompareTarget::Create, TargetUnion::CreateRevision(n))),
            self.mod_revision.map(|n| (CompareTarget::Mod, TargetUnion::ModRevision(n))),
            self.lease.map(|n| (CompareTarget::Lease, TargetUnion::Lease(n))),
            // A key that does not exist has create revision 0.
            self.exists.map(|_| (CompareTarget::Create, TargetUnion::CreateRevision(0))),
        ]
        .into_iter()
        .flatten();
        let (Some((target, target_union)), None) = (targets.next(), targets.next()) else {
            return Err(malformed(
                "a comparison needs exactly one of value, version, create_revision, mod_revision, \
                 lease and exists",
            ));
        };
        let result = match (self.exists, self.is) {
            (Some(true), None) => CompareResult::Greater,
            (Some(false), None) | (None, None | Some(Relation::Equal)) => CompareResult::Equal,
            (None, Some(Relation::NotEqual)) => CompareResult::NotEqual,
            (None, Some(Relation::Less)) => CompareResult::Less,
            (None, Some(Relation::Greater)) => CompareResult::Greater,
            (Some(_), Some(_)) => return Err(malformed("exists cannot be combined with is")),
        };
        Ok(Compare {
            key,
            range_end,
            result: result.into(),
            target: target.into(),
            target_union: Some(target_union),
        })
    }
}

impl OperationForm {
    fn into_request(self) -> Result<RequestOp, Refusal> {
        let request = match self {
            Self::Put(put) => Request::RequestPut(PutRequest {
                key: key(put.key, put.key_base64)?,
                value: given("value", put.value, put.value_base64)?
                    .ok_or_else(|| malformed("a put needs a value, which may be empty"))?,
                lease: put.lease,
                prev_kv: put.prev,
                ..PutRequest::default()
            }),
            Self::Get(get) => {
                let key = key(get.key, get.key_base64)?;
                Request::RequestRange(RangeRequest {
                    range_end: range_end(&key, get.prefix, get.range_end, get.range_end_base64)?,
                    key,
                    limit: from_one("limit", get.limit)?,
                    revision: from_one("revision", get.revision)?,
                    keys_only: get.keys_only,
                    count_only: get.count_only,
                    ..RangeRequest::default()
                })
            }
            Self::Delete(delete) => {
                let key = key(delete.key, delete.key_base64)?;
                let end =
                    range_end(&key, delete.prefix, delete.range_end, delete.range_end_base64)?;
                let prev_kv = delete.prev;
                Request::RequestDeleteRange(DeleteRangeRequest { key, range_end: end, prev_kv })
            }
        };
        Ok(RequestOp { request: Some(request) })
    }
}

/// Parses and checks a transaction. `max_operations` limits the comparisons, and the operations in
/// each branch.
fn parse(body: &[u8], max_operations: usize) -> Result<TxnRequest, Refusal> {
    let form: Form = from_json(body, EXAMPLE)?;
    let longest = form.compare.len().max(form.then.len()).max(form.otherwise.len());
    if longest > max_operations {
        return Err(Refusal::bad_request(
            "too_many_operations",
            format!(
                "{longest} comparisons or operations are too many; send at most {max_operations} \
                 (--max-txn-ops)"
            ),
        ));
    }
    let operations = |forms: Vec<OperationForm>| {
        let operations = forms.into_iter().map(OperationForm::into_request);
        let operations = operations.collect::<Result<Vec<_>, _>>()?;
        check_duplicates(&operations).map(|()| operations).map_err(duplicate_key)
    };
    let compare = form.compare.into_iter().map(CompareForm::into_request);
    Ok(TxnRequest {
        compare: compare.collect::<Result<_, _>>()?,
        success: operations(form.then)?,
        failure: operations(form.otherwise)?,
    })
}

fn duplicate_key(DuplicateKey(key): DuplicateKey) -> Refusal {
    let key = super::refusal::excerpt(&String::from_utf8_lossy(&key));
    Refusal::bad_request(
        "duplicate_key",
        format!("{key:?} is changed twice in one branch; change each key once"),
    )
}

/// Answers POST /-/txn.
pub(super) async fn answer(api: &Api, head: &Parts, body: Body) -> Result<Response, Refusal> {
    options::none(head.uri.query())?;
    let body = api.bodies.read(head, body, api.max_request_bytes).await?;
    let request = parse(&body.bytes, api.max_txn_ops)?;
    let keys_only = [&request.success, &request.failure].map(|branch| keys_only(branch));
    if has_write(&request) {
        return match api.submit(Op::Txn(request)).await?.result {
            Some(Is::Txn(done)) => Ok(render(&done, &keys_only)),
            other => Err(Refusal::unexpected(other)),
        };
    }
    let view = api.handle.read_keys().await?;
    let (reading, read_view) = (api.requester.may_read_txn(view.auth(), &request)?, view.clone());
    let request = Arc::new(request);
    let read = move || {
        let done = view.txn(&request, MAX_RESPONSE_BYTES)?;
        Ok(done.map(|done| render(&done, &keys_only)))
    };
    let done = api.read_and_keep(read).await?;
    reading.confirm(read_view.auth())?;
    Ok(done)
}

/// Returns, for each operation of a branch, whether it asks for keys without values.
fn keys_only(branch: &[RequestOp]) -> Vec<bool> {
    let asks = |operation: &RequestOp| matches!(&operation.request, Some(Request::RequestRange(range)) if range.keys_only);
    branch.iter().map(asks).collect()
}

#[derive(Serialize)]
struct DoneView<'a> {
    succeeded: bool,
    revision: i64,
    results: Vec<ResultView<'a>>,
}

#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
enum ResultView<'a> {
    Put {
        #[serde(skip_serializing_if = "Option::is_none")]
        prev: Option<JsonPair<'a>>,
    },
    Get {
        count: i64,
        more: bool,
        kvs: Vec<JsonPair<'a>>,
    },
    Delete {
        deleted: i64,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        prev: Vec<JsonPair<'a>>,
    },
}

/// Returns the response. `keys_only` tells for each operation of both branches whether it asks for
/// keys without values.
fn render(done: &TxnResponse, [success, failure]: &[Vec<bool>; 2]) -> Response {
    let keys_only = if done.succeeded { success } else { failure };
    let revision = done.header.as_ref().map_or(0, |header| header.revision);
    let results = done.responses.iter().zip(keys_only);
    let results = results.filter_map(|(response, keys_only)| result(response, *keys_only));
    let results = results.collect();
    let view = DoneView { succeeded: done.succeeded, revision, results };
    let mut response = json(StatusCode::OK, &view);
    response.headers_mut().insert(REVISION, HeaderValue::from(revision));
    response
}

fn result(response: &ResponseOp, keys_only: bool) -> Option<ResultView<'_>> {
    let pair = |kv| JsonPair { pair: From::from(kv), keys_only };
    Some(match response.response.as_ref()? {
        Answer::ResponsePut(put) => ResultView::Put { prev: put.prev_kv.as_ref().map(pair) },
        Answer::ResponseRange(range) => ResultView::Get {
            count: range.count,
            more: range.more,
            kvs: range.kvs.iter().map(pair).collect(),
        },
        Answer::ResponseDeleteRange(delete) => ResultView::Delete {
            deleted: delete.deleted,
            prev: delete.prev_kvs.iter().map(pair).collect(),
        },
        // This API has no nested transactions.
        Answer::ResponseTxn(_) => return None,
    })
}

#[cfg(test)]
mod tests;
