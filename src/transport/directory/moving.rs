//! What a member does so that its peers find it while it moves.
//!
//! A member is *moving* while its peers call it at a URL that is not listed. The listed URL may be
//! mistyped or behind a firewall, and nobody knows that before the member has restarted. So until
//! its peers call at the listed URL, a member announces every URL that may lead to it. If a peer
//! cannot reach the new URL, the member also listens at its *former* one.

use std::collections::BTreeSet;

use tokio::sync::watch;

use super::{Directory, MAX_SUGGESTED, Sources};
use crate::proto::Member;

/// URL at which peers reached this member before this start, although it listens elsewhere now.
#[derive(Debug, Clone)]
pub(super) struct FormerUrl {
    pub url: String,
    /// Whether a peer was last reached on this member's machine.
    shares_machine: bool,
}

impl Directory {
    /// Returns the URLs that this member announces to its peers. The first is
    /// [`own_url`](Self::own_url), which is the only one that earlier versions read.
    pub(in crate::transport) fn announced_urls(&self) -> Vec<String> {
        let id = self.shared.identity.member_id;
        let claimed = self.own_url();
        let sources = self.shared.sources.lock();
        let called_at = sources.called_at();
        let listed = sources.member(id).map(Member::peer_urls).unwrap_or_default();
        // A member that was stopped before the change knows of it only from a peer that is ahead.
        let mut entries = sources.member(id).into_iter().chain(sources.unconfirmed.get(&id));
        let is_moving =
            called_at.as_ref().is_some_and(|url| entries.any(|it| !it.has_peer_url(url)));
        // Flags and listeners count only for a move that the list has begun. Otherwise a copy of
        // this member's disk, started elsewhere to be read, would take its place.
        let own = sources.addresses.get(&id).filter(|_| is_moving);
        let suggested = own.into_iter().flat_map(|own| own.suggested.clone());
        let last_known = called_at.or_else(|| sources.first_url.clone());
        let urls = claimed.into_iter().chain(last_known).chain(suggested).chain(listed);
        let mut seen = BTreeSet::new();
        urls.filter(|url| seen.insert(url.clone())).take(MAX_SUGGESTED).collect()
    }

    /// Sets the URL of this member's first start, which it announces while no call is recorded. Earlier
    /// versions record none, and the list may have become wrong while they ran. That is no proof of a
    /// move, so the listeners of a copy stay unannounced.
    pub(crate) fn set_first_url(&self, url: String) {
        self.shared.sources.lock().first_url = Some(url);
    }

    /// Records the URL that this member had before this start, and at which it could listen again.
    /// Returns a receiver that says whether it must do so at present.
    pub(crate) fn set_former_url(
        &self,
        url: String,
        shares_machine: bool,
    ) -> watch::Receiver<bool> {
        let mut sources = self.shared.sources.lock();
        sources.former = Some(FormerUrl { url, shares_machine });
        self.review_former_url(&mut sources);
        self.shared.needs_former_url.subscribe()
    }

    /// Decides whether a peer may need the former URL: one that has not called at another.
    ///
    /// A peer that is missing may wait for this member at the former URL, as this member waits for it.
    /// But it may as well be about to start on that port: if another member is listed there now, or if
    /// members share a machine and the peer was not calling there.
    pub(super) fn review_former_url(&self, sources: &mut Sources) {
        let Some(former) = sources.former.clone() else { return };
        let own = self.shared.identity.member_id;
        let mut peers = sources.merged().members;
        peers.retain(|member| member.id != own);
        let calls_at = |peer: &Member| sources.addresses.get(&peer.id)?.calls_at.as_ref();
        let is_behind = |peer: &&Member| calls_at(peer).is_none_or(|url| *url == former.url);
        let behind = Vec::from_iter(peers.iter().filter(is_behind));
        let is_given_away = peers.iter().any(|peer| peer.has_peer_url(&former.url));
        let may_wait_there = |peer| !former.shares_machine || calls_at(peer).is_some();
        let is_needed = behind
            .iter()
            .any(|peer| !self.is_missing(peer.id) || (!is_given_away && may_wait_there(peer)));
        self.shared.needs_former_url.send_replace(is_needed);
        // The move is complete, unless this member is joining and may not know its peers yet. A member
        // that is added later has never known the former URL.
        if behind.is_empty() && !sources.applied.members.is_empty() {
            sources.last_call.take_if(|url| *url == former.url);
            sources.former = None;
            self.shared.learned.notify_one();
        }
    }
}

impl Sources {
    /// Returns the URL at which peers have last reached this member. If any still calls at the former
    /// URL, that is the one, so that a further move keeps it too.
    pub(super) fn called_at(&self) -> Option<String> {
        let former = self.former.as_ref().map(|former| &former.url);
        let mut calls = self.addresses.values().filter_map(|address| address.calls_at.as_ref());
        calls.find(|url| Some(*url) == former).or(self.last_call.as_ref()).cloned()
    }
}
