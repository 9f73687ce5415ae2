//! Changes of a cluster's role: freezing, fencing, following and promotion.
//!
//! The functions change a copy of the replication record, which the caller drops after an error.

use super::Allowed;
use crate::proto::{
    Advance, Comparison, Fence, Follow, Following, Predecessor, Problem, Promotion, Replication,
    Successor, promotion::Step,
};

/// Freezes or unfreezes the cluster.
pub fn freeze(state: &mut Replication, is_frozen: bool) -> Allowed<()> {
    check_not_standby(state)?;
    state.is_frozen = is_frozen;
    match state.read_only_reason() {
        Some(reason) if !is_frozen => {
            Err(format!("the cluster stays read-only without --force: {reason}"))
        }
        _ => Ok(()),
    }
}

/// Makes a cluster that follows no other one writable, whatever has made it read-only.
pub fn force_unfreeze(state: &mut Replication) -> Allowed<()> {
    check_not_standby(state)?;
    clear_read_only(state);
    Ok(())
}

fn clear_read_only(state: &mut Replication) {
    state.is_frozen = false;
    state.fences.clear();
    state.successor = None;
}

/// Raises the fence of a standby.
pub fn raise_fence(state: &mut Replication, fence: Fence) -> Allowed<()> {
    check_not_standby(state)?;
    if fence.promotions != state.promotions {
        return Err("the standby follows another branch of the history".to_owned());
    }
    if let Err(place) = state.fences.binary_search(&fence.id) {
        state.fences.insert(place, fence.id);
    }
    Ok(())
}

/// Lifts the fence of a standby, and takes back a handover behind it.
pub fn lift_fence(state: &mut Replication, fence: u64) {
    state.fences.retain(|other| *other != fence);
    state.successor.take_if(|successor| successor.fence == fence && fence != 0);
}

/// Stops serving in favour of a standby that has all revisions up to `revision`, the last one.
pub fn hand_over(state: &mut Replication, successor: &Successor, revision: u64) -> Allowed<()> {
    if !state.fences.contains(&successor.fence) || successor.revision != revision {
        return Err("the fence of the standby was lifted".to_owned());
    }
    if state.successor.as_ref().is_some_and(|other| other.fence != successor.fence) {
        return Err("another standby has taken over".to_owned());
    }
    state.successor = Some(successor.clone());
    Ok(())
}

fn check_not_standby(state: &Replication) -> Allowed<()> {
    match &state.following {
        Some(following) => Err(format!(
            "the cluster is a standby of {}, and read-only until it is promoted",
            following.urls
        )),
        None => Ok(()),
    }
}

/// Makes the cluster a standby of a source, or gives it another source. A former primary with
/// revisions that its successor lacks is superseded instead, and keeps them.
pub fn follow(
    state: &mut Replication,
    follow: &Follow,
    revision: u64,
    has_users: bool,
) -> Allowed<()> {
    let Follow { source_id, urls, promotions, common_revision } = follow.clone();
    let is_empty = match &state.following {
        Some(following) => !following.has_copy,
        None => state.is_empty_cluster(revision, has_users),
    };
    if !is_empty && common_revision == 0 {
        return Err("the cluster has data of its own".to_owned());
    }
    if !is_empty && revision > common_revision {
        check_not_standby(state).map_err(|_| "the standby is ahead of the source")?;
        let revision = common_revision;
        state.successor = Some(Successor { cluster_id: source_id, urls, revision, fence: 0 });
        return Ok(());
    }
    if state.step() != Step::None {
        return Err("a promotion is in progress".to_owned());
    }
    clear_read_only(state);
    state.promotions = promotions;
    let following = state.following.get_or_insert_default();
    following.has_copy = !is_empty;
    following.source_id = source_id;
    following.urls = urls;
    Ok(())
}

/// Returns the state of a standby.
pub fn following(state: &mut Replication) -> Allowed<&mut Following> {
    state.following.as_mut().ok_or_else(|| "the cluster is no standby".to_owned())
}

