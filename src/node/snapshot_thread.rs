//! Snapshot thread: makes snapshots (checkpoints) of the state database.
//!
//! Making a snapshot takes the disk some time. If the apply thread did it, all requests would have
//! to wait. So this thread makes the snapshot while the apply thread continues, and then reads from
//! the snapshot itself at which position it was made.
//!
//! A snapshot shares its files with the state database. Once RocksDB's compactions have replaced
//! these files, only the snapshot keeps them on the disk; in an idle store it would do so forever.
//! So such a snapshot is dropped. A member that needs one gets a new one. The remains of a transfer
//! that nobody resumes are deleted here, too.

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc,
        mpsc::{Receiver, RecvTimeoutError, Sender},
    },
    time::{Duration, Instant, SystemTime},
};

use parking_lot::RwLock;
use slog::Logger;

use super::{
    apply_thread::ApplyTask,
    data_dir::{DataDir, MadeSnapshot},
    handle::Databases,
};
use crate::{
    error::Fatal,
    machine,
    metrics::Metrics,
    raftlog::Space,
    replica::SnapshotMade,
    storage::{
        Engine as _,
        rocks::{Image, unshared_bytes},
    },
    transport::snapshot::expire_partial,
};

/// Interval between looks at the disk while no snapshot is requested.
const LOOK_INTERVAL: Duration = Duration::from_secs(5);

/// Bytes that a snapshot alone may keep on the disk, in addition to half the size of the state.
const MOST_KEPT_BYTES: u64 = 4 << 20;

pub(super) struct SnapshotThread {
    /// Receives one message for each requested snapshot.
    pub wanted: Receiver<()>,
    pub databases: Arc<RwLock<Databases>>,
    pub data_dir: DataDir,
    /// Quota of the state database in bytes; 0 means no quota.
    pub quota: u64,
    /// Sends snapshots through the apply thread, so that they are reported in order with the
    /// applied entries.
    pub apply: Sender<ApplyTask>,
    pub metrics: Metrics,
    pub logger: Logger,
}

/// Snapshot, and the event that reports it to the replica.
#[derive(Debug)]
pub(super) struct Made {
    pub snapshot: MadeSnapshot,
    pub event: SnapshotMade,
}

impl SnapshotThread {
    /// Makes snapshots, and has them dropped when they occupy too much, until the raft task is
    /// gone.
    pub fn run(self) -> Result<(), Fatal> {
        let mut last: Option<PathBuf> = None;
        loop {
            let task = match self.wanted.recv_timeout(LOOK_INTERVAL) {
                Ok(()) => {
                    let begun = Instant::now();
                    let made = self.make()?;
                    self.metrics.snapshot_seconds.observe(begun.elapsed().as_secs_f64());
                    last = Some(made.snapshot.dir.clone());
                    Some(ApplyTask::TakeSnapshot(made))
                }
                Err(RecvTimeoutError::Timeout) => {
                    last.take_if(|dir| self.keeps_much(dir)).map(|_| ApplyTask::DropSnapshot)
                }
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
            };
            expire_partial(&self.data_dir.snap(), SystemTime::now());
            for task in [ApplyTask::Report(self.space())].into_iter().chain(task) {
                // If the receiver is gone, the apply thread has failed, and the node is stopping.
                drop(self.apply.send(task));
            }
        }
    }

    /// Measures the sizes that limit the log.
    fn space(&self) -> Space {
        let size = self.databases.read().state.size_bytes();
        let state_bytes = if self.quota == 0 { size } else { size.min(self.quota) };
        Space { state_bytes, free_bytes: self.data_dir.free_bytes() }
    }

    /// Returns whether a snapshot keeps many bytes on the disk that the state does not need.
    fn keeps_much(&self, dir: &Path) -> bool {
        let needed = self.databases.read().state.size_bytes();
        unshared_bytes(dir) > MOST_KEPT_BYTES + needed / 2
    }

    fn make(&self) -> Result<Made, Fatal> {
        let begun = Instant::now();
        let mut snapshot = self.data_dir.new_snapshot();
        let state = self.databases.read().state.clone();
        state.checkpoint(&snapshot.dir)?;
        let image = Image::reader(&snapshot.dir)?;
        let (position, members) = machine::standing(&image)?;
        snapshot.format = machine::stored_format(&image)?.unwrap_or_default();
        drop(image);
        slog::info!(
            self.logger,
            "made a snapshot of index {} in {:?}",
            position.index,
            begun.elapsed()
        );
        Ok(Made { snapshot, event: SnapshotMade { position, members: Arc::new(members) } })
    }
}
