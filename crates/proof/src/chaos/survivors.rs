//! Checks that *every* member that a fault has spared takes writes and keep-alives again while the
//! fault lasts. The load alone cannot show that, because its clients turn to another member.

use std::{sync::Arc, time::Duration};

use metastore_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, lease_client::LeaseClient,
};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};
use tokio_stream::once;

use super::round::RECOVERY_LIMIT;
use crate::{
    Figures, Result,
    load::{Prober, Target},
    process::{POLL, eventually, within},
};

/// Name of the counter of members that have passed the check.
pub const CHECKED: &str = "survivors served in time";

/// Number of writes and keep-alives that each survivor must take. One would not do, because the
/// first write to a new leader bypasses the queue for batches.
const PROBES: usize = 3;

/// Maximum time for a survivor to take them once all follow the same leader.
/// A follower gets twice the leader's time on top, which shows how busy the machine is.
const SERVICE_LIMIT: Duration = Duration::from_millis(1_200);

/// Number of writes that each survivor gets right after the fault, and the pause between them. They
/// occupy all of its calls to a leader that has fallen silent.
const EARLY_WRITES: u32 = 6;
const EARLY_PAUSE: Duration = Duration::from_millis(40);

/// The lease that the checks renew. It has no keys, and outlasts every round.
const LEASE: LeaseGrantRequest = LeaseGrantRequest { id: 1, ttl: 3_600 };

/// Maximum time for one call about the lease.
const LEASE_LIMIT: Duration = Duration::from_secs(4);

/// Members that run, and between which the network is intact.
pub struct Survivors {
    /// Description of the fault, for violations.
    pub fault: String,
    pub members: Vec<Target>,
    pub cluster_size: usize,
    pub prober: Prober,
    pub figures: Arc<Figures>,
}

impl Survivors {
    /// Records a violation unless all survivors serve in time. Checks nothing if the fault has hit
    /// nobody, or has left no quorum.
    pub async fn check(&self) -> Result<()> {
        if self.members.len() == self.cluster_size || 2 * self.members.len() <= self.cluster_size {
            return Ok(());
        }
        let mut early_writes = JoinSet::new();
        for _ in 0..EARLY_WRITES {
            for &member in &self.members {
                let prober = self.prober.clone();
                early_writes.spawn(async move { prober.write(&member).await });
            }
            sleep(EARLY_PAUSE).await;
        }
        self.judge().await?;
        // Every write must be recorded, because it may take effect.
        early_writes.join_all().await.into_iter().try_for_each(|written| written.map(drop))
    }

    async fn judge(&self) -> Result<()> {
        let fault = &self.fault;
        let deadline = Instant::now() + RECOVERY_LIMIT;
        while Instant::now() < deadline {
            let elected = within(RECOVERY_LIMIT, "a leader", async || self.common_leader().await);
            let Ok((leader, term)) = elected.await else { break };
            let times = self.times_to_serve().await?;
            let on_leader = times.iter().find(|(id, _)| *id == leader).map(|(_, took)| *took);
            // A stalled machine excuses any delay, and so does another election below. The check is
            // then repeated.
            let Some(on_leader) = on_leader.filter(|took| *took <= SERVICE_LIMIT) else { continue };
            let limit = SERVICE_LIMIT + 2 * on_leader;
            let late: Vec<_> = times.iter().filter(|(_, took)| *took > limit).collect();
            if late.is_empty() {
                self.figures.count(CHECKED, times.len() as u64);
                return Ok(());
            }
            if self.common_leader().await == Some((leader, term)) {
                self.figures.violation(format!(
                    "during {fault}, member {leader} led and served, but these members took more \
                     than {limit:?} for {PROBES} writes and keep-alives: {late:?}"
                ));
                return Ok(());
            }
        }
        let why = format!("during {fault}, a quorum did not serve for {RECOVERY_LIMIT:?}");
        self.figures.violation(why);
        Ok(())
    }

    /// Returns the leader and its term, if all survivors follow the same one among them.
    async fn common_leader(&self) -> Option<(u64, u64)> {
        let mut common = None;
        let mut leader = None;
        for member in &self.members {
            let status = member.endpoint().ok()?.status().await?;
            let followed = (status["leader_id"].as_u64()?, status["term"].as_u64()?);
            if *common.get_or_insert(followed) != followed {
                return None;
            }
            // A member that has healed itself has another id in the cluster than here.
            leader = leader.or((status["id"] == followed.0).then_some(member.id));
        }
        Some((leader?, common?.1))
    }

    /// Returns the id of each survivor, and its time for all [`PROBES`].
    async fn times_to_serve(&self) -> Result<Vec<(u64, Duration)>> {
        let start = Instant::now();
        let mut probes = JoinSet::new();
        for member in self.members.iter().copied() {
            let prober = self.prober.clone();
            probes.spawn(async move {
                for _ in 0..PROBES {
                    if !serves_within(&prober, &member, RECOVERY_LIMIT).await? {
                        break;
                    }
                }
                Ok((member.id, start.elapsed()))
            });
        }
        probes.join_all().await.into_iter().collect()
    }
}

/// Tries until a member has taken a write and a keep-alive. Returns false after `limit`.
pub async fn serves_within(prober: &Prober, member: &Target, limit: Duration) -> Result<bool> {
    let deadline = Instant::now() + limit;
    while Instant::now() < deadline {
        if prober.write(member).await? && renews_lease(member).await? {
            return Ok(true);
        }
        sleep(POLL).await;
    }
    Ok(false)
}

async fn renews_lease(member: &Target) -> Result<bool> {
    let mut leases = LeaseClient::new(member.channel()?);
    let renewal = async {
        let requests = once(LeaseKeepAliveRequest { id: LEASE.id });
        leases.lease_keep_alive(requests).await?.into_inner().message().await
    };
    Ok(matches!(timeout(LEASE_LIMIT, renewal).await, Ok(Ok(Some(answer))) if answer.ttl > 0))
}

/// Grants the lease that the checks renew.
pub async fn grant_lease(member: &Target) -> Result<()> {
    let mut leases = LeaseClient::new(member.channel()?);
    eventually("a lease is granted", async || {
        // The renewal shows the effect of an attempt whose answer was lost, too.
        let _outcome = timeout(LEASE_LIMIT, leases.lease_grant(LEASE)).await;
        renews_lease(member).await.ok()?.then_some(())
    })
    .await
}
