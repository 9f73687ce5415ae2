//! Reads JSON one entry at a time, and tells its kinds apart.
//!
//! `export`, etcdctl and Consul all write `key` and `value`, but as text or as base64, and many
//! words are valid base64. So the other fields of an entry and their order decide. Where they do
//! not, the file is refused until `--format` says what it is.

use bytes::Bytes;

use super::{
    file::{Content, Entry, FileFormat, lease_id},
    json_parser::JsonParser,
    text::{Fault, Text},
    tree::{Fields, Kind, Node, check_unique, flatten},
};
use crate::{json, output::keys};

/// Fields of an entry in the order in which etcdctl writes them. It leaves out empty ones.
const ETCDCTL_ENTRY: [&str; 6] =
    ["key", "create_revision", "mod_revision", "version", "value", "lease"];

/// Fields around the entries in `etcdctl get -w json`.
const ETCDCTL_ANSWER: [&str; 4] = ["header", "kvs", "more", "count"];

/// Fields of an entry in the order of `consul kv export`.
const CONSUL_ENTRY: [&str; 5] = ["key", "flags", "value", "namespace", "partition"];

const AS_OBJECT: &str = "correct the file, or add --format object if each field is a key";
const TEXT_OR_ETCDCTL: &str = "add --format jsonl for text, or --format etcdctl for base64";
const TEXT_OR_CONSUL: &str = "add --format jsonl for text, or --format consul for base64";

/// Reads JSON of this kind, or of the kind that it shows.
pub fn read(
    text: &mut Text,
    format: Option<FileFormat>,
    content: &mut Content,
) -> Result<(), Fault> {
    let mut parser = JsonParser::new(text);
    let mut reader = Reader {
        content,
        format,
        counts: Counts::default(),
        first_encoded: None,
        flagged_format: None,
    };
    let mut is_first = true;
    while let Some(byte) = parser.peek() {
        if byte == b'[' && format != Some(FileFormat::Object) {
            parser.array(|parser| reader.add_item(parser, Place::Array))?;
        } else {
            reader.add_object(&mut parser, is_first)?;
        }
        is_first = false;
    }
    reader.finish()
}

/// Place of an entry in its file.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    Line,
    Array,
    EtcdctlAnswer,
}

/// Numbers of entries.
#[derive(Default)]
struct Counts {
    all: u64,
    /// Entries that were read as text, although key and value are both valid base64.
    decodable: u64,
    /// Entries of etcdctl without a value.
    valueless: u64,
    /// Entries that were taken for etcdctl's only by their fields.
    like_etcdctl: u64,
    /// Entries among `like_etcdctl` whose key looks encoded.
    encoded: u64,
    /// Entries of Consul.
    consul: u64,
    /// Entries of Consul whose flags are not 0.
    flagged: u64,
}

struct Reader<'a> {
    content: &'a mut Content,
    /// Format that the user has named.
    format: Option<FileFormat>,
    counts: Counts,
    /// Line of the first entry that was read as text, but whose key looks encoded.
    first_encoded: Option<u64>,
    /// Format that earlier entries with `flags` have shown.
    flagged_format: Option<FileFormat>,
}

