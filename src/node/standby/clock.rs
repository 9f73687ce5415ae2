//! The source's present revision: for linearizable reads on a standby, and for its lag.

use std::{collections::VecDeque, time::Duration};

use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, timeout},
};

use super::{link::SourceLink, source::SourceMembers};
use crate::{
    node::handle::Running,
    proto::Lag,
    standby::{Link as _, Source as _, Trouble, Worked, check_source},
};

/// Interval at which the source is asked while no read waits.
const INTERVAL: Duration = Duration::from_millis(500);

/// Pause after a failure, so that waiting reads do not flood a source with connections.
const FAILURE_PAUSE: Duration = Duration::from_millis(100);

/// Maximum number of revisions of the source that are remembered until this member has them.
const MAX_SAMPLES: usize = 1024;

/// Asks the source for its revision. One question serves all reads that began before it.
#[derive(Debug)]
pub(in crate::node) struct SourceClock {
    wanted: Notify,
    /// When the last answered question was asked, and its answer.
    answer: watch::Sender<Option<(Instant, Result<u64, String>)>>,
    history: Mutex<History>,
}

/// Revisions that the source had, for the lag in seconds.
#[derive(Debug)]
struct History {
    /// Last moment whose revision of the source this member has; at first its own start.
    current_at: Instant,
    /// Later moments with the source's revision then, ascending.
    samples: VecDeque<(Instant, u64)>,
    source_revision: u64,
    /// Number of revisions that this member lacked at the last question.
    lacked: u64,
}

impl History {
    fn new(now: Instant) -> Self {
        Self { current_at: now, samples: VecDeque::new(), source_revision: 0, lacked: 0 }
    }

    fn note(&mut self, asked: Instant, source_revision: u64) {
        self.source_revision = source_revision;
        if self.samples.len() == MAX_SAMPLES {
            // Without a sample the lag seems longer for a while, never shorter.
            self.samples.pop_back();
        }
        self.samples.push_back((asked, source_revision));
    }

    /// Forgets the samples that a member at this revision has reached.
    fn advance(&mut self, revision: u64) {
        while let Some(&(asked, _)) = self.samples.front().filter(|sample| sample.1 <= revision) {
            self.current_at = asked;
            self.samples.pop_front();
        }
    }
}

impl SourceClock {
    pub fn new() -> Self {
        let history = Mutex::new(History::new(Instant::now()));
        Self { wanted: Notify::new(), answer: watch::Sender::new(None), history }
    }

    /// Returns the source's revision at a moment after this call.
    pub async fn revision(&self) -> Result<u64, String> {
        let begun = Instant::now();
        let mut answers = self.answer.subscribe();
        self.wanted.notify_one();
        let is_later =
            |answer: &Option<(Instant, _)>| answer.as_ref().is_some_and(|it| it.0 > begun);
        // This clock keeps the sender alive.
        let answer = answers.wait_for(is_later).await.ok().and_then(|answer| answer.clone());
        answer.map_or_else(|| Err("this node is stopping".to_owned()), |(_, answer)| answer)
    }

    /// Returns the lag of a member at this revision.
    pub fn lag(&self, revision: u64) -> Lag {
        let problem = self.answer.borrow().clone().and_then(|(_, answer)| answer.err());
        let mut history = self.history.lock();
        history.advance(revision);
        Lag {
            source_revision: history.source_revision,
            revisions: history.lacked,
            seconds: history.current_at.elapsed().as_secs(),
            problem: problem.unwrap_or_default(),
        }
    }

    /// Asks the source whenever the cluster is a standby, until the future is dropped.
    pub(super) async fn run(&self, source: &SourceMembers, running: &Running) {
        let mut link = None;
        loop {
            if running.replication.get().record.following.is_none() {
                link = None;
                running.replication.until(|now| now.record.following.is_some()).await;
                *self.history.lock() = History::new(Instant::now());
            }
            let asked = Instant::now();
            let answer = ask(source, &mut link, running).await.map_err(|trouble| match trouble {
                Trouble::Passing(problem) => problem,
                Trouble::Fatal(fatal) => fatal.what,
            });
            self.note(asked, answer.as_ref().ok().copied(), running.replication.get().revision);
            let has_failed = answer.is_err();
            self.answer.send_replace(Some((asked, answer)));
            if has_failed {
                link = None;
                sleep(FAILURE_PAUSE).await;
            }
            let _or_in_time = timeout(INTERVAL, self.wanted.notified()).await;
        }
    }

    fn note(&self, asked: Instant, source_revision: Option<u64>, revision: u64) {
        let mut history = self.history.lock();
        if let Some(source_revision) = source_revision {
            history.note(asked, source_revision);
        }
        history.advance(revision);
        history.lacked = history.source_revision.saturating_sub(revision);
    }
}

async fn ask(
    source: &SourceMembers,
    link: &mut Option<SourceLink>,
    running: &Running,
) -> Worked<u64> {
    let own = running.replication.get();
    let check = |it: &_| check_source(&own.record, running.identity.cluster_id, own.revision, it);
    let Some(known) = link else {
        let (new, description) = source.connect(check).await?;
        *link = Some(new);
        return Ok(description.revision);
    };
    let description = known.describe().await?;
    check(&description).map_err(|why| format!("cannot follow the source: {why}"))?;
    Ok(description.revision)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_is_as_current_as_the_last_sample_that_it_has_reached() {
        let start = Instant::now();
        let at = |second: u64| start + Duration::from_secs(second);
        let mut history = History::new(start);
        (1..=5_000).for_each(|second| history.note(at(second), 10 * second));
        assert_eq!(history.samples.len(), MAX_SAMPLES);
        for (revision, second) in [(9, 0), (25, 2), (49_999, 1_023), (50_000, 5_000)] {
            history.advance(revision);
            assert_eq!(history.current_at, at(second), "at revision {revision}");
        }
    }
}
