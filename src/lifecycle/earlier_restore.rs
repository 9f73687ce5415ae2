//! Keeps a member that was restored or imported a second time from hiding the writes since the first.
//!
//! Its new data have the origin of the cluster that runs, so only a *witness* shows the repeat: a member
//! that knows it under another incarnation. A majority that is restored again is meant to replace the
//! cluster, and the witness must not block it. But a founder that starts late was restored only once, and
//! proves no such intent. So beside a witness, only members that the witness knew count for a founding.

use super::{Effect, Lifecycle, Report, Survey, advice};
use crate::{machine, proto::FoundingHello};

impl Lifecycle {
    /// Returns whether a founder with restored data must wait because of a witness. Remembers the witness
    /// for this start, because it may be silent at the moment when a late founder appears.
    pub(super) fn awaits_restored_majority(
        &mut self,
        own: &Report,
        survey: &Survey,
        effects: &mut Vec<Effect>,
    ) -> bool {
        // A force changes the origin. No late founder can follow such a peer, so it is no witness.
        let witnesses = survey.running(self.cluster_id()).filter(|peer| {
            peer.members().origin == own.members().origin && is_restored_again(own, peer)
        });
        let known = self.restore_witness.iter().chain(witnesses);
        self.restore_witness = known.max_by_key(|peer| peer.hello.applied_index).cloned();
        let Some(witness) = &self.restore_witness else { return false };

        let reports = survey.reports().map(|(_, peer)| peer).chain([own]);
        let agreeing = reports.filter(|peer| {
            peer.members().origin == own.members().origin
                && peer.lineage.fits(&own.lineage)
                && !peer.has_withdrawn()
                && (is_restored_again(peer, witness) || mutant!(CountLateFounder))
        });
        let has_agreed = |id: &&u64| agreeing.clone().any(|peer| peer.hello.member_id == **id);
        let voters = machine::conf_state(own.members()).voters;
        let must_wait = voters.iter().filter(has_agreed).count() <= voters.len() / 2;
        if must_wait {
            effects.push(Effect::Warn(advice::restored_again(self.options.id, witness)));
        }
        must_wait
    }
}

/// Returns whether a witness knows that a founder has had other data, or has no place in its cluster.
fn is_restored_again(founder: &Report, witness: &Report) -> bool {
    let FoundingHello { member_id, incarnation, .. } = founder.hello;
    witness.incarnation_of(member_id).is_some_and(|known| known != incarnation)
        || witness.has_removed(member_id)
}
