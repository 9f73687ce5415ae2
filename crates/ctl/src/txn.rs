//! `txn`, which reads the JSON of `POST /-/txn`, and transactions for the other commands.

use std::path::PathBuf;

use bytes::Bytes;
use metastore_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse,
    compare::{CompareResult, CompareTarget, TargetUnion},
    request_op::Request,
    response_op::Response,
};
use serde_json::{Value, json};

use crate::{
    args::View,
    client::{Client, Mode},
    error::{Error, Exit, Result},
    import::to_utf8,
    json,
    keys::read_file,
    output::{Output, is_interactive, keys, shown, word},
    scan::{Span, revision_of},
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
        let request = parse(&read_file(&self.file.unwrap_or("-".into()))?).map_err(|cause| {
            let remedy = r#"write it like {"compare":[{"key":"a","value":"1"}],"then":[{"put":{"key":"a","value":"2"}}]}"#;
            Error::usage(format!("the transaction cannot be read: {cause}"), remedy)
        })?;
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

/// Object whose fields are taken one by one. A field that is left over is an error, because a
/// misspelt condition must not let a write through.
struct Fields(Value);

impl Fields {
    fn read<T>(object: Value, read: fn(&mut Self) -> Result<T, String>) -> Result<T, String> {
        let mut fields = Self(object);
        let found = read(&mut fields)?;
        match fields.0.as_object().ok_or("an object is expected")?.keys().next() {
            Some(name) => Err(format!("the field \"{name}\" is unknown or does not fit there")),
            None => Ok(found),
        }
    }

    fn take(&mut self, name: &str) -> Option<Value> {
        self.0.as_object_mut()?.remove(name)
    }

    fn typed<T: serde::de::DeserializeOwned>(&mut self, name: &str) -> Result<Option<T>, String> {
        let typed = self.take(name).map(serde_json::from_value).transpose();
        typed.map_err(|cause| format!("\"{name}\": {cause}"))
    }

    fn flag(&mut self, name: &str) -> Result<bool, String> {
        Ok(self.typed(name)?.unwrap_or(false))
    }

    /// Takes a number, which may be in quotes because many tools round large ones.
    fn number(&mut self, name: &str) -> Result<Option<i64>, String> {
        let parse = |field: Value| field.as_i64().or_else(|| field.as_str()?.parse().ok());
        let wrong = || format!("\"{name}\" is not a whole number");
        self.take(name).map(|field| parse(field).ok_or_else(wrong)).transpose()
    }

    fn bytes(&mut self, name: &str) -> Result<Option<Bytes>, String> {
        let bytes = json::bytes(&self.0, name);
        self.take(name);
        self.take(&format!("{name}_base64"));
        bytes
    }

    fn key(&mut self) -> Result<Bytes, String> {
        Ok(self.bytes("key")?.filter(|key| !key.is_empty()).ok_or("a key is missing or empty")?)
    }

    fn span(&mut self) -> Result<Span, String> {
        let key = self.key()?;
        if self.flag("prefix")? {
            return Ok(Span::prefix(&key));
        }
        Ok(Span { key, end: self.bytes("range_end")?.unwrap_or_default() })
    }

    fn list<T>(
        &mut self,
        name: &str,
        read: fn(&mut Self) -> Result<T, String>,
    ) -> Result<Vec<T>, String> {
        let items = self.typed::<Vec<Value>>(name)?.unwrap_or_default().into_iter().zip(1..);
        let placed = |at: u32, cause| format!("item {at} of \"{name}\": {cause}");
        items.map(|(item, at)| Self::read(item, read).map_err(|cause| placed(at, cause))).collect()
    }
}

fn parse(file: &[u8]) -> Result<TxnRequest, String> {
    let mut text = Vec::new();
    to_utf8(file, &mut text).map_err(|cause| cause.to_string())?;
    Fields::read(serde_json::from_slice(&text).map_err(|cause| cause.to_string())?, |txn| {
        Ok(TxnRequest {
            compare: txn.list("compare", comparison)?,
            success: txn.list("then", operation)?,
            failure: txn.list("else", operation)?,
        })
    })
}

fn comparison(fields: &mut Fields) -> Result<Compare, String> {
    let Span { key, end: range_end } = fields.span()?;
    if let Some(exists) = fields.typed("exists")? {
        let result = if exists { CompareResult::Greater } else { CompareResult::Equal };
        return Ok(Compare { result: result.into(), range_end, ..unchanged(&key, 0) });
    }
    let result = match fields.typed::<String>("is")?.as_deref() {
        None | Some("=") => CompareResult::Equal,
        Some("!=") => CompareResult::NotEqual,
        Some("<") => CompareResult::Less,
        Some(">") => CompareResult::Greater,
        Some(_) => return Err("\"is\" has to be =, !=, < or >".into()),
    };
    let given = [
        (CompareTarget::Value, fields.bytes("value")?.map(TargetUnion::Value)),
        (CompareTarget::Version, fields.number("version")?.map(TargetUnion::Version)),
        (CompareTarget::Create, fields.number("create_revision")?.map(TargetUnion::CreateRevision)),
        (CompareTarget::Mod, fields.number("mod_revision")?.map(TargetUnion::ModRevision)),
        (CompareTarget::Lease, fields.number("lease")?.map(TargetUnion::Lease)),
    ];
    let mut given = given.into_iter().filter(|(_, operand)| operand.is_some());
    let (Some((target, target_union)), None) = (given.next(), given.next()) else {
        let fields = "value, version, create_revision, mod_revision, lease and exists";
        return Err(format!("it needs exactly one of {fields}"));
    };
    Ok(Compare { result: result.into(), target: target.into(), key, range_end, target_union })
}

fn operation(fields: &mut Fields) -> Result<RequestOp, String> {
    let request = if let Some(put) = fields.take("put") {
        Fields::read(put, |put| {
            Ok(Request::RequestPut(PutRequest {
                key: put.key()?,
                value: put.bytes("value")?.ok_or("the value is missing")?,
                lease: put.number("lease")?.unwrap_or(0),
                prev_kv: put.flag("prev")?,
                ..PutRequest::default()
            }))
        })
    } else if let Some(get) = fields.take("get") {
        Fields::read(get, |get| {
            Ok(Request::RequestRange(RangeRequest {
                limit: get.number("limit")?.unwrap_or(0),
                keys_only: get.flag("keys_only")?,
                count_only: get.flag("count_only")?,
                ..get.span()?.request(View { rev: get.number("revision")?, stale: false })
            }))
        })
    } else {
        Fields::read(fields.take("delete").ok_or("it needs put, get or delete")?, |delete| {
            let (Span { key, end: range_end }, prev_kv) = (delete.span()?, delete.flag("prev")?);
            Ok(Request::RequestDeleteRange(DeleteRangeRequest { key, range_end, prev_kv }))
        })
    };
    Ok(RequestOp { request: Some(request?) })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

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
