//! Reference model of keys and leases, built from the committed log.
//!
//! The first member to apply an entry reports its changes. Every other member must report the same.
//! Effects that follow from the commands alone are also computed here independently.

use std::collections::BTreeMap;

use bytes::Bytes;
use metastore_core::{
    lease::Question,
    machine::{AppliedBatch, RevisionChanges, command},
    proto::{
        Change, Command, ExpireLeases, KeyRecord, LeaseRecord, LeaseRenewal, LeaseTime, Outcome,
        Refused, Unit, command::Op, outcome::Result as Is,
    },
};
use raft::eraftpb::{Entry, EntryType};

use super::{
    lives::Lives,
    permissions::{Permissions, is_denied},
    plan::Time,
    sim::Tally,
};

/// Committed changes, and the keys and leases that follow from them.
pub struct Oracle {
    /// Index of the last entry in the model.
    index: u64,
    pub revision: u64,
    pub compacted: u64,
    /// Changes of every revision. The first element is revision 2.
    history: Vec<RevisionChanges>,
    keys: BTreeMap<Bytes, KeyRecord>,
    pub leases: BTreeMap<i64, LeaseRecord>,
    /// Users and permissions, and those after each change of them by its log index.
    permissions: Permissions,
    past_permissions: BTreeMap<u64, Permissions>,
    pub lives: Lives,
    /// For each term, the time at which its lease keeper first had its leadership confirmed by a
    /// quorum.
    reigns: BTreeMap<u64, Time>,
    pub tally: Tally,
}

impl Default for Oracle {
    fn default() -> Self {
        Self {
            // A new cluster starts after this entry.
            index: 1,
            revision: 1,
            compacted: 0,
            history: Vec::new(),
            keys: BTreeMap::new(),
            leases: BTreeMap::new(),
            permissions: Permissions::default(),
            past_permissions: BTreeMap::from([(0, Permissions::default())]),
            lives: Lives::default(),
            reigns: BTreeMap::new(),
            tally: Tally::default(),
        }
    }
}

impl Oracle {
    /// Takes the entries that a member applied, and checks them.
    pub fn applied(&mut self, now: Time, entries: &[Entry], batch: &AppliedBatch) {
        self.check_known(&batch.changes.revisions);
        let last = batch.changes.revisions.last().map(|changes| changes.revision);
        assert!(last.is_none_or(|last| last == batch.changes.revision), "a batch ends early");
        let taken_in = self.index;
        let all = entries.iter().zip(&batch.entries);
        for (entry, applied) in all.filter(|(entry, _)| entry.index > taken_in) {
            assert_eq!((entry.index, self.index + 1), (applied.position.index, entry.index));
            self.index = entry.index;
            if entry.get_entry_type() != EntryType::EntryNormal || entry.data.is_empty() {
                continue;
            }
            let payload = command::decode_payload(entry.data.clone());
            let commands = payload.unwrap_or_else(|e| panic!("{e}")).commands;
            assert_eq!(commands.len(), applied.outcomes.len(), "each command has an outcome");
            for (command, (_, outcome)) in commands.iter().zip(&applied.outcomes) {
                let revisions = batch.changes.revisions.iter();
                let made = |changes: &&RevisionChanges| {
                    (self.revision + 1..=outcome.store_revision).contains(&changes.revision)
                };
                let made: Vec<_> = revisions.filter(made).cloned().collect();
                if self.may_be_executed(command, outcome) {
                    let op = command.op.as_ref().expect("decoded commands are complete");
                    self.command(now, entry, op, outcome, made);
                } else {
                    assert!(made.is_empty(), "{command:?} was denied and changed {made:?}");
                }
                assert_eq!(self.revision, outcome.store_revision, "no revision is left out");
            }
        }
        if self.index == batch.position.index {
            let changes = &batch.changes;
            assert_eq!((self.revision, self.compacted), (changes.revision, changes.compacted));
        }
    }

    /// Checks that revisions have no gaps, and that known ones have the same changes as before.
    fn check_known(&self, revisions: &[RevisionChanges]) {
        for pair in revisions.windows(2) {
            assert_eq!(pair[0].revision + 1, pair[1].revision, "a revision is left out");
        }
        for changes in revisions {
            if let Some(known) = self.history.get(changes.revision as usize - 2) {
                assert_eq!(known, changes, "two members changed different things");
            }
        }
    }

    /// Predicts whether the user of a command is denied, and checks that the outcome is that.
    fn may_be_executed(&mut self, command: &Command, outcome: &Outcome) -> bool {
        let keys = &self.keys;
        let attached = |lease| {
            let keys = keys.iter().filter(|(_, record)| record.lease == lease);
            keys.map(|(key, _)| key.clone()).collect()
        };
        let refused = self.permissions.command(command, attached).err();
        if let Some(Op::ChangeAuth(_)) = command.op {
            let expected = refused.map_or(Is::Done(Unit {}), |why| Is::Refused(why.into()));
            assert_eq!(outcome.result, Some(expected), "{command:?} with {:?}", self.permissions);
            self.past_permissions.insert(self.index, self.permissions.clone());
            let what =
                if refused.is_some() { "changes of users refused" } else { "changes of users" };
            self.tally.add(what, 1);
            return true;
        }
        let found = is_denied(outcome).then(|| outcome.result.clone()).flatten();
        let expected = refused.map(|why| Is::Refused(why.into()));
        assert_eq!(found, expected, "{command:?} with {:?}", self.permissions);
        match refused {
            Some(Refused::AuthOldRevision) => self.tally.add("commands of an old auth revision", 1),
            Some(_) => self.tally.add("commands denied", 1),
            None => {}
        }
        refused.is_none()
    }

