//! etcd's Range request.

use std::{cell::Cell, cmp::Ordering, mem, ops::ControlFlow};

use bytes::Bytes;
use prost::Message;

use super::{
    Streamed,
    stop::Stopped,
    store::{
        kv_ref::{EncodedPairs, PairRef},
        page_counts::{Page, PageCounts},
        read_view::{Keys, ReadView, RevisionReader},
    },
};
use crate::{
    error::Fatal,
    proto::{
        KeyRecord, Refused,
        etcdserverpb::{
            RangeRequest, RangeResponse, ResponseHeader,
            range_request::{SortOrder, SortTarget},
        },
        mvccpb::KeyValue,
    },
    storage::{Reader, Values},
};

/// Parts of a pair that count towards the size limit while a sort selects its best pairs. It decides whether a
/// transaction is refused, so all members must use the same rule for a log entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SortWeight {
    /// Keys and metadata. Values count only once their pairs are selected.
    Metadata,
    /// Also the values of records below [`POINTED_BYTES`](super::POINTED_BYTES), and of those that
    /// were written after this revision, at which the log entry began. Members before
    /// [`KEY_INDEX`](crate::version::KEY_INDEX) count every value that is not stored as a pointer,
    /// and they all agree on these.
    InlineValues { after: u64 },
}

impl SortWeight {
    /// Returns whether the value of a pair counts even if it is large.
    fn counts_large(self, pair: &PairRef<'_>) -> bool {
        matches!(self, Self::InlineValues { after } if pair.mod_revision > after)
    }
}

/// Executes a Range request. The pairs of the response take at most `max_bytes`, and their size is
/// subtracted from it. During a sort, the best pairs so far must fit into `max_bytes` too.
pub(super) fn range<R: Reader>(
    moment: &ReadView<'_, R>,
    request: &RangeRequest,
    max_bytes: &mut u64,
) -> Stopped<RangeResponse> {
    range_weighing(moment, request, max_bytes, SortWeight::Metadata)
}

/// Like [`range`], with a choice of what counts during a sort.
pub(super) fn range_weighing<R: Reader>(
    moment: &ReadView<'_, R>,
    request: &RangeRequest,
    max_bytes: &mut u64,
    weight: SortWeight,
) -> Stopped<RangeResponse> {
    let weight = if request.keys_only { SortWeight::Metadata } else { weight };
    let values = if weight == SortWeight::Metadata { values_of(request) } else { Values::Read };
    let at = moment.at(request.revision)?.with_values(values);
    let keys = Keys::new(&request.key, &request.range_end);
    let mut response = RangeResponse {
        header: Some(header(moment.revision)),
        kvs: Vec::new(),
        more: false,
        count: 0,
    };
    let count = if request.count_only {
        at.count(&keys)?
    } else {
        let mut selection = Selection::new(request, *max_bytes);
        let count = select(&at, &keys, &mut selection, weight)?;
        let selected = selection.finish();
        *max_bytes = max_bytes.saturating_sub(selected.bytes);
        (response.kvs, response.more) = (selected.pairs, selected.more);
        count
    };
    response.count = mutant!(CountIsPage, count, response.kvs.len() as u64).cast_signed();
    Ok(response)
}

/// Response to a Range request in parts. Their bytes, one after the other, are its encoding.
#[derive(Debug, PartialEq)]
pub struct EncodedRange {
    /// The response without its pairs. For a single key, it includes the pair.
    pub head: RangeResponse,
    /// The pairs, encoded as a `RangeResponse` with no other fields.
    pub kvs: Vec<Bytes>,
}

