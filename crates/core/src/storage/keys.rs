//! Encoding of all keys on disk, for both databases.
//!
//! RocksDB orders keys byte by byte. So numbers are big endian, and a key of variable length that
//! is followed by more data is escaped ([`history`]). The families `current` and `deleted` are not
//! here: their keys are the user's, byte for byte.

use std::ops::{Bound, Range};

use bytes::Bytes;

use super::KeyBounds;
use crate::error::Fatal;

/// Format version of the raft database, and of the file `watermark-log` beside it, that this
/// version writes; see [`version`](crate::version). The file `watermark` has a version of its own.
pub const RAFT_FORMAT_VERSION: u32 = 1;

/// Format version of the state database that this version writes once all members can read it. It
/// is also the format version of a snapshot, which is a state database. See
/// [`version`](crate::version).
pub const STATE_FORMAT_VERSION: u32 = 8;

/// Oldest format version of the state database that this version reads. New databases are written
/// in it.
pub const OLDEST_STATE_FORMAT: u32 = 1;

/// Key in `state` of the raft database and `meta` of the state database: the format version, four
/// bytes big endian.
pub const FORMAT: &[u8] = b"format";

/// `state`: the cluster id and member id that this data belongs to.
pub const IDENTITY: &[u8] = b"identity";

/// `state`: the incarnation, a random number that this member drew at its first start.
pub const INCARNATION: &[u8] = b"incarnation";

/// `state`: the bootstrap record (`FoundingRecord`), stored before the first vote.
pub const FOUNDING: &[u8] = b"founding";

/// `state`: ids of clusters that this founder promised never to join, each eight bytes big
/// endian. Exists only after a `--cluster` list was corrected.
pub const DECLINED: &[u8] = b"declined";

/// `state`: earlier incarnations of this founder, in the same format.
pub const FORMER_INCARNATIONS: &[u8] = b"former_incarnations";

/// `state`: raft's term, vote and commit index.
pub const HARD_STATE: &[u8] = b"hard_state";

/// `state`: position of the newest snapshot the log starts from.
pub const SNAPSHOT: &[u8] = b"snapshot";

/// `state`: position of the last entry dropped from the log.
pub const TRUNCATED: &[u8] = b"truncated";

/// `state`: history of the terms up to [`TRUNCATED`]. Earlier versions leave it behind when they
/// truncate, so it counts only if it ends at that position.
pub const TERM_HISTORY: &[u8] = b"term_history";

/// `state`: name of the live state directory, relative to the node's own.
pub const LIVE_STATE: &[u8] = b"live_state";

/// `state`: the durable raft state that the other members are known to have.
pub const PEER_STATES: &[u8] = b"witnessed";

/// `meta`: position of the last applied log entry.
pub const APPLIED: &[u8] = b"applied";

/// `meta`: the members and the raft configuration.
pub const MEMBERS: &[u8] = b"members";

/// `meta`: the raised alarms.
pub const ALARMS: &[u8] = b"alarms";

/// `meta`: deferred deletions in progress, of key ranges and of leases with their keys.
pub const DELETIONS: &[u8] = b"deletions";

/// `meta`: how far the key index is built. Since format 6.
pub const INDEXED: &[u8] = b"indexed";

/// `meta`: whether the cluster takes writes, and which one it follows. Since format 7.
pub const REPLICATION: &[u8] = b"replication";

/// `meta`: the installation of staged changes in progress. Since format 7.
pub const INSTALLATION: &[u8] = b"installation";

/// `meta`: prefix of the keys that [`staged`] returns.
const STAGED: &[u8] = b"staged";

/// `meta`: whether authentication is enabled, and the auth revision.
pub const AUTH: &[u8] = b"auth";

/// `meta`: prefix of the users, which is followed by the user's name.
pub const AUTH_USERS: &[u8] = b"auth/user/";

/// `meta`: prefix of the roles, which is followed by the role's name.
pub const AUTH_ROLES: &[u8] = b"auth/role/";

/// `meta`: prefix of the keys that [`pointed`] returns.
const POINTED: &[u8] = b"pointed";

/// `history`: prefix of the keys that [`stamp`] returns. No escaped key begins like this.
const STAMP: [u8; 2] = [0x00, 0x00];

