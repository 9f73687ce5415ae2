//! Simulates a member's apply thread and checks the state after each batch.

use std::{collections::VecDeque, sync::Arc};

use metastore_core::{
    error::Fatal,
    machine::{AppliedBatch, Changes, StateMachine, View},
    proto::{
        etcdserverpb::{RangeRequest, RangeResponse},
        mvccpb::KeyValue,
    },
    raftlog::Space,
    replica::{Event, Restored, SnapshotMade},
    storage::memory::MemoryEngine,
};
use parking_lot::Mutex;
use raft::eraftpb::Entry;

use super::{
    marks,
    node::{INTERNAL, Node, Process, Task, service_time},
    plan::MS,
    sim::{Sim, Step},
    users,
};

/// Members compare state hashes at every multiple of this index, among others.
const HASH_INTERVAL: u64 = 128;

/// Number of snapshots that a node keeps for sending, because a transfer may begin a little late.
const KEPT_SNAPSHOTS: usize = 3;

/// Record size in bytes from which members store a reference to the change instead of a second copy
/// of the record. The threshold differs between members (all records, large ones, none), and yet
/// their states must be equal.
const POINT_FROM: [usize; 3] = [usize::MAX, 0, 30];

/// Number of bytes of referenced records that are relocated after each batch: a few records.
const RELOCATED_AT_ONCE: usize = 1_000;

/// Number of keys that a member deletes in one write. Members split range deletions differently and
/// must reach the same state.
const DELETED_AT_ONCE: [usize; 4] = [1, 2, 3, 100];

/// Share of batches, in permille, during which readers read all keys after each write.
const WATCHED_PERMILLE: u64 = 200;

/// Opens the state machine of a member.
pub fn open_state(id: u64, state: &MemoryEngine) -> StateMachine<MemoryEngine> {
    let machine = StateMachine::open(state.clone()).unwrap_or_else(|e| panic!("{e}"));
    machine
        .pointing_from(POINT_FROM[id as usize % POINT_FROM.len()])
        .deleting_at_once(DELETED_AT_ONCE[id as usize % DELETED_AT_ONCE.len()])
        .counting_in_segments_of(2)
}

/// Compares this member's state with other members' at the same log position: the state hash, the
/// hash of the keys at some revision, and the keys at that revision with the log's.
pub fn check_state(sim: &mut Sim, id: u64, machine: &StateMachine<MemoryEngine>) {
    let view = machine.view();
    let hash = view.hash().unwrap_or_else(|e| panic!("{e}"));
    let compacted = view.compacted().unwrap_or_else(|e| panic!("{e}"));
    // Derived from the log position, so that all members choose the same revision.
    let span = hash.revision - compacted + 1;
    let revision = (compacted + hash.position.index * 7_919 % span).max(1);
    for revision in [0, revision] {
        let kv = view.hash_kv(revision).unwrap_or_else(|e| panic!("{e}"));
        let kv = kv.unwrap_or_else(|why| panic!("the hash at {revision}: {why:?}"));
        sim.checks.kv_state(id, hash.position.index, revision, kv);
    }
    sim.checks.state(id, hash);
    users::check_permissions(sim, id, machine);
    check_keys(sim, id, revision, &keys_of(&view, revision).kvs);
    sim.tally.add("pasts compared", 1);
}

/// Returns all keys at a revision; 0 means the newest. Checks that a count agrees with them.
fn keys_of(view: &View<MemoryEngine>, revision: u64) -> RangeResponse {
    let everything = RangeRequest {
        key: bytes::Bytes::from_static(b"\0"),
        range_end: bytes::Bytes::from_static(b"\0"),
        revision: revision.cast_signed(),
        ..RangeRequest::default()
    };
    let read = |count_only| {
        let request = RangeRequest { count_only, ..everything.clone() };
        let found = view.range(&request, u64::MAX).unwrap_or_else(|e| panic!("{e}"));
        found.unwrap_or_else(|why| panic!("the keys at {revision}: {why:?}"))
    };
    let found = read(false);
    assert_eq!(read(true).count, found.count, "the count at {revision}");
    found
}

