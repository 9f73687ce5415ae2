//! Rules 1 to 5 of `metastore::lifecycle`, checked against the disks and not against its reports.

use metastore::{
    lifecycle::{Effect, Mark, Plan},
    machine,
    proto::{Identity, Member, Members},
};

use super::{
    actions::Action,
    disk::Data,
    world::{World, machine_at},
};

/// More durable steps than any start has.
const MAX_STEPS: usize = 12;

/// Words of advice that gives up data. A member's snapshot may lack the last writes of its log.
const DISCARDING: [&str; 3] = ["delete", "wipe ", "restore its snapshot"];

/// Words of advice that replaces the data of one member.
const REPLACING_ONE: [&str; 4] = ["new id", "empty", "restore ", "import "];

/// Words of advice that replaces the data of several members.
const REPLACING_SEVERAL: [&str; 4] =
    ["restore all", "import all", "import each", "them without data"];

/// Words of advice that only a member with a state can follow.
const NEEDING_STATE: [&str; 2] = ["show its state", "go on from these data"];

/// Checks rule 4 on a message. That of a member without data counts too, because it is about the others.
fn check_advice(text: &str) {
    let says = |phrases: &[&str]| phrases.iter().any(|phrase| text.contains(phrase));
    let is_safe = !says(&DISCARDING)
        && (!says(&REPLACING_ONE) || says(&["keep"]))
        && (!says(&REPLACING_SEVERAL) || says(&["keep their data"]));
    assert!(is_safe, "rule 4: this advice gives up data: {text}");
    let forces_any = says(&["recover from"]) && !says(&["with the newest data"]);
    assert!(!forces_any, "rule 4: this advice may force a member that lags: {text}");
}

impl World {
    /// Checks rules 2 to 4 on an effect, and that a founding hides no writes.
    pub fn check_effect(&self, at: usize, effect: &Effect) {
        let machine = &self.machines[at];
        if let Effect::FoundByMajority(identity, founders) = effect {
            self.check_no_witness_is_passed_over(at, identity, founders);
            self.check_no_founder_is_awaited(at);
        }
        match effect {
            Effect::Refuse(fatal) => check_advice(&fatal.to_string()),
            Effect::Warn(text) | Effect::Wait(text) => check_advice(text),
            _ => {}
        }
        let Some(data) = self.data(at) else { return };
        match effect {
            Effect::Warn(text) if !self.has_state(at) => {
                let offers_state = NEEDING_STATE.iter().any(|phrase| text.contains(phrase));
                assert!(!offers_state, "rule 3: {at} has no state, but advises: {text}");
            }
            Effect::Mark(Mark::FoundedTwice | Mark::Superseded(_)) => {
                let is_rival =
                    |other| self.data(other).is_some_and(|it| !Self::are_allies(data, it));
                let mut rivals =
                    self.all().filter(|other| self.reaches(at, *other) && is_rival(*other));
                let etcds = self.machines.iter().filter(|machine| machine.runs_etcd).count();
                let has_quorum = etcds > self.imported.members.len() / 2
                    || rivals.any(|rival| self.has_quorum(rival, |voter| self.reaches(at, voter)));
                assert!(has_quorum, "rule 2: {at} gives up for a side without a quorum");
            }
            Effect::Leave => {
                let mut own = self.removals.iter().filter(|(id, _)| *id == data.identity.member_id);
                let is_removed = own.any(|(_, log)| data.is_prefix_of(log));
                assert!(is_removed, "rule 3: {at} ends, but its log has no such removal");
            }
            Effect::Refuse(fatal) => {
                let is_forcing =
                    machine.flags.force || machine.disk.stored.marks.contains(&Mark::Forcing);
                let has_own_writes = data.log.len() > 1 && !data.is_older_copy;
                assert!(is_forcing || !has_own_writes, "rule 3: {at} is refused: {fatal}");
            }
            _ => {}
        }
    }

    /// Checks that a wiped founder hides no writes of a founder that knew it. That one must be out of its
    /// reach, and with `--auto-replace` even that is not enough. A side that works may outrank it.
    fn check_no_witness_is_passed_over(&self, at: usize, own: &Identity, founders: &Members) {
        let is_in_reach = |other| self.reaches(at, other);
        if self.all().any(|peer| self.has_quorum(peer, is_in_reach)) {
            return;
        }
        let must_ask_all = self.machines[at].flags.applicant.is_some();
        for other in founders.members.iter().map(|founder| machine_at(&founder.peer_url)) {
            let disk = &self.machines[other].disk;
            let is_witness = disk.data.as_ref().or(disk.damaged.as_ref()).is_some_and(|data| {
                let met = data.met.get(&own.member_id);
                data.identity.cluster_id == own.cluster_id
                    && data.log.len() > 1
                    && met.is_some_and(|incarnation| *incarnation != own.incarnation)
            });
            let is_passed_over = is_witness && (must_ask_all || is_in_reach(other));
            assert!(!is_passed_over, "{at} takes part again, and hides the writes of {other}");
        }
    }

