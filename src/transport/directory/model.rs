//! Model in which members with real directories stop, move and get wrong URLs in the list.
//!
//! The model does what the streams and the surveys do, until they can find nobody more. Then the
//! members of a running quorum must all have streams to each other. Raft is reduced to the list of
//! members: a change needs a quorum, and a member that was away gets only the newest list, as from a
//! snapshot.

use std::{env, mem, slice, sync::Arc};

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tokio::sync::watch;

use super::{Directory, KnownUrls};
use crate::proto::{Identity, Member, Members};

/// Number of walks for each size of the cluster, unless `ADDRESS_WALKS` names another.
const WALKS: u64 = 100;

/// Maximum number of walks that may be needed to miss an omitted part.
const MAX_WALKS: u64 = 2000;

/// Number of rounds in a walk.
const ROUNDS: usize = 8;

/// Action of an operator on one member.
#[derive(Debug, Clone, Copy)]
enum Action {
    Stop,
    Start,
    /// Lists a URL that leads nowhere.
    Mistype,
    /// Lists a new URL, and then lets only that one lead to the member. It need not run, and if it
    /// does, it goes on: a port mapping has changed.
    MoveAsListed,
    /// Lists a URL that leads nowhere, and restarts the running member at one that only its flags or
    /// sockets name.
    MoveUnderTypo,
    /// Does the same, but stops the member before the change of the list.
    StopAndMoveUnderTypo,
    /// Lists a URL at which the member can listen, but which a firewall blocks, and restarts it.
    MoveBehindFirewall,
    /// Does the same while all members run, with a firewall that blocks only one of them.
    MoveOutOfOnePeersReach,
}

/// Part of the mechanism that a run leaves out, to show that the model misses it.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Omitted {
    Nothing,
    FurtherAnnouncedUrls,
    UrlOfStream,
    Flags,
    ListsOfPeers,
    FormerUrl,
    ReportsOfThirdMembers,
    StoredCall,
    StoredFormerUrl,
    StoredSuggestions,
    FirstUrl,
}

struct Machine {
    id: u64,
    /// The only URL that leads here, but for `partly_open`.
    url: String,
    url_in_flags: String,
    /// Whether `url` leads here only while the member keeps it as its former URL.
    is_behind_firewall: bool,
    /// Listed URL that leads here, and the one peer that needs `url` instead.
    partly_open: Option<(String, u64)>,
    listens_at_former_url: Option<watch::Receiver<bool>>,
    list: Arc<Members>,
    /// Number of changes in `list`.
    version: u32,
    file: String,
    /// `None` while the member is stopped.
    directory: Option<Directory>,
}

struct World {
    machines: Vec<Machine>,
    omitted: Omitted,
    /// Number of URLs so far.
    urls: u32,
}

fn first_url(id: u64) -> String {
    format!("http://first-{id}:1")
}

impl World {
    fn new(size: u64, omitted: Omitted) -> Self {
        let member = |id| Member { id, peer_url: first_url(id), ..Member::default() };
        let members = (1..=size).map(member).collect();
        let list = Arc::new(Members { members, ..Members::default() });
        let machine = |member: &Member| Machine {
            id: member.id,
            url: member.peer_url.clone(),
            url_in_flags: member.peer_url.clone(),
            is_behind_firewall: false,
            partly_open: None,
            listens_at_former_url: None,
            list: Arc::clone(&list),
            version: 0,
            file: String::new(),
            directory: None,
        };
        let mut world =
            Self { machines: list.members.iter().map(machine).collect(), omitted, urls: 0 };
        (0..world.machines.len()).for_each(|at| world.start(at));
        world.settle();
        world
    }

    fn running(&self) -> impl Iterator<Item = (&Machine, &Directory)> {
        self.machines.iter().filter_map(|machine| Some((machine, machine.directory.as_ref()?)))
    }

    fn has_quorum(&self) -> bool {
        2 * self.running().count() > self.machines.len()
    }

    fn new_url(&mut self) -> String {
        self.urls += 1;
        format!("http://later-{}:1", self.urls)
    }

