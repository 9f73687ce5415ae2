//! Reads and writes the objects of an archive, lists its spans, and picks the one for a restore.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{
    Store,
    names::{self, BASES, HASHES, LOG},
    object,
};
use crate::{
    error::{Trouble, Worked},
    proto::{ArchivePosition, BaseHeader, ObjectHeader, SegmentHeader, object_header::Kind},
    raftlog::CEILING,
};

/// Number of segments at the end of a span that are tried for its last position.
const MAX_DAMAGED_SEGMENTS: usize = 16;

/// The archives of all clusters below one prefix.
#[derive(Debug)]
pub struct Archive<S> {
    pub(super) store: S,
}

/// A run of log without a gap, with its bases.
#[derive(Debug, Clone, Default)]
pub struct Span {
    /// Folder of the cluster.
    pub cluster: String,
    /// ID of the span.
    pub id: String,
    /// The intact bases, oldest first.
    pub bases: Vec<BaseHeader>,
    /// The last intact segment, with its first index.
    pub(super) tail: Option<(u64, SegmentHeader)>,
    /// Identifies the recipients of the newest base.
    pub(super) recipients_id: Bytes,
    /// Whether the newest base or the last intact segment is encrypted. A new span has no base yet.
    pub(super) is_encrypted: bool,
    /// Sizes of the listed segments, by first index.
    pub(super) segments: BTreeMap<u64, u64>,
    /// Descriptions of the damaged objects that were met.
    pub faults: Vec<String>,
    /// Names of objects that no member has written. Nothing reads or deletes them.
    pub strangers: Vec<String>,
}

impl Span {
    /// Returns the folder of the span.
    pub fn folder(&self) -> String {
        format!("{}/{}", self.cluster, self.id)
    }

    /// Returns the ID of the cluster.
    pub fn cluster_id(&self) -> u64 {
        names::cluster_id(&self.cluster).unwrap_or_default()
    }

    /// Returns the position at the end of the log, also if there is no base to restore it from.
    pub fn end(&self) -> Option<ArchivePosition> {
        self.tail.as_ref().and_then(|(_, header)| header.last)
    }

    /// Returns the first and the last position that can be restored, if there is a base.
    pub fn range(&self) -> Option<(ArchivePosition, ArchivePosition)> {
        let first = position(self.bases.first()?);
        let newest = position(self.bases.last()?);
        Some((first, self.end().filter(|logged| logged.index > newest.index).unwrap_or(newest)))
    }

    /// Returns the bases from which a target can be reached, the nearest first.
    pub fn bases_for(&self, target: Target) -> impl Iterator<Item = &BaseHeader> {
        self.bases.iter().rev().filter(move |base| !target.is_before(&position(base)))
    }

    /// Returns the size of the listed segments in bytes.
    pub fn log_bytes(&self) -> u64 {
        self.segments.values().sum()
    }

    /// Returns the size in bytes of the segments that are replayed on a base, if all are.
    pub fn log_bytes_behind(&self, base: &BaseHeader) -> u64 {
        self.segments_behind(base).map(|(_, size)| size).sum()
    }

    /// Returns the first index and the size of the segments from the one behind a base on.
    pub(super) fn segments_behind(&self, base: &BaseHeader) -> impl Iterator<Item = (u64, u64)> {
        let begun = self.segments.range(..=position(base).index + 1).next_back();
        self.segments
            .range(begun.map_or(0, |(first, _)| *first)..)
            .map(|(first, size)| (*first, *size))
    }
}

pub(super) fn position(base: &BaseHeader) -> ArchivePosition {
    base.position.unwrap_or_default()
}

/// Moment to restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    /// The end of the archive.
    Latest,
    /// The state right after this revision.
    Revision(u64),
    /// The state after all entries up to this Unix time in milliseconds.
    Time(u64),
}

impl Target {
    fn is_before(self, position: &ArchivePosition) -> bool {
        match self {
            Self::Latest => false,
            Self::Revision(revision) => revision < position.revision,
            Self::Time(time_ms) => time_ms < position.time_ms,
        }
    }

    fn is_after(self, position: &ArchivePosition) -> bool {
        match self {
            Self::Latest => true,
            Self::Revision(revision) => revision > position.revision,
            Self::Time(time_ms) => time_ms > position.time_ms,
        }
    }
}

/// Reason why no span is picked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unreachable {
    /// No span has a base.
    Empty,
    /// The spans are of several clusters, or several have the moment.
    Ambiguous,
    /// The moment is before the spans, in a gap, or a revision behind them.
    Outside,
    /// The end is in a span that has no base.
    WithoutBase,
}

