//! Turns a prefix into a range of keys.

use bytes::Bytes;

/// Returns the range of the keys with this prefix: the first key, and the end in etcd's `range_end`
/// convention.
pub fn prefix_range(prefix: &Bytes) -> (Bytes, Bytes) {
    const ZERO: Bytes = Bytes::from_static(&[0]);
    if prefix.is_empty() {
        return (ZERO, ZERO);
    }
    let Some(at) = prefix.iter().rposition(|byte| *byte != u8::MAX) else {
        return (prefix.clone(), ZERO);
    };
    let mut end = prefix[..=at].to_vec();
    end[at] += 1;
    (prefix.clone(), end.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_ends_before_the_next_one() {
        for (prefix, first, end) in [
            (&b""[..], &b"\0"[..], &b"\0"[..]),
            (b"a", b"a", b"b"),
            (b"a/", b"a/", b"a0"),
            (b"a\xff", b"a\xff", b"b"),
            (b"a\xff\xff", b"a\xff\xff", b"b"),
            (b"\xfe\xff", b"\xfe\xff", b"\xff"),
            (b"\xff\xff", b"\xff\xff", b"\0"),
            (b"\0", b"\0", b"\x01"),
        ] {
            let range = prefix_range(&Bytes::from_static(prefix));
            assert_eq!(range, (first.into(), end.into()), "{}", prefix.escape_ascii());
        }
    }
}
