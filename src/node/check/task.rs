//! Tasks of the consistency check: propose marks, deliver reports, and compare them on the leader.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use raft::StateRole;
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, timeout},
};

use super::thread::{Hashing, Marked};
use crate::{
    check::{Comparison, Hash, Report, Verdict},
    error::REPLACE_CORRUPT,
    machine,
    node::{
        Parts,
        handle::{Handle, Running},
    },
    proto::{
        CheckState, ForwardRequest, SetAlarm, StateReport, Unit, command::Op,
        etcdserverpb::AlarmType, forward_request::Request, forward_response::Result as Response,
    },
    replica::Role,
};

/// Maximum number of attempts to deliver a report to the leader, and the longest pause between
/// them. Together they last longer than several elections.
const DELIVERIES: usize = 10;
const DELIVERY_PAUSE: Duration = Duration::from_secs(1);

/// Maximum number of reports that wait for the leader's comparison. It takes them at once, unless
/// it is raising an alarm. Members whose reports are refused try again.
pub(in crate::node) const MAX_WAITING_REPORTS: usize = 64;

/// Time for which the leader waits for missing reports, as a multiple of the time of its own hash. The
/// next mark would end the comparison, and a slower member would never be checked.
const PATIENCE: u32 = 8;

/// Inputs of the tasks.
pub(in crate::node) struct CheckInputs {
    /// Newest mark applied on this member.
    pub applied: watch::Receiver<Option<Marked>>,
    /// Hash of this member's state at the newest mark that it hashed.
    pub own: watch::Receiver<Option<Report>>,
    /// Reports of all members to this one.
    pub reports: mpsc::Receiver<Report>,
    /// Whether this member is hashing its state.
    pub hashing: watch::Receiver<Hashing>,
}

impl Parts {
    /// Starts the tasks of the consistency check.
    pub(in crate::node) fn start_checking(
        self: &Arc<Self>,
        running: Arc<Running>,
        checking: CheckInputs,
    ) {
        let parts = Arc::clone(self);
        tokio::spawn(async move {
            let CheckInputs { applied, own, reports, hashing } = checking;
            let awaits_reports = AtomicBool::new(false);
            let checked = async {
                tokio::join!(
                    parts.propose_marks(&running, applied.clone(), &hashing, &awaits_reports),
                    parts.deliver_reports(&running, own),
                    parts.compare(&running, applied, reports, &awaits_reports)
                )
            };
            parts.cancel.run_until_cancelled(checked).await;
        });
    }

    /// Proposes a mark while this member leads, whenever no mark of any leader was applied for an
    /// interval and the last check is over.
    async fn propose_marks(
        &self,
        running: &Running,
        mut applied: watch::Receiver<Option<Marked>>,
        hashing: &watch::Receiver<Hashing>,
        awaits_reports: &AtomicBool,
    ) {
        let interval = self.config.corruption_check_interval;
        if interval.is_zero() {
            return;
        }
        let mut marked_at = Instant::now();
        loop {
            match timeout(interval, applied.changed()).await {
                Ok(Ok(())) => {
                    marked_at = Instant::now();
                    continue;
                }
                // The apply thread is gone.
                Ok(Err(_)) => return,
                Err(_) => {}
            }
            let is_over = match *hashing.borrow() {
                Hashing::Busy => false,
                Hashing::Idle(took) => {
                    !awaits_reports.load(Ordering::Relaxed) || marked_at.elapsed() > took * PATIENCE
                }
            };
            if reign(&running.role).is_none() || !is_over {
                continue;
            }
            if let Err(why) = self.handle.submit(Op::CheckState(CheckState {})).await {
                slog::warn!(self.logger, "cannot compare the members' states this time: {why}");
            }
        }
    }

    /// Delivers this member's reports to the present leader.
    async fn deliver_reports(&self, running: &Running, mut own: watch::Receiver<Option<Report>>) {
        while own.changed().await.is_ok() {
            let Some(report) = *own.borrow_and_update() else { continue };
            let mut role = running.role.clone();
            let mut why = String::new();
            for _ in 0..DELIVERIES {
                role.mark_unchanged();
                let leader = role.borrow().leader_id;
                match self.handle.deliver_report(running, leader, report).await {
                    Ok(()) => {
                        why.clear();
                        break;
                    }
                    Err(cause) => why = cause,
                }
                // A newer report replaces this one.
                if own.has_changed().unwrap_or(true) {
                    break;
                }
                let _no_change = timeout(DELIVERY_PAUSE, role.changed()).await;
            }
            if !why.is_empty() {
                slog::warn!(
                    self.logger,
                    "could not report the state hash at index {} to the leader: {why}",
                    report.position.index
                );
            }
        }
    }

