//! Reads JSON one entry at a time: the lines of `export`, or the array of `consul kv export`.

use std::{fmt, io::Read};

use serde::de::{self, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::{Value, json};

use super::Pairs;
use crate::json;

pub fn read(text: impl Read, pairs: &mut Pairs) -> Result<(), String> {
    let mut parser = serde_json::Deserializer::from_reader(text);
    while parser.end().is_err() {
        let entries = Entries { pairs, is_in_array: false };
        entries.deserialize(&mut parser).map_err(|cause| cause.to_string())?;
    }
    Ok(())
}

/// Visitor of an entry, or of an array of entries.
struct Entries<'a> {
    pairs: &'a mut Pairs,
    is_in_array: bool,
}

impl Entries<'_> {
    fn add(self, entry: &Value) -> Result<(), String> {
        let key = json::bytes(entry, "key")?.ok_or("the field \"key\" is missing")?;
        let value = json::bytes(entry, "value")?;
        if let Some(flags) = entry.get("flags") {
            entry.get("value").ok_or("the value is missing")?;
            self.pairs.flagged += u64::from(*flags != 0);
            return self.pairs.add(key, json::decode(&value.unwrap_or_default(), "value")?);
        }
        // Consul also takes entries without flags, and many words are valid base64.
        if self.is_in_array && entry["mod_revision"].is_null() && entry["value"].is_string() {
            return Err("the value may be text or base64 (write one object a line for text, or \
                        add Consul's \"flags\":0 for base64)"
                .into());
        }
        self.pairs.leased += u64::from(entry.get("lease").is_some_and(|lease| *lease != 0));
        self.pairs.add(key, value.ok_or("the value is missing")?)
    }
}

impl<'de> DeserializeSeed<'de> for Entries<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, parser: D) -> Result<(), D::Error> {
        parser.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Entries<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object with a key and a value")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        let pairs = self.pairs;
        while items.next_element_seed(Entries { pairs, is_in_array: true })?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        let mut entry = json!({});
        while let Some((name, value)) = fields.next_entry::<String, Value>()? {
            if !std::mem::replace(&mut entry[name.trim().to_lowercase()], value).is_null() {
                return Err(de::Error::custom(format!("the field \"{name}\" comes twice")));
            }
        }
        self.add(&entry).map_err(de::Error::custom)
    }
}
