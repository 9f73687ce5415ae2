//! Survey: the reports of all members that one member can reach, and the sides that they form.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::LazyLock,
};

use super::{Forks, Lineage};
use crate::{
    machine,
    proto::{FoundingHello, FoundingRecord, Member, Members},
    raftlog::{DurableState, TermHistory},
};

/// Maximum number of URLs in a survey, because each report can name further ones.
pub(super) const MAX_URLS: usize = 128;

/// Origin in the report of a real etcd. It is no hash, so no member of metastore is on that side.
const ETCD_ORIGIN: &[u8] = b"real etcd";

/// Answer of a member to a survey.
#[derive(Debug, Clone)]
pub struct Report {
    pub(super) hello: FoundingHello,
    /// Members that its flags list, if it was asked for them and its version reports them.
    pub(super) list: Option<FoundingRecord>,
    pub(super) lineage: Lineage,
    /// Empty, and so fitting any other, if its version reports none.
    pub(super) term_history: TermHistory,
}

impl Report {
    /// Reads an answer. Earlier versions send no lineage, so their bindings stand in for it.
    pub fn new(hello: FoundingHello, list: Option<FoundingRecord>) -> Self {
        let mut lineage = Lineage::parse(&hello.lineage).unwrap_or_default();
        if let Some(members) = &hello.members {
            lineage.adopt(members);
        }
        let term_history = TermHistory::decode(&hello.term_history).unwrap_or_default();
        Self { hello, list, lineage, term_history }
    }

    /// Makes a report for the real etcd at `url` that lists these members.
    pub fn of_etcd(url: &str, members: Members) -> Self {
        let own = members.members.iter().find(|member| member.has_peer_url(url));
        let hello = FoundingHello {
            member_id: own.map_or(0, |own| own.id),
            cluster_id: members.cluster_id,
            // An etcd never withdraws.
            incarnation: 1,
            members: Some(Members { origin: ETCD_ORIGIN.into(), ..members }),
            ..FoundingHello::default()
        };
        Self::new(hello, None)
    }

    pub(super) fn is_etcd(&self) -> bool {
        self.members().origin == ETCD_ORIGIN
    }

    pub(super) fn members(&self) -> &Members {
        static NONE: LazyLock<Members> = LazyLock::new(Members::default);
        self.hello.members.as_ref().unwrap_or(&NONE)
    }

    /// Returns whether the member takes no part, usually for the rest of its start.
    pub(super) fn has_withdrawn(&self) -> bool {
        self.hello.incarnation == 0
    }

    /// Returns whether the member has a state. One that joins has none until its first snapshot, and
    /// gives no vote until then.
    pub(super) fn has_state(&self) -> bool {
        self.hello.applied_index > 0 || self.is_etcd()
    }

    /// Returns whether the member belongs to no cluster, or has withdrawn from it.
    pub(super) fn has_no_part(&self) -> bool {
        self.hello.cluster_id == 0 || self.has_withdrawn()
    }

    /// Returns the incarnation that the member knows for an id. A full lineage lacks the newest.
    pub(super) fn incarnation_of(&self, id: u64) -> Option<u64> {
        let bound = machine::member(self.members(), id).map(|member| member.incarnation);
        self.lineage.incarnation(id).or(bound.filter(|bound| *bound != 0))
    }

    /// Returns the newest durable state that the member knows of a peer.
    pub(super) fn known_state_of(&self, peer: u64) -> Option<DurableState> {
        let known = &self.hello.peer_states.as_ref()?.members;
        known.iter().find(|state| state.id == peer).map(DurableState::from)
    }

    /// Returns whether the member's log has removed the member `id`. An interrupted force may have
    /// applied a removal that no quorum has committed, so a withdrawn member does not count.
    pub(super) fn has_removed(&self, id: u64) -> bool {
        !self.has_withdrawn() && self.members().removed_ids.contains(&id)
    }

    /// Returns whether the cluster was founded without data, and still has exactly its founders.
    pub(super) fn is_blank_founding(&self) -> bool {
        let as_listed = |member: &Member| Member {
            id: member.id,
            name: member.name.clone(),
            peer_url: member.peer_url.clone(),
            more_peer_urls: member.more_peer_urls.clone(),
            ..Member::default()
        };
        let Members { cluster_id, members, removed_ids, origin, .. } = self.members();
        let founders = Members {
            cluster_id: *cluster_id,
            members: members.iter().map(as_listed).collect(),
            removed_ids: removed_ids.clone(),
            ..Members::default()
        };
        machine::with_origin(founders, &[]).origin == origin
    }

