//! The steps of a planned promotion. Each can be repeated, by any leader, but no fence is raised twice.

use std::time::Duration;

use sha2::{Digest as _, Sha256};

use super::{Cluster, Kind, Link, Source, Standby, Trouble, Worked, upkeep::Leases};
use crate::proto::{
    Advance, Fence, Promotion, Replication, Successor, promotion::Step, replicate::Change,
};

/// Time in which the standby must reach the source's present revision before the source is fenced.
const MAX_LAG: Duration = Duration::from_millis(500);

/// Number of times that the check waits for such a lag.
const MAX_LAG_TRIES: usize = 60;

/// Interval at which a fenced etcd is checked.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Bits of a fence's ID that hold the number of the attempt. The others identify the standby.
const ATTEMPT_MASK: u64 = (1 << 24) - 1;

/// Reason of an abort at a source that lacks the fence.
const NO_FENCE: &str =
    "the source has no fence: somebody has lifted it, or the request for it was lost";

impl<S: Source, C: Cluster> Standby<S, C> {
    /// Takes the next step of the promotion.
    pub(super) async fn promote(
        &self,
        state: &Replication,
        link: &mut Option<S::Link>,
    ) -> Worked<()> {
        let attempt = state.attempts;
        let promotion = self.following()?.promotion.unwrap_or_default();
        let step = promotion.step();
        let next = match step {
            // A promotion that went on by itself hours later would surprise everybody.
            Step::Checking => match self.check(link).await {
                Err(Trouble::Passing(reason)) => {
                    *link = None;
                    return self.abort(attempt, reason).await;
                }
                checked => {
                    self.checked_attempt.set(Some(attempt));
                    Some(checked?)
                }
            },
            Step::Fencing => self.fence(self.link(link).await?, attempt, promotion).await?,
            Step::Draining => self.drain(self.link(link).await?, attempt, promotion).await?,
            // The source has taken writes, so somebody has lifted the fence.
            Step::Stopping if self.cluster.view().revision()? != promotion.revision => {
                Some(at(Step::Fencing, promotion))
            }
            Step::Stopping if promotion.is_source_stopped => Some(at(Step::Promoted, promotion)),
            Step::Stopping if promotion.hands_over => {
                Some(self.hand_over(self.link(link).await?, attempt, promotion).await?)
            }
            Step::Stopping => self.await_stop(link, attempt, promotion).await,
            Step::Aborting => {
                self.lift_fences(self.link(link).await?, attempt).await?;
                Some(Promotion::default())
            }
            Step::None | Step::Promoted => None,
        };
        let Some(next) = next else { return Ok(()) };
        let advance = Advance { attempt, promotion: Some(next), reason: String::new() };
        match self.cluster.propose(self.following()?.source_id, Change::Advance(advance)).await {
            // The operator has aborted the promotion meanwhile, which is no problem to report.
            Err(Trouble::Passing(_)) if self.cluster.replication().step() != step => Ok(()),
            proposed => proposed,
        }
    }

    async fn abort(&self, attempt: u64, reason: String) -> Worked<()> {
        let promotion = Some(at(Step::Aborting, Promotion::default()));
        // The command that would show the reason may have ended.
        self.cluster.warn(&format!("aborting the promotion: {reason}"));
        let advance = Advance { attempt, promotion, reason };
        self.cluster.propose(self.following()?.source_id, Change::Advance(advance)).await
    }

