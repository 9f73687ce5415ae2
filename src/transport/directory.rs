//! The members of the cluster, as far as this member knows them.
//!
//! The applied state contains the members, but it may lag behind. For example, the present leader
//! may have been added, or may have moved, after the last entry that this member has applied. If
//! this member refused that leader, it could never receive the missing entries. So the directory
//! also accepts what known peers report. Such reports add to the applied state and never contradict
//! it.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tokio::sync::watch;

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

/// Open stream of messages from this member to a peer.
#[derive(Debug)]
pub(super) struct Link {
    pub since: Instant,
    pub url: String,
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
    // Needs a lock, because each stream has a task. Held for one lookup.
    links: Mutex<BTreeMap<u64, Link>>,
    /// URL at which the peers find this member, even if the applied state has another.
    own_url: OnceLock<String>,
    // Needs a lock, because the raft task sets it and connection tasks compare with it. Held for
    // one comparison.
    word: Mutex<(DurableState, Arc<PeerStates>)>,
    traffic: Traffic,
    // Needs a lock, because each stream has a task. Held for one copy.
    lineage: Mutex<Option<Arc<str>>>,
}

#[derive(Debug)]
struct Sources {
    applied: Arc<Members>,
    /// Reports of peers: members that the applied state lacks, and other URLs of members that it
    /// has.
    unconfirmed: BTreeMap<u64, Member>,
}

impl Directory {
    /// Returns a directory for the member `identity`, with the members from its applied state.
    pub fn new(identity: Identity, applied: Arc<Members>) -> Self {
        let (merged, _) = watch::channel(Arc::clone(&applied));
        let sources = Mutex::new(Sources { applied, unconfirmed: BTreeMap::new() });
        let (own_url, word, links, traffic) = Default::default();
        Self {
            shared: Arc::new(DirectoryState {
                identity,
                sources,
                merged,
                links,
                own_url,
                word,
                traffic,
                lineage: Mutex::default(),
            }),
        }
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
    }