/// Encoding of a zero byte within an escaped key.
const ESCAPED_ZERO: [u8; 2] = [0x00, 0xff];

/// Terminator of an escaped key. Sorts before every other continuation.
const TERMINATOR: [u8; 2] = [0x00, 0x01];

/// Length of an encoded revision and sub-revision.
const REVISION_BYTES: usize = 8 + 4;

/// Length of an encoded lease id.
const LEASE_BYTES: usize = 8;

/// `entries`: returns the key of the log entry at `index`.
pub const fn entry(index: u64) -> [u8; 8] {
    index.to_be_bytes()
}

/// Decodes the index from a key that [`entry`] returned.
///
/// # Errors
/// When the key is not one of [`entry`].
pub fn entry_index(key: &[u8]) -> Result<u64, Fatal> {
    key.try_into().map(u64::from_be_bytes).map_err(|_| malformed("entries", key))
}

/// `changes`: returns the key of the change with sub-revision `sub`, counted from 0, of a revision.
pub fn change(revision: u64, sub: u32) -> [u8; REVISION_BYTES] {
    let mut key = [0; REVISION_BYTES];
    key[..8].copy_from_slice(&revision.to_be_bytes());
    key[8..].copy_from_slice(&sub.to_be_bytes());
    key
}

/// `changes`: returns the range of all changes of one revision.
pub fn changes_at(revision: u64) -> KeyBounds {
    let last = Bytes::copy_from_slice(&change(revision, u32::MAX));
    (Bound::Included(Bytes::copy_from_slice(&change(revision, 0))), Bound::Included(last))
}

/// Decodes the revision and sub-revision from a key that [`change`] returned.
///
/// # Errors
/// When the key is not one of [`change`].
pub fn change_revision(key: &[u8]) -> Result<(u64, u32), Fatal> {
    revision(key).ok_or_else(|| malformed("changes", key))
}

/// `meta`: returns the key of the index entry for a record that is stored only in the change at
/// this revision. The value of the index entry is the key of the record.
pub fn pointed(revision: u64, sub: u32) -> Vec<u8> {
    [POINTED, &change(revision, sub)].concat()
}

/// `meta`: returns the range of all [`pointed`] keys for changes of these revisions.
pub fn pointed_in(revisions: Range<u64>) -> KeyBounds {
    let first = |revision| Bytes::from(pointed(revision, 0));
    (Bound::Included(first(revisions.start)), Bound::Excluded(first(revisions.end)))
}

/// Decodes the revision and sub-revision from a key that [`pointed`] returned.
///
/// # Errors
/// When the key is not one of [`pointed`].
pub fn pointed_place(key: &[u8]) -> Result<(u64, u32), Fatal> {
    key.strip_prefix(POINTED).and_then(revision).ok_or_else(|| malformed("meta", key))
}

/// `meta`: returns the key of a part of the changes that a standby has staged. Since format 7.
pub fn staged(part: u64) -> Vec<u8> {
    [STAGED, &part.to_be_bytes()].concat()
}

/// `meta`: returns the range of [`AUTH`], all users and all roles.
pub fn auth_records() -> KeyBounds {
    // The first key after all with the prefix `auth/`.
    (Bound::Included(Bytes::from_static(AUTH)), Bound::Excluded(Bytes::from_static(b"auth0")))
}

/// `history`: returns the key of the history sample of `key` taken at a change.
///
/// The samples of one key are adjacent, ascending by revision. Different keys keep their own order.
pub fn history(key: &[u8], revision: u64, sub: u32) -> Vec<u8> {
    let mut encoded = history_prefix(key);
    encoded.extend_from_slice(&change(revision, sub));
    encoded
}

/// `history`: returns the key of the stamp that ends with this revision. Since format 8.
///
/// The key ends like a sample of the next revision. So it becomes garbage by the same rule, once its
/// last revision is before the compaction.
pub fn stamp(last_revision: u64) -> Vec<u8> {
    [&STAMP[..], &TERMINATOR, &change(last_revision.saturating_add(1), 0)].concat()
}

/// `history`: returns the range of the stamps that end with this revision or a later one.
pub fn stamps_from(revision: u64) -> KeyBounds {
    (Bound::Included(stamp(revision).into()), Bound::Included(stamp(u64::MAX).into()))
}

