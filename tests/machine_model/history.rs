//! Runs one history on the state machine, on the model, and on a member that drops no obsolete
//! data.

use std::{collections::BTreeMap, io};

use bytes::Bytes;
use metastore::{
    machine::{
        AppliedBatch, EncodedRange, LeaseChange, LongRead, Query, Recipient, RevisionChanges,
        StateMachine, View, command,
    },
    proto::{
        Caller, Change, Command, Founder, FoundingRecord, KeyRecord, LeaseRecord, Outcome, Put,
        Refused, RequestId, Unit,
        command::Op,
        etcdserverpb::{
            RangeRequest, RangeResponse, ResponseHeader,
            range_request::{SortOrder, SortTarget},
        },
        mvccpb::KeyValue,
        outcome::Result as Is,
    },
    storage::{Engine, memory::MemoryEngine},
};
use proptest::prelude::*;
use prost::Message;
use raft::eraftpb::{Entry, EntryType};

use super::{
    Reads,
    actions::{Action, LEASES, Sender, enabling, place, place_range, place_txn},
    model::{Event, Model},
    permissions::Permissions,
    store::Store,
};

/// Record size in bytes from which the state machine stores a record only in its change. About half
/// of the records are that large. The reference member never does so.
const POINT_FROM: usize = 10;

/// Number of segments that are counted after each batch. Each has a single key, and some remain
/// uncounted.
const SEGMENTS_PER_BATCH: u64 = 3;

type Checked = Result<(), TestCaseError>;

pub struct History<S: Store> {
    store: Option<S>,
    machine: StateMachine<S::Engine>,
    /// Reference member whose disk keeps all obsolete data, and that converts to format 6 at once.
    hoarder: StateMachine<MemoryEngine>,
    model: Model,
    permissions: Permissions,
    term: u64,
    /// Protocol that the leader assumes all members speak.
    spoken: u32,
    log: Vec<Entry>,
    /// Expected outcomes of the commands in each log entry.
    answers: Vec<Vec<Outcome>>,
}

fn founded<E: Engine>(engine: &E) -> StateMachine<E> {
    let founder = Founder { id: 1, peer_url: "n1".to_owned(), incarnation: 1 };
    StateMachine::bootstrap(engine, &FoundingRecord { founders: vec![founder] }).unwrap();
    StateMachine::open(engine.clone()).unwrap()
}

impl<S: Store> History<S> {
    /// Creates a history whose first leader writes this protocol.
    pub fn new(spoken: u32) -> Self {
        let store = S::new();
        Self {
            machine: founded(store.engine()).pointing_from(POINT_FROM).counting_in_segments_of(1),
            store: Some(store),
            hoarder: founded(&MemoryEngine::new()),
            model: Model::new(),
            permissions: Permissions::default(),
            term: 1,
            spoken,
            log: Vec::new(),
            answers: Vec::new(),
        }
    }

    pub fn act(&mut self, action: &Action, reads: &Reads) -> Checked {
        match action {
            Action::Apply(entries) => self.apply(entries)?,
            Action::EnableAuth => self.apply(&enabling())?,
            Action::Burst(key, times) => {
                let put = |n| {
                    let (key, value) = (key.clone(), Bytes::from(vec![n]));
                    vec![(Some(("root", 0)), Op::Put(Put { key, value, ..Put::default() }))]
                };
                self.apply(&(0..*times).map(put).collect::<Vec<_>>())?;
            }
            Action::NewTerm(spoken) => {
                self.term += 1;
                self.spoken = *spoken;
            }
            Action::Flush => self.machine.flush().unwrap(),
            Action::Relocate(bytes) => drop(self.machine.relocate(*bytes).unwrap()),
            Action::Convert(bytes) => drop(self.machine.convert(*bytes).unwrap()),
            Action::Forget => self.store().forget(),
            Action::Restart => self.reopen(S::restart)?,
            Action::Crash => self.reopen(S::crash)?,
            Action::Check => self.check(reads)?,
        }
        Ok(())
    }

    /// Completes a conversion that has begun, key by key, and counts all segments.
    pub fn finish_conversion(&mut self) {
        while self.machine.convert(0).unwrap() {}
        self.machine.count_segments(u64::MAX).unwrap();
    }

