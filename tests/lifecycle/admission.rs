//! Drives the real [`Admissions`](metastore::lifecycle::Admissions) of a leader, and checks rules 6
//! to 9 against the disks.

use std::collections::BTreeSet;

use metastore::{
    lifecycle::{AdmissionStep, Applicant, Effect, Evidence, Lineage, Mark, Plan},
    machine,
    proto::{
        Admission, Alarms, Application, Member, Members,
        command::Op,
        etcdserverpb::{AlarmMember, AlarmType},
    },
};

use super::{
    actions::Action,
    disk::{Data, Disk},
    world::{World, machine_at, url},
};

/// More commands than any admission needs.
const MAX_STEPS: usize = 12;

/// Number of times that a world must settle until every member has had its turn to heal.
const HEALING_ROUNDS: usize = 6;

/// Returns the settings that `--auto-replace` gives a machine.
pub fn applicant(at: usize) -> Applicant {
    Applicant { name: String::new(), peer_urls: vec![url(at)], damage: None }
}

impl World {
    /// Gives every machine `--auto-replace`.
    pub fn with_healing(mut self) -> Self {
        self.caller_wait = 2;
        for (at, machine) in self.machines.iter_mut().enumerate() {
            machine.flags.applicant = Some(applicant(at));
        }
        self
    }

    /// Returns whether every machine has `--auto-replace`.
    pub fn heals(&self) -> bool {
        self.machines.iter().all(|machine| machine.flags.applicant.is_some())
    }

    pub fn accuse(&mut self, at: usize) -> bool {
        self.all().any(|leader| {
            self.listed_by(leader, at).is_some_and(|id| {
                self.commit_with_alarms(leader, |_, alarms| set_corrupt_alarm(alarms, id, true))
            })
        })
    }

    /// Answers an applicant as the peer service does. Each change counts as a durable step of the
    /// applicant. Its crash there ends the admission, as if the leader had failed at the same moment.
    pub fn admit(
        &mut self,
        host: usize,
        application: &Application,
        ticket_at_url: u64,
    ) -> Result<Admission, String> {
        for _ in 0..MAX_STEPS {
            // This stands for the linearizable read.
            if !self.commit(host, |_| {}) {
                break;
            }
            let evidence = self.evidence(host, ticket_at_url);
            match self.process_mut(host).admissions.decide(application, &evidence) {
                AdmissionStep::Refuse(why) => return Err(why),
                AdmissionStep::Admit(member_id) => {
                    let members = Some(evidence.members);
                    return Ok(Admission { member_id, members, ..Admission::default() });
                }
                AdmissionStep::Propose(op) => {
                    self.check_change(host, &op);
                    self.commit_with_alarms(host, |members, alarms| apply(op, members, alarms));
                    if self.burn_fuse(machine_at(&application.peer_urls[0]), 1) {
                        break;
                    }
                }
            }
        }
        Err("it does not lead".to_owned())
    }

    fn evidence(&mut self, host: usize, ticket_at_url: u64) -> Evidence {
        let members = self.data_mut(host).members();
        let mut running = BTreeSet::from([self.data_mut(host).identity.member_id]);
        for member in &members.members {
            let at = machine_at(&member.peer_url);
            running
                .extend((at != host && self.open_stream(host, at, member.id)).then_some(member.id));
        }
        Evidence {
            members: self.lifecycle(host).lineage().complete(&members),
            alarms: Alarms::clone(&self.data_mut(host).alarms()),
            running,
            ticket_at_url,
            now: self.now,
            seed: self.serial(),
        }
    }

    /// Returns whether a member of a leader's list takes part with sound data.
    fn is_sound(&self, leader: usize, member: &Member) -> bool {
        let at = machine_at(&member.peer_url);
        let own = self.data(leader).expect("a leader");
        let is_current =
            |data: &Data| data.identity.member_id == member.id && data.is_prefix_of(&own.log);
        self.reaches(leader, at)
            && self.takes_part(at)
            && self.data(at).is_some_and(is_current)
            && !machine::is_marked_corrupt(&own.alarms(), member.id)
    }

