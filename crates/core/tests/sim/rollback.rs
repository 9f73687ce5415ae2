//! Rollback of a data directory to an older copy, and its detection by other members.
//!
//! While a member that remembers the newer state can be reached, the one with the older copy never
//! takes part. No other member is ever refused.

use metastore_core::raftlog::{DurableState, Recovered};
use raft::eraftpb::Message;

use super::{node::Node, world::World};

impl World {
    /// Restarts a member with an older copy of its disk, and replaces the member by a new one.
    pub fn roll_back(&mut self) {
        let Some(id) = self.victim() else { return };
        if !self.may_be_replaced(id) {
            return;
        }
        let Some(copy) = &self.nodes[&id].copy else { return };
        let recovered = Recovered::read(&copy.raft).unwrap_or_else(|e| panic!("{e}"));
        let present = recovered.durable_state();
        let remembers = |peer: &Node| heard(peer, id).is_some_and(|known| lacks(&present, &known));
        if !self.reachable(id).any(remembers) {
            return;
        }
        self.sim.tally.add("older copies put back", 1);
        let (sim, node) = self.with(id);
        sim.note("roll back", id, &[recovered.last.index], String::new);
        node.crash(sim);
        node.come_back_older(sim);
        self.check_rollback(id);
        assert!(self.nodes[&id].removed, "member {id} takes part with an older copy");
        self.replace(id);
    }

    /// Checks a starting member against what the others remember of its durable state.
    pub fn check_rollback(&mut self, id: u64) {
        let Some(present) = self.nodes[&id].durable_state() else { return };
        let known = self.reachable(id).find_map(|peer| outdated(peer, id, &present));
        if let Some(known) = known {
            self.refuse(id, &present, &known);
        }
    }

    /// Returns whether the receiver of this message accepts its sender. A connection reports the
    /// member's current durable state, which is never behind that of any message in flight.
    pub fn lets_in(&mut self, message: &Message) -> bool {
        let present = self.nodes.get(&message.from).and_then(Node::durable_state);
        let Some(present) = present else { return true };
        let known = outdated(&self.nodes[&message.to], message.from, &present);
        if let Some(known) = known {
            self.refuse(message.from, &present, &known);
        }
        known.is_none()
    }

    fn refuse(&mut self, id: u64, present: &DurableState, known: &DurableState) {
        let (sim, node) = self.with(id);
        assert!(node.is_older, "member {id} was refused: it has {present}, not {known}");
        sim.note("refused", id, &[present.term, known.term], String::new);
        sim.tally.add("older copies refused", 1);
        node.crash(sim);
        node.removed = true;
    }

    /// Returns the running members that this one can reach.
    fn reachable(&self, id: u64) -> impl Iterator<Item = &Node> {
        let net = &self.sim.net;
        self.nodes.values().filter(move |peer| {
            let awake = peer.process.is_some() && peer.paused_until <= self.sim.now;
            awake && peer.id != id && net.is_open(id, peer.id) && net.is_open(peer.id, id)
        })
    }
}

/// Returns the durable state that this peer knows the member to have had, if `present` is behind
/// it.
fn outdated(peer: &Node, id: u64, present: &DurableState) -> Option<DurableState> {
    heard(peer, id).filter(|known| present.are_behind(known))
}

/// Returns the durable state that the member reported to this peer.
fn heard(peer: &Node, id: u64) -> Option<DurableState> {
    let (_, heard) = peer.process.as_ref()?.replica.durable_state();
    heard.of(id).copied()
}

/// Returns whether `present` is certainly behind `known`. The comparison is deliberately not the
/// production rule, which is under test here.
fn lacks(present: &DurableState, known: &DurableState) -> bool {
    let in_one_term = present.term == known.term;
    let votes_again = known.vote != 0 && present.vote != known.vote;
    present.term < known.term
        || in_one_term && (present.last.index < known.last.index || votes_again)
}
