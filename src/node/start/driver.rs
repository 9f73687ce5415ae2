//! Shares the [`Lifecycle`] between the task that surveys and the peer listener, and carries out
//! the effects that need no network.

use std::sync::{Arc, OnceLock, atomic::Ordering};

use parking_lot::{Mutex, MutexGuard};
use slog::Logger;
use tokio::sync::{Notify, watch};

use super::disk::{Disk, Opened};
use crate::{
    config::Config,
    error::Fatal,
    lifecycle::{Applicant, Damage, Effect, Event, Lifecycle, Options, Plan, Replicated},
    node::{
        Handle,
        handle::{Phase, Running},
    },
    raftlog::Recovered,
    transport::Dismissal,
};

/// Driver of this member's [`Lifecycle`].
pub(in crate::node) struct Driver {
    // A lock because peers ask while the surveys go on. Held during the rare disk writes, so that
    // no peer learns of a change that a crash could undo.
    state: Mutex<(Lifecycle, Disk)>,
    /// URL at which the other members reach this one. Set once this member listens.
    pub own_url: OnceLock<String>,
    /// Asks for a survey without delay.
    pub survey_wanted: Notify,
    /// Becomes true when this member must end because it was removed.
    pub removed: watch::Sender<bool>,
    /// Last message, so that one that stays the same is logged once.
    told: Mutex<String>,
    handle: Handle,
    logger: Logger,
}

impl Driver {
    /// Continues from the content of the disk.
    pub fn new(
        config: &Config,
        mut disk: Disk,
        recovered: Recovered,
        handle: Handle,
        logger: Logger,
    ) -> Result<Self, Fatal> {
        let own = config.etcd_member.as_ref();
        let stored = match config.damage() {
            Some(_) => disk.read_damaged(&recovered)?,
            None => disk.read(recovered)?,
        };
        let applicant = config.healing.clone().map(|healing| Applicant {
            name: own.map(|own| own.name.clone()).unwrap_or_default(),
            peer_urls: healing.peer_urls,
            damage: healing.damage.map(|what| Damage { what, lineage: stored.lineage.clone() }),
        });
        let options = Options {
            id: config.id,
            listed: config.cluster.clone(),
            plan: match own.and_then(|own| own.founders.clone()) {
                Some(founders) => Plan::Majority(founders),
                None if config.join => Plan::Join,
                None => Plan::Unanimous,
            },
            force: config.force_new_cluster,
            applicant,
            seed: rand::random(),
        };
        let replicated = disk.opened.as_ref().map(Opened::summary);
        if let Some(replicated) = &replicated {
            handle.shared.last_at_start.get_or_init(|| replicated.durable_state.last);
        }
        let lifecycle = Lifecycle::new(options, stored, replicated);
        if let Some(own) = own {
            lifecycle.check_owner(&own.name, &config.addresses.advertised_peer_urls)?;
        }
        Ok(Self {
            state: Mutex::new((lifecycle, disk)),
            own_url: OnceLock::new(),
            survey_wanted: Notify::new(),
            removed: watch::Sender::new(false),
            told: Mutex::default(),
            handle,
            logger,
        })
    }

    /// Asks the lifecycle a question.
    pub fn ask<T>(&self, question: impl FnOnce(&Lifecycle) -> T) -> T {
        question(&self.lock().0)
    }

    /// Returns the log and the state as they were at the start, until the threads have them.
    pub fn summary(&self) -> Option<Replicated> {
        self.lock().1.opened.as_ref().map(Opened::summary)
    }

    pub fn take_opened(&self) -> Result<Opened, Fatal> {
        self.lock().1.take_opened()
    }

    /// Passes an event to the lifecycle. Returns its effects; the caller carries out `Run`, `Learn`,
    /// `ReadCopies` and those that ask a peer.
    pub fn handle(&self, event: Event) -> Result<Vec<Effect>, Fatal> {
        Ok(self.decide(|lifecycle, effects| lifecycle.handle(event, effects))?.1)
    }

