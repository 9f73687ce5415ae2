//! Sample values of everything that is stored or sent to peers, with their encoding.

use std::fmt::Debug;

use bytes::Bytes;
use metastore::{
    machine::{self, command},
    proto::{
        AddMember, Alarms, AppliedState, BindIncarnation, Caller, Change, CheckState,
        CheckpointLeases, Command, Compact, Condition, Delete, Deletion, Deletions, ExpireLeases,
        ForwardAnswer, ForwardBatch, ForwardRequest, ForwardResponse, Founder, FoundingHello,
        FoundingRecord, GrantLease, Identity, JoinRequest, JoinResponse, KeptChanges, KeyRecord,
        LeaseRecord, LeaseRenewal, LeaseTime, LogPosition, Outcome, PromoteMember, Put, Refused,
        RemoveMember, RenewLeases, RequestId, RevokeLease, SetAlarm, SetClientUrl, SetPeerUrl,
        StateReport, Tombstone, Unit,
        command::Op,
        etcdserverpb::{
            AlarmMember, AlarmType, Compare, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
            PutResponse, RangeRequest, RangeResponse, RequestOp, ResponseHeader, ResponseOp,
            TxnRequest, TxnResponse,
            compare::{CompareResult, CompareTarget, TargetUnion},
            request_op, response_op,
        },
        forward_request, forward_response, join_response,
        mvccpb::KeyValue,
        outcome,
    },
    storage::keys,
};

use super::{
    names::{self, members},
    users,
};

type Reads = dyn Fn(&[u8]) -> Result<(), String>;

/// A stored record or a message, with its encoding.
pub struct Sample {
    pub name: String,
    pub bytes: Vec<u8>,
    /// Checks that bytes decode to the original value.
    pub reads: Box<Reads>,
}

pub fn sample(
    name: impl Into<String>,
    bytes: impl Into<Vec<u8>>,
    reads: impl Fn(&[u8]) -> Result<(), String> + 'static,
) -> Sample {
    Sample { name: name.into(), bytes: bytes.into(), reads: Box::new(reads) }
}

pub fn same<T: PartialEq + Debug>(read: &T, meant: &T) -> Result<(), String> {
    if read == meant { Ok(()) } else { Err(format!("read as {read:?}, meant {meant:?}")) }
}

/// Returns a sample of a message that this project defines.
pub fn message<M: prost::Message + PartialEq + Debug + Default + 'static>(
    name: &str,
    meant: M,
) -> Sample {
    sample(name, meant.encode_to_vec(), move |bytes| {
        same(&M::decode(bytes).map_err(|error| error.to_string())?, &meant)
    })
}

/// Returns a sample of a database key. Keys are compared and never decoded.
pub fn key(name: &str, bytes: impl Into<Vec<u8>>) -> Sample {
    let bytes = bytes.into();
    let meant = bytes.clone();
    sample(format!("key {name}"), bytes, move |bytes| same(&bytes, &&meant[..]))
}

pub async fn samples() -> Vec<Sample> {
    let ops = commands().into_iter().chain(users::commands()).chain(names::commands());
    let ops = ops.chain(super::replication::commands());
    let mut all: Vec<Sample> = ops.map(|(name, op)| payload(name, op, None)).collect();
    all.push(payload("put of a user", Op::PutRequest(put_request()), Some(users::caller())));
    all.push(super::compressed::payload());
    all.extend(users::records().into_iter().chain([names::record()]));
    all.extend(records());
    all.extend(super::replication::records().into_iter().chain(super::stamps::samples()));
    all.extend(database_keys());
    all.extend(calls());
    all.extend(outcomes());
    all.extend(super::replica::samples().await);
    all
}

pub fn id() -> RequestId {
    RequestId { member: 3, nonce: 0x0123_4567_89ab_cdef, sequence: 300 }
}

/// Returns a sample of a command as it is stored in the log.
fn payload(name: &str, op: Op, caller: Option<Caller>) -> Sample {
    let meant = vec![Command { id: Some(id()), op: Some(op), caller }];
    sample(format!("command {name}"), command::encode_payload(meant.clone()), move |bytes| {
        let payload = command::decode_payload(bytes).map_err(|fatal| fatal.to_string())?;
        same(&payload.commands, &meant)
    })
}