    /// Checks rule 7.
    fn check_change(&self, leader: usize, op: &Op) {
        let has_flag = self.machines[leader].flags.applicant.is_some();
        assert!(has_flag, "rule 7: a leader without --auto-replace proposes {op:?}");
        let removed = match op {
            Op::RemoveMember(remove) => Some(remove.id),
            Op::AddMember(_) => None,
            _ => return,
        };
        let members = self.data(leader).expect("a leader").members();
        let sound = || members.members.iter().filter(|member| self.is_sound(leader, member));
        assert!(sound().all(|member| Some(member.id) != removed), "rule 7: {removed:?} runs");
        assert!(sound().all(|member| !member.learner), "rule 7: two members join at once");
        let voters = machine::conf_state(&members).voters;
        let has_quorum = sound().count() > voters.len() / 2;
        assert!(removed.is_none() || has_quorum, "rule 7: no quorum runs without {removed:?}");
    }

    /// Returns whether a majority of some cluster's voters runs with the whole log of these data.
    fn is_on_quorum(&self, copy: &Data) -> bool {
        let running = self.all().filter(|at| self.takes_part(*at)).filter_map(|at| self.data(at));
        let holders: Vec<_> = running.filter(|data| copy.is_prefix_of(&data.log)).collect();
        holders.iter().any(|newest| {
            let voters = machine::conf_state(&newest.members()).voters;
            let side = holders.iter().filter(|data| data.is_prefix_of(&newest.log));
            side.filter(|data| voters.contains(&data.identity.member_id)).count() > voters.len() / 2
        })
    }

    /// Checks rules 6, 8 and 9 on a durable effect.
    pub fn check_healing_effect(&mut self, at: usize, effect: &Effect) {
        let disk = &self.machines[at].disk;
        let own = disk.data.as_ref().or(disk.damaged.as_ref());
        let is_retired = |data: &Data| {
            let id = own.map(|own| own.identity.member_id);
            self.removals
                .iter()
                .any(|(removed, log)| Some(*removed) == id && data.is_prefix_of(log))
        };
        match effect {
            // Damaged data are compared only before their deletion.
            Effect::SetAside(_) if disk.damaged.is_some() && self.has_copy_gone_on => {}
            Effect::SetAside(lineage) if *lineage != Lineage::default() => {
                assert!(
                    own.is_some_and(is_retired),
                    "rule 8: {at} gives up data that no quorum has"
                );
            }
            Effect::DeleteCopy(copy) => {
                assert!(
                    self.is_on_quorum(&disk.copies[&copy.name].data),
                    "rule 8: {at} deletes the only copy"
                );
            }
            Effect::FoundByMajority(_, listed) if self.machines[at].flags.applicant.is_some() => {
                let founders = || listed.members.iter().map(|it| machine_at(&it.peer_url));
                let is_present = |other: usize| self.reaches(at, other);
                let follows =
                    self.all().any(|other| is_present(other) && self.data(other).is_some());
                assert!(follows || founders().all(is_present), "rule 9: {at} founds without all");
            }
            Effect::Join(own) => {
                let identity = (own.cluster_id, own.member_id, own.incarnation);
                // An older copy may join again, because it gives no vote until it has caught up.
                let is_copy = self.machines[at].disk.copied_incarnation == Some(own.incarnation);
                let is_new = !self.identities.contains(&identity);
                assert!(is_new || is_copy, "rule 6: {at} has lost its votes");
            }
            _ => {}
        }
        if let Effect::Join(own)
        | Effect::FoundByMajority(own, _)
        | Effect::FoundUnanimously(own, _) = effect
        {
            self.identities.insert((own.cluster_id, own.member_id, own.incarnation));
        }
    }

    /// Returns whether a founder waits beside a quorum, because it has met other data in this start.
    pub fn asks_for_restart(&self, at: usize) -> bool {
        let process = self.machines[at].process.as_ref();
        let advice = "if theirs is the side to keep, restart this member with \
                      --initial-cluster-state=existing while they have a quorum; otherwise stop them, \
                      keep their data aside, and restore (with etcdutl) or import all members before you \
                      start any";
        process.is_some_and(|it| it.warning.ends_with(advice))
    }

    /// Restarts a waiting founder in the way that its last warning names.
    pub fn restart_as_advised(&mut self, at: usize) {
        let advice = self.process_mut(at).warning.clone();
        if advice.contains("move this member's directory aside") {
            self.machines[at].disk = Disk::default();
        }
        if advice.contains("member with --initial-cluster-state=existing") {
            self.machines[at].flags.plan = Plan::Join;
        }
        assert!(self.act(Action::Stop, at) && self.act(Action::Start, at));
    }

