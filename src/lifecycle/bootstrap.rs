//! Unanimous bootstrap: all founders of a cluster agree on its first members before the first vote.
//!
//! Every founder has drawn an incarnation (a random number) and stored it. Once a founder knows the
//! incarnations of all others, and that their `--cluster` lists equal its own, it *prepares* the
//! one record that follows from them: it stores the record and reports it to the others. Once every
//! other founder has reported the same record, the founder belongs to the cluster of that record.
//! So one list of founders can never lead to two clusters, whichever messages are lost.
//!
//! # When a list is corrected
//!
//! Until its cluster is founded, a founder that is started with another list uses the new list. If
//! it had prepared a record, others may know that and may found that cluster at any time, so the
//! founder must not simply forget the record. It *leaves* the record, which requires two things:
//!
//! - Enough founders of the record, itself included, have promised on disk never to take part in
//!   its cluster that the rest are no majority. That cluster can then never elect a leader, whoever
//!   founds it. So no two working clusters share a member.
//! - Every founder of the record that is also in the new list has promised so. So no member that
//!   the new cluster needs is left behind in the old one.
//!
//! Promises name the record, and a record names incarnations. If a founder needs a record again
//! that it promised to stay out of, it draws a new incarnation, which leads to another record.
//!
//! A founder whose data was wiped has a different incarnation from the one in a record that the
//! others may have prepared. They leave their records in the same way.

mod lists;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use super::advice;
use crate::{
    config::ClusterEntry,
    machine,
    proto::{Founder, FoundingHello, FoundingRecord},
    raftlog::{Agreement, FOUNDING_POSITION},
};

/// Maximum number of promises that a founder gives, because anybody can ask for one.
const MAX_DECLINED: usize = 1024;

/// Agreements of this founder, and its knowledge of the others.
#[derive(Debug, Clone)]
pub(super) struct Bootstrap {
    id: u64,
    founders: Vec<ClusterEntry>,
    agreement: Agreement,
    /// Last report from each URL. By URL, because a corrected list may lead to another process.
    heard: BTreeMap<String, Heard>,
}

/// Report of another founder about itself.
#[derive(Debug, Clone, Default)]
pub(super) struct Heard {
    pub hello: FoundingHello,
    /// Its `--cluster` list, if its version reports it.
    pub list: Option<FoundingRecord>,
}

impl Heard {
    /// Returns whether the founder can still agree to a record. A member of a cluster never does, so it
    /// counts as absent: it may be wiped or replaced by the time that its URL answers again.
    fn is_founding(&self) -> bool {
        self.hello.cluster_id == 0
    }
}

/// Next step of a founder.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Step {
    /// Keep asking the others. The text says what the founder waits for.
    Wait(String),
    /// Like `Wait`, but only an operator can solve the problem.
    Stuck(String),
    /// Store this record, then continue.
    Prepare(FoundingRecord),
    /// Draw a new incarnation, because the present one has declined the record that would follow.
    Renew,
    /// Ask the founders of this record to decline it, then [`leave`](Bootstrap::leave) it.
    Leave(FoundingRecord),
    /// Found the cluster of this record, and belong to it.
    Found(FoundingRecord),
}

impl Bootstrap {
    pub fn new(id: u64, founders: Vec<ClusterEntry>, agreement: Agreement) -> Self {
        Self { id, founders, agreement, heard: BTreeMap::new() }
    }

    /// Returns the agreement that is on disk, or must be stored there.
    pub fn agreement(&self) -> &Agreement {
        &self.agreement
    }

    /// Returns the id of the cluster whose record this founder has prepared.
    pub fn agreed_cluster_id(&self) -> Option<u64> {
        self.agreement.prepared.as_ref().map(machine::cluster_id)
    }

    pub fn agreement_mut(&mut self) -> &mut Agreement {
        &mut self.agreement
    }

    /// Returns this member's report for other founders. It omits a record that this member is
    /// leaving, so that nobody founds its cluster in the meantime. If this member has declined its
    /// own record, it must leave it. It then reports incarnation 0 (none), so that founders that
    /// still want the record leave it as well.
    pub fn hello(&self) -> FoundingHello {
        let prepared = self.agreement.prepared.as_ref();
        let has_declined = prepared.is_some_and(|record| self.has_declined(record));
        FoundingHello {
            member_id: self.id,
            incarnation: if has_declined { 0 } else { self.agreement.incarnation },
            prepared: prepared.filter(|record| !self.is_leaving(record)).cloned(),
            ..FoundingHello::default()
        }
    }

    /// Returns the `--cluster` list, which other founders compare with theirs.
    pub fn list(&self) -> FoundingRecord {
        let entry = |entry: &ClusterEntry| Founder {
            id: entry.id,
            peer_url: entry.url.clone(),
            incarnation: 0,
        };
        FoundingRecord { founders: self.founders.iter().map(entry).collect() }
    }