fn check_keys(sim: &Sim, id: u64, revision: u64, found: &[KeyValue]) {
    let known = sim.oracle.keys_at(revision);
    let known: Vec<_> = known
        .iter()
        .map(|(key, record)| (key, record.mod_revision, record.version, &record.value))
        .collect();
    let found: Vec<_> = found
        .iter()
        .map(|kv| (&kv.key, kv.mod_revision as u64, kv.version as u64, &kv.value))
        .collect();
    assert_eq!(found, known, "member {id}: the keys at revision {revision}");
}

/// A batch, and a copy of it that also has the changes that the batch left to be read from the
/// history.
type Applied = Result<(AppliedBatch, AppliedBatch), Fatal>;

/// Applies entries while a reader reads all keys after each write, because a range deletion takes
/// several writes. Returns the batches and what each read returned, with the stamp of the
/// permissions that the reader then found.
fn apply_watched(
    machine: &mut StateMachine<MemoryEngine>,
    entries: &[Entry],
) -> (Applied, Vec<(RangeResponse, u64)>) {
    let seen = Arc::new(Mutex::new(Vec::new()));
    let (view, pages) = (machine.view(), Arc::clone(&seen));
    let look = move || pages.lock().push((keys_of(&view, 0), view.auth().stamp()));
    let applied = machine.engine().clone().watched(look, || apply_whole(machine, entries));
    let pages = std::mem::take(&mut *seen.lock());
    (applied, pages)
}

/// Reports the outcomes of entries to the checks. They must be equal on every member.
fn tell_world(sim: &mut Sim, entries: &[Entry], batch: &AppliedBatch) {
    for entry in &batch.entries {
        for (id, outcome) in &entry.outcomes {
            if id.sequence < INTERNAL {
                sim.applied(entry.position.index, id, outcome);
            }
        }
    }
    sim.oracle.applied(sim.now, entries, batch);
}

/// Applies entries.
fn apply_whole(machine: &mut StateMachine<MemoryEngine>, entries: &[Entry]) -> Applied {
    let before = machine.revision();
    let batch = machine.apply(entries)?;
    let mut whole = batch.clone();
    let changes = &mut whole.changes;
    if std::mem::take(&mut changes.is_cut) {
        let known = changes.revisions.last().map_or(before, |last| last.revision);
        let page = machine.view().changes(true, known + 1, usize::MAX)?;
        changes.revisions.extend(page.unwrap_or_else(|why| panic!("{why:?}")).revisions);
    }
    Ok((batch, whole))
}

/// Returns sizes with which the log is kept for absent members, or not, or hardly fits on the disk.
fn draw_space(sim: &mut Sim) -> Space {
    let state_bytes = sim.dice.pick(&[0, 1 << 30, 1 << 30]);
    Space { state_bytes, free_bytes: sim.dice.pick(&[0, 20 << 10, 1 << 40, 1 << 40]) }
}

/// Joins two batches into one, for the replica.
fn join(mut whole: AppliedBatch, batch: AppliedBatch) -> AppliedBatch {
    whole.entries.extend(batch.entries);
    whole.position = batch.position;
    whole.members = batch.members.or(whole.members);
    whole.alarms = batch.alarms.or(whole.alarms);
    whole.bytes += batch.bytes;
    whole.changes = batch.changes;
    whole
}

impl Node {
    /// Compares this member's state with other members' at the same position.
    pub fn check_state(&self, sim: &mut Sim) {
        if let Some(process) = &self.process {
            check_state(sim, self.id, &process.machine);
        }
    }

    pub fn queue_task(&mut self, sim: &mut Sim, task: Task) {
        if let Some(process) = &mut self.process {
            process.apply_queue.push_back(task);
            self.start_applying(sim);
        }
    }

