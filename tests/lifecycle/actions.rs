//! Everything that operators and networks do to machines.

use std::time::Duration;

use metastore::{
    lifecycle::{Mark, Options, Plan},
    machine,
    proto::{Identity, Member, Members},
};

use super::{
    admission::applicant,
    disk::{Data, Disk},
    world::{Partition, World, listed, machine_at, url},
};

/// Number of rounds in which every doubt ends or begins, and every start gets as far as it can.
const SETTLING_ROUNDS: usize = 6;

/// Time that each of those rounds takes.
const ROUND_TIME: Duration = Duration::from_secs(4);

/// Action on one machine. Those that change its disk or its flags end with a start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    Start,
    Stop,
    /// Moves it to the other side of a network partition.
    Cut,
    Wipe,
    /// Replaces its disk by the copy that was made last.
    PutBack,
    /// Restores a back-up for the founders' flags.
    Restore,
    /// Imports its member of a cluster of etcd.
    Import,
    Force,
    /// Adds it to a cluster under a new id, with an empty disk.
    Add,
    Remove,
    /// Makes its data unreadable.
    Damage,
    /// Makes damaged data readable again, before they are set aside.
    Repair,
    /// Raises the CORRUPT alarm for it.
    Accuse,
    /// Gives it `--auto-replace`, or takes that flag away.
    SwitchHealing,
    /// Changes the `--initial-cluster-state` of a founder.
    SwitchPlan,
}

impl Action {
    pub const ALL: [Self; 10] = [
        Self::Start,
        Self::Stop,
        Self::Cut,
        Self::Wipe,
        Self::PutBack,
        Self::Restore,
        Self::Import,
        Self::Force,
        Self::Add,
        Self::Remove,
    ];

    /// Actions on machines with `--auto-replace`, which add themselves.
    pub const HEALING: [Self; 11] = [
        Self::Start,
        Self::Stop,
        Self::Cut,
        Self::Wipe,
        Self::PutBack,
        Self::Restore,
        Self::Force,
        Self::Remove,
        Self::Damage,
        Self::Repair,
        Self::Accuse,
    ];

    /// Actions that are tried, beside those of healing, where the machines' flags differ.
    const MIXED_FLAGS: [Self; 3] = [Self::Import, Self::SwitchHealing, Self::SwitchPlan];
}

impl World {
    /// Returns the actions that are tried in this world.
    pub fn actions(&self) -> Vec<Action> {
        if self.has_mixed_flags {
            return [&Action::HEALING[..], &Action::MIXED_FLAGS].concat();
        }
        if self.heals() { Action::HEALING.to_vec() } else { Action::ALL.to_vec() }
    }

    /// Carries out an action. Returns `false` if it is impossible or changes nothing.
    pub fn act(&mut self, action: Action, at: usize) -> bool {
        let is_possible = match action {
            Action::Stop => return self.machines[at].process.take().is_some(),
            Action::Cut => {
                match self.partition {
                    Partition::Firewall => self.machines[at].is_firewalled ^= true,
                    Partition::Network | Partition::Certificates | Partition::Dns => {
                        self.machines[at].is_cut_off ^= true
                    }
                }
                return true;
            }
            Action::Remove => return self.remove(at),
            Action::Accuse => return self.accuse(at),
            Action::Damage => {
                let disk = &mut self.machines[at].disk;
                disk.data.take().map(|data| disk.damaged = Some(data)).is_some()
            }
            Action::Repair => {
                let disk = &mut self.machines[at].disk;
                disk.damaged.take().map(|data| disk.data = Some(data)).is_some()
            }
            Action::Start => self.machines[at].process.is_none(),
            Action::Wipe => {
                std::mem::take(&mut self.machines[at].disk).stored.agreement.incarnation != 0
            }
            Action::PutBack => self.put_back(at),
            Action::Restore => self.restore(at, self.founders.clone(), b"back-up"),
            Action::Import => self.restore(at, self.imported.clone(), b"etcd"),
            Action::Force => self.data(at).is_some(),
            Action::Add => self.add(at),
            Action::SwitchHealing => {
                let flag = &mut self.machines[at].flags.applicant;
                *flag = flag.is_none().then(|| applicant(at));
                true
            }
            Action::SwitchPlan => self.switch_plan(at),
        };
        if is_possible {
            self.machines[at].flags.force = action == Action::Force;
            self.start(at);
        }
        is_possible
    }

    pub fn stop_all(&mut self) {
        self.machines.iter_mut().for_each(|machine| machine.process = None);
    }

    pub fn copy_disk(&mut self, at: usize) {
        let machine = &mut self.machines[at];
        machine.copy = Some((machine.flags.clone(), machine.disk.clone()));
    }

    /// Lets the processes survey and write until nothing changes any more.
    pub fn settle(&mut self) {
        for _ in 0..SETTLING_ROUNDS {
            self.now += ROUND_TIME;
            for at in self.all() {
                if self.machines[at].has_crashed {
                    self.start(at);
                }
                if !self.is_settled(at) {
                    self.survey(at);
                }
                // The other members open their streams when they try to commit.
                if !self.takes_part(at) {
                    self.open_streams(at);
                }
            }
            self.all().any(|at| self.write_through(at));
            if self.is_calm() {
                return;
            }
        }
    }

