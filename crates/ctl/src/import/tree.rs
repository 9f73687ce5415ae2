//! Documents of JSON and YAML, and the keys that their nested fields stand for.

use std::collections::HashSet;

use bytes::Bytes;
use serde_json::Value;

use super::{
    file::{Content, Entry},
    text::Fault,
};

/// Maximum depth of a document, which bounds the recursion over it.
pub const MAX_DEPTH: usize = 128;

/// Value in a document, and the line at which it or its name begins.
#[derive(Debug, Clone)]
pub struct Node {
    pub line: u64,
    pub kind: Kind,
}

#[derive(Debug, Clone)]
pub enum Kind {
    Null,
    /// Number or boolean of JSON, as it is written: `1.10` is not `1.1`.
    Literal(String),
    Text(String),
    Binary(Bytes),
    List(Vec<Node>),
    Map(Fields),
}

/// Fields of an object, in the order of the file.
pub type Fields = Vec<(String, Node)>;

/// Returns whether a word is a number or a boolean of JSON.
pub fn is_literal(word: &str) -> bool {
    let is_number = word.starts_with(|c: char| c == '-' || c.is_ascii_digit())
        && serde_json::from_str::<serde_json::Number>(word).is_ok();
    is_number || matches!(word, "true" | "false")
}

/// Refuses an object in which a name comes twice.
pub fn check_unique(fields: &Fields) -> Result<(), Fault> {
    let mut names = HashSet::new();
    match fields.iter().find(|(name, _)| !names.insert(name)) {
        Some((name, node)) => {
            Err(Fault::at(node.line, format!("the field \"{name}\" comes twice")))
        }
        None => Ok(()),
    }
}

/// Adds a key for each field. A nested object is a folder, and a list is one value in JSON.
pub fn flatten(fields: Fields, folder: &str, content: &mut Content) -> Result<(), Fault> {
    check_unique(&fields)?;
    for (name, node) in fields {
        if name.is_empty() {
            return Err(Fault::at(node.line, "the key is empty"));
        }
        let key = format!("{folder}{name}");
        let value = match node.kind {
            Kind::Map(inner) => {
                let slash = if key.ends_with('/') { "" } else { "/" };
                flatten(inner, &format!("{key}{slash}"), content)?;
                continue;
            }
            Kind::Null => Bytes::new(),
            Kind::Literal(text) | Kind::Text(text) => text.into(),
            Kind::Binary(bytes) => bytes,
            Kind::List(_) => node.to_json()?.into(),
        };
        content.add(Entry::new(key, value, node.line))?;
    }
    Ok(())
}

impl Node {
    fn to_json(&self) -> Result<String, Fault> {
        Ok(match &self.kind {
            Kind::Null => "null".into(),
            Kind::Literal(text) => text.clone(),
            Kind::Text(text) => Value::from(text.as_str()).to_string(),
            Kind::Binary(_) => return Err(Fault::at(self.line, "a list cannot hold !!binary")),
            Kind::List(items) => {
                let items: Vec<_> = items.iter().map(Self::to_json).collect::<Result<_, _>>()?;
                format!("[{}]", items.join(","))
            }
            Kind::Map(fields) => {
                check_unique(fields)?;
                let mut parts = Vec::new();
                for (name, node) in fields {
                    parts.push(format!("{}:{}", Value::from(name.as_str()), node.to_json()?));
                }
                format!("{{{}}}", parts.join(","))
            }
        })
    }
}
