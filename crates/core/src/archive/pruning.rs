//! Surveys the spans of a cluster, and deletes what no kept moment needs.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    Archiver, Leader, Notice, Span, Store, Tail,
    bases::Survey,
    catalog::position,
    names::{self, BASES, FILES, HASHES, LOG},
};
use crate::{
    error::Worked,
    proto::{BaseFile, BaseHeader, object_header::Kind},
};

/// Objects to delete.
#[derive(Debug, Default)]
pub(super) struct Garbage {
    /// Deleted first, so that no base is ever listed without what it needs.
    bases: Vec<String>,
    others: Vec<String>,
}

/// A span with the names of all its objects.
struct Inventory {
    span: Span,
    /// Indexes of all bases, damaged ones included.
    bases: Vec<u64>,
    hashes: Vec<u64>,
    chunks: BTreeSet<String>,
}

impl Inventory {
    fn is_complete(&self, base: &BaseHeader) -> bool {
        let has_log = self.span.segments.range(..=position(base).index + 1).next().is_some();
        has_log && chunks_of(base).all(|chunk| self.chunks.contains(&chunk))
    }

    /// Returns the index of the oldest base that the moments from this time on need.
    fn oldest_needed(&self, time_ms: u64) -> u64 {
        let mut complete = self.span.bases.iter().filter(|base| self.is_complete(base));
        let is_old =
            |base: &&BaseHeader| position(base).time_ms <= time_ms || mutant!(DeleteNeededBase);
        complete.rfind(is_old).map_or(0, |base| position(base).index)
    }

    /// Adds everything to the garbage that only the moments before this index need.
    fn collect(&self, kept: u64, garbage: &mut Garbage) {
        let span = self.span.folder();
        let named = |folder, index: &u64| names::of_index(&span, folder, *index);
        let is_old = |index: &&u64| **index < kept;
        garbage.bases.extend(self.bases.iter().filter(is_old).map(|index| named(BASES, index)));
        garbage.others.extend(self.hashes.iter().filter(is_old).map(|index| named(HASHES, index)));
        // The segment with the base's own entry stays.
        let begun = self.span.segments.range(..=kept).rev().skip(usize::from(kept != u64::MAX));
        garbage.others.extend(begun.map(|(first, _)| named(LOG, first)));
        let kept_bases = self.span.bases.iter().filter(|base| position(base).index >= kept);
        let needed: BTreeSet<String> = kept_bases.flat_map(chunks_of).collect();
        let is_garbage = |chunk: &&String| {
            names::uploader(chunk).is_some_and(|uploader| uploader < kept)
                && (!needed.contains(*chunk) || mutant!(DeleteSharedChunk))
        };
        let chunks = self.chunks.iter().filter(is_garbage);
        garbage.others.extend(chunks.map(|chunk| format!("{span}/{FILES}/{chunk}")));
    }
}

fn chunks_of(base: &BaseHeader) -> impl Iterator<Item = String> {
    base.files.iter().flat_map(|file| names::chunks(file, base.chunk_bytes))
}

impl<S: Store, L: Leader> Archiver<S, L> {
    /// Returns the state of the span with this end, and the garbage in it and in earlier ones. Forgets
    /// the `uploaded` files that somebody has deleted.
    pub(super) async fn survey(
        &self,
        tail: &Tail,
        uploaded: &mut BTreeMap<String, BaseFile>,
    ) -> Worked<(Survey, Garbage)> {
        let (cluster, id) = tail.span.split_once('/').unwrap_or_default();
        let mut own = self.inventory(cluster, id).await?;
        let is_whole = self.has_whole_base(&mut own, tail).await?;
        let had_base = *self.based_span.borrow() == tail.span || !own.bases.is_empty();
        if had_base && !is_whole && self.reported_loss.replace(tail.span.clone()) != tail.span {
            self.leader.note(Notice::Loss(tail.span.clone()));
        } else if is_whole {
            self.reported_loss.take();
        }
        // An idle leader would not notice that a copy of its cluster has continued the span.
        let is_own = match &own.span.tail {
            Some((first, header)) if *first > tail.first => self.has_last_entry(header)?,
            listed => listed.as_ref().is_some_and(|(first, _)| *first == tail.first),
        };
        if !is_own {
            self.tail.replace(None);
            return Err("the end of the span is not the one that this member has written".into());
        }
        let is_usable = is_whole && own.span.recipients_id == self.archive.store.recipients_id();
        let base = own.span.bases.last().filter(|_| is_usable).map(position);
        let behind = own.span.segments.range(base.map_or(0, |base| base.index + 1)..);
        let log_bytes = behind.map(|(_, size)| size).sum();
        let hashed = own.hashes.last().copied().unwrap_or_default();
        let chunk_bytes = self.options.object_bytes;
        uploaded
            .retain(|_, file| names::chunks(file, chunk_bytes).all(|it| own.chunks.contains(&it)));
        // Until this span has a base, the earlier ones are the only back-up, however old.
        let garbage = if base.is_some() { self.garbage(&own).await? } else { Garbage::default() };
        Ok((Survey { base, log_bytes, hashed }, garbage))
    }

