//! Files of every format, as programs write them and as people save them.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use proptest::{collection::vec, prelude::*, sample::select};
use serde_json::json;

use super::*;

fn entries(name: &str, file: &[u8], format: Option<FileFormat>) -> Result<Vec<Entry>> {
    let mut spool = Content::new(Bytes::new(), None).read(file, name, format)?.entries;
    Ok(std::iter::from_fn(|| spool.pop_front().unwrap()).collect())
}

fn pairs(file: &[u8]) -> Result<Vec<(Bytes, Bytes)>> {
    Ok(entries("-", file, None)?.into_iter().map(|entry| (entry.key, entry.value)).collect())
}

/// Returns the entries of a file as `key=value`, with bars between them.
fn listed(name: &str, file: &str, format: Option<FileFormat>) -> String {
    let entries = entries(name, file.as_bytes(), format).expect(file);
    let text = |entry: &Entry| format!("{}={}", shown(&entry.key), shown(&entry.value));
    entries.iter().map(text).collect::<Vec<_>>().join("|")
}

#[test]
fn files_are_read_as_people_save_them() {
    let kvs = [
        r#"{"key":"w6Q=","create_revision":2,"mod_revision":2,"version":1,"value":"MQ=="}"#,
        r#"{"key":"Yg==","create_revision":3,"mod_revision":3,"version":1}"#,
    ];
    for text in [
        "key,value\nä,1\nb,",
        "\"Key\";\"VALUE\";note\r\nä;1;x\r\n;;\r\n\r\nb;;\r\n",
        "sep=;\n\"Settings\" of May\n\nvalue;key\n1;ä\nvalue;key\n;b\n",
        "key\tvalue\rä\t1\rb\t\r",
        "key, value\nä, 1\nb, \n",
        "key | value | note\nä   | 1     | x\nb   |       |\n",
        "key,value_base64\nä,MQ==\nb,\n",
        "{\"key\":\"ä\",\"value\":\"1\"}\r\n\r\n{\n\"key_base64\":\"Yg==\",\"value\":\"\"}",
        r#"[{"key":"ä","flags":0,"value":"MQ=="},{"Key":"b","Flags":0,"Value":null}]"#,
        r#"{"key":"ä","flags":0,"value":"MQ=="} {"key":"b","flags":0,"value":""}"#,
        &format!(r#"{{"header":{{"cluster_id":1}},"kvs":[{}],"count":2}}"#, kvs.join(",")),
        &format!("[{}]", kvs.join(",")),
        &kvs.join("\n"),
        "{\r\n\t\"ä\": 1,\r\n\t\"b\": null\r\n}\r\n",
        "# settings\r\nexport ä = '1' # one\r\n\r\nb=\r\n",
        "# settings\r\n---\r\nä: 1 # one\r\nb:\r\n",
        "ä: \"1\"\rb: ''\r",
    ] {
        let marked = format!("\u{feff}{text}");
        let little: Vec<_> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big: Vec<_> = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
        for file in [text.as_bytes(), marked.as_bytes(), &little, &big] {
            let expected = [("ä".into(), "1".into()), ("b".into(), "".into())];
            assert_eq!(pairs(file).expect(text), expected, "{text}");
        }
    }
}

#[test]
fn values_stay_as_they_were_meant() {
    for (file, expected) in [
        ("key ,value\na, 1 \n", "a= 1 "),
        ("key,value \na, 1 \n", "a= 1 "),
        ("key, value\na,\" 1 \"\n", "a= 1 "),
        ("key,value\na,{\"b\":5}\n", "a={\"b\":5}"),
        (r#"{"key":"a","value":"blue","flags":3}"#, "a=blue"),
        (r#"{"key":"a","flags":["x"],"value":"MQ=="}"#, "a=MQ=="),
        (
            r#"{"key":"a","flags":1,"value":"on"} {"key":"b","flags":1,"value":"true"}"#,
            "a=on|b=true",
        ),
        (r#"[{"key":"a","flags":0,"value":"/w=="}]"#, r"a=\xff"),
        (r#"{"key":"city","value":"Rome"}"#, "city=Rome"),
        (r#"{"key":"YQ==","value":"MQ==","mod_revision":2,"lease":0}"#, "YQ===MQ=="),
        (r#"{"header":{"cluster_id":1,"revision":1}}"#, ""),
        (
            r#"{"v":1.10,"id":18446744073709551617,"on":true}"#,
            "v=1.10|id=18446744073709551617|on=true",
        ),
        (
            r#"{"db":{"key":"k","hosts":["a", 1.0, {"b":null}]}}"#,
            r#"db/key=k|db/hosts=["a",1.0,{"b":null}]"#,
        ),
        ("A=#fff\nB=x#y # z\nC= # z\nD=$A b=c", "A=#fff|B=x#y|C=|D=$A b=c"),
        ("A=\"x\\n\\\"\\d\"\r\nB='x\\n\r\ny'", r#"A=x\n"\\d|B=x\\n\ny"#),
        ("host: db\nseed: |\n  key,value\n  a,1\n", r"host=db|seed=key,value\na,1\n"),
        ("# id,key,value\nhost: db\n", "host=db"),
        ("A=\"x\nkey,value\na,1\"\n", r"A=x\nkey,value\na,1"),
        ("# id,key,value\nL=a,b,c\n", "L=a,b,c"),
        ("Saved: May 3, 2026\nkey,value\na,1\n", "a=1"),
        ("#,key,value\n1,a,b: c\n", "a=b: c"),
        ("key,value\na,1\n\u{feff}Key,Value\n\u{feff}b,2\n", "a=1|b=2"),
        ("| key | value |\n|---|:--|\n| a | 1 |\n", "a=1"),
        ("COLUMNS=id,key,value\n", "COLUMNS=id,key,value"),
        (
            "a: no\nb: 010\nc: 1.10\nd: 'null'\ne: ~\nf: |\n  x\n",
            r"a=no|b=010|c=1.10|d=null|e=|f=x\n",
        ),
        ("a: [x, 1, '1']\nb: !!binary /w==\n", r#"a=["x",1,"1"]|b=\xff"#),
        ("a: &a {x: 1, y: 2}\nb:\n  <<: *a\n  y: 3\n", "a/x=1|a/y=2|b/y=3|b/x=1"),
    ] {
        assert_eq!(listed("-", file, None), expected, "{file}");
    }
}

#[test]
fn the_name_or_the_option_settles_the_format() {
    assert_eq!(listed("a.YML", "a: |\n  key,value\n", None), r"a=key,value\n");
    assert_eq!(listed("a.env", "# id,key,value\nL=a,b,c", None), "L=a,b,c");
    assert_eq!(listed("a.yaml", "{a: 1}", None), "a=1");
    let file = r#"{"key":"YQ==","value":"MQ=="}"#;
    for (format, expected) in [
        (FileFormat::Jsonl, "YQ===MQ=="),
        (FileFormat::Consul, "YQ===1"),
        (FileFormat::Etcdctl, "a=1"),
        (FileFormat::Object, "key=YQ==|value=MQ=="),
    ] {
        assert_eq!(listed("-", file, Some(format)), expected);
    }
}

#[test]
fn leases_are_noticed_in_every_spelling() {
    for (lease, is_leased) in [
        ("7", true),
        ("\"7\"", true),
        ("7.587e+18", true),
        ("\"694d7a\"", true),
        ("0", false),
        ("\"0\"", false),
        ("null", false),
        ("\"monthly\"", false),
    ] {
        let line = format!(r#"{{"key":"a","value":"1","lease":{lease}}}"#);
        for file in [line, format!("key,value,lease\na,1,{lease}")] {
            let entries = entries("-", file.as_bytes(), None).unwrap();
            assert_eq!(entries[0].lease != 0, is_leased, "{file}");
        }
    }
}

#[test]
fn doubtful_files_are_refused_with_the_line() {
    let aliases = (1..12).map(|n| format!("a{n}: &a{n} [{}]\n", format!("*a{},", n - 1).repeat(9)));
    let bomb = format!("a0: &a0 {}\n{}", "x".repeat(10_000), aliases.collect::<String>());
    let deep = format!("{{\"a\":{}", "[".repeat(1000));
    for (file, cause) in [
        (&b"a,1\n"[..], "header"),
        (b"key,value\r\na,1\r\n\r\na,2\r\n", "second time at line 4"),
        (b"\n", "empty"),
        (b"a,1\nkey,value\nm,3\n", "above the header at line 1"),
        (b"key,value\na,1\nvalue,key\n2,b\n", "other columns at line 3"),
        (b"key,value\n# one, two\n", "no comments"),
        (b"A=\"pa\"#ss\"\n", "text follows a closing quote"),
        (br#"{"error":{"code":"key_not_found"}}"#, "only an error"),
        (
            br#"{"key":"name","create_revision":2,"mod_revision":2,"version":1,"value":"blue"}"#,
            "text or base64",
        ),
        (
            br#"{"key":"YQ==","create_revision":2,"mod_revision":2,"version":1,"value":"MQ=="}
            {"key":"a-b","create_revision":2,"mod_revision":2,"version":1,"value":"1"}"#,
            "text or base64",
        ),
        (b"key,value\na,1,5\n", "more fields than the header at line 2"),
        (b"key,value\na\n", "the value is missing at line 2"),
        (b"key,value\na,\"1\nb,2\n", "quote is not closed at line 2"),
        (b"key,value\na,\"1\nb,\"2\"\n", "quote is not closed at line 2"),
        (
            br#"key,value
k,"{"a":"b"}""#,
            "text follows a closing quote at line 2",
        ),
        (b"key, value\na,  1\n", "to the layout at line 2"),
        (b"key,value\na,\xe4\n", "not UTF-8 at line 2"),
        (b"key,value\na ,1\n", "white space"),
        (b"\n{\"key\":\"a\",\"value\":1}", "not a string in quotes at line 2"),
        (b"{\"key\":\"a\"}", "the value is missing"),
        (b"{\"key\":\"a\",\"value\":\"", "quote is not closed at line 1"),
        (b"[{\"key\":\"a\",\"value\":\"true\"}]", "text or base64"),
        (br#"{"key":"a","flags":0,"value":"true"}"#, "text or base64"),
        (br#"{"key":"a","value":"MQ==","flags":0}"#, "text or base64"),
        (br#"{"key":"YXBwL2E=","value":"MQ=="}"#, "text or base64"),
        (br#"{"header":{"cluster_id":1},"kvs":[{"key":"YQ=="}]}"#, "no key has a value"),
        (br#"{"header":{"cluster_id":1},"count":3}"#, "only counted"),
        (br#"{"Header":{"cluster_id":1},"Events":[]}"#, "not of `etcdctl get`"),
        (b"{\"name\":\"a\"}\n{\"name\":\"b\"}", "\"key\" is missing at line 1"),
        (b"{\"a\":{\"b\":1},\n\"a\":{\"c\":1}}", "comes twice at line 2"),
        (b"{\"a\":{\"b\":1},\n\"a/b\":2}", "second time at line 2"),
        (b"{\"a\":1,\n}", "comma behind the last item at line 1"),
        (b"{\n// a\n}", "comment at line 2"),
        (b"# a\n{\"key\": \"a\", \"value\": \"1\"}", "begins with a comment"),
        (b"```\nkey,value\na,1\n```", "code fence"),
        ("---\na:\u{a0}1".as_bytes(), "no-break space"),
        (deep.as_bytes(), "too deeply"),
        (b"A=1\nB\n", "NAME=value is expected at line 2"),
        (b"A=\"1\nB=\"2\"\n", "quote is not closed at line 1"),
        (b"a: 1\n---\nb: 2\n", "second document begins at line 3"),
        (b"a: 1\nb: !vault x\n", "`!vault` is unknown at line 2"),
        (b"a: 1\n b: 2\n", "at line 2"),
        (b"a: 1\n\0b: 2\n", "zero byte at line 2"),
        (b"- a\n", "mapping"),
        (bomb.as_bytes(), "aliases"),
        (b"\xff\xfeA\0=\x001", "UTF-16"),
    ] {
        let error = pairs(file).expect_err(cause);
        assert!(error.says(cause), "{cause}: {error}");
    }
}

#[test]
fn utf16_is_decoded_across_its_chunks() {
    let value = "😀".repeat(3000);
    let file: Vec<_> = format!("AB={value}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    assert_eq!(pairs(&file).unwrap(), [("AB".into(), value.into())]);
}

/// Pieces from which broken files of every format are made.
const PIECES: &[&str] = &[
    "{",
    "}",
    "[",
    "]",
    "\"",
    "'",
    ":",
    ": ",
    ",",
    "=",
    "\\",
    "\n",
    "\r",
    " ",
    "#",
    "- ",
    "&a ",
    "*a",
    "<<",
    "1",
    "ä",
    "key",
    "value",
    "\"key\"",
    "\"kvs\"",
    "key,value\n",
];

proptest! {
    #![proptest_config(crate::seeded())]

    #[test]
    fn exported_bytes_come_back(key in vec(any::<u8>(), 1..9), value: Vec<u8>, lease: i64) {
        let kv = KeyValue { key: key.into(), value: value.into(), lease, ..KeyValue::default() };
        let line = crate::json::pair(&kv).to_string();
        let expected = Entry { key: kv.key, value: kv.value, lease, line: 1 };
        prop_assert_eq!(entries("-", line.as_bytes(), None).unwrap(), [expected]);
    }

    #[test]
    fn bytes_of_etcdctl_come_back(key in vec(any::<u8>(), 1..9), value: Vec<u8>) {
        let file = format!(
            r#"[{{"key":"{}","create_revision":2,"mod_revision":2,"version":1,"value":"{}"}}]"#,
            STANDARD.encode(&key),
            STANDARD.encode(&value),
        );
        prop_assert_eq!(pairs(file.as_bytes()).unwrap(), [(key.into(), value.into())]);
    }

    #[test]
    fn quoted_values_come_back(value in "[a,;:#$='\"\\\\ \t\r\nä]*") {
        let escaped = json!(value);
        for file in [
            format!("key,value\nk,\"{}\"\n", value.replace('"', "\"\"")),
            format!("key, value\nk,\"{}\"\n", value.replace('"', "\"\"")),
            format!("k={escaped}\n"),
            format!("k: {escaped}\n"),
            format!("{{\"k\":{escaped}}}"),
        ] {
            let expected = [("k".into(), value.clone().into())];
            prop_assert_eq!(pairs(file.as_bytes()).unwrap(), expected, "{}", file);
        }
    }

    #[test]
    fn json_is_accepted_only_if_serde_accepts_it(pieces in vec(select(PIECES), 0..6)) {
        let file = format!("{{\"k\":[{}]}}", pieces.concat());
        let is_json = serde_json::from_str::<serde_json::Value>(&file).is_ok();
        prop_assert_eq!(pairs(file.as_bytes()).is_ok(), is_json, "{}", file);
    }

    #[test]
    fn broken_files_are_read_or_refused(pieces in vec(select(PIECES), 0..16)) {
        let formats = <FileFormat as clap::ValueEnum>::value_variants().iter().copied();
        for format in formats.map(Some).chain([None]) {
            match entries("-", pieces.concat().as_bytes(), format) {
                Ok(entries) => prop_assert!(entries.iter().all(|entry| !entry.key.is_empty())),
                Err(error) => prop_assert!(error.remedy.starts_with("nothing was written")),
            }
        }
    }
}
