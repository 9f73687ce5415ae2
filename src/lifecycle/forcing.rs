//! `--force-new-cluster`: makes this member the only one, without asking a quorum.
//!
//! The forced cluster keeps its ids and gets new [`Forks`]. So the former members are its rivals,
//! not members that its log has removed: they stop, keep their data, and can be forced in turn.
//!
//! Forces that overlap take turns, by the one-bit mutual exclusion of Burns and Lamport. A member goes
//! ahead only if it has reported a *claim* for a whole survey, and found no other. So of two that reach
//! each other, the later one sees the forced cluster of the first, and takes another cluster id.

use std::collections::BTreeSet;

use super::{
    Effect, Forks, Lifecycle, Mark, Presence, Report, Survey, Unanswered, advice, entries,
};
use crate::{
    error::Fatal,
    machine,
    proto::{Identity, Member, Members},
};

impl Lifecycle {
    /// Returns whether a force is due. For a member that is alone already the flag means nothing,
    /// because it is often left on.
    pub fn needs_force(&self) -> bool {
        let is_alone = matches!(self.members(), [only] if only.id == self.options.id);
        let is_interrupted = self.marks.contains(&Mark::Forcing) && !mutant!(AbandonForce);
        let is_asked = self.options.force && self.replicated.is_some() && !self.runs;
        is_asked && (!is_alone || is_interrupted)
    }

    /// Returns whether an answer shows no other process at a peer's URL. A wrong name may lead a member
    /// that awaits its force to itself.
    pub fn shows_no_peer(&self, url: &str, answer: &Result<Report, Unanswered>) -> bool {
        match answer {
            Ok(report) => {
                is_self(report, &self.own_report()) && self.own_urls().iter().all(|own| own != url)
            }
            Err(failure) => failure.presence == Presence::Absent,
        }
    }

    /// Returns whether this member claims the turn to force. That changes only between its surveys.
    pub(super) fn claims_turn(&self) -> bool {
        self.needs_force() && !self.awaits_callers && !self.defers_force
    }

    /// Returns whether the turn is this member's. Defers to a claim of higher rank, so that one remains.
    fn take_turn(&mut self, own: &Report, survey: &Survey, effects: &mut Vec<Effect>) -> bool {
        let has_claimed = self.claims_turn();
        let rank = |peer: &Report| (peer.hello.applied_index, peer.hello.force_claim);
        let own_rank = (own.hello.applied_index, self.ticket);
        let is_claimant = |peer: &&Report| ![0, self.ticket].contains(&peer.hello.force_claim);
        let claimants = survey.running(self.cluster_id()).filter(is_claimant);
        let highest = claimants.max_by_key(|peer| rank(peer));
        self.defers_force = highest.is_some_and(|peer| rank(peer) > own_rank);
        effects.extend(highest.map(|peer| Effect::Wait(advice::awaiting_other_force(peer))));
        // A claimant of lower rank may have asked before this claim began, and then it goes ahead.
        has_claimed && mutant!(OvertakeLowerClaim, highest.is_none(), !self.defers_force)
    }

    /// Returns the URLs at which members of this side may run. Flags and contacts do not count, because
    /// they name machines that may have a new use. The own URLs may lead back here, through a proxy.
    fn present_peer_urls(&self, own: &Report, survey: &Survey) -> BTreeSet<String> {
        let listed = survey.side_of(own).chain([own]).flat_map(Report::listed_urls);
        let own_urls = self.own_urls();
        let in_use = self.callers.iter().chain(&survey.reached_urls).cloned();
        listed.chain(in_use).filter(|url| !own_urls.contains(url)).collect()
    }

    /// Returns why the force must not go ahead, if a member of this side may run where it cannot be asked.
    /// One such process is enough: it may have a quorum with members that were added since.
    fn hidden_member(&self, own: &Report, survey: &Survey) -> Option<Fatal> {
        // A refusal comes first, because it names the cause even if that process has called too.
        let peer_urls = self.present_peer_urls(own, survey);
        let mut refused = survey.unanswered().filter(|(_, failure)| {
            failure.presence != Presence::Absent && !mutant!(ForceBesideHiddenMember)
        });
        if let Some((url, failure)) = refused.find(|(url, _)| peer_urls.contains(*url)) {
            return Some(advice::force_beside_hidden_member(url, &failure.why));
        }
        // A firewall or a lookup may fail in one direction, and a wrong name may lead to another member.
        // A rival's call does not count, because a force must be able to correct a mistaken one.
        let mut allies = self.calling_allies.iter().filter(|_| !mutant!(ForceBesideCaller));
        if let Some((id, url)) = allies.find(|(id, url)| !has_answered(*id, url, own, survey)) {
            return Some(advice::force_beside_caller(*id, url, survey.why_missed_at(url)));
        }
        // This caller could not show its side. It need not be at a listed URL, nor have a listed name.
        let unproven = survey.unproven_caller.as_deref();
        let unproven = unproven.filter(|_| !mutant!(ForceBesideUnprovenCaller));
        unproven.map(advice::force_beside_unproven_caller)
    }

