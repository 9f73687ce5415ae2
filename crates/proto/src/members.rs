//! A member's id and its lists of URLs, and the voters among the members. The first URL of each list has
//! a field of its own, which members of every version read.

use crate::{Member, Members};

/// Returns whether an id is one of metastore's small numbers, and not one of etcd's hashes.
pub fn is_small_id(id: u64) -> bool {
    u32::try_from(id).is_ok()
}

/// Returns an id as its users write it: in hexadecimal if it was derived as in etcd.
pub fn id_text(id: u64) -> String {
    if is_small_id(id) { id.to_string() } else { format!("{id:x}") }
}

/// Splits a list of URLs into the first one, which is empty if there is none, and the others.
pub fn split_urls(urls: &[String]) -> (String, Vec<String>) {
    urls.split_first().map(|(first, more)| (first.clone(), more.to_vec())).unwrap_or_default()
}

fn join_urls(first: &String, more: &[String]) -> Vec<String> {
    [first].into_iter().chain(more).filter(|url| !url.is_empty()).cloned().collect()
}

impl Member {
    /// Returns all URLs at which other members reach this one.
    pub fn peer_urls(&self) -> Vec<String> {
        join_urls(&self.peer_url, &self.more_peer_urls)
    }

    /// Returns whether a URL is one of this member's peer URLs.
    pub fn has_peer_url(&self, url: &str) -> bool {
        self.peer_urls().iter().any(|listed| listed == url)
    }

    /// Returns all URLs at which clients reach this member; none before its first start.
    pub fn client_urls(&self) -> Vec<String> {
        join_urls(&self.client_url, &self.more_client_urls)
    }

    /// Returns whether this member is a learner until an operator promotes it.
    pub fn stays_learner(&self) -> bool {
        self.learner && !self.promote_when_caught_up
    }
}

impl Members {
    /// Returns the members that are no learners.
    pub fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| !member.learner)
    }

    /// Returns whether more than half of the voters count.
    pub fn has_majority(&self, counts: impl Fn(&Member) -> bool) -> bool {
        self.voters().filter(|voter| counts(voter)).count() > self.voters().count() / 2
    }
}
