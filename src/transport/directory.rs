//! The members of the cluster, as far as this member knows them.
//!
//! The applied state contains the members, but it may lag behind. For example, the present leader
//! may have been added, or may have moved, after the last entry that this member has applied. If
//! this member refused that leader, it could never receive the missing entries. So the directory
//! also accepts what known peers report. Such reports add to the applied state and never contradict
//! it.
//!
//! [`Directory::peer_url`] says where a member is reached now, for every kind of traffic.

mod address;
mod known_urls;
#[cfg(test)]
mod model;
mod moving;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

pub(crate) use self::known_urls::KnownUrls;
use self::{
    address::{Address, MAX_SUGGESTED},
    moving::FormerUrl,
};
use crate::{
    config::is_https,
    metrics::{PeerTraffic, Traffic},
    proto::{Identity, Member, Members},
    raftlog::{DurableState, PeerStates},
};

/// Maximum number of members known only from peers. It is larger than any cluster, and only limits
/// the damage by a faulty peer.
const MAX_UNCONFIRMED: usize = 1024;

/// Result of checking the identity of a sender.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The sender is a member. Its incarnation is the one bound to its id, or none is bound yet.
    Known,
    /// This member knows no member with that id.
    Unknown,
    /// The sender was removed from the cluster.
    Removed,
    /// The id belongs to another incarnation.
    WrongIncarnation,
}

/// Present members of the cluster. Clones share the same data.
#[derive(Debug, Clone)]
pub struct Directory {
    shared: Arc<DirectoryState>,
}

#[derive(Debug)]
struct DirectoryState {
    identity: Identity,
    // Needs a lock, because the apply thread and connection tasks change it. Held only while the
    // merged members are built, and never during a wait.
    sources: Mutex<Sources>,
    merged: watch::Sender<Arc<Members>>,
    // Borrowed for one lookup, and never while `sources` is being locked.
    /// Time since which the stream of messages to a peer is open.
    links: watch::Sender<BTreeMap<u64, Instant>>,
    /// Notified when the result of `known_urls` may have changed.
    learned: Notify,
    /// Whether this member must listen at its former URL too.
    needs_former_url: watch::Sender<bool>,
    /// This member's durable term.
    term: watch::Sender<u64>,
    // Needs a lock, because the raft task sets it and connection tasks compare with it. Held for
    // one comparison.
    word: Mutex<(DurableState, Arc<PeerStates>)>,
    traffic: Traffic,
    // Needs a lock, because each stream has a task. Held for one copy.
    lineage: Mutex<Option<Arc<str>>>,
    // Needs a lock, because each stream has a task. Held for one lookup.
    /// Signal for each peer that it has opened a stream to this member.
    calls: Mutex<BTreeMap<u64, watch::Sender<()>>>,
}

#[derive(Debug)]
struct Sources {
    applied: Arc<Members>,
    /// Reports of peers: members that the applied state lacks, and other URLs of members that it
    /// has.
    unconfirmed: BTreeMap<u64, Member>,
    /// Has an entry for every applied member, including this one.
    addresses: BTreeMap<u64, Address>,
    /// URL at which a peer has last opened a stream to this member. One for each peer would keep a
    /// former URL alive for as long as any peer is down.
    last_call: Option<String>,
    /// URL of this member's first start, if its flags still name it.
    first_url: Option<String>,
    /// Set until all peers have followed this member's move.
    former: Option<FormerUrl>,
}

impl Directory {
    /// Returns a directory for the member `identity`, with the members from its applied state.
    pub fn new(identity: Identity, applied: Arc<Members>) -> Self {
        let sources = Sources {
            applied: Arc::default(),
            unconfirmed: BTreeMap::new(),
            addresses: BTreeMap::new(),
            last_call: None,
            first_url: None,
            former: None,
        };
        let directory = Self {
            shared: Arc::new(DirectoryState {
                identity,
                sources: Mutex::new(sources),
                merged: watch::Sender::default(),
                links: watch::Sender::default(),
                learned: Notify::new(),
                needs_former_url: watch::Sender::new(false),
                term: watch::Sender::new(0),
                word: Mutex::default(),
                traffic: Traffic::default(),
                lineage: Mutex::default(),
                calls: Mutex::default(),
            }),
        };
        directory.set(applied);
        directory
    }

