//! Handles `POST /-/txn`: transactions in a JSON format that people can write by hand.

use std::sync::Arc;

use axum::{
    body::Body,
    http::{HeaderValue, StatusCode, request::Parts},
    response::Response,
};
use prost::Message as _;
use serde::Serialize;

use super::{
    Api, options,
    pair::JsonPair,
    refusal::{Refusal, from_json, json},
    response::REVISION,
    times,
};
use crate::{
    machine::txn::{DuplicateKey, check_duplicates, has_write},
    proto::{
        command::Op,
        etcdserverpb::{
            RequestOp, ResponseOp, TxnRequest, TxnResponse, request_op::Request,
            response_op::Response as Answer,
        },
        outcome::Result as Is,
        txn_json::{EXAMPLE, Flaw, Form, MALFORMED, Spelling, TimedRead},
    },
};

/// Parses and checks a transaction, and returns it with its reads that name a time. `max_operations`
/// limits the comparisons, and the operations in each branch.
fn parse(body: &[u8], max_operations: usize) -> Result<(TxnRequest, Vec<TimedRead>), Refusal> {
    let form: Form = from_json(body, EXAMPLE)?;
    let longest = form.longest_list();
    if longest > max_operations {
        return Err(Refusal::bad_request(
            "too_many_operations",
            format!(
                "{longest} comparisons or operations are too many; send at most {max_operations} \
                 (--max-txn-ops)"
            ),
        ));
    }
    let timed_reads = form.timed_reads();
    let request = form.into_request(Spelling::Strict).map_err(flawed)?;
    for branch in [&request.success, &request.failure] {
        check_duplicates(branch).map_err(duplicate_key)?;
    }
    Ok((request, timed_reads))
}

fn flawed(Flaw { code, message, .. }: Flaw) -> Refusal {
    match code {
        MALFORMED => {
            Refusal::bad_request(code, format!("{message}; send a transaction like {EXAMPLE}"))
        }
        _ => Refusal::bad_request(code, message),
    }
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
    let (mut request, timed_reads) = parse(&body.bytes, api.max_txn_ops)?;
    if !timed_reads.is_empty() {
        let view = api.handle.read_keys().await?;
        // The request itself is checked again when it runs.
        let _permitted = api.requester.may_read_txn(view.auth(), &request)?;
        for read in timed_reads {
            let revision = times::revision_at(api, &view, times::parse("at", &read.at)?).await?;
            read.resolve(&mut request, revision);
        }
    }
    let keys_only = [&request.success, &request.failure].map(|branch| keys_only(branch));
    if has_write(&request) {
        let done = match api.submit(Op::Txn(request)).await?.result {
            Some(Is::Txn(done)) => done,
            other => return Err(Refusal::unexpected(other)),
        };
        return api.answer_to_write(done.encoded_len(), move || render(&done, &keys_only)).await;
    }
    let view = api.handle.read_keys().await?;
    let (reading, read_view) = (api.requester.may_read_txn(view.auth(), &request)?, view.clone());
    let request = Arc::new(request);
    let read = move |max_bytes| {
        let done = view.txn(&request, max_bytes)?;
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