    /// Returns the founders to ask, as (id, URL): all others in the list, and those of the prepared
    /// record, which may be based on an earlier list.
    pub fn others(&self) -> BTreeSet<(u64, String)> {
        let listed = self.founders.iter().map(|entry| (entry.id, entry.url.clone()));
        let agreed = self.agreement.prepared.iter().flat_map(|record| &record.founders);
        let agreed = agreed.map(|founder| (founder.id, founder.peer_url.clone()));
        listed.chain(agreed).filter(|(id, _)| *id != self.id).collect()
    }

    /// Records the report from a URL.
    pub fn hear(&mut self, url: &str, heard: Heard) {
        self.heard.insert(url.to_owned(), heard);
    }

    /// Returns the next step that follows from the reports so far.
    pub fn step(&self) -> Step {
        match &self.agreement.prepared {
            None => self.prepare(),
            Some(record) if self.is_leaving(record) => Step::Leave(record.clone()),
            Some(record) => self.found(record),
        }
    }

    /// Returns the last report of the founder `id` at `url`, unless another member answers there.
    fn heard(&self, id: u64, url: &str) -> Option<&Heard> {
        self.heard.get(url).filter(|heard| heard.hello.member_id == id)
    }

    fn prepare(&self) -> Step {
        let mut founders = Vec::new();
        let mut missing = Vec::new();
        let mut others = Vec::new();
        for ClusterEntry { id, url } in &self.founders {
            let incarnation = if *id == self.id {
                self.agreement.incarnation
            } else {
                let heard = self.heard(*id, url).filter(|heard| heard.is_founding());
                others.extend(heard);
                heard.map_or(0, |heard| heard.hello.incarnation)
            };
            match incarnation {
                0 => missing.push(format!("member {id} at {url}")),
                _ => founders.push(Founder { id: *id, peer_url: url.clone(), incarnation }),
            }
        }
        let record = FoundingRecord { founders };
        let lists = others.iter().find_map(|heard| self.other_list(heard));
        if let Some(why) = lists {
            Step::Stuck(why)
        } else if !missing.is_empty() {
            Step::Wait(format!("the cluster is forming: waiting for {}", missing.join(", ")))
        } else if let Some(why) = others.iter().find_map(|heard| objection(heard, &record)) {
            Step::Stuck(why)
        } else if self.has_declined(&record) {
            Step::Renew
        } else {
            Step::Prepare(record)
        }
    }

    fn found(&self, record: &FoundingRecord) -> Step {
        if self.is_founded(record) {
            // All founders had agreed by then, including this one.
            return Step::Found(record.clone());
        }
        let mut waiting = Vec::new();
        for founder in record.founders.iter().filter(|founder| founder.id != self.id) {
            match self.heard(founder.id, &founder.peer_url) {
                Some(heard) if heard.hello.prepared.as_ref() == Some(record) => {}
                Some(heard) if heard.is_founding() => {
                    match self.other_list(heard).or_else(|| objection(heard, record)) {
                        Some(why) => return Step::Stuck(why),
                        None => waiting.push(format!("member {} to agree", founder.id)),
                    }
                }
                _ => waiting.push(format!("member {} at {}", founder.id, founder.peer_url)),
            }
        }
        if waiting.is_empty() {
            Step::Found(record.clone())
        } else {
            Step::Wait(format!("the cluster is forming: waiting for {}", waiting.join(", ")))
        }
    }

    /// Returns whether a founder of the record already belongs to its cluster.
    fn is_founded(&self, record: &FoundingRecord) -> bool {
        let cluster_id = machine::cluster_id(record);
        self.heard.values().any(|heard| heard.hello.cluster_id == cluster_id)
    }

    /// Returns whether this founder must leave the record that it agreed to: because its list was
    /// corrected, because another founder's data was wiped, or because it has promised to. The
    /// result changes only with new reports and promises.
    fn is_leaving(&self, record: &FoundingRecord) -> bool {
        if self.has_declined(record) {
            return true;
        }
        let is_other = |founder: &Founder| {
            let heard = self.heard(founder.id, &founder.peer_url);
            founder.id != self.id
                && heard.is_some_and(|heard| heard.hello.incarnation != founder.incarnation)
        };
        let is_outdated = !self.lists(record) || record.founders.iter().any(is_other);
        is_outdated && !self.is_founded(record)
    }

    fn has_declined(&self, record: &FoundingRecord) -> bool {
        self.agreement.declined.contains(&machine::cluster_id(record))
    }

    /// Returns whether the record has the same founders as the list.
    fn lists(&self, record: &FoundingRecord) -> bool {
        let listed = self.founders.iter().map(|entry| (entry.id, entry.url.as_str()));
        listed.eq(record.founders.iter().map(|founder| (founder.id, founder.peer_url.as_str())))
    }

