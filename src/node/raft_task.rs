//! Raft task: owns the replica, feeds it events and carries out its effects.
//!
//! It is a task on the runtime of the peer streams, not a thread. So messages from and to peers
//! pass between the task and the streams without waking a thread each time. It never waits for the
//! disk, except when raft reads entries that are no longer in memory.

use std::{
    pin::pin,
    sync::{Arc, mpsc::Sender},
    time::Duration,
};

use metastore_client::time::now_ms;
use raft::{StateRole, eraftpb::Message};
use slog::Logger;
use tokio::{
    sync::watch,
    task::yield_now,
    time::{Instant, sleep, sleep_until},
};
use tokio_util::sync::CancellationToken;

use super::{
    apply_thread::{ApplyTask, Newest, Offer},
    forwarding::LeaderTracker,
    handle::Handle,
    lease::feed::LeaseFeed,
    poller::Poller,
    waiters::Waiters,
};
use crate::{
    error::Fatal,
    metrics::Metrics,
    proto::{Identity, LogPosition},
    raftlog::Persist,
    replica::{self, Effect, Event, Replica, Role},
    storage::rocks::RocksEngine,
    transport::{
        Directory, Inbox, Mailbox, Outboxes, PeerClient,
        snapshot::{self, SendError},
    },
};

/// Maximum number of events handled before their effects are carried out: enough to share one entry
/// and one fsync, few enough not to delay a heartbeat.
const MAX_RUN: usize = 4096;

/// Time before raft learns that a receiver had no room for a snapshot, and so tries again. Only an
/// operator can help, and each attempt sends many megabytes before its answer.
const NO_ROOM_PAUSE: Duration = Duration::from_secs(30);

/// Time that a new commit index waits for an append message that takes it to the followers. Longer
/// than a client takes to send its next write, and too short to matter to a watch on a follower.
const ANNOUNCE_AFTER: Duration = Duration::from_millis(1);

pub(super) struct RaftTask {
    pub replica: Replica<RocksEngine>,
    pub mailbox: Mailbox,
    pub tick: Duration,
    pub stop: CancellationToken,
    pub directory: Directory,
    pub outboxes: Outboxes,
    pub snapshots: SnapshotSender,
    pub waiters: Waiters,
    pub leases: LeaseFeed,
    pub metrics: Metrics,
    pub role: watch::Sender<Role>,
    pub status: watch::Sender<Arc<replica::Status>>,
    /// Called when this member was removed from the cluster.
    pub removed: Arc<dyn Fn() + Send + Sync>,
    // Last, because the receiving threads end when these senders are dropped. The caller that waits
    // for those threads may then open the databases again.
    pub persist: Sender<Persist>,
    pub apply: Sender<ApplyTask>,
}

impl RaftTask {
    /// Runs until `stop` is cancelled.
    pub async fn run(mut self) -> Result<(), Fatal> {
        let mut stopped = pin!(self.stop.clone().cancelled_owned());
        let start = Instant::now();
        let mut next_tick = start + self.tick;
        let mut alarm = pin!(sleep_until(next_tick));
        let mut announce_at: Option<Instant> = None;
        let mut poller = Poller::new(self.snapshots.handle.clone());
        let mut leader = LeaderTracker::new(self.snapshots.handle.clone(), self.directory.clone());
        let mut effects = Vec::new();
        // The directory has had this value since before the task was started.
        let mut told = self.replica.durable_state();
        // A sole voter leads from the start, without an effect that says so.
        self.metrics.activity.leader_changes.inc_by((self.role.borrow().leader_id != 0).into());
        self.replica.expect_election();
        loop {
            let event = tokio::select! {
                biased;
                () = stopped.as_mut() => return Ok(()),
                poll = poller.passed(), if poller.is_busy() => poll.map(Event::PollPassed),
                Some(event) = self.mailbox.recv() => Some(event),
                () = alarm.as_mut() => None,
            };
            if let Some(event) = event {
                leader.observe(&event);
                self.replica.handle(event, &mut effects)?;
                for _ in 1..MAX_RUN {
                    let Ok(event) = self.mailbox.try_recv() else { break };
                    leader.observe(&event);
                    self.replica.handle(event, &mut effects)?;
                }
            }
            let now = Instant::now();
            if now >= next_tick {
                self.replica.handle(Event::Tick, &mut effects)?;
                self.leases.tick();
                leader.log_failure(&self.snapshots.logger);
                self.note_delay(now - next_tick);
                // Ticks lost in a pause of the process are not made up for: the messages that wait
                // must be handled before an election starts.
                next_tick = (next_tick + self.tick).max(now);
            }
            if announce_at.is_some_and(|at| now >= at) {
                self.replica.handle(Event::Announce, &mut effects)?;
            }
            self.replica.handle(Event::Time(now - start), &mut effects)?;
            self.replica.handle(Event::WallClock(now_ms()), &mut effects)?;
            self.replica.flush(&mut effects)?;
            let is_to_announce = self.replica.is_to_announce();
            announce_at = is_to_announce
                .then(|| announce_at.filter(|at| *at > now).unwrap_or(now + ANNOUNCE_AFTER));
            let poll_at = poller.advance(&self.replica, now);
            let held_until = self.replica.held_until().map(|end| start + end);
            let next = [announce_at, poll_at, held_until]
                .into_iter()
                .flatten()
                .fold(next_tick, Instant::min);
            let (own, others) = self.replica.durable_state();
            if own != told.0 || !Arc::ptr_eq(&others, &told.1) {
                told = (own, others);
                self.directory.set_durable_states(own, Arc::clone(&told.1));
            }
            let sends = effects.iter().any(|effect| matches!(effect, Effect::Send(_)));
            for effect in effects.drain(..) {
                self.execute(effect, &mut leader);
            }
            self.status.send_replace(Arc::new(self.replica.status()));
            if sends {
                // Let the streams send first, however many events are waiting.
                yield_now().await;
            }
            // Last, because resetting the timer may have to wake the thread that runs this task.
            if alarm.deadline() != next {
                alarm.as_mut().reset(next);
            }
        }
    }

