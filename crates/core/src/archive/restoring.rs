//! Downloads a base, and replays the log on it.

use std::collections::VecDeque;

use bytes::Bytes;
use raft::eraftpb::Entry;

use super::{
    Archive, Span, Store, Target,
    catalog::{fault, position},
    names::{self, FILES, HASHES, LOG},
    object,
    shipping::entry_time,
};
use crate::{
    error::{Trouble, Worked},
    machine::StateMachine,
    proto::{ArchivePosition, BaseHeader, SegmentHeader, object_header::Kind},
    storage::Engine,
};

/// Maximum number of objects that are fetched at once, and their bytes after which no more are.
const MAX_FETCHED: usize = 32;
const MAX_FETCHED_BYTES: u64 = 32 << 20;

/// Result of a replay.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Replayed {
    /// State that was reached.
    pub position: ArchivePosition,
    /// Number of entries behind the base.
    pub entries: u64,
    /// Last state that was compared with a recorded hash.
    pub verified: Option<ArchivePosition>,
}

/// Objects to fetch, each with its size, and those that have arrived.
struct Fetcher {
    waiting: VecDeque<(String, u64)>,
    arrived: VecDeque<(String, Option<Bytes>)>,
}

impl Fetcher {
    fn new(objects: impl Iterator<Item = (String, u64)>) -> Self {
        Self { waiting: objects.collect(), arrived: VecDeque::new() }
    }

    async fn next(&mut self, store: &impl Store) -> Worked<Option<(String, Option<Bytes>)>> {
        if self.arrived.is_empty() {
            let mut names = Vec::new();
            let mut bytes = 0;
            while names.len() < MAX_FETCHED
                && bytes < MAX_FETCHED_BYTES
                && let Some((name, size)) = self.waiting.pop_front()
            {
                names.push(name);
                bytes += size;
            }
            let objects = store.get_all(&names).await?;
            self.arrived.extend(names.into_iter().zip(objects));
        }
        Ok(self.arrived.pop_front())
    }
}

impl<S: Store> Archive<S> {
    /// Passes the files of a base to `append`, each in order and in at least one part.
    ///
    /// # Errors
    /// Names an object that is missing or damaged. Also fails as the store or `append` does.
    pub async fn download(
        &self,
        span: &Span,
        base: &BaseHeader,
        append: &mut dyn FnMut(&str, &[u8]) -> Worked<()>,
    ) -> Worked<()> {
        let folder = format!("{}/{FILES}", span.folder());
        let chunks = base.files.iter().flat_map(|file| {
            let size = file.size.min(base.chunk_bytes);
            names::chunks(file, base.chunk_bytes).map(move |chunk| (chunk, size))
        });
        let mut fetcher = Fetcher::new(chunks.map(|(it, size)| (format!("{folder}/{it}"), size)));
        for file in &base.files {
            append(&file.name, &[])?;
            let mut left = file.size;
            while left > 0
                && let Some((name, object)) = fetcher.next(&self.store).await?
            {
                let (_, content) = self.open(&name, object)?;
                if content.len() as u64 != left.min(base.chunk_bytes) {
                    return Err(fault(&name, "is foreign: it has another size").into());
                }
                left -= content.len() as u64;
                append(&file.name, &content)?;
            }
        }
        Ok(())
    }

