//! Parameters of a watch.

use bytes::Bytes;

pub(super) use crate::proto::{End, KeyRange};

/// Parameters of a watch, as in etcd's `WatchCreateRequest`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Spec {
    /// The key, or the first key of a range.
    pub key: Bytes,
    /// As in etcd: empty for one key, a single zero byte for all keys from
    /// `key` on, otherwise the first key after the range.
    pub range_end: Bytes,
    /// First revision to send. With 0, the watch receives only new changes.
    pub start_revision: u64,
    /// Whether to include the previous value of each change.
    pub prev_kv: bool,
    /// Whether to leave out puts.
    pub no_put: bool,
    /// Whether to leave out deletions.
    pub no_delete: bool,
    /// Whether to send progress notifications while there are no changes.
    pub progress_notify: bool,
}

impl Spec {
    /// Returns the watched keys, or `None` if the range is empty.
    pub(super) fn range(&self) -> Option<KeyRange> {
        KeyRange::from_etcd(&self.key, &self.range_end)
    }

    /// Returns whether the watch wants deletions or, if `is_delete` is false, puts.
    pub(super) fn wants(&self, is_delete: bool) -> bool {
        if is_delete { !self.no_delete } else { !self.no_put }
    }

    /// Returns the bytes of keys that the watch keeps in memory.
    pub fn bytes(&self) -> usize {
        self.key.len() + self.range_end.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(key: &'static str, range_end: &'static str) -> Option<KeyRange> {
        let (key, range_end) = (Bytes::from(key), Bytes::from(range_end));
        Spec { key, range_end, ..Spec::default() }.range()
    }

    #[test]
    fn range_ends_as_in_etcd() {
        assert_eq!(range("a", ""), Some(KeyRange::Key("a".into())));
        assert_eq!(range("a", "\0"), Some(KeyRange::Range("a".into(), End::Never)));
        assert_eq!(range("\0", "\0"), Some(KeyRange::Range("\0".into(), End::Never)));
        assert_eq!(range("a", "b"), Some(KeyRange::Range("a".into(), End::Before("b".into()))));
        assert_eq!((range("b", "b"), range("b", "a")), (None, None));
    }
}
