//! Refusals of a read-only cluster.
//!
//! The state machine refuses its writes. The checks here only keep them out of the log, and give
//! the reason. They alone refuse keep-alives and reads, which are not in the log.

use std::{sync::Arc, time::Duration};

use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout_at},
};

use super::{
    Handle,
    handle::{Phase, Running},
    lease::feed::LeaseFeed,
};
use crate::{
    error::Rejected,
    machine::{StateMachine, View},
    metrics::ReplicationStatus,
    proto::{Replication, StandbyStatus, promotion::Step},
    replica::Event,
    storage::rocks::RocksEngine,
};

/// Pause before a read asks a source again that is being stopped for a promotion.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Reason why a standby serves no keys yet.
const NO_COPY: &str =
    "it is a standby, and has not finished its first copy; `metastore follow status` shows why";

/// The replication record as applied on this member.
#[derive(Debug, Clone, Default)]
pub(super) struct Published {
    pub record: Arc<Replication>,
    /// Revision of the store. Kept current only on a standby, to spare other clusters the wake-ups.
    pub revision: u64,
    /// Whether the cluster has no data, and so becomes a standby if it is started with a source.
    is_empty: bool,
}

/// The apply thread's half of a [`ReplicationWatch`].
pub(super) struct Publisher {
    sender: watch::Sender<Published>,
    leases: LeaseFeed,
}

impl Publisher {
    /// Publishes the state of the machine, if it differs. Call this before anyone learns that a
    /// batch is applied.
    pub fn publish(&self, machine: &StateMachine<RocksEngine>) {
        let record = machine.replication();
        let revision = machine.revision();
        let is_empty = record.is_empty_cluster(revision, machine.auth().is_used());
        self.sender.send_if_modified(|known| {
            if record.is_read_only() != known.record.is_read_only() {
                self.leases.read_only(record.is_read_only());
            }
            let is_news = !Arc::ptr_eq(&record, &known.record)
                || is_empty != known.is_empty
                || (record.following.is_some() && revision != known.revision);
            if is_news {
                *known = Published { record, revision, is_empty };
            }
            is_news
        });
    }
}

/// The replication record for requests and tasks. Clones share it.
#[derive(Debug, Clone)]
pub(super) struct ReplicationWatch(watch::Receiver<Published>);

impl ReplicationWatch {
    /// Begins with the state of a machine, and tells the lease keeper of it.
    pub fn new(machine: &StateMachine<RocksEngine>, leases: &LeaseFeed) -> (Publisher, Self) {
        let (sender, receiver) = watch::channel(Published::default());
        let publisher = Publisher { sender, leases: leases.clone() };
        publisher.publish(machine);
        (publisher, Self(receiver))
    }

    pub fn get(&self) -> Published {
        self.0.borrow().clone()
    }

    /// Waits until the state meets a condition. Never returns once the apply thread has ended.
    pub async fn until(&self, condition: impl FnMut(&Published) -> bool) {
        if self.0.clone().wait_for(condition).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Fails if a standby has taken over. A watch here would stay silent for ever.
    pub fn check_current(&self) -> Result<(), Rejected> {
        let record = &self.0.borrow().record;
        if record.successor.is_none() { Ok(()) } else { Err(refusal(record)) }
    }

    /// Fails if another cluster renews the leases, and so alone knows their time.
    pub fn check_renews(&self) -> Result<(), Rejected> {
        let record = &self.0.borrow().record;
        if record.renews_leases() { Ok(()) } else { Err(refusal(record)) }
    }
}

fn refusal(record: &Replication) -> Rejected {
    let reason = record.read_only_reason();
    Rejected::ReadOnly(reason.unwrap_or_else(|| "it was so a moment ago; retry".to_owned()))
}

impl Handle {
    /// Returns the role of the cluster, and on a standby this member's lag.
    ///
    /// # Errors
    /// When this node does not belong to a cluster yet.
    pub fn standby_status(&self) -> Result<StandbyStatus, Rejected> {
        Ok(self.standby_status_of(&*self.joined()?))
    }

