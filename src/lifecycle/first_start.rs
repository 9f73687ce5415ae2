//! First start of a member: it founds a cluster with others, or joins a running one.
//!
//! With [`Plan::Majority`](super::Plan), all ids follow from the flags or from restored data, so
//! every founder can write the first state by itself. Raft would never notice if these states
//! differed. So a founder takes part only once a majority, or a member of the running cluster, has
//! reported the same *origin*: the hash of the founders and their data.

use std::collections::BTreeSet;

use super::{
    Effect, Lifecycle, Lineage, Plan, Presence, Report, Survey, advice,
    bootstrap::{Heard, Step},
    entries,
};
use crate::{
    config::{ClusterEntry, is_https},
    error::Fatal,
    machine,
    proto::{FoundingRecord, JoinResponse, Member, Members, id_text, join_response::Refusal},
};

/// Number of surveys that may miss a joining member at the URL that it was added with.
const MAX_MISSES: u32 = 5;

impl Lifecycle {
    /// Checks the name and the peer URLs of the flags against imported or restored data that have not
    /// run yet. Either alone may be outdated, because etcd reads neither to find a member's id.
    ///
    /// # Errors
    /// When both are another founder's. The start would take the id from the owner of the data.
    pub fn check_owner(&self, name: &str, peer_urls: &[String]) -> Result<(), Fatal> {
        let Some(founders) = self.founders().filter(|_| !self.options.force) else { return Ok(()) };
        let Some(owner) = machine::member(&founders, self.options.id) else { return Ok(()) };
        let others = founders.members.iter().filter(|member| member.id != owner.id);
        // An added member has no name before its first start.
        let namesakes = others.filter(|member| member.name == name || member.name.is_empty());
        let has_url = namesakes.flat_map(Member::peer_urls).any(|url| peer_urls.contains(&url));
        if has_url && owner.name != name {
            return Err(advice::data_of_other_founder(owner, name));
        }
        Ok(())
    }

    /// Returns the cluster id and the URLs with which a waiting founder that has data introduces itself.
    /// An empty founder whose flags lack it must learn of those data before it founds a cluster.
    pub fn introduction(&self) -> Option<(u64, Vec<String>)> {
        let founders = self.founders().filter(|_| self.replicated.is_some())?;
        Some((founders.cluster_id, self.own_urls()))
    }

