//! This member's own peer URL: where it listens, and how the other members learn it.
//!
//! The members know each other's URLs from the replicated state, not from the flags. A member may
//! have been moved while it ran or was away, and its flags may still be those of its first start.
//! But a machine may also get a new address. Then only the flags can say so, because nobody can
//! reach the member.
//!
//! So a member remembers the URL that its flags named last. It takes the URL from the flags when
//! that has changed, or when the stored URL is no longer an address of this machine. It then
//! announces the new URL on every stream that it opens, and has it replicated as soon as there is a
//! leader.
//!
//! A member also stores the URL at which each member was last reached, its own included. So a list
//! of members with wrong URLs does no harm even if all members restart.

use std::{collections::BTreeMap, path::Path, sync::Arc, time::Duration};

use tokio::{task::spawn_blocking, time::sleep};

use super::{
    interfaces::{is_on_this_machine, main_address},
    peer_port::bind_peers,
};
use crate::{
    config::{is_https, is_unspecified, normalize_peer_url, split_url, start_command, url_like},
    error::Fatal,
    lifecycle::ASSIGNED_IDS,
    machine,
    net::listener::{Sockets, Unbound},
    node::{Parts, handle::Running, markers::Marker},
    proto::{Members, SetClientUrl, SetPeerUrl, command::Op, outcome},
    transport::KnownUrls,
};

/// Pause between attempts.
const PAUSE: Duration = Duration::from_secs(1);

impl Parts {
    /// Returns the URLs at which this member may be reached, the most likely first: the stored URL,
    /// the one at which it was last reached, and the one in the flags if that may be newer.
    pub(in crate::node) fn own_urls(&self, stored: String, members: &Members) -> Vec<String> {
        let reached = self.own_reached_url().filter(|reached| *reached != stored);
        // A member that never used TLS does not depend on it. One that did must not start without.
        let lacks_tls = is_https(&stored) && !self.listens_with_tls();
        let stays_plain = lacks_tls && reached.as_ref().is_some_and(|url| !is_https(url));
        let is_told = !self.config.lists_nobody();
        let is_alone = members.members.len() < 2;
        let listed = normalize_peer_url(self.config.peer_url()).ok();
        let listed = listed.filter(|listed| (is_told || is_alone) && *listed != stored);
        // A list in another order looks like members that have taken each other's addresses. Only
        // in the second case the known URLs are no longer this machine's, so they come first.
        let may_be_reordered = self.config.cluster.iter().any(|entry| entry.url == stored)
            || members.members.iter().any(|member| Some(&member.peer_url) == listed.as_ref());
        let has_changed = self.remembered_url().is_some_and(|last| Some(&last) != listed.as_ref());
        let is_news = is_told && has_changed && !may_be_reordered;
        let known = (!stays_plain).then_some(stored).into_iter().chain(reached);
        let mut urls: Vec<_> = match is_news {
            true => listed.into_iter().chain(known).collect(),
            false => known.chain(listed).collect(),
        };
        urls.dedup();
        urls
    }

    /// Returns the URL at which each member was last reached before this start.
    pub(in crate::node) fn stored_reached_urls(&self) -> BTreeMap<u64, String> {
        read_known_urls(self.data_dir.root()).reached
    }

    /// Returns the URL at which this member was last reached before this start.
    pub(super) fn own_reached_url(&self) -> Option<String> {
        self.stored_reached_urls().remove(&self.config.id)
    }

    /// Returns the URL of a member that its own log has removed, and that heals or is forced. The flag
    /// comes last, because a move need not change it.
    pub(in crate::node) fn unlisted_url(&self) -> Option<String> {
        let applied_for = self.config.healing.as_ref().and_then(|it| it.peer_urls.first().cloned());
        let called_at = || read_known_urls(self.data_dir.root()).called_at;
        let in_flag = || self.config.addresses.advertised_peer_urls.first().cloned();
        applied_for.or_else(called_at).or_else(in_flag)
    }

