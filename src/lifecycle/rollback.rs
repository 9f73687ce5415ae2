//! Older copies that have gone on: makes them rivals of the members that know their lost states.
//!
//! Both have one lineage, and their logs may even agree in every index and term. The only evidence is
//! a [`Rollback`]: a *witness* knows more of a member than that member
//! [has reported](super::ReportedStates). The member and those that it has met since form one side,
//! the witnesses and their other members the second. All rules for rivals then apply.
//!
//! A copy that has not surely gone on is no rival. It [withdraws](super::standing) instead, because
//! the witness may yet prevent the loss of writes.

use std::collections::{BTreeMap, BTreeSet};

use super::{Effect, Lifecycle, Mark, Report, Survey, advice, reported::OTHER_PEERS};
use crate::{machine, raftlog::DurableState};

/// Evidence that the disk of a member has gone back.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Rollback {
    member: u64,
    witness: u64,
    /// Newest state that the member remembers having reported to the witness.
    limit: DurableState,
    /// Newest term in which the witness knows the member. The copy is no newer.
    known_term: u64,
    /// Whether the member has surely been part of a quorum since.
    pub has_gone_on: bool,
}

/// History that a member follows after a rollback.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum History {
    /// The one that the older copy lacks.
    Original,
    /// The one that began with the older copy.
    FromCopy,
}

/// Histories that a member follows, by the id of the member that was rolled back.
pub(super) type Histories = BTreeMap<u64, History>;

impl Report {
    /// Returns the newest state that this member may have reported to a peer. Earlier versions do not
    /// tell.
    fn reported_to(&self, peer: u64) -> Option<DurableState> {
        let limits = &self.hello.reported_states.as_ref()?.members;
        let limit = |id: u64| limits.iter().find(|limit| limit.id == id);
        limit(peer).or_else(|| limit(OTHER_PEERS)).map(DurableState::from)
    }

    /// Returns the evidence that this member has against another.
    fn rollback_of(&self, other: &Self) -> Option<Rollback> {
        let witness = self.hello.member_id;
        let member = other.hello.member_id;
        let known = self.known_state_of(member)?;
        let limit = other.reported_to(witness)?;
        (limit.are_behind(&known) && self.is_on_side_of(other)).then(|| Rollback {
            member,
            witness,
            limit,
            known_term: known.term,
            has_gone_on: other.has_gone_on(witness, &known),
        })
    }

    /// Returns whether this older copy has surely been part of a quorum since it was put back. `known`
    /// is its state as a witness remembers it.
    pub(super) fn has_gone_on(&self, witness: u64, known: &DurableState) -> bool {
        let id = self.hello.member_id;
        let present = self.reported_to(id);
        let voters = machine::conf_state(self.members()).voters;
        // The copy is no newer than `known`, so an entry of a later term came after the rollback. A later
        // term alone takes no quorum.
        let has_later_entry = present.is_some_and(|present| present.last.term > known.term);
        // A sole voter serves before any witness can call.
        let serves =
            self.hello.has_served && voters.len() > 1 && present != self.reported_to(witness);
        voters.contains(&id) && (has_later_entry || serves)
    }
}

impl Lifecycle {
    /// Notes in each report the histories that its member follows. Returns `false` if a copy seems
    /// to have gone on for the first time: then nothing may be decided before the next one.
    ///
    /// One survey proves nothing, because the witness may have answered after the member, and after
    /// a new stream. If a later survey shows the same limit, there was no such stream.
    pub(super) fn separate_histories(&mut self, survey: &mut Survey) -> bool {
        self.histories.clear();
        let own = self.own_report();
        let reports: Vec<&Report> = survey.running(None).chain([&own]).collect();
        let against = |member| reports.iter().filter_map(move |it| it.rollback_of(member));
        let rollbacks: Vec<Rollback> = reports.iter().copied().flat_map(against).collect();
        let earlier = std::mem::replace(&mut self.rollbacks, rollbacks.clone());
        let (confirmed, suspected): (Vec<_>, Vec<_>) =
            rollbacks.into_iter().partition(|rollback| earlier.contains(rollback));
        if suspected.iter().any(|rollback| rollback.has_gone_on) {
            return false;
        }
        if confirmed.iter().any(|rollback| rollback.has_gone_on) {
            let findings = Findings { reports: reports.into_iter().cloned().collect(), confirmed };
            self.histories = findings.histories_of(&own);
            survey.reports_mut().for_each(|it| it.histories = findings.histories_of(it));
        }
        true
    }

    /// Withdraws for good if another history has a quorum, and so many voters that this member's side
    /// can have none. Its leader could otherwise overwrite this member when the evidence is out of sight.
    pub(super) fn check_histories(
        &mut self,
        own: &Report,
        survey: &Survey,
        effects: &mut Vec<Effect>,
    ) {
        let voters = machine::conf_state(own.members()).voters;
        let rivals = survey.running(self.cluster_id()).filter(|peer| peer.has_other_history(own));
        let working =
            rivals.filter(|rival| !rival.has_withdrawn() && survey.has_quorum(rival, None));
        let lost: BTreeSet<u64> =
            working.map(|rival| rival.hello.member_id).filter(|id| voters.contains(id)).collect();
        if !lost.is_empty() && 2 * lost.len() >= voters.len() {
            self.diverge(effects);
        }
    }

