//! Settings, stored state, events and effects of a [`Lifecycle`].

use std::{collections::BTreeSet, sync::Arc};

use super::{Applicant, Forks, Lineage, Report, SetAsideCopy, Survey};
#[cfg(doc)]
use super::{Lifecycle, forced_members};
use crate::{
    config::ClusterEntry,
    error::Fatal,
    proto::{
        Admission, Application, FoundingHello, FoundingRecord, Identity, JoinResponse, Members,
    },
    raftlog::{Agreement, DurableState, PeerStates, TermHistory},
};

/// Way in which a member without data gets into a cluster.
#[derive(Debug, Clone, PartialEq)]
pub enum Plan {
    /// Found a cluster once all listed members agree. Its id follows from their incarnations.
    Unanimous,
    /// Found the cluster of these members once a majority of them agrees.
    Majority(Members),
    /// Join the running cluster of the listed members.
    Join,
}

/// Settings of one start.
#[derive(Debug, Clone)]
pub struct Options {
    /// This member's id.
    pub id: u64,
    /// Members that the flags list.
    pub listed: Vec<ClusterEntry>,
    /// Way into a cluster, if the member has no data.
    pub plan: Plan,
    /// Whether to make this member the only one.
    pub force: bool,
    /// Present if this member heals itself.
    pub applicant: Option<Applicant>,
    /// Random number, from which new incarnations and forks follow.
    pub seed: u64,
}

impl Options {
    /// Returns the peer URLs that the flags give this member.
    pub(super) fn own_urls(&self) -> BTreeSet<String> {
        let listed = self.listed.iter().filter(|entry| entry.id == self.id);
        let advertised = self.applicant.iter().flat_map(|it| &it.peer_urls);
        listed.map(|entry| &entry.url).chain(advertised).cloned().collect()
    }
}

/// Durable fact about this member, which its log may lack.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mark {
    /// The log of its side has removed it.
    Removed,
    /// Its side was founded without data while the cluster existed. It could otherwise serve an
    /// empty store whenever that cluster lacks a quorum.
    FoundedTwice,
    /// The force with this fork has replaced its side, which could otherwise elect a leader again.
    Superseded(u64),
    /// A force is under way, so that the log may have commits that no quorum has made.
    Forcing,
}

/// Durable state of a member outside of its log.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Stored {
    /// Its incarnation, and its promises to other founders.
    pub agreement: Agreement,
    /// Incarnations that it has heard of.
    pub lineage: Lineage,
    /// Members to survey that its state does not list: those of the cluster that it is joining,
    /// those that its force has removed, and its rivals.
    pub contacts: Vec<ClusterEntry>,
    /// Facts that keep it from serving.
    pub marks: BTreeSet<Mark>,
}

/// Summary of the log and the state of a member that belongs to a cluster.
#[derive(Debug, Clone)]
pub struct Replicated {
    /// Id of the cluster.
    pub cluster_id: u64,
    /// Applied members; none until a joining member has its first snapshot.
    pub members: Arc<Members>,
    /// Index of the last applied entry.
    pub applied_index: u64,
    /// Term, vote and last entry on this member's disk.
    pub durable_state: DurableState,
    /// The same, as the other members have reported it.
    pub peer_states: Arc<PeerStates>,
    /// History of the log.
    pub term_history: TermHistory,
    /// Whether this member knows a leader.
    pub has_leader: bool,
    /// Whether the CORRUPT alarm names this member.
    pub is_marked_corrupt: bool,
}

/// Input of a [`Lifecycle`].
#[derive(Debug, Clone)]
pub enum Event {
    /// The process has read its disk. This is the first event.
    Started,
    /// Everyone that [`Lifecycle::to_ask`] named has answered or failed to.
    Surveyed(Survey),
    /// These founders have answered [`Effect::AskToDecline`] with a promise.
    Declined(FoundingRecord, BTreeSet<u64>),
    /// The member at this URL has answered [`Effect::AskToBind`], or failed to.
    BindAnswered(String, Result<JoinResponse, String>),
    /// The leader has answered [`Effect::AskForAdmission`], or failed to.
    AdmissionAnswered(Result<Admission, String>),
    /// [`Effect::ReadCopies`] has found these.
    CopiesRead(Vec<SetAsideCopy>),
    /// A member with this cluster id has called from this URL. Only a stream of raft has the
    /// sender's id and lineage.
    Called(u64, String, Option<(u64, Lineage)>),
    /// This member has listened for so long that running members which miss it should have called.
    CallersAwaited,
    /// This peer has refused a stream, because it knows that this member has had this state.
    Outdated(u64, DurableState),
    /// A member has sent a notice by [`Effect::NotifyRival`], from this address.
    Notified(Box<Report>, String),
    /// A period has ended in which a rival that still runs would have repeated its notice.
    NoticePeriodEnded,
    /// This member has applied its own removal.
    Removed,
}

/// Output of a [`Lifecycle`]. The driver carries effects out in their order. Those up to `Force`
/// must be durable before the next effect, and before any peer gets an answer.
#[derive(Debug, Clone, PartialEq)]
pub enum Effect {
    /// Replace [`Stored::agreement`].
    StoreAgreement(Agreement),
    /// Replace [`Stored::lineage`].
    StoreLineage(Lineage),
    /// Replace [`Stored::contacts`].
    StoreContacts(Vec<ClusterEntry>),
    /// Add to [`Stored::marks`], in place of a mark of the same kind.
    Mark(Mark),
    /// Remove from [`Stored::marks`].
    Unmark(Mark),
    /// Store the first state of the cluster of this record, and then the identity.
    FoundUnanimously(Identity, FoundingRecord),
    /// Store the first state of the cluster of these members, and then the identity.
    FoundByMajority(Identity, Members),
    /// Store an empty state, and then the identity.
    Join(Identity),
    /// Delete this copy, if it is still as it was read.
    DeleteCopy(SetAsideCopy),
    /// Make everything but the contacts and the assigned id a copy with this lineage, before the
    /// next start reads anything.
    SetAside(Lineage),
    /// Start with this id and [`Plan::Join`] from now on.
    AssignId(u64),
    /// Commit and apply the whole log, and then store the [`forced_members`] and the identity.
    Force(Identity, Forks),
    /// Start raft, suspended if [`Lifecycle::doubt`] says so.
    Run,
    /// Read the data that are set aside. Their logs may be long or damaged, so no usual start does.
    ReadCopies,
    /// Ask each of these founders to decline the record.
    AskToDecline(FoundingRecord, BTreeSet<(u64, String)>),
    /// Ask the member at this URL to bind this incarnation to this member's id.
    AskToBind(String, u64),
    /// Ask the leader at this URL for a place in its cluster.
    AskForAdmission(String, Application),
    /// Send a notice to this URL: this member's report to a rival, which only a side with a quorum does,
    /// or a rival's report or URL to a member of its side. Each survey repeats it, so it may be lost.
    NotifyRival(String, Box<FoundingHello>),
    /// Pass the members that a peer of the same side knows to the transport.
    Learn(Members),
    /// Say what the start waits for.
    Wait(String),
    /// Say what an operator may have to mend.
    Warn(String),
    /// End the start with an error.
    Refuse(Fatal),
    /// Start again, for this reason.
    Restart(String),
    /// End the process, because this member was removed.
    Leave,
}
