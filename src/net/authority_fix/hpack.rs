//! Removes invalid authorities from header blocks in HPACK (RFC 7541).
//!
//! A removed field may be one that the client has added to its dynamic table. The server's table
//! then lacks that entry, so later references to it are removed too, and those to older entries
//! are renumbered. An index counts back from the newest entry, and eviction takes the oldest. So
//! sizes do not matter here: with fewer additions, the server keeps every other entry at least as
//! long as the client does.

use std::{iter, ops::Range};

use axum::http::uri::Authority;

/// Index of `:authority` in the static table, and of the newest entry of the dynamic table.
const STATIC_AUTHORITY: usize = 1;
const FIRST_DYNAMIC: usize = 62;

const AUTHORITY_NAME: &[u8] = b":authority";

/// The characters with a Huffman code of 5 to 13 bits, by its length (appendix B). The code is
/// canonical: it counts up in this order. No host has one of the other characters.
const BY_CODE_LENGTH: [&[u8]; 9] = [
    b"012aceiost",
    b" %-./3456789=A_bdfghlmnpru",
    b":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz",
    b"&*,;XZ",
    b"",
    b"!\"()?",
    b"'+|",
    b"#>",
    b"\0$@[]~",
];
const MIN_CODE_BITS: usize = 5;

/// What is known of a client's dynamic table. Bit 0 stands for its newest entry. An entry takes at
/// least 32 of the table's 4,096 bytes, so there are at most 128.
#[derive(Debug, Default)]
pub(super) struct ClientTable {
    /// Entries with the name `:authority`.
    authorities: u128,
    /// Those of them that the server has not seen.
    removed: u128,
}

/// Error: a block is not valid HPACK.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Malformed;

/// Ways to represent a field (section 6).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Representation {
    Indexed,
    LiteralToAdd,
    TableSize,
    Literal,
}

impl Representation {
    /// Returns the representation that begins with a byte, and how many of its bits belong to the
    /// number that follows.
    fn of(first: u8) -> (Self, u32) {
        match first {
            0x80.. => (Self::Indexed, 7),
            0x40.. => (Self::LiteralToAdd, 6),
            0x20.. => (Self::TableSize, 5),
            _ => (Self::Literal, 4),
        }
    }
}

impl ClientTable {
    /// Follows the next header block of the connection. Returns the block that the server must get
    /// instead, or `None` if it needs no change.
    pub fn repair(&mut self, block: &[u8]) -> Result<Option<Vec<u8>>, Malformed> {
        let mut input = Input { block, position: 0 };
        let mut output = Output { block, changed: None, copied: 0 };
        while let Some(&first) = block.get(input.position) {
            let start = input.position;
            let (representation, bits) = Representation::of(first);
            let index = input.integer(bits)?;
            let index_end = input.position;
            let (is_authority, is_removed) = match representation {
                Representation::TableSize => continue,
                Representation::Indexed => (true, has_entry(self.removed, index)),
                Representation::LiteralToAdd | Representation::Literal => {
                    let is_authority = match index {
                        0 => input.string()?.is(AUTHORITY_NAME),
                        _ => index == STATIC_AUTHORITY || has_entry(self.authorities, index),
                    };
                    let value = input.string()?;
                    (is_authority, is_authority && !value.is_valid_authority())
                }
            };
            let server_index = self.server_index(index);
            if is_removed {
                output.replace(start..input.position);
            } else if server_index != index {
                put_integer(output.replace(start..index_end), first, bits, server_index);
            }
            if representation == Representation::LiteralToAdd {
                self.authorities = self.authorities << 1 | u128::from(is_authority);
                self.removed = self.removed << 1 | u128::from(is_removed);
            }
        }
        Ok(output.finish())
    }

    /// Returns the server's index for an index of the client. For a removed entry, it is good for
    /// the name alone.
    fn server_index(&self, index: usize) -> usize {
        match entry_bit(index) {
            Some(bit) if self.removed & bit != 0 => STATIC_AUTHORITY,
            Some(bit) => index - (self.removed & (bit - 1)).count_ones() as usize,
            None => index,
        }
    }
}

/// Returns the bit for an index, or `None` if no entry of the dynamic table can have that index.
fn entry_bit(index: usize) -> Option<u128> {
    1_u128.checked_shl(u32::try_from(index.checked_sub(FIRST_DYNAMIC)?).ok()?)
}

fn has_entry(entries: u128, index: usize) -> bool {
    entry_bit(index).is_some_and(|bit| entries & bit != 0)
}

/// Position in a block that is being read.
struct Input<'a> {
    block: &'a [u8],
    position: usize,
}

