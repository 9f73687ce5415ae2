//! Random runs in which any node gets any earlier disk of its own back, and no witness refuses it.
//!
//! Writes are then lost, so the logs form a tree and not a line. But each node must stay on one branch:
//! it keeps what it has applied, mixes no branches, serves no read for a leader on another branch,
//! and can be told from the nodes there.

use std::collections::BTreeMap;

use metastore_core::{
    proto::{AddMember, BindIncarnation, Put, RemoveMember, command::Op},
    replica::{Event, Status},
};
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use super::{
    Answer,
    cluster::{Cluster, Disk, Which, incarnation},
};

const SEEDS: u64 = 60;

/// Number of faults in a run.
const STEPS: usize = 30;

/// Ticks after each fault. They are enough for an election.
const TICKS: usize = 25;

/// Entries between snapshots. So few make the nodes compare logs that they have truncated.
const SNAPSHOT_COUNT: u64 = 4;

/// Numbers of the applied writes, in the order of their revisions.
type Branch = Vec<u64>;

fn is_one_branch(one: &Branch, other: &Branch) -> bool {
    one.starts_with(other) || other.starts_with(one)
}

struct Run {
    cluster: Cluster,
    dice: ChaCha8Rng,
    ids: Vec<u64>,
    copies: BTreeMap<u64, Vec<Disk>>,
    /// Last seen branch of each node, since it last got a disk back.
    branches: BTreeMap<u64, Branch>,
    /// Write that comes before each write.
    parents: BTreeMap<u64, Option<u64>>,
    writes: u64,
    reads: u64,
    has_met_rival: bool,
}

impl Run {
    fn new(seed: u64) -> Answer<Self> {
        let nodes = 3 + 2 * (seed % 2);
        let mut cluster = Cluster::default();
        cluster.found(nodes, Some(SNAPSHOT_COUNT), None, None)?;
        let mut run = Self {
            cluster,
            dice: ChaCha8Rng::seed_from_u64(seed),
            ids: (1..=nodes).collect(),
            copies: BTreeMap::new(),
            branches: BTreeMap::new(),
            parents: BTreeMap::new(),
            writes: 0,
            reads: 0,
            has_met_rival: false,
        };
        run.restart_all()?;
        Ok(run)
    }

    /// Restarts every node, and keeps a copy of its disk.
    fn restart_all(&mut self) -> Answer {
        for id in self.ids.clone() {
            let disk = self.cluster.copy_disk(id)?;
            self.cluster.start_on(id, &disk, self.dice.random::<u32>().into())?;
            self.copies.entry(id).or_default().push(disk);
        }
        Ok(())
    }

    /// Gives these nodes their disks of one earlier moment back.
    fn put_back(&mut self, ids: &[u64]) -> Answer {
        let moment = self.dice.random_range(0..self.copies[&1].len());
        for id in ids {
            let nonce = self.dice.random::<u32>().into();
            self.cluster.start_on(*id, &self.copies[id][moment], nonce)?;
            self.branches.remove(id);
        }
        Ok(())
    }

    /// Makes a fault, and lets a random group of nodes run by itself.
    fn step(&mut self) -> Answer {
        let mut group = self.ids.clone();
        group.retain(|_| self.dice.random_ratio(3, 4));
        match self.dice.random_range(0..8) {
            0..2 => self.restart_all()?,
            2 => self.put_back(&group)?,
            _ => {}
        }
        self.read(&group)?;
        for _ in 0..TICKS {
            for id in &group {
                self.cluster.handle(*id, Event::Tick)?;
                if self.status(*id).role.leader_id == *id && self.dice.random_ratio(1, 10) {
                    self.writes += 1;
                    let put = Put { key: self.writes.to_string().into(), ..Put::default() };
                    self.cluster.propose(*id, "w", [Op::Put(put)])?;
                }
            }
            self.cluster.stabilize(&group)?;
            self.cluster.out.clear();
        }
        self.check()
    }

    /// Lets these nodes run by themselves, for long enough to elect a leader.
    fn run_alone(&mut self, group: &[u64]) -> Answer {
        for _ in 0..TICKS {
            group.iter().try_for_each(|id| self.cluster.handle(*id, Event::Tick))?;
            self.cluster.stabilize(group)?;
        }
        Ok(())
    }

    /// Lets each node read before it can notice that its leader has changed.
    fn read(&mut self, group: &[u64]) -> Answer {
        for id in group {
            self.cluster.read(*id, 1)?;
            self.cluster.stabilize(group)?;
            self.reads += 1;
            if self.cluster.out.contains(&format!("answer r{}: readable", self.reads)) {
                let leader = self.branch(self.status(*id).role.leader_id)?;
                assert_eq!(
                    self.branch(*id)?,
                    leader,
                    "node {id} reads another log than its leader's"
                );
            }
        }
        Ok(())
    }

    fn status(&self, id: u64) -> Status {
        self.cluster.inspect(id).expect("every node runs").0.status()
    }

