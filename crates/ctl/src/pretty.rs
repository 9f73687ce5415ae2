//! Shows values for people: objects of Kubernetes as YAML, and JSON indented.

use metastore_client::kubernetes::{Object, Secrets};
use metastore_proto::mvccpb::KeyValue;
use serde::de::IgnoredAny;

use crate::{
    error::Result,
    json,
    output::{Output, shown},
};

/// Depth beyond which JSON is not indented further, so that the output stays in proportion.
const MAX_INDENTED_DEPTH: usize = 20;

/// Option of the commands that decode objects of Kubernetes.
#[derive(Debug, Clone, Copy, clap::Args)]
pub struct SecretsOption {
    /// Show the data of Kubernetes' Secrets, which are masked otherwise.
    #[arg(long)]
    show_secrets: bool,
}

impl SecretsOption {
    pub fn secrets(self) -> Secrets {
        if self.show_secrets { Secrets::Shown } else { Secrets::Masked }
    }
}

/// Prints a value. In JSON, an object of Kubernetes has the field `object` in place of `value`.
pub fn print(out: &mut Output, kv: &KeyValue, secrets: Secrets) -> Result<()> {
    match Object::decode(&kv.value, secrets) {
        Some(object) if out.is_json => {
            let mut line = json::metadata(kv);
            line["object"] = object.into_json();
            out.json(&line)
        }
        None if out.is_json => out.json(&json::pair(kv)),
        Some(object) => object.to_yaml().lines().try_for_each(|line| out.line(line)),
        None => match str::from_utf8(&kv.value) {
            Ok(text) => {
                let indented = indent_json(text);
                indented.as_deref().unwrap_or(text).lines().try_for_each(|line| out.line(line))
            }
            Err(_) => out.line(&shown(&kv.value)),
        },
    }
}

/// Indents JSON. Works on its characters, because parsing would reorder fields and round numbers.
fn indent_json(text: &str) -> Option<String> {
    let text = text.trim_start_matches('\u{feff}');
    serde_json::from_str::<IgnoredAny>(text).ok()?;
    let new_line = |depth: usize| format!("\n{}", "  ".repeat(depth.min(MAX_INDENTED_DEPTH)));
    let mut indented = String::new();
    let mut depth = 0;
    let mut characters = text.chars();
    while let Some(c) = characters.next() {
        match c {
            '"' => {
                indented.push(c);
                copy_string(&mut characters, &mut indented);
            }
            '{' | '[' if characters.as_str().trim_start().starts_with(['}', ']']) => {
                indented.push(c);
                indented.extend(characters.find(|c| !c.is_whitespace()));
            }
            '{' | '[' | ',' => {
                depth += usize::from(c != ',');
                indented += &format!("{c}{}", new_line(depth));
            }
            '}' | ']' => {
                depth -= 1;
                indented += &format!("{}{c}", new_line(depth));
            }
            ':' => indented += ": ",
            c if c.is_whitespace() => {}
            c => indented.push(c),
        }
    }
    Some(indented)
}

/// Copies the rest of a string of JSON, with its closing quote.
fn copy_string(characters: &mut impl Iterator<Item = char>, to: &mut String) {
    while let Some(c) = characters.next() {
        to.push(c);
        match c {
            '\\' => to.extend(characters.next()),
            '"' => return,
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn json_keeps_its_order_and_its_numbers() {
        let indented = indent_json(r#"{"z":[1e999,{ }],"a":"\",{"}"#);
        let expected = "{\n  \"z\": [\n    1e999,\n    {}\n  ],\n  \"a\": \"\\\",{\"\n}";
        assert_eq!(indented.as_deref(), Some(expected));
        assert_eq!(indent_json("{]"), None);
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn indented_json_means_the_same(name: String, items: Vec<Option<String>>) {
            let value = json!({name: [items]});
            let indented = indent_json(&value.to_string()).unwrap();
            prop_assert_eq!(serde_json::from_str::<Value>(&indented).unwrap(), value);
        }
    }
}