    fn store(&self) -> &S {
        self.store.as_ref().unwrap()
    }

    fn apply(&mut self, entries: &[Vec<(Sender, Op)>]) -> Checked {
        let (known, leases) = (self.model.revision(), self.model.leases.clone());
        let first = self.log.len();
        for ops in entries {
            let mut answers = Vec::new();
            let mut commands = Vec::new();
            for (sender, op) in ops {
                let mut op = op.clone();
                place(&mut op, self.model.revision());
                self.name_renewals(&mut op);
                // The bootstrap is index 1.
                let index = self.log.len() as u64 + 2;
                let id = RequestId { member: 1, nonce: 1, sequence: 1 };
                let command = Command { id: Some(id), op: Some(op), caller: self.caller(*sender) };
                answers.push(self.answer(&command, index));
                commands.push(command);
            }
            let mut entry = Entry::default();
            entry.set_entry_type(EntryType::EntryNormal);
            entry.set_index(self.log.len() as u64 + 2);
            entry.set_term(self.term);
            entry.set_data(command::encode_payload_from(self.spoken, commands).into());
            self.log.push(entry);
            self.answers.push(answers);
        }
        let batch = self.machine.apply(&self.log[first..]).unwrap();
        self.machine.count_segments(SEGMENTS_PER_BATCH).unwrap();
        self.check_batch(first, &batch)?;
        self.check_changes(known, leases, &batch)?;
        let mut next = first;
        while next < self.log.len() {
            next += self.hoarder.apply_for(false, &self.log[next..]).unwrap().entries.len();
            self.hoarder.convert(usize::MAX).unwrap();
        }
        Ok(())
    }

    /// Returns the identity of a command's sender. As in the API, there is none while authentication
    /// is disabled.
    fn caller(&self, sender: Sender) -> Option<Caller> {
        let (user, age) = sender.filter(|_| self.permissions.enabled)?;
        let auth_revision = self.permissions.revision.saturating_sub(age);
        Some(Caller { user: user.to_owned(), auth_revision })
    }

    /// Applies a command to the models. Returns its expected outcome.
    fn answer(&mut self, command: &Command, index: u64) -> Outcome {
        let Self { model, permissions, term, .. } = self;
        let result = match (permissions.command(command, |id| model.lease_keys(id)), &command.op) {
            (Err(refused), _) => Is::Refused(refused.into()),
            (Ok(()), Some(Op::ChangeAuth(_))) => Is::Done(Unit {}),
            (Ok(()), op) => return model.apply(op.as_ref().unwrap(), index, *term),
        };
        let store_revision = model.revision();
        Outcome { result: Some(result), store_revision, ..Outcome::default() }
    }

    /// Replaces a renewal of 0 by that of the current lease. Other renewals stay and refer to a
    /// past one.
    fn name_renewals(&self, op: &mut Op) {
        let seen = match op {
            Op::ExpireLeases(expire) => &mut expire.leases,
            Op::CheckpointLeases(checkpoint) => &mut checkpoint.leases,
            _ => return,
        };
        for seen in seen.iter_mut().filter(|seen| seen.renewal == 0) {
            let lease = self.model.leases.get(&seen.id);
            seen.renewal = lease.map_or(0, |lease| lease.renewal);
        }
    }

    /// Restarts the state machine on the disk as `change` leaves it. The missing entries are
    /// applied again from the log and must have the same outcomes.
    fn reopen(&mut self, change: impl FnOnce(S) -> S) -> Checked {
        // The engine closes when its last clone is dropped.
        let elsewhere = S::new();
        self.machine = founded(elsewhere.engine());
        let store = change(self.store.take().unwrap());
        let machine = StateMachine::open(store.engine().clone()).unwrap();
        self.machine = machine.pointing_from(POINT_FROM).counting_in_segments_of(1);
        self.store = Some(store);
        // Empties the reference member's caches, so that its writes read the key index.
        self.hoarder = StateMachine::open(self.hoarder.engine().clone()).unwrap();
        let first = self.machine.position().index as usize - 1;
        let batch = self.machine.apply(&self.log[first..]).unwrap();
        self.check_batch(first, &batch)
    }