    /// Returns whether the newest base has all its chunks, and all segments from there to `tail`.
    async fn has_whole_base(&self, own: &mut Inventory, tail: &Tail) -> Worked<bool> {
        let Some(base) = own.span.bases.last().filter(|base| own.is_complete(base)) else {
            return Ok(false);
        };
        let next = position(base).index + 1;
        let first = own.span.segments_behind(base).next().map_or(0, |(first, _)| first);
        // A later segment may have been created during the listing, so only these are counted.
        let listed =
            own.span.segments.keys().filter(|it| (first..=tail.first).contains(it)).count();
        let header = self.archive.header(&mut own.span, LOG, first).await?;
        let Some(Kind::Segment(header)) = header.and_then(|header| header.kind) else {
            return Ok(false);
        };
        let reaches_base = header.last.is_some_and(|last| last.index + 1 >= next);
        Ok(reaches_base && header.number + listed as u64 > tail.header.number)
    }

    /// Returns what no kept moment needs in a span that has a base, and in earlier ones.
    async fn garbage(&self, own: &Inventory) -> Worked<Garbage> {
        let Span { cluster, id, .. } = &own.span;
        let keep_ms = self.options.keep.as_millis().try_into().unwrap_or(u64::MAX);
        let oldest_ms = self.leader.now_ms().saturating_sub(keep_ms);
        let mut garbage = Garbage::default();
        own.collect(own.oldest_needed(oldest_ms), &mut garbage);
        let ids = self.archive.span_ids(cluster).await?;
        for (earlier, next) in ids.iter().zip(ids.iter().skip(1)).filter(|(it, _)| *it < id) {
            let earlier = self.inventory(cluster, earlier).await?;
            let end_ms = earlier.span.end().map_or(0, |end| end.time_ms);
            // A span that went on beside this one is of a copy of the cluster, which prunes it.
            if end_ms > names::span_time(id) && !earlier.bases.is_empty() {
                continue;
            }
            // The last state of an idle cluster holds until the next span begins.
            let is_over = end_ms.max(names::span_time(next)) < oldest_ms;
            let kept = if is_over { u64::MAX } else { earlier.oldest_needed(oldest_ms) };
            earlier.collect(kept, &mut garbage);
        }
        Ok(garbage)
    }

    pub(super) async fn delete(&self, garbage: Garbage) -> Worked<()> {
        for names in [garbage.bases, garbage.others].into_iter().filter(|names| !names.is_empty()) {
            self.archive.store.delete(names).await?;
        }
        Ok(())
    }

    async fn inventory(&self, cluster: &str, id: &str) -> Worked<Inventory> {
        let mut span = self.archive.span(cluster, id, true).await?;
        let bases = self.archive.indexes(&mut span, BASES, 0).await?.into_keys().collect();
        let hashes = self.archive.hashed(&mut span).await?;
        let listed = self.archive.store.list(&format!("{}/{FILES}", span.folder()), "").await?;
        let chunks = listed.into_iter().map(|chunk| chunk.name).collect();
        Ok(Inventory { span, bases, hashes, chunks })
    }
}
