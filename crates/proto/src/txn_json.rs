//! Transactions in the JSON that people write by hand, for `POST /-/txn` and `metastore txn`.

use std::fmt;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use serde::{
    Deserialize, Deserializer,
    de::{self, Unexpected, Visitor},
};

use crate::{
    etcdserverpb::{
        Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
        compare::{CompareResult, CompareTarget, TargetUnion},
        request_op::Request,
    },
    prefix_range,
};

/// Transaction to show in error messages.
pub const EXAMPLE: &str = r#"{"compare":[{"key":"a","value":"1"}],"then":[{"put":{"key":"a","value":"2"}}],"else":[{"get":{"key":"a"}}]}"#;

/// Reason why a [`Form`] is no transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Flaw {
    /// Error code of the HTTP API.
    pub code: &'static str,
    /// Description for people.
    pub message: String,
    /// Name of the list, and number of the item in it from 1.
    pub place: (&'static str, usize),
}

/// Error code of fields that are missing or do not fit together.
pub const MALFORMED: &str = "invalid_txn";

fn flaw(code: &'static str, message: impl Into<String>) -> Flaw {
    Flaw { code, message: message.into(), place: ("", 0) }
}

fn malformed(why: &str) -> Flaw {
    flaw(MALFORMED, why)
}

/// Transaction as it is written. An unknown or repeated field fails to deserialize, because a
/// misspelt or dropped condition must not let a write through.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Form {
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
    version: Option<Number>,
    create_revision: Option<Number>,
    mod_revision: Option<Number>,
    lease: Option<Number>,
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
    lease: Number,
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
    limit: Option<Number>,
    revision: Option<Number>,
    at: Option<String>,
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

/// Whole number, which may be in quotes because many tools round large ones.
#[derive(Debug, Clone, Copy, Default)]
struct Number(i64);

impl<'de> Deserialize<'de> for Number {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(NumberVisitor).map(Self)
    }
}

struct NumberVisitor;

impl Visitor<'_> for NumberVisitor {
    type Value = i64;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("i64")
    }

    fn visit_i64<E: de::Error>(self, number: i64) -> Result<i64, E> {
        Ok(number)
    }

    fn visit_u64<E: de::Error>(self, number: u64) -> Result<i64, E> {
        number.try_into().map_err(|_| E::invalid_value(Unexpected::Unsigned(number), &self))
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<i64, E> {
        text.parse().map_err(|_| E::invalid_type(Unexpected::Str(text), &self))
    }
}

/// Treatment of harmless spellings, which the HTTP API refuses and the client takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Spelling {
    /// Refuses them.
    Strict,
    /// Takes white space around base64. As in etcd, a `limit` or `revision` of 0 and an empty
    /// `range_end` count as left out.
    Lenient,
}

impl Spelling {
    /// Returns the bytes that were given as text or as base64, or `None` for neither.
    fn given(
        self,
        name: &str,
        text: Option<String>,
        base64: Option<String>,
    ) -> Result<Option<Bytes>, Flaw> {
        match (text, base64) {
            (text, None) => Ok(text.map(Bytes::from)),
            (None, Some(base64)) => {
                let base64 = if self == Self::Lenient { base64.trim_ascii() } else { &base64 };
                STANDARD.decode(base64).map(|bytes| Some(bytes.into())).map_err(|error| {
                    flaw(
                        "invalid_base64",
                        format!("{name}_base64 is not base64 with padding: {error}"),
                    )
                })
            }
            (Some(_), Some(_)) => Err(flaw(
                "invalid_json",
                format!("both {name} and {name}_base64 are given; give one"),
            )),
        }
    }

    /// Returns the key of a comparison or an operation, which must not be empty.
    fn key(self, text: Option<String>, base64: Option<String>) -> Result<Bytes, Flaw> {
        let key = self.given("key", text, base64)?.ok_or_else(|| malformed("a key is missing"))?;
        if key.is_empty() {
            return Err(flaw("empty_key", "a key is empty; name one, even with a prefix"));
        }
        Ok(key)
    }

    /// Returns the end of the range that begins with `key`, in etcd's `range_end` convention; empty
    /// for the key alone.
    fn range_end(
        self,
        key: &Bytes,
        prefix: bool,
        text: Option<String>,
        base64: Option<String>,
    ) -> Result<Bytes, Flaw> {
        match (prefix, self.given("range_end", text, base64)?) {
            (true, None) => Ok(prefix_range(key).1),
            (false, None) => Ok(Bytes::new()),
            (false, Some(end)) if !end.is_empty() || self == Self::Lenient => Ok(end),
            (false, Some(_)) => Err(malformed("range_end is empty; leave it out")),
            (true, Some(_)) => Err(malformed("both prefix and range_end are given; give one")),
        }
    }