    /// Carries out an action on the machine with this index. Returns whether it was possible.
    fn act(&mut self, action: Action, at: usize) -> bool {
        let runs = self.machines[at].directory.is_some();
        let all_run = self.running().count() == self.machines.len();
        match action {
            // A member keeps only one former URL, so such a move must end before the next fails.
            Action::Mistype | Action::MoveBehindFirewall | Action::MoveOutOfOnePeersReach
                if self.machines[at].partly_open.is_some() =>
            {
                return false;
            }
            Action::Stop if runs => self.stop(at),
            Action::Start if !runs => self.start(at),
            Action::Mistype if self.has_quorum() => drop(self.list_at_new_url(at)),
            Action::MoveAsListed if self.has_quorum() => {
                self.machines[at].url = self.list_at_new_url(at);
                self.machines[at].partly_open = None;
                // The listener at the former URL goes only with the process.
                if mem::take(&mut self.machines[at].is_behind_firewall) && runs {
                    self.stop(at);
                    self.start(at);
                }
            }
            Action::MoveUnderTypo if runs && self.has_quorum() => {
                self.list_at_new_url(at);
                self.stop(at);
                self.start_elsewhere(at);
            }
            Action::StopAndMoveUnderTypo if runs && self.has_quorum() => {
                self.stop(at);
                if self.has_quorum() {
                    self.list_at_new_url(at);
                    self.start_elsewhere(at);
                }
            }
            Action::MoveBehindFirewall if runs && self.has_quorum() => {
                self.move_behind_firewall(at, None);
            }
            Action::MoveOutOfOnePeersReach if all_run => {
                let peer = self.machines[(at + 1) % self.machines.len()].id;
                self.move_behind_firewall(at, Some(peer));
            }
            _ => return false,
        }
        self.settle();
        true
    }

    /// Moves a member to a URL that is blocked for one peer, or else for all.
    fn move_behind_firewall(&mut self, at: usize, only_for: Option<u64>) {
        let url = self.list_at_new_url(at);
        self.stop(at);
        self.machines[at].is_behind_firewall = true;
        self.machines[at].partly_open = only_for.map(|peer| (url, peer));
        self.start(at);
    }

    fn stop(&mut self, at: usize) {
        let machine = &mut self.machines[at];
        let mut known = machine.directory.take().expect("it runs").known_urls();
        match self.omitted {
            Omitted::StoredCall => known.called_at = None,
            Omitted::StoredFormerUrl => known.former = None,
            Omitted::StoredSuggestions => known.suggested.clear(),
            _ => {}
        }
        machine.file = known.to_string();
        self.break_streams();
    }

    /// Starts a member with a listener on all addresses, so that it claims whatever URL is listed.
    fn start(&mut self, at: usize) {
        let machine = &mut self.machines[at];
        let identity = Identity { member_id: machine.id, ..Identity::default() };
        let directory = Directory::new(identity, Arc::clone(&machine.list));
        directory.set_own_url(machine.list.members[at].peer_url.clone());
        let known = KnownUrls::parse(&machine.file);
        directory.recall(&known);
        let can_listen = machine.is_behind_firewall && self.omitted != Omitted::FormerUrl;
        let former = known.former_url(|url| url != machine.list.members[at].peer_url);
        let former = former.filter(|url| can_listen && *url == machine.url);
        machine.listens_at_former_url = former.map(|url| directory.set_former_url(url, false));
        if self.omitted != Omitted::Flags {
            directory.suggest(machine.id, &machine.url_in_flags);
        }
        if machine.url_in_flags == first_url(machine.id) && self.omitted != Omitted::FirstUrl {
            directory.set_first_url(first_url(machine.id));
        }
        machine.directory = Some(directory);
    }

    fn start_elsewhere(&mut self, at: usize) {
        let url = self.new_url();
        let machine = &mut self.machines[at];
        machine.url.clone_from(&url);
        machine.url_in_flags = url;
        machine.is_behind_firewall = false;
        machine.partly_open = None;
        self.start(at);
    }

    /// Commits a change of the list, and returns the new URL.
    fn list_at_new_url(&mut self, at: usize) -> String {
        let url = self.new_url();
        let (proposer, _) = self.running().next().expect("a quorum runs");
        let mut list = Members::clone(&proposer.list);
        list.members[at].peer_url.clone_from(&url);
        self.apply(&Arc::new(list), proposer.version + 1);
        url
    }

    fn apply(&mut self, list: &Arc<Members>, version: u32) {
        for machine in self.machines.iter_mut().filter(|machine| machine.version < version) {
            if let Some(directory) = &machine.directory {
                directory.set(Arc::clone(list));
                machine.list = Arc::clone(list);
                machine.version = version;
            }
        }
    }

