//! Ends the requests of a member that was removed from the cluster.

use super::{Answer, Effect, Event, Replica};
use crate::{error::Rejected, storage::Engine};

impl<E: Engine> Replica<E> {
    /// Marks this member as removed from the cluster, and answers every waiting request with what
    /// is known.
    pub(super) fn leave(&mut self, effects: &mut Vec<Effect>) {
        self.removed = true;
        let mut unproposed = self.reads.drain();
        unproposed.extend(self.proposals.drain_queued());
        unproposed.extend(self.membership.drain());
        unproposed.extend(self.handover.drain());
        for id in unproposed {
            effects.push(Effect::Answer(id, removed()));
        }
        for id in self.proposals.skipped_to(u64::MAX - 1) {
            let why =
                "this member was removed from the cluster before it learned the outcome".to_owned();
            effects.push(Effect::Answer(id, Answer::Rejected(Rejected::Unknown(why))));
        }
        self.renewals.abandon(effects);
        effects.push(Effect::Removed);
    }

    /// Refuses a request that arrives after this member was removed.
    pub(super) fn refuse(&self, event: &Event, effects: &mut Vec<Effect>) {
        let id = match event {
            Event::Propose(command) | Event::ProposeFor(_, command) => command.id,
            Event::Read(id) | Event::ReadKeys(id) | Event::TransferLeader(id, _) => Some(*id),
            Event::Renew(id, _) => Some(*id),
            _ => None,
        };
        effects.extend(id.map(|id| Effect::Answer(id, removed())));
    }
}

fn removed() -> Answer {
    let why = "this member was removed from the cluster".to_owned();
    Answer::Rejected(Rejected::NotApplied(why))
}
