//! The changes that bring a standby from its revision to that of a snapshot file of its source.
//!
//! The standby's history is a prefix of the source's. So it lacks only the file's later records,
//! and the deletions that the source has compacted away. Those show as keys that the file lacks.

use std::{
    io,
    iter::{self, Peekable},
    path::Path,
};

use bytes::{Buf as _, Bytes};

use super::{
    BackupError, Contents, KEY, Progress,
    import::{Change, auth_records, decode_change},
    scratch_failed,
};
use crate::{
    machine::{Auth, View},
    proto::{CopiedChange, Users, etcdserverpb::RangeRequest},
    storage::{Engine, Sorted, Sorter, bolt::Reader, memory::MemoryEngine},
};

/// First position, within their revision, of the deletions of vanished keys. No revision has so
/// many changes of its own.
const FIRST_VANISHED_SUB: u32 = 1 << 31;

/// Difference between a standby and a snapshot file.
pub struct Delta {
    /// Revision of the standby.
    pub after: u64,
    /// Revision of the file.
    pub revision: u64,
    /// Last compacted revision of the file, or 0.
    pub compacted: u64,
    /// Whether the file is of another history than the standby's, as far as its records tell.
    pub has_diverged: bool,
    /// Keys of the standby of which the file has no trace.
    vanished: Sorted,
}

impl Delta {
    /// Reads a whole file, and the keys of the standby. Sorts keys in unlinked files in the
    /// directory `scratch`.
    ///
    /// # Errors
    /// When the file is damaged or older than the standby, or when the disk fails.
    pub fn new<E: Engine>(
        reader: &Reader,
        view: &View<E>,
        scratch: &Path,
    ) -> Result<Self, BackupError> {
        let after = view.revision()?;
        let contents = Contents::read(reader, &mut |_| Ok(()))?;
        let revision = contents.revision();
        if revision < after {
            return Err(BackupError::Unfit(format!(
                "the snapshot has revision {revision}, and the standby is already at {after}"
            )));
        }
        // Without a later compaction, the file has every deletion. The first revision has no keys.
        let lacks_deletions = contents.compacted > after && after > 1 && !mutant!(KeepVanishedKeys);
        let until = if lacks_deletions { contents.compacted } else { after };
        let mut known = Sorter::new(scratch);
        let mut last_common = None;
        for found in records(reader)? {
            let change = found?;
            if change.place.0 > until {
                break;
            }
            if lacks_deletions {
                // A copy, because the key shares its buffer with the value.
                let key = Bytes::copy_from_slice(&change.key);
                known.push(key, Trace::of(&change).encode()).map_err(scratch_failed)?;
            }
            if change.place.0 <= after {
                last_common = Some(change);
            }
        }
        let mut vanished = Sorter::new(scratch);
        let known = known.finish().map_err(scratch_failed)?;
        let mut agrees = !lacks_deletions || compare_keys(view, after, known, &mut vanished)?;
        if let Some(last) = last_common {
            agrees &= has_record(view, last)?;
        }
        let vanished = vanished.finish().map_err(scratch_failed)?;
        // A command that had timed out may have moved the standby on.
        let has_diverged = !agrees && view.revision()? == after;
        Ok(Self { after, revision, compacted: contents.compacted, has_diverged, vanished })
    }

    /// Returns the changes to apply, in an order that is ascending for each key.
    ///
    /// # Errors
    /// When the file is damaged or the disk fails, here or in any item.
    pub fn changes(
        self,
        reader: &Reader,
    ) -> Result<impl Iterator<Item = Result<CopiedChange, BackupError>>, BackupError> {
        let Self { after, vanished, .. } = self;
        // The true revisions of these deletions are unknown. They are compacted away, so any that
        // hides them from readers of the former revision will do.
        let deletions = vanished.zip(FIRST_VANISHED_SUB..=u32::MAX).map(move |(pair, sub)| {
            let (key, _) = pair.map_err(scratch_failed)?;
            Ok(CopiedChange { key, revision: after + 1, sub, ..CopiedChange::default() })
        });
        let is_known =
            move |found: &Result<Change, _>| matches!(found, Ok(it) if it.place.0 <= after);
        let later = records(reader)?.skip_while(is_known).map(|found| found.map(copied));
        Ok(deletions.chain(later))
    }
}

