//! Renewals of leases that are answered when they are committed, without a wait for the state
//! machine. They keep leases alive behind a long entry, such as the deletion of a million keys.
//!
//! A committed `RenewLeases` gives its leases their full TTL under every later leader, if they exist
//! at its index. The applied state tells that for each lease that no entry in between grants or
//! ends. The answer names these leases. [`lease`](crate::lease) has the rest of the argument.

use std::collections::{BTreeSet, VecDeque};

use super::{Answer, Effect, Replica};
use crate::{
    error::{Fatal, Rejected},
    lease,
    machine::command,
    proto::{Command, RenewLeases, RequestId, command::Op},
    storage::Engine,
};

/// A renewal that is in the log.
#[derive(Debug)]
struct Renewal {
    id: RequestId,
    index: u64,
    term: u64,
    leases: Vec<i64>,
}

/// Renewals that wait for their commit, and what the entries before them do to leases.
#[derive(Debug, Default)]
pub(super) struct Renewals {
    /// Ascending by index. The lease keeper sends one at a time.
    proposed: VecDeque<Renewal>,
    /// Index up to which the log was searched. Never above the commit index, so that the result
    /// stays true in later terms.
    searched: u64,
    /// The leases that the searched entries may grant or end, each after the index of its entry.
    unsettled: VecDeque<(u64, i64)>,
}

impl Renewals {
    /// Removes a renewal that nobody waits for any longer. Returns the error to answer with.
    pub fn cancel(&mut self, id: &RequestId) -> Option<Rejected> {
        let at = self.proposed.iter().position(|renewal| renewal.id == *id)?;
        self.proposed.remove(at).map(|_| unconfirmed())
    }

    /// Answers all renewals with "outcome unknown".
    pub fn abandon(&mut self, effects: &mut Vec<Effect>) {
        let answer = |renewal: Renewal| Effect::Answer(renewal.id, Answer::Rejected(unconfirmed()));
        effects.extend(self.proposed.drain(..).map(answer));
    }
}

impl<E: Engine> Replica<E> {
    /// Proposes a renewal at once, in an entry of its own. It does not queue behind other commands,
    /// and is taken even if too much waits to be applied: both may last as long as the long entry.
    pub(super) fn renew(&mut self, id: RequestId, leases: Vec<i64>, effects: &mut Vec<Effect>) {
        // The command has an id that no request has, so that its outcome answers nobody.
        let unawaited = RequestId { sequence: !id.sequence, ..id };
        let op = Op::RenewLeases(RenewLeases { ids: leases.clone() });
        let command = Command { id: Some(unawaited), op: Some(op), caller: None };
        let data = command::encode_payload_from(self.payload_version(), vec![command]);
        let accepts = self.leads() && !self.stopping && !self.persisting.is_full();
        if accepts && self.node.propose(Vec::new(), data).is_ok() {
            let index = self.node.raft.raft_log.last_index();
            let term = self.node.raft.term;
            self.renewals.proposed.push_back(Renewal { id, index, term, leases });
        } else {
            let why = "the leases cannot be renewed now".to_owned();
            effects.push(Effect::Answer(id, Answer::Rejected(Rejected::NotApplied(why))));
        }
    }

    /// Answers the renewals that are committed. Searches a bounded part of the log in each call, so
    /// an answer may take several.
    pub(super) fn settle_renewals(&mut self, effects: &mut Vec<Effect>) -> Result<(), Fatal> {
        let applied = self.applied.index;
        while self.renewals.unsettled.front().is_some_and(|(index, _)| *index <= applied) {
            self.renewals.unsettled.pop_front();
        }
        let Some(&Renewal { index, term, .. }) = self.renewals.proposed.front() else {
            return Ok(());
        };
        // Only the leader of its term knows that the entry at this index is still the renewal.
        if !self.leads() || term != self.node.raft.term {
            self.renewals.abandon(effects);
            return Ok(());
        }
        self.search_leases(index.min(self.node.raft.raft_log.committed))?;
        let renewals = &mut self.renewals;
        if renewals.searched >= index
            && let Some(Renewal { id, mut leases, .. }) = renewals.proposed.pop_front()
        {
            let unsettled: BTreeSet<i64> = renewals.unsettled.iter().map(|(_, id)| *id).collect();
            let is_settled =
                |id| !unsettled.contains(&id) && !unsettled.contains(&lease::EVERY_LEASE);
            leases.retain(|id| is_settled(*id) || mutant!(RenewPastRevocation));
            effects.push(Effect::Answer(id, Answer::Renewed(leases)));
        }
        Ok(())
    }

    /// Searches the next entries that are not applied, up to the committed index `last`.
    fn search_leases(&mut self, last: u64) -> Result<(), Fatal> {
        let renewals = &mut self.renewals;
        renewals.searched = renewals.searched.max(self.applied.index);
        if renewals.searched >= last {
            return Ok(());
        }
        let max_bytes = self.options.max_reread_bytes;
        let mut decoded_bytes = 0;
        for entry in self.node.store().read(renewals.searched + 1, last + 1, max_bytes)? {
            let leases = lease::granted_or_ended(&entry)?;
            renewals.unsettled.extend(leases.into_iter().map(|id| (entry.index, id)));
            renewals.searched = entry.index;
            // Compressed entries take longer than their size in the log suggests.
            decoded_bytes += command::payload_bytes(&entry.data) as u64;
            if decoded_bytes >= max_bytes {
                break;
            }
        }
        Ok(())
    }
}

fn unconfirmed() -> Rejected {
    Rejected::Unknown("the renewal was proposed but not confirmed".to_owned())
}