fn bytes(text: &'static [u8]) -> Bytes {
    Bytes::from_static(text)
}

fn leases() -> Vec<LeaseRenewal> {
    vec![
        LeaseRenewal { id: 42, renewal: 7, remaining_s: 55 },
        LeaseRenewal { id: -1, renewal: u64::MAX, remaining_s: 0 },
    ]
}

fn commands() -> Vec<(&'static str, Op)> {
    let url = || "http://127.0.0.1:12379".to_owned();
    let condition = Condition {
        mod_revisions: vec![2, 300],
        exists: true,
        absent: true,
        not_mod_revisions: vec![5],
    };
    let put = Put {
        key: bytes(b"\x00\xff key"),
        value: bytes(b"value"),
        condition: Some(condition.clone()),
        lease: 42,
        grant_ttl_s: 60,
    };
    let delete = Delete { key: bytes(b"k"), condition: Some(condition) };
    vec![
        ("put", Op::Put(put)),
        ("delete", Op::Delete(delete)),
        ("bind_incarnation", Op::BindIncarnation(BindIncarnation { id: 4, incarnation: 99 })),
        ("set_client_url", Op::SetClientUrl(SetClientUrl { id: 4, client_url: url() })),
        (
            "set_peer_url",
            Op::SetPeerUrl(SetPeerUrl { id: 4, peer_url: url(), more_peer_urls: Vec::new() }),
        ),
        (
            "add_member",
            Op::AddMember(AddMember {
                id: 4,
                peer_url: url(),
                promote_when_caught_up: true,
                more_peer_urls: Vec::new(),
            }),
        ),
        ("promote_member", Op::PromoteMember(PromoteMember { id: 4 })),
        ("remove_member", Op::RemoveMember(RemoveMember { id: 4 })),
        ("put_request", Op::PutRequest(put_request())),
        ("delete_range", Op::DeleteRange(delete_range())),
        ("txn", Op::Txn(txn())),
        ("compact", Op::Compact(Compact { revision: 77 })),
        ("grant_lease", Op::GrantLease(GrantLease { id: 42, ttl_s: 60 })),
        ("revoke_lease", Op::RevokeLease(RevokeLease { id: 42 })),
        ("expire_leases", Op::ExpireLeases(ExpireLeases { term: 9, leases: leases() })),
        ("renew_leases", Op::RenewLeases(RenewLeases { ids: vec![42, -1] })),
        ("checkpoint_leases", Op::CheckpointLeases(CheckpointLeases { term: 9, leases: leases() })),
        (
            "set_alarm",
            Op::SetAlarm(SetAlarm { member: 2, alarm: AlarmType::Nospace.into(), active: true }),
        ),
        ("check_state", Op::CheckState(CheckState {})),
    ]
}

fn put_request() -> PutRequest {
    PutRequest {
        key: bytes(b"k"),
        value: bytes(b"v"),
        lease: 42,
        prev_kv: true,
        ignore_value: true,
        ignore_lease: true,
    }
}

fn delete_range() -> DeleteRangeRequest {
    DeleteRangeRequest { key: bytes(b"k"), range_end: bytes(b"l"), prev_kv: true }
}

fn txn() -> TxnRequest {
    let compare = Compare {
        result: CompareResult::Greater.into(),
        target: CompareTarget::Mod.into(),
        key: bytes(b"k"),
        range_end: bytes(b"l"),
        target_union: Some(TargetUnion::ModRevision(5)),
    };
    let range = RangeRequest { key: bytes(b"k"), limit: 3, revision: 4, ..RangeRequest::default() };
    let op = |request| RequestOp { request: Some(request) };
    let inner = TxnRequest {
        failure: vec![op(request_op::Request::RequestDeleteRange(delete_range()))],
        ..TxnRequest::default()
    };
    TxnRequest {
        compare: vec![compare],
        success: vec![
            op(request_op::Request::RequestPut(put_request())),
            op(request_op::Request::RequestRange(range)),
        ],
        failure: vec![op(request_op::Request::RequestTxn(inner))],
    }
}

fn record() -> KeyRecord {
    KeyRecord {
        create_revision: 3,
        mod_revision: 400,
        version: 5,
        lease: 42,
        value: bytes(b"value"),
        sub: 6,
        changes: 7,
    }
}

