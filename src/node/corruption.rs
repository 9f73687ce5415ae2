//! Corruption alarm: whether this member may serve clients from its state.
//!
//! A member named by the CORRUPT alarm serves nothing. Every function that returns its state, or
//! answers from it, checks here first. Functions with which an operator inspects and repairs the
//! member do not.

use std::sync::Arc;

use tokio::sync::watch;

use super::{
    Handle,
    handle::{Phase, not_running},
};
use crate::{
    error::Rejected,
    machine::{self, View, command},
    proto::{Alarms, ForwardRequest, forward_request::Request},
    storage::rocks::RocksEngine,
};

/// The alarms as applied on this member. Clones share them.
#[derive(Debug, Clone)]
pub(super) struct CorruptionMark {
    own: u64,
    alarms: watch::Receiver<Arc<Alarms>>,
}

impl CorruptionMark {
    /// Creates the alarm state of the member `own`. The sender is for the apply thread, which
    /// publishes alarms before anyone learns that they are applied.
    pub fn new(own: u64, alarms: Arc<Alarms>) -> (watch::Sender<Arc<Alarms>>, Self) {
        let (sender, alarms) = watch::channel(alarms);
        (sender, Self { own, alarms })
    }

    /// Returns a receiver for the raised alarms, which also reports changes.
    pub fn alarms(&self) -> watch::Receiver<Arc<Alarms>> {
        self.alarms.clone()
    }

    /// Returns whether the CORRUPT alarm names this member.
    pub fn is_marked_corrupt(&self) -> bool {
        self.marks_corrupt(&self.alarms.borrow())
    }

    fn marks_corrupt(&self, alarms: &Alarms) -> bool {
        machine::is_marked_corrupt(alarms, self.own) && !mutant!(ServeDespiteCorruption)
    }

    /// Fails if this member must not serve from its state.
    pub fn check(&self) -> Result<(), Rejected> {
        if self.is_marked_corrupt() { Err(Rejected::Corrupt(self.own)) } else { Ok(()) }
    }

    /// Waits until [`is_marked_corrupt`](Self::is_marked_corrupt) returns `expected`. Returns
    /// `false` if the node stops first.
    pub async fn until(&self, expected: bool) -> bool {
        let mut alarms = self.alarms.clone();
        alarms.wait_for(|alarms| self.marks_corrupt(alarms) == expected).await.is_ok()
    }
}

impl Handle {
    /// Returns the raised alarms as applied on this member; none while forming.
    pub fn alarms(&self) -> Arc<Alarms> {
        self.ask(|corruption_mark| Arc::clone(&corruption_mark.alarms.borrow())).unwrap_or_default()
    }

    /// Returns whether the CORRUPT alarm names this member, so that it serves nothing.
    pub fn is_marked_corrupt(&self) -> bool {
        self.ask(CorruptionMark::is_marked_corrupt).unwrap_or_default()
    }

    /// Waits until [`is_marked_corrupt`](Self::is_marked_corrupt) returns `expected`. Returns
    /// `false` if the node stops first.
    pub async fn until_marked_corrupt(&self, expected: bool) -> bool {
        let mut phase = self.shared.phase.subscribe();
        let has_formed = |phase: &Phase| !matches!(phase, Phase::Forming(_));
        let corruption_mark = match phase.wait_for(has_formed).await.as_deref() {
            Ok(Phase::Running(running)) => running.corruption_mark.clone(),
            _ => return false,
        };
        corruption_mark.until(expected).await
    }

    /// Returns this member's own view even if the CORRUPT alarm names it. For finding out what is
    /// wrong with the state, not for serving clients.
    ///
    /// # Errors
    /// When this node does not belong to a cluster yet.
    pub fn examine(&self) -> Result<View<RocksEngine>, Rejected> {
        match &*self.shared.phase.borrow() {
            Phase::Running(running) => Ok(running.view.read().view.clone()),
            phase => Err(not_running(phase)),
        }
    }

    /// Checks that this member may serve clients from its state.
    ///
    /// # Errors
    /// When the CORRUPT alarm names this member.
    pub fn check_sound(&self) -> Result<(), Rejected> {
        self.ask(CorruptionMark::check).unwrap_or(Ok(()))
    }

    /// Applies `question` to the alarm state. Returns `None` if the node belongs to no cluster yet
    /// or is stopping.
    fn ask<T>(&self, question: impl FnOnce(&CorruptionMark) -> T) -> Option<T> {
        match &*self.shared.phase.borrow() {
            Phase::Running(running) => Some(question(&running.corruption_mark)),
            _ => None,
        }
    }
}

/// Returns whether a member answers this request from its state, or on behalf of a client.
pub(super) fn is_served(request: &ForwardRequest) -> bool {
    match &request.request {
        Some(Request::Command(asked)) => asked.op.as_ref().is_some_and(command::is_of_clients),
        Some(Request::KeepAlive(_) | Request::TimeToLive(_)) => true,
        Some(Request::TransferLeader(_) | Request::StateReport(_)) | None => false,
    }
}
