//! Shared setup of all rounds.

use std::{path::Path, time::Duration};

use rand::RngExt;
use rand_chacha::ChaCha8Rng;

use crate::{
    Failure, Figures, Result,
    faults::disk::FaultyDisk,
    process::{Endpoint, Group, Member},
};

/// Maximum time for a member to notice a fault, under load.
pub(super) const END_LIMIT: Duration = Duration::from_secs(20);

/// The program, the figures and the random generator of a round.
pub(super) struct Bench<'a> {
    pub binary: &'a Path,
    pub figures: &'a Figures,
    pub dice: ChaCha8Rng,
    /// Maximum number of write sites that a round tries.
    pub sites: u64,
}

impl Bench<'_> {
    /// Returns a group, not started, that takes snapshots often.
    pub(super) fn group(&self, size: u64) -> Result<Group> {
        let mut group = Group::on_loopback(self.binary, size)?;
        group.set("--snapshot-count", "50");
        Ok(group)
    }

    /// Returns a faulty disk for each member, by position.
    pub(super) fn faulty(&self, group: &mut Group) -> Result<Vec<FaultyDisk>> {
        let dir = group.dir().to_owned();
        group.members_mut().iter_mut().map(|member| FaultyDisk::new(member, &dir)).collect()
    }

    /// Returns the leader or a follower, with equal probability.
    pub(super) async fn any_role(&mut self, group: &Group) -> Result<u64> {
        let leader = group.leader().await?;
        let others: Vec<u64> = group.ids().into_iter().filter(|id| *id != leader).collect();
        if others.is_empty() || self.dice.random() {
            return Ok(leader);
        }
        Ok(others[self.dice.random_range(0..others.len())])
    }
}

/// Adds a member without data to a running cluster. It is not part of the group until it is
/// adopted.
pub(super) async fn add_member(bench: &Bench<'_>, group: &Group, id: u64) -> Result<Member> {
    let mut member = group.add_member(bench.binary, id).await?;
    member.set("--snapshot-count", "50");
    Ok(member)
}

/// Replaces a damaged member, which must be down, by a new one. Afterwards all members of the group
/// are healthy.
pub(super) async fn replace(bench: &Bench<'_>, group: &mut Group, id: u64) -> Result<()> {
    group.member_mut(id)?.wipe()?;
    group.dismiss(id);
    group.remove_member(id).await?;
    let new = group.ids().into_iter().max().unwrap_or_default().max(id) + 1;
    let mut member = add_member(bench, group, new).await?;
    member.start()?;
    member.wait_ready().await?;
    group.adopt(member);
    bench.figures.count("members replaced", 1);
    Ok(())
}

/// Returns the HTTP client of a member.
pub(super) fn endpoint(group: &Group, id: u64) -> Result<Endpoint> {
    Ok(group.member(id)?.endpoint().clone())
}

/// Returns the disk of a member, which must be one of the initial members.
pub(super) fn disk(disks: &[FaultyDisk], id: u64) -> Result<&FaultyDisk> {
    let at = usize::try_from(id).ok().and_then(|id| disks.get(id.checked_sub(1)?));
    at.ok_or_else(|| Failure::failed(format!("member {id} has no faulty disk")))
}
