//! Requests of a client, over etcd's API or metastore's own.

use std::time::Duration;

use bytes::Bytes;
use http::{Method, StatusCode, header};
use metastore_proto::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RequestOp, ResponseHeader, TxnRequest,
    compare::{CompareResult, CompareTarget, TargetUnion},
    request_op::Request as Op,
};
use prost::Message;
use tokio::time::timeout;

use crate::{answer::Answer, failure::Trouble, grpc, keys::end_of, plain};

/// Maximum time to wait for a response; a later one counts as missing.
pub const ANSWER_LIMIT: Duration = Duration::from_secs(30);

/// Paths of etcd's methods.
pub mod path {
    use crate::grpc::Path;

    pub const PUT: Path = "/etcdserverpb.KV/Put";
    pub const RANGE: Path = "/etcdserverpb.KV/Range";
    pub const TXN: Path = "/etcdserverpb.KV/Txn";
    pub const COMPACT: Path = "/etcdserverpb.KV/Compact";
    pub const WATCH: Path = "/etcdserverpb.Watch/Watch";
    pub const LEASE_GRANT: Path = "/etcdserverpb.Lease/LeaseGrant";
    pub const LEASE_KEEP_ALIVE: Path = "/etcdserverpb.Lease/LeaseKeepAlive";
}

/// Consistency of reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Consistency {
    /// Everything acknowledged before.
    Linearizable,
    /// State of the member that is asked, which may be stale.
    Serializable,
}

/// Outcome of a write that depends on a key's revision (compare-and-swap).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Swapped {
    /// The key was written at this revision.
    Yes(u64),
    /// The key was last changed at this other revision; 0 if it does not exist.
    No(u64),
}

impl Swapped {
    /// Decodes the response to a transaction of [`swap`].
    ///
    /// # Errors
    /// When it is not such a response.
    pub fn from_answer(answer: Bytes) -> Result<Self, Trouble> {
        SwapAnswer::read(answer)
    }
}

/// Client of one member.
#[derive(Debug)]
pub enum Session {
    /// etcd's gRPC API.
    Grpc(grpc::Client),
    /// metastore's own HTTP API.
    Plain(plain::Client),
}

impl Session {
    /// Writes a key and returns the revision.
    ///
    /// # Errors
    /// When the write was refused or no response arrived.
    pub async fn put(&mut self, key: Bytes, value: Bytes) -> Result<u64, Trouble> {
        timeout(ANSWER_LIMIT, async {
            match self {
                Self::Grpc(client) => {
                    let put = PutRequest { key, value, ..PutRequest::default() };
                    let answer = client.unary(path::PUT, &put).await?;
                    Headed::read(answer)
                }
                Self::Plain(client) => {
                    let path = path_of(&key);
                    let answer = client.ask(Method::PUT, &path, None, value).await?;
                    match answer.status {
                        StatusCode::NO_CONTENT => written_at(&answer),
                        _ => Err(answer.refused()),
                    }
                }
            }
        })
        .await?
    }

    /// Reads a key. Returns whether it exists.
    ///
    /// # Errors
    /// As [`Session::put`].
    pub async fn get(&mut self, key: Bytes, consistency: Consistency) -> Result<bool, Trouble> {
        timeout(ANSWER_LIMIT, async {
            match self {
                Self::Grpc(client) => {
                    let range = RangeRequest { key, ..range(consistency) };
                    Counted::read(client.unary(path::RANGE, &range).await?).map(|count| count == 1)
                }
                Self::Plain(client) => {
                    let path = path_of(&key) + &shown(consistency, "?");
                    let answer = client.ask(Method::GET, &path, None, Bytes::new()).await?;
                    match answer.status {
                        StatusCode::OK => Ok(true),
                        StatusCode::NOT_FOUND => Ok(false),
                        _ => Err(answer.refused()),
                    }
                }
            }
        })
        .await?
    }

    /// Reads all keys with a prefix. Returns their number.
    ///
    /// # Errors
    /// As [`Session::put`].
    pub async fn list(&mut self, prefix: Bytes, consistency: Consistency) -> Result<u64, Trouble> {
        timeout(ANSWER_LIMIT, async {
            match self {
                Self::Grpc(client) => {
                    let range_end = end_of(&prefix);
                    let range = RangeRequest { key: prefix, range_end, ..range(consistency) };
                    Counted::read(client.unary(path::RANGE, &range).await?)
                }
                Self::Plain(client) => {
                    let path = path_of(&prefix) + "?list" + &shown(consistency, "&");
                    let answer = client.ask(Method::GET, &path, None, Bytes::new()).await?;
                    match answer.status {
                        // One line per key.
                        StatusCode::OK => Ok(count_lines(&answer.content)),
                        _ => Err(answer.refused()),
                    }
                }
            }
        })
        .await?
    }

