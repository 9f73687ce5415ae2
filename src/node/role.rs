//! Role of a node in its cluster: leader, term, learner. Cheap enough to read for every request.

use std::{collections::BTreeMap, sync::atomic::Ordering, time::Duration};

use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout, timeout_at},
};

use super::{
    Handle,
    handle::{Phase, Running},
};
use crate::{machine, raftlog::FOUNDING_POSITION, replica::Role};

/// Pause between two looks at whether this member has joined.
const JOIN_POLL: Duration = Duration::from_millis(20);

/// Time that a stream waits for a leader, in election timeouts.
const TIMEOUT_IN_ELECTIONS: u32 = 3;

/// Role of a node, and the leader that it knows.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Leadership {
    /// The cluster's id, 0 while forming.
    pub cluster_id: u64,
    /// This member's id.
    pub member_id: u64,
    /// Raft's term.
    pub term: u64,
    /// The leader's id, 0 when unknown.
    pub leader_id: u64,
    /// Whether this member is a learner.
    pub learner: bool,
    /// Whether the node is stopping, or about to.
    pub stopping: bool,
    /// Whether this member was removed from its cluster, and stays up without serving.
    pub removed: bool,
}

/// Tells whether a member reaches a leader. Knowing one is not enough: a learner keeps it for ever, and a
/// member that cannot call still gets heartbeats, but no entries.
///
/// Holds no part of the databases, because a stream of a slow client may outlast them.
struct LeaderLink {
    own_id: u64,
    role: watch::Receiver<Role>,
    links: watch::Receiver<BTreeMap<u64, std::time::Instant>>,
}

impl LeaderLink {
    fn of(running: &Running) -> Self {
        Self {
            own_id: running.identity.member_id,
            role: running.role.clone(),
            links: running.directory.subscribe_to_links(),
        }
    }

    /// Returns whether the member leads, or has an open stream to its leader.
    fn is_up(&self) -> bool {
        let leader = self.role.borrow().leader_id;
        leader == self.own_id || self.links.borrow().contains_key(&leader)
    }

    /// Waits until the link is up, or down. Returns `false` if raft stops first.
    async fn until(mut self, is_up: bool) -> bool {
        while self.is_up() != is_up {
            let changed = tokio::select! {
                changed = self.role.changed() => changed,
                changed = self.links.changed() => changed,
            };
            if changed.is_err() {
                return false;
            }
        }
        true
    }
}

impl Handle {
    /// Returns whether this member follows a leader that it has heard within an election timeout.
    pub fn hears_leader(&self) -> bool {
        self.joined().is_ok_and(|running| running.status.borrow().hears_leader)
    }

    /// Returns the present role of this node.
    pub fn leadership(&self) -> Leadership {
        let member_id = self.shared.id;
        match &*self.shared.phase.borrow() {
            Phase::Running(running) => {
                let role = *running.role.borrow();
                let members = running.directory.applied();
                let learner = match machine::member(&members, member_id) {
                    Some(own) => own.learner,
                    // A new member is not in its own list until it has copied the data.
                    None => !members.removed_ids.contains(&member_id),
                };
                Leadership {
                    cluster_id: running.identity.cluster_id,
                    member_id,
                    term: role.term,
                    leader_id: role.leader_id,
                    learner,
                    stopping: self.shared.closing.has_begun(),
                    removed: false,
                }
            }
            phase => Leadership {
                member_id,
                stopping: matches!(phase, Phase::Stopping) || self.shared.closing.has_begun(),
                removed: matches!(phase, Phase::Removed),
                ..Leadership::default()
            },
        }
    }

    /// Returns whether this member comes to a running cluster, and lacks its data or the role that it was added for.
    /// Nothing may call it healthy meanwhile: scripts would stop the next member, and count on this
    /// one's vote.
    pub fn is_joining(&self) -> bool {
        let id = self.shared.id;
        let is_outsider = self.shared.is_outsider.load(Ordering::Relaxed);
        match &*self.shared.phase.borrow() {
            // A late founder is a voter in its first state, but confirms no write before its snapshot.
            Phase::Running(running)
                if is_outsider && !running.applied.has(FOUNDING_POSITION.index + 1) =>
            {
                true
            }
            Phase::Running(running) => {
                let members = running.directory.applied();
                match machine::member(&members, id) {
                    Some(own) => own.learner && !own.stays_learner(),
                    None => !members.removed_ids.contains(&id),
                }
            }
            _ => is_outsider,
        }
    }