    /// Returns a number that must be at least 1, or 0 if it is not given.
    fn positive(self, name: &str, number: Option<Number>) -> Result<i64, Flaw> {
        match number {
            None => Ok(0),
            Some(Number(0)) if self == Self::Lenient => Ok(0),
            Some(Number(number)) if number >= 1 => Ok(number),
            Some(Number(number)) => {
                Err(malformed(&format!("{name} is {number}, but must be at least 1")))
            }
        }
    }
}

impl Form {
    /// Returns the number of items in the longest of the three lists.
    pub fn longest_list(&self) -> usize {
        self.compare.len().max(self.then.len()).max(self.otherwise.len())
    }

    /// Returns the reads that name a time. The request lacks their revisions until each is resolved.
    pub fn timed_reads(&self) -> Vec<TimedRead> {
        let operations = self.then.iter().chain(&self.otherwise).enumerate();
        let timed = operations.filter_map(|(position, operation)| match operation {
            OperationForm::Get(get) => Some(TimedRead { at: get.at.clone()?, position }),
            OperationForm::Put(_) | OperationForm::Delete(_) => None,
        });
        timed.collect()
    }

    /// Converts the form to etcd's request.
    ///
    /// # Errors
    /// Returns the first comparison or operation that makes no sense.
    pub fn into_request(self, spelling: Spelling) -> Result<TxnRequest, Flaw> {
        Ok(TxnRequest {
            compare: convert("compare", self.compare, |form| form.into_request(spelling))?,
            success: convert("then", self.then, |form| form.into_request(spelling))?,
            failure: convert("else", self.otherwise, |form| form.into_request(spelling))?,
        })
    }
}

/// Read of a transaction that names a time in place of a revision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TimedRead {
    /// The time as it is written.
    pub at: String,
    /// Position among the operations of both branches.
    position: usize,
}

impl TimedRead {
    /// Sets the revision of this read in the request of its form.
    pub fn resolve(&self, request: &mut TxnRequest, revision: i64) {
        let operation = request.success.iter_mut().chain(&mut request.failure).nth(self.position);
        if let Some(RequestOp { request: Some(Request::RequestRange(range)) }) = operation {
            range.revision = revision;
        }
    }
}

/// Converts the items of a list, and adds the place to a flaw.
fn convert<F, T>(
    list: &'static str,
    forms: Vec<F>,
    convert_item: impl Fn(F) -> Result<T, Flaw>,
) -> Result<Vec<T>, Flaw> {
    let placed =
        |(form, number)| convert_item(form).map_err(|flaw| Flaw { place: (list, number), ..flaw });
    forms.into_iter().zip(1..).map(placed).collect()
}

impl CompareForm {
    fn into_request(self, spelling: Spelling) -> Result<Compare, Flaw> {
        let key = spelling.key(self.key, self.key_base64)?;
        let range_end =
            spelling.range_end(&key, self.prefix, self.range_end, self.range_end_base64)?;
        let value = spelling.given("value", self.value, self.value_base64)?;
        let mut targets = [
            value.map(|value| (CompareTarget::Value, TargetUnion::Value(value))),
            self.version.map(|Number(n)| (CompareTarget::Version, TargetUnion::Version(n))),
            self.create_revision
                .map(|Number(n)| (CompareTarget::Create, TargetUnion::CreateRevision(n))),
            self.mod_revision.map(|Number(n)| (CompareTarget::Mod, TargetUnion::ModRevision(n))),
            self.lease.map(|Number(n)| (CompareTarget::Lease, TargetUnion::Lease(n))),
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
    fn into_request(self, spelling: Spelling) -> Result<RequestOp, Flaw> {
        let request = match self {
            Self::Put(put) => Request::RequestPut(PutRequest {
                key: spelling.key(put.key, put.key_base64)?,
                value: spelling
                    .given("value", put.value, put.value_base64)?
                    .ok_or_else(|| malformed("a put needs a value, which may be empty"))?,
                lease: put.lease.0,
                prev_kv: put.prev,
                ..PutRequest::default()
            }),
            Self::Get(GetForm { at: Some(_), revision: Some(_), .. }) => {
                return Err(malformed("both revision and at are given; give one"));
            }
            Self::Get(get) => {
                let key = spelling.key(get.key, get.key_base64)?;
                Request::RequestRange(RangeRequest {
                    range_end: spelling.range_end(
                        &key,
                        get.prefix,
                        get.range_end,
                        get.range_end_base64,
                    )?,
                    key,
                    limit: spelling.positive("limit", get.limit)?,
                    revision: spelling.positive("revision", get.revision)?,
                    keys_only: get.keys_only,
                    count_only: get.count_only,
                    ..RangeRequest::default()
                })
            }
            Self::Delete(delete) => {
                let key = spelling.key(delete.key, delete.key_base64)?;
                let end = spelling.range_end(
                    &key,
                    delete.prefix,
                    delete.range_end,
                    delete.range_end_base64,
                )?;
                let prev_kv = delete.prev;
                Request::RequestDeleteRange(DeleteRangeRequest { key, range_end: end, prev_kv })
            }
        };
        Ok(RequestOp { request: Some(request) })
    }
}
