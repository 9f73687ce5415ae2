//! Tells a founder without data whether its cluster already runs under another cluster id.
//!
//! The cluster id follows from all URLs in the flags of the first start. Flags that have since followed a
//! growth, a move or a replacement derive another one, so wiped members would found an empty store
//! beside their own cluster. A cluster counts as theirs if it shares both machines and the token with
//! the flags. Another token asks for a new cluster, as in etcd.
//!
//! The token is not stored, but a member id follows from it and from the member's first URLs. So
//! flags that derive no id which the cluster knows pass for those of a new one.

use std::collections::{BTreeMap, BTreeSet};

use super::{MAX_CONTACTS, Report, Survey, advice, entries};
use crate::{config::ClusterEntry, machine};

/// Members of a founder's earlier cluster that it has seen in this start.
#[derive(Debug, Clone, Default)]
pub(super) struct EarlierCluster {
    /// Reason to wait, by the URL of such a member.
    warnings: BTreeMap<String, String>,
}

impl EarlierCluster {
    /// Takes the last answer from each URL. Silence changes nothing, because the member may be
    /// restarting. Once all were wiped too, the founding goes on.
    pub fn learn(&mut self, own: &Report, survey: &Survey) {
        for (url, peer) in survey.reports() {
            self.warnings.remove(url);
            let is_earlier = survey.running_at(url).is_some() && is_earlier(own, url, peer);
            if is_earlier && self.warnings.len() < MAX_CONTACTS && !mutant!(FoundBesideOtherId) {
                self.warnings.insert(url.clone(), advice::empty_beside_other_id(peer));
            }
        }
    }

    pub fn forget(&mut self) {
        self.warnings.clear();
    }

    /// Returns why the founder must wait, with a remedy.
    pub fn warning(&self) -> Option<&str> {
        self.warnings.values().next().map(String::as_str)
    }
}

/// Returns whether the member at `url` is in an earlier cluster of the founders that `own` lists.
fn is_earlier(own: &Report, url: &str, peer: &Report) -> bool {
    let founders = own.members();
    let known = peer.members();
    // That is more likely a founder with wrong flags, which must not block a majority.
    let is_stray_founder = known.members.len() == 1 && peer.is_blank_founding();
    let is_known = |id| machine::member(known, id).is_some() || known.removed_ids.contains(&id);
    // A cluster without an origin has no token, and its ids tell nothing.
    let may_share_token =
        founders.members.iter().any(|founder| is_known(founder.id)) || !peer.lineage.has_origin();
    peer.hello.cluster_id != founders.cluster_id
        && !is_stray_founder
        && may_share_token
        && shares_machines(own, url, peer)
}

/// Returns whether the member at `url` runs at a founder's URL, or lists two founders' URLs. One is too
/// little, because the machine of a dead member may have a new use.
fn shares_machines(own: &Report, url: &str, peer: &Report) -> bool {
    let founders = || entries(&own.members().members);
    let listed_urls = peer.listed_urls();
    let is_listed = |founder: &ClusterEntry| listed_urls.contains(&founder.url);
    let listed_ids = BTreeSet::from_iter(founders().filter(is_listed).map(|founder| founder.id));
    founders().any(|founder| founder.url == url) || listed_ids.len() > 1
}
