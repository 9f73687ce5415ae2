//! Encodes keys and values as JSON: as text if they are UTF-8, otherwise as base64 under another
//! field name.

use std::fmt;

use base64::{display::Base64Display, engine::general_purpose::STANDARD};
use serde::{Serialize, Serializer, ser::SerializeMap};

use crate::{machine::PairRef, proto::KeyRecord};

/// Writes bytes into a JSON object without copying them.
pub(super) fn entry<M: SerializeMap>(
    map: &mut M,
    text_name: &'static str,
    base64_name: &'static str,
    bytes: &[u8],
) -> Result<(), M::Error> {
    match std::str::from_utf8(bytes) {
        Ok(text) => map.serialize_entry(text_name, text),
        Err(_) => map.serialize_entry(base64_name, &Base64(bytes)),
    }
}

struct Base64<'a>(&'a [u8]);

impl fmt::Display for Base64<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Base64Display::new(self.0, &STANDARD).fmt(f)
    }
}

impl Serialize for Base64<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// Key, serialized as a JSON object.
pub(super) struct Key<'a>(pub &'a [u8]);

impl Serialize for Key<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        entry(&mut map, "key", "key_base64", self.0)?;
        map.end()
    }
}

/// Common prefix of several keys, serialized as a JSON object.
pub(super) struct Folder<'a>(pub &'a [u8]);

impl Serialize for Folder<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        entry(&mut map, "prefix", "prefix_base64", self.0)?;
        map.end()
    }
}

/// Key with the size of its value in place of the value.
#[derive(Serialize)]
pub(super) struct SizedPair<'a> {
    #[serde(flatten)]
    pair: JsonPair<'a>,
    size: usize,
}

impl<'a> From<PairRef<'a>> for SizedPair<'a> {
    fn from(pair: PairRef<'a>) -> Self {
        Self { size: pair.value.len(), pair: JsonPair { pair, keys_only: true } }
    }
}

/// Key with its value and its revisions, serialized as a JSON object.
pub(super) struct JsonPair<'a> {
    pub pair: PairRef<'a>,
    pub keys_only: bool,
}

impl Serialize for JsonPair<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let PairRef { key, value, create_revision, mod_revision, version, lease } = self.pair;
        let mut map = serializer.serialize_map(None)?;
        entry(&mut map, "key", "key_base64", key)?;
        if !self.keys_only {
            entry(&mut map, "value", "value_base64", value)?;
        }
        map.serialize_entry("create_revision", &create_revision)?;
        map.serialize_entry("mod_revision", &mod_revision)?;
        map.serialize_entry("version", &version)?;
        map.serialize_entry("lease", &lease)?;
        map.end()
    }
}

/// Writes the value and the revisions of a key into an open JSON object, which already has the key.
pub(super) fn record<M: SerializeMap>(map: &mut M, record: &KeyRecord) -> Result<(), M::Error> {
    entry(map, "value", "value_base64", &record.value)?;
    map.serialize_entry("create_revision", &record.create_revision)?;
    map.serialize_entry("mod_revision", &record.mod_revision)?;
    map.serialize_entry("version", &record.version)?;
    map.serialize_entry("lease", &record.lease)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_stays_text_and_the_rest_becomes_base64() {
        let kv = |key: &'static [u8], value: &'static [u8]| PairRef {
            key,
            value,
            create_revision: 2,
            mod_revision: 3,
            version: 2,
            lease: -5,
        };
        let json = |pair: PairRef<'_>, keys_only| {
            serde_json::to_string(&JsonPair { pair, keys_only }).expect("plain")
        };
        assert_eq!(
            json(kv("ключ".as_bytes(), b"a\n\"b\"\0"), false),
            "{\"key\":\"ключ\",\"value\":\"a\\n\\\"b\\\"\\u0000\",\"create_revision\":2,\
             \"mod_revision\":3,\"version\":2,\"lease\":-5}"
        );
        assert_eq!(
            json(kv(b"\xff", b"\xfe\xff"), false),
            "{\"key_base64\":\"/w==\",\"value_base64\":\"/v8=\",\"create_revision\":2,\
             \"mod_revision\":3,\"version\":2,\"lease\":-5}"
        );
        assert!(!json(kv(b"k", b"v"), true).contains("value"));
    }
}