/// Like [`range`], with an encoded response. Caches in `counts` how many keys remain for the next
/// page.
pub(super) fn encoded<R: Reader>(
    moment: &ReadView<'_, R>,
    request: &RangeRequest,
    max_bytes: u64,
    counts: &PageCounts,
) -> Stopped<EncodedRange> {
    if request.range_end.is_empty() {
        let head = range(moment, request, &mut { max_bytes })?;
        return Ok(EncodedRange { head, kvs: Vec::new() });
    }
    if !is_in_key_order(request) {
        let mut head = range(moment, request, &mut { max_bytes })?;
        let kvs = RangeResponse { kvs: mem::take(&mut head.kvs), ..RangeResponse::default() };
        return Ok(EncodedRange { head, kvs: vec![kvs.encode_to_vec().into()] });
    }
    let (mut pairs, mut bytes) = (EncodedPairs::default(), 0);
    let streamed = stream(moment, request, counts, &mut |pair| {
        bytes += pair.encoded_len() as u64;
        let has_room = bytes <= max_bytes;
        if has_room {
            pairs.push(&pair);
        }
        has_room
    })?;
    if bytes > max_bytes {
        return Err(Refused::ResponseTooLarge.into());
    }
    let head = RangeResponse {
        header: Some(header(streamed.revision)),
        kvs: Vec::new(),
        more: streamed.more,
        count: streamed.count.cast_signed(),
    };
    Ok(EncodedRange { head, kvs: pairs.finish() })
}

