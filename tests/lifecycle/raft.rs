//! Raft, reduced to what a lifecycle can spoil: an election and a commit are one step, and happen
//! among the members that admit each other's streams. The simulator covers the rest of raft.

use metastore::{
    lifecycle::Event,
    machine,
    proto::{Alarms, JoinResponse, Member, Members, join_response::Refusal},
};

use super::{
    disk::{Data, Entry},
    world::{World, machine_at, url},
};

impl World {
    /// Shows a process the call with which a member opens a stream, and the URL that it announces.
    pub fn announce_stream(&mut self, from: usize, to: usize, peer_url: String) {
        let identity = self.data_mut(from).identity;
        let sender = (identity.member_id, self.lifecycle(from).lineage().clone());
        self.deliver(to, Event::Called(identity.cluster_id, peer_url, Some(sender)));
    }

    /// Lets a member open a stream to each peer that it lists.
    pub fn open_streams(&mut self, from: usize) {
        for to in self.all().filter(|to| *to != from) {
            if let Some(id) = self.listed_by(from, to) {
                self.open_stream(from, to, id);
            }
        }
    }

    /// Opens a stream as the peer port does. Returns whether the member `id` reads it. A member in doubt
    /// reads none, but still opens them.
    pub fn open_stream(&mut self, from: usize, to: usize, id: u64) -> bool {
        if !self.reaches(from, to) || !self.runs_raft(from) {
            return false;
        }
        let sender = self.data(from).expect("a member").clone();
        let lineage = self.lifecycle(from).lineage().clone();
        self.announce_stream(from, to, url(from));
        let Some(receiver) = self.data(to).filter(|_| self.takes_part(to)) else { return false };
        if (receiver.identity.cluster_id, receiver.identity.member_id)
            != (sender.identity.cluster_id, id)
        {
            return false;
        }
        // A receiver that does not know the sender yet asks its peers, so that is no obstacle.
        let members = receiver.members();
        let sender_id = sender.identity.member_id;
        let bound = machine::member(&members, sender_id).map_or(0, |member| member.incarnation);
        let is_member = !members.removed_ids.contains(&sender_id)
            && [0, sender.identity.incarnation].contains(&bound);
        let known = receiver.peer_states.of(sender_id).copied();
        let stored = self.machines[to].disk.stored.lineage.clone();
        let admitted = self.decide(to, |it, effects| it.admit(&lineage, is_member, effects));
        let is_open = admitted == Some(true) && is_member;
        // A receiver that crashes right after storing the lineage cannot know that it read nothing.
        if is_open || self.machines[to].disk.stored.lineage != stored {
            for (id, incarnation) in &sender.met {
                self.data_mut(to).met.entry(*id).or_insert(*incarnation);
            }
        }
        if !is_open {
            return false;
        }
        let outdated = known.filter(|known| sender.durable_state().are_behind(known));
        if let Some(known) = outdated {
            self.deliver(from, Event::Outdated(id, known));
        }
        outdated.is_none()
    }

    /// Returns the members that exchange messages with a candidate and would vote for it.
    fn followers(&mut self, leader: usize, members: &Members) -> Vec<(usize, Member)> {
        let own = self.data(leader).expect("a member").identity.member_id;
        let mut peers: Vec<_> = members.members.iter().filter(|it| it.id != own).collect();
        // The second round is for streams that open again because the lineage has grown.
        for _ in 0..2 {
            peers.retain(|peer| {
                let at = machine_at(&peer.peer_url);
                self.open_stream(leader, at, peer.id) && self.open_stream(at, leader, own)
            });
        }
        let own = self.data(leader).expect("a member");
        let may_follow = |data: &Data| {
            data.log.len() <= own.log.len() && data.term_history().may_follow(&own.term_history())
        };
        let peers = peers.into_iter().map(|peer| (machine_at(&peer.peer_url), peer.clone()));
        peers
            .filter(|(at, _)| self.takes_part(*at) && self.data(*at).is_some_and(may_follow))
            .collect()
    }

    /// Returns whether a member may take itself for the leader. Not each of those can commit.
    /// A founder without any term does not, because no election has taken place.
    pub fn may_lead(&self, at: usize) -> bool {
        self.takes_part(at) && self.data(at).is_some_and(|it| it.is_voter() && it.log.len() > 1)
    }

    /// Lets a member try to lead, and to commit an entry that changes the members like this.
    /// Returns whether it acknowledges the entry.
    pub fn commit(&mut self, leader: usize, change: impl FnOnce(&mut Members)) -> bool {
        self.commit_with_alarms(leader, |members, _| change(members))
    }