    /// Returns the users and permissions as of a log index.
    pub fn permissions_at(&self, index: u64) -> &Permissions {
        let (_, permissions) =
            self.past_permissions.range(..=index).next_back().expect("from 0 on");
        permissions
    }

    fn command(
        &mut self,
        now: Time,
        entry: &Entry,
        op: &Op,
        outcome: &Outcome,
        made: Vec<RevisionChanges>,
    ) {
        let done = matches!(outcome.result, Some(Is::Done(_)));
        match op {
            Op::ExpireLeases(expire) => {
                let ended = self.expired(entry.term, expire);
                self.end_leases(now, &ended, &made, Some(entry.term));
            }
            Op::RevokeLease(revoke) => {
                assert_eq!(done, self.leases.contains_key(&revoke.id), "{revoke:?}: {outcome:?}");
                let ended = if done { vec![revoke.id] } else { vec![] };
                self.end_leases(now, &ended, &made, None);
            }
            _ => {
                assert!(made.len() <= 1, "{op:?} made more than one revision");
                self.check_effect(op, outcome, made.first());
            }
        }
        match op {
            Op::GrantLease(grant) => {
                let is_new = !self.leases.contains_key(&grant.id);
                assert_eq!(is_new, matches!(outcome.result, Some(Is::Lease(_))), "{outcome:?}");
                if is_new {
                    let (id, ttl_s) = (grant.id, grant.ttl_s);
                    let lease = LeaseRecord { id, ttl_s, remaining_s: ttl_s, renewal: entry.index };
                    self.leases.insert(id, lease);
                    self.lives.begin(now, id, ttl_s);
                    self.tally.add("leases granted", 1);
                }
            }
            Op::RenewLeases(renew) => {
                for id in &renew.ids {
                    if let Some(lease) = self.leases.get_mut(id) {
                        lease.remaining_s = lease.ttl_s;
                        lease.renewal = entry.index;
                        self.tally.add("leases renewed in the log", 1);
                    }
                }
            }
            Op::CheckpointLeases(checkpoint) if checkpoint.term == entry.term => {
                for seen in &checkpoint.leases {
                    if let Some(lease) = self.unrenewed(seen) {
                        lease.remaining_s = seen.remaining_s;
                        self.lives.written_down(now, entry.index, seen.id, seen.remaining_s);
                        self.tally.add("leases checkpointed", 1);
                    }
                }
            }
            Op::Compact(compact) if done => {
                let goes_forward = compact.revision > self.compacted;
                // A store that was never compacted accepts a compaction at revision 0.
                let is_nothing = compact.revision == 0 && self.compacted == 0;
                assert!(goes_forward || is_nothing, "{compact:?} after {}", self.compacted);
                self.compacted = compact.revision;
                self.tally.add("compactions", 1);
            }
            Op::Txn(_) if !made.is_empty() => self.tally.add("transactions that wrote", 1),
            _ => {}
        }
        made.into_iter().for_each(|changes| self.take_in(changes));
    }

    /// Checks that a plain put or deletion had the effect it asks for.
    fn check_effect(&self, op: &Op, outcome: &Outcome, made: Option<&RevisionChanges>) {
        let made = made.map_or(&[][..], |made| &made.changes);
        match (op, &outcome.result) {
            (Op::PutRequest(put), Some(Is::Put(_))) => {
                let [change] = made else { panic!("{put:?} made {made:?}") };
                let record = change.record.as_ref().expect("a put leaves a record");
                assert_eq!(change.key, put.key);
                assert!(put.ignore_value || record.value == put.value, "{put:?}: {record:?}");
                assert!(put.ignore_lease || record.lease == put.lease, "{put:?}: {record:?}");
            }
            (Op::DeleteRange(delete), Some(Is::DeleteRange(response))) => {
                let is_in = |key: &Bytes| match &delete.range_end[..] {
                    [] => *key == delete.key,
                    end => *key >= delete.key && key[..] < *end,
                };
                let doomed: Vec<&Bytes> = self.keys.keys().filter(|key| is_in(key)).collect();
                let gone: Vec<&Bytes> = made.iter().map(|change| &change.key).collect();
                assert_eq!((gone, response.deleted), (doomed.clone(), doomed.len() as i64));
                assert!(made.iter().all(|change| change.record.is_none()), "{delete:?}: {made:?}");
            }
            _ => {}
        }
    }

