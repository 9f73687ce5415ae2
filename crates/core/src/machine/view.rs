//! Read access to the applied state.

mod hashes;
mod stamps;

use std::{fs::File, io, ops::ControlFlow, path::Path, sync::Arc};

use bytes::Bytes;

pub use stamps::StampReader;

use super::{
    BackupError, Check, Exported, RevisionChanges, Right, Ruled, SharedAuth, backup, compaction,
    large_response::{Encoder, LongResult, Query, Recipient, separated},
    range::{self, EncodedRange},
    sorted_range::{self, LongRead},
    stop::{Stopped, ruled},
    store::{
        cache::RecordCache,
        decode,
        history::{self, ChangesPage},
        key_history,
        key_index::IndexedReader,
        kv_ref::PairRef,
        large_values::{self, Pointer, ValueResolver, is_pointer},
        page_counts::PageCounts,
        read_view::{Keys, ReadView},
        seqlock::{OptimisticRead, SeqLock},
    },
    txn,
    writes::Writes,
};
use crate::{
    error::Fatal,
    proto::{
        Alarms, AppliedState, Caller, Change, KeyRecord, LeaseRecord, LogPosition, Refused,
        Renewer,
        etcdserverpb::{RangeRequest, RangeResponse, TxnRequest, TxnResponse},
    },
    storage::{Engine, Family, HistoryPin},
};

/// Read access to the state machine's database, from any thread. Each call sees whole apply
/// batches, and a state no older than the call before it.
#[derive(Debug, Clone)]
pub struct View<E> {
    store: RecordCache<E>,
    epoch: Arc<SeqLock>,
    /// Cached key counts for clients that read in pages. Clones of this view share them.
    counts: Arc<PageCounts>,
    auth: Arc<SharedAuth>,
    /// Changes that this view reads even if they are compacted.
    retained: Option<Arc<RetainedHistory>>,
}

impl<E: Engine> View<E> {
    pub(super) fn new(store: RecordCache<E>, epoch: Arc<SeqLock>, auth: Arc<SharedAuth>) -> Self {
        Self { store, epoch, counts: Arc::default(), auth, retained: None }
    }

    /// Returns the users and roles, which are newer than the data only for a moment.
    pub fn auth(&self) -> &Arc<SharedAuth> {
        &self.auth
    }

    /// Checks that a caller may access all keys that are attached to a lease.
    ///
    /// During a deletion in steps, a key that is refused was attached before it or is after it, and
    /// all keys that remain after it are checked. So the result is that of one of these two states.
    ///
    /// # Errors
    /// As [`View::get`]. Refused as by [`Auth::check`](super::Auth::check).
    pub fn check_lease(&self, caller: Option<&Caller>, right: Right, lease: i64) -> Ruled<()> {
        let attached = |lease, from: &[u8]| decode::first_attached(self.engine(), lease, from);
        self.auth.get().check_lease(caller, right, lease, &attached)
    }

    /// Checks a renewal at the leader; see [`Auth::check_renewal`](super::Auth::check_renewal).
    ///
    /// # Errors
    /// As [`View::check_lease`].
    pub fn check_renewal(&self, renewer: &Renewer, lease: i64) -> Ruled<()> {
        let attached = |lease, from: &[u8]| decode::first_attached(self.engine(), lease, from);
        self.auth.get().check_renewal(renewer, lease, &attached)
    }

    fn engine(&self) -> &E {
        self.store.engine()
    }

