//! Hashes of the applied state.

use std::{io, path::Path};

use super::View;
use crate::{
    error::Fatal,
    machine::{
        Ruled, backup,
        hash::{self, KvHash, StateHash},
        store::decode,
    },
    storage::Engine,
};

impl<E: Engine> View<E> {
    /// Hashes keys, values and revisions as of a revision, 0 for the newest. The hash is the same
    /// on all members, whatever the physical state of their disks. Reads all keys, in little
    /// memory.
    ///
    /// # Errors
    /// As [`View::range`].
    pub fn hash_kv(&self, revision: u64) -> Ruled<KvHash> {
        let _kept = self.keep_history()?;
        self.read(revision.cast_signed(), |moment| hash::hash_kv(moment, revision))
    }

    /// Like [`View::hash_kv`], with the algorithm of etcd. Sorts keys in unlinked files in the
    /// directory `scratch`.
    ///
    /// # Errors
    /// As [`View::range`]. The innermost error is a failure of those files.
    pub fn checksum(&self, revision: u64, scratch: &Path) -> Ruled<io::Result<KvHash>> {
        self.checksum_with_bump(revision, None, scratch)
    }

    /// Like [`View::checksum`], for an etcd that a restore has bumped to the revision `bumped`.
    pub(crate) fn checksum_with_bump(
        &self,
        revision: u64,
        bumped: Option<u64>,
        scratch: &Path,
    ) -> Ruled<io::Result<KvHash>> {
        let _kept = self.keep_history()?;
        self.read(revision.cast_signed(), |moment| {
            backup::checksum(moment, revision, bumped, scratch)
        })
    }

    /// Hashes the whole replicated state at one log position. The hash is the same on all members
    /// at that position, whatever the physical state of their disks. Reads everything, in little
    /// memory.
    ///
    /// # Errors
    /// As [`View::get`].
    pub fn hash(&self) -> Result<StateHash, Fatal> {
        self.hash_as_of(|| {}, &|| Ok(()))
    }

    /// Like [`View::hash`]. Calls `frozen` once the database snapshot is taken: later writes are
    /// not in the hash. Calls `go_on` for each record and stops at its error.
    ///
    /// # Errors
    /// As [`View::get`], and the errors of `go_on`.
    pub fn hash_as_of<F: From<Fatal>>(
        &self,
        frozen: impl FnOnce(),
        go_on: &dyn Fn() -> Result<(), F>,
    ) -> Result<StateHash, F> {
        loop {
            let kept = self.keep_history()?;
            let moment = self.freeze();
            if !decode::applied(&moment)?.deleting {
                frozen();
                return hash::hash_state(&moment, go_on);
            }
            drop((moment, kept));
            // Between two steps of a deletion, the states of members may differ.
            if !self.epoch.wait_for_steps() {
                return Err(Fatal::new("the state is not written any more", "restart").into());
            }
        }
    }
}
