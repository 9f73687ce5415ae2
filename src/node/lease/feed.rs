//! Feed of the lease keeper: roles, ticks and applied lease changes from the raft task and the
//! apply thread.

use std::sync::Arc;

use parking_lot::Mutex;
use raft::StateRole;
use tokio::sync::Notify;

use crate::{lease::Event, machine::LeaseChange, replica::Role};

/// Maximum number of lease changes that wait for the keeper. Further changes are dropped, and the
/// keeper reads all leases again.
const MAX_CHANGES: usize = 1 << 16;

/// Queue that never blocks its senders. It holds the newest role, whether the clock has ticked, and
/// a bounded number of changes. Clones share it.
#[derive(Debug, Clone, Default)]
pub(in crate::node) struct LeaseFeed {
    shared: Arc<FeedState>,
}

#[derive(Debug, Default)]
struct FeedState {
    // A lock because the raft task and the apply thread write, and the keeper's task reads. Held
    // only to append or to take out.
    news: Mutex<News>,
    wake: Notify,
}

#[derive(Debug, Default)]
struct News {
    leads: Option<u64>,
    /// Whether the cluster is read-only, if the keeper has not been told so.
    is_read_only: Option<bool>,
    /// Whether the clock has ticked. Several ticks before the keeper takes them count as one; the
    /// others are lost on purpose.
    ticked: bool,
    /// Whether changes are queued for the keeper.
    following: bool,
    lost: bool,
    applied: Vec<(u64, Vec<LeaseChange>)>,
    changes: usize,
}

impl News {
    fn forget(&mut self) {
        self.lost = false;
        self.applied = Vec::new();
        self.changes = 0;
    }
}

impl LeaseFeed {
    /// Reports a tick of the raft clock. Only a leader counts time, so a follower's keeper sleeps on.
    pub fn tick(&self) {
        let mut news = self.shared.news.lock();
        if news.leads.is_some() {
            news.ticked = true;
            self.shared.wake.notify_one();
        }
    }

    /// Reports a change of role, term or leader. Called before any answer that the replica gives in
    /// the new role. Answers to applied commands do not wait for this.
    pub fn role(&self, role: &Role) {
        let leads = (role.role == StateRole::Leader).then_some(role.term);
        let mut news = self.shared.news.lock();
        if news.leads != leads {
            news.leads = leads;
            news.following = false;
            news.forget();
            self.shared.wake.notify_one();
        }
    }

    /// Reports whether the cluster is read-only. Called before anyone else learns of it.
    pub fn read_only(&self, is_read_only: bool) {
        self.shared.news.lock().is_read_only = Some(is_read_only);
        self.shared.wake.notify_one();
    }

    /// Reports the lease changes of entries up to `index`. Called after the state database shows
    /// them and before anyone else learns of them.
    pub fn applied(&self, index: u64, changes: &[LeaseChange]) {
        if changes.is_empty() {
            return;
        }
        let mut news = self.shared.news.lock();
        if !news.following || news.lost {
            return;
        }
        if news.changes + changes.len() > MAX_CHANGES {
            news.forget();
            news.lost = true;
        } else {
            news.changes += changes.len();
            news.applied.push((index, changes.to_vec()));
        }
        self.shared.wake.notify_one();
    }

    /// Reports that a snapshot replaced the state.
    pub fn restored(&self) {
        let mut news = self.shared.news.lock();
        if news.following {
            news.forget();
            news.lost = true;
            self.shared.wake.notify_one();
        }
    }

    /// Starts to queue changes for the keeper, for as long as this member leads. Discards changes
    /// queued earlier, because the database already contains them.
    pub fn follow(&self) {
        let mut news = self.shared.news.lock();
        news.forget();
        news.following = news.leads.is_some();
    }

    /// Waits until there may be events to take.
    pub async fn changed(&self) {
        self.shared.wake.notified().await;
    }

    /// Takes all queued events, in the order in which the keeper must handle them.
    pub fn take(&self) -> Vec<Event> {
        let mut news = self.shared.news.lock();
        let mut events = vec![Event::Leads(news.leads)];
        events.extend(news.is_read_only.take().map(Event::ReadOnly));
        if std::mem::take(&mut news.lost) {
            events.push(Event::Lost);
        }
        news.changes = 0;
        let applied = std::mem::take(&mut news.applied);
        events
            .extend(applied.into_iter().map(|(index, changes)| Event::Applied { index, changes }));
        if std::mem::take(&mut news.ticked) {
            events.push(Event::Tick);
        }
        events
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn leader(term: u64) -> Role {
        Role { role: StateRole::Leader, term, leader_id: 1 }
    }

    fn kinds(feed: &LeaseFeed) -> String {
        let kind = |event: &Event| match event {
            Event::Leads(term) => format!("leads {}", term.unwrap_or_default()),
            Event::Lost => "lost".to_owned(),
            Event::Applied { index, changes } => format!("{} at {index}", changes.len()),
            Event::Tick => "tick".to_owned(),
            other => format!("{other:?}"),
        };
        feed.take().iter().map(kind).collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn lease_changes_are_queued_only_for_a_leader_that_follows_them() {
        let feed = LeaseFeed::default();
        feed.follow();
        feed.applied(1, &[LeaseChange::Gone(1)]);
        assert_eq!(kinds(&feed), "leads 0");
        feed.role(&leader(3));
        feed.applied(2, &[LeaseChange::Gone(1)]);
        assert_eq!(kinds(&feed), "leads 3");
        feed.follow();
        feed.applied(3, &[LeaseChange::Gone(1), LeaseChange::Gone(2)]);
        feed.applied(4, &[]);
        feed.applied(5, &[LeaseChange::Gone(1)]);
        assert_eq!(kinds(&feed), "leads 3, 2 at 3, 1 at 5");
        feed.applied(6, &[LeaseChange::Gone(1)]);
        feed.role(&leader(4));
        feed.applied(7, &[LeaseChange::Gone(1)]);
        assert_eq!(kinds(&feed), "leads 4", "another term begins with a reading of its own");
    }

    #[test]
    fn a_queue_overflow_and_a_snapshot_are_reported_as_lost_changes() {
        let feed = LeaseFeed::default();
        feed.role(&leader(1));
        feed.follow();
        let many = vec![LeaseChange::Gone(1); MAX_CHANGES];
        feed.applied(1, &many);
        feed.applied(2, &[LeaseChange::Gone(1)]);
        feed.applied(3, &[LeaseChange::Gone(1)]);
        assert_eq!(kinds(&feed), "leads 1, lost");
        feed.applied(4, &many);
        assert_eq!(kinds(&feed), format!("leads 1, {MAX_CHANGES} at 4"));
        feed.applied(5, &[LeaseChange::Gone(1)]);
        feed.restored();
        assert_eq!(kinds(&feed), "leads 1, lost");
    }

    #[test]
    fn only_a_leader_gets_ticks_and_missed_ones_are_merged() {
        let feed = LeaseFeed::default();
        feed.tick();
        assert_eq!(kinds(&feed), "leads 0");
        feed.role(&leader(1));
        (0..5).for_each(|_| feed.tick());
        assert_eq!(kinds(&feed), "leads 1, tick");
        assert_eq!(kinds(&feed), "leads 1");
    }
}
