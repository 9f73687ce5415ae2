//! Decodes Kubernetes' protobuf into the JSON that its API would send.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use jiff::Timestamp;
use serde_json::{Map, Value};

use super::{
    MAX_FIELDS, json_fields,
    schema::{Field, Message, Shape},
};

/// Beginning of every value in protobuf.
pub(super) const MAGIC: &[u8] = b"k8s\0";

/// Maximum nesting of messages. That of a `CronJob` is 11.
const MAX_DEPTH: usize = 32;

/// Content of a field as it is stored.
#[derive(Debug, Clone, Copy)]
enum Wire<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

/// Decodes the message `runtime.Unknown`, which has the type of an object and its encoding.
pub(super) fn decode(envelope: &[u8]) -> Option<Value> {
    let type_meta = bytes_of(envelope, 1)?;
    let api_version = str::from_utf8(bytes_of(type_meta, 1)?).ok()?;
    let kind = str::from_utf8(bytes_of(type_meta, 2)?).ok().filter(|kind| !kind.is_empty())?;
    let mut decoder = Decoder { fields_left: MAX_FIELDS, depth: 0 };
    let mut object =
        decoder.message(bytes_of(envelope, 2)?, Message::of_kind(api_version, kind))?;
    let fields = object.as_object_mut()?;
    fields.insert("apiVersion".into(), api_version.into());
    fields.insert("kind".into(), kind.into());
    Some(object)
}

/// Limits that are left for one object.
struct Decoder {
    fields_left: usize,
    depth: usize,
}

impl Decoder {
    fn message(&mut self, encoded: &[u8], message: Message<'_>) -> Option<Value> {
        self.depth += 1;
        let decoded = if self.depth > MAX_DEPTH { None } else { self.fields(encoded, message) };
        self.depth -= 1;
        decoded
    }

    fn fields(&mut self, mut encoded: &[u8], message: Message<'_>) -> Option<Value> {
        let mut fields = Map::new();
        while !encoded.is_empty() {
            self.fields_left = self.fields_left.checked_sub(1)?;
            let (number, wire) = next_field(&mut encoded)?;
            match message.field(number) {
                Some(field) => self.add_known(&mut fields, message, field, wire)?,
                None => add_unknown(&mut fields, number, self.guess(wire)),
            }
        }
        // A list without a name stands for its message.
        Some(fields.remove("").unwrap_or(fields.into()))
    }

    fn add_known(
        &mut self,
        fields: &mut Map<String, Value>,
        message: Message<'_>,
        field: Field,
        wire: Wire<'_>,
    ) -> Option<()> {
        match (field.shape, wire) {
            (Shape::Single, _) => match self.value(wire, message, field.type_name)? {
                Value::Object(inner) if field.name.is_empty() => fields.extend(inner),
                value if value.is_null() || (field.omits_zero && is_zero(&value)) => {}
                value => drop(fields.insert(field.name.into(), value)),
            },
            (Shape::List, _) => {
                let value = self.value(wire, message, field.type_name)?;
                let list = fields.entry(field.name).or_insert(Value::Array(Vec::new()));
                list.as_array_mut()?.push(value);
            }
            (Shape::Map, Wire::Bytes(entry)) => {
                let key = String::from_utf8_lossy(bytes_of(entry, 1)?).into_owned();
                let value =
                    self.value(Wire::Bytes(bytes_of(entry, 2)?), message, field.type_name)?;
                let map = fields.entry(field.name).or_insert(Map::new().into());
                map.as_object_mut()?.insert(key, value);
            }
            (Shape::Map, Wire::Number(_)) => return None,
        }
        Some(())
    }