    /// Stores the known URLs of the members, whenever they differ from `stored`.
    async fn store_known_urls(&self, running: &Running, mut stored: KnownUrls) {
        loop {
            running.directory.reached_urls_changed().await;
            let urls = running.directory.known_urls();
            if urls == stored {
                continue;
            }
            let dir = self.data_dir.root().to_owned();
            let text = urls.to_string();
            match spawn_blocking(move || Marker::REACHED_URLS.replace(&dir, &text)).await {
                Ok(Ok(())) => stored = urls,
                Ok(Err(Fatal { what, .. })) => {
                    slog::warn!(self.logger, "cannot store the members' URLs"; "error" => what);
                }
                // The runtime is being stopped.
                Err(_) => return,
            }
        }
    }

    /// Returns this member's URL in `--cluster`, unless that option has its default value.
    fn listed_url(&self) -> Option<String> {
        normalize_peer_url(self.config.peer_url()).ok().filter(|_| !self.config.lists_nobody())
    }

    /// Returns the URL in the flags when they were last used. If it is not recorded yet, as
    /// with data that an earlier version has restored, returns the URL at the founding of the cluster.
    fn remembered_url(&self) -> Option<String> {
        let noted = Marker::LISTED_URL.read(self.data_dir.root()).unwrap_or_default();
        let founded_as = || self.lifecycle.ask(|lifecycle| lifecycle.founding_url(self.config.id));
        noted.filter(|url| !url.is_empty()).or_else(founded_as)
    }

    /// Remembers the URL in the flags, so that it does not count as changed at the next start. Does
    /// nothing if the flags have a changed URL that could not be used, because this member listens
    /// at `url`.
    fn remember_url(&self, url: &str) {
        let Some(listed) = self.listed_url() else { return };
        let remembered = self.remembered_url();
        if remembered.as_ref() == Some(&listed) || (remembered.is_some() && listed != url) {
            return;
        }
        if let Err(Fatal { what, .. }) = Marker::LISTED_URL.replace(self.data_dir.root(), &listed) {
            slog::warn!(self.logger, "cannot store this member's URL"; "error" => what);
        }
    }

    /// Opens the peer listener at the first of these URLs whose address belongs to this machine.
    /// Returns `None` if there is none, but a host name has no address yet: it may get one.
    ///
    /// # Errors
    /// When this member cannot listen on any of them.
    pub(in crate::node) async fn try_listen(
        &self,
        urls: &[String],
    ) -> Result<Option<(Sockets, String)>, Fatal> {
        let (mut elsewhere, mut nameless) = (None, None);
        let reached = self.own_reached_url();
        for url in urls {
            match bind_peers(&self.config.addresses, url).await {
                Ok(sockets) => {
                    if let Some(why) = nameless.or(elsewhere) {
                        slog::warn!(self.logger, "{why}; this member listens at {url} instead");
                    }
                    return Ok(Some((sockets, url.clone())));
                }
                Err(Unbound::Nameless(Fatal { what, .. })) => {
                    nameless.get_or_insert(what);
                }
                Err(Unbound::Elsewhere(Fatal { what, .. })) => {
                    elsewhere.get_or_insert(what);
                }
                // A request may have moved this member to a port that it cannot have.
                Err(Unbound::Refused(Fatal { what, .. }))
                    if reached.as_ref().is_some_and(|reached| reached != url)
                        && self.listed_url().as_ref() != Some(url)
                        && urls.last() != Some(url) =>
                {
                    elsewhere.get_or_insert(what);
                }
                Err(Unbound::Refused(fatal)) => return Err(fatal),
            }
        }
        if let Some(what) = nameless {
            let why = format!(
                "waiting for this member's host name to resolve: {what}; --peer-host 0.0.0.0 \
                 listens without it"
            );
            self.lifecycle.tell(&why, slog::Level::Warning);
            return Ok(None);
        }
        let what = elsewhere.unwrap_or_else(|| "this member has no peer URL".to_owned());
        Err(Fatal::new(what, self.elsewhere_remedy(urls)))
    }

    /// Like [`try_listen`](Self::try_listen), but retries until the host names have an address.
    pub(in crate::node) async fn listen_when_named(
        &self,
        urls: &[String],
    ) -> Result<(Sockets, String), Fatal> {
        loop {
            if let Some(listening) = self.try_listen(urls).await? {
                return Ok(listening);
            }
            sleep(PAUSE).await;
        }
    }

