//! Tests the requests and the lines of watches over HTTP.

use std::sync::Arc;

use super::*;
use crate::proto::Change;

fn request(query: &str, headers: &[(HeaderName, &str)]) -> Result<Request, &'static str> {
    let mut options = Options::parse(Some(query)).expect("well-formed");
    assert_eq!(options.flag("watch"), Ok(true));
    let value = |value: &str| HeaderValue::from_str(value).expect("header text");
    let headers = headers.iter().map(|(name, text)| (name.clone(), value(text))).collect();
    Request::parse("a/".into(), options, &headers).map_err(|refusal| refusal.code())
}

#[test]
fn a_watch_covers_one_key_by_default() {
    let one = request("watch", &[]).expect("well-formed");
    assert_eq!((&one.spec.key[..], &one.spec.range_end[..]), (&b"a/"[..], &b""[..]));
    assert_eq!((one.spec.start_revision, one.spec.prev_kv), (0, false));
    assert_eq!(one.form, Form::JsonLines);
    let all = request("watch&prefix&prev&revision=7", &[]).expect("well-formed");
    assert_eq!((&all.spec.key[..], &all.spec.range_end[..]), (&b"a/"[..], &b"a0"[..]));
    assert_eq!((all.spec.start_revision, all.spec.prev_kv), (7, true));
    for (query, code) in [
        ("watch&revision=0", "invalid_option"),
        ("watch&revision=-1", "invalid_option"),
        ("watch&prefix=a", "invalid_option"),
        ("watch&list", "unknown_option"),
        ("watch&limit=1", "unknown_option"),
    ] {
        assert_eq!(request(query, &[]), Err(code), "{query}");
    }
}

#[test]
fn the_last_event_id_overrides_the_revision_option() {
    let start = |id: &str| {
        let request = request("watch&revision=5", &[(LAST_EVENT_ID, id)])?;
        Ok(request.spec.start_revision)
    };
    assert_eq!(start("41"), Ok(42));
    assert_eq!(start("0"), Ok(1));
    assert_eq!(start(""), Ok(5));
    for id in ["x", "-2", "1.5", "9223372036854775807", "9223372036854775808"] {
        assert_eq!(start(id), Err("invalid_event_id"), "{id}");
    }
}

#[test]
fn the_accept_header_selects_server_sent_events() {
    for (accept, form) in [
        ("text/event-stream", Form::ServerSentEvents),
        ("application/json, Text/Event-Stream;q=0.9", Form::ServerSentEvents),
        ("*/*", Form::JsonLines),
        ("text/event-streams", Form::JsonLines),
    ] {
        assert_eq!(request("watch", &[(ACCEPT, accept)]).expect(accept).form, form, "{accept}");
    }
}

fn state(value: &'static [u8], mod_revision: u64) -> KeyRecord {
    let value = value.into();
    KeyRecord { create_revision: 2, mod_revision, version: 1, value, ..KeyRecord::default() }
}

fn events() -> Vec<Arc<Event>> {
    let put = Change {
        key: "a".into(),
        record: Some(state(b"1", 4)),
        previous: Some(state(b"\xff", 3)),
        ..Change::default()
    };
    let delete = Change { key: "b".into(), previous: Some(state(b"0", 2)), ..Change::default() };
    let later = Change { key: "a".into(), previous: Some(state(b"1", 4)), ..Change::default() };
    [(4, put), (4, delete), (5, later)]
        .map(|(revision, change)| Arc::new(Event::new(revision, change)))
        .into()
}

/// Returns all pieces that are written for these events.
fn written(writer: Writer, events: Vec<Arc<Event>>, compacted: u64) -> Bytes {
    let events = Arc::new(events.into_iter().collect());
    let mut telling = EventCursor { events, stamps: Vec::new(), compacted, next: 0 };
    let mut pieces = Vec::new();
    while telling.next < telling.events.len() {
        pieces.push(writer.events(&mut telling));
    }
    assert!(pieces.iter().all(|piece| piece.len() < 2 * PIECE_BYTES));
    pieces.concat().into()
}

#[test]
fn a_large_revision_is_written_in_pieces() {
    let deletion = |n: u32| {
        let key = format!("a/{n:08}").into();
        Arc::new(Event::new(4, Change { key, ..Change::default() }))
    };
    for (form, start) in [(Form::JsonLines, "{"), (Form::ServerSentEvents, "id: 4\ndata: {")] {
        let writer = Writer { form, prev: false };
        let bytes = written(writer, (0..10_000).map(deletion).collect(), 0);
        assert!(bytes.len() > 5 * PIECE_BYTES);
        let line = text(&bytes).strip_prefix(start).expect("one line").trim_end();
        let line: serde_json::Value = serde_json::from_str(&format!("{{{line}")).expect("JSON");
        let events = line["events"].as_array().expect("events");
        assert_eq!((events.len(), &events[9_999]["key"]), (10_000, &"a/00009999".into()));
    }
}

fn text(bytes: &Bytes) -> &str {
    std::str::from_utf8(bytes).expect("JSON is UTF-8")
}

#[test]
fn a_line_is_one_revision() {
    let writer = Writer { form: Form::JsonLines, prev: false };
    assert_eq!(
        text(&written(writer, events(), 0)),
        "{\"revision\":4,\"events\":[{\"type\":\"put\",\"key\":\"a\",\"value\":\"1\",\
         \"create_revision\":2,\"mod_revision\":4,\"version\":1,\"lease\":0},\
         {\"type\":\"delete\",\"key\":\"b\",\"mod_revision\":4}]}\n\
         {\"revision\":5,\"events\":[{\"type\":\"delete\",\"key\":\"a\",\"mod_revision\":5}]}\n"
    );
    assert_eq!(text(&writer.progress(7)), "{\"revision\":7,\"events\":[]}\n");
    let end = writer.end(&Refused::Compacted.into());
    assert!(text(&end).starts_with("{\"error\":{\"code\":\"compacted\","), "{end:?}");
}

#[test]
fn an_event_is_one_revision_with_its_id() {
    let writer = Writer { form: Form::ServerSentEvents, prev: false };
    let written = written(writer, events(), 0);
    let all: Vec<&str> = text(&written).split("\n\n").collect();
    assert!(all[0].starts_with("id: 4\ndata: {\"revision\":4,"), "{all:?}");
    assert!(all[1].starts_with("id: 5\ndata: {\"revision\":5,"), "{all:?}");
    assert_eq!(all[2..], [""]);
    assert_eq!(text(&writer.progress(7)), "id: 7\n\n");
    let end = writer.end(&Refused::Compacted.into());
    assert!(text(&end).starts_with("event: end\ndata: {\"error\":"), "{end:?}");
    assert!(text(&end).ends_with("}\n\n"), "{end:?}");
}

#[test]
fn previous_values_are_sent_only_if_they_are_not_compacted() {
    let writer = Writer { form: Form::JsonLines, prev: true };
    let prevs = |compacted| {
        let written = written(writer, events(), compacted);
        text(&written).lines().map(|line| line.matches("\"prev\":").count()).collect::<Vec<_>>()
    };
    assert_eq!(prevs(0), [2, 1]);
    assert_eq!(prevs(3), [2, 1]);
    assert_eq!(prevs(4), [0, 1]);
    assert_eq!(prevs(5), [0, 0]);
    let written = written(writer, events(), 0);
    assert!(text(&written).contains("\"prev\":{\"value_base64\":\"/w==\",\"create_revision\":2"));
}