    fn value(
        &mut self,
        wire: Wire<'_>,
        parent: Message<'_>,
        type_name: &'static str,
    ) -> Option<Value> {
        let text = |bytes| Value::from(String::from_utf8_lossy(bytes));
        Some(match (type_name, wire) {
            ("int", Wire::Number(number)) => number.cast_signed().into(),
            ("bool", Wire::Number(number)) => (number != 0).into(),
            ("int" | "bool", _) | (_, Wire::Number(_)) => return None,
            ("string", Wire::Bytes(bytes)) => text(bytes),
            ("bytes", Wire::Bytes(bytes)) => STANDARD.encode(bytes).into(),
            ("time" | "microtime", Wire::Bytes([])) => Value::Null,
            ("time", Wire::Bytes(time)) => format!("{:.0}", timestamp(time)?).into(),
            ("microtime", Wire::Bytes(time)) => format!("{:.6}", timestamp(time)?).into(),
            ("quantity", Wire::Bytes(quantity)) => text(bytes_of(quantity, 1)?),
            ("intorstring", Wire::Bytes(either)) => match number_of(either, 1)? {
                0 => number_of(either, 2)?.into(),
                _ => text(bytes_of(either, 3)?),
            },
            ("json", Wire::Bytes(wrapper)) => {
                let json = bytes_of(wrapper, 1)?;
                self.fields_left = self.fields_left.checked_sub(json_fields(json))?;
                serde_json::from_slice(json).unwrap_or_else(|_| STANDARD.encode(json).into())
            }
            (_, Wire::Bytes(nested)) => self.message(nested, parent.nested(type_name))?,
        })
    }

    /// Returns the content of a field whose type is unknown: as text, else as a message, else in base64.
    fn guess(&mut self, wire: Wire<'_>) -> Value {
        let bytes = match wire {
            Wire::Number(number) => return number.cast_signed().into(),
            Wire::Bytes(bytes) => bytes,
        };
        match str::from_utf8(bytes) {
            Ok(text) if !text.contains(char::is_control) => text.into(),
            text => self.message(bytes, Message::default()).unwrap_or_else(|| {
                text.map_or_else(|_| STANDARD.encode(bytes), str::to_owned).into()
            }),
        }
    }
}

/// Adds a field under its number. One that is repeated becomes a list.
fn add_unknown(fields: &mut Map<String, Value>, number: u64, value: Value) {
    match fields.entry(format!("field{number}")).or_insert(Value::Null) {
        absent @ Value::Null => *absent = value,
        Value::Array(list) => list.push(value),
        first => *first = vec![first.take(), value].into(),
    }
}

fn is_zero(value: &Value) -> bool {
    *value == "" || *value == 0 || *value == false
}

fn timestamp(time: &[u8]) -> Option<Timestamp> {
    Timestamp::new(number_of(time, 1)?, number_of(time, 2)?.try_into().ok()?).ok()
}

/// Returns the content of a field of a message, which is empty if the field is absent.
fn bytes_of(message: &[u8], number: u64) -> Option<&[u8]> {
    match find(message, number, Wire::Bytes(&[]))? {
        Wire::Bytes(bytes) => Some(bytes),
        Wire::Number(_) => None,
    }
}

/// Returns the number in a field of a message, which is 0 if the field is absent.
fn number_of(message: &[u8], number: u64) -> Option<i64> {
    match find(message, number, Wire::Number(0))? {
        Wire::Number(found) => Some(found.cast_signed()),
        Wire::Bytes(_) => None,
    }
}

fn find<'a>(mut message: &'a [u8], wanted: u64, mut found: Wire<'a>) -> Option<Wire<'a>> {
    while !message.is_empty() {
        let (number, wire) = next_field(&mut message)?;
        if number == wanted {
            found = wire;
        }
    }
    Some(found)
}

/// Takes one field, and returns its number and its content. Kubernetes has no numbers of fixed size.
fn next_field<'a>(encoded: &mut &'a [u8]) -> Option<(u64, Wire<'a>)> {
    let tag = varint(encoded)?;
    let number = varint(encoded)?;
    let wire = match tag & 7 {
        0 => Wire::Number(number),
        2 => Wire::Bytes(encoded.split_off(..number.try_into().ok()?)?),
        _ => return None,
    };
    Some((tag >> 3, wire))
}

fn varint(encoded: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for shift in (0..64).step_by(7) {
        let byte = *encoded.split_off_first()?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}
