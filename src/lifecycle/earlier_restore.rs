//! Keeps a member that was restored or imported a second time from hiding the writes since the first.
//!
//! Its new data have the origin of the cluster that runs, so only a *witness* shows the repeat: a member
//! that knows it under another incarnation. A majority that is restored again is meant to replace the
//! cluster, and the witness must not block it. But a founder that starts late was restored only once, and
//! proves no such intent. So beside a witness, only members that the witness knew count for a founding.

use std::collections::BTreeMap;

use super::{MAX_CONTACTS, Report, Survey};

/// Witnesses that a restored founder has met in this start, by URL. They are remembered, because one may
/// be silent at the moment when a late founder appears.
#[derive(Debug, Clone, Default)]
pub(super) struct EarlierRestore(BTreeMap<String, Report>);

impl EarlierRestore {
    /// Adds the witnesses that a survey shows.
    pub fn learn(&mut self, own: &Report, survey: &Survey) {
        // Lineages are compared, because damaged data report nothing else.
        let witnesses = survey.reports().filter(|(_, peer)| {
            peer.lineage.has_origin()
                && peer.lineage.shares_origin(&own.lineage)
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
        let is_outvoted = |witness: &Report| {
            let counting = agreeing
                .clone()
                .filter(|peer| is_restored_again(peer, witness) || mutant!(CountLateFounder));
            own.members()
                .has_majority(|voter| counting.clone().any(|it| it.hello.member_id == voter.id))
        };
        self.0.iter().find(|(_, witness)| !is_outvoted(witness)).map(|(url, _)| url.as_str())
    }
}

/// Returns whether a witness knows that a founder has had other data.
fn is_restored_again(founder: &Report, witness: &Report) -> bool {
    let known = witness.incarnation_of(founder.hello.member_id);
    known.is_some_and(|known| known != founder.hello.incarnation)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        machine,
        proto::{FoundingHello, Member, Members},
    };

    /// Returns the report of a member whose data know member 1 under this incarnation.
    fn report(member_id: u64, incarnation: u64) -> Report {
        let founders = Members { cluster_id: 7, ..Members::default() };
        let mut members = machine::with_origin(founders, b"restored");
        members.members.push(Member { id: 1, incarnation, ..Member::default() });
        let members = Some(members);
        Report::new(FoundingHello { member_id, incarnation, members, ..Default::default() }, None)
    }

    #[test]
    fn callers_cannot_make_a_founder_remember_witnesses_without_bound() {
        let own = report(1, 20);
        let mut earlier = EarlierRestore::default();
        for port in 0..2 * MAX_CONTACTS {
            let mut survey = Survey::default();
            survey.add(format!("http://caller:{port}"), Ok(report(2, 10)));
            earlier.learn(&own, &survey);
        }
        assert_eq!(earlier.0.len(), MAX_CONTACTS);
    }
}