    /// Like [`commit`](Self::commit), for an entry that may change the alarms too.
    pub fn commit_with_alarms(
        &mut self,
        leader: usize,
        change: impl FnOnce(&mut Members, &mut Alarms),
    ) -> bool {
        let Some(data) = self.data(leader).filter(|_| self.takes_part(leader)) else {
            return false;
        };
        let own = data.identity.member_id;
        let mut members = Members::clone(&data.members());
        let mut alarms = Alarms::clone(&data.alarms());
        let voters = machine::conf_state(&members).voters;
        let followers = self.followers(leader, &members);
        // The scripts of the replica show that a member gives no vote before its first snapshot.
        let has_vote = |(at, member): &&(usize, Member)| !member.learner && self.has_state(*at);
        let votes = 1 + followers.iter().filter(has_vote).count();
        if !voters.contains(&own) || votes <= voters.len() / 2 || !self.takes_part(leader) {
            return false;
        }
        let group: Vec<usize> = followers.iter().map(|(at, _)| *at).chain([leader]).collect();
        let mut log = self.data_mut(leader).log.clone();
        for at in &group {
            let is_older_copy = std::mem::take(&mut self.data_mut(*at).is_older_copy);
            // A copy without a state has not voted, so it excuses no loss.
            self.has_copy_gone_on |= is_older_copy && self.has_state(*at);
            let data = self.data_mut(*at);
            assert!(data.is_prefix_of(&log), "rule 1: {leader} overwrites the log of {at}");
            // A founder binds its incarnation only after the first write.
            let own = members.members.iter_mut().find(|it| it.id == data.identity.member_id);
            if let Some(own) = own.filter(|own| own.incarnation == 0 && data.log.len() > 1) {
                own.incarnation = data.identity.incarnation;
            }
        }
        let removed_before = members.removed_ids.len();
        change(&mut members, &mut alarms);
        let removed = members.removed_ids.get(removed_before).copied();
        log.push(log.last().expect("a leader has a log").next(self.serial(), members, alarms));
        self.removals.extend(removed.map(|id| (id, log.clone())));
        self.acknowledge(leader, &log);
        self.replicate(leader, &group, &log, removed);
        true
    }

    fn replicate(&mut self, leader: usize, group: &[usize], log: &[Entry], removed: Option<u64>) {
        let leader_id = self.data_mut(leader).identity.member_id;
        for at in group {
            let data = self.data_mut(*at);
            data.log = log.to_vec();
            let id = data.identity.member_id;
            let durable_state = data.durable_state();
            if *at != leader {
                data.peer_states.learn(leader_id, &durable_state);
                self.data_mut(leader).peer_states.learn(id, &durable_state);
            }
            let members = self.data_mut(*at).members();
            self.data_mut(*at).meet(&members);
            let now = self.now;
            self.process_mut(*at).admissions.observe(&members, now);
            self.process_mut(*at).has_leader = true;
            if removed == Some(id) {
                self.deliver(*at, Event::Removed);
            }
        }
    }

    /// Commits a write, which also promotes a learner that has received the data.
    pub fn write_through(&mut self, leader: usize) -> bool {
        let is_ready = |member: &&Member| {
            let at = machine_at(&member.peer_url);
            let data = self.data(at).filter(|data| data.identity.member_id == member.id);
            member.learner && self.reaches(leader, at) && data.is_some_and(|it| !it.log.is_empty())
        };
        let members = self.data(leader).map(|data| data.members()).unwrap_or_default();
        let ready = members.members.iter().find(is_ready).map(|member| member.id);
        self.commit(leader, |members| {
            for member in members.members.iter_mut().filter(|member| Some(member.id) == ready) {
                member.learner = false;
                member.promote_when_caught_up = false;
            }
        })
    }

    /// Answers a joining member as the peer service does.
    pub fn bind(&mut self, host: usize, id: u64, incarnation: u64) -> JoinResponse {
        let refusal = |refusal: Refusal| JoinResponse { refusal: refusal.into(), members: None };
        let members = self.data_mut(host).members();
        let known = self.lifecycle(host).lineage().complete(&members);
        match machine::member(&known, id).map(|member| member.incarnation) {
            None => return refusal(Refusal::UnknownMember),
            Some(bound) if bound == incarnation => {}
            Some(0) => {
                let bind = |members: &mut Members| {
                    for member in members.members.iter_mut().filter(|member| member.id == id) {
                        member.incarnation = incarnation;
                    }
                };
                if !self.commit(host, bind) {
                    return refusal(Refusal::Unavailable);
                }
            }
            Some(_) => return refusal(Refusal::Bound),
        }
        let members = Members::clone(&self.data_mut(host).members());
        JoinResponse { refusal: Refusal::None.into(), members: Some(members) }
    }
}
