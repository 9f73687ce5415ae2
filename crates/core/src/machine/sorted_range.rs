//! Reads a range in its sort order, in bounded memory.
//!
//! The keys pass through a [`Sorter`], each under a rank whose bytes order like the field to sort
//! by. The pairs are then read one by one. The result is that of [`range`](super::range::range),
//! which holds all pairs in memory.

use std::{io, ops::ControlFlow, path::Path};

use bytes::Bytes;

use super::{
    Streamed,
    large_response::Interrupted,
    range::{limit, pairs_to_sort, passes, values_of},
    store::{
        kv_ref::PairRef,
        read_view::{Keys, ReadView, RevisionReader},
    },
};
use crate::{
    error::Fatal,
    proto::etcdserverpb::{
        RangeRequest,
        range_request::{SortOrder, SortTarget},
    },
    storage::{Reader, Sorter, Values},
};

/// Bytes that are passed to the sorter between two checks of the free disk space.
const CHECK_DISK_EVERY_BYTES: usize = 16 << 20;

/// Disk space that a sort leaves free, because a member stops when it cannot write its log.
const MIN_FREE_BYTES: u64 = 256 << 20;

/// Conditions of a read that may take long.
#[derive(Clone, Copy)]
pub struct LongRead<'a> {
    /// Directory for the unlinked files of a sort.
    pub scratch: &'a Path,
    /// Is called for every pair. An error ends the read.
    pub check: &'a dyn Fn() -> io::Result<()>,
}

/// Passes the pairs of a Range request to `take` in the requested order.
pub(super) fn stream<R: Reader>(
    moment: &ReadView<'_, R>,
    request: &RangeRequest,
    read: LongRead<'_>,
    take: &mut dyn FnMut(PairRef<'_>) -> Result<(), Interrupted>,
) -> Result<Streamed, Interrupted> {
    let at = moment.at(request.revision)?;
    let keys = Keys::new(&request.key, &request.range_end);
    let mut streamed = Streamed { revision: moment.revision, count: at.count(&keys)?, more: false };
    if request.count_only {
        return Ok(streamed);
    }
    let values = match request.sort_target() {
        SortTarget::Value => values_of(request),
        _ => Values::Left,
    };
    let at = at.with_values(values);
    for (given, entry) in (0..).zip(sort_keys(&at, &keys, request, read)?.finish()?) {
        if given == limit(request) {
            streamed.more = true;
            break;
        }
        (read.check)()?;
        let (_rank, key) = entry?;
        let record = if request.keys_only { at.get_without_value(&key)? } else { at.get(&key)? };
        let record = record.ok_or_else(|| Fatal::corrupt("a listed key cannot be read"))?;
        let pair = PairRef::new(&key, &record);
        take(if request.keys_only { PairRef { value: &[], ..pair } } else { pair })?;
    }
    Ok(streamed)
}

/// Returns a sorter with the keys that take part in the sort, under their ranks.
fn sort_keys<R: Reader>(
    at: &RevisionReader<'_, R>,
    keys: &Keys,
    request: &RangeRequest,
    read: LongRead<'_>,
) -> Result<Sorter, Interrupted> {
    let mut sorter = Sorter::new(read.scratch);
    let mut position = 0;
    let mut unchecked_bytes = 0;
    let mut add = |pair: PairRef<'_>| -> io::Result<bool> {
        (read.check)()?;
        if passes(request, &pair) {
            let rank = rank(request, &pair, position);
            unchecked_bytes += rank.len() + pair.key.len();
            if unchecked_bytes >= CHECK_DISK_EVERY_BYTES {
                unchecked_bytes = 0;
                check_free_space(read.scratch)?;
            }
            sorter.push(rank.into(), Bytes::copy_from_slice(pair.key))?;
            position += 1;
        }
        Ok(position < pairs_to_sort(request))
    };
    let wants_value =
        |pair: &PairRef<'_>| request.sort_target() == SortTarget::Value && passes(request, pair);
    let ended = at.visit(keys, wants_value, |pair| match add(pair) {
        Ok(true) => ControlFlow::Continue(()),
        ended => ControlFlow::Break(ended),
    })?;
    ended.transpose()?;
    Ok(sorter)
}

fn check_free_space(directory: &Path) -> io::Result<()> {
    let disk = rustix::fs::statvfs(directory)?;
    if disk.f_bavail.saturating_mul(disk.f_frsize) < MIN_FREE_BYTES {
        return Err(io::ErrorKind::StorageFull.into());
    }
    Ok(())
}

/// Returns bytes that ascend in the order of the response. `position` counts the pairs in the order
/// of their keys, which equal pairs keep in both directions.
fn rank(request: &RangeRequest, pair: &PairRef<'_>, position: u64) -> Vec<u8> {
    let number = |number: u64| number.to_be_bytes().to_vec();
    let mut rank = match request.sort_target() {
        SortTarget::Key => number(position),
        SortTarget::Version => number(pair.version),
        SortTarget::Create => number(pair.create_revision),
        SortTarget::Mod => number(pair.mod_revision),
        SortTarget::Value => without_prefixes(pair.value),
    };
    if request.sort_order() == SortOrder::Descend {
        rank.iter_mut().for_each(|byte| *byte = !*byte);
    }
    rank.extend(position.to_be_bytes());
    rank
}

/// Encodes a value so that the order of values stays and none is a prefix of another. Only then do
/// inverted bytes give the reverse order, and appended bytes decide nothing but ties.
///
/// The value is padded with zeros to whole blocks. A byte after each block tells how much of it is
/// used, or that another follows.
fn without_prefixes(value: &[u8]) -> Vec<u8> {
    const BLOCK_BYTES: usize = 64;

    let (blocks, rest) = value.as_chunks::<BLOCK_BYTES>();
    let mut encoded = Vec::with_capacity((blocks.len() + 1) * (BLOCK_BYTES + 1) + size_of::<u64>());
    for block in blocks {
        encoded.extend_from_slice(block);
        encoded.push(u8::MAX);
    }
    encoded.extend_from_slice(rest);
    encoded.resize(encoded.len() + BLOCK_BYTES - rest.len(), 0);
    encoded.push(rest.len() as u8);
    encoded
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    /// Values that share long prefixes, and end in the bytes that the encoding uses itself.
    fn value() -> impl Strategy<Value = Vec<u8>> {
        let end = vec(prop_oneof![Just(0), Just(1), Just(u8::MAX)], 0..4);
        (prop_oneof![0..3_usize, 61..66_usize, 126..130_usize], end)
            .prop_map(|(zeros, end)| [vec![0; zeros], end].concat())
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn ranks_order_like_values_and_then_like_keys(first in value(), second in value()) {
            for order in [SortOrder::Ascend, SortOrder::Descend] {
                let request = RangeRequest {
                    sort_target: SortTarget::Value.into(),
                    sort_order: order.into(),
                    ..RangeRequest::default()
                };
                let rank = |value, position| {
                    rank(&request, &PairRef { value, ..PairRef::default() }, position)
                };
                let is_before =
                    if order == SortOrder::Ascend { first <= second } else { first >= second };
                prop_assert_eq!(rank(&first, 0) < rank(&second, 1), is_before);
            }
        }
    }
}
