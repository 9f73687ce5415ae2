//! Reads CSV. The header shows the delimiter and the columns; lines above it are a title.
//!
//! The `csv` crate takes text behind a closing quote, and a quote that is never closed, as part of
//! the cell. Both are signs of a damaged file, so this reader refuses them.

use bytes::Bytes;

use super::{
    file::{Content, Entry, lease_id},
    text::{Fault, Text, is_line_end, is_space, utf8},
};
use crate::{json, output::shown};

/// Number of rows in which the header is looked for.
const TITLE_ROWS: usize = 20;

/// Maximum number of cells in a row, which is the number of columns in Excel.
const MAX_CELLS: usize = 1 << 14;

const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

const QUOTING: &str = "put the whole value in quotes, and double each quote inside it";

struct Cell {
    bytes: Vec<u8>,
    is_quoted: bool,
}

impl Cell {
    fn is_blank(&self) -> bool {
        self.bytes.trim_ascii().is_empty()
    }

    /// Returns the number of bytes of white space before and behind the text.
    fn padding(&self) -> (usize, usize) {
        let rest = self.bytes.trim_ascii_start();
        (self.bytes.len() - rest.len(), rest.len() - rest.trim_ascii_end().len())
    }
}

/// Returns the next row that is not an empty line, and the line at which it begins.
fn next_row(text: &mut Text, delimiter: u8) -> Result<Option<(Vec<Cell>, u64)>, Fault> {
    text.skip_while(is_line_end);
    if text.peek().is_none() {
        return Ok(None);
    }
    let line = text.line;
    let mut first = next_cell(text, delimiter)?;
    // Files that were joined repeat their byte order mark.
    if !first.is_quoted && first.bytes.starts_with(BYTE_ORDER_MARK) {
        first.bytes.drain(..BYTE_ORDER_MARK.len());
    }
    let mut row = vec![first];
    while text.skip(delimiter) {
        if row.len() == MAX_CELLS {
            return Err(Fault::at(line, "a row has too many fields").with_remedy(QUOTING));
        }
        row.push(next_cell(text, delimiter)?);
    }
    Ok(Some((row, line)))
}

fn next_cell(text: &mut Text, delimiter: u8) -> Result<Cell, Fault> {
    let line = text.line;
    let mut cell = Cell { bytes: Vec::new(), is_quoted: text.skip(b'"') };
    if !cell.is_quoted {
        text.append_while(&mut cell.bytes, |byte| byte != delimiter && !is_line_end(byte))?;
        return Ok(cell);
    }
    let unclosed = || Fault::at(line, "a quote is not closed").with_remedy(QUOTING);
    loop {
        text.append_while(&mut cell.bytes, |byte| byte != b'"')?;
        if !text.skip(b'"') {
            return Err(unclosed());
        }
        if !text.skip(b'"') {
            break;
        }
        cell.bytes.push(b'"');
    }
    text.skip_while(|byte| byte != delimiter && is_space(byte));
    if text.is_at_line_end() || text.peek() == Some(delimiter) {
        Ok(cell)
    } else if text.line > line {
        // The quote that seemed to close this cell opens a later one.
        Err(unclosed())
    } else {
        Err(Fault::at(line, "text follows a closing quote").with_remedy(QUOTING))
    }
}

#[derive(Clone, Copy, PartialEq)]
struct Column {
    name: &'static str,
    index: usize,
    is_base64: bool,
}

impl Column {
    /// Returns the column with this name, if there is exactly one.
    fn find(row: &[Cell], name: &'static str) -> Option<Self> {
        let mut found = row.iter().enumerate().filter_map(|(index, cell)| {
            match String::from_utf8_lossy(&cell.bytes).trim().to_lowercase().strip_prefix(name)? {
                "" => Some(Self { name, index, is_base64: false }),
                "_base64" => Some(Self { name, index, is_base64: true }),
                _ => None,
            }
        });
        found.next().filter(|_| found.next().is_none())
    }
}

pub struct Header {
    pub line: u64,
    row: Vec<Cell>,
    delimiter: u8,
    key: Column,
    value: Column,
    lease: Option<Column>,
}

impl Header {
    /// Returns the first header in the beginning of a file.
    pub fn find(head: &[u8]) -> Option<Self> {
        let headers = b",;\t|".iter().filter_map(|delimiter| Self::find_with(head, *delimiter));
        headers.min_by_key(|header| header.line)
    }

    fn find_with(head: &[u8], delimiter: u8) -> Option<Self> {
        let mut text = Text::new(head);
        for _ in 0..TITLE_ROWS {
            let Ok(row) = next_row(&mut text, delimiter) else {
                // A title may use quotes as it likes.
                text.skip_while(|byte| !is_line_end(byte));
                continue;
            };
            let (row, line) = row?;
            // `COLUMNS=id,key,value` is a setting, and so is its spelling in YAML.
            let first = String::from_utf8_lossy(&row.first()?.bytes);
            if first.contains('=') || first.contains(": ") {
                continue;
            }
            if let Some((key, value)) = Column::find(&row, "key").zip(Column::find(&row, "value")) {
                let lease = Column::find(&row, "lease");
                return Some(Self { line, row, delimiter, key, value, lease });
            }
        }
        None
    }