    /// Returns whether the record names this member with its present or a former incarnation.
    pub fn is_named(&self, record: &FoundingRecord) -> bool {
        let Agreement { incarnation, former, .. } = &self.agreement;
        let is_own = |of: u64| of == *incarnation || former.contains(&of);
        record.founders.iter().any(|named| named.id == self.id && is_own(named.incarnation))
    }

    /// Promises never to take part in the cluster of a record that names this member. Refuses if
    /// this founder still wants that cluster, or has given `MAX_DECLINED` promises. Returns whether
    /// the promise holds. The caller must store it before anyone learns of it.
    pub fn decline(&mut self, record: &FoundingRecord) -> bool {
        let named = record.founders.iter().find(|founder| founder.id == self.id);
        let Some(named) = named else { return false };
        let Agreement { incarnation, prepared, declined, former } = &self.agreement;
        if named.incarnation != *incarnation {
            return former.contains(&named.incarnation);
        }
        let cluster_id = machine::cluster_id(record);
        if declined.contains(&cluster_id) {
            return true;
        }
        let is_wanted = prepared.as_ref() == Some(record) && !self.is_leaving(record);
        if is_wanted || declined.len() >= MAX_DECLINED {
            return false;
        }
        self.agreement.declined.push(cluster_id);
        true
    }

    /// Forgets a record that this founder is leaving, if enough founders have declined it.
    /// Otherwise returns for whom it has to wait.
    pub fn leave(&mut self, record: &FoundingRecord, declined: &BTreeSet<u64>) -> Option<String> {
        let others = record.founders.iter().filter(|founder| founder.id != self.id);
        let mut waiting = Vec::new();
        for Founder { id, peer_url, incarnation } in others {
            let listed = self.founders.iter().find(|entry| entry.id == *id);
            let Some(entry) = listed.filter(|_| !declined.contains(id)) else { continue };
            let heard = self.heard(*id, &entry.url).or_else(|| self.heard(*id, peer_url));
            let is_founded = |heard: &&Heard| heard.hello.cluster_id == machine::cluster_id(record);
            if let Some(heard) = heard.filter(is_founded) {
                let what =
                    format!("member {id} belongs to the cluster of an earlier --cluster list");
                // Only a majority can apply entries after the founding.
                return Some(match heard.hello.applied_index > FOUNDING_POSITION.index {
                    true => format!(
                        "{what}, which is in use: start this member with that list, or add it \
                         there under a new id"
                    ),
                    false => format!(
                        "{what}, which has no majority and no data: move its data directory aside \
                         and start it again"
                    ),
                });
            }
            // A founder with wiped data cannot take part in the record that its former data agreed
            // to.
            let is_wiped = |heard: &Heard| ![0, *incarnation].contains(&heard.hello.incarnation);
            if !heard.is_some_and(is_wiped) {
                waiting.push(format!("member {id} at {}", entry.url));
            }
        }
        let enough = record.founders.len().div_ceil(2);
        if !waiting.is_empty() {
            return Some(advice::dropping_founding(&waiting.join(", ")));
        }
        if declined.len() + 1 < enough {
            return Some(advice::founders_missing(enough - 1 - declined.len()));
        }
        let cluster_id = machine::cluster_id(record);
        self.agreement.prepared = None;
        if !self.agreement.declined.contains(&cluster_id) {
            self.agreement.declined.push(cluster_id);
        }
        None
    }

    /// Switches to a new incarnation. The agreements of the former one no longer count, because it
    /// has left them all.
    pub fn renew(&mut self, incarnation: u64) {
        let former = std::mem::replace(&mut self.agreement.incarnation, incarnation);
        self.agreement.former.push(former);
        self.agreement.prepared = None;
        self.agreement.declined.clear();
    }

    /// Returns how the list of another founder differs from this one's, if it does.
    fn other_list(&self, heard: &Heard) -> Option<String> {
        lists::difference(&self.list(), heard.hello.member_id, heard.list.as_ref()?)
    }
}

/// Returns why the record that another founder has prepared contradicts this one, if it does.
fn objection(heard: &Heard, record: &FoundingRecord) -> Option<String> {
    let id = heard.hello.member_id;
    let theirs = heard.hello.prepared.as_ref().filter(|theirs| *theirs != record)?;
    if let Some(why) = lists::difference(record, id, theirs) {
        return Some(why);
    }
    // The same founders with other data: that founder leaves its record once it hears of this
    // one, if its version supports that.
    Some(format!(
        "member {id} agreed to bootstrap the cluster with data that no longer exists; if this \
         message persists, move the data directories of all founders aside and start them again"
    ))
}
