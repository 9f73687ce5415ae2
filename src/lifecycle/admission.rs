//! The leader's side of `--auto-replace`: admits members that ask for a place in the cluster.
//!
//! An applicant gets the place of the member that is listed with its URL, or a new one. Each step is
//! an ordinary command: the former member is removed, and a learner is added under a new id. The
//! next step follows from the members, so any leader continues where another has stopped. Only the
//! limit on replacements and the role of a removed learner need [recent changes](Admissions), which a
//! member forgets when it restarts.

use std::{collections::BTreeSet, ops::Range, time::Duration};

use crate::{
    machine,
    proto::{
        AddMember, Alarms, Application, Member, Members, RemoveMember, SetAlarm, command::Op,
        etcdserverpb::AlarmType, id_text, split_urls,
    },
};

/// Ids that the cluster assigns by itself. They are above those that people choose, so that nobody
/// takes one for the number of a machine, and are exact in every JSON reader.
pub const ASSIGNED_IDS: Range<u64> = 1 << 32..1 << 36;

/// Maximum number of members up to which others may add themselves.
const MAX_MEMBERS: usize = 9;

/// Time for which a change is recent. So long an addition counts towards the limit on replacements,
/// and the role of a removed learner passes to its successor.
const RECENT_TIME: Duration = Duration::from_hours(1);

/// Time for which a learner counts as joining after its addition, although it has not connected.
const ARRIVAL_TIME: Duration = Duration::from_secs(10);

/// Everything that the leader knows when it decides about an application.
#[derive(Debug, Clone)]
pub struct Evidence {
    /// Members as of a linearizable read, with all known incarnations.
    pub members: Members,
    /// Alarms as of the same read.
    pub alarms: Alarms,
    /// The leader, and the members that take its messages.
    pub running: BTreeSet<u64>,
    /// Ticket of the process that answers at the applicant's first URL.
    pub ticket_at_url: u64,
    /// Time since the leader's start.
    pub now: Duration,
    /// Random number, from which a new id follows.
    pub seed: u64,
}

/// Next step of an admission.
#[derive(Debug, Clone, PartialEq)]
pub enum AdmissionStep {
    /// Carry out this command, and ask again.
    Propose(Op),
    /// Tell the applicant to join under this id.
    Admit(u64),
    /// Tell the applicant why it cannot join at present.
    Refuse(String),
}

/// Addition or removal of a member, as this member has seen it.
#[derive(Debug, Clone)]
struct Change {
    id: u64,
    peer_url: String,
    at: Duration,
}

/// Decides about applications. Every member follows the changes of the members, so that the limit on
/// replacements and the role of a learner outlast a change of the leader.
#[derive(Debug, Clone)]
pub struct Admissions {
    /// Maximum number of additions at one URL within [`RECENT_TIME`]; `None` without `--auto-replace`.
    limit: Option<usize>,
    /// Members at the last call of `observe`.
    known: Vec<Member>,
    /// Additions within [`RECENT_TIME`].
    additions: Vec<Change>,
    /// Removals within [`RECENT_TIME`] of learners that were to stay learners, and whose URLs no
    /// member has had since.
    removed_learners: Vec<Change>,
}

impl Admissions {
    /// Returns the state at a start, with the maximum number of replacements of a member in an hour.
    /// Without a limit the leader changes nothing, and only tells added members their ids.
    pub fn new(limit: Option<usize>) -> Self {
        Self { limit, known: Vec::new(), additions: Vec::new(), removed_learners: Vec::new() }
    }

    /// Takes note of the present members.
    pub fn observe(&mut self, members: &Members, now: Duration) {
        let present = &members.members;
        let former = std::mem::replace(&mut self.known, present.clone());
        let change = |it: &Member| Change { id: it.id, peer_url: it.peer_url.clone(), at: now };
        // The first list is no change.
        if !former.is_empty() {
            let added = present.iter().filter(|new| former.iter().all(|old| old.id != new.id));
            self.additions.extend(added.map(change));
        }
        let removed = former.iter().filter(|old| machine::member(members, old.id).is_none());
        self.removed_learners.extend(removed.filter(|old| old.stays_learner()).map(change));

        let is_recent = |change: &Change| now.saturating_sub(change.at) < RECENT_TIME;
        let is_unused = |url: &str| present.iter().all(|member| member.peer_url != url);
        self.additions.retain(is_recent);
        self.removed_learners.retain(|removal| is_recent(removal) && is_unused(&removal.peer_url));
    }

