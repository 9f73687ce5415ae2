//! Life of a member around raft: founding, joining, forcing, doubt and removal.
//!
//! Raft assumes that all members share one log, and that no disk forgets. Operators break both
//! assumptions: they wipe disks, put older copies back, restore back-ups and force clusters. With
//! etcd's command line the ids follow from the flags, so the result has the ids of the original.
//! [`Lifecycle`] makes every decision about that. Like [`Replica`](crate::replica::Replica) it
//! takes events and returns effects, and has no clock, socket or disk. `tests/lifecycle` explores it.
//!
//! # Surveys and sides
//!
//! A member learns of the others by a [`Survey`]: it asks everyone that it knows for a report, and
//! then everyone that those know. Reports whose [`Lineage`]s fit together form a *side*. A side
//! *has a quorum* if a majority of its voters has answered. Sides under one cluster id are *rivals*.
//!
//! # Rules
//!
//! 1. Two rivals that can talk never both acknowledge writes. One that is outranked stops for good.
//!    If neither is, both stop until an operator stops one.
//! 2. A side without a quorum never ends or blocks a side that has one.
//! 3. A member in doubt keeps listening, and says why. Only a removal in its own side's log ends it
//!    for good. A start is refused only if the member has not taken part since, and stores nothing.
//! 4. No message advises giving up data that may be the only copy. Any copy can be forced.
//! 5. An interrupted start can be repeated with the same flags: effects are durable in their order.

mod advice;
mod bootstrap;
mod first_start;
mod forcing;
mod lineage;
mod standing;
mod survey;

use std::{collections::BTreeSet, mem::discriminant, sync::Arc};

use crate::{
    config::{ClusterEntry, is_https},
    error::Fatal,
    machine,
    proto::{self, FoundingHello, FoundingRecord, Identity, JoinResponse, Member, Members},
    raftlog::{Agreement, DurableState, FOUNDING_POSITION, PeerStates},
};

pub use forcing::forced_members;
pub use lineage::{Forks, Lineage};
pub use survey::{Report, Survey, Unanswered};

use bootstrap::Bootstrap;
use standing::Rivalry;

/// Maximum number of contacts, and of callers. Anybody at the peer port can add one.
const MAX_CONTACTS: usize = 32;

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
    /// Random number, from which new incarnations and forks follow.
    pub seed: u64,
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
    /// A member with this cluster id has called from this URL.
    Called(u64, String),
    /// This peer has refused a stream, because it knows that this member has had this state.
    Outdated(u64, DurableState),
    /// The log of this leader contradicts an entry that this member has committed.
    Contradicted(u64),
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
    /// Commit and apply the whole log, and then store the [`forced_members`] and the identity.
    Force(Identity, Forks),
    /// Start raft, suspended if [`Lifecycle::doubt`] says so.
    Run,
    /// Ask each of these founders to decline the record.
    AskToDecline(FoundingRecord, BTreeSet<(u64, String)>),
    /// Ask the member at this URL to bind this incarnation to this member's id.
    AskToBind(String, u64),
    /// Pass the members that a peer of the same side knows to the transport.
    Learn(Members),
    /// Say what the start waits for.
    Wait(String),
    /// Say what an operator may have to mend.
    Warn(String),
    /// End the start with an error.
    Refuse(Fatal),
    /// End the process, because this member was removed.
    Leave,
}

/// Decides whether and when a member takes part in a cluster.
#[derive(Debug, Clone)]
pub struct Lifecycle {
    options: Options,
    /// Holds the agreement, also of members that never use its protocol.
    bootstrap: Bootstrap,
    lineage: Lineage,
    contacts: Vec<ClusterEntry>,
    marks: BTreeSet<Mark>,
    /// `None` until this member belongs to a cluster.
    replicated: Option<Replicated>,
    /// Whether [`Effect::Run`] was returned. Then `replicated` is set before the next event.
    runs: bool,
    /// Number of surveys in this start.
    surveys: u32,
    /// Number of surveys in a row that did not find a joining member at the URL it was added with.
    misses: u32,
    /// URLs of callers that the next survey includes.
    callers: BTreeSet<String>,
    /// Reason why this member takes no part for the rest of this start. Its cause need not stay in
    /// sight: the only witness of a lost disk may be down for a moment.
    withdrawal: Option<String>,
    rivalry: Option<Rivalry>,
}

impl Lifecycle {
    /// Continues from the content of the disk.
    pub fn new(options: Options, stored: Stored, replicated: Option<Replicated>) -> Self {
        let Stored { agreement, lineage, contacts, marks } = stored;
        // A lineage without data, or of another incarnation, is the rest of an abandoned attempt.
        let own = Lineage::of_member(options.id, agreement.incarnation);
        let is_current = replicated.is_some() && lineage.includes(&own);
        let mut lifecycle = Self {
            bootstrap: Bootstrap::new(options.id, options.listed.clone(), agreement),
            lineage: if is_current { lineage } else { own },
            contacts,
            marks,
            replicated: None,
            runs: false,
            surveys: 0,
            misses: 0,
            callers: BTreeSet::new(),
            withdrawal: None,
            rivalry: None,
            options,
        };
        if let Some(replicated) = replicated {
            lifecycle.observe(replicated);
        }
        lifecycle
    }