/// Returns the one span that has a moment. The span that ends last has all later times too, because
/// an idle cluster uploads nothing.
///
/// # Errors
/// When there is none, or more than one.
pub fn choose(spans: &[Span], target: Target) -> Result<&Span, Unreachable> {
    let ranges: Vec<_> = spans.iter().filter_map(|span| Some((span, span.range()?))).collect();
    let (newest, (begin, end)) =
        *ranges.iter().max_by_key(|(_, (_, last))| last.time_ms).ok_or(Unreachable::Empty)?;
    // A cluster without a base counts too: it may be the one that is meant.
    if spans.iter().any(|span| span.cluster != newest.cluster) {
        return Err(Unreachable::Ambiguous);
    }
    let is_at_end = target.is_after(&end) && !matches!(target, Target::Revision(_));
    let is_later = |span: &Span| {
        span.end().is_some_and(|it| it.time_ms > end.time_ms && it.revision > end.revision)
    };
    if is_at_end && spans.iter().any(is_later) {
        return Err(Unreachable::WithoutBase);
    }
    let mut candidates = ranges.iter().filter(|(_, (first, last))| match is_at_end {
        // A span beside the newest is of a copy of the cluster.
        true => last.time_ms > begin.time_ms || *last == end,
        false => !target.is_before(first) && !target.is_after(last),
    });
    match (candidates.next(), candidates.next()) {
        (Some((span, _)), None) => Ok(span),
        (Some(_), Some(_)) => Err(Unreachable::Ambiguous),
        (None, _) => Err(Unreachable::Outside),
    }
}

/// Returns the error that names an object.
pub(super) fn fault(name: &str, what: &str) -> String {
    format!("the object {name} {what}")
}

impl<S: Store> Archive<S> {
    /// Returns the archives in a store.
    pub fn new(store: S) -> Self {
        Self { store }
    }

    /// Returns the spans of all clusters, each cluster's in the order of their beginnings.
    ///
    /// # Errors
    /// When the store fails.
    pub async fn spans(&self) -> Worked<Vec<Span>> {
        let mut spans = Vec::new();
        for cluster in self.clusters().await? {
            for id in self.span_ids(&cluster).await? {
                spans.push(self.span(&cluster, &id, true).await?);
            }
        }
        Ok(spans)
    }

    /// Returns the folders of all clusters, ascending.
    pub(super) async fn clusters(&self) -> Worked<Vec<String>> {
        let mut clusters = self.store.folders("").await?;
        clusters.retain(|name| names::cluster_id(name).is_some());
        clusters.sort_unstable();
        Ok(clusters)
    }

    /// Returns the IDs of a cluster's spans, ascending.
    pub(super) async fn span_ids(&self, cluster: &str) -> Worked<Vec<String>> {
        let mut ids = self.store.folders(cluster).await?;
        ids.retain(|name| names::is_span_id(name));
        ids.sort_unstable();
        Ok(ids)
    }

    /// Reads a span. Unless it is to be `whole`, it has only its newest base and the log from there
    /// on, which spares a new leader hundreds of pages of the listing.
    pub(super) async fn span(&self, cluster: &str, id: &str, whole: bool) -> Worked<Span> {
        let mut span = Span { cluster: cluster.to_owned(), id: id.to_owned(), ..Span::default() };
        // Bases first: the log that is listed after them has reached them.
        for index in self.indexes(&mut span, BASES, 0).await?.into_keys().rev() {
            match self.header(&mut span, BASES, index).await? {
                Some(ObjectHeader { kind: Some(Kind::Base(base)), recipients_id, .. }) => {
                    if span.bases.is_empty() {
                        span.recipients_id = recipients_id;
                    }
                    span.bases.insert(0, base);
                }
                _ => continue,
            }
            if !whole {
                break;
            }
        }
        span.is_encrypted = !span.recipients_id.is_empty();
        let from = span.bases.last().filter(|_| !whole).map_or(0, |base| base.segment);
        span.segments = self.indexes(&mut span, LOG, from).await?;
        let last: Vec<u64> =
            span.segments.keys().rev().take(MAX_DAMAGED_SEGMENTS).copied().collect();
        for first in last {
            if let Some(ObjectHeader { kind: Some(Kind::Segment(header)), recipients_id, .. }) =
                self.header(&mut span, LOG, first).await?
            {
                span.tail = Some((first, header));
                span.is_encrypted |= !recipients_id.is_empty();
                break;
            }
        }
        Ok(span)
    }

    /// Returns the indexes of a span's hashes, ascending.
    pub(super) async fn hashed(&self, span: &mut Span) -> Worked<Vec<u64>> {
        Ok(self.indexes(span, HASHES, 0).await?.into_keys().collect())
    }

    /// Returns the sizes of the objects in a folder of a span from an index on, by index.
    pub(super) async fn indexes(
        &self,
        span: &mut Span,
        folder: &str,
        from: u64,
    ) -> Worked<BTreeMap<u64, u64>> {
        let folder = format!("{}/{folder}", span.folder());
        let after = from.checked_sub(1).map(names::numbered).unwrap_or_default();
        let mut sizes = BTreeMap::new();
        for listed in self.store.list(&folder, &after).await? {
            match names::index(&listed.name) {
                Some(index) => drop(sizes.insert(index, listed.size)),
                None => span.strangers.push(format!("{folder}/{}", listed.name)),
            }
        }
        Ok(sizes)
    }

