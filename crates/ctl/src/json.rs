//! Keys and values in JSON, as in the HTTP API: text if they are UTF-8, else base64.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use metastore_proto::mvccpb::KeyValue;
use serde_json::{Value, json};

/// Largest integer that readers who parse JSON numbers as floating point get right.
const MAX_EXACT: u128 = (1 << 53) - 1;

/// Adds the field `name_text` beside each integer `name`, at any depth, that JavaScript and jq 1.6
/// would round. Only ids are that large.
pub fn add_text_of_large_numbers(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(add_text_of_large_numbers),
        Value::Object(fields) => {
            let mut texts = Vec::new();
            for (name, field) in fields.iter_mut() {
                add_text_of_large_numbers(field);
                let integer = field.as_number().and_then(serde_json::Number::as_i128);
                if let Some(large) = integer.filter(|integer| integer.unsigned_abs() > MAX_EXACT) {
                    texts.push((format!("{name}_text"), large.to_string().into()));
                }
            }
            fields.extend(texts);
        }
        _ => {}
    }
}

/// Adds the field `name` or `name_base64` to an object.
pub fn with(mut object: Value, name: &str, bytes: &[u8]) -> Value {
    match std::str::from_utf8(bytes) {
        Ok(text) => object[name] = text.into(),
        Err(_) => object[format!("{name}_base64")] = STANDARD.encode(bytes).into(),
    }
    object
}

/// Returns a key with its revisions and lease.
pub fn metadata(kv: &KeyValue) -> Value {
    let numbers = json!({
        "create_revision": kv.create_revision, "mod_revision": kv.mod_revision,
        "version": kv.version, "lease": kv.lease,
    });
    with(numbers, "key", &kv.key)
}

/// Returns a key with its value, revisions and lease.
pub fn pair(kv: &KeyValue) -> Value {
    with(metadata(kv), "value", &kv.value)
}

/// Returns the content of the field `name` or `name_base64`, if there is one.
pub fn bytes(object: &Value, name: &str) -> Result<Option<Bytes>, String> {
    match (&object[name], &object[format!("{name}_base64")]) {
        (Value::Null, Value::Null) => Ok(None),
        (Value::String(text), Value::Null) => Ok(Some(text.clone().into())),
        (Value::Null, Value::String(text)) => decode(text.as_bytes(), name).map(Some),
        (Value::Null, _) | (_, Value::Null) => Err(format!("the {name} is not a string in quotes")),
        _ => Err(format!("both {name} and {name}_base64 are given")),
    }
}

/// Decodes the base64 in the field `name`.
pub fn decode(text: &[u8], name: &str) -> Result<Bytes, String> {
    let decoded = STANDARD.decode(text.trim_ascii());
    decoded.map(Bytes::from).map_err(|_| format!("the {name} is not base64"))
}