    /// Takes the present log and state. The driver calls this before any other method.
    pub fn observe(&mut self, replicated: Replicated) {
        self.lineage.adopt(&replicated.members);
        self.replicated = Some(replicated);
    }

    /// Handles an event.
    pub fn handle(&mut self, event: Event, effects: &mut Vec<Effect>) {
        match event {
            Event::Started => self.check_marks(effects),
            Event::Surveyed(survey) => self.decide(&survey, effects),
            Event::Declined(record, declined) => self.leave_record(&record, &declined, effects),
            Event::BindAnswered(url, answer) => self.finish_joining(&url, answer, effects),
            Event::Called(cluster_id, url) => {
                if self.cluster_id() == Some(cluster_id) && self.callers.len() < MAX_CONTACTS {
                    self.callers.insert(url);
                }
            }
            Event::Outdated(peer, known) => {
                if let Some(older_copy) = self.older_copy(peer, &known) {
                    self.withdraw(older_copy.to_string(), effects);
                }
            }
            Event::Contradicted(leader) => self.withdraw(advice::other_log(leader), effects),
            Event::Removed => self.leave(effects),
        }
    }

    fn decide(&mut self, survey: &Survey, effects: &mut Vec<Effect>) {
        self.surveys = self.surveys.saturating_add(1);
        if let Some(cluster_id) = self.cluster_id().filter(|_| self.needs_force()) {
            self.force(cluster_id, survey, effects);
        } else if self.marks.contains(&Mark::Removed) {
            effects.push(Effect::Leave);
        } else if let Some(founders) = self.founders() {
            self.found_by_majority(&founders, survey, effects);
        } else if self.replicated.is_some() {
            self.review_standing(survey, effects);
        } else if self.options.plan == Plan::Join {
            self.join(survey, effects);
        } else {
            self.found_unanimously(survey, effects);
        }
        self.callers.clear();
    }

    /// Returns why this member must neither take part in raft nor acknowledge anything, with a
    /// remedy. It still answers surveys, and clients can read its own copy.
    pub fn doubt(&self) -> Option<&str> {
        self.withdrawal.as_deref().or(self.rivalry.as_ref().map(|rivalry| rivalry.why.as_str()))
    }

    /// Returns whether a survey may change anything although streams to all peers are open.
    pub fn is_watchful(&self) -> bool {
        let is_listed = |url: &String| self.listed_urls().contains(url);
        !self.runs
            || self.doubt().is_some()
            || !self.contacts.is_empty()
            || !self.callers.iter().all(is_listed)
    }

    /// Returns the URLs that a survey has yet to ask. It is complete once there are none.
    pub fn to_ask(&self, survey: &Survey) -> BTreeSet<String> {
        let flags = self.bootstrap.others().into_iter().map(|(_, url)| url);
        let contacts = self.contacts.iter().map(|contact| contact.url.clone());
        let mut urls = self.listed_urls();
        urls.extend(flags.chain(contacts).chain(self.callers.iter().cloned()));
        for report in survey.running(self.cluster_id()) {
            urls.extend(report.members().members.iter().flat_map(Member::peer_urls));
        }
        // A report can end this member. So in a cluster with TLS it must come with a certificate.
        let listed = self.listed_urls();
        if !listed.is_empty() && listed.iter().all(|url| is_https(url)) {
            urls.retain(|url| is_https(url));
        }
        let own = self.own_urls();
        let open = urls.into_iter().filter(|url| !own.contains(url) && !survey.has_asked(url));
        open.take(survey.room()).collect()
    }

    /// Returns this member's answer to a survey.
    pub fn hello(&self) -> FoundingHello {
        let mut hello = self.bootstrap.hello();
        hello.lineage = self.lineage.to_string();
        if self.withdrawal.is_some() || !self.marks.is_empty() {
            hello.incarnation = 0;
        }
        if let Some(founders) = self.founders() {
            hello.members = Some(founders);
        } else if let Some(replicated) = &self.replicated {
            hello.cluster_id = replicated.cluster_id;
            hello.applied_index = replicated.applied_index;
            hello.members = Some(self.lineage.complete(&replicated.members));
            hello.peer_states = Some(proto::PeerStates::from(&*replicated.peer_states));
        }
        hello
    }

    /// Returns the members that the flags list, which unanimous founders compare.
    pub fn list(&self) -> FoundingRecord {
        self.bootstrap.list()
    }

    /// Returns the lineage that this member presents when it opens a stream.
    pub fn lineage(&self) -> &Lineage {
        &self.lineage
    }