    /// Lets the members talk. One turn for each member carries a URL along any chain of them.
    fn settle(&mut self) {
        self.break_streams();
        for _ in 0..self.machines.len() {
            let is_last = self.lost().is_none();
            for (machine, directory) in self.running() {
                self.open_streams(machine.id, directory);
                self.survey(machine.id, directory);
            }
            if is_last {
                break;
            }
        }
        let newest = self.running().map(|(machine, _)| machine).max_by_key(|it| it.version);
        if let Some(newest) = newest.filter(|_| self.has_quorum() && self.lost().is_none()) {
            self.apply(&Arc::clone(&newest.list), newest.version);
        }
    }

    /// Returns the member that `caller` reaches at a URL.
    fn at_url(&self, caller: u64, url: &str) -> Option<&Directory> {
        let leads_to = |machine: &Machine| match &machine.partly_open {
            Some((listed, blocked)) if *blocked != caller => listed == url,
            _ => {
                let listens = machine.listens_at_former_url.as_ref().is_some_and(|it| *it.borrow());
                machine.url == url && (!machine.is_behind_firewall || listens)
            }
        };
        self.running().find_map(|(machine, directory)| leads_to(machine).then_some(directory))
    }

    fn break_streams(&self) {
        for (machine, directory) in self.running() {
            let is_broken = |url: &str| self.at_url(machine.id, url).is_none();
            for (peer, _) in directory.peers().iter().filter(|(_, url)| is_broken(url)) {
                directory.set_link(*peer, None);
            }
        }
    }

    fn announce(&self, id: u64, from: &Directory, to: &Directory) {
        let count = if self.omitted == Omitted::FurtherAnnouncedUrls { 1 } else { usize::MAX };
        to.hear_of(id, &Vec::from_iter(from.announced_urls().into_iter().take(count)));
    }

    fn open_streams(&self, id: u64, directory: &Directory) {
        for (peer, _) in directory.peers().into_iter().filter(|it| directory.is_missing(it.0)) {
            let urls = directory.peer_urls(peer);
            let found = urls.iter().find_map(|url| Some((url, self.at_url(id, url)?)));
            let Some((url, receiver)) = found else { continue };
            self.announce(id, directory, receiver);
            receiver.claim(id, &directory.own_url().expect("it is listed"));
            let named = (self.omitted != Omitted::UrlOfStream).then(|| url.clone());
            receiver.note_stream_from(id, named, false);
            directory.set_link(peer, Some(url));
        }
    }

    /// Asks the peers for their reports, if one of them is missing or none has reached this member.
    fn survey(&self, id: u64, directory: &Directory) {
        let peers = directory.peers();
        let is_cut_off = self.running().all(|(_, peer)| peer.connected_for(id).is_none());
        if !is_cut_off && !peers.iter().any(|(peer, _)| directory.is_missing(*peer)) {
            return;
        }
        for asked in peers.iter().filter_map(|(_, url)| self.at_url(id, url)) {
            if is_cut_off && self.omitted != Omitted::ListsOfPeers {
                let mut list = Members::clone(&asked.applied());
                list.members.retain(|member| member.id == id);
                directory.learn_from_peer(list);
            }
            self.announce(id, directory, asked);
            if self.omitted != Omitted::ReportsOfThirdMembers {
                for (member, url) in asked.peers() {
                    directory.hear_of(member, slice::from_ref(&url));
                }
            }
        }
    }

    /// Returns a former URL of a member that is still in use, although the member is listed correctly
    /// and a peer reaches it.
    fn stale_url(&self) -> Option<String> {
        self.running().find_map(|(machine, own)| {
            let is_listed = machine.list.members.iter().any(|it| it.peer_url == machine.url);
            let peers = self.running().map(|(_, directory)| directory);
            let peers = peers.filter(|peer| peer.connected_for(machine.id).is_some());
            let tried = Vec::from_iter(peers.flat_map(|peer| peer.peer_urls(machine.id)));
            // A claim lasts until its member starts again.
            let is_stale =
                |url: &String| *url != machine.url && own.own_url().as_ref() != Some(url);
            let is_settled = is_listed && !tried.is_empty() && self.has_quorum();
            tried.into_iter().chain(own.announced_urls()).find(is_stale).filter(|_| is_settled)
        })
    }