/// Passes the pairs of a Range request to `take`, one by one; see
/// [`View::stream`](super::View::stream).
pub(super) fn stream<R: Reader>(
    moment: &ReadView<'_, R>,
    request: &RangeRequest,
    counts: &PageCounts,
    take: &mut dyn FnMut(PairRef<'_>) -> bool,
) -> Stopped<Streamed> {
    let at = moment.at(request.revision)?.with_values(values_of(request));
    let keys = Keys::new(&request.key, &request.range_end);
    let mut streamed = Streamed { revision: moment.revision, count: 0, more: false };
    if request.count_only {
        streamed.count = at.count(&keys)?;
        return Ok(streamed);
    }
    let limit = limit(request);
    let given = Cell::new(0);
    // The pair beyond the limit needs no value either.
    let wants =
        |pair: &PairRef<'_>| !request.keys_only && given.get() < limit && passes(request, pair);
    let (mut last, mut passed) = (Bytes::new(), 0);
    let ended = at.visit(&keys, wants, |mut pair| {
        streamed.count += 1;
        if !passes(request, &pair) {
            return ControlFlow::Continue(());
        }
        if given.get() == limit {
            return ControlFlow::Break(Ended::AtLimit);
        }
        given.set(given.get() + 1);
        if given.get() == limit {
            (last, passed) = (Bytes::copy_from_slice(pair.key), streamed.count);
        }
        if request.keys_only {
            pair.value = &[];
        }
        if take(pair) { ControlFlow::Continue(()) } else { ControlFlow::Break(Ended::ByTaker) }
    })?;
    if let (Some(Ended::AtLimit), Keys::Range(range)) = (ended, keys) {
        streamed.more = true;
        let page = Page { revision: at.revision(), range, last, passed };
        streamed.count = counts.total(page, |range| at.count_in(range))?;
    }
    Ok(streamed)
}

/// Reason for which a stream of pairs ended before its range.
enum Ended {
    AtLimit,
    ByTaker,
}

/// Returns the header of a response from the state machine. Only its revision is set.
pub(super) fn header(revision: u64) -> ResponseHeader {
    ResponseHeader { revision: revision.cast_signed(), ..ResponseHeader::default() }
}

/// Offers every pair to the selection until it needs no more. Returns the total number of keys.
fn select<R: Reader>(
    at: &RevisionReader<'_, R>,
    keys: &Keys,
    selection: &mut Selection<'_>,
    weight: SortWeight,
) -> Stopped<u64> {
    let request = selection.request;
    if let Keys::One(key) = keys {
        // A sort by value counts the value towards the size, so every member must read it, and not
        // only one that has it cached. It may be large, so it is moved, not copied.
        let needs_value = !request.keys_only || selection.sorts_by_value();
        let record = if needs_value { at.get(key)? } else { at.get_without_value(key)? };
        let Some(record) = record else { return Ok(0) };
        if passes(request, &PairRef::new(key, &record)) {
            selection.offer(KeyValue::from((key.clone(), record)))?;
        }
        return Ok(1);
    }
    let mut count = 0;
    let wants_values = selection.needs_values();
    let wants =
        |pair: &PairRef<'_>| (wants_values || weight.counts_large(pair)) && passes(request, pair);
    let keeps_values = wants_values || weight != SortWeight::Metadata;
    let ended = at.visit(keys, wants, |pair| {
        count += 1;
        if !passes(request, &pair) {
            return ControlFlow::Continue(());
        }
        // Whether a value comes unasked depends on this member's key index, unless the visit reads
        // values. If it counted towards the size, one member could refuse what another applies.
        let pair = if keeps_values { pair } else { PairRef { value: &[], ..pair } };
        match selection.offer(pair.into()) {
            Ok(None) => ControlFlow::Continue(()),
            Ok(Some(last)) => ControlFlow::Break(Ok(last)),
            Err(stop) => ControlFlow::Break(Err(stop)),
        }
    })?;
    let count = match ended.transpose()? {
        Some(last) => count + at.count_after(keys, &last)?,
        None => count,
    };
    if !wants_values && !request.keys_only {
        selection.fill_in(|key| at.get(key))?;
    }
    Ok(count)
}

/// Returns the limit of a request; without a limit, the maximum.
pub(super) fn limit(request: &RangeRequest) -> u64 {
    u64::try_from(request.limit).ok().filter(|&limit| limit != 0).unwrap_or(u64::MAX)
}

/// Returns how many pairs are read, in the order of their keys, before they are sorted.
///
/// One pair more than the limit shows whether there are more. etcd reads no more than that from the
/// store, unless the request has a sort order or filters. A sort target alone does not count.
pub(super) fn pairs_to_sort(request: &RangeRequest) -> u64 {
    let is_plain = request.sort_order() == SortOrder::None && !has_filters(request);
    if is_plain || is_in_key_order(request) { limit(request).saturating_add(1) } else { u64::MAX }
}

/// Returns whether a request needs the values of most keys that it passes.
pub(super) fn values_of(request: &RangeRequest) -> Values {
    let selects = has_filters(request) || request.limit > 0 && !is_in_key_order(request);
    let needs_few = (request.keys_only || selects) && request.sort_target() != SortTarget::Value;
    if needs_few { Values::Left } else { Values::Read }
}

fn has_filters(request: &RangeRequest) -> bool {
    [
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    ]
    .iter()
    .any(|&bound| bound != 0)
}

/// Returns whether the response lists the pairs in the order of the store.
pub fn is_in_key_order(request: &RangeRequest) -> bool {
    request.sort_target() == SortTarget::Key && request.sort_order() != SortOrder::Descend
}

/// Returns whether a pair passes the revision filters of a request.
pub(super) fn passes(request: &RangeRequest, pair: &PairRef<'_>) -> bool {
    let within = |revision: u64, min: i64, max: i64| {
        let revision = revision.cast_signed();
        (min == 0 || revision >= min) && (max == 0 || revision <= max)
    };
    within(pair.mod_revision, request.min_mod_revision, request.max_mod_revision)
        && within(pair.create_revision, request.min_create_revision, request.max_create_revision)
}

/// Selects the pairs of a response from those offered in key order.
struct Selection<'a> {
    request: &'a RangeRequest,
    limit: u64,
    /// Sort order of the response, or `None` for the order of the keys.
    order: Option<(SortTarget, SortOrder)>,
    /// Maximum number of pairs that are read before sorting.
    taken: u64,
    max_bytes: u64,
    bytes: u64,
    matched: u64,
    pairs: Vec<KeyValue>,
}

impl<'a> Selection<'a> {
    fn new(request: &'a RangeRequest, max_bytes: u64) -> Self {
        let limit = limit(request);
        let order = match (request.sort_target(), request.sort_order()) {
            (SortTarget::Key, SortOrder::None | SortOrder::Ascend) => None,
            (target, SortOrder::None) => Some((target, SortOrder::Ascend)),
            (target, order) => Some((target, order)),
        };
        let taken = pairs_to_sort(request);
        Self { request, limit, order, taken, max_bytes, bytes: 0, matched: 0, pairs: Vec::new() }
    }