    fn check_batch(&self, first: usize, batch: &AppliedBatch) -> Checked {
        for (applied, expected) in batch.entries.iter().zip(&self.answers[first..]) {
            let found: Vec<_> = applied.outcomes.iter().map(|(_, outcome)| outcome).collect();
            prop_assert_eq!(found, expected.iter().collect::<Vec<_>>());
        }
        prop_assert_eq!(batch.entries.len(), self.answers.len() - first);
        Ok(())
    }

    fn check_changes(
        &self,
        known: u64,
        mut leases: BTreeMap<i64, LeaseRecord>,
        batch: &AppliedBatch,
    ) -> Checked {
        let changes = &batch.changes;
        prop_assert_eq!(changes.revision, self.model.revision());
        prop_assert_eq!(changes.compacted, self.model.compacted);
        self.check_revisions(known + 1, &changes.revisions, 0)?;
        for change in &changes.leases {
            match change {
                LeaseChange::Set(lease) => leases.insert(lease.id, *lease),
                LeaseChange::Gone(id) => leases.remove(id),
            };
        }
        prop_assert_eq!(&leases, &self.model.leases);
        Ok(())
    }

    /// Checks that `found` has all revisions from `from` on. Ignores the previous values of the
    /// changes at revision `unknown`, because they may be compacted.
    fn check_revisions(&self, from: u64, found: &[RevisionChanges], unknown: u64) -> Checked {
        let from = (from as usize).min(self.model.events.len()).max(2);
        let numbers: Vec<_> = found.iter().map(|changes| changes.revision as usize).collect();
        prop_assert_eq!(numbers, (from..self.model.events.len()).collect::<Vec<_>>());
        for (found, expected) in found.iter().zip(&self.model.events[from..]) {
            let mut expected = expected.clone();
            if found.revision == unknown {
                expected.iter_mut().for_each(|event| event.before = None);
            }
            let found: Vec<_> = found.changes.iter().map(event).collect();
            prop_assert_eq!(found, expected);
        }
        Ok(())
    }

    pub fn check(&self, reads: &Reads) -> Checked {
        let (view, model) = (self.machine.view(), &self.model);
        prop_assert_eq!(view.revision().unwrap(), model.revision());
        prop_assert_eq!(view.compacted().unwrap(), model.compacted);
        prop_assert_eq!(view.alarms().unwrap(), model.raised());
        let leases: Vec<_> = model.leases.values().copied().collect();
        prop_assert_eq!(view.leases().unwrap(), leases);
        for id in LEASES {
            prop_assert_eq!(view.lease(id).unwrap(), model.leases.get(&id).copied());
            prop_assert_eq!(view.lease_keys(id).unwrap(), model.lease_keys(id));
        }
        for range in &reads.ranges {
            let mut range = range.clone();
            place_range(&mut range, model.revision());
            prop_assert_eq!(view.range(&range, u64::MAX).unwrap(), model.range(&range));
            let encoded = view.encoded_range(&range, u64::MAX).unwrap().map(decode);
            prop_assert_eq!(encoded, model.range(&range));
            self.check_stream(&range)?;
            prop_assert_eq!(in_pieces(&view, Query::Range(range.clone())), model.range(&range));
        }
        for txn in &reads.txns {
            let mut txn = txn.clone();
            place_txn(&mut txn, model.revision());
            prop_assert_eq!(view.txn(&txn, u64::MAX).unwrap(), model.read_txn(&txn));
            prop_assert_eq!(in_pieces(&view, Query::Txn(txn.clone())), model.read_txn(&txn));
        }
        self.check_every_revision(reads)?;
        prop_assert_eq!(view.hash().unwrap(), self.hoarder.view().hash().unwrap());
        Ok(())
    }