impl Reader<'_> {
    /// Reads an object at the top level: an entry, an answer of etcdctl, or a plain object.
    fn add_object(&mut self, parser: &mut JsonParser, is_first: bool) -> Result<(), Fault> {
        let line = parser.line();
        let is_plain = self.format == Some(FileFormat::Object);
        let mut fields = Fields::new();
        let mut has_entries = false;
        parser.object(|parser, name| {
            let is_in_answer = fields.iter().all(|(name, _)| ETCDCTL_ANSWER.contains(&&**name));
            if !is_plain && is_in_answer && name == "kvs" && parser.peek() == Some(b'[') {
                has_entries = true;
                let place = if has_header(&fields) { Place::EtcdctlAnswer } else { Place::Array };
                return parser.array(|parser| self.add_item(parser, place));
            }
            parser.node().map(|node| fields.push((name, node)))
        })?;
        let has_key = fields.iter().any(|(name, node)| {
            matches!(&*normalised(name), "key" | "key_base64") && !matches!(node.kind, Kind::Map(_))
        });
        if !is_plain {
            // A download that has failed leaves such a file.
            if matches!(&fields[..], [(name, _)] if name == "error") {
                return Err(Fault::at(line, "the file holds only an error").with_remedy(AS_OBJECT));
            }
            if has_entries || (has_header(&fields) && !has_key) {
                return self.check_answer(&Object::new(fields, line)?, has_entries);
            }
            if has_key || self.format.is_some() {
                return self.add_entry(&Object::new(fields, line)?, Place::Line);
            }
        }
        if is_first && parser.peek().is_none() {
            return flatten(fields, "", self.content);
        }
        Err(match is_plain {
            true => Fault::at(parser.line(), "more follows the object"),
            false => Fault::at(line, "the field \"key\" is missing"),
        })
    }

    /// Checks what an answer of etcdctl has beside its entries.
    fn check_answer(&mut self, answer: &Object, has_entries: bool) -> Result<(), Fault> {
        if let Some(name) = answer.names().find(|name| !ETCDCTL_ANSWER.contains(name)) {
            let cause = format!("the field \"{name}\" is not of `etcdctl get`");
            return Err(Fault::at(answer.line, cause).with_remedy(AS_OBJECT));
        }
        if !has_entries && answer.scalar("count").is_some_and(|count| count != "0") {
            let fault = Fault::at(answer.line, "etcdctl has only counted the keys");
            return Err(fault.with_remedy("run it without --count-only"));
        }
        if answer.scalar("more") == Some("true") && !self.content.is_partial {
            self.content.is_partial = true;
            self.content
                .notes
                .push("the file has only a part of the keys, because of etcdctl's --limit".into());
        }
        Ok(())
    }

    fn add_item(&mut self, parser: &mut JsonParser, place: Place) -> Result<(), Fault> {
        if parser.peek() == Some(b'[') {
            return parser.array(|parser| self.add_item(parser, place));
        }
        match parser.node()? {
            Node { line, kind: Kind::Map(fields) } => {
                self.add_entry(&Object::new(fields, line)?, place)
            }
            Node { line, .. } => {
                Err(Fault::at(line, "an object with a key and a value is expected")
                    .with_remedy(AS_OBJECT))
            }
        }
    }

    fn add_entry(&mut self, object: &Object, place: Place) -> Result<(), Fault> {
        let line = object.line;
        let format = match self.format {
            Some(format) => format,
            None => self.recognise(object, place)?,
        };
        let key = object.bytes("key", format == FileFormat::Etcdctl)?;
        let key = key.ok_or_else(|| Fault::at(line, "the field \"key\" is missing"))?;
        let value = match object.bytes("value", format != FileFormat::Jsonl)? {
            Some(value) => value,
            None if format == FileFormat::Etcdctl => {
                self.counts.valueless += 1;
                Bytes::new()
            }
            None if format == FileFormat::Consul && object.get("value").is_some() => Bytes::new(),
            None => return Err(Fault::at(line, "the value is missing").with_remedy(AS_OBJECT)),
        };
        self.counts.all += 1;
        match format {
            FileFormat::Consul => {
                self.counts.consul += 1;
                self.counts.flagged +=
                    u64::from(object.scalar("flags").is_some_and(|flags| flags != "0"));
            }
            FileFormat::Jsonl => self.watch_for_base64(object),
            _ => {}
        }
        // jq rounds a large id, but not its text.
        let lease = object.scalar("lease_text").or(object.scalar("lease")).map_or(0, lease_id);
        self.content.add(Entry { key, value, lease, line })
    }

    fn recognise(&mut self, object: &Object, place: Place) -> Result<FileFormat, Fault> {
        let is_of_etcdctl = object.has_order(&ETCDCTL_ENTRY)
            && ETCDCTL_ENTRY[..4].iter().all(|name| object.get(name).is_some())
            && object.scalar("lease") != Some("0")
            && object.decoded("key").is_some();
        if place == Place::EtcdctlAnswer {
            return Ok(FileFormat::Etcdctl);
        }
        if is_of_etcdctl {
            self.counts.like_etcdctl += 1;
            // In JSON lines, a word in lower case that decodes to no text may be meant as it stands.
            let is_word = object
                .scalar("key")
                .is_some_and(|key| !key.contains(|c: char| c.is_uppercase() || c == '='));
            let is_text = object.decoded("key").as_deref().is_some_and(is_printable);
            self.counts.encoded += u64::from(is_text || !is_word || place == Place::Array);
            return Ok(FileFormat::Etcdctl);
        }
        // Consul's HTTP API writes this field.
        if object.get("modifyindex").is_some() && object.get("flags").is_some() {
            return Ok(FileFormat::Consul);
        }
        if object.get("mod_revision").is_some() || object.get("value_base64").is_some() {
            return Ok(FileFormat::Jsonl);
        }
        let has_consul_flags = matches!(object.get("flags"), Some(Kind::Literal(flags)) if flags.parse::<u64>().is_ok());
        let format = match place {
            _ if has_consul_flags => self.recognise_flagged(object, place),
            // Consul also takes an array of entries without flags.
            Place::Array if matches!(object.get("value"), Some(Kind::Text(_))) => None,
            _ => Some(FileFormat::Jsonl),
        };
        format.ok_or_else(|| {
            Fault::at(object.line, "the value may be text or base64").with_remedy(TEXT_OR_CONSUL)
        })
    }

    /// Returns whether an entry with a number in `flags` is Consul's or has flags of its own, or
    /// `None` if that is doubtful.
    fn recognise_flagged(&mut self, object: &Object, place: Place) -> Option<FileFormat> {
        match object.get("value") {
            // An empty value is the same in both formats, and only Consul writes null for it.
            Some(Kind::Text(text)) if text.is_empty() && place == Place::Line => {
                return Some(FileFormat::Jsonl);
            }
            Some(Kind::Text(_)) => {}
            _ => return Some(FileFormat::Consul),
        }
        let decoded = object.decoded("value");
        let signs_of_consul = [
            place == Place::Array,
            object.has_order(&CONSUL_ENTRY),
            decoded.as_deref().is_some_and(is_printable),
        ];
        let format = match signs_of_consul.into_iter().filter(|sign| *sign).count() {
            2.. => FileFormat::Consul,
            1 if decoded.is_some() => return self.flagged_format,
            _ => FileFormat::Jsonl,
        };
        (*self.flagged_format.get_or_insert(format) == format).then_some(format)
    }

    /// Counts text that may be etcdctl's base64, after jq has dropped or sorted the other fields.
    fn watch_for_base64(&mut self, object: &Object) {
        // `export` always writes the lease, and etcdctl never writes 0.
        if object.scalar("lease") == Some("0") || object.decoded("value").is_none() {
            return;
        }
        let Some(key) = object.decoded("key") else { return };
        self.counts.decodable += 1;
        let is_padded = object.scalar("key").is_some_and(|key| key.ends_with('='));
        let has_revision = object.get("mod_revision").is_some();
        if is_printable(&key) && (is_padded || has_revision || key.contains(&b'/')) {
            self.first_encoded.get_or_insert(object.line);
        }
    }

    /// Checks what only the whole file shows.
    fn finish(self) -> Result<(), Fault> {
        let Counts { all, decodable, valueless, like_etcdctl, encoded, consul, flagged } =
            self.counts;
        if self.format.is_none() {
            if like_etcdctl > 0 && (like_etcdctl < all || encoded == 0) {
                return Err(Fault::of_file("keys and values may be text or base64")
                    .with_remedy(TEXT_OR_ETCDCTL));
            }
            if let Some(line) = self.first_encoded.filter(|_| decodable == all) {
                return Err(Fault::at(line, "key and value may be text or base64")
                    .with_remedy(TEXT_OR_ETCDCTL));
            }
            if all > 0 && valueless == all {
                let remedy =
                    "run etcdctl without --keys-only, or add --format etcdctl for empty values";
                return Err(Fault::of_file("no key has a value").with_remedy(remedy));
            }
            if consul > 0 {
                self.content.notes.push(
                    "the values are read as Consul's base64; --format jsonl reads them as text"
                        .into(),
                );
            }
        }
        if flagged > 0 {
            let note = format!("{} had Consul's flags, which the import leaves out", keys(flagged));
            self.content.notes.push(note);
        }
        Ok(())
    }
}