    /// Founds the cluster once a majority of the voters is known to start from the same state.
    pub(super) fn found_by_majority(
        &mut self,
        founders: &Members,
        survey: &Survey,
        effects: &mut Vec<Effect>,
    ) {
        // Taking part with a copy of another founder's flags would cost that founder its id.
        if let Some(url) = self.taken_url(survey) {
            return effects.push(Effect::Warn(advice::at_url_of_other_founder(&url)));
        }
        if let Some(refusal) = self.check_older_copy(survey, effects) {
            return effects.push(Effect::Refuse(refusal));
        }
        let own = self.own_report();
        let running = survey.running(Some(founders.cluster_id));
        let fits = |peer: &Report| peer.lineage.fits(&own.lineage);
        if running.clone().any(|peer| fits(peer) && peer.has_removed(self.options.id)) {
            return match self.heals() && self.replicated.is_some() {
                true => self.leave(effects),
                false => effects.push(Effect::Refuse(advice::removed_before(self.options.id))),
            };
        }

        // A leftover member is no obstacle to a founder whose own side works.
        let is_awaited = |peer| survey.side_of(peer).all(fits) && survey.has_quorum(peer, None);
        let mut rivals = running.clone().filter(|peer| !fits(peer) && !peer.is_etcd());
        let has_working_side = running.clone().any(is_awaited);
        if has_working_side {
            self.earlier_cluster.forget();
            // The first advice may be harmful by now, so it does not return if this quorum is lost.
            if let Some(met) = self.met_data.take() {
                self.withdraw_anew(advice::withdrawn_beside_quorum(&met), effects);
            }
        } else if let Some(rival) = rivals.clone().find(|rival| survey.has_quorum(rival, None)) {
            let id = self.options.id;
            return effects.push(Effect::Refuse(match rival.lineage.shares_origin(&own.lineage) {
                true => taken(id, rival),
                false => advice::other_origin(id),
            }));
        } else if own.is_blank_founding() {
            // A restore is meant to replace a cluster. An empty disk may be an accident.
            self.note_earlier_cluster(&own, rivals.next(), survey, effects);
        } else if self.withdrawal.is_none() {
            self.earlier_restore.learn(&own, survey);
            if let Some(url) = self.earlier_restore.witness_to_await(&own, survey) {
                return effects.push(Effect::Warn(advice::restored_again(self.options.id, url)));
            }
        }
        // A side with a quorum does not end a withdrawal: this vote could keep it alive in a restore. Nor
        // does a member that returns without the data, because its volume may not be mounted.
        if self.withdrawal.is_some() && !mutant!(ForgetRestoredFounder) {
            return;
        }
        if let Some(why) = self.earlier_cluster.warning() {
            return effects.push(Effect::Warn(why.to_owned()));
        }
        let newest = running.filter(|peer| fits(peer)).max_by_key(|peer| peer.hello.applied_index);
        let must_wait = match newest {
            None => self.awaits_founders(&own, survey, effects),
            Some(peer) => !has_working_side && self.awaits_voters(peer.members(), survey, effects),
        };
        // Flags and restored data lack the members that were added later, so only a call shows those.
        // A sole founder does not wait, because tests and tools start so many.
        let may_miss_caller = self.awaits_callers && founders.members.len() > 1;
        if must_wait || (may_miss_caller && !has_working_side && !mutant!(FoundBeforeCallers)) {
            return;
        }
        // Without a quorum nothing arrives, and a script may start the next member only once this is ready.
        self.is_late_founder = has_working_side;
        if self.replicated.is_none() {
            self.store_lineage(founders, effects);
            effects.push(Effect::FoundByMajority(
                self.identity(founders.cluster_id),
                founders.clone(),
            ));
        }
        self.run(effects);
    }

    /// Returns whether this member must wait before it is the first to found the cluster.
    fn awaits_founders(&self, own: &Report, survey: &Survey, effects: &mut Vec<Effect>) -> bool {
        let needs_all = self.is_homeless() && !mutant!(FoundWithoutAll);
        let Some(absent) = absent_founders(own, survey, needs_all) else { return false };
        effects.push(Effect::Warn(format!("the cluster is forming: waiting for {absent}")));
        true
    }

    /// Returns whether this member must wait before it follows a side that has no quorum without it.
    /// That side may have missed its whole earlier life, and the writes that it made with another voter.
    fn awaits_voters(&self, members: &Members, survey: &Survey, effects: &mut Vec<Effect>) -> bool {
        let others = members.voters().filter(|it| it.id != self.options.id);
        let causes = Vec::from_iter(others.filter_map(|it| absent_voter(it, members, survey)));
        let must_wait = self.is_homeless() && !causes.is_empty() && !mutant!(FollowWithoutAll);
        if must_wait {
            effects.push(Effect::Warn(advice::silent_voters(&causes.join(", "))));
        }
        must_wait
    }

    /// Returns another founder's URL at which this one answers, if it has no data and has not answered
    /// at its own. A wildcard listener may answer at both, and a member behind NAT at neither.
    pub(super) fn taken_url(&self, survey: &Survey) -> Option<String> {
        let Plan::Majority(founders) = &self.options.plan else { return None };
        let is_self = |url: &String| self.answers_at(url, survey);
        if self.replicated.is_some() || self.own_urls().iter().any(is_self) {
            return None;
        }
        let others = entries(&founders.members).filter(|entry| entry.id != self.options.id);
        others.map(|entry| entry.url).find(is_self)
    }

