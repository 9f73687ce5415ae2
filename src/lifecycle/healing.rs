//! The applicant's side of `--auto-replace`: a member without usable data asks for a new place.
//!
//! It leaves its data as they are until a leader has [admitted](super::Admissions) it. By then a
//! quorum has removed its former id, and so holds every entry that was committed with that member's
//! help. The member then sets its data aside, stores its new id, and starts again to join.

use super::{
    ASSIGNED_IDS, Effect, Lifecycle, Lineage, Plan, Replicated, Report, Survey, advice, entries,
};
use crate::{
    machine,
    proto::{Admission, Application, Member},
    raftlog::{FOUNDING_POSITION, TermHistory},
};

/// Maximum number of copies that a member keeps aside. Only those that it cannot prove to be
/// dispensable add up.
const MAX_COPIES: usize = 3;

/// Settings of a member with `--auto-replace`.
#[derive(Debug, Clone)]
pub struct Applicant {
    /// Its name; empty with metastore's own command line.
    pub name: String,
    /// Its peer URLs, as in its flags.
    pub peer_urls: Vec<String>,
    /// Damage to its data, which are then not opened.
    pub damage: Option<Damage>,
}

/// Finding that a member's data cannot be used.
#[derive(Debug, Clone)]
pub struct Damage {
    /// Description of the damage.
    pub what: String,
    /// Lineage of the data; empty if that cannot be read either.
    pub lineage: Lineage,
}

/// Data that a member has set aside.
#[derive(Debug, Clone, PartialEq)]
pub struct SetAsideCopy {
    /// Name of their directory.
    pub name: String,
    /// Their lineage; empty if it is unknown.
    pub lineage: Lineage,
    /// History of their log, if that can be read whole. All entries count as committed, because a
    /// write is acknowledged before its commit index is stored.
    pub term_history: Option<TermHistory>,
}

impl SetAsideCopy {
    /// Returns whether a leader has provably committed every entry of this copy. The lineage alone
    /// does not prove that: older copies that form a quorum keep it, and lack writes.
    fn is_dispensable(&self, leader: &Report) -> bool {
        let is_continued = |log| leader.term_history.continues(log) || mutant!(DeleteOnlyCopy);
        leader.lineage.continues(&self.lineage)
            && self.term_history.as_ref().is_some_and(is_continued)
    }
}

impl Lifecycle {
    pub(super) fn heals(&self) -> bool {
        self.options.applicant.is_some()
    }