    fn elsewhere_remedy(&self, urls: &[String]) -> String {
        if self.config.addresses.peer_host.is_some() {
            return "name an address of this machine in --peer-host, or 0.0.0.0 for all".to_owned();
        }
        let id = self.config.id;
        let scheme = if urls.iter().any(|url| is_https(url)) { "https" } else { "http" };
        format!(
            "if this machine has a new address, start the member with it in --cluster, as in \
             {id}={scheme}://ADDRESS:PORT; if others reach it through NAT or a port mapping, add \
             --peer-host 0.0.0.0"
        )
    }

    /// Warns if members on other machines cannot reach the listener, although its host name suggests
    /// that they can.
    pub(in crate::node) fn warn_of_loopback(&self, sockets: &Sockets, url: &str) {
        let addresses = &self.config.addresses;
        let host = addresses.peer_host.as_deref().unwrap_or(split_url(url).0);
        let is_name = host != "localhost" && host.parse::<std::net::IpAddr>().is_err();
        // etcd's command line gives its listeners addresses of their own.
        if is_name && addresses.listeners.is_empty() && sockets.is_loopback() {
            slog::warn!(
                self.logger,
                "{host} is a loopback address on this machine, so that no \
                member on another one can connect; --peer-host 0.0.0.0 listens on all addresses"
            );
        }
    }

    /// Starts the tasks that keep the members' addresses up to date.
    pub(in crate::node) fn start_addresses(self: &Arc<Self>, running: Arc<Running>) {
        let stored = read_known_urls(self.data_dir.root());
        running.directory.recall(&stored);
        self.set_own_reached_url(&running);
        // All members may have moved at once.
        for entry in self.config.cluster.iter().filter(|entry| entry.id != self.config.id) {
            running.directory.suggest(entry.id, &entry.url);
        }
        for url in self.peer_port.get().into_iter().flat_map(|port| &port.socket_urls) {
            running.directory.suggest(self.config.id, url);
        }
        // Flags that are still those of the first start may lead to a new cluster with the same ids,
        // so they count only until a peer has called.
        let advertised = &self.config.addresses.advertised_peer_urls;
        match self.remembered_url().filter(|first| advertised.contains(first)) {
            Some(first) => running.directory.set_first_url(first),
            None => {
                advertised.iter().for_each(|url| running.directory.suggest(self.config.id, url));
            }
        }
        let former = running.directory.own_url().and_then(|own| {
            stored.former_url(|url| !self.config.addresses.is_same_listener(url, &own))
        });
        // The file must not be written without that URL while the peers' hosts are being looked up.
        if let Some(url) = &former {
            running.directory.set_former_url(url.clone(), true);
        }
        let parts = Arc::clone(self);
        tokio::spawn(async move {
            let kept = async {
                tokio::join!(
                    parts.keep_former_url(&running, former),
                    parts.announce_peer_url(&running),
                    parts.tell_newcomers(&running),
                    parts.follow_scheme(&running),
                    parts.store_known_urls(&running, stored)
                );
            };
            parts.cancel.run_until_cancelled(kept).await;
        });
    }

    /// Keeps the URL at which peers reached this member before this start usable while they need it.
    async fn keep_former_url(&self, running: &Running, former: Option<String>) {
        let Some((port, url)) = self.peer_port.get().zip(former) else { return };
        let peers = running.directory.peers();
        let lookup = spawn_blocking(move || peers.iter().any(|(_, url)| is_on_this_machine(url)));
        let Ok(shares_machine) = lookup.await else { return };
        let is_needed = running.directory.set_former_url(url.clone(), shares_machine);
        port.serve_former_url(&url, is_needed, &self.config.addresses).await;
    }

