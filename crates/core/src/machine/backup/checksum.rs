//! The hash of the keys as etcd computes it: CRC-32C over the records of a snapshot file.

use std::{io, path::Path};

use bytes::Bytes;
use crc32c::{crc32c, crc32c_append};

use super::{BackupError, KEY, export::changes, record};
use crate::{
    error::Fatal,
    machine::{
        KvHash,
        stop::Stopped,
        store::read_view::{Keys, ReadView, RevisionReader},
    },
    proto::Refused,
    storage::{Reader, Sorter, bolt},
};

/// Returns the revision to which a restore has last bumped the etcd that made a snapshot file.
///
/// `etcdutl` writes an empty record there. etcd indexes it under the empty key (`restoreChunk` in
/// `mvcc/kvstore.go`), so no call shows it, no compaction removes the last one, and HashKV covers it.
///
/// # Errors
/// When the file is damaged or cannot be read.
pub fn read_bumped_revision(file: &bolt::Reader) -> Result<Option<u64>, BackupError> {
    let mut bumped = None;
    for pair in file.iter(KEY)?.into_iter().flatten() {
        let (place, value) = pair?;
        if value.is_empty() {
            bumped = record::place(&place).map(|((revision, _), _)| revision);
        }
    }
    Ok(bumped)
}

/// Hashes the records up to a revision, 0 for the newest, in the order of their revisions. The
/// inner error is a failure to sort in the directory `scratch`. The empty record at `bumped` is
/// among the compacted ones, because `etcdutl` bumps only with `--mark-compacted`.
pub(in crate::machine) fn checksum<R: Reader>(
    moment: &ReadView<'_, R>,
    revision: u64,
    bumped: Option<u64>,
    scratch: &Path,
) -> Stopped<io::Result<KvHash>> {
    let mut at = moment.at(i64::try_from(revision).map_err(|_| Refused::FutureRevision)?)?;
    let hashed_revision = if revision == 0 { moment.revision } else { revision };
    let compacted = moment.compacted;
    let mut hash = crc32c(KEY);
    let mut add =
        |place: &[u8], value: &[u8]| hash = crc32c_append(crc32c_append(hash, place), value);
    if compacted > 0 {
        // If no key exists at the revision, etcd hashes all states that the compaction has left.
        if bumped.is_none() && at.records(&Keys::all()).next().is_none() {
            at = moment.at(compacted.cast_signed())?;
        }
        if let Err(cause) = add_states(&at, compacted, bumped, scratch, &mut add)? {
            return Ok(Err(cause));
        }
    }
    for found in changes(moment.reader, compacted.saturating_add(1)) {
        let (place, change) = found?;
        if place.0 > hashed_revision {
            break;
        }
        let place = record::revision_key(place, change.record.is_none());
        match change.record {
            Some(state) => add(&place, &record::key_value(change.key, state)),
            None => add(&place, &record::deletion(change.key)),
        }
    }
    Ok(Ok(KvHash { hash, hashed_revision, revision: moment.revision, compacted }))
}

/// Adds the keys that have not changed after the compaction. Sorts them without their values, so
/// that a hash needs little disk space.
fn add_states<R: Reader>(
    at: &RevisionReader<'_, R>,
    compacted: u64,
    bumped: Option<u64>,
    scratch: &Path,
    add: &mut impl FnMut(&[u8], &[u8]),
) -> Result<io::Result<()>, Fatal> {
    let mut sorter = Sorter::new(scratch);
    if let Some(revision) = bumped
        && let Err(cause) = sorter.push(record::revision_key((revision, 0), false), Bytes::new())
    {
        return Ok(Err(cause));
    }
    for found in at.records(&Keys::all()) {
        let (key, state) = found?;
        if state.mod_revision <= compacted {
            let place = record::revision_key((state.mod_revision, state.sub), false);
            // A copy, because the key may share its buffer with the value.
            if let Err(cause) = sorter.push(place, key.to_vec().into()) {
                return Ok(Err(cause));
            }
        }
    }
    let sorted = match sorter.finish() {
        Ok(sorted) => sorted,
        Err(cause) => return Ok(Err(cause)),
    };
    for pair in sorted {
        let (place, key) = match pair {
            Ok(pair) => pair,
            Err(cause) => return Ok(Err(cause)),
        };
        if key.is_empty() {
            add(&place, &[]);
        } else if let Some(state) = at.get(&key)? {
            add(&place, &record::key_value(key, state));
        }
    }
    Ok(Ok(()))
}
