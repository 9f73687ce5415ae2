//! Import of an etcd snapshot file into a state database.

use std::ops::Bound;

use bytes::Bytes;
use prost::Message;

use super::{
    AUTH, AUTH_ENABLED, AUTH_REVISION, BackupError, Check, Contents, KEY, LEASE, Progress, ROLES,
    USERS, record,
};
use crate::{
    error::Fatal,
    machine::{
        auth::is_well_formed,
        store::decode as stored,
        writes::{KeyState, Writes},
    },
    proto::{
        self, AppliedState, AuthState, KeyRecord, LeaseRecord,
        authpb::{Role, User},
        leasepb::Lease,
        mvccpb::KeyValue,
    },
    storage::{
        Batch, Engine, Family,
        bolt::{Pair, Reader},
        keys,
    },
};

/// Maximum bytes and number of records in one batch.
const BATCH_BYTES: usize = 2 << 20;
const BATCH_RECORDS: usize = 2000;

/// Position of a change that every compaction covers, and that is therefore not recorded.
const BEFORE_ALL_REVISIONS: (u64, u32) = (0, 0);

/// Handling of revisions that clients of the saved cluster have seen but the file does not have.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Revisions {
    /// Number that is added to the last saved revision.
    pub bump: u64,
    /// Whether to mark everything before the new revision as compacted, so that no watch can start
    /// in between.
    pub mark_compacted: bool,
}

/// Handling of records that a compaction has made obsolete, but has not removed from the file yet.
/// Clients see no difference. The hash of the state does, by the count of each key's changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ObsoleteRecords {
    /// Count them, as all versions do, so that members of any version can restore one snapshot.
    Count,
    /// Ignore them, because the members of an etcd stop with different ones.
    Ignore,
}

/// Summary of a restored store.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Imported {
    /// Revision of the store.
    pub revision: u64,
    /// Last compacted revision; 0 for none.
    pub compacted: u64,
    /// Number of existing keys.
    pub keys: u64,
    /// Number of leases.
    pub leases: u64,
    /// Number of keys whose lease is missing in the file. They are kept, without a lease.
    pub detached: u64,
}

/// Fills an empty state database from a snapshot file and its `contents`. Bootstrapping the cluster
/// then sets the members and the log position. After an error the content of the database is
/// undefined, and it must be deleted.
///
/// # Errors
/// When the file is damaged or has content that cannot be restored, or when the disk refuses a
/// write.
pub fn import<E: Engine>(
    engine: &E,
    reader: &Reader,
    contents: &Contents,
    revisions: Revisions,
    check: Check<'_>,
) -> Result<Imported, BackupError> {
    import_with_obsolete(engine, reader, contents, revisions, ObsoleteRecords::Count, check)
}

/// Like [`import`], with a choice for obsolete records.
///
/// # Errors
/// As [`import`].
pub fn import_with_obsolete<E: Engine>(
    engine: &E,
    reader: &Reader,
    contents: &Contents,
    revisions: Revisions,
    obsolete: ObsoleteRecords,
    check: Check<'_>,
) -> Result<Imported, BackupError> {
    let last = contents.revision();
    let revision = last.checked_add(revisions.bump).filter(|&sum| sum <= record::MAX_REVISION);
    let revision = revision.ok_or_else(|| {
        let (bump, most) = (revisions.bump, record::MAX_REVISION);
        BackupError::Unfit(format!(
            "the revision after the restore would be {last} + {bump}; the maximum is {most}"
        ))
    })?;
    let compacted = if revisions.mark_compacted { revision } else { contents.compacted };
    let mut import = Import {
        engine,
        compacted,
        obsolete,
        last: (0, 0),
        imported: Imported { revision, compacted, ..Imported::default() },
        progress: Progress::new(check),
    };
    import.leases(reader)?;
    import.keys(reader)?;
    engine.write(auth_records(reader, &mut import.progress)?, false)?;
    if import.imported.detached > 0 {
        import.detach()?;
    }
    let applied = AppliedState { revision, compacted, ..AppliedState::default() };
    let mut batch = Batch::default();
    batch.put(Family::Meta, keys::APPLIED, applied.encode_to_vec());
    engine.write(batch, false)?;
    Ok(import.imported)
}

struct Import<'a, E> {
    engine: &'a E,
    compacted: u64,
    obsolete: ObsoleteRecords,
    /// Position of the last change.
    last: (u64, u32),
    imported: Imported,
    progress: Progress<'a>,
}

/// A key change in the file.
pub(super) struct Change {
    pub key: Bytes,
    pub place: (u64, u32),
    /// State after the change; `None` for a deletion.
    pub after: Option<KeyRecord>,
}

