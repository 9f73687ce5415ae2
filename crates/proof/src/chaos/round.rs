//! A single round of faults.

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use rand::SeedableRng as _;
use rand_chacha::ChaCha8Rng;
use tokio::time::sleep;

use super::{
    DAMAGES, Run, WIPES,
    survivors::{self, Survivors},
};
use crate::{
    Result,
    faults::{
        damage::{Victim, flip},
        delay::DelayProxy,
        network::{Broken, CLIENTS, PEER_PORT, address, proxy_port},
    },
    load::{Dice, Load},
    process::within,
};

/// Network fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Break {
    /// No fault.
    Nothing,
    /// A member is partitioned from the others.
    Isolate,
    /// The leader is partitioned from the others.
    IsolateLeader,
    /// One-way partition: a member can send but not receive, or the reverse.
    OneWay,
    /// Each member reaches a majority, but no two members the same one.
    Ring,
    /// A member is partitioned from all others and from the clients.
    Vanish,
    /// 1 to 50 % of all packets between members are lost.
    Loss,
    /// 1 to 50 % of all packets are lost, also between clients and members.
    LossForAll,
    /// Connections between members are slow.
    Delay,
}

/// Process fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Hit {
    Kill,
    KillLeader,
    KillAll,
    Pause,
    PauseLeader,
    /// SIGTERM, after which the process must end.
    Stop,
    /// A kill, and the loss of the member's disk.
    Wipe,
    /// A kill, and flipped bits in files that every start reads.
    Damage,
}

/// Draws faults at random, so that no kind repeats before every other kind has occurred.
#[derive(Debug, Default)]
pub struct Decks {
    breaks: Vec<Break>,
    hits: Vec<Hit>,
}

/// A network fault and a process fault.
#[derive(Debug, Clone, Copy)]
pub struct Round {
    of_network: Break,
    of_processes: Hit,
}

impl Round {
    /// Rounds that a short run may never draw. In the first, the leader falls silent, as when its
    /// machine dies.
    pub const FIRST: [Self; 3] = [
        Self { of_network: Break::Nothing, of_processes: Hit::PauseLeader },
        Self { of_network: Break::IsolateLeader, of_processes: Hit::Wipe },
        Self { of_network: Break::Nothing, of_processes: Hit::Damage },
    ];
}

impl Decks {
    /// Returns the next round.
    pub fn draw(&mut self, dice: &mut Dice) -> Round {
        if self.breaks.is_empty() {
            self.breaks = vec![
                Break::Nothing,
                Break::Isolate,
                Break::IsolateLeader,
                Break::OneWay,
                Break::Ring,
                Break::Vanish,
                Break::Loss,
                Break::LossForAll,
                Break::Delay,
            ];
            dice.shuffle(&mut self.breaks);
        }
        if self.hits.is_empty() {
            self.hits = vec![
                Hit::Kill,
                Hit::KillLeader,
                Hit::KillAll,
                Hit::Pause,
                Hit::PauseLeader,
                Hit::Stop,
                Hit::Wipe,
                Hit::Damage,
            ];
            dice.shuffle(&mut self.hits);
        }
        Round {
            of_network: self.breaks.pop().unwrap_or(Break::Nothing),
            of_processes: self.hits.pop().unwrap_or(Hit::Kill),
        }
    }
}

/// Maximum time from the end of all faults until every member acknowledges writes. Most of it is
/// for busy machines.
pub(super) const RECOVERY_LIMIT: Duration = Duration::from_secs(30);

/// Maximum time for a member to stop, which is documented.
const STOP_LIMIT: Duration = Duration::from_secs(5);

/// Maximum pause of a process.
const MAX_PAUSE_MS: u64 = 30_000;

const MIN_PAUSE_MS: u64 = 1_000;

const LONGEST_PAUSE_OF_A_MINUTE_MS: u64 = 10_000;