    fn standby_status_of(&self, running: &Running) -> StandbyStatus {
        let record = running.replication.get().record;
        let revision = self.report(running.view.read().view.revision()).unwrap_or_default();
        let mut lag = record.following.as_ref().map(|_| running.source_clock.lag(revision));
        if let Some(lag) = lag.as_mut().filter(|_| !self.shared.follows) {
            let id = self.shared.id;
            lag.problem = format!("member {id} was started without --follow; restart it with that");
        }
        if self.shared.follows && running.replication.get().is_empty {
            lag.get_or_insert_default().problem =
                "the leader has not begun to follow yet; every member needs --follow".to_owned();
        }
        let replication = Some(Replication::clone(&record));
        StandbyStatus { cluster_id: running.identity.cluster_id, revision, replication, lag }
    }

    /// Returns the role of the cluster, unless it is a primary that was never a standby.
    pub(super) fn replication_status(&self, running: &Running) -> Option<ReplicationStatus> {
        let record = running.replication.get().record;
        let is_notable = record.is_read_only() || record.promotions > 0;
        is_notable.then(|| ReplicationStatus(self.standby_status_of(running)))
    }

    /// Returns whether this member was started with a source.
    pub fn has_source(&self) -> bool {
        self.shared.follows
    }

    /// Returns whether the cluster is read-only as far as this member knows, or is about to be.
    pub(super) fn seems_read_only(&self) -> bool {
        match &*self.shared.phase.borrow() {
            Phase::Running(running) => {
                let published = running.replication.0.borrow();
                published.record.is_read_only() || (self.shared.follows && published.is_empty)
            }
            Phase::Forming(_) | Phase::Removed | Phase::Stopping => self.shared.follows,
        }
    }

    /// Fails if the cluster is read-only. It may have been unfrozen through another member.
    pub(super) async fn check_writable(&self, deadline: Instant) -> Result<(), Rejected> {
        let running = self.caught_up(deadline, Event::Read).await?;
        let record = running.replication.get().record;
        if record.is_read_only() { Err(refusal(&record)) } else { self.check_copied(&running) }
    }

    /// Returns the error for a write that the state machine has refused.
    pub(super) fn refused_as_read_only(&self) -> Rejected {
        let record = self.joined().map(|running| running.replication.get().record);
        refusal(&record.unwrap_or_default())
    }

    /// Fails on a standby without its first copy, which would pass for an empty store.
    pub(super) fn check_copied(&self, running: &Running) -> Result<(), Rejected> {
        let published = running.replication.0.borrow();
        let lacks_copy = match &published.record.following {
            Some(following) => !following.has_copy,
            None => self.shared.follows && published.is_empty,
        };
        if lacks_copy { Err(Rejected::ReadOnly(NO_COPY.to_owned())) } else { Ok(()) }
    }

    /// Returns a view with everything that the cluster which takes the writes has acknowledged.
    /// This member must have caught up with its own cluster.
    pub(super) async fn read_as_primary(
        &self,
        deadline: Instant,
    ) -> Result<View<RocksEngine>, Rejected> {
        let running = self.joined()?;
        self.check_copied(&running)?;
        running.replication.check_current()?;
        let record = running.replication.get().record;
        if let Some(following) = &record.following {
            // A promoted standby has all that its source has acknowledged, or never will.
            let promoted = running.replication.until(|now| now.record.following.is_none());
            let reached = async {
                tokio::select! {
                    biased;
                    () = promoted => Ok(()),
                    reached = self.reach_source(&running) => reached,
                }
            };
            let late = |_| Err("it has not caught up in time".to_owned());
            timeout_at(deadline, reached).await.unwrap_or_else(late).map_err(|why| {
                Rejected::ReadOnly(format!(
                    "it is a standby of {}, and may lack the last writes ({why}); read there, or \
                     ask for a stale read",
                    following.urls
                ))
            })?;
        }
        self.view()
    }

    /// Waits until this member has the source's present revision.
    async fn reach_source(&self, running: &Running) -> Result<(), String> {
        if !self.shared.follows {
            return Err("this member was started without --follow".to_owned());
        }
        let revision = loop {
            match running.source_clock.revision().await {
                Ok(revision) => break revision,
                Err(why) if running.replication.get().record.step() == Step::None => {
                    return Err(why);
                }
                Err(_) => sleep(RETRY_PAUSE).await,
            }
        };
        running.replication.until(|now| now.revision >= revision).await;
        Ok(())
    }
}