impl<E: Engine> Import<'_, E> {
    fn leases(&mut self, reader: &Reader) -> Result<(), BackupError> {
        let mut batch = Batch::default();
        for pair in reader.iter(LEASE)?.into_iter().flatten() {
            let lease = lease(&pair?)?;
            batch.put(Family::Leases, keys::lease(lease.id).to_vec(), lease.encode_to_vec());
            self.imported.leases += 1;
            if batch.ops.len() == BATCH_RECORDS {
                self.engine.write(std::mem::take(&mut batch), false)?;
                self.progress.tell()?;
            }
        }
        Ok(self.engine.write(batch, false)?)
    }

    /// Imports the key changes in the order of their revisions, as if they were applied.
    fn keys(&mut self, reader: &Reader) -> Result<(), BackupError> {
        let mut pairs = reader.iter(KEY)?.into_iter().flatten().peekable();
        while pairs.peek().is_some() {
            let mut writes = Writes::new(
                self.engine,
                AppliedState { compacted: self.compacted, ..AppliedState::default() },
            );
            let (mut records, mut bytes) = (0, 0);
            while records < BATCH_RECORDS && bytes < BATCH_BYTES {
                let Some(pair) = pairs.next() else { break };
                let pair = pair?;
                records += 1;
                bytes += pair.0.len() + pair.1.len();
                if let Some(change) = decode_change(&pair, &mut self.last)? {
                    self.apply(&mut writes, change)?;
                }
                self.progress.step()?;
            }
            let batch = writes.finish().batch;
            self.engine.write(batch, false)?;
        }
        Ok(())
    }

    fn apply(&mut self, writes: &mut Writes<'_, E>, change: Change) -> Result<(), BackupError> {
        let Change { key, place, after } = change;
        let mut before = writes.state(&key)?;
        if before.record().is_some() {
            self.imported.keys -= 1;
        }
        if let Some(record) = before.record()
            && !is_attachable(writes, record.lease)?
        {
            self.imported.detached -= 1;
        }
        let is_obsolete = before.record().is_some() && place.0 <= self.compacted;
        if is_obsolete && self.obsolete == ObsoleteRecords::Ignore {
            writes.bury(&key, before, BEFORE_ALL_REVISIONS);
            before = KeyState::Unknown;
        }
        match after {
            Some(after) => {
                let attach = is_attachable(writes, after.lease)?;
                self.imported.keys += 1;
                self.imported.detached += u64::from(!attach);
                writes.store(&key, before, after, attach);
            }
            None => {
                let exists = matches!(before, KeyState::Live(_));
                if !exists && place.0 > self.compacted {
                    let (key, revision) = (key.escape_ascii(), place.0);
                    return Err(damaged(&format!(
                        "revision {revision} deletes key \"{key}\", which does not exist there"
                    )));
                }
                writes.bury(&key, before, place);
            }
        }
        Ok(())
    }

    /// Removes missing leases from the keys that refer to them. Otherwise a new lease with the same
    /// id would have these keys attached.
    fn detach(&mut self) -> Result<(), BackupError> {
        let mut batch = Batch::default();
        let (mut read, mut bytes) = (0, 0);
        for pair in self.engine.scan(Family::Current, (Bound::Unbounded, Bound::Unbounded)) {
            let (key, value) = pair?;
            let record: KeyRecord = stored::decode(Family::Current, &key, value)?;
            read += 1;
            self.progress.look(read)?;
            if record.lease != 0 && stored::lease(self.engine, record.lease)?.is_none() {
                let detached = KeyRecord { lease: 0, ..record };
                bytes += detached.value.len();
                batch.put(Family::Current, key, detached.encode_to_vec());
                // Later changes may reference the state in this change instead of copying it.
                let place = keys::change(detached.mod_revision, detached.sub);
                let change = stored::read(self.engine, Family::Changes, &place)?;
                if let Some(change) = change {
                    let change = proto::Change { record: Some(detached), ..change };
                    batch.put(Family::Changes, place.to_vec(), change.encode_to_vec());
                }
            }
            if batch.ops.len() >= BATCH_RECORDS || bytes >= BATCH_BYTES {
                self.engine.write(std::mem::take(&mut batch), false)?;
                bytes = 0;
            }
        }
        Ok(self.engine.write(batch, false)?)
    }
}

