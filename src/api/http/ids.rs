//! Writes JSON in which every large id is also given as text.
//!
//! JavaScript and jq 1.6 parse numbers as floating point, and so round those beyond 2^53. etcd's
//! clients and members choose such ids. All JSON of the plain API is written here, so that no
//! answer can lack the text.

use std::io::{self, Write};

use serde::Serialize;
use serde_json::{
    Serializer,
    ser::{CompactFormatter, Formatter},
};

/// Largest integer that a floating-point number tells from its neighbours.
const MAX_EXACT: u64 = (1 << 53) - 1;

/// Longest name of a field that can get a text.
const MAX_NAME_BYTES: usize = 32;

/// Writes a value as compact JSON. Adds `"name_text":"…"` behind each field `name` that holds an
/// integer beyond [`MAX_EXACT`].
pub(super) fn to_writer(writer: impl Write, value: &impl Serialize) -> serde_json::Result<()> {
    value.serialize(&mut Serializer::with_formatter(writer, IdFormatter::default()))
}

#[derive(Default)]
struct IdFormatter {
    /// Name of the field that is being written, in the first `name_bytes`. These are 0 in an array.
    name: [u8; MAX_NAME_BYTES],
    name_bytes: usize,
    is_in_name: bool,
}

impl IdFormatter {
    fn write_large<W: ?Sized + Write>(&self, writer: &mut W, id: i128) -> io::Result<()> {
        write!(writer, "{id}")?;
        if self.name_bytes > 0 {
            let name = String::from_utf8_lossy(&self.name[..self.name_bytes]);
            write!(writer, ",\"{name}_text\":\"{id}\"")?;
        }
        Ok(())
    }
}

impl Formatter for IdFormatter {
    fn begin_object_key<W: ?Sized + Write>(
        &mut self,
        writer: &mut W,
        first: bool,
    ) -> io::Result<()> {
        self.name_bytes = 0;
        self.is_in_name = true;
        CompactFormatter.begin_object_key(writer, first)
    }

    fn end_object_key<W: ?Sized + Write>(&mut self, _writer: &mut W) -> io::Result<()> {
        self.is_in_name = false;
        Ok(())
    }

    fn begin_array_value<W: ?Sized + Write>(
        &mut self,
        writer: &mut W,
        first: bool,
    ) -> io::Result<()> {
        self.name_bytes = 0;
        CompactFormatter.begin_array_value(writer, first)
    }

    /// Remembers names. They need no escapes, so each comes as one fragment.
    fn write_string_fragment<W: ?Sized + Write>(
        &mut self,
        writer: &mut W,
        fragment: &str,
    ) -> io::Result<()> {
        if self.is_in_name
            && let Some(name) = self.name.get_mut(..fragment.len())
        {
            name.copy_from_slice(fragment.as_bytes());
            self.name_bytes = fragment.len();
        }
        writer.write_all(fragment.as_bytes())
    }

    fn write_i64<W: ?Sized + Write>(&mut self, writer: &mut W, value: i64) -> io::Result<()> {
        if value.unsigned_abs() > MAX_EXACT {
            return self.write_large(writer, value.into());
        }
        CompactFormatter.write_i64(writer, value)
    }

    fn write_u64<W: ?Sized + Write>(&mut self, writer: &mut W, value: u64) -> io::Result<()> {
        if value > MAX_EXACT {
            return self.write_large(writer, value.into());
        }
        CompactFormatter.write_u64(writer, value)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn only_fields_beyond_the_precision_of_floats_get_a_text() {
        let large = MAX_EXACT + 1;
        let value = json!({"a": MAX_EXACT, "b": [{"id": large}, large], "lease": i64::MIN});
        let mut written = Vec::new();
        to_writer(&mut written, &value).expect("plain");
        let expected = json!({
            "a": MAX_EXACT, "b": [{"id": large, "id_text": "9007199254740992"}, large],
            "lease": i64::MIN, "lease_text": "-9223372036854775808",
        });
        assert_eq!(serde_json::from_slice::<Value>(&written).expect("JSON"), expected);
    }
}
