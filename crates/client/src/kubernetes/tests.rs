//! The fixtures are values that a real API server has stored, and its JSON of the same objects.

use std::{fs, path::Path};

use proptest::prelude::*;
use serde_json::json;

use super::*;

fn fixture(name: &str) -> Vec<u8> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/clients/kubernetes");
    fs::read(dir.join(name)).unwrap()
}

/// Returns a field with a length.
fn field(number: u8, content: &[u8]) -> Vec<u8> {
    let mut encoded = vec![number << 3 | 2];
    prost::encode_length_delimiter(content.len(), &mut encoded).unwrap();
    [&encoded, content].concat()
}

fn stored(api_version: &str, kind: &str, object: &[u8]) -> Vec<u8> {
    let type_meta = [field(1, api_version.as_bytes()), field(2, kind.as_bytes())].concat();
    [protobuf::MAGIC, &field(1, &type_meta), &field(2, object)].concat()
}

#[test]
fn an_object_has_the_fields_that_the_api_server_sends() {
    for kind in ["deployment", "lease", "service"] {
        let decoded = Object::decode(&fixture(&format!("{kind}.bin")), Secrets::Masked).unwrap();
        let sent: Value = serde_json::from_slice(&fixture(&format!("{kind}.json"))).unwrap();
        assert_eq!(decoded.title().to_lowercase(), format!("{kind} default/web"));
        assert_eq!(decoded.into_json(), sent);
    }
}

#[test]
fn a_secret_is_masked_in_both_encodings_and_in_its_annotation() {
    for name in ["secret.bin", "secret.json"] {
        let masked = Object::decode(&fixture(name), Secrets::Masked).unwrap().to_yaml();
        assert!(masked.contains("\n  password: (7 bytes hidden)\n"), "{masked}");
        assert!(!masked.contains("hunter2") && !masked.contains("aHVudGVyMg"), "{masked}");
        let shown = Object::decode(&fixture(name), Secrets::Shown).unwrap().into_json();
        assert_eq!(shown["stringData"], json!({"password": "hunter2"}));
        assert_eq!(shown["data"], json!({"seed": "/wA="}));
    }
}

#[test]
fn an_unknown_kind_has_its_metadata_and_numbered_fields() {
    let spec = [field(1, b"a"), field(1, b"b"), field(3, b"\xff")].concat();
    let object = [field(1, &field(1, b"one")), field(2, &spec)].concat();
    let decoded = Object::decode(&stored("x/v9", "Novel", &object), Secrets::Masked).unwrap();
    assert_eq!(decoded.title(), "Novel one");
    assert_eq!(decoded.into_json()["field2"], json!({"field1": ["a", "b"], "field3": "/w=="}));
}

#[test]
fn other_values_and_huge_objects_are_not_decoded() {
    let many = stored("v1", "Pod", &field(2, &field(2, b"").repeat(MAX_FIELDS)));
    let cut = &fixture("deployment.bin")[..200];
    for value in [b"k8s:enc:aescbc:v1:key:", &b"k8s\0"[..], br#"{"kind":"Pod"}"#, &many, cut] {
        assert_eq!(Object::decode(value, Secrets::Masked), None);
    }
    let deep = (0..5_000).fold(Vec::new(), |inner, _| field(9, &inner));
    let cut_off = Object::decode(&stored("v1", "Pod", &deep), Secrets::Masked).unwrap();
    assert!(cut_off.to_yaml().lines().count() < 40);
}

#[test]
fn yaml_keeps_types_and_commands_no_terminal() {
    let value = json!({
        "a": [{"b": "no", "c": [[1], "1"]}, {}], "d": "one\n\n two\n", "e\u{1b}": "x: \u{202e}\n",
    });
    let expected = "a:\n- b: \"no\"\n  c:\n  - - 1\n  - \"1\"\n- {}\nd: |\n  one\n\n   two\n\
        \"e\\u001b\": \"x: \\u202e\\n\"\n";
    assert_eq!(yaml::write(&value), expected);
}

proptest! {
    #![proptest_config(crate::seeded())]

    #[test]
    fn a_damaged_object_stays_text(changes: [(prop::sample::Index, u8); 3]) {
        let mut value = fixture("deployment.bin");
        for (at, byte) in changes {
            *at.get_mut(&mut value) = byte;
        }
        let yaml = Object::decode(&value, Secrets::Masked).map(|it| it.to_yaml());
        prop_assert!(yaml.unwrap_or_default().lines().all(is_harmless));
    }
}

fn is_harmless(line: &str) -> bool {
    crate::text::harmless(line) == line
}