    /// Returns whether the answer from a URL has this member's id and incarnation.
    fn answers_at(&self, url: &str, survey: &Survey) -> bool {
        let Some(Ok(Report { hello, .. })) = survey.answer(url) else { return false };
        hello.member_id == self.options.id
            && hello.incarnation == self.bootstrap.agreement().incarnation
    }

    /// Stops an empty founder that sees its earlier cluster: as `rival`, as a real etcd, restored, or under
    /// another id. It stays up, because after a restart it would found as soon as that cluster is stopped.
    fn note_earlier_cluster(
        &mut self,
        own: &Report,
        rival: Option<&Report>,
        survey: &Survey,
        effects: &mut Vec<Effect>,
    ) {
        let id = self.options.id;
        let own_urls = self.own_urls();
        let mut withdraw = |met: String, why: String| {
            if self.withdrawal.is_none() {
                self.met_data = Some(met);
            }
            self.withdraw(why, effects);
        };
        if let Some(rival) = rival {
            let met = format!("an earlier founding in {}", advice::place(rival));
            withdraw(met, advice::cluster_without_quorum(id, rival));
        } else if let Some(etcd) = etcd_of_cluster(own.members(), &own_urls, survey) {
            let met = format!("a real etcd as {}", advice::place(etcd));
            withdraw(met, advice::empty_beside_etcd(id, etcd));
        } else if let Some(url) = restored_founder(own, &own_urls, survey) {
            let met = format!("restored or imported data at {url}");
            withdraw(met, advice::empty_beside_restored(&url));
        }
        self.earlier_cluster.learn(own, survey);
    }

    /// Takes the next steps of the [`Bootstrap`](super::bootstrap::Bootstrap).
    pub(super) fn found_unanimously(&mut self, survey: &Survey, effects: &mut Vec<Effect>) {
        if self.is_id_taken(survey, effects) {
            return;
        }
        let obstacle = self.hear_founders(survey);
        // A cluster outranks other obstacles, whose remedies could replace it although it works.
        let obstacle = self.founder_in_other_cluster(survey).or(obstacle);
        loop {
            let last = match (self.bootstrap.step(), &obstacle) {
                (Step::Prepare(record), _) => {
                    self.bootstrap.agreement_mut().prepared = Some(record);
                    effects.push(Effect::StoreAgreement(self.bootstrap.agreement().clone()));
                    continue;
                }
                (Step::Renew, _) => {
                    self.renew(effects);
                    continue;
                }
                (Step::Found(record), _) => {
                    let identity = self.identity(machine::cluster_id(&record));
                    self.lineage.adopt(&machine::founding_members(&record));
                    effects.push(Effect::FoundUnanimously(identity, record));
                    return self.run(effects);
                }
                // Leaving a record can wait too, because the next one needs all listed founders.
                (_, Some(obstacle)) => Effect::Warn(obstacle.clone()),
                (Step::Leave(record), None) => {
                    let mut founders = self.bootstrap.others();
                    founders.retain(|(id, _)| record.founders.iter().any(|it| it.id == *id));
                    Effect::AskToDecline(record, founders)
                }
                (Step::Stuck(why), None) => Effect::Warn(why),
                (Step::Wait(why), None) => Effect::Wait(why),
            };
            return effects.push(last);
        }
    }

