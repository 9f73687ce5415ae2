//! Tells a founder without data whether its cluster already runs under another cluster id.
//!
//! The cluster id follows from all URLs in the flags of the first start. Flags that have since followed a
//! growth, a move or a replacement derive another one, so wiped members would found an empty store
//! beside their own cluster. A cluster counts as theirs if it shares both machines and the token with
//! the flags. Another token asks for a new cluster, as in etcd.
//!
//! The token is not stored, but a member id follows from it and from the member's first URLs. So
//! flags that derive no id which the cluster knows pass for those of a new one.
//!
//! A member with damaged data reports no cluster, only their lineage. It counts because it may have the
//! last copy. If that lineage proves the founder to be late and not wiped, it counts only until the
//! founder has a running member to follow.

use std::collections::BTreeMap;

use super::{MAX_CONTACTS, Report, Survey, advice, entries};
use crate::{
    machine,
    proto::{Member, Members},
};

/// Members of a founder's earlier cluster that it has seen in this start.
#[derive(Debug, Clone, Default)]
pub(super) struct EarlierCluster {
    /// Reason to wait, by the URL of such a member.
    warnings: BTreeMap<String, Warning>,
}

/// Reason to wait for one member.
#[derive(Debug, Clone)]
struct Warning {
    advice: String,
    /// Whether the member has damaged data that know no earlier incarnation of the founder.
    shows_late_founder: bool,
}

impl EarlierCluster {
    /// Adds the members that a survey shows. Forgets one only when it has become a founder without data
    /// too. If it is silent or answers otherwise, it may be restarting, damaged or restored.
    pub fn learn(&mut self, own: &Report, survey: &Survey) {
        for (url, peer) in survey.reports() {
            if peer.members().origin == own.members().origin {
                self.warnings.remove(url);
            }
            if self.warnings.len() >= MAX_CONTACTS {
                continue;
            }
            let is_earlier =
                survey.running_at(url).is_some() && is_earlier(own.members(), url, peer);
            let is_damaged = peer.hello.has_damaged_data;
            let advice = if is_damaged {
                advice::empty_beside_damaged(url)
            } else if is_earlier && !mutant!(FoundBesideOtherId) {
                advice::empty_beside_other_id(peer)
            } else {
                continue;
            };
            let knows_no_other = peer.lineage.is_complete() && peer.lineage.fits(&own.lineage);
            let shows_late_founder =
                is_damaged && (knows_no_other || mutant!(IgnoreDamagedLineage));
            self.warnings.insert(url.clone(), Warning { advice, shows_late_founder });
        }
        // A late founder that follows a member founds no second cluster, and may complete its quorum.
        let mut running = survey.running(Some(own.members().cluster_id));
        if running.any(|peer| peer.lineage.fits(&own.lineage)) {
            self.warnings.retain(|_, warning| !warning.shows_late_founder);
        }
    }

    pub fn forget(&mut self) {
        self.warnings.clear();
    }

    /// Returns why the founder must wait, with a remedy.
    pub fn warning(&self) -> Option<&str> {
        self.warnings.values().next().map(|warning| warning.advice.as_str())
    }
}

/// Returns whether the member at `url` is in an earlier cluster of these founders.
fn is_earlier(founders: &Members, url: &str, peer: &Report) -> bool {
    let known = peer.members();
    // That is more likely a founder with wrong flags, which must not block a majority.
    let is_stray_founder = known.members.len() == 1 && peer.is_blank_founding();
    let is_known = |id| machine::member(known, id).is_some() || known.removed_ids.contains(&id);
    let may_share_token =
        founders.members.iter().any(|founder| is_known(founder.id)) || !peer.ids_show_token();
    peer.hello.cluster_id != founders.cluster_id
        && !is_stray_founder
        && may_share_token
        && shares_machines(founders, url, peer)
}

/// Returns whether the member at `url` runs at a founder's URL, or lists one founder by its URL and a
/// second by URL or id. Less is found on machines that have a new use: after a death, or after moves.
fn shares_machines(founders: &Members, url: &str, peer: &Report) -> bool {
    let has_url = |founder: &Member| peer.lists_any(&founder.peer_urls());
    let is_listed = |founder: &&Member| {
        has_url(founder) || machine::member(peer.members(), founder.id).is_some()
    };
    let listed = Vec::from_iter(founders.members.iter().filter(is_listed));
    entries(&founders.members).any(|founder| founder.url == url)
        || (listed.len() > 1 && listed.into_iter().any(has_url))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::FoundingHello;

    #[test]
    fn callers_cannot_make_a_founder_remember_members_without_bound() {
        let founders = machine::with_origin(Members { cluster_id: 7, ..Members::default() }, &[]);
        let own = Report::new(
            FoundingHello { members: Some(founders), ..FoundingHello::default() },
            None,
        );
        let damaged = FoundingHello { has_damaged_data: true, ..FoundingHello::default() };
        let mut earlier = EarlierCluster::default();
        for port in 0..2 * MAX_CONTACTS {
            let mut survey = Survey::default();
            survey.add(format!("http://caller:{port}"), Ok(Report::new(damaged.clone(), None)));
            earlier.learn(&own, &survey);
        }
        assert_eq!(earlier.warnings.len(), MAX_CONTACTS);
    }
}
