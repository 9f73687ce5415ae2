//! The text of a file: its encoding, its lines, and faults at a line.

use std::{
    fmt,
    io::{self, BufRead, BufReader, Cursor, Read},
};

use crate::keys::MAX_REQUEST;

/// Reason why a file is refused.
#[derive(Debug)]
pub struct Fault {
    cause: String,
    line: Option<u64>,
    pub remedy: &'static str,
}

impl Fault {
    pub fn at(line: u64, cause: impl Into<String>) -> Self {
        Self { line: Some(line), ..Self::of_file(cause) }
    }

    pub fn of_file(cause: impl Into<String>) -> Self {
        Self { cause: cause.into(), line: None, remedy: "correct the file" }
    }

    pub fn with_remedy(self, remedy: &'static str) -> Self {
        Self { remedy, ..self }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.cause)?;
        self.line.map_or(Ok(()), |line| write!(f, " at line {line}"))
    }
}

/// Returns bytes as a string, or the fault that they are not UTF-8.
pub fn utf8(bytes: Vec<u8>, line: u64) -> Result<String, Fault> {
    String::from_utf8(bytes)
        .map_err(|_| Fault::at(line, "the text is not UTF-8").with_remedy("save the file as UTF-8"))
}

/// Stream of bytes that counts lines, which end with LF, CR or both.
pub struct Text<'a> {
    input: BufReader<Box<dyn Read + 'a>>,
    /// Line of the next byte, from 1.
    pub line: u64,
    previous: u8,
    /// Failure of a read, which ends the stream. It outweighs whatever a parser made of that end.
    pub error: Option<io::Error>,
}

impl<'a> Text<'a> {
    pub fn new(input: impl Read + 'a) -> Self {
        Self { input: BufReader::new(Box::new(input)), line: 1, previous: 0, error: None }
    }

    pub fn peek(&mut self) -> Option<u8> {
        while self.error.is_none() {
            match self.input.fill_buf() {
                Ok(bytes) => return bytes.first().copied(),
                Err(cause) if cause.kind() == io::ErrorKind::Interrupted => {}
                Err(cause) => self.error = Some(cause),
            }
        }
        None
    }

    /// Takes the next byte if it is wanted.
    pub fn take_if(&mut self, is_wanted: impl Fn(u8) -> bool) -> Option<u8> {
        let byte = self.peek().filter(|byte| is_wanted(*byte))?;
        self.input.consume(1);
        self.line += u64::from(byte == b'\r' || (byte == b'\n' && self.previous != b'\r'));
        self.previous = byte;
        Some(byte)
    }

    pub fn take(&mut self) -> Option<u8> {
        self.take_if(|_| true)
    }

    /// Takes the next byte if it is this one. Returns whether it was.
    pub fn skip(&mut self, wanted: u8) -> bool {
        self.take_if(|byte| byte == wanted).is_some()
    }

    pub fn skip_while(&mut self, is_wanted: impl Fn(u8) -> bool) {
        while self.take_if(&is_wanted).is_some() {}
    }

    /// Appends bytes while they are wanted. Fails before a runaway field fills the memory.
    pub fn append_while(
        &mut self,
        field: &mut Vec<u8>,
        is_wanted: impl Fn(u8) -> bool,
    ) -> Result<(), Fault> {
        let line = self.line;
        // JSON may spell one byte with six.
        while field.len() as u64 <= 6 * MAX_REQUEST {
            let Some(byte) = self.take_if(&is_wanted) else { return Ok(()) };
            field.push(byte);
        }
        Err(Fault::at(line, "a quote is not closed, or the entry is larger than 16 MiB"))
    }

    /// Returns whether the line or the file ends here.
    pub fn is_at_line_end(&mut self) -> bool {
        self.peek().is_none_or(is_line_end)
    }
}

pub fn is_line_end(byte: u8) -> bool {
    matches!(byte, b'\n' | b'\r')
}

pub fn is_space(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t')
}

/// Returns text without its byte order mark. Converts UTF-16, which PowerShell and Excel write.
pub fn to_utf8<'a>(mut input: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
    let mut head = Vec::new();
    input.by_ref().take(3).read_to_end(&mut head)?;
    let (mark, is_big_endian) = match head[..] {
        [0xef, 0xbb, 0xbf] => (3, None),
        [0xff, 0xfe, ..] => (2, Some(false)),
        [0xfe, 0xff, ..] => (2, Some(true)),
        [1..=0x7f, 0, ..] => (0, Some(false)),
        [0, 1..=0x7f, ..] => (0, Some(true)),
        _ => (0, None),
    };
    let input = Cursor::new(head.split_off(mark)).chain(input);
    Ok(match is_big_endian {
        None => Box::new(input),
        Some(is_big_endian) => Box::new(Utf16 { input, is_big_endian, decoded: Cursor::default() }),
    })
}

/// Reader that converts UTF-16 to UTF-8.
struct Utf16<R> {
    input: R,
    is_big_endian: bool,
    decoded: Cursor<Vec<u8>>,
}

impl<R: Read> Utf16<R> {
    /// Reads this many code units, or fewer at the end.
    fn units(&mut self, count: u64) -> io::Result<Vec<u16>> {
        let mut bytes = Vec::new();
        self.input.by_ref().take(2 * count).read_to_end(&mut bytes)?;
        let (pairs, []) = bytes.as_chunks() else {
            return Err(io::Error::other("its UTF-16 ends in the middle of a character"));
        };
        let unit = if self.is_big_endian { u16::from_be_bytes } else { u16::from_le_bytes };
        Ok(pairs.iter().copied().map(unit).collect())
    }
}

impl<R: Read> Read for Utf16<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.decoded.fill_buf()?.is_empty() {
            let mut units = self.units(4096)?;
            // A surrogate pair has to be decoded as a whole.
            if matches!(units.last(), Some(0xd800..=0xdbff)) {
                units.extend(self.units(1)?);
            }
            let text = String::from_utf16(&units).map_err(io::Error::other)?;
            self.decoded = Cursor::new(text.into_bytes());
        }
        self.decoded.read(buffer)
    }
}