    /// Offers a pair that passes the filters. Returns its key if no more pairs are needed.
    fn offer(&mut self, mut pair: KeyValue) -> Stopped<Option<Bytes>> {
        self.matched += 1;
        if self.order.is_none() && self.matched > self.limit {
            return Ok(Some(pair.key));
        }
        if self.request.keys_only && !self.sorts_by_value() {
            pair.value.clear();
        }
        let last = (self.matched >= self.taken).then(|| pair.key.clone());
        self.bytes += pair.encoded_len() as u64;
        self.pairs.push(pair);
        // Sorting only when there are twice as many pairs as the limit makes it cheap on average.
        let crowded = self.pairs.len() as u64 >= self.limit.saturating_mul(2).saturating_add(64);
        if crowded || self.bytes > self.max_bytes {
            self.keep_best();
        }
        if self.bytes > self.max_bytes {
            return Err(Refused::ResponseTooLarge.into());
        }
        Ok(last)
    }

    /// Returns whether all pairs must be offered with their values. Otherwise only the selected
    /// pairs need them.
    fn needs_values(&self) -> bool {
        let gives_all = self.order.is_none() || self.limit == u64::MAX;
        self.sorts_by_value() || gives_all && !self.request.keys_only
    }

    /// Reads the missing values of the selected pairs.
    fn fill_in(&mut self, read: impl Fn(&[u8]) -> Result<Option<KeyRecord>, Fatal>) -> Stopped<()> {
        self.keep_best();
        for pair in self.pairs.iter_mut().filter(|pair| pair.value.is_empty()) {
            self.bytes -= pair.encoded_len() as u64;
            pair.value = read(&pair.key)?.unwrap_or_default().value;
            self.bytes += pair.encoded_len() as u64;
            if self.bytes > self.max_bytes {
                return Err(Refused::ResponseTooLarge.into());
            }
        }
        Ok(())
    }

    fn finish(mut self) -> Selected {
        self.keep_best();
        if self.request.keys_only && self.sorts_by_value() {
            self.pairs.iter_mut().for_each(|pair| pair.value.clear());
            self.count_bytes();
        }
        Selected { pairs: self.pairs, bytes: self.bytes, more: self.matched > self.limit }
    }

    /// Sorts the pairs and drops those beyond the limit.
    fn keep_best(&mut self) {
        if let Some((target, order)) = self.order {
            // The sort is stable: equal pairs stay in key order.
            self.pairs.sort_by(|a, b| {
                let ascending = compare(target, a, b);
                if order == SortOrder::Descend { ascending.reverse() } else { ascending }
            });
        }
        let limit = usize::try_from(self.limit).unwrap_or(usize::MAX);
        if self.pairs.len() > limit {
            self.pairs.truncate(limit);
            self.count_bytes();
        }
    }

    fn sorts_by_value(&self) -> bool {
        matches!(self.order, Some((SortTarget::Value, _)))
    }

    fn count_bytes(&mut self) {
        self.bytes = self.pairs.iter().map(|pair| pair.encoded_len() as u64).sum();
    }
}

/// Result of a [`Selection`].
struct Selected {
    /// Pairs in the requested order.
    pairs: Vec<KeyValue>,
    /// Encoded size of the pairs in bytes.
    bytes: u64,
    /// Whether the limit left out any pairs.
    more: bool,
}

fn compare(target: SortTarget, a: &KeyValue, b: &KeyValue) -> Ordering {
    match target {
        SortTarget::Key => a.key.cmp(&b.key),
        SortTarget::Version => a.version.cmp(&b.version),
        SortTarget::Create => a.create_revision.cmp(&b.create_revision),
        SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
        SortTarget::Value => a.value.cmp(&b.value),
    }
}
