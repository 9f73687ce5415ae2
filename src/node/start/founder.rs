//! Agreements that this founder made during the bootstrap, in memory and on disk.

use std::{
    collections::BTreeSet,
    sync::{
        OnceLock,
        atomic::{AtomicBool, Ordering},
    },
};

use parking_lot::Mutex;

use super::bootstrap::{Bootstrap, Heard, Step};
use crate::{
    config::Config,
    error::Fatal,
    proto::{FoundingHello, FoundingRecord, Members},
    raftlog::{Agreement, Recovered},
    storage::rocks::RocksEngine,
};

/// State of the bootstrap. The forming task changes it, and the peer listener reports it to other
/// founders.
pub(in crate::node) struct Founder {
    raft: RocksEngine,
    /// Whether this member joins a running cluster, or already belongs to one.
    joins: bool,
    /// Whether this founder has asked the others once. Before that it cannot know whether a cluster
    /// was founded from the record that it agreed to.
    has_asked: AtomicBool,
    // A lock because peers ask while the forming task continues. Held during disk writes, so that
    // no peer learns of a change that a crash could undo.
    founding: Mutex<Bootstrap>,
    /// Initial members, in a bootstrap by a majority.
    announced: OnceLock<Members>,
}

impl Founder {
    /// Reads what this member has agreed to so far.
    ///
    /// # Errors
    /// When the disk cannot be read or the content is damaged.
    pub fn new(
        config: &Config,
        raft: RocksEngine,
        incarnation: u64,
        recovered: &Recovered,
    ) -> Result<Self, Fatal> {
        let agreement = Agreement::read(&raft, incarnation, recovered)?;
        let founding = Mutex::new(Bootstrap::new(config.id, config.cluster.clone(), agreement));
        let joins = config.join || recovered.identity.is_some();
        Ok(Self {
            raft,
            joins,
            has_asked: AtomicBool::new(false),
            founding,
            announced: OnceLock::new(),
        })
    }

    pub fn incarnation(&self) -> u64 {
        self.founding.lock().agreement().incarnation
    }

    pub fn hello(&self) -> FoundingHello {
        FoundingHello { members: self.announced.get().cloned(), ..self.founding.lock().hello() }
    }

    /// Reports these initial members to the other founders from now on.
    pub fn announce(&self, founders: Members) {
        let _first_counts = self.announced.set(founders);
    }

    pub fn list(&self) -> FoundingRecord {
        self.founding.lock().list()
    }

    pub fn others(&self) -> BTreeSet<(u64, String)> {
        self.founding.lock().others()
    }

    pub fn step(&self) -> Step {
        self.founding.lock().step()
    }

    pub fn hear(&self, id: u64, url: &str, heard: Heard) -> Result<(), Fatal> {
        self.founding.lock().hear(id, url, heard)
    }

    /// Records that the others were asked, whether or not they answered.
    pub fn note_asked(&self) {
        self.has_asked.store(true, Ordering::Relaxed);
    }

    /// Returns the URL that a member had when its cluster was founded.
    pub fn founding_url(&self, id: u64) -> Option<String> {
        let founding = self.founding.lock();
        let founders = &founding.agreement().prepared.as_ref()?.founders;
        founders.iter().find(|founder| founder.id == id).map(|founder| founder.peer_url.clone())
    }

    /// Stores the record that this founder agrees to.
    pub fn prepare(&self, record: FoundingRecord) -> Result<(), Fatal> {
        self.change(|founding| founding.agreement_mut().prepared = Some(record))
    }

    /// Draws and stores a new incarnation.
    pub fn renew(&self) -> Result<(), Fatal> {
        self.change(|founding| founding.renew(rand::random_range(1..u64::MAX)))
    }

    /// Draws a new incarnation if this one has declined a record. Joining the cluster of a declined
    /// record would break that promise.
    pub fn renew_before_joining(&self) -> Result<(), Fatal> {
        let has_declined = !self.founding.lock().agreement().declined.is_empty();
        if has_declined { self.renew() } else { Ok(()) }
    }

    /// Declines a record; see [`Bootstrap::decline`]. A member that joins declines nothing, because
    /// it does not know yet to which cluster it will belong.
    pub fn decline(&self, record: &FoundingRecord) -> Result<bool, Fatal> {
        if self.joins || !self.has_asked.load(Ordering::Relaxed) {
            return Ok(false);
        }
        self.change(|founding| founding.decline(record))
    }

    /// Like [`decline`](Self::decline), for a member of another cluster. It stores nothing, because
    /// such a member never takes part in a further cluster.
    pub fn declines_as_member(&self, record: &FoundingRecord) -> bool {
        self.founding.lock().is_named(record)
    }

    /// Leaves a record; see [`Bootstrap::leave`].
    pub fn leave(
        &self,
        record: &FoundingRecord,
        declined: &BTreeSet<u64>,
    ) -> Result<Option<String>, Fatal> {
        self.change(|founding| founding.leave(record, declined))
    }

    /// Changes the agreement, and stores it on disk. Restores the former agreement in memory if
    /// that fails.
    fn change<T>(&self, change: impl FnOnce(&mut Bootstrap) -> T) -> Result<T, Fatal> {
        let mut founding = self.founding.lock();
        let before = founding.agreement().clone();
        let result = change(&mut founding);
        if *founding.agreement() != before
            && let Err(fatal) = founding.agreement().store(&self.raft)
        {
            *founding.agreement_mut() = before;
            return Err(fatal);
        }
        Ok(result)
    }
}
