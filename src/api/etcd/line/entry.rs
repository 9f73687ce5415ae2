//! Decides which transactions a call for a lock or an election submits.
//!
//! A call that fails deletes the key that it has created, and that may take long. Its client may
//! have repeated the call by then, at any member, and hold the lock by that very key. So a repeated
//! call writes the key before it reports success, and the deletion spares a key that was written.
//! `model.rs` checks this for every order of the calls' steps.

use bytes::Bytes;

use crate::{
    api::etcd::to_wire,
    proto::{
        etcdserverpb::{
            Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
            TxnResponse,
            compare::{CompareResult, CompareTarget, TargetUnion},
            request_op::Request,
            response_op::Response,
        },
        mvccpb::KeyValue,
    },
};

/// Place in a queue, as one call knows it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct QueueEntry {
    /// Common prefix of all keys in the queue.
    pub prefix: Bytes,
    pub key: Bytes,
    pub lease: i64,
    /// Create revision of the key, which determines the order of the queue.
    pub revision: u64,
    /// The key as it was, if the lease already had this place; `None` when the place is new.
    found: Option<KeyValue>,
}

/// Write that must succeed before a call reports success.
pub struct Confirmation {
    pub request: TxnRequest,
    pub changes_value: bool,
}

impl QueueEntry {
    /// Reads the answer to [`create_or_get`]. `revision` is the store's revision after it. Returns
    /// `None` if it is no such answer.
    pub fn new(
        prefix: Bytes,
        key: Bytes,
        lease: i64,
        answer: TxnResponse,
        revision: u64,
    ) -> Option<Self> {
        if answer.succeeded {
            return Some(Self { prefix, key, lease, revision, found: None });
        }
        let Response::ResponseRange(mut range) = answer.responses.into_iter().next()?.response?
        else {
            return None;
        };
        let found = range.kvs.pop()?;
        let revision = u64::try_from(found.create_revision).ok()?;
        Some(Self { prefix, key, lease, revision, found: Some(found) })
    }

    /// Returns the write that this call needs once its place is the first. A `value` replaces that
    /// of an earlier call.
    pub fn confirmation(&self, value: Option<Bytes>) -> Option<Confirmation> {
        let found = self.found.as_ref()?;
        let new_value = value.filter(|value| *value != found.value);
        let changes_value = new_value.is_some();
        let put = PutRequest {
            key: self.key.clone(),
            ignore_lease: true,
            ignore_value: !changes_value,
            value: new_value.unwrap_or_default(),
            ..PutRequest::default()
        };
        let is_needed = changes_value || self.is_exposed_to_cleanup();
        is_needed
            .then(|| Confirmation { request: put_if_created(put, self.revision), changes_value })
    }

    /// Returns whether the clean-up of an earlier call may delete this place. After any write, none does.
    pub fn is_exposed_to_cleanup(&self) -> bool {
        self.found.as_ref().is_some_and(|found| found.version == 1)
    }

    /// Returns the deletion that this call submits if it fails. A place that existed before belongs
    /// to another call with this lease.
    pub fn cleanup(&self) -> Option<TxnRequest> {
        // Revisions are unique, so this fails for a later creation too.
        let is_unwritten = Compare {
            target: CompareTarget::Mod.into(),
            target_union: Some(TargetUnion::ModRevision(to_wire(self.revision))),
            ..created_at(&self.key, self.revision)
        };
        self.found.is_none().then(|| delete_if(is_unwritten))
    }
}

/// Returns a transaction that creates a key, or reads it if it exists.
pub fn create_or_get(key: &Bytes, lease: i64, value: Bytes) -> TxnRequest {
    let put = PutRequest { key: key.clone(), value, lease, ..PutRequest::default() };
    let get = RangeRequest { key: key.clone(), ..RangeRequest::default() };
    let failure = vec![RequestOp { request: Some(Request::RequestRange(get)) }];
    TxnRequest { failure, ..put_if_created(put, 0) }
}

/// Returns a transaction that writes a key if it was created at this revision.
pub fn put_if_created(put: PutRequest, revision: u64) -> TxnRequest {
    only_if(created_at(&put.key, revision), Request::RequestPut(put))
}

/// Returns a transaction that deletes a key if it was created at this revision.
pub fn delete_if_created(key: &Bytes, revision: u64) -> TxnRequest {
    delete_if(created_at(key, revision))
}

fn delete_if(condition: Compare) -> TxnRequest {
    let delete = DeleteRangeRequest { key: condition.key.clone(), ..DeleteRangeRequest::default() };
    only_if(condition, Request::RequestDeleteRange(delete))
}

fn only_if(condition: Compare, request: Request) -> TxnRequest {
    let success = vec![RequestOp { request: Some(request) }];
    TxnRequest { compare: vec![condition], success, failure: Vec::new() }
}

/// Returns a comparison that holds if the key was created at this revision. Revision 0 stands for a
/// key that does not exist.
fn created_at(key: &Bytes, revision: u64) -> Compare {
    Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Create.into(),
        key: key.clone(),
        target_union: Some(TargetUnion::CreateRevision(to_wire(revision))),
        ..Compare::default()
    }
}
