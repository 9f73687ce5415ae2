//! What a member does so that its peers find it while it moves.
//!
//! A member is *moving* while its peers call it at a URL that is not listed. The listed URL may be
//! mistyped or behind a firewall, and nobody knows that before the member has restarted. So until
//! its peers call at the listed URL, a member announces every URL that may lead to it, and goes on
//! listening at its *former* URL if it can.

use std::collections::BTreeSet;

use super::{Directory, KnownUrls, MAX_SUGGESTED, Sources, find};
use crate::proto::Member;

impl Directory {
    /// Returns the URLs that this member announces to its peers. The first is
    /// [`own_url`](Self::own_url), which is the only one that earlier versions read.
    pub(in crate::transport) fn announced_urls(&self) -> Vec<String> {
        let id = self.shared.identity.member_id;
        let claimed = self.own_url();
        let sources = self.shared.sources.lock();
        let called_at = self.called_at(&sources);
        let listed = sources.member(id).map(Member::peer_urls).unwrap_or_default();
        // A member that was stopped before the change knows of it only from the list of a peer.
        let mut entries = sources.member(id).into_iter().chain(sources.unconfirmed.get(&id));
        let is_moving = called_at.as_ref().is_some_and(|url| entries.any(|it| !has_url(it, url)));
        // Flags and listeners count only for a move that the list has begun. Otherwise a copy of
        // this member's disk, started elsewhere to be read, would take its place.
        let own = sources.addresses.get(&id).filter(|_| is_moving);
        let suggested = own.into_iter().flat_map(|own| own.suggested.clone());
        let urls = claimed.into_iter().chain(called_at).chain(suggested).chain(listed);
        let mut seen = BTreeSet::new();
        urls.filter(|url| seen.insert(url.clone())).take(MAX_SUGGESTED).collect()
    }

    /// Returns the URL at which peers have last reached this member. While some may depend on the
    /// former URL, that is the one, so that the next start keeps it too.
    pub(super) fn called_at(&self, sources: &Sources) -> Option<String> {
        self.shared.former_url.borrow().clone().or_else(|| sources.called_at.clone())
    }

    /// Returns the URL at which peers reached this member before this start, if the list has
    /// replaced it. The caller listens there [as long as it is needed](Self::former_url_released).
    pub(crate) fn keep_former_url(&self, known: &KnownUrls) -> Option<String> {
        let sources = self.shared.sources.lock();
        let own = find(&sources.applied, self.shared.identity.member_id)?;
        let former = known.called_at.clone().filter(|url| !has_url(own, url));
        self.shared.former_url.send_replace(former);
        self.review_former_url(&sources);
        self.former_url()
    }

    /// Returns the former URL of this member while a peer may need it.
    pub(super) fn former_url(&self) -> Option<String> {
        self.shared.former_url.borrow().clone()
    }

    /// Waits until no peer needs the former URL.
    pub(crate) async fn former_url_released(&self) {
        let mut former_url = self.shared.former_url.subscribe();
        let _directory_lives = former_url.wait_for(Option::is_none).await;
    }

    /// Gives up the former URL.
    pub(crate) fn release_former_url(&self) {
        self.shared.former_url.send_replace(None);
        self.shared.learned.notify_one();
    }

    /// Gives up the former URL once every peer calls at another. A peer that has not called yet may
    /// be unable to, but it does not keep a URL from a member that is listed there now.
    pub(super) fn review_former_url(&self, sources: &Sources) {
        let Some(former) = self.former_url() else { return };
        let own = self.shared.identity.member_id;
        let peers = || sources.applied.members.iter().filter(|member| member.id != own);
        let is_given_away = peers().any(|peer| has_url(peer, &former));
        let calls_at = |peer: &Member| sources.addresses.get(&peer.id)?.calls_at.as_ref();
        if !peers().any(|peer| calls_at(peer).map_or(!is_given_away, |url| *url == former)) {
            self.release_former_url();
        }
    }
}

fn has_url(member: &Member, url: &str) -> bool {
    member.peer_urls().iter().any(|listed| listed == url)
}
