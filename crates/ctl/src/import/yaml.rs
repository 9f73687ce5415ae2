//! Reads one mapping of YAML. Scalars stay as they are written: `no` and `010` are text.

use std::collections::{HashMap, HashSet};

use saphyr_parser::{Event, Parser, ScalarStyle, StrInput, Tag};

use super::{
    file::Content,
    text::{Fault, Text, utf8},
    tree::{Fields, Kind, MAX_DEPTH, Node, flatten, is_literal},
};
use crate::json;

/// Maximum bytes that anchors and aliases copy. A few lines of them can stand for gigabytes.
const MAX_COPIED_BYTES: usize = 64 << 20;

/// Returns whether a line can be the first of a YAML file, and not a row of CSV.
pub fn is_beginning(line: &str) -> bool {
    let name = line.split_once(": ").map(|(name, _)| name).or(line.strip_suffix(':'));
    name.is_some_and(|name| !name.contains([',', ';', '\t', '|']))
        || ["---", "%YAML", "- "].iter().any(|mark| line.starts_with(mark))
}

pub fn read(text: &mut Text, content: &mut Content) -> Result<(), Fault> {
    let mut source = String::new();
    while text.peek().is_some() {
        let line = text.line;
        let mut bytes = Vec::new();
        text.append_while(&mut bytes, |byte| byte != b'\n' && byte != b'\r')?;
        // The parser takes a zero byte for the end of the file.
        if bytes.contains(&0) {
            return Err(Fault::at(line, "the text has a zero byte"));
        }
        bytes.extend(text.take());
        source.push_str(&utf8(bytes, line)?);
    }
    let mut loader =
        Loader { parser: Parser::new_from_str(&source), anchors: HashMap::new(), copied_bytes: 0 };
    let mut document = None;
    loop {
        let node = match loader.next_event()? {
            (Event::StreamEnd, _) => break,
            (Event::StreamStart | Event::DocumentStart(_) | Event::DocumentEnd, _) => continue,
            (event, line) => loader.node(event, line, 0)?,
        };
        match node.kind {
            Kind::Null => {}
            _ if document.is_some() => {
                return Err(Fault::at(node.line, "a second document begins"));
            }
            Kind::Map(fields) => document = Some(fields),
            Kind::Text(text) if text.contains(":\u{a0}") => {
                return Err(Fault::at(node.line, "a no-break space follows a colon"));
            }
            _ => return Err(Fault::at(node.line, "a mapping like `name: value` is expected")),
        }
    }
    flatten(document.ok_or_else(|| Fault::of_file("it is empty"))?, "", content)
}

/// Builds nodes from the events of the parser.
struct Loader<'a> {
    parser: Parser<'a, StrInput<'a>>,
    anchors: HashMap<usize, Node>,
    copied_bytes: usize,
}

impl<'a> Loader<'a> {
    fn next_event(&mut self) -> Result<(Event<'a>, u64), Fault> {
        match self.parser.next() {
            Some(Ok((event, span))) => Ok((event, span.start.line() as u64)),
            Some(Err(error)) => Err(Fault::at(
                error.marker().line() as u64,
                format!("the YAML is wrong ({})", error.info()),
            )),
            None => Ok((Event::StreamEnd, 0)),
        }
    }

    /// Reads the node that begins with this event.
    fn node(&mut self, event: Event<'a>, line: u64, depth: usize) -> Result<Node, Fault> {
        if depth > MAX_DEPTH {
            return Err(too_deep(line));
        }
        let (kind, anchor) = match event {
            Event::Scalar(text, style, anchor, tag) => {
                (scalar(text.into_owned(), style, core_tag(tag.as_deref(), line)?, line)?, anchor)
            }
            Event::SequenceStart(anchor, tag) => {
                core_tag(tag.as_deref(), line)?;
                let mut items = Vec::new();
                loop {
                    match self.next_event()? {
                        (Event::SequenceEnd, _) => break (Kind::List(items), anchor),
                        (event, line) => items.push(self.node(event, line, depth + 1)?),
                    }
                }
            }
            Event::MappingStart(anchor, tag) => {
                core_tag(tag.as_deref(), line)?;
                (Kind::Map(self.mapping(depth + 1)?), anchor)
            }
            Event::Alias(anchor) => {
                let node = self.anchors.get(&anchor);
                let node =
                    node.ok_or_else(|| Fault::at(line, "an alias stands inside its anchor"))?;
                return Ok(Node { line, ..copy(node, line, depth, &mut self.copied_bytes)? });
            }
            _ => return Err(Fault::at(line, "a value is expected")),
        };
        let node = Node { line, kind };
        if anchor != 0 {
            self.anchors.insert(anchor, copy(&node, line, depth, &mut self.copied_bytes)?);
        }
        Ok(node)
    }

