//! The archive of a continuous back-up: bases and the log behind them, in an object store.
//!
//! The state machine is deterministic, so a base with the committed entries after it gives the exact
//! state of any later moment. The leader writes the archive as an [`Archiver`], and an [`Archive`]
//! reads it. Both reach the world through the traits [`Store`] and [`Leader`], so the simulator in
//! `tests/archive` drives them as a member does.
//!
//! | module | job |
//! |---|---|
//! | `names`, `object` | the names of objects, and their format |
//! | `catalog` | lists the spans, and picks the one for a restore |
//! | `shipping` | uploads the log as segments |
//! | `bases` | uploads bases and hashes |
//! | `pruning` | deletes what no kept moment needs |
//! | `restoring` | downloads a base, and replays the log on it |
//!
//! # Histories never mix
//!
//! A *span* is a run of segments without a gap, and the bases within it.
//!
//! 1. Only committed entries are uploaded, so all leaders of one cluster upload the same.
//! 2. A segment ends with an entry that has a command. Its request ID is unique, so a log that has
//!    this entry has all those before it. A leader continues a span only if its own log has that
//!    entry. Otherwise it begins a new span, with a new base.
//! 3. A segment is named by its first index, and is only created if it does not exist. So of two
//!    clusters with a common past, one continues the span, and the other fails rule 2.
//! 4. A base or a hash is stored only after the span's log has reached it.
//!
//! # Nothing that is needed is deleted
//!
//! Pruning keeps the newest base that is older than the kept time, and all after it. It deletes a
//! chunk only if no kept base names it and an older base has uploaded it. A base that is still being
//! uploaded, by any leader, loses nothing by that:
//!
//! 1. Each checkpoint lies between two [barriers](Leader::barrier) of its leader's term. So the bases
//!    of a term are consecutive, and those of a deposed leader are older than its successor's.
//! 2. A base reuses only chunks of its own term. A file never comes back to a database, so each base
//!    of the term in between names these chunks too, and one of those is the oldest kept base.

mod bases;
mod catalog;
mod interface;
mod names;
mod object;
mod pruning;
mod restoring;
mod shipping;

use std::{
    cell::{Cell, RefCell},
    time::Duration,
};

pub use catalog::{Archive, Span, Target, Unreachable, choose};
pub use interface::{Checkpoint, Leader, Listed, Notice, Store, Task};
pub use object::ARCHIVE_FORMAT_VERSION;
pub use restoring::Replayed;

use crate::{
    error::{Fatal, Trouble, Worked},
    proto::SegmentHeader,
};

/// Longest pause after a task has failed.
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(60);

/// Settings of an [`Archiver`].
#[derive(Debug, Clone)]
pub struct Options {
    /// Longest time for which a write may be missing in the archive.
    pub max_lag: Duration,
    /// Time for which every moment stays restorable.
    pub keep: Duration,
    /// Random number of this leader.
    pub nonce: u32,
    /// Bytes after which a segment takes no further entry, and the size of a file's chunks. Every
    /// object is one request, so nothing is left of an upload that breaks off.
    pub object_bytes: u64,
    /// Bytes of log below which its size causes no new base.
    pub min_log_bytes: u64,
}

impl Options {
    /// Returns the settings of a member.
    pub fn new(max_lag: Duration, keep: Duration, nonce: u32) -> Self {
        Self { max_lag, keep, nonce, object_bytes: 8 << 20, min_log_bytes: 32 << 20 }
    }

    /// Returns the interval of uploads. The other half of the lag is for the upload itself.
    fn interval(&self) -> Duration {
        self.max_lag / 2
    }
}

/// The last segment of the span that this leader continues.
#[derive(Debug, Clone)]
struct Tail {
    /// Folder of the span.
    span: String,
    /// Index of the segment's first entry.
    first: u64,
    header: SegmentHeader,
}

impl Tail {
    fn last_index(&self) -> u64 {
        self.header.last.map_or(0, |last| last.index)
    }
}

/// The tasks of the leader for one term. They run on one thread.
pub struct Archiver<S, L> {
    archive: Archive<S>,
    leader: L,
    options: Options,
    /// `None` until it is found, and after each failure: a request without an answer may have worked.
    tail: RefCell<Option<Tail>>,
    /// Index up to which the log is uploaded even if it changes nothing.
    wanted: Cell<u64>,
    /// Bytes of all segments that this leader has uploaded.
    shipped_bytes: Cell<u64>,
    /// Span that is known to have a base.
    based_span: RefCell<String>,
    /// Span whose lost objects were reported, until it has a new base.
    reported_loss: RefCell<String>,
    /// Whether this leader has found an encrypted back-up although it has no recipient. It then asks the
    /// store no more: what it would upload stays as secret when those objects are gone.
    lacks_recipient: Cell<bool>,
}

impl<S: Store, L: Leader> Archiver<S, L> {
    /// Creates the tasks for a term in which this member leads.
    pub fn new(store: S, leader: L, options: Options) -> Self {
        Self {
            archive: Archive::new(store),
            leader,
            options,
            tail: RefCell::default(),
            wanted: Cell::new(0),
            shipped_bytes: Cell::new(0),
            based_span: RefCell::default(),
            reported_loss: RefCell::default(),
            lacks_recipient: Cell::new(false),
        }
    }

    /// Repeats the round of a task, and reports its errors. The pause after an error doubles up to
    /// `max_pause`. Returns only if this member must stop.
    async fn repeat(
        &self,
        task: Task,
        max_pause: Duration,
        mut round: impl AsyncFnMut() -> Worked<()>,
    ) -> Fatal {
        let first_pause = self.options.interval().min(max_pause) / 4;
        let mut pause = first_pause;
        loop {
            match round().await {
                Ok(()) => {
                    self.leader.note(Notice::Problem(task, None));
                    pause = first_pause;
                }
                Err(Trouble::Fatal(fatal)) => return fatal,
                Err(Trouble::Passing(problem)) => {
                    self.leader.note(Notice::Problem(task, Some(problem)));
                    self.leader.sleep(pause).await;
                    pause = (2 * pause).min(max_pause);
                }
            }
        }
    }

    fn tail(&self) -> Option<Tail> {
        self.tail.borrow().clone()
    }
}