    /// Brings the state of a base to a target. If it `verifies`, it compares the state with each hash
    /// on the way. `progress` gets the bytes of each segment.
    ///
    /// # Errors
    /// Names an object that is missing, damaged or foreign. Also fails if the state differs from a
    /// hash, if the span lacks the revision, or as the store or the disk does.
    pub async fn replay<E: Engine>(
        &self,
        span: &Span,
        base: &BaseHeader,
        (target, verifies): (Target, bool),
        machine: &mut StateMachine<E>,
        progress: &mut dyn FnMut(u64),
    ) -> Worked<Replayed> {
        let start = position(base).index;
        if machine.position().index != start {
            return Err(format!("the files of the base at index {start} hold another state").into());
        }
        let mut hashed = if verifies { self.hashed(&mut span.clone()).await? } else { Vec::new() };
        hashed.retain(|index| *index > start);
        hashed.splice(0..0, verifies.then_some(start));
        if let Target::Revision(revision) = target {
            machine.stop_at_revision(revision);
        }
        let mut replay = Replay { span, machine, target, hashed: hashed.into(), verified: None };
        let mut is_done = self.apply(&mut replay, &[]).await?;
        let listed = span.segments_behind(base);
        let mut fetcher = Fetcher::new(listed.map(|(first, size)| (replay.segment(first), size)));
        let mut previous_hash = None;
        while !is_done && let Some((name, object)) = fetcher.next(&self.store).await? {
            progress(object.as_ref().map_or(0, |object| object.len() as u64));
            let (header, mut entries) = self.segment(&name, object)?;
            let next = replay.machine.position().index + 1;
            if entries.first().is_some_and(|first| first.index > next) {
                return Err(fault(&replay.segment(next), "is missing").into());
            }
            if previous_hash.replace(header.last_hash).is_some_and(|it| it != header.previous_hash)
            {
                return Err(fault(&name, "is foreign: it continues another history").into());
            }
            entries.retain(|entry| entry.index >= next);
            is_done = self.apply(&mut replay, &entries).await?;
        }
        let position = replay.position()?;
        if matches!(target, Target::Revision(revision) if revision != position.revision) {
            let reached = position.revision;
            return Err(format!("the span lacks that revision, and has reached {reached}").into());
        }
        // A later base shows that the log went on.
        if !is_done && span.range().is_some_and(|(_, last)| last.index > position.index) {
            return Err(fault(&replay.segment(position.index + 1), "is missing").into());
        }
        Ok(Replayed { position, entries: position.index - start, verified: replay.verified })
    }

    fn segment(&self, name: &str, object: Option<Bytes>) -> Worked<(SegmentHeader, Vec<Entry>)> {
        let (kind, body) = self.open(name, object)?;
        match (kind, object::decode_entries(&body)) {
            (Some(Kind::Segment(header)), Some(entries))
                if entries.last().map(object::entry_hash).as_ref() == Some(&header.last_hash) =>
            {
                Ok((header, entries))
            }
            _ => Err(fault(name, "is damaged: it holds no entries of the log").into()),
        }
    }

    /// Applies entries up to the target, and compares the hashes among them. Returns whether the target
    /// is reached.
    async fn apply<E: Engine>(
        &self,
        replay: &mut Replay<'_, E>,
        entries: &[Entry],
    ) -> Worked<bool> {
        let is_late =
            |entry: &Entry| matches!(replay.target, Target::Time(it) if entry_time(entry) > it);
        let late = entries.iter().position(is_late);
        let mut left = &entries[..late.unwrap_or(entries.len())];
        loop {
            let index = replay.machine.position().index;
            let has_revision =
                matches!(replay.target, Target::Revision(it) if replay.machine.revision() >= it);
            // The entry with the revision may have been cut short.
            let is_whole = !has_revision || entries.is_empty();
            if replay.hashed.front() == Some(&index) && is_whole {
                replay.hashed.pop_front();
                self.compare(replay).await?;
            }
            if has_revision || left.is_empty() {
                return Ok(has_revision || late.is_some());
            }
            let until = replay.hashed.front().copied().unwrap_or(u64::MAX);
            let batch = &left[..left.partition_point(|entry| entry.index <= until)];
            left = &left[replay.machine.apply_for(false, batch)?.entries.len()..];
            replay.machine.relocate_for_written()?;
        }
    }

    async fn compare<E: Engine>(&self, replay: &mut Replay<'_, E>) -> Worked<()> {
        let position = replay.position()?;
        let name = names::of_index(&replay.span.folder(), HASHES, position.index);
        let (_, recorded) = self.open(&name, self.store.get(&name).await?)?;
        if replay.machine.view().hash()?.hash[..] != recorded[..] {
            let what = format!("differs from the restored state at revision {}", position.revision);
            return Err(Trouble::Passing(fault(&name, &what)));
        }
        replay.verified = Some(position);
        Ok(())
    }
}

/// A replay in progress.
struct Replay<'a, E> {
    span: &'a Span,
    machine: &'a mut StateMachine<E>,
    target: Target,
    /// Indexes of the hashes that are still to be compared, ascending.
    hashed: VecDeque<u64>,
    verified: Option<ArchivePosition>,
}

impl<E: Engine> Replay<'_, E> {
    fn segment(&self, first: u64) -> String {
        names::of_index(&self.span.folder(), LOG, first)
    }

    fn position(&self) -> Worked<ArchivePosition> {
        Ok(self.machine.view().applied_state()?.into())
    }
}