    /// Returns whether the program would make no survey, because the member has a leader and streams to
    /// all its peers. It then calls nobody else, not even the machines in its flags.
    fn is_settled(&mut self, at: usize) -> bool {
        let Some(own) = self.data(at).filter(|_| self.takes_part(at)) else { return false };
        let is_linked = |member: &Member| {
            let peer = machine_at(&member.peer_url);
            let is_current = |data: &Data| {
                data.identity.member_id == member.id && data.durable_state() == own.durable_state()
            };
            self.reaches(at, peer)
                && self.takes_part(peer)
                && self.data(peer).is_some_and(|it| is_current(it) && Self::are_allies(own, it))
        };
        // The calls of an etcd reach a process with its survey.
        own.members().members.iter().all(is_linked)
            && !self.all().any(|peer| self.reaches_etcd(at, peer))
            && self.process_mut(at).has_leader
            && !self.lifecycle(at).is_watchful()
    }

    /// Returns whether all processes are voters with one log, which saves most rounds.
    fn is_calm(&self) -> bool {
        let up = self
            .all()
            .filter(|at| self.machines[*at].process.is_some() || self.machines[*at].has_crashed);
        let mut lasts = up.map(|at| {
            let last = self.data(at).filter(|_| self.takes_part(at))?.log.last()?;
            let is_settled = |member: &Member| !member.learner && member.incarnation != 0;
            let is_sound = last.alarms.alarms.is_empty();
            (is_sound && last.members.members.iter().all(is_settled)).then_some(last.serial)
        });
        lasts.next().is_none_or(|first| first.is_some() && lasts.all(|last| last == first))
    }

    /// Ends the partition, and starts every machine that has data.
    pub fn reunite(&mut self) {
        self.machines.iter_mut().for_each(|machine| machine.is_cut_off = false);
        for at in self.all() {
            let is_forcing = self.machines[at].disk.stored.marks.contains(&Mark::Forcing);
            if self.data(at).is_some() {
                self.act(if is_forcing { Action::Force } else { Action::Start }, at);
            }
        }
    }

    fn switch_plan(&mut self, at: usize) -> bool {
        let flags = &mut self.machines[at].flags;
        let is_founder = machine::member(&self.founders, flags.id).is_some();
        flags.plan = match flags.plan {
            Plan::Join if is_founder => Plan::Majority(self.founders.clone()),
            Plan::Majority(_) => Plan::Join,
            _ => return false,
        };
        true
    }

    fn put_back(&mut self, at: usize) -> bool {
        let machine = &mut self.machines[at];
        let Some((flags, mut disk)) = machine.copy.clone() else { return false };
        if let Some(copied) = &mut disk.data {
            let is_whole =
                |data: &Data| data.identity == copied.identity && data.is_prefix_of(&copied.log);
            if machine.disk.data.as_ref().is_some_and(is_whole) {
                return false;
            }
            copied.is_older_copy = true;
        } else if disk.damaged.is_some() {
            return false;
        } else {
            disk.copied_incarnation = Some(disk.stored.agreement.incarnation);
        }
        machine.flags = flags;
        machine.disk = disk;
        true
    }

    fn restore(&mut self, at: usize, founders: Members, content: &[u8]) -> bool {
        let own = founders.members.iter().find(|member| member.peer_url == url(at));
        let is_possible = self.machines[0].flags.plan != Plan::Unanimous;
        let Some(id) = own.filter(|_| is_possible).map(|own| own.id) else { return false };
        let incarnation = self.serial();
        let identity = Identity { cluster_id: founders.cluster_id, member_id: id, incarnation };
        self.note_founder(&identity);
        self.has_other_origin = true;
        let mut disk = Disk::default();
        disk.stored.agreement.incarnation = incarnation;
        disk.data = Some(Data::new(identity, Some(machine::with_origin(founders, content))));
        self.machines[at].disk = disk;
        self.machines[at].flags.id = id;
        if self.founders.members.iter().any(|founder| founder.id == id) {
            self.machines[at].flags.plan = Plan::Majority(self.founders.clone());
        }
        true
    }

    /// Lists a machine under a new id, and gives it the flags for that. Does not start it.
    pub fn add(&mut self, at: usize) -> bool {
        let id = self.serial();
        let added = Member { id, peer_url: url(at), learner: true, ..Member::default() };
        for leader in self.all() {
            if self.listed_by(leader, at).is_none()
                && self.commit(leader, |it| it.members.push(added.clone()))
            {
                self.check_id_found_by(at, leader, id);
                let listed = listed(&self.data_mut(leader).members());
                let machine = &mut self.machines[at];
                let plan = Plan::Join;
                machine.flags =
                    Options { id, listed, plan, force: false, applicant: None, seed: 0 };
                machine.disk = Disk::default();
                return true;
            }
        }
        false
    }

    fn remove(&mut self, at: usize) -> bool {
        self.all().filter(|leader| *leader != at).any(|leader| {
            self.listed_by(leader, at).is_some_and(|id| {
                self.commit(leader, |members| {
                    members.members.retain(|member| member.id != id);
                    members.removed_ids.push(id);
                })
            })
        })
    }

    /// Returns the id under which a member lists a machine.
    pub fn listed_by(&self, member: usize, at: usize) -> Option<u64> {
        let members = self.data(member)?.members();
        members.members.iter().find(|member| member.peer_url == url(at)).map(|member| member.id)
    }
}
