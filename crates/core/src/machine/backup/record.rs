//! Encoding of the records in snapshot files.

use bytes::Bytes;
use prost::Message;

use crate::proto::{KeyRecord, leasepb::Lease, mvccpb::KeyValue};

/// Length of an encoded revision: revision and sub-revision, with an underscore between them.
const REVISION_LEN: usize = 17;

/// Byte after the revision of a deletion.
const DELETION_MARK: u8 = b't';

/// Maximum revision of a restored store: half of what etcd's clients can represent, so that there
/// is room for new revisions.
pub(super) const MAX_REVISION: u64 = 1 << 62;

/// Returns the key of a change in the bucket `key`.
pub(super) fn revision_key((revision, sub): (u64, u32), is_deletion: bool) -> Bytes {
    let mut key = Vec::with_capacity(REVISION_LEN + 1);
    key.extend_from_slice(&revision.to_be_bytes());
    key.push(b'_');
    key.extend_from_slice(&u64::from(sub).to_be_bytes());
    if is_deletion {
        key.push(DELETION_MARK);
    }
    key.into()
}

/// Decodes a key from [`revision_key`]. Returns the revision and sub-revision, and whether the
/// change is a deletion.
pub(super) fn place(key: &[u8]) -> Option<((u64, u32), bool)> {
    let (revision, rest) = key.split_first_chunk::<REVISION_LEN>()?;
    let is_deletion = match rest {
        [] => false,
        [DELETION_MARK] => true,
        _ => return None,
    };
    let (main, sub) = revision.split_first_chunk::<8>()?;
    let (separator, sub) = sub.split_first()?;
    let main = u64::from_be_bytes(*main);
    let sub = u64::from_be_bytes(sub.try_into().ok()?);
    let is_possible = *separator == b'_' && (1..=MAX_REVISION).contains(&main);
    is_possible.then_some(((main, u32::try_from(sub).ok()?), is_deletion))
}

/// Decodes a revision in a value of `meta`.
pub(super) fn revision(value: &[u8]) -> Option<u64> {
    // No change has this revision, but etcd takes it for its first compaction.
    if value == revision_key((0, 0), false) {
        return Some(0);
    }
    place(value).filter(|(_, is_deletion)| !is_deletion).map(|((revision, _), _)| revision)
}

/// Encodes the state of a key.
pub(super) fn key_value(key: Bytes, record: KeyRecord) -> Bytes {
    KeyValue::from((key, record)).encode_to_vec().into()
}

/// Encodes the value of a deletion.
pub(super) fn deletion(key: Bytes) -> Bytes {
    KeyValue { key, ..KeyValue::default() }.encode_to_vec().into()
}

/// Returns the key of a lease.
pub(super) const fn lease_key(id: i64) -> [u8; 8] {
    id.to_be_bytes()
}

/// Encodes a lease without its checkpoint, so that it begins again with its full time.
///
/// etcd clears a checkpoint only if it makes checkpoints itself, which is not its default. Otherwise each
/// renewal promises the full time, and grants only that of the checkpoint (`lessor.Renew`).
pub(super) fn lease(id: i64, ttl_s: i64) -> Vec<u8> {
    Lease { id, ttl: ttl_s, remaining_ttl: 0 }.encode_to_vec()
}
