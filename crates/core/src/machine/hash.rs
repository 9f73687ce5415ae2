//! Hashes of the state, to detect members whose data has diverged.

use std::{fmt, ops::Bound};

use bytes::Bytes;
use prost::Message;
use sha2::{Digest, Sha256};

use super::{
    stop::Stopped,
    store::{
        decode,
        key_index::{self, Progress},
        large_values::ValueResolver,
        read_view::{Keys, ReadView},
    },
};
use crate::{
    error::Fatal,
    proto::{AppliedState, LogPosition, Refused, Tombstone, authpb::User},
    storage::{Family, Pair, Reader, keys},
};

/// Families in the hash of the whole state. With the metadata, which is hashed record by record,
/// they are everything that is replicated except the log position. Hashes are compared at equal
/// positions.
const HASHED_FAMILIES: [Family; 6] = [
    Family::Current,
    Family::Deleted,
    Family::Changes,
    Family::History,
    Family::Leases,
    Family::LeaseKeys,
];

/// Hash of the keys as of one revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KvHash {
    /// The hash.
    pub hash: u32,
    /// Revision that was hashed.
    pub hashed_revision: u64,
    /// Revision of the store.
    pub revision: u64,
    /// Last compacted revision.
    pub compacted: u64,
}

/// Hash of the replicated state at one log position.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StateHash {
    /// Position of the last applied entry. Not part of the hash.
    pub position: LogPosition,
    /// Revision of the store.
    pub revision: u64,
    /// SHA-256 of keys, history, leases, members, alarms, users, roles and revisions.
    pub hash: [u8; 32],
}

impl fmt::Display for StateHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "index {} revision {} hash ", self.position.index, self.revision)?;
        self.hash.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

/// Hashes the whole replicated state. Compacted history counts as absent, whether or not it is
/// still on disk. Calls `go_on` for each record and stops at its error.
pub(super) fn hash_state<E: From<Fatal>>(
    reader: &impl Reader,
    go_on: &dyn Fn() -> Result<(), E>,
) -> Result<StateHash, E> {
    hash_with(reader, go_on, &|(_, record)| Ok(record.clone()))
}

/// Hashes the state in a checkpoint, and returns it with the hash. Returns `None` if the checkpoint was
/// made between two steps of a deletion. Calls `go_on` for each record and stops at its error.
///
/// # Errors
/// When a record is damaged or the disk refuses a read.
pub fn hash_checkpoint<E: From<Fatal>>(
    reader: impl Reader + Sync,
    go_on: &dyn Fn() -> Result<(), E>,
) -> Result<Option<(AppliedState, StateHash)>, E> {
    let applied = decode::applied(&reader)?;
    if applied.deleting {
        return Ok(None);
    }
    Ok(Some((applied, hash_state(&ValueResolver(reader), go_on)?)))
}

/// Hashes a state that nothing writes to. The hashes of passwords do not count.
///
/// # Errors
/// When a record is damaged or the disk refuses a read.
pub fn hash_without_passwords(reader: &impl Reader) -> Result<StateHash, Fatal> {
    hash_with(reader, &|| Ok(()), &|(key, record)| {
        if !key.starts_with(keys::AUTH_USERS) {
            return Ok(record.clone());
        }
        let mut user = User::decode(record.clone())
            .map_err(|cause| decode::damaged(Family::Meta, key, &cause))?;
        // Not even their existence: etcd 3.4 hashes an empty password, and a 3.5 beside it does not.
        user.password.clear();
        Ok(user.encode_to_vec().into())
    })
}

/// Hashes the state. `auth_value` returns what counts of a record of users and roles.
fn hash_with<E: From<Fatal>>(
    reader: &impl Reader,
    go_on: &dyn Fn() -> Result<(), E>,
    auth_value: &dyn Fn(&Pair) -> Result<Bytes, Fatal>,
) -> Result<StateHash, E> {
    let applied = decode::applied(reader)?;
    let mut hasher = Sha256::new();
    hasher.update(applied.revision.to_be_bytes());
    hasher.update(applied.compacted.to_be_bytes());
    update_with_length(&mut hasher, &decode::members(reader)?.encode_to_vec());
    update_with_length(&mut hasher, &decode::alarms(reader)?.encode_to_vec());
    // A store that was never read-only has no such record, and hashes like one of earlier versions.
    if let Some(replication) = reader.get(Family::Meta, keys::REPLICATION)? {
        update_with_length(&mut hasher, &replication);
    }
    // A store without users has no such records, and hashes like one of earlier versions.
    for pair in reader.scan(Family::Meta, keys::auth_records()) {
        let pair = pair?;
        update_with_length(&mut hasher, &pair.0);
        update_with_length(&mut hasher, &auth_value(&pair)?);
    }
    let mut index = IndexAudit::default();
    for family in HASHED_FAMILIES {
        update_with_length(&mut hasher, family.name().as_bytes());
        for pair in reader.scan(family, (Bound::Unbounded, Bound::Unbounded)) {
            go_on()?;
            let (key, row) = pair?;
            index.note(family, &key, &row);
            if let Some(row) = replicated(family, &key, row, applied.compacted)? {
                hasher.update([1]);
                update_with_length(&mut hasher, &key);
                update_with_length(&mut hasher, &row);
            }
        }
        hasher.update([0]);
    }
    if Progress::load(reader)? == Progress::Complete {
        index.add_mismatch(&mut hasher);
    }
    Ok(StateHash {
        position: decode::position(&applied),
        revision: applied.revision,
        hash: hasher.finalize().into(),
    })
}