    /// Returns whether a stream with this lineage may be read. Stores the lineage of a member first.
    pub fn admit(&mut self, theirs: &Lineage, is_member: bool, effects: &mut Vec<Effect>) -> bool {
        let fits = self.lineage.fits(theirs);
        if fits && is_member && self.lineage.merge(theirs) {
            effects.push(Effect::StoreLineage(self.lineage.clone()));
        }
        fits
    }

    /// Returns the URL that a member had at a unanimous founding.
    pub fn founding_url(&self, id: u64) -> Option<String> {
        let founders = &self.bootstrap.agreement().prepared.as_ref()?.founders;
        founders.iter().find(|founder| founder.id == id).map(|founder| founder.peer_url.clone())
    }

    /// Returns the URL of a member that the state does not list.
    pub fn contact_url(&self, id: u64) -> Option<String> {
        self.contacts.iter().find(|contact| contact.id == id).map(|contact| contact.url.clone())
    }

    /// Returns the founders, while this member waits for a majority of them. A member with restored
    /// data does so too, until it has its first entry.
    fn founders(&self) -> Option<Members> {
        match (&self.replicated, &self.options.plan) {
            _ if self.runs => None,
            (Some(Replicated { members, durable_state, .. }), _) => {
                let is_new = durable_state.last == FOUNDING_POSITION && !members.origin.is_empty();
                is_new.then(|| Members::clone(members))
            }
            (None, Plan::Majority(founders)) => Some(machine::with_origin(founders.clone(), &[])),
            (None, _) => None,
        }
    }

    /// Returns the id of this member's cluster, if it is known before the member belongs to it.
    fn cluster_id(&self) -> Option<u64> {
        match (&self.replicated, &self.options.plan) {
            (Some(replicated), _) => Some(replicated.cluster_id),
            (None, Plan::Majority(founders)) => Some(founders.cluster_id),
            (None, _) => None,
        }
    }

    fn identity(&self, cluster_id: u64) -> Identity {
        let incarnation = self.bootstrap.agreement().incarnation;
        Identity { cluster_id, member_id: self.options.id, incarnation }
    }

    fn members(&self) -> &[Member] {
        self.replicated.as_ref().map_or(&[], |replicated| &replicated.members.members)
    }

    /// Returns the peer URLs in the applied members.
    fn listed_urls(&self) -> BTreeSet<String> {
        self.members().iter().flat_map(Member::peer_urls).collect()
    }

    fn own_urls(&self) -> Vec<String> {
        let id = self.options.id;
        match self.members().iter().find(|member| member.id == id) {
            Some(own) => own.peer_urls(),
            None => {
                let own = self.options.listed.iter().filter(|entry| entry.id == id);
                own.map(|entry| entry.url.clone()).collect()
            }
        }
    }

    fn own_report(&self) -> Report {
        Report::new(self.hello(), None)
    }

    /// Adds contacts. The newest stay if there are too many.
    fn remember(&mut self, more: impl Iterator<Item = ClusterEntry>, effects: &mut Vec<Effect>) {
        let mut contacts = self.contacts.clone();
        for contact in more.take(MAX_CONTACTS) {
            if contacts.iter().all(|known| known.url != contact.url) {
                contacts.push(contact);
            }
        }
        contacts.drain(..contacts.len().saturating_sub(MAX_CONTACTS));
        self.set_contacts(contacts, effects);
    }

    fn set_contacts(&mut self, contacts: Vec<ClusterEntry>, effects: &mut Vec<Effect>) {
        if contacts != self.contacts {
            self.contacts.clone_from(&contacts);
            effects.push(Effect::StoreContacts(contacts));
        }
    }

    fn mark(&mut self, mark: Mark, effects: &mut Vec<Effect>) {
        if !self.marks.contains(&mark) {
            self.marks.retain(|present| discriminant(present) != discriminant(&mark));
            self.marks.insert(mark);
            effects.push(Effect::Mark(mark));
        }
    }

    fn withdraw(&mut self, why: String, effects: &mut Vec<Effect>) {
        if self.withdrawal.is_none() {
            effects.push(Effect::Warn(why.clone()));
            self.withdrawal = Some(why);
        }
    }

    fn run(&mut self, effects: &mut Vec<Effect>) {
        if !std::mem::replace(&mut self.runs, true) {
            effects.push(Effect::Run);
        }
    }

    /// Returns a new random number that is not 0.
    fn draw(&mut self) -> u64 {
        self.options.seed = self.options.seed.wrapping_add(1);
        self.options.seed.max(1)
    }
}

/// Returns one entry for each peer URL of these members.
fn entries(members: &[Member]) -> impl Iterator<Item = ClusterEntry> {
    members.iter().flat_map(|member| {
        member.peer_urls().into_iter().map(|url| ClusterEntry { id: member.id, url })
    })
}