    /// Does everything that reads all data while the source still takes writes.
    async fn check(&self, link: &mut Option<S::Link>) -> Worked<Promotion> {
        let (new_link, source) = self.connect().await?;
        let link = &*link.insert(new_link);
        if source.cluster_id != self.following()?.source_id {
            return Err("the source has just changed; try again".into());
        }
        if let Some(other) = self.foreign_fence(&link.fences().await?) {
            return Err(other.into());
        }
        let comparison = self.compare(link, &source).await?;
        if !comparison.is_equal {
            let revision = comparison.revision;
            return Err(format!("the keys differ from the source's at revision {revision}").into());
        }
        self.sync_users(link, !link.has_auth_revision()).await?;
        self.sync_leases(link, Leases::All).await?;
        let hands_over = source.kind == Kind::Metastore;
        let peer_urls = if hands_over { Vec::new() } else { link.reachable_peer_urls().await? };
        self.reached_peer_urls.replace(peer_urls.clone());
        for _ in 0..MAX_LAG_TRIES {
            let revision = link.describe().await?.revision;
            if self.cluster.wait(MAX_LAG, |_, own| own >= revision).await {
                let promotion = Promotion { hands_over, peer_urls, ..Promotion::default() };
                return Ok(at(Step::Fencing, promotion));
            }
        }
        Err("the standby does not keep up with the source".into())
    }

    /// Raises the fence or checks that it is still there, and reads the last revision behind it.
    async fn fence(
        &self,
        link: &S::Link,
        attempt: u64,
        promotion: Promotion,
    ) -> Worked<Option<Promotion>> {
        // A fence is asked for once, by the leader that has made the check. Nobody else can tell a request
        // that was lost from a fence that an operator has lifted to let the source serve again.
        let is_due = self.checked_attempt.take() == Some(attempt) || mutant!(RaiseFenceAgain);
        let mut why_missing = NO_FENCE.to_owned();
        if is_due && (!mutant!(PromoteBeforeFence) || promotion.hands_over) {
            let promotions = self.cluster.replication().promotions;
            match link.raise_fence(Fence { id: self.fence_id(attempt), promotions }).await {
                // Only the answer may have been lost.
                Err(Trouble::Passing(why)) => {
                    why_missing = format!("cannot raise the fence: {why}")
                }
                raised => raised?,
            }
        }
        let fences = link.fences().await?;
        let missing = (!self.is_fenced(&fences, attempt, &promotion)).then_some(why_missing);
        if let Some(reason) = self.foreign_fence(&fences).or(missing) {
            self.abort(attempt, reason).await?;
            return Ok(None);
        }
        if !link.obeys_fences().await? {
            let reason = "etcd takes writes despite its fence, as it does after a change of its \
                NOSPACE alarm; do not stop it";
            self.abort(attempt, reason.to_owned()).await?;
            return Ok(None);
        }
        let revision = link.describe().await?.revision;
        Ok(Some(at(Step::Draining, Promotion { revision, ..promotion })))
    }

    /// Waits for the last revision, and settles what no watch shows.
    async fn drain(
        &self,
        link: &S::Link,
        attempt: u64,
        promotion: Promotion,
    ) -> Worked<Option<Promotion>> {
        if !self.cluster.wait(MAX_LAG, |_, own| own >= promotion.revision).await {
            return Ok(None);
        }
        self.sync_leases(link, Leases::AllIfFew).await?;
        // Even during a comparison: after the roles have swapped, none would succeed otherwise.
        self.compact(link, link.compacted(self.cluster.view().compacted()?).await?).await?;
        self.sync_users(link, false).await?;
        let holds = self.fence_holds(link, attempt, &promotion).await?;
        Ok(Some(at(if holds { Step::Stopping } else { Step::Fencing }, promotion)))
    }

    /// Makes a metastore stop serving. It refuses that unless the fence has held.
    async fn hand_over(
        &self,
        link: &S::Link,
        attempt: u64,
        promotion: Promotion,
    ) -> Worked<Promotion> {
        let successor = Successor {
            cluster_id: self.cluster.id(),
            urls: self.cluster.client_urls(),
            revision: promotion.revision,
            fence: self.fence_id(attempt),
        };
        match link.hand_over(successor).await {
            Ok(()) => Ok(at(Step::Promoted, promotion)),
            Err(trouble) if self.fence_holds(link, attempt, &promotion).await? => Err(trouble),
            Err(_) => Ok(at(Step::Fencing, promotion)),
        }
    }