    /// Counts the keys with a prefix. Works over gRPC only.
    ///
    /// # Errors
    /// As [`Session::put`].
    pub async fn count(&mut self, prefix: Bytes) -> Result<u64, Trouble> {
        let Self::Grpc(client) = self else {
            return Err(Trouble::broken("keys are counted over gRPC only"));
        };
        let range_end = end_of(&prefix);
        let all = RangeRequest { key: prefix, range_end, ..range(Consistency::Linearizable) };
        let count = RangeRequest { count_only: true, ..all };
        let counted = async { Counted::read(client.unary(path::RANGE, &count).await?) };
        timeout(ANSWER_LIMIT, counted).await?
    }

    /// Writes a key if it was last changed at revision `known`; 0 means that it does not exist. If
    /// the condition fails, the gRPC transaction reads the key, as Kubernetes does.
    ///
    /// # Errors
    /// As [`Session::put`].
    pub async fn swap(&mut self, key: Bytes, value: Bytes, known: u64) -> Result<Swapped, Trouble> {
        timeout(ANSWER_LIMIT, async {
            match self {
                Self::Grpc(client) => {
                    let put = PutRequest { key, value, ..PutRequest::default() };
                    Swapped::from_answer(client.unary(path::TXN, &swap(put, known)).await?)
                }
                Self::Plain(client) => {
                    let condition = match known {
                        0 => (header::IF_NONE_MATCH, "*".to_owned()),
                        known => (header::IF_MATCH, format!("\"{known}\"")),
                    };
                    let path = path_of(&key);
                    let answer = client.ask(Method::PUT, &path, Some(condition), value).await?;
                    match answer.status {
                        StatusCode::NO_CONTENT => written_at(&answer).map(Swapped::Yes),
                        // A response without an ETag means that the key does not exist.
                        StatusCode::PRECONDITION_FAILED => Ok(Swapped::No(answer.tag.unwrap_or(0))),
                        _ => Err(answer.refused()),
                    }
                }
            }
        })
        .await?
    }
}

fn written_at(answer: &Answer) -> Result<u64, Trouble> {
    answer.revision.ok_or_else(|| Trouble::broken("a write is answered without its revision"))
}

/// Returns the path of a key. The keys of a run need no escapes.
fn path_of(key: &[u8]) -> String {
    format!("/{}", key.escape_ascii())
}

/// Returns the query parameter for a consistency level, with its separator.
fn shown(consistency: Consistency, separator: &str) -> String {
    match consistency {
        Consistency::Linearizable => String::new(),
        Consistency::Serializable => format!("{separator}consistency=stale"),
    }
}

fn count_lines(content: &[u8]) -> u64 {
    content.iter().filter(|byte| **byte == b'\n').count() as u64
}

fn range(consistency: Consistency) -> RangeRequest {
    let serializable = consistency == Consistency::Serializable;
    RangeRequest { serializable, ..RangeRequest::default() }
}

/// Returns the transaction that writes a key if it was last changed at revision `known`, and reads
/// it otherwise.
pub fn swap(write: PutRequest, known: u64) -> TxnRequest {
    let is_known = Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        key: write.key.clone(),
        target_union: Some(TargetUnion::ModRevision(known.cast_signed())),
        ..Compare::default()
    };
    let read = RangeRequest { key: write.key.clone(), ..RangeRequest::default() };
    let op = |op| vec![RequestOp { request: Some(op) }];
    TxnRequest {
        compare: vec![is_known],
        success: op(Op::RequestPut(write)),
        failure: op(Op::RequestRange(read)),
    }
}

/// Response messages reduced to the fields that are needed; the others are not decoded.
trait Read: Message + Default {
    type Is;

    fn is(self) -> Self::Is;

    fn read(answer: Bytes) -> Result<Self::Is, Trouble> {
        Self::decode(answer).map(Self::is).map_err(Trouble::broken)
    }
}

/// Header that all responses begin with.
#[derive(Clone, PartialEq, Message)]
struct Headed {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
}

impl Read for Headed {
    type Is = u64;

    fn is(self) -> u64 {
        self.header.map_or(0, |header| header.revision.unsigned_abs())
    }
}

/// Number of keys in a range.
#[derive(Clone, PartialEq, Message)]
struct Counted {
    #[prost(int64, tag = "4")]
    count: i64,
}

impl Read for Counted {
    type Is = u64;

    fn is(self) -> u64 {
        self.count.unsigned_abs()
    }
}

/// Response to the transaction of [`swap`].
#[derive(Clone, PartialEq, Message)]
struct SwapAnswer {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
    #[prost(bool, tag = "2")]
    succeeded: bool,
    #[prost(message, repeated, tag = "3")]
    responses: Vec<metastore_proto::etcdserverpb::ResponseOp>,
}

impl Read for SwapAnswer {
    type Is = Swapped;

    fn is(self) -> Swapped {
        use metastore_proto::etcdserverpb::response_op::Response;

        if self.succeeded {
            return Swapped::Yes(self.header.map_or(0, |header| header.revision.unsigned_abs()));
        }
        let found = self.responses.into_iter().find_map(|op| match op.response {
            Some(Response::ResponseRange(range)) => range.kvs.into_iter().next(),
            _ => None,
        });
        Swapped::No(found.map_or(0, |kv| kv.mod_revision.unsigned_abs()))
    }
}