    /// Returns the counters of the traffic with a member.
    pub fn traffic(&self, peer: u64) -> Arc<PeerTraffic> {
        self.shared.traffic.of(peer)
    }

    /// Sets the incarnations that this member reports when it opens a stream.
    pub fn set_lineage(&self, lineage: String) {
        *self.shared.lineage.lock() = Some(lineage.into());
    }

    pub(super) fn lineage(&self) -> Option<Arc<str>> {
        self.shared.lineage.lock().clone()
    }

    /// Returns the identity of this member.
    pub fn identity(&self) -> &Identity {
        &self.shared.identity
    }

    /// Updates the durable state of this member, and the known durable states of its peers. The
    /// caller does this before it sends any message that depends on the former.
    pub fn set_durable_states(&self, own: DurableState, others: Arc<PeerStates>) {
        *self.shared.word.lock() = (own, others);
        self.shared.term.send_if_modified(|term| std::mem::replace(term, own.term) != own.term);
    }

    /// Returns a future that completes when this member's present term is over.
    pub(super) fn end_of_term(&self) -> impl Future<Output = ()> + use<> {
        let mut term = self.shared.term.subscribe();
        async move { term.changed().await.unwrap_or_default() }
    }

    /// Returns the durable state of this member.
    pub fn durable_state(&self) -> DurableState {
        self.shared.word.lock().0
    }

    /// Returns the known durable states of the peers.
    pub fn peer_states(&self) -> Arc<PeerStates> {
        Arc::clone(&self.shared.word.lock().1)
    }

    /// Returns the durable state that the member `from` is known to have had, if `present` is an
    /// older copy of it.
    pub fn outdated(&self, from: u64, present: &DurableState) -> Option<DurableState> {
        let word = self.shared.word.lock();
        word.1.of(from).filter(|known| present.are_behind(known)).copied()
    }

    /// Returns the members from the applied state.
    pub fn applied(&self) -> Arc<Members> {
        Arc::clone(&self.shared.sources.lock().applied)
    }

    /// Replaces the applied members after a membership change.
    pub fn set(&self, applied: Arc<Members>) {
        let mut sources = self.shared.sources.lock();
        for member in &applied.members {
            let address = sources.address(member.id);
            address.note_listed(&member.peer_url);
            // The next list may have a wrong URL in place of this one.
            if self.is_missing(member.id) {
                address.suggest(&member.peer_url);
            }
        }
        sources.unconfirmed.retain(|id, unconfirmed| is_news(&applied, *id, &unconfirmed.peer_url));
        sources.applied = applied;
        sources.forget_removed();
        self.review_former_url(&mut sources);
        self.publish(&sources);
        self.shared.learned.notify_one();
    }

    /// Adds a known peer's report about members that the applied state lacks, or for which it has
    /// another URL. Ignores members of other clusters and removed members.
    pub fn learn_from_peer(&self, said: Members) {
        if said.cluster_id != self.shared.identity.cluster_id {
            return;
        }
        let mut sources = self.shared.sources.lock();
        for member in said.members {
            if is_news(&sources.applied, member.id, &member.peer_url) {
                sources.remember(member);
            }
        }
        self.publish(&sources);
    }

    /// Stores the URL that a known peer reports for itself.
    pub fn claim(&self, id: u64, peer_url: &str) {
        let mut sources = self.shared.sources.lock();
        if sources.member(id).is_some() {
            sources.address(id).claimed = Some(peer_url.to_owned());
        }
    }

    /// Adds a URL from this member's flags or sockets at which a member, even this one, may be found.
    pub fn suggest(&self, id: u64, peer_url: &str) {
        self.shared.sources.lock().address(id).suggest(peer_url);
    }

