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
//! Older copies that have gone on keep their lineage, so the [`TermHistory`] must fit too.
//! Members of a real etcd form a side of their own.
//!
//! Calls may work in one direction only. So a side that outranks a rival also *notifies* it, and a
//! member in doubt names the rival to the others of its side.
//!
//! # Rules
//!
//! 1. Two rivals that can talk never both acknowledge writes. One that is outranked stops, and for
//!    good if it reaches the winner. If neither is, both stop until an operator stops one.
//! 2. A side without a quorum never ends or blocks a side that has one.
//! 3. A member in doubt keeps listening, and says why. Only a removal in its own side's log ends it
//!    for good. A start is refused only if the member has not taken part since, and stores nothing.
//! 4. No message advises giving up data that may be the only copy. Any copy can be forced.
//! 5. An interrupted start can be repeated with the same flags: effects are durable in their order.
//!
//! With `--auto-replace`, a member without usable data asks the leader for a place under a new id:
//!
//! 6. An identity whose data are lost never takes part again.
//! 7. A member is replaced only while a sound quorum runs without it, no other member is joining,
//!    and the applicant is the process at its URL.
//! 8. Data are set aside only once a quorum has all their committed entries, unless damage hides
//!    that. They are deleted only once further data are set aside, and the cluster has provably
//!    committed their whole log.
//! 9. Members found a cluster only if all listed ones are there, and none knows of a cluster. A founder
//!    without data completes a quorum only if all voters answer.

mod admission;
mod advice;
mod bootstrap;
mod earlier_cluster;
mod earlier_restore;
mod first_start;
mod forcing;
mod healing;
mod interface;
mod known_peers;
mod lineage;
mod listing;
mod notices;
mod standing;
mod survey;

use std::{collections::BTreeSet, mem::discriminant};

#[cfg(doc)]
use crate::raftlog::TermHistory;
use crate::{
    config::{ClusterEntry, is_https},
    machine,
    proto::{self, FoundingHello, FoundingRecord, Identity, Member, Members},
    raftlog::{FOUNDING_POSITION, PeerStates},
};

pub use admission::{ASSIGNED_IDS, AdmissionStep, Admissions, Evidence};
pub(crate) use advice::{DAMAGED_PEER, ETCD_PEER};
pub use forcing::forced_members;
pub use healing::{Applicant, Damage, SetAsideCopy};
pub use interface::{Effect, Event, Mark, Options, Plan, Replicated, Stored};
pub use lineage::{Forks, Lineage};
pub use listing::{IdSearch, Listing};
pub use survey::{Presence, Report, Survey, Unanswered};

use bootstrap::Bootstrap;
use earlier_cluster::EarlierCluster;
use earlier_restore::EarlierRestore;
use known_peers::KnownPeers;
use notices::RivalNotice;
use standing::Rivalry;

/// Maximum number of contacts, of calling allies, and of other callers. Anybody at the peer port can add one.
const MAX_CONTACTS: usize = 32;

