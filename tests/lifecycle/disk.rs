//! Content of a machine's disk: the log, the state, and the files of the lifecycle.

use std::{collections::BTreeMap, sync::Arc};

use metastore::{
    lifecycle::{Replicated, SetAsideCopy, Stored},
    machine,
    proto::{Alarms, Identity, LogPosition, Member, Members},
    raftlog::{DurableState, FOUNDING_POSITION, PeerStates, TermHistory},
};

/// Committed log entry.
#[derive(Debug, Clone)]
pub struct Entry {
    /// Number that no other entry has, except the first entry of an equal founding.
    pub serial: u64,
    /// Members after this entry.
    pub members: Arc<Members>,
    /// Raised alarms after this entry.
    pub alarms: Arc<Alarms>,
    /// History of the log up to this entry.
    term_history: TermHistory,
}

impl Entry {
    /// Returns the next entry. It has a term of its own, whose leader has the nonce `serial`.
    pub fn next(&self, serial: u64, members: Members, alarms: Alarms) -> Self {
        let index = self.term_history.commit().index + 1;
        let mut first = raft::eraftpb::Entry { index, term: index, ..Default::default() };
        TermHistory::sign(&mut first, serial);
        let mut term_history = self.term_history.clone();
        term_history.append(&[first]);
        term_history.commit_to(index);
        Self { serial, members: Arc::new(members), alarms: Arc::new(alarms), term_history }
    }
}

/// Log and state of a member.
#[derive(Debug, Clone)]
pub struct Data {
    pub identity: Identity,
    pub log: Vec<Entry>,
    pub peer_states: PeerStates,
    /// Incarnations that this member has stored: from streams, directly or not, and from bindings.
    pub met: BTreeMap<u64, u64>,
    /// Members of the cluster when this one joined it. They stand in while its log is empty.
    pub joined: Arc<Members>,
    /// Members that this member's own force has removed.
    pub dismissed: Vec<Member>,
    /// Whether this is a copy that lacks entries which the member once had, and has not gone on.
    pub is_older_copy: bool,
}

impl Data {
    pub fn new(identity: Identity, founders: Option<Members>) -> Self {
        let first = founders.map(|founders| {
            let origin = founders.origin.first_chunk().copied().map(u64::from_be_bytes);
            let serial = origin.unwrap_or(founders.cluster_id);
            let term_history = TermHistory::default().up_to(FOUNDING_POSITION);
            Entry { serial, members: Arc::new(founders), alarms: Arc::default(), term_history }
        });
        Self {
            identity,
            log: Vec::from_iter(first),
            peer_states: PeerStates::default(),
            met: BTreeMap::from([(identity.member_id, identity.incarnation)]),
            joined: Arc::default(),
            dismissed: Vec::new(),
            is_older_copy: false,
        }
    }

    pub fn members(&self) -> Arc<Members> {
        self.log.last().map(|entry| Arc::clone(&entry.members)).unwrap_or_default()
    }

    pub fn is_voter(&self) -> bool {
        machine::member(&self.members(), self.identity.member_id).is_some_and(|own| !own.learner)
    }

    /// Returns the origin of its cluster, which a joining member knows before it has a log.
    pub fn origin(&self) -> &[u8] {
        &self.log.last().map_or(&self.joined, |entry| &entry.members).origin
    }

    /// Adds the incarnations to which these members are bound.
    pub fn meet(&mut self, members: &Members) {
        for member in members.members.iter().filter(|member| member.incarnation != 0) {
            self.met.entry(member.id).or_insert(member.incarnation);
        }
    }

    pub fn alarms(&self) -> Arc<Alarms> {
        self.log.last().map(|entry| Arc::clone(&entry.alarms)).unwrap_or_default()
    }

    /// Returns the durable state. Every entry has a term of its own.
    pub fn durable_state(&self) -> DurableState {
        let length = self.log.len() as u64;
        DurableState { term: length, vote: 0, last: LogPosition { index: length, term: length } }
    }

    pub fn term_history(&self) -> TermHistory {
        self.log.last().map(|entry| entry.term_history.clone()).unwrap_or_default()
    }

    /// Returns whether `log` continues this member's log.
    pub fn is_prefix_of(&self, log: &[Entry]) -> bool {
        self.log.len() <= log.len() && self.log.iter().zip(log).all(|(a, b)| a.serial == b.serial)
    }

    /// Returns what a lifecycle sees of these data.
    pub fn summary(&self, has_leader: bool) -> Replicated {
        Replicated {
            cluster_id: self.identity.cluster_id,
            members: self.members(),
            applied_index: self.log.len() as u64,
            durable_state: self.durable_state(),
            peer_states: Arc::new(self.peer_states.clone()),
            term_history: self.term_history(),
            has_leader,
            is_marked_corrupt: machine::is_marked_corrupt(&self.alarms(), self.identity.member_id),
        }
    }
}

/// Data that are set aside.
#[derive(Debug, Clone)]
pub struct SetAside {
    pub data: Data,
    /// As much as a process can read of them.
    pub readable: SetAsideCopy,
}

#[derive(Debug, Clone, Default)]
pub struct Disk {
    pub stored: Stored,
    pub data: Option<Data>,
    /// Data that no process can open.
    pub damaged: Option<Data>,
    /// Data that are set aside, by their names.
    pub copies: BTreeMap<String, SetAside>,
    pub assigned_id: Option<u64>,
    /// Incarnation that this disk had when it was put back without data.
    pub copied_incarnation: Option<u64>,
}