/// Hashes the keys as of a revision, 0 for the newest, and all changes after the last compacted
/// revision up to that revision.
pub(super) fn hash_kv<R: Reader>(moment: &ReadView<'_, R>, revision: u64) -> Stopped<KvHash> {
    let requested = i64::try_from(revision).map_err(|_| Refused::FutureRevision)?;
    let at = moment.at(requested)?;
    let hashed_revision = if revision == 0 { moment.revision } else { revision };
    let mut hasher = Sha256::new();
    for found in at.records(&Keys::all()) {
        let (key, record) = found?;
        hasher.update([1]);
        update_with_length(&mut hasher, &key);
        for number in [record.create_revision, record.mod_revision, record.version] {
            hasher.update(number.to_be_bytes());
        }
        hasher.update(record.lease.to_be_bytes());
        update_with_length(&mut hasher, &record.value);
    }
    hasher.update([0]);
    let from = keys::change(moment.compacted.saturating_add(1), 0).to_vec();
    let to = keys::change(hashed_revision, u32::MAX).to_vec();
    let changes = (Bound::Included(from.into()), Bound::Included(to.into()));
    for pair in moment.reader.scan(Family::Changes, changes) {
        let (place, change) = pair?;
        hasher.update([1]);
        update_with_length(&mut hasher, &place);
        update_with_length(&mut hasher, &change);
    }
    let [a, b, c, d, ..]: [u8; 32] = hasher.finalize().into();
    Ok(KvHash {
        hash: u32::from_be_bytes([a, b, c, d]),
        hashed_revision,
        revision: moment.revision,
        compacted: moment.compacted,
    })
}

/// Returns the part of a row that all members have alike. That is nothing of a row that is obsolete
/// after this compaction, or that belongs to the key index.
fn replicated(
    family: Family,
    key: &[u8],
    row: Bytes,
    compacted: u64,
) -> Result<Option<Bytes>, Fatal> {
    Ok(match family {
        Family::Changes => (keys::change_revision(key)?.0 >= compacted).then_some(row),
        Family::Deleted if key_index::is_row(&row) => None,
        Family::Deleted => {
            let Tombstone { revision, sub, changes, .. } = decode::decode(family, key, row)?;
            let common = Tombstone { revision, sub, changes, ..Tombstone::default() };
            (revision > compacted).then(|| common.encode_to_vec().into())
        }
        Family::History => {
            let malformed = || decode::damaged(family, key, &"its key is malformed");
            (keys::history_revision(key).ok_or_else(malformed)? > compacted).then_some(row)
        }
        _ => Some(row),
    })
}

/// Comparison of the key index with the records that it is derived from. Members in different
/// stages of the conversion must have the same hash, so the index enters it only if it is wrong.
#[derive(Default)]
struct IndexAudit {
    expected: Sha256,
    found: Sha256,
}

impl IndexAudit {
    fn note(&mut self, family: Family, key: &[u8], row: &[u8]) {
        match family {
            Family::Current => {
                // A damaged record changes the hash by itself.
                let expected = key_index::row_for(key, row).unwrap_or_default();
                update_with_length(&mut self.expected, key);
                update_with_length(&mut self.expected, &expected);
            }
            Family::Deleted if key_index::is_row(row) => {
                update_with_length(&mut self.found, key);
                update_with_length(&mut self.found, row);
            }
            _ => {}
        }
    }

    fn add_mismatch(self, hasher: &mut Sha256) {
        let found = self.found.finalize();
        if found != self.expected.finalize() {
            hasher.update(found);
        }
    }
}

fn update_with_length(hasher: &mut Sha256, bytes: &[u8]) {
    hasher.update((bytes.len() as u64).to_be_bytes());
    hasher.update(bytes);
}