    /// Returns a running member, and another to which it has no stream.
    fn lost(&self) -> Option<(u64, u64)> {
        self.running().find_map(|(machine, directory)| {
            let (peer, _) = self.running().find(|(peer, _)| directory.is_missing(peer.id))?;
            Some((machine.id, peer.id))
        })
    }
}

/// Returns the actions of a round: some members stop, others start, and then URLs change.
fn round(size: usize, random: &mut ChaCha8Rng) -> Vec<(Action, usize)> {
    let mut actions = Vec::new();
    for action in [Action::Stop, Action::Start] {
        actions.extend((0..size).filter(|_| random.random_ratio(2, 3)).map(|at| (action, at)));
    }
    // Mostly of one member, because a wrong URL matters only after a move.
    let mut at = random.random_range(0..size);
    for _ in 0..random.random_range(0..4) {
        let changes = [
            Action::Mistype,
            Action::MoveAsListed,
            Action::MoveUnderTypo,
            Action::StopAndMoveUnderTypo,
            Action::MoveBehindFirewall,
            Action::MoveOutOfOnePeersReach,
        ];
        actions.push((changes[random.random_range(0..changes.len())], at));
        if random.random_ratio(1, 4) {
            at = random.random_range(0..size);
        }
    }
    actions
}

/// Returns the actions of a walk if it leads to a quorum whose members do not all reach each other,
/// or to a stale URL.
fn walk(size: usize, seed: u64, omitted: Omitted) -> Option<String> {
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    let mut world = World::new(size as u64, omitted);
    let mut trace = Vec::new();
    for (action, at) in (0..ROUNDS).flat_map(|_| round(size, &mut random)) {
        if world.act(action, at) {
            trace.push(format!("{action:?} {}", at + 1));
        }
        if let Some((member, peer)) = world.lost().filter(|_| world.has_quorum()) {
            return Some(format!("{member} of {size} has lost {peer}: {}", trace.join(", ")));
        }
        if let Some(url) = world.stale_url() {
            return Some(format!("{url} is not forgotten: {}", trace.join(", ")));
        }
    }
    None
}

#[test]
fn a_running_quorum_finds_itself_after_any_moves_and_wrong_urls() {
    let walks = env::var("ADDRESS_WALKS").map_or(WALKS, |text| text.parse().expect("a number"));
    for size in 2..=5 {
        let failures =
            Vec::from_iter((0..walks).filter_map(|seed| walk(size, seed, Omitted::Nothing)));
        let shortest = failures.iter().min_by_key(|failure| failure.len());
        assert_eq!(shortest, None, "{} walks fail", failures.len());
    }
}

/// Lists wrong URLs for the first members, and restarts all without their files, as after an upgrade
/// from a version that has none. Returns whether all reach each other again.
fn recovers_without_files(size: usize, mistyped: usize, omitted: Omitted) -> bool {
    let mut world = World::new(size as u64, omitted);
    (0..mistyped).for_each(|at| assert!(world.act(Action::Mistype, at)));
    (0..size).for_each(|at| assert!(world.act(Action::Stop, at)));
    world.machines.iter_mut().for_each(|machine| machine.file.clear());
    (0..size).for_each(|at| assert!(world.act(Action::Start, at)));
    world.lost().is_none()
}

#[test]
fn members_without_stored_urls_find_each_other_if_one_is_listed_correctly() {
    for size in 2..=5 {
        for mistyped in 1..size {
            assert!(recovers_without_files(size, mistyped, Omitted::Nothing), "{mistyped}/{size}");
            assert!(!recovers_without_files(size, mistyped, Omitted::FirstUrl));
        }
    }
}

#[test]
fn every_part_of_the_mechanism_is_needed() {
    for omitted in [
        Omitted::FurtherAnnouncedUrls,
        Omitted::UrlOfStream,
        Omitted::Flags,
        Omitted::ListsOfPeers,
        Omitted::FormerUrl,
        Omitted::ReportsOfThirdMembers,
        Omitted::StoredCall,
        Omitted::StoredFormerUrl,
        Omitted::StoredSuggestions,
    ] {
        assert!((0..MAX_WALKS).any(|seed| walk(3, seed, omitted).is_some()), "{omitted:?}");
    }
}
