//! Names and types of the fields of Kubernetes' messages, which protobuf only numbers.
//!
//! Each line of `fields.txt` has the name of a message, and its fields as `NUMBER:NAME:TYPE`. A type
//! begins with `[]` for a list and with `{}` for a map. It ends with `?` if a zero means "not set".
//! A message of the same API version is named without that.

use std::{collections::HashMap, sync::LazyLock};

static MESSAGES: LazyLock<HashMap<&str, &str>> = LazyLock::new(|| {
    include_str!("fields.txt").lines().filter_map(|line| line.split_once(' ')).collect()
});

/// Fields of a kind that the table lacks. Every stored object begins with its metadata.
const UNKNOWN_KIND: &str = "1:metadata:meta/v1.ObjectMeta";

/// Type of a message. The default has no known fields.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Message<'a> {
    api_version: &'a str,
    fields: &'static str,
}

/// Number of values in a field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Shape {
    Single,
    List,
    Map,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Field {
    /// Empty if JSON shows the content in place of the message around it.
    pub name: &'static str,
    pub shape: Shape,
    /// Name of a message, or in lower case that of a scalar.
    pub type_name: &'static str,
    pub omits_zero: bool,
}

impl<'a> Message<'a> {
    /// Returns the type of a stored object.
    pub fn of_kind(api_version: &'a str, kind: &str) -> Self {
        let fields = MESSAGES.get(format!("{api_version}.{kind}").as_str());
        Self { api_version, fields: fields.copied().unwrap_or(UNKNOWN_KIND) }
    }

    /// Returns the message that one of this message's fields names as its type.
    pub fn nested(self, type_name: &'static str) -> Self {
        let (api_version, name) =
            type_name.rsplit_once('.').unwrap_or((self.api_version, type_name));
        let fields = MESSAGES.get(format!("{api_version}.{name}").as_str());
        Self { api_version, fields: fields.copied().unwrap_or_default() }
    }

    pub fn field(self, number: u64) -> Option<Field> {
        let start = format!("{number}:");
        let entry = self.fields.split(' ').find_map(|entry| entry.strip_prefix(&start))?;
        let (name, marked) = entry.split_once(':')?;
        let (shape, marked) = match marked.split_at_checked(2) {
            Some(("[]", rest)) => (Shape::List, rest),
            Some(("{}", rest)) => (Shape::Map, rest),
            _ => (Shape::Single, marked),
        };
        let type_name = marked.trim_end_matches('?');
        Some(Field { name, shape, type_name, omits_zero: marked.ends_with('?') })
    }
}