    /// Returns a warning for each peer that the force takes for stopped.
    fn stopped_peers(&self, survey: &Survey) -> impl Iterator<Item = Effect> {
        let peers = self.members().iter().filter(|member| member.id != self.options.id);
        let has_report =
            |id| survey.running(self.cluster_id()).any(|peer| peer.hello.member_id == id);
        let stopped = peers.filter(move |peer| !has_report(peer.id));
        stopped.map(|peer| {
            Effect::Warn(advice::stopped_peer(peer, survey.why_missed_at(&peer.peer_url)))
        })
    }

    /// Forces a cluster, unless the member's own side works, or may work where it cannot be asked.
    pub(super) fn force(&mut self, cluster_id: u64, survey: &Survey, effects: &mut Vec<Effect>) {
        let own = self.own_report();
        let id = self.options.id;
        if self.members().is_empty() {
            return effects.push(Effect::Refuse(advice::force_without_data(id)));
        }
        // A stale member may know no present URL of the majority, which keeps calling it.
        if self.awaits_callers {
            return;
        }
        let peers = survey.running(Some(cluster_id)).filter(|report| !is_self(report, &own));
        let mut working = peers.clone().filter(|peer| survey.expects_quorum(peer));
        let is_own_side = |peer: &&Report| {
            (peer.fits(&own) && !peer.has_removed(id)) || mutant!(RefuseForceBesideRival)
        };
        if let Some(peer) = working.clone().find(is_own_side) {
            return effects.push(Effect::Refuse(advice::force_beside_quorum(peer)));
        }
        if let Some(refusal) = self.hidden_member(&own, survey) {
            return effects.push(Effect::Refuse(refusal));
        }
        if !self.take_turn(&own, survey, effects) {
            return;
        }
        effects.extend(self.stopped_peers(survey));

        // A rival that works keeps the cluster id, so that reading a copy never stops a cluster in
        // use. Every JSON reader can represent 53 bits without rounding.
        let new_cluster_id = working.next().map(|_| (self.draw() >> 11).max(1));
        let identity = self.identity(new_cluster_id.unwrap_or(cluster_id));
        let new_fork = self.draw();
        let marked = self.marks.iter().filter_map(|mark| match mark {
            Mark::Superseded(fork) => Some(*fork),
            _ => None,
        });
        let seen = marked.chain(peers.map(|peer| peer.lineage.fork()));
        let forks = Forks::of(own.members()).after(new_fork, seen);

        let former: Vec<_> = entries(self.members()).filter(|entry| entry.id != id).collect();
        self.mark(Mark::Forcing, effects);
        self.remember(former.into_iter(), effects);
        let forced = forced_members(own.members(), &identity, "", &forks);
        // The lineage comes first. With its former one, a member whose forced data are damaged would
        // take the former members for its side. Data that can be read correct the lineage's fork.
        self.store_lineage(&forced, effects);
        effects.push(Effect::Force(identity, forks));
        // `Forcing` is the greatest mark, so it goes last.
        effects.extend(std::mem::take(&mut self.marks).into_iter().map(Effect::Unmark));
        self.run(effects);
        effects.push(Effect::Warn(advice::forced(new_cluster_id)));
    }
}

/// Returns whether a report is that of the member that awaits its force. The original of a copied disk
/// has its id too, but takes part.
fn is_self(report: &Report, own: &Report) -> bool {
    report.hello.member_id == own.hello.member_id && report.has_withdrawn()
}

/// Returns whether the member `id`, which has called from `url`, has answered there or at another of its
/// URLs. The id alone does not tell it from a copy of its disk, nor the URL from another member.
fn has_answered(id: u64, url: &str, own: &Report, survey: &Survey) -> bool {
    let has_ids = |peer: &&Report| {
        peer.hello.cluster_id == own.hello.cluster_id && peer.hello.member_id == id
    };
    // A member in doubt has withdrawn, but still calls.
    let is_there = survey.running_at(url).filter(has_ids).is_some_and(|peer| !is_self(peer, own));
    // A copy that awaits its own force lists the same URLs, and has withdrawn.
    let mut elsewhere = survey.side_of(own).filter(has_ids).filter(|peer| !peer.has_withdrawn());
    is_there || elsewhere.any(|peer| peer.has_own_url(url))
}

/// Returns the members after a force: only this one, as a voter. `peer_url` is its URL if its log
/// has removed it.
pub fn forced_members(members: &Members, own: &Identity, peer_url: &str, forks: &Forks) -> Members {
    let id = own.member_id;
    let unlisted = || Member { id, peer_url: peer_url.to_owned(), ..Member::default() };
    let survivor = Member {
        incarnation: own.incarnation,
        learner: false,
        promote_when_caught_up: false,
        ..machine::member(members, id).cloned().unwrap_or_else(unlisted)
    };
    let mut removed_ids = members.removed_ids.clone();
    removed_ids.extend(members.members.iter().map(|member| member.id));
    removed_ids.retain(|removed| *removed != id);
    removed_ids.sort_unstable();
    let origin = forks.append_to(&members.origin);
    Members {
        cluster_id: own.cluster_id,
        members: vec![survivor],
        removed_ids,
        origin,
        ..members.clone()
    }
}
