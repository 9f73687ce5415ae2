//! Writes to keys and leases under MVCC.
//!
//! All changes of one command share one revision, the next one of the store. Each change writes:
//!
//! - the newest state of the key to `current`, or its tombstone to `deleted`,
//! - the change with the previous state of the key to `changes`,
//! - for every 16th change of the key, a sample of its position to `history`.
//!
//! The change count of a key continues across deletion and re-creation, unless a compaction has
//! passed the deletion.

use std::ops::Bound::{Included, Unbounded};

use bytes::Bytes;
use prost::Message;

use super::{
    LeaseChange, RevisionChanges,
    compaction::{kept_after, kept_since},
    deletions::Size,
    range::SortWeight,
    store::{
        at_revision, decode, encode, key_index, range_counts::ExistenceChange, read_view::ReadView,
    },
};
use crate::{
    error::Fatal,
    proto::{AppliedState, Change, Deletion, KeyRecord, LeaseRecord, Refused, Stamp, Tombstone},
    storage::{Batch, Family, Pending, Reader, keys},
};

/// Number of changes of a key between two of its samples in `history`. A larger interval makes
/// reads at old revisions follow more changes; a smaller one makes each write more expensive.
pub(super) const HISTORY_INTERVAL: u64 = 16;

/// Maximum number of changes after a compacted revision, and of their bytes, that a compaction
/// reads. It rewrites those that reference earlier ones, so that everything before the revision can
/// be dropped at once. Clients that compact up to the newest revision are often a few revisions
/// late.
const MAX_TAKING_BACK: usize = 100;
const MAX_BYTES_TAKING_BACK: usize = 4 << 20;

/// Writes of one apply batch, or of a command that may still be refused. Later commands see the
/// effects of earlier ones before any of them is in the database.
pub(super) struct Writes<'a, R> {
    pending: Pending<'a, R>,
    /// Cache of key metadata, which makes some reads of previous records unnecessary.
    memory: Option<&'a dyn Remembers>,
    /// State of the store after the commands so far.
    applied: AppliedState,
    /// Whether a change references the previous state of its key, stored in the key's previous
    /// change, instead of copying it. A change still copies the state if the previous change is
    /// already compacted away. All members must switch at the same log entry.
    pub leave_apart: bool,
    /// Whether a tombstone notes the create revision and version of the deleted record. Members
    /// need not agree on it.
    pub notes_creation: bool,
    /// Rule for the size limit during a sort. All members must switch at the same log
    /// entry.
    pub sort_weight: SortWeight,
    /// Revision after which a restore applies nothing more, even within a command.
    pub last_revision: u64,
    /// Changes of the current command.
    open: Vec<Change>,
    revisions: Vec<RevisionChanges>,
    existence: Vec<ExistenceChange>,
    leases: Vec<LeaseChange>,
    /// Maximum bytes that ranges may delete in one command, if there is one.
    pub max_deleted_bytes: Option<usize>,
    /// Keys and bytes deleted by ranges and with leases: by all commands, and by those before the
    /// current one.
    deleted: Size,
    deleted_before: Size,
    /// Size from which on a deletion is deferred; `None` if the command may not defer any.
    pub defer_from: Option<Size>,
    /// Deletions to execute after the batch.
    deferred: Vec<Deletion>,
    /// Number of changes that the current command has deferred.
    deferred_changes: u64,
}

/// Cache of key metadata: records without their values.
pub(super) trait Remembers {
    /// Returns the record of a key with an empty value, if the metadata is cached.
    fn numbers(&self, key: &[u8]) -> Option<KeyRecord>;
}

impl<R> Remembers for Writes<'_, R> {
    fn numbers(&self, key: &[u8]) -> Option<KeyRecord> {
        let memory = self.memory.filter(|_| !self.pending.decides(Family::Current, key));
        memory?.numbers(key)
    }
}

/// Result of finished [`Writes`].
pub(super) struct Written {
    pub batch: Batch,
    /// State of the store after the writes, except for the log position.
    pub applied: AppliedState,
    /// Changes by revision, up to the first revision with deferred changes.
    pub revisions: Vec<RevisionChanges>,
    /// All creations and deletions of keys that are in the batch.
    pub existence: Vec<ExistenceChange>,
    pub leases: Vec<LeaseChange>,
    /// Deferred deletions, in the order of their changes.
    pub deferred: Vec<Deletion>,
    deleted: Size,
}