    /// Checks rules 1 to 4 on a settled world.
    pub fn check(&self) {
        self.check_one_side_acknowledges();
        self.check_quorums_work();
        self.check_copies_can_be_forced();
    }

    pub fn serves(&self, at: usize) -> bool {
        self.takes_part(at) && self.clone().commit(at, |_| {})
    }

    fn check_one_side_acknowledges(&self) {
        for first in self.all().filter(|at| self.takes_part(*at)) {
            let mut world = self.clone();
            if !world.commit(first, |_| {}) {
                continue;
            }
            let written = world.data_mut(first).clone();
            // Sides can talk if one has the address of the other.
            let members = written.members();
            let dismissed = self.dismissed_by_side_of(first);
            let known = members.members.iter().chain(&written.dismissed).chain(dismissed);
            for second in known.map(|member| machine_at(&member.peer_url)) {
                let is_rival = world.data(second).is_some_and(|data| {
                    // A healing member can found a cluster by accident, which has an id of its own.
                    // Only a force is meant to serve beside a cluster that lists it.
                    // Notices count only under one id, so the accident must be able to call back.
                    let is_accident = world.heals()
                        && world.reaches(second, first)
                        && data.origin().is_empty()
                        && members.members.iter().any(|it| machine_at(&it.peer_url) == second);
                    (data.identity.cluster_id == written.identity.cluster_id || is_accident)
                        && !written.is_prefix_of(&data.log)
                });
                let both = is_rival && world.reaches(first, second) && world.serves(second);
                assert!(!both, "rule 1: {first} and {second} both acknowledge writes");
            }
        }
    }

    /// Returns the former members that a running peer of a member knows from its force, and reaches.
    fn dismissed_by_side_of(&self, at: usize) -> Vec<&Member> {
        let Some(own) = self.data(at) else { return Vec::new() };
        let mut known = Vec::new();
        for peer in own.members().members.iter().map(|member| machine_at(&member.peer_url)) {
            let is_ally = |data: &&Data| Self::are_allies(own, data) && self.reaches(peer, at);
            let dismissed =
                self.data(peer).filter(is_ally).into_iter().flat_map(|it| &it.dismissed);
            known.extend(dismissed.filter(|it| self.reaches(peer, machine_at(&it.peer_url))));
        }
        known
    }

    /// Returns whether two members could run raft together.
    pub fn are_allies(one: &Data, other: &Data) -> bool {
        Self::share_lineage(one, other)
            && (one.is_prefix_of(&other.log) || other.is_prefix_of(&one.log))
    }

    /// Returns whether two members have one founding and one force. Older copies may still have split them.
    fn share_lineage(one: &Data, other: &Data) -> bool {
        let agrees = |(id, incarnation)| other.met.get(id).is_none_or(|it| it == incarnation);
        one.identity.cluster_id == other.identity.cluster_id
            && one.origin() == other.origin()
            && one.met.iter().all(agrees)
    }

    /// Returns whether a majority of a member's voters is on its side, and `counts`.
    pub fn has_quorum(&self, at: usize, counts: impl Fn(usize) -> bool) -> bool {
        let Some(own) = self.data(at).filter(|_| counts(at)) else { return false };
        let members = own.members();
        let is_present = |id: &&u64| {
            let peer = machine_at(&machine::member(&members, **id).expect("a voter").peer_url);
            let data = self.data(peer).filter(|data| data.identity.member_id == **id);
            let is_ally =
                |data: &Data| Self::are_allies(own, data) && data.log.len() <= own.log.len();
            counts(peer) && self.has_state(peer) && data.is_some_and(is_ally)
        };
        let voters = machine::conf_state(&members).voters;
        voters.iter().filter(is_present).count() > voters.len() / 2
    }

    /// Returns whether a member has the right to vote. A founder may have to wait for ever if it is empty,
    /// or has met a peer of an earlier restore. `restored_again.rs` checks that a majority ends that wait.
    fn is_entitled(&self, at: usize) -> bool {
        let machine = &self.machines[at];
        let Some((data, process)) = self.data(at).zip(machine.process.as_ref()) else {
            return false;
        };
        let is_empty =
            data.members().origin == machine::with_origin(self.founders.clone(), &[]).origin;
        let has_met_witness = self.founded_twice.contains(&data.identity.cluster_id)
            && process.warning.contains("has run before on the same restored");
        let may_wait = is_empty || has_met_witness;
        !data.is_older_copy && machine.disk.stored.marks.is_empty() && (process.runs || !may_wait)
    }