    /// Passes the reports to the bootstrap. Returns a problem with a listed founder that only an operator
    /// can solve. The URLs of an earlier list may have any use by now.
    fn hear_founders(&mut self, survey: &Survey) -> Option<String> {
        let mut obstacle = None;
        for (id, url) in self.bootstrap.others() {
            let why = match survey.answer(&url) {
                Some(Ok(peer)) if peer.is_etcd() => {
                    format!(
                        "member {id} at {url}: {}; otherwise correct --cluster",
                        advice::ETCD_PEER
                    )
                }
                // A damaged member runs on empty databases, with a new incarnation at each start. It would
                // pass for a wiped one, and could not release the others from a record with it.
                Some(Ok(peer)) if peer.hello.has_damaged_data => advice::damaged_founder(&url),
                Some(Ok(Report { hello, list, .. })) if hello.member_id == id => {
                    self.bootstrap.hear(&url, Heard { hello: hello.clone(), list: list.clone() });
                    continue;
                }
                Some(Ok(Report { hello, .. })) => {
                    let found = hello.member_id;
                    format!("{url} is member {found}, but --cluster says {id}: correct --cluster")
                }
                Some(Err(failure)) if failure.presence != Presence::Absent => {
                    format!("member {id} at {url}: {}", failure.why)
                }
                // The founder has not started yet, or has stopped.
                _ => continue,
            };
            if self.options.listed.contains(&ClusterEntry { id, url }) {
                obstacle = Some(why);
            }
        }
        obstacle
    }

    /// Returns the advice beside a listed founder whose cluster is not the one that this member agreed to.
    fn founder_in_other_cluster(&self, survey: &Survey) -> Option<String> {
        let agreed = self.bootstrap.agreed_cluster_id();
        self.options.listed.iter().find_map(|ClusterEntry { id, url }| {
            let hello = &survey.running_at(url)?.hello;
            let is_other = hello.member_id == *id && Some(hello.cluster_id) != agreed;
            is_other.then(|| advice::founder_in_cluster(hello, url))
        })
    }

    /// Leaves a record that was based on an earlier list, unless its cluster may still be founded.
    pub(super) fn leave_record(
        &mut self,
        record: &FoundingRecord,
        declined: &BTreeSet<u64>,
        effects: &mut Vec<Effect>,
    ) {
        effects.push(match self.bootstrap.leave(record, declined) {
            Some(why) => Effect::Warn(why),
            None => Effect::StoreAgreement(self.bootstrap.agreement().clone()),
        });
    }

    /// Returns whether this member promises never to take part in the cluster of a record.
    pub fn decline(&mut self, record: &FoundingRecord, effects: &mut Vec<Effect>) -> bool {
        if let Some(replicated) = &self.replicated {
            // A member of one cluster never takes part in another, so it need not store that.
            let is_own = replicated.cluster_id == machine::cluster_id(record);
            return !is_own && self.bootstrap.is_named(record);
        }
        // Before its first survey, a founder cannot know whether that cluster has been founded.
        if self.options.plan != Plan::Unanimous || self.surveys == 0 || self.runs {
            return false;
        }
        let promises = self.bootstrap.agreement().declined.len();
        let has_declined = self.bootstrap.decline(record);
        if self.bootstrap.agreement().declined.len() > promises {
            effects.push(Effect::StoreAgreement(self.bootstrap.agreement().clone()));
        }
        has_declined
    }

    /// Asks a listed member whose cluster has added this one to bind its incarnation.
    pub(super) fn join(&mut self, survey: &Survey, effects: &mut Vec<Effect>) {
        // Joining the cluster of a declined record would break that promise.
        if !self.bootstrap.agreement().declined.is_empty() {
            self.renew(effects);
        }
        let id = self.options.id;
        let mut listed = self.listed_reports(survey);
        // A sole founder that heals itself knows its cluster only by the calls.
        if listed.is_empty() {
            listed.extend(self.caller_reports(survey));
        }
        let hosts = listed.iter().filter(|(_, peer)| {
            machine::member(peer.members(), id).is_some() && !self.is_known_otherwise(peer, survey)
        });
        // Taking turns gets past a member that answers but cannot reach its leader.
        let hosts: Vec<_> = hosts.collect();
        let in_turn = hosts.iter().cycle().skip(self.surveys as usize % hosts.len().max(1));
        let host = in_turn.take(hosts.len()).max_by_key(|(_, peer)| survey.has_quorum(peer, None));
        if let Some((url, host)) = host {
            return self.ask_to_bind(url, host, survey, effects);
        }
        if self.is_id_taken(survey, effects) {
            return;
        }
        effects.push(Effect::Wait(match listed.first() {
            Some((url, peer)) => advice::not_added(id, url, peer),
            None => self.describe_awaited(survey),
        }));
    }

