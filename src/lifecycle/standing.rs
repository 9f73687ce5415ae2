//! Standing of a member with data: whether it may take part, must doubt itself, or was removed.

use super::{Effect, Lifecycle, Mark, Report, Survey, advice, entries};
use crate::error::Fatal;

/// Number of surveys in a row without a rival that end a doubt. A single answer may be lost.
const CALM_SURVEYS: u32 = 3;

/// Doubt that lasts as long as a rival has a quorum.
#[derive(Debug, Clone)]
pub(super) struct Rivalry {
    pub why: String,
    /// Number of surveys since the last one that showed the cause.
    calm_surveys: u32,
}

impl Lifecycle {
    /// Acts on what earlier starts have learned. A force overrides all of it.
    pub(super) fn check_marks(&mut self, effects: &mut Vec<Effect>) {
        let Some(replicated) = &self.replicated else {
            // The marks were about data that are gone.
            effects.extend(std::mem::take(&mut self.marks).into_iter().map(Effect::Unmark));
            return;
        };
        let id = self.options.id;
        if self.needs_force() {
            return;
        }
        // An interrupted force may have undone a removal, or applied one that no quorum has committed.
        if self.marks.contains(&Mark::Forcing) {
            effects.push(Effect::Refuse(advice::force_interrupted()));
        } else if self.marks.contains(&Mark::Removed)
            || replicated.members.removed_ids.contains(&id)
        {
            self.leave(effects);
        } else if let Some(mark) = self.marks.last() {
            self.withdraw(advice::outranked(&self.own_report(), *mark), effects);
        }
    }

    /// Ends a member that was removed. One that heals itself asks for a new place instead, unless
    /// an operator has removed it while it served.
    pub(super) fn leave(&mut self, effects: &mut Vec<Effect>) {
        self.mark(Mark::Removed, effects);
        if !self.heals() || (self.has_served && self.asked.is_none()) {
            return effects.push(Effect::Leave);
        }
        self.is_outdated = true;
        self.withdraw(advice::removed_and_applying(self.options.id), effects);
    }

    /// Decides whether this member may take part, and starts raft at the first call.
    pub(super) fn review_standing(&mut self, survey: &Survey, effects: &mut Vec<Effect>) {
        let own = self.own_report();
        let peers = survey.running(self.cluster_id());

        // Only its own side can remove a member: a rival's log is about another holder of the id.
        let is_own_side = |peer: &&Report| peer.is_on_side_of(&own) || mutant!(ObeyRivalsRemoval);
        if peers.clone().filter(is_own_side).any(|peer| peer.has_removed(self.options.id)) {
            return self.leave(effects);
        }
        if let Some(refusal) = self.check_older_copy(survey, effects) {
            return effects.push(Effect::Refuse(refusal));
        }
        let working = peers.filter(|peer| peer.is_rival_of(&own) && survey.has_quorum(peer, None));
        let accident = self.is_founded_by_accident(&own, survey).then_some(Mark::FoundedTwice);
        if let Some(mark) =
            working.clone().filter_map(|rival| outranking(rival, &own)).chain(accident).max()
        {
            // A force to read this copy must find the winner, or it would supersede it.
            working.for_each(|rival| self.remember_side(rival, effects));
            self.mark(mark, effects);
            self.withdraw_anew(advice::outranked(&own, mark), effects);
        }
        self.update_contacts(effects);
        if self.withdrawal.is_none() {
            self.review_rivals(&own, survey, effects);
        }
        self.run(effects);
        self.notify_rivals(&own, survey, effects);
        self.name_rivals(&own, survey, effects);
        // An older list has only former URLs, and would look like a change of this member's own.
        let is_ahead = |peer: &&Report| peer.hello.applied_index > own.hello.applied_index;
        let ahead = survey.side_of(&own).filter(is_ahead);
        effects.extend(ahead.map(|peer| Effect::Learn(peer.members().clone())));
    }

    /// Withdraws if a peer of its side knows that this member has had more on its disk: it could vote
    /// twice in a term, and lacks entries that it has confirmed. Returns a refusal instead if the member
    /// is only starting, does not heal itself, and its side works without it.
    pub(super) fn check_older_copy(
        &mut self,
        survey: &Survey,
        effects: &mut Vec<Effect>,
    ) -> Option<Fatal> {
        let own = self.own_report();
        let id = self.options.id;
        // This state was read after every report, so only a lost write can make it the older one.
        let present = self.replicated.as_ref()?.durable_state;
        let (witness, known) = survey.side_of(&own).find_map(|peer| {
            let refused = self.refusals.of(peer.hello.member_id).copied();
            let known = peer.known_state_of(id).or(refused)?;
            present.are_behind(&known).then_some((peer, known))
        })?;
        let older_copy = advice::older_copy(id, witness.hello.member_id, &present, &known);
        if !self.runs && !self.heals() && survey.has_quorum(witness, None) {
            return Some(older_copy);
        }
        self.is_outdated = true;
        let why = match self.options.applicant {
            Some(_) => advice::older_copy_and_applying(&older_copy),
            None => older_copy.to_string(),
        };
        self.withdraw(why, effects);
        None
    }