/// Returns the users and roles in a snapshot file.
///
/// # Errors
/// When the file is damaged or cannot be read.
pub fn read_users(reader: &Reader) -> Result<Users, BackupError> {
    let records = MemoryEngine::new();
    records.write(auth_records(reader, &mut Progress::new(&mut |_| Ok(())))?, false)?;
    Ok(Auth::load(&records)?.export())
}

/// Returns the key changes in a file, ascending by position.
fn records(
    reader: &Reader,
) -> Result<impl Iterator<Item = Result<Change, BackupError>>, BackupError> {
    let mut last = (0, 0);
    let pairs = reader.iter(KEY)?.into_iter().flatten();
    let decoded = pairs.map(move |pair| decode_change(&pair?, &mut last));
    Ok(decoded.filter_map(Result::transpose))
}

fn copied(Change { key, place: (revision, sub), after }: Change) -> CopiedChange {
    let record = after.unwrap_or_default();
    CopiedChange {
        key,
        revision,
        sub,
        version: record.version,
        create_revision: record.create_revision,
        lease: record.lease,
        value: record.value,
    }
}

/// Returns whether the standby has the file's last record up to its own revision.
fn has_record<E: Engine>(view: &View<E>, last: Change) -> Result<bool, BackupError> {
    let Change { key, place, after: theirs } = last;
    let own = view.get(&key)?.map(|record| (record.mod_revision, record.value));
    Ok(own == theirs.map(|record| (place.0, record.value)))
}

/// A record of the file without its key and value. The order is that of the history.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Trace {
    revision: u64,
    sub: u32,
    is_put: bool,
}

impl Trace {
    fn of(change: &Change) -> Self {
        Self { revision: change.place.0, sub: change.place.1, is_put: change.after.is_some() }
    }

    fn encode(self) -> Bytes {
        [&self.revision.to_be_bytes()[..], &self.sub.to_be_bytes(), &[self.is_put.into()]]
            .concat()
            .into()
    }

    fn decode(mut bytes: Bytes) -> Self {
        Self { revision: bytes.get_u64(), sub: bytes.get_u32(), is_put: bytes.get_u8() != 0 }
    }
}

/// Takes the traces of the next key, unless it is behind `until`. Returns the key and its last trace
/// up to the revision `after`.
fn next_key(
    known: &mut Peekable<Sorted>,
    until: Option<&[u8]>,
    after: u64,
) -> io::Result<Option<(Bytes, Option<Trace>)>> {
    let is_behind = |key: &Bytes| until.is_some_and(|until| **key > *until);
    let first = known.next_if(|next| !matches!(next, Ok((key, _)) if is_behind(key)));
    let Some((key, first)) = first.transpose()? else { return Ok(None) };
    let others =
        iter::from_fn(|| known.next_if(|it| matches!(it, Ok((it, _)) if *it == key))?.ok());
    let traces = iter::once(first).chain(others.map(|(_, trace)| trace)).map(Trace::decode);
    let last = traces.filter(|trace| trace.revision <= after).max();
    Ok(Some((key, last)))
}

/// Adds the keys of the standby that are not among the `known` ones to `vanished`. Returns whether
/// each key is as the file's last record up to the standby's revision has left it. No compaction
/// removes a later record of a key first, so in one history that holds.
fn compare_keys<E: Engine>(
    view: &View<E>,
    after: u64,
    known: Sorted,
    vanished: &mut Sorter,
) -> Result<bool, BackupError> {
    let mut known = known.peekable();
    let mut agrees = true;
    // Takes a key of the standby with its revision, or `None` behind the last.
    let mut examine = |own: Option<(&[u8], u64)>| -> io::Result<()> {
        while let Some((key, last)) = next_key(&mut known, own.map(|(key, _)| key), after)? {
            let own_revision = own.filter(|(own, _)| **own == *key).map(|(_, revision)| revision);
            agrees &= last.is_none_or(|last| own_revision == last.is_put.then_some(last.revision));
            if own_revision.is_some() {
                return Ok(());
            }
        }
        own.map_or(Ok(()), |(key, _)| vanished.push(Bytes::copy_from_slice(key), Bytes::new()))
    };
    let everything = RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        keys_only: true,
        ..RangeRequest::default()
    };
    let mut result = Ok(());
    let streamed = view.stream(&everything, &mut |pair| {
        result = examine(Some((pair.key, pair.mod_revision)));
        result.is_ok()
    })?;
    streamed.map_err(|why| BackupError::Unfit(format!("the keys cannot be read: {why:?}")))?;
    result.and_then(|()| examine(None)).map_err(scratch_failed)?;
    Ok(agrees)
}