/// Decides whether and when a member takes part in a cluster.
#[derive(Debug, Clone)]
pub struct Lifecycle {
    options: Options,
    /// Holds the agreement, also of members that never use its protocol.
    bootstrap: Bootstrap,
    lineage: Lineage,
    contacts: Vec<ClusterEntry>,
    /// Used only while this member belongs to no cluster.
    known_peers: KnownPeers,
    marks: BTreeSet<Mark>,
    /// `None` until this member belongs to a cluster.
    replicated: Option<Replicated>,
    /// Whether [`Effect::Run`] was returned. Then `replicated` is set before the next event.
    runs: bool,
    /// Number of surveys in this start.
    surveys: u32,
    /// Number of surveys in a row that did not find a joining member at the URL it was added with.
    misses: u32,
    /// URLs that the next survey includes: those of callers, and of rivals that a peer has named.
    callers: BTreeSet<String>,
    /// Those of `callers` that are of this side, and want to run raft with this member while it awaits
    /// its force, each with its id.
    calling_allies: BTreeSet<(u64, String)>,
    /// Whether [`Event::CallersAwaited`] is still to come.
    awaits_callers: bool,
    /// Whether this member lets another one force first.
    defers_force: bool,
    /// Reason why this member takes no part for the rest of this start. Its cause need not stay in
    /// sight: the only witness of a lost disk may be down for a moment.
    withdrawal: Option<String>,
    /// Other data for which an empty founder has withdrawn, until it has seen its side with a quorum.
    met_data: Option<String>,
    /// Empty unless this member is a founder without data.
    earlier_cluster: EarlierCluster,
    /// Empty unless this member is a founder with restored data.
    earlier_restore: EarlierRestore,
    /// Whether this member has founded its cluster in this start, beside a quorum that ran already.
    is_late_founder: bool,
    rivalry: Option<Rivalry>,
    notice: Option<RivalNotice>,
    /// Report of an equal rival in the last survey. Never one from a peer's report, or the members of a
    /// side would keep each other in doubt after the rival has stopped.
    reached_rival: Option<Box<FoundingHello>>,
    /// States of this member that peers have named in refusals since the last survey, by the peer's
    /// id. Earlier versions leave them out of their reports.
    refusals: PeerStates,
    /// Whether the last survey has found a member of any cluster.
    sees_cluster: bool,
    /// Data that are set aside; `None` until this member is about to add to them.
    copies: Option<Vec<SetAsideCopy>>,
    /// Random number by which others recognize this process at its URL.
    ticket: u64,
    /// Whether the data are an older copy, or those of a removed member that is to come back.
    is_outdated: bool,
    /// Whether this member has had a leader in this start.
    has_served: bool,
    /// Report of the leader that this member has last asked for admission in this start.
    asked: Option<Report>,
}

