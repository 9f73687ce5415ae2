//! Compression of log entries.
//!
//! The leader compresses an entry once. From then on the smaller form is what every member sends,
//! caches and syncs, until the state machine applies it. Members need not agree on when to
//! compress, since the commands are the same in both forms.

use bytes::Bytes;
use prost::Message as _;

use super::MAX_PAYLOAD_BYTES;
use crate::{error::Fatal, proto::CompressedPayload, version::COMPRESSION};

/// Minimum mean size of the commands of a compressed entry. For smaller ones, the time per command
/// counts and the bytes do not.
const MIN_COMMAND_BYTES: usize = 512;

/// Returns the data of an entry for an encoded payload with this version and number of commands.
/// They are compressed if every member can read that, and if it saves a quarter or more.
pub(super) fn compress(payload: Vec<u8>, version: u32, commands: usize) -> Vec<u8> {
    if version < COMPRESSION || payload.len() < commands * MIN_COMMAND_BYTES {
        return payload;
    }
    let lz4 = Bytes::from(lz4_flex::block::compress(&payload));
    match u32::try_from(payload.len()) {
        Ok(length) if lz4.len() <= payload.len() / 4 * 3 => {
            CompressedPayload { version, length, lz4 }.encode_to_vec()
        }
        _ => payload,
    }
}

/// Returns the encoded payload in the data of an entry. Data that are not compressed, or whose
/// compressed form has unknown fields, are returned as they are, for the payload's decoder to judge.
///
/// # Errors
/// When the compressed data are damaged, or would be larger than [`MAX_PAYLOAD_BYTES`].
pub(super) fn decompress(data: Bytes) -> Result<Bytes, Fatal> {
    let Some(compressed) = as_compressed(&data) else { return Ok(data) };
    let length = compressed.length as usize;
    if length > MAX_PAYLOAD_BYTES {
        return Err(Fatal::corrupt(format!("a payload of {length} bytes is too large")));
    }
    let mut payload = vec![0; length];
    let cause = match lz4_flex::block::decompress_into(&compressed.lz4, &mut payload) {
        Ok(written) if written == length => return Ok(payload.into()),
        Ok(written) => format!("it has {written} bytes instead of {length}"),
        Err(cause) => cause.to_string(),
    };
    Err(Fatal::corrupt(format!("a payload cannot be decompressed: {cause}")))
}

/// Returns the size of the payload in the data of an entry, without decompressing it.
pub fn payload_bytes(data: &Bytes) -> usize {
    as_compressed(data).map_or(data.len(), |compressed| compressed.length as usize)
}

fn as_compressed(data: &Bytes) -> Option<CompressedPayload> {
    let compressed = CompressedPayload::decode(data.clone()).ok()?;
    (!compressed.lz4.is_empty() && compressed.encoded_len() == data.len()).then_some(compressed)
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};
    use rand::{SeedableRng as _, rngs::StdRng};

    use super::*;
    use crate::{
        machine::command::{decode_payload, encode_payload_from},
        proto::{Command, Payload, Put, RequestId, command::Op},
    };

    fn put(value: Vec<u8>) -> Command {
        let put = Put { key: "key".into(), value: value.into(), ..Put::default() };
        Command { id: Some(RequestId::default()), op: Some(Op::Put(put)), caller: None }
    }

    fn is_compressed(version: u32, commands: Vec<Command>) -> bool {
        let data = encode_payload_from(version, commands.clone());
        let payload = Payload { version, commands, time_ms: 0 };
        assert_eq!(decode_payload(&data[..]).unwrap(), payload);
        assert_eq!(payload_bytes(&data.clone().into()), payload.encoded_len());
        data != payload.encode_to_vec()
    }

    #[test]
    fn only_large_commands_that_shrink_are_compressed_and_only_for_members_that_know_it() {
        let mut noise = vec![0; 8192];
        StdRng::seed_from_u64(1).fill_bytes(&mut noise);
        assert!(is_compressed(COMPRESSION, vec![put(vec![7; 8192])]));
        assert!(!is_compressed(COMPRESSION - 1, vec![put(vec![7; 8192])]));
        assert!(!is_compressed(COMPRESSION, vec![put(noise)]));
        assert!(!is_compressed(COMPRESSION, vec![put(vec![7; 256]); 100]));
    }

    #[test]
    fn a_wrong_length_stops_the_node() {
        let data = encode_payload_from(COMPRESSION, vec![put(vec![7; 8192])]);
        let sound = CompressedPayload::decode(&data[..]).unwrap();
        for length in [0, sound.length - 1, sound.length + 1, u32::MAX] {
            let damaged = CompressedPayload { length, ..sound.clone() }.encode_to_vec();
            assert!(decode_payload(&damaged[..]).is_err(), "{length}");
        }
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn any_block_gives_the_stated_length_or_an_error(
            lz4 in vec(any::<u8>(), 1..64),
            length in 0..300_u32,
        ) {
            let data = CompressedPayload { version: COMPRESSION, length, lz4: lz4.into() };
            if let Ok(payload) = decompress(data.encode_to_vec().into()) {
                prop_assert_eq!(payload.len(), length as usize);
            }
        }

        #[test]
        fn repeated_values_survive_the_round_trip(
            part in vec(any::<u8>(), 8..64),
            times in 64..200_usize,
        ) {
            prop_assert!(is_compressed(COMPRESSION, vec![put(part.repeat(times))]));
        }
    }
}