    /// Returns the durable state of this member.
    pub fn durable_state(&self) -> DurableState {
        self.shared.word.lock().0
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

    /// Replaces the applied members after a membership change. Keeps the previous URL of a member
    /// that has moved, because the member may still listen there and can learn of the move only
    /// there.
    pub fn set(&self, applied: Arc<Members>) {
        let mut sources = self.shared.sources.lock();
        let previous = std::mem::replace(&mut sources.applied, Arc::clone(&applied));
        for member in &previous.members {
            let moved = find(&applied, member.id).is_some_and(|m| m.peer_url != member.peer_url);
            if moved && !sources.unconfirmed.contains_key(&member.id) {
                sources.remember(member.clone());
            }
        }
        sources.unconfirmed.retain(|id, unconfirmed| is_news(&applied, *id, &unconfirmed.peer_url));
        self.publish(&sources);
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
        if find(&sources.applied, id).is_none() {
            return;
        }
        if is_news(&sources.applied, id, peer_url) {
            sources.remember(Member { id, peer_url: peer_url.to_owned(), ..Member::default() });
        } else {
            sources.unconfirmed.remove(&id);
        }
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

    /// Sets the URL at which the peers find this member. Only the first call has an effect: the
    /// member listens there until its next start, even if it is moved meanwhile.
    pub fn set_own_url(&self, url: String) {
        let _first_counts = self.shared.own_url.set(url);
    }

    /// Returns the URL at which the peers find this member, if it is known.
    pub fn own_url(&self) -> Option<String> {
        let applied = || self.peer_url(self.shared.identity.member_id);
        self.shared.own_url.get().cloned().or_else(applied)
    }

    /// Returns the peer URL of a member, if the member is known. Prefers the URL of the open stream
    /// if the member has several.
    pub fn peer_url(&self, id: u64) -> Option<String> {
        let members = self.shared.merged.borrow();
        let member = find(&members, id)?;
        match self.shared.links.lock().get(&id) {
            Some(Link { url, .. }) if member.more_peer_urls.contains(url) => Some(url.clone()),
            _ => Some(member.peer_url.clone()),
        }
    }

    /// Returns for how long the stream to a peer has been open, or `None` if it is not.
    pub fn connected_for(&self, peer: u64) -> Option<Duration> {
        self.shared.links.lock().get(&peer).map(|link| link.since.elapsed())
    }

    pub(super) fn set_link(&self, peer: u64, link: Option<Link>) {
        let mut links = self.shared.links.lock();
        links.remove(&peer);
        links.extend(link.map(|link| (peer, link)));
    }

    /// Returns the URLs at which a member may be reached: first the applied ones, then those of
    /// another report. Returns none for an unknown member. A wrong URL is harmless, because a
    /// member refuses requests that are meant for another.
    ///
    /// Returns only https URLs if the applied one is for TLS. Otherwise anybody who blocks that
    /// port would get all messages in clear.
    pub fn peer_urls(&self, id: u64) -> Vec<String> {
        let sources = self.shared.sources.lock();
        let said = [find(&sources.applied, id), sources.unconfirmed.get(&id)];
        let mut urls: Vec<_> = said.into_iter().flatten().flat_map(Member::peer_urls).collect();
        if urls.first().is_some_and(|url| is_https(url)) {
            urls.retain(|url| is_https(url));
        }
        urls
    }

    /// Returns all members except this one, as (id, URL).
    pub fn peers(&self) -> Vec<(u64, String)> {
        let members = Arc::clone(&self.shared.merged.borrow());
        members
            .members
            .iter()
            .filter(|member| member.id != self.shared.identity.member_id)
            .map(|member| (member.id, member.peer_url.clone()))
            .collect()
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

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64, incarnation: u64) -> Member {
        Member { id, peer_url: format!("http://h:{id}"), incarnation, ..Member::default() }
    }

    fn members(list: Vec<Member>, removed_ids: Vec<u64>) -> Members {
        Members { cluster_id: 7, members: list, removed_ids, ..Members::default() }
    }

    fn directory() -> Directory {
        let identity = Identity { cluster_id: 7, member_id: 1, incarnation: 11 };
        let applied = members(vec![member(1, 11), member(2, 22), member(3, 0)], vec![9]);
        Directory::new(identity, Arc::new(applied))
    }

    #[test]
    fn a_sender_is_known_by_id_and_bound_incarnation() {
        let directory = directory();
        assert_eq!(directory.check(2, 22), Verdict::Known);
        assert_eq!(directory.check(2, 23), Verdict::WrongIncarnation);
        assert_eq!(directory.check(3, 5), Verdict::Known, "nothing is bound yet");
        assert_eq!(directory.check(4, 5), Verdict::Unknown);
        assert_eq!(directory.check(9, 5), Verdict::Removed);
    }

    #[test]
    fn vouched_members_are_added_but_never_against_the_applied_state() {
        let directory = directory();
        let mut follow = directory.subscribe();
        follow.mark_unchanged();
        directory.learn_from_peer(Members {
            cluster_id: 8,
            members: vec![member(4, 44)],
            ..members(vec![], vec![])
        });
        assert_eq!(directory.check(4, 44), Verdict::Unknown, "another cluster's member");
        directory
            .learn_from_peer(members(vec![member(2, 99), member(4, 44), member(9, 1)], vec![]));
        assert!(follow.has_changed().expect("the directory lives"));
        assert_eq!(directory.check(4, 44), Verdict::Known);
        assert_eq!(directory.peer_url(4).as_deref(), Some("http://h:4"));
        assert_eq!(directory.check(2, 22), Verdict::Known, "the applied entry wins");
        assert_eq!(directory.check(9, 1), Verdict::Removed, "a removed id stays removed");
    }

    #[test]
    fn the_applied_state_replaces_what_was_vouched() {
        let directory = directory();
        directory.learn_from_peer(members(vec![member(4, 44), member(5, 55)], vec![]));
        directory.set(Arc::new(members(vec![member(1, 11), member(4, 45)], vec![5, 9])));
        assert_eq!(directory.check(4, 44), Verdict::WrongIncarnation);
        assert_eq!(directory.check(5, 55), Verdict::Removed);
        assert_eq!(directory.peers(), [(4, "http://h:4".to_owned())]);
    }

    #[test]
    fn another_url_of_a_known_member_is_tried_second() {
        let directory = directory();
        directory.claim(2, "http://h:2");
        assert_eq!(directory.peer_urls(2), ["http://h:2"]);
        directory.claim(2, "http://new:2");
        directory.claim(4, "http://new:4");
        assert_eq!(directory.peer_urls(2), ["http://h:2", "http://new:2"]);
        assert_eq!(directory.peer_url(2).as_deref(), Some("http://h:2"));
        assert!(directory.peer_urls(4).is_empty(), "a stranger has no say");
        let moved = Member { peer_url: "http://new:2".to_owned(), ..member(2, 22) };
        directory.set(Arc::new(members(vec![member(1, 11), moved], vec![9])));
        assert_eq!(directory.peer_urls(2), ["http://new:2"]);
    }

    #[test]
    fn the_own_url_is_not_replaced_by_the_applied_members() {
        let directory = directory();
        assert_eq!(directory.own_url().as_deref(), Some("http://h:1"));
        directory.set_own_url("http://new:1".to_owned());
        directory.set(Arc::new(members(vec![member(1, 11), member(2, 22)], vec![9])));
        assert_eq!(directory.own_url().as_deref(), Some("http://new:1"));
        assert_eq!(directory.peer_url(1).as_deref(), Some("http://h:1"));
    }

    #[test]
    fn a_member_with_tls_is_never_called_without_it() {
        let directory = directory();
        directory.claim(2, "https://h:2");
        assert_eq!(directory.peer_urls(2), ["http://h:2", "https://h:2"], "it may change over");
        let changed = Member { peer_url: "https://h:2".to_owned(), ..member(2, 22) };
        directory.set(Arc::new(members(vec![member(1, 11), changed], vec![9])));
        directory.claim(2, "http://h:2");
        assert_eq!(directory.peer_urls(2), ["https://h:2"]);
    }

    #[test]
    fn setting_the_same_members_notifies_no_subscriber() {
        let directory = directory();
        let mut follow = directory.subscribe();
        follow.mark_unchanged();
        directory.set(directory.applied());
        assert!(!follow.has_changed().expect("the directory lives"));
    }

    #[test]
    fn the_old_url_of_a_moved_member_is_tried_until_it_claims_the_new_one() {
        let directory = directory();
        let mut moved = Members::clone(&directory.applied());
        let member = moved.members.iter_mut().find(|member| member.id == 2).unwrap();
        let old = std::mem::replace(&mut member.peer_url, "http://moved:2".to_owned());
        directory.set(Arc::new(moved));
        assert_eq!(directory.peer_urls(2), ["http://moved:2", old.as_str()]);
        directory.claim(2, &old);
        assert_eq!(directory.peer_urls(2), ["http://moved:2", old.as_str()]);
        directory.claim(2, "http://moved:2");
        assert_eq!(directory.peer_urls(2), ["http://moved:2"]);
    }
}