/// State of one key in the store.
#[derive(Debug, Clone)]
pub(super) enum KeyState {
    /// The key never existed, or its deletion is compacted away.
    Unknown,
    /// The key exists.
    Live(KeyRecord),
    /// The key exists. The value was not read and is empty here.
    WithoutValue(KeyRecord),
    /// The key is deleted.
    Deleted(Tombstone),
}

impl KeyState {
    /// Returns the record of an existing key. Its value may be missing, see
    /// [`KeyState::WithoutValue`].
    pub fn record(&self) -> Option<&KeyRecord> {
        match self {
            Self::Live(record) | Self::WithoutValue(record) => Some(record),
            Self::Unknown | Self::Deleted(_) => None,
        }
    }

    /// Returns the record of an existing key, if its value is present.
    fn into_record(self) -> Option<KeyRecord> {
        match self {
            Self::Live(record) => Some(record),
            Self::Unknown | Self::WithoutValue(_) | Self::Deleted(_) => None,
        }
    }

    /// Returns the position of the key's last change, deletions included, and the number of its
    /// changes. All are zero if there was none.
    fn last_change(&self) -> Tombstone {
        match self {
            Self::Unknown => Tombstone::default(),
            Self::Live(record) | Self::WithoutValue(record) => Tombstone {
                revision: record.mod_revision,
                sub: record.sub,
                changes: record.changes,
                ..Tombstone::default()
            },
            Self::Deleted(tombstone) => *tombstone,
        }
    }
}

impl<'a, R: Reader> Writes<'a, R> {
    /// Creates an empty set of writes on top of a store in the state `applied`.
    pub fn new(reader: &'a R, applied: AppliedState) -> Self {
        Self {
            pending: Pending::new(reader),
            memory: None,
            applied,
            leave_apart: false,
            notes_creation: false,
            sort_weight: SortWeight::Metadata,
            last_revision: u64::MAX,
            open: Vec::new(),
            revisions: Vec::new(),
            existence: Vec::new(),
            leases: Vec::new(),
            max_deleted_bytes: None,
            deleted: Size::default(),
            deleted_before: Size::default(),
            defer_from: None,
            deferred: Vec::new(),
            deferred_changes: 0,
        }
    }