    /// Returns the members that a joiner waits for, each with the reason why it does not count.
    fn describe_awaited(&self, survey: &Survey) -> String {
        let own_urls = self.own_urls();
        let mut others = self.bootstrap.others();
        let contacts = self.contacts.iter().filter(|it| !own_urls.contains(&it.url));
        others.extend(contacts.map(|it| (it.id, it.url.clone())));
        let causes = Vec::from_iter(others.into_iter().map(|(id, url)| {
            format!("member {} at {url}: {}", id_text(id), silence(survey, &url))
        }));
        self.with_remedy_for_contacts(format!("joining: waiting for {}", causes.join("; ")))
    }

    /// Asks for the binding, if the others would find this member at the URL they have added.
    fn ask_to_bind(
        &mut self,
        url: &str,
        host: &Report,
        survey: &Survey,
        effects: &mut Vec<Effect>,
    ) {
        let id = self.options.id;
        let incarnation = self.bootstrap.agreement().incarnation;
        let listed = self.own_urls();
        let added = machine::member(host.members(), id).map_or("", |own| &own.peer_url);
        // The two may be names of one address, such as localhost and 127.0.0.1.
        if self.answers_at(added, survey) || listed.iter().any(|url| url == added) {
            return effects.push(Effect::AskToBind(url.to_owned(), incarnation));
        }
        self.misses += 1;
        if self.misses >= MAX_MISSES {
            effects.push(Effect::Refuse(advice::added_elsewhere(id, added, &listed.join(","))));
        }
    }

    /// Stores the cluster that has bound this member's incarnation. The next survey explains a
    /// refusal.
    pub(super) fn finish_joining(
        &mut self,
        url: &str,
        answer: Result<JoinResponse, String>,
        effects: &mut Vec<Effect>,
    ) {
        let members = answer.and_then(|response| match (response.refusal(), response.members) {
            (Refusal::None, Some(members)) if members.cluster_id != 0 => Ok(members),
            (Refusal::Unavailable, _) => Err(advice::JOIN_UNAVAILABLE.to_owned()),
            (refusal, _) => Err(format!("it answers {}", refusal.as_str_name())),
        });
        match members {
            Ok(members) => {
                self.store_lineage(&members, effects);
                // The state lists nobody until the first snapshot, and the flags may be outdated.
                self.remember(entries(&members.members), effects);
                effects.push(Effect::Join(self.identity(members.cluster_id)));
                self.run(effects);
                effects.push(Effect::Learn(members));
            }
            Err(why) => effects.push(Effect::Wait(format!("joining: the cluster at {url}: {why}"))),
        }
    }