impl Run<'_> {
    /// Injects the faults, ends them, and waits until all members acknowledge writes.
    pub(super) async fn round(&mut self, round: Round, load: &Load) -> Result<()> {
        let former_ids = self.voter_ids().await?;
        let (broken, spared) = self.broken(round.of_network).await;
        let proxies = self.start_proxies(&broken).await?;
        self.network.set(&broken)?;
        let mut survivors = Survivors {
            fault: format!("{round:?}"),
            members: self.targets.iter().filter(|it| spared.contains(&it.id)).copied().collect(),
            cluster_size: self.targets.len(),
            prober: load.prober().clone(),
            figures: Arc::clone(self.figures),
        };
        self.endure(&survivors, 500, 2_000).await?;
        self.hit(round.of_processes, &mut survivors).await?;
        self.network.set(&Broken::default())?;
        drop(proxies);
        self.check_running()?;
        self.group.spawn_all()?;
        self.recover(round, load).await?;
        let ids = self.voter_ids().await?;
        let replaced = ids.difference(&former_ids).count() as u64;
        match round.of_processes {
            Hit::Wipe => self.figures.count(WIPES, replaced),
            Hit::Damage => self.figures.count(DAMAGES, replaced),
            _ if replaced > 0 => {
                self.figures.violation(format!("{round:?} has replaced a member with sound data"));
            }
            _ => {}
        }
        Ok(())
    }

    /// Waits until every member is a voter and ready. Returns their ids, which change as they heal.
    async fn voter_ids(&self) -> Result<BTreeSet<u64>> {
        within(RECOVERY_LIMIT, "every member votes", async || {
            let mut ids = BTreeSet::new();
            for endpoint in self.group.endpoints() {
                endpoint.is_ready().await.then_some(())?;
                ids.insert(endpoint.status().await?["id"].as_u64()?);
            }
            Some(ids)
        })
        .await
    }

    /// Destroys the data of a member that is down, if the fault does that.
    fn destroy(&mut self, hit: Hit, id: u64) -> Result<()> {
        let member = self.group.member_mut(id)?;
        if hit == Hit::Wipe {
            member.wipe()?;
        } else if hit == Hit::Damage {
            // A member keeps copies with a damaged log, and waits for an operator once it has three.
            for entry in std::fs::read_dir(member.data())? {
                let entry = entry?;
                if entry.file_name().to_string_lossy().starts_with("replaced-") {
                    std::fs::remove_dir_all(entry.path())?;
                }
            }
            let mut dice = ChaCha8Rng::seed_from_u64(self.dice.number());
            let victims = [Victim::Manifest, Victim::Current, Victim::RaftWal];
            flip(&member.data(), self.dice.pick(&victims).unwrap_or(Victim::Current), &mut dice)?;
            // A bit in the manifest's last record, or in a log that is flushed, may do no harm.
            flip(&member.data(), Victim::Current, &mut dice)?;
        }
        Ok(())
    }

    async fn wait(&mut self, least_ms: u64, most_ms: u64) {
        sleep(Duration::from_millis(self.dice.between(least_ms, most_ms))).await;
    }

    /// Lets a fault last for a random time, and at least until its survivors are checked.
    async fn endure(&mut self, survivors: &Survivors, least_ms: u64, most_ms: u64) -> Result<()> {
        tokio::join!(survivors.check(), self.wait(least_ms, most_ms)).0
    }

    fn any_member(&mut self) -> u64 {
        self.dice.between(1, self.options.members)
    }

    /// Returns the leader, or a random member when none reports itself as leader.
    async fn leader(&mut self) -> u64 {
        // Drawn in any case, so that later random numbers do not depend on whether there is a
        // leader.
        let any = self.any_member();
        self.group.current_leader().await.unwrap_or(any)
    }

    /// Returns the fault, and the members between which it leaves all links intact.
    async fn broken(&mut self, what: Break) -> (Broken, Vec<u64>) {
        let mut broken = Broken::default();
        let mut spared = Vec::new();
        let members: Vec<u64> = (1..=self.options.members).collect();
        let links: Vec<(u64, u64)> = members
            .iter()
            .flat_map(|from| members.iter().map(|to| (*from, *to)))
            .filter(|(from, to)| from != to)
            .collect();
        let counter = match what {
            Break::Nothing => return (broken, members),
            Break::Isolate | Break::IsolateLeader | Break::Vanish => {
                let alone = match what {
                    Break::IsolateLeader => self.leader().await,
                    _ => self.any_member(),
                };
                links.iter().filter(|(from, _)| *from == alone).for_each(|(_, to)| {
                    broken.part(alone, *to);
                });
                spared.extend(members.iter().filter(|id| **id != alone));
                if what == Break::Vanish {
                    broken.part(alone, CLIENTS);
                }
                "partitions"
            }
            Break::OneWay => {
                let one = self.any_member();
                let hears = self.dice.percent(50);
                let cut = |(from, to): &&(u64, u64)| if hears { *from == one } else { *to == one };
                broken.cut = links.iter().filter(cut).copied().collect();
                spared.extend(members.iter().filter(|id| **id != one));
                "partitions"
            }
            Break::Ring => {
                broken.cut = ring(&members, &links);
                "partitions"
            }
            Break::Loss | Break::LossForAll => {
                let percent = self.dice.between(1, 50);
                broken.lossy = links.iter().map(|link| (*link, percent)).collect();
                if what == Break::LossForAll {
                    for member in &members {
                        broken.lossy.insert((CLIENTS, *member), percent);
                        broken.lossy.insert((*member, CLIENTS), percent);
                    }
                }
                "lossy networks"
            }
            Break::Delay => {
                broken.slow = links.into_iter().collect();
                "slow networks"
            }
        };
        self.figures.count(counter, 1);
        (broken, spared)
    }

    /// Starts a proxy for each slow link, each with its own delay.
    async fn start_proxies(&mut self, broken: &Broken) -> Result<Vec<DelayProxy>> {
        let mut proxies = Vec::new();
        for (from, to) in &broken.slow {
            let delay = Duration::from_millis(self.dice.between(5, 150));
            let listen = SocketAddr::new(address(CLIENTS).into(), proxy_port(*from, *to));
            let target = SocketAddr::new(address(*to).into(), PEER_PORT);
            proxies.push(DelayProxy::start(listen, target, delay).await?);
        }
        Ok(proxies)
    }

    async fn hit(&mut self, hit: Hit, survivors: &mut Survivors) -> Result<()> {
        let victims = match hit {
            Hit::Kill | Hit::Pause | Hit::Stop | Hit::Wipe | Hit::Damage => vec![self.any_member()],
            Hit::KillLeader | Hit::PauseLeader => vec![self.leader().await],
            Hit::KillAll => self.group.ids(),
        };
        survivors.members.retain(|member| !victims.contains(&member.id));
        if matches!(hit, Hit::Pause | Hit::PauseLeader) {
            return self.pause(&victims, survivors).await;
        }
        self.check_running()?;
        for id in &victims {
            if hit == Hit::Stop {
                self.stop(*id).await?;
            } else {
                self.group.member_mut(*id)?.kill();
                self.figures.count("kills", 1);
                self.destroy(hit, *id)?;
            }
        }
        self.endure(survivors, 0, 3_000).await?;
        // Sometimes the member restarts while the network fault still lasts.
        if self.dice.percent(50) {
            self.group.spawn_all()?;
            self.wait(500, 2_000).await;
        }
        Ok(())
    }

    async fn pause(&mut self, victims: &[u64], survivors: &Survivors) -> Result<()> {
        for id in victims {
            self.group.member_mut(*id)?.pause()?;
            self.figures.count("pauses", 1);
        }
        // Short pauses are more frequent than long ones, and none takes up a whole short run.
        let longest = MAX_PAUSE_MS.min(self.options.minutes * LONGEST_PAUSE_OF_A_MINUTE_MS);
        let longest = self.dice.between(MIN_PAUSE_MS, longest);
        self.endure(survivors, MIN_PAUSE_MS, longest).await?;
        for id in victims {
            self.group.member_mut(*id)?.resume()?;
        }
        Ok(())
    }

    async fn stop(&mut self, id: u64) -> Result<()> {
        let member = self.group.member_mut(id)?;
        let stopped = member.stop(STOP_LIMIT).await;
        self.figures.count("stops", 1);
        if !matches!(stopped, Ok(Some(0))) {
            let log = member.log_tail();
            self.figures.violation(format!("member {id} was told to stop: {stopped:?}:\n{log}"));
            member.kill();
        }
        Ok(())
    }

    /// Records a violation for each member that exited by itself; the others continue.
    fn check_running(&mut self) -> Result<()> {
        for member in self.group.members_mut() {
            if let Some(status) = member.ended()? {
                let (id, log) = (member.id, member.log_tail());
                self.figures.violation(format!("member {id} ended by itself ({status}):\n{log}"));
            }
        }
        Ok(())
    }

    /// Waits until every member acknowledges a write and a keep-alive.
    async fn recover(&mut self, round: Round, load: &Load) -> Result<()> {
        let start = Instant::now();
        for target in self.targets.clone() {
            let served = survivors::serves_within(load.prober(), &target, RECOVERY_LIMIT).await?;
            if !served || start.elapsed() > RECOVERY_LIMIT {
                let (id, took) = (target.id, start.elapsed());
                let log = self.group.member(id)?.log_tail();
                self.figures.violation(format!(
                    "{took:?} after {round:?} had ended, member {id} takes no write or no keep-alive:\n{log}"
                ));
                break;
            }
        }
        self.check_running()?;
        self.group.spawn_all()?;
        self.recoveries.push(start.elapsed());
        Ok(())
    }
}

