//! Checks the polls that release reads early.
//!
//! A poll may pass only on a member that has applied everything that any member ever has, crashed
//! and removed ones included. That is stricter than the linearizability of the reads that happen to
//! wait, so members poll here without a read.

use metastore_core::proto::Progress;

use super::world::World;

impl World {
    /// Lets a member poll the others, if it has committed entries to apply.
    pub fn check_poll(&mut self, id: u64) {
        let Some(process) = &self.nodes[&id].process else { return };
        if process.applying.is_none() {
            return;
        }
        let poll = process.replica.poll();
        let peers: Vec<_> = poll.peers.iter().filter_map(|peer| self.progress(*peer)).collect();
        if self.progress(id).is_some_and(|own| poll.passes(&own, &peers)) {
            let index = process.machine.position().index;
            assert!(self.sim.oracle.is_at(index), "member {id} may serve the stale index {index}");
            self.sim.tally.add("polls passed", 1);
        }
    }

    fn progress(&self, id: u64) -> Option<Progress> {
        let process = self.nodes.get(&id)?.process.as_ref()?;
        process.replica.status().progress(id, &process.machine.view()).ok()
    }
}
