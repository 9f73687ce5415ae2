//! `--strict-reconfig-check`: etcd's conditions for adding and removing a member.
//!
//! Operators for etcd rely on these refusals to pace a series of changes. Members that were added as
//! voters count as voters here, even before they have caught up.

use std::time::Duration;

use crate::{api::etcd::status::Error, node::Handle, proto::HEALTH_INTERVAL};

/// Voter as this member sees it.
struct Voter {
    id: u64,
    has_started: bool,
    connected_for: Option<Duration>,
}

/// Returns the voters, or `None` if the check is off.
fn voters(handle: &Handle) -> Option<Vec<Voter>> {
    handle.etcd_member().filter(|own| own.strict_reconfig_check)?;
    let (members, own) = (handle.members(), handle.leadership().member_id);
    let voters = members.members.iter().filter(|member| !member.stays_learner());
    let voters = voters.map(|member| Voter {
        id: member.id,
        has_started: member.incarnation != 0 || !member.name.is_empty(),
        connected_for: (member.id == own)
            .then_some(Duration::MAX)
            .or_else(|| handle.connected_for(member.id)),
    });
    Some(voters.collect())
}

/// Refuses an addition unless the present voters are a quorum even with one more.
pub(super) fn check_add(handle: &Handle, is_learner: bool) -> Result<(), Error> {
    // A cluster of one could never grow otherwise.
    let Some(voters) = voters(handle).filter(|voters| voters.len() > 1) else { return Ok(()) };
    let needed = quorum(voters.len() + 1);
    if !is_learner && started(&voters) < needed {
        return Err(Error::NotEnoughStarted);
    }
    if healthy(&voters) < needed { Err(Error::Unhealthy) } else { Ok(()) }
}

/// Refuses the removal of a voter unless the others are a quorum.
pub(super) fn check_remove(handle: &Handle, id: u64) -> Result<(), Error> {
    let mut voters = voters(handle).unwrap_or_default();
    let Some(at) = voters.iter().position(|voter| voter.id == id) else { return Ok(()) };
    let removed = voters.remove(at);
    let needed = quorum(voters.len());
    if started(&voters) < needed {
        return Err(Error::NotEnoughStarted);
    }
    // The removal of a member that is down takes nothing away.
    let is_safe = removed.connected_for.is_none() || healthy(&voters) >= needed;
    if is_safe { Ok(()) } else { Err(Error::Unhealthy) }
}

fn quorum(voters: usize) -> usize {
    voters / 2 + 1
}

fn started(voters: &[Voter]) -> usize {
    voters.iter().filter(|voter| voter.has_started).count()
}

fn healthy(voters: &[Voter]) -> usize {
    voters.iter().filter(|voter| voter.connected_for >= Some(HEALTH_INTERVAL)).count()
}
