//! Storage quota: raises the NOSPACE alarm when this member's data exceed it.
//!
//! Deleted and replaced records leave the disk only when RocksDB compacts their table files. So the
//! data are rewritten before the alarm is raised. They are also rewritten after the history of a
//! full store was compacted or its alarm was disarmed: the user then expects the space back, and
//! must be able to write until it is free.

use std::{sync::Arc, time::Duration};

use tokio::{
    sync::watch,
    task::spawn_blocking,
    time::{sleep, timeout},
};

use crate::{
    node::{Parts, handle::Running},
    proto::{Alarms, SetAlarm, command::Op, etcdserverpb::AlarmType},
    storage::{Engine as _, Family},
};

/// Interval between two measurements of the size. Also bounds, in time, how much can be written
/// beyond the quota.
const INTERVAL: Duration = Duration::from_millis(250);

/// Number of measurements in which data within the margin must be too large before the alarm is
/// raised.
const MEASUREMENTS: usize = 4;

/// Maximum time that this member waits to apply the alarm that it raised.
const ALARM_TIMEOUT: Duration = Duration::from_secs(10);

/// Fraction of the quota (one tenth) that serves as a margin: another rewrite is worthwhile once
/// the data have grown by it since the last one, and the data may exceed the quota by it during a
/// rewrite.
const MARGIN_OF_QUOTA: u64 = 10;

/// Size and compacted revision of the state database at one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Size {
    /// Bytes, without the compacted changes: their files are deleted without a rewrite.
    bytes: u64,
    /// Revision up to which the history was compacted, according to the state. The disk may still
    /// hold that history.
    compacted: u64,
}

/// Decides, from the sizes over time, when to rewrite the data and when to raise the alarm.
#[derive(Debug)]
struct Guard {
    quota: u64,
    /// Size that the data may exceed by no more than the margin, as long as a rewrite may still
    /// shrink them. Equal to the quota, unless the alarm was disarmed.
    allowed: u64,
    /// Whether the alarm of any member was raised at the last measurement.
    is_raised: bool,
    /// Whether the alarm was disarmed since the last rewrite began.
    was_disarmed: bool,
    /// Whether the store had deleted records when the alarm was disarmed. A rewrite removes them.
    has_deleted: bool,
    /// Whether a rewrite is in progress. Only its end shows how much space is needed.
    is_rewriting: bool,
    /// Size after the last rewrite, with the compacted revision at its start.
    rewritten: Option<Size>,
}

impl Guard {
    fn new(quota: u64) -> Self {
        Self {
            quota,
            allowed: quota,
            is_raised: false,
            was_disarmed: false,
            has_deleted: false,
            is_rewriting: false,
            rewritten: None,
        }
    }

    fn margin(&self) -> u64 {
        self.quota / MARGIN_OF_QUOTA
    }

    /// Records whether the alarm is raised. Returns whether it was disarmed since the last call.
    fn note_alarm(&mut self, is_raised: bool) -> bool {
        let is_disarmed = self.is_raised && !is_raised;
        self.is_raised = is_raised;
        self.was_disarmed |= is_disarmed;
        is_disarmed
    }

    /// Allows the data to keep this size until they are rewritten, and to grow into the `deleted`
    /// bytes. Only the rewrite shows whether that space is enough.
    fn allow(&mut self, size: Size, deleted: u64) {
        self.allowed = size.bytes.max(self.quota.saturating_add(deleted));
        self.has_deleted = deleted > 0;
    }

    /// Returns whether the data exceed the allowed size by more than the margin.
    fn is_beyond(&self, size: Size) -> bool {
        // Beyond the margin, writes come faster than a rewrite can free space.
        size.bytes > self.allowed.saturating_add(self.margin())
    }

    /// Returns whether to raise the alarm.
    fn is_full(&self, size: Size) -> bool {
        let may_shrink = self.is_rewriting || self.is_rewrite_due(size);
        !self.is_raised && (self.is_beyond(size) || size.bytes > self.quota && !may_shrink)
    }

    /// Returns whether to rewrite the data: they may exceed the quota, and a rewrite may free
    /// space.
    fn is_rewrite_due(&self, size: Size) -> bool {
        let may_shrink = self.rewritten.is_none_or(|left| {
            left.compacted < size.compacted
                || left.bytes.saturating_add(self.margin()) <= size.bytes
        });
        let is_over = size.bytes > self.quota;
        may_shrink && (is_over || self.is_raised || self.was_disarmed)
            || is_over && self.has_deleted
    }

    /// Records that a rewrite begins.
    fn begin(&mut self) {
        (self.was_disarmed, self.has_deleted, self.is_rewriting) = (false, false, true);
    }

    /// Records the end of a rewrite, with the size at its start and the size that it left.
    fn end(&mut self, began: Size, left: Size) {
        self.is_rewriting = false;
        // If the history was compacted further during the rewrite, another one may free more.
        self.rewritten = Some(Size { bytes: left.bytes, compacted: began.compacted });
    }
}