    /// Returns the newest record of a key, with its value.
    ///
    /// # Errors
    /// When the disk refuses the read or the record is damaged.
    pub fn get(&self, key: &[u8]) -> Result<Option<KeyRecord>, Fatal> {
        let read_short = |reading: &OptimisticRead<'_>| {
            decode::read(&self.store.as_of(reading), Family::Current, key)
        };
        if let Some(read) = self.epoch.read(read_short) {
            return read;
        }
        let row = self.engine().get(Family::Current, key)?;
        if row.as_deref().is_some_and(is_pointer) || self.epoch.is_in_steps() {
            return self.read_newest(|moment| moment.newest().get(key));
        }
        row.map(|row| decode::decode(Family::Current, key, row)).transpose()
    }

    /// Returns whether [`View::get`] is likely to block on the disk for this key.
    pub fn get_waits(&self, key: &[u8]) -> bool {
        self.store.look_up_waits(key)
    }

    /// Returns the size of a key's newest record in bytes without reading all of it; 0 if there is
    /// none.
    ///
    /// # Errors
    /// As [`View::get`].
    pub fn stored_bytes(&self, key: &[u8]) -> Result<usize, Fatal> {
        let bytes = self.engine().value_bytes(Family::Current, key)?.unwrap_or_default();
        if bytes > large_values::MAX_BYTES {
            return Ok(bytes);
        }
        let row = self.engine().get(Family::Current, key)?.unwrap_or_default();
        Ok(Pointer::read(&row).map_or(row.len(), |pointer| pointer.record_bytes))
    }

    /// Returns the position of the last applied log entry.
    ///
    /// # Errors
    /// As [`View::get`].
    pub fn position(&self) -> Result<LogPosition, Fatal> {
        Ok(decode::position(&decode::applied(self.engine())?))
    }

    /// Returns position, revision and last compaction, all of one moment.
    ///
    /// # Errors
    /// As [`View::get`].
    pub fn applied_state(&self) -> Result<AppliedState, Fatal> {
        decode::applied(self.engine())
    }

    /// Returns the revision of the store; 1 before the first write.
    ///
    /// # Errors
    /// As [`View::get`].
    pub fn revision(&self) -> Result<u64, Fatal> {
        match self.epoch.read(|reading| reading.revision) {
            Some(revision) => Ok(revision),
            None => Ok(decode::applied(self.engine())?.revision),
        }
    }

    /// Executes a Range request. The response header has the revision of the store.
    ///
    /// # Errors
    /// As [`View::get`]. Refused when the revision cannot be read, or when the response would be
    /// larger than `max_bytes`.
    pub fn range(&self, request: &RangeRequest, max_bytes: u64) -> Ruled<RangeResponse> {
        self.read(request.revision, |moment| range::range(moment, request, &mut { max_bytes }))
    }

    /// Like [`View::range`], with an encoded response.
    ///
    /// # Errors
    /// As [`View::range`].
    pub fn encoded_range(&self, request: &RangeRequest, max_bytes: u64) -> Ruled<EncodedRange> {
        // A single record is consistent by itself, and a database snapshot costs more than reading
        // the record.
        let is_short = request.range_end.is_empty() && request.revision <= 0;
        let read_short = |reading: &OptimisticRead<'_>| {
            let OptimisticRead { revision, compacted, .. } = *reading;
            let reader = &self.store.as_of(reading);
            let moment = ReadView { reader, revision, compacted, is_deleting: false };
            range::encoded(&moment, request, max_bytes, &self.counts)
        };
        match is_short.then(|| self.epoch.read(read_short)).flatten() {
            Some(read) => ruled(read),
            None => self.read(request.revision, |moment| {
                range::encoded(moment, request, max_bytes, &self.counts)
            }),
        }
    }

    /// Executes a read-only transaction.
    ///
    /// # Errors
    /// As [`View::range`]. Also refused when any branch of the transaction writes.
    pub fn txn(&self, request: &TxnRequest, max_bytes: u64) -> Ruled<TxnResponse> {
        if txn::has_write(request) {
            return Ok(Err(Refused::InvalidOperation));
        }
        let oldest = txn::oldest_revision(request).map_or(0, u64::cast_signed);
        self.read(oldest, |moment| {
            // The transaction runs on a set of writes that stays empty and is discarded.
            let ReadView { reader, revision, compacted, is_deleting: deleting } = *moment;
            let applied = AppliedState { revision, compacted, deleting, ..AppliedState::default() };
            let mut writes = Writes::new(reader, applied);
            txn::txn(&mut writes, request, max_bytes)
        })
    }

    /// Passes the pairs of a Range request to `take`, one by one, until `take` returns false. All
    /// pairs are from one database snapshot. The limit, the filters and `keys_only` apply; the
    /// order is always ascending by key. Returns the revision of the store at the snapshot, and
    /// whether there were more pairs.
    ///
    /// # Errors
    /// As [`View::range`].
    pub fn stream(
        &self,
        request: &RangeRequest,
        take: &mut dyn FnMut(PairRef<'_>) -> bool,
    ) -> Ruled<Streamed> {
        self.read(request.revision, |moment| range::stream(moment, request, &self.counts, take))
    }

    /// Like [`View::stream`], in the sort order of the request and in bounded memory.
    ///
    /// # Errors
    /// As [`View::range`], but the refusal of the size comes after the pairs that fit.
    pub fn stream_sorted(
        &self,
        request: &RangeRequest,
        mut max_bytes: u64,
        read: LongRead<'_>,
        take: &mut dyn FnMut(PairRef<'_>) -> io::Result<()>,
    ) -> LongResult<Streamed> {
        self.read(request.revision, |moment| {
            separated(sorted_range::stream(moment, request, read, &mut |pair| {
                let left = max_bytes.checked_sub(pair.encoded_len() as u64);
                max_bytes = left.ok_or(Refused::ResponseTooLarge)?;
                Ok(take(pair)?)
            }))
        })
    }

    /// Encodes what [`View::range`] or [`View::txn`] would return, in pieces and in bounded memory.
    ///
    /// # Errors
    /// As [`View::txn`]. Also refused when the response is too large for a gRPC message.
    pub fn encode_response(
        &self,
        query: &Query,
        max_bytes: u64,
        read: LongRead<'_>,
        recipient: &mut dyn Recipient,
    ) -> LongResult<()> {
        self.read(query.oldest_revision(), |moment| {
            let encoder = Encoder { moment, counts: &self.counts, read, max_bytes };
            separated(encoder.encode(query, recipient))
        })
    }

    /// Like [`View::stream`], but `take` may skip keys: if it breaks with a later key, the stream
    /// seeks to that key, in the same snapshot. If it breaks without one, the stream ends.
    /// The limit and the filters of the request do not apply; `keys_only` only saves reads.
    ///
    /// # Errors
    /// As [`View::range`].
    pub fn stream_seeking(
        &self,
        request: &RangeRequest,
        take: &mut dyn FnMut(PairRef<'_>) -> ControlFlow<Option<Bytes>>,
    ) -> Ruled<()> {
        self.read(request.revision, |moment| {
            let keys = Keys::new(&request.key, &request.range_end);
            let at = moment.at(request.revision)?.with_values(range::values_of(request));
            at.visit_seeking(&keys, |_| !request.keys_only, &mut *take)?;
            Ok(())
        })
    }

    /// Returns the changes from a revision on: about `max_bytes` of them in whole revisions, and at
    /// least one revision if there is any. They include the `previous` states of their keys only on
    /// request, because each costs a read.
    ///
    /// # Errors
    /// As [`View::get`]. Refused when `from` is below the last compaction.
    pub fn changes(&self, previous: bool, from: u64, max_bytes: usize) -> Ruled<ChangesPage> {
        let mut revisions = Vec::new();
        let mut take = |revision, change| append_change(&mut revisions, revision, change);
        let page = self.each_change(&|_| previous, from, max_bytes, &mut take)?;
        Ok(page.map(|page| ChangesPage { revisions, ..page }))
    }

    /// Like [`View::changes`], but passes the changes to `take`, one by one with their revisions,
    /// and returns the page without them. One revision may have millions of changes, which should
    /// not be in memory in two forms at once. `previous` returns for each key whether its previous
    /// states are wanted.
    ///
    /// # Errors
    /// As [`View::changes`].
    pub fn each_change(
        &self,
        previous: &dyn Fn(&[u8]) -> bool,
        from: u64,
        max_bytes: usize,
        take: &mut dyn FnMut(u64, Change),
    ) -> Ruled<ChangesPage> {
        self.read(from.cast_signed(), |moment| {
            history::changes(&self.with_retained(moment), previous, from, max_bytes, take)
        })
    }

    /// Keeps the changes since the last compaction on disk, whatever is compacted later.
    ///
    /// # Errors
    /// As [`View::get`].
    pub fn retain_history(&self) -> Result<RetainedHistory, Fatal> {
        // Holds the floor while the last compaction is read. This guard is not the one to keep: it
        // also holds the changes whose large records are still being relocated.
        let _kept = self.keep_history()?;
        let applied = self.applied_state()?;
        let compacted = applied.compacted;
        let _pin =
            self.engine().floor().keep_changes(compacted, compaction::changes_from(&applied));
        Ok(RetainedHistory { store: Arc::clone(&self.epoch), compacted, _pin })
    }

    /// Returns whether the history belongs to this view's store.
    pub fn owns(&self, history: &RetainedHistory) -> bool {
        Arc::ptr_eq(&self.epoch, &history.store)
    }

    /// Returns a view whose pages of changes ignore the compactions after the retained one. Ignores
    /// the history of another store.
    #[must_use]
    pub fn with_history(self, history: &Arc<RetainedHistory>) -> Self {
        Self { retained: self.owns(history).then(|| Arc::clone(history)), ..self }
    }

    /// Returns a read view for the family `changes` alone, which has the retained changes too.
    fn with_retained<'a, R>(&self, moment: &ReadView<'a, R>) -> ReadView<'a, R> {
        let retained = self.retained.as_ref().map_or(moment.compacted, |kept| kept.compacted);
        let compacted = retained.max(self.epoch.complete_from(moment.compacted));
        ReadView { compacted, ..*moment }
    }

    /// Like [`View::changes`], for the changes of a single key. The cost does not depend on the
    /// number of changes of other keys.
    ///
    /// # Errors
    /// As [`View::changes`].
    pub fn changes_of(
        &self,
        key: &[u8],
        previous: bool,
        from: u64,
        max_bytes: usize,
    ) -> Ruled<ChangesPage> {
        // A deletion at revision `from` itself is found by its tombstone, which is not kept for
        // reads at `from` or later.
        let oldest = from.saturating_sub(1).max(1);
        self.read(oldest.cast_signed(), |moment| {
            let retained = self.with_retained(moment);
            if from > moment.compacted || retained.compacted == moment.compacted {
                let page = key_history::changes_of(moment, key, previous, from, max_bytes)?;
                return Ok(ChangesPage { compacted: retained.compacted, ..page });
            }
            // A compaction cuts the chain of a key's changes, so those of all keys are searched.
            let mut revisions = Vec::new();
            let wants_previous = |other: &[u8]| previous && other == key;
            let mut take = |revision, change: Change| {
                if change.key == key {
                    append_change(&mut revisions, revision, change);
                }
            };
            let page = history::changes(&retained, &wants_previous, from, max_bytes, &mut take)?;
            Ok(ChangesPage { revisions, ..page })
        })
    }

    /// Returns a lease, as replicated.
    ///
    /// # Errors
    /// As [`View::get`].
    pub fn lease(&self, id: i64) -> Result<Option<LeaseRecord>, Fatal> {
        decode::lease(self.engine(), id)
    }

    /// Returns all leases, ascending by id.
    ///
    /// # Errors
    /// As [`View::get`].
    pub fn leases(&self) -> Result<Vec<LeaseRecord>, Fatal> {
        decode::leases(self.engine())
    }

    /// Returns all leases of one database snapshot, ascending by id, and the position of the last
    /// log entry applied before it.
    ///
    /// # Errors
    /// As [`View::get`].
    pub fn leases_as_of(&self) -> Result<(LogPosition, Vec<LeaseRecord>), Fatal> {
        let frozen = self.engine().freeze();
        let applied = decode::applied(&frozen)?;
        let mut position = decode::position(&applied);
        // An entry with unfinished deletions may still remove leases, so it does not count as
        // applied.
        position.index -= u64::from(applied.deleting);
        Ok((position, decode::leases(&frozen)?))
    }

    /// Returns the keys attached to a lease, ascending.
    ///
    /// # Errors
    /// As [`View::get`].
    pub fn lease_keys(&self, id: i64) -> Result<Vec<Bytes>, Fatal> {
        self.read_newest(|moment| history::lease_keys(moment, id))
    }

    /// Returns the raised alarms.
    ///
    /// # Errors
    /// As [`View::get`].
    pub fn alarms(&self) -> Result<Alarms, Fatal> {
        decode::alarms(self.engine())
    }

    /// Returns the last compacted revision; 0 if there is none.
    ///
    /// # Errors
    /// As [`View::get`].
    pub fn compacted(&self) -> Result<u64, Fatal> {
        Ok(decode::applied(self.engine())?.compacted)
    }

    /// Exports the data of one database snapshot to an empty file, in the format of an etcd
    /// snapshot: keys with their history, and leases. Alarms and members are not included. Sorts in
    /// unlinked files in the directory `scratch`. Reads everything, in about 64 MiB of memory at
    /// most, beside the largest value.
    ///
    /// # Errors
    /// When the database cannot be read, the file cannot be written, or `check` returns an error.
    pub fn export(
        &self,
        file: File,
        scratch: &Path,
        check: Check<'_>,
    ) -> Result<Exported, BackupError> {
        self.export_as(None, file, scratch, check)
    }

    /// Like [`View::export`], and names this version of etcd's storage in the file.
    ///
    /// # Errors
    /// As [`View::export`].
    pub fn export_as(
        &self,
        version: Option<&str>,
        file: File,
        scratch: &Path,
        check: Check<'_>,
    ) -> Result<Exported, BackupError> {
        let _kept = self.keep_history()?;
        backup::export(&self.freeze(), version, file, scratch, check)
    }

    /// Holds the garbage collection floor, so that a database snapshot taken after this keeps all
    /// current history. Otherwise a later compaction would remove history even from the snapshot.
    fn keep_history(&self) -> Result<HistoryPin, Fatal> {
        Ok(self.engine().floor().keep(self.compacted()?))
    }

    /// Holds the garbage collection floor for the changes that pointers refer to. Call this before
    /// taking a database snapshot.
    fn keep_pointed(&self) -> HistoryPin {
        self.engine().floor().keep(u64::MAX)
    }

    /// Takes a database snapshot. Its reader resolves pointers to whole records.
    fn freeze(&self) -> ValueResolver<E::Frozen<'_>> {
        ValueResolver(self.engine().freeze())
    }

    /// Runs a read at the revision of the store, which cannot be refused.
    fn read_newest<T>(
        &self,
        read: impl FnOnce(&ReadView<'_, IndexedReader<E::Frozen<'_>>>) -> Result<T, Fatal>,
    ) -> Result<T, Fatal> {
        let read = self.read(0, |moment| Ok(read(moment)?))?;
        read.map_err(|why| Fatal::corrupt(format!("cannot read at the newest revision: {why:?}")))
    }

    /// Runs a read on one database snapshot. The snapshot has the whole history from `oldest` on,
    /// unless `oldest` is 0 or below, or compacted away.
    fn read<T>(
        &self,
        oldest: i64,
        read: impl FnOnce(&ReadView<'_, IndexedReader<E::Frozen<'_>>>) -> Stopped<T>,
    ) -> Ruled<T> {
        // The floor must be held before the snapshot is taken, because garbage collection removes
        // history from snapshots too.
        let oldest = u64::try_from(oldest).ok().filter(|&oldest| oldest != 0);
        let _kept = match oldest {
            Some(oldest) => self.engine().floor().keep(oldest),
            None => self.keep_pointed(),
        };
        let snapshot = self.store.reader().freeze();
        let moment = ReadView::of(&snapshot, &decode::applied(&snapshot)?);
        if !moment.is_deleting {
            return ruled(read(&moment));
        }
        // During a deletion, the visible keys are those of a past revision. So the history from
        // that revision on must be held too, and then another snapshot is needed. It may be from
        // after the deletion.
        let _kept = self.engine().floor().keep(moment.revision);
        let snapshot = self.store.reader().freeze();
        ruled(read(&ReadView::of(&snapshot, &decode::applied(&snapshot)?)))
    }
}

/// Appends a change to those of its revision, which is the last one or a later one.
fn append_change(revisions: &mut Vec<RevisionChanges>, revision: u64, change: Change) {
    match revisions.last_mut() {
        Some(last) if last.revision == revision => last.changes.push(change),
        _ => revisions.push(RevisionChanges { revision, changes: vec![change] }),
    }
}

/// Guard that keeps the changes since one compaction on disk; see [`View::retain_history`].
#[derive(Debug)]
pub struct RetainedHistory {
    /// Identifies the store, without keeping its database open.
    store: Arc<SeqLock>,
    compacted: u64,
    _pin: HistoryPin,
}

impl RetainedHistory {
    /// Returns the compaction from which on the changes are kept.
    pub fn compacted(&self) -> u64 {
        self.compacted
    }
}

/// Result of a stream of pairs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Streamed {
    /// Revision of the store at the database snapshot.
    pub revision: u64,
    /// Number of keys in the range, as a Range request counts them. If `take` ended the stream, the
    /// number of keys up to then.
    pub count: u64,
    /// Whether the limit left out any pairs.
    pub more: bool,
}
