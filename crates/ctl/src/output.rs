//! Standard output, notes and questions. Stored data never reach a terminal as control sequences,
//! except through [`Output::raw`].

use std::io::{self, BufWriter, IsTerminal as _, Stdout, Write as _};

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
pub use metastore_client::{
    Format,
    text::{harmless, shown},
};
use serde_json::Value;

use crate::{
    error::{Error, Result, local},
    json,
};

/// Fields that come first in a JSON line, because people look for them.
const LEADING: [&str; 6] = ["id", "type", "key", "key_base64", "value", "value_base64"];

/// Buffered standard output.
pub struct Output {
    pub is_json: bool,
    writer: BufWriter<Stdout>,
}

impl Output {
    pub fn new(format: Format) -> Self {
        Self { is_json: format == Format::Json, writer: BufWriter::new(io::stdout()) }
    }

    /// Writes bytes as they are.
    pub fn raw(&mut self, bytes: &[u8]) -> Result<()> {
        self.writer.write_all(bytes).map_err(unwritten)
    }

    /// Writes one line.
    pub fn line(&mut self, text: &str) -> Result<()> {
        writeln!(self.writer, "{}", harmless(text)).map_err(unwritten)
    }

    /// Writes an object as one line.
    pub fn json(&mut self, object: &Value) -> Result<()> {
        writeln!(self.writer, "{}", json_line(object)).map_err(unwritten)
    }

    /// Writes the text or the object, as the format says.
    pub fn report(&mut self, text: &str, object: &Value) -> Result<()> {
        if self.is_json { self.json(object) } else { self.line(text) }
    }

    /// Writes objects, or some of their fields as columns. Every cell is one word, for `awk`.
    pub fn table(&mut self, columns: &[&str], rows: &[Value]) -> Result<()> {
        if self.is_json {
            return rows.iter().try_for_each(|row| self.json(row));
        }
        table_lines(columns, rows).iter().try_for_each(|line| self.line(line))
    }

    pub fn flush(&mut self) -> Result<()> {
        self.writer.flush().map_err(unwritten)
    }
}

/// Returns some fields of objects as aligned columns, below their names.
pub fn table_lines(columns: &[&str], rows: &[Value]) -> Vec<String> {
    let mut lines: Vec<Vec<_>> = vec![columns.iter().map(|name| name.to_uppercase()).collect()];
    lines.extend(rows.iter().map(|row| columns.iter().map(|name| cell(&row[name])).collect()));
    let width = |at: usize| lines.iter().map(|line| line[at].chars().count()).max();
    // One long cell does not widen all lines.
    let widths: Vec<_> = (0..columns.len()).map(|at| width(at).unwrap_or(0).min(60)).collect();
    let align = |line: &Vec<String>| {
        let cells = line.iter().zip(&widths).map(|(cell, &width)| format!("{cell:width$}"));
        cells.collect::<Vec<_>>().join("  ").trim_end().to_owned()
    };
    lines.iter().map(align).collect()
}

/// Returns an object as one line, which commands no terminal.
pub fn json_line(object: &Value) -> String {
    let mut object = object.clone();
    json::add_text_of_large_numbers(&mut object);
    let mut fields: Vec<_> = object.as_object().into_iter().flatten().collect();
    fields.sort_by_key(|(name, _)| LEADING.iter().take_while(|first| *first != name).count());
    let fields = fields.iter().map(|(name, value)| format!("\"{name}\":{value}"));
    harmless(&format!("{{{}}}", fields.collect::<Vec<_>>().join(",")))
}

/// Returns the error for standard output. A reader that has left is no failure.
pub fn unwritten(cause: io::Error) -> Error {
    match cause.kind() {
        io::ErrorKind::BrokenPipe => Error::silent(0),
        _ => local("write the output")(cause),
    }
}

fn cell(value: &Value) -> String {
    let text = match value {
        Value::Null => String::new(),
        Value::String(text) => word(text.as_bytes()),
        Value::Array(items) => items.iter().map(cell).collect::<Vec<_>>().join(","),
        other => other.to_string(),
    };
    if text.is_empty() { "-".into() } else { text }
}

/// Returns bytes as text without spaces, for a column that is not the last.
pub fn word(bytes: &[u8]) -> String {
    shown(bytes).replace(' ', "\\x20")
}

/// Returns "1 key" or "2 keys".
pub fn keys(count: u64) -> String {
    format!("{count} key{}", if count == 1 { "" } else { "s" })
}

/// Writes a line to standard error.
pub fn note(text: &str) {
    // If standard error cannot be written, there is nowhere to report that.
    let _unheard = writeln!(io::stderr(), "{}", harmless(text));
}

/// Returns whether a person is there to answer questions.
pub fn is_interactive() -> bool {
    io::stdin().is_terminal()
}

/// Asks a question. Returns the answer in lower case.
pub fn ask(question: &str) -> Result<String> {
    write!(io::stderr(), "{} ", harmless(question)).map_err(local("ask"))?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer).map_err(local("read the answer"))?;
    Ok(answer.trim().to_lowercase())
}

/// Asks a question, and fails unless the answer is yes.
pub fn confirm(question: &str) -> Result<()> {
    match ask(&format!("{question} [y/N]"))?.as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(Error::failed("nothing was changed", "answer y, or add --yes")),
    }
}

/// Returns a progress bar, which is hidden unless standard error is a terminal.
pub fn progress(action: &'static str, keys: u64) -> ProgressBar {
    let style = ProgressStyle::with_template("{prefix} [{bar:30}] {pos}/{len} keys, {eta} left");
    let style = style.unwrap_or_else(|_| ProgressStyle::default_bar());
    let bar = ProgressBar::new(keys).with_style(style).with_prefix(action);
    bar.with_finish(ProgressFinish::AndClear)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn words_have_no_control_characters_or_spaces(bytes: Vec<u8>) {
            prop_assert!(!word(&bytes).chars().any(|c| c.is_control() || c == ' '));
        }

        #[test]
        fn escaped_json_keeps_its_meaning(text in "[\\x00-\\xff\u{202e}]*") {
            let line = harmless(&Value::from(text.clone()).to_string());
            prop_assert!(!line.chars().any(char::is_control));
            prop_assert_eq!(serde_json::from_str::<String>(&line).unwrap(), text);
        }
    }
}