/// Returns the records of users and roles, and of whether authentication is enabled. Files of
/// clusters that never had users leave none.
pub(super) fn auth_records(
    reader: &Reader,
    progress: &mut Progress<'_>,
) -> Result<Batch, BackupError> {
    let mut batch = Batch::default();
    for (bucket, prefix) in [(USERS, keys::AUTH_USERS), (ROLES, keys::AUTH_ROLES)] {
        for pair in reader.iter(bucket)?.into_iter().flatten() {
            let (name, value) = pair?;
            let at = |why: &dyn std::fmt::Display| {
                let (bucket, name) = (bucket.escape_ascii(), name.escape_ascii());
                damaged(&format!("record \"{name}\" of {bucket} {why}"))
            };
            if name.is_empty() || std::str::from_utf8(&name).is_err() {
                return Err(at(&"has no valid name"));
            }
            let record = if bucket == USERS {
                let mut user = User::decode(&value[..]).map_err(|cause| at(&cause))?;
                // Roles are looked up with a binary search.
                user.roles.sort_unstable();
                user.roles.dedup();
                // After `user passwd`, each member of etcd 3.4 has a hash with its own salt even for a
                // user without a password. No login uses it, and it would make the members differ.
                if user.options.is_some_and(|options| options.no_password) {
                    user.password.clear();
                }
                user.encode_to_vec()
            } else {
                let mut role = Role::decode(&value[..]).map_err(|cause| at(&cause))?;
                role.key_permission.retain(is_well_formed);
                role.encode_to_vec()
            };
            batch.put(Family::Meta, [prefix, &name].concat(), record);
            progress.step()?;
        }
    }
    let mut state = AuthState { enabled: false, revision: 1 };
    for pair in reader.iter(AUTH)?.into_iter().flatten() {
        let (key, value) = pair?;
        if key[..] == *AUTH_ENABLED {
            state.enabled = value.iter().any(|&byte| byte != 0);
        } else if key[..] == *AUTH_REVISION {
            let revision = <[u8; 8]>::try_from(&value[..]);
            let revision = revision.map_err(|_| damaged("the auth revision is no number"))?;
            state.revision = u64::from_be_bytes(revision).clamp(1, record::MAX_REVISION);
        }
    }
    if state.enabled || state.revision > 1 || !batch.is_empty() {
        batch.put(Family::Meta, keys::AUTH, state.encode_to_vec());
    }
    Ok(batch)
}

/// Checks and decodes a record of the file. Returns `None` for a record without a key, which
/// some tools write to raise the revision. `last` is the position of the previous record.
pub(super) fn decode_change(
    (key, value): &Pair,
    last: &mut (u64, u32),
) -> Result<Option<Change>, BackupError> {
    let (place, is_deletion) = record::place(key)
        .ok_or_else(|| damaged(&format!("key \"{}\" is not a revision", key.escape_ascii())))?;
    let (revision, sub) = place;
    let at = |what: &str| damaged(&format!("the change at revision {revision}.{sub} {what}"));
    if place <= *last {
        return Err(at("occurs twice"));
    }
    *last = place;
    if value.is_empty() {
        return Ok(None);
    }
    // Copies the value, because a slice would keep its whole page in memory.
    let found = KeyValue::decode(Bytes::copy_from_slice(value))
        .map_err(|cause| at(&format!("cannot be decoded: {cause}")))?;
    if found.key.is_empty() {
        return Err(at("has no key"));
    }
    if is_deletion {
        return Ok(Some(Change { key: found.key, place, after: None }));
    }
    let created = u64::try_from(found.create_revision).ok().filter(|&it| it <= revision);
    let version = u64::try_from(found.version).ok();
    // The version increases by at most one with each revision.
    let version = version.filter(|it| (1..=record::MAX_REVISION).contains(it));
    let (Some(create_revision), Some(version)) = (created, version) else {
        return Err(at("has an invalid version or create revision"));
    };
    if u64::try_from(found.mod_revision) != Ok(revision) {
        return Err(at(&format!("is stored with another revision, {}", found.mod_revision)));
    }
    let (lease, value) = (found.lease, found.value);
    let mod_revision = revision;
    let after = KeyRecord { create_revision, mod_revision, version, lease, value, sub, changes: 0 };
    Ok(Some(Change { key: found.key, place, after: Some(after) }))
}

/// Returns whether a key can be attached to this lease. The id 0 means no lease and is always
/// possible.
fn is_attachable<E: Engine>(writes: &Writes<'_, E>, lease: i64) -> Result<bool, Fatal> {
    Ok(lease == 0 || writes.lease(lease)?.is_some())
}

fn lease((key, value): &Pair) -> Result<LeaseRecord, BackupError> {
    let at = |what: &str| damaged(&format!("lease \"{}\" {what}", key.escape_ascii()));
    let Lease { id, ttl, remaining_ttl } =
        Lease::decode(&value[..]).map_err(|cause| at(&format!("cannot be decoded: {cause}")))?;
    if id == 0 || key[..] != record::lease_key(id) || ttl < 1 {
        return Err(at("has an invalid id or TTL"));
    }
    let remaining_s = if (1..ttl).contains(&remaining_ttl) { remaining_ttl } else { ttl };
    Ok(LeaseRecord { id, ttl_s: ttl, remaining_s, renewal: 0 })
}

fn damaged(what: &str) -> BackupError {
    BackupError::Unfit(format!("the file is damaged: {what}"))
}