    /// Returns the header of an object. One that is damaged is noted, and one that was pruned since the
    /// listing is passed over.
    pub(super) async fn header(
        &self,
        span: &mut Span,
        folder: &str,
        index: u64,
    ) -> Worked<Option<ObjectHeader>> {
        let name = names::of_index(&span.folder(), folder, index);
        let Some(object) = self.store.get(&name).await? else { return Ok(None) };
        let checked = object::decode(&name, object).and_then(|(header, _)| match &header.kind {
            Some(Kind::Base(base)) if !is_plausible(base) => Err("names impossible files".into()),
            _ => Ok(header),
        });
        Ok(checked.map_err(|what| span.faults.push(fault(&name, &what))).ok())
    }

    /// Checks and decrypts an object that a restore needs.
    pub(super) fn open(&self, name: &str, object: Option<Bytes>) -> Worked<(Option<Kind>, Bytes)> {
        let failed = |what: String| Trouble::Passing(fault(name, &what));
        let object = object.ok_or_else(|| failed("is missing".into()))?;
        let (header, body) = object::decode(name, object).map_err(failed)?;
        if header.recipients_id.is_empty() {
            return Ok((header.kind, body));
        }
        let body =
            self.store.decrypt(&body).map_err(|why| failed(format!("is encrypted: {why}")))?;
        Ok((header.kind, body.into()))
    }

    /// Returns an object, encrypted if the store has recipients.
    pub(super) fn seal(&self, name: &str, kind: Option<Kind>, body: &[u8]) -> Worked<Bytes> {
        let recipients_id = self.store.recipients_id();
        let encrypted =
            (!recipients_id.is_empty()).then(|| self.store.encrypt(body)).transpose()?;
        let header = ObjectHeader { name: name.to_owned(), recipients_id, kind };
        Ok(object::encode(&header, encrypted.as_deref().unwrap_or(body)))
    }
}

/// Returns whether a restore can follow a list of files without harm.
fn is_plausible(base: &BaseHeader) -> bool {
    /// Number of chunks of a file that their names have digits for.
    const MAX_CHUNKS: u64 = 1_000_000;
    base.chunk_bytes > 0
        && position(base).index < CEILING
        && base.files.iter().all(|file| {
            names::is_file_name(&file.name) && file.size / base.chunk_bytes < MAX_CHUNKS
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a span whose revisions are a tenth of its times.
    fn span(cluster: &str, first_ms: u64, last_ms: u64) -> Span {
        let at =
            |time_ms| Some(ArchivePosition { index: time_ms, time_ms, revision: time_ms / 10 });
        Span {
            cluster: cluster.to_owned(),
            id: first_ms.to_string(),
            bases: vec![BaseHeader { position: at(first_ms), ..BaseHeader::default() }],
            tail: Some((1, SegmentHeader { last: at(last_ms), ..SegmentHeader::default() })),
            ..Span::default()
        }
    }

    fn chosen(spans: &[Span], target: Target) -> Result<&str, Unreachable> {
        choose(spans, target).map(|span| span.id.as_str())
    }

    #[test]
    fn a_moment_in_a_gap_is_refused() {
        let empty = Span { cluster: "a".to_owned(), ..Span::default() };
        let spans = [span("a", 100, 200), span("a", 300, 400), empty];
        for (target, expected) in [
            (Target::Time(99), Err(Unreachable::Outside)),
            (Target::Time(200), Ok("100")),
            (Target::Time(201), Err(Unreachable::Outside)),
            (Target::Time(300), Ok("300")),
            (Target::Time(999), Ok("300")),
            (Target::Revision(10), Ok("100")),
            (Target::Revision(41), Err(Unreachable::Outside)),
            (Target::Latest, Ok("300")),
        ] {
            assert_eq!(chosen(&spans, target), expected, "{target:?}");
        }
        assert_eq!(chosen(&spans[2..], Target::Latest), Err(Unreachable::Empty));
    }

    #[test]
    fn an_older_span_does_not_pass_for_the_latest() {
        let spans = [span("a", 100, 200), Span { bases: Vec::new(), ..span("a", 300, 400) }];
        assert_eq!(chosen(&spans, Target::Latest), Err(Unreachable::WithoutBase));
        assert_eq!(chosen(&spans, Target::Time(350)), Err(Unreachable::WithoutBase));
        assert_eq!(chosen(&spans, Target::Time(200)), Ok("100"));
    }

    #[test]
    fn no_choice_is_made_between_two_histories() {
        let clusters = [span("a", 100, 200), span("b", 300, 400)];
        let copies = [span("a", 100, 350), span("a", 300, 400)];
        for target in [Target::Latest, Target::Time(320), Target::Revision(32)] {
            assert_eq!(chosen(&clusters, target), Err(Unreachable::Ambiguous));
            assert_eq!(chosen(&copies, target), Err(Unreachable::Ambiguous));
        }
        assert_eq!(chosen(&copies, Target::Time(200)), Ok("100"));
        let begun = [span("a", 100, 200), Span { bases: Vec::new(), ..span("b", 300, 400) }];
        assert_eq!(chosen(&begun, Target::Latest), Err(Unreachable::Ambiguous));
    }
}
