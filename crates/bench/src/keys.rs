//! Keys and values of a run.

use bytes::{BufMut, Bytes, BytesMut};
use rand::{Rng, RngExt, rngs::SmallRng};

use crate::Failure;

/// Prefix of all keys.
const PREFIX: &str = "bench/";

/// Maximum length of a key. A greater length is probably a mistake in the unit.
const MAX_KEY_BYTES: usize = 4 << 10;

/// Numbered keys of equal length: a prefix, and the number in decimal digits. Keys whose numbers
/// differ only in the last digits thus share a longer prefix.
#[derive(Debug, Clone, Copy)]
pub struct Keys {
    count: u64,
    digits: usize,
}

impl Keys {
    /// Creates `count` keys of `bytes` bytes each.
    ///
    /// # Errors
    /// When `count` is 0, or the keys' numbers do not fit into `bytes`.
    pub fn new(count: u64, bytes: usize) -> Result<Self, Failure> {
        let Some(last) = count.checked_sub(1) else {
            return Err(Failure::new("there are no keys", "give --key-space at least 1"));
        };
        let least = PREFIX.len() + last.to_string().len();
        if !(least..=MAX_KEY_BYTES).contains(&bytes) {
            return Err(Failure::new(
                format!("a key of {bytes} bytes does not hold the numbers of {count} keys"),
                format!("give --key-size from {least} to {MAX_KEY_BYTES}"),
            ));
        }
        Ok(Self { count, digits: bytes - PREFIX.len() })
    }

    /// Returns the number of keys.
    pub fn count(self) -> u64 {
        self.count
    }

    /// Returns the key with a number.
    pub fn key(self, number: u64) -> Bytes {
        format!("{PREFIX}{number:0digits$}", digits = self.digits).into()
    }

    /// Returns the prefix of all keys.
    pub fn prefix(self) -> Bytes {
        Bytes::from_static(PREFIX.as_bytes())
    }

    /// Returns the common prefix of the keys that differ from a number's key only in the last
    /// `digits` digits.
    pub fn prefix_of(self, number: u64, digits: usize) -> Bytes {
        let key = self.key(number);
        key.slice(..key.len().saturating_sub(digits))
    }

    /// Returns a random key's number.
    pub fn any(self, random: &mut SmallRng) -> u64 {
        random.random_range(0..self.count)
    }
}

/// Returns the `range_end` for all keys with a prefix. The prefix's last byte must not be 255.
pub fn end_of(prefix: &[u8]) -> Bytes {
    let mut end = BytesMut::from(prefix);
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    end.freeze()
}

/// Text that compressible values repeat, as objects repeat the names of their fields.
const REPEATED: &[u8; 68] =
    b"\"metadata\":{\"namespace\":\"default\",\"labels\":{\"app.kubernetes.io/name\"";

/// Number of random bytes before each repetition. A compressor needs about four more bytes to refer
/// to the text, so 96 bytes become 32.
const RANDOM_BYTES: usize = 28;

/// Content of values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Content {
    /// Random bytes, which do not compress.
    Random,
    /// Bytes that compress to about a third, as the objects of Kubernetes do.
    Compressible,
}

impl Content {
    /// Overwrites a value with new content.
    pub(crate) fn fill(self, random: &mut SmallRng, value: &mut [u8]) {
        if self == Self::Random {
            return random.fill_bytes(value);
        }
        for block in value.chunks_mut(RANDOM_BYTES + REPEATED.len()) {
            let (noise, text) = block.split_at_mut(RANDOM_BYTES.min(block.len()));
            random.fill_bytes(noise);
            text.copy_from_slice(&REPEATED[..text.len()]);
        }
    }

    /// Returns a new value.
    pub(crate) fn value(self, random: &mut SmallRng, bytes: usize) -> Bytes {
        let mut value = BytesMut::zeroed(bytes);
        self.fill(random, &mut value);
        value.freeze()
    }

    /// Returns a new value that begins with a number. It has at least eight bytes.
    pub(crate) fn numbered_value(self, number: u64, random: &mut SmallRng, bytes: usize) -> Bytes {
        let mut value = BytesMut::with_capacity(bytes.max(8));
        value.put_u64(number);
        value.resize(bytes.max(8), 0);
        self.fill(random, &mut value[8..]);
        value.freeze()
    }
}

/// Returns the number at the beginning of a value.
pub fn number_of(value: &[u8]) -> Option<u64> {
    value.first_chunk().map(|bytes| u64::from_be_bytes(*bytes))
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;

    use super::*;

    #[test]
    fn keys_have_one_length_and_share_prefixes() {
        let keys = Keys::new(100_000, 18).expect("it is possible");
        assert_eq!(keys.key(0), "bench/000000000000");
        assert_eq!(keys.key(99_999), "bench/000000099999");
        assert_eq!(keys.prefix_of(54_321, 3), "bench/000000054");
        assert_eq!(end_of(&keys.prefix_of(54_399, 2)), "bench/0000000544");
        assert_eq!(end_of(&keys.prefix()), "bench0");
    }

    #[test]
    fn invalid_key_sizes_are_rejected() {
        assert!(Keys::new(0, 18).is_err());
        assert!(Keys::new(100_000, 10).is_err());
        assert!(Keys::new(100_000, 11).is_ok());
        assert!(Keys::new(1, MAX_KEY_BYTES + 1).is_err());
    }

    #[test]
    fn values_differ_and_may_begin_with_a_number() {
        let mut random = SmallRng::seed_from_u64(1);
        for content in [Content::Random, Content::Compressible] {
            let one = content.value(&mut random, 256);
            assert_eq!(one.len(), 256);
            assert_ne!(one, content.value(&mut random, 256));
            assert_eq!(number_of(&content.numbered_value(7, &mut random, 256)), Some(7));
            assert_eq!(content.numbered_value(7, &mut random, 0).len(), 8);
        }
        assert_eq!(number_of(b"short"), None);
    }

    #[test]
    fn compressible_values_shrink_to_about_a_third() {
        let compressed = |content: Content| {
            let value = content.value(&mut SmallRng::seed_from_u64(1), 15_000);
            let encoder = flate2::read::DeflateEncoder::new(&value[..], Default::default());
            std::io::copy(&mut { encoder }, &mut std::io::sink()).expect("compress in memory")
        };
        assert!((4_500..5_500).contains(&compressed(Content::Compressible)));
        assert!(compressed(Content::Random) >= 15_000);
    }
}
