//! Tells the cluster of a member without usable data from unrelated clusters.
//!
//! Flags outlast the members that they name. So a machine in them may serve another cluster by now, and
//! the members of a former cluster may still call this one. Cluster ids alone do not tell, because a
//! restore on some of the same machines has another id, and a wiped member is meant to follow it.

use std::collections::BTreeSet;

use super::{Options, Report, Survey};
use crate::config::ClusterEntry;

/// Best knowledge in this start of the machines and the id of a member's cluster.
#[derive(Debug, Clone)]
pub(super) struct KnownPeers {
    cluster_id: Option<u64>,
    /// URLs of other members.
    urls: BTreeSet<String>,
    own_urls: BTreeSet<String>,
    /// Whether a peer or this member's own data have named the URLs. Flags alone rule out no caller: after a
    /// force, or half an admission, the right cluster may list none of their URLs.
    is_confirmed: bool,
}

impl KnownPeers {
    /// Begins with the flags and the contacts. Damaged data name their last peers, which replace the flags.
    pub fn new(options: &Options, contacts: &[ClusterEntry]) -> Self {
        let has_damage = options.applicant.as_ref().is_some_and(|it| it.damage.is_some());
        let is_confirmed = has_damage && !contacts.is_empty();
        let flags = options.listed.iter().filter(|_| !is_confirmed);
        let own_urls = options.own_urls();
        let urls = flags.chain(contacts).map(|entry| entry.url.clone());
        let urls = urls.filter(|url| !own_urls.contains(url)).collect();
        Self { cluster_id: None, urls, own_urls, is_confirmed }
    }

    /// Takes over the newest list that a known peer has with this member in it. That peer may be down
    /// at the next survey.
    pub fn learn(&mut self, survey: &Survey) {
        let peers = self.urls.iter().filter_map(|url| survey.running_at(url));
        let listing = peers.filter(|peer| !peer.listed_urls().is_disjoint(&self.own_urls));
        if let Some(newest) = listing.max_by_key(|peer| peer.hello.applied_index) {
            self.cluster_id = Some(newest.hello.cluster_id);
            // Without any removal, a further machine in the flags is a new one, as that of a restore.
            if !newest.members().removed_ids.is_empty() {
                self.urls.clear();
            }
            self.urls.extend(&newest.listed_urls() - &self.own_urls);
            self.is_confirmed = true;
        }
    }

    /// Returns whether the cluster of the member at `url` may be this member's.
    pub fn is_related(&self, url: &str, peer: &Report) -> bool {
        let is_known = |url: &str| self.urls.contains(url) || self.own_urls.contains(url);
        let shares_machine = is_known(url) || peer.listed_urls().iter().any(|url| is_known(url));
        !self.is_confirmed
            || self.cluster_id == Some(peer.hello.cluster_id)
            || shares_machine
            || mutant!(HealInUnrelatedCluster)
    }
}