    /// Like [`Writes::new`], with a reader that also caches key metadata.
    pub fn remembering(reader: &'a R, applied: AppliedState) -> Self
    where
        R: Remembers,
    {
        Self { memory: Some(reader), ..Self::new(reader, applied) }
    }

    /// Creates nested writes on top of these, for a command that may be refused half-way. Call this
    /// only between two commands.
    pub fn nested(&self) -> Writes<'_, Pending<'a, R>> {
        Writes {
            leave_apart: self.leave_apart,
            notes_creation: self.notes_creation,
            sort_weight: self.sort_weight,
            defer_from: self.defer_from,
            max_deleted_bytes: self.max_deleted_bytes,
            memory: Some(self),
            ..Writes::new(&self.pending, self.applied)
        }
    }

    /// Merges finished nested writes into these.
    pub fn absorb(&mut self, written: Written) {
        self.pending.absorb(written.batch);
        self.applied = written.applied;
        self.revisions.extend(written.revisions);
        self.existence.extend(written.existence);
        self.leases.extend(written.leases);
        self.deferred.extend(written.deferred);
        self.deleted.add_all(written.deleted);
    }

    /// Ends the last command and returns the result of all writes.
    pub fn finish(mut self) -> Written {
        self.commit();
        Written {
            batch: self.pending.into_batch(),
            applied: self.applied,
            revisions: self.revisions,
            existence: self.existence,
            leases: self.leases,
            deferred: self.deferred,
            deleted: self.deleted,
        }
    }

    /// Ends a command. If it changed any key, its changes become the next revision.
    ///
    /// Invariant: the changes in `open` belong to revision `applied.revision + 1`. So revisions have
    /// no gaps, and none is empty.
    pub fn commit(&mut self) {
        if !self.has_changed() {
            return;
        }
        self.applied.revision += 1;
        self.deferred_changes = 0;
        let changes = std::mem::take(&mut self.open);
        if self.deferred.is_empty() {
            self.revisions.push(RevisionChanges { revision: self.applied.revision, changes });
        }
    }

    /// Returns whether the current command has changed any key.
    fn has_changed(&self) -> bool {
        !self.open.is_empty() || self.deferred_changes > 0
    }

    /// Begins a command, which may defer deletions from this size on.
    pub fn begin(&mut self, defer_from: Option<Size>) {
        self.defer_from = defer_from;
        self.deleted_before = self.deleted;
    }

    /// Returns whether to defer a deletion of this size, because the command would delete too much
    /// at once. After the first deferred deletion all later ones are deferred too, so that their
    /// changes are written in order.
    pub fn defers(&self, size: Size) -> bool {
        let size = self.in_command(size);
        self.defer_from.is_some_and(|from| size.reaches(from) || self.has_deferred())
    }

    /// Returns the size of everything that the command has deleted, with one more deletion.
    fn in_command(&self, size: Size) -> Size {
        Size {
            keys: self.deleted.keys - self.deleted_before.keys + size.keys,
            bytes: (self.deleted.bytes - self.deleted_before.bytes).saturating_add(size.bytes),
        }
    }

    /// Refuses a deletion above the old size limit, if the log entry of the command is older than
    /// deferred deletions.
    pub fn check_deletion(&self, size: Size) -> Result<(), Refused> {
        match self.max_deleted_bytes.is_some_and(|most| size.bytes > most) {
            true => Err(Refused::DeletionTooLarge),
            false => Ok(()),
        }
    }

    /// Like [`Writes::check_deletion`], but counts everything that the command has deleted so far.
    pub fn charge_deletion(&mut self, size: Size) -> Result<(), Refused> {
        self.check_deletion(self.in_command(size))?;
        self.note_deleted(size);
        Ok(())
    }

    /// Adds to the size of all deletions in this batch.
    pub fn note_deleted(&mut self, size: Size) {
        self.deleted.add_all(size);
    }

    /// Returns the size of all deletions in this batch.
    pub fn deleted(&self) -> Size {
        self.deleted
    }

    /// Defers the deletion of a range that holds this number of keys.
    pub fn defer_range(&mut self, from: Bytes, to: Option<Bytes>, keys: u64) {
        self.pending.hide_range(Family::Current, from.clone(), to.clone());
        self.defer(Deletion { from, to, ..Deletion::default() }, keys);
    }

    /// Defers the removal of a lease that has keys attached.
    pub fn defer_lease(&mut self, lease: i64) {
        self.leases.push(LeaseChange::Gone(lease));
        self.defer(Deletion { lease, ..Deletion::default() }, 1);
    }

    fn defer(&mut self, deletion: Deletion, keys: u64) {
        let (revision, sub) = (self.applied.revision + 1, self.next_sub());
        self.deferred.push(Deletion { revision, sub, ..deletion });
        self.deferred_changes += keys;
    }

    /// Leaves further changes to steps after the batch. The store keeps its revision until their end.
    pub fn defer_installation(&mut self) {
        self.applied.deleting = true;
    }

    /// Returns whether any change is deferred to the end of the batch.
    pub fn has_deferred(&self) -> bool {
        !self.deferred.is_empty() || self.applied.deleting
    }

    /// Raises the revision of the store without a change. Call this only between two commands.
    pub fn skip_to(&mut self, revision: u64) {
        self.applied.revision = revision;
    }

    /// Returns the revision of the store as the current command sees it.
    pub fn revision(&self) -> u64 {
        self.applied.revision + u64::from(self.has_changed())
    }

    pub fn is_at_last_revision(&self) -> bool {
        self.applied.revision >= self.last_revision
    }

    /// Returns a read view that includes the changes of the current command.
    pub fn moment(&self) -> ReadView<'_, Pending<'a, R>> {
        let applied = AppliedState { revision: self.revision(), ..self.applied };
        ReadView::of(&self.pending, &applied)
    }

    /// Returns a read view of the store before the current command. It is needed because deferred
    /// deletions of the command hide keys whose changes are not written yet.
    pub fn moment_before(&self) -> ReadView<'_, R> {
        ReadView::of(self.pending.base(), &self.applied)
    }

    /// Returns the state of a key.
    pub fn state(&self, key: &[u8]) -> Result<KeyState, Fatal> {
        if let Some(record) = decode::read(&self.pending, Family::Current, key)? {
            return Ok(KeyState::Live(record));
        }
        let tombstone = key_index::tombstone(&self.pending, key)?;
        Ok(tombstone.map_or(KeyState::Unknown, KeyState::Deleted))
    }

    /// Like [`Writes::state`], for callers that do not need the value. The value may be missing if
    /// the change can reference the previous one instead of copying it.
    pub fn counted(&self, key: &[u8]) -> Result<KeyState, Fatal> {
        let numbers = if self.leave_apart { self.numbers(key) } else { None };
        let is_kept = |record: &KeyRecord| record.mod_revision >= self.compacted();
        match numbers.filter(is_kept) {
            Some(record) => Ok(KeyState::WithoutValue(record)),
            None => self.state(key),
        }
    }

