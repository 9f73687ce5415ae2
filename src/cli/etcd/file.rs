//! Reads etcd's configuration file, in YAML or JSON.

use std::{collections::BTreeMap, fs::File, io::Read as _, rc::Rc};

use saphyr_parser::{Event, Parser, ScalarStyle, StrInput};

use super::{
    flags::{self, CLIENT_ALLOWED_CN, Effect, Flag, ValueKind},
    given::Given,
    values::parse_integer,
};

/// Limits on the file, far beyond any real one.
const MAX_BYTES: u64 = 1 << 20;
const MAX_DEPTH: usize = 16;
const MAX_ANCHORS: usize = 64;

const CLIENT_SECTION: &str = "client-transport-security";
const PEER_SECTION: &str = "peer-transport-security";
const SECTIONS: [&str; 4] = [CLIENT_SECTION, PEER_SECTION, "socket-options", "discovery-config"];

/// Keys of both sections for TLS, with their flags for clients and for peers.
const SECURITY: [(&str, &str, &str); 10] = [
    ("cert-file", "cert-file", "peer-cert-file"),
    ("key-file", "key-file", "peer-key-file"),
    ("client-cert-file", "client-cert-file", "peer-client-cert-file"),
    ("client-key-file", "client-key-file", "peer-client-key-file"),
    ("client-cert-auth", "client-cert-auth", "peer-client-cert-auth"),
    ("trusted-ca-file", "trusted-ca-file", "peer-trusted-ca-file"),
    ("auto-tls", "auto-tls", "peer-auto-tls"),
    ("allowed-cn", "", "peer-cert-allowed-cn"),
    ("allowed-hostname", "client-cert-allowed-hostname", "peer-cert-allowed-hostname"),
    ("skip-client-san-verification", "", "peer-skip-client-san-verification"),
];

/// Flags that are not keys of the file.
const ONLY_FLAGS: [&str; 7] = [
    "config-file",
    "discovery-fallback",
    "discovery-token",
    "discovery-endpoints",
    "version",
    "help",
    "h",
];

const NANOS_PER_MILLI: i128 = 1_000_000;

/// Value in the file.
enum Node {
    Null,
    /// Scalar without quotes, which may be a number or a boolean.
    Plain(String),
    Quoted(String),
    List(Vec<Rc<Node>>),
    Map(BTreeMap<String, Rc<Node>>),
}

impl Node {
    fn text(&self) -> Option<&str> {
        match self {
            Self::Plain(text) | Self::Quoted(text) => Some(text),
            _ => None,
        }
    }
}

/// Builds values from the events of the YAML parser.
struct Loader<'a> {
    events: Parser<'a, StrInput<'a>>,
    anchors: BTreeMap<usize, Rc<Node>>,
}

impl Loader<'_> {
    /// Returns the next value, or `None` at the end of a list, a map or the document.
    fn node(&mut self, depth: usize) -> Result<Option<Rc<Node>>, String> {
        if depth > MAX_DEPTH || self.anchors.len() > MAX_ANCHORS {
            return Err(format!("it has more than {MAX_DEPTH} levels or {MAX_ANCHORS} anchors"));
        }
        let Some(event) = self.events.next() else { return Ok(None) };
        let (node, anchor) = match event.map_err(|error| error.to_string())?.0 {
            Event::StreamStart | Event::DocumentStart(_) => return self.node(depth),
            Event::Alias(anchor) => {
                let node = self.anchors.get(&anchor).ok_or("an anchor contains itself")?;
                return Ok(Some(Rc::clone(node)));
            }
            Event::Scalar(text, ScalarStyle::Plain, anchor, _) => match &*text {
                "" | "~" | "null" | "Null" | "NULL" => (Node::Null, anchor),
                _ => (Node::Plain(text.into_owned()), anchor),
            },
            Event::Scalar(text, _, anchor, Some(tag)) if tag.suffix != "str" => {
                (Node::Plain(text.into_owned()), anchor)
            }
            Event::Scalar(text, _, anchor, _) => (Node::Quoted(text.into_owned()), anchor),
            Event::SequenceStart(anchor, _) => (Node::List(self.children(depth)?), anchor),
            Event::MappingStart(anchor, _) => (map(&self.children(depth)?)?, anchor),
            _ => return Ok(None),
        };
        let node = Rc::new(node);
        if anchor != 0 {
            self.anchors.insert(anchor, Rc::clone(&node));
        }
        Ok(Some(node))
    }

    fn children(&mut self, depth: usize) -> Result<Vec<Rc<Node>>, String> {
        std::iter::from_fn(|| self.node(depth + 1).transpose()).collect()
    }
}

