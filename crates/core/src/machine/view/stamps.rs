//! Reads of [`Stamp`]s: the time and the author of a revision, and the revision at a time.
//!
//! One row covers the consecutive revisions that one author has in one log entry. Its key is the
//! revision behind them, so a seek finds the row of any revision. From the first row on, every
//! revision has one, and the times never fall.

use super::View;
use crate::{
    error::Fatal,
    machine::store::decode,
    proto::{Stamp, TimedRevision, stamp::Cause},
    storage::{Engine, Family, Reader, keys},
};

/// Reader of the stamps of many revisions. Neighbours cost one read together.
#[derive(Debug)]
pub struct StampReader<E> {
    engine: E,
    /// Oldest revision whose stamp is shown.
    oldest: u64,
    last: Option<Stamp>,
}

impl<E: Engine> StampReader<E> {
    /// Returns the stamp of a revision that the store has, unless it was written without one.
    ///
    /// # Errors
    /// As [`View::get`].
    pub fn get(&mut self, revision: u64) -> Result<Option<&Stamp>, Fatal> {
        if revision < self.oldest {
            return Ok(None);
        }
        if !self.last.as_ref().is_some_and(|last| last.covers(revision)) {
            self.last = first_from(&self.engine, revision)?;
        }
        Ok(self.last.as_ref().filter(|last| last.covers(revision)))
    }

    /// Returns the stamps of ascending revisions, each once.
    ///
    /// # Errors
    /// As [`View::get`].
    pub fn all_of(&mut self, revisions: &[u64]) -> Result<Vec<Stamp>, Fatal> {
        let mut stamps: Vec<Stamp> = Vec::new();
        for &revision in revisions {
            if !stamps.last().is_some_and(|last| last.covers(revision)) {
                stamps.extend(self.get(revision)?.cloned());
            }
        }
        Ok(stamps)
    }

    /// Returns whether reads are likely to block on the disk.
    pub fn waits(&self) -> bool {
        self.engine.look_ups_wait()
    }
}

impl<E: Engine> View<E> {
    /// Returns a reader of the stamps that are not compacted.
    ///
    /// # Errors
    /// As [`View::get`].
    pub fn stamps(&self) -> Result<StampReader<E>, Fatal> {
        let known = self.epoch.read(|reading| reading.compacted);
        let oldest = known.map_or_else(|| self.compacted(), Ok)?;
        Ok(StampReader { oldest, ..self.retained_stamps() })
    }

    /// Returns a reader for watches, which also finds compacted stamps. They stay on the disk as long
    /// as the [retained history](View::retain_history).
    pub fn retained_stamps(&self) -> StampReader<E> {
        StampReader { engine: self.engine().clone(), oldest: 0, last: None }
    }

    /// Returns the last revision up to a Unix time in milliseconds, by a binary search.
    ///
    /// # Errors
    /// As [`View::get`].
    pub fn revision_at(&self, time_ms: u64) -> Result<TimedRevision, Fatal> {
        let _kept = self.keep_history()?;
        let snapshot = self.engine().freeze();
        let applied = decode::applied(&snapshot)?;
        // The stamps of an unfinished deletion are there before its revisions.
        let visible_from = |revision| {
            let stamp = first_from(&snapshot, revision)?;
            Ok::<_, Fatal>(stamp.filter(|stamp| stamp.first_revision <= applied.revision))
        };
        // Invariant: the stamps before `low` are not later than the time, and those from `high` on
        // are.
        let mut low = applied.compacted;
        let mut high = applied.revision + 1;
        let mut revision = 0;
        while low < high {
            let middle = low.midpoint(high);
            match visible_from(middle)? {
                Some(stamp) if stamp.time_ms <= time_ms => {
                    revision = stamp.last_revision.min(applied.revision);
                    low = stamp.last_revision + 1;
                }
                _ => high = middle,
            }
        }
        if revision != 0 {
            return Ok(TimedRevision { time_ms, revision, earliest_ms: 0 });
        }
        let first = visible_from(applied.compacted)?;
        // The source of a standby was not empty before the copy, whatever the standby was.
        let was_empty = applied.compacted <= 1
            && first.as_ref().map_or(applied.revision == 1, |stamp| {
                stamp.first_revision == 2 && stamp.cause() != Cause::Copy
            });
        let earliest_ms = first.filter(|_| !was_empty).map_or(0, |stamp| stamp.time_ms);
        Ok(TimedRevision { time_ms, revision: was_empty.into(), earliest_ms })
    }
}

/// Returns the first stamp that covers this revision or a later one.
fn first_from(reader: &impl Reader, revision: u64) -> Result<Option<Stamp>, Fatal> {
    let row = reader.scan(Family::History, keys::stamps_from(revision)).next().transpose()?;
    row.map(|(key, value)| decode::decode(Family::History, &key, value)).transpose()
}