    /// Starts every machine, restarts the founders that ask for it, and lets all take their turns.
    pub fn heal(&mut self) {
        self.reunite();
        for _ in 0..HEALING_ROUNDS {
            for at in self.all() {
                if self.asks_for_restart(at) {
                    let has_cause = self.has_other_origin || !self.founded_twice.is_empty();
                    assert!(has_cause, "{at} does not heal by itself after an ordinary loss");
                    self.restart_as_advised(at);
                }
                self.act(Action::Start, at);
            }
            self.settle();
            if self.is_whole() {
                return;
            }
        }
    }

    /// Returns whether every machine is a voter of one cluster without alarms, and no other is.
    pub fn is_whole(&self) -> bool {
        let Some(first) = self.data(0) else { return false };
        let members = first.members();
        let is_voter = |member: &Member| !member.learner && self.is_sound(0, member);
        members.members.len() == self.machines.len()
            && members.members.iter().all(is_voter)
            && first.alarms().alarms.is_empty()
    }

    /// Returns whether a process without data was last listed by a cluster that shares neither the id nor
    /// a machine with these members. It must not join them: their machines may have a new use.
    fn awaits_unrelated_cluster(&self, at: usize, members: &Members) -> bool {
        let process = self.machines[at].process.as_ref().filter(|_| self.data(at).is_none());
        process.and_then(|it| it.last_listing.as_ref()).is_some_and(|listing| {
            let is_shared =
                |it: &Member| members.members.iter().any(|own| own.peer_url == it.peer_url);
            listing.cluster_id != members.cluster_id && !listing.members.iter().any(is_shared)
        })
    }

    /// Checks that a cluster which has a sound quorum and no rival becomes whole by starts alone.
    pub fn check_healing(&self) {
        let mut world = self.clone();
        world.heal();
        let Some(leader) = world.all().find(|at| world.serves(*at)) else {
            return;
        };
        let own = world.data(leader).expect("a leader");
        let members = own.members();
        let is_sound_voter = |member: &&Member| !member.learner && world.is_sound(leader, member);
        let sound = members.members.iter().filter(is_sound_voter).count();
        // A joiner whose addition older copies have lost belongs to the other side, even without a log.
        let is_forgotten = |data: &Data| {
            let id = data.identity.member_id;
            let is_known =
                machine::member(&members, id).is_some() || members.removed_ids.contains(&id);
            world.has_copy_gone_on && data.log.is_empty() && !is_known
        };
        let mut disks = world.machines.iter().map(|machine| &machine.disk);
        let has_rival = disks.any(|disk| {
            let data = disk.data.as_ref().or(disk.damaged.as_ref());
            // A member that was outranked, or began a force, may have entries that the others lack.
            data.is_some_and(|data| !World::are_allies(own, data) || is_forgotten(data))
                || disk.stored.marks.iter().any(|mark| *mark != Mark::Removed)
        });
        let has_stranger = world.all().any(|at| world.awaits_unrelated_cluster(at, &members));
        if !has_rival && !has_stranger && sound > machine::conf_state(&members).voters.len() / 2 {
            let warnings =
                world.machines.iter().map(|it| it.process.as_ref().map(|it| &it.warning));
            assert!(world.is_whole(), "the cluster does not heal: {:#?}", Vec::from_iter(warnings));
        }
    }
}

fn apply(op: Op, members: &mut Members, alarms: &mut Alarms) {
    match op {
        Op::RemoveMember(remove) => {
            members.members.retain(|member| member.id != remove.id);
            members.removed_ids.push(remove.id);
        }
        Op::AddMember(add) => members.members.push(Member {
            id: add.id,
            peer_url: add.peer_url,
            learner: true,
            promote_when_caught_up: add.promote_when_caught_up,
            ..Member::default()
        }),
        Op::SetAlarm(set) => set_corrupt_alarm(alarms, set.member, set.active),
        other => panic!("{other:?} admits nobody"),
    }
}

fn set_corrupt_alarm(alarms: &mut Alarms, member_id: u64, is_active: bool) {
    alarms.alarms.retain(|alarm| alarm.member_id != member_id);
    let alarm = AlarmMember { member_id, alarm: AlarmType::Corrupt.into() };
    alarms.alarms.extend(is_active.then_some(alarm));
}
