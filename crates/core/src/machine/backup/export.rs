//! Export of the state database to an etcd snapshot file.

use std::{fs::File, ops::Bound, path::Path};

use bytes::Bytes;
use prost::Message;

use super::{
    AUTH, AUTH_ENABLED, AUTH_REVISION, BackupError, CONSISTENT_INDEX, Check, EMPTY_BUCKETS,
    FINISHED_COMPACTION, KEY, LEASE, META, Progress, ROLES, SCHEDULED_COMPACTION, STORAGE_VERSION,
    USERS, record, scratch_failed,
};
use crate::{
    error::Fatal,
    machine::{
        Auth,
        store::{at_revision, decode as stored},
    },
    proto::{AppliedState, Change, KeyRecord, LeaseRecord},
    storage::{Family, KeyBounds, Reader, Sorted, Sorter, bolt::Writer, keys},
};

/// A finished snapshot file.
#[derive(Debug)]
pub struct Exported {
    /// The file, without a checksum at its end.
    pub file: File,
    /// Length of the file in bytes.
    pub bytes: u64,
    /// Revision of the exported store.
    pub revision: u64,
}

/// Exports the state database to an empty file. The reader must not change meanwhile. Data that
/// does not fit into memory is sorted in unlinked files in the directory `scratch`.
pub(in crate::machine) fn export<R: Reader>(
    reader: &R,
    version: Option<&str>,
    file: File,
    scratch: &Path,
    check: Check<'_>,
) -> Result<Exported, BackupError> {
    let applied = stored::applied(reader)?;
    let mut export =
        Export { reader, writer: Writer::new(file)?, progress: Progress::new(check), last: 0 };
    export.writer.bucket(KEY)?;
    if applied.compacted > 0 {
        export.states(applied.compacted, scratch)?;
    }
    export.changes(applied.compacted, applied.revision)?;
    export.leases()?;
    export.meta(applied)?;
    if let Some(version) = version {
        export.put(STORAGE_VERSION, version.as_bytes())?;
    }
    for name in EMPTY_BUCKETS {
        export.writer.bucket(name)?;
    }
    export.auth()?;
    let (file, bytes) = export.writer.finish()?;
    Ok(Exported { file, bytes, revision: applied.revision })
}

/// A snapshot file under construction.
struct Export<'a, R> {
    reader: &'a R,
    writer: Writer,
    progress: Progress<'a>,
    /// Revision of the last change written.
    last: u64,
}

impl<R: Reader> Export<'_, R> {
    /// Writes the states of keys at the last compaction, except for keys that changed at that very
    /// revision.
    fn states(&mut self, compacted: u64, scratch: &Path) -> Result<(), BackupError> {
        for pair in self.sorted_states(compacted, scratch)? {
            let (place, state) = pair.map_err(scratch_failed)?;
            self.put(&place, &state)?;
        }
        Ok(())
    }

    /// Returns those states, sorted by revision instead of by key.
    fn sorted_states(&mut self, compacted: u64, scratch: &Path) -> Result<Sorted, BackupError> {
        let mut sorter = Sorter::new(scratch);
        let mut read = 0;
        let mut take = |key: Bytes, record: KeyRecord| {
            read += 1;
            self.progress.look(read)?;
            if record.mod_revision < compacted {
                let place = record::revision_key((record.mod_revision, record.sub), false);
                sorter.push(place, record::key_value(key, record)).map_err(scratch_failed)?;
            }
            Ok::<(), BackupError>(())
        };
        let everything = (Bound::Unbounded, Bound::Unbounded);
        for pair in self.reader.scan(Family::Current, everything) {
            let (key, value) = pair?;
            let record = stored::decode(Family::Current, &key, value)?;
            take(key, record)?;
        }
        // The other keys have changed since the compaction. The previous state of a change at the
        // compacted revision itself must not be exported.
        for found in changes(self.reader, compacted.saturating_add(1)) {
            let (_, change) = found?;
            if change.previous_revision < compacted
                && let Some(previous) = at_revision::before(self.reader, &change)?
            {
                take(change.key, previous)?;
            }
        }
        sorter.finish().map_err(scratch_failed)
    }

    /// Writes the changes in a range of revisions. The database may have later changes, which
    /// belong to unfinished deletions.
    fn changes(&mut self, from: u64, to: u64) -> Result<(), BackupError> {
        for found in changes(self.reader, from) {
            let (place, change) = found?;
            if place.0 > to {
                break;
            }
            let key = record::revision_key(place, change.record.is_none());
            let value = match change.record {
                Some(record) => record::key_value(change.key, record),
                None => record::deletion(change.key),
            };
            self.last = place.0;
            self.put(&key, &value)?;
        }
        Ok(())
    }

    fn leases(&mut self) -> Result<(), BackupError> {
        self.writer.bucket(LEASE)?;
        // etcd sorts lease ids as unsigned numbers, this store as signed ones.
        let ids = |from: i64, to: i64| -> KeyBounds {
            let bound = |id| Bound::Included(Bytes::copy_from_slice(&keys::lease(id)));
            (bound(from), bound(to))
        };
        for range in [ids(0, i64::MAX), ids(i64::MIN, -1)] {
            for pair in self.reader.scan(Family::Leases, range) {
                let (key, value) = pair?;
                let lease: LeaseRecord = stored::decode(Family::Leases, &key, value)?;
                let value = record::lease(lease.id, lease.ttl_s);
                self.put(&record::lease_key(lease.id), &value)?;
            }
        }
        Ok(())
    }

    fn meta(&mut self, applied: AppliedState) -> Result<(), BackupError> {
        self.writer.bucket(META)?;
        // The compacted revision also gives the revision of a store whose last change was compacted
        // away. A restored store must not begin below that revision.
        let is_told = self.last >= applied.revision || applied.revision <= 1;
        let compacted = if is_told { applied.compacted } else { applied.revision };
        self.put(CONSISTENT_INDEX, &applied.index.to_be_bytes())?;
        if compacted > 0 {
            let revision = record::revision_key((compacted, 0), false);
            self.put(FINISHED_COMPACTION, &revision)?;
            self.put(SCHEDULED_COMPACTION, &revision)?;
        }
        Ok(())
    }

    /// Writes the users and roles, with the same bytes as etcd.
    fn auth(&mut self) -> Result<(), BackupError> {
        let auth = Auth::load(self.reader)?;
        self.writer.bucket(AUTH)?;
        if auth.is_used() {
            self.put(AUTH_ENABLED, &[u8::from(auth.is_enabled())])?;
            self.put(AUTH_REVISION, &auth.revision().to_be_bytes())?;
        }
        self.writer.bucket(ROLES)?;
        for (name, role) in auth.roles() {
            self.put(name.as_bytes(), &role.encode_to_vec())?;
        }
        self.writer.bucket(USERS)?;
        for (name, user) in auth.users() {
            self.put(name.as_bytes(), &user.record().encode_to_vec())?;
        }
        Ok(())
    }

    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), BackupError> {
        self.writer.put(key, value)?;
        self.progress.step()
    }
}

/// Returns the changes from a revision on with their positions, ascending.
pub(super) fn changes<R: Reader>(
    reader: &R,
    from: u64,
) -> impl Iterator<Item = Result<((u64, u32), Change), Fatal>> {
    let first = Bound::Included(Bytes::copy_from_slice(&keys::change(from, 0)));
    reader.scan(Family::Changes, (first, Bound::Unbounded)).map(|pair| {
        let (place, value) = pair?;
        let change = stored::decode(Family::Changes, &place, value)?;
        Ok((keys::change_revision(&place)?, change))
    })
}