    /// Withdraws for good, because the other members have another log with the same lineage.
    pub(super) fn diverge(&mut self, effects: &mut Vec<Effect>) {
        self.mark(Mark::Diverged, effects);
        self.withdraw(advice::outranked(self.options.id, Mark::Diverged), effects);
    }
}

/// Reports of a survey, and the rollbacks in them that the survey before has shown too.
struct Findings {
    reports: Vec<Report>,
    confirmed: Vec<Rollback>,
}

impl Findings {
    fn histories_of(&self, member: &Report) -> Histories {
        let copies = self.reports.iter().filter(|copy| copy.is_on_side_of(member));
        copies.filter_map(|it| Some((it.hello.member_id, self.history_of(member, it)?))).collect()
    }

    /// Returns the history that a member follows, if `copy` was rolled back and has gone on.
    fn history_of(&self, member: &Report, copy: &Report) -> Option<History> {
        let id = member.hello.member_id;
        let limit = copy.reported_to(id)?;
        let witnesses = self.reports.iter().filter_map(|it| Some((it, self.rollback(copy, it)?)));
        // One witness to whom the copy has not gone on makes it withdraw.
        if !witnesses.clone().map(|(_, rollback)| rollback.has_gone_on).min()? {
            return None;
        }

        let is_witness = witnesses.clone().any(|(_, rollback)| rollback.witness == id);
        let was_member =
            witnesses.clone().any(|(it, _)| machine::member(it.members(), id).is_some());
        let is_recent = copy.reported_to(copy.hello.member_id) == Some(limit)
            || witnesses.clone().all(|(_, rollback)| limit.last.term > rollback.known_term);
        // The member that the copy has met may have got its original disk back since.
        let has_met_copy = is_recent && self.rollback(member, copy).is_none();
        let follows_copy = has_met_copy && machine::member(copy.members(), id).is_some();
        let is_original = is_witness || (was_member && !follows_copy);
        Some(if is_original { History::Original } else { History::FromCopy })
    }

    fn rollback(&self, member: &Report, witness: &Report) -> Option<Rollback> {
        witness.rollback_of(member).filter(|rollback| self.confirmed.contains(rollback))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        proto::{FoundingHello, LogPosition, Member, Members},
        raftlog::PeerStates,
    };

    const COPY: u64 = 1;
    const WITNESS: u64 = 2;

    fn state(term: u64, last_term: u64) -> DurableState {
        DurableState { term, vote: 0, last: LogPosition { index: 9, term: last_term } }
    }

    fn report(id: u64, states: &[(u64, DurableState)], change: fn(&mut FoundingHello)) -> Report {
        let mut peer_states = PeerStates::default();
        states.iter().for_each(|(peer, state)| _ = peer_states.learn(*peer, state));
        let members = (1..=3).map(|id| Member { id, ..Member::default() }).collect();
        let mut hello = FoundingHello {
            member_id: id,
            members: Some(Members { members, ..Members::default() }),
            peer_states: Some((&peer_states).into()),
            reported_states: Some((&peer_states).into()),
            ..FoundingHello::default()
        };
        change(&mut hello);
        Report::new(hello, None)
    }

    /// Returns whether a copy that went back from term 5 to term 3 has gone on.
    fn has_gone_on(present: DurableState, change: fn(&mut FoundingHello)) -> bool {
        let witness = report(WITNESS, &[(COPY, state(5, 5))], |_| {});
        let copy = report(COPY, &[(WITNESS, state(3, 3)), (COPY, present)], change);
        witness.rollback_of(&copy).expect("a rollback").has_gone_on
    }

    fn members(hello: &mut FoundingHello) -> &mut Vec<Member> {
        &mut hello.members.as_mut().unwrap().members
    }

    #[test]
    fn only_a_voter_that_was_part_of_a_quorum_has_gone_on() {
        assert!(has_gone_on(state(6, 6), |_| {}));
        assert!(has_gone_on(state(4, 4), |hello| hello.has_served = true));

        assert!(!has_gone_on(state(5, 5), |_| {}), "a copy of a running member");
        assert!(!has_gone_on(state(8, 3), |_| {}), "a term without entries");
        assert!(
            !has_gone_on(state(3, 3), |hello| hello.has_served = true),
            "a copy with its memory"
        );
        assert!(!has_gone_on(state(6, 6), |hello| members(hello)[0].learner = true), "a learner");
        let serves_alone = |hello: &mut FoundingHello| {
            hello.has_served = true;
            members(hello).truncate(1);
        };
        assert!(!has_gone_on(state(4, 4), serves_alone), "a sole voter");
    }
}