    /// Keeps the contacts to those that the applied members lack.
    fn update_contacts(&mut self, effects: &mut Vec<Effect>) {
        let listed = self.listed_urls();
        if listed.is_empty() {
            // Earlier versions stored no contacts when they joined.
            return self.remember(self.options.listed.clone().into_iter(), effects);
        }
        let unlisted = self.contacts.iter().filter(|contact| !listed.contains(&contact.url));
        self.set_contacts(unlisted.cloned().collect(), effects);
    }

    /// Adds the members that a peer lists, and this member does not, to the contacts.
    pub(super) fn remember_side(&mut self, peer: &Report, effects: &mut Vec<Effect>) {
        let listed = self.listed_urls();
        let unlisted = entries(&peer.members().members).filter(|it| !listed.contains(&it.url));
        self.remember(unlisted, effects);
    }

    /// Returns whether this member knows whom its side outranks. A joiner learns that from its first
    /// snapshot, which a doubt would stop. Until then it has no vote, so its doubt would stop no quorum.
    pub(super) fn can_rank_rivals(&self) -> bool {
        !self.members().is_empty()
    }

    /// Doubts while this member or a peer finds a rival with a quorum, unless this side outranks it.
    /// Also doubts while another working cluster lists this member, because its clients would read the
    /// wrong data here, and while a rival sends notices. Otherwise warns of what may keep this side from
    /// a quorum.
    fn review_rivals(&mut self, own: &Report, survey: &Survey, effects: &mut Vec<Effect>) {
        let reported = survey.reported_rivals(own);
        let mut rivals = survey.running(self.cluster_id()).filter(|peer| peer.is_rival_of(own));
        let has_quorum = survey.has_quorum(own, Some(own)) || mutant!(ServeBesideRival);
        let working =
            rivals.clone().filter(|it| survey.has_quorum(it, None) || mutant!(YieldWithoutQuorum));
        let reached = working.map(|rival| (rival, None));
        let reported = reported.iter().map(|(rival, reporter)| (rival, Some(*reporter)));
        let threat = reached.chain(reported).find(|(rival, _)| {
            self.can_rank_rivals()
                && !(has_quorum && (outranking(own, rival).is_some() || mutant!(ServeBesideRival)))
        });
        let former = self.former_cluster(&self.own_urls(), own, survey);
        let cause = threat
            .map(|(rival, reporter)| (rival, advice::rival_with_quorum(rival, own, reporter)))
            .or_else(|| former.map(|peer| (peer, advice::listed_elsewhere(peer, own))));
        if let Some((rival, _)) = cause {
            // The next start must find the rival before it serves.
            self.remember_side(rival, effects);
        }
        let notified = self.notice.as_ref().map(|notice| notice.why.clone());
        if let Some(why) = cause.map(|(_, why)| why).or(notified) {
            effects.push(Effect::Warn(why.clone()));
            self.rivalry = Some(Rivalry { why, calm_surveys: 0 });
        } else if let Some(rivalry) = &mut self.rivalry {
            rivalry.calm_surveys += 1;
            if rivalry.calm_surveys >= CALM_SURVEYS {
                self.rivalry = None;
                effects
                    .push(Effect::Wait("this member takes part in its cluster again".to_owned()));
            }
        } else if let Some(rival) = rivals.find(|rival| !rival.has_withdrawn()) {
            effects.push(Effect::Warn(advice::harmless_rival(rival, own)));
        } else if !has_quorum && !own.has_state() {
            effects.push(Effect::Warn(advice::no_vote_without_state()));
        }
    }
}

/// Returns the mark for the `loser` if the `winner` is surely the side that the operator wants. At
/// most one of two rivals outranks the other.
///
/// A force says so. And a cluster that still consists of its founders, who began without data, can
/// only have a quorum beside another one if those founders were wiped: it is the accident. A single
/// member does not prove that, because it may be a copy that somebody has forced or restored.
///
/// After older copies, the members prove nothing either: a copy may have been put back on purpose, and
/// may have served for long when leftovers of the larger cluster return.
pub(super) fn outranking(winner: &Report, loser: &Report) -> Option<Mark> {
    if winner.hello.cluster_id != loser.hello.cluster_id || winner.lineage.fits(&loser.lineage) {
        return None;
    }
    if winner.supersedes(loser) {
        return Some(Mark::Superseded(winner.lineage.fork()));
    }
    // An etcd does not tell its origin. While it has only the founders, it may be the accident itself.
    let may_be_blank = match winner.is_etcd() {
        true => winner.listed_urls() == loser.listed_urls(),
        false => winner.is_blank_founding(),
    };
    let is_established = !may_be_blank && winner.members().members.len() > 1;
    (is_established && loser.is_blank_founding()).then_some(Mark::FoundedTwice)
}