    /// Returns a member of a working cluster with another id that lists one of `urls`. Only URLs tell,
    /// because an id that the cluster has assigned is lost with the data. A force is meant to serve
    /// beside its former cluster, and gives its own an origin.
    pub(super) fn former_cluster<'a>(
        &self,
        urls: &[String],
        own: &Report,
        survey: &'a Survey,
    ) -> Option<&'a Report> {
        let lists_one =
            |peer: &Report| peer.members().members.iter().any(|it| urls.contains(&it.peer_url));
        let mut others = survey
            .running(None)
            .filter(|it| it.hello.cluster_id != own.hello.cluster_id && !it.is_etcd());
        let former = others.find(|peer| lists_one(peer) && survey.has_quorum(peer, None));
        former.filter(|_| self.heals() && own.members().origin.is_empty())
    }

    /// Returns whether a founder of this member's cluster has a former one. It has then lost its data,
    /// and has founded this cluster while it could not reach that one.
    pub(super) fn is_founded_by_accident(&self, own: &Report, survey: &Survey) -> bool {
        let cluster_id = Some(own.hello.cluster_id);
        let has_founded =
            |peer: &&Report| peer.hello.prepared.as_ref().map(machine::cluster_id) == cluster_id;
        let peers = survey.side_of(own).filter(has_founded);
        let founders = peers.filter_map(|it| machine::member(it.members(), it.hello.member_id));
        let mut urls: Vec<_> = founders.flat_map(Member::peer_urls).collect();
        if self.bootstrap.agreed_cluster_id() == cluster_id {
            urls.extend(self.own_urls());
        }
        self.former_cluster(&urls, own, survey).is_some()
    }

    /// Returns whether this member heals itself, and has no data that it can open.
    pub(super) fn is_homeless(&self) -> bool {
        self.heals() && self.replicated.is_none()
    }

    pub(super) fn damage(&self) -> Option<&Damage> {
        self.options.applicant.as_ref()?.damage.as_ref()
    }

    /// Returns whether this member wants a new place in its cluster.
    pub(super) fn wants_admission(&self) -> bool {
        let is_unfit = |it: &Replicated| self.is_outdated || it.is_marked_corrupt;
        self.heals() && self.replicated.as_ref().is_none_or(is_unfit)
    }

    /// Looks for the cluster of a member without usable data. Returns whether the member may go on to
    /// found or to join under its present id.
    pub(super) fn keeps_id(&mut self, survey: &Survey, effects: &mut Vec<Effect>) -> bool {
        let mut witnesses = self.witnesses(survey);
        // A leftover member is no obstacle while another side works.
        let has_quorum = witnesses.iter().any(|peer| survey.has_quorum(peer, None));
        witnesses.retain(|peer| !has_quorum || survey.has_quorum(peer, None));
        if self.damage().is_none() && witnesses.iter().any(|peer| self.is_expected(peer, survey)) {
            return true;
        }
        let Some(witness) = witnesses.first() else { return self.may_go_on_alone(effects) };
        // Its witness may be down at the next survey, but the cluster is known to exist.
        self.options.plan = Plan::Join;
        // A member without data withdraws only from a founding.
        self.withdrawal = None;
        self.met_data = None;
        self.earlier_cluster.forget();
        if !has_quorum {
            effects.push(Effect::Warn(advice::no_quorum_to_join(witness, survey, self.damage())));
        } else if let Some(rival) = witnesses.iter().find(|peer| !peer.is_on_side_of(witness)) {
            let why = self.with_remedy_for_contacts(advice::two_clusters(witness, rival));
            effects.push(Effect::Warn(why));
        } else {
            self.apply(witness, survey, effects);
        }
        false
    }

    /// Adds the way to get rid of stored contacts, which no change of the flags does.
    pub(super) fn with_remedy_for_contacts(&self, why: String) -> String {
        let has_applied = self.heals() && self.damage().is_none() && !self.contacts.is_empty();
        if has_applied { format!("{why}; {}", advice::HAS_APPLIED) } else { why }
    }

    /// Returns the reports of members whose cluster may be this member's: it lists them, or they
    /// have called it.
    fn witnesses<'a>(&self, survey: &'a Survey) -> Vec<&'a Report> {
        let reports = self.listed_reports(survey).into_iter().chain(self.caller_reports(survey));
        reports.map(|(_, peer)| peer).collect()
    }

    /// Returns whether a peer's side waits for this member under its present id and plan.
    fn is_expected(&self, peer: &Report, survey: &Survey) -> bool {
        let is_listed = machine::member(peer.members(), self.options.id).is_some();
        let fits_plan = match &self.options.plan {
            Plan::Join => true,
            Plan::Majority(founders) => {
                founders.cluster_id == peer.hello.cluster_id
                    && peer.lineage.fits(&self.own_report().lineage)
            }
            Plan::Unanimous => self.bootstrap.agreed_cluster_id() == Some(peer.hello.cluster_id),
        };
        is_listed && fits_plan && !self.is_known_otherwise(peer, survey)
    }

    /// Returns whether a member that has found no cluster may go on with its plan.
    fn may_go_on_alone(&self, effects: &mut Vec<Effect>) -> bool {
        if let Some(damage) = self.damage() {
            effects.push(Effect::Warn(advice::damaged_alone(damage)));
            return false;
        }
        self.options.plan == Plan::Join || !self.awaits_callers
    }

    /// Asks for a new place if this member's data are unfit, and its side works without it. Says how
    /// to recover if too many others have lost theirs.
    pub(super) fn heal(&mut self, survey: &Survey, effects: &mut Vec<Effect>) {
        if effects.iter().any(|effect| matches!(effect, Effect::Leave | Effect::Refuse(_))) {
            return;
        }
        let own = self.own_report();
        let working = survey.running(self.cluster_id()).filter(|it| survey.has_quorum(it, None));
        let side = working.max_by_key(|peer| peer.fits(&own));
        if let Some(side) = side.filter(|_| self.wants_admission()) {
            self.apply(side, survey, effects);
        } else if self.doubt().is_none() && has_lost_majority(&own, survey) {
            effects.push(Effect::Warn(advice::majority_lost()));
        }
    }

    /// Sends the application to the leader of a member's side.
    fn apply(&mut self, side: &Report, survey: &Survey, effects: &mut Vec<Effect>) {
        let Some(applicant) = &self.options.applicant else { return };
        let own = self.own_report();
        let is_parted = self.replicated.is_some() && !side.fits(&own);
        if is_parted || self.own_data().is_some_and(|lineage| !lineage.fits(&side.lineage)) {
            return effects.push(Effect::Warn(advice::unfit_rival(side)));
        }
        // A member that lags may fit this one and its rivals alike, so each leader is compared too.
        let leaders: Vec<_> =
            survey.leaders_of(side).filter(|(_, it)| own.may_follow(it)).collect();
        // Taking turns gets past a former leader that does not know of its successor yet.
        let Some((url, leader)) = leaders.get(self.surveys as usize % leaders.len().max(1)) else {
            return effects.push(Effect::Wait(advice::no_leader_to_ask()));
        };
        if self.own_data().is_some() {
            let Some(copies) = &self.copies else { return effects.push(Effect::ReadCopies) };
            if copies.iter().filter(|copy| !copy.is_dispensable(leader)).count() >= MAX_COPIES {
                return effects.push(Effect::Warn(advice::too_many_copies(MAX_COPIES)));
            }
        }
        let application = Application {
            member_id: self.lost_id(applicant, leader).unwrap_or(self.options.id),
            name: applicant.name.clone(),
            peer_urls: applicant.peer_urls.clone(),
            ticket: self.ticket,
        };
        // The leader first removes the former id, and from then on nobody calls here. So a member that knows
        // its cluster only by calls needs contacts, or it would found another after a crash. Other members
        // store none: contacts outlast a refusal, and operators correct only the flags.
        let is_current =
            |peer: &Report| peer.is_on_side_of(leader) && !leader.has_removed(peer.hello.member_id);
        let listed = self.listed_reports(survey);
        if self.is_homeless() && !listed.iter().any(|(_, peer)| is_current(peer)) {
            self.remember_side(mutant!(ApplyWithoutContacts, leader, &own), effects);
        }
        effects.push(Effect::AskForAdmission((*url).clone(), application));
        self.asked = Some(Report::clone(leader));
    }

    /// Returns the id that the cluster has assigned to this member's URL, if that was lost with the data.
    /// The id in the flags then only names a directory, and `member add` may have given it to another.
    fn lost_id(&self, applicant: &Applicant, leader: &Report) -> Option<u64> {
        let members = &leader.members().members;
        let listed = members.iter().find(|it| applicant.peer_urls.contains(&it.peer_url))?;
        (self.own_data().is_none() && ASSIGNED_IDS.contains(&listed.id)).then_some(listed.id)
    }

    /// Returns the lineage of this member's data, if it has any.
    fn own_data(&self) -> Option<&Lineage> {
        let opened = self.replicated.as_ref().map(|_| &self.lineage);
        opened.or(self.damage().map(|damage| &damage.lineage))
    }

    /// Takes the id that the cluster has assigned. The next survey repeats a failed application.
    pub(super) fn take_admission(
        &mut self,
        answer: Result<Admission, String>,
        effects: &mut Vec<Effect>,
    ) {
        let admitted = answer.and_then(|admission| {
            let members = admission.members.unwrap_or_default();
            let own = machine::member(&members, admission.member_id).cloned();
            own.map(|own| (own, members)).ok_or(admission.refusal)
        });
        let (own, members) = match admitted {
            Ok(admitted) => admitted,
            Err(why) => return effects.push(Effect::Warn(advice::not_admitted(&why))),
        };
        // The contacts come first: they keep a member whose data are gone from founding a cluster.
        self.contacts.clear();
        self.remember(entries(&members.members), effects);
        match self.own_data().cloned() {
            Some(lineage) => {
                for copy in self.copies.iter().flatten() {
                    if self.asked.as_ref().is_some_and(|leader| copy.is_dispensable(leader)) {
                        effects.push(Effect::DeleteCopy(copy.clone()));
                    } else {
                        effects.push(Effect::Warn(advice::copy_kept(&copy.name)));
                    }
                }
                effects.push(Effect::SetAside(lineage));
            }
            // Its promises to founders were given under its former id.
            None => {
                let incarnation = mutant!(KeepLostIdentity, self.draw(), own.incarnation);
                self.renew_as(incarnation, effects);
            }
        }
        effects.push(Effect::AssignId(own.id));
        effects.push(Effect::Restart(advice::admitted(self.options.id, own.id)));
    }
}

/// Returns whether so many voters ask for a new place that the rest can never be a quorum.
fn has_lost_majority(own: &Report, survey: &Survey) -> bool {
    let is_lost = |member: &Member| {
        let report = survey.answer(&member.peer_url).and_then(Result::ok);
        report.is_some_and(|report| report.hello.ticket != 0 && report.has_no_part())
    };
    // Founders that are about to follow the first have no data either.
    own.hello.applied_index > FOUNDING_POSITION.index
        && !own.members().has_majority(|voter| !is_lost(voter))
}