/// Returns the prefix that all samples of `key`, and no others, have.
pub fn history_prefix(key: &[u8]) -> Vec<u8> {
    let zeros = key.iter().filter(|&&byte| byte == 0).count();
    let length = key.len() + zeros + TERMINATOR.len();
    let mut encoded = Vec::with_capacity(length + REVISION_BYTES);
    for &byte in key {
        match byte {
            0 => encoded.extend_from_slice(&ESCAPED_ZERO),
            _ => encoded.push(byte),
        }
    }
    encoded.extend_from_slice(&TERMINATOR);
    encoded
}

/// Decodes the key, revision and sub-revision from a key that [`history`] returned.
///
/// # Errors
/// When the key is not one of [`history`].
pub fn history_parts(encoded: &[u8]) -> Result<(Vec<u8>, u64, u32), Fatal> {
    unescape(encoded)
        .and_then(|(key, rest)| revision(rest).map(|(revision, sub)| (key, revision, sub)))
        .ok_or_else(|| malformed("history", encoded))
}

/// Decodes only the revision from a key that [`history`] or [`stamp`] returned. Returns `None` if
/// the key is malformed.
pub fn history_revision(encoded: &[u8]) -> Option<u64> {
    let (prefix, place) = encoded.split_last_chunk::<REVISION_BYTES>()?;
    prefix.ends_with(&TERMINATOR).then_some(())?;
    revision(place).map(|(revision, _)| revision)
}

/// `leases`: returns the key of a lease. Leases are ordered by id.
pub const fn lease(id: i64) -> [u8; LEASE_BYTES] {
    // With the sign bit flipped, negative ids sort before positive ones.
    (id ^ i64::MIN).to_be_bytes()
}

/// `lease_keys`: returns the key of the entry that attaches `key` to a lease.
pub fn lease_key(id: i64, key: &[u8]) -> Vec<u8> {
    [&lease(id), key].concat()
}

/// `lease_keys`: returns the range of all keys attached to one lease.
pub fn lease_keys(id: i64) -> KeyBounds {
    let upper = id
        .checked_add(1)
        .map_or(Bound::Unbounded, |next| Bound::Excluded(Bytes::copy_from_slice(&lease(next))));
    (Bound::Included(Bytes::copy_from_slice(&lease(id))), upper)
}

/// Decodes the attached key from a key that [`lease_key`] returned.
///
/// # Errors
/// When the key is not one of [`lease_key`].
pub fn attached_key(encoded: &Bytes) -> Result<Bytes, Fatal> {
    if encoded.len() < LEASE_BYTES {
        return Err(malformed("lease_keys", encoded));
    }
    Ok(encoded.slice(LEASE_BYTES..))
}

/// Decodes an escaped key. Returns it with the bytes after its terminator.
fn unescape(mut encoded: &[u8]) -> Option<(Vec<u8>, &[u8])> {
    let mut key = Vec::with_capacity(encoded.len());
    loop {
        let zero = encoded.iter().position(|&byte| byte == 0)?;
        key.extend_from_slice(&encoded[..zero]);
        let (pair, rest) = encoded[zero..].split_first_chunk::<2>()?;
        match *pair {
            ESCAPED_ZERO => key.push(0),
            TERMINATOR => return Some((key, rest)),
            _ => return None,
        }
        encoded = rest;
    }
}

fn revision(bytes: &[u8]) -> Option<(u64, u32)> {
    let (revision, sub) = bytes.split_first_chunk::<8>()?;
    Some((u64::from_be_bytes(*revision), u32::from_be_bytes(sub.try_into().ok()?)))
}

fn malformed(family: &str, key: &[u8]) -> Fatal {
    Fatal::corrupt(format!("family {family} holds a malformed key: {}", key.escape_ascii()))
}

#[cfg(test)]
mod tests {
    use std::ops::RangeBounds;

    use proptest::{collection::vec, prelude::*};

    use super::*;

    /// Generates keys from few different bytes, so that common prefixes and zeros are frequent.
    fn keys() -> impl Strategy<Value = Vec<u8>> {
        vec(prop_oneof![Just(0), Just(1), Just(0xff), any::<u8>()], 0..6)
    }