    /// Checks once whether the operator has stopped the etcd, or has disarmed its alarm.
    async fn await_stop(
        &self,
        link: &mut Option<S::Link>,
        attempt: u64,
        promotion: Promotion,
    ) -> Option<Promotion> {
        let is_reached = *self.reached_peer_urls.borrow() == promotion.peer_urls;
        if !is_reached && !promotion.peer_urls.is_empty() {
            // A former leader has reached them.
            let reached = async { self.link(link).await?.reachable_peer_urls().await };
            let peer_urls = reached.await.unwrap_or_default();
            self.reached_peer_urls.replace(peer_urls.clone());
            return Some(Promotion { peer_urls, ..promotion });
        }
        let probe = async {
            let link = self.link(link).await?;
            let holds = self.fence_holds(link, attempt, &promotion).await?;
            // etcd changes users despite the fence.
            if holds { self.sync_users(link, false).await.map(|()| true) } else { Ok(false) }
        };
        match probe.await {
            Ok(true) => {}
            Ok(false) => return Some(at(Step::Fencing, promotion)),
            // Silence proves nothing: an etcd behind a broken link still serves its clients.
            Err(_) => {
                *link = None;
                let urls = &promotion.peer_urls;
                if !urls.is_empty() && self.source.is_stopped(urls).await {
                    let age = self.fence_seen_at.get().map(|seen| self.cluster.elapsed() - seen);
                    let is_recent = age.is_some_and(|age| age <= self.options.max_fence_age);
                    return Some(match is_recent || mutant!(TrustUnseenFence) {
                        true => at(Step::Promoted, promotion),
                        // Without peer URLs, the operator has to confirm the stop.
                        false => Promotion { peer_urls: Vec::new(), ..promotion },
                    });
                }
            }
        }
        self.pause(STOP_POLL_INTERVAL).await;
        None
    }

    /// Returns whether the fence is still raised, and the source has not changed behind it.
    async fn fence_holds(&self, link: &S::Link, attempt: u64, at: &Promotion) -> Worked<bool> {
        let asked_at = self.cluster.elapsed();
        let is_raised = self.is_fenced(&link.fences().await?, attempt, at);
        let is_obeyed = link.obeys_fences().await?;
        let is_unchanged = link.describe().await?.revision == at.revision;
        let holds = is_raised && is_obeyed && is_unchanged;
        self.fence_seen_at.set(holds.then_some(asked_at));
        Ok(holds)
    }

    /// Returns whether the fence of an attempt is among those of the source.
    fn is_fenced(&self, fences: &[u64], attempt: u64, at: &Promotion) -> bool {
        fences.contains(&self.fence_id(attempt)) || mutant!(PromoteBeforeFence) && !at.hands_over
    }

    /// Lifts this standby's fences up to an attempt that was aborted.
    pub(super) async fn lift_fences(&self, link: &S::Link, last_attempt: u64) -> Worked<()> {
        let aborted = self.fence_id(0)..=self.fence_id(last_attempt);
        for fence in link.fences().await?.into_iter().filter(|fence| aborted.contains(fence)) {
            link.lift_fence(fence).await?;
        }
        Ok(())
    }

    /// Returns the reason to abort, if one of these fences is not this standby's.
    fn foreign_fence(&self, fences: &[u64]) -> Option<String> {
        let fence = fences.iter().find(|fence| *fence & !ATTEMPT_MASK != self.fence_id(0))?;
        Some(format!(
            "the source has the fence or CORRUPT alarm {fence:x}, of another standby or of a \
             damaged member"
        ))
    }

    /// Returns the ID of the fence of one attempt. Cluster IDs may differ in their low bits alone.
    fn fence_id(&self, attempt: u64) -> u64 {
        let [a, b, c, d, e, ..]: [u8; 32] = Sha256::digest(self.cluster.id().to_be_bytes()).into();
        u64::from_be_bytes([a, b, c, d, e, 0, 0, 0]) | attempt.min(ATTEMPT_MASK)
    }
}

fn at(step: Step, promotion: Promotion) -> Promotion {
    Promotion { step: step.into(), ..promotion }
}