/// Returns the map of alternating keys and values. As in Go, the case of a key does not matter.
fn map(children: &[Rc<Node>]) -> Result<Node, String> {
    let mut entries = BTreeMap::new();
    for [key, value] in children.as_chunks::<2>().0 {
        entries.insert(key.text().unwrap_or_default().to_ascii_lowercase(), Rc::clone(value));
    }
    if let Some(merged) = entries.remove("<<") {
        let sources = match &*merged {
            Node::List(sources) => sources.as_slice(),
            _ => std::slice::from_ref(&merged),
        };
        // The map's own entries win, then those of earlier sources.
        for source in sources {
            let Node::Map(source) = &**source else { return Err("`<<` must name maps".into()) };
            entries = source.clone().into_iter().chain(entries).collect();
        }
    }
    Ok(Node::Map(entries))
}

/// Returns the settings in a file, or the reason why it cannot be used.
pub(super) fn read(path: &str) -> Result<Given, String> {
    let mut bytes = Vec::new();
    let size = File::open(path).and_then(|file| file.take(MAX_BYTES + 1).read_to_end(&mut bytes));
    if size.map_err(|error| error.to_string())? as u64 > MAX_BYTES {
        return Err("it is larger than 1 MiB".to_owned());
    }
    parse(&decode(bytes).ok_or("it is neither UTF-8 nor UTF-16")?)
}

/// Decodes UTF-8, or UTF-16 with a byte order mark, which PowerShell writes.
fn decode(bytes: Vec<u8>) -> Option<String> {
    let unit = match bytes.first_chunk() {
        Some([0xff, 0xfe]) => u16::from_le_bytes,
        Some([0xfe, 0xff]) => u16::from_be_bytes,
        _ => return String::from_utf8(bytes).ok(),
    };
    char::decode_utf16(bytes.as_chunks().0.iter().copied().map(unit)).map(Result::ok).collect()
}

pub(super) fn parse(text: &str) -> Result<Given, String> {
    let events = Parser::new_from_str(text.trim_start_matches('\u{feff}'));
    let root = Loader { events, anchors: BTreeMap::new() }.node(0)?;
    let mut given = Given::default();
    for (key, node) in entries("the file", root.as_deref().unwrap_or(&Node::Null))? {
        if SECTIONS.contains(&key) {
            for (inner, node) in entries(key, node)? {
                set(&mut given, flag_in(key, inner), &format!("{key}.{inner}"), node)?;
            }
        } else if SECURITY.iter().any(|names| key == names.1 || key == names.2) {
            // etcd ignores these too, but in silence, which leaves a port open unnoticed.
            given
                .warnings
                .push(format!("{key} is ignored outside of {CLIENT_SECTION} and {PEER_SECTION}"));
        } else if !ONLY_FLAGS.contains(&key) {
            set(&mut given, flags::find(key), key, node)?;
        }
    }
    Ok(given)
}

fn entries<'a>(name: &str, node: &'a Node) -> Result<Vec<(&'a str, &'a Node)>, String> {
    match node {
        Node::Null => Ok(Vec::new()),
        Node::Map(map) => Ok(map.iter().map(|(key, node)| (key.as_str(), &**node)).collect()),
        _ => Err(format!("{name} must consist of `key: value` entries")),
    }
}

/// Returns the flag for a key of a section.
fn flag_in(section: &str, key: &str) -> Option<&'static Flag> {
    let names = SECURITY.iter().find(|names| names.0 == key);
    match section {
        CLIENT_SECTION if key == "allowed-cn" => Some(&CLIENT_ALLOWED_CN),
        CLIENT_SECTION => flags::find(names?.1),
        PEER_SECTION => flags::find(names?.2),
        "socket-options" => flags::find(&format!("socket-{key}")),
        _ => flags::find(&format!("discovery-{}", key.trim_start_matches("discovery-"))),
    }
}

