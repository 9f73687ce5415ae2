//! The rules that hold after every command, and the state in which a run has to end.

use metastore_core::proto::{
    Replicate, Replication, Users, command::Op, promotion::Step, replicate::Change,
};

use super::{
    site::{Site, keys_at},
    world::World,
};

fn leases(site: &Site) -> Vec<(i64, i64)> {
    site.machine.view().leases().unwrap().iter().map(|lease| (lease.id, lease.ttl_s)).collect()
}

fn users(site: &Site) -> Users {
    Users { revision: 0, ..site.machine.auth().export() }
}

/// Returns whether a former primary has revisions that its successor lacks.
fn is_superseded(state: &Replication) -> bool {
    state.successor.as_ref().is_some_and(|successor| successor.fence == 0)
}

impl World {
    /// Checks a site after a command. `before` and `revision` are its state before that.
    pub fn check(&mut self, site: usize, op: &Op, before: &Replication, revision: u64) {
        let state = self.sites[site].machine.replication();
        let has_changed = self.sites[site].machine.revision() != revision;
        match (&before.following, &state.following) {
            (Some(_), None) => self.check_promotion(site, revision),
            (None, Some(following)) if following.has_copy => self.note("swap"),
            (Some(former), Some(following)) => {
                assert_eq!(following.differs_at, 0, "the hashes differ");
                if before.step() == Step::Aborting && state.step() == Step::None {
                    let was_lifted = self.was_disarmed && following.abort_reason.contains("lifted");
                    self.note(if was_lifted { "abort after a lifted fence" } else { "abort" });
                }
                if let Op::Replicate(Replicate { change: Some(Change::Install(it)), .. }) = op
                    && has_changed
                    && former.has_copy
                {
                    self.note(if it.compacted > 0 { "new copy" } else { "staged revision" });
                }
                if has_changed || following.has_copy != former.has_copy {
                    self.check_prefix(site);
                }
            }
            _ if is_superseded(&state) && !is_superseded(before) => self.note("superseded"),
            _ => assert!(!(has_changed && before.is_read_only()), "a read-only cluster writes"),
        }
    }

    /// Checks that a standby has the keys and the history of its source.
    fn check_prefix(&mut self, site: usize) {
        let standby = &self.sites[site];
        let source = &self.sites[1 - site];
        let view = standby.machine.view();
        let newest = standby.machine.revision();
        let oldest = view.compacted().unwrap().max(1);
        assert!(source.history.contains_key(&newest), "the source has no revision {newest}");
        for revision in [newest, self.dice.between(oldest, newest)] {
            if let Some(expected) = source.history.get(&revision) {
                assert_eq!(keys_at(&view, revision), *expected, "the keys differ at {revision}");
            }
        }
        assert!(!self.has_users || standby.machine.auth().is_enabled(), "everybody can read");
    }

    /// Checks a site that has just become writable after this revision.
    fn check_promotion(&mut self, site: usize, revision: u64) {
        let promoted = &self.sites[site];
        let source = &self.sites[1 - site];
        if promoted.machine.replication().predecessor.as_ref().unwrap().was_forced {
            let first = promoted.machine.revision();
            assert!(first > source.machine.revision(), "a revision of the source is used again");
            assert_eq!(promoted.machine.view().compacted().unwrap(), first);
            self.was_forced = true;
            return self.note("forced promotion");
        }
        let renews = !source.is_stopped && source.machine.replication().renews_leases();
        assert!(!source.is_writable() && !renews, "both sides serve");
        assert_eq!(revision, source.machine.revision(), "acknowledged writes are missing");
        // Without a fence, leases and users can change without a new revision.
        if !self.was_disarmed {
            assert_eq!(leases(promoted), leases(source), "the leases differ");
            assert_eq!(users(promoted), users(source), "the users differ");
        }
        self.note(if source.is_etcd { "promotion from etcd" } else { "promotion from metastore" });
    }

    /// Returns what is still missing for one primary, and a standby that equals it if there can be
    /// one.
    pub fn unsettled(&self) -> Option<String> {
        let states = self.sites.each_ref().map(|site| site.machine.replication());
        let describe = |what: &str| Some(format!("{what}: {states:?}"));
        if self.sites[0].is_etcd && states[1].promotions > 0 {
            return (!self.sites[1].is_writable()).then(|| "the new primary is read-only".into());
        }
        let writable: Vec<_> = (0..2).filter(|site| self.sites[*site].is_writable()).collect();
        let [primary] = writable[..] else { return describe("there is not one primary") };
        let Some(following) = &states[1 - primary].following else {
            let has_diverged = self.was_forced && is_superseded(&states[1 - primary]);
            return if has_diverged { None } else { describe("there is no standby") };
        };
        if following.promotion.is_some() || !following.problems.is_empty() || !self.late.is_empty()
        {
            return describe("the standby is busy");
        }
        let [first, second] = self.sites.each_ref().map(|site| {
            let applied = site.machine.view().applied_state().unwrap();
            // A lease whose ID was granted again keeps its former TTL until a promotion.
            let ids = Vec::from_iter(leases(site).into_iter().map(|lease| lease.0));
            (applied.revision, applied.compacted, ids, users(site))
        });
        (first != second).then(|| format!("{first:?} is not {second:?}"))
    }
}
