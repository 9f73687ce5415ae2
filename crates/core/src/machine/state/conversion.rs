//! Converts a state database to format 6 in the background, by building its
//! [key index](key_index).

use super::StateMachine;
use crate::{
    error::Fatal,
    machine::store::{
        format,
        key_index::{self, Progress},
    },
    storage::{Engine, Reader as _},
};

/// Bytes of records that are indexed after each apply batch, so that the conversion also ends on a
/// member that is never idle.
pub(super) const CONVERTED_PER_BATCH: usize = 64 << 10;

impl<E: Engine> StateMachine<E> {
    /// Returns whether the format of the database has a key index, which all writes must then
    /// maintain.
    pub(super) fn writes_index(&self) -> bool {
        self.format >= Some(format::INDEXED)
    }

    /// Returns whether the database has switched to format 6 and some keys lack their index rows.
    pub fn is_converting(&self) -> bool {
        self.writes_index() && !self.store.reader().has_key_index()
    }

    /// Indexes about `max_bytes` of records, if the database is being converted. Returns whether
    /// there are more. The call has no visible effect except on the cost of reads.
    ///
    /// # Errors
    /// As [`StateMachine::apply`].
    pub fn convert(&mut self, max_bytes: usize) -> Result<bool, Fatal> {
        if !self.is_converting() {
            return Ok(false);
        }
        let (batch, progress) = key_index::extend(self.engine(), max_bytes)?;
        // The seqlock stays closed, because no reader uses these rows yet.
        self.engine().write(batch, false)?;
        self.note_progress(&progress);
        Ok(self.is_converting())
    }

    /// Lets readers use the index if the progress that is written says that it is complete.
    pub(super) fn note_progress(&self, progress: &Progress) {
        if self.writes_index() && (*progress == Progress::Complete || mutant!(TrustPartialIndex)) {
            self.store.reader().mark_complete();
        }
    }
}
