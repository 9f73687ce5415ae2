//! Keeps a member that was restored or imported a second time from hiding the writes since the first.
//!
//! Its new data have the origin of the cluster that runs, so only a *witness* shows the repeat: a member
//! that knows it under another incarnation. A majority that is restored again is meant to replace the
//! cluster, and the witness must not block it. But a founder that starts late was restored only once, and
//! proves no such intent. So beside a witness, only members that the witness knew count for a founding.

use std::collections::BTreeMap;

use super::{MAX_CONTACTS, Report, Survey};
use crate::machine;

/// Witnesses that a restored founder has met in this start, by URL. They are remembered, because one may
/// be silent at the moment when a late founder appears.
#[derive(Debug, Clone, Default)]
pub(super) struct EarlierRestore(BTreeMap<String, Report>);

impl EarlierRestore {
    /// Adds the witnesses that a survey shows.
    pub fn learn(&mut self, own: &Report, survey: &Survey) {
        // Lineages are compared, because damaged data report nothing else. No late founder can follow
        // a forced peer, so that is no witness.
        let witnesses = survey.reports().filter(|(_, peer)| {
            peer.lineage.has_origin()
                && peer.lineage.shares_origin(&own.lineage)
                && peer.lineage.fork() == own.lineage.fork()
                && peer.hello.member_id != own.hello.member_id
                && is_restored_again(own, peer)
        });
        for (url, witness) in witnesses {
            if self.0.len() < MAX_CONTACTS {
                self.0.insert(url.clone(), witness.clone());
            }
        }
    }

    /// Returns the URL of a witness that knew too few of the agreeing founders to make a majority.
    pub fn witness_to_await(&self, own: &Report, survey: &Survey) -> Option<&str> {
        let reports = survey.reports().map(|(_, peer)| peer).chain([own]);
        let agreeing = reports.filter(|peer| {
            peer.members().origin == own.members().origin
                && peer.lineage.fits(&own.lineage)
                && !peer.has_withdrawn()
        });
        let voters = machine::conf_state(own.members()).voters;
        let is_outvoted = |witness: &Report| {
            let counting = agreeing
                .clone()
                .filter(|peer| is_restored_again(peer, witness) || mutant!(CountLateFounder));
            let counts = |id: &&u64| counting.clone().any(|peer| peer.hello.member_id == **id);
            voters.iter().filter(counts).count() > voters.len() / 2
        };
        self.0.iter().find(|(_, witness)| !is_outvoted(witness)).map(|(url, _)| url.as_str())
    }
}

/// Returns whether a witness knows that a founder has had other data.
fn is_restored_again(founder: &Report, witness: &Report) -> bool {
    let known = witness.incarnation_of(founder.hello.member_id);
    known.is_some_and(|known| known != founder.hello.incarnation)
}
