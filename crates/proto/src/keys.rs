//! etcd's conventions for ranges of keys and for key-value pairs.

use std::ops::Bound;

use bytes::Bytes;

use crate::{KeyRecord, mvccpb::KeyValue};

/// The keys that a request, a watch or a permission selects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeyRange {
    /// A single key.
    Key(Bytes),
    /// The first key, and the end of the range.
    Range(Bytes, End),
}

impl KeyRange {
    /// Decodes etcd's `key` and `range_end`. Returns `None` if the range is empty.
    ///
    /// Without an end, they select the single key. With an end of one zero byte, they select all
    /// keys from `key` on. Otherwise they select the keys up to the end, exclusively.
    pub fn from_etcd(key: &Bytes, range_end: &Bytes) -> Option<Self> {
        match &range_end[..] {
            [] => Some(Self::Key(key.clone())),
            [0] => Some(Self::Range(key.clone(), End::Never)),
            _ if range_end <= key => None,
            _ => Some(Self::Range(key.clone(), End::Before(range_end.clone()))),
        }
    }

    /// Returns the lower and the upper bound, for a scan of ordered keys.
    pub fn into_bounds(self) -> (Bound<Bytes>, Bound<Bytes>) {
        match self {
            Self::Key(key) => (Bound::Included(key.clone()), Bound::Included(key)),
            Self::Range(first, End::Before(end)) => (Bound::Included(first), Bound::Excluded(end)),
            Self::Range(first, End::Never) => (Bound::Included(first), Bound::Unbounded),
        }
    }
}

/// End of a range. Later ends are greater.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum End {
    /// The range ends before this key.
    Before(Bytes),
    /// The range has all keys from its first one on.
    Never,
}

impl End {
    /// Returns whether the range ends after this key.
    pub fn is_after(&self, key: &[u8]) -> bool {
        match self {
            Self::Before(end) => key < &end[..],
            Self::Never => true,
        }
    }

    /// Returns the first key after the range, if there is one.
    pub fn into_key(self) -> Option<Bytes> {
        match self {
            Self::Before(end) => Some(end),
            Self::Never => None,
        }
    }
}

/// Converts a key and its stored record, without copying the key or the value.
impl From<(Bytes, KeyRecord)> for KeyValue {
    fn from((key, record): (Bytes, KeyRecord)) -> Self {
        Self {
            key,
            create_revision: record.create_revision.cast_signed(),
            mod_revision: record.mod_revision.cast_signed(),
            version: record.version.cast_signed(),
            value: record.value,
            lease: record.lease,
        }
    }
}