    pub fn start_applying(&mut self, sim: &mut Sim) {
        let Some(process) = &mut self.process else { return };
        if process.apply_busy {
            return;
        }
        process.applying = process.apply_queue.pop_front();
        if process.applying.is_some() {
            process.apply_busy = true;
            let longest = sim.plan.apply;
            let time = service_time(sim, longest, self.slow_apply_until);
            sim.step(self.id, self.epoch, time, Step::Applied);
        }
    }

    /// Finishes a task of the apply thread. Its confirmation follows, if the node is still alive.
    pub fn applied(&mut self, sim: &mut Sim) {
        let Some(process) = &mut self.process else { return };
        let event = match process.applying.take() {
            Some(Task::Apply(entries)) => {
                self.apply(sim, &entries).map(|batch| Some(Event::Applied(batch)))
            }
            Some(Task::Restore(index)) => Ok(Some(self.restore(sim, index))),
            Some(Task::LookBack) => self.look_back(sim).map(Some),
            Some(Task::Measure) => Ok(Some(Event::Measured(draw_space(sim)))),
            Some(Task::MakeSnapshot) => self.make_snapshot(sim).map(|()| None),
            Some(Task::TakeSnapshot(made)) => Ok(Some(Event::SnapshotMade(made))),
            None => panic!("the apply thread finished nothing"),
        };
        let event = match event {
            Ok(event) => event.map(Box::new),
            Err(fatal) => return self.fail(sim, &fatal),
        };
        let delay = sim.dice.between(10, MS);
        sim.step(self.id, self.epoch, delay, Step::ApplyConfirmed(event));
    }

    /// Applies entries in one batch, or in several so that members stop at positions where their
    /// states can be compared.
    fn apply(&mut self, sim: &mut Sim, entries: &[Entry]) -> Result<AppliedBatch, Fatal> {
        let process = self.process.as_mut().expect("the caller has just seen it");
        let mut whole: Option<AppliedBatch> = None;
        let ends_part = |entry: &Entry, _: &Entry| !entry.index.is_multiple_of(HASH_INTERVAL);
        let mut parts: VecDeque<&[Entry]> = entries.chunk_by(ends_part).collect();
        while let Some(part) = parts.pop_front() {
            let before = self.disk.is_broken().then(|| process.machine.engine().checkpoint());
            let (batch, seen) = if sim.dice.permille(WATCHED_PERMILLE) {
                apply_watched(&mut process.machine, part)
            } else {
                (apply_whole(&mut process.machine, part), Vec::new())
            };
            if let (Err(_), Some(before)) = (&batch, before) {
                // The failed write may be on the disk nevertheless.
                let mut other = StateMachine::open(before).unwrap_or_else(|e| panic!("{e}"));
                let (_, told) = apply_whole(&mut other, part).unwrap_or_else(|e| panic!("{e}"));
                tell_world(sim, part, &told);
            }
            let (batch, told) = batch?;
            tell_world(sim, part, &told);
            let stamp = sim.oracle.permissions_at(batch.position.index).stamp();
            for (page, found) in seen {
                assert_eq!(found, stamp, "member {}: data came before their permissions", self.id);
                let revision = page.header.map_or(0, |header| header.revision.cast_unsigned());
                check_keys(sim, self.id, revision, &page.kvs);
            }
            process.machine.relocate(RELOCATED_AT_ONCE)?;
            process.machine.convert(0)?;
            process.machine.count_segments(1)?;
            if sim.dice.permille(60) {
                process.machine.engine().forget();
            }
            marks::compare(sim, self.id, batch.mark, &process.machine);
            if batch.position.index.is_multiple_of(HASH_INTERVAL) {
                check_state(sim, self.id, &process.machine);
            }
            process.tell_of(sim, batch.position.index, &batch.changes);
            // A batch ends at a mark, so some entries may be left.
            let left = &part[batch.entries.len()..];
            if !left.is_empty() {
                parts.push_front(left);
            }
            whole = Some(match whole {
                None => batch,
                Some(whole) => join(whole, batch),
            });
        }
        self.schedule_watch_pump(sim);
        self.schedule_lease_pump(sim);
        if sim.dice.permille(100)
            && let Some(process) = &mut self.process
        {
            process.apply_queue.push_back(Task::LookBack);
        }
        let batch = whole.expect("an apply effect has entries");
        sim.note("applied", self.id, &[batch.position.index, batch.position.term], String::new);
        Ok(batch)
    }