    fn branch(&self, id: u64) -> Answer<Branch> {
        let view = self.cluster.inspect(id).expect("every node runs").1.view();
        let mut applied = BTreeMap::new();
        for write in 1..=self.writes {
            let record = view.get(write.to_string().as_bytes())?;
            applied.extend(record.map(|record| (record.mod_revision, write)));
        }
        Ok(applied.into_values().collect())
    }

    fn check(&mut self) -> Answer {
        for id in self.ids.clone() {
            let branch = self.branch(id)?;
            let parents = [None].into_iter().chain(branch.iter().copied().map(Some));
            for (write, parent) in branch.iter().zip(parents) {
                let known = *self.parents.entry(*write).or_insert(parent);
                assert_eq!(known, parent, "node {id} mixes two logs: {branch:?}");
            }
            let former = self.branches.insert(id, branch.clone()).unwrap_or_default();
            assert!(branch.starts_with(&former), "node {id} went from {former:?} to {branch:?}");
        }
        for (id, branch) in &self.branches {
            let status = self.status(*id);
            self.has_met_rival |= status.hears_rival;
            for (other, theirs) in &self.branches {
                let diverges = status.term_history.diverges_from(&self.status(*other).term_history);
                let is_parted = !is_one_branch(branch, theirs);
                assert!(diverges || !is_parted, "nodes {id} and {other} seem to have one log");
            }
        }
        Ok(())
    }
}

#[test]
fn every_node_stays_on_one_branch_whichever_disks_come_back() -> Answer {
    let mut with_rivals = 0;
    for seed in 0..SEEDS {
        println!("seed {seed}");
        let mut run = Run::new(seed)?;
        (0..STEPS).try_for_each(|_| run.step())?;
        with_rivals += u64::from(run.has_met_rival);
    }
    println!("rivals met in {with_rivals} of {SEEDS} runs");
    assert!(with_rivals > SEEDS / 2, "rivals met in only {with_rivals} runs");
    Ok(())
}

/// Raft would confirm the node's own commit index to such a leader, which takes that for its new entry.
#[test]
fn a_node_helps_no_leader_that_lacks_its_entries_to_a_first_commit() -> Answer {
    let mut run = Run::new(0)?;
    run.cluster.campaign(1)?;
    run.cluster.stabilize(&[])?;
    let copies = [run.cluster.copy_disk(1)?, run.cluster.copy_disk(2)?];
    let copied_commit = run.status(1).commit_index;
    run.cluster.propose(1, "w", [Op::Put(Put { key: "lost".into(), ..Put::default() })])?;
    run.cluster.stabilize(&[])?;
    assert!(run.status(3).commit_index > copied_commit);

    run.cluster.start_on(1, &copies[0], 7)?;
    run.cluster.start_on(2, &copies[1], 8)?;
    run.cluster.out.clear();
    run.cluster.campaign(1)?;
    // Node 2 grants the pre-vote and the vote, and then falls silent.
    for (from, to) in [(1, 2), (2, 1), (1, 2), (2, 1)] {
        run.cluster.persist(from, usize::MAX)?;
        let next = Which { kind: None, from: Some(from), to: Some(to), skip: 0, count: 1 };
        run.cluster.deliver(&next, false)?;
    }
    assert_eq!(run.status(1).role.leader_id, 1);
    run.cluster.stabilize(&[1, 3])?;
    assert_eq!(run.status(1).commit_index, copied_commit);
    assert!(run.status(3).hears_rival);
    Ok(())
}

#[test]
fn a_copy_from_before_the_first_snapshot_elects_nobody() -> Answer {
    let mut run = Run::new(0)?;
    run.cluster.campaign(1)?;
    run.cluster.stabilize(&[])?;
    run.cluster.join(4)?;
    let copy = run.cluster.copy_disk(4)?;
    let peer_url = "n4".to_owned();
    let add = AddMember { id: 4, peer_url, promote_when_caught_up: true, ..AddMember::default() };
    let bind = BindIncarnation { id: 4, incarnation: incarnation(4) };
    let remove = RemoveMember { id: 3 };
    for change in [Op::AddMember(add), Op::BindIncarnation(bind), Op::RemoveMember(remove)] {
        run.cluster.propose(1, "m", [change])?;
        run.run_alone(&[1, 2, 4])?;
    }

    // Node 2 misses a write, which only node 1 has once the copy is back.
    run.writes = 1;
    run.cluster.propose(1, "w", [Op::Put(Put { key: "1".into(), ..Put::default() })])?;
    run.cluster.stabilize(&[1, 4])?;
    assert_eq!(run.branch(1)?, [1]);
    run.cluster.start_on(4, &copy, 7)?;
    run.run_alone(&[2, 4])?;
    assert_eq!(run.status(2).role.leader_id, 0, "node 2 leads without an acknowledged write");

    run.run_alone(&[1, 2])?;
    assert_eq!(run.branch(2)?, [1]);
    Ok(())
}