    /// Adds the URLs at which, according to a peer, a member may be found, the most likely first.
    /// Ignores them unless this member is looking for that one.
    pub(crate) fn hear_of(&self, id: u64, urls: &[String]) {
        let mut sources = self.shared.sources.lock();
        if sources.member(id).is_some() && self.is_missing(id) {
            let address = sources.address(id);
            urls.iter().take(MAX_SUGGESTED).rev().for_each(|url| address.suggest(url));
            self.shared.learned.notify_one();
        }
    }

    /// Returns whether `id` is that of a peer to which no stream is open.
    fn is_missing(&self, id: u64) -> bool {
        id != self.shared.identity.member_id && self.connected_for(id).is_none()
    }

    /// Checks the identity of a sender.
    pub fn check(&self, from_id: u64, incarnation: u64) -> Verdict {
        let members = Arc::clone(&self.shared.merged.borrow());
        if members.removed_ids.contains(&from_id) {
            return Verdict::Removed;
        }
        match find(&members, from_id) {
            Some(member)
                if member.incarnation == 0
                    || member.incarnation == incarnation
                    || mutant!(AcceptWrongIncarnation) =>
            {
                Verdict::Known
            }
            Some(_) => Verdict::WrongIncarnation,
            None => Verdict::Unknown,
        }
    }

    /// Sets the URL that this member claims: the one for which it has opened its listener. A change
    /// of its listed URL has no effect on that.
    pub fn set_own_url(&self, url: String) {
        self.shared.sources.lock().address(self.shared.identity.member_id).claimed = Some(url);
    }

    /// Returns the URL that this member claims, if it is known.
    pub fn own_url(&self) -> Option<String> {
        let id = self.shared.identity.member_id;
        let sources = self.shared.sources.lock();
        let claimed = sources.addresses.get(&id).and_then(|address| address.claimed.clone());
        claimed.or_else(|| sources.member(id).map(|member| member.peer_url.clone()))
    }

    /// Returns the URL at which a member is reached now, if the member is known. All calls to a
    /// member go there. Only the streams try its other URLs, and change this one when they succeed.
    pub fn peer_url(&self, id: u64) -> Option<String> {
        self.peer_urls(id).into_iter().next()
    }

    /// Returns all URLs at which a member may be found, beginning with [`peer_url`](Self::peer_url).
    /// Returns none for an unknown member.
    pub fn peer_urls(&self, id: u64) -> Vec<String> {
        let sources = self.shared.sources.lock();
        let Some(listed) = sources.member(id) else { return Vec::new() };
        let own = sources.reached(self.shared.identity.member_id);
        let accepts_plain = own.is_some_and(|url| !is_https(url));
        let blank = Address::default();
        let address = sources.addresses.get(&id).unwrap_or(&blank);
        address.urls(listed, sources.unconfirmed.get(&id), accepts_plain)
    }

    /// Returns the [`peer_urls`](Self::peer_urls) of a peer that has opened a stream during the
    /// attempt at `failed`. It is most likely where it was last reached, or where it claims to be.
    pub(super) fn urls_of_caller(&self, id: u64, failed: &str) -> Vec<String> {
        let mut urls = self.peer_urls(id);
        let sources = self.shared.sources.lock();
        let claimed = sources.addresses.get(&id).and_then(|address| address.claimed.as_deref());
        let likely = [sources.reached(id), claimed];
        urls.sort_by_key(|url| (!likely.contains(&Some(url)), url == failed));
        urls
    }

    /// Returns the listed URLs to which a stream that is open at `url` should move once the member
    /// answers there. A stream with TLS that works is never given up for one without.
    pub(super) fn better_urls(&self, id: u64, url: &str) -> Vec<String> {
        let mut listed = self.shared.sources.lock().member(id).map_or(vec![], Member::peer_urls);
        if listed.iter().any(|listed| listed == url) {
            return Vec::new();
        }
        listed.retain(|listed| is_https(listed) || !is_https(url));
        listed
    }

    /// Returns all members except this one, each with its [`peer_url`](Self::peer_url).
    pub fn peers(&self) -> Vec<(u64, String)> {
        let members = Arc::clone(&self.shared.merged.borrow());
        let ids = members.members.iter().map(|member| member.id);
        ids.filter(|id| *id != self.shared.identity.member_id)
            .filter_map(|id| Some((id, self.peer_url(id)?)))
            .collect()
    }

