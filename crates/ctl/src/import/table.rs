//! Reads CSV. The header shows the delimiter and the columns; lines above it are a title.

use std::{
    fs::File,
    io::{self, BufRead as _, BufReader, Read, Seek as _},
};

use bytes::Bytes;
use csv::{ByteRecord, Reader, ReaderBuilder};

use super::Pairs;
use crate::json;

/// Number of rows in which the header is looked for.
const TITLE_ROWS: usize = 20;

/// Row that is appended to the file. The parser accepts a quote that is never closed, and such a
/// quote shows by swallowing this row.
const LAST_ROW: &[u8] = b"\n\xff\0";

/// Position of a column, and whether it holds base64.
type Column = (usize, bool);

struct Header {
    row: ByteRecord,
    number: usize,
    delimiter: u8,
    key: Column,
    value: Column,
    /// Whether there are spaces around the delimiters, which then are no part of the cells.
    is_padded: bool,
}

impl Header {
    fn find(head: &[u8], delimiter: u8) -> Option<Self> {
        let rows = reader(head, delimiter).into_byte_records().take(TITLE_ROWS);
        rows.map_while(Result::ok).enumerate().find_map(|(number, row)| {
            let (key, value) = (column(&row, "key")?, column(&row, "value")?);
            let is_padded = row.iter().any(|cell| cell.trim_ascii() != cell);
            Some(Self { row, number, delimiter, key, value, is_padded })
        })
    }

    fn add(&self, row: &ByteRecord, pairs: &mut Pairs) -> Result<(), String> {
        let is_blank = |cell: &[u8]| cell.trim_ascii().is_empty();
        if row.as_slice().ends_with(LAST_ROW) {
            return Err("a quote is not closed".into());
        }
        // Files that were joined repeat their header.
        if row.iter().all(is_blank) || row.as_slice() == &LAST_ROW[1..] || *row == self.row {
            return Ok(());
        }
        if !row.iter().skip(self.row.len()).all(is_blank) {
            return Err("a row has more fields than the header (put its value in quotes)".into());
        }
        pairs.add(self.cell(row, self.key, "key")?, self.cell(row, self.value, "value")?)
    }

    fn cell(&self, row: &ByteRecord, (at, is_base64): Column, name: &str) -> Result<Bytes, String> {
        let cell = row.get(at).ok_or_else(|| format!("the {name} is missing"))?;
        if is_base64 {
            return json::decode(cell, name);
        }
        let text = std::str::from_utf8(cell);
        let text = text.map_err(|_| format!("the {name} is not UTF-8 (save as \"CSV UTF-8\")"))?;
        if self.is_padded && text.starts_with(' ') && text.trim_start().starts_with('"') {
            return Err(format!("a space stands before the quote of the {name}"));
        }
        let text = if self.is_padded { text.trim() } else { text };
        if name == "key" && text.trim() != text {
            return Err(format!("the key `{text}` has white space around it"));
        }
        Ok(Bytes::copy_from_slice(text.as_bytes()))
    }
}

/// Returns the column with this name, if there is exactly one.
fn column(row: &ByteRecord, name: &str) -> Option<Column> {
    let mut found =
        row.iter().enumerate().filter_map(|(at, cell)| {
            match String::from_utf8_lossy(cell).trim().to_lowercase().strip_prefix(name)? {
                "" => Some((at, false)),
                "_base64" => Some((at, true)),
                _ => None,
            }
        });
    found.next().filter(|_| found.next().is_none())
}

fn reader<R: Read>(text: R, delimiter: u8) -> Reader<R> {
    ReaderBuilder::new().has_headers(false).flexible(true).delimiter(delimiter).from_reader(text)
}

pub fn read(mut text: BufReader<File>, pairs: &mut Pairs) -> Result<(), String> {
    let head = text.fill_buf().map_err(|cause| cause.to_string())?;
    let headers = b",;\t|".iter().filter_map(|delimiter| Header::find(head, *delimiter));
    let header = headers.min_by_key(|header| header.number).ok_or(
        "it begins neither with JSON nor with a CSV header that has \"key\" and \"value\" once each",
    )?;
    let rows = reader(text.by_ref().chain(LAST_ROW), header.delimiter).into_byte_records();
    for row in rows.skip(header.number + 1) {
        let row = row.map_err(|cause| cause.to_string())?;
        if let Err(cause) = header.add(&row, pairs) {
            let line = line_at(text, row.position().map_or(0, csv::Position::byte));
            return Err(line.map_or(cause.clone(), |line| format!("{cause} at line {line}")));
        }
    }
    Ok(())
}

/// Returns the line of the row at an offset. The parser's own count stops before empty lines.
fn line_at(mut text: BufReader<File>, offset: u64) -> io::Result<u64> {
    text.rewind()?;
    let (mut line, mut previous) = (1, 0);
    for (byte, at) in text.bytes().zip(0..) {
        let byte = byte?;
        match byte {
            b'\n' if previous == b'\r' => {}
            b'\r' | b'\n' => line += 1,
            _ if at >= offset => break,
            _ => {}
        }
        previous = byte;
    }
    Ok(line)
}