/// Returns the state of a standby that has data to promote.
fn promotable(state: &mut Replication) -> Allowed<&mut Following> {
    let following = following(state)?;
    if !following.has_copy {
        return Err("the standby has not finished its first copy".to_owned());
    }
    Ok(following)
}

/// Records the result of a comparison of the hashes.
pub fn note_comparison(state: &mut Replication, comparison: Comparison) -> Allowed<()> {
    let following = following(state)?;
    if comparison.is_equal {
        following.equal_at = comparison.revision;
        following.differs_at = 0;
    } else {
        following.differs_at = comparison.revision;
    }
    Ok(())
}

/// Records or removes the problem of one task.
pub fn note_problem(state: &mut Replication, problem: &Problem) -> Allowed<()> {
    let problems = &mut following(state)?.problems;
    problems.retain(|other| other.task != problem.task);
    problems.extend((!problem.text.is_empty()).then(|| problem.clone()));
    Ok(())
}

/// Begins a planned promotion, unless one is in progress.
pub fn begin_promotion(state: &mut Replication) -> Allowed<()> {
    match state.step() {
        Step::None => {}
        Step::Aborting => return Err("the last promotion is still being aborted".to_owned()),
        _ => return Ok(()),
    }
    let following = promotable(state)?;
    following.promotion = Some(Promotion { step: Step::Checking.into(), ..Promotion::default() });
    following.abort_reason.clear();
    state.attempts += 1;
    Ok(())
}

/// Aborts the planned promotion, if one is in progress.
pub fn abort(state: &mut Replication, reason: &str) -> Allowed<()> {
    let step = state.step();
    let following = following(state)?;
    following.promotion = match step {
        Step::None | Step::Aborting => return Ok(()),
        // No fence is raised before the next step is stored.
        Step::Checking => None,
        _ => Some(Promotion { step: Step::Aborting.into(), ..Promotion::default() }),
    };
    reason.clone_into(&mut following.abort_reason);
    Ok(())
}

/// Records the operator's word that no client reaches the source.
pub fn confirm_source_stopped(state: &mut Replication) -> Allowed<()> {
    match &mut following(state)?.promotion {
        Some(promotion) if promotion.step() == Step::Stopping => {
            promotion.is_source_stopped = true;
            Ok(())
        }
        _ => Err("no promotion waits for the source to stop".to_owned()),
    }
}

/// Moves the planned promotion of a store at this revision to another step.
pub fn advance(state: &mut Replication, advance: &Advance, revision: u64) -> Allowed<()> {
    let next = advance.promotion.clone().unwrap_or_default();
    let is_drained = next.revision == revision;
    let is_allowed = match (state.step(), next.step()) {
        _ if advance.attempt != state.attempts => false,
        (_, Step::Aborting) => return abort(state, &advance.reason),
        (Step::Checking, Step::Fencing) => following(state)?.differs_at == 0,
        (Step::Draining | Step::Stopping, Step::Fencing)
        | (Step::Fencing, Step::Draining)
        | (Step::Aborting, Step::None) => true,
        (Step::Draining | Step::Stopping, Step::Stopping) | (Step::Stopping, Step::Promoted) => {
            is_drained
        }
        _ => false,
    };
    if !is_allowed {
        return Err("the promotion is at another step".to_owned());
    }
    // The operator's word holds only for the step in which it was given.
    let is_source_stopped = next.step() == Step::Stopping
        && following(state)?.promotion.as_ref().is_some_and(|now| now.is_source_stopped);
    following(state)?.promotion = match next.step() {
        Step::Promoted => return promote(state, revision, false),
        Step::None => None,
        _ => Some(Promotion { is_source_stopped, ..next }),
    };
    Ok(())
}

/// Makes a standby at this revision writable.
pub fn promote(state: &mut Replication, revision: u64, was_forced: bool) -> Allowed<()> {
    let Following { source_id: cluster_id, urls, .. } = promotable(state)?.clone();
    state.predecessor = Some(Predecessor { cluster_id, urls, revision, was_forced });
    state.following = None;
    state.promotions += 1;
    Ok(())
}