    /// Passes an event that leaves nothing to the caller. A failure stops the node.
    pub fn notify(&self, event: Event) {
        self.handle.report(self.handle(event));
    }

    /// Passes on the reason for which a peer has refused a call.
    pub fn dismissed(&self, why: Dismissal) {
        if let Dismissal::Outdated { peer, known, .. } = why {
            self.notify(Event::Outdated(peer, known));
        }
        // The peer may be a rival, whose reasons do not count. A survey shows that.
        self.survey_wanted.notify_one();
    }

    /// Lets the lifecycle decide something, and carries out the effects that need no network.
    pub fn decide<T>(
        &self,
        decide: impl FnOnce(&mut Lifecycle, &mut Vec<Effect>) -> T,
    ) -> Result<(T, Vec<Effect>), Fatal> {
        let (lifecycle, disk) = &mut *self.lock();
        // A decision counts only once it is on disk.
        let mut decided = lifecycle.clone();
        let mut effects = Vec::new();
        let answer = decide(&mut decided, &mut effects);
        for effect in &effects {
            disk.write(effect, self.own_url.get().map_or("", String::as_str))?;
            self.announce(effect)?;
        }
        *lifecycle = decided;
        self.handle.shared.is_outsider.store(lifecycle.is_outsider(), Ordering::Relaxed);
        if let Ok(running) = self.handle.joined() {
            running.inbox.suspend(lifecycle.doubt());
            running.directory.set_lineage(lifecycle.lineage().to_string());
        }
        Ok((answer, effects))
    }

    /// Publishes what the start waits for, and logs it once.
    pub fn tell(&self, text: &str, level: slog::Level) {
        if std::mem::replace(&mut *self.told.lock(), text.to_owned()) == text {
            return;
        }
        self.handle.shared.phase.send_if_modified(|phase| {
            let Phase::Forming(present) = phase else { return false };
            text.clone_into(present);
            true
        });
        match level {
            slog::Level::Info => slog::info!(self.logger, "{text}"),
            _ => slog::warn!(self.logger, "{text}"),
        }
    }

    fn announce(&self, effect: &Effect) -> Result<(), Fatal> {
        match effect {
            Effect::FoundUnanimously(identity, record) => {
                let count = record.founders.len();
                let id = identity.cluster_id;
                slog::info!(self.logger, "founded cluster {id} with {count} members");
            }
            Effect::FoundByMajority(identity, founders) => {
                let count = founders.members.len();
                let id = identity.cluster_id;
                slog::info!(self.logger, "founded cluster {id:x} with {count} members");
            }
            Effect::Join(own) => slog::info!(self.logger, "joined cluster {}", own.cluster_id),
            Effect::Wait(text) => self.tell(text, slog::Level::Info),
            Effect::Warn(text) => self.tell(text, slog::Level::Warning),
            Effect::Refuse(fatal) => return Err(fatal.clone()),
            Effect::Restart(why) => return Err(Fatal::restart(why)),
            Effect::Leave => drop(self.removed.send_replace(true)),
            _ => {}
        }
        Ok(())
    }

    /// Locks the lifecycle, and shows it the present log and state.
    fn lock(&self) -> MutexGuard<'_, (Lifecycle, Disk)> {
        let mut state = self.state.lock();
        let running = self.handle.joined().ok().map(|running| summary(&running));
        if let Some(replicated) = running.or_else(|| state.1.opened.as_ref().map(Opened::summary)) {
            state.0.observe(replicated);
        }
        state
    }
}

/// Returns the log and the state of a running member.
fn summary(running: &Running) -> Replicated {
    let status = Arc::clone(&running.status.borrow());
    Replicated {
        cluster_id: running.identity.cluster_id,
        members: running.directory.applied(),
        applied_index: status.applied_index,
        durable_state: running.directory.durable_state(),
        peer_states: running.directory.peer_states(),
        term_history: status.term_history.clone(),
        has_leader: running.role.borrow().leader_id != 0,
        is_marked_corrupt: running.corruption_mark.is_marked_corrupt(),
    }
}