    /// Returns whether flags with the cluster's token are likely to derive an id that it knows. A cluster
    /// without an origin has no token. One of a single member may come from a restore with any flags.
    pub(super) fn ids_show_token(&self) -> bool {
        self.lineage.has_origin() && self.members().members.len() > 1
    }

    /// Returns whether this member's side was forced from the other's, or in its place.
    pub(super) fn supersedes(&self, other: &Self) -> bool {
        self.lineage.shares_founding(&other.lineage)
            && Forks::of(self.members()).supersede(other.lineage.fork())
    }

    /// Returns whether nothing shows that the two have different logs.
    pub(super) fn fits(&self, other: &Self) -> bool {
        self.lineage.fits(&other.lineage)
            && (!self.term_history.diverges_from(&other.term_history)
                || mutant!(IgnoreOtherHistory))
    }

    /// Returns whether a leader has all entries that this member has committed, as far as that shows.
    pub(super) fn may_follow(&self, leader: &Self) -> bool {
        self.term_history.may_follow(&leader.term_history)
    }

    /// Returns whether a member with the same cluster id competes with `own`. An etcd whose list shares
    /// no URL with `own` does not: it is a new cluster on the machine of a founder that was removed.
    pub(super) fn is_rival_of(&self, own: &Self) -> bool {
        let is_unrelated = self.is_etcd()
            && (self.listed_urls().is_disjoint(&own.listed_urls()) || mutant!(IgnoreEtcd));
        !self.is_on_side_of(own) && !is_unrelated
    }

    pub(super) fn listed_urls(&self) -> BTreeSet<String> {
        self.members().members.iter().flat_map(Member::peer_urls).collect()
    }

    /// Returns whether one of the member's listed URLs is among these.
    pub(super) fn lists_any(&self, urls: &[String]) -> bool {
        self.members().members.iter().flat_map(Member::peer_urls).any(|url| urls.contains(&url))
    }

    /// Returns whether the member lists a URL for itself.
    pub(super) fn has_own_url(&self, url: &str) -> bool {
        let own = machine::member(self.members(), self.hello.member_id);
        own.is_some_and(|own| own.has_peer_url(url))
    }

    pub(super) fn is_on_side_of(&self, other: &Self) -> bool {
        self.hello.cluster_id == other.hello.cluster_id && self.fits(other)
    }
}

/// Reason why a URL gave no report.
#[derive(Debug, Clone)]
pub struct Unanswered {
    /// Description of the failure.
    pub why: String,
    /// Sign of life that came in place of the report.
    pub presence: Presence,
}

/// State of the process at a URL that gave no report.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Presence {
    /// Nothing shows that a member runs there.
    Absent,
    /// A process runs there, but one of the two does not accept the other's certificate.
    Untrusted,
    /// A member runs there that has no protocol in common with this one.
    Stranger,
}

/// Answers to one round of questions, by URL.
#[derive(Debug, Clone, Default)]
pub struct Survey {
    /// URLs at which the transport has last reached the peers. They may differ from the listed ones.
    pub(super) reached_urls: BTreeSet<String>,
    answers: BTreeMap<String, Result<Report, Unanswered>>,
    /// Description of a caller that has a valid certificate, but was refused for its address.
    pub(super) unproven_caller: Option<String>,
}

impl Survey {
    /// Begins a survey that includes the URLs at which the peers were last reached.
    pub fn new(reached_urls: BTreeSet<String>) -> Self {
        Self { reached_urls, ..Self::default() }
    }

    /// Adds the answer from a URL.
    pub fn add(&mut self, url: String, answer: Result<Report, Unanswered>) {
        self.answers.insert(url, answer);
    }

    /// Notes a caller whose address neither its certificate nor DNS has confirmed.
    pub fn note_unproven_caller(&mut self, description: String) {
        self.unproven_caller = Some(description);
    }

    pub(super) fn has_asked(&self, url: &str) -> bool {
        self.answers.contains_key(url)
    }