    /// Counts a tick of the leader that is so late that the followers have missed a heartbeat.
    fn note_delay(&self, delay: Duration) {
        if delay > self.tick && self.role.borrow().role == StateRole::Leader {
            self.metrics.activity.late_heartbeats.inc();
        }
    }

    fn execute(&mut self, effect: Effect, leader: &mut LeaderTracker) {
        match effect {
            Effect::Send(message) => self.outboxes.send(message),
            Effect::SendSnapshot(message) => self.snapshots.send(message),
            // If the receiver is gone, it has reported the reason, and this task is about to be
            // stopped.
            Effect::Persist(persist) => drop(self.persist.send(persist)),
            Effect::Apply(entries) => drop(self.apply.send(ApplyTask::Apply(entries))),
            Effect::MakeSnapshot => drop(self.snapshots.wanted.send(())),
            Effect::Restore(position) => drop(self.apply.send(ApplyTask::Restore(position))),
            Effect::Answer(id, answer) => self.waiters.complete(&id, answer),
            Effect::Role(role) => {
                self.leases.role(&role);
                if role.leader_id == 0 && self.role.borrow().leader_id != 0 {
                    self.snapshots.handle.note_leader_lost();
                }
                // In this order, so that a request that sees the new role finds the new leader's
                // forwarder, and one that the former forwarder fails sees the new role.
                let former = leader.follow(&role);
                let before = self.role.send_replace(role);
                if let Some(former) = former {
                    former.depose();
                }
                if role.leader_id != 0 && role.leader_id != before.leader_id {
                    self.metrics.activity.leader_changes.inc();
                }
            }
            Effect::Removed => (self.removed)(),
        }
    }
}

/// Sends snapshots, each in its own task, and reports every result to the replica.
pub(super) struct SnapshotSender {
    pub identity: Identity,
    pub directory: Directory,
    pub client: PeerClient,
    /// Asks the snapshot thread for a new snapshot.
    pub wanted: Sender<()>,
    pub newest: Newest,
    pub sent: snapshot::SentHashes,
    pub reopenings: snapshot::Reopenings,
    /// Rate limit of each transfer in bytes per second; 0 means none.
    pub rate: u64,
    /// Receives the error when a snapshot is damaged, and the time when the leader is lost.
    pub handle: Handle,
    pub inbox: Inbox,
    pub runtime: tokio::runtime::Handle,
    pub logger: Logger,
}

impl SnapshotSender {
    fn send(&self, message: Message) {
        let metadata = message.get_snapshot().get_metadata();
        let position = LogPosition { index: metadata.index, term: metadata.term };
        let to = message.to;
        let inbox = self.inbox.clone();
        let report = move |success| inbox.internal(Event::SnapshotSent { to, position, success });
        let made = match &*self.newest.lock() {
            Offer { index, snapshot: Some(made) } if *index == position.index => Arc::clone(made),
            // A newer snapshot replaced it; raft asks again.
            _ => return report(false),
        };
        let Some(url) = self.directory.peer_url(to) else { return report(false) };
        if self.handle.is_marked_corrupt() {
            // The next leader sends its own snapshot.
            return report(false);
        }
        let transfer = snapshot::Transfer {
            url,
            identity: self.identity,
            message,
            format: made.format,
            dir: made.dir.clone(),
            sound: Arc::clone(&made.sound),
            sent: self.sent.clone(),
            rate: self.rate,
        };
        let client = self.client.clone();
        let logger = self.logger.clone();
        let next_link = self.directory.next_link(to);
        let reopenings = self.reopenings.clone();
        let handle = self.handle.clone();
        self.runtime.spawn(async move {
            let stream_reopened = reopenings.first(to, next_link);
            let outcome = tokio::select! {
                outcome = snapshot::send_beside_stream(&client, transfer, stream_reopened) => outcome,
                true = handle.until_marked_corrupt(true) => {
                    let why = "the CORRUPT alarm names this member";
                    Err(SendError::Failed(why.to_owned()))
                }
            };
            let success = outcome.is_ok();
            let is_full = matches!(outcome, Err(SendError::NoRoom(_)));
            match outcome {
                Ok(()) => reopenings.reset(to),
                Err(SendError::Damaged(fatal)) => return handle.fail(fatal),
                Err(SendError::Failed(why) | SendError::NoRoom(why)) => slog::warn!(
                    logger,
                    "cannot send the snapshot of index {} to member {to}: {why}",
                    position.index
                ),
            }
            drop(made);
            if is_full {
                sleep(NO_ROOM_PAUSE).await;
            }
            report(success);
        });
    }
}