    /// Compares the reports of all members while this one leads.
    async fn compare(
        &self,
        running: &Running,
        mut applied: watch::Receiver<Option<Marked>>,
        mut reports: mpsc::Receiver<Report>,
        awaits_reports: &AtomicBool,
    ) {
        let mut comparison = Comparison::default();
        let mut compared_in = None;
        loop {
            let (mut marked, mut reported) = (None, None);
            tokio::select! {
                changed = applied.changed() => match changed {
                    Ok(()) => marked.clone_from(&*applied.borrow_and_update()),
                    Err(_) => return,
                },
                report = reports.recv() => match report {
                    Some(report) => reported = Some(report),
                    None => return,
                },
            }
            // Read the role only now: a leader knows that it leads before it applies a mark of its
            // term.
            let reign = reign(&running.role);
            if reign != compared_in {
                comparison = Comparison::default();
                compared_in = reign;
            }
            if reign.is_none() {
                continue;
            }
            let begun =
                marked.map(|Marked { position, members }| comparison.begin(position, &members));
            let added = reported.map(|report| comparison.report(report));
            awaits_reports.store(comparison.awaits_reports(), Ordering::Relaxed);
            for verdict in begun.into_iter().chain(added).flatten() {
                self.carry_out(verdict).await;
            }
        }
    }

    async fn carry_out(&self, verdict: Verdict) {
        match verdict {
            Verdict::Agreed(index) => {
                self.metrics.checks_done.inc();
                slog::info!(self.logger, "a majority has the same state at index {index}");
            }
            Verdict::Undecided(index) => {
                self.metrics.checks_undecided.inc();
                slog::warn!(
                    self.logger,
                    "no majority reported the same state at index {index}, so a wrong state cannot \
                     be identified; check that all members run, and compare /-/hash if this \
                     persists"
                );
            }
            Verdict::MarkedCorrupt(member) => self.mark_corrupt(member).await,
        }
    }

    /// Raises the CORRUPT alarm, which keeps a member from serving.
    async fn mark_corrupt(&self, member: u64) {
        if machine::is_marked_corrupt(&self.handle.alarms(), member) {
            return;
        }
        slog::error!(
            self.logger,
            "the state of member {member} differs from the majority's: raising the CORRUPT alarm, \
             so that it serves no requests; remove it, {REPLACE_CORRUPT}, then disarm the alarm"
        );
        let alarm = AlarmType::Corrupt.into();
        let op = Op::SetAlarm(SetAlarm { member, alarm, active: true });
        if let Err(why) = self.handle.submit(op).await {
            // The member's next report leads to another attempt.
            slog::error!(
                self.logger,
                "cannot raise the CORRUPT alarm for member {member} yet: {why}"
            );
        }
    }
}

impl Handle {
    /// Sends a report of this member to the leader, which may be this member itself.
    async fn deliver_report(
        &self,
        running: &Running,
        leader: u64,
        report: Report,
    ) -> Result<(), String> {
        if leader == 0 {
            return Err("the cluster has no leader".to_owned());
        }
        if leader == self.shared.id {
            return running.reports.try_send(report).map_err(|refused| refused.to_string());
        }
        let Report { member, position, hash } = report;
        let hash = bytes::Bytes::copy_from_slice(&hash);
        let report = StateReport { member, position: Some(position), hash };
        let request = Some(Request::StateReport(report));
        let request = ForwardRequest { request, ..ForwardRequest::default() };
        let answer = self.forward(leader, request, self.deadline()).await;
        match answer.map(|answer| answer.result) {
            Ok(Some(Response::Done(_))) => Ok(()),
            Ok(Some(Response::NotLeader(_))) => {
                Err(format!("member {leader} is no longer the leader"))
            }
            Ok(other) => Err(format!("member {leader} answered {other:?}")),
            Err(error) => Err(format!("member {leader} cannot be reached: {error:?}")),
        }
    }

    /// Accepts a report of the member `from`, if this member leads.
    pub(in crate::node) fn take_report(
        &self,
        running: &Running,
        from: u64,
        report: StateReport,
    ) -> Response {
        let role = *running.role.borrow();
        if role.leader_id != self.shared.id {
            return Response::NotLeader(role.leader_id);
        }
        let StateReport { member, position: Some(position), hash } = report else {
            return Response::Conflict("a report must name its log position".to_owned());
        };
        if member != from {
            return Response::Conflict(format!("member {from} reports for member {member}"));
        }
        let Ok(hash) = Hash::try_from(hash.as_ref()) else {
            return Response::Conflict(format!("a hash cannot have {} bytes", hash.len()));
        };
        match running.reports.try_send(Report { member, position, hash }) {
            Ok(()) => Response::Done(Unit {}),
            Err(refused) => Response::Overloaded(refused.to_string()),
        }
    }
}

/// Returns the term in which this member leads, or `None` if it does not lead.
fn reign(role: &watch::Receiver<Role>) -> Option<u64> {
    let role = *role.borrow();
    (role.role == StateRole::Leader).then_some(role.term)
}