    /// Checks that this leader considers an application at all, before it calls the applicant's URL.
    ///
    /// # Errors
    /// Without `--auto-replace`, unless an operator has added a member at that URL which has yet to start.
    pub fn check_open_to(
        &self,
        application: &Application,
        members: &Members,
    ) -> Result<(), String> {
        let first_url = application.peer_urls.first().map_or("", String::as_str);
        let is_awaited =
            members.members.iter().any(|it| is_vacant(it) && it.has_peer_url(first_url));
        if self.limit.is_none() && !is_awaited {
            return Err("the leader runs without --auto-replace".to_owned());
        }
        Ok(())
    }

    /// Returns the next step for an application.
    pub fn decide(&mut self, application: &Application, evidence: &Evidence) -> AdmissionStep {
        let Evidence { members, alarms, .. } = evidence;
        self.observe(members, evidence.now);

        // 1. The applicant must be the process that the cluster finds at its URL.
        let openness = self.check_open_to(application, members);
        let holder = match openness.and_then(|()| holder_of(application, evidence)) {
            Ok(holder) => holder,
            Err(why) => return AdmissionStep::Refuse(why),
        };
        // 2. Nobody else would disarm the alarm of a member that has replaced itself.
        let mut removed = members.removed_ids.iter().copied().filter(|_| self.limit.is_some());
        if let Some(id) = removed.find(|id| machine::is_marked_corrupt(alarms, *id)) {
            return set_corrupt_alarm(id, false);
        }
        // 3. A vacant place needs no change. Without `--auto-replace`, only this case gets past step 1.
        if let Some(vacant) = holder.filter(|it| is_vacant(it) || mutant!(KeepLostIdentity)) {
            return AdmissionStep::Admit(vacant.id);
        }
        // 4. One member at a time.
        let is_other = |member: &&Member| holder.is_none_or(|holder| holder.id != member.id);
        let mut others = members.members.iter().filter(is_other);
        if let Some(joining) = others.find(|other| self.is_joining(other, evidence)) {
            let joining = id_text(joining.id);
            return AdmissionStep::Refuse(format!("member {joining} is still copying the data"));
        }
        match holder {
            Some(holder) => self.retire(holder, evidence),
            None => self.add(application, evidence),
        }
    }

    /// Returns whether a member is on its way to a vote. One that has died on the way must not keep
    /// all others from healing.
    fn is_joining(&self, member: &Member, evidence: &Evidence) -> bool {
        let is_arriving = self.additions.iter().any(|addition| {
            addition.id == member.id && evidence.now.saturating_sub(addition.at) < ARRIVAL_TIME
        });
        let is_present = is_arriving || evidence.running.contains(&member.id);
        member.learner && !member.stays_learner() && is_present && !mutant!(ReplaceTwoAtOnce)
    }

    /// Removes the member whose place the applicant wants, if the cluster does without it.
    fn retire(&self, holder: &Member, evidence: &Evidence) -> AdmissionStep {
        let is_corrupt = |id: u64| machine::is_marked_corrupt(&evidence.alarms, id);
        let is_sound = |id: u64| evidence.running.contains(&id) && !is_corrupt(id);
        let shown = id_text(holder.id);
        if is_sound(holder.id) && !mutant!(DisplaceRunningMember) {
            return AdmissionStep::Refuse(format!("member {shown} still runs"));
        }
        let is_sound_other = |voter: &Member| voter.id != holder.id && is_sound(voter.id);
        if !evidence.members.has_majority(is_sound_other) && !mutant!(ReplaceWithoutQuorum) {
            return AdmissionStep::Refuse(format!("no quorum runs without member {shown}"));
        }
        let count = self.additions.iter().filter(|it| it.peer_url == holder.peer_url).count();
        if self.limit.is_some_and(|limit| count < limit) {
            return AdmissionStep::Propose(Op::RemoveMember(RemoveMember { id: holder.id }));
        }
        if !is_corrupt(holder.id) {
            return set_corrupt_alarm(holder.id, true);
        }
        AdmissionStep::Refuse(format!(
            "this member has joined {count} times within an hour (--auto-replace-limit); check its \
             disk and its machine, then wait, or run `metastore member remove {shown}`"
        ))
    }

