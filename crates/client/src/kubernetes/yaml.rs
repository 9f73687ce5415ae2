//! Writes JSON as YAML in kubectl's layout. Whatever a reader could take for another type is quoted.

use serde_json::Value;

use crate::text::harmless;

/// Words that YAML 1.1 reads as a truth value or as null, in any letter case.
const KEYWORDS: [&str; 9] = ["y", "n", "yes", "no", "on", "off", "true", "false", "null"];

/// Returns an object or a list as lines.
pub(super) fn write(value: &Value) -> String {
    let mut yaml = String::new();
    write_block(&mut yaml, value, 0);
    yaml
}

/// Writes the entries of an object or a list. The first may continue a line that ends with a dash.
fn write_block(yaml: &mut String, value: &Value, indent: usize) {
    for (name, field) in value.as_object().into_iter().flatten() {
        pad(yaml, indent);
        yaml.push_str(&string(name));
        yaml.push(':');
        if has_entries(field) {
            yaml.push('\n');
            write_block(yaml, field, if field.is_array() { indent } else { indent + 2 });
        } else {
            yaml.push(' ');
            write_scalar(yaml, field, indent + 2);
        }
    }
    for item in value.as_array().into_iter().flatten() {
        pad(yaml, indent);
        yaml.push_str("- ");
        if has_entries(item) {
            write_block(yaml, item, indent + 2);
        } else {
            write_scalar(yaml, item, indent + 2);
        }
    }
}

fn pad(yaml: &mut String, indent: usize) {
    if yaml.ends_with('\n') {
        yaml.extend(std::iter::repeat_n(' ', indent));
    }
}

fn has_entries(value: &Value) -> bool {
    value.as_object().is_some_and(|it| !it.is_empty()) || value.get(0).is_some()
}

fn write_scalar(yaml: &mut String, value: &Value, indent: usize) {
    match value {
        Value::String(text) if fits_a_literal(text, indent) => {
            yaml.push_str(if text.ends_with('\n') { "|\n" } else { "|-\n" });
            for line in text.lines() {
                pad(yaml, if line.is_empty() { 0 } else { indent });
                yaml.push_str(line);
                yaml.push('\n');
            }
        }
        Value::String(text) => *yaml += &(string(text) + "\n"),
        other => *yaml += &format!("{other}\n"),
    }
}

/// Returns whether a text of several lines can stand as it is, and its indentation would not dwarf it.
fn fits_a_literal(text: &str, indent: usize) -> bool {
    let breaks = text.matches('\n').count();
    breaks > 0
        && breaks * indent <= 4 * text.len()
        && !text.starts_with(char::is_whitespace)
        && !text.ends_with("\n\n")
        && text.split('\n').all(|line| harmless(line) == line && !line.ends_with(' '))
}

fn string(text: &str) -> String {
    let is_plain_part = |c: char| c.is_ascii_alphanumeric() || " /._-:()=@+".contains(c);
    let is_plain = text.starts_with(|c: char| c.is_ascii_alphabetic() || "/(".contains(c))
        && text.chars().all(is_plain_part)
        && !text.ends_with([' ', ':'])
        && !text.contains(": ")
        && !KEYWORDS.iter().any(|word| word.eq_ignore_ascii_case(text));
    if is_plain { text.to_owned() } else { harmless(&Value::from(text).to_string()) }
}
