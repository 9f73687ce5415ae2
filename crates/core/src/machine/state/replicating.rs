//! Executes the commands of a standby, and those that change the role of the cluster.

use prost::Message as _;

use super::step::Step;
use crate::{
    machine::{
        answer, auth, compaction,
        leases::done,
        replication::{Allowed, DIFFERENCE_ALARM, copying, installation, roles},
        stop::Stopped,
        store::decode::are_possible,
    },
    proto::{
        Compact, Outcome, Replicate, Replication, SetAlarm, SetRole, outcome::Result as Is,
        replicate::Change, set_role::Request,
    },
    storage::{Engine, keys},
};

/// Unwraps an [`Allowed`], or returns its error as the result of the command.
macro_rules! allowed {
    ($result:expr) => {
        match $result {
            Ok(value) => value,
            Err(why) => return Ok(Err(why)),
        }
    };
}

impl<E: Engine> Step<'_, E> {
    /// Returns the replication record before the next command.
    pub fn replication(&self) -> &Replication {
        self.replication.as_ref().unwrap_or(&self.machine.replication)
    }

    /// Executes a command of an operator, or of another cluster's leader.
    pub fn set_role(&mut self, request: &SetRole) -> Stopped<Outcome> {
        let mut state = self.replication().clone();
        let revision = self.writes.revision();
        let result = match &request.request {
            Some(Request::Freeze(is_frozen)) => roles::freeze(&mut state, *is_frozen),
            Some(Request::ForceUnfreeze(_)) => roles::force_unfreeze(&mut state),
            Some(Request::RaiseFence(fence)) => roles::raise_fence(&mut state, *fence),
            Some(Request::LiftFence(fence)) => {
                roles::lift_fence(&mut state, *fence);
                Ok(())
            }
            Some(Request::HandOver(successor)) => roles::hand_over(&mut state, successor, revision),
            Some(Request::Promote(true)) => roles::begin_promotion(&mut state),
            Some(Request::Promote(false)) => roles::abort(&mut state, "an operator asked for it"),
            Some(Request::SourceStopped(_)) => roles::confirm_source_stopped(&mut state),
            Some(Request::ForcePromote(skipped)) => self.force_promote(&mut state, *skipped)?,
            None => Err("the request is empty".to_owned()),
        };
        self.conclude(state, result)
    }

    /// Promotes a standby beyond all revisions that clients of its lost source can have seen.
    fn force_promote(&mut self, state: &mut Replication, skipped: u64) -> Stopped<Allowed<()>> {
        let last = self.writes.revision();
        let revision = last.saturating_add(mutant!(ForceReusesRevisions, skipped, 1));
        if skipped == 0 || !are_possible(&[revision.saturating_mul(2)]) {
            return Ok(Err(format!("a promotion cannot skip {skipped} revisions")));
        }
        allowed!(roles::promote(state, last, true));
        self.writes.skip_to(revision);
        self.writes.compact(revision)?;
        self.gap_until = Some(revision);
        Ok(Ok(()))
    }

    /// Executes a command of the leader of a standby.
    pub fn replicate(&mut self, replicate: &Replicate) -> Stopped<Outcome> {
        let mut state = self.replication().clone();
        let result = match &replicate.change {
            // The commands of one term are in the order of the decisions behind them.
            _ if replicate.term != self.position.term => Err("the leader has changed".to_owned()),
            Some(change @ Change::Follow(_)) => self.change(&mut state, change)?,
            Some(change) => match roles::following(&mut state) {
                Ok(it) if it.source_id == replicate.source_id => self.change(&mut state, change)?,
                Ok(_) => Err("the source has changed".to_owned()),
                Err(why) => Err(why),
            },
            None => Err("the command is empty".to_owned()),
        };
        self.conclude(state, result)
    }

    fn change(&mut self, state: &mut Replication, change: &Change) -> Stopped<Allowed<()>> {
        let revision = self.writes.revision();
        Ok(match change {
            Change::Follow(follow) => roles::follow(state, follow, revision, self.auth().is_used()),
            Change::Append(_) | Change::Stage(_) | Change::Install(_) => {
                self.copy(state, change)?
            }
            Change::Compact(revision) => {
                compaction::compact(&mut self.writes, &Compact { revision: *revision })?;
                Ok(())
            }
            Change::Leases(sync) => {
                copying::sync_leases(&mut self.writes, sync, self.position.index)?;
                Ok(())
            }
            Change::Users(sync) => {
                let users = sync.users.clone().unwrap_or_default();
                let replaced = allowed!(auth::replace(self.auth(), users));
                for (key, record) in replaced.rows {
                    self.writes.set_meta(key, record);
                }
                self.tokens.extend(replaced.tokens);
                self.auth = Some(replaced.auth);
                roles::following(state).map(|it| it.users_version = sync.version.clone())
            }
            Change::Comparison(comparison) => {
                self.set_alarm(&SetAlarm { active: !comparison.is_equal, ..DIFFERENCE_ALARM });
                roles::note_comparison(state, *comparison)
            }
            Change::Diverged(_) => roles::following(state).map(|it| it.has_diverged = true),
            Change::Problem(problem) => roles::note_problem(state, problem),
            Change::Advance(advance) => roles::advance(state, advance, revision),
        })
    }

    /// Executes a command with changes of keys.
    fn copy(&mut self, state: &mut Replication, change: &Change) -> Stopped<Allowed<()>> {
        self.check_space()?;
        let following = allowed!(roles::following(state));
        let writes = &mut self.writes;
        match change {
            Change::Append(append) => {
                allowed!(copying::check_revisions(append, writes.revision()));
                copying::drop_staged(writes, &mut following.staging);
                copying::append(writes, append)?;
            }
            Change::Stage(stage) => allowed!(copying::stage(writes, &mut following.staging, stage)),
            Change::Install(install) => {
                allowed!(installation::begin(writes, &mut following.staging, *install));
                following.has_copy = true;
                if install.compacted > install.after {
                    self.gap_until = Some(install.compacted);
                    // Makes the leader compare the new copy at once.
                    following.equal_at = 0;
                }
            }
            _ => {}
        }
        Ok(Ok(()))
    }

    /// Stores the replication record after a command that was allowed, and returns the outcome.
    fn conclude(&mut self, state: Replication, result: Allowed<()>) -> Stopped<Outcome> {
        if let Err(why) = result {
            return Ok(answer(Is::Conflict(why)));
        }
        let before = self.replication();
        if state == *before {
            return Ok(done());
        }
        if let Some(following) = before.following.as_ref().filter(|_| state.following.is_none()) {
            let mut staging = following.staging;
            copying::drop_staged(&mut self.writes, &mut staging);
            copying::renew_leases(&mut self.writes, self.position.index)?;
            // There is nothing left to differ from.
            self.set_alarm(&SetAlarm { active: false, ..DIFFERENCE_ALARM });
        }
        self.writes.set_meta(keys::REPLICATION.to_vec(), Some(state.encode_to_vec()));
        self.replication = Some(state);
        Ok(done())
    }
}
