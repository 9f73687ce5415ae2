//! Copies large records out of compacted changes, so that those changes can be dropped.
//!
//! A large record is stored only in its change, and its row in `current` is a pointer (see
//! [`large_values`]). Before the change is dropped, the record needs a row of its own.

use super::{StateMachine, conversion::CONVERTED_PER_BATCH};
use crate::{
    error::Fatal,
    machine::{
        compaction,
        store::{format, large_values},
    },
    storage::Engine,
};

/// Bytes written until the next copying, and the maximum bytes copied at once: those are in memory
/// together.
const STEP_BYTES: usize = 64 << 10;
const MOST_BYTES: usize = 16 << 20;

/// Bytes copied until the storage engine is told that their changes may be dropped, if more copying
/// is to follow. Each time, everything written has to become durable.
const TELL_AFTER_BYTES: usize = 256 << 20;

/// Progress of copying large records out of compacted changes.
#[derive(Debug)]
pub(super) struct Relocation {
    /// Minimum bytes of a record that is stored only in its change.
    point_from: usize,
    /// No pointer refers to a change before this revision.
    from: u64,
    /// Bytes of batches for which no records were copied yet. As many bytes are copied: more would
    /// slow down a member that catches up. A batch has each large record twice, and copying one
    /// costs its size and less than that for its note. So the copying gains on the writes.
    written: usize,
    /// Bytes copied since the floor of the storage engine was last advanced.
    untold: usize,
}

impl Default for Relocation {
    fn default() -> Self {
        Self { point_from: large_values::POINTED_BYTES, from: 0, written: 0, untold: 0 }
    }
}

impl Relocation {
    pub fn note_written(&mut self, bytes: usize) {
        self.written += bytes;
    }
}

impl<E: Engine> StateMachine<E> {
    /// Sets the minimum bytes of a record that is stored only in its change. The default is 4 KiB.
    #[must_use]
    pub fn pointing_from(mut self, bytes: usize) -> Self {
        self.relocation.point_from = bytes;
        self
    }

    /// Returns the minimum bytes of a record that is stored only in its change, or `None` if the
    /// database format does not allow pointers yet.
    pub(super) fn point_from(&self) -> Option<usize> {
        (self.format >= Some(format::POINTED)).then_some(self.relocation.point_from)
    }

    /// Returns whether no pointer refers to a change that a compaction has made obsolete.
    pub fn is_relocated(&self) -> bool {
        self.relocation.from >= compaction::changes_from(&self.applied)
    }

    /// Copies about `max_bytes` of records out of changes that a compaction has made obsolete, so
    /// that the changes can be dropped. Returns whether there may be more to copy. The call has no
    /// visible effect except on disk usage.
    ///
    /// # Errors
    /// As [`StateMachine::apply`].
    pub fn relocate(&mut self, max_bytes: usize) -> Result<bool, Fatal> {
        if self.is_relocated() {
            return Ok(false);
        }
        let changes = self.relocation.from..compaction::changes_from(&self.applied);
        let (batch, from) = large_values::relocate(self.store.whole(), changes, max_bytes)?;
        self.relocation.from = from;
        if !batch.is_empty() {
            self.relocation.untold += batch.bytes();
            self.epoch.begin();
            self.engine().write(batch, false)?;
            self.epoch.end(self.applied.revision, self.applied.compacted);
        }
        if self.is_relocated() || self.relocation.untold >= TELL_AFTER_BYTES {
            self.tell_floor();
        }
        Ok(!self.is_relocated())
    }

    /// Like [`StateMachine::relocate`], with an amount that keeps up with the bytes written. Also
    /// takes small steps of a [conversion](StateMachine::convert) and of the
    /// [counting](StateMachine::count_segments). Call it between batches.
    ///
    /// # Errors
    /// As [`StateMachine::apply`].
    pub fn relocate_for_written(&mut self) -> Result<(), Fatal> {
        self.convert(CONVERTED_PER_BATCH)?;
        self.count_for_written()?;
        if self.is_relocated() {
            self.relocation.written = 0;
        } else if self.relocation.written >= STEP_BYTES {
            let written = self.relocation.written.min(MOST_BYTES);
            self.relocation.written -= written;
            self.relocate(written)?;
        }
        Ok(())
    }

    /// Tells the storage engine about the last compaction.
    pub(super) fn note_compaction(&mut self) -> Result<(), Fatal> {
        // Copies nothing, but finds out whether any pointer refers to the compacted changes.
        // Usually none does, and they can be dropped at once.
        self.relocate(0)?;
        self.tell_floor();
        Ok(())
    }

    /// Advances the floor of the storage engine, below which it may drop history.
    fn tell_floor(&mut self) {
        self.relocation.untold = 0;
        let needed = compaction::changes_from(&self.applied);
        let pointed = mutant!(ForgetPointed, self.relocation.from, needed);
        self.engine().floor().compacted(self.applied.compacted, needed.min(pointed));
    }
}
