//! Turns a state that was replayed from an archive into the data of a new cluster.

use super::{StateMachine, put_meta};
use crate::{
    error::Fatal,
    machine::{replication::copying, store::decode::are_possible, writes::Writes},
    proto::{AppliedState, LeaseRecord},
    storage::{Engine, keys},
};

impl<E: Engine> StateMachine<E> {
    /// Makes [`StateMachine::apply`] leave out everything behind this revision, even the rest of its
    /// entry. The state is then of no use to a member of the same cluster.
    pub fn stop_at_revision(&mut self, revision: u64) {
        self.last_revision = revision;
    }

    /// Removes members, alarms, the role and the log position, so that a cluster can be
    /// [founded](StateMachine::bootstrap) on the data. Leases get their full time. With `skip_to`, the
    /// store gets that revision, and its history is compacted there.
    ///
    /// # Errors
    /// When no store can have that revision, or when the disk fails.
    pub fn leave_cluster(self, skip_to: Option<u64>) -> Result<(), Fatal> {
        let mut writes = Writes::new(self.store.whole(), self.applied);
        if let Some(revision) = skip_to {
            if !are_possible(&[revision.saturating_mul(2)]) {
                let what = format!("the restored store cannot have the revision {revision}");
                return Err(Fatal::new(what, "give a smaller --bump-revision"));
            }
            writes.skip_to(revision);
            writes.compact(revision)?;
        }
        for lease in writes.leases()? {
            // The index of a renewal could come again in the new log.
            writes.set_lease(LeaseRecord { remaining_s: lease.ttl_s, renewal: 0, ..lease });
        }
        let mut staging = self.replication.following.as_ref().and_then(|it| it.staging);
        copying::drop_staged(&mut writes, &mut staging);
        for key in [keys::MEMBERS, keys::ALARMS, keys::REPLICATION] {
            writes.set_meta(key.to_vec(), None);
        }
        let written = writes.finish();
        let mut batch = written.batch;
        let applied = AppliedState { index: 0, term: 0, first_time_ms: 0, ..written.applied };
        put_meta(&mut batch, keys::APPLIED, &applied);
        self.engine().write(batch, false)
    }
}
