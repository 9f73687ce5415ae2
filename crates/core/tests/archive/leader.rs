//! A cluster as its leader of one term sees it.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    ops::RangeInclusive,
    rc::Rc,
    time::Duration,
};

use bytes::Bytes;
use metastore_core::{
    archive::{Checkpoint, Leader, Listed, Notice},
    check::Hash,
    error::{Fatal, Worked},
    proto::{AppliedState, ArchivePosition, RenewLeases, command::Op},
    storage::Engine as _,
};
use raft::eraftpb::Entry;

use super::{
    files::{Directory, MANIFEST},
    world::{Shared, TICK_MS, sleep},
};

pub struct SimLeader {
    world: Shared,
    cluster: usize,
    cluster_id: u64,
    /// Whether this leader has refused to upload plain text.
    has_refused: Cell<bool>,
    term: u64,
    skew_ms: u64,
    /// The revision at each time at which the tasks have asked for the state.
    revisions: RefCell<BTreeMap<u64, u64>>,
    /// The last state that this member has seen. Once it is deposed, it may or may not keep up.
    known: Cell<AppliedState>,
    keeps_up: bool,
    directory: RefCell<Directory>,
}

impl SimLeader {
    pub fn new(world: &Shared, cluster: usize, cluster_id: u64) -> Self {
        let keeps_up = world.borrow_mut().dice.permille(500);
        let own = &world.borrow().clusters[cluster];
        Self {
            world: Rc::clone(world),
            cluster,
            cluster_id,
            has_refused: Cell::new(false),
            term: own.term,
            skew_ms: own.skew_ms,
            revisions: RefCell::default(),
            known: Cell::new(own.machine.view().applied_state().unwrap()),
            keeps_up,
            directory: RefCell::default(),
        }
    }

    fn leads(&self) -> bool {
        self.world.borrow().clusters[self.cluster].term == self.term
    }

    /// Waits for a while, which is long at times.
    async fn take_time(&self) {
        let ticks = if self.world.borrow_mut().fault(30) { 40 } else { 1 };
        sleep(&self.world, ticks * TICK_MS).await;
    }
}

impl Leader for SimLeader {
    type Checkpoint = SimCheckpoint;

    fn cluster_id(&self) -> u64 {
        self.cluster_id
    }

    fn now_ms(&self) -> u64 {
        self.world.borrow().now + self.skew_ms
    }

    async fn sleep(&self, time: Duration) {
        sleep(&self.world, (time.as_millis() as u64).max(1)).await;
    }

    async fn barrier(&self) -> Worked<u64> {
        // Each look at the store begins with a barrier.
        assert!(!self.has_refused.get(), "a leader that has refused plain text tries again");
        self.take_time().await;
        if !self.leads() {
            return Err("deposed".into());
        }
        let index = {
            let world = &mut *self.world.borrow_mut();
            let op = Op::RenewLeases(RenewLeases::default());
            world.clusters[self.cluster].commit(world.now, vec![op])
        };
        self.applied()?;
        self.take_time().await;
        if self.world.borrow_mut().fault(20) { Err("timed out".into()) } else { Ok(index) }
    }

    fn applied(&self) -> Result<AppliedState, Fatal> {
        if self.leads() || self.keeps_up {
            let view = self.world.borrow().clusters[self.cluster].machine.view();
            self.known.set(view.applied_state()?);
        }
        self.revisions.borrow_mut().entry(self.now_ms()).or_insert(self.known.get().revision);
        Ok(self.known.get())
    }

    fn state_bytes(&self) -> u64 {
        self.world.borrow().clusters[self.cluster].machine.engine().size_bytes()
    }

    fn entries(&self, indexes: RangeInclusive<u64>, max_bytes: u64) -> Result<Vec<Entry>, Fatal> {
        let cluster = &self.world.borrow().clusters[self.cluster];
        if *indexes.start() < cluster.first_index {
            return Ok(Vec::new());
        }
        let mut bytes = 0;
        let entries = cluster.record.log.range(indexes).map(|(_, entry)| entry.clone());
        let fitting = entries.take_while(|entry| {
            let has_room = bytes <= max_bytes;
            bytes += 1 + entry.data.len() as u64;
            has_room
        });
        Ok(fitting.collect())
    }

    fn release(&self, index: u64) {
        if self.leads() {
            self.world.borrow_mut().clusters[self.cluster].released = index;
        }
    }

    fn checked_hash(&self) -> Option<(u64, Hash)> {
        let checked = self.world.borrow().clusters[self.cluster].checked;
        checked.filter(|(index, _)| *index <= self.known.get().index)
    }

    async fn checkpoint(&self) -> Worked<SimCheckpoint> {
        self.take_time().await;
        let machine = self.world.borrow().clusters[self.cluster].machine.view();
        let engine = self.world.borrow().clusters[self.cluster].machine.engine().clone();
        self.directory.borrow_mut().update(&engine);
        let checkpoint = SimCheckpoint {
            position: machine.applied_state()?.into(),
            hash: machine.hash()?.hash,
            files: self.directory.borrow().files.clone(),
        };
        self.take_time().await;
        Ok(checkpoint)
    }

    fn note(&self, notice: Notice) {
        let leads = self.leads();
        let mut world = self.world.borrow_mut();
        match notice {
            // The state of a deposed leader may be older than its successor's first base.
            Notice::Current(time_ms) if leads => {
                let promised = &mut world.clusters[self.cluster].record.promised;
                promised.push(self.revisions.borrow()[&time_ms]);
                promised.dedup();
            }
            Notice::NewSpan { follows_gap: true, .. } => {
                assert!(world.may_have_gaps, "a gap is reported though the log has lost nothing");
                world.note("gap");
            }
            // A deposed leader looks for segments that its successor has pruned.
            Notice::Loss(span) if leads => {
                assert!(world.clusters.len() > 1, "nobody has deleted objects of {span}");
            }
            Notice::Problem(_, Some(problem)) if problem.contains("no --backup-recipient") => {
                self.has_refused.set(true);
                world.note("refusal of plain text");
            }
            _ => {}
        }
    }
}

pub struct SimCheckpoint {
    position: ArchivePosition,
    hash: Hash,
    files: BTreeMap<String, Bytes>,
}

impl Checkpoint for SimCheckpoint {
    fn position(&self) -> ArchivePosition {
        self.position
    }

    fn hash(&self) -> Hash {
        self.hash
    }

    fn files(&self) -> Vec<Listed> {
        let files = self.files.iter();
        files
            .map(|(name, content)| Listed { name: name.clone(), size: content.len() as u64 })
            .collect()
    }

    fn is_immutable(&self, file: &str) -> bool {
        file != MANIFEST
    }

    async fn read(&self, file: &str, offset: u64, length: u64) -> Worked<Bytes> {
        Ok(self.files[file].slice(offset as usize..(offset + length) as usize))
    }
}