    /// Has this member's present URL replicated, if it differs from the stored one.
    async fn announce_peer_url(&self, running: &Running) {
        let id = self.config.id;
        let present = || self.url_in_list(running);
        let Some(url) = running.directory.own_url() else { return };
        // With etcd's command line, the URL came from the members, which may know more of them.
        if self.config.etcd_member.is_some() && url != self.config.peer_url() {
            return;
        }
        let was = present();
        // A member that has just joined receives the members from the others.
        if was.is_none() || was.as_ref() == Some(&url) {
            return self.remember_url(&url);
        }
        slog::info!(
            self.logger,
            "this member's URL has changed to {url}; announcing it to the others"
        );
        while present().is_some_and(|present| present != url) {
            let mut members = running.directory.subscribe();
            let op = Op::SetPeerUrl(SetPeerUrl {
                id,
                peer_url: url.clone(),
                more_peer_urls: Vec::new(),
            });
            match self.handle.submit(op).await.map(|outcome| outcome.result) {
                Ok(Some(outcome::Result::Member(_))) => break,
                Ok(Some(outcome::Result::Conflict(why))) => {
                    slog::warn!(
                        self.logger,
                        "this member gets the URL {url} once it is free: {why}; correct --cluster if \
                        it is wrong; if members have exchanged their addresses, give one of them an \
                        unused URL with `metastore member update`, and all take their own"
                    );
                    // The directory outlives this task, so only a change ends the wait.
                    let _changed = members.changed().await;
                }
                Ok(_) => return,
                Err(why) => {
                    slog::debug!(self.logger, "cannot announce the peer URL yet: {why}");
                }
            }
            sleep(PAUSE).await;
        }
        self.remember_url(&url);
    }

    /// Returns the client URL that the other members give to clients. For a listener on all
    /// addresses, it contains the host of the peer URL. If only this machine can reach that host,
    /// it contains the machine's main address instead.
    fn client_url(&self, running: &Running) -> String {
        let url = &self.config.advertise_client_url;
        let (listener, port) = split_url(url);
        let peer_url = running.directory.own_url().unwrap_or_default();
        let peer_host = split_url(&peer_url).0;
        if !is_unspecified(listener) {
            return url.clone();
        }
        let address = peer_host.parse::<std::net::IpAddr>().ok();
        let takes_ipv6 = listener.contains(':');
        let is_local = peer_host == "localhost"
            || address.is_some_and(|a| a.to_canonical().is_loopback() || a.is_unspecified());
        let is_reached = !is_local && (takes_ipv6 || !address.is_some_and(|a| a.is_ipv6()));
        let main = if is_reached { None } else { main_address(takes_ipv6) };
        let host = main.map_or_else(|| peer_host.to_owned(), |address| address.to_string());
        url_like(url, &host, port.unwrap_or(80))
    }

    /// Has this member's client URL replicated, so that every member can give it to clients.
    pub(in crate::node) async fn announce_client_url(&self, running: &Running) {
        let (id, client_url) = (self.config.id, self.client_url(running));
        if client_url != self.config.advertise_client_url {
            slog::info!(
                self.logger,
                "advertising {client_url} to clients; --advertise-client-url sets another URL"
            );
        }
        loop {
            let members = running.directory.applied();
            if machine::member(&members, id).is_some_and(|m| m.client_url == client_url) {
                return;
            }
            let op = Op::SetClientUrl(SetClientUrl { id, client_url: client_url.clone() });
            if let Err(why) = self.handle.submit(op).await {
                slog::debug!(self.logger, "cannot announce the client URL yet: {why}");
            }
            sleep(PAUSE).await;
        }
    }

    /// Logs the start command of each member that was added and has not started yet.
    async fn tell_newcomers(&self, running: &Running) {
        // etcdctl prints the settings for etcd's command line.
        if self.config.etcd_member.is_some() {
            return;
        }
        let mut follow = running.directory.subscribe();
        let mut told = std::collections::BTreeSet::new();
        loop {
            let members = Arc::clone(&follow.borrow_and_update());
            for member in members.members.iter().filter(|member| member.incarnation == 0) {
                // A member that has added itself needs no command.
                if told.insert(member.id) && !ASSIGNED_IDS.contains(&member.id) {
                    let id = member.id;
                    let url = &member.peer_url;
                    let command = start_command(id, &members)
                        + &running.replication.get().record.follow_option();
                    slog::info!(
                        self.logger,
                        "member {id} at {url} was added; start it with: {command}"
                    );
                }
            }
            if follow.changed().await.is_err() {
                return;
            }
        }
    }
}

/// Returns the URLs that the last start knew. These are only hints, so a file that is missing or
/// damaged stops nothing.
pub(super) fn read_known_urls(dir: &Path) -> KnownUrls {
    Marker::REACHED_URLS.parse(dir, |text| Some(KnownUrls::parse(text))).unwrap_or_default()
}