    /// Puts a key whose state is `before`, and attaches it to a lease. The lease must exist, unless
    /// it is 0.
    pub fn set(&mut self, key: &Bytes, before: KeyState, value: Bytes, lease: i64) {
        let previous = before.record();
        let revision = self.applied.revision + 1;
        let after = KeyRecord {
            create_revision: previous.map_or(revision, |record| record.create_revision),
            mod_revision: revision,
            version: previous.map_or(
                mutant!(VersionSurvivesDeletion, 0, before.last_change().changes),
                |record| record.version,
            ) + 1,
            lease,
            value,
            sub: self.next_sub(),
            changes: 0,
        };
        self.store(key, before, after, true);
    }

    /// Writes `after` as the state of a key and increments its change count. The lease in `after`
    /// must exist, or `attach` must be false.
    pub fn store(&mut self, key: &Bytes, before: KeyState, after: KeyRecord, attach: bool) {
        let before = match before {
            KeyState::Deleted(tombstone) => {
                self.pending.delete(Family::Deleted, key.clone());
                // Some members may have dropped a compacted tombstone already, and all members must
                // act alike.
                let known = tombstone.revision > self.compacted();
                if known { KeyState::Deleted(tombstone) } else { KeyState::Unknown }
            }
            before => before,
        };
        let after = KeyRecord { changes: before.last_change().changes + 1, ..after };
        let held_by = before.record().map_or(0, |record| record.lease);
        if held_by != after.lease {
            self.detach(key, held_by);
            if after.lease != 0 && attach {
                let attached = keys::lease_key(after.lease, key);
                self.pending.put(Family::LeaseKeys, attached, Bytes::new());
            }
        }
        self.change(key, before, KeyState::Live(after));
    }

    /// Deletes a key that exists.
    pub fn remove(&mut self, key: &Bytes, before: KeyState) {
        let place = (self.applied.revision + 1, self.next_sub());
        self.bury(key, before, place);
    }

    /// Deletes a key, with `place` as the revision and sub-revision of the change.
    pub fn bury(&mut self, key: &Bytes, before: KeyState, place: (u64, u32)) {
        let (revision, sub) = place;
        let noted = before.record().filter(|_| self.notes_creation);
        let tombstone = Tombstone {
            revision,
            sub,
            changes: before.last_change().changes + 1,
            create_revision: noted.map_or(0, |record| record.create_revision),
            version: noted.map_or(0, |record| record.version),
        };
        self.detach(key, before.record().map_or(0, |record| record.lease));
        self.pending.delete(Family::Current, key.clone());
        // The tombstone replaces the key's index row. Only an import, whose database has no index,
        // deletes at a compacted revision.
        if revision > self.compacted() {
            self.pending.put(Family::Deleted, key.clone(), tombstone.encode_to_vec());
        }
        self.change(key, before, KeyState::Deleted(tombstone));
    }

    /// Compacts the store: history before `revision` counts as absent from now on. The storage
    /// engine drops it once its [`Floor`](crate::storage::Floor) has advanced.
    pub fn compact(&mut self, revision: u64) -> Result<(), Fatal> {
        let newest = self.revision();
        self.applied.compacted = revision;
        if let Some(kept) = self.applied.kept {
            self.applied.kept = Some(match self.take_back(revision)? {
                true => kept_since(newest, revision),
                false => kept_after(kept, revision, newest),
            });
        }
        Ok(())
    }

    /// Copies previous states from changes before `revision` into the later changes that reference
    /// them, so that the earlier changes can be dropped at once. Returns false, without writing
    /// anything, if there are too many later changes.
    fn take_back(&mut self, revision: u64) -> Result<bool, Fatal> {
        let first = Bytes::copy_from_slice(&keys::change(revision.saturating_add(1), 0));
        let (mut seen, mut bytes, mut whole) = (0, 0, Vec::new());
        for pair in self.pending.scan(Family::Changes, (Included(first), Unbounded)) {
            let (place, row) = pair?;
            seen += 1;
            bytes += row.len();
            if seen > MAX_TAKING_BACK || bytes > MAX_BYTES_TAKING_BACK {
                return Ok(false);
            }
            let mut change: Change = decode::decode(Family::Changes, &place, row)?;
            if change.previous_apart && change.previous_revision < revision {
                change.previous = at_revision::before(&self.pending, &change)?;
                change.previous_apart = false;
                let row = encode::change(&mut change).change;
                bytes += row.len();
                whole.push((place, row));
            }
        }
        for (place, row) in whole {
            self.pending.put(Family::Changes, place, row);
        }
        Ok(true)
    }