    fn check_quorums_work(&self) {
        let can_vote =
            |at, it| self.is_entitled(it) && self.reaches(at, it) && self.reaches(it, at);
        let voters = self.all().filter(|at| self.data(*at).is_some_and(Data::is_voter));
        for at in voters.filter(|at| self.has_quorum(*at, |voter| can_vote(*at, voter))) {
            let own = self.data(at).expect("a member");
            // A survey shows who answers, but not whether those can call each other.
            let is_in_reach = |other| self.reaches(at, other) || self.reaches(other, at);
            let in_reach = self.all().filter(|other| is_in_reach(*other));
            let with_quorum = in_reach.clone().filter(|other| self.has_quorum(*other, is_in_reach));
            let sides: Vec<&Data> = with_quorum.filter_map(|other| self.data(other)).collect();
            // Rule 1 stops rivals, and with them a member that is an ally of both, such as a founder
            // that has met nobody yet.
            let mut allies = sides.iter().filter(|side| Self::are_allies(own, side));
            let has_rival =
                allies.any(|ally| sides.iter().any(|side| !Self::are_allies(ally, side)));
            let works = has_rival || in_reach.clone().any(|other| self.serves(other));
            assert!(works, "rule 2: {at} has the only quorum, and takes no write");
        }
    }

    /// Checks that every copy can be forced, with all its entries. Only its own side has to stop for
    /// that, or everyone if it is alone already.
    fn check_copies_can_be_forced(&self) {
        for at in self.all() {
            let Some(own) = self.data(at).filter(|data| !data.log.is_empty()) else { continue };
            let mut world = self.clone();
            if machine::conf_state(&own.members()).voters == [own.identity.member_id] {
                // This follows the advice to a cluster of one that was outranked.
                world.machines[at].disk.stored.marks.retain(|mark| *mark == Mark::Forcing);
            }
            world.force_without_allies(at, own);
            // A founder that needs no agreement may found as soon as the copy answers, and then counts
            // for its side. It is stopped too, unless the messages of its peers have made it a rival.
            let has_founded = |other: usize| {
                matches!(self.machines[other].flags.plan, Plan::Majority(_))
                    && self.data(other).is_none()
                    && world.data(other).is_some()
            };
            if !world.serves(at) && self.all().any(has_founded) {
                world.settle();
                world.force_without_allies(at, own);
            }
            let is_forced = world.serves(at) && own.is_prefix_of(&world.data_mut(at).log);
            assert!(is_forced, "rule 4: the copy of {at} cannot be forced");
        }
    }

    /// Stops the side of the copy `own` and the processes that it cannot tell from that, or everyone if it
    /// is alone, and forces it.
    fn force_without_allies(&mut self, at: usize, own: &Data) {
        for other in self.all() {
            // A founder that has agreed to this cluster founds it as soon as the copy answers.
            let agreed = self.machines[other].disk.stored.agreement.prepared.as_ref();
            let is_ally = match self.data(other) {
                Some(data) => Self::are_allies(own, data),
                None => agreed.map(machine::cluster_id) == Some(own.identity.cluster_id),
            };
            // A call shows the lineage, but only an answer shows that older copies have split the logs.
            let calls_like_ally = self.can_call(other, at)
                && !self.can_call(at, other)
                && self.data(other).is_some_and(|data| Self::share_lineage(own, data));
            let is_hidden =
                self.distrusts(at, other) || self.calls_unproven(other, at) || calls_like_ally;
            if is_ally || is_hidden || own.members().members.len() == 1 {
                self.machines[other].process = None;
            }
        }
        self.act(Action::Force, at);
    }

    /// Checks rule 5: if an action makes a machine serve, then so it does with a crash after any of
    /// its durable steps, and with the same peers. `self` is the world before the action.
    pub fn check_interruptions(&self, action: Action, at: usize, after: &Self) {
        if !after.serves(at) {
            return;
        }
        let is_peer = |world: &Self, other: usize| {
            world.data(at).zip(world.data(other)).is_some_and(|(a, b)| Self::are_allies(a, b))
        };
        let peers = self.all().filter(|other| self.serves(*other) && is_peer(after, *other));
        let peers = Vec::from_iter(peers);
        for steps in 0..MAX_STEPS {
            let mut world = self.clone();
            world.machines[at].fuse = Some(steps);
            world.act(action, at);
            world.settle();
            if world.machines[at].fuse.is_some() {
                return;
            }
            world.settle();
            assert!(
                world.serves(at),
                "rule 5: {at} does not recover from a crash after {steps} steps"
            );
            assert!(
                peers.iter().all(|other| is_peer(&world, *other)),
                "rule 5: {at} leaves its cluster with a crash after {steps} steps"
            );
        }
    }
}
