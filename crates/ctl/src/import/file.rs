//! Recognises the format of a file, and collects its entries.

use std::{
    collections::HashSet,
    hash::BuildHasher as _,
    io::{self, Read},
    path::Path,
};

use bytes::Bytes;

use super::{
    env, objects,
    table::{self, Header},
    text::{Fault, Text, is_line_end, to_utf8},
    yaml,
};
use crate::{
    error::{Error, Result, local},
    keys::MAX_REQUEST,
    output::shown,
    spool::Spool,
};

/// Bytes at the beginning of a file in which its format shows.
const HEAD: u64 = 64 << 10;

/// Stands for a lease whose id cannot be read. It is looked up in vain, like one that has ended.
const UNKNOWN_LEASE: i64 = i64::MIN;

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum FileFormat {
    /// JSON objects with "key" and "value" as text, as `export` writes them.
    Jsonl,
    /// Output of `etcdctl get -w json`: keys and values in base64.
    Etcdctl,
    /// Output of `consul kv export`: values in base64.
    Consul,
    /// One JSON object, whose fields are the keys.
    Object,
    /// Table with the columns "key" and "value".
    Csv,
    /// Lines of NAME=value.
    Env,
    /// One YAML mapping, whose fields are the keys.
    Yaml,
}

/// Key of a file.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Entry {
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub value: Bytes,
    #[prost(int64, tag = "3")]
    pub lease: i64,
    #[prost(uint64, tag = "4")]
    pub line: u64,
}

impl Entry {
    pub fn new(key: impl Into<Bytes>, value: impl Into<Bytes>, line: u64) -> Self {
        Self { key: key.into(), value: value.into(), lease: 0, line }
    }
}

/// Returns the lease that the text of a field `lease` names, or 0 for none. An id may be in
/// hexadecimal or rounded by jq; a word is the file's own business.
pub fn lease_id(text: &str) -> i64 {
    let text = text.trim();
    let is_id = u64::from_str_radix(text.trim_start_matches("0x"), 16).is_ok_and(|id| id != 0)
        || text.parse::<f64>().is_ok_and(|id| id.is_normal());
    text.parse().unwrap_or(if is_id { UNKNOWN_LEASE } else { 0 })
}

/// Set of keys, kept as hashes. They have a random seed, so a collision would not recur.
#[derive(Default)]
pub struct Keys(HashSet<u64>);

impl Keys {
    fn insert(&mut self, key: &[u8]) -> bool {
        self.0.insert(self.0.hasher().hash_one(key))
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        self.0.contains(&self.0.hasher().hash_one(key))
    }

    pub fn count(&self) -> u64 {
        self.0.len() as u64
    }
}

/// Content of a file. Its keys have the prefix before them.
pub struct Content {
    pub prefix: Bytes,
    /// Folder that will be pruned.
    pub folder: Option<Bytes>,
    pub entries: Spool<Entry>,
    pub keys: Keys,
    /// Number of keys that began with the prefix already in the file.
    pub with_prefix: u64,
    /// Number of keys in the folder.
    pub in_folder: u64,
    /// Whether the file says that it lacks keys of its range.
    pub is_partial: bool,
    /// Remarks for the user about how the file was read.
    pub notes: Vec<String>,
    /// Failure of the spool, which is no fault of the file.
    error: Option<Error>,
}

impl Content {
    pub fn new(prefix: Bytes, folder: Option<Bytes>) -> Self {
        Self {
            prefix,
            folder,
            entries: Spool::new(),
            keys: Keys::default(),
            with_prefix: 0,
            in_folder: 0,
            is_partial: false,
            notes: Vec::new(),
            error: None,
        }
    }

    /// Reads a whole file in this format, or in the one that it shows.
    pub fn read(
        mut self,
        input: impl Read,
        name: &str,
        format: Option<FileFormat>,
    ) -> Result<Self> {
        let unreadable = |cause: io::Error| local(format!("read {name}"))(cause);
        let mut input = to_utf8(input).map_err(unreadable)?;
        let mut head = Vec::new();
        input.by_ref().take(HEAD).read_to_end(&mut head).map_err(unreadable)?;
        let mut text = Text::new(head.as_slice().chain(input));
        let parsed = self.parse(&mut text, &head, name, format);
        if let Some(error) = text.error.map(unreadable).or(self.error.take()) {
            return Err(error);
        }
        parsed.map(|()| self).map_err(|fault| {
            let remedy = format!("nothing was written; {}", fault.remedy);
            Error::failed(format!("cannot import {name}: {fault}"), remedy)
        })
    }