/// Stores the value of a key, if it has one. Ignores unknown keys, as etcd does.
fn set(given: &mut Given, flag: Option<&Flag>, key: &str, node: &Node) -> Result<(), String> {
    let Some(flag) = flag.filter(|_| !matches!(node, Node::Null)) else { return Ok(()) };
    let stored = flag_value(flag, node).and_then(|value| {
        // Files that programs write have the zero value for every setting that they leave open.
        let is_unset = match flag.name {
            "auth-token" | "initial-cluster" => false,
            "self-signed-cert-validity" => value == "0",
            _ => value.is_empty(),
        };
        if is_unset {
            Ok(())
        } else {
            given.parse(flag, &value).map_err(|why| format!("is invalid: {why}"))
        }
    });
    match stored {
        // Some of these are no keys of etcd's file, so that it starts with any value.
        Err(why) if flag.effect == Effect::Ignored => {
            given.warnings.push(format!("{key} {why}, but has no effect in metastore"));
            Ok(())
        }
        stored => stored.map_err(|why| format!("{key} {why}")),
    }
}

/// Returns a value as the command line has it, or the reason why it has the wrong type.
fn flag_value(flag: &Flag, node: &Node) -> Result<String, String> {
    let plain = node.text().filter(|_| matches!(node, Node::Plain(_)));
    let number = plain.and_then(whole_number);
    let (value, expected) = match (flag.kind, node, number) {
        (ValueKind::Switch, ..) => {
            (plain.and_then(switch).map(|it| it.to_string()), "true or false")
        }
        (ValueKind::Number | ValueKind::Signed, ..) => {
            (number.map(|it| it.to_string()), "a number")
        }
        (ValueKind::Duration, ..) => {
            (number.map(|it| format!("{it}ns")), "a number of nanoseconds")
        }
        // Less than a millisecond was meant in another unit.
        (ValueKind::OwnDuration, _, Some(nanos)) => (
            (nanos % NANOS_PER_MILLI == 0).then(|| format!("{}ms", nanos / NANOS_PER_MILLI)),
            "a duration such as 5s, or whole milliseconds in nanoseconds",
        ),
        (ValueKind::List, Node::List(items), _) => {
            let items = items.iter().filter(|item| !matches!(***item, Node::Null));
            let items: Option<Vec<_>> = items.map(|item| item.text()).collect();
            (items.map(|items| items.join(",")), "a list of strings")
        }
        (_, _, Some(number)) if flag.effect == Effect::Own || flag.name.ends_with("-retention") => {
            (Some(number.to_string()), "")
        }
        _ => (node.text().map(str::to_owned), "a string"),
    };
    value.ok_or_else(|| format!("must be {expected}"))
}

/// Parses a whole number, also one that is written as a float: Helm writes `8.589934592e+09`.
fn whole_number(text: &str) -> Option<i128> {
    parse_integer(text).or_else(|| {
        let float: f64 = text.replace('_', "").parse().ok()?;
        // The fraction of an infinity is not a number. The cast saturates.
        (float.fract() == 0.0).then_some(float as i128)
    })
}

/// Parses a boolean of YAML 1.1, the version that etcd reads.
fn switch(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "yes" | "y" | "on" => Some(true),
        "false" | "no" | "n" | "off" => Some(false),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn yaml_and_json_mean_the_same(name in "[!-&(-~é]{1,12}", count: u64, is_on: bool) {
            let yaml = format!(
                "\u{feff}name: '{name}' # x\r\nmax-wals: {count}\r\n\
                 {PEER_SECTION}:\r\n  auto-tls: {is_on}\r\n"
            );
            let json = json!({"name": name, "max-wals": count, PEER_SECTION: {"auto-tls": is_on}});
            let given = parse(&yaml).expect("YAML");
            prop_assert_eq!((given.value("name"), given.is_on("peer-auto-tls")), (&*name, is_on));
            prop_assert_eq!(parse(&json.to_string()), Ok(given));
        }

        #[test]
        fn a_whole_number_may_be_written_as_a_float(quota in 0..1_u64 << 53) {
            let given = parse(&format!("quota-backend-bytes: {:e}", quota as f64)).expect("YAML");
            prop_assert_eq!(given.number("quota-backend-bytes"), quota);
        }

        #[test]
        fn utf16_is_decoded_in_both_orders(text in "\u{feff}\\PC{0,8}") {
            for bytes in [u16::to_le_bytes, u16::to_be_bytes] {
                let decoded = decode(text.encode_utf16().flat_map(bytes).collect());
                prop_assert_eq!(decoded.as_ref(), Some(&text));
            }
        }

        #[test]
        fn no_file_causes_a_panic(text in "(name|<<|: |- |&a |\\*a|[\n ,'\"\\[\\]{}é1]){0,24}") {
            let _read = parse(&text);
        }
    }
}