    fn check_every_revision(&self, reads: &Reads) -> Checked {
        let (view, model) = (self.machine.view(), &self.model);
        for revision in 0..=model.revision() + 1 {
            let everything = RangeRequest {
                range_end: Bytes::from_static(b"\0"),
                revision: revision as i64,
                ..RangeRequest::default()
            };
            let found = view.range(&everything, u64::MAX).unwrap();
            prop_assert_eq!(found, model.range(&everything));
            let hash = view.hash_kv(revision).unwrap();
            prop_assert_eq!(hash, self.hoarder.view().hash_kv(revision).unwrap());
            prop_assert_eq!(hash.err(), model.range(&everything).err());
        }
        for from in 0..=model.revision() + 2 {
            self.check_pages(from, reads.page_bytes)?;
        }
        Ok(())
    }

    fn check_pages(&self, from: u64, page_bytes: usize) -> Checked {
        let (view, model) = (self.machine.view(), &self.model);
        let (mut next, mut revisions) = (from, Vec::new());
        loop {
            let page = match view.changes(true, next, page_bytes).unwrap() {
                Ok(page) => page,
                Err(refused) => {
                    prop_assert_eq!(refused, Refused::Compacted);
                    prop_assert!(from < model.compacted);
                    return Ok(());
                }
            };
            prop_assert!(from >= model.compacted);
            prop_assert_eq!((page.revision, page.compacted), (model.revision(), model.compacted));
            revisions.extend(page.revisions.clone());
            if page.next > model.revision() {
                break;
            }
            prop_assert_eq!(page.revisions.last().unwrap().revision + 1, page.next);
            next = page.next;
        }
        self.check_revisions(from, &revisions, model.compacted)
    }

    /// Checks that a stream returns the same as a range in key order.
    fn check_stream(&self, range: &RangeRequest) -> Checked {
        let mut range = range.clone();
        range.set_sort_order(SortOrder::None);
        range.set_sort_target(SortTarget::Key);
        let mut kvs = Vec::new();
        let streamed = self.machine.view().stream(&range, &mut |pair| {
            kvs.push(KeyValue::from(pair));
            true
        });
        match (streamed.unwrap(), self.model.range(&range)) {
            (Ok(streamed), Ok(expected)) => {
                prop_assert_eq!(kvs, expected.kvs);
                prop_assert_eq!(streamed.count as i64, expected.count);
                prop_assert_eq!(streamed.more, expected.more);
                prop_assert_eq!(streamed.revision, self.model.revision());
            }
            (streamed, expected) => prop_assert_eq!(streamed.err(), expected.err()),
        }
        Ok(())
    }
}

/// Decodes a response as a client does.
fn decode(range: EncodedRange) -> RangeResponse {
    let encoded = [range.head.encode_to_vec(), range.kvs.concat()].concat();
    RangeResponse::decode(encoded.as_slice()).unwrap()
}

/// Response that was encoded in pieces.
#[derive(Default)]
struct Collected {
    announced: Option<u32>,
    encoded: Vec<u8>,
}

impl Recipient for Collected {
    fn header(&self, revision: u64) -> ResponseHeader {
        ResponseHeader { revision: revision as i64, ..ResponseHeader::default() }
    }

    fn begin(&mut self, bytes: u32) -> io::Result<()> {
        self.announced = Some(bytes);
        Ok(())
    }

    fn take(&mut self, piece: Bytes) -> io::Result<()> {
        self.encoded.extend(piece);
        Ok(())
    }
}

/// Answers a query as if its response were too large for the memory.
fn in_pieces<M: Message + Default>(view: &View<impl Engine>, query: Query) -> Result<M, Refused> {
    let mut collected = Collected::default();
    let read = LongRead { scratch: &std::env::temp_dir(), check: &|| Ok(()) };
    let result = view.encode_response(&query, u64::MAX, read, &mut collected).unwrap();
    assert_eq!(collected.announced, result.is_ok().then_some(collected.encoded.len() as u32));
    result?.unwrap();
    Ok(M::decode(collected.encoded.as_slice()).unwrap())
}

fn event(change: &Change) -> Event {
    let kv = |record: &Option<KeyRecord>| {
        record.as_ref().map(|record| KeyValue {
            key: change.key.clone(),
            create_revision: record.create_revision as i64,
            mod_revision: record.mod_revision as i64,
            version: record.version as i64,
            value: record.value.clone(),
            lease: record.lease,
        })
    };
    Event { key: change.key.clone(), before: kv(&change.previous), after: kv(&change.record) }
}