    /// Reads the fields of a mapping. `<<` merges other mappings, whose fields never replace any.
    fn mapping(&mut self, depth: usize) -> Result<Fields, Fault> {
        let mut fields = Fields::new();
        let mut merged = Vec::new();
        loop {
            let (name, style, line) = match self.next_event()? {
                (Event::MappingEnd, _) => break,
                (Event::Scalar(name, style, ..), line) => (name.into_owned(), style, line),
                (_, line) => return Err(Fault::at(line, "a key is not plain text")),
            };
            let (event, value_line) = self.next_event()?;
            let node = Node { line, ..self.node(event, value_line, depth)? };
            match node.kind {
                _ if name != "<<" || style != ScalarStyle::Plain => fields.push((name, node)),
                Kind::List(items) => merged.extend(items),
                _ => merged.push(node),
            }
        }
        let mut names: HashSet<_> = fields.iter().map(|(name, _)| name.clone()).collect();
        for node in merged {
            let Kind::Map(more) = node.kind else {
                return Err(Fault::at(node.line, "`<<` needs a mapping"));
            };
            fields.extend(more.into_iter().filter(|(name, _)| names.insert(name.clone())));
        }
        Ok(fields)
    }
}

fn too_deep(line: u64) -> Fault {
    Fault::at(line, "the YAML is nested too deeply")
}

/// Returns a copy of a node for a place at this depth, and adds its size to a total.
fn copy(node: &Node, line: u64, depth: usize, copied_bytes: &mut usize) -> Result<Node, Fault> {
    let mut pending = vec![(node, depth)];
    while let Some((node, depth)) = pending.pop() {
        if depth > MAX_DEPTH {
            return Err(too_deep(line));
        }
        *copied_bytes += size_of::<Node>();
        match &node.kind {
            Kind::Null => {}
            Kind::Literal(text) | Kind::Text(text) => *copied_bytes += text.len(),
            Kind::Binary(bytes) => *copied_bytes += bytes.len(),
            Kind::List(items) => pending.extend(items.iter().map(|item| (item, depth + 1))),
            Kind::Map(fields) => {
                *copied_bytes += fields.iter().map(|(name, _)| name.len()).sum::<usize>();
                pending.extend(fields.iter().map(|(_, node)| (node, depth + 1)));
            }
        }
    }
    if *copied_bytes > MAX_COPIED_BYTES {
        return Err(Fault::at(line, "anchors and aliases stand for more than 64 MiB"));
    }
    Ok(node.clone())
}

/// Returns the name of one of YAML's own tags. Any other, such as `!include` or `!vault`, asks for
/// work that only the file's own program can do.
fn core_tag(tag: Option<&Tag>, line: u64) -> Result<Option<&str>, Fault> {
    const KNOWN: [&str; 9] =
        ["str", "int", "float", "bool", "null", "binary", "timestamp", "map", "seq"];
    match tag {
        None => Ok(None),
        Some(tag) if tag.is_yaml_core_schema() && KNOWN.contains(&&*tag.suffix) => {
            Ok(Some(&tag.suffix))
        }
        Some(tag) => Err(Fault::at(line, format!("the tag `{tag}` is unknown"))
            .with_remedy("remove it, or put the value in quotes")),
    }
}

fn scalar(text: String, style: ScalarStyle, tag: Option<&str>, line: u64) -> Result<Kind, Fault> {
    if tag == Some("binary") {
        let base64: String = text.split_whitespace().collect();
        let bytes = json::decode(base64.as_bytes(), "value");
        return bytes.map(Kind::Binary).map_err(|cause| Fault::at(line, cause));
    }
    Ok(match text.as_str() {
        _ if style != ScalarStyle::Plain || tag == Some("str") => Kind::Text(text),
        "" | "~" | "null" | "Null" | "NULL" => Kind::Null,
        word if is_literal(word) => Kind::Literal(text),
        _ => Kind::Text(text),
    })
}