    /// Returns whether the header's line is indented or a comment, as YAML would need it to be.
    pub fn may_be_yaml(&self) -> bool {
        self.row.first().is_some_and(|cell| matches!(cell.bytes.first(), Some(b' ' | b'#')))
    }

    /// Returns whether a row above the header looks like data. A title has another number of cells,
    /// empty ones, or a space behind its comma.
    fn fits(&self, row: &[Cell]) -> bool {
        row.len() == self.row.len()
            && row.iter().all(|cell| !cell.is_blank() && cell.padding().0 == 0)
    }

    fn add(&self, row: &[Cell], line: u64, content: &mut Content) -> Result<(), Fault> {
        // Files that were joined repeat their header.
        if let Some((key, value)) = Column::find(row, "key").zip(Column::find(row, "value")) {
            let is_same = key == self.key && value == self.value;
            let fault = || Fault::at(line, "another header has other columns");
            return is_same.then_some(()).ok_or_else(fault);
        }
        // Markdown draws a line below the header.
        let is_rule = |cell: &Cell| {
            cell.is_blank()
                || (cell.bytes.len() > 2 && cell.bytes.iter().all(|byte| b"-: ".contains(byte)))
        };
        if row.iter().all(Cell::is_blank) || (self.delimiter == b'|' && row.iter().all(is_rule)) {
            return Ok(());
        }
        if row.first().is_some_and(|cell| !cell.is_quoted && cell.bytes.starts_with(b"# ")) {
            return Err(Fault::at(line, "CSV has no comments, but a row begins with `# `")
                .with_remedy("remove the line, or put its first field in quotes"));
        }
        if !row.iter().skip(self.row.len()).all(Cell::is_blank) {
            return Err(
                Fault::at(line, "a row has more fields than the header").with_remedy(QUOTING)
            );
        }
        let lease = self.lease.and_then(|column| row.get(column.index));
        let lease = lease.map_or(0, |cell| lease_id(&String::from_utf8_lossy(&cell.bytes)));
        let key = self.field(row, self.key, line)?;
        let value = self.field(row, self.value, line)?;
        content.add(Entry { key, value, lease, line })
    }

    fn field(&self, row: &[Cell], column: Column, line: u64) -> Result<Bytes, Fault> {
        let Column { name, index, is_base64 } = column;
        let cell =
            row.get(index).ok_or_else(|| Fault::at(line, format!("the {name} is missing")))?;
        if is_base64 {
            return json::decode(&cell.bytes, name).map_err(|cause| Fault::at(line, cause));
        }
        let is_padded = self.row.iter().any(|name| name.padding() != (0, 0));
        if is_padded && !cell.is_quoted && cell.bytes.trim_ascii_start().starts_with(b"\"") {
            return Err(Fault::at(line, format!("a space stands before the quote of the {name}")));
        }
        let bytes = match name {
            "key" if is_padded => cell.bytes.trim_ascii(),
            "key" => &cell.bytes,
            _ => self.unpadded_value(cell).ok_or_else(|| {
                Fault::at(line, "white space may belong to the value or to the layout")
                    .with_remedy("put the value in quotes, or remove the spaces from the header")
            })?,
        };
        let text = utf8(bytes.to_vec(), line)?;
        if name == "key" && text.trim() != text {
            return Err(Fault::at(
                line,
                format!("the key `{}` has white space around it", shown(bytes)),
            ));
        }
        Ok(text.into())
    }

    /// Returns a value without the layout that the name of its column shows: a space after the
    /// delimiter, or columns that are aligned. Returns `None` if it has further white space.
    fn unpadded_value<'a>(&self, cell: &'a Cell) -> Option<&'a [u8]> {
        let (before, behind) = self.row[self.value.index].padding();
        let is_last = self.value.index + 1 == self.row.len();
        let is_aligned = behind > 0 && !is_last;
        if cell.is_quoted || (before == 0 && !is_aligned) {
            return Some(&cell.bytes);
        }
        let (leading, trailing) = cell.padding();
        let is_layout = (leading <= before || before > 1) && (trailing == 0 || behind > 0);
        (is_layout || (is_aligned && cell.is_blank())).then(|| cell.bytes.trim_ascii())
    }
}

pub fn read(text: &mut Text, head: &[u8], content: &mut Content) -> Result<(), Fault> {
    let header = Header::find(head).ok_or_else(|| {
        Fault::of_file("it has no CSV header with \"key\" and \"value\" once each")
    })?;
    let mut title = Text::new(head);
    while let Ok(Some((row, line))) = next_row(&mut title, header.delimiter)
        && line < header.line
    {
        if header.fits(&row) {
            return Err(Fault::at(line, "a row stands above the header")
                .with_remedy("move the header to the first line, or remove the title"));
        }
    }
    while text.line < header.line && text.take().is_some() {}
    next_row(text, header.delimiter)?;
    while let Some((row, line)) = next_row(text, header.delimiter)? {
        header.add(&row, line, content)?;
    }
    Ok(())
}