impl<'a> Input<'a> {
    fn take(&mut self, bytes: usize) -> Result<&'a [u8], Malformed> {
        let taken = self.block[self.position..].get(..bytes).ok_or(Malformed)?;
        self.position += bytes;
        Ok(taken)
    }

    /// Reads an integer with a prefix of `bits` bits (section 5.1). Like h2, allows four more bytes.
    fn integer(&mut self, bits: u32) -> Result<usize, Malformed> {
        let max_prefix = (1 << bits) - 1;
        let mut value = usize::from(self.take(1)?[0]) & max_prefix;
        if value < max_prefix {
            return Ok(value);
        }
        for shift in [0, 7, 14, 21] {
            let byte = self.take(1)?[0];
            value += usize::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Ok(value);
            }
        }
        Err(Malformed)
    }

    /// Reads a string (section 5.2).
    fn string(&mut self) -> Result<Text<'a>, Malformed> {
        let is_coded = self.block.get(self.position).is_some_and(|first| first & 0x80 != 0);
        let length = self.integer(7)?;
        let bytes = self.take(length)?;
        Ok(if is_coded { Text::Huffman(bytes) } else { Text::Plain(bytes) })
    }
}

/// Appends an integer with a prefix of `bits` bits. The higher bits are those of `first`.
fn put_integer(out: &mut Vec<u8>, first: u8, bits: u32, value: usize) {
    let max_prefix = (1 << bits) - 1;
    out.push(first & !max_prefix | value.min(max_prefix.into()) as u8);
    let Some(mut rest) = value.checked_sub(max_prefix.into()) else { return };
    while rest >= 0x80 {
        out.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    out.push(rest as u8);
}

/// Block that is copied only if a part of it changes.
struct Output<'a> {
    block: &'a [u8],
    changed: Option<Vec<u8>>,
    /// Number of bytes of `block` for which `changed` stands.
    copied: usize,
}

impl Output<'_> {
    /// Leaves out a part of the block. Returns the buffer to which its replacement is appended.
    fn replace(&mut self, part: Range<usize>) -> &mut Vec<u8> {
        let changed = self.changed.get_or_insert_with(|| Vec::with_capacity(self.block.len()));
        changed.extend_from_slice(&self.block[self.copied..part.start]);
        self.copied = part.end;
        changed
    }

    fn finish(self) -> Option<Vec<u8>> {
        let mut changed = self.changed?;
        changed.extend_from_slice(&self.block[self.copied..]);
        Some(changed)
    }
}

enum Text<'a> {
    Plain(&'a [u8]),
    Huffman(&'a [u8]),
}

impl Text<'_> {
    fn is(&self, text: &[u8]) -> bool {
        match *self {
            Self::Plain(plain) => plain == text,
            Self::Huffman(coded) => decode(coded).eq(text.iter().copied().map(Some)),
        }
    }

    /// Makes the check of h2 (`convert_poll_message` in its `src/server.rs`).
    fn is_valid_authority(&self) -> bool {
        match *self {
            Self::Plain(plain) => Authority::try_from(plain).is_ok(),
            Self::Huffman(coded) => {
                let plain: Option<Vec<u8>> = decode(coded).collect();
                plain.is_some_and(|plain| Authority::try_from(plain).is_ok())
            }
        }
    }
}