fn founding() -> FoundingRecord {
    let founder = |id| Founder {
        id,
        peer_url: format!("http://127.0.0.1:{id}2379"),
        incarnation: id * 1_000,
    };
    FoundingRecord { founders: vec![founder(1), founder(2)] }
}

/// Returns samples of the records in the databases.
fn records() -> Vec<Sample> {
    let change = Change {
        key: bytes(b"k"),
        record: Some(record()),
        previous: Some(KeyRecord { version: 4, ..record() }),
        previous_revision: 399,
        previous_sub: 2,
        previous_apart: false,
    };
    let apart = Change { previous: None, previous_apart: true, ..change.clone() };
    let applied = AppliedState {
        index: 500,
        term: 6,
        revision: 400,
        compacted: 300,
        ..AppliedState::default()
    };
    let kept = KeptChanges { from: 200, later: 350, later_from: 300 };
    let lease = LeaseRecord { id: 42, ttl_s: 60, remaining_s: 50, renewal: 7 };
    let range = Deletion {
        revision: 401,
        sub: 8,
        from: bytes(b"k"),
        to: Some(bytes(b"l")),
        ..Deletion::default()
    };
    let tombstone = Tombstone { revision: 400, sub: 1, changes: 8, ..Tombstone::default() };
    let lease_end = Deletion { revision: 402, lease: 42, ..Deletion::default() };
    let alarm = AlarmMember { member_id: 2, alarm: AlarmType::Nospace.into() };
    let cluster_id = machine::cluster_id(&founding());
    vec![
        message("record KeyRecord", record()),
        message("record Change", change),
        message("record Change, the state before it apart", apart),
        message("record Tombstone", tombstone),
        message(
            "record Tombstone, with the creation",
            Tombstone { create_revision: 300, version: 7, ..tombstone },
        ),
        message("record LeaseRecord", lease),
        message("record Alarms", Alarms { alarms: vec![alarm] }),
        message("record Members", members()),
        message("record AppliedState", applied),
        message(
            "record AppliedState, with kept changes",
            AppliedState { kept: Some(kept), ..applied },
        ),
        message(
            "record AppliedState, while keys are deleted",
            AppliedState { deleting: true, ..applied },
        ),
        message("record Deletions", Deletions { revision: 402, left: vec![range, lease_end] }),
        message("record Identity", identity()),
        message("record FoundingRecord", founding()),
        message("record LogPosition", LogPosition { index: 500, term: 6 }),
        sample("cluster id of the FoundingRecord", cluster_id.to_be_bytes(), move |bytes| {
            same(&bytes, &&cluster_id.to_be_bytes()[..])
        }),
    ]
}

pub fn identity() -> Identity {
    Identity { cluster_id: 7, member_id: 1, incarnation: 99 }
}

fn database_keys() -> Vec<Sample> {
    vec![
        key("entry", keys::entry(500)),
        key("change", keys::change(400, 6)),
        key("history", keys::history(b"a\x00b\xff", 400, 6)),
        key("lease", keys::lease(42)),
        key("negative lease", keys::lease(-1)),
        key("attached", keys::lease_key(42, b"k")),
        key("format", keys::FORMAT),
        key("identity", keys::IDENTITY),
        key("incarnation", keys::INCARNATION),
        key("founding", keys::FOUNDING),
        key("hard state", keys::HARD_STATE),
        key("snapshot", keys::SNAPSHOT),
        key("truncated", keys::TRUNCATED),
        key("live state", keys::LIVE_STATE),
        key("applied", keys::APPLIED),
        key("members", keys::MEMBERS),
        key("alarms", keys::ALARMS),
        key("indexed", keys::INDEXED),
    ]
}

