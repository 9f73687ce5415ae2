//! Executes deferred deletions, and the installation of staged changes.

use super::StateMachine;
use crate::{
    error::Fatal,
    machine::{
        deletions::{self, Size},
        replication::installation,
    },
    proto::AppliedState,
    storage::Engine,
};

impl<E: Engine> StateMachine<E> {
    /// Sets the number of keys from which on deletions are deferred. It is also the number of keys
    /// that one batch then deletes.
    #[must_use]
    pub fn deleting_at_once(mut self, keys: usize) -> Self {
        self.at_once = Size { keys, bytes: usize::MAX };
        self
    }

    /// Finishes the deletions that a crash interrupted.
    pub(super) fn finish_deletions(&mut self) -> Result<(), Fatal> {
        if self.applied.deleting {
            self.epoch.begin_steps();
            self.applied = self.delete_deferred(self.applied)?;
            self.epoch.end(self.applied.revision, self.applied.compacted);
        }
        Ok(())
    }

    /// Executes the deferred deletions of a store. Returns the state of the store after them.
    pub(super) fn delete_deferred(
        &mut self,
        mut applied: AppliedState,
    ) -> Result<AppliedState, Fatal> {
        while applied.deleting {
            if let Some(installation) = installation::load(self.engine())? {
                let (batch, after) = installation::step(
                    self.store.whole(),
                    self.range_counts(),
                    applied,
                    installation,
                    self.at_once,
                )?;
                self.store.write(batch, self.point_from(), false)?;
                applied = after;
                continue;
            }
            let (batch, after) = deletions::step(
                self.store.whole(),
                self.range_counts(),
                applied,
                self.at_once,
                self.writes_index(),
            )?;
            self.store.write(batch, None, false)?;
            applied = after;
        }
        Ok(applied)
    }
}