/// Returns the links to cut so that each member reaches only its neighbours in a ring, which form a
/// majority with it. In a ring of three this cuts no link, so one is cut anyway.
fn ring(members: &[u64], links: &[(u64, u64)]) -> BTreeSet<(u64, u64)> {
    let count = members.len() as u64;
    let reach = (count / 2).div_ceil(2);
    let far = |(from, to): &&(u64, u64)| {
        let distance = from.abs_diff(*to);
        distance.min(count - distance) > reach
    };
    let cut: BTreeSet<(u64, u64)> = links.iter().filter(far).copied().collect();
    if cut.is_empty() { [(1, 2), (2, 1)].into() } else { cut }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_kind_of_fault_repeats_before_all_have_occurred() {
        let mut dice = Dice::new(1, 1);
        let mut decks = Decks::default();
        let rounds: Vec<Round> = (0..9).map(|_| decks.draw(&mut dice)).collect();
        let breaks: BTreeSet<String> =
            rounds.iter().map(|round| format!("{:?}", round.of_network)).collect();
        assert_eq!(breaks.len(), 9);
        let hits: BTreeSet<String> =
            rounds.iter().take(8).map(|round| format!("{:?}", round.of_processes)).collect();
        assert_eq!(hits.len(), 8);
    }

    #[test]
    fn ring_partition_leaves_each_member_a_majority() {
        for count in [3_u64, 5, 7, 9] {
            let members: Vec<u64> = (1..=count).collect();
            let links: Vec<(u64, u64)> = members
                .iter()
                .flat_map(|from| members.iter().map(|to| (*from, *to)))
                .filter(|(from, to)| from != to)
                .collect();
            let cut = ring(&members, &links);
            assert!(!cut.is_empty());
            for member in members {
                let lost = cut.iter().filter(|(from, _)| *from == member).count() as u64;
                assert!(count - lost > count / 2, "{member} of {count}: {cut:?}");
                assert!(cut.iter().all(|(from, to)| cut.contains(&(*to, *from))));
            }
        }
    }
}