/// Data and alarms as this member sees them, and the decisions based on them.
struct Watched<'a> {
    running: &'a Running,
    alarms: watch::Receiver<Arc<Alarms>>,
    guard: Guard,
    /// Applied index at which the alarm was last found disarmed.
    disarmed_at: Option<u64>,
}

impl Watched<'_> {
    /// Measures the data, after reading the alarm. In this order, the size of a store before its
    /// compaction cannot raise the alarm again once it is disarmed.
    async fn look(&mut self) -> Size {
        let is_raised = is_nospace(&self.alarms.borrow_and_update());
        let is_disarmed = self.guard.note_alarm(is_raised);
        if is_disarmed {
            self.disarmed_at = self.applied_index();
        }
        let (state, quota) = (self.running.view.read().state.clone(), self.guard.quota);
        // On a blocking thread: this may read from a busy disk, and heartbeats must not wait for
        // that.
        let measured = spawn_blocking(move || {
            let compacted = state.floor().awaited(Family::History);
            let mut size = Size { bytes: state.size_bytes(), compacted };
            if size.bytes > quota {
                size.bytes = size.bytes.saturating_sub(state.forgotten_bytes());
            }
            // Disk errors are reported elsewhere.
            let deleted = is_disarmed.then(|| state.deleted_bytes().unwrap_or_default());
            (size, deleted)
        });
        // Fails only while this member stops.
        let Ok((size, deleted)) = measured.await else { return Size { bytes: 0, compacted: 0 } };
        if let Some(deleted) = deleted {
            self.guard.allow(size, deleted);
        }
        size
    }

    /// Returns the applied index. Disk errors are reported elsewhere.
    fn applied_index(&self) -> Option<u64> {
        let view = self.running.view.read().view.clone();
        view.position().ok().map(|position| position.index)
    }

    /// Returns whether nothing was applied since the alarm was disarmed.
    fn is_just_disarmed(&self) -> bool {
        self.disarmed_at.is_some() && self.disarmed_at == self.applied_index()
    }

    /// Waits until this member has applied the alarm that it raised. Otherwise the next measurement
    /// would take the alarm for a disarmed one.
    async fn note_raised(&mut self) {
        let known = self.alarms.wait_for(|alarms| is_nospace(alarms));
        // If the alarm does not show up in time, it was disarmed at once; the next measurement
        // detects that.
        let _shown = timeout(ALARM_TIMEOUT, known).await;
        self.guard.is_raised = true;
    }

    /// Waits until the next measurement is due. Returns at once if an alarm changes, because it may
    /// be raised only briefly.
    async fn pause(&mut self) {
        tokio::select! {
            () = sleep(INTERVAL) => {}
            Ok(()) = self.alarms.changed() => {}
        }
    }
}

/// Returns whether the NOSPACE alarm of any member is raised. It stops the writes of all members,
/// and a deletion frees space on all of them.
fn is_nospace(alarms: &Alarms) -> bool {
    alarms.alarms.iter().any(|alarm| alarm.alarm() == AlarmType::Nospace)
}

impl Parts {
    /// Watches the size of the state database, and enforces the quota.
    pub(in crate::node) async fn watch_quota(&self, running: &Running) {
        let quota = self.config.quota_backend_bytes;
        if quota == 0 {
            return;
        }
        let alarms = running.corruption_mark.alarms();
        let mut watched = Watched { running, alarms, guard: Guard::new(quota), disarmed_at: None };
        loop {
            let size = self.raise_if_full(&mut watched).await;
            if watched.guard.is_rewrite_due(size) {
                watched.guard.begin();
                self.rewrite(&mut watched).await;
                let left = watched.look().await;
                watched.guard.end(size, left);
            } else {
                watched.guard.allowed = quota;
                watched.pause().await;
            }
        }
    }

    /// Rewrites the data without deleted, replaced and compacted records. Raises the alarm during
    /// the rewrite if the data grow too much.
    async fn rewrite(&self, watched: &mut Watched<'_>) {
        let handle = self.handle.clone();
        let mut rewriting = spawn_blocking(move || handle.reclaim_space());
        loop {
            tokio::select! {
                // Fails only while this member stops.
                _ = &mut rewriting => return,
                () = watched.pause() => {}
            }
            self.raise_if_full(watched).await;
        }
    }

    /// Raises the alarm if the data exceed what is allowed. Returns their size.
    async fn raise_if_full(&self, watched: &mut Watched<'_>) -> Size {
        let mut size = watched.look().await;
        // A member that lags may not know yet of deletions and of a disarmed alarm.
        if !watched.guard.is_full(size) || self.handle.catch_up().await.is_err() {
            return size;
        }
        // Changes that were just compacted away count until readers and the apply thread let them
        // go. So a store that grows slowly has to stay too large for several measurements.
        for measurement in 1.. {
            size = watched.look().await;
            if !watched.guard.is_full(size) {
                return size;
            }
            if watched.guard.is_beyond(size) || measurement == MEASUREMENTS {
                break;
            }
            watched.pause().await;
        }
        // In etcd only a write raises the alarm, so scripts expect an empty list after disarming it.
        if self.config.web.is_etcd && watched.is_just_disarmed() {
            return size;
        }
        if self.raise_no_space(size.bytes).await {
            watched.note_raised().await;
        }
        size
    }