    pub fn compacted(&self) -> u64 {
        self.applied.compacted
    }

    pub fn lease(&self, id: i64) -> Result<Option<LeaseRecord>, Fatal> {
        if id != 0 && self.deferred.iter().any(|deletion| deletion.lease == id) {
            return Ok(None);
        }
        decode::lease(&self.pending, id)
    }

    /// Returns all leases, ascending by id.
    pub fn leases(&self) -> Result<Vec<LeaseRecord>, Fatal> {
        decode::leases(&self.pending)
    }

    /// Returns the keys attached to a lease, ascending. They are read lazily.
    pub fn lease_keys(&self, id: i64) -> impl Iterator<Item = Result<Bytes, Fatal>> {
        decode::attached(&self.pending, keys::lease_keys(id))
    }

    /// Returns the first key attached to a lease, from the given key on.
    pub fn first_attached(&self, id: i64, from: &[u8]) -> Result<Option<Bytes>, Fatal> {
        decode::first_attached(&self.pending, id, from)
    }

    /// Writes a record of the metadata, or deletes it.
    pub fn set_meta(&mut self, key: Vec<u8>, record: Option<Vec<u8>>) {
        match record {
            Some(record) => self.pending.put(Family::Meta, key, record),
            None => self.pending.delete(Family::Meta, key),
        }
    }

    pub fn set_stamp(&mut self, stamp: &Stamp) {
        self.pending.put(Family::History, keys::stamp(stamp.last_revision), stamp.encode_to_vec());
    }

    pub fn set_lease(&mut self, lease: LeaseRecord) {
        let key = keys::lease(lease.id).to_vec();
        self.pending.put(Family::Leases, key, lease.encode_to_vec());
        self.leases.push(LeaseChange::Set(lease));
    }

    /// Removes a lease that has no keys attached.
    pub fn remove_lease(&mut self, id: i64) {
        self.pending.delete(Family::Leases, keys::lease(id).to_vec());
        self.leases.push(LeaseChange::Gone(id));
    }

    fn detach(&mut self, key: &[u8], lease: i64) {
        if lease != 0 && !mutant!(KeyStaysWithLease) {
            self.pending.delete(Family::LeaseKeys, keys::lease_key(lease, key));
        }
    }

    /// Returns the sub-revision of the next change.
    fn next_sub(&self) -> u32 {
        // More changes than that would not fit on a disk.
        u32::try_from(self.open.len() as u64 + self.deferred_changes).unwrap_or(u32::MAX)
    }

    /// Writes the change of a key from one state to another, and the new record if the key still
    /// exists. The change is not written if its revision is already compacted away, which is so for
    /// old states in an imported snapshot file.
    ///
    /// Invariants: each change links to the previous change of its key (the MVCC chain). It
    /// references the previous value only if that change is not compacted away.
    fn change(&mut self, key: &Bytes, before: KeyState, after: KeyState) {
        let last = before.last_change();
        let Tombstone { revision, sub, changes, .. } = after.last_change();
        let compacted = self.compacted();
        let exists = after.record().is_some();
        if exists != before.record().is_some() {
            self.existence.push(ExistenceChange { key: key.clone(), revision, exists });
        }
        // 1. Decide whether to reference the previous value or to copy it.
        let is_kept = last.revision >= compacted || mutant!(LeaveToForgotten);
        let is_apart = self.leave_apart && before.record().is_some() && is_kept;
        let mut change = Change {
            key: key.clone(),
            record: after.into_record(),
            previous: before.into_record(),
            previous_revision: last.revision,
            previous_sub: last.sub,
            previous_apart: is_apart,
        };
        let rows = if is_apart {
            self.applied.kept.get_or_insert_with(|| kept_since(self.applied.revision, compacted));
            encode::change_apart(&mut change)
        } else {
            encode::change(&mut change)
        };
        // 2. Write the current record, the change, and at intervals a sample for historical reads.
        if change.record.is_some() {
            self.pending.put(Family::Current, key.clone(), rows.record);
        }
        if revision >= compacted {
            self.pending.put(Family::Changes, keys::change(revision, sub).to_vec(), rows.change);
        }
        if revision > compacted && changes.is_multiple_of(HISTORY_INTERVAL) {
            let sample = keys::history(key, revision, sub);
            self.pending.put(Family::History, sample, Bytes::new());
        }
        self.open.push(change);
    }
}
