//! Shows the objects that Kubernetes stores, as `kubectl get -o yaml` does.
//!
//! Its API server writes built-in kinds as protobuf, and others as JSON. `protobuf` decodes the
//! former with the names from `schema`, and `yaml` writes both.

mod protobuf;
mod schema;
#[cfg(test)]
mod tests;
mod yaml;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Map, Value};

/// Maximum number of fields in an object. A decoded field takes far more memory than a stored one.
const MAX_FIELDS: usize = 100_000;

/// Annotation in which `kubectl apply` repeats the whole object, the data of a Secret included.
const LAST_APPLIED: &str =
    "/metadata/annotations/kubectl.kubernetes.io~1last-applied-configuration";

/// Treatment of the data of a Secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Secrets {
    /// Only names and sizes are shown.
    Masked,
    /// Values are shown, as text where they are text.
    Shown,
}

/// Object of Kubernetes, without its `managedFields`, which kubectl hides too.
#[derive(Debug, Clone, PartialEq)]
pub struct Object(Value);

impl Object {
    /// Decodes a stored value. Returns `None` if it is no object, is encrypted, or has too many fields.
    pub fn decode(stored: &[u8], secrets: Secrets) -> Option<Self> {
        let mut object = Self(match stored.strip_prefix(protobuf::MAGIC) {
            Some(envelope) => protobuf::decode(envelope)?,
            None => from_json(stored)?,
        });
        if let Some(metadata) = object.0.get_mut("metadata").and_then(Value::as_object_mut) {
            metadata.remove("managedFields");
        }
        match secrets {
            _ if !object.is_secret() => {}
            Secrets::Masked => object.mask_data(),
            Secrets::Shown => object.show_data_as_text(),
        }
        Some(object)
    }

    /// Returns whether this is a Secret.
    pub fn is_secret(&self) -> bool {
        self.0["kind"] == "Secret"
    }

    /// Returns kind, namespace and name, like `Pod default/web`. They may hold any characters.
    pub fn title(&self) -> String {
        let parts = ["namespace", "name"].map(|part| self.0["metadata"][part].as_str());
        let name: Vec<_> = parts.into_iter().flatten().collect();
        let kind = self.0["kind"].as_str().unwrap_or_default();
        format!("{kind} {}", name.join("/")).trim_end().to_owned()
    }

    /// Returns the object as YAML, without characters that command a terminal.
    pub fn to_yaml(&self) -> String {
        yaml::write(&self.0)
    }

    /// Returns the object as Kubernetes' API has it.
    pub fn into_json(self) -> Value {
        self.0
    }

    /// Masks every field that is not known to be harmless, so that a new one cannot leak.
    fn mask_data(&mut self) {
        let harmless = ["apiVersion", "kind", "metadata", "type", "immutable"];
        let fields = self.0.as_object_mut().into_iter().flatten();
        for (name, field) in fields.filter(|(name, _)| !harmless.contains(&name.as_str())) {
            let Some(entries) = field.as_object_mut() else {
                *field = "(hidden)".into();
                continue;
            };
            for value in entries.values_mut() {
                let bytes = from_base64(value).filter(|_| name == "data").map(|it| it.len());
                *value =
                    bytes.map_or("(hidden)".into(), |it| format!("({it} bytes hidden)")).into();
            }
        }
        if let Some(copy) = self.0.pointer_mut(LAST_APPLIED) {
            *copy = "(hidden)".into();
        }
    }

    /// Moves the values that are text from `data` to `stringData`, which means the same.
    fn show_data_as_text(&mut self) {
        let Some(fields) = self.0.as_object_mut() else { return };
        let has_texts = fields.contains_key("stringData");
        let data = fields.get_mut("data").and_then(Value::as_object_mut);
        let Some(data) = data.filter(|_| !has_texts) else { return };
        let mut texts = Map::new();
        data.retain(|name, value| {
            let text = from_base64(value).and_then(|bytes| String::from_utf8(bytes).ok());
            text.map(|text| texts.insert(name.clone(), text.into())).is_none()
        });
        if data.is_empty() {
            fields.remove("data");
        }
        if !texts.is_empty() {
            fields.insert("stringData".into(), texts.into());
        }
    }
}

fn from_base64(value: &Value) -> Option<Vec<u8>> {
    STANDARD.decode(value.as_str()?).ok()
}

/// Returns an upper bound for the number of fields in JSON, without parsing it.
fn json_fields(json: &[u8]) -> usize {
    json.iter().filter(|byte| matches!(byte, b',' | b'{' | b'[')).count()
}

fn from_json(stored: &[u8]) -> Option<Value> {
    if !stored.trim_ascii_start().starts_with(b"{") || json_fields(stored) > MAX_FIELDS {
        return None;
    }
    let value: Value = serde_json::from_slice(stored).ok()?;
    let is_typed = value["apiVersion"].is_string() && value["kind"].is_string();
    (is_typed && value["metadata"].is_object()).then_some(value)
}