    /// Returns the URL at which each member was last reached, including this one.
    pub fn reached_urls(&self) -> BTreeMap<u64, String> {
        let sources = self.shared.sources.lock();
        let addresses = sources.addresses.iter();
        addresses.filter_map(|(id, address)| Some((*id, address.reached.clone()?))).collect()
    }

    /// Returns what the next start needs to know, because the listed URLs may all be wrong.
    pub(crate) fn known_urls(&self) -> KnownUrls {
        let sources = self.shared.sources.lock();
        let former = sources.former.as_ref().map(|former| former.url.clone());
        let mut known =
            KnownUrls { called_at: sources.called_at(), former, ..KnownUrls::default() };
        for (id, address) in &sources.addresses {
            known.reached.extend(address.reached.clone().map(|url| (*id, url)));
            // This member's own suggestions are valid only for this start.
            if *id != self.shared.identity.member_id {
                known.suggested.extend(address.further_urls().rev().map(|url| (*id, url.clone())));
            }
        }
        known
    }

    /// Continues with the result of [`known_urls`](Self::known_urls) in an earlier start.
    pub(crate) fn recall(&self, known: &KnownUrls) {
        for (id, url) in &known.reached {
            self.set_reached_url(*id, url.clone());
        }
        let mut sources = self.shared.sources.lock();
        // A peer may have called already.
        sources.last_call = sources.last_call.take().or_else(|| known.called_at.clone());
        for (id, url) in known.suggested.iter().filter(|(id, _)| self.is_missing(*id)) {
            sources.address(*id).suggest(url);
        }
        sources.forget_removed();
    }

    /// Waits until [`reached_urls`](Self::reached_urls) or other knowledge of URLs may have changed.
    /// Serves only one task.
    pub async fn reached_urls_changed(&self) {
        self.shared.learned.notified().await;
    }

    /// Sets the URL at which a member was last reached, unless an open stream knows better.
    pub fn set_reached_url(&self, id: u64, url: String) {
        let mut sources = self.shared.sources.lock();
        if self.connected_for(id).is_none() {
            sources.address(id).reached = Some(url);
            self.shared.learned.notify_one();
        }
    }

    /// Returns for how long the stream to a peer has been open, or `None` if it is not.
    pub fn connected_for(&self, peer: u64) -> Option<Duration> {
        self.connected_since(peer).as_ref().map(Instant::elapsed)
    }

    /// Returns when the stream to a peer was opened, or `None` if it is not open.
    pub(super) fn connected_since(&self, peer: u64) -> Option<Instant> {
        self.shared.links.borrow().get(&peer).copied()
    }

    /// Returns a future that completes once the stream to a peer has been opened anew.
    pub(crate) fn next_link(&self, peer: u64) -> impl Future<Output = ()> + use<> {
        let mut links = self.subscribe_to_links();
        let present = links.borrow().get(&peer).copied();
        let is_new = move |since: &Instant| Some(*since) != present;
        async move { drop(links.wait_for(|links| links.get(&peer).is_some_and(is_new)).await) }
    }

    /// Returns a receiver that is notified when the stream to any peer opens or ends.
    pub(crate) fn subscribe_to_links(&self) -> watch::Receiver<BTreeMap<u64, Instant>> {
        self.shared.links.subscribe()
    }

    /// Records the URL at which a peer has accepted the stream of messages, or the stream's end.
    pub(super) fn set_link(&self, peer: u64, url: Option<&str>) {
        let mut sources = self.shared.sources.lock();
        let Some(url) = url else {
            self.shared.links.send_modify(|links| _ = links.remove(&peer));
            return self.review_former_url(&mut sources);
        };
        self.shared.links.send_modify(|links| _ = links.insert(peer, Instant::now()));
        // Guesses would only delay later attempts to connect.
        sources.forget_reported_url(peer);
        let address = sources.address(peer);
        address.suggested.clear();
        address.reached = Some(url.to_owned());
        self.review_former_url(&mut sources);
        self.shared.learned.notify_one();
    }

