//! Model of the calls for one lock, which explores every order of their steps.
//!
//! A client abandons its last call by making the next one. The member of an abandoned call may learn
//! of that at any later step, or never. An Unlock takes effect at once.

use std::collections::{BTreeMap, HashSet};

use bytes::Bytes;

use super::entry::{QueueEntry, create_or_get, delete_if_created};
use crate::proto::{
    etcdserverpb::{
        RangeResponse, ResponseOp, TxnRequest, TxnResponse, compare::TargetUnion,
        request_op::Request, response_op::Response,
    },
    mvccpb::KeyValue,
};

/// Number of calls that each client makes.
const CALLS: [usize; 2] = [3, 1];

/// Fault that a run adds, to show that the model finds it.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    None,
    SkipConfirmation,
    DeleteWrittenKey,
    SkipCleanup,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum Call {
    Sent,
    Waiting(QueueEntry),
    /// It has read that its place is the first.
    First(QueueEntry),
    /// Its success is on the way to the client.
    Granted,
    Failed(QueueEntry),
    Ended,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Client {
    calls: Vec<Call>,
    holds_lock: bool,
    /// Whether any of its calls has come far enough to keep its key.
    was_first: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct World {
    revision: i64,
    keys: BTreeMap<Bytes, KeyValue>,
    clients: [Client; 2],
}

fn key_of(client: usize) -> Bytes {
    client.to_string().into()
}

impl World {
    /// Applies a transaction with one comparison for equality, and at most one operation.
    fn apply(&mut self, mut request: TxnRequest) -> TxnResponse {
        let compare = request.compare.pop().expect("a comparison");
        let stored = self.keys.get(&compare.key).cloned().unwrap_or_default();
        let succeeded = match compare.target_union {
            Some(TargetUnion::CreateRevision(revision)) => stored.create_revision == revision,
            Some(TargetUnion::ModRevision(revision)) => stored.mod_revision == revision,
            other => panic!("the model lacks {other:?}"),
        };
        let operation = if succeeded { request.success.pop() } else { request.failure.pop() };
        let mut responses = Vec::new();
        match operation.and_then(|operation| operation.request) {
            Some(Request::RequestPut(put)) => {
                self.revision += 1;
                let created = KeyValue { create_revision: self.revision, ..KeyValue::default() };
                let written = self.keys.entry(put.key).or_insert(created);
                written.mod_revision = self.revision;
                written.version += 1;
            }
            Some(Request::RequestDeleteRange(delete)) => drop(self.keys.remove(&delete.key)),
            Some(Request::RequestRange(_)) => {
                let range = RangeResponse { kvs: vec![stored], ..RangeResponse::default() };
                responses.push(ResponseOp { response: Some(Response::ResponseRange(range)) });
            }
            Some(other) => panic!("the model lacks {other:?}"),
            None => {}
        }
        TxnResponse { succeeded, responses, ..TxnResponse::default() }
    }

    /// Returns the oldest key, and its create revision.
    fn first(&self) -> Option<(&Bytes, u64)> {
        let places = self.keys.iter().map(|(key, it)| (key, it.create_revision.unsigned_abs()));
        places.min_by_key(|(_, revision)| *revision)
    }

    /// Takes the next step of a call that does not fail, if it can go on.
    fn advance(&mut self, client: usize, at: usize, fault: Fault) {
        let next = match self.clients[client].calls[at].clone() {
            Call::Sent => {
                let answer = self.apply(create_or_get(&key_of(client), 1, Bytes::new()));
                let revision = self.revision.unsigned_abs();
                let entry = QueueEntry::new(Bytes::new(), key_of(client), 1, answer, revision);
                Call::Waiting(entry.expect("a place"))
            }
            Call::Waiting(entry) if self.first() == Some((&entry.key, entry.revision)) => {
                self.clients[client].was_first = true;
                Call::First(entry)
            }
            Call::First(entry) => {
                let write = entry.confirmation(None).filter(|_| fault != Fault::SkipConfirmation);
                let is_confirmed = write.is_none_or(|write| self.apply(write.request).succeeded);
                if is_confirmed { Call::Granted } else { Call::Failed(entry) }
            }
            Call::Granted => {
                let client = &mut self.clients[client];
                client.holds_lock |= at + 1 == client.calls.len();
                Call::Ended
            }
            Call::Failed(entry) => {
                match (entry.cleanup(), fault) {
                    (None, _) | (_, Fault::SkipCleanup) => {}
                    (Some(_), Fault::DeleteWrittenKey) => {
                        self.apply(delete_if_created(&entry.key, entry.revision));
                    }
                    (Some(request), _) => drop(self.apply(request)),
                }
                Call::Ended
            }
            Call::Waiting(_) | Call::Ended => return,
        };
        self.clients[client].calls[at] = next;
    }

    fn after(&self, step: impl FnOnce(&mut Self)) -> Self {
        let mut next = self.clone();
        step(&mut next);
        next
    }

    /// Returns the worlds after each step that is possible.
    fn successors(&self, fault: Fault) -> Vec<Self> {
        let mut worlds = Vec::new();
        for (id, client) in self.clients.iter().enumerate() {
            // A holder may call again, too.
            if client.calls.len() < CALLS[id] {
                worlds.push(self.after(|world| world.clients[id].calls.push(Call::Sent)));
            }
            // A client that unlocks waits for no call.
            if client.holds_lock && client.calls.last() == Some(&Call::Ended) {
                worlds.push(self.after(|world| {
                    world.keys.remove(&key_of(id));
                    world.clients[id].holds_lock = false;
                }));
            }
            for (at, call) in client.calls.iter().enumerate() {
                worlds.push(self.after(|world| world.advance(id, at, fault)));
                if let Call::Waiting(entry) | Call::First(entry) = call {
                    let failed = Call::Failed(entry.clone());
                    worlds.push(self.after(|world| world.clients[id].calls[at] = failed));
                }
            }
        }
        worlds
    }

    fn violation(&self) -> Option<&'static str> {
        self.clients.iter().enumerate().find_map(|(id, client)| {
            let key = key_of(id);
            let has_ended = client.calls.iter().all(|call| *call == Call::Ended);
            if client.holds_lock && self.first().is_none_or(|(first, _)| *first != key) {
                Some("a holder does not have the oldest key")
            } else if has_ended && !client.was_first && self.keys.contains_key(&key) {
                Some("a failed call has left its key")
            } else {
                None
            }
        })
    }
}

/// Returns the first violation, with the world that has it.
fn explore(fault: Fault) -> Option<(&'static str, World)> {
    let mut seen = HashSet::new();
    let mut open = vec![World::default()];
    while let Some(world) = open.pop() {
        if let Some(violation) = world.violation() {
            return Some((violation, world));
        }
        open.extend(world.successors(fault).into_iter().filter(|next| seen.insert(next.clone())));
    }
    None
}

#[test]
fn a_holder_keeps_the_oldest_key_in_every_order_of_repeated_calls() {
    assert_eq!(explore(Fault::None), None);
}

#[test]
fn the_model_finds_each_fault() {
    for (fault, expected) in [
        (Fault::SkipConfirmation, "a holder does not have the oldest key"),
        (Fault::DeleteWrittenKey, "a holder does not have the oldest key"),
        (Fault::SkipCleanup, "a failed call has left its key"),
    ] {
        assert_eq!(explore(fault).map(|(violation, _)| violation), Some(expected), "{fault:?}");
    }
}