/// Returns the characters of a string in Huffman code. `None` stands for a character that is not in
/// [`BY_CODE_LENGTH`] or for invalid padding; what follows it has no meaning.
fn decode(coded: &[u8]) -> impl Iterator<Item = Option<u8>> {
    let mut bits = coded.iter().flat_map(|byte| (0..8).rev().map(move |bit| byte >> bit & 1));
    iter::from_fn(move || {
        // The code so far, and the lowest code of its length.
        let mut code = 0;
        let mut lowest = 0;
        for length in 1..MIN_CODE_BITS + BY_CODE_LENGTH.len() {
            let Some(bit) = bits.next() else {
                let is_padding = length <= 8 && code == (1 << (length - 1)) - 1;
                return (!is_padding).then_some(None);
            };
            code = code << 1 | usize::from(bit);
            let characters =
                length.checked_sub(MIN_CODE_BITS).map_or(&[][..], |n| BY_CODE_LENGTH[n]);
            if let Some(&character) = characters.get(code - lowest) {
                return Some(Some(character));
            }
            lowest = (lowest + characters.len()) << 1;
        }
        Some(None)
    })
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use proptest::{collection::vec, prelude::*, sample::select};

    use super::*;

    #[test]
    fn huffman_code_is_decoded() {
        let text = |coded: &[u8]| decode(coded).collect::<Option<Vec<u8>>>();
        // RFC 7541, appendix C.4.1.
        let host = b"\xf1\xe3\xc2\xe5\xf2\x3a\x6b\xa0\xab\x90\xf4\xff";
        assert_eq!(text(host).expect("a host"), b"www.example.com");
        // Every character of the table, as encoded by Python's hpack.
        let all =
            b"\x00\x44\x32\x14\xc7\x42\x54\x55\x65\xd8\x65\xa6\xdc\x75\xe7\xe0\x86\x28\xe4\x96\
            \x69\xe8\xa6\xaa\xec\xb6\xe5\xdb\xd7\xf0\x61\xc5\x8f\x26\x5c\xd9\xf4\x69\xd5\xaf\
            \x66\xdd\xdb\xf8\x71\xe5\xcf\xa7\x5e\xdd\xfc\x79\xf5\xef\xe3\xe7\xeb\xef\xf3\xf7\
            \xf8\xfe\x7f\xaf\xef\xfc\xff\x5f\xef\xfe\x7f\xd7\xfd\xff\xe3\xff\x3f\xfa\xff\xdf\
            \xff\x3f\xfb";
        assert_eq!(text(all).expect("short codes"), BY_CODE_LENGTH.concat());
        assert_eq!(text(b""), Some(Vec::new()));
        // Padding with zeros, a whole byte of padding, and "^".
        for coded in [&b"\x18"[..], b"\x1f\xff", b"\xff\xf3"] {
            assert_eq!(text(coded), None, "{coded:?}");
        }
    }

    type Field = (Vec<u8>, Vec<u8>);

    /// Dynamic table of one side, newest entry first.
    #[derive(Default)]
    struct Table(VecDeque<Field>);

    impl Table {
        fn add(&mut self, field: Field) {
            self.0.push_front(field);
            let size = |(name, value): &Field| 32 + name.len() + value.len();
            while self.0.iter().map(size).sum::<usize>() > 4096 {
                self.0.pop_back();
            }
        }

        /// Encodes a field with the table if `uses_table`, and otherwise with the static table.
        fn encode(&mut self, field: &Field, uses_table: bool, adds: bool, out: &mut Vec<u8>) {
            let find = |is: &dyn Fn(&Field) -> bool| {
                self.0.iter().rposition(is).filter(|_| uses_table).map(|n| FIRST_DYNAMIC + n)
            };
            if let Some(index) = find(&|known| known == field) {
                return put_integer(out, 0x80, 7, index);
            }
            let is_static = !uses_table && field.0 == AUTHORITY_NAME;
            let index = find(&|known| known.0 == field.0).unwrap_or(is_static.into());
            let (first, bits) = if adds { (0x40, 6) } else { (0x10, 4) };
            put_integer(out, first, bits, index);
            for text in (index == 0).then_some(&field.0).into_iter().chain([&field.1]) {
                put_integer(out, 0, 7, text.len());
                out.extend(text);
            }
            if adds {
                self.add(field.clone());
            }
        }

        fn decode(&mut self, block: &[u8]) -> Vec<Field> {
            let mut input = Input { block, position: 0 };
            let string = |input: &mut Input<'_>| {
                let length = input.integer(7).expect("a length");
                input.take(length).expect("a string").to_vec()
            };
            let mut fields = Vec::new();
            while let Some(&first) = block.get(input.position) {
                let (representation, bits) = Representation::of(first);
                let mut field = match input.integer(bits).expect("an index") {
                    0 => (string(&mut input), Vec::new()),
                    STATIC_AUTHORITY => (AUTHORITY_NAME.to_vec(), Vec::new()),
                    index => self.0[index - FIRST_DYNAMIC].clone(),
                };
                if representation != Representation::Indexed {
                    field.1 = string(&mut input);
                }
                if representation == Representation::LiteralToAdd {
                    self.add(field.clone());
                }
                fields.push(field);
            }
            fields
        }
    }

    fn field() -> impl Strategy<Value = Field> {
        let oversized = "/".repeat(5000);
        let value = prop_oneof![
            100 => select(vec!["", "a", "a:1", "a:1,b:2", "#x", "/run/s"]).prop_map(str::to_owned),
            200 => (0..999_u32).prop_map(|number| number.to_string()),
            1 => Just(oversized),
        ];
        (select(vec![":authority", "a", "b"]), value)
            .prop_map(|(name, value)| (name.into(), value.into()))
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, ..crate::seeded() })]

        #[test]
        fn the_server_decodes_all_fields_but_invalid_authorities(
            blocks in vec(vec((field(), prop::bool::weighted(0.8), prop::bool::weighted(0.8)), 0..8), 0..100),
        ) {
            let mut client = Table::default();
            let mut server = Table::default();
            let mut between = ClientTable::default();
            for fields in blocks {
                let mut block = Vec::new();
                for (field, uses_table, adds) in &fields {
                    client.encode(field, *uses_table, *adds, &mut block);
                }
                let block = between.repair(&block).expect("a valid block").unwrap_or(block);
                let is_kept = |(name, value): &Field| {
                    name != AUTHORITY_NAME || Authority::try_from(&value[..]).is_ok()
                };
                let kept: Vec<_> = fields.into_iter().map(|(field, ..)| field).filter(is_kept).collect();
                prop_assert_eq!(server.decode(&block), kept);
            }
        }

        #[test]
        fn a_block_of_any_bytes_does_not_grow(blocks in vec(vec(any::<u8>(), 0..12), 0..200)) {
            let mut table = ClientTable::default();
            for block in blocks {
                if let Ok(Some(repaired)) = table.repair(&block) {
                    prop_assert!(repaired.len() <= block.len());
                }
            }
        }
    }
}