impl Lifecycle {
    /// Continues from the content of the disk.
    pub fn new(mut options: Options, stored: Stored, replicated: Option<Replicated>) -> Self {
        let Stored { agreement, lineage, contacts, marks } = stored;
        let known_peers = KnownPeers::new(&options, &contacts);
        // Contacts and damage are both proof that a cluster exists.
        let knows_cluster = |it: &Applicant| it.damage.is_some() || !contacts.is_empty();
        if options.applicant.as_ref().is_some_and(knows_cluster) {
            options.plan = Plan::Join;
        }
        // A lineage without data, or of another incarnation, is the rest of an abandoned attempt.
        let own = Lineage::of_member(options.id, agreement.incarnation);
        let is_current = replicated.is_some() && lineage.includes(&own);
        let mut lifecycle = Self {
            bootstrap: Bootstrap::new(options.id, options.listed.clone(), agreement),
            lineage: if is_current { lineage } else { own },
            contacts,
            known_peers,
            marks,
            replicated: None,
            runs: false,
            surveys: 0,
            misses: 0,
            callers: BTreeSet::new(),
            calling_allies: BTreeSet::new(),
            awaits_callers: true,
            defers_force: false,
            withdrawal: None,
            met_data: None,
            earlier_cluster: EarlierCluster::default(),
            earlier_restore: EarlierRestore::default(),
            is_late_founder: false,
            rivalry: None,
            notice: None,
            reached_rival: None,
            refusals: PeerStates::default(),
            sees_cluster: false,
            copies: None,
            ticket: options.seed.max(1),
            is_outdated: false,
            has_served: false,
            asked: None,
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
        self.has_served |= replicated.has_leader;
        self.replicated = Some(replicated);
    }

    /// Handles an event.
    pub fn handle(&mut self, event: Event, effects: &mut Vec<Effect>) {
        match event {
            Event::Started => self.check_marks(effects),
            Event::Surveyed(survey) => self.decide(&survey, effects),
            Event::Declined(record, declined) => self.leave_record(&record, &declined, effects),
            Event::BindAnswered(url, answer) => self.finish_joining(&url, answer, effects),
            Event::AdmissionAnswered(answer) => self.take_admission(answer, effects),
            Event::CopiesRead(copies) => self.copies = Some(copies),
            Event::Called(cluster_id, url, sender) => self.note_caller(cluster_id, url, sender),
            Event::CallersAwaited => self.awaits_callers = false,
            // The peer may be a rival, whose memory does not count. The next survey shows that.
            Event::Outdated(peer, known) => _ = self.refusals.learn(peer, &known),
            Event::Notified(sender, address) => self.keep_notice(&sender, &address),
            Event::NoticePeriodEnded => self.age_notice(),
            Event::Removed => self.leave(effects),
        }
    }

    /// Adds a URL to the next survey.
    fn note_caller(&mut self, cluster_id: u64, url: String, sender: Option<(u64, Lineage)>) {
        let has_own_id = self.cluster_id() == Some(cluster_id);
        // Neither a member that heals nor a founder that waits can know which id its cluster has.
        let is_of_interest = has_own_id || self.heals() || self.founders().is_some();
        let ally = sender.filter(|(_, lineage)| has_own_id && self.lineage.fits(lineage));
        // Allies have their own limit, so that other callers cannot hide a majority from a force.
        if let Some((id, _)) = ally
            && self.needs_force()
            && self.calling_allies.len() < MAX_CONTACTS
        {
            self.calling_allies.insert((id, url.clone()));
            self.callers.insert(url);
        } else if is_of_interest && self.callers.len() < MAX_CONTACTS {
            self.callers.insert(url);
        }
    }

    fn decide(&mut self, survey: &Survey, effects: &mut Vec<Effect>) {
        self.surveys = self.surveys.saturating_add(1);
        self.reached_rival = None;
        self.sees_cluster = survey.running(None).next().is_some();
        if self.replicated.is_none() {
            self.known_peers.learn(survey);
        }
        if let Some(cluster_id) = self.cluster_id().filter(|_| self.needs_force()) {
            self.force(cluster_id, survey, effects);
        } else if self.is_homeless() {
            if self.keeps_id(survey, effects) {
                self.follow_plan(survey, effects);
            }
        } else {
            self.follow_plan(survey, effects);
            self.heal(survey, effects);
        }
        self.refusals = PeerStates::default();
        // A caller may be the only way to the cluster of a member without data, or with stale ones.
        if !self.is_homeless() && !self.needs_force() {
            self.callers.clear();
            self.calling_allies.clear();
        }
    }

    /// Founds, joins, or reviews the standing of a member with data.
    fn follow_plan(&mut self, survey: &Survey, effects: &mut Vec<Effect>) {
        if self.marks.contains(&Mark::Removed) {
            self.leave(effects);
        } else if let Some(founders) = self.founders() {
            self.found_by_majority(&founders, survey, effects);
        } else if self.replicated.is_some() {
            self.review_standing(survey, effects);
        } else if self.options.plan == Plan::Join {
            self.join(survey, effects);
        } else {
            self.found_unanimously(survey, effects);
        }
    }

    /// Returns why this member must neither take part in raft nor acknowledge anything, with a
    /// remedy. It still answers surveys, and clients can read its own copy.
    pub fn doubt(&self) -> Option<&str> {
        self.why_withdrawn().or(self.rivalry.as_ref().map(|rivalry| rivalry.why.as_str()))
    }

    /// Returns why this member must count for no quorum and no founding.
    fn why_withdrawn(&self) -> Option<&str> {
        self.withdrawal.as_deref().or(self.earlier_cluster.warning())
    }

    /// Returns whether this member joins, is late, or may be outside of a cluster that exists. Only a
    /// survey tells a wiped or added member with the flags of a founder from a real one.
    pub fn is_outsider(&self) -> bool {
        let knows_cluster = self.sees_cluster || self.why_withdrawn().is_some();
        let may_be_outside = self.replicated.is_none() && (self.surveys == 0 || knows_cluster);
        self.options.plan == Plan::Join || self.is_late_founder || may_be_outside
    }

    /// Returns whether a survey may change anything although streams to all peers are open.
    pub fn is_watchful(&self) -> bool {
        let is_listed = |url: &String| self.listed_urls().contains(url);
        !self.runs
            || self.doubt().is_some()
            || self.notice.is_some()
            || self.wants_admission()
            || !self.contacts.is_empty()
            || !self.callers.iter().all(is_listed)
    }

    /// Returns the URLs that a survey has yet to ask. It is complete once there are none.
    pub fn to_ask(&self, survey: &Survey) -> BTreeSet<String> {
        let flags = self.bootstrap.others().into_iter().map(|(_, url)| url);
        let contacts = self.contacts.iter().map(|contact| contact.url.clone());
        let mut urls = self.listed_urls();
        urls.extend(flags.chain(contacts).chain(self.callers.iter().cloned()));
        for report in survey.running(self.cluster_id().filter(|_| !self.heals())) {
            urls.extend(report.listed_urls());
        }
        // A copy of a disk or of flags runs elsewhere, and its original may answer at the own URLs.
        let own = self.own_urls();
        if self.needs_force() || self.taken_url(survey).is_some() {
            urls.extend(own);
        } else {
            urls.retain(|url| !own.contains(url));
        }
        // A report can end this member. So in a cluster with TLS it must come with a certificate.
        let listed = match &self.options.applicant {
            Some(applicant) if self.is_homeless() => applicant.peer_urls.iter().cloned().collect(),
            _ => self.listed_urls(),
        };
        if !listed.is_empty() && listed.iter().all(|url| is_https(url)) {
            urls.retain(|url| is_https(url));
        }
        // Streams use these URLs already, whatever their scheme.
        urls.extend(survey.reached_urls.iter().cloned());
        urls.into_iter().filter(|url| !survey.has_asked(url)).take(survey.room()).collect()
    }

    /// Returns this member's answer to a survey.
    pub fn hello(&self) -> FoundingHello {
        let mut hello = self.bootstrap.hello();
        // Damaged data may be the only ones that know a wiped founder from a late one.
        hello.lineage = self.damage().map_or(&self.lineage, |damage| &damage.lineage).to_string();
        // A member that awaits its force must complete no quorum, or a rival would yield to its side.
        if self.why_withdrawn().is_some() || !self.marks.is_empty() || self.needs_force() {
            hello.incarnation = 0;
        }
        if self.wants_admission() {
            hello.ticket = self.ticket;
        }
        hello.has_damaged_data = self.damage().is_some();
        if self.claims_turn() {
            hello.force_claim = self.ticket;
        }
        if let Some(founders) = self.founders() {
            hello.members = Some(founders);
        } else if let Some(replicated) = &self.replicated {
            hello.cluster_id = replicated.cluster_id;
            hello.applied_index = replicated.applied_index;
            hello.members = Some(self.lineage.complete(&replicated.members));
            hello.peer_states = Some(proto::PeerStates::from(&*replicated.peer_states));
            hello.term_history = replicated.term_history.encode(0);
            hello.rival.clone_from(&self.reached_rival);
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
        if fits && is_member && !mutant!(ForgetStreamLineage) && self.lineage.merge(theirs) {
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
            None => self.options.own_urls().into_iter().collect(),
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

    /// Withdraws, and keeps an earlier reason.
    fn withdraw(&mut self, why: String, effects: &mut Vec<Effect>) {
        if self.withdrawal.is_none() {
            self.withdraw_anew(why, effects);
        }
    }

    /// Withdraws for a reason that outdates the remedy of any earlier one.
    fn withdraw_anew(&mut self, why: String, effects: &mut Vec<Effect>) {
        if self.withdrawal.as_ref() != Some(&why) {
            effects.push(Effect::Warn(why.clone()));
            self.withdrawal = Some(why);
        }
    }

    fn run(&mut self, effects: &mut Vec<Effect>) {
        if !std::mem::replace(&mut self.runs, true) {
            if self.heals() {
                // It tells whose data these are, should they be damaged.
                effects.push(Effect::StoreLineage(self.lineage.clone()));
            }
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