    fn add(&self, application: &Application, evidence: &Evidence) -> AdmissionStep {
        let members = &evidence.members;
        if members.members.len() >= MAX_MEMBERS {
            return AdmissionStep::Refuse(format!(
                "the cluster has {MAX_MEMBERS} members or more; add further ones with `metastore \
                 member add`"
            ));
        }
        let first = ASSIGNED_IDS.start + evidence.seed % (ASSIGNED_IDS.end - ASSIGNED_IDS.start);
        let is_unused = |id: &u64| !has_had(members, *id);
        let id = (first..ASSIGNED_IDS.end).chain(ASSIGNED_IDS).find(is_unused).unwrap_or(first);
        let (peer_url, more_peer_urls) = split_urls(&application.peer_urls);
        let promote_when_caught_up = self.removed_learners.iter().all(|it| it.peer_url != peer_url);
        let add = AddMember { id, peer_url, more_peer_urls, promote_when_caught_up };
        AdmissionStep::Propose(Op::AddMember(add))
    }
}

/// Returns the member that is listed at the applicant's URLs, if there is one. Fails if the
/// applicant is not at its URL, or if it resembles a member without being the same.
fn holder_of<'a>(
    application: &Application,
    evidence: &'a Evidence,
) -> Result<Option<&'a Member>, String> {
    let urls = BTreeSet::from_iter(application.peer_urls.iter().cloned());
    if evidence.ticket_at_url != application.ticket && !mutant!(DisplaceRunningMember) {
        let url = application.peer_urls.first().map_or("", String::as_str);
        return Err(format!("the leader reaches another process at {url}, or none"));
    }
    let address = |url: &str| url.split_once("://").map(|(_, address)| address.to_owned());
    let is_at_address = |url: &String| urls.iter().any(|own| address(own) == address(url));
    // Only etcd's command line gives names, and only to members that have started.
    let compare_names = |member: &Member| {
        (!member.name.is_empty() && !application.name.is_empty())
            .then(|| member.name == application.name)
    };
    let mut holder = None;
    for member in &evidence.members.members {
        let listed = member.peer_urls();
        let has_same_name = compare_names(member);
        let resembles = member.id == application.member_id
            || has_same_name == Some(true)
            || listed.iter().any(is_at_address);
        if !resembles {
            continue;
        }
        if BTreeSet::from_iter(listed.iter().cloned()) != urls || has_same_name == Some(false) {
            let separator = if member.name.is_empty() { "" } else { "=" };
            return Err(format!(
                "the cluster lists member {} as `{}{separator}{}`; if that is this member, start it \
                 as it is listed, or remove that entry; otherwise give this member a name or id, and a \
                 URL, of its own",
                id_text(member.id),
                member.name,
                listed.join(",")
            ));
        }
        holder = Some(member);
    }
    Ok(holder)
}

/// Returns whether a member is a learner that has never started. It has promised nothing, so its id is
/// free to take.
fn is_vacant(member: &Member) -> bool {
    member.learner && member.incarnation == 0
}

fn has_had(members: &Members, id: u64) -> bool {
    machine::member(members, id).is_some() || members.removed_ids.contains(&id)
}

fn set_corrupt_alarm(member: u64, active: bool) -> AdmissionStep {
    let alarm = AlarmType::Corrupt.into();
    AdmissionStep::Propose(Op::SetAlarm(SetAlarm { member, alarm, active }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_changes_of_the_last_hour_are_kept() {
        let mut admissions = Admissions::new(None);
        for minute in 0..200 {
            let peer_url = format!("http://learner-{minute}:2380");
            let learner = Member { id: minute + 1, peer_url, learner: true, ..Member::default() };
            let members = Members { members: vec![learner], ..Members::default() };
            admissions.observe(&members, Duration::from_mins(minute));
        }
        assert_eq!(admissions.additions.len(), 60);
        assert_eq!(admissions.removed_learners.len(), 60);
    }
}