    /// Returns the reports from the flags' URLs and the contacts that come from a related cluster.
    pub(super) fn listed_reports<'a>(&self, survey: &'a Survey) -> Vec<(String, &'a Report)> {
        let listed = self.options.listed.iter().chain(&self.contacts);
        let others = listed.filter(|entry| entry.id != self.options.id);
        others.filter_map(|it| self.related_report(&it.url, survey)).collect()
    }

    /// Returns the reports of the callers that are members of a related cluster, with their URLs.
    pub(super) fn caller_reports<'a>(&self, survey: &'a Survey) -> Vec<(String, &'a Report)> {
        self.callers.iter().filter_map(|url| self.related_report(url, survey)).collect()
    }

    fn related_report<'a>(&self, url: &str, survey: &'a Survey) -> Option<(String, &'a Report)> {
        let peer = survey.running_at(url)?;
        // An admission first removes this member's URL, which may be the only one in common.
        let is_asked = self.asked.as_ref().is_some_and(|leader| leader.is_on_side_of(peer));
        let continues_data = self.damage().is_some_and(|own| peer.lineage.continues(&own.lineage));
        let is_related = is_asked || continues_data || self.known_peers.is_related(url, peer);
        is_related.then(|| (url.to_owned(), peer))
    }

    /// Returns whether a peer's side has had this member's id with other data, or has removed it.
    pub(super) fn is_known_otherwise(&self, peer: &Report, survey: &Survey) -> bool {
        let id = self.options.id;
        let own = mutant!(DisownBinding, self.bootstrap.agreement().incarnation, 0);
        survey.side_of(peer).any(|peer| {
            let is_bound_otherwise = peer.incarnation_of(id).is_some_and(|bound| bound != own);
            peer.has_removed(id) || is_bound_otherwise || self.is_early_copy(peer)
        })
    }

    /// Returns whether this member, which has no data, must have had some in a peer's cluster. Its disk
    /// is then a copy from before it agreed or joined, with the right incarnation and none of its promises.
    ///
    /// In a cluster without an origin, each voter has agreed to the founding, or has caught up as a
    /// learner. Other clusters have voters that never ran, and those may repeat an interrupted join. A
    /// copy joins there too, but gives no vote before its first snapshot (`Replica::may_vote`).
    fn is_early_copy(&self, peer: &Report) -> bool {
        let members = peer.members();
        let is_voter = machine::member(members, self.options.id).is_some_and(|own| !own.learner);
        let has_agreed = self.bootstrap.agreed_cluster_id() == Some(peer.hello.cluster_id);
        members.origin.is_empty() && is_voter && !has_agreed
    }

    /// Returns whether a listed member's cluster rules this id out. Refuses the start if that
    /// cluster works. Otherwise the member waits, because that cluster may be a leftover.
    fn is_id_taken(&self, survey: &Survey, effects: &mut Vec<Effect>) -> bool {
        let id = self.options.id;
        let listed = self.listed_reports(survey).into_iter().map(|(_, peer)| peer);
        let witnesses = listed.filter(|peer| self.is_known_otherwise(peer, survey));
        let Some(witness) = witnesses.max_by_key(|peer| survey.has_quorum(peer, None)) else {
            return false;
        };
        effects.push(match survey.has_quorum(witness, None) {
            true => Effect::Refuse(taken(id, witness)),
            false => Effect::Warn(advice::cluster_without_quorum(id, witness)),
        });
        true
    }

    fn renew(&mut self, effects: &mut Vec<Effect>) {
        let incarnation = self.draw();
        self.renew_as(incarnation, effects);
    }

    pub(super) fn renew_as(&mut self, incarnation: u64, effects: &mut Vec<Effect>) {
        self.bootstrap.renew(incarnation);
        self.lineage = Lineage::of_member(self.options.id, incarnation);
        effects.push(Effect::StoreAgreement(self.bootstrap.agreement().clone()));
    }

    pub(super) fn store_lineage(&mut self, members: &Members, effects: &mut Vec<Effect>) {
        self.lineage.adopt(members);
        effects.push(Effect::StoreLineage(self.lineage.clone()));
    }
}

fn taken(id: u64, witness: &Report) -> Fatal {
    match witness.has_removed(id) {
        true => advice::removed_before(id),
        false => advice::already_bootstrapped(id),
    }
}

/// Returns why a URL gave no report of a member of a related cluster.
fn silence<'a>(survey: &'a Survey, url: &str) -> &'a str {
    match survey.answer(url) {
        Some(Err(failure)) => &failure.why,
        Some(Ok(peer)) if peer.is_etcd() => advice::ETCD_PEER,
        Some(Ok(peer)) if peer.hello.has_damaged_data => advice::DAMAGED_PEER,
        Some(Ok(peer)) if peer.hello.applied_index > 0 => {
            "it is not in the cluster that has listed this member; if that was a leftover, restart this member"
        }
        None if !is_https(url) => {
            "not asked: a member with only https:// URLs asks none at http://"
        }
        _ => "it is starting",
    }
}