    /// Raises the NOSPACE alarm. Returns whether that succeeded.
    async fn raise_no_space(&self, size: u64) -> bool {
        let (quota, member) = (self.config.quota_backend_bytes, self.config.id);
        slog::warn!(
            self.logger,
            "the data takes {size} bytes, more than --quota-backend-bytes {quota}: raising the \
             NOSPACE alarm, which stops writes; delete keys, compact, then disarm the alarm"
        );
        let alarm = AlarmType::Nospace.into();
        let op = Op::SetAlarm(SetAlarm { member, alarm, active: true });
        let raised = self.handle.submit(op).await;
        if let Err(why) = &raised {
            slog::warn!(self.logger, "cannot raise the NOSPACE alarm yet: {why}");
        }
        raised.is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn size(bytes: u64, compacted: u64) -> Size {
        Size { bytes, compacted }
    }

    /// Simulates a rewrite that changes the size of the data from `began` to `left`.
    fn rewrite(guard: &mut Guard, began: Size, left: Size) {
        assert!(guard.is_rewrite_due(began), "{began:?}");
        guard.begin();
        guard.end(began, left);
    }

    #[test]
    fn growing_data_is_rewritten_before_the_alarm() {
        let mut guard = Guard::new(100);
        assert!(!guard.is_rewrite_due(size(100, 0)) && !guard.is_full(size(100, 0)));
        assert!(!guard.is_full(size(110, 0)), "a rewrite may free space");
        assert!(guard.is_full(size(111, 0)), "it grows too fast");
        rewrite(&mut guard, size(101, 0), size(95, 0));
        assert!(guard.is_full(size(104, 0)), "it has not grown enough for another rewrite");
        rewrite(&mut guard, size(105, 0), size(105, 0));
        assert!(guard.is_full(size(105, 0)), "all of it is needed");
        assert!(!guard.is_full(size(105, 4)), "part of it was compacted");
    }

    #[test]
    fn a_disarmed_store_accepts_writes_until_a_rewrite_measures_its_size() {
        for (left, is_full) in [(101, true), (100, false)] {
            let mut guard = Guard::new(100);
            rewrite(&mut guard, size(101, 0), size(140, 0));
            assert!(guard.is_full(size(140, 0)));
            assert!(!guard.note_alarm(true));
            assert!(guard.note_alarm(false));
            guard.allow(size(140, 9), 20);
            assert!(!guard.is_full(size(150, 9)));
            assert!(guard.is_full(size(151, 9)));
            rewrite(&mut guard, size(140, 9), size(left, 9));
            assert_eq!(guard.is_full(size(left, 9)), is_full, "{left} are left");
        }
    }

    #[test]
    fn an_alarm_is_raised_again_at_once_if_nothing_was_deleted() {
        for (deleted, is_full) in [(0, true), (1, false)] {
            let mut guard = Guard::new(100);
            rewrite(&mut guard, size(101, 0), size(101, 0));
            guard.note_alarm(true);
            assert!(guard.note_alarm(false));
            guard.allow(size(101, 0), deleted);
            assert_eq!(guard.is_full(size(101, 0)), is_full, "{deleted} bytes were deleted");
            if deleted > 0 {
                guard.begin();
                assert!(!guard.is_full(size(103, 0)), "the rewrite has not ended");
                guard.end(size(101, 0), size(101, 0));
                assert!(guard.is_full(size(101, 0)), "all of it is needed");
            }
        }
    }

    #[test]
    fn a_rewrite_that_began_before_the_alarm_was_disarmed_is_ignored() {
        let mut guard = Guard::new(100);
        guard.note_alarm(true);
        guard.begin();
        assert!(guard.note_alarm(false));
        guard.allow(size(140, 9), 0);
        guard.end(size(140, 0), size(140, 9));
        assert!(!guard.is_full(size(150, 9)));
        rewrite(&mut guard, size(140, 9), size(101, 9));
        assert!(guard.is_full(size(101, 9)));
    }

    #[test]
    fn a_store_that_was_full_is_rewritten_below_its_quota_once_it_is_compacted() {
        let mut guard = Guard::new(100);
        rewrite(&mut guard, size(101, 0), size(101, 0));
        guard.note_alarm(true);
        assert!(!guard.is_rewrite_due(size(101, 0)), "nothing was freed");
        guard.note_alarm(false);
        assert!(!guard.is_rewrite_due(size(60, 0)));
        rewrite(&mut guard, size(60, 9), size(5, 9));
        assert!(!guard.is_rewrite_due(size(60, 10)));
    }
}
