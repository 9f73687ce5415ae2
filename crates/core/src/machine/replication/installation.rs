//! Installation of staged changes: a copy of the source, or a revision too large for a log entry.
//!
//! A standby is needed when its source is lost, which may happen in the middle of a copy. So no key
//! changes before all parts are in the log. Each member then applies them by itself, in bounded
//! batches, as it does [large deletions](crate::machine::deletions). Until the last batch the store
//! stays at its former revision, which readers see through the history. After a crash, the next
//! start continues.
//!
//! The resulting rows do not depend on the size of a step, so members need not agree on it.

use prost::Message as _;

use super::{Allowed, copying};
use crate::{
    error::Fatal,
    machine::{
        deletions::Size,
        store::{
            decode::{self, Record as _},
            key_index,
            range_counts::RangeCounts,
        },
        writes::Writes,
    },
    proto::{AppliedState, CopiedChanges, Install, Installation, Staging},
    storage::{Batch, Family, Reader, keys},
};

/// Checks that the staged changes are complete, and defers their installation to after the batch.
pub fn begin<R: Reader>(
    writes: &mut Writes<'_, R>,
    staging: &mut Option<Staging>,
    install: Install,
) -> Allowed<()> {
    let staged = staging.take().unwrap_or_default();
    if install.after != writes.revision() || install.parts != staged.parts {
        return Err("the staged changes are not those to install".to_owned());
    }
    let installation = Installation { install: Some(install), part: 0, offset: 0 };
    if install.revision < staged.revision.max(install.after) || !installation.is_possible() {
        return Err(format!("the copy cannot have revision {}", install.revision));
    }
    // Later commands of the entry would run before the installation.
    if writes.defer_from.is_none() {
        return Err("an installation must be the last command of its log entry".to_owned());
    }
    writes.set_meta(keys::INSTALLATION.to_vec(), Some(installation.encode_to_vec()));
    writes.defer_installation();
    Ok(())
}

/// Returns the installation in progress, if there is one.
pub fn load(reader: &impl Reader) -> Result<Option<Installation>, Fatal> {
    decode::read(reader, Family::Meta, keys::INSTALLATION)
}

/// Builds the next batch of an installation, with about as many keys as `limit` allows, and notes
/// them in `counts`. Returns the batch and the state of the store after it.
pub fn step<R: Reader>(
    reader: &R,
    counts: &RangeCounts,
    applied: AppliedState,
    mut installation: Installation,
    limit: Size,
) -> Result<(Batch, AppliedState), Fatal> {
    let install = installation.install.unwrap_or_default();
    let compacts = install.compacted > applied.compacted;
    let mut writes = Writes::new(reader, applied);
    // A reference to an earlier change would keep all of a copy's compacted changes on the disk.
    writes.leave_apart = !compacts;
    writes.notes_creation = true;
    let is_last = installation.part >= install.parts;
    if is_last {
        writes.skip_to(install.revision);
        if compacts {
            writes.compact(install.compacted)?;
        }
        writes.set_meta(keys::INSTALLATION.to_vec(), None);
    } else {
        apply_next(reader, &mut writes, &mut installation, limit)?;
        writes.set_meta(keys::INSTALLATION.to_vec(), Some(installation.encode_to_vec()));
    }
    let written = writes.finish();
    counts.note(&written.existence);
    let applied = match is_last {
        true => AppliedState { deleting: false, ..written.applied },
        false => AppliedState { kept: written.applied.kept, ..applied },
    };
    let mut batch = written.batch;
    key_index::add_rows(&mut batch)?;
    batch.put(Family::Meta, keys::APPLIED, applied.encode_to_vec());
    Ok((batch, applied))
}

/// Applies the next changes of the current part, and deletes the part after its last one.
fn apply_next<R: Reader>(
    reader: &R,
    writes: &mut Writes<'_, R>,
    installation: &mut Installation,
    limit: Size,
) -> Result<(), Fatal> {
    let key = keys::staged(installation.part);
    let part: CopiedChanges = decode::read(reader, Family::Meta, &key)?.ok_or_else(|| {
        Fatal::corrupt("a part of the changes that are being installed is missing")
    })?;
    // A part is bounded, but the records that it replaces are not.
    let mut replaced = Size::default();
    for change in part.changes.iter().skip(installation.offset as usize) {
        if replaced.reaches(limit) {
            return Ok(());
        }
        let before = writes.state(&change.key)?;
        before.record().inspect(|record| replaced.add(&change.key, record));
        copying::apply(writes, change, before)?;
        installation.offset += 1;
    }
    writes.set_meta(key, None);
    installation.part += 1;
    installation.offset = 0;
    Ok(())
}