    /// Returns the number of URLs that may still be asked.
    pub(super) fn room(&self) -> usize {
        MAX_URLS.saturating_sub(self.answers.len())
    }

    pub(super) fn answer(&self, url: &str) -> Option<Result<&Report, &Unanswered>> {
        self.answers.get(url).map(Result::as_ref)
    }

    /// Returns why a URL has not led to the member that was expected there.
    pub(super) fn why_missed_at(&self, url: &str) -> &str {
        match self.answer(url) {
            Some(Err(failure)) => &failure.why,
            Some(Ok(report)) if report.hello.cluster_id == 0 => {
                "the process there is in no cluster"
            }
            Some(Ok(_)) => "that URL leads to this member, or to a third process",
            None => "not asked: the call came late, or this member lists only https URLs",
        }
    }

    /// Returns the report from a URL, if it comes from a member of a cluster that could be joined.
    pub(super) fn running_at(&self, url: &str) -> Option<&Report> {
        self.answer(url)?.ok().filter(|report| report.hello.cluster_id != 0 && !report.is_etcd())
    }

    /// Returns the URLs that gave no report, each with the reason.
    pub(super) fn unanswered(&self) -> impl Iterator<Item = (&String, &Unanswered)> {
        self.answers.iter().filter_map(|(url, answer)| Some((url, answer.as_ref().err()?)))
    }

    /// Returns the reports of the members of this cluster, or of any cluster.
    pub(super) fn running(&self, cluster_id: Option<u64>) -> impl Iterator<Item = &Report> + Clone {
        self.answers.values().flatten().filter(move |report| {
            report.hello.cluster_id != 0
                && cluster_id.is_none_or(|cluster_id| report.hello.cluster_id == cluster_id)
        })
    }

    /// Returns all reports, with their URLs.
    pub(super) fn reports(&self) -> impl Iterator<Item = (&String, &Report)> + Clone {
        self.answers.iter().filter_map(|(url, answer)| Some((url, answer.as_ref().ok()?)))
    }

    /// Returns the reports that fit this one.
    pub(super) fn side_of(&self, member: &Report) -> impl Iterator<Item = &Report> + Clone {
        self.running(None).filter(|report| report.is_on_side_of(member))
    }

    /// Returns the rivals with a quorum that the peers on this one's side have reached, each with that peer.
    pub(super) fn reported_rivals(&self, member: &Report) -> Vec<(Report, &Report)> {
        let rivals = self.side_of(member).filter_map(|peer| {
            Some((Report::new(peer.hello.rival.as_deref()?.clone(), None), peer))
        });
        rivals
            .filter(|(rival, _)| rival.is_rival_of(member) && !mutant!(IgnoreReportedRival))
            .collect()
    }

    /// Returns the members on this one's side that take themselves for the leader, with their URLs.
    pub(super) fn leaders_of(&self, member: &Report) -> impl Iterator<Item = (&String, &Report)> {
        self.reports().filter(|(_, report)| report.hello.is_leader && report.is_on_side_of(member))
    }

    /// Returns whether a majority of the voters on a member's side has answered, or is `asker`.
    ///
    /// Members that doubt because of a rival count too. Otherwise two sides that have stopped for
    /// each other would both go on again. Members without a state have no vote, and do not count.
    pub(super) fn has_quorum(&self, member: &Report, asker: Option<&Report>) -> bool {
        self.has_majority(member, asker, Report::has_state)
    }

    /// Returns whether a member's side has a quorum, or a leader that gains one by sending its voters
    /// their first snapshot.
    pub(super) fn expects_quorum(&self, member: &Report) -> bool {
        let has_leader = self.leaders_of(member).next().is_some();
        self.has_majority(member, None, |report| has_leader || report.has_state())
    }

    fn has_majority(
        &self,
        member: &Report,
        asker: Option<&Report>,
        counts: impl Fn(&Report) -> bool,
    ) -> bool {
        let side = self.side_of(member).chain(asker);
        let Some(newest) = side.clone().max_by_key(|report| report.hello.applied_index) else {
            return false;
        };
        let present = side.filter(|report| counts(report) && !report.has_withdrawn());
        newest
            .members()
            .has_majority(|voter| present.clone().any(|it| it.hello.member_id == voter.id))
    }
}
