//! Log thread: the only writer of the raft database.
//!
//! It groups the writes that wait into one batch with one fsync (group commit), and then reports
//! them to the replica as persisted.

use std::{
    sync::mpsc::Receiver,
    time::{Duration, Instant},
};

use super::data_dir::DataDir;
use crate::{
    error::Fatal,
    metrics::Metrics,
    net::throttle::Throttle,
    proto::LogPosition,
    raftlog::{LogWriter, Persist, Watermark},
    replica::Event,
    storage::rocks::RocksEngine,
    transport::Inbox,
};

/// Maximum number of writes in one batch and fsync, so that the first of them does not wait too
/// long.
const MAX_GROUP: usize = 256;

/// Minimum interval between two syncs whose duration is reported to the replica.
const TIMING_INTERVAL: Duration = Duration::from_millis(20);

pub(super) struct LogThread {
    pub writer: LogWriter<RocksEngine>,
    pub watermark: Watermark,
    pub data_dir: DataDir,
    pub tasks: Receiver<Persist>,
    pub inbox: Inbox,
    pub metrics: Metrics,
    /// Last entry of the log once all received writes are done.
    pub last: LogPosition,
}

impl LogThread {
    /// Writes until the raft task is gone and everything received from it is durable.
    pub fn run(mut self) -> Result<(), Fatal> {
        let metrics = self.metrics.clone();
        let timings = Throttle::new(TIMING_INTERVAL);
        while let Ok(first) = self.tasks.recv() {
            let mut group = vec![first];
            group.extend(self.tasks.try_iter().take(MAX_GROUP - 1));
            metrics.activity.syncing.time(|| self.write(&group, &timings))?;
        }
        Ok(())
    }

    fn write(&mut self, group: &[Persist], timings: &Throttle) -> Result<(), Fatal> {
        for position in group.iter().filter_map(|persist| persist.install) {
            self.data_dir.adopt(position)?;
        }
        for persist in group {
            if let Some(position) = persist.install {
                self.last = position;
            }
            if let Some(entry) = persist.entries.last() {
                self.last = LogPosition { index: entry.index, term: entry.term };
            }
        }
        self.watermark.allow(self.last)?;
        // Decided beforehand, so that long syncs are not more likely to be reported than short ones.
        let is_timed = timings.pass();
        let begun = Instant::now();
        self.writer.write(group)?;
        if group.iter().any(|persist| persist.sync) {
            let took = begun.elapsed();
            self.metrics.fsync_seconds.observe(took.as_secs_f64());
            if is_timed {
                self.inbox.internal(Event::Synced(took));
            }
            self.watermark.synced(self.last)?;
        }
        // Before the confirmation, because a vote is sent only after it.
        let newest = group.iter().rev().find_map(|persist| persist.hard_state.as_ref());
        if let Some(hard_state) = newest {
            self.watermark.advance(hard_state, self.last)?;
        }
        if let Some(persist) = group.last() {
            self.inbox.internal(Event::Persisted(persist.number));
        }
        Ok(())
    }
}
