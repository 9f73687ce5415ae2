//! Compressed log entries in the fixtures, since protocol 8.

use bytes::Bytes;
use metastore::{
    machine::command,
    proto::{Command, CompressedPayload, Put, command::Op},
};
use prost::Message as _;

use super::samples::{Sample, same, sample};

/// Returns a sample of a compressed entry. Its block is fixed, because another release of the
/// compressor may choose other bytes for the same content.
pub fn payload() -> Sample {
    let put = Put { key: "k".into(), value: vec![b'v'; 32].into(), ..Put::default() };
    let meant = vec![Command { id: None, op: Some(Op::Put(put)), caller: None }];
    // 12 literals, the last of them 26 more times, and 5 literals.
    let lz4 =
        Bytes::from_static(b"\xcf\x08\x08\x12\x27\x12\x25\x0a\x01k\x12\x20v\x01\x00\x07\x50vvvvv");
    let data = CompressedPayload { version: 8, length: 43, lz4 }.encode_to_vec();
    sample("compressed payload", data, move |bytes| {
        let payload = command::decode_payload(bytes).map_err(|fatal| fatal.to_string())?;
        same(&payload.commands, &meant)
    })
}
