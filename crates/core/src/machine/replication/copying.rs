//! Applies the revisions and leases of a source, or stages its changes for an installation.

use prost::Message as _;

use super::Allowed;
use crate::{
    error::Fatal,
    machine::{
        deletions::Size,
        store::decode::Record as _,
        writes::{KeyState, Writes},
    },
    proto::{CopiedChange, CopiedChanges, KeyRecord, LeaseRecord, Stage, Staging, SyncLeases},
    storage::{Reader, keys},
};

/// TTL in seconds of a lease that a key names before the standby has asked the source for it. It
/// counts only after a forced promotion, or if the source has keys without their lease.
const PLACEHOLDER_TTL_S: i64 = 300;

/// Returns whether a standby has not learned the TTL of a lease from its source. No log entry has
/// the index 0.
pub fn is_placeholder(lease: &LeaseRecord) -> bool {
    lease.renewal == 0
}

/// Checks that changes continue a store at this revision.
fn check_next(changes: &CopiedChanges, revision: u64) -> Allowed<()> {
    if changes.after != revision && !mutant!(ApplyRevisionTwice) {
        return Err(format!("the store is at revision {revision}, not at {}", changes.after));
    }
    if !changes.is_possible() {
        return Err("the source has sent a change that no store can have".to_owned());
    }
    Ok(())
}

/// Checks that changes are the next revisions of a store at this revision, without a gap.
pub fn check_revisions(append: &CopiedChanges, revision: u64) -> Allowed<()> {
    check_next(append, revision)?;
    let mut last = (append.after, u32::MAX);
    for CopiedChange { revision, sub, .. } in &append.changes {
        let continues = *revision == last.0 && Some(*sub) == last.1.checked_add(1);
        if !continues && (*revision, *sub) != (last.0 + 1, 0) {
            return Err(format!("the change before {revision}.{sub} is missing"));
        }
        last = (*revision, *sub);
    }
    Ok(())
}

/// Applies whole revisions that have passed [`check_revisions`].
pub fn append<R: Reader>(writes: &mut Writes<'_, R>, append: &CopiedChanges) -> Result<(), Fatal> {
    for change in &append.changes {
        if change.sub == 0 {
            writes.commit();
        }
        if writes.is_at_last_revision() {
            break;
        }
        let before = writes.counted(&change.key)?;
        // Ends the batch before the replaced records fill the memory.
        let mut replaced = Size::default();
        before.record().inspect(|record| replaced.add(&change.key, record));
        writes.note_deleted(replaced);
        apply(writes, change, before)?;
    }
    Ok(())
}

/// Applies one change to a key whose state is `before`, at the position that it had at the source.
pub(super) fn apply<R: Reader>(
    writes: &mut Writes<'_, R>,
    change: &CopiedChange,
    mut before: KeyState,
) -> Result<(), Fatal> {
    let CopiedChange { key, revision, sub, version, create_revision, lease, value } =
        change.clone();
    if version == 0 {
        writes.bury(&key, before, (revision, sub));
        return Ok(());
    }
    // The lease may have ended at the source already, so that nobody can be asked for it.
    if lease != 0 && writes.lease(lease)?.is_none() {
        let ttl_s = PLACEHOLDER_TTL_S;
        writes.set_lease(LeaseRecord { id: lease, ttl_s, remaining_s: ttl_s, renewal: 0 });
    }
    // A new copy lacks the deletion of a key that was created again. Counts at past revisions
    // recognize such a key by having more changes than its version.
    if let KeyState::Live(record) | KeyState::WithoutValue(record) = &mut before
        && record.create_revision != create_revision
    {
        record.changes = record.changes.max(version);
    }
    let mod_revision = revision;
    let after = KeyRecord { create_revision, mod_revision, version, lease, value, sub, changes: 0 };
    writes.store(&key, before, after, true);
    Ok(())
}

/// Stores the next part of the staged changes, or the first of new ones.
pub fn stage<R: Reader>(
    writes: &mut Writes<'_, R>,
    staging: &mut Option<Staging>,
    stage: &Stage,
) -> Allowed<()> {
    let changes = stage.changes.as_ref().ok_or("the part has no changes")?;
    check_next(changes, writes.revision())?;
    if stage.part == 0 {
        drop_staged(writes, staging);
    }
    let staged = staging.get_or_insert_default();
    if stage.part != staged.parts {
        return Err(format!("part {} does not follow {} parts", stage.part, staged.parts));
    }
    writes.set_meta(keys::staged(stage.part), Some(changes.encode_to_vec()));
    staged.parts += 1;
    let revisions = changes.changes.iter().map(|change| change.revision);
    staged.revision = revisions.fold(staged.revision, u64::max);
    Ok(())
}

/// Deletes the staged changes, if there are any.
pub fn drop_staged<R: Reader>(writes: &mut Writes<'_, R>, staging: &mut Option<Staging>) {
    for part in 0..staging.take().map_or(0, |staged| staged.parts) {
        writes.set_meta(keys::staged(part), None);
    }
}

/// Sets the TTL of the source's leases, and removes ended ones. A lease with keys stays, because
/// deleting them would make a revision that the source does not have. `index` is that of the log
/// entry.
pub fn sync_leases<R: Reader>(
    writes: &mut Writes<'_, R>,
    sync: &SyncLeases,
    index: u64,
) -> Result<(), Fatal> {
    for granted in sync.granted.iter().filter(|granted| granted.id != 0 && granted.ttl_s > 0) {
        let ttl_s = granted.ttl_s;
        writes.set_lease(LeaseRecord { id: granted.id, ttl_s, remaining_s: ttl_s, renewal: index });
    }
    for &id in &sync.ended {
        if writes.lease(id)?.is_some() && writes.first_attached(id, b"")?.is_none() {
            writes.remove_lease(id);
        }
    }
    Ok(())
}

/// Takes back all checkpoints, so that every later leader gives each lease its full time.
pub fn renew_leases<R: Reader>(writes: &mut Writes<'_, R>, index: u64) -> Result<(), Fatal> {
    for lease in writes.leases()?.into_iter().filter(|lease| lease.remaining_s < lease.ttl_s) {
        writes.set_lease(LeaseRecord { remaining_s: lease.ttl_s, renewal: index, ..lease });
    }
    Ok(())
}
