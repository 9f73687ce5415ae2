//! `txn`, which reads the JSON of `POST /-/txn`, and transactions for the other commands.

use std::{io::Read as _, path::PathBuf};

use bytes::Bytes;
use metastore_client::time::Time;
use metastore_proto::{
    etcdserverpb::{
        Compare, RequestOp, TxnRequest, TxnResponse,
        compare::{CompareTarget, TargetUnion},
        request_op::Request,
        response_op::Response,
    },
    txn_json::{EXAMPLE, Flaw, Form, Spelling, TimedRead},
};
use serde_json::json;

use crate::{
    client::{Client, Mode},
    error::{Error, Exit, Result},
    import::to_utf8,
    json,
    keys::read_file,
    output::{Output, is_interactive, keys, shown, word},
    scan::revision_of,
};

impl Client {
    pub async fn txn(&mut self, txn: TxnRequest) -> Result<TxnResponse> {
        let reads = |op: &RequestOp| matches!(op.request, Some(Request::RequestRange(_)));
        let only_reads = txn.success.iter().chain(&txn.failure).all(reads);
        self.call(if only_reads { Mode::Read } else { Mode::Write }, "KV/Txn", txn).await
    }
}

/// Returns the condition that a key was last changed at a revision; 0 means that it is missing.
pub fn unchanged(key: &Bytes, revision: i64) -> Compare {
    Compare {
        key: key.clone(),
        target: CompareTarget::Mod.into(),
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..Compare::default()
    }
}

/// Returns a transaction that runs the operations if all conditions hold.
pub fn guarded(compare: Vec<Compare>, ops: impl IntoIterator<Item = Request>) -> TxnRequest {
    let success = ops.into_iter().map(|op| RequestOp { request: Some(op) }).collect();
    TxnRequest { compare, success, failure: Vec::new() }
}

#[derive(Debug, Clone, clap::Args)]
pub struct Txn {
    /// File with the lists "compare", "then" and "else", or - for standard input.
    file: Option<PathBuf>,
}

impl Txn {
    pub(crate) async fn run(self, client: &mut Client, out: &mut Output) -> Result<()> {
        if self.file.is_none() && is_interactive() {
            return Err(Error::usage("the transaction is missing", "name a file, or pipe it in"));
        }
        let unreadable = |cause| {
            let remedy = format!("write it like {EXAMPLE}");
            Error::usage(format!("the transaction cannot be read: {cause}"), remedy)
        };
        let file = read_file(&self.file.unwrap_or("-".into()))?;
        let (mut request, timed_reads) = parse(&file).map_err(unreadable)?;
        for read in timed_reads {
            let time = Time::parse(&read.at).map_err(unreadable)?;
            read.resolve(&mut request, client.revision_at(time, false).await?);
        }
        let answer = client.txn(request).await?;
        let printed = print(&answer, out);
        if answer.succeeded {
            return printed;
        }
        Err(Error::new(Exit::Conflict, "a comparison did not hold", "only \"else\" has run"))
    }
}

fn print(answer: &TxnResponse, out: &mut Output) -> Result<()> {
    let (revision, mut results) = (revision_of(answer.header), Vec::new());
    for response in answer.responses.iter().filter_map(|op| op.response.as_ref()) {
        let (name, mut result, kvs, text) = match response {
            Response::ResponsePut(put) => ("put", json!({}), put.prev_kv.as_slice(), keys(1)),
            Response::ResponseRange(got) => {
                let result = json!({"count": got.count, "more": got.more});
                ("get", result, &got.kvs[..], keys(got.count.cast_unsigned()))
            }
            Response::ResponseDeleteRange(gone) => {
                let result = json!({"deleted": gone.deleted});
                ("delete", result, &gone.prev_kvs[..], keys(gone.deleted.cast_unsigned()))
            }
            Response::ResponseTxn(_) => continue,
        };
        match (name, kvs) {
            ("get", _) => result["kvs"] = kvs.iter().map(json::pair).collect(),
            (_, []) => {}
            ("put", [kv]) => result["prev"] = json::pair(kv),
            _ => result["prev"] = kvs.iter().map(json::pair).collect(),
        }
        results.push(json!({name: result}));
        if !out.is_json {
            out.line(&format!("{name} {text}"))?;
            for kv in kvs {
                out.line(&format!("  {} {}", word(&kv.key), shown(&kv.value)))?;
            }
        }
    }
    let branch = if answer.succeeded { "then" } else { "else" };
    let object = json!({"succeeded": answer.succeeded, "revision": revision, "results": results});
    out.report(&format!("ran \"{branch}\" at revision {revision}"), &object)
}

/// Returns the transaction in a file, and its reads that name a time.
fn parse(file: &[u8]) -> Result<(TxnRequest, Vec<TimedRead>), String> {
    let mut text = Vec::new();
    let decoded = to_utf8(file).and_then(|mut file| file.read_to_end(&mut text));
    decoded.map_err(|cause| cause.to_string())?;
    // serde would accept an array as the values of an object's fields in order.
    if !text.trim_ascii_start().starts_with(b"{") {
        return Err("it is not an object of JSON".into());
    }
    let form: Form = serde_json::from_slice(&text).map_err(|cause| cause.to_string())?;
    let timed_reads = form.timed_reads();
    form.into_request(Spelling::Lenient).map(|request| (request, timed_reads)).map_err(
        |Flaw { message, place: (list, number), .. }| {
            format!("item {number} of \"{list}\": {message}")
        },
    )
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn harmless_spellings_mean_the_same() {
        let plain = br#"{"then":[{"get":{"key":"a"}},{"put":{"key":"b","value":"","lease":7}}]}"#;
        let other =
            br#"{"then":[{"get":{"key_base64":"YQ==\n","limit":0,"revision":0,"range_end":""}},
            {"put":{"key":"b","value":"","lease":"7"}}]}"#;
        assert_eq!(parse(other).unwrap(), parse(plain).unwrap());
    }

    #[test]
    fn a_repeated_field_is_refused_at_every_level() {
        for text in [
            r#"{"compare":[{"key":"a","value":"1"}],"compare":[]}"#,
            r#"{"compare":[{"key":"a","value":"1","value":"2"}]}"#,
            r#"{"then":[{"get":{"key":"a"},"get":{"key":"b"}}]}"#,
            r#"{"else":[{"delete":{"key":"a","prefix":false,"prefix":true}}]}"#,
        ] {
            assert!(parse(text.as_bytes()).is_err(), "{text}");
        }
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn a_misspelt_field_is_refused(at in 0..9_usize, typo in "[a-z]") {
            let text = r#"{"compare":[{"key":"a","is":">","version":1}],
                "then":[{"delete":{"key":"a","prefix":true}}],"else":[]}"#;
            prop_assert!(parse(text.as_bytes()).is_ok());
            let (head, tail) = text.split_at(text.match_indices("\":").nth(at).unwrap().0);
            prop_assert!(parse([head, &typo, tail].concat().as_bytes()).is_err());
        }
    }
}