    fn restore(&mut self, sim: &mut Sim, index: u64) -> Event {
        let state = self.disk.states.get(&index).expect("a snapshot is received before it is used");
        let machine = open_state(self.id, state);
        let position = machine.position();
        assert_eq!(position.index, index, "a snapshot holds what its name says");
        self.disk.states.retain(|present, _| *present >= index);
        self.shadow.durable_applied = index;
        let (members, alarms) = (machine.members(), machine.alarms());
        let protocol = machine.protocol();
        let process = self.process.as_mut().expect("the caller has just seen it");
        assert!(position.index > process.machine.position().index, "a snapshot goes forward");
        process.machine = machine;
        process.snapshots.clear();
        let view = process.machine.view();
        let compacted = view.compacted().unwrap_or_else(|e| panic!("{e}"));
        process.watching.restored(process.machine.revision(), compacted);
        process.leasing.restored(view.leases().unwrap_or_else(|e| panic!("{e}")));
        self.schedule_watch_pump(sim);
        self.schedule_lease_pump(sim);
        self.check_state(sim);
        sim.note("restored", self.id, &[index], String::new);
        Event::Restored(Restored { position, members, alarms, protocol })
    }

    /// Reads up to which index the state is durable. The database may have synced it by itself.
    fn look_back(&mut self, sim: &mut Sim) -> Result<Event, Fatal> {
        let process = self.process.as_mut().expect("the caller has just seen it");
        if sim.dice.permille(700) {
            process.machine.flush()?;
        }
        let survives = StateMachine::open(process.machine.engine().crash(|_| 0))?;
        self.shadow.durable_applied = survives.position().index;
        Ok(Event::Durable(process.machine.durable_index()?))
    }

    /// Makes a snapshot. The replica is told after the queued tasks are done: until then, other
    /// entries may be applied or another snapshot restored.
    fn make_snapshot(&mut self, sim: &mut Sim) -> Result<(), Fatal> {
        let process = self.process.as_mut().expect("the caller has just seen it");
        process.machine.flush()?;
        let position = process.machine.position();
        self.shadow.durable_applied = position.index;
        process.snapshots.insert(position.index, process.machine.engine().checkpoint());
        while process.snapshots.len() > KEPT_SNAPSHOTS {
            process.snapshots.pop_first();
        }
        sim.tally.add("snapshots made", 1);
        sim.note("snapshot", self.id, &[position.index], String::new);
        let members = process.machine.members();
        process.apply_queue.push_back(Task::Measure);
        process.apply_queue.push_back(Task::TakeSnapshot(SnapshotMade { position, members }));
        Ok(())
    }
}

impl Process {
    /// Passes a batch to the watch hub and the lease keeper, before any client is told its
    /// outcomes.
    fn tell_of(&mut self, sim: &mut Sim, index: u64, changes: &Changes) {
        self.watching.applied(sim, changes);
        let leases = self.machine.view().leases().unwrap_or_else(|e| panic!("{e}"));
        if sim.oracle.is_at(index) {
            let known: Vec<_> = sim.oracle.leases.values().copied().collect();
            assert_eq!(leases, known, "the leases at index {index}");
        }
        self.leasing.applied(sim, index, changes, &leases);
    }
}