    /// Returns [`Leadership::removed`] without reading the role and the members, for the path of each call.
    pub(crate) fn is_removed(&self) -> bool {
        matches!(*self.shared.phase.borrow(), Phase::Removed)
    }

    /// Returns whether this member runs, but takes no part in its cluster because it doubts its data.
    pub fn is_in_doubt(&self) -> bool {
        self.joined().is_ok_and(|running| running.inbox.suspension().is_some())
    }

    /// Waits until this member [is not joining](Self::is_joining). Returns `false` if the node stops
    /// first.
    pub async fn until_joined(&self) -> bool {
        while self.is_joining() {
            tokio::select! {
                () = self.until_closing() => return false,
                () = sleep(JOIN_POLL) => {}
            }
        }
        true
    }

    /// Returns the time that a member waits for its leader before it starts an election.
    pub fn election_timeout(&self) -> Duration {
        self.shared.election_timeout
    }

    /// Returns the maximum time that a request may take.
    pub fn request_timeout(&self) -> Duration {
        self.shared.request_timeout
    }

    /// Waits until this node reaches a leader (`led` is true), or none. Returns `false` if the
    /// node stops first.
    pub async fn until_led(&self, led: bool) -> bool {
        tokio::select! {
            biased;
            () = self.until_closing() => false,
            known = self.until_known(led) => known,
        }
    }

    async fn until_known(&self, led: bool) -> bool {
        let mut phase = self.shared.phase.subscribe();
        loop {
            let link = match &*phase.borrow_and_update() {
                Phase::Forming(_) if !led => return true,
                Phase::Forming(_) => None,
                Phase::Running(running) => Some(LeaderLink::of(running)),
                Phase::Removed | Phase::Stopping => return false,
            };
            if let Some(link) = link {
                return link.until(led).await;
            }
            // The sender lives as long as this handle.
            if phase.changed().await.is_err() {
                return false;
            }
        }
    }

    /// Returns whether this node reaches a leader. If it lost its leader less than an election
    /// timeout ago, waits for a new one for the rest of that time, because a leadership transfer
    /// leaves the cluster without a leader for a moment.
    pub async fn finds_leader(&self) -> bool {
        let lost = match &*self.shared.phase.borrow() {
            Phase::Running(running) if LeaderLink::of(running).is_up() => return true,
            // The stream may be about to open.
            Phase::Running(running) if running.role.borrow().leader_id != 0 => Instant::now(),
            Phase::Running(_) => *self.shared.leader_lost.borrow(),
            Phase::Forming(_) | Phase::Removed | Phase::Stopping => return false,
        };
        let time_limit = lost + self.election_timeout();
        let is_led = timeout_at(time_limit, self.until_led(true)).await.unwrap_or(false);
        // A stopping leader ends that wait as soon as it knows its successor, but still forwards.
        is_led || self.joined().is_ok_and(|running| LeaderLink::of(&running).is_up())
    }

    /// Records the present time as the moment when this node lost its leader.
    pub(super) fn note_leader_lost(&self) {
        self.shared.leader_lost.send_replace(Instant::now());
    }

    /// Waits until streams that require a leader have to end. Returns `false` if the node stops first.
    pub(crate) async fn until_leader_lost(&self) -> bool {
        self.without_leader_for(self.election_timeout() * TIMEOUT_IN_ELECTIONS).await
    }

    /// Waits until this node has reached no leader for the time `time_limit`. Returns `false` if the
    /// node stops first.
    pub async fn without_leader_for(&self, time_limit: Duration) -> bool {
        loop {
            if !self.until_led(false).await {
                return false;
            }
            match timeout(time_limit, self.until_led(true)).await {
                Ok(true) => {}
                Ok(false) => return false,
                Err(_) => return true,
            }
        }
    }
}