    fn unrenewed(&mut self, seen: &LeaseRenewal) -> Option<&mut LeaseRecord> {
        self.leases.get_mut(&seen.id).filter(|lease| lease.renewal == seen.renewal)
    }

    /// Returns the leases that an expiry command ends.
    fn expired(&mut self, term: u64, expire: &ExpireLeases) -> Vec<i64> {
        if expire.term != term {
            self.tally.add("expiries of another term", 1);
            return Vec::new();
        }
        let live = expire.leases.iter().filter(|seen| self.unrenewed(seen).is_some());
        live.map(|seen| seen.id).collect()
    }

    /// Ends leases. Each lease deletes all its keys in one revision.
    fn end_leases(
        &mut self,
        now: Time,
        ids: &[i64],
        made: &[RevisionChanges],
        expired: Option<u64>,
    ) {
        let mut expected = Vec::new();
        for id in ids {
            let keys = self.keys.iter().filter(|(_, record)| record.lease == *id);
            let keys: Vec<&Bytes> = keys.map(|(key, _)| key).collect();
            if !keys.is_empty() {
                expected.push(keys);
            }
            self.leases.remove(id);
            self.lives.end(now, *id, expired);
            let what = if expired.is_some() { "leases expired" } else { "leases revoked" };
            self.tally.add(what, 1);
        }
        let deleted: Vec<Vec<&Bytes>> = made
            .iter()
            .map(|changes| {
                let keys = changes.changes.iter();
                keys.filter(|change| change.record.is_none()).map(|change| &change.key).collect()
            })
            .collect();
        assert_eq!(deleted, expected, "leases {ids:?} take their keys with them");
    }

    /// Adds the next revision.
    fn take_in(&mut self, changes: RevisionChanges) {
        assert_eq!(changes.revision, self.revision + 1, "revisions have no gaps");
        self.revision = changes.revision;
        for (sub, change) in changes.changes.iter().enumerate() {
            self.check_change(changes.revision, sub as u32, change);
            match &change.record {
                Some(record) => self.keys.insert(change.key.clone(), record.clone()),
                None => self.keys.remove(&change.key),
            };
        }
        assert!(!changes.changes.is_empty(), "a revision changes something");
        self.history.push(changes);
    }

    fn check_change(&self, revision: u64, sub: u32, change: &Change) {
        let before = self.keys.get(&change.key);
        assert_eq!(change.previous.as_ref(), before, "the state before {change:?}");
        let Some(record) = &change.record else {
            assert!(before.is_some(), "{change:?} deletes what is not there");
            return;
        };
        let (created, version) =
            before.map_or((revision, 1), |before| (before.create_revision, before.version + 1));
        let found = (record.create_revision, record.version, record.mod_revision, record.sub);
        assert_eq!(found, (created, version, revision, sub), "{change:?}");
        assert!(
            record.lease == 0 || self.leases.contains_key(&record.lease),
            "{change:?} is attached to a lease that does not exist"
        );
    }

    /// Returns the changes after one revision, up to another.
    pub fn changes(&self, after: u64, upto: u64) -> impl Iterator<Item = &RevisionChanges> {
        let known = self.history.len();
        let first = (after.max(1) as usize - 1).min(known);
        let end = (upto.max(1).min(self.revision) as usize - 1).min(known).max(first);
        self.history[first..end].iter()
    }

    /// Returns the keys as of a revision.
    pub fn keys_at(&self, revision: u64) -> BTreeMap<Bytes, KeyRecord> {
        let mut keys = BTreeMap::new();
        for change in self.changes(1, revision).flat_map(|changes| &changes.changes) {
            match &change.record {
                Some(record) => keys.insert(change.key.clone(), record.clone()),
                None => keys.remove(&change.key),
            };
        }
        keys
    }

    /// Returns whether `index` is the last entry in the model.
    pub fn is_at(&self, index: u64) -> bool {
        self.index == index
    }

    /// Records that the leadership of a term's lease keeper is confirmed by now.
    pub fn reigns(&mut self, now: Time, term: u64) {
        self.reigns.entry(term).or_insert(now);
    }

    /// Checks an answer from the leader of `term` to a question that had arrived at `arrived`. The
    /// leader's ticks have the length `tick`.
    pub fn answered(
        &mut self,
        (now, arrived): (Time, Time),
        (term, tick): (u64, Time),
        (id, question): (i64, Question),
        time: &LeaseTime,
    ) {
        self.reigns(now, term);
        let later = self.reigns.range(term + 1..).find(|(_, since)| **since < arrived);
        assert!(
            later.is_none(),
            "the leader of term {term} answers what it was asked at {arrived}, but {later:?} \
             had been confirmed"
        );
        if !time.exists {
            self.tally.add("leases said not to exist", 1);
            self.lives.said_absent(id, arrived);
        } else if question == Question::KeepAlive {
            self.tally.add("keep-alives answered", 1);
            self.lives.promised((now, arrived), (term, tick), id);
        } else {
            self.tally.add("times to live answered", 1);
            assert!(time.remaining_s <= time.granted_ttl_s, "{time:?} has more than its time");
        }
    }
}