fn normalised(name: &str) -> String {
    name.trim().to_lowercase()
}

/// Returns whether there is the header of an answer of etcd among these fields.
fn has_header(fields: &Fields) -> bool {
    fields.iter().any(|(name, node)| match &node.kind {
        Kind::Map(header) if name.eq_ignore_ascii_case("header") => {
            header.iter().any(|(name, _)| matches!(&**name, "cluster_id" | "raft_term"))
        }
        _ => false,
    })
}

fn is_printable(bytes: &[u8]) -> bool {
    str::from_utf8(bytes)
        .is_ok_and(|text| text.chars().all(|c| !c.is_control() || c.is_ascii_whitespace()))
}

/// Object whose names are in lower case.
struct Object {
    fields: Fields,
    line: u64,
}

impl Object {
    fn new(fields: Fields, line: u64) -> Result<Self, Fault> {
        let fields = fields.into_iter().map(|(name, node)| (normalised(&name), node)).collect();
        check_unique(&fields)?;
        Ok(Self { fields, line })
    }

    fn names(&self) -> impl Iterator<Item = &str> {
        self.fields.iter().map(|(name, _)| name.as_str())
    }

    /// Returns whether all fields are among these, and in their order.
    fn has_order(&self, order: &[&str]) -> bool {
        let mut rest = order.iter();
        self.names().all(|name| rest.any(|next| *next == name))
    }

    fn get(&self, name: &str) -> Option<&Kind> {
        self.fields.iter().find(|field| field.0 == name).map(|(_, node)| &node.kind)
    }

    fn scalar(&self, name: &str) -> Option<&str> {
        match self.get(name)? {
            Kind::Literal(text) | Kind::Text(text) => Some(text),
            _ => None,
        }
    }

    /// Returns the content of a field as base64, if it is that.
    fn decoded(&self, name: &str) -> Option<Bytes> {
        json::decode(self.scalar(name)?.as_bytes(), name).ok()
    }

    /// Returns the content of the field `name` or `name_base64`, if there is one.
    fn bytes(&self, name: &str, is_base64: bool) -> Result<Option<Bytes>, Fault> {
        let given = |name: &str| self.get(name).filter(|kind| !matches!(kind, Kind::Null));
        let bytes = match (given(name), given(&format!("{name}_base64"))) {
            (None, None) => return Ok(None),
            (Some(Kind::Text(text)), None) if !is_base64 => Ok(text.clone().into()),
            (Some(Kind::Text(text)), None) | (None, Some(Kind::Text(text))) => {
                json::decode(text.as_bytes(), name)
            }
            (Some(_), Some(_)) => Err(format!("both {name} and {name}_base64 are given")),
            _ => Err(format!("the {name} is not a string in quotes")),
        };
        bytes.map(Some).map_err(|cause| Fault::at(self.line, cause))
    }
}
