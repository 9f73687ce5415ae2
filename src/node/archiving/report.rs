//! State of the back-up for the operator: in the log, the status and the metrics.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use metastore_client::time;
use parking_lot::Mutex;
use slog::{Logger, info, warn};

use crate::{
    archive::{Notice, Task},
    metrics::{BackupProgress, BackupStatus},
    proto::ArchivePosition,
};

/// Time for which a task's problems are not logged again. Their texts differ with each object.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// News of the archive. A lock, because its thread writes and requests read.
#[derive(Debug, Default)]
pub(in crate::node) struct BackupReport(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    uploaded_bytes: u64,
    gaps: u64,
    /// Present while this member leads.
    term: Option<Term>,
}

#[derive(Debug, Default)]
struct Term {
    /// Unix time up to which everything can be restored, or at which the term has begun.
    current_ms: u64,
    base: Option<ArchivePosition>,
    /// Problem of each task that has one, and when one was last logged.
    problems: BTreeMap<Task, (String, Instant)>,
}

/// Guard that shows the progress of a term.
pub(super) struct ShownTerm<'a>(&'a BackupReport);

impl Drop for ShownTerm<'_> {
    fn drop(&mut self) {
        self.0.0.lock().term = None;
    }
}

impl BackupReport {
    pub(super) fn begin_term(&self) -> ShownTerm<'_> {
        self.0.lock().term = Some(Term { current_ms: time::now_ms(), ..Term::default() });
        ShownTerm(self)
    }

    pub(super) fn note(&self, notice: Notice, logger: &Logger) {
        let state = &mut *self.0.lock();
        let Some(term) = &mut state.term else { return };
        match notice {
            Notice::Current(time_ms) => term.current_ms = time_ms,
            Notice::Uploaded(bytes) => state.uploaded_bytes += bytes,
            Notice::NewSpan { span, follows_gap: false } => {
                info!(logger, "the back-up begins in {span}")
            }
            Notice::NewSpan { span, follows_gap: true } => {
                state.gaps += 1;
                warn!(logger, "the back-up has a gap, and begins again with a new base in {span}");
            }
            Notice::Loss(span) => {
                state.gaps += 1;
                warn!(logger, "the back-up has lost objects in {span}, and needs a new base");
            }
            Notice::Base(None) => term.base = None,
            Notice::Base(Some(base)) if term.base.replace(base) != Some(base) => {
                info!(logger, "the back-up has a base at revision {}", base.revision);
            }
            Notice::Problem(task, Some(problem)) => {
                let logged = term.problems.get(&task).map(|(_, logged)| *logged);
                let logged = logged.filter(|logged| logged.elapsed() < WARNING_INTERVAL);
                if logged.is_none() {
                    warn!(logger, "the back-up is held up: {problem}");
                }
                term.problems.insert(task, (problem, logged.unwrap_or_else(Instant::now)));
            }
            Notice::Problem(task, None) if term.problems.remove(&task).is_some() => {
                if term.problems.is_empty() {
                    info!(logger, "the back-up goes on");
                }
            }
            Notice::Base(_) | Notice::Problem(_, None) => {}
        }
    }

    pub(in crate::node) fn status(&self) -> BackupStatus {
        let state = self.0.lock();
        let progress = state.term.as_ref().map(|term| BackupProgress {
            lag_seconds: time::now_ms().saturating_sub(term.current_ms) / 1000,
            base_time_ms: term.base.map(|base| base.time_ms),
            base_revision: term.base.map(|base| base.revision),
            problems: term.problems.values().map(|(problem, _)| problem.clone()).collect(),
        });
        BackupStatus { uploaded_bytes: state.uploaded_bytes, gaps: state.gaps, progress }
    }
}
