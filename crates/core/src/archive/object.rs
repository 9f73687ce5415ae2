//! Format of an object.
//!
//! | bytes | content |
//! |---|---|
//! | 16 | `metastore backup` |
//! | 4 | format version, big endian |
//! | 4 | length of the header, big endian |
//! | | [`ObjectHeader`] |
//! | | the body, which may be encrypted with age |
//! | 32 | SHA-256 of everything before |

use bytes::{Buf as _, Bytes};
use prost::Message as _;
use protobuf::Message as _;
use raft::eraftpb::Entry;
use sha2::{Digest as _, Sha256};

use crate::proto::{ObjectHeader, SegmentEntries};

/// Version of the format of objects and of their names.
pub const ARCHIVE_FORMAT_VERSION: u32 = 1;

const MAGIC: &[u8; 16] = b"metastore backup";

/// Bytes before the header.
const PREAMBLE_BYTES: usize = MAGIC.len() + 4 + 4;

/// Largest ratio by which LZ4 compresses.
const MAX_COMPRESSION: usize = 255;

/// Returns an object with a body that is encrypted as its header says.
pub(super) fn encode(header: &ObjectHeader, body: &[u8]) -> Bytes {
    let header = header.encode_to_vec();
    // A list of files would need hundreds of millions of them to overflow.
    let length = u32::try_from(header.len()).unwrap_or(u32::MAX).to_be_bytes();
    let version = ARCHIVE_FORMAT_VERSION.to_be_bytes();
    let mut object = [MAGIC, &version[..], &length, &header, body, &[0; 32]].concat();
    let end = object.len() - 32;
    let checksum = Sha256::digest(&object[..end]);
    object[end..].copy_from_slice(&checksum);
    object.into()
}

/// Checks the object with this name. Returns its header and its body, or what is wrong with it.
pub(super) fn decode(name: &str, mut object: Bytes) -> Result<(ObjectHeader, Bytes), String> {
    if !object.starts_with(MAGIC) || object.len() < PREAMBLE_BYTES + 32 {
        return Err("is damaged or foreign: it does not begin like an object of a back-up".into());
    }
    let checksum = object.split_off(object.len() - 32);
    let is_intact = Sha256::digest(&object)[..] == checksum[..];
    object.advance(MAGIC.len());
    let version = object.get_u32();
    let length = object.get_u32() as usize;
    if !is_intact {
        return Err("is damaged: its checksum is wrong".into());
    }
    if version != ARCHIVE_FORMAT_VERSION {
        return Err(format!("has format {version}, and needs a later version of metastore"));
    }
    let header = (length <= object.len()).then(|| object.split_to(length));
    match header.and_then(|header| ObjectHeader::decode(header).ok()) {
        Some(header) if header.name == name => Ok((header, object)),
        Some(header) => Err(format!("is foreign: it was written as {:?}", header.name)),
        None => Err("is damaged: its header cannot be read".into()),
    }
}

/// Returns the body of a segment.
pub(super) fn encode_entries(entries: &[Entry]) -> Vec<u8> {
    // Encoding into memory cannot fail.
    let entries = entries.iter().map(|entry| entry.write_to_bytes().unwrap_or_default().into());
    let encoded = SegmentEntries { entries: entries.collect() }.encode_to_vec();
    lz4_flex::block::compress_prepend_size(&encoded)
}

/// Returns the entries in the body of a segment, unless it is malformed.
pub(super) fn decode_entries(body: &[u8]) -> Option<Vec<Entry>> {
    let (length, block) = lz4_flex::block::uncompressed_size(body).ok()?;
    if length / MAX_COMPRESSION > block.len() {
        return None;
    }
    let encoded = Bytes::from(lz4_flex::block::decompress(block, length).ok()?);
    let entries = SegmentEntries::decode(encoded).ok()?.entries;
    entries.iter().map(|entry| Entry::parse_from_bytes(entry).ok()).collect()
}

/// Returns the hash by which segments name an entry.
pub(super) fn entry_hash(entry: &Entry) -> Bytes {
    let position = [entry.index, entry.term].map(u64::to_be_bytes).concat();
    let hash = Sha256::new().chain_update(position).chain_update(&entry.data);
    hash.chain_update(&entry.context).finalize().to_vec().into()
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    fn sample() -> (ObjectHeader, Bytes) {
        let header = ObjectHeader { name: "a/log/1".into(), ..ObjectHeader::default() };
        let object = encode(&header, b"body");
        (header, object)
    }

    #[test]
    fn every_damaged_byte_and_every_cut_is_noticed() {
        let (header, object) = sample();
        assert_eq!(decode("a/log/1", object.clone()), Ok((header, "body".into())));
        assert!(decode("b/log/1", object.clone()).unwrap_err().contains("foreign"));
        for at in 0..object.len() {
            let mut damaged = object.to_vec();
            damaged[at] ^= 1;
            for wrong in [damaged.into(), object.slice(..at)] {
                assert!(decode("a/log/1", wrong).unwrap_err().contains("damaged"), "{at}");
            }
        }
    }

    #[test]
    fn a_later_format_is_refused() {
        let mut object = sample().1.to_vec();
        object.truncate(object.len() - 32);
        object[MAGIC.len() + 3] += 1;
        object.extend(Sha256::digest(&object));
        assert!(decode("a/log/1", object.into()).unwrap_err().contains("later version"));
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn entries_come_back(data in vec(vec(0..3_u8, 0..600), 0..4)) {
            let entry = |(data, index): (Vec<u8>, _)| {
                Entry { index, data: data.into(), ..Entry::default() }
            };
            let entries: Vec<_> = data.into_iter().zip(1..).map(entry).collect();
            prop_assert_eq!(decode_entries(&encode_entries(&entries)), Some(entries));
        }

        #[test]
        fn a_short_body_never_gives_much(body in vec(any::<u8>(), 0..40)) {
            let entries = decode_entries(&body).unwrap_or_default();
            prop_assert!(entries.len() <= body.len() * MAX_COMPRESSION);
        }
    }
}
