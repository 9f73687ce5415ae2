//! Decides at which URLs a member is looked for.
//!
//! The *listed* URLs, those in the replicated list of members, say where a member should be. They
//! may be ahead of the member, which moves only at its next start, or they may be wrong. So the URL
//! at which a member was last *reached* stays in use until it has answered at another one. No
//! change of the list can then break a connection that works. A wrong URL gets no message,
//! because a member refuses requests that are meant for another. But a cluster there with the same
//! ids would stop as a rival, so a member must not spread a URL that it has left.
//!
//! A member that has missed a move must learn the new URL although the list is wrong by then. The
//! member that has moved cannot tell by itself which URL leads to it, because of wildcard listeners
//! and NAT. So each stream names the URL at which it was opened, and a member *announces* all URLs
//! that may be its own: the one at which it was last called, the listed ones, and during a move
//! those of its flags and sockets (`moving.rs`). If two members have lost each other, a third tells
//! them where it has last reached each. All these URLs are stored as *suggestions*, and dropped when
//! the member is reached. `model.rs` checks that this is enough, and that no part can be left out.
//!
//! Plain text is the exception. Otherwise anybody who blocks a TLS port would get all messages in
//! clear. A member that is listed with https is called without TLS only while both hold:
//!
//! - It was not reached with TLS yet.
//! - This member accepts plain connections itself, so that there is nothing to protect yet. Or the
//!   other member has said that it still listens without TLS, which it can only have done with TLS.

use crate::{config::is_https, proto::Member};

/// Maximum number of suggested URLs of one member.
pub(super) const MAX_SUGGESTED: usize = 8;

/// Knowledge of a member's address beside its listed URLs.
#[derive(Debug, Default)]
pub(super) struct Address {
    /// URL at which the member last accepted a stream. Until it has, its first listed plain URL.
    pub reached: Option<String>,
    /// First of the URLs that the member last announced on a stream.
    pub claimed: Option<String>,
    /// URLs from flags, from peers and from earlier lists, the newest first, until the member is
    /// reached.
    pub suggested: Vec<String>,
    /// URL at which the member has last opened a stream to this one, since this one's start.
    pub calls_at: Option<String>,
    /// Whether the member's last stream to this one used TLS.
    pub calls_with_tls: bool,
}

impl Address {
    /// Keeps a listed URL of a member that was never reached, because the next one may be wrong. An
    /// https URL must not pass for reached: the member may have no certificate yet.
    pub fn note_listed(&mut self, url: &str) {
        if self.reached.is_none() && !is_https(url) {
            self.reached = Some(url.to_owned());
        }
    }

    pub fn suggest(&mut self, url: &str) {
        if !self.suggested.iter().any(|known| known == url) {
            self.suggested.insert(0, url.to_owned());
            self.suggested.truncate(MAX_SUGGESTED);
        }
    }

    /// Returns the suggestions beside the reached URL, without those that would give up TLS.
    pub fn further_urls(&self) -> impl DoubleEndedIterator<Item = &String> {
        let others = self.suggested.iter().filter(|url| self.reached.as_ref() != Some(url));
        others.filter(|url| is_https(url) || !self.has_used_tls())
    }

    fn has_used_tls(&self) -> bool {
        self.reached.as_deref().is_some_and(is_https)
    }

    /// Returns the URLs to try, the most likely first. `reported` is the member's entry in the list
    /// of a peer. `accepts_plain` says whether this member is itself reached without TLS.
    pub fn urls(
        &self,
        listed: &Member,
        reported: Option<&Member>,
        accepts_plain: bool,
    ) -> Vec<String> {
        let claims_plain = self.claimed.as_deref().is_some_and(|url| !is_https(url));
        let allows_plain = !is_https(&listed.peer_url)
            || (!self.has_used_tls() && (accepts_plain || claims_plain));
        let candidates = (self.reached.iter().cloned())
            .chain(listed.peer_urls())
            .chain(self.claimed.clone())
            .chain(reported.into_iter().flat_map(Member::peer_urls))
            .chain(self.suggested.iter().cloned());
        let mut urls = Vec::new();
        for url in candidates {
            if (allows_plain || is_https(&url)) && !urls.contains(&url) {
                urls.push(url);
            }
        }
        urls
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAIN: &str = "http://h:2";
    const SECURE: &str = "https://h:2";

    /// Returns the URLs of a member that is listed with https.
    fn urls(reached: &str, claimed: &str, accepts_plain: bool) -> Vec<String> {
        let listed = Member { peer_url: SECURE.to_owned(), ..Member::default() };
        let reported = Member { peer_url: PLAIN.to_owned(), ..Member::default() };
        let address = Address {
            reached: Some(reached.to_owned()),
            claimed: Some(claimed.to_owned()),
            suggested: vec![PLAIN.to_owned()],
            ..Address::default()
        };
        address.urls(&listed, Some(&reported), accepts_plain)
    }

    #[test]
    fn a_member_that_was_reached_with_tls_is_never_called_without_it() {
        for claimed in [PLAIN, SECURE] {
            for accepts_plain in [false, true] {
                assert_eq!(urls(SECURE, claimed, accepts_plain), [SECURE]);
            }
        }
    }

    #[test]
    fn a_member_is_called_without_tls_until_it_has_changed_to_it() {
        assert_eq!(urls(PLAIN, SECURE, true), [PLAIN, SECURE]);
        assert_eq!(urls(PLAIN, PLAIN, false), [PLAIN, SECURE]);
    }

    #[test]
    fn a_listed_url_does_not_show_that_a_member_has_used_tls() {
        let listed = Member { peer_url: SECURE.to_owned(), ..Member::default() };
        let mut address = Address::default();
        address.note_listed(SECURE);
        address.suggest(PLAIN);
        assert_eq!(address.urls(&listed, None, true), [SECURE, PLAIN]);
        assert_eq!(address.urls(&listed, None, false), [SECURE]);
    }

    #[test]
    fn a_member_with_tls_needs_the_word_of_another_to_call_it_without() {
        assert_eq!(urls(PLAIN, SECURE, false), [SECURE]);
    }
}