/// Returns a real etcd with the founders' cluster id. Flags that list a grown cluster give another
/// id, so an etcd also counts if it and this member list each other.
fn etcd_of_cluster<'a>(
    founders: &Members,
    own_urls: &[String],
    survey: &'a Survey,
) -> Option<&'a Report> {
    let listed = entries(&founders.members).filter_map(|entry| survey.answer(&entry.url)?.ok());
    let mutual = listed.filter(|peer| peer.lists_any(own_urls));
    survey.running(Some(founders.cluster_id)).chain(mutual).find(|peer| peer.is_etcd())
}

/// Returns the URL of a founder that waits with restored data, if one of the two lists the other. Its
/// cluster id does not matter, because the restore may have been given another token.
fn restored_founder(own: &Report, own_urls: &[String], survey: &Survey) -> Option<String> {
    let is_restored = |peer: &Report| {
        peer.hello.cluster_id == 0 && peer.members().cluster_id != 0 && !peer.is_blank_founding()
    };
    let listed_urls = own.listed_urls();
    let is_related =
        |url: &String, peer: &Report| listed_urls.contains(url) || peer.lists_any(own_urls);
    let found = survey.reports().find(|(url, peer)| is_restored(peer) && is_related(url, peer));
    found.map(|(url, _)| url.clone())
}

/// Returns the founders that do not count and why, unless enough agree with this one: all of them
/// if `needs_all`, and otherwise a majority.
fn absent_founders(own: &Report, survey: &Survey, needs_all: bool) -> Option<String> {
    let founders = own.members();
    let mut agreed = BTreeSet::from([own.hello.member_id]);
    let mut absent = BTreeSet::new();
    let others = entries(&founders.members).filter(|entry| entry.id != own.hello.member_id);
    for ClusterEntry { id, url } in others {
        let peer = survey.answer(&url).and_then(Result::ok);
        let why = match peer.filter(|peer| !peer.is_etcd()) {
            None => silence(survey, &url),
            Some(peer) if peer.members().cluster_id == 0 => advice::only_joins(own),
            Some(peer) if peer.members().cluster_id != founders.cluster_id => {
                "cluster ID mismatch: compare --initial-cluster and its token"
            }
            Some(peer) if peer.members().origin != founders.origin => {
                "it starts from other data or other names"
            }
            Some(peer) if peer.hello.member_id != id => "another member answers there",
            Some(peer) if peer.has_withdrawn() || !peer.lineage.fits(&own.lineage) => {
                "it knows an earlier founding"
            }
            Some(_) => {
                agreed.insert(id);
                continue;
            }
        };
        absent.insert(format!("{url} ({why})"));
    }
    let has_agreed = |voter: &Member| agreed.contains(&voter.id);
    let are_enough = match needs_all {
        true => founders.voters().all(has_agreed),
        false => founders.has_majority(has_agreed),
    };
    (!are_enough).then(|| Vec::from_iter(absent).join(", "))
}

/// Returns a voter's URL and why it does not count, unless it answers as a member of this cluster or of
/// none. A member of another cluster may have this one's writes, restored or forced under another id.
fn absent_voter(voter: &Member, members: &Members, survey: &Survey) -> Option<String> {
    let urls = voter.peer_urls();
    let why = match urls.iter().find_map(|url| survey.answer(url)?.ok()) {
        None => silence(survey, &voter.peer_url),
        Some(peer) if [0, members.cluster_id].contains(&peer.members().cluster_id) => return None,
        Some(_) => "it answers for another cluster",
    };
    Some(format!("{} ({why})", voter.peer_url))
}
