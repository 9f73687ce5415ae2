//! Change of the members' connections from http to https.
//!
//! A peer port with a certificate accepts TLS at once. It also accepts plain connections until this
//! member's URL in the list of members is https, and all connected members, a quorum among them, use
//! TLS. So members change one by one, without a second port, and a missing or wrong certificate
//! cannot cost the quorum. The stored URL at which this member was last reached says whether the
//! change is complete, so a restart neither completes nor undoes it.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::{
    config::{Purpose, Security, is_https},
    error::Fatal,
    machine,
    node::{Parts, handle::Running},
};

/// Time for members that are just connecting again to change to TLS, too.
const OVERLAP: Duration = Duration::from_secs(5);

/// Interval at which a member looks whether the others have changed to TLS.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl Parts {
    /// Decides whether the peer port accepts plain connections from its start on. The member
    /// listens at `url`, and `known` is its URL in the list of members, which may be older.
    ///
    /// # Errors
    /// When the URL is for TLS, but the port has no certificate.
    pub(in crate::node) fn choose_tls(&self, url: &str, known: &str) -> Result<(), Fatal> {
        self.config.check_peer_certificate(url)?;
        if !self.acceptor.has_tls() {
            return Ok(());
        }
        self.accept_plain(&self.url_in_use(url, known));
        if !is_https(url) {
            slog::warn!(
                self.logger,
                "members connect to this one without TLS, because its URL is {url}; once all \
                members have certificates, change the URL to https"
            );
        }
        Ok(())
    }

    /// Returns whether any listener for peers accepts TLS.
    pub(super) fn listens_with_tls(&self) -> bool {
        let listeners = self.config.addresses.listeners_for(Purpose::Peers);
        let is_secure = listeners.iter().any(|listener| listener.security != Security::Plain);
        self.acceptor.has_tls() && (listeners.is_empty() || is_secure)
    }

    /// Returns the URL that peers may depend on at the start: a plain one if there is any. The
    /// arguments are those of [`choose_tls`](Self::choose_tls).
    pub(in crate::node) fn url_in_use(&self, url: &str, known: &str) -> String {
        let reached = self.own_reached_url();
        let candidates = [Some(url), reached.as_deref(), Some(known)];
        candidates.into_iter().flatten().find(|url| !is_https(url)).unwrap_or(url).to_owned()
    }

    /// Tells the directory at which URL this member is reached at its start.
    pub(super) fn set_own_reached_url(&self, running: &Running) {
        let Some(url) = running.directory.own_url() else { return };
        let known = self.url_in_list(running).unwrap_or_else(|| url.clone());
        running.directory.set_reached_url(self.config.id, self.url_in_use(&url, &known));
    }

    /// Returns this member's URL in the list of members. One that has just joined has no list yet.
    pub(super) fn url_in_list(&self, running: &Running) -> Option<String> {
        let members = running.directory.applied();
        machine::member(&members, self.config.id).map(|member| member.peer_url.clone())
    }

    /// Accepts plain connections if the URL at which this member is reached is http. Only the operator
    /// can close a plain listener of `--listen-peer-urls`.
    fn accept_plain(&self, reached: &str) {
        let is_needed = self.config.tls.peer.allow_plain || !is_https(reached);
        let has_changed = self.acceptor.accepts_plain() != is_needed;
        self.acceptor.set_plain(is_needed);
        let listeners = self.config.addresses.listeners_for(Purpose::Peers);
        if listeners.is_empty() && has_changed && self.acceptor.has_tls() {
            let state = if is_needed { "accepted beside https" } else { "no longer accepted" };
            slog::info!(self.logger, "plain http on the peer port: {state}");
        } else if !is_needed && listeners.iter().any(|it| it.security != Security::Tls) {
            slog::warn!(
                self.logger,
                "members reach this one with TLS, but the peer port still accepts plain http from \
                 everybody; restart this member with only https in --listen-peer-urls"
            );
        }
    }

    /// Follows the scheme of this member's URL in the list of members.
    pub(super) async fn follow_scheme(&self, running: &Running) {
        let directory = &running.directory;
        let mut follow = directory.subscribe();
        let mut warned_of = None;
        loop {
            let reached = directory.reached_urls().remove(&self.config.id);
            match self.url_in_list(running).zip(reached) {
                Some((listed, reached)) if is_https(&listed) != is_https(&reached) => {
                    if !is_https(&listed) || self.listens_with_tls() {
                        self.change_scheme(running, listed).await;
                    } else if warned_of.replace(listed.clone()).as_ref() != Some(&listed) {
                        slog::warn!(
                            self.logger,
                            "this member's URL is {listed}, but it does not listen with TLS, so \
                            members still connect to {reached}; restart it with a certificate, or \
                            change the URL back"
                        );
                    }
                }
                _ => {}
            }
            let _either = timeout(CHECK_INTERVAL, follow.changed()).await;
        }
    }

    /// Accepts plain connections again, or ends them if that is safe by now.
    async fn change_scheme(&self, running: &Running, listed: String) {
        let directory = &running.directory;
        if is_https(&listed) {
            if !directory.has_quorum_with_tls() {
                return;
            }
            sleep(OVERLAP).await;
            let is_unchanged = self.url_in_list(running).as_ref() == Some(&listed);
            if !is_unchanged || !directory.has_quorum_with_tls() {
                return;
            }
            // A member that has missed the change learns the new URL from this one's stream.
            directory.set_own_url(listed.clone());
        }
        self.accept_plain(&listed);
        directory.set_reached_url(self.config.id, listed);
    }
}