/// Returns samples of the peer requests other than raft messages.
fn calls() -> Vec<Sample> {
    let hello = FoundingHello {
        member_id: 1,
        incarnation: 99,
        prepared: Some(founding()),
        cluster_id: 7,
        members: Some(members()),
        applied_index: 500,
        ..FoundingHello::default()
    };
    let joined = JoinResponse {
        refusal: join_response::Refusal::UnknownMember.into(),
        members: Some(members()),
    };
    let ask = |request| ForwardRequest { request: Some(request), timeout_ms: 5_000, renewer: None };
    let put = Command { id: Some(id()), op: Some(Op::PutRequest(put_request())), caller: None };
    let report = StateReport {
        member: 2,
        position: Some(LogPosition { index: 500, term: 6 }),
        hash: bytes(&[7; 32]),
    };
    let batch = ForwardBatch {
        requests: vec![
            ask(forward_request::Request::Command(put.clone())),
            ask(forward_request::Request::KeepAlive(42)),
        ],
    };
    vec![
        message("call FoundingHello", hello),
        message("call JoinRequest", JoinRequest { member_id: 4, incarnation: 99 }),
        message("call JoinResponse", joined),
        message("call forward command", ask(forward_request::Request::Command(put))),
        message("call forward transfer", ask(forward_request::Request::TransferLeader(2))),
        message("call forward keep_alive", ask(forward_request::Request::KeepAlive(42))),
        message("call forward time_to_live", ask(forward_request::Request::TimeToLive(42))),
        message("call forward state_report", ask(forward_request::Request::StateReport(report))),
        message("call forward batch", batch),
    ]
}

/// Returns samples of the responses to forwarded requests.
fn outcomes() -> Vec<Sample> {
    use forward_response::Result as Said;
    use outcome::Result as Is;
    let header = ResponseHeader { revision: 400, ..ResponseHeader::default() };
    let pair = KeyValue {
        key: bytes(b"k"),
        create_revision: 3,
        mod_revision: 400,
        version: 5,
        value: bytes(b"v"),
        lease: 42,
    };
    let range =
        RangeResponse { header: Some(header), kvs: vec![pair.clone()], more: true, count: 9 };
    let put = PutResponse { header: Some(header), prev_kv: Some(pair.clone()) };
    let delete = DeleteRangeResponse { header: Some(header), deleted: 2, prev_kvs: vec![pair] };
    let op = |response| ResponseOp { response: Some(response) };
    let txn = TxnResponse {
        header: Some(header),
        succeeded: true,
        responses: vec![op(response_op::Response::ResponseRange(range))],
    };
    let alarm = AlarmMember { member_id: 2, alarm: AlarmType::Nospace.into() };
    let lease = LeaseRecord { id: 42, ttl_s: 60, remaining_s: 50, renewal: 7 };
    let time = LeaseTime { exists: true, granted_ttl_s: 60, remaining_s: 50 };
    let done = |result| {
        let outcome = Outcome { result: Some(result), store_revision: 400, ..Outcome::default() };
        Said::Outcome(outcome)
    };
    let member = members().members.remove(0);
    let not_leader = ForwardResponse { result: Some(Said::NotLeader(2)) };
    let answer = ForwardAnswer { place: 1, response: Some(not_leader) };
    [
        ("revision", done(Is::Revision(400))),
        ("key_not_found", done(Is::KeyNotFound(Unit {}))),
        ("precondition_failed", done(Is::PreconditionFailed(399))),
        ("member", done(Is::Member(member))),
        ("member_not_found", done(Is::MemberNotFound(9))),
        ("conflict", done(Is::Conflict("why".to_owned()))),
        ("put", done(Is::Put(put))),
        ("delete_range", done(Is::DeleteRange(delete))),
        ("txn", done(Is::Txn(txn))),
        ("refused", done(Is::Refused(Refused::LeaseNotFound.into()))),
        ("lease", done(Is::Lease(lease))),
        ("alarms", done(Is::Alarms(Alarms { alarms: vec![alarm] }))),
        ("done", done(Is::Done(Unit {}))),
        ("not_leader", Said::NotLeader(2)),
        ("not_applied", Said::NotApplied("why".to_owned())),
        ("unknown", Said::Unknown("why".to_owned())),
        ("overloaded", Said::Overloaded("why".to_owned())),
        ("conflict of members", Said::Conflict("why".to_owned())),
        ("transferred", Said::Done(Unit {})),
        ("no such member", Said::MemberNotFound(9)),
        ("lease time", Said::Lease(time)),
    ]
    .into_iter()
    .map(|(name, result)| {
        message(&format!("answer {name}"), ForwardResponse { result: Some(result) })
    })
    .chain([message("answer of a batch", answer)])
    .collect()
}