    /// Records how a peer has opened its stream to this member. Earlier versions name no `url`.
    pub(super) fn note_stream_from(&self, peer: u64, url: Option<String>, has_tls: bool) {
        let own_url = self.own_url();
        let mut sources = self.shared.sources.lock();
        let address = sources.address(peer);
        address.calls_at = url.clone().or(own_url);
        address.calls_with_tls = has_tls;
        sources.last_call = url;
        sources.forget_reported_url(self.shared.identity.member_id);
        self.review_former_url(&mut sources);
        drop(sources);
        self.shared.learned.notify_one();
        self.shared.calls.lock().entry(peer).or_default().send_replace(());
    }

    /// Returns whether `peer` has opened a stream to this member since this one's start.
    pub(super) fn has_called(&self, peer: u64) -> bool {
        let sources = self.shared.sources.lock();
        sources.addresses.get(&peer).is_some_and(|address| address.calls_at.is_some())
    }

    /// Returns a receiver that changes whenever `peer` opens a stream to this member.
    pub(super) fn streams_from(&self, peer: u64) -> watch::Receiver<()> {
        self.shared.calls.lock().entry(peer).or_default().subscribe()
    }

    /// Returns whether this member would keep a quorum and all its present peers if it refused plain
    /// connections: they reach it with TLS, and it reaches them with TLS.
    pub fn has_quorum_with_tls(&self) -> bool {
        let sources = self.shared.sources.lock();
        let is_secure = |member: &Member| {
            sources.addresses.get(&member.id).is_some_and(|address| address.calls_with_tls)
                && sources.reached(member.id).is_some_and(is_https)
                && self.connected_for(member.id).is_some()
        };
        let own = self.shared.identity.member_id;
        let is_connected = |member: &&Member| self.connected_for(member.id).is_some();
        sources.applied.has_majority(|voter| voter.id == own || is_secure(voter))
            && sources.applied.members.iter().filter(is_connected).all(is_secure)
    }

    /// Subscribes to changes of the members, including those known only from peers.
    pub fn subscribe(&self) -> watch::Receiver<Arc<Members>> {
        self.shared.merged.subscribe()
    }

    fn publish(&self, sources: &Sources) {
        let merged = sources.merged();
        self.shared.merged.send_if_modified(|present| {
            let changed = **present != merged;
            if changed {
                *present = Arc::new(merged);
            }
            changed
        });
    }
}

impl Sources {
    /// Returns a member's applied entry, or else the one that a peer has reported.
    fn member(&self, id: u64) -> Option<&Member> {
        find(&self.applied, id).or_else(|| self.unconfirmed.get(&id))
    }

    fn address(&mut self, id: u64) -> &mut Address {
        self.addresses.entry(id).or_default()
    }

    fn forget_removed(&mut self) {
        self.addresses.retain(|id, _| !self.applied.removed_ids.contains(id));
    }

    /// Forgets another URL that a peer has reported for an applied member.
    fn forget_reported_url(&mut self, id: u64) {
        if find(&self.applied, id).is_some() {
            self.unconfirmed.remove(&id);
        }
    }

    fn reached(&self, id: u64) -> Option<&str> {
        self.addresses.get(&id)?.reached.as_deref()
    }

    fn remember(&mut self, member: Member) {
        if self.unconfirmed.len() < MAX_UNCONFIRMED || self.unconfirmed.contains_key(&member.id) {
            self.unconfirmed.insert(member.id, member);
        }
    }

    fn merged(&self) -> Members {
        let mut merged = Members::clone(&self.applied);
        let added =
            self.unconfirmed.values().filter(|member| find(&self.applied, member.id).is_none());
        merged.members.extend(added.cloned());
        merged.members.sort_by_key(|member| member.id);
        merged
    }
}

/// Returns whether the applied members lack this member or have another URL for it.
fn is_news(applied: &Members, id: u64, peer_url: &str) -> bool {
    !applied.removed_ids.contains(&id)
        && find(applied, id).is_none_or(|member| member.peer_url != peer_url)
}

fn find(members: &Members, id: u64) -> Option<&Member> {
    members.members.iter().find(|member| member.id == id)
}