    fn parse(
        &mut self,
        text: &mut Text,
        head: &[u8],
        name: &str,
        format: Option<FileFormat>,
    ) -> Result<(), Fault> {
        match head.trim_ascii_start() {
            // A failed export leaves such a file.
            [] => return Err(Fault::of_file("it is empty")),
            [b'P', b'K', 3, 4, ..] | [0x1f, 0x8b, ..] => {
                return Err(Fault::of_file("it is a workbook or an archive, not CSV or JSON"));
            }
            [b'`', b'`', b'`', ..] => {
                return Err(Fault::of_file("it begins with a code fence of Markdown"));
            }
            _ => {}
        }
        match format.map_or_else(|| recognise(head, name), |format| Ok(Some(format)))? {
            Some(FileFormat::Csv) => table::read(text, head, self),
            Some(FileFormat::Env) => env::read(text, self),
            Some(FileFormat::Yaml) => yaml::read(text, self),
            kind_of_json => objects::read(text, kind_of_json, self),
        }
    }

    pub fn add(&mut self, mut entry: Entry) -> Result<(), Fault> {
        let fault = |cause: &str| Fault::at(entry.line, cause);
        if entry.key.is_empty() {
            return Err(fault("the key is empty"));
        }
        let key = [&self.prefix[..], &entry.key].concat();
        if (key.len() + entry.value.len()) as u64 > MAX_REQUEST {
            return Err(fault("the entry is larger than 16 MiB"));
        }
        if !self.keys.insert(&key) {
            return Err(fault(&format!("the key `{}` comes a second time", shown(&entry.key))));
        }
        self.with_prefix += u64::from(entry.key.starts_with(&self.prefix));
        self.in_folder +=
            u64::from(self.folder.as_ref().is_some_and(|folder| key.starts_with(folder)));
        entry.key = key.into();
        self.entries.push(&entry).map_err(|error| Fault::of_file(&self.error.insert(error).what))
    }
}

/// Returns the format that the name and the beginning of a file show. Returns `None` for JSON,
/// whose kind shows only while it is read.
fn recognise(head: &[u8], name: &str) -> Result<Option<FileFormat>, Fault> {
    let name = Path::new(name).file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    let named = match name.rsplit_once('.') {
        Some((_, "yaml" | "yml")) => Some(FileFormat::Yaml),
        Some((_, "csv" | "tsv")) => Some(FileFormat::Csv),
        Some((_, "env") | (".env", _)) => Some(FileFormat::Env),
        _ => None,
    };
    if let [b'{' | b'[', rest @ ..] = head.trim_ascii_start() {
        let is_flow_style = !matches!(rest.trim_ascii_start(), [b'"' | b'{', ..]);
        return Ok(named.filter(|named| *named == FileFormat::Yaml && is_flow_style));
    }
    let mut lines = head.split(|byte| is_line_end(*byte)).map(<[u8]>::trim_ascii);
    let first = lines.find(|line| !line.is_empty() && !line.starts_with(b"#"));
    let first = String::from_utf8_lossy(first.unwrap_or_default());
    // A header may be part of a comment or of a long value. `sep=` names the delimiter for Excel.
    let is_env = env::is_assignment(&first) && !first.starts_with("sep=");
    let is_table = |header: Header| match named {
        Some(_) => header.line == 1 && !header.may_be_yaml(),
        None => !(is_env || (yaml::is_beginning(&first) && header.may_be_yaml())),
    };
    if Header::find(head).is_some_and(is_table) {
        return Ok(Some(FileFormat::Csv));
    }
    match named {
        Some(_) => Ok(named),
        // As YAML, an entry below a comment would become the two keys `key` and `value`.
        None if ["{", "[{", "//", "/*"].iter().any(|mark| first.starts_with(mark)) => {
            Err(Fault::of_file("it begins with a comment, which JSON does not allow"))
        }
        None if env::is_assignment(&first) => Ok(Some(FileFormat::Env)),
        None if yaml::is_beginning(&first) => Ok(Some(FileFormat::Yaml)),
        None => Err(Fault::of_file(
            "it begins neither like JSON, YAML or .env, nor with a CSV header that has \"key\" and \
             \"value\" once each",
        )
        .with_remedy("correct the file, or name its --format")),
    }
}
