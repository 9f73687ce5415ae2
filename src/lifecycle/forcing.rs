//! `--force-new-cluster`: makes this member the only one, without asking a quorum.
//!
//! The forced cluster keeps its ids and gets a new [`Fork`]. So the former members are its rivals,
//! not members that its log has removed: they stop, keep their data, and can be forced in turn.

use super::{Effect, Fork, Lifecycle, Mark, Report, Survey, advice, entries};
use crate::{
    machine,
    proto::{Identity, Member, Members},
};

impl Lifecycle {
    /// Returns whether a force is due, and would change anything. The flag is often left on.
    pub(super) fn needs_force(&self) -> bool {
        self.options.force && !self.runs && (!self.is_alone() || !self.marks.is_empty())
    }

    fn is_alone(&self) -> bool {
        matches!(self.members(), [only] if only.id == self.options.id)
    }

    /// Forces a cluster, unless the member's own side works.
    pub(super) fn force(&mut self, cluster_id: u64, survey: &Survey, effects: &mut Vec<Effect>) {
        if self.members().is_empty() {
            return effects.push(Effect::Refuse(advice::force_without_data(self.options.id)));
        }
        // A member that is alone has been forced before, so its flag may have been left on.
        let is_repeated = self.marks.contains(&Mark::Forcing) && !mutant!(RefuseRepeatedForce);
        let is_meant = !self.is_alone() || is_repeated;
        let peers = survey.running(Some(cluster_id));
        let mut working = peers.clone().filter(|peer| survey.has_quorum(peer, None));
        let forbids = |peer: &&Report| peer.lineage.fits(&self.lineage) || !is_meant;
        if let Some(peer) =
            working.clone().find(|it| forbids(it) || mutant!(RefuseForceBesideRival))
        {
            return effects.push(Effect::Refuse(advice::force_beside_quorum(peer)));
        }

        // A force may correct another member's force, until that cluster has grown. Any other rival
        // keeps the cluster id, so that reading a copy never stops the cluster that is in use.
        let is_corrected = |rival: &Report| {
            rival.members().members.len() == 1 && rival.lineage.shares_founding(&self.lineage)
        };
        let is_aside = working.any(|rival| !is_corrected(rival));
        let newest = peers.map(|peer| peer.lineage.fork()).fold(self.lineage.fork(), Fork::max);
        let fork = newest.next(self.draw());
        // Every JSON reader can represent 53 bits without rounding.
        let cluster_id = if is_aside { (self.draw() >> 11).max(1) } else { cluster_id };
        let identity = self.identity(cluster_id);

        let former = entries(self.members()).filter(|entry| entry.id != identity.member_id);
        let former: Vec<_> = former.collect();
        self.mark(Mark::Forcing, effects);
        self.remember(former.into_iter(), effects);
        effects.push(Effect::Force(identity, fork));
        // `Forcing` is the greatest mark, so it goes last.
        effects.extend(std::mem::take(&mut self.marks).into_iter().map(Effect::Unmark));
        self.run(effects);
        effects.push(Effect::Warn(advice::forced(is_aside.then_some(identity.cluster_id))));
    }
}

/// Returns the members after a force: only this one, as a voter. `peer_url` is its URL if its log
/// has removed it.
pub fn forced_members(members: &Members, own: &Identity, peer_url: &str, fork: Fork) -> Members {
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
    let origin = fork.append_to(&members.origin);
    Members {
        cluster_id: own.cluster_id,
        members: vec![survivor],
        removed_ids,
        origin,
        ..members.clone()
    }
}