    fn any_lease() -> impl Strategy<Value = i64> {
        prop_oneof![-2..3_i64, Just(i64::MIN), Just(i64::MAX), any::<i64>()]
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn entries_keep_their_order_and_come_back(a: u64, b: u64) {
            prop_assert_eq!(entry_index(&entry(a)), Ok(a));
            prop_assert_eq!(a.cmp(&b), entry(a).cmp(&entry(b)));
        }

        #[test]
        fn changes_keep_their_order_and_come_back(a: (u64, u32), b: (u64, u32)) {
            prop_assert_eq!(change_revision(&change(a.0, a.1)), Ok(a));
            prop_assert_eq!(a.cmp(&b), change(a.0, a.1).cmp(&change(b.0, b.1)));
        }

        #[test]
        fn history_keeps_its_order_and_comes_back(
            a in (keys(), 0..3u64, 0..3u32),
            b in (keys(), 0..3u64, 0..3u32),
        ) {
            let (x, y) = (history(&a.0, a.1, a.2), history(&b.0, b.1, b.2));
            prop_assert_eq!(history_parts(&x), Ok(a.clone()));
            prop_assert_eq!(a.cmp(&b), x.cmp(&y));
            prop_assert!(x.starts_with(&history_prefix(&a.0)));
            prop_assert_eq!(x.starts_with(&history_prefix(&b.0)), a.0 == b.0);
        }

        #[test]
        fn any_bytes_decode_or_are_refused(bytes in vec(any::<u8>(), 0..24)) {
            if let Ok((key, revision, sub)) = history_parts(&bytes) {
                prop_assert_eq!(history(&key, revision, sub), bytes.clone());
            }
            prop_assert_eq!(entry_index(&bytes).is_ok(), bytes.len() == 8);
            prop_assert_eq!(change_revision(&bytes).is_ok(), bytes.len() == 12);
            prop_assert_eq!(attached_key(&bytes.clone().into()).is_ok(), bytes.len() >= 8);
        }

        #[test]
        fn the_revision_of_a_sample_is_found_without_its_key(key in keys(), at: u64, sub: u32) {
            prop_assert_eq!(history_revision(&history(&key, at, sub)), Some(at));
        }

        #[test]
        fn attached_keys_keep_their_order_and_come_back(
            a in (any_lease(), keys()),
            b in (any_lease(), keys()),
        ) {
            let (x, y) = (Bytes::from(lease_key(a.0, &a.1)), lease_key(b.0, &b.1));
            prop_assert_eq!(attached_key(&x).unwrap(), a.1.clone());
            prop_assert_eq!(a.cmp(&b), x.as_ref().cmp(&y));
            prop_assert_eq!(lease_keys(b.0).contains(&x), a.0 == b.0);
        }
    }

    #[test]
    fn the_encoding_of_keys_is_stable() {
        assert_eq!(entry(0x0102), [0, 0, 0, 0, 0, 0, 1, 2]);
        assert_eq!(change(1, 2), [0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 2]);
        let expected = [b"a\0\xffb\0\x01".as_slice(), &change(1, 2)].concat();
        assert_eq!(history(b"a\0b", 1, 2), expected);
    }

    #[test]
    fn a_damaged_history_key_is_refused() {
        let whole = history(b"a\0b", 1, 2);
        for length in 0..whole.len() {
            assert!(history_parts(&whole[..length]).is_err(), "cut to {length} bytes");
        }
        assert!(history_parts(&[whole.as_slice(), b"x"].concat()).is_err());
        assert!(history_parts(b"a\0\x02\0\x01\0\0\0\0\0\0\0\0\0\0\0\0").is_err());
    }

    #[test]
    fn fixed_keys_of_one_family_are_distinct() {
        let state = [
            FORMAT,
            IDENTITY,
            INCARNATION,
            FOUNDING,
            HARD_STATE,
            SNAPSHOT,
            TRUNCATED,
            TERM_HISTORY,
            LIVE_STATE,
            PEER_STATES,
        ];
        let meta =
            [FORMAT, APPLIED, MEMBERS, ALARMS, DELETIONS, INDEXED, AUTH, AUTH_USERS, AUTH_ROLES];
        for family in [state.as_slice(), &meta] {
            let distinct: std::collections::BTreeSet<_> = family.iter().collect();
            assert_eq!(distinct.len(), family.len());
        }
    }
}
